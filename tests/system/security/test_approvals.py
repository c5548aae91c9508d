# SPDX-License-Identifier: Apache-2.0
"""Changes that need the approval of several officers, and attempts to get around that."""

import contextlib
import hashlib
import json
import os
import re
from types import SimpleNamespace

import pytest

from fixture import READABLE, SO_PIN, attribute, backup, ck, is_ok
from fixture import keyset, made, mechanism, members, reference, template, wait_until
from fixture.application import run_pkcs11_tool
from fixture.approval import OFFICERS, ApprovalTest, entry, id_in
from fixture.enrollment import succeeded, try_enroll


class Votes(ApprovalTest):
    def test_a_policy_change_needs_two_officers(self):
        self.start(entry("policy, destroy"))
        earlier = self.pending(self.user.destroy(self.user.generate_aes()))
        path = self.cluster.directory / "new.yaml"
        path.write_text(self.policy.replace("client/other,", "client/new,"))
        apply = ["policy", "apply", "--yes", path]

        approval = id_in(self.keymoot("officer/ana", *apply).stderr)
        self.assertIn(approval, self.succeeds("officer/ben", "approval", "list"))
        shown = self.succeeds("officer/ben", "approval", "approve", approval, "--yes")
        self.assertRegex(shown, r"(?m)^-.*client/other.*\n\+.*client/new")
        self.assertIn("needs 1 more vote", shown)

        self.assert_ok(self.vote("officer/ben", approval))
        self.assertIn(f"{approval} is pending (1 of 2", self.keymoot("officer/ana", *apply).stderr)

        self.succeeds("officer/ana", "approval", "approve", approval, "--yes")
        self.assertNotEqual(id_in(self.keymoot("officer/ben", *apply).stderr), approval)
        self.succeeds("officer/ana", *apply)
        shown = self.succeeds("officer/ana", "policy", "show")
        self.assertEqual(shown.partition("# Keep this line")[0], path.read_text())

        self.assertEqual(self.states(), ["void", "used", "void"])
        self.assert_refused(self.vote("officer/ana", earlier), "ACTION_PROHIBITED", "void")

    def test_the_list_says_who_is_invited_and_an_id_may_be_shortened(self):
        self.start(entry("invite"))
        invite = ["identity", "invite", "client/new", "--token", "new", "--create-token"]
        self.enterContext(contextlib.chdir(self.cluster.directory))
        approval = id_in(self.keymoot("officer/ana", *invite).stderr)
        self.assertIn("client/new", self.succeeds("officer/ben", "approval", "list"))

        for text, status in (approval[:5], 2), (f"{int(approval[:8], 16) ^ 1:08x}", 9):
            process = self.keymoot("officer/ben", "approval", "approve", text, "--yes")
            self.assertEqual(process.returncode, status)

        self.succeeds("officer/ben", "approval", "approve", approval[:6], "--yes")
        self.assertEqual(self.show(approval)["votes_missing"], 1)

        self.assert_ok(self.vote("officer/chi", approval))
        self.assertIn("It includes the PIN", self.succeeds("officer/ana", *invite))

    def test_rollback_and_report_only_mode_need_approval(self):
        self.start(entry("policy"))
        path = self.cluster.directory / "new.yaml"
        path.write_text(self.policy + "# changed\n")

        trial = ["policy", "apply", "--yes", "--report-only", path]
        self.assertIn("report-only mode", self.command_needs_approval("officer/ana", *trial))
        self.succeeds("officer/ben", "policy", "rollback", "--yes", "--report-only")
        self.assertEqual(self.keymoot("officer/ana", *trial).returncode, 13)

        self.command_needs_approval("officer/ana", "policy", "rollback", "0", "--yes")

    def test_only_pinned_keys_of_listed_officers_vote(self):
        self.start(entry("destroy", by="[officer/ana, officer/ben]"))
        key = self.user.generate_aes()
        approval = self.pending(self.user.destroy(key))
        self.assert_ok(self.vote("officer/ana", approval))

        for identity in ("officer/chi", "officer/officer"):
            self.assert_refused(self.vote(identity, approval), "ACTION_PROHIBITED", "is not an")
        for identity in ("client/app", "operator/ops", "auditor/auditor"):
            self.assert_refused(self.vote(identity, approval), "FUNCTION_REJECTED", "role")

        ben = self.cluster.connect("officer/ben")
        for suffix in ("crt", "key"):
            (self.cluster.directory / f"pki/ben.{suffix}").unlink()
        for operation in ("approval_approve", "approval_reject"):
            forged = self.vote("officer/ben", approval, operation)
            self.assert_refused(forged, "ACTION_PROHIBITED", "pins")

        self.assertEqual(self.pending(self.user.destroy(key)), approval)
        self.assert_ok(ben.call(approval_approve={"id": int(approval, 16)}))
        self.assert_ok(self.user.destroy(key))

    def test_revoking_an_approver_withdraws_the_vote(self):
        self.start(entry("destroy"))
        key = self.user.generate_aes()
        approval = self.pending(self.user.destroy(key))
        self.approve(approval)

        self.assert_ok(self.cluster.officer().call(identity_revoke={"who": "officer/ben"}))
        self.assertEqual(self.pending(self.user.destroy(key)), approval)

        self.assert_ok(self.vote("officer/chi", approval))
        self.assert_ok(self.user.destroy(key))

    def test_every_matching_entry_must_be_met(self):
        self.start(entry("destroy"), entry("destroy", "class: cardholder", "chi", "officer/chi", 1))
        key = self.user.generate_aes(LABEL=b"card-1")
        approval = self.pending(self.user.destroy(key))

        self.approve(approval)
        self.assert_refused(self.user.destroy(key), "ACTION_PROHIBITED", "rule chi")
        self.assert_ok(self.vote("officer/chi", approval))
        self.assert_ok(self.user.destroy(key))

    def test_rejection_and_expiry_end_an_approval(self):
        self.start(entry("destroy"), entry("destroy", "class: cardholder, within: 1s", "short"))
        key = self.user.generate_aes()
        first = self.pending(self.user.destroy(key))
        self.approve(first)

        self.assert_refused(self.vote("client/other", first, "approval_reject"), "ARGUMENTS_BAD")
        self.succeeds("officer/chi", "approval", "reject", first)
        second = self.pending(self.user.destroy(key))
        self.assertEqual(self.show(second)["votes_missing"], 2)

        self.succeeds("client/app", "approval", "reject", second)
        self.assertEqual(self.states(), ["rejected", "rejected"])

        # On a slow machine, the approval expires before it has all votes.
        card = self.user.generate_aes(LABEL=b"card-1")
        short = self.pending(self.user.destroy(card))
        for officer in OFFICERS:
            self.vote(officer, short)

        wait_until(lambda: self.show(short)["state"] == "expired", "the approval has expired")
        self.assertNotEqual(self.pending(self.user.destroy(card)), short)

    def test_an_identity_has_a_bounded_number_of_approvals(self):
        self.start(entry("destroy"))
        keys = [self.user.generate_aes() for _ in range(33)]
        approvals = [self.pending(self.user.destroy(key)) for key in keys[:32]]

        self.assert_refused(self.user.destroy(keys[32]), "ACTION_PROHIBITED", "waiting for 32")
        other = self.cluster.connect("client/other", self.user.token).login()
        self.pending(other.destroy(keys[32]))
        self.assertEqual(len(other.call(approval_list={}).approvals.approvals), 1)

        self.assert_ok(self.vote("officer/ana", approvals[0], "approval_reject"))
        self.pending(self.user.destroy(keys[32]))
        self.assertEqual(self.states(), ["pending"] * 33)

    def test_another_key_with_the_requesters_name_is_not_the_requester(self):
        self.start(entry("destroy"))
        keys = [self.user.generate_aes() for _ in range(33)]
        approval = self.pending(self.user.destroy(keys[0]))

        for suffix in ("crt", "key"):
            (self.cluster.directory / f"pki/app.{suffix}").unlink()
        self.assert_refused(self.vote("client/app", approval, "approval_reject"), "ARGUMENTS_BAD")

        forged = self.cluster.connect("client/app", self.user.token).login()
        for key in keys[1:]:
            self.pending(forged.destroy(key))
        self.pending(self.user.destroy(keys[1]))

    def test_revoking_a_requester_frees_its_places(self):
        self.start(entry("destroy"))
        self.cluster.apply_policy(self.policy.replace("client/other,", "client/*,"))
        keys = [self.user.generate_aes() for _ in range(32)]

        for i in range(8):
            client = self.cluster.connect(f"client/c{i}", self.user.token).login()
            approvals = [self.pending(client.destroy(key)) for key in keys]
        self.assert_refused(self.user.destroy(keys[0]), "ACTION_PROHIBITED", "waiting for 256")

        self.assert_ok(self.cluster.officer().call(identity_revoke={"who": "client/c7"}))
        self.assertEqual(self.show(approvals[0])["state"], "void")
        self.pending(self.user.destroy(keys[0]))

    def test_an_approver_needs_the_action_inspect(self):
        self.start(entry("destroy"))
        forbid = "rules:\n  - {id: no-ben, who: officer/ben, forbid: [inspect]}"
        self.cluster.apply_policy(self.policy.replace("rules:", forbid))
        approval = self.pending(self.user.destroy(self.user.generate_aes()))

        self.assert_refused(self.vote("officer/ben", approval), "ACTION_PROHIBITED", rule="no-ben")
        self.assert_refused(self.vote("officer/ben", approval, "approval_reject"), "ARGUMENTS_BAD")
        self.assertEqual(self.show(approval)["votes_missing"], 2)

    def test_waiting_counts_toward_no_alert_threshold_or_rate_limit(self):
        sections = (
            "alerts:\n"
            "  - {id: probing, when: denials, rate: 2/h, block: true}\n"
            "  - {id: busy, when: rate, action: [export], rate: 2/h, block: true}\n"
            "rate_limits: [{id: one, who: client/*, action: [export], rate: 1/h}]\n"
        )
        self.start(entry("export"), sections=sections)
        key = self.user.generate_aes(**READABLE)

        for _ in range(5):
            self.pending(self.user.get(key), "KEY_FUNCTION_NOT_PERMITTED")
        self.needs_approval(lambda: self.user.get(key), "KEY_FUNCTION_NOT_PERMITTED")
        self.assert_refused(self.user.get(key), "FUNCTION_FAILED", "rule one")

    def test_requests_votes_and_uses_are_audited(self):
        self.start(entry("destroy"))
        key = self.user.generate_aes()
        approval = self.pending(self.user.destroy(key))
        self.approve(approval)
        self.assert_ok(self.user.destroy(key))

        self.cluster.stop()
        records = self.cluster.servers[0].audit_records()
        steps = [(each["op"], each["outcome"]) for each in records if approval in json.dumps(each)]
        votes = [("approval.approve", "proposed"), ("approval.approve", "answer")] * 2
        before = [("approval.request", "proposed"), ("object.destroy", "answer")]
        after = [("approval.use", "proposed"), ("object.destroy", "proposed"), before[1]]
        self.assertEqual(steps, before + votes + after)


class Use(ApprovalTest):
    def read_request(self, key, export_id):
        body = {"key": reference(key), "with_secrets": True}
        return self.user.request(object_get=body, export_id=export_id)

    def connect_to_all(self):
        user = self.user
        servers = self.cluster.servers
        return [self.cluster.connect(user.identity, user.token, user.ticket, s) for s in servers]

    def test_an_approval_covers_one_exact_change(self):
        self.start(entry("destroy, export"))
        key, sibling = (self.user.generate_aes(**READABLE) for _ in range(2))
        keks = [self.user.generate_aes(WRAP=True) for _ in range(2)]
        other = self.cluster.connect("client/other", self.user.token).login()

        self.approve(self.pending(self.user.wrap(keks[0], key), "KEY_NOT_WRAPPABLE"))
        self.pending(self.user.wrap(keks[1], key), "KEY_NOT_WRAPPABLE")
        self.pending(self.user.wrap(keks[0], sibling), "KEY_NOT_WRAPPABLE")
        self.pending(other.wrap(keks[0], key), "KEY_NOT_WRAPPABLE")
        self.pending(self.user.get(key), "KEY_FUNCTION_NOT_PERMITTED")
        self.assert_ok(self.user.wrap(keks[0], key))
        self.pending(self.user.wrap(keks[0], key), "KEY_NOT_WRAPPABLE")

        self.approve(self.pending(self.user.destroy(key)))
        self.assert_ok(self.user.set(key, ID=b"now in production"))
        self.pending(self.user.destroy(key))

    def test_approvers_see_the_original_among_the_copies_of_a_key(self):
        self.start(entry("revoke"))
        key = self.user.generate_aes(LABEL=b"original")
        copies = [made(self.user.copy(key, LABEL=b"harmless")) for _ in range(20)]

        officer = self.cluster.officer(self.user.token)
        approval = self.pending(officer.set_state("KEY_COMPROMISED", *copies))
        shown = self.succeeds("officer/ben", "approval", "show", approval)
        self.assertIn("'original'", shown)
        self.assertIn("and 4 more copies", shown)

    def test_a_client_cannot_void_a_revocation_or_a_deletion(self):
        self.start(entry("destroy"))
        user = self.user
        officer = self.cluster.officer(user.token)
        key, second, other = (user.generate_aes() for _ in range(3))

        self.approve(self.pending(officer.set_state("KEY_COMPROMISED", key)))
        self.assert_ok(user.set(key, LABEL=b"renamed"))
        copy = made(user.copy(key, LABEL=b"copy"))
        self.pending(officer.set_state("KEY_COMPROMISED", other))
        self.pending(officer.set_state("KEY_DEACTIVATED", key))
        self.assert_ok(officer.set_state("KEY_COMPROMISED", copy))

        delete = {"token": user.token.id, "instance": 1}
        self.approve(self.pending(officer.call(token_delete=delete)))
        for each in (key, second, other):
            self.assert_ok(user.set(each, LABEL=b"touched"))
        self.assert_ok(officer.call(token_delete=delete))

    def test_a_resumption_does_not_lift_a_later_suspension(self):
        self.start(entry("resume"))
        key = self.user.generate_aes()
        officer = self.cluster.officer(self.user.token)
        body = {"ids": [key.id], "state": "KEY_SUSPENDED", "may_process": True}

        self.assert_ok(officer.set_state("KEY_SUSPENDED", key))
        self.approve(self.pending(officer.call(key_state=body)))
        unnumbered = officer.call(key_state=body, change=None, export_id=7)
        self.assert_refused(unnumbered, "ARGUMENTS_BAD", "client session")
        self.assertEqual(self.states(), ["approved"])

        # Another officer lifts the restriction, and an operator imposes it again.
        ana = self.cluster.connect("officer/ana", self.user.token)
        self.needs_approval(lambda: ana.call(key_state=body))
        self.assert_ok(self.cluster.operator(self.user.token).set_state("KEY_SUSPENDED", key))
        self.pending(officer.call(key_state=body))

    def test_one_of_concurrent_requests_gets_the_approval(self):
        self.start(entry("export"), size=3)
        key = self.user.generate_aes(**READABLE)
        clients = self.connect_to_all() + self.connect_to_all()

        def send_everywhere():
            requests = [self.read_request(key, i + 1) for i in range(len(clients))]
            for client, request in zip(clients, requests):
                client.send(request)

            replies = [client.receive() for client in clients]
            return [
                client.submit(request) if reply.verdict else reply
                for client, request, reply in zip(clients, requests, replies)
            ]

        (approval,) = {id_in(reply.reason) for reply in send_everywhere()}
        self.approve(approval)

        self.assertEqual(sum(map(is_ok, send_everywhere())), 1)
        self.assertEqual(self.states(), ["used", "pending"])

    def test_a_retry_passes_after_the_leader_is_killed(self):
        self.start(entry("export, destroy"), size=3)
        key = self.user.generate_aes(**READABLE)
        self.approve(self.pending(self.user.get(key), "KEY_FUNCTION_NOT_PERMITTED"))
        self.approve(self.pending(self.user.destroy(key)))

        leader = self.cluster.leader()
        clients = self.connect_to_all()
        first = clients.pop(self.cluster.servers.index(leader))
        self.assert_ok(first.submit(self.read_request(key, 7)))
        leader.kill()

        self.assert_ok(clients[0].submit(self.read_request(key, 7)))
        self.pending(clients[1].submit(self.read_request(key, 8)), "KEY_FUNCTION_NOT_PERMITTED")

        destroy = clients[0].request(object_destroy={"id": key.id})
        for client in clients:
            self.assert_ok(client.submit(destroy))
        self.assertEqual(self.states(), ["used", "used", "pending"])

    def test_approvals_survive_a_restart_but_not_a_restore(self):
        self.start(entry("destroy"))
        key = self.user.generate_aes()
        self.approve(self.pending(self.user.destroy(key)))
        saved = backup.take_backup(self.cluster)

        self.cluster.restart()
        self.assert_ok(self.user.clone().destroy(key))

        backup.restore(self.cluster, saved)
        self.assertEqual(self.states(), [])
        self.pending(self.user.without_login().login().destroy(key))

    @pytest.mark.program("pkcs11-tool")
    def test_an_application_reads_and_deletes_a_key_after_approval(self):
        self.start(entry("export, destroy"), size=3)
        value = os.urandom(32)
        self.user.import_secret(value, LABEL=b"k", **READABLE)
        config = self.cluster.config("client/app")

        def tool(action):
            return run_pkcs11_tool(config, action, "--type", "secrkey", "--label", "k")

        self.approve(id_in(tool("--read-object").stderr.decode()))
        self.assertEqual(tool("--read-object").stdout, value)
        self.assertEqual(tool("--read-object").stdout, b"")

        self.approve(id_in(tool("--delete-object").stderr.decode()))
        self.assertEqual(tool("--delete-object").returncode, 0)
        self.assertFalse(self.user.find().objects.objects)


class Coverage(ApprovalTest):
    def test_every_way_to_destroy_a_key_needs_approval(self):
        self.start(entry("destroy", "class: cardholder"))
        user = self.user
        officer = self.cluster.officer(user.token)
        keys = [user.generate_aes(LABEL=b"card-%d" % i) for i in range(5)]
        data = made(user.create(CLASS=ck.CKO_DATA, TOKEN=True, LABEL=b"card-data", VALUE=b"1"))

        self.assert_ok(user.destroy(user.generate_aes()))
        self.assert_ok(user.set(keys[0], LABEL=b"renamed"))
        self.assert_ok(officer.set_state("KEY_SUSPENDED", keys[0]))
        self.assert_ok(officer.set_state("KEY_ACTIVE", keys[0]))

        self.needs_approval(lambda: user.destroy(keys[0]))
        self.needs_approval(lambda: user.set(keys[1], DECRYPT=False))
        self.needs_approval(lambda: user.set(data, VALUE=b"2"))
        self.needs_approval(lambda: officer.set_state("KEY_DEACTIVATED", keys[2]))

        # Revoking a public key revokes its private key too.
        public, _ = user.generate_ec(LABEL=b"card-pair")
        parts = {name: attribute(public, name) for name in ("EC_PARAMS", "EC_POINT")}
        alias = made(user.create(CLASS=ck.CKO_PUBLIC_KEY, KEY_TYPE=ck.CKK_EC, TOKEN=True, **parts))
        self.needs_approval(lambda: officer.set_state("KEY_COMPROMISED", alias))

        def reinitialize():
            return user.init_token("shared", user.token.slot)

        self.pending(officer.call(token_delete={"token": user.token.id, "instance": 1}))
        self.approve(self.pending(reinitialize()))
        user.generate_aes()  # which the approvers did not see
        self.needs_approval(reinitialize)
        self.assert_ok(reinitialize())  # no key of the class is left

    def test_every_way_to_export_a_key_needs_approval(self):
        self.start(entry("export", "class: cardholder"))
        user = self.user
        secret = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_GENERIC_SECRET, **READABLE}
        value = os.urandom(32)
        key = user.import_secret(value, LABEL=b"card-1", DERIVE=True, **READABLE)
        plain = user.generate_aes(DERIVE=True, **READABLE)
        kek = user.generate_aes(LABEL=b"card-kek", WRAP=True, UNWRAP=True)
        data = user.create(CLASS=ck.CKO_DATA, TOKEN=True, PRIVATE=True, LABEL=b"card-", VALUE=value)

        self.assert_ok(user.get(plain))
        self.assert_ok(user.get(user.generate_aes(TOKEN=False, LABEL=b"card-own", **READABLE)))
        self.assertNotIn(value, user.find().SerializeToString())

        wrapped = self.needs_approval(lambda: user.wrap(kek, key), "KEY_NOT_WRAPPABLE").use.data
        unwrapped = made(user.unwrap(kek, wrapped, EXTRACTABLE=True))
        self.pending(user.wrap(kek, unwrapped), "KEY_NOT_WRAPPABLE")

        sources = [
            key,
            made(data),
            made(user.copy(key, LABEL=b"copy")),
            made(user.copy(key, LABEL=b"copy", TOKEN=False)),
        ]
        for source in sources:
            reply = self.needs_approval(lambda: user.get(source), "KEY_FUNCTION_NOT_PERMITTED")
            self.assertIn(value, reply.SerializeToString())

        for base, mech in [
            (key, mechanism("XOR_BASE_AND_DATA", shared_data=bytes(32))),
            (plain, mechanism("CONCATENATE_BASE_AND_KEY", other=reference(key))),
        ]:
            self.needs_approval(
                lambda: user.derive(base, mech, **secret), "KEY_FUNCTION_NOT_PERMITTED"
            )

    def test_a_canceled_destruction_needs_a_new_approval(self):
        self.start(entry("destroy, resume", "class: cardholder"))
        self.cluster.apply_policy(self.policy.replace("card-*", "card-*, destruction: {wait: 7d}"))
        key = self.user.generate_aes(LABEL=b"card-1")
        self.assert_ok(self.user.rotate(key, "STAGED"))
        destroy = ["key", "destroy", "--token", "shared", "--label", "card-1", "--yes"]

        self.assertRegex(
            self.command_needs_approval("officer/chi", *destroy),
            r"(?s)^destroy all versions of secret key 'card-1' in token 'shared'\n"
            r".*version 1, the current one.*version 2.*erased after 7d",
        )
        self.succeeds("officer/chi", *destroy)

        description = self.command_needs_approval("officer/chi", *destroy, "--cancel")
        self.assertIn("cancel the destruction of all versions", description)
        id_in(self.keymoot("officer/chi", *destroy).stderr)

        self.needs_approval(lambda: self.user.destroy_key(key, 2))
        self.assert_ok(self.user.destroy_key(key, 2, cancels=True))
        self.pending(self.user.destroy_key(key, 2))
        self.assert_ok(self.user.encrypt(key))

    def test_hashing_a_long_key_is_an_export(self):
        self.start(entry("export"))
        value = os.urandom(65)
        secret = {"KEY_TYPE": ck.CKK_GENERIC_SECRET, **READABLE}
        short = self.user.import_secret(value[:64], DERIVE=True, **secret)
        long = self.user.import_secret(value, DERIVE=True, **secret)

        def derive(base, **changes):
            sha256 = mechanism("SHA256_KEY_DERIVATION")
            return self.user.derive(base, sha256, CLASS=ck.CKO_SECRET_KEY, **secret | changes)

        self.assert_ok(derive(short, EXTRACTABLE=False))
        self.pending(derive(long, EXTRACTABLE=False), "KEY_FUNCTION_NOT_PERMITTED")
        derived = made(self.needs_approval(lambda: derive(long), "KEY_FUNCTION_NOT_PERMITTED"))
        self.assertIn(hashlib.sha256(value).digest(), self.user.get(derived).SerializeToString())

        forbid = "rules:\n  - {id: no-export, who: anyone, forbid: [export]}"
        self.cluster.apply_policy(self.policy.replace("rules:", forbid))
        self.assert_refused(derive(long), "KEY_FUNCTION_NOT_PERMITTED", rule="no-export")

    def test_unauthenticated_unwrapping_is_an_export(self):
        self.start(entry("export"))
        value = os.urandom(32)
        transport = self.user.import_secret(value, UNWRAP=True, EXTRACTABLE=False)
        sender = self.user.import_secret(value, WRAP=True, TOKEN=False)
        key = self.user.generate_aes(TOKEN=False, **READABLE)
        wrapped = self.assert_ok(self.user.wrap(sender, key)).use.data

        def unwrap_one_byte():
            cbc = mechanism("AES_CBC", iv=bytes(16))
            one_byte = {"KEY_TYPE": ck.CKK_GENERIC_SECRET, "VALUE_LEN": 1}
            return self.user.unwrap(transport, wrapped[:16], cbc, **one_byte)

        self.assert_ok(self.user.unwrap(transport, wrapped))
        as_unwrapping_key = self.user.unwrap(transport, wrapped, UNWRAP=True)
        self.pending(as_unwrapping_key, "KEY_FUNCTION_NOT_PERMITTED")
        self.needs_approval(unwrap_one_byte, "KEY_FUNCTION_NOT_PERMITTED")

        forbid = "rules:\n  - {id: no-export, who: anyone, forbid: [export]}"
        self.cluster.apply_policy(self.policy.replace("rules:", forbid))
        self.assert_refused(unwrap_one_byte(), "KEY_FUNCTION_NOT_PERMITTED", rule="no-export")
        self.assert_ok(self.user.unwrap(transport, wrapped))

    def test_wrapping_with_a_chosen_iv_is_an_export(self):
        self.start(entry("export"))
        chosen_iv = mechanism("AES_GCM", iv=bytes(12), tag_bits=128)
        transport = self.user.import_secret(os.urandom(32), WRAP=True, UNWRAP=True)
        own = self.user.generate_aes(TOKEN=False, **READABLE)
        usages = dict.fromkeys(["ENCRYPT", "DECRYPT", "WRAP", "UNWRAP"], True)
        protecting = [
            self.user.generate_aes(ENCRYPT=True, DECRYPT=False, UNWRAP=True),
            self.user.generate_aes(UNWRAP_TEMPLATE=template(EXTRACTABLE=False), **usages),
        ]

        # Java and OpenSSL's provider create such keys by default.
        default_aes = self.user.generate_aes(**usages)
        public, default_rsa = self.user.generate_rsa(SIGN=True, DECRYPT=True, UNWRAP=True)
        ciphertext = self.user.use("ENCRYPT", public, mechanism("RSA_PKCS"), b"text").use.data

        approval = self.pending(self.user.wrap(transport, own, chosen_iv), "KEY_NOT_WRAPPABLE")
        self.assertIn("can reveal other keys", "".join(self.show(approval)["description"]))
        self.needs_approval(
            lambda: self.user.use("ENCRYPT", protecting[0], chosen_iv, b"text"),
            "KEY_FUNCTION_NOT_PERMITTED",
        )

        forbid = "rules:\n  - {id: no-export, who: anyone, forbid: [export]}"
        self.cluster.apply_policy(self.policy.replace("rules:", forbid))
        reply = self.user.wrap(transport, own, chosen_iv)
        self.assert_refused(reply, "KEY_NOT_WRAPPABLE", rule="no-export")
        for key in protecting:
            reply = self.user.encrypt(key)
            self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", "wrap with AES-KWP")

        # Signatures of long inputs can compute an RSA unwrapping.
        _, signing = self.user.generate_rsa(SIGN=True, DECRYPT=False, UNWRAP=True)
        reply = self.user.sign(signing, mechanism("RSA_PKCS"), bytes(245))
        self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", rule="no-export")
        self.assert_ok(self.user.sign(signing, mechanism("RSA_PKCS"), bytes(51)))

        self.assert_ok(self.user.wrap(transport, own, mechanism("AES_KEY_WRAP_KWP")))
        self.assert_ok(self.user.encrypt(default_aes))
        self.assert_ok(self.user.use("DECRYPT", default_rsa, mechanism("RSA_PKCS"), ciphertext))

    def test_a_pinned_key_can_be_revoked_before_its_first_use(self):
        self.start(entry("export"))
        who, fingerprint = re.findall(r"(officer/\S+): sha256:(\w+)", self.policy)[-1]
        config = self.cluster.config("officer/officer")

        revoke = ["identity", "revoke", who, "--fingerprint", fingerprint, "--yes"]
        self.cluster.run(*revoke, config=config)
        reply = self.cluster.connect(who).call(token_list={})
        self.assert_refused(reply, "FUNCTION_REJECTED", "revoked")

    def test_the_so_replaces_a_user_pin_only_with_approval(self):
        self.start(entry("reset-pin"))  # after the first user PIN was set
        so = self.user.as_so()
        pin = b"chosen by the SO"

        self.approve(self.pending(so.call(pin_init={"pin": pin})))
        self.pending(so.call(pin_init={"pin": b"another one"}))
        self.assert_ok(so.call(pin_init={"pin": pin}))
        for path in (self.cluster.servers[0].directory / "data").rglob("*"):
            self.assertFalse(path.is_file() and pin in path.read_bytes(), path)

        self.assert_ok(so.init_token("shared", so.token.slot))
        self.assert_ok(self.user.without_login().as_so().call(pin_init={"pin": pin}))

    def test_revealing_derived_keys_needs_approval(self):
        self.start(entry("export", "class: cardholder"))
        user = self.user
        base = user.generate_aes(LABEL=b"card-1", DERIVE=True)
        hkdf = mechanism("HKDF_DERIVE", hash=ck.CKM_SHA256, expands=True)
        data = mechanism("HKDF_DATA", hash=ck.CKM_SHA256, expands=True)
        kept = {"KEY_TYPE": ck.CKK_GENERIC_SECRET, "VALUE_LEN": 32, "EXTRACTABLE": False}

        self.assert_ok(user.derive(base, hkdf, **kept))
        for mech, values in [
            (hkdf, kept | READABLE),
            (hkdf, kept | {"VALUE_LEN": 1}),
            (data, {"CLASS": ck.CKO_DATA, "VALUE_LEN": 32}),
        ]:
            self.needs_approval(
                lambda: user.derive(base, mech, **values), "KEY_FUNCTION_NOT_PERMITTED"
            )

        public, private = user.generate_ec(LABEL=b"card-2", DERIVE=True)
        ecdh = mechanism("ECDH1_DERIVE", kdf=ck.CKD_NULL, public_data=attribute(public, "EC_POINT"))
        self.assert_ok(user.get(made(user.derive(private, ecdh, **READABLE))))

    def test_any_loosening_of_a_state_needs_approval(self):
        self.start(entry("resume"))
        key = self.user.generate_aes(LABEL=b"k")
        officer = self.cluster.officer(self.user.token)
        selector = ["--token", "shared", "--label", "k"]

        def allow_processing(client, state):
            return client.call(key_state={"ids": [key.id], "state": state, "may_process": True})

        self.assert_ok(allow_processing(officer, "KEY_SUSPENDED"))
        for _ in range(2):
            self.succeeds("operator/ops", "key", "suspend", *selector)
            self.command_needs_approval("officer/ana", "key", "resume", *selector)
            self.assert_ok(self.user.encrypt(key))

        self.assert_ok(officer.set_state("KEY_SUSPENDED", key))
        operator = self.cluster.operator(self.user.token)
        self.assert_refused(allow_processing(operator, "KEY_SUSPENDED"), "FUNCTION_REJECTED")
        self.needs_approval(lambda: allow_processing(officer, "KEY_SUSPENDED"))

        self.assert_ok(officer.set_state("KEY_SUSPENDED", key))
        self.pending(allow_processing(officer, "KEY_SUSPENDED"))
        self.assert_refused(allow_processing(officer, "KEY_COMPROMISED"), "ACTION_PROHIBITED")

    def test_a_destroyed_key_is_not_resumed_without_approval(self):
        self.start(entry("resume", "class: cardholder"))
        key = self.user.generate_aes(LABEL=b"card-1")
        officer = self.cluster.officer(self.user.token)

        (info,) = self.assert_ok(officer.set_state("KEY_SUSPENDED", key)).key_list.keys
        self.assert_ok(officer.destroy_key(key))
        self.needs_approval(lambda: officer.call(key_state={"fingerprint": info.fingerprint}))

    def test_a_backup_of_several_pieces_needs_one_approval(self):
        self.start(entry("backup"))
        for _ in range(20):
            self.assert_ok(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, VALUE=bytes(65536)))

        self.cluster.config("custodian/carol")
        custodians = ["--quorum", "1", "--custodians", self.cluster.directory / "pki/carol.crt"]
        command = ["backup", "create", "--out", self.cluster.directory / "first.kmb"]
        approval = id_in(self.cluster.keymoot(*command, *custodians).stderr)
        self.assertIn("custodian/carol", self.show(approval)["description"][2])
        self.approve(approval)

        piece = self.cluster.operator().call(backup={"index": 1})
        self.assert_refused(piece, "ARGUMENTS_BAD", "start the backup again")
        id_in(self.cluster.keymoot(*command, "--quorum", "1", "--shares", "1").stderr)

        unwritable = ["backup", "create", "--out", self.cluster.directory / "missing/first.kmb"]
        self.assertEqual(self.cluster.keymoot(*unwritable, *custodians).returncode, 1)
        self.cluster.run(*command, *custodians)
        self.assertNotEqual(id_in(self.cluster.keymoot(*command, *custodians).stderr), approval)

    def test_each_membership_command_needs_one_approval(self):
        self.start(entry("membership"), size=3)
        server = self.cluster.servers[2]
        members.wait_until_bound(self.cluster)

        def change(*arguments):
            description = self.command_needs_approval("operator/ops", "cluster", *arguments)
            self.cluster.run("cluster", *arguments)  # safe to repeat
            return description

        self.assertEqual(change("demote", "--id", "3"), "make server c (3) a standby")
        change("promote", "--id", "3")
        change("demote", "--id", "3")  # the promotion has ended the first approval

        change("set", "--auto-promote", "3")
        wait_until(lambda: self.cluster.member_status(server)["role"] == "voter", "a promotion")
        change("set", "--auto-promote", "0")
        change("demote", "--id", "3")  # so has the automatic one
        change("move", "--id", "3", "--address", "%s:%d" % server.address)

        server.stop()
        members.reissue(self.cluster, server)
        members.start_successor(self.cluster, server, 4)
        self.assertIn("remove server c (3)", change("remove", "--id", "3", "--yes"))
        add = ["add", *members.add_options(server)]
        self.assertIn("--certificate", self.cluster.keymoot("cluster", *add).stderr)
        certificate = self.cluster.directory / "pki/c.crt"
        self.assertIn("add a new voter, id 4", change(*add, "--certificate", certificate))

        server.stop()
        change("remove", "--id", "4", "--yes")
        self.assertEqual(self.states(), ["used"] * 10)

    def test_only_the_approved_key_can_join(self):
        self.start(entry("policy, membership"), size=3)
        cluster = self.cluster
        members.wait_until_bound(cluster)
        cluster.config("server/e")
        key = members.tls_key(cluster, "e")
        address = ".".join(["h" * 60] * 4) + ":1"
        new = {"id": 5, "name": "e", "zone": "e", "role": "standby"}
        new.update(address=address, peer_address="127.0.0.1:2")

        def add(**fields):
            return cluster.operator().call(cluster_add={"server": {**new, **fields}})

        def verdict(server, certificate):
            return members.Peer(cluster, server, certificate, 5, os.urandom(32)).verdict

        def assert_refused_everywhere():
            for server in cluster.servers:
                wait_until(lambda: verdict(server, "e") != "NOT_MEMBER", "it knows the member")
                self.assertEqual(verdict(server, "e"), "OTHER_FIRST_KEY")
                impostor = cluster.connect("server/e", server=server)
                self.assertFalse(is_ok(impostor.call(token_list={})))

        self.assert_refused(add(first_key=key, id=0), "ARGUMENTS_BAD", "needs an id")
        self.assert_refused(add(first_key=key, address="h"), "ARGUMENTS_BAD", "invalid server")
        assignment = cluster.operator().call(cluster_assign={"id": 1, "role": "spare"})
        self.assert_refused(assignment, "ARGUMENTS_BAD", "voter or standby")
        self.assert_refused(add(), "ARGUMENTS_BAD", "--certificate")
        self.assert_refused(add(first_key=key[1:]), "ARGUMENTS_BAD", "32 bytes")
        approval = self.pending(add(first_key=key))
        self.assertIn(f"key: {key.hex()}", self.show(approval)["description"])
        self.assertIn(f"address for clients: {address}", self.show(approval)["description"])
        self.approve(approval)

        members.reissue(cluster, SimpleNamespace(name="e"), keep_as="approved")
        self.assertNotEqual(self.pending(add(first_key=members.tls_key(cluster, "e"))), approval)
        add(first_key=key)  # the server is not running, so it does not catch up
        assert_refused_everywhere()

        move = {"id": 5, "address": "127.0.0.1:3", "peer_address": "127.0.0.1:4"}
        request = self.pending(cluster.operator().call(cluster_move=move))
        self.assertIn("move server e (5)", self.show(request)["description"])
        self.needs_approval(lambda: cluster.operator().call(cluster_move=move))
        cluster.restart()
        assert_refused_everywhere()
        self.assertEqual(verdict(cluster.leader(), "approved"), "ACCEPTED")

    def test_retiring_hsm_key_sets_needs_approval(self):
        self.start(entry("destroy"), hsm=True)
        keyset.rotate(self.cluster)
        backup.take_backup(self.cluster)

        self.command_needs_approval("operator/ops", "hsm", "retire", "--yes")

    def test_a_stolen_officer_can_neither_revoke_others_nor_prevent_its_revocation(self):
        self.start(entry("policy, revoke-officer"))
        revoke = ["identity", "revoke", "--yes"]
        thief = "officer/chi"

        attack = id_in(self.keymoot(thief, *revoke, "officer/ben").stderr)
        self.assert_ok(self.vote(thief, attack))
        self.assertIn("1 of 2 votes", self.keymoot(thief, *revoke, "officer/ben").stderr)

        early = id_in(self.keymoot("officer/ana", *revoke, "officer/ben", "--allow-lockout").stderr)
        self.assertIn("lockout: allowed", self.show(early)["description"])
        self.assert_ok(self.vote("officer/ana", early))

        defense = id_in(self.keymoot("officer/ana", *revoke, thief).stderr)
        for operation in ("approval_approve", "approval_reject"):
            reply = self.vote(thief, defense, operation)
            self.assert_refused(reply, "ACTION_PROHIBITED", "own revocation")
        self.approve(defense)
        self.succeeds("officer/ana", *revoke, thief)
        self.succeeds("officer/ana", *revoke, "client/app")

        self.assertIn("--allow-lockout", self.keymoot("officer/ana", *revoke, "officer/ben").stderr)
        last = [*revoke, "officer/ben", "--allow-lockout"]
        self.assertIn("too few other approvers", self.keymoot("officer/ana", *last).stderr)
        self.assertIn("pin another now", self.succeeds("officer/ana", "cluster", "status"))

        # An approval that was opened while there were three approvers still needs two.
        self.assertEqual(self.show(early)["state"], "pending")

        # Both can still vote on a key that is not pinned, such as a former one.
        former = [*revoke, "officer/ben", "--fingerprint", "12" * 32]
        self.approve(id_in(self.keymoot("officer/ana", *former).stderr))

    def test_only_an_approved_invitation_enrolls(self):
        self.start(entry("invite"))
        out = self.cluster.directory / "invited"
        invite = ["identity", "invite", "client/new", "--out", out]

        self.approve(id_in(self.keymoot("officer/ana", *invite).stderr))
        self.assertFalse(out.exists())
        self.assertIn("is pending", self.keymoot("officer/ana", *invite, "--replace").stderr)

        self.succeeds("officer/ana", *invite)
        succeeded(try_enroll(out, self.cluster.directory / "enrolled"))
        self.succeeds("officer/ana", "identity", "revoke", "client/new", "--yes")
        self.assertIn("is pending", self.keymoot("officer/ana", *invite, "--force").stderr)

    def test_a_failed_login_does_not_void_the_approval_of_a_deletion(self):
        self.start(entry("delete-token"))
        delete = ["token", "destroy", "shared", "--yes"]

        self.approve(id_in(self.keymoot("officer/ana", *delete).stderr))
        self.assert_refused(self.user.try_pin(b"wrong"), "PIN_INCORRECT")
        self.succeeds("officer/ana", *delete)

    def test_emptying_a_token_needs_the_approval_for_deleting_it(self):
        self.start(entry("delete-token"))
        options = ["--token", "shared", "--yes"]
        self.user.generate_aes(LABEL=b"tls")
        self.assert_ok(self.user.put_secret("password", b"value"))

        self.command_needs_approval("officer/ana", "key", "destroy", "--label", "tls", *options)
        self.command_needs_approval("officer/ana", "secret", "destroy", "password", *options)
        self.assert_ok(self.user.destroy(self.user.generate_aes()))

    def test_commands_for_identities_and_tokens_can_need_approval(self):
        self.start(entry("invite, revoke-identity, unlock, reset-pin, delete-token"))
        invite = ["identity", "invite", "client/new", "--out", self.cluster.directory / "invited"]
        revoke = ["identity", "revoke", "client/new", "--yes"]

        self.assertIn("client/new", self.command_needs_approval("officer/ana", *invite))
        self.assertIn("client/new", self.command_needs_approval("officer/ana", *revoke))

        pin = ["--generate", "--pin-file", self.cluster.directory / "new.pin", "--yes"]
        self.command_needs_approval("officer/ana", "token", "unlock", "shared", "--all")
        self.command_needs_approval("officer/ana", "token", "reset-pin", "shared", *pin)
        self.command_needs_approval("officer/ana", "token", "destroy", "shared", "--yes")

    def test_a_description_has_no_secret_and_no_control_characters(self):
        self.start(entry("destroy"))
        self.user.generate_aes(LABEL=b"x' in token 'test'\n\x1b[2J")
        approval = self.pending(self.user.init_token("shared", self.user.token.slot))

        shown = self.succeeds("officer/ana", "approval", "show", approval)
        self.assertIn("secret key 'x? in token ?test???[2J'", shown)
        for path in (self.cluster.servers[0].directory / "data").rglob("*"):
            self.assertFalse(path.is_file() and SO_PIN in path.read_bytes(), path)


class Versions(ApprovalTest):
    def test_the_list_names_the_original_key_and_says_who_acts_next(self):
        self.start(entry("revoke"))
        for label in b"payments", b"harmless":
            self.user.import_secret(bytes(range(32)), LABEL=label)

        revoke = ["key", "revoke", "harmless", "--token", "shared", "--yes"]
        approval = id_in(self.keymoot("officer/chi", *revoke).stderr)
        summary = "permanently revoke secret key 'payments' in token 'shared'"
        self.assertEqual(self.show(approval)["change"], summary)

        for command in ["list"], ["show", approval]:
            self.assertNotIn("repeats", self.succeeds("officer/chi", "approval", *command))
        self.approve(approval)
        for command in ["list"], ["show", approval]:
            self.assertIn("requester repeats", self.succeeds("officer/chi", "approval", *command))

    def test_retiring_and_replacing_a_version_count_as_revoking_and_destroying(self):
        for action in ("revoke", "destroy"):
            self.start(entry(action, "class: cardholder"))
            key = self.user.generate_aes(LABEL=b"card-1")
            self.assert_ok(self.user.rotate(key))
            self.assert_ok(self.user.promote(key, 2))
            officer = self.cluster.connect("officer/chi", self.user.token)
            self.assert_ok(officer.rotate(self.user.generate_aes(), compromised_version=1))

            options = ["--token", "shared", "--label", "card-1", "--yes"]
            options += ["--deactivated", "--process"]
            text = self.command_needs_approval(
                "officer/chi", "key", "revoke", *options, "--version", "1"
            )
            self.assertIn("permanently retire version 1 of secret key 'card-1'", text)

            self.approve(self.pending(officer.rotate(key, compromised_version=2)))
            self.pending(officer.rotate(key, compromised_version=1))
            self.assert_ok(officer.rotate(key, compromised_version=2))
