# SPDX-License-Identifier: Apache-2.0
"""A mechanism counts as every action that a caller can compute with it."""

import os
import struct

from fixture import GCM_NEW_IV, READABLE, ck, is_ok, made, mechanism
from fixture.application import Application
from fixture.grants import GENERIC, HMAC, POLICY, TEXT, ZERO, GrantsTest, gcm

DENIED = "KEY_FUNCTION_NOT_PERMITTED"
RAW = mechanism("RSA_X_509")
PKCS1 = mechanism("RSA_PKCS")


class Mechanisms(GrantsTest):
    def test_signing_a_hash_needs_only_sign(self):
        self.start()
        _, key = self.user.generate_rsa()
        signer = self.client("only-sign")

        self.assert_ok(signer.sign(key, PKCS1, bytes(83)))  # the DigestInfo of SHA-512
        self.assert_ok(signer.sign(key, mechanism("SHA512_RSA_PKCS"), bytes(1000)))
        self.assert_refused(signer.sign(key, PKCS1, bytes(86)), DENIED, "the action decrypt")
        self.assert_refused(signer.sign(key, RAW), DENIED, "CKM_RSA_PKCS_PSS")

    def test_a_padding_oracle_counts_as_sign_if_the_key_could_ever_sign(self):
        self.start()
        reader = self.client("only-decrypt")

        for signs in (True, False):
            _, key = self.user.generate_rsa(SIGN=signs)
            self.assert_ok(self.user.set(key, SIGN=False))
            reply = reader.use("DECRYPT", key, PKCS1, 16 * TEXT)
            self.assertEqual(reply.is_policy_denial, signs, reply.reason)
            self.assert_refused(self.user.use("DECRYPT", key, RAW, 16 * TEXT), DENIED, "CKA_SIGN")

    def test_truncated_macs_count_as_sign(self):
        self.start()
        key = self.user.import_secret(os.urandom(32), **GENERIC)
        mac = self.assert_ok(self.user.sign(key, HMAC, TEXT)).use.data

        def shortest_verified(client):
            for length in range(1, 33):
                mech = mechanism("SHA256_HMAC_GENERAL", mac_len=length)
                if is_ok(client.use("VERIFY", key, mech, TEXT, signature=mac[:length])):
                    return length

        self.assertEqual(shortest_verified(self.user), 1)
        self.assertEqual(shortest_verified(self.client("only-verify")), 32)
        self.assert_ok(self.user.set(key, SIGN=False))
        self.assertEqual(shortest_verified(self.user), 8)

    def test_a_guessable_tag_counts_as_encrypt(self):
        self.start()
        key = self.user.generate_aes()
        reader = self.client("only-decrypt")

        for name, fields, enough in (("AES_GCM", {}, 96), ("AES_CCM", {"data_len": 16}, 64)):
            for bits in (32, 64, 96):
                mech = mechanism(name, iv=bytes(12), tag_bits=bits, **fields)
                data = self.assert_ok(self.user.encrypt(key, mech)).use.data
                self.assertEqual(is_ok(reader.use("DECRYPT", key, mech, data)), bits >= enough)

    def test_no_other_mode_of_decryption_helps_to_forge_with_gcm(self):
        self.start()
        reader = self.client("only-decrypt")
        modes = [mechanism("AES_ECB"), mechanism("AES_CTR", iv=ZERO, counter_bits=128)]
        modes += [mechanism(f"AES_{name}", iv=ZERO) for name in ("CBC", "CTS", "OFB", "CFB128")]

        for mode in modes:
            allowed = struct.pack("<2Q", ck.CKM_AES_GCM, mode.type)
            key = self.user.generate_aes(ALLOWED_MECHANISMS=allowed)
            self.assert_ok(self.user.use("DECRYPT", key, mode, 2 * ZERO))
            reply = reader.use("DECRYPT", key, mode, 2 * ZERO)
            self.assert_refused(reply, DENIED, "action encrypt")

    def test_only_the_allowed_mechanisms_of_a_key_count(self):
        self.start()
        cbc = mechanism("AES_CBC", iv=ZERO)
        writer = self.client("only-encrypt")

        limited = self.user.generate_aes(ALLOWED_MECHANISMS=ck.CKM_AES_CBC)
        self.assert_ok(writer.encrypt(limited, cbc))
        self.assert_refused(writer.encrypt(self.user.generate_aes(), cbc), DENIED, "generated IV")

    def test_a_caller_gains_nothing_by_unwrapping_a_key_with_fewer_uses(self):
        uses = "unwrap, encrypt, decrypt"
        self.start(f"  - {{id: data, who: client/data, allow: [{uses}], token: shared}}\n")
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True)
        wrapped = self.user.wrap(kek, self.user.generate_aes(EXTRACTABLE=True)).use.data
        writer, reader = self.client("no-decrypt"), self.client("data")

        key = made(writer.unwrap(kek, wrapped, ALLOWED_MECHANISMS=ck.CKM_AES_ECB))
        self.assert_refused(writer.encrypt(key), DENIED, "action decrypt")
        key = made(writer.unwrap(kek, wrapped, SIGN=True, ENCRYPT=False, DECRYPT=False))
        self.assert_refused(writer.sign(key, mechanism("AES_CMAC")), DENIED, "action decrypt")

        self.assert_ok(writer.encrypt(made(writer.unwrap(kek, wrapped)), GCM_NEW_IV))
        self.assert_ok(reader.encrypt(made(reader.unwrap(kek, wrapped)), gcm(bytes(12))))

    def test_an_officer_can_let_a_retired_key_decrypt_with_raw_rsa(self):
        self.start(hsm=True)
        public, key = self.user.generate_rsa()
        data = self.assert_ok(self.user.encrypt(public, RAW, 16 * TEXT)).use.data

        def decrypt(client=self.user):
            return client.use("DECRYPT", key, RAW, data)

        def allow_until(date):
            setting = f"\ntokens:\n  - {{token: shared, raw_use_until: {date}}}"
            self.cluster.apply_policy(POLICY.replace("\ntokens:", setting))

        self.assert_ok(self.user.rotate(key, "STAGED"))
        self.assert_ok(self.user.promote(key, 2))
        self.assert_ok(self.user.retire(key, 1))
        self.assert_refused(decrypt(), DENIED, "raw_use_until in docs/reference/policy.md")
        allow_until("2020-01-01")
        self.assert_refused(decrypt(), DENIED, rule="key-state")

        allow_until("2099-01-01")
        self.assert_refused(self.user.sign(key, RAW, data), DENIED, rule="key-state")
        self.assert_refused(decrypt(self.client("no-sign")), DENIED, "action sign")
        self.assert_ok(self.user.set(key, SIGN=False))
        self.assertEqual(self.assert_ok(decrypt()).use.data, 16 * TEXT)

        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", key))
        self.assert_refused(decrypt(), DENIED, rule="key-state")

    def test_unwrapping_as_another_type_does_not_hide_what_a_derivation_computes(self):
        self.start()
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True)
        wrapped = self.assert_ok(self.user.wrap(kek, self.user.generate_aes(**READABLE))).use.data
        parts = [{"type": ck.CK_SP800_108_ITERATION_VARIABLE, "bits": 8}]

        for action, key_type, prf in [
            ("sign", ck.CKK_HKDF, ck.CKM_SHA256_HMAC),
            ("sign", ck.CKK_AES, ck.CKM_SHA256_HMAC),
            ("decrypt", ck.CKK_GENERIC_SECRET, ck.CKM_AES_CMAC),
        ]:
            client = self.client(f"no-{action}")
            key = made(client.unwrap(kek, wrapped, KEY_TYPE=key_type, DERIVE=True))
            mech = mechanism("SP800_108_COUNTER_KDF", kdf=prf, parts=parts)
            self.assert_refused(client.derive(key, mech, VALUE_LEN=32), DENIED, f"action {action}")

    def test_a_rate_limit_counts_what_a_mechanism_computes(self):
        self.start("rate_limits: [{id: reading, action: [decrypt], rate: 1/d}]\n")
        key = self.user.generate_aes()

        self.assert_ok(self.user.encrypt(key, gcm(bytes(12))))
        self.assertEqual(self.user.encrypt(key, gcm(bytes(12))).rule, "reading")
        self.assert_ok(self.user.encrypt(key, GCM_NEW_IV))


class GeneratedIv(GrantsTest):
    def encrypt_without_decrypt(self, hsm):
        self.start(hsm=hsm)
        key = self.user.generate_aes(ALLOWED_MECHANISMS=ck.CKM_AES_GCM)
        writer, reader = self.client("only-encrypt"), self.client("only-decrypt")
        self.assertEqual(key.needs_hsm, hsm)

        results = [self.assert_ok(writer.encrypt(key, GCM_NEW_IV, TEXT)).use.data]
        self.assert_ok(self.user.rotate(key, "TRANSPARENT"))
        self.assert_ok(self.user.retire(key, 1))
        results.append(self.assert_ok(writer.encrypt(key, GCM_NEW_IV, TEXT)).use.data)
        self.assertEqual(len({GCM_NEW_IV.iv, *(result[:12] for result in results)}), 3)

        for result in results:
            mech, ciphertext = gcm(result[:12]), result[12:]
            self.assertEqual(reader.use("DECRYPT", key, mech, ciphertext).use.data, TEXT)
            self.assert_refused(writer.encrypt(key, mech, ciphertext), DENIED, "action decrypt")

    def test_a_built_in_key_encrypts_without_decrypt(self):
        self.encrypt_without_decrypt(hsm=False)

    def test_an_hsm_key_encrypts_without_decrypt(self):
        self.encrypt_without_decrypt(hsm=True)

    def test_an_application_gets_an_iv_from_c_encrypt_message(self):
        self.start("  - {id: write-only, who: client/app, forbid: [decrypt]}\n")
        self.user.generate_aes()
        application = Application(self.cluster)
        self.addCleanup(application.close)

        application.run("login", "encrypt-message GENERATE_RANDOM")
        for command in ("decrypt-message", "encrypt-message NO_GENERATE"):
            application.run("login")
            self.assertEqual(application.result(command), ck.CKR_KEY_FUNCTION_NOT_PERMITTED)

        application.run("login", "encrypt-message GENERATE")
        self.cluster.apply_policy(POLICY)
        application.run("decrypt-message")

    def test_a_key_wraps_without_unwrap(self):
        self.start()
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True)
        key = self.user.generate_aes(**READABLE)

        wrapped = self.assert_ok(self.client("only-wrap").wrap(kek, key, GCM_NEW_IV)).use.data
        made(self.client("only-unwrap").unwrap(kek, wrapped[12:], gcm(wrapped[:12])))
