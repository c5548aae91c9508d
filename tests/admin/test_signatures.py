# SPDX-License-Identifier: Apache-2.0
"""The setting sha1_signatures and unusual RSA key sizes, with both back ends."""

from fixture import ClusterTest, attribute, ck, mechanism, slow

PSS_SHA1 = {"hash": ck.CKM_SHA_1, "mgf": ck.CKG_MGF1_SHA1, "salt_len": 20}


class Signatures(ClusterTest):
    def assert_signs(self, user, pair, mech, data):
        public, private = pair
        signature = self.assert_ok(user.sign(private, mech, data)).use.data
        self.assert_ok(user.use("VERIFY", public, mech, data, signature=signature))

    def listed_for_signing(self, user, hsm):
        tokens = self.assert_ok(user.call(token_list={"hsm_mechanisms": hsm})).token_list
        return {info.type for info in tokens.mechanisms if info.flags & ck.CKF_SIGN}

    def check_sha1_signs(self, hsm):
        user = self.start_cluster(hsm=hsm, sha1_signatures="yes").new_token()
        rsa = user.generate_rsa()

        for pair, mech in [
            (rsa, mechanism("SHA1_RSA_PKCS")),
            (rsa, mechanism("SHA1_RSA_PKCS_PSS", **PSS_SHA1)),
            (rsa, mechanism("RSA_PKCS_PSS", **PSS_SHA1)),
            (user.generate_ec(), mechanism("ECDSA_SHA1")),
        ]:
            with self.subTest(mechanism=mech.type):
                self.assertIn(mech.type, self.listed_for_signing(user, hsm))
                self.assert_signs(user, pair, mech, bytes(20))

    def test_sha1_signs_when_allowed(self):
        self.check_sha1_signs(hsm=False)

    @slow
    def test_sha1_signs_in_an_hsm_when_allowed(self):
        self.check_sha1_signs(hsm=True)

    @slow
    def test_an_hsm_does_not_offer_sha1_by_default(self):
        listed = self.listed_for_signing(self.start_cluster(hsm=True).new_token(), hsm=True)
        self.assertIn(ck.CKM_ECDSA_SHA256, listed)
        self.assertNotIn(ck.CKM_ECDSA_SHA1, listed)

    def check_rsa_sizes(self, hsm):
        user = self.start_cluster(hsm=hsm).new_token()
        pss = mechanism("SHA256_RSA_PKCS_PSS", hash=ck.CKM_SHA256, mgf=ck.CKG_MGF1_SHA256)

        pair = user.generate_rsa({"MODULUS_BITS": 2052})
        self.assertEqual(int.from_bytes(attribute(pair[1], "MODULUS"), "big").bit_length(), 2052)
        self.assert_signs(user, pair, mechanism("SHA256_RSA_PKCS"), b"text")
        self.assert_signs(user, pair, pss, b"text")

        reply = user.generate_pair("RSA_PKCS_KEY_PAIR_GEN", {"MODULUS_BITS": 2051}, {})
        self.assert_refused(reply, "KEY_SIZE_RANGE", "an even number from 2048 to 4096")

    def test_an_rsa_key_need_not_have_whole_bytes(self):
        self.check_rsa_sizes(hsm=False)

    @slow
    def test_an_rsa_key_in_an_hsm_need_not_have_whole_bytes(self):
        self.check_rsa_sizes(hsm=True)
