# SPDX-License-Identifier: Apache-2.0
"""Input that an HSM would mishandle does not reach it, or costs only its sender."""

from fixture import SecurityTest, ck, mechanism


class HsmInput(SecurityTest):
    def setUp(self):
        self.cluster = self.start_cluster(hsm=True)
        self.user = self.cluster.new_token()

    def test_short_gcm_tags_are_refused(self):
        key = self.user.generate_aes()
        self.assertTrue(key.needs_hsm)

        def encrypt(tag_bits):
            return self.user.encrypt(key, mechanism("AES_GCM", iv=bytes(12), tag_bits=tag_bits))

        self.assert_ok(encrypt(128))
        for tag_bits in (0, 8):
            self.assert_refused(encrypt(tag_bits), "MECHANISM_PARAM_INVALID")

    def test_an_empty_signature_does_not_restart_the_hsm(self):
        _, victims_key = self.user.generate_ec()
        attacker = self.cluster.connect("client/other", self.user.token)
        key = attacker.import_secret(bytes(32), KEY_TYPE=ck.CKK_GENERIC_SECRET, PRIVATE=False)
        hmac = mechanism("SHA256_HMAC")
        tag = self.assert_ok(attacker.sign(key, hmac, b"text")).use.data
        self.assert_ok(attacker.use("VERIFY", key, hmac, b"text", signature=tag))

        # SoftHSMv2 would leave the verification active, and fail the session's next operation.
        reply = attacker.use("VERIFY", key, hmac, b"text", signature=b"")
        attacker.generate_aes(TOKEN=False, PRIVATE=False, SENSITIVE=True)

        self.assert_ok(self.user.sign(victims_key))
        self.assertEqual(self.cluster.status().hsm.restarts, 0)
        self.assert_refused(reply, "SIGNATURE_LEN_RANGE")
