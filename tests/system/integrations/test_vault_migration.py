# SPDX-License-Identifier: Apache-2.0
"""Follows docs/guides/migrate-from-vault.md, from a real Vault."""

import os
import subprocess

import pytest

from fixture import BUILD, ClusterTest, conda
from fixture.agent import Agent, encode
from fixture.backup import take_backup
from fixture.environment import TIMEOUT_S
from fixture.vault import Vault, recipe

pytestmark = [pytest.mark.conda, pytest.mark.minutes]

TEXT = encode(b"a text")
OPENED = {"plaintext": TEXT}
SECRETS = {"plain": {"data": "x\n"}, "shop/a b/c": {"user": "é", "port": 5, "tags": [None]}}
NOT_COPIED = {"4711": {"data": "00" * 32}, "large": {"a": "x" * 70000}, "deleted": {"a": "b"}}
NOT_COPIED["plain "] = {"a": "b"}

# For each key: its settings, the request that uses it, and the member of the result.
KEYS = {
    "orders": ({}, "encrypt", "ciphertext"),
    "releases": ({"type": "ed25519"}, "sign", "signature"),
    "ec": ({"type": "ecdsa-p256"}, "sign", "signature"),
    "rsa": ({"type": "rsa-2048"}, "sign", "signature"),
    "cookies": ({"type": "hmac", "key_size": 32}, "hmac", "hmac"),
}


class Migration(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token("db")
        self.agent = Agent(self, self.cluster).start(options=["--vault-ciphertexts"])
        (self.agent.directory / "db.pin").symlink_to(self.agent.pin_file)

        # A development server already has KV at `secret`.
        self.vault = Vault(self, self.cluster, {"type": "transit"})
        self.assertEqual(self.vault.status("POST", "sys/mounts/transit", {"type": "transit"}), 204)

    def bash(self, script):
        programs = [str(BUILD), os.environ["PATH"], os.path.dirname(conda.program("vault"))]
        variables = {"PATH": ":".join(programs), "HOME": self.agent.directory}
        variables["KEYMOOT_CONF"] = self.agent.config
        variables["VAULT_ADDR"] = "http://%s:%d" % self.vault.address
        variables["VAULT_TOKEN"] = self.vault.bearer_token()

        options = {"cwd": self.agent.directory, "env": variables, "timeout": TIMEOUT_S}
        return subprocess.check_output(["bash", "-ec", script], text=True, **options)

    def test_secrets_move_or_are_reported(self):
        for name, fields in (SECRETS | NOT_COPIED).items():
            path = "secret/data/" + name.replace(" ", "%20")
            for version in {"old": "value"}, fields:
                self.vault.data("POST", path, {"data": version})
        self.assertEqual(self.vault.status("DELETE", "secret/data/deleted"), 204)

        for _ in range(2):
            output = self.bash(recipe("move-secrets.sh", self.agent))
            self.assertEqual(output.splitlines(), [f"not copied: {n}" for n in sorted(NOT_COPIED)])

        self.assertEqual(self.agent.data("LIST", "db/metadata")["keys"], ["plain", "shop/"])
        for name, fields in SECRETS.items():
            self.assertEqual(self.agent.read(name.replace(" ", "%20")), fields)

    def use_in_vault(self, name, verb, member):
        body = {"plaintext" if verb == "encrypt" else "input": TEXT}
        return {member: self.vault.data("POST", f"transit/{verb}/{name}", body)[member]}

    def check(self, name, result):
        if "ciphertext" in result:
            self.assertEqual(self.agent.data("POST", f"db/decrypt/{name}", result), OPENED)
        else:
            body = result | {"input": TEXT}
            self.assertTrue(self.agent.data("POST", f"db/verify/{name}", body)["valid"], name)

    def test_the_versions_of_keys_keep_their_numbers(self):
        results = []
        for name, (settings, *use) in KEYS.items():
            for path, body in (name, settings), (f"{name}/rotate", {}):
                self.vault.data("POST", f"transit/keys/{path}", body)
                results.append((name, self.use_in_vault(name, *use)))
        results.append(("orders-mac", self.use_in_vault("orders", "hmac", "hmac")))

        self.vault.data("POST", "transit/keys/trimmed", {})
        self.vault.data("POST", "transit/keys/trimmed/rotate")
        self.vault.data("POST", "transit/keys/trimmed/config", {"min_decryption_version": 2})
        results.append(("trimmed", self.use_in_vault("trimmed", "encrypt", "ciphertext")))

        more = """
            copy_key ec signing-key
            copy_key rsa signing-key
            LABEL=orders-mac copy_key orders hmac-key --algorithm generic-secret
            copy_key trimmed encryption-key --algorithm aes-256 && exit 1
            openssl rand 32 |
                keymoot key import --label trimmed --algorithm aes-256 --token db --pin-file db.pin
            FIRST=2 copy_key trimmed encryption-key --algorithm aes-256
        """
        self.bash("set -o pipefail\n" + recipe("move-keys.sh", self.agent) + more)
        for name, result in results:
            self.check(name, result)

        for name in KEYS:
            self.assertEqual(self.agent.data("POST", f"db/keys/{name}/rotate")["latest_version"], 3)
        take_backup(self.cluster)
        old = results[0][1]
        new = self.agent.data("POST", "db/rewrap/orders", old)

        self.agent.stop()
        self.agent.start()
        self.check("orders", new)
        self.assertEqual(self.agent.status("POST", "db/decrypt/orders", old), 400)
