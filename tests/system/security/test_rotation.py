# SPDX-License-Identifier: Apache-2.0
"""Attempts to gain a permission, or to get rid of a restriction, by rotating a key."""

import os

from fixture import GCM, READABLE, attribute, ck, made, mechanism, reference
from fixture.client import P256_OID
from fixture.rotation import GCM_ONLY, RotationTest, new_version, version


class Permissions(RotationTest):
    def test_each_step_needs_its_permission_and_a_login(self):
        self.start(
            """\
  - {id: rotates, who: client/rotator, allow: [rotate]}
  - {id: revokes, who: client/revoker, allow: [revoke]}
  - {id: careful, who: client/careful, allow: all}
  - {id: keep, who: client/careful, forbid: [destroy]}
  - {id: no-revoke, who: officer/*, forbid: [revoke]}
"""
        )
        other, rotator, revoker, careful = (
            self.cluster.connect(f"client/{name}", self.user.token).login()
            for name in ("other", "rotator", "revoker", "careful")
        )
        public, key = self.user.generate_ec(PRIVATE=False)

        for reply, expected, reason in (
            (other.rotate(key), "ACTION_PROHIBITED", "action rotate"),
            (self.user.without_login().rotate(key), "USER_NOT_LOGGED_IN", ""),
            (self.user.as_so().rotate(key), "USER_NOT_LOGGED_IN", ""),
            (self.officer.rotate(key, compromised_version=1), "ACTION_PROHIBITED", "action revoke"),
        ):
            self.assert_refused(reply, expected, reason)

        self.assert_ok(rotator.rotate(key))
        self.assert_refused(revoker.promote(key, 2), "ACTION_PROHIBITED", "action rotate")
        self.assert_refused(self.user.without_login().promote(public, 2), "USER_NOT_LOGGED_IN")
        self.assert_ok(rotator.promote(key, 2))

        self.assert_refused(rotator.retire(key, 1), "ACTION_PROHIBITED", "action revoke")
        self.assert_refused(careful.retire(key, 1), "ACTION_PROHIBITED", "action destroy")
        self.assert_ok(revoker.retire(key, 1))

    def test_only_token_keys_have_versions(self):
        self.start()
        public, private = self.user.generate_ec()
        data = made(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, PRIVATE=True, VALUE=b"x"))
        foreign = self.cluster.new_token("foreign", "client/rival").generate_aes()

        for obj in (public, data, foreign, self.user.generate_aes(TOKEN=False)):
            self.assert_refused(self.user.rotate(obj), "KEY_HANDLE_INVALID")
            reply = self.user.call(key_retire={"key": reference(obj)})
            self.assert_refused(reply, "KEY_HANDLE_INVALID")

        reply = self.officer.rotate(private, compromised_version=2)
        self.assert_refused(reply, "KEY_HANDLE_INVALID")
        self.assert_ok(self.user.rotate(private))

    def test_a_client_cannot_rotate_away_from_a_suspension_or_revocation(self):
        self.start()
        for state in ("KEY_SUSPENDED", "KEY_DEACTIVATED", "KEY_COMPROMISED"):
            key = self.user.generate_aes(**GCM_ONLY)
            self.assert_ok(self.officer.set_state(state, key))

            self.assert_refused(self.user.rotate(key), "ACTION_PROHIBITED", "officer")
            self.assert_refused(self.user.encrypt(key, GCM), "KEY_FUNCTION_NOT_PERMITTED")

            self.assert_ok(self.officer.rotate(key, compromised_version=1))
            self.encrypt(key)

    def test_a_client_cannot_promote_away_from_a_suspension_or_revocation(self):
        self.start()
        for state in ("KEY_SUSPENDED", "KEY_DEACTIVATED", "KEY_COMPROMISED"):
            key = self.user.generate_aes(**GCM_ONLY)
            self.assert_ok(self.user.rotate(key))
            self.assert_ok(self.officer.set_state(state, key, version=2))

            self.assert_refused(self.user.promote(key, 1), "ACTION_PROHIBITED", "ask an officer")
            self.assert_ok(self.officer.promote(key, 1))
            self.encrypt(key)

    def test_only_an_officer_replaces_a_version(self):
        self.start()
        _, key = self.user.generate_ec()

        self.assert_refused(self.user.rotate(key, compromised_version=1), "FUNCTION_REJECTED")
        self.assert_ok(self.user.sign(key))

    def test_a_client_retires_only_an_active_version_without_a_copy_or_waiting_period(self):
        self.start("classes:\n  kept: {label: kept, destruction: {wait: 30d}}\n")
        original = self.user.generate_aes(DERIVE=True, **GCM_ONLY)
        copy = made(self.user.copy(original, DERIVE=False))
        _, kept = self.user.generate_ec(LABEL=b"kept")
        disabled, plain = self.user.generate_aes(), self.user.generate_aes()
        for key in (copy, kept, disabled, plain):
            self.assert_ok(self.user.rotate(key, "STAGED"))
            self.assert_ok(self.user.promote(key, 2))
        self.assert_ok(self.officer.set_state("KEY_DEACTIVATED", disabled, version=1))

        for key, reason in ((copy, "copy"), (kept, "waiting period"), (disabled, "not active")):
            reply = self.user.retire(key, 1)
            self.assert_refused(reply, "ACTION_PROHIBITED", reason)
            self.assertIn("ask an officer", reply.reason)

        self.encrypt(original)
        self.assert_ok(self.user.sign(kept))
        for key in (copy, kept):
            self.assert_ok(self.officer.retire(key, 1))
        for _ in range(2):
            self.assert_ok(self.user.retire(plain, 1))

    def test_replacing_a_suspended_key_lets_it_decrypt_only_after_a_resumption(self):
        self.start()
        key = self.user.generate_aes(**GCM_ONLY)
        ciphertext = self.encrypt(key)
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", key))

        self.assert_refused(self.officer.rotate(key), "ACTION_PROHIBITED", "suspended")
        self.assert_ok(self.officer.rotate(key, compromised_version=1))
        self.assertNotEqual(self.decrypt(key, ciphertext).rv, ck.CKR_OK)

        self.assert_ok(self.officer.set_state("KEY_ACTIVE", key))
        self.assert_ok(self.decrypt(key, ciphertext))
        self.assert_ok(self.user.rotate(key))

    def test_a_retired_or_suspended_version_cannot_return(self):
        self.start()
        key = self.user.generate_aes(**GCM_ONLY)
        for _ in range(2):
            self.assert_ok(self.user.rotate(key, "VERSIONED"))

        self.assert_ok(self.user.retire(key, 1))
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", key, version=2))

        for number in (1, 2):
            self.assert_refused(self.user.promote(key, number), "ACTION_PROHIBITED", "not active")
        self.assert_refused(self.user.retire(key, 2), "ACTION_PROHIBITED", "suspended")
        self.assert_refused(self.user.retire(key, 3), "ACTION_PROHIBITED", "current")

    def test_rotation_does_not_get_around_a_waiting_period(self):
        self.start("classes:\n  kept: {destruction: {wait: 30d}}\n")
        waiting = self.user.generate_aes()
        self.assert_ok(self.user.destroy(waiting))

        for reply in (
            self.user.rotate(waiting),
            self.officer.rotate(waiting),
            self.officer.rotate(waiting, compromised_version=1),
        ):
            self.assertIn("scheduled for destruction", reply.reason)

    def test_a_copy_has_the_age_of_the_original(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"original")
        self.assert_ok(self.user.copy(key, LABEL=b"copy"))

        original, copy = (self.versions(label)[1] for label in (b"original", b"copy"))
        self.assertEqual(copy.created_ms, original.created_ms)


class Inheritance(RotationTest):
    def test_a_new_version_keeps_restrictions_but_not_the_trust_of_the_so(self):
        self.start()
        given = {"LABEL": b"k", "WRAP": True, "UNWRAP": True, "PRIVATE": False, "COPYABLE": False}
        given |= {"DESTROYABLE": False, "END_DATE": b"29990101", "VALUE_LEN": 16, **GCM_ONLY}
        key = self.user.generate_aes(**given)
        self.assert_ok(self.user.set(key, UNWRAP=False))
        key = made(self.user.as_so().set(key, TRUSTED=True))

        self.assert_refused(self.user.rotate(key, "VERSIONED"), "ACTION_PROHIBITED", "CKA_TRUSTED")
        new = new_version(self.user.rotate(key, "STAGED"))

        changed = {attr.type for attr in key.attrs if attr not in new.attrs}
        expected = {ck.CKA_ID, ck.CKA_UNIQUE_ID, ck.CKA_TRUSTED}
        self.assertEqual(changed - {ck.CKA_CHECK_VALUE}, expected)

    def test_an_expired_key_is_not_renewed(self):
        self.start()
        key = self.user.generate_aes(END_DATE=b"20200101", MODIFIABLE=False)

        self.assert_refused(self.user.rotate(key), "ACTION_PROHIBITED", "CKA_END_DATE")

    def test_only_the_version_of_a_key_encryption_key_is_one(self):
        self.start()
        wrapping = {"WRAP": True, "UNWRAP": True}
        target = self.user.generate_aes(EXTRACTABLE=True)
        restricted = self.user.generate_aes(DECRYPT=True, **wrapping)
        self.assert_ok(self.user.set(restricted, DECRYPT=False))

        for key in (restricted, self.user.import_secret(os.urandom(32), **wrapping)):
            new = new_version(self.user.rotate(key))
            self.assert_refused(self.user.wrap(new, target), "KEY_NOT_WRAPPABLE", "wrapping only")

        new = new_version(self.user.rotate(self.user.generate_aes(**wrapping)))
        self.assert_ok(self.user.wrap(new, target))

    def test_a_renamed_key_keeps_its_class_or_the_lack_of_one(self):
        self.start()
        cases = ((b"card-1", b"free", "card"), (b"plain", b"card-2", ""))
        keys = [self.user.generate_aes(LABEL=before) for before, _, _ in cases]
        for key, (_, after, _) in zip(keys, cases):
            self.assert_ok(self.user.set(key, LABEL=after))

        self.apply("classes:\n  card: {label: card-*}\n")
        for key, (_, after, expected) in zip(keys, cases):
            self.assert_ok(self.user.rotate(key))
            self.assertEqual(self.versions(after)[2].key_class, expected)

    def test_a_public_key_that_is_imported_later_is_not_the_model(self):
        self.start()
        names = {"LABEL": b"tls", "ID": b"1"}
        public, private = self.user.generate_ec(names, **names)
        imported = {"CLASS": ck.CKO_PUBLIC_KEY, "KEY_TYPE": ck.CKK_EC, "EC_PARAMS": P256_OID}
        imported |= {"EC_POINT": attribute(public, "EC_POINT"), "TOKEN": True, "VERIFY": False}
        for _ in range(8):
            self.assert_ok(self.user.without_login().create(**imported, **names))

        new_public, _ = self.assert_ok(self.user.rotate(private)).objects.objects
        self.assertEqual(attribute(new_public, "VERIFY"), b"\1")

    def test_a_public_key_with_another_name_does_not_join_the_key(self):
        self.start()
        public, private = self.user.generate_ec({"LABEL": b"tls"}, LABEL=b"tls")
        imported = {"CLASS": ck.CKO_PUBLIC_KEY, "KEY_TYPE": ck.CKK_EC, "EC_PARAMS": P256_OID}
        imported |= {"EC_POINT": attribute(public, "EC_POINT"), "TOKEN": True, "LABEL": b"other"}
        self.assert_ok(self.user.destroy(public))
        other = made(self.user.create(**imported))

        new_public, _ = self.assert_ok(self.user.rotate(private)).objects.objects
        self.assertEqual(attribute(new_public, "LABEL"), b"tls")
        self.assert_refused(self.user.promote(other, 2), "KEY_HANDLE_INVALID")

    def test_algorithms_and_quotas_apply(self):
        self.start()
        weak, strong = self.user.generate_aes(VALUE_LEN=16), self.user.generate_aes(**GCM_ONLY)
        self.apply(
            "algorithms: {allow: [default], retiring: [{name: aes-128, until: 2999-01-01}]}\n"
            "quotas: {objects_per_identity: 3}\n"
        )

        self.assert_refused(self.user.rotate(weak), "KEY_SIZE_RANGE", "no new keys")
        self.assert_ok(self.user.rotate(strong))
        self.assert_refused(self.user.rotate(strong), "DEVICE_MEMORY", "quota")

        # A replacement that fails revokes nothing.
        for _ in range(3):
            self.assert_ok(self.officer.rotate(strong))
        reply = self.officer.rotate(strong, compromised_version=5)
        self.assert_refused(reply, "DEVICE_MEMORY", "quota")
        self.encrypt(strong)


class RetiredVersions(RotationTest):
    def test_a_retired_key_is_readable_but_a_suspended_one_is_not(self):
        self.start()
        key, suspended = (self.user.generate_aes(**READABLE, **GCM_ONLY) for _ in range(2))
        value = attribute(made(self.user.get(key)), "VALUE")

        self.assert_ok(self.user.rotate(key, "VERSIONED"))
        self.assert_ok(self.user.retire(key, 1))
        self.assertEqual(attribute(made(self.user.get(version(key, 1))), "VALUE"), value)

        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", suspended, may_process=True))
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", key))
        for disabled in (key, suspended):
            self.assert_refused(self.user.get(disabled), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_compromised_version_is_readable_only_while_it_may_process(self):
        self.start()
        key = self.user.generate_aes(**READABLE, **GCM_ONLY)
        ciphertext = self.encrypt(key)

        self.assert_ok(self.officer.rotate(key, compromised_version=1))
        self.assert_ok(self.decrypt(key, ciphertext))
        self.assert_ok(self.user.get(key))

        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", key))
        self.assert_refused(self.user.get(key), "KEY_FUNCTION_NOT_PERMITTED", "compromised")

    def test_a_key_that_a_retired_version_unwraps_can_be_used_and_wrapped_again(self):
        self.start()
        key = self.user.generate_aes(WRAP=True, UNWRAP=True)
        data_key = self.user.generate_aes(TOKEN=False, SENSITIVE=True)
        ciphertext = self.encrypt(data_key)
        wrapped = self.assert_ok(self.user.wrap(key, data_key)).use.data

        new = new_version(self.user.rotate(key))
        self.assert_ok(self.user.promote(key, 2))
        self.assert_ok(self.user.retire(key, 1))
        self.assert_refused(self.user.wrap(key, data_key), "KEY_FUNCTION_NOT_PERMITTED")

        unwrapped = made(self.user.unwrap(key, wrapped))
        self.assert_ok(self.decrypt(unwrapped, ciphertext))
        self.assert_ok(self.user.wrap(new, unwrapped))

        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", key, version=1))
        self.assert_refused(self.decrypt(unwrapped, ciphertext), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_compromised_mac_key_and_its_copies_verify_nothing(self):
        self.start()
        hmac = mechanism("SHA256_HMAC")
        key = self.user.import_secret(os.urandom(32), KEY_TYPE=ck.CKK_GENERIC_SECRET)
        copy = made(self.user.copy(key))
        mac = self.assert_ok(self.user.sign(key, hmac)).use.data

        new = new_version(self.officer.rotate(key, compromised_version=1))

        self.assert_ok(self.user.sign(new, hmac))
        for revoked in (key, copy):
            reply = self.user.use("VERIFY", revoked, hmac, bytes(32), signature=mac)
            self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", "compromised")


class ChosenValues(RotationTest):
    def test_an_old_value_of_a_secret_cannot_be_promoted(self):
        self.start()
        for value in (b"leaked", b"new"):
            self.assert_ok(self.user.put_secret("password", value))

        for caller in (self.user, self.officer):
            reply = caller.call(key_promote={"key": {"secret": "password", "version": 1}})
            self.assert_refused(reply, "KEY_HANDLE_INVALID")

    def test_an_officer_cannot_generate_a_short_secret_or_reuse_an_id(self):
        self.start()
        for alphabet, least in (("ALPHANUMERIC", 22), ("HEX", 16)):
            short = self.officer.put_secret("a", generate={"alphabet": alphabet, "len": least - 1})
            self.assert_refused(short, "ACTION_PROHIBITED", "guess")
            self.assert_ok(
                self.officer.put_secret("a", generate={"alphabet": alphabet, "len": least})
            )

        self.user.generate_aes(LABEL=b"key", ID=b"1")
        twin = {"TOKEN": True, "VALUE_LEN": 32, "LABEL": b"other", "ID": b"1"}
        reply = self.officer.generate(mechanism("AES_KEY_GEN"), **twin)
        self.assert_refused(reply, "ACTION_PROHIBITED", "CKA_ID")
