# SPDX-License-Identifier: Apache-2.0
"""Input that an HSM would mishandle does not reach it, or costs only its sender."""

from concurrent.futures import ThreadPoolExecutor, as_completed

from fixture import TEST_POLICY, ClusterTest, ck, fake_hsm, made, mechanism, pkcs8


def slow_rsa_key():
    """PKCS#8 with a first "prime" of 10,240 bits. It signs correctly: OpenSSL falls back on d."""
    p, q = 2**1024 - 105, 2**1024 - 179
    d = pow(pkcs8.RSA_EXPONENT, -1, (p - 1) * (q - 1))
    return pkcs8.rsa_key(p * q, d, 2**10240 - 3, 3, dp=2**5120 - 1)


class HsmInput(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(hsm=True, policy=TEST_POLICY)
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
        key = made(pkcs8.unwrap(self.user, slow_rsa_key(), ck.CKK_RSA, SIGN=True))
        self.assertTrue(key.needs_hsm)

        clients = [self.user.clone() for _ in range(16)]
        with ThreadPoolExecutor(len(clients)) as pool:
            list(pool.map(lambda client: client.sign(key, mechanism("SHA256_RSA_PKCS")), clients))

        self.assertEqual(self.cluster.status().hsm.restarts, 0)

    def test_a_slow_key_in_a_strict_token_cannot_hold_all_hsm_sessions(self):
        (server,) = self.cluster.servers
        fake_hsm.install(server)
        self.cluster.restart()

        victim = self.cluster.connect("client/other", self.user.token).login()
        victims_key = victim.generate_aes()
        key = made(pkcs8.unwrap(self.user.clone(), slow_rsa_key(), ck.CKK_RSA, SIGN=True))
        self.assert_ok(self.cluster.officer(self.user.token).call(token_set={"is_strict": True}))

        def sign(client):
            use = {"key": {"id": key.id}, "mechanism": mechanism("RSA_PKCS"), "data": bytes(32)}
            return client.exchange(client.request(use=use | {"operation": "SIGN"}, timeout_ms=1000))

        with fake_hsm.setting(server, "stall-rsa"), ThreadPoolExecutor(24) as pool:
            try:
                calls = [pool.submit(sign, self.user.clone()) for _ in range(24)]
                refusal = next(as_completed(calls)).result()
                self.assert_ok(victim.encrypt(victims_key))
                self.assertIn("share of the HSM's sessions", refusal.reason)
            finally:
                server.kill()

    def test_a_key_that_the_hsm_would_pad_is_not_stored(self):
        kwp = mechanism("AES_KEY_WRAP_KWP")
        readable = self.user.import_secret(bytes(32), SENSITIVE=False, EXTRACTABLE=True)
        kek = self.user.import_secret(bytes(32), UNWRAP=True)

        def unwrap(length):
            wrapped = self.assert_ok(self.user.encrypt(readable, kwp, b"k" * length)).use.data
            attributes = {"KEY_TYPE": ck.CKK_GENERIC_SECRET, "TOKEN": True, "VERIFY": True}
            return self.user.unwrap(kek, wrapped, kwp, SIGN=False, **attributes)

        self.assert_ok(unwrap(104))
        self.assert_refused(unwrap(100), "TEMPLATE_INCONSISTENT", "multiple of 8")

    def test_parameters_that_the_hsm_replaces_are_refused(self):
        (server,) = self.cluster.servers
        fake_hsm.install(server)
        self.cluster.restart()
        user = self.user.clone()
        _, rsa = user.generate_rsa()
        aes = user.generate_aes()
        gcm = mechanism("AES_GCM", iv=bytes(12), tag_bits=128)

        def sign(salt_len):
            hashes = {"hash": ck.CKM_SHA256, "mgf": ck.CKG_MGF1_SHA256}
            return user.sign(rsa, mechanism("RSA_PKCS_PSS", salt_len=salt_len, **hashes))

        self.assert_ok(sign(20))
        self.assert_ok(user.encrypt(aes, gcm))
        with fake_hsm.setting(server, "own-params"):
            self.assert_ok(sign(32))
            self.assert_refused(sign(20), "MECHANISM_PARAM_INVALID", "salt length")
            self.assert_refused(user.encrypt(aes, gcm), "MECHANISM_PARAM_INVALID", "given GCM IV")

            # The HSM's own IV is as good as the server's.
            gcm.generate_iv = True
            result = self.assert_ok(user.encrypt(aes, gcm, b"text")).use.data
            gcm.generate_iv, gcm.iv = False, result[:12]
            self.assertEqual(user.use("DECRYPT", aes, gcm, result[12:]).use.data, b"text")
