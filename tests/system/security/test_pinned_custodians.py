# SPDX-License-Identifier: Apache-2.0
"""Backups that need no approval, because the policy pins their custodians."""

import os
import re
import shutil
import ssl
import subprocess
import tempfile

from fixture import BUILD, ck
from fixture.approval import ApprovalTest, entry
from fixture.backup import Backup, restore, verify
from fixture.environment import SOURCE

PINNED = ("alice", "bob", "carol")
LABEL = b"a label that the operator must not see"


def output_of(*command):
    return subprocess.check_output(command, text=True)


class PinnedCustodians(ApprovalTest):
    def pin(self, names=PINNED):
        self.pki = self.cluster.directory / "pki"
        section = "custodians:\n  quorum: 2\n  keys:\n"
        for name in names:
            shown = output_of(BUILD / "keymoot", "pki", "show", self.certificate(name))
            key = re.search(r"(?m)^key +(\w+)", shown)[1]
            section += f"    custodian/{name}: sha256:{key}\n"
        self.cluster.apply_policy(self.policy + section)

    def certificate(self, name):
        self.cluster.config(f"custodian/{name}")
        return self.pki / f"{name}.crt"

    def request(self, quorum, *names):
        certificates = [ssl.PEM_cert_to_DER_cert(self.certificate(n).read_text()) for n in names]
        return self.cluster.operator().call(backup={"quorum": quorum, "custodians": certificates})

    def forge(self, name, *key_options):
        """Makes a self-signed certificate of custodian/alice."""
        names = ["-subj", "/CN=alice", "-addext"]
        names += ["subjectAltName=URI:spiffe://quickstart/custodian/alice"]
        output_of("openssl", "req", "-x509", *names, *key_options, "-out", self.pki / f"{name}.crt")

    def test_a_backup_is_taken_unattended_and_restored(self):
        self.start(entry("backup"), hsm=True)
        key = self.user.generate_aes(LABEL=LABEL)
        ciphertext = self.assert_ok(self.user.encrypt(key)).use.data
        for _ in range(20):  # more than one piece
            self.assert_ok(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, VALUE=bytes(60000)))
        self.assertIn("stops the backup timer", self.cluster.run("cluster", "status"))
        self.pin()
        self.assertNotIn("stops the backup timer", self.cluster.run("cluster", "status"))

        path = self.cluster.directory / "nightly.kmb"
        custodians = ",".join(str(self.certificate(name)) for name in PINNED)
        command = ["backup", "create", "--out", path, "--quorum", "2", "--custodians", custodians]
        command += ["--master-key", self.pki / "master.key"]
        self.cluster.run(*command)
        self.assertIn("was written already", self.cluster.run(*command))
        self.assertEqual(self.states(), [])

        share = [BUILD / "keymoot", "backup", "share", path, "--key-file"]
        alice, _, carol = (output_of(*share, self.pki / f"{name}.key") for name in PINNED)
        self.assertIn("too few shares", verify(self.cluster, Backup(path, alice)).stderr)

        restore(self.cluster, Backup(path, carol + alice))
        user = self.cluster.connect(token=self.user.token).login()
        self.assertEqual(self.assert_ok(user.encrypt(key)).use.data, ciphertext)

    def check_the_timer(self, problem=None):
        """`doctor` must name `problem`, and the nightly backup fails only if there is one."""
        directory = self.cluster.directory
        settings = {
            "CONFIG": str(directory / "operator.conf"),
            "CUSTODIANS": f"{directory}/custodians/*.crt",
            "QUORUM": "2",
            "DIRECTORY": tempfile.mkdtemp(dir=directory),
            "MASTER_KEY": str(self.pki / "master.key"),
        }
        (directory / "backup.conf").write_text("".join(f"{n}={v}\n" for n, v in settings.items()))

        report = self.cluster.keymoot("doctor", "--dir", directory, "--json").stdout
        self.assertEqual("timer will fail" in report, problem is not None, report)
        self.assertIn(problem or "", report)

        environment = os.environ | settings | {"KEYMOOT": str(BUILD / "keymoot")}
        script = SOURCE / "contrib/systemd/scheduled-backup"
        process = subprocess.run([script], env=environment, capture_output=True, text=True)
        self.assertEqual(process.returncode != 0, problem is not None, process.stderr)

    def test_doctor_foresees_whether_the_timer_survives_a_new_custodian_or_ca(self):
        self.start(entry("backup"))
        self.user.generate_aes()
        self.pin()
        directory = self.cluster.directory
        installed = directory / "custodians"
        installed.mkdir()
        for name in PINNED:
            shutil.copy(self.certificate(name), installed)
        self.check_the_timer()

        # The timer fails until the policy and its certificates agree again.
        shutil.copy(self.certificate("erin"), installed)
        self.check_the_timer("does not pin these custodians")
        self.pin([*PINNED, "erin"])
        self.assert_ok(self.cluster.officer().call(identity_revoke={"who": "custodian/carol"}))
        self.check_the_timer("custodian/carol is revoked")
        (installed / "carol.crt").unlink()
        self.check_the_timer()

        # A certificate from a new CA keeps its pin, but fails until that CA is trusted.
        new = directory / "new-pki"
        self.cluster.run_offline("pki", "init", "quickstart", "--ca-dir", new)
        request = ["pki", "request", "custodian/bob", "--cluster", "quickstart", "--dir", self.pki]
        self.cluster.run_offline(*request)
        issue = ["pki", "issue", "custodian/bob", "--ca-dir", new, "--csr", self.pki / "bob.csr"]
        self.cluster.run_offline(*issue, "--out", new / "bob")
        shutil.copy(new / "bob.crt", installed)
        self.check_the_timer("bob.crt is not a custodian")
        with open(self.pki / "ca.crt", "a") as file:
            file.write((new / "ca.crt").read_text())
        self.check_the_timer()

    def test_a_revoked_approver_is_no_spare(self):
        self.start(entry("policy"))
        self.assertNotIn("no spare approver", self.cluster.run("cluster", "status"))
        self.assert_ok(self.cluster.officer().call(identity_revoke={"who": "officer/chi"}))
        self.assertIn("no spare approver", self.cluster.run("cluster", "status"))

    def test_the_pieces_of_two_backups_are_not_mixed(self):
        self.start(entry("backup"))
        for _ in range(20):
            self.assert_ok(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, VALUE=bytes(60000)))
        self.pin()

        # Several rounds, because the fault needs two snapshots at the same log index.
        for _ in range(5):
            old, new = (self.assert_ok(self.request(2, *PINNED)).backup for _ in range(2))
            operator = self.cluster.operator()
            stale = operator.call(backup={"index": old.index, "offset": len(old.data)})
            self.assert_refused(stale, "ARGUMENTS_BAD", "start the backup again")
            self.assert_ok(operator.call(backup={"index": new.index, "offset": len(new.data)}))

    def test_a_piece_can_be_fetched_again(self):
        self.start(entry("backup"))
        for _ in range(20):
            self.assert_ok(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, VALUE=bytes(60000)))
        self.pin()

        first = self.assert_ok(self.request(2, *PINNED)).backup
        again = self.cluster.operator().call(backup={"index": first.index, "offset": 1001})
        self.assertTrue(self.assert_ok(again).backup.data.startswith(first.data[1001:]))

    def test_any_other_backup_needs_the_approval(self):
        self.start(entry("backup"))
        self.user.generate_aes(LABEL=LABEL)
        self.pin()

        reply = self.assert_ok(self.request(2, "alice", "bob"))
        self.assertNotIn(LABEL, reply.SerializeToString())

        # With explicit parameters, a caller could choose a generator that suits the pinned point.
        explicit = self.pki / "explicit.key"
        alice = self.pki / "alice.key"
        output_of("openssl", "ec", "-in", alice, "-param_enc", "explicit", "-out", explicit)
        self.forge("explicit", "-key", explicit)
        self.forge("other-key", "-key", self.pki / "ops.key")
        self.forge("same-key", "-key", alice)
        self.assert_ok(self.request(2, "same-key", "bob"))

        for case in (
            (0,),
            (1, "alice", "bob"),
            (257, "alice", "bob"),
            (2, "alice", "same-key"),
            (2, "alice", "bob", "mallory"),
            (2, "other-key", "bob"),
            (2, "explicit", "bob"),
        ):
            with self.subTest(case):
                self.pending(self.request(*case))

        self.assertIn(LABEL, self.needs_approval(lambda: self.request(0)).backup.data)

        self.succeeds("officer/ana", "identity", "revoke", "custodian/alice", "--yes")
        self.assert_refused(self.request(2, "alice", "bob"), "ARGUMENTS_BAD", "is revoked")
        self.assert_ok(self.request(2, "bob", "carol"))
