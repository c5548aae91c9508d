# SPDX-License-Identifier: Apache-2.0
"""Access control for tokens and their private objects."""

from fixture import READABLE, TEST_POLICY, USER_PIN, ClusterTest, attribute, ck, made, mechanism
from fixture import outcome, reference, wait_until, wire


class PrivateObjects(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(policy=TEST_POLICY)
        self.user = self.cluster.new_token()
        self.key = self.user.generate_aes(LABEL=b"private")

    def assert_key_is_out_of_reach(self, attacker, expected=None):
        self.assert_refused(attacker.encrypt(self.key), expected or "KEY_HANDLE_INVALID")
        for operation in (attacker.get, attacker.set, attacker.copy, attacker.destroy):
            self.assert_refused(operation(self.key), expected or "OBJECT_HANDLE_INVALID")
        self.assertFalse(attacker.find(LABEL=b"private").objects.objects)

        user = self.user
        self.assertTrue(user.find(LABEL=b"private").objects.objects)
        for operation in (user.encrypt, user.get, user.set, user.copy, user.destroy):
            self.assert_ok(operation(self.key))

    def test_a_private_key_needs_a_login(self):
        self.assert_key_is_out_of_reach(self.user.without_login())

    def test_the_so_cannot_reach_a_private_key(self):
        self.assert_key_is_out_of_reach(self.user.as_so())

    def test_a_stolen_certificate_and_pin_reach_no_other_token(self):
        """Both tokens have the same PIN, and the thief knows the other token's ids and names."""
        thief = self.cluster.new_token("own", "client/rival")
        own = thief.generate_aes(WRAP=True, DERIVE=True, **READABLE)
        target = self.user.generate_aes(DERIVE=True, **READABLE)
        self.assert_ok(self.user.put_secret("password", b"theirs"))
        self.assert_ok(thief.put_secret("password", b"mine"))

        self.assertEqual(attribute(made(thief.get_secret("password")), "VALUE"), b"mine")
        self.assertEqual([token.label for token in thief.list_tokens().tokens], ["own"])
        self.assert_refused(thief.wrap(own, target), "KEY_HANDLE_INVALID")
        concatenation = mechanism("CONCATENATE_BASE_AND_KEY", other=reference(target))
        self.assert_refused(thief.derive(own, concatenation), "KEY_HANDLE_INVALID")

        thief.token = self.user.token
        self.assert_refused(thief.try_pin(USER_PIN), "TOKEN_NOT_PRESENT")
        self.assert_refused(thief.get_secret("password"), "TOKEN_NOT_PRESENT")
        self.assert_key_is_out_of_reach(thief, "TOKEN_NOT_PRESENT")

    def test_a_key_cannot_be_reached_through_another_token(self):
        self.assert_key_is_out_of_reach(self.cluster.new_token("second"))

    def test_a_client_without_a_rule_does_not_see_the_token(self):
        attacker = self.cluster.connect("client/nobody", self.user.token)

        self.assertFalse(attacker.list_tokens().tokens)
        self.assert_key_is_out_of_reach(attacker, "TOKEN_NOT_PRESENT")

    def test_a_ticket_is_bound_to_its_identity(self):
        attacker = self.cluster.connect("client/other", self.user.token, self.user.ticket)
        self.assert_key_is_out_of_reach(attacker, "USER_NOT_LOGGED_IN")

    def test_a_ticket_is_bound_to_its_token(self):
        attacker = self.cluster.new_token("second")
        attacker.token = self.user.token
        self.assert_key_is_out_of_reach(attacker, "USER_NOT_LOGGED_IN")

    def test_creating_a_private_object_needs_a_login(self):
        data = {"CLASS": ck.CKO_DATA, "TOKEN": True, "PRIVATE": True}

        self.assert_refused(self.user.without_login().create(**data), "USER_NOT_LOGGED_IN")
        self.assert_ok(self.user.create(**data))


class Tokens(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(policy=TEST_POLICY)
        self.owner = self.cluster.new_token()
        self.rival = self.cluster.connect("client/rival")

    def test_creating_a_token_needs_a_rule(self):
        slot = self.owner.list_tokens().free_slot
        other = self.cluster.connect("client/other")

        self.assert_refused(other.init_token("new", slot), "ARGUMENTS_BAD", rule="default-deny")
        self.assert_ok(self.rival.init_token("new", slot))

    def test_reinitializing_a_token_needs_access_and_the_so_pin(self):
        slot = self.owner.token.slot

        self.assert_refused(self.rival.init_token("new", slot), "SLOT_ID_INVALID")
        self.assert_refused(self.owner.init_token("new", slot, b"wrong"), "PIN_INCORRECT")
        self.assert_ok(self.owner.init_token("new", slot))

    def test_a_label_cannot_be_taken_twice(self):
        own = self.assert_ok(self.rival.init_token("own")).token_init.token

        self.assert_refused(self.rival.init_token("shared"), "ARGUMENTS_BAD", "label")
        self.assert_refused(self.rival.init_token("shared", own.slot), "ARGUMENTS_BAD", "label")
        self.assert_ok(self.rival.init_token("own", own.slot))

    def test_padding_does_not_make_a_label_distinct(self):
        # PKCS#11 pads labels with spaces, so an application cannot tell these two apart.
        self.assert_refused(self.rival.init_token("shared "), "ARGUMENTS_BAD", "label")
        self.assert_ok(self.rival.init_token("shared 2"))

    def test_a_label_cannot_control_the_operators_terminal(self):
        self.cluster.new_token("labels").generate_aes(LABEL=b"\x1b[2Jhostile")

        listing = self.cluster.keymoot("key", "list", "--token", "labels").stdout
        self.assertIn("hostile", listing)
        self.assertNotIn("\x1b", listing)


class Batches(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token()
        _, key = self.user.generate_ec()
        self.use = wire.CryptoRequest(
            key=reference(key), mechanism=mechanism("ECDSA"), data=bytes(32)
        )
        self.valid = self.encode(use=self.use)

        # A batch is served only from keys that are already loaded.
        self.assert_ok(self.user.sign(key))

    def encode(self, **fields):
        return self.user.request(**fields).SerializeToString()

    def test_each_request_of_a_batch_is_checked(self):
        hostile = [
            self.encode(use=self.use, ticket=None),
            self.encode(backup={}),
            self.encode(random={"len": 1}),
            self.encode(batch={"messages": [self.valid]}),
            b"\xff",
        ]

        def first_request_is_served():
            batch = self.assert_ok(self.user.call(batch={"messages": [self.valid, *hostile]})).batch
            first, *rest = [outcome(wire.Reply.FromString(reply)) for reply in batch.messages]
            self.assertEqual(len(rest), len(hostile))
            self.assertNotIn("OK", rest)
            return first == "OK"

        wait_until(first_request_is_served, "the valid request is not BUSY")

    def replies_to(self, messages):
        batch = self.assert_ok(self.user.call(batch={"messages": messages})).batch
        return [wire.Reply.FromString(reply) for reply in batch.messages]

    def test_a_request_does_not_share_the_decision_on_a_different_one(self):
        def flipped(data):
            return data[:-1] + bytes([data[-1] ^ 1])

        def using(**fields):
            use = wire.CryptoRequest()
            use.CopyFrom(self.use)
            use.MergeFrom(wire.CryptoRequest(**fields))
            return self.encode(use=use)

        # Each is as long as the valid request.
        for name, message in {
            "ticket": self.encode(use=self.use, ticket=flipped(self.user.ticket)),
            "token": self.encode(use=self.use, token=flipped(self.user.token.id)),
            "key": using(key=reference(self.user.generate_ec(SIGN=False)[1])),
            "mechanism": using(mechanism=mechanism("AES_ECB")),
        }.items():
            with self.subTest(name):
                self.assertEqual(len(message), len(self.valid))
                replies = self.replies_to([self.valid, message, self.valid])
                self.assertEqual([outcome(r) == "OK" for r in replies], [True, False, True])

    def test_like_requests_get_their_own_results_and_audit_records(self):
        keys = [self.user.generate_aes() for _ in range(2)]
        uses = [
            dict(
                operation="ENCRYPT",
                key=reference(keys[i // 4]),
                mechanism=mechanism("AES_ECB"),
                data=bytes([i] * 16),
            )
            for i in range(8)
        ]
        expected = [self.assert_ok(self.user.call(use=use)).use.data for use in uses]

        replies = self.replies_to([self.encode(use=u, id=100 + i) for i, u in enumerate(uses)])
        self.assertEqual([self.assert_ok(reply).use.data for reply in replies], expected)

        records = self.cluster.final_audit_records("use.encrypt")
        self.assertEqual([int(r["request"], 16) for r in records[8:]], list(range(100, 108)))
        self.assertEqual([r["objects"] for r in records[8:]], [r["objects"] for r in records[:8]])

    def test_rsa_runs_in_a_batch_beside_quick_operations(self):
        user = self.user
        signers = [(user.generate_rsa()[1], "RSA_PKCS"), (user.generate_ec()[1], "ECDSA")] * 4
        uses = [
            wire.CryptoRequest(key=reference(key), mechanism=mechanism(name), data=bytes([i] * 32))
            for i, (key, name) in enumerate(signers)
        ]

        messages = [user.request(use=use).SerializeToString() for use in uses]
        batch = self.assert_ok(user.call(batch={"messages": messages})).batch

        replies = [self.assert_ok(wire.Reply.FromString(reply)) for reply in batch.messages]
        self.assertEqual([len(reply.use.data) for reply in replies], [256, 64] * 4)
        for use, reply in zip(uses[::2], replies[::2]):
            self.assertEqual(reply.use.data, user.call(use=use).use.data)

    def test_each_read_of_a_secret_in_a_batch_is_decided_and_audited(self):
        for name in "open", "closed":
            self.assert_ok(self.user.put_secret(name, f"value of {name}".encode()))
        forbid = "  - {id: no, who: anyone, forbid: [export], class: closed}\n"
        self.cluster.apply_policy(TEST_POLICY + forbid + "classes: {closed: {label: closed}}\n")

        def read(name, **fields):
            return self.encode(object_get={"key": {"secret": name}, "with_secrets": True}, **fields)

        messages = [read("open"), read("closed"), read("open", ticket=None), read("open")]
        reply = self.assert_ok(self.user.call(batch={"messages": messages}))
        self.assertNotIn(b"value of", reply.SerializeToString())

        reply = self.assert_ok(self.user.call(batch={"messages": messages, "is_for_one_caller": 1}))
        shown = [b"value of" in message for message in reply.batch.messages]
        self.assertEqual(shown, [True, False, False, True])

        records = self.cluster.final_audit_records("object.export")
        self.assertEqual(sorted(bool(each.get("denied")) for each in records), [False, False, True])

    def test_a_batch_reads_no_objects_but_secrets(self):
        message = self.encode(object_get={"key": self.use.key})
        batch = {"messages": [message], "is_for_one_caller": True}
        reply = self.assert_ok(self.user.call(batch=batch))
        self.assertIn(b"cannot run in a batch", reply.batch.messages[0])

    def test_a_batch_has_at_most_eight_requests(self):
        self.assert_ok(self.user.call(batch={"messages": [self.valid] * 8}))
        self.assert_refused(self.user.call(batch={"messages": [self.valid] * 9}), "DEVICE_ERROR")


class HsmBatches(ClusterTest):
    def test_requests_with_hsm_keys_run_in_a_batch(self):
        user = self.start_cluster(hsm=True).new_token()
        _, key = user.generate_ec()
        self.assertGreater(self.assert_ok(user.sign(key)).concurrency, 0)

        use = wire.CryptoRequest(key=reference(key), mechanism=mechanism("ECDSA"), data=bytes(32))
        valid = user.request(use=use).SerializeToString()
        batch = self.assert_ok(user.call(batch={"messages": [valid] * 7 + [b"\xff"]})).batch

        replies = [wire.Reply.FromString(reply) for reply in batch.messages]
        self.assertEqual([outcome(reply) for reply in replies], ["OK"] * 7 + ["BUSY"])
        self.assertEqual(len({reply.use.data for reply in replies[:7]}), 7)
