# SPDX-License-Identifier: Apache-2.0
"""A wrong clock takes one server out of service, and ends no login."""

import contextlib
import http.client
import json
import time

import pytest

from fixture import ClusterTest, outcome, wait_until
from fixture.application import Application
from fixture.backup import recover, restore, take_backup
from fixture.clock import DAY, HOUR, Clock

pytestmark = pytest.mark.regression


class ClockTest(ClusterTest):
    def start(self, size, offset):
        """An offset leaves room to set a clock back within the validity of the certificates."""
        self.cluster = self.start_cluster(size)
        self.clocks = {server: Clock(server) for server in self.cluster.servers}
        for clock in self.clocks.values():
            clock.set_offset(offset)
        self.cluster.restart()

        self.user = self.cluster.new_token()
        self.key = self.user.generate_aes()

    def user_at(self, server):
        return self.cluster.connect(token=self.user.token, ticket=self.user.ticket, server=server)

    def log_time_offset(self):
        """The difference between the time of a new log entry and the real time, in hours."""
        operator = self.cluster.operator(self.user.token, self.user.server)
        reply = self.assert_ok(operator.set_state("KEY_SUSPENDED", self.user.generate_aes()))
        return round((reply.key_list.keys[0].since_ms / 1000 - time.time()) / HOUR)

    def wait_until_out_of_service(self, server):
        client = self.user_at(server)

        def is_out_of_service():
            reply = client.call_once(object_find={})
            self.assertIn(outcome(reply), ("OK", "RETRY_OTHER", "BUSY"), reply.reason)
            return "clock" in reply.reason

        wait_until(is_out_of_service, f"server {server.name} is out of service")


class OneWrongClock(ClockTest):
    def check_jump(self, wrong, right, seconds):
        self.clocks[wrong].set_offset(DAY + seconds)
        self.wait_until_out_of_service(wrong)
        wait_until(lambda: "clock" in str(self.cluster.member_status(wrong)), "status says why")
        wait_until(lambda: not self.cluster.member_status(wrong)["leader"], "another server leads")

        self.user = self.user_at(right)
        self.assert_ok(self.user.encrypt(self.key))
        self.assertEqual(self.log_time_offset(), 24)

        self.clocks[wrong].set_offset(DAY)
        self.assert_ok(self.user_at(wrong).encrypt(self.key))

    def check_each_server(self):
        servers = self.cluster.servers
        for wrong, right in zip(servers, servers[1:] + servers):
            self.check_jump(wrong, right, 13 * HOUR)
            self.check_jump(wrong, right, -13 * HOUR)
            self.assertRegex(
                wrong.log(), r"(?s)s ahead of the cluster.*s behind the cluster.*agrees"
            )

    def test_leader_and_followers_leave_service_and_return(self):
        self.start(3, DAY)
        self.check_each_server()

    def test_one_of_two_servers_keeps_serving(self):
        self.start(2, DAY)
        self.check_each_server()

        right, wrong = self.cluster.servers
        self.cluster.stop()
        self.clocks[wrong].set_offset(HOUR)
        wrong.start()
        right.start()
        self.wait_until_out_of_service(wrong)
        self.assert_ok(self.user_at(right).encrypt(self.key))


class BeyondTheCertificates(ClockTest):
    """The clock is so wrong that all certificates seem expired, or not valid yet."""

    OFFSETS = (4000 * DAY, -800 * DAY)

    def start_application(self, server):
        application = Application(self.cluster, zone=server.name)
        self.addCleanup(application.close)
        application.run("login", "generate")
        return application

    def health(self, server):
        web = http.client.HTTPConnection(server.address[0], 6490 + server.id)
        with contextlib.closing(web), contextlib.suppress(ConnectionError):
            web.request("GET", "/health")
            return web.getresponse().read().decode()
        return ""

    def setUp(self):
        self.start(3, 0)
        for server in self.cluster.servers:
            setting = f"http_address = {server.address[0]}:{6490 + server.id}\n"
            server.config.write_text(setting + server.config.read_text())
        self.cluster.restart()

    def check_reported(self, wrong, application):
        def is_reported():
            application.run("generate")
            return "clock" in self.cluster.member_status(wrong)["problem"]

        wait_until(is_reported, "status says why")
        wait_until(lambda: "clock" in self.health(wrong), "/health says why")
        wait_until(lambda: not self.cluster.member_status(wrong)["leader"], "another server leads")
        application.run("generate", "child-login", "reinitialize", "login")

        self.clocks[wrong].set_offset(0)
        wait_until(lambda: self.health(wrong) == "ok\n", "it serves again")

    def test_a_leader_whose_clock_jumps_stays_connected_and_hands_over(self):
        for offset in self.OFFSETS:
            wrong = self.cluster.leader()
            application = self.start_application(wrong)

            self.clocks[wrong].set_offset(offset)
            self.wait_until_out_of_service(wrong)
            self.check_reported(wrong, application)
            self.assertIn("handing over leadership", wrong.log())

    def test_a_server_that_starts_with_such_a_clock_says_so(self):
        wrong = self.cluster.servers[0]
        for offset, symptom in zip(self.OFFSETS, ("has expired", "is not yet valid")):
            application = self.start_application(wrong)

            wrong.stop()
            self.clocks[wrong].set_offset(offset)
            wrong.start()
            self.check_reported(wrong, application)
            self.assertIn(f"{symptom}, or this machine's clock is wrong", wrong.log())


class TimeRanAhead(ClockTest):
    def test_logins_and_session_keys_last_whatever_the_time(self):
        self.start(1, 30 * DAY)
        session_key = self.user.generate_aes(TOKEN=False)

        for days in (0, 300):
            self.clocks[self.user.server].set_offset(days * DAY)
            self.cluster.restart()
            self.user = self.user.clone()
            self.assert_ok(self.user.encrypt(self.key))
            self.assert_ok(self.user.encrypt(session_key))
            self.assertEqual(self.log_time_offset(), days * 24)

    def test_a_backup_from_the_future_ages_once_the_clock_is_corrected(self):
        def last_backup():
            return json.loads(self.cluster.run("cluster", "status", "--json"))["last_backup"]

        self.start(1, 30 * DAY)
        take_backup(self.cluster)
        self.clocks[self.user.server].set_offset(0)
        self.cluster.restart()
        self.user.clone().generate_aes()

        corrected = last_backup()
        self.assertAlmostEqual(corrected["time_ms"] / 1000, time.time(), delta=HOUR)
        self.user.clone().generate_aes()
        self.assertEqual(last_backup()["time_ms"], corrected["time_ms"])

        take_backup(self.cluster)
        self.assertGreater(last_backup()["time_ms"], corrected["time_ms"])

    def test_logins_and_session_keys_end_with_their_history(self):
        self.start(1, 30 * DAY)
        self.clocks[self.user.server].set_offset(0)
        restore(self.cluster, take_backup(self.cluster))
        user = self.user.clone().login()
        session_key = user.generate_aes(TOKEN=False, PRIVATE=False)
        self.assert_ok(user.encrypt(session_key))

        recover(self.cluster, user.server)
        user = user.clone()
        self.assert_refused(user.encrypt(self.key), "USER_NOT_LOGGED_IN", "restored")
        self.assert_refused(user.login().encrypt(session_key), "KEY_HANDLE_INVALID", "restored")
