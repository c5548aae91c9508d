# SPDX-License-Identifier: Apache-2.0
"""Text from servers and applications cannot control the operator's shell or terminal."""

import json

import pytest

from fixture import ClusterTest, ck
from fixture.impostor import Impostor

pytestmark = pytest.mark.regression

HOSTILE = "x\x1b[2J\n\x9b\u202ey"
SANITIZED = "x?[2J??????y"

INVALID_MEMBERS = [
    {"address": "h$(id):1"},
    {"address": "-oProxyCommand:1"},
    {"peer_address": "h:1'"},
    {"name": "-a"},
    {"zone": "<b>"},
]


def member(number, **fields):
    names = {"name": "abc"[number - 1], "zone": "z", "address": "host:1", "peer_address": "host:2"}
    return {"id": number, "role": "voter", "is_up": True} | names | fields


def status(leader, **fields):
    servers = [member(1, is_leader=True, **leader), member(2), member(3)]
    defaults = {
        "cluster": "c",
        "leader": 1,
        "answered_by": 1,
        "lease_valid": True,
        "servers": servers,
    }
    return {"cluster_status": defaults | fields}


class CompromisedServer(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.impostor = Impostor(self.cluster, self.cluster.servers[0])
        self.addCleanup(self.impostor.close)

    def preview_drill(self, reply):
        tokens = {"token_list": {}}
        self.impostor.answer = lambda request: tokens if request.HasField("token_list") else reply
        config = self.cluster.directory / "client.conf"
        load = ["--client-config", config, "--token", "unused", "--pin-file", "unused"]
        options = [*load, "--run", "ssh {host}", "--dry-run"]
        return self.cluster.keymoot("drill", "run", "kill-leader", *options)

    def test_a_drill_shows_the_whole_command(self):
        for fields, host in ({}, "host"), ({"address": "[::1]:1"}, "::1"):
            shown = self.preview_drill(status(fields)).stderr
            self.assertRegex(shown, f"ssh {host} '[^']*kill -KILL[^']*'")

    def test_a_drill_refuses_invalid_names_and_addresses(self):
        self.assertEqual(self.preview_drill(status({})).returncode, 0)

        # The client retries after an invalid reply until its deadline.
        config = self.cluster.directory / "operator.conf"
        config.write_text("timeout_ms = 500\n" + config.read_text())

        replies = [status(fields) for fields in INVALID_MEMBERS]
        for reply in replies + [status({"address": ""}), status({}, cluster="<b>")]:
            result = self.preview_drill(reply)
            self.assertNotEqual(result.returncode, 0, reply)
            self.assertNotIn("kill -KILL", result.stderr)

    def test_the_status_shows_any_number_of_servers(self):
        for n in 16, 32, 50:
            servers = [member(1, id=i, name=f"s{i}") for i in range(1, n + 1)]
            for server in servers:
                server["address"] = "%s:%d" % self.cluster.servers[0].address
            self.impostor.reply = status({}, servers=servers)
            self.assertGreaterEqual(self.cluster.keymoot("cluster", "status").returncode, 0)

    def test_free_text_is_sanitized(self):
        servers = [member(1, is_up=False, problem=HOSTILE, role=HOSTILE)]
        refusal = {"rv": ck.CKR_GENERAL_ERROR, "reason": HOSTILE}

        for self.impostor.reply in status({}, servers=servers), refusal:
            for options in [], ["--json"]:
                result = self.cluster.keymoot("cluster", "status", *options)
                self.assertIn(SANITIZED, result.stdout + result.stderr)
                self.assertNotRegex(result.stdout + result.stderr, "[\x1b\x9b\u202e]")


class HonestServer(ClusterTest):
    def test_an_invalid_member_is_not_added(self):
        operator = self.start_cluster().operator()

        for fields in INVALID_MEMBERS:
            reply = operator.call(cluster_add={"server": member(2, **fields)})
            self.assert_refused(reply, "ARGUMENTS_BAD", "invalid server")

    def test_an_unknown_role_makes_no_voter(self):
        operator = self.start_cluster().operator()

        for role in "spare", "Standby":
            reply = operator.call_once(cluster_add={"server": member(2, role=role)})
            self.assert_refused(reply, "ARGUMENTS_BAD", "voter or standby")

    def test_labels_are_printed_without_control_characters(self):
        cluster = self.start_cluster()
        user = cluster.new_token()
        nul_overlong_surrogate_truncated = b"\0" b"\xc0\x9b" b"\xed\xa0\x80" b"\xe2\x80"
        user.generate_aes(LABEL=f'"é{HOSTILE}'.encode() + nul_overlong_surrogate_truncated)

        (key,) = json.loads(cluster.run("key", "list", "--token", "shared", "--json"))["keys"]
        escaped = r'"éx\x1b[2J\x0a\xc2\x9b\xe2\x80\xaey\x00\xc0\x9b\xed\xa0\x80\xe2\x80'
        self.assertEqual(key["label"], escaped)
        self.assertIn(escaped, cluster.run("key", "list", "--token", "shared"))

        self.assert_refused(user.init_token("a\u202eb"), "ARGUMENTS_BAD", "control characters")
        self.assert_ok(user.init_token("aéb"))
