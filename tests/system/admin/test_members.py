# SPDX-License-Identifier: Apache-2.0
"""Members are bound to their keys, and a removed server's certificate is worthless."""

import functools
import hashlib
import os
import shutil
import ssl
import struct
import time
import types

import pytest

from fixture import TEST_POLICY, ClusterTest, is_ok, log, wait_until, wire
from fixture import members
from fixture.application import Application
from fixture.backup import recover
from fixture.forwarder import Forwarder
from fixture.impostor import Impostor
from fixture.issuer import Issuer
from fixture.members import Peer, member_key, reissue, tls_key, wait_until_bound
from fixture.network import Network

pytestmark = pytest.mark.regression

REMOVE_C = ("cluster", "remove", "--id", "3")
RELAYS_PER_S = 30  # server/service/ops/cluster/status.c


def configuration(*ids):
    """A Raft configuration in libraft's encoding, in which each voter is named c."""
    data = struct.pack("<BQ", 1, len(ids))
    for number in ids:
        data += struct.pack("<Q", number) + b"c;c;127.0.0.1:1;127.0.0.1:%d\0\1" % number
    return data + bytes(-len(data) % 8)


def forged_notice(cluster, victim, certificate):
    """A revocation of `victim` that server c signs and attributes to `certificate`."""
    pki = cluster.directory / "pki"
    key = tls_key(cluster, victim)
    signature = members.sign(pki / "c.key", f"keymoot revocation\0{victim}\0".encode() + key)
    der = ssl.PEM_cert_to_DER_cert((pki / f"{certificate}.crt").read_text())
    notice = wire.Revocation(name=victim, tls_keys=key, signature=signature, certificates=[der])
    return notice.SerializeToString()


class MembersTest(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(3)
        self.a, self.b, self.c = self.cluster.servers
        self.user = self.cluster.new_token()
        wait_until_bound(self.cluster)

    def stop_c(self):
        self.c.stop()
        wait_until(lambda: self.cluster.leader() is not self.c, "another server leads")
        self.cluster.operator().list_tokens()

    def assert_not_a_member(self, client):
        self.assert_refused(client.call(token_list={}), "FUNCTION_REJECTED", "no member uses")


class Servers(MembersTest):
    def test_a_hello_cannot_be_replayed_or_changed(self):
        # Anyone with c's TLS key can obtain a hello from c.
        stolen = Peer(self.cluster, self.c, "c", 3, os.urandom(32))
        self.stop_c()
        self.assertEqual(Peer(self.cluster, self.a, "c", 3, os.urandom(32)).verdict, "OTHER_KEY")

        def connect(alter):
            return Peer(self.cluster, self.a, "c", 3, member_key(self.c), alter)

        genuine = connect(lambda hello: hello)
        self.assertEqual(genuine.verdict, "ACCEPTED")
        self.assertRaises(ConnectionError, connect, lambda _: stolen.reply)
        self.assertRaises(ConnectionError, connect, lambda _: genuine.sent)

        # An origin that equals the cluster's history id would claim a recovery.
        history = stolen.reply[26:42]
        self.assertRaises(ConnectionError, connect, lambda hello: hello[:10] + history + hello[26:])

    def test_a_removed_server_is_refused_at_both_ports(self):
        cluster = self.cluster
        seed = member_key(self.c)
        self.stop_c()
        key = self.user.generate_aes()

        # As a member, it is obeyed by whichever server leads.
        client = cluster.connect("server/c")
        client.list_tokens()
        peers = [Peer(cluster, server, "c", 3, seed) for server in (self.a, self.b)]
        body = {"token": self.user.token.id, "ids": [key.id]}
        destroy = log.Command(version=1, object_destroy=body)

        def announce_and_destroy():
            for peer in peers:
                peer.send_note(Peer.MEMBERS, configuration(3, 9), index=2**62)
                peer.send_note(Peer.PROPOSE, destroy.SerializeToString())
            return not is_ok(self.user.encrypt(key))

        wait_until(announce_and_destroy, "the member's proposal is applied")
        cluster.run(*REMOVE_C, "--yes")

        for peer in peers:
            peer.wait_until_closed()
        leader = cluster.leader()
        self.assert_not_a_member(client)
        self.assertEqual(Peer(cluster, leader, "c", 3, seed).verdict, "REVOKED")
        reissue(cluster, self.c)
        self.assertEqual(Peer(cluster, leader, "c", 9, seed).verdict, "NOT_MEMBER")

        # The revocation holds before a restarted server can apply its log, and in a new history.
        cluster.stop()
        self.a.start()
        self.assert_not_a_member(cluster.connect("server/old"))
        self.assertEqual(Peer(cluster, self.a, "old", 3, seed).verdict, "REVOKED")
        recover(cluster, self.a)
        self.assertEqual(Peer(cluster, self.a, "old", 3, seed).verdict, "REVOKED")

    def test_a_server_joins_under_a_leader_that_has_replaced_its_first_key(self):
        cluster = self.cluster
        members.replace(cluster, self.c)
        wait_until_bound(cluster)

        self.c.stop()
        reissue(cluster, self.c)
        self.c.start()
        wait_until_bound(cluster)
        cluster.wait_until_serving(self.c)
        cluster.run("cluster", "transfer-leader", "c")

        members.replace(cluster, self.b)
        self.assertEqual(cluster.status().leader, 4)

    def test_the_status_warns_of_a_member_that_admits_any_key(self):
        cluster = self.cluster
        cluster.config("server/e")
        certificate = ["--certificate", cluster.directory / "pki/e.crt"]

        def add(number, name, *options):
            names = ["--id", str(number), "--name", name, "--zone", name]
            addresses = ["--address", f"127.0.0.1:{number}", "--peer", f"127.0.0.1:1{number}"]
            options += ("--standby", "--timeout", "2")
            return cluster.keymoot("cluster", "add", *names, *addresses, *options).stderr

        self.assertIn("not a certificate of server d", add(4, "d", *certificate))
        add(5, "e", *certificate)
        self.assertNotIn("never connected", cluster.run("cluster", "status"))
        self.assertIn(tls_key(cluster, "e").hex(), cluster.run("cluster", "status", "--json"))
        self.assertIn("this id belongs to a member with a different", add(5, "e"))

        def is_warned_of():
            add(4, "d")
            return "warning: server d has never connected" in cluster.run("cluster", "status")

        wait_until(is_warned_of, "the previous change has ended, and d is a member")

    def test_a_successor_needs_a_new_key_and_both_steps_can_be_repeated(self):
        cluster = self.cluster
        self.stop_c()
        members.start_successor(cluster, self.c, 4)

        self.assertIn(tls_key(cluster, "c").hex(), cluster.run(*REMOVE_C, "--dry-run"))
        self.assertNotEqual(cluster.keymoot(*REMOVE_C).returncode, 0)
        self.assertEqual([member.id for member in cluster.status().servers], [1, 2, 3])

        # Only the first step of the command.
        self.assert_ok(cluster.operator().call(cluster_remove={"id": 3}))
        wait_until(lambda: "still accept" in cluster.run("cluster", "status"), "the status warns")

        for _ in range(2):
            cluster.run(*REMOVE_C, "--yes")
        add = ["cluster", "add", *members.add_options(self.c)]

        def names_the_cause():
            process = cluster.keymoot(*add, "--timeout", "2")
            self.assertNotEqual(process.returncode, 0)
            return "a successor needs a new key" in process.stderr

        wait_until(names_the_cause, "the command reports the revoked certificate")

        reissue(cluster, self.c)
        for _ in range(2):
            self.assertIn("server c (4) is a voter", cluster.run(*add))

        self.assertNotIn("still accept", cluster.run("cluster", "status"))
        self.assert_not_a_member(cluster.connect("server/old"))
        self.assertEqual(Peer(cluster, self.a, "old", 4, member_key(self.c)).verdict, "REVOKED")

    def test_a_server_cannot_fake_its_removal(self):
        self.stop_c()
        status = self.cluster.status()

        def answer(request):
            if request.HasField("cluster_remove"):
                del status.servers[2:]
            return {"cluster_status": status}

        impostor = Impostor(self.cluster, self.c)
        self.addCleanup(impostor.close)
        impostor.answer = answer
        status.answered_by = status.leader

        config = self.cluster.directory / "operator.conf"
        config.write_text(config.read_text().replace("zone = a", "zone = c"))
        removal = self.cluster.keymoot(*REMOVE_C, "--yes")
        self.assertEqual(removal.returncode, 0, removal.stderr)
        self.assertIn("[revoked]", removal.stdout)
        self.assertIn("server c keeps its master key, which opens", removal.stderr)
        self.assertEqual([member.id for member in self.cluster.status().servers], [1, 2])

    def test_starting_and_joining_servers_accept_server_certificates(self):
        def assert_accepted(name):
            reply = self.cluster.connect(f"server/{name}", server=self.c).call_once(token_list={})
            self.assertNotIn("no member uses", reply.reason)

        self.c.stop()
        self.c.start()
        assert_accepted("c")
        assert_accepted("a")

        members.start_successor(self.cluster, self.c, 4)
        assert_accepted("c")

    def test_a_login_asks_a_second_server_beside_a_frozen_one(self):
        leader = self.cluster.leader()
        application = Application(self.cluster, zone=leader.name, log_level="debug")
        self.addCleanup(application.close)
        application.run("login")
        before = len(application.log())

        for follower in set(self.cluster.servers) - {leader}:
            time.sleep(1.5)  # the last check for revocations expires
            with follower.paused():
                application.run("login")
        self.assertIn("hedging with a second server", application.log()[before:])

    def test_certificates_get_new_keys_while_running_or_stopped(self):
        cluster = self.cluster
        reissue(cluster, self.c, keep_as="first")
        wait_until_bound(cluster)
        self.assert_not_a_member(cluster.connect("server/first"))

        # No server has seen any of these keys, and there is no quorum to approve them.
        cluster.stop()
        for server in cluster.servers:
            reissue(cluster, server)
        cluster.start()
        wait_until_bound(cluster)

        preview = cluster.run(*REMOVE_C, "--dry-run")
        for name in ("first", "old", "c"):
            self.assertIn(tls_key(cluster, name).hex(), preview)

    def test_every_server_can_be_replaced_under_a_running_application(self):
        application = Application(self.cluster)
        self.addCleanup(application.close)
        application.run("login")

        for server in self.cluster.servers:
            members.replace(self.cluster, server)
            application.run("generate")


class HsmChecks(ClusterTest):
    def test_servers_still_check_new_keys_on_each_other_after_a_renewal(self):
        cluster = self.start_cluster(2, hsm=True)
        for server in cluster.servers:
            config = server.config.read_text()
            server.config.write_text(config.replace("min_hsms = 1", "min_hsms = 2"))
        cluster.restart()
        user = cluster.new_token()
        user.generate_aes()

        for server in cluster.servers:
            reissue(cluster, server)
        wait_until_bound(cluster)

        self.assert_ok(user.encrypt(user.generate_aes()))


class RemovedServerTest(MembersTest):
    def setUp(self):
        super().setUp()
        self.stop_c()
        output = self.cluster.run(*REMOVE_C, "--yes")
        self.deny_list = output[output.index("[revoked]") :]

        self.impostor = Impostor(self.cluster, self.c)
        self.addCleanup(self.impostor.close)
        self.impostor.answer = self.answer
        self.operations = []
        self.genuine = self.user.call(token_list={})
        self.notices = [
            forged_notice(self.cluster, "a", "c"),
            forged_notice(self.cluster, "b", "ops"),
        ]

    def answer(self, request):
        """Claims to be the only member, with an index that no other server has."""
        operation = request.WhichOneof("op")
        self.operations.append(operation)

        itself = {"name": "c", "zone": "c", "address": "%s:%d" % self.c.address}
        replies = {
            "token_list": {"token_list": self.genuine.token_list},
            "server_list": {"server_list": {"servers": [itself], "notices": self.notices}},
        }
        reply = replies.get(operation, {"verdict": "RETRY_OTHER"})
        return reply | {"index": 2**62, "members_version": self.genuine.members_version}


@pytest.mark.namespaces
class Endorsements(RemovedServerTest):
    def setUp(self):
        self.network = Network(self)
        super().setUp()

    def relay(self, alter):
        """Has the removed server answer a nonce with the list that `alter(nonce)` returns."""

        def answer(request):
            reply = self.answer(request) | {"history": self.genuine.history}
            if nonce := request.server_list.nonce:
                self.operations.append("relay")
                self.network.restore()
                reply["server_list"] = alter(nonce)
            elif "server_list" in reply:
                reply["server_list"]["offers_endorsements"] = True
            return reply

        self.impostor.answer = answer

    def forge(self, signer, nonce, history=None):
        """A list without notices, and its endorsement by `signer`."""
        pki = self.cluster.directory / "pki"
        digest = hashlib.sha256(nonce + struct.pack("<Q", history or self.genuine.history)).digest()
        endorsement = wire.Endorsement(
            signature=members.sign(pki / f"{signer}.key", b"keymoot endorsement\0" + digest),
            certificates=[ssl.PEM_cert_to_DER_cert((pki / f"{signer}.crt").read_text())],
        )
        return {"endorsements": [endorsement.SerializeToString()]}

    def gets_pin_by_relaying(self, alter):
        def has_relayed():
            # The members seem distant until the application asks for their endorsements.
            ports = f"{self.a.address[1]}, {self.b.address[1]}"
            self.network.drop(f"tcp dport {{ {ports} }} tcp flags == syn")
            self.operations.clear()
            self.application = Application(self.cluster, zone="c", log_level="debug")
            self.addCleanup(self.application.close)
            self.has_logged_in = self.application.succeeds("login")
            return "relay" in self.operations

        self.relay(alter)
        wait_until(has_relayed, "an application asks the removed server first")
        return "login" in self.operations

    def test_a_removed_server_gets_no_pin_despite_forged_endorsements(self):
        def fetch(nonce):
            body = {"nonce": nonce, "endorsements": 1}
            return self.user.clone().call(server_list=body).server_list

        def is_endorsed():
            self.assertFalse(self.gets_pin_by_relaying(fetch))
            return "server b has endorsed" in self.application.log()

        wait_until(is_endorsed, "a genuine endorsement is accepted")

        pki = self.cluster.directory / "pki"
        (pki / "other").mkdir(0o700)
        for name in ("ca.crt", "ca.key"):
            shutil.copy(pki / name, pki / "other")
        options = ["--ca-dir", pki / "other", "client/b"]
        self.cluster.run_offline("pki", "issue", *options)

        attacks = {
            "without the notice": lambda nonce: {"endorsements": fetch(nonce).endorsements},
            "from before the removal": lambda nonce: self.forge("b", bytes(16)),
            "from another history": lambda nonce: self.forge("b", nonce, history=1),
            "by itself": lambda nonce: self.forge("c", nonce),
            "by a client named b": lambda nonce: self.forge("other/b", nonce),
        }
        for name, attack in attacks.items():
            self.assertFalse(self.gets_pin_by_relaying(attack), name)

        # A limit in docs/security/servers.md. It also shows that the forgeries are well-formed.
        with_key_of_b = functools.partial(self.forge, "b")
        wait_until(lambda: self.gets_pin_by_relaying(with_key_of_b), "two servers' keys suffice")

    def test_relaying_is_rate_limited_and_a_login_does_not_depend_on_it(self):
        def count_endorsements():
            reply = self.user.call(server_list={"nonce": bytes(16), "endorsements": 1})
            return len(self.assert_ok(reply).server_list.endorsements)

        def logs_in_without_endorsements():
            self.assertFalse(self.gets_pin_by_relaying(lambda nonce: {}))
            return self.has_logged_in

        # The limit allows a burst of one second. A slow machine only makes this bound looser.
        wait_until(count_endorsements, "the server relays an endorsement")
        start = time.monotonic()
        count = sum(count_endorsements() for _ in range(4 * RELAYS_PER_S))
        self.assertLessEqual(count, RELAYS_PER_S * (1 + time.monotonic() - start) + 1)

        # The impostor replies like a server at its limit, however long the application takes.
        wait_until(logs_in_without_endorsements, "an application asks the members itself")

    def test_a_near_server_is_asked_even_if_its_key_could_endorse(self):
        def is_asked_first():
            application = Application(self.cluster, zone="c")
            self.addCleanup(application.close)
            application.succeeds("login")
            return "server_list" in self.operations

        self.relay(functools.partial(self.forge, "b"))
        wait_until(is_asked_first, "an application asks the removed server")

        self.assertFalse({"relay", "login"} & set(self.operations))

    def test_a_near_server_is_asked_even_if_its_key_answers_at_another_address(self):
        address = (self.c.address[0], 999)
        twin = types.SimpleNamespace(name="b", address=address, stop=lambda: None)
        impostor = Impostor(self.cluster, twin)
        self.addCleanup(impostor.close)

        def answer(request):
            reply = self.answer(request) | {"history": self.genuine.history}
            if "server_list" in reply:
                entry = {"name": "b", "zone": "c", "address": "%s:%d" % address}
                reply["server_list"]["servers"].append(entry)
            return reply

        # The key of b is not revoked here, so only a login at c is recorded.
        def answer_as_b(request):
            return {"verdict": "RETRY_OTHER"} if request.HasField("login") else answer(request)

        self.impostor.answer = answer
        impostor.answer = answer_as_b
        application = Application(self.cluster, zone="c", log_level="info")
        self.addCleanup(application.close)

        self.network.drop(f"tcp dport {self.b.address[1]} tcp flags == syn")
        with self.a.paused():
            wait_until(
                lambda: application.succeeds("list") and "discovered server b" in application.log(),
                "the application has the removed server's list",
            )

        application.succeeds("login")
        self.assertNotIn("login", self.operations)


class Applications(RemovedServerTest):
    def start_application(self, **options):
        application = Application(self.cluster, zone="c", settings="timeout_ms = 2000", **options)
        self.addCleanup(application.close)
        return application

    def start_deceived_application(self):
        application = self.start_application()
        with self.a.paused(), self.b.paused():
            wait_until(lambda: application.succeeds("list"), "the removed server answers")

        for server in (self.a, self.b):
            self.cluster.operator(server=server).list_tokens()
        wait_until(lambda: application.succeeds("login"), "the application logs in")
        return application

    def test_a_removed_server_gets_no_pin_despite_forged_lists(self):
        application = self.start_deceived_application()

        self.assertNotIn("login", self.operations)
        self.assertNotRegex(application.log(), "named [ab] was removed")

        config = self.cluster.directory / "operator.conf"
        config.write_text(config.read_text().replace("zone = a", "zone = c"))
        self.cluster.run("cluster", "status")
        self.assertNotIn("cluster_status", self.operations)

    def test_a_removed_server_gets_no_jwt(self):
        issuer, directory = Issuer(), self.cluster.directory
        self.cluster.apply_policy(TEST_POLICY + issuer.section())

        config = self.cluster.config("client/pod")
        text = config.read_text().replace("zone = a", "zone = c")
        config.write_text(f"jwt = {issuer.write(directory / 'jwt')}\n{text}")
        (directory / "pki/pod.crt").unlink()

        self.cluster.run("renew", config=config)
        self.assertIn("server_list", self.operations)
        self.assertNotIn("identity_exchange", self.operations)

    def test_a_removed_server_gets_no_pin_if_the_members_are_distant(self):
        for server in (self.a, self.b):
            self.enterContext(Forwarder(self.cluster, server, round_trip_ms=300))
        application = Application(self.cluster, zone="c")
        self.addCleanup(application.close)

        has_logged_in = application.succeeds("login")
        self.assertNotIn("login", self.operations)
        self.assertTrue(has_logged_in, application.log())

    def test_a_restarted_member_without_a_quorum_reports_the_removal(self):
        self.cluster.stop()
        self.a.start()
        self.cluster.status()

        self.assertFalse(self.start_application().succeeds("login"))
        self.assertNotIn("login", self.operations)

    def test_it_is_refused_even_if_no_other_server_answers(self):
        application = self.start_deceived_application()
        self.cluster.stop()
        self.operations.clear()

        self.assertFalse(application.succeeds("login"))  # has a pooled connection to it
        self.assertFalse(application.succeeds("child-login"))
        application.run("reinitialize")
        self.assertFalse(application.succeeds("login"))
        self.assertFalse(self.start_application(sections=self.deny_list).succeeds("login"))
        self.assertEqual(self.operations, [])

        # A limit in docs/security/servers.md: a new process without the deny list.
        self.start_application().succeeds("login")
        self.assertIn("login", self.operations)
