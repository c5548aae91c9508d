# SPDX-License-Identifier: Apache-2.0
"""Rules, approvals, limits, alerts and the audit log agree on what a request does."""

import itertools
import json
import os
import re

from fixture import GCM, READABLE, attribute, ck, is_ok, made, mechanism, outcome, reference
from fixture import template, wait_until, wire
from fixture.approval import ApprovalTest, entry
from fixture.audit import Auditor
from fixture.backup import backup_object
from fixture.client import SO_PIN, require_ok
from fixture.environment import SOURCE
from fixture.rotation import GCM_ONLY

APPROVABLE = (
    "destroy export resume revoke delete-token unlock reset-pin policy invite revoke-identity "
    "revoke-officer membership backup rotate set-token cluster master-key hsm"
).split()

# The operations that never count as one of those actions, or only as a routine step. Every other
# operation of the protocol needs a row in Requests.
NEVER_NEED_VOTES = """
    token_list client_register pin_set login object_create object_copy object_find key_generate
    key_pair_generate key_encapsulate key_decapsulate use batch progress random key_list key_show
    token_create policy_get alert_list alert_clear identity_list
    identity_enroll identity_renew approval_list approval_approve approval_reject hsm_list
    hsm_adopt hsm_remove audit_heads audit_read audit_copy server_list cluster_status metrics
    cluster_join cluster_transfer master_key_status backup_done hsm_survey hsm_check hsm_relay
    identity_exchange secret_delete secret_annotate kmip_connect trash_list review_get review_finish
""".split()


class Requests:
    """Each row has a request's approvable actions, its sender's role, operation and body."""

    def __init__(self, user, policy):
        self.user = user
        self.officer = user.cluster.officer(user.token)
        self.policy = policy

    def key(self, **attributes):
        return self.user.generate_aes(**attributes)

    def rotated(self):
        key = self.key()
        require_ok(self.user.rotate(key, "STAGED"))
        require_ok(self.user.promote(key, 2))
        return key

    def suspended(self, key):
        require_ok(self.officer.set_state("KEY_SUSPENDED", key))
        return key

    def token(self, label):
        owner = self.user.cluster.new_token(label)
        owner.generate_aes()
        return owner.token

    def destructions(self):
        yield "destroy", "client", "object_destroy", {"id": self.key().id}
        yield "destroy", "client", "key_destroy", {"key": reference(self.key())}
        yield "destroy delete-token", "officer", "key_destroy", {"key": reference(self.key())}

        change = {"key": reference(self.key()), "template": template(DECRYPT=False)}
        yield "destroy", "client", "object_set", change

        deletion = {"token": self.token("deleted").id, "instance": 1}
        yield "destroy delete-token", "officer", "token_delete", deletion

        erasure = {"slot": self.token("erased").slot, "label": "erased", "so_pin": SO_PIN}
        yield "destroy delete-token", "client", "token_init", erasure
        yield "destroy hsm", "operator", "hsm_retire", {"step": "COMMIT", "current": 2}

    def states(self):
        for make in (self.key, self.rotated):
            yield "resume", "officer", "key_state", {"ids": [self.suspended(make()).id]}
            for state in ("KEY_DEACTIVATED", "KEY_COMPROMISED"):
                yield "destroy revoke", "officer", "key_state", {"ids": [make().id], "state": state}

        absent = {"fingerprint": os.urandom(16), "state": "KEY_COMPROMISED"}
        yield "destroy revoke", "officer", "key_state", absent

        replacement = {"key": reference(self.key()), "compromised_version": 1}
        yield "destroy revoke rotate", "officer", "key_rotate", replacement

        for role in ("client", "officer"):
            version = {"id": self.rotated().id, "version": 1}
            yield "destroy revoke", role, "key_retire", {"key": version}

        waiting = self.key(LABEL=b"card-1")
        require_ok(self.user.destroy(waiting))
        yield "resume", "officer", "key_destroy", {"key": reference(waiting), "cancels": True}

        erased = self.key()
        saved = backup_object(self.user.cluster, erased).SerializeToString()
        require_ok(self.user.destroy(erased))
        yield "resume", "officer", "key_restore", {"objects": [saved]}

        back, gone = self.key(), self.key()
        for key in back, gone:
            require_ok(self.user.destroy(key))
        yield "resume", "officer", "key_restore", {"trash_ids": [back.id]}
        erasure = {"token": self.user.token.label, "ids": [gone.id]}
        yield "destroy delete-token", "officer", "trash_erase", erasure

    def rotations(self):
        require_ok(self.user.put_secret("password", generate={"len": 32}))

        yield "rotate", "officer", "key_rotate", {"key": reference(self.key())}
        yield "rotate", "officer", "key_promote", {"key": {"id": self.rotated().id, "version": 1}}
        yield "rotate", "officer", "secret_put", {"name": "password", "rotates": True}
        yield "rotate", "officer", "secret_put", {"name": "password", "generate": {"len": 16}}

        for step in "OFFER", "GENERATE", "PREPARE", "SWITCH", "RETIRE":
            yield "master-key", "operator", "master_key_change", {"step": step, "check": bytes(16)}

    def settings(self):
        for change in (
            {"election_ms": 100},
            {"lease_ms": 100},
            {"lease_ms": 3600_000},
            {"sets_leader_zone": True, "leader_zone": "a"},
        ):
            yield "cluster", "operator", "cluster_set", change

        yield "cluster", "operator", "cluster_upgrade", {"level": 2}
        yield "hsm", "operator", "hsm_reset", {}
        yield "set-token", "officer", "token_set", {}

    def identities(self):
        for action, who in ("revoke-identity", "client/b"), ("revoke-officer", "officer/c"):
            require_ok(self.officer.call(identity_revoke={"who": who, "kind": "SUSPEND"}))
            for variant in {}, {"key": bytes(32)}, {"kind": "RESUME"}:
                yield action, "officer", "identity_revoke", variant | {"who": who}

    def exports(self):
        key = reference(self.key(DERIVE=True, **READABLE))
        kek = reference(self.user.import_secret(os.urandom(32), WRAP=True, UNWRAP=True))
        secret = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_GENERIC_SECRET, "VALUE_LEN": 32}
        hkdf = mechanism("HKDF_DERIVE", hash=ck.CKM_SHA256, expands=True)

        yield "export", "client", "object_get", {"key": key, "with_secrets": True}

        wrapping = {"wrapping_key": kek, "key": key, "mechanism": mechanism("AES_KEY_WRAP")}
        yield "export", "client", "key_wrap", wrapping

        yield "export", "client", "key_unwrap", {
            "unwrapping_key": kek,
            "mechanism": mechanism("AES_CBC", iv=bytes(16)),
            "wrapped": bytes(32),
            "template": template(**secret),
        }

        for mech, result in [
            (mechanism("XOR_BASE_AND_DATA", shared_data=bytes(32)), secret),
            (hkdf, secret | READABLE),
            (hkdf, secret | {"VALUE_LEN": 1, "EXTRACTABLE": False}),
        ]:
            derivation = {"base_key": key, "mechanism": mech, "templates": [template(**result)]}
            yield "export", "client", "key_derive", derivation

    def administration(self):
        server = {"name": "e", "zone": "e", "first_key": bytes(32)}
        addresses = {"address": "127.0.0.1:1", "peer_address": "127.0.0.1:2"}
        invitation = {"server": server | addresses, "valid_s": 60}
        admission = {"client": {"name": "db", "key": bytes(32)}, "not_after_s": 1 << 32}
        admission |= {"token": "shared", "key_namespace": "db"}

        yield "membership", "operator", "cluster_add", {"server": server | addresses | {"id": 9}}
        yield "membership", "operator", "cluster_invite", invitation
        yield "membership", "operator", "cluster_remove", {"id": 9}
        yield "membership", "operator", "cluster_move", {"id": 9, **addresses}
        yield "membership", "operator", "cluster_assign", {"id": 9, "role": "voter"}
        yield "membership", "operator", "cluster_auto_promote", {}
        yield "backup", "operator", "backup", {}
        yield "invite", "officer", "identity_invite", {"who": "client/a", "valid_s": 60, "days": 1}
        person = {"who": "officer/new", "valid_s": 60, "days": 1}
        yield "invite policy", "officer", "identity_invite", person
        yield "invite", "officer", "kmip_admit", admission
        yield "unlock", "officer", "token_unlock", {}
        yield "policy", "officer", "policy_apply", {"text": self.policy.encode()}

        # These two end logins, so they come last.
        yield "reset-pin", "so", "pin_init", {"pin": b"chosen by the SO"}
        yield "reset-pin", "officer", "pin_reset", {"pin": b"chosen anew", "instance": 1}

    def rows(self):
        keys = [*self.destructions(), *self.states(), *self.rotations(), *self.exports()]
        return [*keys, *self.settings(), *self.identities(), *self.administration()]


class AllOperations(ApprovalTest):
    SENDERS = "[client/app, operator/ops, officer/chi]"

    def setUp(self):
        self.start(entry("backup"))
        self.policy = self.policy.partition("approvals:")[0]
        self.policy = self.policy.replace("card-*", "card-*, destruction: {wait: 7d}")
        self.cluster.apply_policy(self.policy)

        self.rows = Requests(self.user, self.policy).rows()
        self.request_ids = itertools.count(1)
        self.senders = {
            "client": self.user,
            "so": self.user.as_so(),
            "officer": self.cluster.connect("officer/chi", self.user.token),
            "operator": self.cluster.connect("operator/ops", self.user.token),
        }

    def send(self, role, operation, body):
        self.request_id = next(self.request_ids)
        if operation == "policy_apply":
            version = self.cluster.auditor().call(policy_get={}).policy.version
            body = body | {"expect_version": version}
        return self.senders[role].call(id=self.request_id, **{operation: body})

    def rows_of(self, action):
        return [request for actions, *request in self.rows if action in actions.split()]

    def test_approvals_and_the_audit_log_name_the_same_actions(self):
        operations = {field.name for field in wire.Request.DESCRIPTOR.oneofs_by_name["op"].fields}
        self.assertEqual({row[2] for row in self.rows}, operations - set(NEVER_NEED_VOTES))

        entries = [entry(action, name=action) for action in APPROVABLE]
        self.cluster.apply_policy(self.policy + "approvals:\n" + "\n".join(entries) + "\n")
        expected = {}

        for actions, *request in self.rows:
            reply = self.send(*request)
            shown = self.show(self.pending(reply, outcome(reply)))
            self.assertEqual({each["rule"] for each in shown["quorums"]}, set(actions.split()))
            expected[f"{self.request_id:016x}"] = set(actions.split())

        self.cluster.stop()
        audited = {
            record["request"]: set(record.get("actions", "").split()) & set(APPROVABLE)
            for record in self.cluster.servers[0].audit_records()
            if record.get("request") in expected
        }
        self.assertEqual(audited, expected)

    def test_explain_names_every_action_that_a_request_is_audited_as(self):
        text = self.policy + "approvals:\n" + entry(", ".join(APPROVABLE), name="all") + "\n"
        self.cluster.apply_policy(text)
        for _, *request in self.rows:
            self.send(*request)

        self.cluster.stop()
        table = (SOURCE / "common/policy/operations.def").read_text()
        own = set(re.findall(r'"(.*)", .*, (.*),\s+\S*\)', table.lower().replace("_", "-")))
        cases = {
            (record["identity"].split("/", 3)[3], action, other)
            for record in self.cluster.servers[0].audit_records()
            for action, other in itertools.permutations(record.get("actions", "").split(), 2)
            if (record["op"], action) in own
        }
        self.assertIn(("client/app", "set-pin", "reset-pin"), cases)

        for who, action, forbidden in sorted(cases):
            self.assertIn("never", self.deciding_rules(who, action, forbidden), (action, forbidden))

    def deciding_rules(self, who, action, forbidden):
        path = self.cluster.directory / "explained.yaml"
        rule = f"rules:\n  - {{id: never, who: {who}, forbid: [{forbidden}]}}"
        path.write_text(self.policy.replace("rules:", rule))

        query = ["--file", path, "--json", who, "--action", action]
        if action not in ("hsm", "invite"):
            query += ["--token", "shared", "--owner"]
        shown = json.loads(self.cluster.run("policy", "explain", *query))
        return [each["rule"] for each in [shown, *shown["further_actions"]]]

    def test_what_needs_approval_as_an_action_is_refused_where_that_is_forbidden(self):
        for action in APPROVABLE:
            rule = f"rules:\n  - {{id: never, who: {self.SENDERS}, forbid: [{action}]}}"
            self.cluster.apply_policy(self.policy.replace("rules:", rule))

            for request in self.rows_of(action):
                reply = self.send(*request)
                self.assertFalse(is_ok(reply), request)
                self.assertIn(f"the action {action}", reply.reason, request)
                self.assertEqual(reply.rule, "never", request)

    def test_limits_and_alerts_count_a_request_as_each_of_its_actions(self):
        # No limit applies to an officer's change of the policy.
        rows = [(actions.replace("policy", ""), *request) for actions, *request in self.rows]
        expected = set()

        for number, (actions, role, operation, body) in enumerate(rows):
            for action in actions.split():
                name = f"row-{number}-{action}"
                selector = f"action: [{action}, {self.spare_action(role)}], rate: 1/d"
                self.cluster.apply_policy(
                    self.policy + f"rate_limits: [{{id: limit-{name}, {selector}}}]\n"
                    f"alerts: [{{id: {name}, when: rate, {selector}}}]\n"
                )

                self.use_up_limit(role)
                reply = self.send(role, operation, body)
                self.assert_refused(reply, "FUNCTION_FAILED", f"rule limit-{name}")
                expected.add(name)

        def raised():
            reply = self.assert_ok(self.senders["officer"].call(alert_list={}))
            return {alert.rule for alert in reply.alert_list.alerts}

        wait_until(lambda: raised() == expected, "each request has raised its alerts")

    def spare_action(self, role):
        return "create" if role in ("client", "so") else "suspend"

    def use_up_limit(self, role):
        if self.spare_action(role) == "create":
            self.user.generate_aes()
        else:
            self.assert_ok(self.senders[role].set_state("KEY_SUSPENDED", fingerprint=bytes(16)))


class Explanations(ApprovalTest):
    def test_explain_agrees_with_the_servers_on_what_an_action_amounts_to(self):
        self.start(entry("backup"))
        key = self.user.generate_aes(LABEL=b"card-1")
        officer = self.cluster.officer(self.user.token)
        deletion = {"token": self.user.token.id, "instance": 1}

        for forbidden, action, send in [
            ("destroy", "revoke", lambda: officer.set_state("KEY_COMPROMISED", key)),
            ("delete-token", "destroy", lambda: officer.destroy_key(key)),
            ("destroy", "delete-token", lambda: officer.call(token_delete=deletion)),
            ("delete-token", "delete-token", lambda: officer.call(token_delete=deletion)),
        ]:
            rule = f"{{id: never, who: anyone, forbid: [{forbidden}], class: cardholder}}"
            self.cluster.apply_policy(self.policy.replace("rules:", f"rules:\n  - {rule}"))
            self.assert_refused(send(), "ACTION_PROHIBITED", "rule never")

            query = [officer.identity, "--action", action, "--token", "shared"]
            if action != "delete-token":
                query += ["--class", "cardholder"]
            self.assertRegex(
                self.cluster.run("policy", "explain", *query),
                rf"Counts as: .*{forbidden}.*\nDecision: +deny\nRule: +never",
            )

        self.assert_ok(officer.set_state("KEY_SUSPENDED", key))

    def test_explain_knows_what_a_waiting_period_rules_out(self):
        self.start(entry("backup"))
        self.cluster.apply_policy(self.policy.replace("card-*", "card-*, destruction: {wait: 7d}"))
        key = self.user.generate_aes(LABEL=b"card-1")
        self.assert_ok(self.user.rotate(key, "STAGED"))
        self.assert_ok(self.user.promote(key, 2))
        erasure = {"slot": self.user.token.slot, "label": "shared", "so_pin": SO_PIN}

        for query, reply, expected in [
            ("revoke --class cardholder", self.user.retire(key, 1), r"deny \(destruction"),
            ("modify --class cardholder", self.user.set(key, DECRYPT=False), r"deny \(destruction"),
            ("delete-token", self.user.call(token_init=erasure), "Rule: +destruction"),
        ]:
            self.assert_refused(reply, "ACTION_PROHIBITED", "rule destruction")
            command = f"policy explain client/app --token shared --owner --action {query}"
            self.assertRegex(self.cluster.run(*command.split()), expected)


class Objects(ApprovalTest):
    def setUp(self):
        self.start(entry("revoke", "class: cardholder"))
        self.officer = self.cluster.officer(self.user.token)

    def fingerprint_of(self, key):
        shown = self.assert_ok(self.user.call(key_show={"key": reference(key)}))
        return shown.key_show.versions[-1].fingerprint

    def test_a_fingerprint_does_not_hide_the_versions_of_another_key(self):
        decoy = self.user.generate_aes()
        victim = self.user.generate_aes(LABEL=b"card-1")
        body = {"fingerprint": self.fingerprint_of(decoy), "state": "KEY_COMPROMISED"}

        self.assert_ok(self.user.rotate(victim, "STAGED"))
        self.pending(self.officer.call(key_state=body | {"ids": [victim.id]}))

    def test_the_audit_record_names_no_fingerprint_of_another_key(self):
        decoy = self.fingerprint_of(self.user.generate_aes())
        key = self.user.generate_aes()
        self.assert_ok(self.user.rotate(key, "STAGED"))
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", key, fingerprint=decoy))
        fingerprint = self.fingerprint_of(key)

        Auditor(self.cluster).wait_for_record(self.cluster.servers[0], "key.suspend")
        search = ["audit", "search", "--operation", "key.suspend", "--json"]
        shown = self.succeeds("auditor/auditor", *search)
        self.assertNotIn(decoy.hex(), shown)
        self.assertIn(fingerprint.hex(), shown)

    def test_destroying_the_version_that_an_officer_saw_does_not_prevent_a_suspension(self):
        key = self.user.generate_aes()
        self.assert_ok(self.user.rotate(key, "STAGED"))
        newest = self.fingerprint_of(key)
        self.assert_ok(self.user.destroy_key(key, 2))

        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", key, fingerprint=newest))
        self.assert_refused(self.user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_public_key_in_a_protected_class_does_not_prevent_a_revocation(self):
        rule = "rules:\n  - {id: keep, who: anyone, forbid: [destroy], class: cardholder}"
        self.cluster.apply_policy(self.policy.replace("rules:", rule))
        public, private = self.user.generate_ec()
        parts = {name: attribute(public, name) for name in ("EC_PARAMS", "EC_POINT")}
        parts |= {"CLASS": ck.CKO_PUBLIC_KEY, "KEY_TYPE": ck.CKK_EC}
        self.assert_ok(self.user.create(TOKEN=True, LABEL=b"card-1", **parts))

        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", private))
        self.assert_refused(self.user.sign(private), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_used_approval_does_not_revoke_later_versions(self):
        key = self.user.generate_aes(LABEL=b"card-1")
        self.assert_ok(self.user.rotate(key, "STAGED"))
        secret = made(self.user.put_secret("card-pin", b"old"))

        for revoked, replace in [
            (secret, lambda: self.user.put_secret("card-pin", b"new")),
            (key, lambda: self.officer.rotate(key)),
        ]:
            self.needs_approval(lambda: self.officer.set_state("KEY_COMPROMISED", revoked))
            self.assert_ok(self.officer.set_state("KEY_COMPROMISED", revoked))

            self.assert_ok(replace())
            self.pending(self.officer.set_state("KEY_COMPROMISED", revoked))

    def test_votes_do_not_extend_to_a_replacement_by_an_officer(self):
        key = self.user.generate_aes(LABEL=b"card-1")
        self.assert_ok(self.user.rotate(key, "STAGED"))
        self.approve(self.pending(self.officer.set_state("KEY_COMPROMISED", key)))

        self.needs_approval(lambda: self.officer.rotate(key, compromised_version=2))
        self.pending(self.officer.set_state("KEY_COMPROMISED", key))

    def test_approvers_see_the_key_of_which_a_version_is_a_copy(self):
        original = self.user.generate_aes(LABEL=b"card-1")
        decoys = [made(self.user.copy(original, LABEL=b"card-test")) for _ in range(200)]
        self.assert_ok(self.user.rotate(decoys[0], "STAGED"))
        self.assert_ok(self.user.promote(decoys[0], 2))

        for reply in [
            self.officer.set_state("KEY_COMPROMISED", decoys[0]),
            self.officer.set_state("KEY_COMPROMISED", decoys[1]),
            self.officer.retire(decoys[0], 1),
            self.officer.rotate(decoys[0], compromised_version=1),
        ]:
            self.assertIn("'card-1'", "\n".join(self.show(self.pending(reply))["description"]))

    def test_a_version_that_is_named_by_number_has_the_restrictions_of_its_key(self):
        key = self.user.generate_aes(**GCM_ONLY)
        self.assert_ok(self.user.rotate(key, "TRANSPARENT"))
        use = {"operation": "ENCRYPT", "key": {"id": key.id, "version": 2}, "mechanism": GCM}

        self.assert_ok(self.user.call(use=use))
        self.assert_ok(self.user.set(key, ENCRYPT=False))
        self.assert_refused(self.user.call(use=use), "KEY_FUNCTION_NOT_PERMITTED")

    def test_the_audit_record_names_the_key_behind_a_fingerprint(self):
        fingerprint = self.fingerprint_of(self.user.generate_aes(LABEL=b"tls"))
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", fingerprint=fingerprint))

        Auditor(self.cluster).wait_for_record(self.cluster.servers[0], "key.revoke")
        shown = self.succeeds("auditor/auditor", "audit", "search", "--key", "tls")
        self.assertRegex(shown, r'key.revoke ok .*key=tls .*actions="destroy revoke"')


class Counting(ApprovalTest):
    def test_a_decryption_counts_even_if_its_failure_is_withheld(self):
        sections = (
            "rate_limits: [{id: few, action: [decrypt], rate: 2/h}]\n"
            "alerts: [{id: oracle, when: failed-decryptions, rate: 1/h}]\n"
        )
        self.start(entry("backup"), sections=sections, size=3)
        self.cluster.run("cluster", "set", "--lease", "1h")
        key = self.user.generate_aes(**GCM_ONLY)
        use = {"operation": "DECRYPT", "key": reference(key), "mechanism": GCM, "data": bytes(32)}

        leader = self.cluster.leader()
        follower = next(server for server in self.cluster.servers if server is not leader)
        user = self.cluster.connect(token=self.user.token, server=follower).login()
        self.assert_ok(user.find())

        # The server cannot ask whether the key was just rotated, so it defers the failures.
        with self.cluster.commits_stalled(follower):
            for _ in range(2):
                reply = user.call_once(use=use, timeout_ms=1000)
                self.assertNotEqual(reply.verdict, wire.Reply.ANSWER)

        self.assert_refused(user.call(use=use), "FUNCTION_FAILED", "rule few")
        officer = self.cluster.officer()
        wait_until(lambda: officer.call(alert_list={}).alert_list.alerts, "the alert is raised")


class LostServer(ApprovalTest):
    def test_the_other_servers_disable_versions_and_copies_while_its_lease_lasts(self):
        self.start(entry("backup"), size=3)
        self.cluster.run("cluster", "set", "--lease", "1h")
        leader = self.cluster.leader()
        lost = next(server for server in self.cluster.servers if server is not leader)
        user = self.cluster.connect(token=self.user.token, server=leader).login()
        key = user.generate_aes(**GCM_ONLY)
        self.assert_ok(user.rotate(key, "TRANSPARENT"))

        original = user.generate_aes()
        copy = made(user.copy(original))
        data = self.assert_ok(user.encrypt(copy, GCM)).use.data
        officer = self.cluster.connect("officer/ana", user.token, server=leader)
        other = self.cluster.connect("officer/ben", user.token, server=leader)
        self.assert_ok(officer.set_state("KEY_SUSPENDED", original, may_process=True))
        self.assert_ok(user.use("DECRYPT", copy, GCM, data))

        wait_until(lambda: "lease 3600000 ms" in lost.log(), "the server knows the long lease")
        lost.kill()
        officer.send(officer.request(key_state={"ids": [key.id], "state": "KEY_SUSPENDED"}))
        wait_until(lambda: "suspended" in user.encrypt(key, GCM).reason, "the leader refuses")

        other.send(other.request(key_state={"ids": [original.id], "state": "KEY_COMPROMISED"}))
        wait_until(lambda: "revoked" in user.use("DECRYPT", copy, GCM, data).reason, "so is a copy")

    def test_a_repeated_resumption_waits_for_its_lease(self):
        self.start(entry("backup"), size=3)
        self.cluster.run("cluster", "set", "--lease", "1h")
        leader = self.cluster.leader()
        lost = next(server for server in self.cluster.servers if server is not leader)
        user = self.cluster.connect(token=self.user.token, server=leader).login()
        key = user.generate_aes()
        officer = self.cluster.connect("officer/ana", user.token, server=leader)
        other = self.cluster.connect("officer/ben", user.token, server=leader)
        self.assert_ok(officer.set_state("KEY_SUSPENDED", key))

        wait_until(lambda: "lease 3600000 ms" in lost.log(), "the server knows the long lease")
        resumption = {"ids": [key.id], "state": "KEY_ACTIVE"}
        with lost.paused():
            officer.send(officer.request(key_state=resumption))
            wait_until(lambda: is_ok(user.encrypt(key)), "the leader has resumed the key")

            reply = other.call_once(key_state=resumption, timeout_ms=1000)
            self.assertNotEqual(reply.verdict, wire.Reply.ANSWER)

        self.assert_ok(other.call(key_state=resumption))
