# SPDX-License-Identifier: Apache-2.0
"""What a server that has lost contact with the others may still do with a key."""

import re

import pytest

from fixture import USER_PIN, ClusterTest, is_ok, mechanism, outcome, reference, template
from fixture import wait_until, wire
from fixture.application import Application, run_pkcs11_tool
from fixture.members import PEER_PORT_OFFSET
from fixture.network import Network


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


@pytest.mark.namespaces
class Lookups(ClusterTest):
    def setUp(self):
        self.network = Network(self)
        self.cluster = self.start_cluster(3)
        self.cluster.run("cluster", "set", "--lease", "10m")
        self.leader = self.cluster.leader()
        self.lagging = next(server for server in self.cluster.servers if server is not self.leader)
        self.user = self.cluster.new_token(server=self.leader)
        _, self.key = self.user.generate_ec(LABEL=b"old", ID=b"\1")

    def cut_off(self):
        self.cluster.run("cluster", "transfer-leader", "--server", self.leader.name)
        self.cluster.operator(server=self.lagging).list_tokens()
        self.network.drop(f"tcp dport {self.lagging.address[1] + PEER_PORT_OFFSET}")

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
