# SPDX-License-Identifier: Apache-2.0
"""A request's id links the caller's error, the server's log and the audit log."""

import re

from fixture import TEST_POLICY, USER_PIN, ClusterTest, wait_until
from fixture.application import Application
from fixture.audit import Auditor

NO_CREATION = TEST_POLICY + "  - {id: frozen, who: anyone, forbid: [create]}\n"


class RequestId(ClusterTest):
    def start(self, size=1):
        self.cluster = self.start_cluster(size)
        self.user = self.cluster.new_token()
        self.auditor = Auditor(self.cluster)

    def start_application(self, **settings):
        application = Application(self.cluster, **settings)
        self.addCleanup(application.close)
        application.run("login")
        return application

    def assert_refusal_is_linked(self, pattern, message):
        (request,) = re.findall(pattern % "([0-9a-f]{16})", message)
        line = rf"of client/app refused with .* \(request {request}, rule frozen\)"
        self.assertRegex(self.cluster.servers[0].log(), line)

        wait_until(lambda: self.auditor.search("--request", request), "the record is readable")
        (record,) = self.auditor.search("--request", request)
        self.assertEqual((record["rule"], record["denied"]), ("frozen", 1))
        self.assertIn(f"request={request}", self.auditor.run("search", "--denied").stdout)

    def test_a_refused_call_of_the_module_is_found_in_all_three_logs(self):
        self.start()
        application = self.start_application(log_level="warn")
        self.cluster.apply_policy(NO_CREATION)

        self.assertFalse(application.succeeds("generate-pair"))
        self.assert_refusal_is_linked(r"\(request %s, rule frozen\)\n", application.log())

    def test_the_error_of_a_command_has_the_id(self):
        self.start()
        self.cluster.apply_policy(NO_CREATION)
        pin = self.cluster.directory / "pin"
        pin.touch(0o600)
        pin.write_bytes(USER_PIN)

        command = ["key", "create", "--token", "shared", "k", "--algorithm", "aes-256"]
        config = self.cluster.directory / "client.conf"
        process = self.cluster.keymoot(*command, "--pin-file", pin, config=config)
        self.assert_refusal_is_linked(r"\(request %s, rule frozen\)\n", process.stderr)

        self.assertIn("16 lowercase", self.auditor.run("search", "--request", "a", status=2).stderr)

    def test_a_second_server_gets_the_same_id(self):
        self.start(3)
        slow_server = next(s for s in self.cluster.servers if s is not self.cluster.leader())
        application = self.start_application(zone=slow_server.name, log_level="debug")
        application.run("generate-pair")

        # After a late reply, the module avoids the server or has no idle connection to it. It then
        # sends the request to another server alone.
        def signature_is_hedged():
            application.run(*["sign"] * 20)
            start = len(application.log())
            with slow_server.paused():
                application.run("sign")
            return "hedging with a second server" in application.log()[start:]

        wait_until(signature_is_hedged, "the module sends a request to two servers")

        def servers_of_last_signature():
            records = self.auditor.search("--identity", "client/app")
            requests = [record["request"] for record in records if record["op"] == "use.sign"]
            last = self.auditor.search("--request", requests[-1]) if requests else []
            return {record["server"] for record in last}

        wait_until(lambda: len(servers_of_last_signature()) > 1, "two servers have the id")
