# SPDX-License-Identifier: Apache-2.0
"""Irreversible commands show what they would do, and change nothing without consent."""

import subprocess
import tempfile
from pathlib import Path

from fixture import BUILD, ClusterTest


class Confirmation(ClusterTest):
    def test_key_revoke_lists_all_copies_and_needs_consent(self):
        cluster = self.start_cluster()
        user = cluster.new_token()
        key = user.generate_aes(LABEL=b"original")
        self.assert_ok(user.copy(key, LABEL=b"duplicate"))
        user.generate_aes(LABEL=b"unrelated")
        revoke = ["key", "revoke", "--token", "shared", "--label", "original"]
        officer = cluster.directory / "officer.conf"

        self.assertEqual(cluster.keymoot(*revoke, config=officer, stdin="yes\n").returncode, 1)
        preview = cluster.run(*revoke, "--yes", "--dry-run", config=officer)
        self.assertIn("duplicate", preview)
        self.assertNotIn("unrelated", preview)
        self.assert_ok(user.encrypt(key))

        cluster.run(*revoke, "--yes", config=officer)
        self.assert_refused(user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")

    def test_replacing_a_ca_key_needs_consent(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        command = [BUILD / "keymoot", "pki", "init", "--dir", directory, "--cluster", "c"]

        def key_after(*options):
            subprocess.run([*command, *options], input=b"", capture_output=True)
            return (directory / "ca.key").read_bytes()

        original = key_after()
        self.assertEqual(key_after("--force"), original)
        self.assertEqual(key_after("--force", "--yes", "--dry-run"), original)
        self.assertNotEqual(key_after("--force", "--yes"), original)
