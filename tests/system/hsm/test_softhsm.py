# SPDX-License-Identifier: Apache-2.0
"""Servers work around the races in SoftHSMv2's token files."""

import os
from concurrent.futures import ThreadPoolExecutor

from fixture import ClusterTest, fake_hsm, keyset, wait_until

ROUNDS = 40


class Races(ClusterTest):
    def test_a_search_does_not_damage_a_new_native_key(self):
        cluster = self.start_cluster(hsm=True, hsm_settings="mode = native")
        (server,) = cluster.servers
        user, operator = cluster.new_token(), cluster.operator()

        def count_objects():
            return len(list(server.directory.glob("hsm/tokens/*/*.object")))

        def create_keys():
            for _ in range(ROUNDS):
                user.generate_aes(TOKEN=True, SENSITIVE=True)
                user.generate_ec(TOKEN=True)
                user.import_secret(os.urandom(32))

        before = count_objects()
        with ThreadPoolExecutor() as pool:
            creation = pool.submit(create_keys)
            while not creation.done():
                keyset.listed_sets(operator)  # makes the server search for key sets
            creation.result()

        self.assertEqual(count_objects(), before + 3 * ROUNDS)
        self.assertEqual(cluster.status().hsm.restarts, 0)

    def test_a_token_that_is_unreadable_for_one_call_stays_in_use(self):
        """This happens when another process, such as `keymoot hsm status`, logs in."""
        cluster = self.start_cluster(hsm=True)
        (server,) = cluster.servers
        fake_hsm.install(server)
        cluster.restart()
        keyset.wait_for_status(cluster, server, "up")

        with fake_hsm.setting(server, "error", "C_GetTokenInfo 1") as calls:
            wait_until(lambda: calls() > 2, "the call has been repeated")
        self.assertEqual(cluster.status().hsm.restarts, 0)
