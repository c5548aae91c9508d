# SPDX-License-Identifier: Apache-2.0
"""The notice by which clients learn of a server's removal needs no approval."""

import ssl

from fixture import ClusterTest, members, wait_until, wire


class RemovalNotice(ClusterTest):
    def test_it_must_be_signed_and_name_only_the_removed_server(self):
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

        def notice(name, keys, signer="ops", certificate="ops"):
            pki = cluster.directory / "pki"
            text = f"keymoot revocation\0{name}\0".encode() + keys
            return wire.Revocation(
                name=name,
                tls_keys=keys,
                signature=members.sign(pki / f"{signer}.key", text),
                certificates=[ssl.PEM_cert_to_DER_cert((pki / f"{certificate}.crt").read_text())],
            ).SerializeToString()

        def store(packed):
            return operator.call(cluster_remove={"id": gone.id, "notice": packed})

        self.assert_refused(store(bytes(20000)), "ARGUMENTS_BAD", "16 KiB")
        for packed in [
            notice(member.name, member.tls_keys),
            notice(member.name, gone.tls_keys),
            notice(gone.name, gone.tls_keys + member.tls_keys),
            notice(gone.name, gone.tls_keys) + notice(member.name, member.tls_keys),
        ]:
            self.assert_refused(store(packed), "ARGUMENTS_BAD", "removed server")

        for packed in [
            wire.Revocation(name=gone.name, tls_keys=gone.tls_keys).SerializeToString(),
            notice(gone.name, gone.tls_keys, signer="a"),
            notice(gone.name, gone.tls_keys, signer="a", certificate="a"),
            b"\xff",
        ]:
            self.assert_refused(store(packed), "ARGUMENTS_BAD", "not signed by an operator")

        cluster.run("cluster", "remove", "--id", str(gone.id), "--yes")
        wait_until(lambda: status().removed[0].has_notice, "the genuine notice is stored")
