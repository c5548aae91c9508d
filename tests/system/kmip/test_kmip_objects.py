# SPDX-License-Identifier: Apache-2.0
"""KMIP objects are ordinary keys, and a failure never looks like a missing key."""

import contextlib
import hashlib
import json
import os
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest

from fixture import READABLE, SO_PIN, USER_PIN, ck, is_ok, made, master_key, reference
from fixture import template, wait_until
from fixture.agent import write_private
from fixture.approval import ApprovalTest, entry, id_in
from fixture.audit import Auditor
from fixture.backup import restore, take_backup
from fixture.console import Console
from fixture.kmip import Gateway
from fixture.kmip_case import PASSWORD, KmipTest, SharedGatewayTest, decrypt, encrypt
from fixture.kms import STARTER_POLICY
from fixture.members import PEER_PORT_OFFSET
from fixture.network import Network
from fixture.production_case import ProductionCase
from fixture.ttlv import KmipClient, KmipError, attributes, creation, date, enums, operation
from fixture.ttlv import encode, registration, result

ACTIVE = {"Activation Date": date(0)}

CLASSES = """\
classes:
  kept: {label: db/kept-*, destruction: {wait: 30d}}
  guarded: {label: db/guarded-*}
  ruled: {label: db/ruled-*}
  greedy: {label: greedy/*}
  mysql: {label: mysql/*}
"""


def listed(cluster):
    """The rows of `key list`, by label."""
    return {key["label"]: key for key in json.loads(cluster.run("key", "list", "--json"))["keys"]}


def assert_all_fail(test, connect, uid, name, reason):
    for item in [
        operation("LOCATE", ATTRIBUTE=attributes({"Name": name})),
        operation("LOCATE"),
        operation("GET", uid),
        creation(name),
    ]:
        with test.fails(reason):
            connect().send(item)


class Objects(SharedGatewayTest, ApprovalTest):
    def start_shared_cluster(self):
        self.start(entry("backup", "who: officer/*"), initial_election_ms=100)
        policy = self.policy + entry("export, destroy", "class: guarded", "guard") + "\n"
        type(self).policy = policy.replace("classes:\n", CLASSES)
        self.cluster.apply_policy(type(self).policy)
        return self.cluster

    def officer(self, *arguments, **options):
        config = self.cluster.config("officer/officer")
        if arguments[0] not in ("suspend", "resume"):
            arguments += ("--yes",)
        self.cluster.run("key", *arguments, "--token", "kmip", config=config, **options)

    @contextlib.contextmanager
    def policy_with(self, old, new):
        self.cluster.apply_policy(self.policy.replace(old, new))
        try:
            yield
        finally:
            self.cluster.apply_policy(self.policy)

    def forbidden(self, actions, condition):
        rule = f"  - {{id: no, who: kmip/*, forbid: {actions}, {condition}}}\n"
        return self.policy_with("rules:\n", "rules:\n" + rule)

    def limited(self, fields):
        limit = f"rate_limits: [{{id: slow, action: [export], {fields}}}]\n"
        return self.policy_with("rules:\n", limit + "rules:\n")

    def test_the_states_that_a_client_sets_are_those_of_the_key(self):
        client = self.client
        uid = client.create("life")
        value = client.get(uid)
        (key,) = self.user.find(LABEL=b"db/life").objects.objects

        self.assertEqual(client.state(uid), "PRE_ACTIVE")
        self.assertEqual(listed(self.cluster)["db/life"]["state"], "pre-activation")
        self.assert_refused(self.user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")
        with self.fails("PERMISSION_DENIED", "not activated"):
            encrypt(client, uid)

        client.call("ACTIVATE", uid)
        sealed = encrypt(client, uid)
        self.assert_ok(self.user.encrypt(key))
        with self.fails("PERMISSION_DENIED", "revoke it first"):
            client.call("DESTROY", uid)

        for reason, state in [
            ("SUPERSEDED", "deactivated"),
            ("KEY_COMPROMISE", "compromised"),
            ("SUPERSEDED", "compromised"),
        ]:
            client.revoke(uid, reason)
            self.assertEqual(client.state(uid), state.upper())
            self.assertEqual(listed(self.cluster)["db/life"]["state"], f"{state}, may process")
            self.assertEqual((client.get(uid), decrypt(client, sealed)), (value, b"text"))
            self.assert_refused(self.user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")
            with self.fails("PERMISSION_DENIED"):
                client.call("ACTIVATE", uid)

        client.call("DESTROY", uid)
        self.assertNotIn("db/life", listed(self.cluster))
        with self.fails("ITEM_NOT_FOUND"):
            client.get(uid)

    def test_dates_change_the_state(self):
        later = date(time.time() + 86400)
        uid = self.client.create(None, {"Activation Date": later, "Deactivation Date": later})
        self.assertEqual(self.client.state(uid), "PRE_ACTIVE")

        for name, state in [("Activation Date", "ACTIVE"), ("Deactivation Date", "DEACTIVATED")]:
            self.client.modify(uid, name, date(0))
            self.assertEqual(self.client.state(uid), state)
            with self.fails("PERMISSION_DENIED", "no longer"):
                self.client.modify(uid, name, later)

    def test_a_deactivation_date_needs_the_approval_of_a_revocation(self):
        for n, (when, state) in enumerate([(1, "DEACTIVATED"), (4 * 10**9, "ACTIVE")]):
            uid = self.client.create(f"guarded-date-{n}", ACTIVE)
            with self.fails("PERMISSION_DENIED", "is pending") as refusal:
                self.client.add(uid, "Deactivation Date", date(when))

            approval = id_in(str(refusal.exception))
            self.assertIn("is revoked", " ".join(self.show(approval)["description"]))
            self.approve(approval)
            self.client.add(uid, "Deactivation Date", date(when))
            self.assertEqual(self.client.state(uid), state)

    def test_a_new_name_cannot_be_one_of_another_class(self):
        for name in "plain", "ruled-own":
            with self.fails("PERMISSION_DENIED", "reserved"):
                self.client.modify(self.client.create(name), "Name", "kept-taken")

    @pytest.mark.regression
    def test_giving_up_a_name_counts_as_destroying(self):
        client = self.client
        for name, reason in ("kept-name", "waiting period"), ("guarded-name", "is pending"):
            uid = client.create(name)
            with self.fails("PERMISSION_DENIED", reason) as refusal:
                client.modify(uid, "Name", name + "-old")
            self.assertEqual(client.locate(name), [uid])

        # The repetition has another Last Change Date than the key and the first attempt.
        refused_s = int(time.time())
        self.approve(id_in(str(refusal.exception)))
        wait_until(lambda: time.time() >= refused_s + 1, "the next second has begun")
        client.modify(uid, "Name", "guarded-name-old")

        # Only the names that no client searches for are free to give up.
        with self.forbidden("[destroy]", "token: kmip"):
            for uid in client.create("plain-name"), client.create("a" * 128, ACTIVE):
                with self.fails("PERMISSION_DENIED", "destroy"):
                    client.modify(uid, "Name", "given-up")

            moved = client.register(os.urandom(32), None, {"Unique Identifier": "moved"})
            for uid in client.create(), moved, client.create("b" * 128):
                client.modify(uid, "Name", f"named-{uid}")

    @pytest.mark.regression
    def test_a_key_with_damaged_attributes_can_be_found_and_fetched(self):
        client = self.connect("damaged")
        uid = client.create("key")
        value = client.get(uid)
        self.user.login()

        def item(tag, kind, data):
            header = bytes([0x42, 0, tag, kind]) + len(data).to_bytes(4, "big")
            return header + data + bytes(-len(data) % 8)

        unknown_format = item(0x42, 5, (99).to_bytes(4, "big"))
        fresh = item(0x08, 1, item(0x0A, 7, b"Fresh") + item(0x0B, 6, (1).to_bytes(8, "big")))
        full = fresh + item(0x0A, 7, b"x" * (8192 - 16 - len(fresh)))

        for junk in b"junk", item(0x91, 1, unknown_format), item(0x91, 1, full):
            key = made(self.user.call(object_find={"template": template(LABEL=b"damaged/key")}))
            change = {"key": reference(key), "template": template(KEYMOOT_KMIP=junk)}
            self.assert_ok(self.user.call(object_set=change))
            self.assertEqual((client.locate(), client.get(uid)), ([uid], value))

    def test_a_client_can_repair_whatever_was_written_to_its_attributes(self):
        client = self.connect("repairs")
        mask = {"Cryptographic Usage Mask": 4}
        uid = client.register(os.urandom(128), "key", mask)
        before = client.call("GET", uid)
        self.user.login()

        forged = {"State": enums.State.ACTIVE, "Name": "other", "Cryptographic Usage Mask": 8}
        long_reason = {"Revocation Reason": {"REVOCATION_MESSAGE": "x" * 6000}}

        for junk, to_delete in [
            ({"OBJECT_TYPE": enums.ObjectType.SECRET_DATA, "KEY_MATERIAL": bytes(6040)}, None),
            ({"ATTRIBUTE": attributes(forged)}, None),
            ({"ATTRIBUTE": attributes(long_reason)}, None),
            ({"ATTRIBUTE": attributes({"Initial Date": date(0)}) * 130}, None),
            ({"ATTRIBUTE": attributes({"x-\x1b": "x" * 6000})}, None),
            ({"ATTRIBUTE": attributes({"x-filler": "x" * 6000})}, "x-filler"),
        ]:
            key = made(self.user.find(LABEL=b"repairs/key"))
            self.assert_ok(self.user.set(key, KEYMOOT_KMIP=encode({"TEMPLATE_ATTRIBUTE": junk})))
            self.assertEqual(client.call("GET", uid), before)
            self.assertEqual(client.locate("other"), [])
            self.assertEqual(client.locate(None, {"State": enums.State.ACTIVE}), [])

            if to_delete:
                client.call("DELETE_ATTRIBUTE", uid, ATTRIBUTE_NAME=to_delete)
            client.add(uid, "Object Group", "g" * 100)
            self.assertEqual(client.locate(None, mask | {"Object Group": "g" * 100}), [uid])

    def test_fetching_a_fresh_key_needs_no_modify_and_is_one_export(self):
        client = self.connect("reader")
        uid = client.create("fresh", {"x-note": "a"})
        self.assertEqual(client.attributes(uid, "Fresh"), {"Fresh": [True]})

        no_export = "  - {id: no, who: kmip/reader, forbid: [export]}\n"
        with self.policy_with("rules:\n", "rules:\n" + no_export):
            with self.fails("PERMISSION_DENIED"):
                client.get(uid)
        self.assertEqual(client.attributes(uid, "Fresh"), {"Fresh": [True]})

        limit = "rate_limits: [{id: once, who: kmip/reader, action: [export], rate: 1/d}]\n"
        rule = "  - {id: no, who: kmip/reader, forbid: [modify]}\n"
        with self.policy_with("rules:\n", limit + "rules:\n" + rule):
            self.assertEqual(len(client.get(uid)), 32)
            self.assertEqual(client.attributes(uid, "Fresh"), {"Fresh": [False]})
            with self.fails("PERMISSION_DENIED"):
                client.modify(uid, "x-note", "b")

    @pytest.mark.regression
    def test_a_date_can_be_postponed_although_the_attributes_are_full(self):
        soon, later = date(int(time.time()) + 3600), date(2**32)
        uid = self.client.create("full", ACTIVE | {"Deactivation Date": soon})
        filled = attributes(ACTIVE | {"Deactivation Date": soon, "x-filler": "x" * 7800})

        self.user.login()
        stored = encode({"TEMPLATE_ATTRIBUTE": {"ATTRIBUTE": filled}})
        self.assert_ok(self.user.set(made(self.user.find(LABEL=b"db/full")), KEYMOOT_KMIP=stored))

        self.client.modify(uid, "Deactivation Date", later)
        self.assertEqual(self.client.locate("full", {"Deactivation Date": later}), [uid])
        with self.assertRaisesRegex(KmipError, "attributes exceed"):
            self.client.add(uid, "x-more", "x")

    def test_setting_a_date_again_overrides_the_one_that_the_servers_have(self):
        later = int(time.time()) + 365 * 86400
        uid = self.client.create("dated", ACTIVE | {"Deactivation Date": date(later)})
        self.user.login()
        key = made(self.user.find(LABEL=b"db/dated"))
        self.assert_ok(self.user.set(key, KEYMOOT_DEACTIVATION=later - 86400))

        self.client.modify(uid, "Deactivation Date", date(later))
        self.assertTrue(self.user.find(KEYMOOT_DEACTIVATION=later).objects.objects)

    def test_empty_attributes_do_not_make_get_activate_a_key(self):
        uid = self.client.create("emptied")
        self.user.login()
        self.assert_ok(self.user.set(made(self.user.find(LABEL=b"db/emptied")), KEYMOOT_KMIP=b""))

        self.client.get(uid)
        self.assertEqual(self.client.state(uid), "PRE_ACTIVE")

    def test_delete_attribute_removes_one_instance_of_a_clients_own(self):
        uid = self.client.create("deletes", {"x-note": "first"})
        self.client.add(uid, "x-note", "second")

        reply = self.client.call("DELETE_ATTRIBUTE", uid, ATTRIBUTE_NAME="x-note")
        self.assertEqual(reply["ATTRIBUTE"]["ATTRIBUTE_VALUE"], "first")
        self.assertEqual(self.client.attributes(uid, "x-note"), {"x-note": ["second"]})

        for name, index, reason in [
            ("x-note", 0, "ITEM_NOT_FOUND"),
            ("x-note", 2, "ITEM_NOT_FOUND"),
            ("x-note", -1, "ITEM_NOT_FOUND"),
            ("x-absent", 0, "ITEM_NOT_FOUND"),
            ("Name", 0, "PERMISSION_DENIED"),
            ("Initial Date", 0, "PERMISSION_DENIED"),
        ]:
            item = operation("DELETE_ATTRIBUTE", uid, ATTRIBUTE_NAME=name, ATTRIBUTE_INDEX=index)
            self.assertEqual(result(*self.client.batch(item)), reason)

    def test_a_first_name_gives_a_key_its_class(self):
        self.client.add(self.client.create(None), "Name", "kept-late")
        self.assertEqual(listed(self.cluster)["db/kept-late"]["policy_class"], "kept")

    def test_an_application_cannot_move_a_key_to_another_namespace(self):
        self.client.create("stays")
        key = made(self.user.find(LABEL=b"db/stays"))
        self.assert_ok(self.user.set(key, LABEL=b"outside", KEYMOOT_ACTIVATION=0))

        for change in self.user.set, self.user.copy:
            self.assert_refused(change(key, LABEL=b"web/key"), "ACTION_PROHIBITED", "namespace")
        self.assert_ok(self.user.set(key, LABEL=b"db/stays"))

    def test_a_key_cannot_be_restored_into_another_namespace(self):
        uid = self.client.create("restored")
        backup = take_backup(self.cluster)
        self.client.call("DESTROY", uid)
        options = ["--from", backup.path, "--token", "kmip", "--yes", "--new-label"]

        def restore_as(label):
            command = ["key", "restore", "db/restored", *options, label]
            config = self.cluster.config("officer/officer")
            return self.cluster.keymoot(*command, config=config, stdin=backup.shares)

        self.assertIn("another namespace", restore_as("web/restored").stderr)
        restore_as("db/returned").check_returncode()
        self.client.call("ACTIVATE", *self.client.locate("returned"))

    def test_a_client_cannot_change_a_suspended_key(self):
        uid = self.client.create("frozen")
        self.officer("suspend", "db/frozen")

        for change in (
            lambda: self.client.modify(uid, "Name", "thawed"),
            lambda: self.client.add(uid, "Deactivation Date", date(1)),
            lambda: self.client.call("ACTIVATE", uid),
        ):
            with self.fails("PERMISSION_DENIED", "suspended"):
                change()

    def test_a_value_that_was_planted_without_the_pin_can_be_registered(self):
        value = os.urandom(32)
        self.user.without_login().import_secret(value, LABEL=b"bait", PRIVATE=False, **READABLE)
        self.assertEqual(self.client.get(self.client.register(value, "ruled-bait")), value)

    def test_a_key_that_was_planted_without_the_pin_is_not_served(self):
        key = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE": os.urandom(32)}
        key |= {"TOKEN": True, "PRIVATE": False, "LABEL": b"db/planted", "ID": b"planted"}
        self.assert_ok(self.user.without_login().create(**key, **READABLE))

        self.assertEqual(self.client.locate("planted"), [])
        with self.fails("ITEM_NOT_FOUND"):
            self.client.get(b"planted".hex())

    @pytest.mark.regression
    def test_a_key_that_was_planted_without_the_pin_occupies_no_name_or_identifier(self):
        client, value = self.client, os.urandom(32)
        for label, key_id in (b"db/squat", b"kmip:db/71"), (b"db/squat-2", b"\x72"):
            key = {"LABEL": label, "ID": key_id, "PRIVATE": False, **READABLE}
            self.user.without_login().import_secret(os.urandom(32), **key)

        created, renamed = client.create("squat"), client.create()
        client.modify(renamed, "Name", "squat-2")
        self.assertEqual(client.locate("squat") + client.locate("squat-2"), [created, renamed])
        for uid in "71", "72":
            client.register(value, None, {"Unique Identifier": uid})
            self.assertEqual(client.get(uid), value)

    @pytest.mark.regression
    def test_equal_values_in_two_namespaces_are_unrelated(self):
        value, other = (1).to_bytes(16, "little"), self.connect("mysql")  # MySQL's counter
        own, foreign = self.client.register(value, "counter"), other.register(value, "counter")

        self.officer("suspend", "db/counter")
        self.assertEqual(other.get(foreign), value)

        self.officer("revoke", "db/counter")
        self.client.call("DESTROY", own)
        self.assertEqual(other.get(other.register(value, "again")), value)

    def test_no_import_escapes_the_state_or_class_of_a_key(self):
        def register(name, value):
            self.client.register(value, name, ACTIVE)

        def create(name, value):
            self.user.import_secret(value, LABEL=f"db/{name}".encode(), **READABLE)

        def is_usable(name):
            return is_ok(self.user.encrypt(made(self.user.find(LABEL=f"db/{name}".encode()))))

        for n, (first, second) in enumerate(product([register, create], repeat=2)):
            value = os.urandom(32)
            first(f"original-{n}", value)
            second(f"before-{n}", value)
            with self.assertRaisesRegex(Exception, "another class"):
                second(f"ruled-{n}", value)

            self.officer("suspend", f"db/original-{n}")
            self.assertFalse(is_usable(f"before-{n}"))
            self.officer("resume", f"db/original-{n}")
            self.assertTrue(is_usable(f"before-{n}"))

            self.officer("revoke", f"db/original-{n}")
            for name in "original", "before":
                self.officer("destroy", f"db/{name}-{n}")
            second(f"after-{n}", value)
            self.assertFalse(is_usable(f"after-{n}"))

            # An application has no namespace, whatever label and attributes it chooses.
            for chosen in {"KEYMOOT_KMIP": b"x", "LABEL": b"new/%d" % n}, {"TOKEN": False}:
                key = self.user.import_secret(value, **chosen)
                self.assert_refused(self.user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_client_sees_the_states_that_an_officer_sets(self):
        uid = self.client.create("revoked", ACTIVE)
        value = self.client.get(uid)

        self.officer("revoke", "db/revoked", "--deactivated", "--process")
        self.assertEqual((self.client.state(uid), self.client.get(uid)), ("DEACTIVATED", value))

        self.officer("revoke", "db/revoked")
        self.assertEqual(self.client.locate("revoked", {"State": enums.State.COMPROMISED}), [uid])
        with self.fails("PERMISSION_DENIED", "compromised"):
            self.client.get(uid)

    def test_a_suspended_object_is_found_but_refused(self):
        for name, kind in [("suspended-key", None), ("suspended-secret", PASSWORD)]:
            value = os.urandom(32)
            uid = self.client.register(value, name, ACTIVE, kind)

            self.officer("suspend", "--id", uid)
            self.assertEqual(self.client.locate(name, {"State": enums.State.ACTIVE}), [uid])
            with self.fails("PERMISSION_DENIED", "suspended"):
                self.client.get(uid)

            self.officer("resume", "--id", uid)
            self.assertEqual(self.client.get(uid), value)

    def test_the_policy_decides_each_operation(self):
        client = self.client
        uid = client.create("ruled-key", ACTIVE)
        sealed = encrypt(client, uid)

        for action, step in {
            "create": lambda: client.create("ruled-created"),
            "import": lambda: client.register(os.urandom(32), "ruled-imported"),
            "export": lambda: client.get(uid),
            "encrypt": lambda: encrypt(client, uid),
            "decrypt": lambda: decrypt(client, sealed),
            "modify": lambda: client.add(uid, "x-note", "text"),
            "revoke": lambda: client.revoke(uid),
            "destroy": lambda: client.call("DESTROY", uid),
        }.items():
            with self.forbidden(f"[{action}]", "class: ruled"):
                with self.fails("PERMISSION_DENIED", "rule no"):
                    step()
            step()

    def test_a_digest_needs_what_the_value_needs(self):
        client = self.client
        uid = client.register(b"guessable", "ruled-password", None, PASSWORD)

        with self.forbidden("[export]", "class: ruled"):
            self.assertNotIn("Digest", client.attributes(uid))
            with self.fails("PERMISSION_DENIED", "rule no"):
                client.attributes(uid, "Digest")

        (digest,) = client.attributes(uid, "Digest")["Digest"]
        self.assertEqual(digest["DIGEST_VALUE"], hashlib.sha256(b"guessable").digest())

    def test_a_kept_identifier_is_taken_until_its_key_is_erased(self):
        values = {"Unique Identifier": "42"}
        self.client.call("DESTROY", self.client.register(os.urandom(32), "kept-moved", values))
        with self.fails("INVALID_FIELD", "waits to be erased"):
            self.client.register(os.urandom(32), "successor", values)

    def test_get_revoke_and_destroy_wait_for_approvals(self):
        client = self.client
        uid = client.create("guarded-key")

        for step in (client.get, client.revoke, lambda uid: client.call("DESTROY", uid)):
            with self.fails("PERMISSION_DENIED", "is pending") as refusal:
                step(uid)
            refused_at = int(time.time())

            approval = id_in(str(refusal.exception))
            self.assertEqual(self.show(approval)["requester"], "kmip/db")
            self.approve(approval)

            wait_until(lambda: time.time() > refused_at + 1.1, "a request has other dates")
            step(uid)

        self.assertEqual(client.locate("guarded-key"), [])

    def test_a_destroyed_key_keeps_its_name_and_can_return_during_the_waiting_period(self):
        client = self.client
        uid = client.create("kept-key", ACTIVE)
        value = client.get(uid)

        client.revoke(uid)
        client.call("DESTROY", uid)
        self.assertEqual(client.locate("kept-key"), [])
        with self.fails("ITEM_NOT_FOUND"):
            client.get(uid)
        with self.fails("INVALID_FIELD", "keeps its name"):
            client.create("kept-key")

        self.officer("destroy", "db/kept-key", "--cancel")
        self.assertEqual(client.locate("kept-key"), [uid])
        self.assertEqual((client.get(uid), client.state(uid)), (value, "DEACTIVATED"))

    def test_key_restore_brings_back_identifiers_values_and_attributes(self):
        client, values = self.client, {"x-volume": ["a", "b"]}
        uids = [client.create("lost-0", values), client.register(b"pw", "lost-1", values, PASSWORD)]
        before = [(client.get(uid), client.attributes(uid)) for uid in uids]
        backup = take_backup(self.cluster)

        for n, uid in enumerate(uids):
            client.call("DESTROY", uid)
            options = ("--from", backup.path, "--label", f"db/lost-{n}")
            self.officer("restore", *options, stdin=backup.shares)

            self.assertEqual((client.get(uid), client.attributes(uid)), before[n])
            self.assertEqual(client.locate(f"lost-{n}", values), [uid])

    def test_the_list_the_console_and_the_audit_log_show_the_objects(self):
        uid = self.client.create("shown")
        self.client.register(b"password", "shown-secret", None, PASSWORD)
        self.connect("replica", namespace="db").get(uid)
        self.client.revoke(uid)

        key = listed(self.cluster)["db/shown"]
        self.assertEqual((key["id"], key["algorithm"]), (uid, "aes-256"))

        console = Console(self, self.cluster)
        console.source("keys")
        labels = {row["label"] for row in console.get("keys")["rows"]}
        self.assertLessEqual({"db/shown", "db/shown-secret"}, labels)

        def history():
            records = Auditor(self.cluster).search("--key", key["object"])
            steps = {record["op"]: record["identity"].split("/", 3)[3] for record in records}
            return len(steps) >= 3 and steps

        self.assertEqual(
            wait_until(history, "the records are written"),
            {"key.generate": "kmip/db", "object.export": "kmip/replica", "object.set": "kmip/db"},
        )

    def test_a_hidden_class_or_token_is_an_error(self):
        uid = self.client.create("ruled-hidden")
        visible = self.client.create("visible")

        with self.forbidden("all", "class: ruled"):
            assert_all_fail(self, self.connect, uid, "ruled-hidden", "PERMISSION_DENIED")
            self.assertEqual(self.client.locate("visible"), [visible])
        with self.forbidden("all", "token: kmip"):
            assert_all_fail(self, self.connect, uid, "ruled-hidden", "PERMISSION_DENIED")

        self.assertEqual(self.client.locate("ruled-hidden"), [uid])

    def test_a_changed_pin_is_an_error_until_the_file_has_it(self):
        uid = self.client.create("pin")
        officer = self.cluster.officer(self.user.token)
        reset = {"user_type": ck.CKU_USER, "instance": self.user.token.instance}
        self.addCleanup(self.gateway.start)  # it never sends a refused PIN again
        self.addCleanup(self.gateway.stop)
        self.addCleanup(self.user.login)
        self.addCleanup(write_private, self.gateway.pin_file, USER_PIN)
        self.addCleanup(officer.call, pin_reset=reset | {"pin": USER_PIN})

        self.assert_ok(officer.call(pin_reset=reset | {"pin": b"another PIN"}))
        assert_all_fail(self, self.connect, uid, "pin", "GENERAL_FAILURE")

        write_private(self.gateway.pin_file, b"another PIN")
        self.assertEqual(self.client.locate("pin"), [uid])

    def test_a_client_never_gets_two_values_for_an_administrators_key(self):
        for name in ("db/fetched", "db/rotated"):
            self.gateway.keymoot("key", "create", name, "--readable")

        (uid,) = self.client.locate("fetched")
        value = self.client.get(uid)
        with self.assertRaisesRegex(AssertionError, "a KMIP key keeps its value"):
            self.officer("rotate", "db/fetched", "--mode", "versioned")
        self.assertEqual((self.client.get(uid), self.client.state(uid)), (value, "ACTIVE"))

        self.officer("rotate", "db/rotated", "--mode", "versioned")
        with self.fails("PERMISSION_DENIED", "cannot mark"):
            self.client.get(*self.client.locate("rotated"))

    def test_a_client_that_exhausts_a_rate_limit_does_not_lock_out_another(self):
        greedy = self.connect("greedy")
        get, uid = operation("GET", greedy.create()), self.client.create()

        def requests(client, item, count):
            option = enums.BatchErrorContinuationOption.CONTINUE
            items = client.batch(*[item] * count, BATCH_ERROR_CONTINUATION_OPTION=option)
            return [result(each) for each in items]

        with self.limited("class: greedy, rate: 2/d"):
            self.assertEqual(requests(greedy, get, 4), ["OK"] * 2 + ["GENERAL_FAILURE"] * 2)
            self.client.get(uid)

        with self.limited("who: kmip/*, rate: 2/d"):
            self.assertEqual(requests(greedy, get, 4)[2:], ["GENERAL_FAILURE"] * 2)
            self.client.get(uid)


class AuditShare(KmipTest):
    def setUp(self):
        self.cluster = self.start_cluster(policy=STARTER_POLICY + "\naudit: {quota: 1MiB}\n")
        self.cluster.new_token("kmip")
        self.gateway = Gateway(self, self.cluster).start()

    def add_client(self, name):
        return self.enterContext(KmipClient(self.gateway.address, self.gateway.add_client(name)))

    def use_up_the_share_of(self, name):
        """Shares apply once half of the log is full. Random text does not compress."""
        other = self.cluster.new_token(name, f"client/{name}")

        for _ in range(10000):
            reply = other.call(client_register={}, program=secrets.token_urlsafe(192))
            if reply.rule == "audit-share":
                return
        self.fail("the log did not fill")

    def test_each_client_has_a_share_of_its_own(self):
        client, greedy = self.add_client("db"), self.add_client("greedy")
        uid, get = client.create(), operation("GET", greedy.create())

        # The later identities keep the log above one half when a segment is compressed.
        for name in ("first", "second", "third", "fourth", "fifth"):
            self.use_up_the_share_of(name)

        self.assertIn("GENERAL_FAILURE", (result(*greedy.batch(get)) for _ in range(10000)))
        self.assertIn("audit-share", self.gateway.log())

        self.assertEqual(len(client.get(uid)), 32)
        self.gateway.revoke("greedy")


class ThreeServers(KmipTest):
    def setUp(self):
        self.cluster = self.start_cluster(3)
        self.cluster.new_token("kmip")
        self.gateway = Gateway(self, self.cluster).start()
        self.directory = self.gateway.add_client("db")

    def connect(self, gateway=None):
        return self.enterContext(KmipClient((gateway or self.gateway).address, self.directory))

    def restart_gateway(self, **options):
        self.gateway.kill()
        self.gateway.start(**options)

    def test_acknowledged_keys_survive_and_outages_are_errors(self):
        cluster, value = self.cluster, os.urandom(32)
        uid = self.connect().register(value, "durable", ACTIVE)
        for server in cluster.servers:
            server.kill()

        def assert_intact():
            client = self.connect()
            self.assertEqual(client.locate("durable"), [uid])
            self.assertEqual((client.get(uid), client.state(uid)), (value, "ACTIVE"))

        cluster.start()
        assert_intact()
        master_key.rotate(cluster)
        assert_intact()
        backup = take_backup(cluster)

        # The leader still has its lease at first, so it can answer a search but cannot commit.
        self.restart_gateway(timeout_s=1)
        leader = cluster.leader()
        with cluster.commits_stalled(leader):
            with self.fails("GENERAL_FAILURE"):
                self.connect().create("uncommitted")

            wait_until(lambda: cluster.status(leader).leader == 0, "the leader steps down")
            with self.fails("GENERAL_FAILURE"):
                self.connect().locate("absent")

        cluster.stop()
        assert_all_fail(self, self.connect, uid, "durable", "GENERAL_FAILURE")

        restore(cluster, backup)
        self.restart_gateway()
        assert_intact()

    def test_two_gateways_agree_on_names_and_lose_no_attribute(self):
        second = Gateway(self, self.cluster, port=self.gateway.address[1] + 1).start()
        clients = [self.connect(gateway) for gateway in (self.gateway, second) * 3]
        pool = self.enterContext(ThreadPoolExecutor(len(clients)))

        def assert_one_wins(name, items, reason):
            futures = [pool.submit(client.send, item) for client, item in zip(clients, items)]
            winners = []
            for future in futures:
                try:
                    winners.append(future.result()["UNIQUE_IDENTIFIER"])
                except KmipError as error:
                    self.assertRegex(str(error), f"^{reason}: .*exists already")

            self.assertEqual(len(winners), 1)
            self.assertEqual([client.locate(name) for client in clients[:2]], [winners] * 2)

        uids = [client.create() for client in clients]
        for n in range(4):
            assert_one_wins(f"new-{n}", [creation(f"new-{n}")] * len(clients), "INVALID_FIELD")

            name = attributes({"Name": f"renamed-{n}"})
            renames = [operation("MODIFY_ATTRIBUTE", uid, ATTRIBUTE=name) for uid in uids]
            assert_one_wins(f"renamed-{n}", renames, "ILLEGAL_OPERATION")

        numbers = range(len(clients))
        same = {"Unique Identifier": "3"}
        items = [registration(os.urandom(32), f"moved-{n}", same) for n in numbers]
        results = pool.map(lambda client, item: result(*client.batch(item)), clients, items)
        self.assertEqual(list(results).count("OK"), 1)

        list(pool.map(lambda n: clients[n].add(uids[0], "x-host", n), numbers))
        self.assertCountEqual(clients[0].attributes(uids[0])["x-host"], numbers)


@pytest.mark.namespaces
class Partitions(KmipTest):
    def test_a_key_on_the_other_side_of_a_partition_is_never_reported_missing(self):
        network = Network(self)
        cluster = self.start_cluster(3)
        cluster.run("cluster", "set", "--lease", "10m")
        cluster.new_token("kmip")
        gateway = Gateway(self, cluster)
        files = gateway.add_client("db")

        def connect():
            return self.enterContext(KmipClient(gateway.address, files))

        def hide_from_clients(*servers):
            for server in servers:
                network.drop(f"tcp dport {server.address[1]}")

        # The follower keeps its lease, but does not learn of the key.
        lagging, *majority = cluster.servers
        cluster.run("cluster", "transfer-leader", majority[0].name)
        cluster.operator(server=lagging).list_tokens()
        network.drop(f"tcp dport {lagging.address[1] + PEER_PORT_OFFSET}")

        gateway.start()
        value = os.urandom(32)
        uid = connect().register(value, "new")
        gateway.kill()

        hide_from_clients(*majority)
        gateway.start(timeout_s=1)
        assert_all_fail(self, connect, uid, "new", "GENERAL_FAILURE")

        hide_from_clients(lagging)
        assert_all_fail(self, connect, uid, "new", "GENERAL_FAILURE")

        def is_served():
            with contextlib.suppress(KmipError):
                self.assertEqual((connect().locate(), connect().get(uid)), ([uid], value))
                return True

        network.restore()
        wait_until(is_served, "the gateway serves the key again")


class Production(ProductionCase, KmipTest):
    def test_a_sensitive_key_stays_in_the_hsm_and_others_can_be_fetched(self):
        self.deploy("pay", "pay-admin", hsm=True, initial_election_ms=100)
        actions = "create, import, export, modify, revoke, destroy, encrypt, decrypt, sign"
        rule = f"  - {{id: kmip, who: kmip/*, token: kmip, allow: [{actions}]}}\n"
        rule += "  - {id: gateway, who: client/gateway, token: kmip, allow: [relay]}\n"
        token = "  - {token: kmip, separation: strict, backend: hsm}\n"

        path = self.cluster.directory / "kmip.yaml"
        text = self.policy.decode().replace("\nrules:\n", "\nrules:\n" + rule)
        path.write_text(text.replace("\ntokens:\n", "\ntokens:\n" + token))
        self.command_needs_approval("officer/ana", "policy", "apply", "--yes", path)

        body = {"label": "kmip", "owner": "client/gateway", "so_pin": SO_PIN, "user_pin": USER_PIN}
        self.assert_ok(self.ana.call(token_create=body, token=None))
        gateway = Gateway(self, self.cluster, config=self.cluster.config("client/gateway")).start()
        client = self.enterContext(KmipClient(gateway.address, gateway.add_client("db")))

        value = os.urandom(16)
        self.assertEqual(client.get(client.register(value, "imported")), value)
        self.assertEqual(client.get(client.register(b"pw", "secret", None, PASSWORD)), b"pw")
        self.assertEqual(len(client.get(client.create("readable"))), 32)

        uid = client.create("sensitive", {"Sensitive": True})
        client.call("ACTIVATE", uid)
        for iv in (None, os.urandom(12)):
            self.assertEqual(decrypt(client, encrypt(client, uid, IV_COUNTER_NONCE=iv)), b"text")
        with self.fails("SENSITIVE"):
            client.get(uid)

        keys = listed(self.cluster)
        self.assertEqual(keys["db/sensitive"]["backend"], "hsm")
        self.assertEqual(keys["db/readable"]["backend"], "builtin")

        for uid in client.locate():
            client.revoke(uid)
            client.call("DESTROY", uid)
        self.assertEqual(client.locate(), [])
