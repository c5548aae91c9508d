# SPDX-License-Identifier: Apache-2.0
"""Threads, buffers and connections are divided between identities (docs/reference/limits.md)."""

import os
import resource
import select
import time

from fixture import USER_PIN, ClusterTest, ck, mechanism, reference, template, wait_until

MIB = 1024 * 1024


def send_at_once(server, clients, make_request):
    """Sends one request on each connection, so that the server finds all of them waiting."""
    requests = [make_request(client) for client in clients]
    with server.paused():
        for client, request in zip(clients, requests):
            client.send(request)


def count_answered(clients):
    poll = select.poll()
    for client in clients:
        poll.register(client.channel, select.POLLIN)
    return len(poll.poll(0))


def pbkdf2_request(client, iterations):
    mech = mechanism(
        "PKCS5_PBKD2",
        kdf=ck.CKP_PKCS5_PBKD2_HMAC_SHA256,
        iterations=iterations,
        password=b"password",
        salt=bytes(16),
    )
    attributes = template(KEY_TYPE=ck.CKK_GENERIC_SECRET, VALUE_LEN=32, TOKEN=False)
    return client.request(key_generate={"mechanism": mech, "template": attributes}, change=None)


class FairShare(ClusterTest):
    def start(self, **settings):
        # A pause of the server must not outlast its lease.
        self.cluster = self.start_cluster(
            request_timeout_ms=60000, initial_election_ms=5000, **settings
        )
        self.server = self.cluster.servers[0]
        return self.cluster.new_token()

    def test_others_overtake_a_backlog_of_slow_key_generations(self):
        user = self.start()
        rival = self.cluster.new_token("own", "client/rival")
        operator = self.cluster.operator()
        flood = [rival.clone() for _ in range(128 + 8 * os.cpu_count())]

        send_at_once(self.server, flood, lambda client: pbkdf2_request(client, 1_000_000))
        select.select([client.channel for client in flood[:128]], [], [], 60)

        user.login()
        self.assert_ok(user.submit(pbkdf2_request(user, 1000)))
        self.assert_ok(operator.call(backup={}))
        self.assertLess(count_answered(flood), len(flood) // 2)

        # An orderly stop would work through the backlog first.
        self.server.kill()

    def test_many_connections_do_not_bypass_the_share_of_the_queue(self):
        files, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.addCleanup(resource.setrlimit, resource.RLIMIT_NOFILE, (files, files_max))
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        user = self.start(queue_max=16, workers=2)
        _, key = user.generate_rsa()

        # Give each I/O thread 80 requests.
        io_threads = min(2 * len(os.sched_getaffinity(0)), 32)
        flood = [user.clone() for _ in range(80 * io_threads)]
        use = {"key": reference(key), "mechanism": mechanism("SHA256_RSA_PKCS"), "data": b"text"}

        def send_flood():
            send_at_once(self.server, flood, lambda client: client.request(use=use))
            return [reply for client in flood if "queue_max" in (reply := client.receive()).reason]

        # The queue fills only while the I/O threads are ahead of the workers.
        refusals = wait_until(send_flood, "the queue overflows")
        self.assertLess(len(refusals), len(flood))
        for reply in refusals:
            self.assert_refused(reply, "BUSY", "queue_max")

    def test_a_key_use_does_not_start_shortly_before_its_client_gives_up(self):
        user = self.start(hsm=True, hsm_settings="min_hsms = 1\nsessions = 2")
        _, key = user.generate_ec()
        use = {"key": reference(key), "mechanism": mechanism("ECDSA"), "data": bytes(32)}
        clients = [user.clone() for _ in range(3)]
        self.assert_ok(user.call(use=use))

        def is_refused_after_half_of_the_timeout():
            with self.server.hsm_paused():
                for client in clients:
                    client.send(client.request(use=use, timeout_ms=1000))
                time.sleep(0.7)
            return any(["deadline" in client.receive().reason for client in clients])

        wait_until(is_refused_after_half_of_the_timeout, "a queued signature is refused")

    def test_requests_beyond_the_share_of_threads_wait_and_succeed(self):
        user = self.start()
        clients = [user.clone() for _ in range(128)]

        send_at_once(self.server, clients, lambda client: client.login_request(USER_PIN))
        for client in clients:
            self.assert_ok(client.receive())

    def test_idle_connections_do_not_lock_others_out(self):
        user = self.start(connections_max=32)
        idle = [self.cluster.connect("client/nobody") for _ in range(80)]

        self.assert_refused(idle[-1].call_once(random={"len": 1}), "BUSY", "connections_max")
        user.clone().login()
        self.assert_ok(self.cluster.operator().call(backup={}))

    def test_the_default_limits_allow_a_message_of_64_mib(self):
        user = self.start()

        reply = self.assert_ok(user.encrypt(user.generate_aes(), data=bytes(64 * MIB)))
        self.assertEqual(len(reply.use.data), 64 * MIB)

    def test_a_nested_template_is_decoded_strictly(self):
        user = self.start()
        nested = template(SENSITIVE=True).SerializeToString()
        unknown_field = b"\x78\x01"

        user.generate_aes(WRAP_TEMPLATE=nested)
        reply = user.generate(
            mechanism("AES_KEY_GEN"), TOKEN=True, VALUE_LEN=32, WRAP_TEMPLATE=nested + unknown_field
        )
        self.assert_refused(reply, "ATTRIBUTE_VALUE_INVALID")
