# SPDX-License-Identifier: Apache-2.0
"""The module's round trips do not grow with an application's work."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fixture import ClusterTest, ck, made, wait_until
from fixture.application import Application
from fixture.forwarder import Forwarder

from .repeated_calls import RepeatedCalls

# The module renews what it reuses every second, so a slow machine needs more round trips.
RENEWALS_PER_S = 3

# A slow machine must not cause a second attempt.
PATIENT = "timeout_ms = 120000\nattempt_timeout_ms = 60000\n"


class RepeatingApplication(Application):
    COMMANDS = RepeatedCalls


class RoundTripTest(ClusterTest):
    def start(self, size=1, round_trip_ms=0, settings=""):
        self.cluster = cluster = self.start_cluster(size)
        self.user = cluster.new_token()
        self.links = [
            self.enterContext(Forwarder(cluster, server, round_trip_ms))
            for server in cluster.servers
        ]

        self.application = RepeatingApplication(cluster, settings=settings)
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

    def test_a_derived_secret_is_exported_once(self):
        self.start()

        self.application.run("derive-secret")
        self.assertEqual(len(self.cluster.final_audit_records("object.export")), 1)

    def test_random_bytes_need_only_a_seed_and_never_repeat(self):
        self.start()

        self.assert_at_most(1, "generate-random 500 32")
        self.assertGreater(self.cluster.count_requests()["random"], 0)
        self.assert_at_most(1, "generate-random 1 1000000")
        self.application.run("compare-random-with-child")


class Listing(RoundTripTest):
    def fill(self, n_objects, **attributes):
        """Returns the objects, whose labels are their numbers."""

        def create(numbers):
            user = self.user.clone()
            template = {"CLASS": ck.CKO_DATA, "TOKEN": True} | attributes
            return [made(user.create(LABEL=b"%d" % i, **template)) for i in numbers]

        with ThreadPoolExecutor(8) as pool:
            shares = list(pool.map(create, (range(i, n_objects, 8) for i in range(8))))
        return [shares[i % 8][i // 8] for i in range(n_objects)]

    def test_reading_listed_objects_needs_no_server(self):
        self.start()
        self.fill(300)
        self.assert_at_most(5, lambda: self.application.run("find-all", "read-labels 0 299"))

    def test_a_search_after_a_listing_sees_other_changes_at_once(self):
        self.start()
        objects = self.fill(20)

        self.application.run("find-all")
        self.assert_ok(self.user.destroy(objects[1]))
        self.application.run("find-label 1 0")

    def test_a_process_sees_its_own_changes_at_once(self):
        self.start()
        self.fill(20)

        self.application.run("find-all", "find-label 1", "set-label new", "read-labels new")
        self.application.run("find-label 1 0", "find-label new")
        self.application.run("find-all", "create-data 2", "find-label 2 2")
        self.application.run("find-all", "find-label 3", "destroy-private-key", "find-label 3 0")

    def test_other_changes_are_seen_within_a_second(self):
        self.start()
        objects = self.fill(20, PRIVATE=True)
        hide = "format: 1\nrules: [{id: a, who: [operator/*, officer/*, auditor/*], allow: all}]\n"

        self.application.run("find-all")
        self.assert_ok(self.user.set(objects[0], LABEL=b"new"))
        time.sleep(1)
        self.application.run("read-labels new")

        self.application.run("find-all", "logout", "find-label 2 0", "login", "find-all")
        self.cluster.apply_policy(hide)
        time.sleep(1)
        for command in 2 * ["find-label 2", "read-labels 2"]:
            self.assertFalse(self.application.succeeds(command), command)

    def test_a_strict_token_is_read_from_a_server(self):
        self.start()
        objects = self.fill(20)
        self.assert_ok(self.cluster.officer(self.user.token).call(token_set={"is_strict": True}))

        self.application.run("reinitialize", "login", "find-all")
        self.assert_ok(self.user.set(objects[0], LABEL=b"new"))
        self.application.run("read-labels new")


class LongMessages(RoundTripTest):
    def test_a_long_message_takes_a_few_round_trips_and_is_sent_once(self):
        self.start(size=3, round_trip_ms=30, settings=PATIENT)
        self.application.run("import-key sensitive")

        for name, mib in ("AES_GCM", 16), ("AES_CBC", 16), ("AES_GCM", 64):
            before = sum(link.n_bytes for link in self.links)
            self.assertLessEqual(self.count(f"encrypt-long {name} {mib}"), 10, name)
            self.assertEqual((sum(link.n_bytes for link in self.links) - before) >> 20, 2 * mib)

    @pytest.mark.no_sanitizer
    def test_a_server_returns_the_memory_of_long_messages(self):
        def used_mib():
            pids = server.process.pid, server.pid_of("keys")
            text = "".join(Path(f"/proc/{pid}/status").read_text() for pid in pids)
            return sum(map(int, re.findall(r"RssAnon:\s+(\d+)", text))) / 1024

        self.start(settings=PATIENT)
        (server,) = self.cluster.servers
        before = used_mib()

        self.application.run("import-key sensitive", *6 * ["encrypt-long AES_GCM 10"])
        wait_until(lambda: used_mib() < before + 24, "the server has returned the memory")
