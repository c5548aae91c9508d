# SPDX-License-Identifier: Apache-2.0
"""A server whose clocks stood still, as in a paused virtual machine, and callers with bad ones."""

import os
import time
import types
from unittest import mock

import pytest

from fixture import ClusterTest, ck, mechanism, outcome, reference, wait_until
from fixture.application import Application
from fixture.clock import Clock
from fixture.members import PEER_PORT_OFFSET
from fixture.network import Network

ERROR_S = 120  # of a wrong time of day; new certificates are still valid by it
FOREVER_MS = 2**64 - 1


def signing(key):
    use = {"key": reference(key), "mechanism": mechanism("ECDSA"), "data": bytes(32)}
    return {"use": use, "timeout_ms": 1000}


class PausedMachine(ClusterTest):
    def start_application(self, zone, error_s=0):
        """Returns a new process, whose time of day is wrong by `error_s`."""
        directory = self.cluster.directory / f"machine{error_s}"
        directory.mkdir()
        machine = types.SimpleNamespace(directory=directory, environment={})
        Clock(machine).set_offset(error_s)

        with mock.patch.dict(os.environ, machine.environment):
            application = Application(self.cluster, zone)
        self.addCleanup(application.close)
        return application

    @pytest.mark.namespaces
    def test_a_key_that_was_suspended_during_the_pause_is_not_used(self):
        network = Network(self)
        cluster = self.cluster = self.start_cluster(3)
        paused = cluster.servers[2]
        clock = Clock(paused)
        paused.stop()
        paused.start()
        cluster.wait_until_serving(paused)

        user = cluster.new_token()
        _, key = user.generate_ec()
        without_clock = cluster.connect("client/app", user.token, user.ticket, paused)

        running = [self.start_application("c", error_s) for error_s in (0, -ERROR_S)]
        for application in running:
            application.run("login", "find-key", "sign")

        with paused.paused():
            began = time.monotonic()
            network.drop(f"tcp dport {paused.address[1] + PEER_PORT_OFFSET}")
            self.assert_ok(cluster.officer(user.token).set_state("KEY_SUSPENDED", key))
            clock.lose(1000 * (time.monotonic() - began))

        # The server believes in its lease, and serves a caller that says nothing about the time.
        self.assert_ok(without_clock.call_once(**signing(key)))
        for application in running:
            self.assertEqual(application.result("sign"), ck.CKR_KEY_FUNCTION_NOT_PERMITTED)

        now_ms = int(1000 * time.time())  # all that a new process knows
        self.assertEqual(
            outcome(without_clock.clone().call_once(**signing(key), time_ms=now_ms)), "RETRY_OTHER"
        )

        network.restore()
        wait_until(lambda: "may have been paused" in paused.log(), "a peer has ended the lease")
        self.assert_refused(without_clock.sign(key), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_leader_that_may_have_been_paused_does_not_deny_that_a_key_exists(self):
        cluster = self.cluster = self.start_cluster(3)
        cluster.run("cluster", "set", "--lease", "10m")
        user = cluster.new_token(server=cluster.leader())
        _, key = user.generate_ec()

        # Such a pause leaves the lease valid, but is long enough for an election.
        ahead_ms = int(1000 * time.time()) + 70000
        self.assertFalse(self.assert_ok(user.call(**signing(key), time_ms=ahead_ms)).resets_time)

        key.id = bytes(16)
        self.assertTrue(user.call(**signing(key), time_ms=ahead_ms).resets_time)

    def test_a_wrong_clock_costs_one_confirmation_and_a_lie_affects_only_the_liar(self):
        cluster = self.cluster = self.start_cluster(3)
        cluster.run("cluster", "set", "--lease", "10m")
        leader = cluster.leader()
        user = cluster.new_token(server=leader)
        _, key = user.generate_ec()

        reply = self.assert_ok(user.call(**signing(key), time_ms=FOREVER_MS))
        self.assertTrue(reply.resets_time)

        applications = [self.start_application(leader.name, s) for s in (ERROR_S, -ERROR_S)]
        for application in applications:
            application.run("login", "find-key")

        # No request can be confirmed now, so those that succeed have needed only the lease.
        with cluster.commits_stalled(leader):
            lie = user.call_once(**signing(key), time_ms=FOREVER_MS)
            self.assertEqual(outcome(lie), "RETRY_OTHER")
            self.assert_ok(user.call_once(**signing(key), time_ms=reply.time_ms))
            for application in applications:
                application.run("sign")
