# SPDX-License-Identifier: Apache-2.0
"""Listen and advertised addresses, IPv6, moved servers, host names and silent networks."""

import http.client
import json
import re
import shutil
import subprocess
import time

import pytest

from fixture import BUILD, ClusterTest, wait_until
from fixture.application import Application
from fixture.cluster import Cluster
from fixture.members import PEER_PORT_OFFSET, start_successor
from fixture.network import Network
from fixture.remedy import advised

KEEPALIVE_S = 60


def addresses(server, host, shift=0):
    """The server's client and peer address on `host`."""
    port = server.address[1] + shift
    return f"{host}:{port}", f"{host}:{port + PEER_PORT_OFFSET}"


def edit(path, pattern, replacement):
    path.write_text(re.sub(f"(?m)^{pattern}.*", replacement, path.read_text()))


def set_setting(server, name, value):
    edit(server.config, f"{name} = ", "")
    server.config.write_text(f"{name} = {value}\n" + server.config.read_text())


def set_member(server, member, pair):
    """Sets the addresses of `member` under [members] of `server`."""
    entry = f"{member.id} = {member.name} {member.name}"
    edit(server.config, entry, f"{entry} {pair[0]} {pair[1]}")


def set_advertised(server, pair):
    set_setting(server, "address", pair[0])
    set_setting(server, "peer_address", pair[1])
    set_member(server, server, pair)


def set_listening(server, host):
    client, peer = addresses(server, host)
    set_setting(server, "listen_address", client)
    set_setting(server, "peer_listen_address", peer)


class AddressTest(ClusterTest):
    def create(self, hosts, listen, hsm=False):
        """Creates a cluster that is advertised on `hosts`, without starting it."""
        self.cluster = Cluster(len(hosts))
        self.addCleanup(self.cluster.close)
        self.cluster.configure(hsm, {}, "", f"min_hsms = {len(hosts)}")

        for server, host in zip(self.cluster.servers, hosts):
            for each in self.cluster.servers:
                set_member(each, server, addresses(server, host))
            set_advertised(server, addresses(server, host))
            set_listening(server, listen)

        for server in self.cluster.servers:
            shutil.rmtree(server.directory / "data")
            shutil.rmtree(server.directory / "data-mark", ignore_errors=True)
            self.cluster.run("cluster", "init", config=server.config)
        return self.cluster.servers

    def assert_replicates(self, *servers):
        """Each server serves a key that was created after this call began."""
        user = self.cluster.new_token(f"token-{time.monotonic_ns()}", server=servers[0])
        key = user.generate_aes()

        for server in servers:
            client = self.cluster.connect(token=user.token, ticket=user.ticket, server=server)
            wait_until(lambda: client.encrypt(key).rv == 0, f"server {server.name} has the key")

    def application(self):
        application = Application(self.cluster)
        self.addCleanup(application.close)
        return application


class Move(AddressTest):
    def move(self, server):
        pair = addresses(server, server.address[0], shift=10)
        self.cluster.run(
            "cluster", "move", "--id", str(server.id), "--address", pair[0], "--peer", pair[1]
        )

        server.stop()
        set_advertised(server, pair)
        server.address = (server.address[0], server.address[1] + 10)
        server.start()
        self.assert_replicates(server, *self.cluster.servers)
        self.assertEqual(self.cluster.member_status(server)["peer_address"], pair[1])

    def test_invalid_moves_are_refused(self):
        self.cluster = self.start_cluster()
        operator = self.cluster.operator()

        def move(server_id, address):
            body = {"id": server_id, "address": address, "peer_address": "[::1]:2"}
            return operator.call(cluster_move=body)

        wait_until(lambda: move(1, "[::1]:1").rv == 0, "the server can be moved")
        self.assert_refused(move(2, "[::1]:1"), "ARGUMENTS_BAD", "no member")
        self.assert_refused(move(1, "[::]:1"), "ARGUMENTS_BAD", "wildcard")
        self.assert_refused(move(1, "a;b:1"), "ARGUMENTS_BAD", "host:port")

        server = self.cluster.servers[0]
        wait_until(lambda: "advertises this server at [::1]:1" in server.log(), "it is logged")

        user = self.cluster.new_token()
        key = user.generate_aes()
        address, peer = addresses(server, server.address[0])
        options = ["--id", "1", "--address", address, "--peer", peer]
        self.cluster.run(*advised(server.log(), "cluster move"), *options)
        self.assert_ok(user.encrypt(key))

    def test_an_application_follows_all_servers_to_new_addresses(self):
        self.cluster = self.start_cluster(3)
        self.cluster.new_token()
        application = self.application()
        application.run("login")

        # This one sleeps through all moves, so only its client.conf can tell it the new addresses.
        sleeper = self.application()
        sleeper.run("login")

        for server in self.cluster.servers:
            self.move(server)
            application.run("generate")
            address = addresses(server, server.address[0])[0]
            entry = f"{server.name} = {server.name}"
            edit(self.cluster.directory / "operator.conf", entry, f"{entry} {address}")
            edit(sleeper.config, entry, f"{entry} {address}")

        sleeper.run("generate")

        # The [members] of each server still has the old addresses of the other two.
        self.cluster.restart()
        self.assert_replicates(*self.cluster.servers)
        application.run("generate")

        self.cluster.run("cluster", "demote", "--id", "3")
        status = json.loads(self.cluster.run("cluster", "status", "--json"))["servers"]
        self.assertEqual([member["address"][-4:] for member in status], ["6411", "6412", "6413"])


@pytest.mark.namespaces
class Addresses(AddressTest):
    def setUp(self):
        self.network = Network(self)

    def test_ipv6(self):
        hosts = ["[fd00::1]", "[fd00::2]", "[fe80::3%lo]"]
        for host in hosts:
            self.network.add_address(host.strip("[]").removesuffix("%lo"))

        # The fixture's clients use IPv4, which a listener on [::] accepts too.
        a, b, c = self.create(hosts, listen="[::]")
        set_listening(c, hosts[2])
        c.address = ("fe80::3%lo", c.address[1])
        set_setting(a, "http_address", "[::1]:6499")
        self.cluster.start()
        self.assert_replicates(a, b, c)

        for name in ("client.conf", "operator.conf"):
            for server, host in zip((a, b, c), hosts):
                entry = f"{server.name} = {server.name}"
                edit(self.cluster.directory / name, entry, f"{entry} {addresses(server, host)[0]}")
        self.application().run("login", "generate")

        web = http.client.HTTPConnection("::1", 6499)
        self.addCleanup(web.close)
        web.request("GET", "/metrics")
        self.assertEqual(web.getresponse().status, 200)

        self.cluster.run("cluster", "remove", "--id", "2", "--yes")
        b.wait_for_exit()
        pki = ["--ca-dir", self.cluster.directory / "pki", "server/b"]
        subprocess.check_output([BUILD / "keymoot", "pki", "issue", "--force", *pki])
        start_successor(self.cluster, b, 4)

        client, peer = addresses(b, hosts[1])
        names = ["--id", "4", "--name", "b", "--zone", "b"]
        self.cluster.run("cluster", "add", *names, "--address", client, "--peer", peer)
        self.assertEqual(self.cluster.member_status(b)["address"], client)
        self.assert_replicates(b, a, c)

    def test_a_failed_listener_is_explained(self):
        (server,) = self.create(["192.0.2.1"], listen="192.0.2.1")

        def start():
            command = [BUILD / "keymootd", "--config", server.config]
            return subprocess.run(command, capture_output=True, text=True, timeout=60).stderr

        self.assertIn("set listen_address and peer_listen_address", start())
        set_listening(server, "0.0.0.0")
        set_setting(server, "http_address", "192.0.2.1:6499")
        self.assertIn("192.0.2.1:6499: Cannot assign requested address", start())

    def test_configured_addresses_are_used_if_the_advertised_ones_are_blocked(self):
        """Each key must reach all three HSMs, so the servers also use each other's client ports."""
        servers = self.create(["127.9.0.1", "127.9.0.2", "127.9.0.3"], listen="0.0.0.0", hsm=True)
        self.network.drop("ip daddr 127.9.0.0/24")

        for server in servers:
            for other in servers:
                if other is not server:
                    set_member(server, other, addresses(other, "127.0.0.1"))

        self.cluster.start()
        self.assert_replicates(*servers)
        for server in servers:
            self.cluster.wait_until_serving(server)
        self.cluster.run("hsm", "status", config=servers[0].config)

    def test_silently_dropped_connections_are_replaced_and_freed(self):
        self.cluster = self.start_cluster(3)
        self.assert_replicates(*self.cluster.servers)

        ports = {server.address[1] for server in self.cluster.servers}
        ports |= {port + PEER_PORT_OFFSET for port in ports}
        accepted = {pair for pair in self.network.drop_connections() if pair[0] in ports}
        self.assertGreater(len(accepted), 6)
        self.assert_replicates(*self.cluster.servers)

        time.sleep(KEEPALIVE_S / 2)
        self.network.print_connections()
        wait_until(lambda: not accepted & self.network.connections(), "the servers close them")

    def start_with_names(self, size):
        self.hosts = {f"km{i}": f"127.0.1.{i}" for i in range(1, size + 1)}
        self.network.set_hosts(**self.hosts)
        servers = self.create(list(self.hosts), listen="0.0.0.0")
        self.cluster.start()
        self.assert_replicates(*servers)
        return servers

    def test_a_changed_dns_record_is_followed(self):
        a, b, c = self.start_with_names(3)

        self.network.set_hosts(**self.hosts | {"km3": "127.0.2.3"})
        self.network.drop("ip daddr 127.0.1.3")
        wait_until(lambda: a.log().count("km3:6453: connected") > 1, "server a reconnects")
        self.assert_replicates(c, a, b)

    def test_the_last_address_is_used_while_the_name_server_is_silent(self):
        a, b = self.start_with_names(2)

        self.network.set_hosts()
        self.network.drop_connections()
        self.assert_replicates(a, b)

    def test_silent_names_delay_neither_other_links_nor_a_shutdown(self):
        a, b, c, d, e = self.start_with_names(5)

        self.cluster.stop()
        self.network.set_hosts(km1="127.0.1.1", km2="127.0.1.2", km3="127.0.1.3")
        for server in (a, b):
            server.start()
            wait_until(lambda: "km5:6455: cannot resolve" in server.log(), "it is logged")

        c.start()
        self.assert_replicates(a, b, c)
        self.cluster.stop()
