# SPDX-License-Identifier: Apache-2.0
"""The output of `keymoot cluster status` for servers that are out of service."""

from fixture import ClusterTest, wait_until


class Status(ClusterTest):
    def test_a_server_without_a_majority_is_up_but_not_serving(self):
        cluster = self.start_cluster(2)
        a, b = cluster.servers
        wait_until(lambda: cluster.member_status(a)["serving"], "server a serves")

        b.kill()

        wait_until(lambda: "majority" in (cluster.member_status(a)["problem"] or ""), "a says why")
        self.assertTrue(cluster.member_status(a)["up"])
        self.assertFalse(cluster.member_status(a)["serving"])
        self.assertIn("not serving: a: ", cluster.run("cluster", "status"))
