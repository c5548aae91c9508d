# SPDX-License-Identifier: Apache-2.0
"""The procedures of docs/reference/backup.md for a cluster from `cluster create` and `cluster
join`."""

import shutil

import pytest

from fixture.backup import printed_shares
from fixture.bootstrap import BootstrapTest
from fixture.enrollment import succeeded
from fixture.environment import wait_until

pytestmark = pytest.mark.regression


class DisasterRecovery(BootstrapTest):
    def setUp(self):
        super().setUp()
        self.create()
        for server in (self.b, self.c):
            self.join(server, self.invite(server))

        self.user_pin = self.cluster.directory / "user.pin"
        pins = ["--generate", "--so-pin-file", "so.pin", "--pin-file", self.user_pin]
        owner = ["--owner", "client/web"]
        succeeded(self.administer("officer", "token", "create", "web", *owner, *pins))
        succeeded(self.administer("officer", "identity", "invite", "client/web"))
        succeeded(self.keymoot("enroll", "web.invitation", "--dir", "web"))
        self.secret("put", stdin="survives")

        options = ["--out", "cluster.kmb", "--quorum", "1", "--shares", "1"]
        key = ["--master-key", self.a.directory / "server/master.key"]
        output = succeeded(self.administer("operator", "backup", "create", *options, *key)).stdout
        self.shares = printed_shares(output)
        self.cluster.stop()

    def secret(self, command, stdin=""):
        options = ["--token", "web", "--pin-file", self.user_pin]
        config = ["--config", "web/client.conf"]
        process = self.keymoot("secret", command, "password", *options, *config, stdin=stdin)
        return succeeded(process).stdout

    def move_aside(self, server, *patterns):
        old = server.directory / "old"
        old.mkdir(exist_ok=True)
        for path in [path for pattern in patterns for path in server.directory.glob(pattern)]:
            path.rename(old / path.name)

    def try_restore(self, server, *options):
        key = ["--master-key", server.directory / "server/master.key"]
        arguments = ["cluster.kmb", "--yes", "--server-config", server.config, *key, *options]
        return self.keymoot("restore", *arguments, stdin=self.shares)

    def assert_rebuilds_from(self, first):
        """Restores `first`, joins the others, and reads the secret while `first` is down."""
        self.assertIn("in a cluster of 1", succeeded(self.try_restore(first, "--alone")).stdout)
        first.start()
        self.cluster.review(first, "--administrators-only")

        key = ["--master-key", first.directory / "server/master.key"]
        for server in self.cluster.servers:
            if server is not first:
                self.join(server, self.invite(server, *key))

        roles = {name: role for name, (_, role) in self.members().items()}
        self.assertEqual(roles, dict.fromkeys("abc", "voter"))
        first.stop()

        # The servers that have joined wait for the review too, and any of them can finish it.
        for server in self.cluster.servers:
            if server is not first:
                client = self.cluster.connect("client/other", server=server)
                wait_until(lambda: "cluster review" in client.call(token_list={}).reason, "waiting")
        self.cluster.review(self.c)
        self.assertIn("survives", self.secret("get"))

    def test_on_the_same_machines(self):
        for server in (self.a, self.b):
            self.move_aside(server, "data/*")
            self.assert_fails(self.try_restore(server), "restore only ONE server, with --alone")
            self.assertFalse((server.directory / "data/raft").exists())

        self.move_aside(self.c, "data/*")
        for server in (self.a, self.c):
            self.move_aside(server, "server.conf", "server")
        self.assert_rebuilds_from(self.b)

    def test_on_new_machines(self):
        saved = self.admin.rename(self.cluster.directory / "saved")
        for server in self.cluster.servers:
            shutil.rmtree(server.directory)
            server.directory.mkdir()

        saved.rename(self.admin)
        (self.admin / "operator.conf").unlink()
        self.create()
        self.a.stop()
        self.move_aside(self.a, "data/*", "server/master.key")
        self.assert_rebuilds_from(self.a)
