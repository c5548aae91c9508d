# SPDX-License-Identifier: Apache-2.0
"""Attempts to use a key during its waiting period, and to destroy one without that period."""

import time

from fixture import GCM, READABLE, attribute, ck, made, mechanism
from fixture.destruction import NO_WAIT_POLICY, POLICY, DestructionTest
from fixture.rotation import GCM_ONLY, new_version, version

PRIVATE_DATA = {"CLASS": ck.CKO_DATA, "TOKEN": True, "PRIVATE": True}
DERIVATION = mechanism("AES_ECB_ENCRYPT_DATA", shared_data=bytes(32))
SESSION_AES = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE_LEN": 32}


class DuringTheWait(DestructionTest):
    def check_disabled_until_canceled(self):
        user = self.user
        key = user.generate_aes(LABEL=b"kept", ID=b"1", **READABLE)
        base = user.generate_aes(LABEL=b"kept base", DERIVE=True, ENCRYPT=False, DECRYPT=False)
        sealed = user.generate_aes(LABEL=b"kept sealed", SENSITIVE=True)
        data = made(user.create(LABEL=b"kept data", VALUE=b"password", **PRIVATE_DATA))
        kek = user.generate_aes(WRAP=True, ENCRYPT=False, DECRYPT=False)
        copy = made(user.copy(key, TOKEN=False))
        attempts = [
            (lambda: user.encrypt(sealed), "KEY_FUNCTION_NOT_PERMITTED"),
            (lambda: user.get(key), "KEY_FUNCTION_NOT_PERMITTED"),
            (lambda: user.get(sealed), "ACTION_PROHIBITED"),
            (lambda: user.get(data), "KEY_FUNCTION_NOT_PERMITTED"),
            (lambda: user.derive(base, DERIVATION, **SESSION_AES), "KEY_FUNCTION_NOT_PERMITTED"),
            (lambda: user.wrap(kek, key), "KEY_NOT_WRAPPABLE"),
            (lambda: user.copy(key), "ACTION_PROHIBITED"),
            (lambda: user.set(key, LABEL=b"other"), "ACTION_PROHIBITED"),
        ]

        for obj in (key, base, sealed, data) * 2:
            self.assert_ok(user.destroy(obj))

        for attempt, expected in attempts:
            self.assert_waiting(attempt(), expected)
        self.assert_refused(user.encrypt(copy), "KEY_FUNCTION_NOT_PERMITTED", "destroyed")
        self.assertEqual(self.found(), {kek.id})
        self.assertEqual(self.found(ID=b"1") | self.found(VALUE=b"password"), set())

        for obj in (key, base, sealed, data) * 2:
            self.assert_ok(user.destroy_key(obj, cancels=True))

        self.assertEqual(self.found(), {key.id, base.id, sealed.id, data.id, kek.id})
        self.assert_ok(user.encrypt(copy))
        for attempt, _ in attempts:
            self.assert_ok(attempt())

    def test_a_waiting_key_is_disabled_and_hidden_until_that_is_canceled(self):
        self.start()
        self.check_disabled_until_canceled()

    def test_likewise_in_an_hsm(self):
        self.start(hsm=True)
        self.check_disabled_until_canceled()

    def test_canceling_keeps_a_suspension_or_revocation(self):
        self.start()
        earlier, later = (self.user.generate_aes(LABEL=b"kept") for _ in range(2))

        def decrypt(key):
            return self.user.use("DECRYPT", key, mechanism("AES_ECB"), bytes(16))

        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", earlier, may_process=True))
        for key in earlier, later:
            self.assert_ok(self.officer.destroy_key(key))
            self.assert_waiting(decrypt(key))

        self.assert_ok(self.officer.set_state("KEY_ACTIVE", later))
        self.assert_waiting(self.user.encrypt(later))
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", later))

        for key in earlier, later:
            self.assert_ok(self.officer.destroy_key(key, cancels=True))
        self.assert_ok(decrypt(earlier))
        self.assert_refused(self.user.encrypt(earlier), "KEY_FUNCTION_NOT_PERMITTED", "suspended")
        self.assert_refused(decrypt(later), "KEY_FUNCTION_NOT_PERMITTED", "compromised")

    def test_a_client_cannot_undo_or_obstruct_what_an_officer_does(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"kept")
        fixed = self.user.generate_aes(LABEL=b"kept", DESTROYABLE=False)

        (first,) = self.assert_ok(self.user.destroy_key(key)).key_list.keys
        (second,) = self.assert_ok(self.officer.destroy_key(key)).key_list.keys
        self.assertEqual(second.erase_ms, first.erase_ms)

        self.assert_ok(self.user.destroy_key(key))
        reply = self.user.destroy_key(key, cancels=True)
        self.assert_refused(reply, "ACTION_PROHIBITED", "only an officer")

        self.user.generate_aes(LABEL=b"kept")
        self.assert_ok(self.officer.destroy_key(key, cancels=True))
        self.assert_ok(self.user.encrypt(key))

        self.assert_refused(self.user.destroy_key(fixed), "ACTION_PROHIBITED", "CKA_DESTROYABLE")
        self.assert_ok(self.officer.destroy_key(fixed))

    def test_destroying_and_canceling_need_a_login_and_the_rules(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"kept", PRIVATE=False)
        elsewhere = self.cluster.new_token("elsewhere")
        session_key = self.user.generate_aes(TOKEN=False)

        for cancels in False, True:
            reply = self.user.without_login().destroy_key(key, cancels=cancels)
            self.assert_refused(reply, "USER_NOT_LOGGED_IN")
            reply = elsewhere.destroy_key(key, cancels=cancels)
            self.assert_refused(reply, "OBJECT_HANDLE_INVALID")
        self.assert_refused(self.user.destroy_key(key, version=2), "OBJECT_HANDLE_INVALID")
        reply = self.user.call(key_destroy={"key": {"sealed": session_key.sealed}})
        self.assert_refused(reply, "ARGUMENTS_BAD")

        self.assert_ok(self.user.destroy_key(key))
        policy = POLICY.format(wait="30d") + "  - {id: no, who: anyone, forbid: [%s]}\n"

        self.cluster.apply_policy(policy % "destroy, resume")
        for caller in self.user, self.officer:
            for cancels in False, True:
                reply = caller.destroy_key(key, cancels=cancels)
                self.assert_refused(reply, "ACTION_PROHIBITED", "rule no")

        self.cluster.apply_policy(policy % "destroy")
        self.assert_ok(self.officer.destroy_key(key, cancels=True))
        self.assert_ok(self.user.encrypt(key))


class AroundTheWait(DestructionTest):
    def assert_token_is_kept(self):
        token = self.user.token
        replies = [
            self.user.init_token("shared", slot=token.slot),
            self.officer.call(token_delete={"token": token.id, "instance": token.instance}),
        ]
        for reply in replies:
            self.assert_refused(reply, "ACTION_PROHIBITED", "waiting period")

    def test_no_request_erases_or_ruins_a_key_at_once(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"kept")
        data = made(self.user.create(LABEL=b"kept", VALUE=b"password", **PRIVATE_DATA))
        self.assert_token_is_kept()

        self.assert_ok(self.user.set(key, LABEL=b"scratch"))
        for reply in self.user.set(key, DECRYPT=False), self.user.set(data, VALUE=b""):
            self.assert_refused(reply, "ACTION_PROHIBITED", "cannot be undone")
        self.assert_ok(self.user.set(self.user.generate_aes(), DECRYPT=False))

        for obj in key, data:
            self.assert_ok(self.user.destroy(obj))
        self.assert_token_is_kept()

        self.assert_ok(self.user.destroy_key(key, cancels=True))
        self.assert_ok(self.user.use("DECRYPT", key, mechanism("AES_ECB"), bytes(16)))

    def test_a_new_policy_does_not_shorten_a_wait_that_has_begun(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"kept")
        (begun,) = self.assert_ok(self.user.destroy_key(key)).key_list.keys

        self.cluster.apply_policy(POLICY.format(wait="1s"))
        later = self.user.generate_aes(LABEL=b"kept")
        self.assert_ok(self.user.destroy(key))
        self.assert_ok(self.user.destroy(later))
        self.wait_until_erased(later)

        for policy in NO_WAIT_POLICY, NO_WAIT_POLICY.replace("kept*", "none"):
            self.cluster.apply_policy(policy)
            self.assert_ok(self.user.destroy(key))
            (now,) = self.assert_ok(self.officer.destroy_key(key)).key_list.keys
            self.assertEqual(now.erase_ms, begun.erase_ms)
            self.assert_token_is_kept()

    def test_a_token_can_be_erased_once_its_keys_are(self):
        self.start("1s")
        key = self.user.generate_aes(LABEL=b"kept")
        self.assert_ok(self.user.create(**PRIVATE_DATA | {"PRIVATE": False}, LABEL=b"kept"))

        self.assert_ok(self.user.destroy(key))
        self.wait_until_erased(key)
        self.assert_ok(self.user.init_token("shared", slot=self.user.token.slot))


class Pairs(DestructionTest):
    def test_a_private_key_takes_its_public_key_along_but_not_the_reverse(self):
        self.start()
        _, private = self.user.generate_ec(public={"LABEL": b"another label"}, LABEL=b"a")
        self.assert_ok(self.officer.destroy_key(private))
        self.assertEqual(self.stored(), set())

        public, private = self.user.generate_ec(public={"LABEL": b"a"}, LABEL=b"a")
        copy = made(self.user.copy(private, LABEL=b"copy"))
        self.assert_ok(self.officer.destroy_key(copy))
        self.assertEqual(self.stored(), {public.id, private.id})

        self.assert_ok(self.officer.destroy_key(public))
        self.assertEqual(self.stored(), {private.id})

    def test_the_public_key_of_a_rotated_pair_does_not_stand_for_the_private_keys(self):
        self.start()
        public, first = self.user.generate_ec(public={"LABEL": b"a"}, LABEL=b"a")
        second = new_version(self.user.rotate(first, "STAGED"))

        self.assert_ok(self.officer.destroy_key(public))
        self.assertEqual(self.stored(), {first.id, second.id})


class Versions(DestructionTest):
    def make_transparent(self, label):
        """Returns the handle of a key with three versions, and a ciphertext of each."""
        key = self.user.generate_aes(LABEL=label, **GCM_ONLY)
        ciphertexts = []
        for number in 1, 2, 3:
            if number > 1:
                self.assert_ok(self.user.rotate(key, "TRANSPARENT"))
            ciphertexts.append(self.assert_ok(self.user.encrypt(key, GCM)).use.data)
        return key, ciphertexts

    def decryptable(self, key, ciphertexts):
        """The numbers of the versions whose ciphertexts the handle decrypts."""
        replies = [self.user.use("DECRYPT", key, GCM, data) for data in ciphertexts]
        return [number for number, reply in enumerate(replies, 1) if reply.rv == ck.CKR_OK]

    def check_transparent_key(self):
        key, ciphertexts = self.make_transparent(b"kept")
        current = self.officer.call(key_show={"key": {"id": key.id}}).key_show.versions[-1]

        self.assert_refused(self.user.destroy_key(key, 1), "ACTION_PROHIBITED", "whole key")
        for reply in self.user.destroy_key(key, 3), self.user.destroy(current):
            self.assert_refused(reply, "ACTION_PROHIBITED", "current version")

        self.assert_ok(self.user.destroy_key(key, 2))
        self.assertEqual(self.decryptable(key, ciphertexts), [1, 3])
        self.assert_waiting(self.user.use("DECRYPT", version(key, 2), GCM, ciphertexts[1]))
        for reply in self.user.promote(key, 2), self.user.retire(key, 2):
            self.assert_waiting(reply, "ACTION_PROHIBITED")

        self.assert_ok(self.user.destroy(key))
        self.assertEqual((self.found(), self.decryptable(key, ciphertexts)), (set(), []))
        self.assert_waiting(self.user.encrypt(key, GCM))
        self.assertIn("scheduled for destruction", self.officer.rotate(key).reason)
        self.assert_refused(self.user.destroy_key(key, 2, cancels=True), "ACTION_PROHIBITED")

        self.assert_ok(self.user.destroy_key(key, cancels=True))
        self.assertEqual(self.decryptable(key, ciphertexts), [1, 2, 3])

        other, _ = self.make_transparent(b"other")
        self.assert_ok(self.user.destroy(other))
        self.assertEqual(len(self.stored()), 3)

    def test_the_handle_of_a_transparent_key_stands_for_all_versions(self):
        self.start()
        self.check_transparent_key()

    def test_likewise_in_an_hsm(self):
        self.start(hsm=True)
        self.check_transparent_key()

    def test_a_key_that_is_suspended_during_the_wait_stays_so(self):
        self.start()
        key, ciphertexts = self.make_transparent(b"kept")

        self.assert_ok(self.user.destroy(key))
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", key))
        self.assert_ok(self.user.destroy_key(key, cancels=True))
        self.assertEqual(self.decryptable(key, ciphertexts), [])

        self.assert_ok(self.officer.destroy_key(key))
        self.assert_ok(self.officer.set_state("KEY_ACTIVE", key))
        self.assertEqual(self.decryptable(key, ciphertexts), [])
        self.assert_ok(self.officer.destroy_key(key, cancels=True))
        self.assertEqual(self.decryptable(key, ciphertexts), [1, 2, 3])

    def test_a_key_is_not_erased_before_a_version_that_waits_already(self):
        self.start()
        key, ciphertexts = self.make_transparent(b"kept")
        self.assert_ok(self.user.destroy_key(key, 2))

        self.cluster.apply_policy(NO_WAIT_POLICY)
        self.assert_ok(self.user.destroy(key))
        self.assert_ok(self.user.destroy_key(key, cancels=True))
        self.assertEqual(self.decryptable(key, ciphertexts), [1, 2, 3])

    def test_no_older_version_takes_the_place_of_a_destroyed_current_one(self):
        self.start()
        first = self.user.generate_aes(LABEL=b"a", ID=b"1", **GCM_ONLY)
        second = new_version(self.user.rotate(first, "VERSIONED"))

        self.assert_ok(self.user.destroy(second))
        self.assertEqual(self.found(LABEL=b"a"), set())
        self.assertEqual(self.found(ID=attribute(first, "ID")), {first.id})

        self.assert_ok(self.user.promote(first, 1))
        self.assertEqual(self.found(LABEL=b"a"), {first.id})
        self.assert_ok(self.user.destroy_key(first, 1))
        self.assertEqual(self.stored(), set())


class Suspensions(DestructionTest):
    def test_a_client_cannot_remove_a_suspended_current_version(self):
        self.start_with_token(NO_WAIT_POLICY)
        key = self.user.generate_aes(**GCM_ONLY)
        current = new_version(self.user.rotate(key, "VERSIONED"))
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", key, version=2))

        self.assert_refused(self.user.destroy(current), "ACTION_PROHIBITED", "current version")
        self.assert_refused(self.user.promote(key, 1), "ACTION_PROHIBITED")


class Retries(DestructionTest):
    def test_overlapping_retries_all_get_the_first_result(self):
        self.start_with_token(NO_WAIT_POLICY, size=3)
        clients = [
            self.cluster.connect(token=self.user.token, server=server).login()
            for server in self.cluster.servers
        ]

        for attempt in range(300):
            key = self.user.generate_aes()
            request = self.user.request(object_destroy={"id": key.id})
            self.user.send(request)

            time.sleep(attempt % 30 / 10000)  # varies the overlap
            for client in clients:
                client.send(request)

            for client in (self.user, *clients):
                reply = client.receive()
                self.assert_ok(reply if reply.verdict == reply.ANSWER else client.submit(request))
