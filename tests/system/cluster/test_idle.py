# SPDX-License-Identifier: Apache-2.0
"""An idle server keeps few threads. `make bench` measures its processor use."""

import collections
import os
import resource
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fixture import ClusterTest, mechanism, template, wait_until
from fixture.process import read_threads

BURST = 12
HSM_SESSIONS = 16


def count_threads(pid):
    """Returns the number of threads with each name."""
    return collections.Counter(name.strip() for name in read_threads(pid, "comm"))


class Idle(ClusterTest):
    def test_threads_end_after_a_burst_and_start_again(self):
        cluster = self.start_cluster()
        (server,) = cluster.servers
        user = cluster.new_token()
        clients = [user.clone() for _ in range(BURST)]
        keys_pid = server.pid_of("keys")
        body = {"mechanism": mechanism("AES_KEY_GEN"), "template": template(VALUE_LEN=32)}

        # While the key process is stopped, each request needs a thread and a channel of its own.
        requests = [client.request(key_generate=body) for client in clients]
        os.kill(keys_pid, signal.SIGSTOP)
        for client, request in zip(clients, requests):
            client.send(request)
        os.kill(keys_pid, signal.SIGCONT)

        for client in clients:
            client.receive()

        def is_idle():
            names = count_threads(server.process.pid)
            pools = ("km-worker", "km-hsm", "km-keygen", "km-blocking")
            return not any(map(names.get, pools)) and count_threads(keys_pid)["km-channel"] <= 1

        wait_until(is_idle, "the threads of the pools and of the key process have ended")
        self.assert_ok(user.encrypt(user.generate_aes()))

    def test_only_the_cores_that_the_server_may_use_get_threads(self):
        cores = os.sched_getaffinity(0)
        self.addCleanup(os.sched_setaffinity, 0, cores)
        os.sched_setaffinity(0, {min(cores)})

        (server,) = self.start_cluster().servers

        # Two for clients, and one for handshakes.
        self.assertEqual(count_threads(server.process.pid)["km-client-io"], 3)

    def test_the_hsm_process_has_no_threads_for_unused_sessions(self):
        cluster = self.start_cluster(hsm=True)
        user = cluster.new_token()

        self.assert_ok(user.sign(user.generate_ec()[1]))

        self.assertLess(count_threads(cluster.servers[0].pid_of("hsm")).total(), HSM_SESSIONS)

    @pytest.mark.no_sanitizer
    def test_the_hsm_process_serves_a_burst_although_no_thread_can_start(self):
        cluster = self.start_cluster(hsm=True)
        user = cluster.new_token()
        _, key = user.generate_rsa()
        clients = [user.clone() for _ in range(BURST)]
        pid = cluster.servers[0].pid_of("hsm")

        # Leave room for the heap to grow, but not for another stack.
        size = int(Path(f"/proc/{pid}/statm").read_text().split()[0]) * resource.getpagesize()
        resource.prlimit(pid, resource.RLIMIT_AS, (size + (2 << 20),) * 2)

        def sign(client):
            for _ in range(10):
                self.assert_ok(client.sign(key, mechanism("SHA256_RSA_PKCS")))

        with ThreadPoolExecutor(BURST) as pool:
            list(pool.map(sign, clients))

        self.assertEqual(cluster.servers[0].pid_of("hsm"), pid)
        self.assertEqual(cluster.servers[0].log().count("HSM process cannot start a thread"), 1)
