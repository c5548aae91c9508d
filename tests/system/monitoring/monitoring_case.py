# SPDX-License-Identifier: Apache-2.0
"""Reads a server's metrics, through the Metrics request or over HTTPS."""

import http.client
import http.server
import socket
import ssl
import threading

from fixture.case import ClusterTest
from fixture.client import require_ok
from fixture.environment import TIMEOUT_S, wait_until

SERVER_NAME = "keymoot.internal"


def samples(client, name, **labels):
    """The labels and the value of each sample of keymoot_`name` that has `labels`."""
    found = []
    for family in require_ok(client.call(metrics={})).metrics.families:
        for sample in family.samples:
            own = {label.name: label.value for label in sample.labels}
            if sample.name == f"keymoot_{name}" and labels.items() <= own.items():
                found.append((own, sample.value))
    return found


def total(client, name, **labels):
    return sum(value for _, value in samples(client, name, **labels))


def https_address(server):
    """The server listens on all addresses, so its port must differ from other clusters' too."""
    return (server.address[0], server.https_port)


def metrics_certificate(server):
    return server.directory / "data/metrics.crt"


class _Post(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.body = self.rfile.read(int(self.headers["Content-Length"]))
        status = self.server.answer()

        if status == 200:
            self.server.accepted.append(self)
        if status:
            self.send_response_only(status)
            self.end_headers()


class Receiver(http.server.ThreadingHTTPServer):
    """A webhook or a SIEM. answer() returns the status, or None to close the connection."""

    def __init__(self, test):
        super().__init__(("127.0.0.1", 0), _Post)
        self.url = "http://%s:%d" % self.server_address
        self.accepted = []
        self.answer = lambda: 200

        threading.Thread(target=self.serve_forever).start()
        test.addCleanup(self.server_close)
        test.addCleanup(self.shutdown)


class MonitoringTest(ClusterTest):
    def reserve_port(self):
        """Returns a port on which a server can listen. It stays bound until the test ends, so that
        the kernel gives it to no other socket."""
        holder = self.enterContext(socket.socket())
        holder.bind(("0.0.0.0", 0))
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return holder.getsockname()[1]

    def start_with_https(self, size=1, **options):
        """Sets self.cluster, whose servers have an http_address that is not a loopback address."""
        self.cluster = self.start_cluster(size, **options)
        self.cluster.stop()
        for server in self.cluster.servers:
            server.https_port = self.reserve_port()
            setting = f"http_address = 0.0.0.0:{server.https_port}\n"
            server.config.write_text(setting + server.config.read_text())

        self.cluster.start()
        for server in self.cluster.servers:
            self.wait_for_https(server)

    def wait_for_https(self, server):
        def is_listening():
            with socket.socket() as probe:
                return probe.connect_ex(https_address(server)) == 0

        wait_until(is_listening, f"server {server.name} listens for HTTPS")
        wait_until(metrics_certificate(server).exists, "it has written its certificate")

    def files_of(self, identity):
        """The paths of an identity's certificate and key."""
        self.cluster.config(identity)
        prefix = self.cluster.directory / "pki" / identity.partition("/")[2]
        return f"{prefix}.crt", f"{prefix}.key"

    def trusted(self):
        """The content of Prometheus's ca_file."""
        return "".join(metrics_certificate(server).read_text() for server in self.cluster.servers)

    def connect_tls(self, files=None, source=None):
        """Connects to the first server and verifies its certificate and name."""
        context = ssl.create_default_context(cadata=self.trusted())
        if files:
            context.load_cert_chain(*files)

        address = https_address(self.cluster.servers[0])
        plain = socket.create_connection(address, TIMEOUT_S, source and (source, 0))
        return self.enterContext(context.wrap_socket(plain, server_hostname=SERVER_NAME))

    def get(self, path, identity=None, method="GET", connection=None):
        """Returns the status and the text of a page."""
        web = http.client.HTTPConnection(SERVER_NAME)
        web.sock = connection or self.connect_tls(identity and self.files_of(identity))
        web.request(method, path)

        with web.getresponse() as response:
            return response.status, response.read().decode()
