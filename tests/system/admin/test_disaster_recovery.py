# SPDX-License-Identifier: Apache-2.0
"""The procedures of docs/reference/backup.md for a cluster from `cluster create` and `cluster
join`."""

import json
import shutil

import pytest

from fixture.backup import printed_shares
from fixture.bootstrap import UNATTENDED, BootstrapTest, contents, place
from fixture.enrollment import succeeded
from fixture.environment import wait_until
from fixture.guide import FINGERPRINT

pytestmark = pytest.mark.regression

PENDING = 13


class Disaster(BootstrapTest):
    def store_a_secret(self):
        self.user_pin = self.cluster.directory / "user.pin"
        pins = ["--generate", "--so-pin-file", "so.pin", "--pin-file", self.user_pin]
        owner = ["--owner", "client/web"]
        succeeded(self.administer("officer", "token", "create", "web", *owner, *pins))
        succeeded(self.administer("officer", "identity", "invite", "client/web"))
        succeeded(self.keymoot("enroll", "web.invitation", "--dir", "web"))
        self.secret("put", stdin="survives")

    def back_up_and_stop(self, *key):
        options = ["--out", "cluster.kmb", "--quorum", "1", "--shares", "1"]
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

    def lose_the_machines(self):
        """Returns a copy of admin/."""
        saved = self.admin.rename(self.cluster.directory / "saved")
        for server in self.cluster.servers:
            shutil.rmtree(server.directory, ignore_errors=True)
            server.directory.mkdir()
        return saved

    def try_set_up(self, *options, shares=None):
        machine = ["--server", *place(self.a), *self.machine(self.a)]
        arguments = ["restore", "cluster.kmb", "--yes", *machine, *options]
        return self.keymoot(*arguments, stdin=self.shares if shares is None else shares)


class DisasterRecovery(Disaster):
    def setUp(self):
        super().setUp()
        self.create()
        for server in (self.b, self.c):
            self.join(server, self.invite(server))

        self.store_a_secret()
        self.back_up_and_stop("--master-key", self.a.directory / "server/master.key")

    def try_restore(self, server, *options):
        key = ["--master-key", server.directory / "server/master.key"]
        arguments = ["cluster.kmb", "--yes", "--server-config", server.config, *key, *options]
        return self.keymoot("restore", *arguments, stdin=self.shares)

    def assert_rebuilds_from(self, first):
        """Joins the others to the restored server, and reads the secret while that is down."""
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
        self.assertIn("in a cluster of 1", succeeded(self.try_restore(self.b, "--alone")).stdout)
        self.assert_rebuilds_from(self.b)

    def test_on_new_machines(self):
        old_b = self.b.directory.rename(self.cluster.directory / "old-b")
        saved = self.lose_the_machines()
        self.assert_fails(self.try_set_up(), "has no CA")
        self.assertEqual(contents(self.a.directory), {})

        # The officer's key was taken offline, and does not come back.
        for path in saved.glob("officer.*"):
            path.unlink()
        saved.rename(self.admin)
        before = contents(self.admin)

        self.assert_fails(self.try_set_up(shares=""), "share")
        config = self.a.config.read_text()
        self.a.config.write_text(config.replace("cluster = ", "cluster = mistyped-", 1))
        self.assert_fails(self.try_set_up(), "move that file and server/ aside")
        self.move_aside(self.a, "server.conf", "server")
        self.assert_fails(self.try_set_up("--fingerprint", "0" * 64), "given fingerprint")

        old_b.rename(self.b.directory)
        self.b.start()
        wait_until(lambda: self.b.log().count(" listens at ") == 2, "b has started again")
        refusal = json.loads(self.try_set_up("--json").stdout)["error"]
        self.assertIn("would create a second cluster", refusal["message"])
        self.b.stop()
        self.move_aside(self.b, "server.conf", "server", "data")

        self.assertEqual(contents(self.admin), before)
        self.assertFalse((self.a.directory / "server/master.key").exists())

        for is_changed in True, False:
            result = json.loads(succeeded(self.try_set_up("--json")).stdout)
            self.assertEqual((result["members"], result["changed"]), (1, is_changed))
        self.assertEqual(list(self.admin.glob("officer.*")), [])
        self.assert_rebuilds_from(self.a)


class RemovedServer(Disaster):
    def test_its_revoked_key_is_refused_and_the_remedy_works(self):
        self.create()
        self.join(self.b, self.invite(self.b))
        self.store_a_secret()
        succeeded(self.administer("operator", "cluster", "remove", "b", "--yes"))
        self.b.wait_for_exit()
        self.back_up_and_stop("--master-key", self.a.directory / "server/master.key")
        self.move_aside(self.b, "data/*")

        restore = ["restore", "cluster.kmb", "--yes"]
        kept = ["--alone", "--server-config", self.b.config]
        refusal = self.keymoot(*restore, *kept, stdin=self.shares)
        self.assert_fails(refusal, "the TLS key of server/b was revoked before this backup")
        self.assertFalse((self.b.directory / "data/raft").exists())

        self.move_aside(self.b, "server.conf", "server")
        self.admin = self.admin.rename(self.b.directory / "admin")
        machine = ["--server", *place(self.b), *self.machine(self.b)]
        succeeded(self.keymoot(*restore, *machine, stdin=self.shares))
        self.b.start()
        self.cluster.review(self.b)
        self.assertIn("survives", self.secret("get"))


class OneServer(Disaster):
    def test_a_copy_of_the_master_key_and_a_new_ca(self):
        self.create()
        self.store_a_secret()
        self.back_up_and_stop("--no-master-key")
        copy = shutil.copy(self.a.directory / "server/master.key", self.cluster.directory)
        old_ca = self.lose_the_machines() / "ca.crt"

        self.admin.mkdir(0o700)
        succeeded(self.keymoot("pki", "init", "prod", "--ca-dir", self.admin / "pki"))
        self.assert_fails(self.try_set_up(), "may be forged")
        self.assert_fails(self.try_set_up("--ca", old_ca), "name its file with --master-key")
        succeeded(self.try_set_up("--ca", old_ca, "--master-key", copy))

        self.a.start()
        self.cluster.review(self.a)
        self.assertIn("web", succeeded(self.administer("operator", "token", "list")).stdout)

    def test_a_spare_hsm_sponsors_the_new_one(self):
        self.create(*self.new_hsm(self.a))
        succeeded(self.keymoot("hsm", "init", "--server-config", self.a.config))
        self.store_a_secret()
        key = ["--token", "web", "--pin-file", self.user_pin, "--config", "web/client.conf"]
        succeeded(self.keymoot("key", "create", "k", "--algorithm", "ec-p256", *key))
        self.back_up_and_stop("--server-config", self.a.config)

        # The old machine, without its data, stands for the spare.
        spare = self.a.directory.rename(self.cluster.directory / "spare")
        shutil.rmtree(spare / "data")
        for path in spare / "server.conf", spare / "hsm/softhsm2.conf":
            path.write_text(path.read_text().replace(f"{self.a.directory}/", f"{spare}/"))
        options = [*self.new_hsm(self.a), "--protection", "hsm"]
        (spare / "admin").rename(self.admin)

        request = self.try_set_up(*options, shares="")
        self.assertEqual(request.returncode, PENDING, request.stderr)
        sponsor = ["--server-config", spare / "server.conf", "--so-pin-file", spare / "hsm/so-pin"]
        typed = FINGERPRINT.search(request.stdout)[0]
        succeeded(self.keymoot("hsm", "sponsor", "a.request", *sponsor, stdin=typed))
        succeeded(self.keymoot("hsm", "join", "a.grant", "--server-config", self.a.config))

        self.assertIn("0 unusable, 0 not checked", succeeded(self.try_set_up(*options)).stdout)
        for name in "master.key", "server.key":
            content = (self.a.directory / "server" / name).read_bytes()
            self.assertTrue(content.startswith(b"keymoot sealed key v1 hsm"), name)

        self.a.start()
        self.cluster.review(self.a)
        self.assertIn("survives", self.secret("get"))
        succeeded(self.keymoot("key", "csr", "k", "--subject", "/CN=k", *key))

        # The backup timer needs the operator's key without its passphrase.
        status = ["cluster", "status", "--config", self.admin / "operator.conf"]
        succeeded(self.keymoot(*status, launcher=UNATTENDED))
