# SPDX-License-Identifier: Apache-2.0
"""The notice by which clients learn of a server's removal needs no approval."""

from fixture import ClusterTest, wait_until, wire


class RemovalNotice(ClusterTest):
    def test_it_can_name_only_the_removed_server(self):
        cluster = self.start_cluster(3)
        leader = cluster.leader()
        operator = cluster.operator(server=leader)

        def status():
            return operator.call(cluster_status={}).cluster_status

        wait_until(lambda: all(server.tls_keys for server in status().servers), "all are bound")
        gone, member = [server for server in status().servers if server.id != leader.id]
        cluster.servers[gone.id - 1].stop()
        self.assert_ok(operator.call(cluster_remove={"id": gone.id}))
        wait_until(lambda: any(server.is_revoked for server in status().removed), "it is revoked")

        def notice(name, keys):
            return wire.Revocation(name=name, tls_keys=keys).SerializeToString()

        for packed in [
            notice(member.name, member.tls_keys),
            notice(member.name, gone.tls_keys),
            notice(gone.name, gone.tls_keys + member.tls_keys),
            notice(gone.name, gone.tls_keys) + notice(member.name, member.tls_keys),
            b"\xff",
        ]:
            reply = operator.call(cluster_remove={"id": gone.id, "notice": packed})
            self.assert_refused(reply, "ARGUMENTS_BAD", "removed server")

        cluster.run("cluster", "remove", "--id", str(gone.id), "--yes")
        wait_until(lambda: status().removed[0].has_notice, "the genuine notice is stored")
