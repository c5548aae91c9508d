# SPDX-License-Identifier: Apache-2.0
"""What `backup create` includes and claims with only its required options."""

import json
import os
import re
import shutil
import tempfile
import uuid
from pathlib import Path

from fixture import master_key
from fixture.backup import printed_shares, run_timer, take_backup
from fixture.bootstrap import BootstrapTest
from fixture.enrollment import succeeded
from fixture.remedy import advised

from .envelope_case import EnvelopeCase

YES = "backed up:   yes\n"


class MasterKey(BootstrapTest):
    @property
    def key_file(self):
        return self.a.directory / "server/master.key"

    def try_backup(self, *options, admin=None):
        self.out = self.cluster.directory / f"{uuid.uuid4().hex}.kmb"
        command = ["backup", "create", "--out", self.out, "--quorum", "1", "--shares", "1"]
        return self.keymoot(*command, *options, "--config", (admin or self.admin) / "operator.conf")

    def assert_complete(self, *options, **where):
        """Returns the output, which must end with the verdict and contain no advice."""
        process = succeeded(self.try_backup(*options, **where))
        self.assertTrue(process.stdout.endswith(YES), process.stdout)
        self.assertNotIn("UNPROVEN", process.stdout)
        self.assertEqual(process.stderr, "")
        return process.stdout

    def test_a_backup_on_a_server_needs_nothing_of_it_also_after_a_rotation(self):
        self.create()
        self.assertIn("(included)", self.assert_complete())
        succeeded(self.administer("operator", "master-key", "rotate", "--generate"))
        self.cluster.new_token().generate_aes()
        shares = printed_shares(self.assert_complete())

        self.a.stop()
        shutil.rmtree(self.a.directory / "server")
        process = self.keymoot("backup", "verify", self.out, "--ca", "pki/ca.crt", stdin=shares)
        self.assertIn("1 working, 0 unusable", succeeded(process).stdout)

    def test_a_key_under_an_hsm_is_included_also_by_the_timer(self):
        self.create(*self.new_hsm(self.a))
        self.assertEqual(master_key.protection_of(self.key_file), "hsm")
        self.assertIn("(included)", self.assert_complete())

        issue = ["pki", "issue", "custodian/alice", "--ca-dir", self.admin / "pki"]
        succeeded(self.keymoot(*issue, "--out", "alice"))
        settings = {"CONFIG": self.admin / "operator.conf", "KEYMOOT_PASSPHRASE_FILE": ""}
        settings["CUSTODIANS"] = self.cluster.directory / "alice.crt"
        process = succeeded(run_timer(self.cluster.directory, **settings))
        self.assertIn("(included)", process.stdout)
        self.assertTrue(process.stdout.endswith(YES), process.stdout)
        self.assertEqual(process.stderr, "")

    def test_a_passphrase_is_included_also_during_a_rotation(self):
        self.create()
        master_key.write_key(phrase := self.a.directory / "phrase", "a long passphrase\n")
        setting = f"next_master_key = passphrase-file:{phrase}\n"
        self.a.config.write_text(setting + self.a.config.read_text())
        self.a.stop()
        self.a.start()
        self.cluster.operator().list_tokens()
        succeeded(self.administer("operator", "master-key", "rotate"))
        self.assertIn("(included)", self.assert_complete())

    def test_without_the_key_it_counts_only_after_a_copy_was_shown(self):
        self.create()
        self.cluster.new_token().generate_aes()
        laptop = shutil.copytree(self.admin, self.cluster.directory / "laptop")

        for process in self.try_backup(admin=laptop), self.try_backup("--no-master-key"):
            self.assertIn("backed up:   no (master key)", succeeded(process).stdout)
            self.assertIn("as root on a server", process.stderr)
        self.assertEqual(self.cluster.status().backup_index, 0)

        # Neither the server's own file nor a copy beside it would outlast the server.
        for path in self.key_file, shutil.copy(self.key_file, self.a.directory / "copy"):
            for admin in self.admin, laptop:
                process = self.try_backup("--master-key-copy", path, admin=admin)
                self.assert_fails(process, "is on the disk of server a")
                self.assertFalse(self.out.exists())

        device = self.key_file.stat().st_dev
        other_disk = next(d for d in ("/dev/shm", "/var/tmp") if os.stat(d).st_dev != device)
        copy = Path(self.enterContext(tempfile.TemporaryDirectory(dir=other_disk)), "master.key")
        master_key.write_key(copy, master_key.new_key())
        self.assert_fails(self.try_backup("--master-key-copy", copy), "is not the master key")

        shutil.copy(self.key_file, copy)
        self.assertIn("(NOT included)", self.assert_complete("--master-key-copy", copy))
        self.assertIn("key copy:", self.assert_complete(admin=laptop))

        # The copy is of the old key.
        succeeded(self.administer("operator", "master-key", "rotate", "--generate"))
        self.assertIn("no (master key)", self.try_backup(admin=laptop).stdout)


class NativeKeys(EnvelopeCase):
    forces_rewrap = False

    def status(self):
        return json.loads(self.cluster.run("cluster", "status", "--json"))

    def back_up(self):
        """Returns the warnings of a backup that the operator does not follow up."""
        out = self.cluster.directory / f"{uuid.uuid4().hex}.kmb"
        options = ["--quorum", "1", "--shares", "1", "--server-config", self.server.config]
        process = succeeded(self.cluster.keymoot("backup", "create", "--out", out, *options))
        self.assertEqual(process.stdout.endswith(YES), not process.stderr, process.stdout)
        return process.stderr

    def assert_backed_up(self, label, is_expected):
        """Everything that shows or uses the state must agree."""
        status = self.status()
        officer = self.cluster.config("officer/officer")
        metrics = self.cluster.run("cluster", "metrics")
        shown = self.cluster.run("key", "show", label, "--token=shared", "--json", config=officer)
        path = self.encrypt_to(uuid.uuid4().hex)
        seen = {
            "status": status["keys_since_backup"] == 0,
            "metrics": bool(re.search(r"keymoot_keys_since_backup +0\b", metrics)),
            "doctor": "hsm confirm-backup" not in self.cluster.keymoot("doctor").stdout,
            "key show": json.loads(shown)["backed_up"],
            "rewrap": self.execute("rewrap", "--to-key", label, path).returncode == 0,
        }
        self.assertEqual(seen, dict.fromkeys(seen, is_expected))

    def test_a_native_key_counts_once_a_later_backup_of_the_vendor_is_confirmed(self):
        self.start(hsm=True, hsm_settings="mode = native\nmin_hsms = 1")
        self.server = self.cluster.servers[0]
        take_backup(self.cluster)
        self.assertEqual(self.back_up(), "")

        self.new_key("first")
        confirm_first = advised(self.back_up(), "hsm confirm-backup")
        self.assert_backed_up("first", False)
        self.assertIn(YES, self.cluster.run(*confirm_first))
        self.assert_backed_up("first", True)

        # The vendor's backup is older than this key.
        self.new_key("second")
        confirm_second = advised(self.back_up(), "hsm confirm-backup")
        self.assertIn("no (vendor's backup)", self.cluster.run(*confirm_first))
        self.assert_backed_up("second", False)

        process = self.cluster.keymoot("hsm", "confirm-backup", confirm_second[-1] + "0")
        self.assertIn("no backup has so high an index", process.stderr)
        self.cluster.run(*confirm_second)
        self.assert_backed_up("second", True)
