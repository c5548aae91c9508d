# SPDX-License-Identifier: Apache-2.0
"""The module's round trips do not grow with an application's work."""

import time

from fixture import ClusterTest
from fixture.application import Application
from fixture.forwarder import Forwarder

from .repeated_calls import RepeatedCalls

# The module renews what it reuses every second, so a slow machine needs more round trips.
RENEWALS_PER_S = 3


class RepeatingApplication(Application):
    COMMANDS = RepeatedCalls


class RoundTripTest(ClusterTest):
    def start(self, size=1, round_trip_ms=0):
        self.cluster = cluster = self.start_cluster(size)
        self.user = cluster.new_token()
        self.links = [
            self.enterContext(Forwarder(cluster, server, round_trip_ms))
            for server in cluster.servers
        ]

        self.application = RepeatingApplication(cluster)
        self.addCleanup(self.application.close)
        self.application.run("login")

    def count(self, work):
        """Returns the round trips of a function, or of a command of the application."""
        before = sum(link.n_round_trips for link in self.links)
        work() if callable(work) else self.application.run(work)
        return sum(link.n_round_trips for link in self.links) - before

    def assert_at_most(self, limit, work):
        start = time.monotonic()
        count = self.count(work)
        self.assertLessEqual(count, limit + RENEWALS_PER_S * int(time.monotonic() - start), work)


class ShortCalls(RoundTripTest):
    def test_short_calls_with_a_readable_session_key_run_in_the_module(self):
        self.start()

        for command in "encrypt-in-parts", "alternate-mechanisms", "exchange-messages":
            self.application.run("import-key readable")
            self.assert_at_most(4, f"{command} 200")

    def test_a_key_that_is_used_twice_or_is_sensitive_is_not_exported(self):
        self.start()

        self.application.run("import-key readable", "encrypt-in-parts 2")
        self.application.run("import-key sensitive")
        self.assertEqual(self.count("encrypt-in-parts 10"), 10)
        self.assertEqual(self.cluster.final_audit_records("object.export"), [])

    def test_random_bytes_need_only_a_seed_and_never_repeat(self):
        self.start()

        self.assert_at_most(1, "generate-random 500 32")
        self.assertGreater(self.cluster.count_requests()["random"], 0)
        self.assert_at_most(1, "generate-random 1 1000000")
        self.application.run("compare-random-with-child")
