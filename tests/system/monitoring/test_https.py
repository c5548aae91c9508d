# SPDX-License-Identifier: Apache-2.0
"""/metrics, /health and /live on an address that is not a loopback address."""

import contextlib
import ctypes
import hmac
import os
import re
import socket
import ssl
import subprocess

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from fixture.channel import Channel
from fixture.cluster import TEST_POLICY
from fixture.enrollment import revoke, succeeded
from fixture.environment import TIMEOUT_S, wait_until
from .monitoring_case import SERVER_NAME, MonitoringTest, https_address, metrics_certificate

CONNECTIONS_MAX = 128
CONNECTIONS_PER_ADDRESS = 16
PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 0x4206, 0x4207


def has_ended(connection):
    """True if the server has closed a connection on which it would otherwise send nothing."""
    try:
        return connection.recv(1, socket.MSG_DONTWAIT) == b""
    except BlockingIOError:
        return False
    except ConnectionError:
        return True


@contextlib.contextmanager
def stopped_thread(thread_id):
    """Stops one thread of a process. A signal would stop them all."""

    def trace(request):
        assert ctypes.CDLL(None).ptrace(request, thread_id, None, None) == 0

    trace(PTRACE_SEIZE)
    trace(PTRACE_INTERRUPT)
    os.waitpid(thread_id, 0)
    try:
        yield
    finally:
        trace(PTRACE_DETACH)


def derive_metrics_key(tls_key_pem):
    """Returns the PEM text of the key that a fault in GnuTLS could disclose."""
    form = serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    tls_key = serialization.load_pem_private_key(tls_key_pem, None)
    secret = tls_key.private_bytes(serialization.Encoding.DER, *form)
    scalar = int.from_bytes(hmac.digest(secret, b"keymoot metrics key", "sha256")) % 2**255
    key = ec.derive_private_key(scalar, ec.SECP256R1())
    return key.private_bytes(serialization.Encoding.PEM, *form)


class Https(MonitoringTest):
    def connect_plain(self, source):
        address = https_address(self.cluster.servers[0])
        connection = self.enterContext(socket.create_connection(address, TIMEOUT_S, (source, 0)))
        connection.settimeout(None)
        return connection

    def test_metrics_need_an_administrator_and_health_needs_nobody(self):
        self.start_with_https()
        self.assertEqual(self.get("/health"), (200, "ok\n"))
        self.assertEqual(self.get("/health?probe=1", method="HEAD"), (200, ""))
        self.assertEqual(self.get("/health", method="DELETE")[0], 405)
        self.assertEqual(self.get("/")[0], 404)

        for identity in (None, "client/app", "server/removed", "custodian/alice"):
            status, text = self.get("/metrics", identity)
            self.assertEqual(status, 403, identity)
            self.assertNotIn("keymoot_", text)

        status, text = self.get("/metrics", "auditor/prometheus")
        self.assertEqual(status, 200)
        self.assertIn("\nkeymoot_healthy 1\n", text)

        succeeded(revoke(self.cluster, "auditor/prometheus"))
        status, text = self.get("/metrics", "auditor/prometheus")
        self.assertEqual(status, 403)
        self.assertIn("revoked", text)

    @pytest.mark.root
    def test_a_server_is_live_without_a_quorum_but_not_with_a_stalled_event_loop(self):
        self.start_with_https(3)
        server, *others = self.cluster.servers
        for other in others:
            other.kill()
        wait_until(lambda: self.get("/health")[0] == 503, "the lease has ended")
        self.assertEqual(self.get("/live"), (200, "ok\n"))

        with stopped_thread(server.process.pid):
            wait_until(lambda: self.get("/live")[0] == 503, "the stall is noticed")
        wait_until(lambda: self.get("/live")[0] == 200, "the server is live again")

    def test_the_policy_can_limit_an_auditor_to_metrics_or_deny_them(self):
        rules = """
  - {id: monitoring, who: auditor/prometheus, forbid: [audit]}
  - {id: blind, who: auditor/blind, forbid: [inspect]}
"""
        self.start_with_https(policy=TEST_POLICY + rules)

        self.assertEqual(self.get("/metrics", "auditor/prometheus")[0], 200)
        reply = self.cluster.connect("auditor/prometheus").call(audit_heads={})
        self.assert_refused(reply, "ACTION_PROHIBITED", "monitoring")
        self.assertEqual(self.get("/metrics", "auditor/blind")[0], 403)

    def test_a_certificate_of_another_ca_is_refused(self):
        self.start_with_https()
        other = self.cluster.directory / "other"
        name = self.cluster.status().cluster
        self.cluster.run_offline("pki", "init", name, "--ca-dir", other)
        self.cluster.run_offline("pki", "issue", "--ca-dir", other, "auditor/x")

        connection = self.connect_tls((other / "x.crt", other / "x.key"))
        status, text = self.get("/metrics", connection=connection)
        self.assertEqual(status, 403)
        self.assertIn("not valid here", text)
        wait_until(lambda: "its CA is not in" in self.cluster.servers[0].log(), "it is logged")

    @pytest.mark.regression
    def test_a_stranger_gets_no_metrics_and_displaces_nobody(self):
        self.start_with_https()
        cert, key = self.files_of("auditor/prometheus")

        # OpenSSL compares only the public half of a key file with the certificate.
        convert = ["openssl", "ec", "-in", key, "-outform", "DER"]
        der = bytearray(subprocess.run(convert, check=True, capture_output=True).stdout)
        der[20] ^= 1  # in the private scalar (RFC 5915)
        forged = self.cluster.directory / "forged.key"
        forged.write_text(ssl.DER_cert_to_PEM_cert(der).replace("CERTIFICATE", "EC PRIVATE KEY"))

        scrape = self.connect_tls((cert, key), source="127.0.1.1")
        flood = [self.connect_plain("127.0.2.1") for _ in range(2 * CONNECTIONS_MAX)]

        # The server accepts in order, so it has seen the flood when it answers.
        self.assertEqual(self.get("/health")[0], 200)
        self.assertTrue(all(map(has_ended, flood[:-CONNECTIONS_PER_ADDRESS])))

        for i in range(2 * CONNECTIONS_MAX):
            self.connect_plain(f"127.0.2.{i % 10 + 1}").sendall(b"\x16\x03\x01\x3f\xff")

        self.assertEqual(self.get("/metrics")[0], 403)
        self.assertEqual(self.get("/metrics", connection=scrape)[0], 200)
        self.cluster.new_token()

        connection = self.connect_tls((cert, forged))
        with self.assertRaises(OSError):
            self.get("/metrics", connection=connection)
        self.assertEqual(self.get("/metrics", "auditor/prometheus")[0], 200)

    def test_tls_1_2_is_refused(self):
        self.start_with_https()
        context = ssl.create_default_context(cadata=self.trusted())
        context.maximum_version = ssl.TLSVersion.TLSv1_2

        with self.assertRaises(OSError):
            context.wrap_socket(self.connect_plain("127.0.2.1"), server_hostname=SERVER_NAME)

    def test_health_gives_no_reason(self):
        self.start_with_https(3)
        for server in self.cluster.servers[1:]:
            server.kill()

        wait_until(lambda: self.get("/health")[0] != 200, "the lease has ended")
        self.assertEqual(self.get("/health"), (503, "unavailable\n"))
        self.assertIn("\nkeymoot_healthy 0\n", self.get("/metrics", "auditor/prometheus")[1])

    @pytest.mark.regression
    def test_the_ports_key_is_good_for_nothing_else(self):
        self.start_with_https()
        server = self.cluster.servers[0]
        pki = self.cluster.directory / "pki"
        cert, key = metrics_certificate(server), pki / "stolen.key"
        key.write_bytes(derive_metrics_key((pki / "a.key").read_bytes()))

        # Clients trust only the CA.
        context = ssl.create_default_context(cafile=pki / "ca.crt")
        context.check_hostname = False
        with self.assertRaises(ssl.SSLCertVerificationError):
            context.wrap_socket(self.connect_plain("127.0.2.1"))

        with self.assertRaisesRegex(ssl.SSLError, "MISMATCH"):
            context.load_cert_chain(pki / "a.crt", key)

        context.load_cert_chain(cert, key)
        peer = re.search(r"^peer_address = (.*):(.*)", server.config.read_text(), re.M)
        for address in server.address, (peer[1], int(peer[2])):
            with self.assertRaises(OSError), contextlib.closing(Channel(address, context)) as link:
                link.receive()

        wait_until(lambda: server.log().count("self-signed") == 2, "both ports log the refusal")
        self.assertEqual(self.get("/metrics", connection=self.connect_tls((cert, key)))[0], 403)

    def test_the_certificate_changes_only_with_the_tls_key(self):
        self.start_with_https()
        server = self.cluster.servers[0]
        pki = self.cluster.directory / "pki"
        trusted = self.trusted()

        self.cluster.stop()
        self.cluster.start()
        self.cluster.run_offline("pki", "renew", pki / "a.crt", "--ca-dir", pki, "--days", "99")
        wait_until(lambda: "reloaded the" in server.log(), "it uses the renewed certificate")
        self.assertEqual(self.get("/metrics", "auditor/prometheus")[0], 200)
        self.assertEqual(self.trusted(), trusted)

        certificate = metrics_certificate(server)
        aside = certificate.rename(certificate.with_name("aside"))
        certificate.symlink_to(certificate)  # not even root can open it
        self.cluster.run_offline("pki", "renew", pki / "a.crt", "--ca-dir", pki, "--days", "98")
        wait_until(lambda: server.log().count("reloaded the") == 2, "it uses that one too")
        wait_until(lambda: "keeps its previous certificate" in server.log(), "it says why")
        self.assertTrue(certificate.is_symlink())
        aside.rename(certificate)

        self.cluster.run_offline("pki", "issue", "server/a", "--ca-dir", pki, "--force")
        wait_until(lambda: server.log().count("reloaded the") == 3, "it uses the new key")
        self.assertEqual(self.get("/metrics", "auditor/prometheus")[0], 200)
        self.assertNotEqual(self.trusted(), trusted)

    def test_a_handshake_that_never_ends_is_cut_off(self):
        self.start_with_https()
        connection = self.connect_plain("127.0.2.1")
        connection.sendall(b"\x16\x03\x01\x3f\xff")  # the header of a TLS record of 16 KiB

        def trickle():
            try:
                connection.sendall(b"\x01")
            except ConnectionError:
                return True
            return False

        wait_until(trickle, "the server closes the connection")

    def test_malformed_requests_are_refused(self):
        self.start_with_https()

        # The response, if there is one, depends on the version of libmicrohttpd.
        for request in (
            b"nonsense\r\n\r\n",
            b"GET /health\r\n\r\n",
            b"GET /" + b"x" * 4000 + b" HTTP/1.1\r\n\r\n",
            b"GET /%s%n HTTP/1.0\n\n",
            b"GET /health HTTP/1.1\r\n".ljust(8192, b"x"),
        ):
            connection = self.connect_tls()
            connection.sendall(request)
            with contextlib.suppress(ConnectionError):
                self.assertRegex(connection.recv(12), rb"^(HTTP/1\.[01] 4..)?$", request[:30])

        self.assertEqual(self.get("/health")[0], 200)
