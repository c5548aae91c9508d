# SPDX-License-Identifier: Apache-2.0
"""Indirect ways to learn a key or to drop its restrictions (server/policy/separation.c)."""

import os

from fixture import SecurityTest, attribute, ck, made, mechanism, reference, template

DERIVE_ONLY = {"DERIVE": True, "ENCRYPT": False, "DECRYPT": False, "SIGN": False, "VERIFY": False}
HKDF = mechanism("HKDF_DERIVE", hash=ck.CKM_SHA256, expands=True, shared_data=b"info")


class Separation(SecurityTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token()

    def test_a_salt_key_imposes_its_derive_template(self):
        # HKDF-Extract(salt=K, "info\1") equals HKDF-Expand(K, "info").
        key = self.user.generate_aes(**DERIVE_ONLY, DERIVE_TEMPLATE=template(SENSITIVE=True))
        base = self.user.import_secret(b"info\1", KEY_TYPE=ck.CKK_GENERIC_SECRET, DERIVE=True)
        extract = mechanism(
            "HKDF_DERIVE",
            hash=ck.CKM_SHA256,
            extracts=True,
            kdf=ck.CKF_HKDF_SALT_KEY,
            other=reference(key),
        )

        derived = made(self.user.derive(base, extract))
        self.assertIsNone(attribute(made(self.user.get(derived)), "VALUE"))
        self.assert_refused(self.user.derive(base, extract, VALUE_LEN=1), "KEY_SIZE_RANGE")

    def test_a_long_hmac_key_is_not_hashed(self):
        def derive(length):
            key = self.user.import_secret(
                os.urandom(length), KEY_TYPE=ck.CKK_GENERIC_SECRET, DERIVE=True
            )
            return self.user.derive(key, mechanism("SHA256_KEY_DERIVATION"))

        self.assert_ok(derive(64))
        self.assert_refused(derive(65), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_derived_base_cannot_choose_the_length_at_level_strict(self):
        user = self.cluster.new_token("strict")
        short = template(VALUE_LEN=16)
        generated = user.generate_aes(**DERIVE_ONLY, DERIVE_TEMPLATE=short)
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
            return self.user.wrap(kek, self.user.generate_ec(EXTRACTABLE=True, **attributes)[1], kwp)

        self.assert_ok(wrap())
        self.assert_refused(wrap(ALWAYS_AUTHENTICATE=True), "KEY_NOT_WRAPPABLE")
        self.assert_refused(wrap(DERIVE_TEMPLATE=template(SENSITIVE=True)), "KEY_NOT_WRAPPABLE")

    def test_an_unwrapped_key_gains_no_use_at_level_strict(self):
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
