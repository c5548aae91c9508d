# SPDX-License-Identifier: Apache-2.0
"""When a backup counts, what depends on that, and the nightly backup during a server's trouble."""

import fcntl
import json
import os
import re
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from fixture import ck, keyset, master_key, wait_until
from fixture.backup import restore, run_timer, take_backup, verify
from fixture.remedy import advised

from .backup_case import BackupCase

pytestmark = pytest.mark.regression

POLICY = """\
format: 1
classes: {careful: {label: careful, rotation: {mode: versioned, backup_first: true}}}
rules:
  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}
  - {id: own-tokens, who: client/*, allow: all, owner_only: true}
"""


class BackedUpCase(BackupCase):
    def start(self, size=1, **options):
        self.start_with_keys(size, policy=POLICY, **options)
        self.backups = self.cluster.directory / "backups"
        self.backups.mkdir()
        self.config = self.cluster.directory / "operator.conf"
        self.custodian = self.issue("custodian", "alice")

    def nightly(self, key_file=""):
        settings = {"CONFIG": self.config, "CUSTODIANS": self.custodian, "MASTER_KEY": key_file}
        return run_timer(self.backups, KEEP=1, **settings)

    def files(self):
        return set(os.listdir(self.backups))


class Definition(BackedUpCase):
    def add_waiting_version(self):
        usages = {"ENCRYPT": True, "DECRYPT": True, "EXTRACTABLE": False}
        key = self.user.generate_aes(LABEL=b"careful", ALLOWED_MECHANISMS=ck.CKM_AES_GCM, **usages)
        self.assert_ok(self.user.rotate(key, "VERSIONED"))

    def assert_backed_up(self, is_expected, topic):
        """Everything that shows or uses the state must agree."""
        status = self.status()
        officer = self.cluster.config("officer/officer")
        options = ["--versions", "--rotation", "--json"]
        listing = self.cluster.run("key", "list", *options, config=officer)
        (row,) = (row for row in json.loads(listing)["keys"] if row["version"] == 2)
        health = [result["status"] for result in status["health"] if result["check"] == "backup"]

        seen = {
            "status": status["keys_since_backup"] == 0,
            "warning": topic not in [warning["topic"] for warning in status["warnings"]],
            "doctor and console": health == ["ok"],
            "key list": row["backed_up"],
            "backup_first": row["state"] == "active",
        }
        self.assertEqual(seen, dict.fromkeys(seen, is_expected))

        report = self.cluster.keymoot("doctor").stdout
        for warning in status["warnings"]:
            self.assertEqual(report.count(warning["message"]), 1, report)

    def needs(self, *options):
        arguments = ["--out", self.backups / os.urandom(8).hex(), "--quorum", "1", "--shares", "1"]
        result = json.loads(self.cluster.run("backup", "create", *arguments, *options, "--json"))
        return {need["item"]: need["is_proven"] for need in result["needs"]}

    def test_a_generated_master_key_must_be_in_a_backup(self):
        self.start()
        self.assert_fails(self.nightly(), "no backup includes the master key")
        self.assert_succeeds(self.nightly(self.master_key), "backed up:   yes")
        good = self.files()
        self.cluster.run("master-key", "rotate", "--generate")
        self.add_waiting_version()

        self.assert_fails(self.nightly(), "no backup includes the master key")
        self.assertLess(good, self.files())
        self.assert_backed_up(False, "backup")
        for option in "--dry-run", "--yes":
            self.assert_fails(self.cluster.keymoot("master-key", "retire", option), "--master-key")
        check = bytes.fromhex(master_key.status(self.cluster)["master_key"])
        reply = master_key.step(self.cluster, self.server, "RETIRE", check)
        self.assert_refused(reply, "ACTION_PROHIBITED", "--master-key")
        own_file = ["--master-key", f"{self.pki}/./master.key"]
        process = verify(self.cluster, take_backup(self.cluster, "--no-master-key"), *own_file)
        self.assert_succeeds(process, "UNPROVEN  a plain copy of the master key")
        self.assertEqual(self.needs(), {"files": False, "shares": False, "master_key": False})

        # A restore with the server's own key file proves nothing.
        restore(self.cluster, take_backup(self.cluster, "--no-master-key"))
        self.user = self.cluster.connect(token=self.user.token).login()
        self.assertEqual(self.status()["keys_since_backup"], 2)
        self.assert_fails(self.cluster.keymoot("master-key", "retire", "--yes"), "--master-key")

        self.assertTrue(self.needs("--master-key", self.master_key)["master_key"])
        self.assert_backed_up(True, "backup")
        self.cluster.run("master-key", "retire", "--yes")

        # Later backups can rely on that one, so they must not displace a backup with the key.
        self.user.generate_aes()
        self.assert_succeeds(self.nightly(), "key backup: ")
        self.assert_backed_up(True, "backup")
        self.assertLess(good, self.files())

        # A former custodian may have held a share of that backup.
        officer = self.cluster.config("officer/officer")
        self.cluster.run("identity", "revoke", "custodian/bob", "--yes", config=officer)
        self.assert_fails(self.nightly(), "no backup includes the master key")

    def test_an_hsm_needs_a_spare_and_its_encrypted_master_key_a_backup(self):
        self.start(hsm=True)
        (self.server.directory / "server").mkdir()
        key_file = shutil.copy(self.master_key, self.server.directory / "server")
        self.edit_config(str(self.master_key), key_file)
        self.cluster.restart()
        self.user = self.cluster.connect(token=self.user.token).login()
        self.add_waiting_version()

        self.cluster.run("master-key", "protect", config=self.server.config)
        wait_until(lambda: self.cluster.status().is_master_key_encrypted, "the server notices")
        self.assert_fails(self.nightly(), "only the servers have its master key")
        self.assert_backed_up(False, "backup")

        before = self.files()
        self.assert_succeeds(self.nightly(key_file), "backed up:   no (spare HSM)")
        self.assertLess(before, self.files())
        self.assert_backed_up(False, "spare-hsm")

        # The server's own HSM proves nothing.
        backup = take_backup(self.cluster, "--no-master-key", has_spare=False)
        output = self.assert_succeeds(verify(self.cluster, backup), "UNPROVEN  a spare HSM")
        self.assertIn("UNPROVEN  a plain copy of the master key", output)
        self.assertNotIn("confirm-spare", output)
        self.assert_fails(self.cluster.keymoot("hsm", "confirm-spare", "0" * 16), "no key set")
        self.confirm_spare(key_file)
        self.assert_backed_up(True, "spare-hsm")

        # The spare lacks the next set, so the old backups and the old set must stay.
        keyset.rotate(self.cluster)
        before = self.files()
        self.assert_succeeds(self.nightly(key_file), "backed up:   no (spare HSM)")
        self.assertLess(before, self.files())
        for option in "--dry-run", "--yes":
            self.assert_fails(self.cluster.keymoot("hsm", "retire", option), "no spare HSM")

        self.confirm_spare(key_file)
        keyset.retire(self.cluster)
        self.assert_succeeds(self.nightly(key_file), "backed up:   yes")
        self.assertEqual(len(self.files()), 1)

    def test_a_native_version_waits_for_the_vendors_backup(self):
        self.start(hsm=True, hsm_settings="mode = native\nmin_hsms = 1")
        take_backup(self.cluster)
        self.add_waiting_version()

        process = self.nightly(self.master_key)
        self.assert_succeeds(process, "backed up:   no (vendor's backup)")
        self.assert_backed_up(False, "vendor-backup")
        self.cluster.run(*advised(process.stderr, "hsm confirm-backup"))
        self.assert_backed_up(True, "vendor-backup")

    def confirm_spare(self, key_file):
        backup = take_backup(self.cluster, "--master-key", key_file, has_spare=False)
        process = verify(self.cluster, backup, server=keyset.make_spare(self.cluster))
        message = self.assert_succeeds(process, "  proven    a spare HSM")
        self.assertIn("backed up:   yes", self.cluster.run(*advised(message, "hsm confirm-spare")))


class Nightly(BackedUpCase):
    def test_it_succeeds_whatever_happens_to_one_server(self):
        self.start(3)
        self.config.write_text("zone = a\n" + re.sub("(?m)^zone.*", "", self.config.read_text()))
        for _ in range(20):  # more than one piece
            self.assert_ok(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, VALUE=bytes(60000)))

        for step in (
            self.the_server_is_lost_during_the_download,
            self.the_key_file_is_lost,
            self.a_rotation_is_unfinished,
        ):
            step()

    def the_server_is_lost_during_the_download(self):
        path = shutil.copy(self.master_key, self.pki / "held.key")

        # The command opens this file after the first piece, and the lease holds it there.
        with ThreadPoolExecutor() as pool, open(path, "r+b") as file:
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # ignored by default
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            nightly = pool.submit(self.nightly, path)
            wait_until(lambda: fcntl.fcntl(file, fcntl.F_GETLEASE) != fcntl.F_WRLCK, "it is opened")
            self.server.kill()

        self.assert_succeeds(nightly.result(), "backed up:   yes")
        self.assertIn("starting the backup again", nightly.result().stderr)
        self.server.start()
        self.cluster.wait_until_serving(self.server)

    def the_key_file_is_lost(self):
        before = self.files()
        self.assert_succeeds(self.nightly(self.pki / "lost.key"), "key backup: ")
        self.assertLess(before, self.files())

    def a_rotation_is_unfinished(self):
        master_key.install_next(self.cluster.servers)
        self.cluster.run("master-key", "rotate")

        # No backup has the new key, and this operator does not rely on a copy.
        self.assert_fails(self.nightly(self.pki / "lost.key"), "no backup includes the master key")
        self.assert_succeeds(self.nightly(self.master_key), "(included)")
