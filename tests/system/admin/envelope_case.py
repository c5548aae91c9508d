# SPDX-License-Identifier: Apache-2.0
"""The set-up that the tests of encrypt, decrypt and rewrap share."""

import json
import os
import subprocess

from fixture import BUILD, USER_PIN, ClusterTest, ck, made, reference
from fixture.environment import TIMEOUT_S

# See "Encrypted files" in docs/formats/ciphertexts.md.
HEADER_LEN = 512
CHUNK_LEN = 65536
SIGNATURE_LEN = 64
OVERHEAD = 17 + SIGNATURE_LEN
TOKEN_FIELD = slice(10, 42)
LABEL_FIELD = slice(42, 115)
CLUSTER_FIELD = slice(192, 256)

DATA = os.urandom(2 * CHUNK_LEN + 1000)


def with_field(file, field, value):
    changed = bytearray(file)
    changed[field] = value.ljust(field.stop - field.start, b"\0")
    return bytes(changed)


def with_flipped_bit(file, offset):
    changed = bytearray(file)
    changed[offset] ^= 1
    return bytes(changed)


class EnvelopeCase(ClusterTest):
    forces_rewrap = True  # most tests take no backup

    def start(self, size=1, **options):
        """Starts a cluster with the key "key" in the token "shared". self.files is empty."""
        settings = {"initial_election_ms": 100} if size == 1 else {}
        self.cluster = self.start_cluster(size, **options, **settings)
        self.user = self.cluster.new_token()
        self.key = self.new_key("key")

        self.config = self.cluster.config("client/app")
        self.pin_file = self.write_pin("pin", USER_PIN)
        self.files = self.cluster.directory / "files"
        self.files.mkdir()

    def new_key(self, label, user=None, **attributes):
        """Returns a key that can be rotated in any mode."""
        defaults = {"LABEL": label.encode(), "ENCRYPT": True, "DECRYPT": True, "PRIVATE": True}
        defaults |= {"EXTRACTABLE": False, "ALLOWED_MECHANISMS": ck.CKM_AES_GCM}
        return (user or self.user).generate_aes(**(defaults | attributes))

    def rotate(self, key, mode="VERSIONED"):
        """Returns the new version."""
        body = {"key": reference(key), "mode": f"ROTATION_{mode}"}
        return made(self.user.call(key_rotate=body, change=self.user.next_change()))

    def write_pin(self, name, pin):
        path = self.cluster.directory / name
        path.touch(0o600)
        path.write_bytes(pin)
        return path

    def command(self, name, *arguments, token="shared"):
        """The command line, with the configuration, the PIN file and `token` unless it is None."""
        options = ["--config", self.config, "--pin-file", self.pin_file]
        options += ["--token", token] if token else []
        options += ["--force"] if name == "rewrap" and self.forces_rewrap else []
        return [BUILD / "keymoot", name, *options, *arguments]

    def execute(self, name, *arguments, stdin=b"", token="shared", **options):
        command = self.command(name, *arguments, token=token)
        options |= {"cwd": self.files, "capture_output": True, "timeout": TIMEOUT_S}
        return subprocess.run(command, input=stdin, **options)

    def spawn(self, command, **options):
        """Starts a process that ends with the test at the latest."""
        process = self.enterContext(subprocess.Popen(command, cwd=self.files, **options))
        self.addCleanup(process.kill)
        return process

    def succeed(self, *arguments, **options):
        """Returns the standard output."""
        process = self.execute(*arguments, **options)
        self.assertEqual((process.returncode, process.stderr), (0, b""))
        return process.stdout

    def refuse(self, text, *arguments, status=1, **options):
        """Returns the CompletedProcess."""
        process = self.execute(*arguments, **options)
        self.assertIn(text, process.stderr.decode())
        self.assertNotIn(b"Sanitizer:", process.stderr)
        self.assertEqual(process.returncode, status, process.stderr)
        return process

    def encrypt(self, *arguments, data=DATA, key="key", **options):
        return self.succeed("encrypt", "--key", key, *arguments, stdin=data, **options)

    def encrypt_to(self, name, *arguments, **options):
        self.encrypt("--out", name, *arguments, **options)
        return self.files / name

    def assert_decrypts(self, path, *arguments, **options):
        self.assertTrue(self.succeed("decrypt", path, *arguments, **options) == DATA)

    def inspect(self, path):
        command = [BUILD / "keymoot", "inspect", "--json", path]
        (row,) = json.loads(subprocess.check_output(command, timeout=TIMEOUT_S))["files"]
        return row

    def assert_uses(self, path, label, version, token="shared"):
        row = self.inspect(path)
        self.assertEqual((row["token"], row["key"], row["version"]), (token, label, version))

    def names(self):
        return sorted(path.name for path in self.files.iterdir())
