# SPDX-License-Identifier: Apache-2.0
"""The set-up that the tests of backup, restore and recover share."""

import json
import subprocess

from fixture import BUILD, ClusterTest, ck
from fixture.environment import TIMEOUT_S

KEYMOOT = BUILD / "keymoot"

# A lone server has no leader to lose, and waits for its election timeout at each start.
QUICK_START = {"initial_election_ms": 100}


def execute(command, stdin=""):
    return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_S)


class BackupCase(ClusterTest):
    def start_with_keys(self, size=1, **options):
        """Starts a cluster with a secret key, a private key and a private data object."""
        self.cluster = self.start_cluster(size, **options, **(QUICK_START if size == 1 else {}))
        self.server = self.cluster.servers[0]
        self.data = self.server.directory / "data"
        self.pki = self.cluster.directory / "pki"
        self.master_key = self.pki / "master.key"

        self.user = self.cluster.new_token()
        self.aes = self.user.generate_aes(SENSITIVE=True)
        _, self.ec = self.user.generate_ec()
        self.assert_ok(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, PRIVATE=True, VALUE=b"x"))
        self.ciphertext = self.assert_ok(self.user.encrypt(self.aes)).use.data

    def assert_keys_work(self, server=None):
        self.user = self.cluster.connect(token=self.user.token, server=server).login()
        self.assertEqual(self.assert_ok(self.user.encrypt(self.aes)).use.data, self.ciphertext)
        self.assert_ok(self.user.sign(self.ec))

    def assert_succeeds(self, process, text=""):
        self.assertEqual(process.returncode, 0, process.stdout + process.stderr)
        self.assertIn(text, process.stdout)
        return process.stdout

    def assert_fails(self, process, text):
        self.assertGreater(process.returncode, 0, process.stdout + process.stderr)
        self.assertIn(text, process.stdout + process.stderr)
        self.assertNotIn("Sanitizer:", process.stderr)

    def status(self):
        return json.loads(self.cluster.run("cluster", "status", "--json"))

    def issue(self, role, name, *options):
        """Returns the path of the new certificate."""
        arguments = ["--ca-dir", self.pki, f"{role}/{name}", *options]
        self.assert_succeeds(execute([KEYMOOT, "pki", "issue", *arguments]))
        return self.pki / f"{name}.crt"

    def open_share(self, path, name):
        files = ["--key-file", self.pki / f"{name}.key"]
        return self.assert_succeeds(execute([KEYMOOT, "backup", "share", path, *files]))

    def edit_config(self, old, new):
        text = self.server.config.read_text()
        self.assertIn(old, text)
        self.server.config.write_text(text.replace(old, new))
