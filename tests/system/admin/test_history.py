# SPDX-License-Identifier: Apache-2.0
"""Servers of different histories do not mix, and applications follow the cluster into a new one."""

import json
import os

import pytest

from fixture import ClusterTest, wait_until
from fixture.application import Application
from fixture.backup import recover, restore, take_backup, try_restore, wipe
from fixture.environment import TIMEOUT_S
from fixture.members import PEER_PORT_OFFSET, reissue, wait_until_bound
from fixture.remedy import advised

pytestmark = pytest.mark.regression


def history(cluster):
    return json.loads(cluster.run("cluster", "status", "--json"))["history"]


class History(ClusterTest):
    def restore_on(self, cluster, backup, *servers):
        for server in servers:
            process = try_restore(cluster, backup, server=server)
            self.assertEqual(process.returncode, 0, process.stderr)

    def assert_excluded(self, cluster, server, reason):
        self.assertEqual(server.wait_for_exit(), 1)
        self.assertRegex(server.log(), f"must stop.*{reason}")
        wait_until(lambda: reason in cluster.run("cluster", "status"), "the status has the reason")

    def test_a_server_restored_from_another_backup_is_refused(self):
        cluster = self.start_cluster(3)
        a, b, c = cluster.servers
        user = cluster.new_token()
        key = user.generate_aes()
        older = take_backup(cluster)
        user.generate_aes()
        newer = take_backup(cluster)

        self.restore_on(cluster, older, a, b)
        self.restore_on(cluster, newer, c)
        for server in cluster.servers:
            reissue(cluster, server)  # as on new machines
            server.start()
        self.assert_excluded(cluster, c, "not restored from the same backup")

        self.restore_on(cluster, older, c)
        c.start()
        cluster.review()
        self.assert_ok(cluster.connect(token=user.token, server=c).login().encrypt(key))

    def test_a_server_left_over_from_an_earlier_restore_is_refused(self):
        cluster = self.start_cluster(3)
        a, b, c = cluster.servers
        backup = take_backup(cluster)
        restore(cluster, backup)
        cluster.new_token(server=c)
        wait_until_bound(cluster)
        cluster.stop()

        # Together, a and c would be a majority, and c has the longer log.
        self.restore_on(cluster, backup, a, b)
        a.start()
        c.start()
        wait_until(lambda: "another member key" in c.log(), "c refuses a")
        b.start()

        self.assert_excluded(cluster, c, "different runs of `cluster init` or `restore`")
        cluster.review()
        self.assertEqual(len(cluster.operator().list_tokens().tokens), 0)

    def test_servers_that_return_after_a_recovery_stop_for_good(self):
        cluster = self.start_cluster(3)
        a, b, c = cluster.servers
        user = cluster.new_token()
        key = user.generate_aes()
        wait_until_bound(cluster)
        recover(cluster, a)

        # Together they have a quorum, and would still use keys that a has revoked.
        for server in b, c:
            server.start()
        for server in b, c:
            self.assertEqual(server.wait_for_exit(), 1)
            self.assertIn("`keymoot recover` on server 1 has replaced", server.log())
        self.assert_ok(cluster.connect(token=user.token, server=a).login().encrypt(key))

        a.stop()
        b.start()
        self.assertEqual(b.process.wait(TIMEOUT_S), os.EX_CONFIG)
        self.assertIn("must stay stopped: `keymoot recover` on server 1 has replaced", b.log())
        self.assertIn("tokens: 1,", cluster.run("recover", "--dry-run", config=b.config))

        # The recovery can be abandoned.
        for server in b, c:
            (server.directory / "data/raft/superseded").unlink()
            server.start()
        self.assert_ok(cluster.connect(token=user.token, server=b).login().encrypt(key))

    def test_a_server_with_a_conflicting_log_says_so_and_can_be_recovered(self):
        cluster = self.start_cluster()
        (server,) = cluster.servers
        user = cluster.new_token()
        key = user.generate_aes()
        cluster.stop()

        # tests/unit/test_raft_io.c causes the conflict that leaves this file.
        reason = "the leader's log lacks an entry that this server has committed"
        (server.directory / "data/raft/superseded").write_text(reason)
        server.start()
        self.assertEqual(server.wait_for_exit(), os.EX_CONFIG)
        refusal = server.log().splitlines()[-1]
        self.assertIn(reason, refusal)
        self.assertNotIn("remove", refusal)
        plan = cluster.run("recover", "--dry-run", config=server.config)
        self.assertIn("first copy each data directory", plan)

        recover(cluster, server)
        self.assert_ok(cluster.connect(token=user.token).login().encrypt(key))

    def test_a_recovery_without_the_member_key_stops_no_server(self):
        cluster = self.start_cluster(3)
        a, b, c = cluster.servers
        user = cluster.new_token()
        wait_until_bound(cluster)
        (a.directory / "data/raft/member.key").unlink()
        recover(cluster, a)

        for server in b, c:
            server.start()
        wait_until(lambda: "different history" in b.log(), "b refuses a")
        cluster.connect(token=user.token, server=b).login().generate_aes()

    def test_a_server_that_is_no_founder_is_told_to_join(self):
        cluster = self.start_cluster(2)
        a, b = cluster.servers
        user = cluster.new_token()
        key = user.generate_aes()
        recover(cluster, a)

        wipe(b)
        text = b.config.read_text()
        b.config.write_text(text.replace("\nid = 2", "\nid = 3").replace("\n2 = ", "\n# "))
        message = cluster.keymoot("cluster", "init", config=b.config).stderr
        message = cluster.run(*advised(message, "cluster init"), config=b.config)
        b.start()

        host, port = b.address
        addresses = ["--address", f"{host}:{port}", "--peer", f"{host}:{port + PEER_PORT_OFFSET}"]
        names = ["--id", "3", "--name", "b", "--zone", "b"]
        cluster.run(*advised(message, "cluster add"), *names, *addresses)
        self.assert_ok(cluster.connect(token=user.token, server=b).login().encrypt(key))

    def test_recover_refuses_while_another_member_runs(self):
        cluster = self.start_cluster(3)
        a, b, c = cluster.servers
        user = cluster.new_token(server=b)
        c.stop()
        key = user.generate_aes()
        a.stop()

        process = cluster.keymoot("recover", "--yes", config=c.config)
        self.assertEqual(process.returncode, 1, process.stdout)
        self.assertRegex(process.stderr, "server b answers at .* and may have newer keys")

        process = cluster.keymoot("recover", "--dry-run", config=c.config)
        self.assertEqual(process.returncode, 0, process.stderr)
        self.assertIn("server b answers", process.stderr)

        c.start()
        self.assert_ok(cluster.connect(token=user.token, server=c).login().encrypt(key))

        c.stop()
        self.assertIn(
            "recovered as server 3",
            cluster.run("recover", "--yes", "--ignore-running", config=c.config),
        )

    def test_init_restore_and_recover_each_begin_a_history_and_a_restart_does_not(self):
        cluster = self.start_cluster()
        (server,) = cluster.servers
        backup = take_backup(cluster)
        seen = {history(cluster)}

        cluster.restart()
        self.assertIn(history(cluster), seen)

        for _ in range(2):
            restore(cluster, backup)
            seen.add(history(cluster))
        recover(cluster, server)
        seen.add(history(cluster))

        wipe(server)
        cluster.run("cluster", "init", config=server.config)
        cluster.start()
        self.assertEqual(len(seen | {history(cluster)}), 5)

    def test_a_running_application_survives_a_second_restore(self):
        cluster = self.start_cluster()
        user = cluster.new_token()
        backup = take_backup(cluster)
        restore(cluster, backup)

        application = Application(cluster)
        self.addCleanup(application.close)
        application.run("login", *["generate"] * 40)
        restore(cluster, backup)

        # One of these sessions gets the number of the application's.
        for _ in range(10):
            self.assert_ok(cluster.connect().call(client_register={}))

        application.run("login", "generate")
        self.assertIn("session belongs to another history", application.log())
        self.assertEqual(len(user.without_login().login().find().objects.objects), 1)
