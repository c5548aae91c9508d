# SPDX-License-Identifier: Apache-2.0
"""No derivation, wrapping or unwrapping reveals a sensitive key."""

import os

from fixture import READABLE, TEST_POLICY, ClusterTest, attribute, ck, made, mechanism, reference
from fixture import template

DERIVE_ONLY = {"DERIVE": True, "ENCRYPT": False, "DECRYPT": False, "SIGN": False, "VERIFY": False}

HKDF = mechanism("HKDF_DERIVE", hash=ck.CKM_SHA256, expands=True, shared_data=b"info")


class Derivation(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(policy=TEST_POLICY)

    def test_a_stray_second_key_cannot_truncate_a_concatenation(self):
        # Truncated to 64 bytes, the result would have one unknown byte, which one MAC reveals.
        # Only the separation mode "off" permits the mechanism for a sensitive key at all.
        user = self.cluster.new_token("off")
        key = user.generate_aes(**DERIVE_ONLY)
        mech = mechanism("CONCATENATE_DATA_AND_BASE", shared_data=bytes(63))
        self.assert_ok(user.derive(key, mech))

        mech.other.id = key.id
        self.assert_refused(user.derive(key, mech), "MECHANISM_PARAM_INVALID")

    def test_the_bytes_of_a_protected_key_cannot_be_rearranged(self):
        for label in ("shared", "strict"):
            user = self.cluster.new_token(label)
            readable = user.generate_aes(**DERIVE_ONLY, **READABLE)
            sensitive = user.generate_aes(**DERIVE_ONLY, SENSITIVE=True, EXTRACTABLE=True)
            unextractable = user.generate_aes(**DERIVE_ONLY, SENSITIVE=False, EXTRACTABLE=False)
            derivations = [
                ("CONCATENATE_DATA_AND_BASE", {"shared_data": b"x"}, 33),
                ("CONCATENATE_BASE_AND_DATA", {"shared_data": b"x"}, 33),
                ("CONCATENATE_BASE_AND_KEY", {"other": reference(readable)}, 64),
                ("XOR_BASE_AND_DATA", {"shared_data": bytes(32)}, 32),
                ("XOR_BASE_AND_DATA", {"shared_data": bytes(1)}, 1),
                ("EXTRACT_KEY_FROM_KEY", {}, 1),
            ]

            for name, parameters, length in derivations:
                with self.subTest(label=label, mechanism=name, length=length):
                    mech = mechanism(name, **parameters)
                    self.assert_ok(user.derive(readable, mech, VALUE_LEN=length))
                    for key in (sensitive, unextractable):
                        reply = user.derive(key, mech, VALUE_LEN=length)
                        self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_sensitive_key_cannot_become_half_of_an_xts_key(self):
        # XTS uses the halves of its key separately, so each half can be guessed separately.
        user = self.cluster.new_token()
        base = user.generate_aes(**DERIVE_ONLY, **READABLE)

        def append(key):
            mech = mechanism("CONCATENATE_BASE_AND_KEY", other=reference(key))
            return user.derive(base, mech, KEY_TYPE=ck.CKK_AES_XTS)

        self.assert_ok(append(user.generate_aes(**DERIVE_ONLY, **READABLE)))
        self.assert_refused(append(user.generate_aes(**DERIVE_ONLY)), "KEY_FUNCTION_NOT_PERMITTED")

    def test_unwrapping_does_not_open_a_key_to_concatenation(self):
        user = self.cluster.new_token()
        kek = user.generate_aes(WRAP=True, UNWRAP=True)
        wrapped = self.assert_ok(user.wrap(kek, user.generate_aes(EXTRACTABLE=True))).use.data
        key = made(user.unwrap(kek, wrapped, DERIVE=True))

        self.assert_ok(user.derive(key, HKDF, VALUE_LEN=32))
        reply = user.derive(key, mechanism("CONCATENATE_DATA_AND_BASE", shared_data=b"x"))
        self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_sensitive_derived_key_cannot_be_derived_again_shorter(self):
        # Each output is a prefix of the longer ones, which could be guessed one byte at a time.
        sensitive_children = {"DERIVE_TEMPLATE": template(SENSITIVE=True)}
        fixed_length = template(SENSITIVE=True, VALUE_LEN=32)

        for label, attributes in (("strict", {}), ("shared", sensitive_children)):
            user = self.cluster.new_token(label)
            fixed = user.generate_aes(**DERIVE_ONLY, DERIVE_TEMPLATE=fixed_length)
            unfixed = user.generate_aes(**DERIVE_ONLY, **attributes)

            for mech in (HKDF, mechanism("SHA256_KEY_DERIVATION")):
                with self.subTest(label=label, mechanism=hex(mech.type)):
                    self.assert_ok(user.derive(fixed, mech, VALUE_LEN=32))
                    self.assert_ok(user.derive(unfixed, mech, VALUE_LEN=32))

                    for length in (1, 31):
                        reply = user.derive(fixed, mech, VALUE_LEN=length)
                        self.assert_refused(reply, "TEMPLATE_INCONSISTENT")
                        reply = user.derive(unfixed, mech, VALUE_LEN=length)
                        self.assert_refused(reply, "KEY_SIZE_RANGE")

    def test_the_hash_of_a_long_hmac_key_cannot_be_derived(self):
        # HMAC replaces a key that is longer than a block by its hash (RFC 2104).
        user = self.cluster.new_token()

        def hash_key_of(length):
            key = user.import_secret(
                os.urandom(length), KEY_TYPE=ck.CKK_GENERIC_SECRET, DERIVE=True
            )
            return user.derive(key, mechanism("SHA256_KEY_DERIVATION"), **READABLE)

        self.assert_ok(hash_key_of(64))
        self.assert_refused(hash_key_of(65), "KEY_FUNCTION_NOT_PERMITTED")


class Wrapping(ClusterTest):
    def setUp(self):
        self.user = self.start_cluster().new_token()
        self.kek = self.user.generate_aes(WRAP=True, UNWRAP=True, EXTRACTABLE=True)
        self.key = self.user.generate_aes(SENSITIVE=True, EXTRACTABLE=True)
        self.wrapped = self.assert_ok(self.user.wrap(self.kek, self.key)).use.data

    def test_only_a_readable_key_shows_its_value(self):
        readable = self.user.generate_aes(**READABLE)
        unextractable = self.user.generate_aes(SENSITIVE=False, EXTRACTABLE=False)
        _, private = self.user.generate_ec()

        self.assertTrue(attribute(made(self.user.get(readable)), "VALUE"))
        for key in (self.key, unextractable, private):
            self.assertIsNone(attribute(made(self.user.get(key)), "VALUE"))

    def test_a_sensitive_key_leaves_only_under_a_dedicated_wrapping_key(self):
        unsafe_keys = {
            "decrypting": self.user.generate_aes(WRAP=True, DECRYPT=True),
            "imported": self.user.import_secret(os.urandom(32), WRAP=True),
            "weaker": self.user.generate_aes(WRAP=True, VALUE_LEN=16),
        }

        for description, kek in unsafe_keys.items():
            with self.subTest(description):
                self.assert_refused(self.user.wrap(kek, self.key), "KEY_NOT_WRAPPABLE")

    def test_wrapping_keys_and_unextractable_keys_are_not_wrapped(self):
        unextractable = self.user.generate_aes(EXTRACTABLE=False)

        self.assert_refused(self.user.wrap(self.kek, self.kek), "KEY_NOT_WRAPPABLE")
        self.assert_refused(self.user.wrap(self.kek, unextractable), "KEY_UNEXTRACTABLE")

    def test_a_key_is_not_wrapped_by_ecb_or_with_the_callers_iv(self):
        for mech in (mechanism("AES_ECB"), mechanism("AES_GCM", iv=bytes(12), tag_bits=128)):
            self.assert_refused(self.user.wrap(self.kek, self.key, mech), "KEY_NOT_WRAPPABLE")

    def test_a_sensitive_key_cannot_be_unwrapped_as_readable(self):
        self.assert_ok(self.user.unwrap(self.kek, self.wrapped))
        reply = self.user.unwrap(self.kek, self.wrapped, **READABLE)
        self.assert_refused(reply, "TEMPLATE_INCONSISTENT")


class PaddingOracle(ClusterTest):
    def unwrap_with_good_and_bad_padding(self, user):
        public, private = user.generate_rsa(UNWRAP=True, SIGN=True, DECRYPT=False)
        modulus = int.from_bytes(attribute(public, "MODULUS"), "big")

        def unwrap(header):
            # RFC 8017 7.2.1: header, non-zero padding, a zero byte, message.
            block = header + (b"\x00" + os.urandom(32)).rjust(254, b"\xaa")
            ciphertext = pow(int.from_bytes(block, "big"), 65537, modulus).to_bytes(256, "big")
            return user.unwrap(private, ciphertext, mechanism("RSA_PKCS"))

        return unwrap(b"\x00\x02"), unwrap(b"\x00\x03")

    def test_pkcs1_unwrapping_does_not_tell_good_padding_from_bad(self):
        for hsm in (False, True):
            with self.subTest(hsm=hsm):
                cluster = self.start_cluster(hsm=hsm, policy=TEST_POLICY)
                good, _ = self.unwrap_with_good_and_bad_padding(cluster.new_token("off"))
                self.assert_ok(good)

                good, bad = self.unwrap_with_good_and_bad_padding(cluster.new_token())
                self.assert_refused(good, "KEY_FUNCTION_NOT_PERMITTED")
                self.assertEqual((good.rv, good.reason), (bad.rv, bad.reason))
