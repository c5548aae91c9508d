# SPDX-License-Identifier: Apache-2.0
"""Certificates and keys are refused by their shape, before a library computes with them."""

import contextlib
import socket
import ssl
from pathlib import Path

from fixture import attribute, ck, costly, made, pkcs8, wait_until
from fixture.channel import Channel
from fixture.environment import TIMEOUT_S
from monitoring.monitoring_case import MonitoringTest, https_address

PEER_PORT_OFFSET = 50


class CostlyInput(MonitoringTest):
    def context(self, identity, appended=b""):
        """Presents a valid certificate, and after it others that no verification would use."""
        certificate, key = self.files_of(identity)
        chain = self.cluster.directory / "chain.crt"
        chain.write_bytes(Path(certificate).read_bytes() + appended)

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.load_cert_chain(chain, key)
        return context

    def test_every_port_checks_the_handshake(self):
        self.start_with_https()
        server = self.cluster.servers[0]
        host, port = server.address

        def connect(port, context):
            with contextlib.closing(Channel((host, port), context)) as channel:
                with contextlib.suppress(ssl.SSLWantReadError):
                    channel._tls.read()  # raises the server's alert

        def scrape(_, context):
            plain = socket.create_connection(https_address(server), TIMEOUT_S)
            with context.wrap_socket(plain) as connection:
                self.assertEqual(self.get("/metrics", connection=connection)[0], 200)

        for attempt, at, identity in [
            (connect, port, "client/app"),
            (connect, port + PEER_PORT_OFFSET, "server/a"),
            (scrape, None, "auditor/prometheus"),
        ]:
            attempt(at, self.context(identity, costly.as_pem(costly.certificate()) * 7))

            for name, appended in costly.CHAINS.items():
                context = self.context(identity, appended)
                with self.assertRaises(OSError, msg=f"{name} from {identity}"):
                    attempt(at, context)

            context = self.context(identity)
            context.set_alpn_protocols(["http/1.1"] + ["x" * 255] * 64)
            with self.assertRaises(OSError, msg=f"a long ClientHello from {identity}"):
                attempt(at, context)

        wait_until(lambda: "certificate 2 has an unsupported key" in server.log(), "it is logged")

        self.assertTrue(self.answers_fragmented_hello(server, n_protocols=1))
        self.assertFalse(self.answers_fragmented_hello(server, n_protocols=22))

    def answers_fragmented_hello(self, server, n_protocols):
        """Sends the metrics port a ClientHello of under 8 KiB, with a record for each byte."""
        context, output = self.context("auditor/prometheus"), ssl.MemoryBIO()
        context.set_alpn_protocols(["http/1.1"] + ["x" * 255] * n_protocols)
        with contextlib.suppress(ssl.SSLWantReadError):
            context.wrap_bio(ssl.MemoryBIO(), output).do_handshake()

        hello = output.read()[5:]
        parts = [hello[:4]] + [bytes([byte]) for byte in hello[4:]]
        with socket.create_connection(https_address(server), TIMEOUT_S) as plain:
            with contextlib.suppress(ConnectionError):
                plain.sendall(b"".join(b"\x16\3\3\0%c%s" % (len(part), part) for part in parts))
                return plain.recv(1) == b"\x16"
        return False

    def test_requests_and_files(self):
        self.cluster = self.start_cluster()
        user = self.cluster.new_token()

        for is_curve_inside in False, True:
            key = costly.ec_private_key(costly.SLOW_PRIME, is_curve_inside)
            self.assert_refused(pkcs8.unwrap(user, key, ck.CKK_EC), "WRAPPED_KEY_INVALID", "curve")

        # Storing a certificate needs only the bytes of its key.
        key = costly.ec_key(costly.SLOW_PRIME)
        form = {"CLASS": ck.CKO_CERTIFICATE, "CERTIFICATE_TYPE": ck.CKC_X_509, "SUBJECT": b"0\0"}
        stored = made(user.create(TOKEN=True, VALUE=costly.certificate(key), **form))
        self.assertIn(costly.curve(costly.SLOW_PRIME), attribute(stored, "PUBLIC_KEY_INFO"))

        with open(self.files_of("client/app")[0], "ab") as own:
            own.write(costly.CHAINS["an explicit curve"])
        result = self.cluster.keymoot("status", config=self.cluster.config("client/app"))
        self.assertIn("app.crt: certificate 2 has an unsupported key", result.stderr)
