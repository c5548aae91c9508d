# SPDX-License-Identifier: Apache-2.0
"""Input that an HSM would mishandle does not reach it, or costs only its sender."""

from concurrent.futures import ThreadPoolExecutor

from fixture import SecurityTest, ck, made, mechanism


def der(tag, body):
    length = bytes([len(body)]) if len(body) < 128 else b"\x82" + len(body).to_bytes(2, "big")
    return bytes([tag]) + length + body


def slow_rsa_key():
    """PKCS#8 with a modulus of 2048 bits and a first "prime" of 11,840 bits."""
    numbers = [0, 2**2048 - 1157, 65537, 3, 2**11840 - 3, 3, 2**5920 - 1, 1, 1]
    key = b"".join(der(2, n.to_bytes(n.bit_length() // 8 + 1, "big")) for n in numbers)
    version_and_algorithm = bytes.fromhex("020100300d06092a864886f70d0101010500")
    return der(0x30, version_and_algorithm + der(4, der(0x30, key)))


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

    def test_a_slow_rsa_key_does_not_restart_the_hsm(self):
        kwp = mechanism("AES_KEY_WRAP_KWP")
        readable = self.user.import_secret(bytes(32), SENSITIVE=False, EXTRACTABLE=True)
        wrapped = self.assert_ok(self.user.encrypt(readable, kwp, slow_rsa_key())).use.data
        kek = self.user.import_secret(bytes(32), UNWRAP=True)
        attributes = dict(CLASS=ck.CKO_PRIVATE_KEY, KEY_TYPE=ck.CKK_RSA, SIGN=True, TOKEN=True)
        key = made(self.user.unwrap(kek, wrapped, kwp, **attributes))
        self.assertTrue(key.needs_hsm)

        clients = [self.user.clone() for _ in range(16)]
        with ThreadPoolExecutor(len(clients)) as pool:
            list(pool.map(lambda client: client.sign(key, mechanism("SHA256_RSA_PKCS")), clients))

        self.assertEqual(self.cluster.status().hsm.restarts, 0)
