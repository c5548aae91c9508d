# SPDX-License-Identifier: Apache-2.0
"""What the servers enforce for KMIP clients, whatever a gateway or another client sends."""

import functools
import hashlib
import json
import os
import socket

from fixture import GCM, READABLE, ck, is_ok, made, mechanism, reference, template, wait_until
from fixture import ttlv
from fixture.approval import ApprovalTest, entry
from fixture.backup import take_backup
from fixture.hsm_objects import object_files

RULES = """\
  - {id: gateway, who: client/gateway, token: shared, allow: [relay]}
  - {id: kmip, who: kmip/*, allow: all}
  - {id: rival, who: client/rival, allow: [all, relay], owner_only: true}
"""
ALERTS = """\
alerts:
  - {id: moved, when: new-network, who: kmip/*}
  - {id: probing, when: denials, rate: 2/h, block: true}
  - {id: oracle, when: failed-decryptions, rate: 2/h, block: true}
"""
REFUSED = "USER_TYPE_INVALID"


def described(name, key=None, address="192.0.2.7"):
    return {
        "name": name,
        "key": hashlib.sha256((key or name).encode()).digest(),
        "serial": "5e",
        "address": socket.inet_pton(socket.AF_INET6, f"::ffff:{address}"),
    }


def admission(name, key=None, **fields):
    client = described(name, key) | {"address": b""}
    usual = {"client": client, "not_after_s": 1 << 32, "token": "shared", "key_namespace": name}
    return usual | fields


def change(key, **attributes):
    return {"object_set": {"key": reference(key), "template": template(**attributes)}}


def generation(label, **attributes):
    attributes = {"TOKEN": True, "PRIVATE": True, "VALUE_LEN": 32, **READABLE} | attributes
    attributes.setdefault("ID", os.urandom(8))
    attributes = template(LABEL=label, ENCRYPT=True, DECRYPT=True, **attributes)
    return {"key_generate": {"mechanism": mechanism("AES_KEY_GEN"), "template": attributes}}


def export(key):
    return {"object_get": {"key": reference(key), "with_secrets": True}}


def renaming(key, label):
    return change(key, LABEL=label)


class KmipIdentities(ApprovalTest):
    def deploy(self, *approvals, sections="", **options):
        self.start(*approvals or [entry("backup")], **options)
        self.cluster.apply_policy(self.policy.replace("rules:\n", "rules:\n" + RULES) + sections)
        self.officer = self.cluster.connect("officer/chi", self.user.token)
        self.gateway = self.cluster.connect("client/gateway", self.user.token).login()

    def admit(self, *names):
        for name in names:
            self.assert_ok(self.officer.call(kmip_admit=admission(name)))

    def relay(self, name, sender=None, client=None, **request):
        """Sends a request as a gateway does, with a session of the client if it gets one."""
        sender = sender or self.gateway
        send = functools.partial(sender.call, kmip_client=client or described(name))

        session = send(client_register={})
        if not is_ok(session):
            return session
        if not {"key_generate", "object_create", "object_set", "key_destroy"} & set(request):
            return send(change=None, **request)
        return send(change={"session": session.client_register.session, "number": 1}, **request)

    def identity(self, verb, who, *options):
        self.succeeds("officer/chi", "identity", verb, who, *options)

    def alerts(self):
        rows = json.loads(self.succeeds("auditor/auditor", "alerts", "list", "--json"))["alerts"]
        return {(row["rule"], row["identity"]) for row in rows}

    def test_without_modify_a_client_can_only_end_the_freshness_of_a_key(self):
        def stored(is_fresh, before="a", after="a"):
            values = {"x-before": before, "Fresh": is_fresh, "x-after": after}
            return ttlv.encode({"TEMPLATE_ATTRIBUTE": {"ATTRIBUTE": ttlv.attributes(values)}})

        self.deploy()
        rules = RULES + "  - {id: read-only, who: kmip/*, forbid: [modify]}\n"
        self.cluster.apply_policy(self.policy.replace("rules:\n", "rules:\n" + rules))
        self.admit("db", "other")
        key = made(self.relay("db", **generation(b"db/key", KEYMOOT_KMIP=stored(True))))

        for name, changes in [
            ("other", {"KEYMOOT_KMIP": stored(False)}),
            ("db", {"KEYMOOT_KMIP": stored(False, before="b")}),
            ("db", {"KEYMOOT_KMIP": stored(False, after="b")}),
            ("db", {"KEYMOOT_KMIP": stored(True, after="\0")}),
            ("db", {"KEYMOOT_KMIP": stored(False) + bytes(8)}),
            ("db", {"KEYMOOT_KMIP": stored(False), "LABEL": b"db/renamed"}),
        ]:
            self.assertFalse(is_ok(self.relay(name, **change(key, **changes))), changes)

        self.assert_ok(self.relay("db", **change(key, KEYMOOT_KMIP=stored(False))))
        refreshing = self.relay("db", **change(key, KEYMOOT_KMIP=stored(True)))
        self.assert_refused(refreshing, "ACTION_PROHIBITED", "modify")

    def test_a_native_key_with_a_refused_id_does_not_stay_in_the_hsm(self):
        self.deploy(hsm=True, hsm_settings="mode = native")
        self.admit("a")
        protected = {"SENSITIVE": True, "EXTRACTABLE": False}
        made(self.relay("a", **generation(b"a/key", **protected)))
        before = object_files(self.cluster.servers[0])

        reply = self.relay("a", **generation(b"a/new", ID=b"kmip:b/7", **protected))
        self.assert_refused(reply, "ACTION_PROHIBITED", "own namespace")
        self.assertEqual(object_files(self.cluster.servers[0]), before)

    def test_a_client_stays_in_its_namespace_although_the_policy_allows_all(self):
        self.deploy()
        self.admit("a", "b")
        own, other = (made(self.relay(n, **generation(f"{n}/key".encode()))) for n in "ab")
        public = made(self.user.call(**generation(b"a/public", PRIVATE=False)))
        known = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE": bytes(32)}
        known |= {"TOKEN": True, "PRIVATE": True}
        data = {"CLASS": ck.CKO_DATA, "TOKEN": True, "PRIVATE": True}

        for request in (
            export(other),
            export(public),
            {"object_get": {"key": reference(other)}},
            {"use": {"operation": "ENCRYPT", "key": reference(other), "mechanism": GCM}},
            {"object_find": {"key_namespace": "b"}},
            {"object_find": {}},
            {"key_destroy": {"key": reference(other)}},
            renaming(other, b"a/taken"),
            renaming(own, b"b/planted"),
            generation(b"b/planted"),
            generation(b"ab/planted"),
            generation(b"a/session", TOKEN=False),
            {"object_create": {"template": template(LABEL=b"b/planted", **known)}},
            {"object_create": {"template": template(LABEL=b"a/data", **data)}},
        ):
            reply = self.relay("a", **request)
            self.assertRegex(reply.reason, "namespace|no such (object|key)", request)

        for operation in "pin_set", "key_list", "key_rotate", "object_copy", "identity_renew":
            reply = self.relay("a", **{operation: {}})
            self.assert_refused(reply, "ARGUMENTS_BAD", "not for a KMIP")

        found = self.relay("a", object_find={"key_namespace": "a"})
        self.assertEqual(made(found).id, own.id)
        self.assert_ok(self.relay("a", **export(own)))

        # The gateway has no access of its own, and none without the PIN.
        self.assertFalse(is_ok(self.gateway.call(**export(own))))
        self.assertFalse(is_ok(self.gateway.call(kmip_admit=admission("c"))))
        without_pin = self.cluster.connect("client/gateway", self.user.token)
        self.assertFalse(is_ok(self.relay("a", without_pin, **export(own))))

    def test_only_a_gateway_of_its_token_can_speak_for_a_client_or_get_it_blocked(self):
        self.deploy(sections=ALERTS)
        self.admit("a", "b")
        key = made(self.relay("a", **generation(b"a/key")))

        # One has the PIN but may not relay; the other may relay, in a token of its own.
        thief = self.cluster.connect("client/rival", self.user.token)
        rival = self.cluster.new_token("rival", "client/rival")
        for _ in range(4):
            self.assert_refused(self.relay("a", rival, **export(key)), REFUSED)
            self.assert_refused(self.relay("a", client=described("a", "b"), **export(key)), REFUSED)
        for _ in range(4):
            self.assert_refused(self.relay("a", thief, **export(key)), "ACTION_PROHIBITED")
        self.assert_ok(self.relay("a", **export(key)))

        # A client that is blocked takes neither its gateway nor another client with it.
        own = made(self.relay("b", **generation(b"b/key")))
        short = {"operation": "DECRYPT", "key": reference(own), "mechanism": GCM, "data": b"x"}
        for _ in range(4):
            reply = self.relay("b", use=short)
        self.assertEqual(reply.rule, "oracle")
        moved = described("a", address="198.51.100.1")
        self.assert_ok(self.relay("a", client=moved, **export(key)))

        expected = {("probing", "client/rival"), ("oracle", "kmip/b"), ("moved", "kmip/a")}
        wait_until(lambda: self.alerts() == expected, "the alerts name the right callers")

    def test_only_a_rule_that_names_relay_allows_it(self):
        self.deploy()
        self.admit("a")
        key = made(self.relay("a", **generation(b"a/key")))

        rule = "  - {id: tool, who: client/tool, token: shared, allow: all}\n"
        self.cluster.apply_policy(self.policy.replace("rules:\n", "rules:\n" + RULES + rule))
        tool = self.cluster.connect("client/tool", self.user.token).login()
        self.assert_refused(self.relay("a", tool, **export(key)), "ACTION_PROHIBITED", "relay")

        for who, decision in ("client/tool", "deny"), ("client/gateway", "allow"):
            command = "policy", "explain", who, "--action", "relay", "--token", "shared"
            self.assertRegex(self.keymoot("officer/chi", *command).stdout, f"Decision: +{decision}")

    def test_a_gateway_cannot_put_a_key_in_the_place_of_another(self):
        self.deploy()
        kept = "classes:\n  kept: {label: a/gone, destruction: {wait: 30d}}\n"
        policy = self.policy.replace("classes:\n", kept)
        self.cluster.apply_policy(policy.replace("rules:\n", "rules:\n" + RULES))
        self.admit("a")

        made(self.relay("a", **generation(b"a/key", ID=b"existing")))
        gone = made(self.relay("a", **generation(b"a/gone", ID=b"awaiting")))
        self.assert_ok(self.relay("a", key_destroy={"key": reference(gone)}))
        own = made(self.relay("a", **generation(b"a/own", ID=b"kmip:a/10")))
        made(self.user.call(**generation(b"a/seal", ID=b"\x5e\xa1")))
        made(self.user.call(**generation(b"b/other", ID=b"\x77")))

        for request, reason in (
            (generation(b"a/key"), "with this label"),
            (generation(b"a/gone"), "with this label"),
            (renaming(own, b"a/key"), "with this label"),
            (generation(b"a/new", ID=b"existing"), "with this CKA_ID"),
            (generation(b"a/new", ID=b"awaiting"), "with this CKA_ID"),
            (generation(b"a/new", ID=b"kmip:a/5ea1"), "with this identifier"),
            (generation(b"a/new", ID=b"kmip:b/7"), "own namespace"),
            (generation(b"a/new", ID=b"kmip:ab/7"), "own namespace"),
            (generation(b"a/new", ID=b"\x10"), "own namespace"),
            (generation(b"a/new", ID=b""), "own namespace"),
            (change(own, ID=b"x"), "CKA_ID"),
            (change(own, START_DATE=b"20900101"), "CKA_START_DATE"),
        ):
            self.assert_refused(self.relay("a", **request), "ACTION_PROHIBITED", reason)
        made(self.relay("a", **generation(b"a/new", ID=b"kmip:a/77")))

    def test_an_application_cannot_take_the_name_of_a_clients_key(self):
        self.deploy()
        kept = "classes:\n  kept: {label: a/*, destruction: {wait: 30d}}\n"
        policy = self.policy.replace("classes:\n", kept)
        self.cluster.apply_policy(policy.replace("rules:\n", "rules:\n" + RULES))
        self.admit("a")

        key = made(self.relay("a", **generation(b"a/key")))
        reply = self.user.call(**renaming(key, b"a/old"))
        self.assert_refused(reply, "ACTION_PROHIBITED", "waiting period")

    def test_a_replacement_needs_a_new_key(self):
        self.deploy()
        self.admit("a")
        again = admission("a")
        again["client"]["serial"] = "5f"

        reply = self.officer.call(kmip_admit=again | {"replaces": True})
        self.assert_refused(reply, "ACTION_PROHIBITED", "for a new key")
        self.assert_ok(self.officer.call(kmip_admit=again))

    def test_a_revocation_is_audited_with_the_address_and_is_permanent(self):
        self.deploy()
        self.admit("a")
        key = made(self.relay("a", **generation(b"a/key")))

        self.identity("suspend", "kmip/a")
        self.assert_refused(self.relay("a", **export(key)), REFUSED, "suspended")
        self.identity("resume", "kmip/a")
        self.assert_ok(self.relay("a", **export(key)))

        self.identity("revoke", "kmip/a", "--yes")
        thief = described("a", address="203.0.113.9")
        self.assert_refused(self.relay("a", client=thief, kmip_connect={}), REFUSED, "revoked")
        self.assert_refused(self.officer.call(kmip_admit=admission("a")), "ACTION_PROHIBITED")

        # A new key under the same name does not readmit the old one.
        self.assert_ok(self.officer.call(kmip_admit=admission("a", "new")))
        self.assert_ok(self.relay("a", client=described("a", "new"), **export(key)))
        self.assert_refused(self.relay("a", client=thief, **export(key)), REFUSED, "revoked")

        self.cluster.restart()
        command = "auditor/auditor", "audit", "search", "--identity", "kmip/a", "--denied", "--json"
        records = map(json.loads, self.succeeds(*command).splitlines())
        self.assertEqual(
            {(r["address"], r["serial"], r["gateway"]) for r in records if r["rule"] == "revoked"},
            {("203.0.113.9", "5e", "client/gateway")},
        )

    def test_restoring_keys_does_not_readmit_a_client(self):
        self.deploy(entry("hsm"))
        self.admit("a")
        key = made(self.relay("a", **generation(b"a/key")))
        backup = take_backup(self.cluster)

        self.assert_ok(self.relay("a", key_destroy={"key": reference(key)}))
        self.identity("revoke", "kmip/a", "--yes")
        command = "key", "restore", "--from", backup.path, "--token", "shared", "--all", "--yes"
        self.cluster.run(*command, config=self.cluster.config("officer/chi"), stdin=backup.shares)

        self.assert_ok(self.user.call(**export(key)))
        self.assert_refused(self.relay("a", **export(key)), REFUSED, "revoked")

    def test_a_proposed_policy_shows_what_clients_and_gateways_would_lose(self):
        self.deploy()
        self.admit("a")
        made(self.relay("a", **generation(b"a/key")))
        self.cluster.restart()

        path = self.cluster.directory / "proposed.yaml"
        path.write_text(self.policy.replace(", kmip/*", ""))
        report = self.keymoot("officer/chi", "policy", "apply", path, "--dry-run").stderr
        self.assertRegex(report, "(?s)client/gateway loses all access.*kmip/a loses all access")

    def test_a_gateway_cannot_give_a_key_a_name_that_kmip_cannot_serve(self):
        self.deploy()
        self.admit("a")
        key = made(self.relay("a", **generation(b"a/key")))

        for name in b"", b"x" * 256, b"nul\0", b"\xff":
            for request in generation(b"a/" + name), renaming(key, b"a/" + name):
                self.assert_refused(self.relay("a", **request), "ACTION_PROHIBITED")
        self.assert_ok(self.relay("a", **renaming(key, b"a/" + b"x" * 255)))

    def test_a_client_keeps_its_namespace_unless_another_is_given(self):
        self.deploy()

        def admit(key, namespace="", **fields):
            request = admission("a", key, key_namespace=namespace, **fields)
            return self.assert_ok(self.officer.call(kmip_admit=request)).kmip_namespace

        self.assertEqual(admit("first").key_namespace, "a")
        self.assertEqual(admit("moved", "b", replaces=True).key_namespace, "b")
        self.assertEqual(admit("renewed").key_namespace, "b")

        self.identity("revoke", "kmip/a", "--yes")
        self.assertEqual(admit("returned").key_namespace, "b")
        reply = self.relay("a", client=described("a", "returned"), kmip_connect={})
        self.assertEqual(reply.kmip_namespace.key_namespace, "b")

        # Beyond 16 keys, the store reuses the places of revoked ones.
        for n in range(14):
            admit(f"filler-{n}", "b", replaces=True)
        admit("moved again", "c", replaces=True)
        self.identity("revoke", "kmip/a", "--yes")
        self.assertEqual(admit("returned again").key_namespace, "c")

    def test_an_approval_is_for_one_key_namespace_token_and_client(self):
        self.deploy(entry("invite"), entry("export", name="fetch"))

        approval = self.pending(self.officer.call(kmip_admit=admission("a")))
        self.approve(approval)
        self.assertRegex(str(self.show(approval)["description"]), "kmip/a.*shared.*namespace")
        for changed in {"key": "other"}, {"key_namespace": "b"}, {"token": "other"}:
            self.pending(self.officer.call(kmip_admit=admission("a", **changed)))
        self.admit("a")

        request = admission("b", key_namespace="a")
        self.approve(self.pending(self.officer.call(kmip_admit=request)))
        self.assert_ok(self.officer.call(kmip_admit=request))

        key = made(self.relay("a", **generation(b"a/key")))
        approval = self.pending(self.relay("a", **export(key)), "KEY_FUNCTION_NOT_PERMITTED")
        self.assertEqual(self.show(approval)["requester"], "kmip/a")
        self.approve(approval)
        self.assertFalse(is_ok(self.relay("b", **export(key))))
        self.assert_ok(self.relay("a", **export(key)))
