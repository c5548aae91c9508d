# SPDX-License-Identifier: Apache-2.0
"""What a server that has lost contact with the others may still do with a key."""

import re

import pytest

from fixture import ClusterTest, is_ok, mechanism, outcome, reference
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
