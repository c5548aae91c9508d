# SPDX-License-Identifier: Apache-2.0
"""Applications that reach the servers through forwarded ports, some of them distant or faulty."""

from fixture import ClusterTest, wait_until
from fixture.application import Application
from fixture.forwarder import Forwarder


class ForwardedPorts(ClusterTest):
    def forward(self, size, **options):
        self.cluster = self.start_cluster(size)
        self.cluster.new_token()
        return [
            self.enterContext(Forwarder(self.cluster, server, **options))
            for server in self.cluster.servers
        ]

    def start_application(self):
        application = Application(self.cluster)
        self.addCleanup(application.close)
        return application

    def test_the_configured_address_is_used_whenever_it_works(self):
        (forwarder,) = self.forward(1)
        application = self.start_application()
        application.run("login")
        self.assertIn("discovered server a", application.log())

        def uses_the_forwarder():
            before = forwarder.n_bytes
            application.run("list")
            return forwarder.n_bytes > before

        wait_until(uses_the_forwarder, "a request goes to the configured address")

        forwarder.is_silent = True
        application.run("list")
        forwarder.drop_connections()
        forwarder.is_silent = False
        wait_until(uses_the_forwarder, "requests return to the configured address")

    def test_a_proxy_drops_all_connections(self):
        forwarders = self.forward(3)
        application = self.start_application()
        application.run("login")

        for command in ("list", "login", "generate"):
            for forwarder in forwarders:
                forwarder.drop_connections()
            application.run(command)

    def test_an_application_starts_with_only_distant_servers(self):
        local, *_ = self.forward(3, round_trip_ms=300)

        local.is_silent = True
        self.start_application().run("login", "generate")

        self.cluster.servers[0].stop()
        self.start_application().run("login", "generate")
