# SPDX-License-Identifier: Apache-2.0
"""The KMIP gateway's connections: whom it admits, its limits, its metrics and its shutdown."""

import contextlib
import copy
import datetime
import functools
import os
import re
import select
import socket
import ssl
import subprocess
import time
import unittest
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from kmip.services.auth import TLS12AuthenticationSuite

from fixture import ClusterTest, costly, wait_until
from fixture.agent import write_private
from fixture.clock import DAY, HOUR, Clock
from fixture.environment import SOURCE, TIMEOUT_S
from fixture.kmip import Gateway
from fixture.process import find_in_memory
from fixture.ttlv import creation, KmipClient, KmipError, decode, message, operation, result

pytestmark = pytest.mark.xdist_group("kmip_listener")

QUERY = message(operation("QUERY"))
REQUEST_MAX = 64 * 1024
TRANSFER_S = 30
FILES = 128  # the limit of descriptors that gives the next two
CONNECTIONS_MAX = 16
PER_CLIENT = 4
PEM = serialization.Encoding.PEM


def long_query(length):
    """A request of `length` bytes, whose response is about as long."""
    return message(operation("QUERY") | {"UNIQUE_BATCH_ITEM_ID": bytes(length - len(QUERY) - 8)})


def next_result(client):
    return result(decode(client.exchange(b""))["RESPONSE_MESSAGE"]["BATCH_ITEM"])


def is_closed(connection):
    poller = select.poll()
    poller.register(connection, select.POLLRDHUP)
    return bool(poller.poll(0))


class Authority:
    """A CA that is not the token's. All of its certificates have the same key."""

    def __init__(self):
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.certificate = self._certify("CN=ca", 1)

    def _certify(self, subject, days):
        now = datetime.datetime.now(datetime.timezone.utc)
        builder = x509.CertificateBuilder(
            issuer_name=x509.Name.from_rfc4514_string("CN=ca"),
            subject_name=x509.Name.from_rfc4514_string(subject),
            public_key=self.key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=now - datetime.timedelta(2),
            not_valid_after=now + datetime.timedelta(days),
        ).add_extension(x509.BasicConstraints(subject == "CN=ca", None), critical=True)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(PEM)

    def issue(self, subject="CN=app", days=1):
        form = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        return self.key.private_bytes(PEM, *form) + self._certify(subject, days)


@functools.cache
def shared_client(name):
    return ListenerTest.template.add_client(name)


class ListenerTest(unittest.TestCase):
    """RSA keys take long to generate, so the tests share a cluster and its certificates."""

    @classmethod
    def setUpClass(cls):
        owner = ClusterTest()
        owner.addCleanup = cls.addClassCleanup
        cls.cluster = owner.start_cluster()
        cls.cluster.new_token("kmip")
        cls.template = Gateway(owner, cls.cluster)

    def setUp(self):
        self.app = shared_client("app")
        self.gateway = copy.copy(self.template)
        self.gateway.environment = dict(os.environ)
        (self.gateway.directory / "log").write_text("")

        path = self.gateway.certificate_file
        self.addCleanup(write_private, path, path.read_bytes())
        self.addCleanup(self.gateway.stop)

    def connect(self, directory=None, gateway=None):
        address = (gateway or self.gateway).address
        return self.enterContext(KmipClient(address, directory or self.app))

    def confirmed(self, *arguments):
        client = self.connect(*arguments)
        client.call("QUERY")
        return client

    def dial(self, source="127.0.0.1"):
        connection = socket.create_connection(self.gateway.address, TIMEOUT_S, (source, 0))
        return self.enterContext(connection)

    def context(self, pem, version=ssl.TLSVersion.TLSv1_3):
        """Presents the key and certificate `pem`, if any, and accepts every server."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.maximum_version = version
        if pem:
            write_private(self.app / "presented.pem", pem)
            context.load_cert_chain(self.app / "presented.pem")
        return context

    def ask(self, context, connection=None):
        """Returns the result of a Query, which must arrive in one TLS record."""
        with context.wrap_socket(connection or self.dial()) as tls:
            tls.sendall(QUERY)
            if not (record := tls.recv(REQUEST_MAX)):
                raise ConnectionResetError()

            self.assertFalse(tls.session.has_ticket or tls.session.id, "it could be resumed")
            return result(decode(record)["RESPONSE_MESSAGE"]["BATCH_ITEM"])

    def wait_for_metric(self, name, value):
        wait_until(lambda: self.gateway.metrics()[name] == value, f"{name} is {value}")

    def assert_handshake_fails(self, context, reason):
        start = len(self.gateway.log())

        # The log's rate limit can suppress a line.
        def is_logged():
            self.assertRaises(OSError, self.ask, context)
            return re.search(rf"127.0.0.1:\d+ failed: .*{reason}", self.gateway.log()[start:])

        wait_until(is_logged, f"the log says: {reason}")

    def test_a_handshake_needs_a_clients_certificate_and_forward_secrecy(self):
        self.gateway.start()
        valid = (self.app / "client.pem").read_bytes()

        for version in ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3:
            self.assertEqual(self.ask(self.context(valid, version)), "OK")
            for pem, reason in (
                (None, "did not return a certificate"),
                (Authority().issue(), "issuer"),
                (self.gateway.certificate_file.read_bytes(), "purpose"),
            ):
                self.assert_handshake_fails(self.context(pem, version), reason + ".*kmip issue")

            context = self.context(valid + costly.CHAINS["an explicit curve"], version)
            self.assert_handshake_fails(context, "has an unsupported key")

        context = self.context(valid, ssl.TLSVersion.TLSv1_2)
        context.set_ciphers(TLS12AuthenticationSuite().ciphers)
        self.assertEqual(self.ask(context), "OK")
        context.set_ciphers("kRSA")
        self.assert_handshake_fails(context, "no shared cipher.*ECDHE")

        context = self.context(valid)
        context.verify_mode = ssl.CERT_REQUIRED
        self.assert_handshake_fails(context, "trusts ca.pem")

    def test_a_new_certificate_file_is_used_unless_it_is_damaged(self):
        self.gateway.start()
        other = Authority()

        write_private(self.gateway.certificate_file, other.issue("CN=gateway"))
        client = self.confirmed()
        wait_until(lambda: "keeping the previous" in self.gateway.log(), "the gateway warns")

        for mode, reason in (0o600, b"must contain a private key"), (0o644, b"chmod"):
            self.gateway.certificate_file.chmod(mode)
            refused = subprocess.run(self.gateway.command(), capture_output=True, timeout=TIMEOUT_S)
            self.assertIn(reason, refused.stderr)

        write_private(self.gateway.certificate_file, other.issue("CN=gateway") + other.certificate)
        expiry = "certificate_expiry_timestamp_seconds"
        wait_until(lambda: 0 < self.gateway.metrics()[expiry] - time.time() < DAY, "it is in use")
        client.call("QUERY")
        self.assertRegex(self.gateway.log(), "kmip.pem is from another CA.*--ca-dir")

        # With this CA, the test can make certificates that `kmip issue` does not.
        self.assert_handshake_fails(self.context(other.issue(days=-1)), "has expired")
        self.assert_handshake_fails(self.context(other.issue("CN=a/b")), "is not from")
        self.assertEqual(self.ask(self.context(other.issue())), "AUTHENTICATION_NOT_SUCCESSFUL")

    def test_a_renewed_certificate_needs_no_change_of_the_clients(self):
        self.gateway.start()
        files = self.gateway.issue("gateway", "--host", self.gateway.address[0], "--days", "1")
        write_private(self.gateway.certificate_file, (files / "kmip.pem").read_bytes())

        expiry = "certificate_expiry_timestamp_seconds"
        wait_until(lambda: self.gateway.metrics()[expiry] - time.time() < 2 * DAY, "it is in use")
        self.confirmed().call("QUERY")
        self.assertNotIn("another CA", self.gateway.log())

    def test_revocation_ends_an_open_connection_at_another_gateway(self):
        second = Gateway(self, self.cluster, port=self.gateway.address[1] + 1).start()
        client = self.connect(self.gateway.add_client("leaving"), second)
        uid = client.create()

        self.gateway.revoke("leaving")
        self.assertRaisesRegex(KmipError, "AUTHENTICATION_NOT_SUCCESSFUL", client.get, uid)
        self.assertRaises(OSError, client.get, uid)

    def test_a_peer_with_too_many_connections_displaces_only_its_own(self):
        revoked = self.gateway.add_client("stolen")
        self.gateway.revoke("stolen")
        self.app = self.gateway.add_client("stolen")
        command = self.gateway.command
        self.gateway.command = lambda *more: ["prlimit", f"--nofile={FILES}", *command(*more)]
        self.gateway.start()

        pool = [self.confirmed()]  # three more follow, which keeps this client within its share
        unused = self.connect()
        unused_source = self.dial("127.0.0.2")

        # Strangers at one address, and a revoked certificate with the same name.
        started = time.monotonic()
        flood = [self.dial("127.0.0.3") for _ in range(2 * FILES)]
        flood += [self.connect(revoked).socket for _ in range(CONNECTIONS_MAX)]
        self.wait_for_metric("connections", len(pool) + CONNECTIONS_MAX)
        lines = self.gateway.log().count("ended the handshake")
        self.assertTrue(0 < lines <= 5 * (time.monotonic() - started + 2), lines)
        self.assertEqual(
            self.gateway.metrics()["connections_dropped_total"], len(flood) + 2 - CONNECTIONS_MAX
        )

        unused.call("QUERY")
        unused.close()
        context = self.context((self.app / "client.pem").read_bytes())
        self.assertEqual(self.ask(context, unused_source), "OK")

        # Strangers at many addresses.
        flood += [self.dial(f"127.0.1.{i}") for i in range(1, 4 * CONNECTIONS_MAX)]
        self.confirmed().close()
        for connection in flood:
            connection.close()

        # Clients that exceed their share, and at last the total.
        for n in range(1, 5):
            directory = shared_client(f"greedy{n}")
            greedy = [self.confirmed(directory) for _ in range(PER_CLIENT + 1)]
            self.wait_for_metric("connections", min(len(pool) + n * PER_CLIENT, CONNECTIONS_MAX))
            self.assertRaises(OSError, greedy[0].call, "QUERY")

        for client in pool:
            client.call("QUERY")

    def test_unfinished_handshakes_leave_memory_for_a_client(self):
        self.gateway.start()
        sent = ssl.MemoryBIO()
        with self.assertRaises(ssl.SSLWantReadError):
            self.context(None).wrap_bio(ssl.MemoryBIO(), sent).do_handshake()
        hello = sent.read()

        for _ in range(300):
            stranger = self.dial("127.0.0.3")
            stranger.sendall(hello)
            self.assertEqual(stranger.recv(1), hello[:1], "it is not a handshake record")

        self.connect().create()

    @pytest.mark.no_sanitizer
    def test_it_warns_and_serves_if_it_cannot_lock_its_private_keys(self):
        limit = ["prlimit", "--memlock=65536"]
        if os.geteuid() == 0:
            limit += ["setpriv", "--bounding-set=-ipc_lock"]
        command = self.gateway.command
        self.gateway.command = lambda *options: limit + command(*options)

        self.gateway.start()
        self.connect().create()

        # Under a system call filter, it does not try to lock them.
        tries = "Seccomp:\t0" in Path("/proc/self/status").read_text()
        self.assertEqual("raise `ulimit -l` to 4096" in self.gateway.log(), tries)

    def test_a_handshake_cannot_be_prolonged_with_empty_records(self):
        self.gateway.start()
        empty, one_byte = b"\x16\3\1\0\0", b"\x16\3\1\0\1\0"
        start_of_long_hello = b"\x16\3\1\0\6" + b"\1\1\xff\xff\3\3"

        with contextlib.suppress(ConnectionError):
            self.dial().sendall(start_of_long_hello + (30 * empty + one_byte) * 300)
        wait_until(lambda: "handshake" in self.gateway.log(), "the handshake ends")
        self.assertIn("more than 32768 bytes", self.gateway.log())

    def test_size_and_time_are_bounded(self):
        clock = Clock(self.gateway)
        self.gateway.start()
        idle = self.confirmed()

        self.assertGreater(len(idle.exchange(long_query(REQUEST_MAX))), REQUEST_MAX)
        for request in long_query(REQUEST_MAX + 8), QUERY[:4] + b"\xff" * 4:
            self.assertRaises((ConnectionError, ssl.SSLError), self.connect().exchange, request)
        self.assertEqual(self.gateway.log().count("too long"), 2)

        def assert_dropped(send_more):
            self.wait_for_metric("connections", 2)

            def has_ended():
                with contextlib.suppress(OSError):
                    send_more()
                clock.skip(TRANSFER_S / 10)
                return self.gateway.metrics()["connections"] == 1

            wait_until(has_ended, "the slow connection has ended")

        self.wait_for_metric("connections", 1)
        handshake = self.dial()
        handshake.sendall(b"\x16\x03\x01\x3f\xff")
        assert_dropped(lambda: handshake.send(b"\1"))

        request = self.connect().socket
        request.sendall(long_query(REQUEST_MAX)[:8])
        assert_dropped(lambda: request.send(b"\1"))

        record = self.connect().socket.fileno()
        os.write(record, b"\x17\x03\x03\x3f\xff")
        assert_dropped(lambda: os.write(record, b"\1"))

        never_reads = self.connect().socket
        never_reads.settimeout(1)
        with self.assertRaises(TimeoutError):
            for _ in range(2000):
                never_reads.sendall(long_query(REQUEST_MAX))
        assert_dropped(lambda: None)
        self.assertEqual(self.gateway.metrics()["connections_dropped_total"], 4)

        # The gateway checks all deadlines before it accepts a connection.
        clock.skip(DAY - 4 * HOUR)
        self.connect()
        self.assertFalse(is_closed(idle.socket))
        sockets = ["ss", "--tcp", "--options", "src", "%s:%d" % self.gateway.address]
        self.assertIn(b"keepalive", subprocess.check_output(sockets))

        clock.skip(4 * HOUR)
        wait_until(lambda: is_closed(idle.socket), "the idle connection has ended")

    def test_an_outage_gives_errors_and_a_client_waits_only_for_itself(self):
        greedy = shared_client("greedy1")

        with self.cluster.servers[0].paused():
            self.gateway.start(timeout_s=2)
            self.assertEqual(self.gateway.metrics()["cluster_available"], 0)
            client = self.connect()
            self.assertEqual(result(*client.batch(operation("LOCATE"))), "GENERAL_FAILURE")

        self.wait_for_metric("cluster_available", 1)
        wait_until(lambda: result(*client.batch(operation("LOCATE"))) == "OK", "it works again")

        # In an outage requests fail at once, so make them wait for a slow server instead.
        clients = [self.connect(greedy) for _ in range(24)] + [self.connect()]
        with self.cluster.servers[0].paused("keys"):
            for i, each in enumerate(clients):
                each.socket.sendall(message(creation(f"slow-{i}")))
            wait_until(lambda: "still in progress" in self.gateway.log(), "a message is refused")
        self.assertIn("GENERAL_FAILURE", list(map(next_result, clients)))

        waiting = re.findall(r"client '(\w+)'.*still in progress", self.gateway.log())
        self.assertEqual(set(waiting), {"greedy1"})

        with self.cluster.servers[0].paused():
            self.wait_for_metric("cluster_available", 0)

            # SIGTERM ends the waiting connections, but a message in progress is answered.
            self.dial()
            client.socket.sendall(message(operation("LOCATE")))
            wait_until(lambda: self.has_read_everything(client), "the message is in progress")
            self.gateway.stop()
            self.assertEqual(next_result(client), "GENERAL_FAILURE")

    def has_read_everything(self, client):
        def queues(source, target):
            command = ["ss", "-Htn", "src", "%s:%d" % source, "dst", "%s:%d" % target]
            return subprocess.check_output(command).split()[1:3]

        _, n_unsent = queues(client.socket.getsockname(), self.gateway.address)
        n_unread, _ = queues(self.gateway.address, client.socket.getsockname())
        return n_unsent == n_unread == b"0"

    def test_the_metrics_count_and_are_documented(self):
        self.gateway.start()
        client = self.connect()
        client.create()
        client.create()
        self.assertRaises(KmipError, client.get, "00" * 16)

        self.dial().close()
        self.assertRaises(OSError, self.ask, self.context(None))
        self.wait_for_metric("connections", 1)

        metrics = self.gateway.metrics()
        counter = 'operations_total{client="app",operation="%s",result="%s"}'
        self.assertEqual(metrics[counter % ("Create", "ok")], 2)
        self.assertEqual(metrics[counter % ("Get", "not_found")], 1)
        self.assertEqual(metrics["handshakes_failed_total"], 1)

        def names(text):
            return set(re.findall(r"keymoot_kmip_\w+", text))

        served = names(self.gateway.metrics_text())
        rules = (SOURCE / "contrib/prometheus/keymoot.rules.yml").read_text()
        self.assertEqual(names((SOURCE / "docs/reference/monitoring.md").read_text()), served)
        self.assertLessEqual(names(rules), served)

    @pytest.mark.root
    @pytest.mark.no_sanitizer
    def test_no_key_stays_in_the_memory_or_the_log(self):
        self.gateway.start()
        control = bytes(self.gateway.certificate_file)

        # Later messages and free() overwrite parts of a buffer, so search after each operation.
        def assert_wiped(key):
            wanted = [control, key[:16], key[16:]]
            wait_until(
                lambda: find_in_memory(self.gateway.process.pid, wanted) == {control},
                "the key is wiped",
            )
            self.assertNotIn(key.hex(), self.gateway.log())

        client = self.connect()
        for name in "first", "second":
            key = os.urandom(32)
            uid = client.register(key, name)
            assert_wiped(key)
            self.assertRaises(KmipError, client.register, key, name)
            assert_wiped(key)
            self.assertEqual(client.get(uid), key)
            assert_wiped(key)
