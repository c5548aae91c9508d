# SPDX-License-Identifier: Apache-2.0
"""A thief has every file of a server, its address and a route to all ports, but not its HSM."""

import os
import re
import shutil
import socket

from fixture import wait_until
from fixture.bootstrap import UNATTENDED, BootstrapTest, contents
from fixture.enrollment import succeeded
from fixture.members import PEER_PORT_OFFSET, Peer, member_key

PRIVATE_KEY = re.compile(rb"-----BEGIN (?!ENCRYPTED)[A-Z ]*PRIVATE KEY")


def plain_keys(directory):
    return [path.name for path, data in contents(directory).items() if PRIVATE_KEY.search(data)]


class StolenDisk(BootstrapTest):
    def start(self, server):
        # A key that only the server encrypted would have been on the disk in plain form before.
        self.assertEqual(plain_keys(server.directory / "server"), [])
        server.start()

    def test_nothing_on_the_disk_proposes_a_change_or_poses_as_the_server(self):
        a, b, pki = self.a, self.b, self.cluster.directory / "pki"
        self.create(*self.new_hsm(a))
        self.join(b, self.invite(b), *self.new_hsm(b))
        self.assertEqual(plain_keys(a.directory), [])

        # The fixture puts its clients' keys beside the CA's.
        pki.unlink()
        shutil.copytree(self.admin / "pki", pki)

        secret = os.urandom(16).hex().encode()
        user = self.cluster.new_token()
        self.assert_ok(user.put_secret("password", secret))
        commands = [
            ["cluster", "set", "--lease", "6s", "--config", self.admin / "operator.conf"],
            ["hsm", "status", "--server-config", a.config],
            ["pki", "request", "--dir", a.directory, "--out", "-"],
        ]

        # The token's directory stands for the device. Its PIN stays on the disk.
        a.stop()
        hsm = (a.directory / "hsm/tokens").rename(self.cluster.directory / "device")
        self.assertEqual(plain_keys(a.directory), [])
        self.assertFalse(any(secret in data for data in contents(a.directory).values()))
        for command in commands:
            process = self.keymoot(*command, launcher=UNATTENDED)
            self.assert_fails(process, "is encrypted under the HSM")

        # The member key opens the peer port only together with a server's TLS key.
        self.cluster.connect("auditor/stolen", server=b).call_once(cluster_status={})
        with self.assertRaises(OSError):
            Peer(self.cluster, b, "stolen", a.id, member_key(a))

        a.start()
        wait_until(lambda: "waiting to start" in a.log(), "the server waits for its HSM")
        for port in a.address[1], a.address[1] + PEER_PORT_OFFSET:
            with self.assertRaises(ConnectionRefusedError):
                socket.create_connection((a.address[0], port))

        # `doctor` names the cause once, and asks for no administrator's passphrase.
        report = self.keymoot("doctor", "--dir", a.directory, "--timeout", "1").stdout
        self.assertIn("repair the HSM", report)
        self.assertNotIn("operator.key", report)

        # With the HSM, the same files work, and the server returns by itself.
        hsm.rename(a.directory / "hsm/tokens")
        self.assertIn(secret, user.clone().get_secret("password").SerializeToString())
        for command in commands:
            succeeded(self.keymoot(*command))
