# SPDX-License-Identifier: Apache-2.0
"""The agent and the command line use no key that a client can create without the PIN."""

import os

from fixture import ClusterTest, ck, made, mechanism, reference
from fixture.agent import Agent, encode

PLAINTEXT = {"plaintext": encode(b"card")}


class PlantedKeys(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token("db")
        self.agent = Agent(self, self.cluster).start()

    def plant(self, label):
        key = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE": os.urandom(32)}
        key |= {"TOKEN": True, "PRIVATE": False, "SIGN": True, "VERIFY": True}
        return made(self.user.without_login().create(LABEL=label, **key))

    def command(self, *arguments):
        login = ["--token", "db", "--pin-file", self.agent.pin_file]
        return self.cluster.keymoot(*arguments, *login, config=self.agent.config)

    def test_a_planted_key_is_not_found_by_its_label(self):
        self.plant(b"planted")

        for path, body in ("keys/planted", {}), ("encrypt/planted", PLAINTEXT):
            self.assertNotEqual(self.agent.status("POST", f"db/{path}", body), 200, path)
        self.assertEqual(self.agent.status("LIST", "db/keys"), 404)

        for command in "encrypt", "sign":
            out = self.cluster.directory / command
            process = self.command(command, __file__, "--key", "planted", "--out", out)
            self.assertIn("CKA_PRIVATE", process.stderr)

        # Administrators must be able to remove it.
        self.assertIn("planted", self.command("key", "list").stdout)
        self.command("key", "destroy", "planted", "--yes").check_returncode()

    def test_a_pair_that_is_not_private_is_explained(self):
        self.user.generate_ec({"LABEL": b"pair"}, LABEL=b"pair", TOKEN=True, PRIVATE=False)
        out = self.cluster.directory / "signature"
        process = self.command("sign", __file__, "--key", "pair", "--out", out)
        self.assertIn("CKA_PRIVATE", process.stderr)

    def test_a_planted_key_does_not_displace_a_private_one(self):
        self.agent.data("POST", "db/keys/orders", {})
        old = self.agent.data("POST", "db/encrypt/orders", PLAINTEXT)
        self.plant(b"orders")

        body = {"ciphertext": old["ciphertext"]}
        self.assertEqual(self.agent.data("POST", "db/decrypt/orders", body), PLAINTEXT)

    def test_a_planted_key_is_refused_by_its_id(self):
        """Encrypted files and Kubernetes' seeds name their key in this way."""
        key = reference(self.plant(b"planted"))
        use = {"operation": "SIGN", "key": key, "mechanism": mechanism("AES_CMAC"), "data": b"x"}

        self.assert_ok(self.user.call(use=use))
        reply = self.user.call(use=use, needs_private_keys=True)
        self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", "CKA_PRIVATE")
