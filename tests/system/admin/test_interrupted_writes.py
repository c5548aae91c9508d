# SPDX-License-Identifier: Apache-2.0
"""Each command that writes files is interrupted at its writes and repeated; then the keys are used.

The commands that create a log make about a hundred calls. By default they are interrupted at a
sample of them and at the last ones, where they commit. `tests/run sweeps` tries all of them.
"""

import json
import shutil
import ssl
import tempfile
from pathlib import Path

import pytest

from .backup_case import KEYMOOT, BackupCase, execute
from fixture import BUILD, ClusterTest
from fixture.backup import Backup, printed_shares, take_backup, verify, wipe
from fixture.enrollment import succeeded
from fixture.interrupt import Interruption, interruptions
from fixture.issuer import Issuer, closed_network_policy
from fixture.kmip import Gateway
from fixture.pod import PodTest
from fixture.ttlv import KmipClient

COMMIT_CALLS = 4


def sample():
    for run in interruptions("ENOSPC", step=29):
        yield run
    for number in range(run.calls, run.calls - COMMIT_CALLS, -1):
        yield Interruption("kill", number)


class NewLog(BackupCase):
    def setUp(self):
        self.start_with_keys()
        self.config = ["--server-config", self.server.config]
        self.serve = [BUILD / "keymootd", "--config", self.server.config]

    def interrupt_and_repeat(self, run, command, stdin=""):
        """For init and restore: either the log is complete, or the server refuses to start."""
        first = run(command, stdin)
        is_committed = (self.data / "raft").exists()
        if not is_committed:
            self.assertNotEqual(first.returncode, 0)
            self.assert_fails(execute(self.serve), "cannot start")
        if (self.data / "raft.new-restore").exists():
            init = execute([KEYMOOT, "cluster", "init", *self.config])
            self.assert_fails(init, "restore` was interrupted")

        output = self.assert_succeeds(execute(command, stdin))
        self.assertEqual("already" in output, is_committed)
        self.cluster.start()

    def check_init(self, runs):
        for run in runs:
            with self.subTest(str(run)):
                wipe(self.server)
                self.interrupt_and_repeat(run, [KEYMOOT, "cluster", "init", *self.config])

                user = self.cluster.new_token()
                self.assert_ok(user.encrypt(user.generate_aes()))

    def check_restore(self, runs):
        master_key = ["--master-key", self.master_key]
        backup = take_backup(self.cluster, *master_key)
        command = [KEYMOOT, "restore", backup.path, "--yes", *master_key, *self.config]

        for run in runs:
            with self.subTest(str(run)):
                wipe(self.server)
                self.master_key.unlink(missing_ok=True)
                self.interrupt_and_repeat(run, command, backup.shares)

                self.assert_keys_work()
                self.assertEqual(len(self.cluster.final_audit_records("cluster.restore")), 1)

    def check_recover(self, runs):
        self.server.stop()
        saved = shutil.copytree(self.data, self.cluster.directory / "saved")
        command = [KEYMOOT, "recover", *self.config]

        for run in runs:
            with self.subTest(str(run)):
                wipe(self.server)
                shutil.copytree(saved, self.data)
                run(command, "quickstart\n")

                if not (self.data / "raft").exists():
                    for other in self.serve, [KEYMOOT, "cluster", "init", *self.config]:
                        self.assert_fails(execute(other), "recover` was interrupted")

                self.assert_succeeds(execute(command, "quickstart\n"))
                old_identity = (self.data / "raft.before-recover/identity").read_text()
                self.assertEqual(old_identity, (saved / "raft/identity").read_text())
                self.cluster.start()
                self.assert_keys_work()

    @pytest.mark.regression
    def test_init(self):
        self.check_init(sample())

    @pytest.mark.regression
    def test_restore(self):
        self.check_restore(sample())

    @pytest.mark.regression
    def test_recover(self):
        self.check_recover(sample())

    @pytest.mark.minutes
    def test_init_at_every_write(self):
        self.check_init(interruptions())

    @pytest.mark.minutes
    def test_restore_at_every_write(self):
        self.check_restore(interruptions())

    @pytest.mark.minutes
    def test_recover_at_every_write(self):
        self.check_recover(interruptions())

    @pytest.mark.regression
    def test_an_abandoned_recovery_leaves_the_server_as_it_was(self):
        self.server.stop()
        for run in interruptions("kill", step=10):
            run([KEYMOOT, "recover", "--yes", *self.config])
            if (self.data / "raft.new-recover/identity").exists():
                break

        self.cluster.start()
        self.assert_keys_work()
        self.assertEqual([path.name for path in self.data.glob("raft*")], ["raft"])


@pytest.mark.regression
class BackupFile(BackupCase):
    def setUp(self):
        self.start_with_keys()
        self.out = self.cluster.directory / "out.kmb"
        self.command = [KEYMOOT, "backup", "create", "--out", self.out, "--quorum", "1"]
        self.command += ["--config", self.cluster.directory / "operator.conf"]
        self.command += ["--server-config", self.server.config]

    def test_a_backup_is_recorded_only_when_it_is_complete(self):
        command = [*self.command, "--custodians", self.issue("custodian", "alice")]

        for run in interruptions():
            with self.subTest(str(run)):
                self.out.unlink(missing_ok=True)
                self.user.generate_aes()
                is_done = run(command).returncode == 0
                self.assertEqual(self.cluster.status().keys_since_backup == 0, is_done)

                self.assert_succeeds(execute(command))
                self.assertEqual(self.cluster.status().keys_since_backup, 0)
                backup = Backup(self.out, self.open_share(self.out, "alice"))
                self.assert_succeeds(verify(self.cluster, backup))

    def test_a_backup_never_exists_without_its_printed_shares(self):
        command = [*self.command, "--shares", "1"]

        for run in interruptions():
            with self.subTest(str(run)):
                self.out.unlink(missing_ok=True)
                output = run(command).stdout
                if self.out.exists():
                    self.assertIn("km1-", output)
                    self.assert_fails(execute(command), "written already")
                else:
                    output = self.assert_succeeds(execute(command))

                self.assert_succeeds(verify(self.cluster, Backup(self.out, printed_shares(output))))


class WorkloadFiles(PodTest):
    @pytest.mark.regression
    def test_enroll_with_a_jwt(self):
        self.check_enroll(interruptions(step=3))

    @pytest.mark.minutes
    def test_enroll_with_a_jwt_at_every_write(self):
        self.check_enroll(interruptions())

    def check_enroll(self, runs):
        self.start()

        for run in runs:
            with self.subTest(str(run)):
                shutil.rmtree(self.config.parent, ignore_errors=True)
                if run(self.enroll_command()).returncode != 0:
                    succeeded(self.enroll())

                # Unlike the commands that log in, this one would not repair the certificate.
                self.assertIn("db", self.cluster.run("token", "list", config=self.config))

    @pytest.mark.regression
    def test_set_keys_leaves_the_old_policy_or_the_new_one(self):
        path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "policy.yaml"
        command = [KEYMOOT, "policy", "set-keys", path, "--issuer", "k8s"]
        keys = json.dumps(Issuer().jwks())
        old = closed_network_policy()

        path.write_text(old)
        succeeded(execute(command, keys))
        new = path.read_text()

        for run in interruptions():
            with self.subTest(str(run)):
                path.write_text(old)
                if run(command, keys).returncode != 0:
                    self.assertIn(path.read_text(), (old, new))
                    succeeded(execute(command, keys))
                self.assertEqual(path.read_text(), new)


class KmipFiles(ClusterTest):
    def check_issue(self, runs):
        cluster = self.start_cluster()
        cluster.new_token("kmip")
        gateway = Gateway(self, cluster).start()
        ca = cluster.directory / "kmip-ca"

        for count, run in enumerate(runs, 1):
            with self.subTest(str(run)):
                out = gateway.directory / f"client-{count}"
                run([KEYMOOT, "kmip", "issue", out.name, "--ca-dir", ca, "--out", out])

                if (out / "client.crt").exists():
                    gateway.admit(out.name, out)
                    with KmipClient(gateway.address, out) as client:
                        client.create()

    @pytest.mark.regression
    def test_a_certificate_exists_only_with_its_key(self):
        self.check_issue(interruptions("kill", step=9))

    @pytest.mark.minutes
    def test_a_certificate_exists_only_with_its_key_at_every_write(self):
        self.check_issue(interruptions())


@pytest.mark.regression
class PkiFiles(BackupCase):
    def setUp(self):
        self.pki = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="keymoot-test.")))
        self.init = ["init", "test", "--ca-dir", self.pki]

    def each_outcome(self, arguments, name):
        """Yields after each interrupted and repeated run of a command that writes NAME.*."""
        for run in interruptions():
            if "--force" not in arguments:
                for path in self.pki.glob(f"{name}.*"):
                    path.unlink()

            run([KEYMOOT, "pki", *arguments])
            repeat = execute([KEYMOOT, "pki", *arguments])
            if repeat.returncode != 0:
                self.assert_fails(repeat, "exists already")
            yield

    def check_pair(self, arguments, name):
        for _ in self.each_outcome(arguments, name):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_cert_chain(self.pki / f"{name}.crt", self.pki / f"{name}.key")

    def test_a_certificate_and_its_key_belong_together(self):
        issue = ["issue", "--ca-dir", self.pki, "client/app"]

        self.check_pair(self.init, "ca")
        self.check_pair(issue, "app")
        self.check_pair([*issue, "--force"], "app")

    def test_a_master_key_is_complete(self):
        for _ in self.each_outcome(["master-key", "--out", self.pki / "master.key"], "master"):
            self.assertRegex((self.pki / "master.key").read_text(), r"^[0-9a-f]{64}\n$")
