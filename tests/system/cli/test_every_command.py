# SPDX-License-Identifier: Apache-2.0
"""Runs every command of commands.def, once for a script and once in a terminal.

A new command needs a step in Walk. ForScripts also compares the JSON fields with the release's.
"""

import base64
import collections
import contextlib
import json
import os
import pickle
import pty
import re
import shutil
import subprocess
import termios
from pathlib import Path

import pytest

from fixture import BUILD, ClusterTest, interface, keyset, wait_until
from fixture.approval import POLICY, entry, id_in
from fixture.backup import take_backup
from fixture.bootstrap import CALLER, place
from fixture.cluster import SANITIZER_REPORT, Server, config_option
from fixture.environment import TIMEOUT_S
from fixture.issuer import Issuer
from fixture.json_fields import Fields
from fixture.remedy import COMMANDS

ALL = COMMANDS - {"keymootd"}
PRINT_DATA = {"encrypt", "decrypt", "exec"}
PRINT_LINES = {"audit tail", "audit search", "audit export", "audit checkpoint"}
SERVE = {"agent", "console"}
NEVER_WAIT = {"context add", "console"}
WAITING = "keymoot: waiting for "
COLUMNS = 80

# These print records, text to paste, the servers' own words, or a prompt that gets no echo here.
HAS_LONG_LINES = re.compile(
    r"(audit|drill) .*|(?!hsm).* (status|metrics)|(pki|policy) show|backup create|doctor"
    r"|hsm sponsor"
)

OPERATOR = "--config operator.conf"
OFFICER = "--config officer.conf"
SERVER = "--server-config a/server.conf"
CLIENT = "--token web --pin-file web.pin --config app/client.conf"
HOSTILE_TEXT = 'a "quoted" \\ päss\n'


def run(words, stdin="", **options):
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True} | options
    return subprocess.run([BUILD / "keymoot", *words], input=stdin, timeout=TIMEOUT_S, **options)


def assert_one_error_with_a_remedy(words):
    process = run(words)
    is_one_line = re.fullmatch(r"keymoot.*: .+; .+\n", process.stderr)
    if process.returncode <= 0 or process.stdout or not is_one_line:
        raise AssertionError(f"status {process.returncode}: {process.stdout}{process.stderr}")
    return process.stderr


def test_a_usage_error_is_one_line_with_a_remedy():
    for command in ALL:
        assert_one_error_with_a_remedy([*command.split(), "--no-such-option"])


class Walk:
    """The life of one cluster. A subclass says in check() how to run and judge a command."""

    def step(self, line, fields="", status=0, stdin=""):
        """Returns the output. `fields` has NAME or NAME=JSON for what the result must contain."""
        words = line.split()
        command = " ".join(words[:2]) if " ".join(words[:2]) in ALL else words[0]
        output = ""
        with self.noting_failure(line):
            output = self.check(command, words, fields, status, stdin)
            self.assertNotRegex(output, SANITIZER_REPORT)
        self.walked.add(command)
        self.last_lines[command] = line
        return output

    @contextlib.contextmanager
    def noting_failure(self, line):
        """Lets the walk continue, so that one run names all commands that break a rule."""
        try:
            yield
        except (AssertionError, KeyError, ValueError) as error:
            self.failures.append(f"keymoot {line!a}:\n{error}")

    def tearDown(self):
        if self.failures:
            self.fail("\n".join(self.failures))

    def start(self, words, stdin, output, errors):
        contexts = str(self.cluster.directory / "contexts")
        variables = {"NO_COLOR": "1", "TERM": "xterm", "KEYMOOT_CONTEXT_DIR": contexts}
        command = ["timeout", "--foreground", str(TIMEOUT_S), BUILD / "keymoot", *words]
        streams = {"stdin": subprocess.PIPE, "stdout": output, "stderr": errors}
        process = subprocess.Popen(command, env=os.environ | variables, text=True, **streams)
        self.addCleanup(process.terminate)
        with process.stdin:
            process.stdin.write(stdin)
        return process

    def test_every_command(self):
        self.failures = []
        self.last_lines = {}
        self.cluster = self.start_cluster(3, hsm=True)
        self.enterContext(contextlib.chdir(self.cluster.directory))
        self.host = self.cluster.servers[0].address[0]
        self.walked = {"hsm check"}  # it is slow, so tests/system/hsm/test_check.py checks it

        # A server answers before its HSM has started and the first key set is in the log.
        for server in self.cluster.servers:
            keyset.wait_for_status(self.cluster, server, "up")

        self.step(f"hsm reset --dry-run {OPERATOR}", "key_sets dry_run=true")
        self.certificates()
        self.applications()
        self.keys()
        self.wrapped_keys()
        self.secrets_and_files()
        self.kmip()
        self.backups()
        self.drills()
        self.monitoring()
        self.hsms_and_master_key()
        self.governance()
        self.members()
        self.disasters()

        self.assertEqual(ALL - self.walked, set(), "these commands need a step")

    def certificates(self):
        self.step("pki init other --ca-dir ca", 'certificate="ca/ca.crt"')
        self.step("pki init other --ca-dir ca --force", "declined=true", status=1)
        self.step("pki issue custodian/kim --ca-dir pki", 'key="pki/kim.key" expires')
        self.step("pki renew pki/kim.crt --ca-dir pki", 'identity="custodian/kim"')
        self.step("pki master-key --out k\udcff", r'file="k\\xff"')
        self.step("pki request officer/ana --cluster quickstart --dir ana", "request fingerprint")
        self.step("pki issue officer/ana --ca-dir pki --csr ana/ana.csr", "key=null")
        trust = "--ca pki/ca.crt --server a=%s:%d" % self.cluster.servers[0].address
        self.step(f"pki install pki/ana.crt --dir ana {trust}", "installed configurations")
        self.step("pki request --dir ana --out -", "pem")
        self.step("pki show pki/ana.crt", "certificates")

    def applications(self):
        self.step(f"identity invite client/web --out - {OFFICER}", "invitation file=null")
        self.step(f"identity invite client/web {OFFICER}", 'file="web.invitation"')
        self.step("enroll web.invitation --dir app", 'identity="client/web" config')
        self.step("renew --config app/client.conf", "renewed=[]")
        self.step("renew --force --config app/client.conf", "renewed")
        self.step(f"identity list {OFFICER}", "identities")
        self.step(f"identity suspend client/old {OFFICER}", 'identity="client/old"')
        self.step(f"identity resume client/old {OFFICER}", 'identity="client/old"')
        self.step(f"identity revoke client/old --yes {OFFICER}", 'identity="client/old"')

        pins = "--generate --so-pin-file web.so-pin --pin-file old.pin"
        self.step(f"token create web --owner client/web {pins} {OFFICER}", "slot")
        self.step(f"token reset-pin web --generate --pin-file web.pin --yes {OFFICER}", "pin_file")
        self.step(f"token set web --consistency strict {OFFICER}", 'consistency="strict"')
        self.step(f"token unlock web --all {OFFICER}", "changed=false")
        self.step(f"token list {OFFICER}", "tokens")

        self.step(f"context add web {CLIENT}", "contexts")
        self.step("context use web", "contexts")
        self.step("context list", "contexts")
        self.step("status", 'identity="client/web" token="web" servers')
        line = f"drill run kill-leader --client-context web --dry-run {OPERATOR}"
        self.step(line, "dry_run=true")
        self.step("context remove web", "contexts")

    def keys(self):
        self.step(f"key create www --algorithm ec-p256 {CLIENT}", 'label="www" id')
        self.step(f"key import ca/ca.key --label old {CLIENT}", "id")
        self.step(f"certificate import ca/ca.crt {CLIENT}", 'label="old" version=1 expires')
        self.step(f"certificate show old {CLIENT}", "certificates version=1")
        self.step(f"certificate export old {CLIENT}", "pem")
        self.step(f"certificate list {CLIENT}", "certificates")
        self.step(f"key csr www --subject /CN=www {CLIENT}", "pem")
        self.step(f"key public www {CLIENT}", "pem version=1")
        self.step(f"sign pki/ca.crt --key www --out sig --force {CLIENT}", 'file="sig" version=1')
        self.step(f"verify pki/ca.crt --key www --signature sig {CLIENT}", "version=1")
        self.step(f"key uri www {CLIENT}", "uri")
        self.step(f"key rotate www {CLIENT}", "version=2 changed=true")
        self.step(f"key promote www {CLIENT}", "is_current=true")
        retire = "key revoke www --version 1 --deactivated --process"
        self.step(f"{retire} --dry-run {CLIENT}", "version=1 dry_run=true")
        self.step(f"key show www {CLIENT}", "versions")
        self.step(f"key list {CLIENT}", "keys")
        for verb in "suspend", "resume", "revoke --dry-run", "revoke --yes":
            self.step(f"key {verb} old --token web {OFFICER}", "keys")

    def wrapped_keys(self):
        subprocess.run("openssl genrsa | openssl pkey -pubout >kms.pem", shell=True, check=True)
        login = "--token web --so-pin-file web.so-pin --config app/client.conf"
        self.step(f"key trust kms.pem --label kms {login}", "fingerprint")
        self.step(f"key create orders --extractable {CLIENT}", "id")
        wrapping = "--wrapping-key kms --wrapping rsa-aes-sha1"
        self.step(f"key export orders {wrapping} --out orders.bin {CLIENT}", "file version=1")

    def secrets_and_files(self):
        self.step(f"secret put db --generate hex {CLIENT}", "version=1")
        self.step(f"secret rotate db {CLIENT}", "version=2")
        self.step(f"secret get db {CLIENT}", "value value_base64 version=2")
        self.step(f"secret list {CLIENT}", "secrets")
        self.step(f"secret history db {CLIENT}", "versions")
        self.step(f"secret destroy db --version 1 --yes {CLIENT}", "versions erase_at")
        self.step(f"exec --secret DB=db {CLIENT} -- true")

        self.step(f"key create files --algorithm aes-256 {CLIENT}", "id")
        self.step(f"encrypt --key files --out data.enc {CLIENT}", stdin="data")
        self.step(f"decrypt data.enc {CLIENT}")
        self.step(f"rewrap data.enc {CLIENT}", "files")
        self.step("inspect data.enc", "files")
        listen = f"--listen {self.host}:6490"
        self.step(f"agent --bearer-file bearer --generate {listen} {CLIENT}", "address")

    def kmip(self):
        self.step("kmip issue kmip-1 --host kmip.example.com --ca-dir kmip-ca", "expires")
        self.step("kmip issue ceph --ca-dir kmip-ca", 'directory="ceph"')
        admission = "kmip/ceph --token web --certificate ceph/client.crt"
        self.step(f"identity invite {admission} {OFFICER}", 'namespace="ceph" expires')

    def backups(self):
        options = f"--quorum 1 --master-key pki/master.key {OPERATOR}"
        self.step(f"backup create --out 1.kmb --shares 2 {options}", "share_1 share_2 shares=2")
        self.step(f"backup create --out 2.kmb --custodians pki/kim.crt {options}", "fingerprint")
        line = "backup share 2.kmb --key-file pki/kim.key"
        self.share = run(line.split()).stdout
        self.assertIn(self.share.strip(), self.step(line, "share number=1"))

        self.step(f"backup verify 2.kmb {SERVER}", "working unusable=0", stdin=self.share)
        self.step(f"key destroy files --yes {CLIENT}", "versions erase_at")
        line = f"key restore files --token web --from 2.kmb --yes {OFFICER}"
        self.step(line, "objects restored=1", stdin=self.share)

    def drills(self):
        line = f"drill restore 2.kmb --server-config a/server.conf {OPERATOR}"
        self.step(line, "met=true", stdin=self.share)

        load = "--client-config app/client.conf --token web --pin-file web.pin"
        load += f" {OPERATOR}"
        self.step(f"drill run all {load} --dry-run", "plan dry_run=true")
        for drill in (
            "kill-leader",
            "kill-server --server b",
            "stop-server --server b",
            "pause-server --server b",
            "fill-disk --server b",
            "stall-hsm --server b",
            "expire-cert --server b --ca-dir pki",
            "lose-quorum",
        ):
            self.step(f"drill run {drill} {load} --dry-run", "targets dry_run=true")

        # The defaults would hit the machine's own server instead of this one.
        self.step(f"drill run fill-disk --server b {load} --start true", status=2)
        self.step(f"drill run fill-disk --server b {load} --start true --check true", status=4)
        Path("b.pid").write_text(str(self.cluster.servers[1].process.pid))
        commands = "--run eval --check true --pid-file b.pid --module none"
        output = self.step(f"drill run kill-server --server b {load} {commands} --yes", status=4)
        self.assertRegex(output, "(?m)^this server does not run as")

        # This is refused because the servers share a machine.
        self.step(f"drill run partition-zone --zone b {load} --dry-run", status=4)

    def monitoring(self):
        self.step(f"cluster status {OPERATOR}", "servers")
        self.step(f"cluster metrics {OPERATOR}", "servers")
        self.step(f"doctor --dir a {OPERATOR}", "results", status=7)
        self.step(f"console {OFFICER}", "address access_token")
        for verb in "tail", "search --key www", "export":
            self.step(f"audit {verb} {OFFICER}", "seq")
        self.step(f"audit search --key www --summary {OFFICER}", "matches")
        self.step(f"audit export --out audit.jsonl {OFFICER}", "file records")
        self.step(f"audit checkpoint {OFFICER}", "signature")
        self.step(f"audit verify {OFFICER}", "passed=true")
        self.step(f"audit report --out report.txt {OFFICER}", "file sections", status=7)

    def hsms_and_master_key(self):
        so_pin = " ".join(keyset.so_pin(self.cluster.servers[0]))
        self.step(f"hsm init {SERVER}", "key_set=1 changed=false")
        self.step(f"hsm retire --dry-run {OPERATOR}", "current=1 key_sets=[]")
        self.step(f"hsm discard --dry-run {SERVER}", "conflicting_keys=0")
        self.step(f"hsm rotate {so_pin} {SERVER}", "key_set=2")
        line = "hsm join --server-config b/server.conf"
        output = self.step(line, 'request="b.request" fingerprint')
        self.step("hsm orphans --server-config b/server.conf", "objects destroyed=0")
        fingerprint = re.search(r"\d{5}(-\d{5}){7}", output)[0]
        self.step(f"hsm sponsor b.request {so_pin} {SERVER}", "grant", stdin=fingerprint)
        self.step("hsm join b.grant --server-config b/server.conf", "imported_key_sets=1")
        self.step(f"hsm status {SERVER}", "state key_sets")
        status = keyset.hsm(self.cluster, self.cluster.servers[0], "status", "--json")
        key_set = json.loads(status)["key_sets"][0]["fingerprint"]
        self.step(f"hsm confirm-spare {key_set} {OPERATOR}", "key_set is_backed_up")
        key = ["--keypairgen", "--key-type", "EC:prime256v1", "--usage-sign", "--id", "01"]
        keyset.pkcs11_tool(self.cluster.servers[0], *key)
        self.step(f"hsm adopt --token web --all --dry-run {SERVER}", "objects dry_run=true")

        self.step(f"master-key protect --protection none {SERVER}", "encrypted=false")
        self.step("pki master-key --out pki/master.key.next", "file")
        self.step(f"master-key rotate {OPERATOR}", "master_key changed=true")
        self.step(f"master-key status {OPERATOR}", "servers old_keys=1")
        take_backup(self.cluster)
        index = self.cluster.status().backup_index
        self.step(f"hsm confirm-backup {index} {OPERATOR}", "index is_backed_up")
        self.step(f"master-key retire --yes {OPERATOR}", "retired_keys=1")

    def governance(self):
        Path("pods.yaml").write_text("format: 1\nrules: []" + Issuer().section())
        Path("jwks.json").write_text(json.dumps(Issuer().jwks()))
        self.step("policy set-keys pods.yaml --issuer k8s --jwks jwks.json", "changed=true")

        approver = re.search(r"approver( .*)", run(["pki", "show", "pki/ana.crt"]).stdout)[1]
        policy = POLICY.format(approvers=approver, approvals=entry("destroy", need=1))
        Path("new.yaml").write_text(policy + "alerts:\n  - {id: any, when: denials, rate: 1/m}\n")
        self.step(f"policy draft {OFFICER}", "policy records_since")
        self.step("policy check new.yaml", "rules=2")

        # These need enrolled people, with whom tests/system/admin/test_people.py runs them.
        self.step(f"policy init {OFFICER}", "error", status=1)
        self.step("backup schedule --dir a", "error", status=5)

        self.step(f"policy apply new.yaml --dry-run {OFFICER}", "changed=true dry_run=true")
        self.step(f"policy apply new.yaml --yes {OFFICER}", "version=1")
        self.step(f"policy show {OFFICER}", "policy version_in_force=1")
        self.step(f"policy history {OFFICER}", "policies")
        self.step(f"policy explain operator/ops --action backup {OFFICER}", "decision")

        line = f"token destroy web --yes {OFFICER}"
        approval = id_in(self.step(line, "error exit_status=13", status=13))
        self.step(f"approval list {OFFICER}", "approvals")
        self.step(f"approval show {approval} {OFFICER}", "votes_missing=1")
        line = f"approval approve {approval} --yes --config ana/ana.conf"
        self.assertRegex(self.step(line, "votes_missing=0"), "requester +officer/officer")
        self.step(f"approval reject {approval} {OFFICER}", 'state="rejected"')

        for _ in range(3):
            self.cluster.connect().call(cluster_status={})
        wait_until(lambda: self.cluster.status().open_alerts, "an alert is open")
        self.step(f"alerts list {OFFICER}", "alerts")
        self.step(f"alerts clear 1 {OFFICER}", "id=1")
        self.step(f"policy rollback 0 --yes {OFFICER}", "version=2")
        self.step(f"audit export {OFFICER}", "seq")  # for the fields of the later records

    def members(self):
        new = Server(self.cluster.directory, self.host, 4)
        self.addCleanup(new.stop)
        where = " ".join(place(new))
        machine = f"--user {CALLER} --protection none"
        self.step(f"cluster create other --server {where} --dir other {machine}", "id=1 config")
        keys = "--ca-dir pki --master-key pki/master.key.next"
        self.step(f"cluster invite {where} {keys} --standby {OPERATOR}", 'file="d.invitation"')
        self.step(f"cluster join d.invitation --dir d {machine} --timeout 1", "id=4", status=3)
        new.start()
        machine += " --timeout 60"
        self.step(f"cluster join d.invitation --dir d {machine}", 'role="standby" members=4')

        addresses = f"--address {self.host}:6404 --peer {self.host}:6454"
        line = f"cluster add --id 4 --name d --zone d {addresses} --standby {OPERATOR}"
        self.step(f"{line} --certificate d/server/server.crt", "id=4")
        self.step(f"cluster promote d {OPERATOR}", 'role="voter"')
        self.step(f"cluster demote d {OPERATOR}", 'role="standby"')
        self.step(f"cluster move d {addresses} {OPERATOR}", "peer_address")
        self.step(f"cluster remove d --dry-run {OPERATOR}", "removed_id=4 dry_run=true")
        self.step(f"cluster transfer-leader --zone a {OPERATOR}", "id=1")
        self.step(f"cluster set --leader-zone a {OPERATOR}", 'leader_zone="a"')
        self.step(f"cluster set --auto-promote 3 {OPERATOR}", "auto_promote_voters=3")
        self.step(f"cluster upgrade --yes {OPERATOR}", "feature_level")
        new.stop()

    def disasters(self):
        self.cluster.stop()
        self.step(f"recover --dry-run {SERVER}", "last_index dry_run=true")
        self.step(f"recover --yes {SERVER}", "old_log")
        for name in "ab":
            shutil.rmtree(f"{name}/data")
        line = f"restore --alone 2.kmb --yes {SERVER}"
        self.step(line, "working members=1", stdin=self.share)
        self.cluster.servers[0].start()
        self.step(f"cluster review --dry-run {SERVER}", "identities since open=false dry_run=true")
        self.step(f"cluster review --yes {SERVER}", "open=true changed=true")
        self.step("cluster init --join --server-config b/server.conf", "id=2 changed=true")


@pytest.mark.program("pkcs11-tool")
class ForScripts(Walk, ClusterTest):
    def test_every_command(self):
        self.seen = Fields()
        self.n_steps = collections.Counter()
        super().test_every_command()

        if path := os.environ.get("KEYMOOT_SAVE_FIELDS"):  # by tests/release/record-interface
            Path(path).write_bytes(pickle.dumps(self.seen))
        else:
            interface.require_none(self.seen.incompatibilities(interface.released("json")))

    def note_fields(self, command, results, is_stream):
        self.n_steps[command] += 1
        for result in results:
            if is_stream and "op" in result:
                self.seen.add_audit_record(result)
            else:
                self.seen.add(command, self.n_steps[command], result)

    def check(self, command, words, fields, status, stdin):
        # These two make a missing configuration a finding of their report.
        option = config_option(words)
        if option in words and command not in self.walked | {"doctor", "drill restore"}:
            wrong = words.copy()
            wrong[words.index(option) + 1] = "missing.conf"
            with self.noting_failure(" ".join(wrong)):
                assert_one_error_with_a_remedy(wrong)
        if command in PRINT_DATA:
            self.assertEqual(run(words, stdin).returncode, status)
            return ""

        output = ""
        with open("errors", "w") as errors:
            with self.start([*words, "--json"], stdin, subprocess.PIPE, errors) as process:
                for line in process.stdout:
                    output += line
                    if command in SERVE and line == "}\n":
                        process.terminate()
        errors = Path("errors").read_text(errors="replace")
        self.assertEqual(process.returncode, status, output + errors)

        is_stream = command in PRINT_LINES and not {"--out", "--summary"} & set(words)
        result, *rest = map(json.loads, output.splitlines() if is_stream else [output or "{}"])
        self.note_fields(command, [result, *rest], is_stream)
        for name, _, value in (field.partition("=") for field in fields.split()):
            if value:
                self.assertEqual(json.dumps(result[name]), value, name)
            else:
                self.assertTrue(result.get(name), f"no {name} in {result}")
        for name in {"invitation", "share", "share_1", "value", "access_token"} & set(result):
            self.assertNotIn(result[name], errors)
        return output + errors

    def secrets_and_files(self):
        super().secrets_and_files()
        for value, text in (HOSTILE_TEXT.encode(), HOSTILE_TEXT), (bytes(range(256)) * 256, None):
            run(f"secret put any {CLIENT}".split(), value, text=False, check=True)
            result = json.loads(run(f"secret get any --json {CLIENT}".split()).stdout)
            self.assertEqual(base64.b64decode(result["value_base64"]), value)
            self.assertEqual(result.get("value"), text)
        error = json.loads(run(f"rewrap --json {CLIENT}".split()).stdout)["error"]
        self.assertEqual(error["code"], "usage")
        for path in "/dev/stdout", "/dev/fd/1":
            words = f"audit export --out {path} --json {OFFICER}".split()
            self.assertIn("give --out another file", assert_one_error_with_a_remedy(words))

    def backups(self):
        super().backups()
        line = f"backup create --out lost.kmb --quorum 1 --shares 1 --json {OPERATOR}"
        for device in "/dev/null", "/dev/full":
            with open(device, "w") as output:
                self.assertIn("shares", run(line.split(), stdout=output).stderr)
            self.assertFalse(Path("lost.kmb").exists())


@pytest.mark.program("pkcs11-tool")
class InATerminal(Walk, ClusterTest):
    def start_on_screen(self, words, stdin):
        screen, terminal = pty.openpty()
        termios.tcsetwinsize(terminal, (24, COLUMNS))
        process = self.start(words, stdin, terminal, terminal)
        os.close(terminal)
        return process, screen

    def read_screen(self, process, screen, last_words):
        """Returns the output. Ends the process at `last_words`, unless that is false."""
        output = ""
        with open(screen, errors="replace") as lines, contextlib.suppress(OSError):  # at the end
            for line in lines:
                output += line
                if last_words and last_words in line:
                    process.terminate()
        return output

    def disasters(self):
        a, b, c = self.cluster.servers
        with a.paused(), b.paused(), c.paused():
            self.check_waits()
        super().disasters()

    def check_waits(self):
        """Repeats each command that asks the cluster, while no server answers."""
        for name in "d.invitation", "web.invitation":
            Path(name).unlink(missing_ok=True)

        started = {
            line: self.start_on_screen(line.replace("--out ", "--out new-").split(), self.share)
            for command, line in self.last_lines.items()
            if re.search(r"--config (operator|officer|app)", line) and command not in NEVER_WAIT
        }
        for line, (process, screen) in started.items():
            with self.noting_failure(line), process:
                self.assertIn(WAITING, self.read_screen(process, screen, WAITING))

    def check(self, command, words, fields, status, stdin):
        process, screen = self.start_on_screen(words, stdin)
        output = self.read_screen(process, screen, command in SERVE and "http://")
        self.assertEqual(process.wait(), status, output)
        self.assertNotIn("\x1b", output)

        # A table is a heading in capitals, and the lines after it that have padding.
        for table in re.findall(r"(?m)^ *[A-Z]{2,} +[A-Z]{2}.*\n(?:.*  .*\n)*", output):
            self.assertLessEqual(max(map(len, table.splitlines())), COLUMNS, table)

        # Diffs and single long words stay as they are. Paths and addresses vary in length.
        if not HAS_LONG_LINES.fullmatch(command):
            text = output.replace(str(self.cluster.directory), "").replace(self.host, "host")
            prose = re.findall(r"(?m)^(?![-+]) *\S+ +[^\\\s].*", text)
            self.assertFalse("\n".join(line for line in prose if len(line) > COLUMNS))
        return output
