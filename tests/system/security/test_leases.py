# SPDX-License-Identifier: Apache-2.0
"""What a server that has lost contact with the others may still do with a key."""

import re

import pytest

from fixture import GCM, TEST_POLICY, USER_PIN, ClusterTest, is_ok, mechanism, outcome, reference
from fixture import template, wait_until, wire
from fixture.agent import Agent, encode, write_private
from fixture.application import Application, run_pkcs11_tool
from fixture.backup import take_backup
from fixture.kmip import Gateway
from fixture.kmip_case import decrypt, encrypt
from fixture.members import PEER_PORT_OFFSET
from fixture.network import Network
from fixture.rotation import GCM_ONLY
from fixture.ttlv import KmipClient, date

REFUSING_POLICY = """\
  - {id: not-yet, who: client/app, class: held, forbid: [encrypt, wrap]}
classes:
  held: {label: held}
  waiting: {label: waiting*, rotation: {mode: staged, backup_first: true}}
  slow: {label: canceled, destruction: {wait: 30d}}
"""


def encryption(key):
    return {
        "operation": "ENCRYPT",
        "key": reference(key),
        "mechanism": mechanism("AES_ECB"),
        "data": bytes(16),
    }


class Leases(ClusterTest):
    @pytest.mark.namespaces
    def test_a_suspension_waits_for_the_lease_of_a_server_that_is_cut_off(self):
        network = Network(self)
        cluster = self.start_cluster(3)
        user = cluster.new_token()
        key = user.generate_aes()
        officer = cluster.officer(user.token)
        isolated = next(server for server in cluster.servers[1:] if server is not cluster.leader())
        client = cluster.connect("client/app", user.token, user.ticket, isolated)
        self.assert_ok(client.encrypt(key))

        port = re.search(r"peer_address = .*:(\d+)", isolated.config.read_text())[1]
        network.drop(f"tcp dport {port}")
        self.assert_ok(officer.set_state("KEY_SUSPENDED", key))

        self.assertEqual(outcome(client.call_once(use=encryption(key))), "RETRY_OTHER")

    def test_a_strict_token_needs_a_majority_although_the_lease_lasts(self):
        cluster = self.start_cluster(3)
        cluster.run("cluster", "set", "--lease", "10m")
        leader = cluster.leader()
        ordinary = cluster.new_token("ordinary", server=leader)
        strict = cluster.new_token("strict", server=leader)
        ordinary_key, strict_key = ordinary.generate_aes(), strict.generate_aes()
        self.assert_ok(cluster.officer(strict.token).call(token_set={"is_strict": True}))
        self.assert_ok(strict.encrypt(strict_key))

        with cluster.commits_stalled(leader):
            reply = strict.call_once(use=encryption(strict_key), timeout_ms=1000)
            self.assertFalse(is_ok(reply), "the key was used without a majority")
            self.assertIsNone(reply.WhichOneof("result"))
            self.assert_ok(ordinary.encrypt(ordinary_key))


class LaggingServer(ClusterTest):
    def setUp(self):
        self.network = Network(self)
        self.cluster = self.start_cluster(3)
        self.cluster.run("cluster", "set", "--lease", "10m")
        self.leader = self.cluster.leader()
        self.lagging = next(server for server in self.cluster.servers if server is not self.leader)
        self.user = self.cluster.new_token(server=self.leader)
        _, self.key = self.user.generate_ec(LABEL=b"old", ID=b"\1")

    def cut_off(self):
        self.cluster.run("cluster", "transfer-leader", self.leader.name)
        self.cluster.operator(server=self.lagging).list_tokens()
        self.network.drop(f"tcp dport {self.lagging.address[1] + PEER_PORT_OFFSET}")


@pytest.mark.namespaces
class Lookups(LaggingServer):
    def assert_unanswered(self, client, *requests):
        pending = [(client.clone(), fields) for fields in requests]
        for connection, fields in pending:
            connection.send(connection.request(timeout_ms=1000, **fields))
        for connection, fields in pending:
            self.assertNotEqual(connection.receive().verdict, wire.Reply.ANSWER, fields)

    def test_only_what_a_client_finds_is_answered_without_the_leader(self):
        strict = self.cluster.new_token("strict", server=self.leader)
        strict.generate_aes()
        self.assert_ok(self.cluster.officer(strict.token).call(token_set={"is_strict": True}))
        self.assert_ok(self.user.put_secret("password", b"value"))
        _, staged = self.user.generate_ec(LABEL=b"staged", ID=b"\2")
        self.assert_ok(self.user.rotate(staged, "STAGED"))

        self.cut_off()
        new = self.user.generate_aes(LABEL=b"new")
        reader = self.cluster.connect(token=self.user.token, server=self.lagging).login()

        found = self.assert_ok(reader.call_once(object_find={})).objects.objects
        self.assertNotIn(new.id, [each.id for each in found])

        self.assert_unanswered(
            reader,
            {"object_find": {"template": template(LABEL=b"new")}},
            {"object_find": {}, "min_index": self.user.find().index},
            {"object_find": {}, "token": strict.token.id, "ticket": strict.ticket},
            {"object_get": {"key": reference(new)}},
            {"object_get": {"key": {"secret": "password"}}},
            {"key_list": {}},
        )
        self.assert_unanswered(self.cluster.officer(server=self.lagging), {"token_list": {}})

        # These must not return while the lagging server can still find the previous version.
        changes = (
            {"key_rotate": {"key": reference(self.key), "mode": "ROTATION_STAGED"}},
            {"key_promote": {"key": {"id": staged.id, "version": 2}}},
            {"secret_put": {"name": "password", "value": b"next"}},
            {"secret_delete": {"key": {"secret": "password"}}},
        )
        numbered = [fields | {"change": self.user.next_change()} for fields in changes]
        for _ in range(2):
            self.assert_unanswered(self.user, *numbered)

    def test_a_command_destroys_no_key_whose_label_only_seems_unique(self):
        self.cut_off()
        self.user.generate_ec(LABEL=b"old", ID=b"\2")

        config, pin = self.cluster.directory / "client.conf", self.cluster.directory / "pin"
        config.write_text(re.sub("zone = .", f"zone = {self.lagging.name}", config.read_text()))
        pin.touch(0o600)
        pin.write_bytes(USER_PIN)
        options = ["--token", "shared", "--pin-file", pin, "--yes"]
        result = self.cluster.keymoot("key", "destroy", "old", *options, config=config)

        self.assertIn("more than one key", result.stderr)
        self.assertEqual(len(self.user.find().objects.objects), 4)

    def test_a_new_process_signs_without_a_leader_and_no_process_misses_its_own_key(self):
        writer, reader = (
            Application(self.cluster, zone=self.leader.name, settings="timeout_ms = 2000")
            for _ in range(2)
        )
        self.addCleanup(writer.close)
        self.addCleanup(reader.close)

        self.cut_off()
        wait_until(lambda: writer.succeeds("login") and writer.succeeds("generate"), "a new key")
        wait_until(lambda: reader.succeeds("login"), "the reader has seen the leader's index")
        for server in set(self.cluster.servers) - {self.lagging}:
            server.kill()

        config, pin = self.cluster.directory / "client.conf", self.cluster.directory / "pin"
        pin.touch(0o600)
        pin.write_bytes(USER_PIN)
        options = ["--token", "shared", "--pin-file", pin, "--out", pin.with_name("signature")]
        self.cluster.run("sign", config, "--key", "old", *options, config=config)

        tool = run_pkcs11_tool(config, "--sign", "--id", "01", "-m", "ECDSA-SHA256", "-i", config)
        self.assertEqual(tool.returncode, 0, tool.stderr)

        wait_until(lambda: reader.succeeds("login"), "the reader logs in again")
        reader.run("find-profiles")
        self.assertNotIn("object_find", reader.log())
        self.assertFalse(writer.succeeds("list"))


@pytest.mark.namespaces
class Refusals(LaggingServer):
    def config(self, server, identity="client/app"):
        path = self.cluster.config(identity).rename(self.cluster.directory / f"{server.name}.conf")
        path.write_text(re.sub("zone = .", f"zone = {server.name}", path.read_text()))
        return path

    def command(self, server, *arguments):
        pin = self.cluster.directory / "pin"
        write_private(pin, USER_PIN)
        options = ["--token", "shared", "--pin-file", pin]
        return self.cluster.keymoot(*arguments, *options, config=self.config(server))

    def back_up(self):
        self.config(self.leader, "operator/ops").rename(self.cluster.directory / "operator.conf")
        take_backup(self.cluster)

    def commit(self, client, **fields):
        """The change is applied, but its reply waits for the lease of the lagging server."""
        self.assertEqual(outcome(client.call_once(timeout_ms=1000, **fields)), "UNDECIDED")

    def test_no_refusal_is_final_that_the_leader_has_overturned(self):
        self.cluster.apply_policy(TEST_POLICY + REFUSING_POLICY)
        user, officer = self.user, self.cluster.officer(self.user.token, self.leader)
        other = self.cluster.new_token("other", "client/rival", self.leader)
        labels = ("resumed", "canceled", "held", "waiting")
        keys = {label: user.generate_aes(LABEL=label.encode()) for label in labels}
        _, signing = user.generate_ec({"LABEL": b"waiting-ec"}, LABEL=b"waiting-ec")
        transparent = user.generate_aes(EXTRACTABLE=False, **GCM_ONLY)
        old = self.assert_ok(user.encrypt(transparent, GCM)).use.data
        foreign = other.generate_aes()
        target = user.generate_aes()
        blank = self.cluster.connect(server=self.leader)
        blank.token = self.assert_ok(blank.init_token("blank")).token_init.token

        self.assert_ok(user.rotate(transparent, "TRANSPARENT"))
        self.assert_ok(officer.set_state("KEY_SUSPENDED", transparent, version=1))
        self.assert_ok(officer.set_state("KEY_SUSPENDED", keys["resumed"]))
        self.assert_ok(user.destroy_key(keys["canceled"]))
        self.assert_ok(user.rotate(signing))
        keys["waiting"] = self.assert_ok(user.rotate(keys["waiting"])).objects.objects[0]
        self.assert_ok(officer.call(identity_revoke={"who": "client/rival", "kind": "SUSPEND"}))
        agent = Agent(self, self.cluster, self.config(self.lagging), "shared").start()

        version = self.assert_ok(officer.call(policy_get={})).policy.version

        self.cut_off()
        self.back_up()
        for key in (keys["resumed"], transparent):
            self.commit(officer, key_state={"state": "KEY_ACTIVE", "ids": [key.id]})
        self.commit(user, key_destroy={"key": reference(keys["canceled"]), "cancels": True})
        self.commit(officer, identity_revoke={"who": "client/rival", "kind": "RESUME"})
        text = (TEST_POLICY + REFUSING_POLICY.split("\n", 1)[1]).encode()
        self.commit(officer, policy_apply={"text": text, "expect_version": version})
        self.commit(blank.as_so(), pin_init={"pin": USER_PIN})

        cases = {label: (user, encryption(key)) for label, key in keys.items()}
        cases["identity"] = (other, encryption(foreign))
        decryption = {"operation": "DECRYPT", "mechanism": GCM, "data": old}
        cases["old version"] = (user, decryption | {"key": reference(transparent)})
        cases["rewrap"] = (user, encryption(target) | {"rewrap": {}})
        for name, (owner, use) in cases.items():
            with self.subTest(name):
                self.assert_ok(owner.clone().call(use=use))
                login = (owner.identity, owner.token, owner.ticket)
                client = self.cluster.connect(*login, self.lagging)
                reply = client.call_once(use=use, timeout_ms=1000)

                is_covered_by_lease = name not in ("waiting", "old version", "rewrap")
                self.assertEqual(reply.is_unconfirmed, is_covered_by_lease)
                self.assertEqual(reply.verdict == wire.Reply.ANSWER, is_covered_by_lease)

        with self.subTest("first PIN"):
            blank.login()
            client = self.cluster.connect(token=blank.token, server=self.lagging)
            reply = client.exchange(client.login_request(USER_PIN, timeout_ms=1000))
            self.assertNotEqual(reply.verdict, wire.Reply.ANSWER, reply.reason)

        # The client library goes on to another server. Verifiers ask again before they refuse.
        data, result = self.cluster.directory / "operator.conf", self.cluster.directory / "result"
        for server, *arguments in (
            (self.lagging, "encrypt", data, "--key", "held", "--out", result.with_suffix(".1")),
            (self.leader, "sign", data, "--key", "waiting-ec", "--version", "2", "--out", result),
            (self.lagging, "verify", data, "--key", "waiting-ec", "--signature", result),
        ):
            process = self.command(server, *arguments)
            self.assertEqual(process.returncode, 0, process.stderr)

        signature = "vault:v2:" + encode(result.read_bytes())
        body = {"input": encode(data.read_bytes()), "signature": signature}
        self.assertTrue(agent.data("POST", "shared/verify/waiting-ec", body)["valid"])

    def test_a_kmip_gateway_finds_what_was_added_through_another_server(self):
        near_leader = Gateway(self, self.cluster, "shared", self.config(self.leader)).start()
        port = near_leader.address[1] + 1
        gateway = Gateway(self, self.cluster, "shared", self.config(self.lagging), port).start()
        files = near_leader.add_client("db")
        writer = self.enterContext(KmipClient(near_leader.address, files))
        reader = self.enterContext(KmipClient(gateway.address, files))
        writer.create("old")

        self.cut_off()
        uid = writer.create("new", {"Object Group": "new", "Activation Date": date(0)})

        # The gateway applies this condition itself, to a search that also finds the old key.
        self.assertEqual(reader.locate(values={"Object Group": "new"}), [uid])
        self.assertEqual(decrypt(reader, encrypt(writer, uid)), b"text")

        self.network.restore()  # or the server would delay its stop for the waiting requests

    def test_a_refusal_is_decided_again_and_recorded_once(self):
        self.cluster.apply_policy(TEST_POLICY + REFUSING_POLICY)
        held, key = (self.user.generate_aes(LABEL=label) for label in (b"held", b"waiting"))
        waiting = self.assert_ok(self.user.rotate(key)).objects.objects[0]
        client = self.cluster.connect("client/app", self.user.token, self.user.ticket, self.lagging)

        denied = client.request(use=encryption(held), id=7)
        batch = self.assert_ok(client.call(batch={"messages": [denied.SerializeToString()] * 2}))
        for reply in (client.exchange(denied), *map(wire.Reply.FromString, batch.batch.messages)):
            self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", rule="not-yet")
            self.assertFalse(reply.is_unconfirmed)

        def denials():
            return sum(each.get("rule") == "not-yet" for each in self.lagging.audit_records())

        wait_until(lambda: denials() >= 3, "the denials are recorded")
        self.assertEqual(denials(), 3)

        self.cut_off()
        self.back_up()
        client.send(client.request(use=encryption(waiting)))
        self.network.restore()
        reply = client.receive()
        self.assertTrue(is_ok(reply) or reply.verdict != wire.Reply.ANSWER, reply.reason)

        # Without any leader, a refusal that the lease covers reaches the user.
        for server in set(self.cluster.servers) - {self.lagging}:
            server.kill()
        data = self.cluster.directory / "operator.conf"
        process = self.command(self.lagging, "encrypt", data, "--key", "held", "--out", f"{data}.1")
        self.assertEqual(process.returncode, 11, process.stderr)
        self.assertIn("not-yet", process.stderr)
