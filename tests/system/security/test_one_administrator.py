# SPDX-License-Identifier: Apache-2.0
"""Under conf/policy/production.yaml, one officer or operator can only do what can be undone."""

import re
import ssl

from fixture import READABLE, USER_PIN, attribute, is_ok, made, reference, wait_until
from fixture.approval import OFFICERS, entry, id_in
from fixture.backup import backup_object
from fixture.client import SO_PIN
from fixture.environment import SOURCE
from fixture.issuer import Issuer, workload
from fixture.production_case import ProductionCase
from fixture.remedy import advised

from .test_effects import Requests

ANA, BEN, CHI = OFFICERS
ALONE = {"officer": CHI, "operator": "operator/rogue"}
WWW = {"LABEL": b"www"}

# The generator of P-256, as a SubjectPublicKeyInfo.
PUBLIC = bytes.fromhex(
    "3059301306072a8648ce3d020106082a8648ce3d03010703420004"
    "6b17d1f2e12c4247f8bce6e563a440f277037d812deb33a0f4a13945d898c296"
    "4fe342e2fe1a7f9b8ee7eb4a7c0f9e162bce33576b315ececbb6406837bf51f5"
)
INVITE = {"public_key": PUBLIC, "valid_s": 60, "days": 1}

# The administrators' rows of operations.def that change nothing but the caller's own session.
READS = """
    TOKEN_SEE OBJECT_SEE CLIENT_REGISTER TOKEN_LIST PROGRESS KEY_LIST KEY_SHOW KEY_INSPECT
    POLICY_GET ALERT_LIST IDENTITY_LIST APPROVAL_SEE APPROVAL_LIST AUDIT_HEADS AUDIT_READ
    MASTER_KEY_STATUS SERVER_LIST CLUSTER_STATUS METRICS HSM_SURVEY TRASH_LIST
""".split()

# These give a person a certificate for the caller's own name, which an invitation has granted.
OWN_CERTIFICATE = ["IDENTITY_ENROLL", "IDENTITY_RENEW"]


def administrative_changes():
    """Returns the other rows' names in the audit log, and the requests that dispatch to them."""
    table = (SOURCE / "common/policy/operations.def").read_text()
    rows = re.findall(r'(?m)^KM_OPERATION_TYPE\((\w+),\s+"(.*?)",([^,]*)', table)
    names = {
        row: name
        for row, name, roles in rows
        if re.search("OFFICER|OPERATOR|ADMINS", roles) and row not in READS + OWN_CERTIFICATE
    }

    table = (SOURCE / "server/service/call/dispatch.def").read_text()
    requests = re.findall(r'(?m)^KM_OP\((\w+),\s+".*?",\s+(\w+)', table)
    return set(names.values()), {request.lower() for request, row in requests if row in names}


class Administrators(ProductionCase):
    def change(self, officer, kind, who):
        return self.cluster.connect(officer).call(identity_revoke={"who": who, "kind": kind})

    def is_served(self, who):
        return is_ok(self.cluster.connect(who).call(token_list={}))

    def assert_suspended(self, reply):
        self.assert_refused(reply, "FUNCTION_REJECTED", "rule suspended")


class EveryChange(Administrators):
    """The methods named undo_* are the list in docs/reference/approvals.md."""

    def test_each_change_needs_votes_or_is_undone(self):
        self.start(entry("backup"))
        waiting = self.policy.replace("card-*", "card-*, destruction: {wait: 7d}")
        self.cluster.apply_policy(waiting.partition("approvals:")[0])
        rows = Requests(self.user, self.policy).rows()

        deletion = {"key": reference(made(self.user.put_secret("deleted", b"value")))}
        self.assert_ok(self.user.call(secret_delete=deletion))

        self.job = self.apply_sample("web", "deploy")
        _, self.key = self.job.generate_ec(WWW, **WWW)
        self.ben = self.cluster.connect(BEN, self.token)
        self.sent = []

        for _, role, operation, body in rows:
            if role in ("officer", "operator"):
                approval = self.pending(self.alone(role, self.user.token, **{operation: body}))

                # An identity may wait for only 32 approvals.
                self.assert_ok(self.ben.call(approval_reject={"id": int(approval, 16)}))

        refusal = self.alone("officer", self.user.token, secret_delete=deletion)
        self.assertTrue(refusal.is_wrong_role, refusal.reason)
        undeletion = deletion | {"cancels": True}
        self.pending(self.alone("officer", self.user.token, secret_delete=undeletion))

        for name in dir(self):
            if name.startswith("undo_"):
                getattr(self, name)()

        self.cluster.stop()
        records = self.cluster.servers[0].audit_records()
        senders = tuple(ALONE.values())
        tried = {each["op"] for each in records if each.get("identity", "").endswith(senders)}
        operations, requests = administrative_changes()
        self.assertEqual(operations - tried, set())
        self.assertEqual(requests - set(self.sent), set())

    def alone(self, role, token=None, **request):
        self.sent += request
        return self.cluster.connect(ALONE[role], token or self.token).call(**request)

    def undo_a_new_key_or_secret(self):
        chi = self.cluster.connect(CHI, self.token)
        self.sent += ["key_generate", "key_pair_generate"]
        secret = self.alone("officer", secret_put={"name": "new", "generate": {"len": 32}})
        pair = {"LABEL": b"pair"}

        for key in made(secret), chi.generate_aes(LABEL=b"aes"), chi.generate_ec(pair, **pair)[1]:
            self.needs_approval(lambda: self.ben.destroy_key(key))
        self.assertEqual(self.job.find().objects.objects, self.job.find(**WWW).objects.objects)

    def undo_a_new_token(self):
        body = {"label": "new", "owner": "client/new", "so_pin": SO_PIN, "user_pin": USER_PIN}
        self.assert_ok(self.alone("officer", token_create=body))

        (token,) = [each for each in self.ben.list_tokens().tokens if each.label == "new"]
        self.needs_approval(lambda: self.ben.call(token_delete={"token": token.id, "instance": 1}))

    def undo_the_suspension_of_a_key(self):
        for role in "officer", "operator":
            suspension = {"ids": [self.key.id], "state": "KEY_SUSPENDED"}
            self.assert_ok(self.alone(role, key_state=suspension))
            self.assertFalse(is_ok(self.job.sign(self.key)))

            self.needs_approval(lambda: self.ben.set_state("KEY_ACTIVE", self.key))
            self.assert_ok(self.job.sign(self.key))

    def undo_a_veto_against_resuming_a_key(self):
        def resume():
            return self.ben.set_state("KEY_ACTIVE", self.key)

        suspension = {"ids": [self.key.id], "state": "KEY_SUSPENDED"}
        self.assert_ok(self.alone("officer", key_state=suspension))
        self.assert_ok(self.vote(CHI, self.pending(resume()), "approval_reject"))

        self.assert_ok(self.change(BEN, "SUSPEND", CHI))
        self.assert_suspended(self.vote(CHI, self.pending(resume()), "approval_reject"))
        self.needs_approval(resume)
        self.needs_approval(lambda: self.change(BEN, "RESUME", CHI))

    def undo_the_end_of_a_revoked_keys_processing(self):
        key = self.job.generate_aes(LABEL=b"old")

        def retire():
            return self.ben.set_state("KEY_DEACTIVATED", key, may_process=True)

        self.needs_approval(retire)
        body = {"ids": [key.id], "state": "KEY_DEACTIVATED"}
        self.assert_ok(self.alone("officer", key_state=body))
        self.needs_approval(retire)

    def undo_the_suspension_of_an_identity(self):
        for who in "client/shop", "operator/ops", "auditor/eve", BEN:
            self.assert_ok(self.change(CHI, "SUSPEND", who))
            self.assertFalse(self.is_served(who))

            self.needs_approval(lambda: self.change(BEN, "RESUME", who))
            self.assertTrue(self.is_served(who))

    def undo_the_revocation_of_jwts(self):
        """test_workloads.py shows that the next JWT is accepted."""
        path = self.cluster.directory / "issuers.yaml"
        path.write_text(self.policy.decode() + Issuer().section(workload("shop")))
        self.command_needs_approval(CHI, "policy", "apply", "--yes", path)

        self.assert_ok(self.change(CHI, "JWTS", "client/shop"))
        self.assertTrue(self.is_served("client/shop"))
        self.assert_refused(self.change(CHI, "JWTS", BEN), "ARGUMENTS_BAD")

    def undo_a_vote_or_a_rejection(self):
        def unlock():
            return self.ben.call(token_unlock={})

        approval = self.pending(unlock())
        self.assert_ok(self.alone("officer", approval_approve={"id": int(approval, 16)}))
        self.assert_ok(self.vote(ANA, approval, "approval_reject"))

        approval = self.pending(unlock())
        self.assert_ok(self.alone("officer", approval_reject={"id": int(approval, 16)}))
        self.needs_approval(unlock)

    def undo_the_clearing_of_an_alert(self):
        self.client("web-1").login().get(self.key)
        alerts = wait_until(lambda: self.ben.call(alert_list={}).alert_list.alerts, "an alert")
        self.assert_ok(self.alone("officer", alert_clear={"id": alerts[0].id}))

        self.assert_ok(self.change(BEN, "SUSPEND", alerts[0].who))
        self.assertFalse(self.is_served(alerts[0].who))

    def undo_the_end_of_report_only_mode(self):
        version = self.ben.call(policy_get={}).policy.version
        end = {"is_report_only": True, "expect_version": version}

        for _ in range(2):
            self.needs_approval(lambda: self.ben.call(policy_apply=end | {"text": self.policy}))
            self.assert_ok(self.alone("officer", policy_apply=end))

    def undo_longer_timers(self):
        operator = self.cluster.operator()
        settings = operator.call(cluster_status={}).cluster_status.settings
        before = {"election_ms": settings.election_ms, "lease_ms": settings.lease_ms}

        for _ in range(2):
            longest = {"election_ms": 10_000, "lease_ms": 40_000}
            self.assert_ok(self.alone("operator", cluster_set=longest))
            self.needs_approval(lambda: operator.call(cluster_set=before))

    def undo_a_transfer_of_the_leadership(self):
        self.assert_ok(self.alone("operator", cluster_transfer={"id": 1}))
        self.assert_ok(self.cluster.operator().call(cluster_transfer={"id": 1}))

    def undo_the_withdrawal_of_a_servers_invitation(self):
        operator = self.cluster.operator()
        server = {"name": "e", "zone": "e", "address": "127.0.0.1:1", "peer_address": "127.0.0.1:2"}
        invitation = {
            "server": server | {"first_key": bytes(32)},
            "valid_s": 60,
            "public_key": PUBLIC,
            "master_key_check": operator.call(master_key_status={}).master_key_status.check,
        }

        for _ in range(2):
            self.needs_approval(lambda: operator.call(cluster_invite=invitation))
            self.assert_ok(self.alone("operator", cluster_invite={"server": {"name": "e"}}))

    def undo_a_false_report_of_a_backup(self):
        self.assert_ok(self.alone("operator", backup_done={"index": self.job.find().index}))

        options = ["--out", self.cluster.directory / "real.kmb", "--quorum=1", "--shares=1"]
        self.command_needs_approval("operator/ops", "backup", "create", *options)


class ThreatModel(Administrators):
    """The rows of SECURITY.md for an officer's and an operator's certificate."""

    def cannot_use_or_read(self, thief, key):
        self.assertTrue(thief.try_pin(USER_PIN).is_wrong_role)
        for reply in thief.sign(key), thief.get(key), thief.wrap(key, key), thief.copy(key):
            self.assertTrue(reply.is_wrong_role, reply.reason)

    def fill_the_table_of_approvals(self, request):
        for number in range(32):
            self.pending(request(number))
        self.assert_refused(request(32), "ACTION_PROHIBITED", "already waiting")

    def test_an_officer_cannot_prevent_the_votes_that_undo_everything(self):
        job = self.deploy("web", "deploy")
        _, key = job.generate_ec(WWW, **WWW)
        thief = self.cluster.connect(CHI, self.token)
        victims = [ANA, BEN, "client/deploy", "operator/ops", "custodian/alice"]

        def suspend_everyone():
            for who in victims:
                self.assert_ok(thief.call(identity_revoke={"who": who, "kind": "SUSPEND"}))

        self.fill_the_table_of_approvals(lambda n: self.change(CHI, "REVOKE", f"client/c{n}"))
        self.assert_ok(thief.set_state("KEY_SUSPENDED", key))
        suspend_everyone()
        self.cannot_use_or_read(thief, key)

        for command in ["resume", BEN], ["revoke", CHI, "--yes"]:
            message = self.keymoot(ANA, "identity", *command).stderr
            self.assertNotIn("identity suspend", message)
            approval = id_in(message)
            for officer in ANA, BEN:
                self.succeeds(officer, "approval", "approve", approval, "--yes")
                suspend_everyone()
                rejection = self.vote(CHI, approval, "approval_reject")
                self.assert_refused(rejection, "ACTION_PROHIBITED", "rule approvers")
            self.succeeds(ANA, "identity", *command)

        self.assertFalse(self.is_served(CHI))
        for who in victims:
            self.needs_approval(lambda: self.change(ANA, "RESUME", who))
        self.needs_approval(lambda: self.ana.set_state("KEY_ACTIVE", key))
        self.assert_ok(job.clone().sign(key))
        self.assertNotIn("suspended", self.succeeds("operator/ops", "identity", "list"))

    def test_suspensions_do_not_lower_the_quorum_and_leave_nothing_but_the_vote(self):
        self.deploy("web", "deploy")
        for who in ANA, BEN, "officer/zed", "custodian/alice":
            self.succeeds(CHI, "identity", "suspend", who, "--reason", "stolen")
        self.assertRegex(self.succeeds(ANA, "identity", "list", BEN), "suspended .*chi +stolen")

        changes = (CHI, "REVOKE", "operator/ops"), (CHI, "REVOKE", BEN), (ANA, "RESUME", ANA)
        for officer, kind, who in changes:
            approval = self.pending(self.change(officer, kind, who))
            for _ in range(2):
                self.assert_ok(self.vote(officer, approval))
            self.pending(self.change(officer, kind, who))

        self.assert_suspended(self.vote(BEN, approval, "approval_reject"))
        self.assert_suspended(self.vote("officer/zed", approval))
        self.assert_suspended(self.change(ANA, "SUSPEND", CHI))
        self.assert_suspended(self.ana.set_state("KEY_SUSPENDED", fingerprint=bytes(16)))
        self.assert_refused(self.change(CHI, "SUSPEND", CHI), "ACTION_PROHIBITED", "your own")

        self.cluster.config("custodian/alice")
        alice = ssl.PEM_cert_to_DER_cert((self.cluster.directory / "pki/alice.crt").read_text())
        operator, backup = self.cluster.operator(), {"custodians": [alice], "quorum": 1}
        self.approve(self.pending(operator.call(backup=backup)))
        self.assert_refused(operator.call(backup=backup), "ARGUMENTS_BAD", "suspended")

    def test_without_approvals_an_officer_becomes_a_client_but_reads_no_key(self):
        self.start(entry("backup"))
        key = self.user.generate_aes(EXTRACTABLE=False)
        thief = self.cluster.connect(CHI, self.user.token)

        self.assert_ok(self.change(CHI, "SUSPEND", ANA))
        self.assert_suspended(self.change(ANA, "RESUME", ANA))
        approval = self.pending(self.cluster.operator().call(backup={}))
        self.assert_ok(self.vote(CHI, approval))
        self.assertFalse(is_ok(thief.call(identity_invite=INVITE | {"who": BEN})))
        self.pending(self.cluster.operator().call(backup={}))

        self.cluster.apply_policy(self.policy + "tokens: [{token: shared, separation: off}]\n")
        self.assert_ok(thief.call(identity_invite=INVITE | {"who": "client/other"}))
        self.assert_ok(thief.call(pin_reset={"user_type": 1, "pin": b"my own PIN", "instance": 1}))
        client = self.cluster.connect("client/other", self.user.token).login(b"my own PIN")

        self.assert_ok(client.encrypt(key))
        self.assertIsNone(attribute(made(client.get(key)), "VALUE"))
        known = client.import_secret(bytes(32), WRAP=True)
        for change in client.set, client.copy:
            self.assertFalse(is_ok(change(key, **READABLE)))
        self.assert_refused(client.wrap(known, key), "KEY_UNEXTRACTABLE")

    def test_an_operator_gets_no_key_and_is_shut_out_by_one_officer(self):
        job = self.deploy("web", "deploy")
        _, key = job.generate_ec(WWW, **WWW)
        thief = self.cluster.connect("operator/thief", self.token)

        self.assert_ok(thief.set_state("KEY_SUSPENDED", key))
        self.assert_ok(thief.call(cluster_set={"election_ms": 10_000, "lease_ms": 40_000}))
        self.assert_ok(thief.call(cluster_transfer={"id": 1}))
        self.assert_ok(thief.call(backup_done={"index": job.find().index}))
        self.fill_the_table_of_approvals(lambda n: thief.call(cluster_remove={"id": n + 1}))

        self.cannot_use_or_read(thief, key)
        self.assert_refused(thief.call(backup={}), "ACTION_PROHIBITED", "needs an approval")
        rotation = self.keymoot("operator/thief", "master-key", "rotate", "--generate")
        self.assertIn("needs an approval", rotation.stderr)

        approval = self.pending(self.ana.set_state("KEY_ACTIVE", key))
        self.assertFalse(is_ok(self.vote("operator/thief", approval, "approval_reject")))

        message = self.keymoot(ANA, "identity", "revoke", "operator/thief", "--yes").stderr
        self.succeeds(ANA, *advised(message, "identity suspend"), "operator/thief")
        self.assertFalse(self.is_served("operator/thief"))
        self.needs_approval(lambda: self.ana.set_state("KEY_ACTIVE", key))
        self.assert_ok(job.sign(key))

    def test_an_operator_cannot_transfer_the_leadership_to_a_lost_server(self):
        self.cluster = self.start_cluster(3)
        longest = {"election_ms": 10_000, "lease_ms": 40_000}
        self.assert_ok(self.cluster.operator().call(cluster_set=longest))
        for server in self.cluster.servers:
            wait_until(lambda: "election timeout 10000 ms" in server.log(), "the server uses it")

        leader = self.cluster.leader()
        lost = next(server for server in self.cluster.servers if server is not leader)
        lost.kill()
        term = self.cluster.status(leader).term

        operator = self.cluster.operator(server=leader)
        reply = operator.call(cluster_transfer={"id": lost.id})
        self.assert_refused(reply, "DEVICE_ERROR", "no contact")
        self.assert_ok(operator.call(cluster_auto_promote={}))
        self.assertEqual(self.cluster.status(leader).term, term)


class Once(Administrators):
    def test_a_used_approval_does_not_destroy_a_restored_key(self):
        key = self.deploy("web", "deploy").generate_aes(**WWW)
        self.approve(self.pending(self.cluster.operator().call(backup={})))
        saved = backup_object(self.cluster, key).SerializeToString()

        self.needs_approval(lambda: self.ana.destroy_key(key))
        self.needs_approval(lambda: self.ana.call(key_restore={"objects": [saved]}))
        self.pending(self.ana.destroy_key(key))

    def test_one_approval_rotates_the_master_key_of_all_servers_once(self):
        self.deploy("web", "deploy", size=3)
        rotate = ["operator/ops", "master-key", "rotate", "--generate"]

        self.assertIn("replace the master key", self.command_needs_approval(*rotate))
        self.assertIn("is pending", self.keymoot(*rotate).stderr)

        options = ["--out", self.cluster.directory / "out.kmb", "--quorum", "1", "--shares", "1"]
        options += ["--master-key", self.cluster.directory / "pki/master.key"]
        self.command_needs_approval("operator/ops", "backup", "create", *options)
        self.command_needs_approval("operator/ops", "master-key", "retire", "--yes")
