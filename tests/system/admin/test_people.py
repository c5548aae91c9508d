# SPDX-License-Identifier: Apache-2.0
"""People's invitations and keys, `policy init` and `backup schedule`, as the guides show them."""

import concurrent.futures
import json
import os
import re
import subprocess

import pytest

from fixture import BUILD, wait_until
from fixture.backup import run_timer
from fixture.bootstrap import BootstrapTest
from fixture.enrollment import succeeded
from fixture.environment import TIMEOUT_S
from fixture.guide import Result, host_steps
from fixture.remedy import advised

OFFICERS = ["officer/ana", "officer/ben", "officer/chi"]
CUSTODIANS = ["custodian/alice", "custodian/bob", "custodian/carol"]
SOFTHSM = "/usr/lib/softhsm/libsofthsm2.so"

# Each machine is a home directory.
SCP = 'scp() { cp "$1" "$HOME/../home-${2%:}/"; }\n'


class People(BootstrapTest):
    def setUp(self):
        super().setUp()
        self.log_in_to("a")
        self.create()
        self.backups = self.cluster.directory / "backups"
        self.variables = {"KEYMOOT_PASSPHRASE_FILE": "env:TYPED"}

    def home(self, machine):
        path = self.cluster.directory / f"home-{machine}"
        path.mkdir(exist_ok=True)
        return path

    def shell(self, machine, command, **variables):
        """Each person types a passphrase of their own."""
        own = {"HOME": str(self.home(machine)), "PATH": f"{BUILD}:{os.environ['PATH']}"}
        if machine != "a":
            own |= self.variables | {"TYPED": f"what only {machine} knows"}

        return subprocess.run(
            ["bash", "-eo", "pipefail", "-c", SCP + command],
            cwd=self.home(machine),
            env=os.environ | own | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
            start_new_session=True,
        )

    def output(self, machine, command, **variables):
        process = self.shell(machine, command, **variables)
        self.assertEqual(process.returncode, 0, f"{machine}# {command}\n{process.stdout}")
        return process.stdout

    def refusal(self, machine, command, text, **variables):
        process = self.shell(machine, command, **variables)
        self.assertNotEqual(process.returncode, 0, process.stdout)
        self.assertIn(text, " ".join(process.stdout.split()))
        return process.stdout

    def add(self, *people):
        self.output("a", f"keymoot identity invite {' '.join(people)} --context prod-officer")
        for name in (person.partition("/")[2] for person in people):
            self.output(name, f"keymoot enroll ../home-a/{name}.invitation")

    def approve_as_chi(self, waiting):
        def vote():
            pending = json.loads(self.output("chi", "keymoot approval list --json"))["approvals"]
            for approval in pending:
                self.shell("chi", f"keymoot approval approve {approval['id']} --yes")
            return waiting.done()

        wait_until(vote, "the command has its votes")

    def follow_guide(self, guide):
        steps = host_steps(guide)
        for step in steps:
            self.home(step.hosts[0])

        for step in steps:
            command = step.command.replace("backup schedule", f"backup schedule {self.schedule}")
            with concurrent.futures.ThreadPoolExecutor() as executor:
                waiting = executor.submit(self.output, *step.hosts, command)
                if "--wait" in command:
                    self.approve_as_chi(waiting)
            output = waiting.result()
            self.assertTrue(Result(0, output).matches(step.output), f"{command}{output}")

    @property
    def schedule(self):
        return f"--dir {self.a.directory} --out {self.backups}"

    def take_backup(self):
        lines = re.findall(r"(?m)^(\w+)=(.*)", (self.a.directory / "backup.conf").read_text())
        output = succeeded(run_timer(self.backups, **dict(lines))).stdout
        self.assertTrue(output.endswith("backed up:   yes\n"), output)
        return max(self.backups.glob("*.kmb"))

    def verify(self, backup, *custodians):
        share = f"keymoot backup share {backup} --key-file keymoot/custodian.key"
        shares = "".join(self.output(name, share) for name in custodians)
        command = ["backup", "verify", backup, "--ca", self.admin / "ca.crt"]
        return self.keymoot(*command, stdin=shares)

    def test_the_guides_lead_to_a_production_policy_and_replace_people_without_the_ca(self):
        self.add(*OFFICERS[:2], *CUSTODIANS[:2])
        self.refusal("a", f"keymoot backup schedule {self.schedule}", "need 3 custodians")
        self.add(CUSTODIANS[2])
        message = self.refusal("a", "keymoot policy init", "needs 3 officers")
        self.assertIn("officer/NAME", advised(message, "identity invite"))
        self.add(OFFICERS[2])

        self.follow_guide("guides/deploy-with-hsms.md#apply-the-production-policy")
        self.assertIn(" 0 warnings", self.output("ana", "keymoot policy check policy.yaml"))
        self.refusal("a", "keymoot identity list --context prod-officer", "the policy denies")
        self.refusal("ana", "keymoot identity invite client/web-1", "is pending")

        (self.a.directory / "backup.conf").write_text("KEEP=9\n")
        message = self.shell("a", f"keymoot doctor --dir {self.a.directory} --json").stdout
        succeeded(self.keymoot(*advised(message, "backup schedule"), "--out", self.backups))
        self.assertIn("KEEP=9\n", (self.a.directory / "backup.conf").read_text())
        succeeded(self.verify(self.take_backup(), "alice", "carol"))

        (self.admin / "pki/ca.key").unlink()
        self.follow_guide("guides/replace-a-person.md")
        self.refusal("ben", "keymoot identity list", "revoked")
        backup = self.take_backup()
        succeeded(self.verify(backup, "alice", "erin"))
        self.refusal(
            "carol", f"keymoot backup share {backup} --key-file keymoot/custodian.key", "no share"
        )

        # Each record is exported once, and the checkpoints of both nights cover them.
        verify = f"keymoot audit verify --export - --ca {self.admin}/ca.crt"
        audit = self.backups / "audit"
        self.assertEqual(len(list(audit.glob("*.jsonl.gz"))), 2)
        self.output("a", f"zcat {audit}/*.jsonl.gz | {verify} --checkpoints {audit}/*.checkpoints")

        # An update without a change of people changes nothing.
        self.output("dora", "keymoot policy init >policy.yaml")
        self.assertIn("already in force", self.output("dora", "keymoot policy apply policy.yaml"))

    def test_a_repeated_command_replaces_only_the_invitations_that_have_expired(self):
        def state_of_ben():
            listed = self.output("a", "keymoot identity list officer/ben --context prod-officer")
            return re.search("invited|expired", listed)[0]

        self.add("officer/ana")
        invite = "keymoot identity invite --context prod-officer"
        self.output("a", f"{invite} officer/ben --valid 1s")
        wait_until(lambda: state_of_ben() == "expired", "the invitation has expired")

        output = self.output("a", f"{invite} officer/ben officer/ana")
        self.assertIn("ana.invitation invites officer/ana already, and has been used", output)
        self.output("ben", "keymoot enroll ../home-a/ben.invitation")

    def test_a_person_enrolls_once_and_the_key_has_a_passphrase(self):
        self.follow_guide("guides/add-a-person.md")
        wrong = {"TYPED": "another passphrase"}
        self.refusal("dora", "keymoot status", "check its passphrase", **wrong)
        config = "--config keymoot/officer.conf"
        renewal = self.shell("dora", f"keymoot renew {config}", **wrong).stdout
        self.assertIn("check its passphrase", renewal)
        report = self.shell("dora", f"keymoot doctor {config}", **wrong).stdout
        self.assertRegex(report, "remedy: check any passphrase")

        for role in "custodian", "operator", "auditor":
            name = f"some-{role}"
            enroll = f"keymoot enroll ../home-a/{name}.invitation"
            self.add(f"{role}/{name}")
            key = self.home(name) / f"keymoot/{role}.key"
            first = key.read_text()
            self.assertIn("BEGIN ENCRYPTED PRIVATE KEY", first)

            self.output(name, enroll)
            self.assertEqual(key.read_text(), first)
            wait_until(
                lambda: "active" in self.output("dora", f"keymoot identity list {role}/{name}"),
                "the cluster lists the key",
            )
            self.refusal("thief", enroll, "the invitation has been used")

        replace = "keymoot enroll ../home-a/some-custodian.invitation --force"
        self.refusal("some-custodian", replace, "may open earlier backups")

        self.output("eve", "keymoot pki request auditor/eve --cluster prod --dir . --passphrase")
        self.assertIn("ENCRYPTED", (self.home("eve") / "eve.key").read_text())

        # This verifies the operator's signature with the CA alone.
        out = "--out own.kmb --quorum 1 --shares 1"
        self.output("some-operator", f"keymoot backup create {out} --no-master-key")

    @pytest.mark.no_sanitizer  # the provider loads its library with RTLD_DEEPBIND
    @pytest.mark.program("softhsm2-util", "pkcs11-tool")
    def test_an_administrators_key_can_be_in_a_token(self):
        card = self.home("card")
        (card / "softhsm2.conf").write_text(f"directories.tokendir = {card}\n")
        self.variables |= {"SOFTHSM2_CONF": f"{card}/softhsm2.conf"}
        self.variables |= {"PKCS11_PROVIDER_MODULE": SOFTHSM}
        pin = {"TYPED": "a PIN & more"}

        initialize = 'softhsm2-util --init-token --free --label card --so-pin 1234 --pin "$TYPED"'
        self.output("card", initialize, **pin)
        generate = "--keypairgen --key-type EC:prime256v1 --label ana --id 01 --usage-sign"
        self.output("ana", f'pkcs11-tool --module {SOFTHSM} -l -p "$TYPED" {generate}', **pin)
        people = "officer/ana custodian/alice"
        self.output("a", f"keymoot identity invite {people} --context prod-officer")

        uri = "pkcs11:token=card;object=ana;type=private"
        enroll = f"keymoot enroll ../home-a/{{}}.invitation --key '{uri}'"
        self.refusal("alice", enroll.format("alice"), "only for officers", **pin)
        self.output("ana", enroll.format("ana"), **pin)

        self.assertEqual((self.home("ana") / "keymoot/officer.key").read_text(), uri)
        self.assertIn("officer/ana", self.output("ana", "keymoot identity list", **pin))
        self.refusal("ana", "keymoot identity list", "check the token and its PIN")

        # Other administrators ask the CA for a certificate of such a key.
        request = "keymoot pki request operator/olga --cluster prod --dir ."
        self.output("olga", f"umask 077; echo '{uri}' >olga.key; {request}", **pin)
        issue = f"keymoot pki issue operator/olga --ca-dir {self.admin}/pki"
        self.output("a", f"{issue} --csr ../home-olga/olga.csr --out olga")
        install = f"keymoot pki install ../home-a/olga.crt --dir . --ca {self.admin}/ca.crt"
        self.output("olga", f"{install} --server a=%s:%d" % self.a.address, **pin)
        self.output("olga", "keymoot identity list --config olga.conf", **pin)
