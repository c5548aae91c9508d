# SPDX-License-Identifier: Apache-2.0
"""The cluster's timers, and key use without a leader."""

import json

from fixture import ClusterTest, mechanism, reference, slow, wait_until


def settings(cluster):
    return json.loads(cluster.run("cluster", "status", "--json"))["settings"]


class Timers(ClusterTest):
    def test_a_server_without_a_quorum_uses_keys_although_it_is_behind_the_client(self):
        cluster = self.start_cluster(2)
        a, b = cluster.servers
        user = cluster.new_token(server=a)
        key = user.generate_aes()
        use = {
            "operation": "ENCRYPT",
            "key": reference(key),
            "mechanism": mechanism("AES_ECB"),
            "data": bytes(16),
        }
        reply = self.assert_ok(cluster.operator(server=a).call(cluster_set={"lease_ms": 600000}))

        b.kill()

        # The client may have had a reply from a leader that told nobody else of its last commit.
        self.assert_ok(user.exchange(user.request(use=use, min_index=reply.index + 1000)))

    def test_invalid_settings_change_nothing(self):
        cluster = self.start_cluster()
        operator = cluster.operator()
        self.assert_ok(operator.call(cluster_set={"election_ms": 2000, "lease_ms": 7000}))

        for change in (
            {"election_ms": 99},
            {"election_ms": 7001},
            {"election_ms": 10001, "lease_ms": 60000},
            {"lease_ms": 1999},
            {"lease_ms": 3600001},
            {"leader_zone": "a"},
            {"leader_zone": "a\nb", "sets_leader_zone": True},
        ):
            with self.subTest(change):
                self.assert_refused(operator.call(cluster_set=change), "ARGUMENTS_BAD")

        self.assertEqual(
            settings(cluster), {"election_ms": 2000, "lease_ms": 7000, "leader_zone": None}
        )

    @slow
    def test_servers_with_different_initial_timers_agree(self):
        cluster = self.start_cluster(3)
        before = wait_until(lambda: settings(cluster), "the first leader has written the settings")

        for number, server in enumerate(cluster.servers):
            server.stop()
            text = server.config.read_text()
            server.config.write_text(text.replace("_ms = 1000\n", f"_ms = {400 + 100 * number}\n"))
            server.start()

        for server in cluster.servers:
            wait_until(lambda: cluster.member_status(server)["serving"], f"{server.name} serves")
        self.assertEqual(settings(cluster), before)
