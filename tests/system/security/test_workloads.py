# SPDX-License-Identifier: Apache-2.0
"""The certificates of workloads, and what a caller without any certificate can do."""

import contextlib
import json
import re
import time
from itertools import product

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.serialization import Encoding

from fixture import TEST_POLICY, ClusterTest, backup, is_ok, master_key, wait_until, wire
from fixture.enrollment import connect_enrolled, enroll, entries, invite, revoke, succeeded
from fixture.issuer import Issuer, pod, workload
from fixture.production_case import SOURCES, ProductionCase
from fixture.workload import connect_as, exchange, new_key, public_key, try_exchange

OPERATIONS = {field.name for field in wire.Request.DESCRIPTOR.oneofs_by_name["op"].fields}
REJECTED = "FUNCTION_REJECTED"


class WorkloadCase(ClusterTest):
    def start(self, size=1, **settings):
        # The servers close refused connections after handshake_ms, but the tests read the refusals.
        self.cluster = self.start_cluster(size, **({"handshake_ms": 60000} | settings))
        self.issuer = Issuer()
        self.apply()

    def apply(self, *more, **settings):
        rules = [workload("app") | settings, workload("other"), *more]
        self.cluster.apply_policy(TEST_POLICY + self.issuer.section(*rules))

    def jwt(self, account="app", name="app-1", **claims):
        return self.issuer.token(**pod(account, name), **claims)

    def newest(self, account="app"):
        """Returns a JWT from an issuer whose clock is almost a minute ahead."""
        return self.jwt(account, now=time.time() + 59.5)

    def pod(self, account="app", name="app-1", **options):
        return exchange(self.cluster, self.jwt(account, name), **options)

    def assert_ended(self, client, reason):
        """Asserts that the open connection and a new one are refused."""
        with contextlib.suppress(ConnectionError):
            self.assert_refused(client.call(token_list={}), REJECTED, reason)
        self.assert_refused(client.clone().call(token_list={}), REJECTED, reason)

    def search(self, *options):
        """A workload is unknown until its first record is on disk, which gives no output."""
        config = self.cluster.config("auditor/auditor")
        process = self.cluster.keymoot("audit", "search", *options, config=config)
        self.assertIn(process.returncode, (0, 9), process.stderr)
        return process.stdout


class Governance(WorkloadCase):
    def apply_with(self, sections, *rules):
        self.cluster.apply_policy(TEST_POLICY + sections + self.issuer.section(*rules))

    def test_replicas_share_their_places_for_approvals(self):
        self.start()
        user = self.cluster.new_token()
        key = user.generate_aes()
        self.apply_with(
            f"approvers:\n  officer/x: sha256:{'1' * 64}\n"
            "approvals:\n  - {id: d, who: client/*, action: destroy, by: officer/x, need: 1}\n",
            workload("app", without_pin=["shared"]),
        )

        for n in range(33):
            client = self.pod(name=f"app-{n}", token=user.token)
            client.ticket = b"waived"
            self.assertIn("pending" if n < 32 else "already waiting", client.destroy(key).reason)

        config = self.cluster.directory / "officer.conf"
        listed = self.cluster.run("approval", "list", "--json", config=config)
        self.assertIn("(shop/app-7)", listed)
        self.assertIn("pending", listed)

        succeeded(revoke(self.cluster, "issuer/k8s", "--jwts"))
        self.assertNotIn("pending", self.cluster.run("approval", "list", "--json", config=config))

    def test_only_valid_jwts_raise_alerts_and_those_name_the_pod(self):
        self.start()
        revoked_jwt = self.jwt(name="thief").encode()
        other = Issuer("other", "https://other.example")
        alerts = "alerts:\n  - {id: busy, when: rate, who: client/app, rate: 5/h}\n"
        issuers = self.issuer.section(workload("app")) + other.entry(workload("app"))
        self.cluster.apply_policy(TEST_POLICY + alerts + issuers)
        succeeded(revoke(self.cluster, "issuer/k8s"))

        body = {"jwt": revoked_jwt, "public_key": public_key(new_key())}
        for caller in map(self.cluster.connect, ("client/rival", "anonymous")):
            for _ in range(8):
                self.assertFalse(is_ok(caller.call(identity_exchange=body)))

        for _ in range(8):
            exchange(self.cluster, other.token(**pod("app", "app-1")))

        wait_until(lambda: "alert.raise" in self.search(), "the alert is audited")
        records = self.cluster.final_audit_records("alert.raise")
        self.assertEqual({record.get("workload") for record in records}, {"shop/app-1"})

    def test_the_audit_log_names_the_pod_of_a_refused_jwt(self):
        self.start()
        for _ in range(30):
            try_exchange(self.cluster, self.jwt("unknown"))
        try_exchange(self.cluster, self.jwt(name="stolen", seconds=-5))

        wait_until(lambda: "matches none" in self.search("--workload", "shop/app-1"), "a record")

        # The first pod has used up the individual records, so the second is in a summary.
        summaries = self.cluster.final_audit_records("*")
        self.assertIn("shop/stolen", [record["workload"] for record in summaries])


class Certificates(WorkloadCase):
    def test_replicas_add_no_state_and_are_named_in_the_audit_log(self):
        self.start()
        user = self.cluster.new_token(identity="client/rival")
        self.apply(workload("rival"))
        key = user.generate_aes()

        for n in range(20):
            client = self.pod("rival", f"rival-{n}", token=user.token).login()
            self.assert_ok(client.encrypt(key))

        # Certificates are noted in order, so the replicas' would be listed before this one.
        self.cluster.connect("client/last").list_tokens()
        wait_until(lambda: "client/last" in str(entries(self.cluster)), "a later client is listed")
        states = [row["state"] for row in entries(self.cluster, "client/rival")]
        self.assertEqual(states, ["active", "workload"])

        wait_until(lambda: self.search("--workload", "shop/rival-8"), "a later pod is recorded")
        lines = self.search("--workload", "shop/rival-7", "--json").splitlines()
        operations = [json.loads(line)["op"] for line in lines]
        self.assertEqual(operations, ["identity.exchange", "login.user", "use.encrypt"])
        self.assertIn("workload=shop/rival-8", self.search("--workload", "issuer/k8s"))

        shown = self.cluster.run("status", config=self.cluster.config(client.identity))
        self.assertRegex(shown, r"client/rival\nWorkload: shop/rival-19\nIssuer: +issuer/k8s\n")

    def test_many_replicas_take_few_of_the_audit_logs_summaries(self):
        self.start()
        clients = [self.pod(name=f"app-{n}") for n in range(24)]
        succeeded(revoke(self.cluster, "client/app"))
        for client in clients:
            self.assert_ended(client, "revoked")

        summaries = self.cluster.final_audit_records("*")
        names = {record["workload"] for record in summaries}
        self.assertIn("*", names)
        self.assertIn(len(names), range(2, 10))

    def test_a_workload_cannot_prolong_itself(self):
        self.start()
        invite(self.cluster, "client/app")
        client = self.pod()
        body = {"public_key": public_key(new_key())}

        self.assert_refused(client.call(identity_renew=body), "ACTION_PROHIBITED")
        self.assert_refused(client.call(identity_enroll=body), "ACTION_PROHIBITED")
        self.assert_refused(client.call(identity_exchange=body), "ARGUMENTS_BAD")
        self.assert_refused(client.call(identity_invite={}), REJECTED, "role")

        self.apply(lifetime="4s")
        client = self.pod()
        client.list_tokens()
        with self.assertRaises(ConnectionError):
            wait_until(lambda: client.call(token_list={}) is None, "the connection is closed")

    def test_a_certificate_ends_with_its_rule_or_the_issuers_key(self):
        self.start()
        app, other = self.pod(), self.pod("other")

        self.issuer.rotate()
        self.apply(workload("unrelated"), lifetime="2h")
        app.list_tokens()

        self.apply(claims={"sub": "another"})
        self.assert_ended(app, "exchange a new JWT")
        other.list_tokens()

        self.issuer.rotate(keep=False)
        self.apply()
        self.assert_ended(other, "exchange a new JWT")
        self.pod("other").list_tokens()

    def test_revocation_reaches_all_servers_and_a_lost_leader_stops_nothing(self):
        self.start(3)
        apps = [self.pod(server=server) for server in self.cluster.servers]
        others = [self.pod("other", server=server) for server in self.cluster.servers]

        for who, account, clients in (("client/app", "app", apps), ("issuer/k8s", "other", others)):
            clients[0].list_tokens()
            self.assertNotIn("spelling", succeeded(revoke(self.cluster, who)).stderr)
            for client in clients:
                self.assert_ended(client, "revoked")

            self.assert_refused(try_exchange(self.cluster, self.jwt(account)), REJECTED, "revoked")
            self.assertEqual([row["state"] for row in entries(self.cluster, who)], ["revoked"])
        for typo in ["issuer/k9s"], ["issuer/k9s", "--jwts"], ["client/ap", "--jwts"]:
            result = revoke(self.cluster, *typo)
            self.assertNotEqual(result.returncode, 0)
            self.assertIn("not in the policy", result.stderr)

        renewal = self.cluster.keymoot("renew", config=self.cluster.config("client/app"))
        self.assertRegex(renewal.stderr, "cannot update the list of servers.*revoked")

        # Only new names lead back, and they readmit no earlier certificate.
        connect_enrolled(self.cluster, enroll(self.cluster, "client/app")).list_tokens()
        self.issuer.name = "k8s-2"
        self.apply()
        self.assert_refused(try_exchange(self.cluster, self.jwt()), REJECTED, "revoked")
        self.apply(client="app-2")
        self.assert_ended(apps[0].clone(), "has ended")
        self.assert_ended(others[0].clone(), "has ended")

        leader = self.cluster.leader()
        survivor = next(server for server in self.cluster.servers if server is not leader)
        wait_until(lambda: is_ok(try_exchange(self.cluster, self.newest("other"))), "a JWT is new")
        client = exchange(self.cluster, self.newest(), server=leader)
        leader.kill()
        exchange(self.cluster, self.newest("other"), server=survivor).list_tokens()
        self.cluster.connect(client.identity, server=survivor).list_tokens()

    def test_revoked_jwts_stay_refused_and_later_ones_work(self):
        self.start()
        other = self.pod("other")
        officer = self.cluster.connect("officer/officer")

        for who in "client/app", "issuer/k8s":
            stolen = self.newest()
            thief = exchange(self.cluster, stolen)
            thief.list_tokens()
            other.list_tokens()

            succeeded(revoke(self.cluster, who, "--jwts"))
            self.assert_ended(thief, "revoked")
            for kind in "SUSPEND", "RESUME":
                self.assert_ok(officer.call(identity_revoke={"who": who, "kind": kind}))

            wait_until(lambda: is_ok(try_exchange(self.cluster, self.newest())), "a new JWT works")
            self.assert_ended(thief, "revoked")
            self.assert_refused(try_exchange(self.cluster, stolen), REJECTED, "revoked")
            self.assertIn("jwts-revoked", [row["state"] for row in entries(self.cluster, who)])

        self.assert_ended(other, "revoked")

    def test_a_revoked_jwt_stays_refused_under_new_names(self):
        self.start()
        client = "app"

        for n, (kind, options) in enumerate(product(("issuer", "client"), (["--jwts"], []))):
            wait_until(lambda: is_ok(try_exchange(self.cluster, self.newest())), "a new JWT works")
            stolen = self.newest()
            name = self.issuer.name if kind == "issuer" else client
            succeeded(revoke(self.cluster, f"{kind}/{name}", *options))

            # The issuer leaves the policy, and returns under new names.
            self.cluster.apply_policy(TEST_POLICY)
            self.issuer.name, client = f"k8s-{n}", f"app-{n}"
            self.apply(client=client)
            self.assert_refused(try_exchange(self.cluster, stolen), REJECTED, "former name")

        wait_until(lambda: is_ok(try_exchange(self.cluster, self.newest())), "a new JWT works")

    def test_a_restore_keeps_the_certificates_and_revocations_of_its_time(self):
        self.start()
        server = self.cluster.servers[0]
        app, other = self.pod(), self.pod("other")
        succeeded(revoke(self.cluster, "client/other"))
        saved = backup.take_backup(self.cluster)

        old_key = master_key.key_file(server).read_text()
        master_key.rotate(self.cluster)
        later = self.pod()
        self.cluster.stop()
        master_key.write_key(master_key.key_file(server), old_key)
        backup.restore(self.cluster, saved)

        app.clone().list_tokens()
        self.assert_ended(other, "revoked")
        self.assertRaises(OSError, lambda: later.clone().list_tokens())
        self.pod().list_tokens()


class OldMasterKey(WorkloadCase):
    def setUp(self):
        self.start()
        self.old_key = master_key.key_file(self.cluster.servers[0]).read_text()
        self.key = new_key()
        self.token = self.jwt(padding="x" * 5600)  # nearly the largest
        self.model = try_exchange(self.cluster, self.token, self.key).certificate.certificate

    def forge(self, old=b"", new=b""):
        """Connects with an edited certificate that is signed as a former server could sign it."""
        seed = master_key.mac(self.old_key, b"enrollment", b"")
        edited = x509.load_der_x509_certificate(self.model.replace(old, new))
        signer = ed25519.Ed25519PrivateKey.from_private_bytes(seed)
        signature = signer.sign(edited.tbs_certificate_bytes)

        self.assertIn(old, self.model)
        der = edited.public_bytes(Encoding.DER).replace(edited.signature, signature)
        return connect_as(self.cluster, der, self.key)

    def encrypt(self, jwt):
        serial = x509.load_der_x509_certificate(self.model).serial_number.to_bytes(16, "big")
        key = master_key.mac(self.old_key, b"jwt", serial)
        return Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor().update(jwt.encode())

    def test_it_admits_nobody_without_the_issuers_signature(self):
        self.forge().list_tokens()
        self.assertNotIn(self.token[-20:].encode(), self.model)

        self.assert_ended(self.forge(b"app-1", b"app-2"), "has ended")
        self.assert_ended(self.forge(b"client/app", b"client/any"), "has ended")
        self.assert_ended(self.forge(b"issuer/k8s", b"issuer/any"), "has ended")

        # All but the signature can be guessed from the policy and the audit log.
        unsigned = self.encrypt(self.token[:-20] + "A" * 20)
        self.assert_ended(self.forge(self.encrypt(self.token), unsigned), "has ended")

        # A connection that could not be checked gains nothing when its rule appears.
        self.apply(client="renamed")
        early = self.forge(self.encrypt(self.token), unsigned)
        self.assert_ended(early, "has ended")
        self.apply()
        self.assert_ended(early, "has ended")

        # Without issuers, there are no anonymous callers.
        self.cluster.apply_policy(TEST_POLICY)
        with self.assertRaises(OSError):
            self.forge().call(server_list={})

        self.cluster.stop()
        records = self.cluster.servers[0].audit_records()
        blamed = {each["identity"] for each in records if each.get("rule") == "not-enrolled"}
        self.assertEqual(blamed, {"anonymous"})

    def test_retiring_it_ends_forgeries(self):
        running, forged = self.pod(), self.forge()

        for _ in range(2):
            master_key.rotate(self.cluster)
            running.clone().list_tokens()
            forged.list_tokens()

        renewed = self.pod()
        master_key.retire(self.cluster)
        self.assert_ended(forged, "master key")
        renewed.clone().list_tokens()

        origin = re.search(rb" \d+ \d+ \w{64} issuer/", self.model)[0]
        with self.assertRaises(OSError):
            self.forge(b"0" + origin, b"2" + origin).list_tokens()

    def test_forgeries_end_one_lifetime_after_the_rotation(self):
        self.apply(lifetime="1s")
        forged = self.forge()
        forged.list_tokens()

        master_key.rotate(self.cluster)
        wait_until(lambda: not is_ok(forged.clone().call(token_list={})), "it is refused")
        master_key.rotate(self.cluster)
        self.assert_ended(forged, "master key")


class Anonymous(WorkloadCase):
    def test_only_the_exchange_is_open_and_only_with_issuers(self):
        self.start()
        user = self.cluster.new_token()
        caller = self.cluster.connect("anonymous", user.token, user.ticket)

        for operation in sorted(OPERATIONS - {"identity_exchange", "server_list"}):
            reply = caller.call(change=None, **{operation: {}})
            self.assert_refused(reply, REJECTED, "requires a certificate")

        listed = self.assert_ok(caller.call(server_list={})).server_list
        self.assertEqual([field.name for field, _ in listed.ListFields()], ["servers"])
        self.assert_refused(caller.call_once(identity_exchange={"jwt": bytes(100000)}), "BUSY")

        # An exchange does not authenticate its connection.
        body = {"jwt": self.jwt().encode(), "public_key": b"no key"}
        self.assert_refused(caller.call(identity_exchange=body), "ARGUMENTS_BAD")
        self.assert_ok(caller.call(identity_exchange=body | {"public_key": public_key(new_key())}))
        self.assert_refused(caller.call(token_list={}), REJECTED)

        self.cluster.apply_policy(TEST_POLICY)
        with self.assertRaisesRegex(OSError, "closed|reset|required|pipe"):
            self.cluster.connect("anonymous").call(server_list={})

    def test_a_flood_displaces_no_client_and_fills_no_log(self):
        self.start(connections_max=8)
        callers = []
        for _ in range(40):
            callers.append(self.cluster.connect("anonymous"))
            self.assert_ok(callers[-1].call(server_list={}))
        self.assertRaises(OSError, lambda: callers[0].call(server_list={}))

        tokens = [Issuer().token(), self.jwt("unknown")]
        for jwt in tokens * 300:
            reply = callers[-1].call(identity_exchange={"jwt": jwt.encode()})
            self.assert_refused(reply, REJECTED)
            callers[-1].channel.send(b"malformed")
            callers[-1].receive()

        tokens.append(self.jwt())
        exchange(self.cluster, tokens[-1]).list_tokens()
        self.cluster.connect().list_tokens()

        self.cluster.stop()
        server = self.cluster.servers[0]
        records = [each for each in server.audit_records() if each.get("identity") == "anonymous"]
        self.assertEqual(sum(record.get("count", 1) for record in records), 300)
        self.assertLess(len(records), 20)
        self.assertLess(server.log().count("anonymous"), 300)
        for jwt in tokens:
            self.assertNotIn(jwt[-20:], server.log() + str(server.audit_records()))

    def test_requests_do_not_keep_a_connection_open(self):
        self.start(handshake_ms=2000)
        caller = self.cluster.connect("anonymous")
        with self.assertRaises(ConnectionError):
            wait_until(lambda: caller.call(server_list={}) is None, "the connection is closed")


class Production(ProductionCase):
    def test_an_issuer_needs_two_officers_but_one_suspends_it(self):
        _, key = self.deploy("web", "deploy", hsm=True, handshake_ms=60000).generate_ec()
        issuer = Issuer()
        path = self.cluster.directory / "issuers.yaml"
        path.write_text(self.policy.decode() + issuer.section(workload("web-1")))
        self.command_needs_approval("officer/chi", "policy", "apply", "--yes", path)

        jwt = issuer.token(**pod("web-1"))
        client = exchange(self.cluster, jwt, token=self.token, source=SOURCES["web-1"]).login()
        self.assert_ok(client.sign(key))

        self.succeeds("officer/ana", "identity", "suspend", "issuer/k8s")
        again = self.cluster.connect(
            client.identity, self.token, client.ticket, source=SOURCES["web-1"]
        )
        self.assert_refused(again.sign(key), REJECTED, "suspended")

        self.command_needs_approval("officer/ana", "identity", "revoke", "issuer/k8s", "--yes")
        self.assert_refused(again.clone().sign(key), REJECTED, "revoked")
