# SPDX-License-Identifier: Apache-2.0
"""The cluster's timers, and key use without a leader."""

import json

import pytest

from fixture import ClusterTest, is_ok, mechanism, reference, wait_until
from fixture.clock import Disk
from fixture.members import replace, wait_until_bound

pytestmark = pytest.mark.regression


def settings(cluster):
    return json.loads(cluster.run("cluster", "status", "--json"))["settings"]


def set_timers(cluster, *options):
    cluster.run("cluster", "set", *options)


def with_slow_disks(cluster):
    """Restarts the servers, and returns the controls of their disks by name."""
    disks = {server.name: Disk(server) for server in cluster.servers}
    cluster.stop()
    for server in cluster.servers:
        server.start()
    return disks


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

        # The other side of a partition may have newer keys.
        backup = cluster.operator(server=a)
        self.assertFalse(is_ok(backup.exchange(backup.request(backup={}, timeout_ms=500))))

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

    def test_servers_with_different_initial_timers_agree(self):
        cluster = self.start_cluster(3)
        before = wait_until(lambda: settings(cluster), "the first leader has written the settings")

        for number, server in enumerate(cluster.servers):
            server.stop()
            text = server.config.read_text()
            server.config.write_text(text.replace("_ms = 1000\n", f"_ms = {400 + 100 * number}\n"))
            server.start()

        for server in cluster.servers:
            cluster.wait_until_serving(server)
        self.assertEqual(settings(cluster), before)

    def test_a_follower_with_a_hung_disk_does_not_block_revocations(self):
        cluster = self.start_cluster(3, initial_election_ms=1500)
        disks = with_slow_disks(cluster)
        leader = cluster.leader()
        user = cluster.new_token(server=leader)
        key = user.generate_aes(LABEL=b"key")
        follower = next(server for server in cluster.servers if server is not leader)

        # Exceed the number of entries that the leader sends without an acknowledgement.
        disks[follower.name].set_sync_delay(600000)
        for _ in range(300):
            user.generate_aes()

        cluster.run("key", "suspend", "--token", "shared", "--label", "key", "--timeout", "60")
        self.assert_refused(user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")
        follower.kill()

    def test_timers_that_are_too_short_for_the_disks_can_be_corrected(self):
        cluster = self.start_cluster(3, initial_election_ms=3000)
        disks = with_slow_disks(cluster)

        # The first measurements include the servers' start, and can be too long for this timeout.
        shorten = ("cluster", "set", "--election-timeout", "400ms", "--lease", "400ms")
        wait_until(lambda: cluster.keymoot(*shorten).returncode == 0, "the round trips are short")

        # A restarted server uses its initial timeout until it has applied the log, so only one that
        # keeps running is certain to fall back.
        first, *others = cluster.servers
        wait_until(lambda: "election timeout 400 ms" in first.log(), "the short timers are in use")
        for server in others:
            server.kill()
        wait_until(lambda: "no stable leader" in first.log(), "the server uses its initial timeout")

        # A candidate waits for up to twice the timeout, so storing a vote must take longer.
        for disk in disks.values():
            disk.set_sync_delay(850)
        for server in others:
            server.start()

        set_timers(cluster, "--election-timeout", "3s", "--lease", "10s", "--timeout", "100")
        for disk in disks.values():
            disk.set_sync_delay(0)
        for server in cluster.servers:
            cluster.wait_until_serving(server)
        wait_until(lambda: settings(cluster)["election_ms"] == 3000, "the timers are corrected")

    def test_a_long_lease_delays_nothing_while_all_servers_answer(self):
        cluster = self.start_cluster(3)
        set_timers(cluster, "--lease", "1h")
        cluster.stop()
        for server in cluster.servers:
            server.start()

        cluster.new_token()  # initializing a token waits like a revocation

        wait_until_bound(cluster)
        replace(cluster, cluster.servers[2])
