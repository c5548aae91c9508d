# SPDX-License-Identifier: Apache-2.0
"""Indirect ways to learn a key or to drop its restrictions (server/policy/separation.c)."""

import os

from fixture import TEST_POLICY, ClusterTest, attribute, ck, made, mechanism, reference
from fixture import template

DERIVE_ONLY = {"DERIVE": True, "ENCRYPT": False, "DECRYPT": False, "SIGN": False, "VERIFY": False}
HKDF = mechanism("HKDF_DERIVE", hash=ck.CKM_SHA256, expands=True, shared_data=b"info")
OAEP = mechanism("RSA_PKCS_OAEP", hash=ck.CKM_SHA256, mgf=ck.CKG_MGF1_SHA256)
RSA_AES = mechanism("RSA_AES_KEY_WRAP", hash=ck.CKM_SHA256, mgf=ck.CKG_MGF1_SHA256, bits=256)


class Separation(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(policy=TEST_POLICY)
        self.user = self.cluster.new_token()

    def test_a_salt_key_imposes_its_derive_template(self):
        # HKDF-Extract(salt=K, "info\1") equals HKDF-Expand(K, "info").
        key = self.user.generate_aes(**DERIVE_ONLY, DERIVE_TEMPLATE=template(SENSITIVE=True))
        base = self.user.import_secret(b"info\1", KEY_TYPE=ck.CKK_GENERIC_SECRET, DERIVE=True)
        salted = {"hash": ck.CKM_SHA256, "kdf": ck.CKF_HKDF_SALT_KEY, "other": reference(key)}
        extract = mechanism("HKDF_DERIVE", extracts=True, **salted)
        both = mechanism("HKDF_DERIVE", extracts=True, expands=True, **salted)

        derived = made(self.user.derive(base, both, VALUE_LEN=32))
        self.assertIsNone(attribute(made(self.user.get(derived)), "VALUE"))
        self.assert_refused(self.user.derive(base, both, VALUE_LEN=1), "KEY_SIZE_RANGE")
        self.assert_refused(self.user.derive(base, extract), "MECHANISM_PARAM_INVALID", "bExpand")

    def test_hkdf_extract_yields_no_mac_key_that_computes_sensitive_keys(self):
        key = self.user.generate_aes(**DERIVE_ONLY, DERIVE_TEMPLATE=template(SENSITIVE=True))
        extract = mechanism(
            "HKDF_DERIVE", hash=ck.CKM_SHA256, extracts=True, kdf=ck.CKF_HKDF_SALT_NULL
        )

        reply = self.user.derive(key, extract, SIGN=True)
        self.assert_refused(reply, "MECHANISM_PARAM_INVALID", "bExpand")

    def test_a_long_hmac_key_is_not_hashed(self):
        def derive(length):
            key = self.user.import_secret(
                os.urandom(length), KEY_TYPE=ck.CKK_GENERIC_SECRET, DERIVE=True
            )
            return self.user.derive(key, mechanism("SHA256_KEY_DERIVATION"))

        self.assert_ok(derive(64))
        self.assert_refused(derive(65), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_derived_base_cannot_choose_the_length_in_strict_mode(self):
        user = self.cluster.new_token("strict")
        short = template(VALUE_LEN=16)
        intermediates = template(VALUE_LEN=16, DERIVE=True)
        generated = user.generate_aes(**DERIVE_ONLY, DERIVE_TEMPLATE=intermediates)
        derived = made(user.derive(generated, HKDF, **DERIVE_ONLY, DERIVE_TEMPLATE=short))

        self.assert_refused(user.derive(derived, HKDF), "KEY_SIZE_RANGE")

    def test_a_transport_key_cannot_truncate_what_it_unwraps(self):
        key = self.user.import_secret(
            os.urandom(32), WRAP=True, UNWRAP=True, UNWRAP_TEMPLATE=template(SENSITIVE=True)
        )
        wrapped = self.assert_ok(self.user.wrap(key, self.user.generate_aes(TOKEN=False))).use.data
        self.assert_ok(self.user.unwrap(key, wrapped))

        reply = self.user.unwrap(
            key, wrapped[:16], mechanism("AES_ECB"), KEY_TYPE=ck.CKK_GENERIC_SECRET, VALUE_LEN=1
        )
        self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_restricted_key_is_wrapped_only_if_unwrapping_restores_the_restriction(self):
        plain_kek = self.user.generate_aes(WRAP=True, UNWRAP=True)
        restrictions = [
            {"ALLOWED_MECHANISMS": ck.CKM_AES_GCM},
            {"END_DATE": b"20200101", "MODIFIABLE": False},
        ]

        for restriction in restrictions:
            with self.subTest(list(restriction)):
                key = self.user.generate_aes(EXTRACTABLE=True, **restriction)
                self.assert_refused(self.user.wrap(plain_kek, key), "KEY_NOT_WRAPPABLE")

                kek = self.user.generate_aes(
                    WRAP=True, UNWRAP=True, UNWRAP_TEMPLATE=template(**restriction)
                )
                wrapped = self.assert_ok(self.user.wrap(kek, key)).use.data
                restored = made(self.user.unwrap(kek, wrapped))
                for name in restriction:
                    self.assertEqual(attribute(restored, name), attribute(key, name))

    def test_wrapping_does_not_drop_a_template_or_always_authenticate(self):
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True)
        kwp = mechanism("AES_KEY_WRAP_KWP")

        def wrap(**attributes):
            _, private = self.user.generate_ec(EXTRACTABLE=True, **attributes)
            return self.user.wrap(kek, private, kwp)

        self.assert_ok(wrap())
        self.assert_refused(wrap(ALWAYS_AUTHENTICATE=True), "KEY_NOT_WRAPPABLE")
        self.assert_refused(wrap(DERIVE_TEMPLATE=template(SENSITIVE=True)), "KEY_NOT_WRAPPABLE")

    def test_an_unwrapped_key_gains_no_use_in_strict_mode(self):
        user = self.cluster.new_token("strict")
        ciphers = template(SIGN=False, VERIFY=False, DERIVE=False)
        kek = user.generate_aes(WRAP=True, UNWRAP=True, UNWRAP_TEMPLATE=ciphers)
        key = user.generate_aes(EXTRACTABLE=True)

        wrapped = self.assert_ok(user.wrap(kek, key)).use.data
        self.assert_ok(user.unwrap(kek, wrapped))
        self.assert_refused(user.unwrap(kek, wrapped, **DERIVE_ONLY), "TEMPLATE_INCONSISTENT")

        self.assert_ok(user.set(key, DECRYPT=False))
        self.assert_refused(user.wrap(kek, key), "KEY_NOT_WRAPPABLE")

    def test_unwrapping_does_not_split_a_key_into_xts_halves(self):
        xts = {"KEY_TYPE": ck.CKK_AES_XTS}
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True)
        xts_kek = self.user.generate_aes(WRAP=True, UNWRAP=True, UNWRAP_TEMPLATE=template(**xts))
        key = self.user.generate_aes(EXTRACTABLE=True)
        xts_key = self.user.import_secret(os.urandom(32), EXTRACTABLE=True, **xts)

        wrapped = self.assert_ok(self.user.wrap(xts_kek, xts_key)).use.data
        self.assert_ok(self.user.unwrap(xts_kek, wrapped, **xts))

        wrapped = self.assert_ok(self.user.wrap(kek, key)).use.data
        self.assert_refused(self.user.unwrap(kek, wrapped, **xts), "TEMPLATE_INCONSISTENT")
        self.assert_refused(self.user.wrap(xts_kek, key), "KEY_NOT_WRAPPABLE")
        self.assert_refused(self.user.wrap(kek, xts_key), "KEY_NOT_WRAPPABLE")

    def trusted_pair(self, **private):
        public, private = self.user.generate_rsa({"WRAP": True}, UNWRAP=True, **private)
        self.assert_ok(self.user.as_so().set(public, TRUSTED=True))
        return public, private

    def test_oaep_cannot_unwrap_the_temporary_key_of_rsa_aes_key_wrap(self):
        key = self.user.generate_aes(EXTRACTABLE=True)

        public, private = self.trusted_pair(ALLOWED_MECHANISMS=ck.CKM_RSA_AES_KEY_WRAP)
        wrapped = self.assert_ok(self.user.wrap(public, key, RSA_AES)).use.data
        self.assert_ok(self.user.unwrap(private, wrapped, RSA_AES))
        self.assert_refused(self.user.unwrap(private, wrapped[:256], OAEP), "MECHANISM_INVALID")

        public, private = self.trusted_pair()
        self.assert_refused(self.user.wrap(public, key, RSA_AES), "KEY_NOT_WRAPPABLE")
        reply = self.user.unwrap(private, wrapped, RSA_AES)
        self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_trusted_pair_that_can_decrypt_wraps_no_sensitive_key(self):
        key = self.user.generate_aes(EXTRACTABLE=True)

        self.assert_ok(self.user.wrap(self.trusted_pair()[0], key, OAEP))
        reply = self.user.wrap(self.trusted_pair(DECRYPT=True)[0], key, OAEP)
        self.assert_refused(reply, "KEY_NOT_WRAPPABLE")

    def test_an_rsa_kek_restores_restrictions_by_its_private_keys_template(self):
        restriction = {"ALLOWED_MECHANISMS": ck.CKM_SHA256_HMAC, "KEY_TYPE": ck.CKK_GENERIC_SECRET}
        key = self.user.import_secret(os.urandom(14), EXTRACTABLE=True, **restriction)

        def wrap(**private):
            public, _ = self.user.generate_rsa({"WRAP": True}, UNWRAP=True, **private)
            return self.user.wrap(public, key, OAEP)

        self.assert_ok(wrap(UNWRAP_TEMPLATE=template(**restriction)))
        self.assert_refused(wrap(), "KEY_NOT_WRAPPABLE")

    def test_a_private_key_does_not_come_back_as_a_public_object(self):
        key = self.user.generate_aes(EXTRACTABLE=True)
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True)
        wrapped = self.assert_ok(self.user.wrap(kek, key)).use.data
        self.assert_refused(self.user.unwrap(kek, wrapped, PRIVATE=False), "TEMPLATE_INCONSISTENT")

        kek = self.user.generate_aes(WRAP=True, UNWRAP_TEMPLATE=template(PRIVATE=False))
        self.assert_ok(self.user.wrap(kek, self.user.generate_aes(EXTRACTABLE=True, PRIVATE=False)))
        self.assert_refused(self.user.wrap(kek, key), "KEY_NOT_WRAPPABLE")

    def test_an_intermediate_key_cannot_be_derived_again_as_a_mac_key_in_strict_mode(self):
        user = self.cluster.new_token("strict")

        root = user.generate_aes(**DERIVE_ONLY)
        self.assert_ok(user.derive(root, HKDF, SIGN=True))
        self.assert_refused(user.derive(root, HKDF, **DERIVE_ONLY), "TEMPLATE_INCONSISTENT")

        root = user.generate_aes(**DERIVE_ONLY, DERIVE_TEMPLATE=template(DERIVE=True))
        self.assert_ok(user.derive(made(user.derive(root, HKDF, **DERIVE_ONLY)), HKDF))
        self.assert_refused(user.derive(root, HKDF, SIGN=True), "TEMPLATE_INCONSISTENT")

    def test_an_imported_key_unwraps_only_sensitive_data_keys_in_strict_mode(self):
        user = self.cluster.new_token("strict")
        key = user.import_secret(os.urandom(32), WRAP=True, UNWRAP=True)
        wrapped = self.assert_ok(user.wrap(key, user.generate_aes(TOKEN=False))).use.data

        self.assert_ok(user.unwrap(key, wrapped))
        for attributes in ({"SENSITIVE": False}, DERIVE_ONLY):
            self.assert_refused(user.unwrap(key, wrapped, **attributes), "TEMPLATE_INCONSISTENT")

    def test_a_signing_key_can_be_unwrapped_again_in_strict_mode(self):
        user = self.cluster.new_token("strict")
        kwp = mechanism("AES_KEY_WRAP_KWP")
        signers = template(
            SIGN=True, SIGN_RECOVER=False, DECRYPT=False, DERIVE=False, DECAPSULATE=False
        )
        kek = user.generate_aes(WRAP=True, UNWRAP=True, UNWRAP_TEMPLATE=signers)

        _, signing_key = user.generate_ec(EXTRACTABLE=True)
        wrapped = self.assert_ok(user.wrap(kek, signing_key, kwp)).use.data
        key = made(user.unwrap(kek, wrapped, kwp, CLASS=ck.CKO_PRIVATE_KEY, KEY_TYPE=ck.CKK_EC))
        self.assert_ok(user.sign(key))
