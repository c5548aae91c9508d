# SPDX-License-Identifier: Apache-2.0
"""The policy's algorithms, and unusual RSA key sizes, with both back ends."""

from fixture import TEST_POLICY, ClusterTest, attribute, ck, made, mechanism, pkcs8

PSS_SHA1 = {"hash": ck.CKM_SHA_1, "mgf": ck.CKG_MGF1_SHA1, "salt_len": 20}
NOT_PERMITTED = "KEY_FUNCTION_NOT_PERMITTED"


def policy(algorithms):
    return f"{TEST_POLICY}algorithms: {{{algorithms}}}\n"


class Algorithms(ClusterTest):
    def assert_signs(self, user, pair, mech, data):
        public, private = pair
        signature = self.assert_ok(user.sign(private, mech, data)).use.data
        self.assert_ok(user.use("VERIFY", public, mech, data, signature=signature))

    def listed_for_signing(self, user, hsm):
        tokens = self.assert_ok(user.call(token_list={"hsm_mechanisms": hsm})).token_list
        return {info.type for info in tokens.mechanisms if info.flags & ck.CKF_SIGN}

    def check_sha1_signs(self, hsm):
        cluster = self.start_cluster(hsm=hsm, policy=policy("allow: [default, sha1-signatures]"))
        user = cluster.new_token()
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

    def test_sha1_signs_in_an_hsm_when_allowed(self):
        self.check_sha1_signs(hsm=True)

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
        self.assert_refused(reply, "KEY_SIZE_RANGE", "an even number from 1024 to 4096")

    def test_an_rsa_key_need_not_have_whole_bytes(self):
        self.check_rsa_sizes(hsm=False)

    def test_an_rsa_key_in_an_hsm_need_not_have_whole_bytes(self):
        self.check_rsa_sizes(hsm=True)

    def smallest_rsa_size(self, user, hsm):
        tokens = self.assert_ok(user.call(token_list={"hsm_mechanisms": hsm})).token_list
        return next(info.min for info in tokens.mechanisms if info.type == ck.CKM_RSA_PKCS)

    def check_rsa_1024(self, hsm):
        cluster = self.start_cluster(hsm=hsm, policy=policy("allow: [default, rsa-1024]"))
        user = cluster.new_token()
        encoded = pkcs8.from_pem(pkcs8.openssl("genrsa 1024"))
        mech = mechanism("SHA256_RSA_PKCS")

        self.assertEqual(self.smallest_rsa_size(user, hsm), 1024)
        pair = user.generate_rsa({"MODULUS_BITS": 1024})
        self.assert_signs(user, pair, mech, b"text")
        imported = made(pkcs8.unwrap(user, encoded, ck.CKK_RSA))
        self.assert_ok(user.sign(imported, mech))

        cluster.apply_policy(policy("allow: [default, rsa-*]"))
        reason = "the algorithm rsa-1024"
        generated = user.generate_pair("RSA_PKCS_KEY_PAIR_GEN", {"MODULUS_BITS": 1024}, {})

        self.assertEqual(self.smallest_rsa_size(user, hsm), 2048)
        self.assert_refused(generated, "KEY_SIZE_RANGE", reason, rule="algorithms.allow")
        self.assert_refused(
            user.sign(imported, mech), NOT_PERMITTED, reason, rule="algorithms.allow"
        )

    def test_rsa_1024_works_only_while_the_policy_names_it(self):
        self.check_rsa_1024(hsm=False)

    def test_rsa_1024_in_an_hsm_works_only_while_the_policy_names_it(self):
        self.check_rsa_1024(hsm=True)

    def test_a_retiring_algorithm_ends_with_old_data(self):
        cluster = self.start_cluster()
        user = cluster.new_token()
        key = user.generate_aes(VALUE_LEN=16)
        rule = "(rule algorithms.retiring)"

        cluster.apply_policy(policy("retiring: [{name: aes-128, until: 2099-01-01}]"))
        reply = user.generate(mechanism("AES_KEY_GEN"), VALUE_LEN=16)
        self.assert_refused(reply, "KEY_SIZE_RANGE", rule)
        reply = user.create(CLASS=ck.CKO_SECRET_KEY, KEY_TYPE=ck.CKK_AES, VALUE=bytes(16))
        self.assert_refused(reply, "KEY_SIZE_RANGE", rule)
        ciphertext = self.assert_ok(user.encrypt(key)).use.data

        later, earlier = "{name: aes-1*, until: 2099-01-01}", "{name: aes-128, until: 2020-01-01}"
        cluster.apply_policy(policy(f"retiring: [{later}, {earlier}]"))
        self.assert_refused(user.encrypt(key), NOT_PERMITTED, rule)
        self.assert_ok(user.use("DECRYPT", key, mechanism("AES_ECB"), ciphertext))
        self.assert_ok(user.encrypt(user.generate_aes()))

    def test_a_class_limits_the_algorithms_of_its_keys(self):
        classes = "classes: {cards: {label: card-*, algorithms: [aes-256]}}\n"
        cluster = self.start_cluster(policy=TEST_POLICY + classes)
        user = cluster.new_token()
        small = user.generate_aes(TOKEN=False, VALUE_LEN=16)

        user.generate_aes(LABEL=b"card-1")
        self.assert_ok(user.copy(small, TOKEN=True))
        for reply in [
            user.generate(mechanism("AES_KEY_GEN"), TOKEN=True, VALUE_LEN=16, LABEL=b"card-2"),
            user.copy(small, TOKEN=True, LABEL=b"card-2"),
        ]:
            self.assert_refused(reply, "KEY_SIZE_RANGE", "aes-128", rule="classes.algorithms")

        with self.assertRaisesRegex(AssertionError, "unknown algorithm"):
            cluster.apply_policy(policy("allow: [aes-265]"))
