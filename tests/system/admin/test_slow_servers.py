# SPDX-License-Identifier: Apache-2.0
"""Applications avoid a slow server, and the server's status and metrics name it."""

import contextlib
import os
import signal
import socket
import threading
import time
import types

from fixture import ClusterTest, ck, fake_hsm, wait_until
from fixture.application import Application
from fixture.environment import TIMEOUT_S
from fixture.forwarder import Forwarder
from monitoring.monitoring_case import total

PEER_PORT_OFFSET = 50


def peer_address(server):
    return (server.address[0], server.address[1] + PEER_PORT_OFFSET)


@contextlib.contextmanager
def starved(pid, running_s=0.005):
    """A context in which the process runs only for a moment in every 0.6 seconds."""
    is_over = threading.Event()

    def starve():
        while not is_over.wait(running_s):
            os.kill(pid, signal.SIGSTOP)
            is_over.wait(0.595)
            os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=starve)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


class SlowServer(ClusterTest):
    def start(self, **options):
        self.cluster = self.start_cluster(3, **options)
        self.a, self.b, self.c = self.cluster.servers
        self.cluster.new_token()

    def application(self, **options):
        """It prefers server a."""
        application = Application(self.cluster, **options)
        self.addCleanup(application.close)
        application.run("login", "generate-pair", "sign")
        return application

    def warning(self, server):
        warnings = self.cluster.status(server).warnings
        return "".join(each.message for each in warnings if each.topic == "slow")

    def requests(self, server, operation):
        operator = self.cluster.operator(server=server)
        return total(operator, "requests_total", operation=operation)

    def goes_to_a(self, application, command, operation):
        before = self.requests(self.a, operation)
        application.run(command)
        return self.requests(self.a, operation) > before

    def assert_named(self, cause):
        wait_until(lambda: f"server a is slow: {cause}" in self.warning(self.a), "a is named")
        self.assertEqual(total(self.cluster.operator(), "warning", topic="slow"), 1)
        self.assertNotIn(cause, self.warning(self.b))

        status = self.cluster.keymoot("cluster", "status")
        self.assertIn("server a is slow", " ".join((status.stdout + status.stderr).split()))

    def assert_avoided(self, application):
        """The news takes a reply, and on a busy machine the others can be slow for a while too."""

        def stays_avoided():
            for _ in range(12):
                if self.goes_to_a(application, "generate", "key.generate"):
                    return False
                time.sleep(0.2)
            return True

        wait_until(stays_avoided, "a is avoided for longer than the time between two trials")

    def assert_used_again(self, application):
        wait_until(lambda: not self.warning(self.a), "the warning has ended")
        wait_until(lambda: self.goes_to_a(application, "generate", "key.generate"), "a is used")

    def test_a_slow_key_process(self):
        self.start()
        application = self.application()

        with starved(self.a.pid_of("keys")):
            self.assert_named("its key process")
            self.assert_avoided(application)
        self.assert_used_again(application)

        # The server would answer only after it had replaced the process.
        with self.a.paused("keys"):
            application.run("generate")
            self.assertNotIn("starting a new one", self.a.log())

    def test_a_server_that_stalls_as_a_whole_is_named(self):
        self.cluster = self.start_cluster()
        (self.a,) = self.cluster.servers

        with starved(self.a.process.pid, running_s=0.05):
            wait_until(lambda: "a is slow: its machine" in self.warning(self.a), "a is named")
        wait_until(lambda: not self.warning(self.a), "the warning has ended")

    def test_a_slow_hsm(self):
        self.start(hsm=True)
        self.a.stop()
        fake_hsm.install(self.a)
        self.a.start()
        self.cluster.wait_until_serving(self.a)
        application = self.application()

        with fake_hsm.setting(self.a, "info-ms", "300"):
            self.assert_named("its HSM")
            self.assert_avoided(application)
        self.assert_used_again(application)

    def test_a_slow_link_of_a_client_that_only_generates_keys(self):
        self.start()
        forwarder = self.enterContext(Forwarder(self.cluster, self.a))

        # Otherwise the application would discover the server's own address.
        addresses = ["%s:%d" % each for each in (forwarder.server_address, peer_address(self.a))]
        self.cluster.run("cluster", "move", "a", "--address", addresses[0], "--peer", addresses[1])
        application = self.application()

        forwarder.round_trip_s = 0.6
        n_slow = sum(self.goes_to_a(application, "generate", "key.generate") for _ in range(12))
        self.assertLessEqual(n_slow, 4)

        forwarder.round_trip_s = 0
        self.assert_used_again(application)

    def test_a_slow_link_to_the_other_servers(self):
        self.start()
        self.a.stop()
        forwarders = []
        for server in self.b, self.c:
            peer = types.SimpleNamespace(address=peer_address(server))
            forwarders.append(self.enterContext(Forwarder(self.cluster, peer)))
            addresses = ["%s:%d" % each for each in (peer.address, forwarders[-1].server_address)]
            self.a.config.write_text(self.a.config.read_text().replace(*addresses))

        self.a.start()
        self.cluster.wait_until_serving(self.a)
        for forwarder in forwarders:
            forwarder.round_trip_s = 0.8
        self.assert_named("its round trips")


class Outage(ClusterTest):
    def test_the_first_call_of_a_process_does_not_wait_for_its_timeout(self):
        cluster = self.start_cluster()
        cluster.new_token()
        application = Application(cluster, settings=f"timeout_ms = {TIMEOUT_S * 2000}")
        self.addCleanup(application.close)

        # Like a proxy, the kernel accepts the connections of a stopped server and holds them.
        with cluster.servers[0].paused():
            self.assertNotEqual(application.result("login"), ck.CKR_OK)
            self.assertIn("every server is down", application.log())

        wait_until(lambda: application.succeeds("login"), "the application has recovered")


class PeerPort(ClusterTest):
    def test_strangers_cannot_fill_the_accept_queue(self):
        cluster = self.start_cluster(2)
        server = cluster.servers[0]
        member = server.address[0]

        def connect(source, timeout_s=TIMEOUT_S):
            return socket.create_connection(peer_address(server), timeout_s, (source, 0))

        def flood():
            """More than the largest backlog. A connection stays queued after it was closed."""
            for i in range(4200):
                with socket.socket() as stranger:
                    stranger.setblocking(False)
                    stranger.bind((f"127.0.9.{1 + i % 200}", 0))
                    stranger.connect_ex(peer_address(server))

        def greets(source):
            with contextlib.suppress(OSError), connect(source, timeout_s=1) as connection:
                return connection.recv(1) != b""

        with server.paused():
            flood()
        wait_until(lambda: greets(member), "the server has emptied its queue")

        # A paused server stands for one that accepts more slowly than the strangers connect.
        with server.paused():
            flood()
            connection = self.enterContext(connect(member, timeout_s=10))
        connection.settimeout(TIMEOUT_S)
        self.assertNotEqual(connection.recv(1), b"")
        self.assertIn("admitting only the members' addresses", server.log())

        wait_until(lambda: greets("127.0.9.1"), "other addresses are admitted again")
