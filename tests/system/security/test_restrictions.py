# SPDX-License-Identifier: Apache-2.0
"""The server enforces a key's restrictions, and the key's user cannot remove them."""

import os

from fixture import USER_PIN, ClusterTest, ck, is_ok, made, mechanism, template

PAST = b"20000101"
FUTURE = b"29990101"


class Restrictions(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token()

    def test_always_authenticate_needs_the_pin_for_each_use(self):
        _, key = self.user.generate_ec(ALWAYS_AUTHENTICATE=True)

        self.assert_ok(self.user.sign(key, context_pin=USER_PIN))
        self.assert_refused(self.user.sign(key), "USER_NOT_LOGGED_IN")
        self.assert_refused(self.user.sign(key, context_pin=b"wrong"), "PIN_INCORRECT")

    def test_only_allowed_mechanisms_are_used(self):
        _, key = self.user.generate_ec(ALLOWED_MECHANISMS=ck.CKM_ECDSA_SHA256)

        self.assert_ok(self.user.sign(key, mechanism("ECDSA_SHA256")))
        self.assert_refused(self.user.sign(key, mechanism("ECDSA")), "MECHANISM_INVALID")

    def test_a_key_is_used_only_between_its_dates(self):
        self.assert_ok(self.user.encrypt(self.user.generate_aes(START_DATE=PAST, END_DATE=FUTURE)))

        for dates in ({"END_DATE": PAST}, {"START_DATE": FUTURE}):
            key = self.user.generate_aes(**dates)
            self.assert_refused(self.user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_copy_of_an_unmodifiable_key_keeps_its_dates(self):
        key = self.user.generate_aes(START_DATE=b"20100101", END_DATE=b"20200101", MODIFIABLE=False)
        self.assert_ok(self.user.copy(key, LABEL=b"copy"))

        for dates in (
            {"END_DATE": b""},
            {"END_DATE": FUTURE},
            {"START_DATE": b""},
            {"START_DATE": PAST},
        ):
            with self.subTest(**dates):
                self.assert_refused(self.user.copy(key, **dates), "ACTION_PROHIBITED")

    def test_attributes_only_narrow(self):
        key = self.user.generate_aes(WRAP_WITH_TRUSTED=True)
        wider = {
            "SENSITIVE": False,
            "EXTRACTABLE": True,
            "PRIVATE": False,
            "DERIVE": True,
            "WRAP_WITH_TRUSTED": False,
        }

        for operation in (self.user.copy, self.user.set):
            self.assert_ok(operation(key, DECRYPT=False))
            for name, value in wider.items():
                with self.subTest(operation=operation.__name__, attribute=name):
                    self.assert_refused(operation(key, **{name: value}), "ATTRIBUTE_READ_ONLY")

    def test_a_sensitive_token_key_cannot_be_copied_into_a_blob(self):
        _, key = self.user.generate_ec()

        self.assert_ok(self.user.copy(key, TOKEN=True))
        self.assert_refused(self.user.copy(key, TOKEN=False), "ACTION_PROHIBITED")

    def test_only_the_so_marks_a_key_as_trusted(self):
        public, _ = self.user.generate_ec()

        self.assert_refused(self.user.set(public, TRUSTED=True), "ATTRIBUTE_READ_ONLY")
        self.assert_ok(self.user.as_so().set(public, TRUSTED=True))

    def test_xor_with_zeros_does_not_remove_wrap_with_trusted(self):
        key = self.user.generate_aes(DERIVE=True, EXTRACTABLE=True, WRAP_WITH_TRUSTED=True)
        readable = self.user.generate_aes(DERIVE=True, EXTRACTABLE=True, SENSITIVE=False)
        xor = mechanism("XOR_BASE_AND_DATA", shared_data=bytes(32))

        self.assert_ok(self.user.derive(readable, xor))
        self.assert_refused(self.user.derive(key, xor), "KEY_FUNCTION_NOT_PERMITTED")

    def test_wrapping_and_unwrapping_does_not_remove_a_restriction(self):
        user = self.user
        plain_kek = user.generate_aes(WRAP=True, UNWRAP=True)
        restrictions = [
            ({"ALLOWED_MECHANISMS": ck.CKM_AES_GCM}, "MECHANISM_INVALID"),
            ({"END_DATE": PAST, "MODIFIABLE": False}, "KEY_FUNCTION_NOT_PERMITTED"),
        ]

        for attributes, refusal in restrictions:
            with self.subTest(**attributes):
                key = user.generate_aes(EXTRACTABLE=True, **attributes)
                self.assert_refused(user.wrap(plain_kek, key), "KEY_NOT_WRAPPABLE")

                restoring = template(ENCRYPT=True, **attributes)
                kek = user.generate_aes(WRAP=True, UNWRAP=True, UNWRAP_TEMPLATE=restoring)
                unwrapped = made(user.unwrap(kek, self.assert_ok(user.wrap(kek, key)).use.data))
                self.assert_refused(user.encrypt(unwrapped), refusal)

    def test_destroying_a_revoked_key_does_not_let_it_return(self):
        value = os.urandom(32)
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True)
        key = self.user.import_secret(value, EXTRACTABLE=True)
        wrapped = self.assert_ok(self.user.wrap(kek, key)).use.data

        def count_usable_duplicates():
            user = self.user.clone()
            replies = [
                user.unwrap(kek, wrapped, TOKEN=False),
                user.unwrap(kek, wrapped, TOKEN=True),
                user.create(CLASS=ck.CKO_SECRET_KEY, KEY_TYPE=ck.CKK_AES, VALUE=value, TOKEN=True),
            ]
            duplicates = [made(reply) for reply in replies if is_ok(reply)]
            count = sum(is_ok(user.encrypt(duplicate)) for duplicate in duplicates)

            for duplicate in duplicates:
                if not duplicate.sealed:
                    self.assert_ok(user.destroy(duplicate))
            return count

        self.assertEqual(count_usable_duplicates(), 3)

        self.assert_ok(self.cluster.officer(self.user.token).set_state("KEY_COMPROMISED", key))
        self.assert_ok(self.user.destroy(key))
        self.assertEqual(count_usable_duplicates(), 0)

        self.cluster.restart()
        self.assertEqual(count_usable_duplicates(), 0)

    def test_sha1_signatures_are_refused(self):
        _, ec = self.user.generate_ec()
        _, rsa = self.user.generate_rsa()
        pss_sha1 = mechanism("RSA_PKCS_PSS", hash=ck.CKM_SHA_1, mgf=ck.CKG_MGF1_SHA1)
        pss_sha256 = mechanism("RSA_PKCS_PSS", hash=ck.CKM_SHA256, mgf=ck.CKG_MGF1_SHA256)

        self.assert_ok(self.user.sign(ec, mechanism("ECDSA_SHA256")))
        self.assert_refused(self.user.sign(ec, mechanism("ECDSA_SHA1")), "MECHANISM_INVALID")

        self.assert_ok(self.user.sign(rsa, pss_sha256, bytes(32)))
        self.assert_refused(self.user.sign(rsa, pss_sha1, bytes(20)), "MECHANISM_PARAM_INVALID")

    def test_a_signing_key_cannot_decrypt_by_a_raw_signature(self):
        _, key = self.user.generate_rsa(SIGN=True, DECRYPT=True)
        raw = mechanism("RSA_X_509")

        self.assert_ok(self.user.sign(key, raw))
        self.assert_ok(self.user.set(key, DECRYPT=False))
        self.assert_refused(self.user.sign(key, raw), "KEY_FUNCTION_NOT_PERMITTED")

    def test_rsa_key_sizes_are_bounded(self):
        def generate(bits):
            return self.user.generate_pair("RSA_PKCS_KEY_PAIR_GEN", {"MODULUS_BITS": bits}, {})

        self.assert_ok(generate(2048))
        for bits in (1024, 8192):
            self.assert_refused(generate(bits), "KEY_SIZE_RANGE")
