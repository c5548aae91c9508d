# SPDX-License-Identifier: Apache-2.0
"""Choosing the leader. tests/system/cluster/regions does the same under load and with delay."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from fixture import ClusterTest, is_ok, master_key, wait_until


class LeaderTest(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(3)
        self.leader = self.cluster.leader()
        self.followers = [server for server in self.cluster.servers if server is not self.leader]

    def transfer(self, *options):
        return self.cluster.keymoot("cluster", "transfer-leader", *options)

    def use_longest_election_timeout(self):
        operator = self.cluster.operator(server=self.leader)
        self.assert_ok(operator.call(cluster_set={"election_ms": 10000, "lease_ms": 60000}))
        wait_until(lambda: "election timeout 10000 ms" in self.leader.log(), "the leader uses it")

    def assert_exits(self, process, status, text):
        self.assertIn(text, process.stdout + process.stderr)
        self.assertEqual(process.returncode, status)


class Transfer(LeaderTest):
    def test_leadership_moves_to_a_server_or_a_zone(self):
        for options, server in zip(([], ["--zone"]), self.followers):
            self.cluster.wait_until_serving(server)
            self.assert_exits(self.transfer(*options, server.name), 0, f"server {server.name} in")
            self.assertEqual(self.cluster.status(server).leader, server.id)

        term = self.cluster.status(server).term
        self.assert_exits(self.transfer(server.name), 0, "is the leader")
        self.assertEqual(self.cluster.status(server).term, term)

        self.assert_exits(self.transfer("--zone", "x"), 4, "no zone 'x'; the servers are a (zone")
        self.assert_exits(self.transfer(), 2, "either a server's name")

    def test_the_leader_stays_if_the_target_cannot_lead(self):
        standby, dead = self.followers
        operator = self.cluster.operator(server=self.leader)
        self.cluster.run("cluster", "demote", "--id", str(standby.id))

        self.assert_exits(self.transfer(standby.name), 4, "it is a standby")
        reply = operator.call(cluster_transfer={"id": standby.id})
        self.assert_refused(reply, "ARGUMENTS_BAD", "only a voter")
        self.assert_refused(operator.call(cluster_transfer={"id": 9}), "ARGUMENTS_BAD", "no member")

        self.cluster.run("cluster", "promote", "--id", str(standby.id))
        term = self.cluster.status(self.leader).term
        dead.kill()
        wait_until(lambda: not self.cluster.member_status(dead)["up"], "the server is missing")

        self.assert_exits(self.transfer(dead.name), 4, "it is not reachable")
        reply = operator.call(cluster_transfer={"id": dead.id})
        self.assert_refused(reply, "DEVICE_ERROR", "no contact")
        self.assertEqual(self.cluster.status(self.leader).term, term)

    def test_a_leader_stops_cleanly_although_nobody_can_take_over(self):
        self.use_longest_election_timeout()
        for server in *self.followers, self.leader:
            server.stop()


class Voters(LeaderTest):
    def refuse(self, *arguments):
        self.assert_exits(self.cluster.keymoot("cluster", *arguments), 4, "could lose its quorum")

    def test_a_voter_that_is_needed_stays_even_just_after_a_failure(self):
        alive, dead = self.followers
        dead.kill()
        self.refuse("demote", alive.name)
        self.refuse("remove", self.leader.name, "--yes")

        self.cluster.run("cluster", "demote", dead.name)
        self.cluster.run("cluster", "demote", alive.name)

    def test_a_change_that_waits_for_a_voter_ends_with_the_revocation_of_its_operator(self):
        alive, silent = self.followers
        hostile = self.cluster.connect("operator/hostile", server=self.leader)
        self.assert_ok(hostile.call(cluster_status={}))
        officer = self.cluster.config("officer/officer")

        with ThreadPoolExecutor() as pool, silent.paused():
            # Let its lease expire, so that the second revocation does not have to wait for that.
            self.cluster.run("identity", "revoke", "client/app", "--yes", config=officer)
            demotion = pool.submit(hostile.call, cluster_assign={"id": alive.id, "role": "standby"})
            self.cluster.run("identity", "revoke", "operator/hostile", "--yes", config=officer)

        # The server may close a revoked identity's connection before it replies.
        with contextlib.suppress(ConnectionError):
            self.assertFalse(is_ok(demotion.result()))
        self.assertEqual(self.cluster.member_status(alive)["role"], "voter")

    @pytest.mark.regression
    def test_the_leader_gives_up_a_forwarded_addition_that_has_failed(self):
        """Otherwise it would block other changes, and might still give the server a vote."""
        absent = {"id": 4, "name": "d", "zone": "d", "role": "voter"}
        absent |= {"address": "127.0.0.1:1", "peer_address": "127.0.0.1:2"}
        follower = self.followers[0]
        self.cluster.wait_until_serving(follower)

        reply = self.cluster.operator(server=follower).call_once(cluster_add={"server": absent})
        self.assertFalse(is_ok(reply))
        wait_until(lambda: len(self.cluster.status(self.leader).servers) == 4, "it is a member")
        self.cluster.run("cluster", "remove", "--id=4", "--yes", "--timeout=40")

    def test_a_standby_that_is_down_gets_no_vote(self):
        for standby in self.followers:
            self.cluster.run("cluster", "demote", standby.name)
        wait_until(lambda: self.cluster.member_status(standby)["lag"] == 0, "it has the whole log")

        standby.kill()
        self.refuse("promote", standby.name)
        self.cluster.run("cluster", "remove", standby.name, "--yes")

    def test_a_standby_that_has_just_failed_is_not_promoted_automatically(self):
        removed, standby = self.followers
        self.cluster.run("cluster", "remove", removed.name, "--yes")
        removed.wait_for_exit()
        self.cluster.run("cluster", "demote", standby.name)

        # A silent standby counts as up for one election timeout, so make that a long time.
        self.use_longest_election_timeout()
        standby.kill()
        self.cluster.run("cluster", "set", "--auto-promote=3")
        wait_until(lambda: not self.cluster.member_status(standby)["up"], "it counts as down")
        changes = [r["args"] for r in self.leader.audit_records() if r["op"] == "cluster.assign"]
        self.assertNotIn("voter", [change["role"] for change in changes])

        standby.start()
        wait_until(lambda: self.cluster.member_status(standby)["role"] == "voter", "it is promoted")


class PreferredZone(LeaderTest):
    def prefer(self, zone):
        return self.cluster.keymoot("cluster", "set", "--leader-zone", zone)

    def test_leadership_returns_to_the_zone_later_each_time(self):
        preferred, other = self.followers
        self.assert_exits(self.prefer("x"), 4, "the zones with voters are a, b, c")

        self.assert_exits(self.prefer(preferred.name), 0, "preferred leader zone")
        wait_until(lambda: self.cluster.leader() is preferred, "the preferred zone leads")

        self.cluster.wait_until_serving(other)
        start = time.monotonic()
        self.assert_exits(self.transfer(other.name), 0, "leadership will return")
        wait_until(lambda: self.cluster.leader() is preferred, "the preferred zone leads again")
        self.assertGreater(time.monotonic() - start, 20)

        records = self.cluster.final_audit_records("cluster.transfer-leader")
        self.assertIn("system", [record["identity"] for record in records])

    def change_role(self, verb, member):
        self.cluster.run("cluster", verb, "--id", str(member.id))
        for server in self.cluster.servers:
            self.cluster.operator(server=server).list_tokens()  # a read makes it catch up

    def test_a_server_that_cannot_serve_does_not_take_over(self):
        preferred, _ = self.followers
        self.change_role("demote", preferred)
        self.assert_exits(self.prefer(preferred.name), 4, "no voter is in zone")
        self.change_role("promote", preferred)

        preferred.stop()
        self.assert_exits(self.prefer(preferred.name), 0, "preferred leader zone")
        right_key = master_key.key_file(preferred).read_text()
        master_key.use_own_file(preferred, master_key.new_key())
        preferred.start()
        wait_until(
            lambda: "master key" in (self.cluster.member_status(preferred)["problem"] or ""),
            "the server is up to date, but has the wrong master key",
        )

        time.sleep(15)  # longer than a healthy server waits
        self.assertNotIn("taking over", preferred.log())

        preferred.stop()
        master_key.use_own_file(preferred, right_key)
        preferred.start()
        wait_until(lambda: self.cluster.leader() is preferred, "the repaired server leads")


@pytest.mark.regression
class LostQuorum(LeaderTest):
    def test_a_brief_loss_of_quorum_does_not_make_clients_give_up(self):
        """A client gives up when it sees lacks_majority, so the log's delay applies to that too."""
        so = self.cluster.new_token(server=self.leader).as_so()
        change = so.request(pin_init={"pin": b"12345678"}, timeout_ms=100)
        for server in self.followers:
            server.kill()

        wait_until(lambda: so.exchange(change).lacks_majority, "the client is told of the loss")
        self.assertIn("quorum lost", self.leader.log())
