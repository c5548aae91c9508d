# SPDX-License-Identifier: Apache-2.0
"""hvac's transit calls against the agent, before and after a rotation."""

from fixture import ClusterTest
from fixture.agent import Agent, encode
from fixture.backup import take_backup

TEXT = encode(b"a text")
OTHER = encode(b"another")


class Hvac(ClusterTest):
    def call(self, method, *arguments, **options):
        return getattr(self.transit, method)(*arguments, mount_point="db", **options)["data"]

    def check_encryption(self, cluster):
        self.call("create_key", "aes")
        old = self.call("encrypt_data", "aes", TEXT)["ciphertext"]
        self.call("rotate_key", "aes")
        with self.assertRaisesRegex(Exception, "is not backed up"):
            self.call("rewrap_data", "aes", old)
        take_backup(cluster)
        new = self.call("rewrap_data", "aes", old)
        self.assertEqual(new["key_version"], 2)

        key = self.call("generate_data_key", "aes", "plaintext")
        self.assertNotIn("plaintext", self.call("generate_data_key", "aes", "wrapped"))

        batch = [{"ciphertext": text} for text in (old, new["ciphertext"], key["ciphertext"])]
        results = self.call("decrypt_data", "aes", "", batch_input=batch)["batch_results"]
        self.assertEqual([each["plaintext"] for each in results], [TEXT, TEXT, key["plaintext"]])

    def check_versions(self, key, method, member, **options):
        old = self.call(method, key, TEXT, **options)[member]
        self.call("rotate_key", key)
        new = self.call(method, key, TEXT, **options)[member]
        self.assertEqual((old[:9], new[:9]), ("vault:v1:", "vault:v2:"))
        self.assertEqual(list(self.call("read_key", key)["keys"]), ["1", "2"])

        for value in old, new:
            for text in TEXT, OTHER:
                result = self.call("verify_signed_data", key, text, **{member: value}, **options)
                self.assertEqual(result["valid"], text == TEXT)

    def check_all(self, hsm):
        import hvac  # not installed where only other directories are run

        cluster = self.start_cluster(hsm=hsm)
        cluster.new_token("db")
        agent = Agent(self, cluster).start()
        client = hvac.Client("http://%s:%d" % agent.address, agent.bearer_token())
        client.adapter.session.trust_env = False  # no proxy
        self.addCleanup(client.adapter.close)
        self.transit = client.secrets.transit

        self.check_encryption(cluster)

        pairs = {"ecdsa-p256": "asn1", "ecdsa-p521": "jws", "ed25519": None, "rsa-2048": None}
        if hsm:
            del pairs["ed25519"]  # SoftHSMv2 cannot wrap such keys

        for name, form in pairs.items():
            self.call("create_key", name, key_type=name)
            self.check_versions(name, "sign_data", "signature", marshaling_algorithm=form)

        agent.data("POST", "db/keys/hmac", {"type": "hmac"})  # hvac 0.11 does not know this type
        self.check_versions("hmac", "generate_hmac", "hmac")
        self.assertTrue(self.call("generate_hmac", "hmac", "", algorithm="sha2-512")["hmac"])
        self.assertEqual(self.call("list_keys")["keys"], sorted(["aes", "hmac", *pairs]))

    def test_transit(self):
        self.check_all(hsm=False)

    def test_transit_with_an_hsm(self):
        self.check_all(hsm=True)
