# SPDX-License-Identifier: Apache-2.0
"""Once `keymoot identity revoke` has returned, no server serves that identity."""

import re
import select

import pytest

from fixture import USER_PIN, ClusterTest, backup, is_ok, mechanism, outcome, reference
from fixture import wait_until, wire
from fixture.application import Application
from fixture.enrollment import entries, fingerprint, revoke, succeeded, wait_until_seen
from fixture.network import Network

OPERATIONS = [field.name for field in wire.Request.DESCRIPTOR.oneofs_by_name["op"].fields]

POLICY = """
format: 1
rules:
  - {{id: officers, who: [{authors}], allow: [policy, inspect]}}
  - {{id: revokers, who: officer/*, allow: [revoke-officer, inspect]}}
  - {{id: operators, who: operator/*, allow: [inspect]}}
"""


class RevocationTest(ClusterTest):
    def assert_shut_out(self, client):
        for operation in OPERATIONS:
            reply = client.call(change=None, **{operation: {}})
            self.assert_refused(reply, "FUNCTION_REJECTED", "certificate is revoked")


class Revocation(RevocationTest):
    def test_the_creator_of_a_token_is_shut_out_on_open_and_new_connections(self):
        cluster = self.start_cluster(3)
        user = cluster.new_token()
        key = user.generate_aes()
        login = {"token": user.token, "ticket": user.ticket}
        clients = [cluster.connect(server=server, **login) for server in cluster.servers]
        application = Application(cluster)
        self.addCleanup(application.close)
        application.run("login", "generate")
        for client in clients:
            self.assert_ok(client.encrypt(key))

        succeeded(revoke(cluster, "client/app", "--reason", "stolen"))

        for client in clients:
            self.assert_refused(client.encrypt(key), "FUNCTION_REJECTED", "revoked")
            self.assert_refused(client.try_pin(USER_PIN), "FUNCTION_REJECTED", "revoked")
            self.assert_shut_out(client)
            self.assert_shut_out(client.clone())
        self.assertFalse(application.succeeds("generate"))
        self.assertIn("certificate is revoked", application.log())
        listing = cluster.keymoot("token", "list", config=cluster.config("client/app"))
        self.assertRegex(listing.stderr, r"is revoked.* \(request \w+, rule revoked\)$")

        cluster.connect("client/rival").list_tokens()
        self.assertTrue(self.assert_ok(cluster.officer(user.token).call(key_list={})).key_list.keys)

        succeeded(revoke(cluster, "client/app", "--reason", "repeated"))
        rows = entries(cluster, "client/app")
        listed = {(row["state"], row["revoked_by"], row["reason"]) for row in rows}
        self.assertEqual(listed, {("revoked", "officer/officer", "stolen")})

    def test_every_role_can_be_revoked_and_stays_so_after_a_restart(self):
        cluster = self.start_cluster()
        identities = [f"{role}/some-{role}" for role in ("operator", "officer", "auditor")]

        for identity in identities:
            client = cluster.connect(identity)
            client.list_tokens()
            succeeded(revoke(cluster, identity))
            self.assert_shut_out(client)

        cluster.restart()
        for identity in identities:
            self.assert_shut_out(cluster.connect(identity))

    def test_a_server_is_removed_by_an_operator(self):
        cluster = self.start_cluster(3)
        server = next(s for s in cluster.servers[1:] if s is not cluster.leader())
        identity = f"server/{server.name}"
        wait_until(lambda: all(s.tls_keys for s in cluster.status().servers), "all keys are known")
        stolen = cluster.connect(identity)
        stolen.list_tokens()
        server.kill()

        self.assertIn("operator's --config", revoke(cluster, identity).stderr)
        reply = cluster.officer().call(identity_revoke={"who": identity})
        self.assert_refused(reply, "ARGUMENTS_BAD", "cluster remove")

        cluster.run("identity", "revoke", identity, "--yes")
        self.assert_refused(stolen.call(token_list={}), "FUNCTION_REJECTED", "no member")
        self.assertEqual(len(cluster.status().servers), 2)

    def test_one_key_can_be_revoked(self):
        cluster = self.start_cluster()
        pki = cluster.directory / "pki"
        stolen = cluster.connect("auditor/eve")
        issue = ["pki", "issue", "--ca-dir", pki, "auditor/eve"]
        cluster.run_offline(*issue, "--out", pki / "second")

        for client in (stolen, cluster.connect("auditor/second")):
            client.list_tokens()
        key = wait_until_seen(cluster, "auditor/eve", pki / "eve.crt")
        second_key = wait_until_seen(cluster, "auditor/eve", pki / "second.crt")

        invented = cluster.officer().call(identity_revoke={"who": "auditor/eve", "key": bytes(32)})
        self.assert_refused(invented, "ARGUMENTS_BAD", "has not seen this key")

        output = succeeded(revoke(cluster, "auditor/eve", "--fingerprint", f"sha256:{key}")).stdout
        self.assertEqual(re.findall(r"key (\w+) remains active", output), [second_key])
        self.assert_shut_out(stolen)
        cluster.connect("auditor/second").list_tokens()

        cluster.run_offline("pki", "renew", pki / "eve.crt", "--ca-dir", pki)
        self.assert_shut_out(cluster.connect("auditor/eve"))

    @pytest.mark.namespaces
    def test_a_server_that_is_cut_off_serves_nothing_but_its_status(self):
        network = Network(self)
        cluster = self.start_cluster(3)
        user = cluster.new_token()
        key = user.generate_aes()
        isolated = next(s for s in cluster.servers[1:] if s is not cluster.leader())
        client = cluster.connect("client/app", user.token, user.ticket, isolated)
        use = {"operation": "ENCRYPT", "key": reference(key), "mechanism": mechanism("AES_ECB")}
        requests = [{"use": use | {"data": bytes(16)}}, {"random": {"len": 8}}, {"token_list": {}}]
        for request in requests:
            self.assert_ok(client.call(**request))

        port = re.search(r"peer_address = .*:(\d+)", isolated.config.read_text())[1]
        network.drop(f"tcp dport {port}")
        succeeded(revoke(cluster, "client/app"))

        for request in requests:
            self.assertEqual(outcome(client.call_once(**request)), "RETRY_OTHER")
        self.assertFalse(cluster.status(isolated).lease_valid)

    def test_a_result_in_flight_is_withheld(self):
        cluster = self.start_cluster(hsm=True)
        user = cluster.new_token()
        key = user.generate_aes(ENCRYPT=True)
        use = {"operation": "ENCRYPT", "key": reference(key), "mechanism": mechanism("AES_ECB")}
        request = user.request(use=use | {"data": bytes(16)})
        self.assert_ok(user.submit(request))

        with user.server.hsm_paused():
            user.send(request)
            self.assert_ok(cluster.officer().call(identity_revoke={"who": "client/app"}))

        reply = user.receive()
        self.assertFalse(is_ok(reply))
        self.assertIsNone(reply.WhichOneof("result"))

    def test_idle_connections_are_closed(self):
        cluster = self.start_cluster(handshake_ms=3000)
        innocent = cluster.connect("client/rival")
        before = cluster.connect("client/app")
        succeeded(revoke(cluster, "client/app"))

        for client in (before, cluster.connect("client/app")):
            wait_until(lambda: select.select([client.channel], [], [], 0)[0], "it is closed")
            self.assertRaises(ConnectionError, client.receive)
        innocent.list_tokens()

    def test_a_restore_keeps_only_the_revocations_in_the_backup_and_says_so(self):
        cluster = self.start_cluster()
        succeeded(revoke(cluster, "client/app"))
        saved = backup.take_backup(cluster)
        succeeded(revoke(cluster, "client/rival"))

        self.assertIn("including revocations", succeeded(backup.try_restore(cluster, saved)).stdout)
        cluster.start()

        self.assert_shut_out(cluster.connect("client/app"))
        cluster.connect("client/rival").list_tokens()

    def test_a_revoked_custodian_gets_no_share(self):
        cluster = self.start_cluster()
        out = cluster.directory / "new.kmb"
        for name in "xy":
            cluster.config(f"custodian/{name}")
        custodians = ",".join(f"{cluster.directory}/pki/{name}.crt" for name in "xy")
        self.assertIn("check the spelling", succeeded(revoke(cluster, "custodian/y")).stderr)

        options = ["--out", out, "--quorum=1", "--custodians", custodians]
        process = cluster.keymoot("backup", "create", *options)
        self.assertEqual(process.returncode, 4)
        self.assertIn("custodian/y is revoked", process.stderr)
        self.assertFalse(out.exists())


class Lockout(ClusterTest):
    def assert_command_refused(self, process, text, status=4):
        self.assertEqual(process.returncode, status, process.stderr)
        self.assertIn(text, process.stderr)

    def test_the_officers_cannot_lock_themselves_out(self):
        cluster = self.start_cluster()
        own_key = fingerprint(cluster.directory / "pki/officer.crt")
        for options in ([], ["--fingerprint", own_key]):
            self.assert_command_refused(revoke(cluster, "officer/officer", *options), "your own")

        cluster.apply_policy(POLICY.format(authors="officer/officer, officer/ana"))
        succeeded(revoke(cluster, "officer/ana", officer="officer/ben"))
        refused = revoke(cluster, "officer/officer", officer="officer/ben")
        self.assert_command_refused(refused, "too few officers")
        self.assert_command_refused(refused, "keymoot recover --reset-policy")
        self.assert_command_refused(revoke(cluster, "client/app"), "revoke-identity", status=11)

        succeeded(revoke(cluster, "officer/officer", "--allow-lockout", officer="officer/ben"))
        self.assert_refused(cluster.officer().call(token_list={}), "FUNCTION_REJECTED", "revoked")

    def test_enough_approvers_must_remain(self):
        cluster = self.start_cluster()

        def policy(*names):
            for name in names:
                cluster.config(f"officer/{name}")
            pins = ", ".join(
                f'officer/{name}: "sha256:{fingerprint(cluster.directory / f"pki/{name}.crt")}"'
                for name in names
            )
            return POLICY.format(authors="officer/*") + (
                f"approvers: {{{pins}}}\n"
                "approvals: [{id: two, action: [policy], by: officer/*, need: 2, within: 1h}]\n"
            )

        succeeded(revoke(cluster, "officer/dan"))
        with self.assertRaisesRegex(AssertionError, "only revoked officers"):
            cluster.apply_policy(policy("ana", "dan"))

        cluster.apply_policy(policy("ana", "ben", "chi"))
        succeeded(revoke(cluster, "officer/ana"))

        key = fingerprint(cluster.directory / "pki/ben.crt")
        self.assert_command_refused(revoke(cluster, "officer/ben"), "pins another approver")
        self.assert_command_refused(revoke(cluster, "officer/ben", "--fingerprint", key), "too few")
        succeeded(revoke(cluster, "officer/eve"))
