# SPDX-License-Identifier: Apache-2.0
"""Keys with transparent rotation: their limits, their use, and hostile use of their versions."""

import pytest

from fixture import GCM, TEST_POLICY, ClusterTest, attribute, ck, made, mechanism, outcome
from fixture import reference, wait_until, wire
from fixture.network import Network

SHORT_GCM = mechanism("AES_GCM", iv=bytes(12), tag_bits=96)
KW = mechanism("AES_KEY_WRAP")
KWP = mechanism("AES_KEY_WRAP_KWP")
ECB = mechanism("AES_ECB")
TEXT = bytes(range(32))

NOT_PERMITTED = "KEY_FUNCTION_NOT_PERMITTED"
NO_FIT = "ENCRYPTED_DATA_INVALID"
PEER_PORT_OFFSET = 50  # see contrib/cluster.sh

POLICY = (
    TEST_POLICY
    + """
classes:
  cardholder: {label: card-*, rotation: {mode: transparent}}
alerts:
  - {id: oracle, when: failed-decryptions, rate: 2/d, token: watched, block: true}
"""
)


def allowed(*names):
    """The value of CKA_ALLOWED_MECHANISMS."""
    return b"".join(getattr(ck, f"CKM_{name}").to_bytes(8, "little") for name in names)


def version(key, number):
    return wire.Key(id=key.id, version=number)


class TransparentCase(ClusterTest):
    HSM = False

    def start(self, token="shared", size=1):
        self.cluster = self.start_cluster(size, hsm=self.HSM, policy=POLICY)
        self.user = self.cluster.new_token(token)
        self.officer = self.cluster.officer(self.user.token)
        self.key = self.user.generate_aes(LABEL=b"card-data")

    def rotate(self, key=None):
        return made(self.user.rotate(key or self.key, "TRANSPARENT"))

    def encrypt(self, key=None, mech=GCM):
        return self.user.encrypt(key or self.key, mech, TEXT)

    def decrypt(self, ciphertext, key=None, mech=GCM):
        return self.user.use("DECRYPT", key or self.key, mech, ciphertext)

    def assert_decrypts(self, ciphertext, number, key=None, mech=GCM):
        reply = self.assert_ok(self.decrypt(ciphertext, key, mech)).use
        self.assertEqual((reply.data, reply.key_version), (TEXT, number))

    def protect_with_three_versions(self, protect, key=None):
        """Returns the results of protect() by version."""
        results = {}
        for number in (1, 2, 3):
            if number > 1:
                self.rotate(key)

            reply = self.assert_ok(protect()).use
            self.assertEqual(reply.key_version, number)
            results[number] = reply.data

        self.assertEqual(len(set(results.values())), 3)
        return results

    def set_state(self, state, key=None, **fields):
        self.assert_ok(self.officer.set_state(state, key or self.key, **fields))


class Use(TransparentCase):
    def test_the_handle_decrypts_what_any_version_has_encrypted(self):
        self.start()
        self.assertIsNotNone(attribute(self.key, "CHECK_VALUE"))
        ciphertexts = self.protect_with_three_versions(self.encrypt)

        for number, ciphertext in ciphertexts.items():
            self.assert_decrypts(ciphertext, number)
            self.assert_decrypts(ciphertext, number, version(self.key, number))

        self.assert_refused(self.decrypt(ciphertexts[2], version(self.key, 1)), NO_FIT)
        self.assert_refused(self.decrypt(ciphertexts[2][::-1]), NO_FIT, "no usable version")
        self.assert_ok(self.encrypt(version(self.key, 3)))
        for number in (1, 2):
            self.assert_refused(self.encrypt(version(self.key, number)), NOT_PERMITTED, "current")

        found = made(self.user.find(LABEL=b"card-data"))
        self.assertEqual((found.id, found.key_version), (self.key.id, 3))
        self.assertIsNone(attribute(found, "CHECK_VALUE"))

        records = self.cluster.final_audit_records("use.decrypt")
        versions = [record.get("args", {}).get("key_version") for record in records]
        self.assertEqual(versions, [1, 1, 2, 2, 3, 3, 1, None])
        self.assertEqual({record["objects"][0]["id"] for record in records}, {self.key.id.hex()})

    def test_key_wrap_mechanisms_find_their_version(self):
        self.start()
        secret = self.user.generate_aes(LABEL=b"card-secret", EXTRACTABLE=True)
        expected = self.assert_ok(self.user.encrypt(secret)).use.data

        for mech in (KW, KWP):
            kek = self.user.generate_aes(LABEL=b"card-wrap", WRAP=True, UNWRAP=True)
            blobs = self.protect_with_three_versions(lambda: self.user.wrap(kek, secret, mech), kek)

            for blob in blobs.values():
                for is_token in (False, True):
                    key = made(self.user.unwrap(kek, blob, mech, TOKEN=is_token))
                    self.assertEqual(self.assert_ok(self.user.encrypt(key)).use.data, expected)

            self.assert_refused(self.user.unwrap(kek, blobs[1][::-1], mech), "WRAPPED_KEY_INVALID")
            reply = self.user.unwrap(version(kek, 2), blobs[1], mech)
            self.assert_refused(reply, "WRAPPED_KEY_INVALID")

    def test_each_version_has_its_own_state(self):
        self.start()
        ciphertexts = self.protect_with_three_versions(self.encrypt)

        self.set_state("KEY_COMPROMISED", version=1)
        self.assert_ok(self.encrypt())
        self.assert_decrypts(ciphertexts[2], 2)
        self.assert_refused(self.decrypt(ciphertexts[1]), NO_FIT, "disabled")
        self.assert_refused(self.decrypt(ciphertexts[1], version(self.key, 1)), NOT_PERMITTED)
        self.assertEqual(made(self.user.get(self.key)).state, 0)

        self.set_state("KEY_SUSPENDED", version=3)
        self.assert_refused(self.encrypt(), NOT_PERMITTED, "suspended")
        self.assert_refused(self.decrypt(ciphertexts[3]), NO_FIT)
        self.assert_decrypts(ciphertexts[2], 2)

        self.set_state("KEY_SUSPENDED", version=2)
        self.assert_refused(self.decrypt(ciphertexts[2]), NOT_PERMITTED, "suspended")

    def test_a_session_key_depends_on_the_version_that_unwrapped_it(self):
        self.start()
        kek = self.user.generate_aes(LABEL=b"card-wrap", WRAP=True, UNWRAP=True)
        secret = self.user.generate_aes(LABEL=b"card-secret", EXTRACTABLE=True)
        blobs = self.protect_with_three_versions(lambda: self.user.wrap(kek, secret), kek)
        keys = {number: made(self.user.unwrap(kek, blob)) for number, blob in blobs.items()}
        ciphertext = self.assert_ok(self.encrypt(secret)).use.data

        self.set_state("KEY_COMPROMISED", kek, version=1)
        self.assert_refused(self.decrypt(ciphertext, keys[1]), NOT_PERMITTED)
        self.assert_ok(self.encrypt(keys[2]))

        self.assert_ok(self.user.retire(kek, 2))
        self.assert_decrypts(ciphertext, 0, made(self.user.unwrap(kek, blobs[2])))
        self.assert_ok(self.encrypt(keys[3]))

        self.assert_ok(self.user.set(kek, UNWRAP=False))
        self.assert_refused(self.encrypt(keys[3]), "KEY_HANDLE_INVALID", "has been changed")

    def test_a_request_that_no_version_fits_is_one_failed_decryption(self):
        self.start("watched")
        ciphertexts = self.protect_with_three_versions(self.encrypt)

        for _ in range(3):
            self.assert_decrypts(ciphertexts[1], 1)
            self.assert_refused(self.decrypt(bytes(32)), NO_FIT)
        self.assert_refused(self.encrypt(), "ACTION_PROHIBITED", "rule oracle")


class UseInHsm(Use):
    HSM = True

    def test_the_handle_decrypts_what_any_version_has_encrypted(self):
        super().test_the_handle_decrypts_what_any_version_has_encrypted()

    def test_a_plaintext_is_withheld_if_its_version_is_revoked_meanwhile(self):
        self.start()
        ciphertext = self.protect_with_three_versions(self.encrypt)[2]
        use = {"operation": "DECRYPT", "key": reference(self.key), "mechanism": GCM}

        with self.user.server.hsm_paused():
            self.user.send(self.user.request(use=use | {"data": ciphertext}))
            self.cluster.officer(self.user.token).list_tokens()  # lets the request reach the HSM
            self.set_state("KEY_COMPROMISED", version=2)

        self.assertIn(outcome(self.user.receive()), ("BUSY", NO_FIT))


class Limits(TransparentCase):
    def test_a_key_of_the_class_is_limited_from_its_creation(self):
        self.start()
        user = self.user

        self.assert_refused(self.encrypt(mech=ECB), "MECHANISM_INVALID")
        self.assert_refused(self.encrypt(mech=SHORT_GCM), "MECHANISM_PARAM_INVALID", "128 bits")
        self.assert_refused(self.decrypt(TEXT, mech=SHORT_GCM), "MECHANISM_PARAM_INVALID")
        self.assert_refused(user.copy(self.key), "ACTION_PROHIBITED")
        self.assert_refused(user.set(self.key, COPYABLE=True), "ATTRIBUTE_READ_ONLY")
        for mech in (GCM, KW, KWP):
            self.assert_ok(self.encrypt(mech=mech))

        # These cannot qualify, so they are not limited.
        for key, reason in [
            (user.generate_aes(LABEL=b"other"), "CKA_ALLOWED_MECHANISMS"),
            (user.generate_aes(LABEL=b"card-1", EXTRACTABLE=True), "extractable"),
            (user.import_secret(TEXT, LABEL=b"card-2"), "not generated"),
            (
                user.generate_aes(
                    LABEL=b"card-3", ALLOWED_MECHANISMS=allowed("AES_GCM", "AES_ECB")
                ),
                "CKA_ALLOWED_MECHANISMS",
            ),
        ]:
            self.assert_ok(self.encrypt(key, ECB))
            self.assert_refused(user.rotate(key, "TRANSPARENT"), "ACTION_PROHIBITED", reason)

    def test_a_key_from_before_the_class_keeps_its_old_data(self):
        self.start()
        key = self.user.generate_aes(ALLOWED_MECHANISMS=allowed("AES_GCM"))
        ciphertext = self.assert_ok(self.encrypt(key, SHORT_GCM)).use.data

        copy = made(self.user.copy(key))
        self.assert_refused(self.user.rotate(key, "TRANSPARENT"), "ACTION_PROHIBITED", "cop")
        self.assert_ok(self.user.destroy(copy))
        self.rotate(key)

        self.assert_decrypts(ciphertext, 1, key, SHORT_GCM)
        self.assert_refused(self.encrypt(key, SHORT_GCM), "MECHANISM_PARAM_INVALID")
        truncated = self.assert_ok(self.encrypt(key)).use.data[:-4]
        self.assert_refused(self.decrypt(truncated, key, SHORT_GCM), NO_FIT)
        reply = self.decrypt(truncated, version(key, 2), SHORT_GCM)
        self.assert_refused(reply, "MECHANISM_PARAM_INVALID")
        self.assert_refused(self.user.copy(key), "ACTION_PROHIBITED", "rule rotation")


class HostileUse(TransparentCase):
    def test_the_object_of_a_later_version_cannot_be_used(self):
        self.start()
        user = self.user
        hidden = self.rotate()
        ciphertext = self.assert_ok(self.encrypt()).use.data
        kek = user.generate_aes(WRAP=True, UNWRAP=True)

        for key in (hidden, version(hidden, 2)):
            self.assert_refused(self.encrypt(key), "KEY_HANDLE_INVALID", "rule rotation")
            self.assert_refused(self.decrypt(ciphertext, key), "KEY_HANDLE_INVALID")

        for key in (hidden, version(self.key, 2)):
            self.assert_refused(user.set(key, DECRYPT=False), "OBJECT_HANDLE_INVALID")
            self.assert_refused(user.copy(key), "ACTION_PROHIBITED")
            self.assert_refused(user.wrap(kek, key), "KEY_UNEXTRACTABLE")
            self.assertIsNone(attribute(made(user.get(key)), "VALUE"))

        self.assertFalse(user.find(UNIQUE_ID=hidden.id.hex().encode()).objects.objects)
        self.assert_decrypts(ciphertext, 2)

        # A restriction of the handle applies to the versions that are older than it.
        self.assert_ok(user.set(self.key, DECRYPT=False))
        for key in (self.key, version(self.key, 2)):
            self.assert_refused(self.decrypt(ciphertext, key), NOT_PERMITTED, rule="key-usage")

    def test_key_separation_holds_for_all_versions(self):
        self.start()
        user = self.user
        kek = user.generate_aes(LABEL=b"card-wrap", WRAP=True, UNWRAP=True)
        dual = user.generate_aes(LABEL=b"card-dual", WRAP=True, DECRYPT=True)
        secret = user.generate_aes(LABEL=b"card-secret", EXTRACTABLE=True)
        blobs = self.protect_with_three_versions(lambda: user.wrap(kek, secret), kek)

        for number, blob in blobs.items():
            for key in (kek, version(kek, number)):
                self.assert_refused(self.decrypt(blob, key, KW), NOT_PERMITTED)
                reply = user.unwrap(key, blob, SENSITIVE=False)
                self.assert_refused(reply, "TEMPLATE_INCONSISTENT", rule="lineage.unwrap")
        self.assert_refused(
            user.wrap(kek, secret, GCM), "KEY_NOT_WRAPPABLE", rule="lineage.mechanism"
        )

        # Version 2 is created without CKA_DECRYPT, but version 1 had it.
        self.assert_ok(user.set(dual, DECRYPT=False))
        hidden = self.rotate(dual)
        self.assert_refused(user.wrap(dual, secret), "KEY_NOT_WRAPPABLE", rule="lineage.wrap")
        self.assert_refused(user.wrap(hidden, secret), "KEY_HANDLE_INVALID")

    def test_authenticated_wrapping_finds_its_version(self):
        self.start()
        kek = self.user.generate_aes(LABEL=b"card-wrap", WRAP=True, UNWRAP=True)
        secret = self.user.generate_aes(LABEL=b"card-secret", EXTRACTABLE=True)
        mech = mechanism("AES_GCM", iv=bytes(12), tag_bits=128, aad=b"context", generate_iv=True)
        blobs = self.protect_with_three_versions(lambda: self.user.wrap(kek, secret, mech), kek)

        for blob in blobs.values():
            right = mechanism("AES_GCM", iv=blob[:12], tag_bits=128, aad=b"context")
            wrong = mechanism("AES_GCM", iv=blob[:12], tag_bits=128, aad=b"other")
            self.assert_ok(self.user.unwrap(kek, blob[12:], right))
            self.assert_refused(self.user.unwrap(kek, blob[12:], wrong), "WRAPPED_KEY_INVALID")

    def test_a_batch_does_not_reveal_whether_a_version_fits(self):
        self.start()
        ciphertexts = self.protect_with_three_versions(self.encrypt)

        def member(operation, key, data):
            use = {"operation": operation, "key": reference(key), "mechanism": GCM, "data": data}
            return self.user.request(use=use).SerializeToString()

        messages = [
            member("ENCRYPT", self.key, TEXT),
            member("DECRYPT", version(self.key, 2), ciphertexts[2]),
            member("DECRYPT", self.key, ciphertexts[2]),
            member("DECRYPT", self.key, bytes(32)),
        ]
        batch = self.assert_ok(self.user.call(batch={"messages": messages})).batch
        replies = [wire.Reply.FromString(message) for message in batch.messages]

        self.assertEqual([outcome(reply) for reply in replies], ["OK", "OK", "BUSY", "BUSY"])
        self.assertEqual([reply.use.data for reply in replies[:2]], [ciphertexts[3], TEXT])

    @pytest.mark.namespaces
    def test_a_server_that_lacks_a_version_does_not_call_its_data_invalid(self):
        network = Network(self)
        self.start(size=3)
        self.cluster.run("cluster", "set", "--lease", "10m")
        leader = self.cluster.leader()
        lagging = next(server for server in self.cluster.servers if server is not leader)
        rotator = self.cluster.connect(token=self.user.token, server=leader).login()
        self.user = rotator.clone()
        reader = self.cluster.connect(token=self.user.token, server=lagging).login()
        self.assert_ok(reader.find())  # it has the key

        network.drop(f"tcp dport {lagging.address[1] + PEER_PORT_OFFSET}")
        rotator.send(rotator.request(key_rotate={"key": reference(self.key)}))
        wait_until(lambda: self.encrypt().use.key_version == 2, "the leader uses version 2")

        ciphertext = self.assert_ok(self.encrypt()).use.data
        self.assertEqual(self.assert_ok(reader.encrypt(self.key, GCM)).use.key_version, 1)

        use = {"operation": "DECRYPT", "key": reference(self.key), "mechanism": GCM}
        reply = reader.call_once(use=use | {"data": ciphertext}, timeout_ms=1000)
        self.assertEqual(outcome(reply), "RETRY_OTHER", reply.reason)
