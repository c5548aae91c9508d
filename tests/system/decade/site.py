# SPDX-License-Identifier: Apache-2.0
"""The guides' deployment under conf/policy/production.yaml, and its administration.

The machines a, b and c are servers with SoftHSMv2, and a also has the operator's files and the
backups. The CA's key is on the machine `safe`, which it leaves only for a server's invitation. Each
person and each application has a machine of its own.
"""

import concurrent.futures
import itertools
import json
import re

from fixture.environment import SOURCE, wait_until
from fixture.guide import FINGERPRINT, host_steps

from .machines import Machines
from .siem import Siem

GUIDE = "guides/deploy.md"
EVIDENCE = "guides/audit-log.md#keep-evidence"
HSMS = "guides/use-hsms.md"
HSM_UPKEEP = "guides/hsm-upkeep.md"
REPLACE = "guides/replace-a-server.md"
REPORT = "guides/audit-log.md#report-to-an-auditor"
RESTORE = "guides/restore.md"
HSM_OPTIONS = (
    "--hsm-preset softhsm --hsm-library /usr/lib/softhsm/libsofthsm2.so --hsm-token keymoot "
    "--hsm-pin-file {} --hsm-env SOFTHSM2_CONF=/etc/keymoot/softhsm2.conf"
)

ADMIN = "/etc/keymoot/admin"
OPERATOR = f"{ADMIN}/operator.conf"
OFFICER = "$KEYMOOT_CONF"
SERVER = "/etc/keymoot/server.conf"
BACKUPS = "/var/backups/keymoot"
TIMERS = ["keymoot-backup", "keymoot-renew"]  # those that the packages enable
DAY_S = 24 * 3600

SPARE = "/var/lib/spare"
CLONE_HSM = f"""
    rm -rf {SPARE} && mkdir {SPARE} && cp -a /var/lib/keymoot-softhsm {SPARE}/tokens
    echo 'directories.tokendir = {SPARE}/tokens' >{SPARE}/hsm.conf
    sed -e 's|^data_dir = .*|data_dir = {SPARE}/data|' \\
        -e 's|/etc/keymoot/softhsm2.conf|{SPARE}/hsm.conf|' {SERVER} >{SPARE}/spare.conf
    chown -R keymoot: {SPARE}
"""


def guide_steps(guide):
    """Yields the machines' names and the command for each step of a guide."""
    for step in host_steps(guide):
        if not step.command.startswith("apt "):
            yield step.hosts, step.command


def write_report(machine, name, options):
    """Returns the result of each section, by its title. Without drills, the status is never 0."""
    options += f" --out {name}"
    done = machine.follow(REPORT, "keymoot audit report --since 90d", options=options, check=False)
    assert f"wrote {name}" in done.stdout, done.stderr
    return dict(re.findall(r"(?m)^ ?\d+\. (.*?)  +(\w+)$", done.stdout))


def is_authentic(machine, report, ca):
    """Verifies a report in both of the guide's ways, which must agree."""
    command = "keymoot audit verify --report {} --ca {}"
    own = machine.follow(REPORT, command, report, ca, check=False)

    command = (
        "openssl cms -verify -binary -inform DER -in {}.p7s -content {} -CAfile {} "
        "-purpose sslclient -no_check_time -signer signer.crt -out /dev/null"
    )
    openssl = machine.follow(REPORT, command, report, report, ca, check=False)

    assert (own.returncode == 0) == (openssl.returncode == 0), own.stderr + openssl.stderr
    return own.returncode == 0


class Site:
    def __init__(self, test):
        self.test = test
        self.machines = Machines(test)
        self.addresses = {"a": "192.0.2.1", "b": "192.0.2.2", "c": "192.0.2.3"}
        self.officers = []
        self.custodians = []
        self.removed_servers = []
        self.policy = (SOURCE / "conf/policy/production.yaml").read_text()
        self._free_addresses = (f"192.0.2.{n}" for n in itertools.count(101))
        test.addCleanup(self._print_logs)

    def _print_logs(self):
        for machine in self.machines:
            command = "tail -vn 30 /var/log/*.log /var/log/nginx/error.log"
            if logs := machine.shell(command, check=False):
                print(f"--- {machine.name} ---\n{logs}")

    @property
    def day(self):
        return self.machines.day

    @property
    def a(self):
        return self.machines["a"]

    @property
    def servers(self):
        return [self.machines[name] for name in self.addresses]

    @property
    def officer(self):
        return self.officers[0]

    # --- the first day ---

    def follow_guide(self, guide, until=None):
        """Stops before the command that begins with `until`."""
        fingerprints = {}
        for names, command in guide_steps(guide):
            if until and command.startswith(until):
                return

            for name in names:
                # The operator types the fingerprint that the requesting server has shown.
                sponsored = re.search(r"hsm sponsor .* (\w+)\.request", command)
                typed = fingerprints[sponsored[1]] if sponsored else ""
                output = self.machines[name].follow(guide, command, stdin=typed).stdout
                if fingerprint := FINGERPRINT.search(output):
                    fingerprints[name] = fingerprint[0]

                if "hsm status" in command:
                    self.wait_until_serving()

    def deploy(self):
        for name in (*self.addresses, "web"):
            self.machines.boot(name)
        self.follow_guide(GUIDE)
        self.follow_guide(HSMS)

        self.safe = self.machines.boot("safe")
        self.a.shell(f"scp -rp {ADMIN}/pki safe: && rm -r {ADMIN}/pki {ADMIN}/officer.*")
        self.officers = [self.add_person("officer", name) for name in ("ana", "ben", "chi")]
        self.custodians = [self.add_person("custodian", name) for name in ("alice", "bob", "carol")]
        self.auditor = self.add_person("auditor", "eve")
        self.siem = Siem(self.auditor, self.safe)
        self.configure_backups()

    def add_person(self, role, name):
        """Returns a new machine with NAME.key, NAME.crt, ca.crt and any NAME.conf in ADMIN."""
        machine = self.machines.boot(name)
        guide = "certificates.md"
        request = "keymoot pki request {} --cluster prod --dir {}"
        machine.follow(guide, request, f"{role}/{name}", ADMIN)
        machine.shell(f"scp {ADMIN}/{name}.csr safe:")

        issue = "keymoot pki issue {}/{} --ca-dir {} --csr {}.csr"
        self.safe.follow(guide, issue, role, name, "pki", name)
        machine.shell(f"scp safe:pki/{name}.crt safe:pki/ca.crt .")

        install = "keymoot pki install {}.crt --dir {} --ca ca.crt --server a={}:7000"
        machine.follow(guide, install, name, ADMIN, self.addresses["a"])
        machine.variables["KEYMOOT_CONF"] = f"{ADMIN}/{name}.conf"
        return machine

    def configure_backups(self):
        for custodian in self.custodians:
            custodian.shell(f"scp {custodian.name}.crt a:")
        guide = "guides/back-up.md"
        copy = "install -D -m 644 -t /etc/keymoot/custodians {}"
        self.a.follow(guide, copy, "alice.crt bob.crt carol.crt")
        self.a.follow(guide, "keymoot backup schedule")

    # --- the policy and its officers ---

    def extend_policy(self, **entries):
        """Adds an entry to each named section. It takes effect with apply_policy."""
        for section, entry in entries.items():
            self.policy = self.policy.replace(f"\n{section}:\n", f"\n{section}:\n  {entry}\n")

    def _edit_policy(self, name, text):
        """Writes `text` as an edited copy of the policy in force."""
        comment = re.compile(r"(?m)^# Keep this line.*\n")
        shown = self.officer.follow("policy.md", "keymoot policy show").stdout
        self.officer.shell(f"cat >{name}", comment.sub("", text) + comment.search(shown)[0])

    def apply_policy(self, needs_approval=True):
        for role, people in (("officer", self.officers), ("custodian", self.custodians)):
            for person in people:
                shown = person.follow("commands.md", "keymoot pki show {}", f"{person.name}.crt")
                key = re.search(r"(?m)^key +(\w+)", shown.stdout)[1]
                self.policy = re.sub(rf"(?<={role}/{person.name}: sha256:)\w+", key, self.policy)

        self._edit_policy("policy.yaml", self.policy)
        command = ("guides/change-the-policy.md", "keymoot policy apply policy.yaml --yes")
        if needs_approval:
            self.waiting_for_approval(self.officer, *command)
        else:
            self.officer.follow(*command)

    def with_approval(self, machine, *command, **options):
        """Like machine.follow, for a command that must wait for two officers."""
        refusal = machine.follow(*command, **options, check=False)
        pending = re.search(r"(\w+) is pending", refusal.stderr)
        assert pending, f"{command} asked for no approval:\n{refusal.stdout}{refusal.stderr}"

        self.approve(pending[1], self.officers[:2])
        return machine.follow(*command, **options)

    def waiting_for_approval(self, machine, *command):
        """Like with_approval, but runs the command once. That also casts an officer's own vote."""
        log = "/var/log/waiting.log"
        machine.shell(f": >{log}")

        def find_request():
            assert not waiter.done(), f"{command} did not wait: {waiter.result().stdout}"
            return re.search(r"keymoot approval approve (\w+)\n", machine.shell(f"cat {log}"))

        with concurrent.futures.ThreadPoolExecutor() as executor:
            waiter = executor.submit(machine.follow, *command, options=f"--wait 2>{log}")
            request = wait_until(find_request, f"{command} asks for votes")
            self.approve(request[1], set(self.officers[:2]) - {machine})
        return waiter.result()

    def approve(self, request, officers):
        vote = "keymoot approval approve {} --yes"
        for officer in officers:
            officer.follow("guides/approve-a-change.md", vote, request)

    def draft_policy(self):
        guide = "guides/production-policy.md"
        return self.officer.follow(guide, "keymoot policy draft", check=False)

    def losses(self, policy):
        """Returns the lines in which a dry run says who would lose what."""
        self._edit_policy("proposed.yaml", policy)
        command = ("policy.md", "keymoot policy apply {} --dry-run", "proposed.yaml")
        diff = self.officer.follow(*command, options="--since 7d", check=False)
        assert re.search("takes access away|take away nothing", diff.stderr), diff.stderr
        return re.findall(r"(?m)^  (.* loses .*)", diff.stderr)

    def replace_officer(self, old_name, new_name):
        old = self.machines[old_name]
        self.officers.remove(old)
        self.officers.append(self.add_person("officer", new_name))
        self.policy = self.policy.replace(f"officer/{old_name}", f"officer/{new_name}")
        self.apply_policy()

        # From now on, every approval has the new officer's vote.
        self.officers.reverse()
        old.shell(f"scp -rp kmip-ca {new_name}:")
        revoke = ("commands.md", "keymoot identity revoke {}", f"officer/{old_name}")
        self.with_approval(self.officer, *revoke, options="--yes")
        assert "revoked" in old.follow("commands.md", "keymoot identity list", check=False).stderr
        del self.machines.by_name[old_name]

    # --- time ---

    def status(self):
        options = f"--json --config {OPERATOR}"
        command = "keymoot cluster status"
        process = self.a.follow("commands.md", command, options=options, check=False)
        return json.loads(process.stdout or "{}")

    def wait_until_serving(self):
        def all_serve():
            servers = self.status().get("servers", [])
            return [s["hsm"] for s in servers if s["serving"]] == ["up"] * len(self.addresses)

        wait_until(all_serve, "all servers serve")

    def advance(self, days):
        """The servers go first, because each refuses requests until the others confirm its jump."""
        self.machines.set_day(self.day + days, self.addresses)
        wait_until(
            lambda: self.status().get("last_backup", {}).get("age_s", 0) > DAY_S,
            "the servers agree on the new time",
        )
        self.wait_until_serving()
        self.machines.set_day(self.day, self.machines.by_name)

    def run_timers(self):
        command = f"systemctl start {' '.join(TIMERS)}"
        online = set(self.machines) - {self.safe, *self.custodians}
        with concurrent.futures.ThreadPoolExecutor(3) as executor:
            list(executor.map(lambda machine: machine.shell(command), online))
        self.export_audit_log()

    def export_audit_log(self):
        self.auditor.follow(EVIDENCE, "keymoot audit checkpoint --out checkpoints.jsonl")
        self.auditor.follow(EVIDENCE, "keymoot audit export --out audit.jsonl --cursor cursor")
        self.siem.ship()

    # --- backups ---

    def take_backup(self):
        self.a.follow("guides/back-up.md", "systemctl start keymoot-backup")

    def fingerprint_of(self, path):
        """A real site has it from the journal of server a."""
        command = ("guides/back-up.md", "keymoot backup verify {} --server-config {}", path, SERVER)
        output = self.a.follow(*command, options="--header-only").stdout
        return re.search(r"fingerprint: (\w+)", output)[1]

    def last_backup(self):
        """Returns its path on server a, and the shares of two custodians."""
        path = self.a.shell(f"ls {BACKUPS}/*.kmb | tail -n 1").strip()
        command = "keymoot backup share monday.kmb --key-file {}.key --ca ca.crt"

        shares = ""
        for custodian in self.custodians[:2]:
            custodian.shell(f"scp a:{path} monday.kmb")
            key = f"{ADMIN}/{custodian.name}"
            shares += custodian.follow("guides/restore.md#restore-a-key", command, key).stdout
        return path, shares

    def verify_backup(self):
        path, shares = self.last_backup()
        command = "keymoot backup verify {} --server-config {}"
        self.a.follow("backup.md", command, path, SERVER, stdin=shares)

    def confirm_spare(self):
        """A copy of the first server's HSM stands for the spare."""
        self.take_backup()
        self.a.shell(CLONE_HSM)
        path = self.a.shell(f"ls {BACKUPS}/*.kmb | tail -n 1").strip()
        verify = "keymoot backup verify {} --server-config {} --header-only"
        output = self.a.follow(HSM_UPKEEP, verify, path, f"{SPARE}/spare.conf").stdout

        key_set = re.search(r"hsm confirm-spare (\w+)", output)[1]
        confirm = "keymoot hsm confirm-spare {}"
        self.a.follow(HSM_UPKEEP, confirm, key_set, options=f"--config {OPERATOR}")

    def destroy_and_restore(self, token, label, version):
        path, shares = self.last_backup()
        options = f"--version {version} --yes"
        destroy = "keymoot key destroy {} --token {}"
        self.with_approval(self.officer, "keys.md", destroy, label, token, options=options)

        self.officer.shell(f"scp a:{path} monday.kmb")
        restore = "keymoot key restore {} --from monday.kmb --token {}"
        command = (self.officer, "guides/restore.md#restore-a-key", restore, label, token)
        done = self.with_approval(*command, options="--yes", stdin=shares)
        assert "Restored 1 of 1" in done.stdout

    def restore(self):
        """Restores the last backup on the same machines."""
        path, shares = self.last_backup()
        fingerprint = self.fingerprint_of(path)
        history = self.status()["history"]

        # A backup has no audit records. On a real site, this has run within the last minute.
        self.export_audit_log()
        files = "/var/lib/keymoot/* /etc/keymoot/server{,.conf}"
        for server in self.servers:
            server.follow(RESTORE, "systemctl stop keymootd")
        for server in self.servers:
            server.follow(RESTORE, f'mv {files} "$(mktemp -d /var/lib/keymoot.old.XXXX)"')

        command = (
            "keymoot restore {} --fingerprint {} --server a --zone a --host {} --metrics {}:7002 "
            + HSM_OPTIONS
        )
        address, pin_file = self.addresses["a"], "/var/lib/keymoot.old.*/server/hsm.pin"
        self.a.shell(f"scp -rp safe:pki {ADMIN}")
        self.a.follow(RESTORE, command, path, fingerprint, address, address, pin_file, stdin=shares)
        self.a.shell(f"rm -r {ADMIN}/pki")
        self.auditor.shell("scp audit.jsonl a:")
        review = "keymoot cluster review --audit audit.jsonl --yes"
        self.a.follow(RESTORE, review, options="--administrators-only")
        self.a.follow(RESTORE, "keymoot cluster review", options="--yes")

        for server in self.servers[1:]:
            self.join(server, self.a, pin_file)
        self.wait_until_serving()
        assert self.status()["history"] != history
        self.take_backup()

    # --- the servers' keys ---

    def rotate_master_key(self):
        guide, config = "guides/rotate-master-key.md", f"--config {OPERATOR}"
        self.with_approval(self.a, guide, "keymoot master-key rotate --generate", options=config)
        self.take_backup()
        retire = "keymoot master-key retire"
        self.with_approval(self.a, guide, retire, options=f"{config} --yes")

    def pass_key_sets(self, sponsor, server):
        join = "keymoot hsm join"
        fingerprint = FINGERPRINT.search(server.follow(HSMS, join).stdout)[0]
        request, grant = f"{server.name}.request", f"{server.name}.grant"

        sponsor.shell(f"scp {server.name}:{request} .")
        command = "keymoot hsm sponsor --so-pin-file hsm.so-pin {}"
        sponsor.follow(HSMS, command, request, stdin=fingerprint)
        sponsor.shell(f"scp {grant} {server.name}:")
        server.follow(HSMS, join + " {}", grant)

    def rotate_key_set(self):
        so_pin = "--so-pin-file hsm.so-pin"
        self.a.follow("hsm.md", "keymoot hsm rotate --server-config {}", SERVER, options=so_pin)
        for server in self.servers[1:]:
            self.pass_key_sets(self.a, server)

        status = ("hsm.md", "keymoot hsm status --server-config {}", SERVER)
        wait_until(lambda: " old, 0 keys" in self.a.follow(*status).stdout, "all keys have moved")
        self.confirm_spare()
        self.verify_backup()
        retire = ("hsm.md", "keymoot hsm retire")
        self.with_approval(self.a, *retire, options=f"--config {OPERATOR} --yes")

    # --- members ---

    def join(self, server, inviter, pin_file):
        name, address = server.name, self.addresses[server.name]
        command = (
            "keymoot cluster invite {} --zone {} --host {} --out - | "
            "ssh {} keymoot cluster join - --metrics {}:7002 " + HSM_OPTIONS
        )
        pin_file = server.shell(f"ls {pin_file}").strip()

        inviter.shell(f"scp -rp safe:pki {ADMIN}")
        self.with_approval(inviter, REPLACE, command, name, name, address, name, address, pin_file)
        inviter.shell(f"rm -r {ADMIN}/pki")

    def prepare_hsm(self, machine):
        for _, command in guide_steps(HSMS):
            if SERVER in command:
                break
            machine.follow(HSMS, command)

    def replace_server(self, name):
        """The new server has the same name, but another machine, address and HSM."""
        old = self.machines[name]
        inviter = next(server for server in self.servers if server is not old)
        if name == "a":
            old.shell(f"scp -rp {ADMIN} {inviter.name}:/etc/keymoot")

        old.follow(REPLACE, "systemctl stop keymootd")
        remove = "keymoot cluster remove {} --yes"
        self.waiting_for_approval(inviter, REPLACE, remove, name)
        self.removed_servers.append(old)

        new = self.machines.boot(name)
        self.addresses[name] = next(self._free_addresses)
        self.prepare_hsm(new)
        self.join(new, inviter, "/etc/keymoot/server/hsm.pin")
        self.pass_key_sets(inviter, new)

        if name == "a":
            inviter.shell(f"scp -rp {ADMIN} a:/etc/keymoot && rm -r {ADMIN}")
            new.follow(REPLACE, "keymoot master-key protect")
            self.configure_backups()
        self.wait_until_serving()
