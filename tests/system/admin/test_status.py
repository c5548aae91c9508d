# SPDX-License-Identifier: Apache-2.0
"""The output of `keymoot cluster status`: round trips, lag, and why a server does not serve."""

import json

from fixture import TEST_POLICY, ClusterTest, wait_until
from fixture.backup import take_backup


class Status(ClusterTest):
    def test_a_server_without_a_majority_is_up_but_not_serving(self):
        cluster = self.start_cluster(2)
        a, b = cluster.servers
        cluster.wait_until_serving(a)

        b.kill()

        wait_until(lambda: "majority" in (cluster.member_status(a)["problem"] or ""), "a says why")
        self.assertTrue(cluster.member_status(a)["up"])
        self.assertFalse(cluster.member_status(a)["serving"])
        self.assertIn("error: server a is not serving: ", cluster.run("cluster", "status"))

    def test_a_server_without_a_lease_does_not_say_none_for_unknown(self):
        cluster = self.start_cluster(2)
        a, b = cluster.servers
        user = cluster.new_token()
        take_backup(cluster)
        user.generate_aes()

        def status():
            return json.loads(cluster.run("cluster", "status", "--json"))

        wait_until(lambda: cluster.status(a).keys_since_backup == 1, "a knows the key")
        b.kill()
        wait_until(lambda: not status()["lease_valid"], "the lease has expired")
        self.assertRegex(
            cluster.run("cluster", "status"),
            r"last backup: .* ago \(index \d+\), or later\n"
            r"newer keys: 1 \(may be out of date\)\nopen alerts: unknown\n",
        )
        self.assertEqual(status()["keys_since_backup"], 1)

        # After a restart, it does not know which of its entries are committed.
        a.stop()
        a.start()
        wait_until(lambda: cluster.keymoot("cluster", "status").returncode == 0, "a answers")
        text = cluster.run("cluster", "status")
        self.assertIn("last backup: unknown; keys without a backup: unknown\n", text)
        self.assertNotRegex(text.partition("\n\n")[0], r"none|\b0\b")
        self.assertNotIn("cluster upgrade", text)

        report = status()
        self.assertEqual(report["last_backup"], dict.fromkeys(["index", "time_ms", "age_s"]))
        for name in "keys_since_backup", "open_alerts", "blocked_identities":
            self.assertIsNone(report[name], name)
        self.assertEqual([server["lag"] for server in report["servers"]], [None, None])

        doctor = cluster.keymoot("doctor", "--json", "--dir", cluster.directory / "none")
        results = {(r["check"], r["status"]): r for r in json.loads(doctor.stdout)["results"]}
        self.assertIn("the last backup is unknown", results["backup", "skipped"]["message"])
        self.assertFalse(results.keys() & {("backup", "ok"), ("warnings", "ok")})

    def test_every_server_reports_its_round_trips_and_a_lost_one_lags(self):
        cluster = self.start_cluster(3)
        cluster.apply_policy(TEST_POLICY)  # the starter policy would add a finding
        leader = cluster.leader()
        follower, lost = (server for server in cluster.servers if server is not leader)

        def measured_by_follower():
            return set(cluster.member_status(follower)["round_trips_ms"])

        wait_until(lambda: measured_by_follower() == {leader.name, lost.name}, "both are measured")
        text = cluster.run("cluster", "status")
        self.assertRegex(text, r"ROUND TRIP \(ms\) +a +b +c *\nfrom a +- ")
        self.assertLessEqual(max(len(line) for line in text.splitlines()), 100)

        lost.kill()
        cluster.new_token(server=leader)

        wait_until(lambda: measured_by_follower() == {leader.name}, "the lost server is left out")
        self.assertGreater(cluster.member_status(lost)["lag"], 0)

    def test_a_follower_notices_peers_that_are_connected_but_silent(self):
        cluster = self.start_cluster(3)
        leader = cluster.leader()
        follower, other = (server for server in cluster.servers if server is not leader)
        operator = cluster.operator(server=follower)

        def problem():
            return operator.call(cluster_status={}).cluster_status.problem

        with leader.paused(), other.paused():
            wait_until(lambda: "majority of the servers is lost" in problem(), "it says why")

    def test_a_server_whose_hsm_is_not_in_use_says_so(self):
        cluster = self.start_cluster(hsm=True)
        (server,) = cluster.servers
        cluster.wait_until_serving(server)

        server.stop()
        (server.directory / "hsm" / "pin").write_text("wrong-pin\n")
        cluster.start()

        wait_until(
            lambda: "its HSM is stopped" in (cluster.member_status(server)["problem"] or ""),
            "the status names the HSM",
        )
        self.assertFalse(cluster.member_status(server)["serving"])
