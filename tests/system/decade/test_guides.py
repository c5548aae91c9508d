# SPDX-License-Identifier: Apache-2.0
"""Follows the operators' guides that tests/system/deploy leaves out, all on one cluster."""

import re
import unittest

import pytest

from fixture import wait_until
from fixture.guide import FINGERPRINT, Result, host_steps
from fixture.kms import SOCKET, snippet, with_kms

from .machines import page
from .site import ADMIN, BACKUPS, Site, is_authentic, write_report

pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.no_sanitizer,
    pytest.mark.program("nginx", "curl", "systemd-sysusers"),
]

ENDS_A_CA_STEP = re.compile(r"new-ca.crt >*/etc/keymoot/ca.crt|pki install new-pki")
RENUMBER = r"sed -i 's/2\.\([123]:\)/2.2\1/g'"
NEW_ADDRESSES = [f"192.0.2.{n}:7000" for n in (21, 22, 23)]
RESTORE_KEY = "guides/restore.md#restore-a-key"
RESTORE_CLUSTER = "guides/restore.md#restore-the-cluster"
LOSE_STORAGE_KEY = """
SOFTHSM2_CONF=/etc/keymoot/softhsm2.conf runuser --user=keymoot -- \\
    pkcs11-tool --module /usr/lib/softhsm/libsofthsm2.so --delete-object --type privkey \\
    --label 'keymoot prod storage' --pin $(</etc/keymoot/server/hsm.pin)
"""


class Guides(unittest.TestCase):
    def follow(self, guide, start=""):
        """Runs a guide from the command that begins with `start`, and compares the output."""
        steps = host_steps(guide)
        while not steps[0].command.startswith(start):
            del steps[0]

        for step in steps:
            for host in step.hosts:
                self.check(host, guide, step.command, step.output)

    def check(self, host, guide, command, expected):
        machine = self.site.machines[host]
        if command.startswith("apt install"):
            machine.shell("systemctl restart keymootd")
            self.wait_until_serving()
            return

        # The KMS plugin's rules are newer than the backup, so this takes the guide's two steps.
        if command.startswith("keymoot cluster review --audit audit.jsonl --yes"):
            process = machine.follow(guide, command, check=False)
            self.assertIn("only administrators are admitted", process.stderr)
            output = machine.follow(guide, "keymoot cluster review", options="--yes").stdout
            self.assertTrue(Result(0, output).matches(expected), output)
            return

        # These machines have no journal, so a unit prints to the terminal.
        if command.startswith("systemctl"):
            expected = "..."

        def run():
            return machine.follow(guide, command, stdin=self.shares).stdout

        if command.startswith("keymoot cluster status"):
            wait_until(lambda: Result(0, run()).matches(expected), f"the status has {expected}")
            return

        output = run()
        self.assertTrue(Result(0, output).matches(expected), f"{host}# {command}{output}")
        if command.startswith("keymoot backup share"):
            self.shares += output
        if ENDS_A_CA_STEP.search(command):
            self.wait_for_reload()

    def wait_for_reload(self):
        self.reloads += 1
        for server in self.site.servers:
            count = "grep -c 'reloaded the certificates$' /var/log/keymootd.log"
            wait_until(lambda: int(server.shell(count, check=False)) >= self.reloads, count)

    def wait_until_serving(self):
        wait_until(
            lambda: [s["serving"] for s in self.site.status().get("servers", [])] == [True] * 3,
            "all servers serve",
        )

    def check_that_the_key_signs(self):
        self.wait_until_serving()
        self.follow("guides/deploy.md", start="keymoot key csr")

    def hand_out_the_backup(self):
        self.site.a.shell(f"cp {BACKUPS}/*.kmb monday.kmb")
        for server in self.site.servers:
            server.variables["fingerprint"] = self.site.fingerprint_of("monday.kmb")
        for name in ("alice", "bob"):
            files = f"a:monday.kmb a:{ADMIN}/ca.crt mon:custodians/{name}.key"
            self.site.machines.boot(name).shell(f"scp -p {files} .")

    def start_the_kms_plugin(self):
        """tests/system/integrations has the guide's other steps, with a real API server."""
        guide = "guides/kubernetes-secrets.md"
        officer, machine = self.site.machines["dora"], self.site.machines.boot("kube-1")
        officer.shell("cat >policy.yaml", with_kms())
        officer.follow("guides/change-the-policy.md", "keymoot policy apply policy.yaml --yes")
        officer.follow(guide, snippet("officer.sh"))
        officer.shell("scp -p kube-1.invitation kube-1:")
        machine.follow(guide, re.search(r"on each machine:\n\n((?:    .*\n)+)", page(guide))[1])

        # This calls Status with an empty gRPC message. Only a success has a key id.
        status = (
            "head -c 5 /dev/zero | curl -sS --http2-prior-knowledge --data-binary @- "
            f"-H 'Content-Type: application/grpc' --unix-socket {SOCKET} "
            "http://localhost/v2.KeyManagementService/Status | cat -v"
        )
        wait_until(lambda: ":v1:" in machine.shell(status, check=False), "the plugin is healthy")
        machine.shell("systemctl stop keymoot-kms")

    def check_that_each_report_needs_the_ca_of_its_time(self):
        write_report(self.site.a, "new.txt", "--context prod-auditor")
        self.site.machines.day = 12 * 365
        reader = self.site.machines.boot("reader")
        reader.shell("scp a:{old,new}{.txt,.txt.p7s,-ca.crt} .")

        self.assertTrue(is_authentic(reader, "old.txt", "old-ca.crt"))
        self.assertTrue(is_authentic(reader, "new.txt", "new-ca.crt"))
        self.assertFalse(is_authentic(reader, "old.txt", "new-ca.crt"))

    def restore_with_a_new_hsm(self):
        """Loses all servers and their HSMs. Only a spare HSM, a backup and admin/ remain."""
        site, guide = self.site, "guides/restore.md#restore-with-hsms"
        variables = site.a.variables
        spare = site.machines.boot("spare")
        site.prepare_hsm(spare)
        site.follow_guide("guides/hsm-upkeep.md#keep-a-spare-hsm", until="keymoot hsm confirm")
        spare.shell(f"scp -rp a:{ADMIN} .")
        variables["fingerprint"] = site.fingerprint_of(f"$(ls {BACKUPS}/*.kmb | tail -n 1)")

        shares = ""
        for name in ("alice", "bob"):
            share = ("keymoot backup share monday.kmb --key-file {}.key --ca ca.crt", name)
            site.machines[name].shell("scp spare:newest.kmb monday.kmb")
            shares += site.machines[name].follow(RESTORE_KEY, *share).stdout

        for server in site.servers:
            server.shell("systemctl stop keymootd")
        new = site.machines.boot("a")
        new.variables |= variables
        new.shell("scp spare:newest.kmb monday.kmb && scp -rp spare:admin /etc/keymoot/")
        site.prepare_hsm(new)

        typed = ""
        for step in host_steps(guide):
            stdin = typed if "hsm sponsor" in step.command else shares
            machine = site.machines[step.hosts[0]]
            done = machine.follow(guide, step.command, stdin=stdin, check=False)
            output = done.stdout + done.stderr
            self.assertTrue(Result(done.returncode, output).matches(step.output), output)
            if fingerprint := FINGERPRINT.search(output):
                typed = fingerprint[0]

        new.follow(RESTORE_CLUSTER, "keymoot cluster review", options="--yes")
        wait_until(lambda: "'hsm': 'up'" in str(site.status()), "the new HSM works")

    def test_the_commands_work_as_shown(self):
        self.site = site = Site(self)
        self.shares = ""
        self.reloads = 0
        for name in ("a", "b", "c", "web", "mon", "dora", "safe"):
            site.machines.boot(name)

        self.follow("guides/deploy.md")
        site.a.variables["backup"] = f"{BACKUPS}/*.kmb"  # no variable outlasts its command here
        self.follow("guides/back-up.md")
        self.hand_out_the_backup()
        self.follow("guides/add-a-person.md")
        self.start_the_kms_plugin()
        write_report(site.a, "old.txt", "--context prod-auditor")

        destroy = "keymoot key destroy {} --token {}"
        site.machines["dora"].follow("keys.md", destroy, "first", "web", options="--yes")
        self.follow(RESTORE_KEY)
        self.check_that_the_key_signs()

        export = "keymoot audit export --out audit.jsonl --cursor cursor"
        site.a.follow("guides/audit-log.md#keep-evidence", export, options="--context prod-auditor")
        self.follow(RESTORE_CLUSTER)
        self.check_that_the_key_signs()

        self.follow("guides/restore.md#recover-from-one-server")
        self.follow(RESTORE_CLUSTER, start="keymoot cluster invite b")
        self.check_that_the_key_signs()

        self.follow("guides/rotate-master-key.md")
        self.follow("guides/upgrade.md")
        self.follow("guides/regions.md")
        self.follow("guides/replace-the-ca.md")
        self.check_that_the_key_signs()
        site.a.shell(f"rm -r {ADMIN}/pki && cp -a new-pki {ADMIN}/pki")
        site.a.shell("systemctl start keymoot-backup")
        self.check_that_each_report_needs_the_ca_of_its_time()

    def test_the_guides_for_hsms_and_addresses_work_as_shown(self):
        self.site = site = Site(self)
        self.shares = ""
        for name in ("a", "b", "c", "web", "mon"):
            site.machines.boot(name)

        site.follow_guide("guides/deploy.md")
        site.follow_guide("guides/use-hsms.md")
        site.a.variables["backup"] = f"{BACKUPS}/*.kmb"
        self.follow("guides/back-up.md")
        self.hand_out_the_backup()
        for name in ("alice", "bob"):
            share = ("keymoot backup share monday.kmb --key-file {}.key --ca ca.crt", name)
            self.shares += site.machines[name].follow(RESTORE_KEY, *share).stdout

        web = site.machines["web"]
        web.follow("guides/deploy.md", "keymoot key create {} --algorithm ec-p256", "new")

        self.follow("guides/hsm-upkeep.md#change-an-hsms-pin")
        self.assertEqual(len(site.a.shell(f"ls {BACKUPS}/*.kmb").split()), 2)

        # The key sets stay in the HSMs, which saves a ceremony with a spare.
        for server in site.servers:
            server.shell("systemctl stop keymootd; scp a:monday.kmb copy; mv copy monday.kmb")
            server.shell(LOSE_STORAGE_KEY)
        self.follow("guides/hsm-upkeep.md#replace-a-lost-hsm-or-tpm")
        site.wait_until_serving()

        # Without the guide's lists of members, the servers say what they lack.
        for server in site.servers:
            server.shell(f"systemctl stop keymootd; {RENUMBER} /etc/keymoot/server.conf")
            server.shell("systemctl start keymootd")
        site.a.shell(f"{RENUMBER} {ADMIN}/*.conf")
        wait_until(lambda: "list all servers" in str(site.status()), "the status has the remedy")

        self.follow("guides/change-all-addresses.md")
        site.wait_until_serving()
        self.assertEqual([s["address"] for s in site.status()["servers"]], NEW_ADDRESSES)
        web.follow("guides/deploy.md", "keymoot key csr {} --subject /CN=first", "new")
        site.take_backup()

        self.restore_with_a_new_hsm()
        web.shell("sed -i 's/2\\.21:/2.1:/' /etc/keymoot/client.conf")
        web.follow("guides/deploy.md", "keymoot key csr {} --subject /CN=first", "new")
