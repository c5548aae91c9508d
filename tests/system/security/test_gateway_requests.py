# SPDX-License-Identifier: Apache-2.0
"""The attributes and fields that exist for the KMIP gateway, as any client can send them."""

import json
import os
import time
from itertools import product

from fixture import GCM, READABLE, attribute, ck, is_ok, made, mechanism, outcome, reference
from fixture import template, wait_until, wire
from fixture.token_case import OneTokenTest

POLICY = """\
format: 1
tokens:
  - {token: shared, separation: strict}
classes:
  kept: {label: kept/*, destruction: {wait: 7d}}
  scheduled: {label: scheduled/*, rotation: {mode: staged, every: 1s}}
  open: {label: open/*}
rules:
  - {id: all, who: [operator/*, officer/*, auditor/*, client/app], allow: all}
  - {id: other, who: client/other, allow: [use, modify], class: open}
"""

STATES = {v.name: v.number for v in wire.Object.DESCRIPTOR.fields_by_name["state"].enum_type.values}
MARK = {"KEYMOOT_KMIP": b"attributes"}
SECRET_DATA = dict(MARK, KEY_TYPE=ck.CKK_GENERIC_SECRET, SIGN=False, VERIFY=False, COPYABLE=False)
DEACTIVATED = {"KEYMOOT_REVOCATION": STATES["KEY_DEACTIVATED"]}
COMPROMISED = {"KEYMOOT_REVOCATION": STATES["KEY_COMPROMISED"]}
PAST_DEACTIVATION = {"KEYMOOT_DEACTIVATION": 0}
CBC = mechanism("AES_CBC_PAD", iv=bytes(16))


def change(key, attributes, **fields):
    return {"key": reference(key), "template": template(**attributes), **fields}


def search(client, namespace, **attributes):
    return client.call(object_find={"key_namespace": namespace, "template": template(**attributes)})


def race(clients, *operations):
    """Sends one request from each client at once. Returns the final replies."""
    pairs = [(client, client.request(**fields)) for client, fields in zip(clients, operations)]
    for client, request in pairs:
        client.send(request)
    for client in clients:
        client.receive()
    return [client.submit(request) for client, request in pairs]


class GatewayTest(OneTokenTest):
    def setUp(self):
        self.start_with_token(POLICY)
        self.other = self.cluster.connect("client/other", self.user.token).login()

    def show(self, key):
        return self.assert_ok(self.officer.call(key_show={"key": reference(key)})).key_show


class Marks(GatewayTest):
    def test_a_marked_key_keeps_its_value_and_id(self):
        key = self.user.generate_aes(KEYMOOT_KMIP=b"")
        imported = {"key": reference(key), "template": template(VALUE=os.urandom(32))}

        for reply in (
            self.user.rotate(key),
            self.user.call(key_rotate={"imported": imported}),
            self.officer.rotate(key, compromised_version=1),
        ):
            self.assert_refused(reply, "ACTION_PROHIBITED", "KMIP")

        self.assertIn("KMIP", self.show(key).rotation_problem)
        self.assert_refused(self.user.set(key, ID=b"other"), "ATTRIBUTE_READ_ONLY")

    def test_a_key_is_either_marked_or_rotated(self):
        key = self.user.generate_aes()
        for version in made(self.user.rotate(key)), key:
            self.assert_refused(self.user.set(version, **MARK), "ACTION_PROHIBITED", "rotated")

        clients = [self.user, self.user.clone()]
        for _ in range(30):
            key = self.user.generate_aes()
            rotation = {"key_rotate": {"key": reference(key)}}
            replies = race(clients, {"object_set": change(key, MARK)}, rotation)
            self.assertCountEqual(map(outcome, replies), ["OK", "ACTION_PROHIBITED"])

    def test_a_mark_is_no_escape_from_a_schedule(self):
        marked = self.user.generate_aes(LABEL=b"scheduled/marked", **MARK)
        plain = self.user.generate_aes(LABEL=b"scheduled/plain")
        self.assert_refused(self.user.set(plain, **MARK), "ACTION_PROHIBITED", "schedule")

        wait_until(lambda: len(self.show(plain).versions) > 1, "the schedule has run")
        self.assertRegex(self.show(marked).key.violations[0], "overdue: a KMIP key")
        self.assertNotIn(marked.id.hex(), str(self.cluster.final_audit_records("key.rotate")))

    def test_a_mark_is_no_escape_from_a_waiting_period(self):
        key = self.user.generate_aes(LABEL=b"kept/sensitive")
        self.assert_refused(self.user.set(key, **MARK), "ACTION_PROHIBITED", "waiting period")

        key = self.user.generate_aes(LABEL=b"kept/readable", PRIVATE=False, **READABLE)
        self.assert_refused(self.user.without_login().set(key, **MARK), "USER_NOT_LOGGED_IN")
        self.assert_ok(self.user.set(key, **MARK))


class Revocations(GatewayTest):
    def test_only_marked_token_keys_are_revoked_and_for_good(self):
        user = self.user
        key = user.generate_aes(**MARK)

        for reply in (
            user.set(user.generate_aes(), **DEACTIVATED),
            user.set(user.generate_aes(TOKEN=False, **MARK), **DEACTIVATED),
            user.copy(key, **DEACTIVATED),
            user.generate(mechanism("AES_KEY_GEN"), VALUE_LEN=32, **MARK, **DEACTIVATED),
        ):
            self.assert_refused(reply, "ATTRIBUTE_READ_ONLY")
        for value in 0, 1, 4, 258, b"\2":
            self.assert_refused(user.set(key, KEYMOOT_REVOCATION=value), "ATTRIBUTE_VALUE_INVALID")

        self.assert_ok(user.set(key, **COMPROMISED))
        self.assert_refused(user.set(key, **DEACTIVATED), "ATTRIBUTE_VALUE_INVALID")
        self.assert_refused(self.officer.set_state("KEY_ACTIVE", key), "ACTION_PROHIBITED", "KMIP")

        self.cluster.restart()
        self.reconnect()
        self.assertEqual(self.show(key).key.state, STATES["KEY_COMPROMISED"])

    def test_revoking_needs_the_action(self):
        key = self.user.generate_aes(LABEL=b"open/key", **MARK)

        self.assert_ok(self.other.set(key, KEYMOOT_KMIP=b"changed"))
        self.assert_refused(self.other.set(key, **DEACTIVATED), "ACTION_PROHIBITED", "revoke")
        self.assert_ok(self.user.set(key, **DEACTIVATED))

        record = self.cluster.final_audit_records("object.set")[-1]
        self.assertEqual(record["args"], {"revocation": "deactivated", "implied": "destroy"})

    def test_explain_knows_that_a_waiting_period_allows_it(self):
        key = self.user.generate_aes(LABEL=b"kept/key", **MARK)
        self.assert_ok(self.user.set(key, **DEACTIVATED))

        command = "policy explain client/app --token shared --class kept --action revoke"
        self.assertRegex(self.cluster.run(*command.split()), "Decision: +allow")

    def test_revoking_does_not_loosen_a_suspension(self):
        for may_process, revocation in product([False, True], [DEACTIVATED, PAST_DEACTIVATION]):
            key = self.user.generate_aes(**MARK, **READABLE)
            ciphertext = self.user.encrypt(key, GCM).use.data
            self.assert_ok(self.user.set(key, **revocation))
            self.assert_ok(self.officer.set_state("KEY_SUSPENDED", key, may_process=may_process))

            self.assert_refused(self.user.get(key), "KEY_FUNCTION_NOT_PERMITTED")
            self.assertEqual(is_ok(self.user.use("DECRYPT", key, GCM, ciphertext)), may_process)

            (resumed,) = self.officer.set_state("KEY_ACTIVE", key).key_list.keys
            self.assertEqual(resumed.state, STATES["KEY_DEACTIVATED"])
            self.assert_ok(self.user.get(key))

    def test_objects_with_one_value_are_independent(self):
        first, second = (self.user.import_secret(bytes(32), **MARK, **READABLE) for _ in range(2))
        session_copy = made(self.user.copy(first, TOKEN=False))

        self.assert_ok(self.user.set(first, **COMPROMISED))
        self.assert_refused(self.user.encrypt(session_copy), "KEY_HANDLE_INVALID")
        self.assert_ok(self.user.encrypt(second))

        # A refusal of the second would confirm a guess at the first.
        first, second = (
            self.user.import_secret(b"password", LABEL=label, **SECRET_DATA, **READABLE)
            for label in (b"kept/password", b"open/guess")
        )
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", second))
        self.assert_refused(self.user.get(second), "KEY_FUNCTION_NOT_PERMITTED")
        self.assert_ok(self.user.get(first))


class Dates(GatewayTest):
    def listed(self, label):
        keys = json.loads(self.cluster.run("key", "list", "--token", "shared", "--json"))["keys"]
        return next(key["state"] for key in keys if key["label"] == label)

    def test_a_key_is_only_read_and_destroyed_before_its_activation(self):
        user, later = self.user, {"KEYMOOT_ACTIVATION": int(time.time()) + 3600}
        key, other = (user.generate_aes(LABEL=x, **MARK, **later, **READABLE) for x in (b"a", b"b"))

        self.assertEqual(self.listed("a"), "pre-activation")
        for reply in user.encrypt(key), user.use("DECRYPT", key, GCM, bytes(32)):
            self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", "not activated")
        self.assert_refused(user.copy(key, KEYMOOT_ACTIVATION=0), "ACTION_PROHIBITED")
        self.assertTrue(attribute(made(user.get(key)), "VALUE"))
        self.assert_ok(user.destroy_key(other))

        self.assert_ok(user.set(key, KEYMOOT_ACTIVATION=0))
        self.assert_ok(user.encrypt(key))
        self.assert_refused(user.set(key, **later), "ACTION_PROHIBITED", "has been active")

    def test_a_deactivation_date_is_a_revocation(self):
        user, now = self.user, int(time.time())
        key = user.generate_aes(LABEL=b"open/key", **MARK, **READABLE)
        ciphertext = user.encrypt(key, GCM).use.data

        for date in 0, now + 3600:
            reply = self.other.set(key, KEYMOOT_DEACTIVATION=date)
            self.assert_refused(reply, "ACTION_PROHIBITED", "revoke")
        reply = user.set(user.generate_aes(), KEYMOOT_DEACTIVATION=0)
        self.assert_refused(reply, "TEMPLATE_INCONSISTENT")

        self.assert_ok(user.set(key, KEYMOOT_DEACTIVATION=4102444800))
        self.assertRegex(self.listed("open/key"), "^active, until 2100-01-01")
        reply = user.copy(key, KEYMOOT_DEACTIVATION=4102444801)
        self.assert_refused(reply, "ATTRIBUTE_READ_ONLY")

        self.assert_ok(user.set(key, KEYMOOT_DEACTIVATION=now + 1))
        wait_until(lambda: not is_ok(user.encrypt(key)), "the date has passed")
        self.assertEqual(self.listed("open/key"), "deactivated, may process")
        self.assert_ok(user.use("DECRYPT", key, GCM, ciphertext))
        self.assert_ok(user.get(key))

        for reply in (
            user.set(key, KEYMOOT_DEACTIVATION=now + 3600),
            self.officer.set_state("KEY_ACTIVE", key),
        ):
            self.assert_refused(reply, "ACTION_PROHIBITED", "permanent")


class BackEnds(OneTokenTest):
    def check_life(self, **protection):
        user = self.user
        key = user.generate_aes(LABEL=b"kept/key", **MARK, **protection)
        data = user.import_secret(bytes(512), LABEL=b"kept/data", **SECRET_DATA, **protection)
        self.assertEqual(key.needs_hsm, not protection)
        ciphertexts = [(mech, user.encrypt(key, mech).use.data) for mech in (GCM, CBC)]

        for attributes in DEACTIVATED, {"KEYMOOT_KMIP": b"changed"}, COMPROMISED:
            for obj in key, data:
                self.assert_ok(user.set(obj, **attributes))
                self.assertEqual(bool(attribute(made(user.get(obj)), "VALUE")), bool(protection))

            self.assert_refused(user.encrypt(key, GCM), "KEY_FUNCTION_NOT_PERMITTED", "revoked")
            self.assert_refused(user.copy(key), "ACTION_PROHIBITED", "revoked")
            for mech, ciphertext in ciphertexts:
                reply = self.assert_ok(user.use("DECRYPT", key, mech, ciphertext))
                self.assertEqual(reply.use.data, bytes(16))

        for obj in key, data:
            self.assert_ok(user.destroy_key(obj))

    def test_a_revoked_key_keeps_its_data_readable(self):
        policy = POLICY.replace("strict", "strict, backend: hsm")
        for mode in "wrap", "native":
            self.start_with_token(policy, hsm=True, hsm_settings=f"min_hsms = 1\nmode = {mode}")
            self.check_life()
            self.check_life(**READABLE)


class Replicas(OneTokenTest):
    def test_changes_and_searches_have_one_order(self):
        relay = "  - {id: kmip, who: [client/app, kmip/db], allow: [all, relay]}\n"
        self.start_with_token(POLICY + relay, size=3)
        clients = [
            self.cluster.connect(token=self.user.token, ticket=self.user.ticket, server=server)
            for server in self.cluster.servers
        ]

        # Only a KMIP client needs an unused label when it renames a key.
        db = {"name": "db", "key": bytes(32)}
        admission = {"not_after_s": 1 << 32, "token": "shared", "key_namespace": "open"}
        self.assert_ok(self.officer.call(kmip_admit=admission | {"client": db}))
        relayed = {"kmip_client": db | {"address": bytes(16)}}

        def renaming(key, label):
            session = self.user.call(client_register={}, **relayed).client_register.session
            number = {"session": session, "number": 1}
            return relayed | {"change": number, "object_set": change(key, label)}

        for i in range(5):
            label = {"LABEL": b"open/%d" % i}
            keys = [self.user.generate_aes(LABEL=b"open/old", **MARK) for _ in clients]
            replies = race(clients, *(renaming(key, label) for key in keys))
            self.assertCountEqual(map(outcome, replies), ["OK"] + 2 * ["ACTION_PROHIBITED"])

            key = made(search(self.user, "open", **label))
            update = {"object_set": change(key, MARK, expect_version=key.version)}
            replies = race(clients, update, update, update)
            self.assertCountEqual(map(outcome, replies), ["OK"] + 2 * ["KEYMOOT_VERSION_MISMATCH"])

        # A follower's lease does not prove that it has the newest attributes.
        follower = next(client for client in clients if client.server is not self.cluster.leader())
        with self.cluster.commits_stalled(follower.server):
            reply = follower.call_once(object_find={"key_namespace": "open"}, timeout_ms=300)
        self.assertNotEqual(reply.verdict, wire.Reply.ANSWER)


class Searches(GatewayTest):
    def test_a_search_finds_all_secret_keys_of_the_namespace(self):
        for label in b"kept", b"kept2/key", b"open/kept/key":
            self.user.generate_aes(LABEL=label)
        self.user.generate_ec(LABEL=b"kept/pair")
        key = self.user.generate_aes(LABEL=b"kept/key", ID=b"id")
        self.assert_ok(self.user.destroy_key(key))

        reply = search(self.user, "kept")
        self.assertEqual((made(reply).id, made(reply).state), (key.id, STATES["KEY_DESTROYED"]))
        self.assertFalse(self.assert_ok(search(self.other, "open", ID=b"id")).objects.objects)

        self.assert_refused(search(self.user.without_login(), "kept"), "USER_NOT_LOGGED_IN")
        self.assert_refused(search(self.user, "kept", VALUE_LEN=32), "ARGUMENTS_BAD")
        self.assert_refused(search(self.user, "open/kept"), "ARGUMENTS_BAD")

    def test_a_hidden_key_does_not_look_missing(self):
        self.user.generate_aes(LABEL=b"kept/key", ID=b"id")
        templates = [{}, {"ID": b"id"}, {"LABEL": b"kept/key"}, {"LABEL": b"kept/missing"}]
        replies = [search(self.other, "kept", **attributes) for attributes in templates]

        for reply in replies:
            self.assert_refused(reply, "ACTION_PROHIBITED", replies[0].reason)
            self.assertTrue(reply.is_policy_denial)

        record = self.cluster.final_audit_records("object.find")[0]
        self.assertEqual((record["denied"], record["objects"][0]["label"]), (1, "kept/key"))
