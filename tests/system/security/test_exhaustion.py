# SPDX-License-Identifier: Apache-2.0
"""Small requests cannot use up a server's memory, threads, processor time or storage.

These tests use the default limits. test_fair_share.py tests how the limits are divided.
"""

import contextlib
from concurrent.futures import ThreadPoolExecutor

from fixture import GCM, TEST_POLICY, USER_PIN, ClusterTest, ck, is_ok, made, mechanism, wire
from fixture import template
from fixture.rotation import GCM_ONLY

LARGE_VALUE = bytes(64 * 1024)

# Far below what the attacks would take, and far above a sanitizer's overhead.
MEMORY_GROWTH_MAX_MIB = 100


def create_large_objects(client, count):
    """Creates public objects of 448 KiB each and returns their ids."""
    names = ("LABEL", "ID", "SUBJECT", "ISSUER", "SERIAL_NUMBER", "VALUE", "URL")
    attributes = {"CLASS": ck.CKO_CERTIFICATE, "CERTIFICATE_TYPE": ck.CKC_X_509, "TOKEN": True}
    attributes.update({name: LARGE_VALUE for name in names})
    return [made(client.create(**attributes)).id for _ in range(count)]


class Exhaustion(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(policy=TEST_POLICY)
        self.user = self.cluster.new_token()
        self.attacker = self.cluster.connect("client/other", self.user.token)

    @contextlib.contextmanager
    def assert_memory_is_bounded(self, limit_mib=MEMORY_GROWTH_MAX_MIB):
        before = self.user.server.peak_memory_mib()
        yield
        self.assertLess(self.user.server.peak_memory_mib() - before, limit_mib)

    def test_decrypting_does_not_decode_every_version(self):
        key = self.user.generate_aes(LABEL=LARGE_VALUE, ID=LARGE_VALUE, **GCM_ONLY)
        data = self.assert_ok(self.user.encrypt(key, GCM)).use.data
        for _ in range(99):
            self.assert_ok(self.user.rotate(key, "TRANSPARENT"))

        use = {"operation": "DECRYPT", "key": {"id": key.id}, "mechanism": GCM, "data": data}
        member = self.user.request(use=use).SerializeToString()
        with self.assert_memory_is_bounded():
            self.assert_ok(self.user.call(batch={"messages": [member] * 8}))
        self.assert_ok(self.user.call(use=use))

    def test_an_identity_decodes_one_very_large_key_at_a_time(self):
        large = dict.fromkeys(["WRAP_TEMPLATE", "UNWRAP_TEMPLATE"], template(LABEL=bytes(60000)))
        key = self.user.generate_aes(LABEL=LARGE_VALUE, DESTROYABLE=False, **large, **GCM_ONLY)
        for _ in range(200):
            self.assert_ok(self.user.rotate(key, "VERSIONED"))

        # Each of these requests takes about 80 MiB.
        clients = [self.user.clone() for _ in range(24)]
        with self.assert_memory_is_bounded(1000), ThreadPoolExecutor(len(clients)) as pool:
            for reply in pool.map(lambda client: client.destroy_key(key), clients):
                self.assert_refused(reply, "ACTION_PROHIBITED", "CKA_DESTROYABLE")

    def test_repeating_a_field_does_not_take_quadratic_memory(self):
        # A protobuf decoder merges the occurrences of a message field, copying all earlier ones.
        body = wire.ObjectFind(template={"attrs": [{}]}).SerializeToString() * 10000
        header = self.attacker.request().SerializeToString()

        # Take the tag from an empty ObjectFind, and the length prefix from a bytes field.
        tag = wire.Request(object_find={}).SerializeToString()[:-1]
        length_and_body = wire.CryptoReply(data=body).SerializeToString()[1:]

        with self.assert_memory_is_bounded():
            self.attacker.channel.send(header + tag + length_and_body)
            reply = self.attacker.receive()
        self.assert_refused(reply, "DEVICE_ERROR")
        self.assert_ok(self.attacker.find())

    def test_the_temporary_key_of_rsa_aes_key_wrap_is_bounded(self):
        public, _ = self.user.generate_rsa(public={"WRAP": True})
        key = self.user.generate_aes(SENSITIVE=False, EXTRACTABLE=True)
        mech = mechanism("RSA_AES_KEY_WRAP", hash=ck.CKM_SHA256, mgf=ck.CKG_MGF1_SHA256, bits=256)
        self.assert_ok(self.user.wrap(public, key, mech))

        mech.bits = 2**31
        with self.assert_memory_is_bounded():
            reply = self.user.wrap(public, key, mech)
        self.assert_refused(reply, "MECHANISM_PARAM_INVALID")

    def test_the_length_of_random_data_is_bounded(self):
        self.assert_ok(self.attacker.call(random={"len": 1024}))
        self.assert_refused(self.attacker.call(random={"len": 2**32 - 1}), "ARGUMENTS_BAD")

    def test_the_work_of_pbkdf2_is_bounded(self):
        mech = mechanism(
            "PKCS5_PBKD2", kdf=ck.CKP_PKCS5_PBKD2_HMAC_SHA1, password=b"password", salt=b"salt"
        )

        mech.iterations = 1000
        self.assert_ok(self.attacker.generate(mech, PRIVATE=False, VALUE_LEN=512))

        # Acceptable for one block of output, but 512 bytes are 26 blocks.
        mech.iterations = 1_000_000
        reply = self.attacker.generate(mech, PRIVATE=False, VALUE_LEN=512)
        self.assert_refused(reply, "MECHANISM_PARAM_INVALID")

    def test_the_work_of_sp800_108_is_bounded(self):
        key = self.user.generate_aes(DERIVE=True)

        def derive(data):
            mech = mechanism("SP800_108_COUNTER_KDF", kdf=ck.CKM_SHA256_HMAC)
            mech.parts.add(type=ck.CK_SP800_108_ITERATION_VARIABLE, bits=32)
            mech.parts.add(type=ck.CK_SP800_108_BYTE_ARRAY, data=data)
            return self.user.derive(key, mech, VALUE_LEN=512)

        self.assert_ok(derive(b"context"))
        self.assert_refused(derive(bytes(16 * 2**20)), "MECHANISM_PARAM_INVALID")

    def test_unread_replies_do_not_use_up_the_buffers(self):
        key = self.user.generate_aes()
        create_large_objects(self.attacker, 20)

        def assert_large_messages_work():
            self.assert_ok(self.user.encrypt(key, data=LARGE_VALUE * 2))
            self.assert_ok(self.cluster.operator().call(backup={}))

        readers = [self.attacker.clone() for _ in range(100)]
        for reader in readers:
            reader.send(reader.request(object_find={}))
            with contextlib.suppress(ConnectionError):
                reader.channel.receive_part()
        assert_large_messages_work()

        for reader in readers:
            reader.channel.close()
        assert_large_messages_work()
        self.assert_ok(self.attacker.find())

    def test_large_objects_do_not_make_a_token_unsearchable(self):
        # Together they exceed the largest message.
        created = create_large_objects(self.attacker, 160)

        page = self.assert_ok(self.user.find()).objects
        found = [obj.id for obj in page.objects]
        while page.more:
            page = self.assert_ok(self.user.call(object_find={"after": found[-1]})).objects
            found += [obj.id for obj in page.objects]

        self.assertCountEqual(found, created)

    def test_one_identity_cannot_take_all_token_slots(self):
        rival = self.cluster.connect("client/rival")

        for number in range(256):
            reply = rival.init_token(f"token {number}")
            if not is_ok(reply):
                break

        self.assert_refused(reply, "DEVICE_MEMORY", "tokens_per_identity")
        self.assert_ok(self.user.init_token("another"))


class Waiting(ClusterTest):
    def test_an_unreachable_min_index_is_reset_without_waiting(self):
        cluster = self.start_cluster()
        user = cluster.new_token()
        key = user.generate_aes()
        operator = cluster.operator(user.token)

        attackers = [cluster.connect("client/nobody") for _ in range(80)]
        for attacker in attackers:
            attacker.send(attacker.request(token_list={}, min_index=2**62))

        reply = self.assert_ok(user.try_pin(USER_PIN))
        self.assert_ok(user.call(token_list={}, min_index=reply.index))
        self.assert_ok(operator.set_state("KEY_SUSPENDED", key))

        self.assertTrue(any(attacker.receive().resets_index for attacker in attackers))
