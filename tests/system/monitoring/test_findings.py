# SPDX-License-Identifier: Apache-2.0
"""The status, doctor, the console and the metrics display the same findings."""

import contextlib
import datetime
import json
import re

from fixture import wait_until
from fixture.backup import take_backup
from fixture.clock import DAY, Clock
from fixture.console import Console
from fixture.environment import SOURCE
from fixture.impostor import Impostor
from .monitoring_case import MonitoringTest

PIN_TRIES = 10
ERRORS_FOUND = 8


class Findings(MonitoringTest):
    def status(self):
        return json.loads(self.cluster.run("cluster", "status", "--json"))

    def doctor(self):
        options = "--json", "--timeout", "30", "--dir", self.cluster.directory / "none"
        return self.cluster.keymoot("doctor", *options)

    def metric(self):
        """Maps the topic and the severity of each sample on /metrics to its value."""
        page = self.get("/metrics", "auditor/prometheus")[1]
        rows = re.findall(r'(?m)^keymoot_finding{topic="(.+?)",severity="(\w+)"} (\d)$', page)
        return {(topic, severity): int(value) for topic, severity, value in rows}

    def assert_displayed(self, topic, severity, cause):
        """Waits for the finding, and looks for it in the status, in doctor and in the console."""

        def find():
            return [each for each in self.status()["findings"] if each["topic"] == topic]

        (finding,) = wait_until(find, f"the status has a finding about {topic}")
        self.assertEqual(finding["severity"], severity)
        self.assertRegex(finding["cause"], cause)

        text = "{severity}: {cause}\nremedy: {remedy}\n".format(**finding)
        self.assertIn(text, self.cluster.run("cluster", "status"))

        results = json.loads(self.doctor().stdout)["results"]
        (result,) = [each for each in results if each["message"] == finding["cause"]]
        self.assertEqual(result["status"], severity.replace("notice", "warning"))
        self.assertEqual(re.sub(r" --config \S+(?=`)", "", result["remedy"]), finding["remedy"])

        wait_until(
            lambda: finding in self.console.source("status")["data"]["findings"],
            "the console has it",
        )

    def test_a_finding_of_a_server_is_the_same_everywhere(self):
        self.start_with_https()
        (server,) = self.cluster.servers
        clock = Clock(server)
        self.cluster.restart()
        self.wait_for_https(server)
        self.console = Console(self, self.cluster)
        user = self.cluster.new_token()
        master_key = self.cluster.directory / "pki/master.key"

        def guess_pins():
            for number in range(PIN_TRIES):
                user.try_pin(b"guess %d" % number)

        def back_up_and_wait():
            take_backup(self.cluster, "--master-key", master_key)
            clock.set_offset(8 * DAY)

        def retire_aes():
            until = datetime.date.today() + datetime.timedelta(days=300)
            starter = (SOURCE / "conf/policy/starter.yaml").read_text()
            retiring = f"algorithms: {{retiring: [{{name: aes-256, until: {until}}}]}}\n"
            self.cluster.apply_policy(starter + retiring)

        self.assert_displayed("starter-policy", "notice", "no change needs approval")
        self.assertEqual(self.metric()["starter-policy", "notice"], 1)

        for provoke, topic, severity, cause in [
            (user.generate_aes, "backup-missed", "warning", "keys without a backup: 1"),
            (guess_pins, "pins", "warning", "1 PIN is locked"),
            (retire_aes, "retirement", "warning", "within 365 days.*: 1$"),
            (back_up_and_wait, "backup-old", "warning", "192 h old"),
            (master_key.unlink, "master-key", "error", "server a: .*master key"),
        ]:
            with self.subTest(topic):
                self.assertEqual(self.metric()[topic, severity], 0)
                provoke()
                self.assert_displayed(topic, severity, cause)
                self.assertEqual(self.metric()[topic, severity], 1)

        self.assertEqual(self.metric()["backup-missed", "warning"], 0)
        self.assertEqual(self.metric()["starter-policy", "notice"], 0)

        # An earlier command finds these in other fields of the status, and would list them twice.
        self.assertLessEqual({each.topic for each in self.cluster.status().warnings}, {"restart"})

        page = (SOURCE / "docs/reference/runbooks.md").read_text().partition("\n## Findings")[2]
        rows = re.findall(r"(?m)^\| `(\S+)` \| ([a-z, ]+) \|", page.partition("by comparing")[0])
        documented = [(topic, each) for topic, names in rows for each in names.split(", ")]
        self.assertCountEqual(self.metric(), documented)

    def test_a_clock_that_is_ahead_is_the_same_in_each_display(self):
        self.cluster = self.start_cluster(3)
        clock = Clock(self.cluster.servers[1])
        self.cluster.restart()
        self.console = Console(self, self.cluster)

        clock.set_offset(30)
        wait_until(lambda: "is 30 s ahead" in str(self.status()["findings"]), "b has compared")
        self.assert_displayed("clock", "warning", "server b is 30 s ahead")

    def test_what_only_an_observer_sees_is_the_same_in_each_display(self):
        self.cluster = self.start_cluster(2)
        self.console = Console(self, self.cluster)
        self.cluster.servers[1].kill()

        wait_until(lambda: "cannot connect" in str(self.status()["findings"]), "a has tried b")
        self.assert_displayed("server-down", "error", "server b in zone b is down")
        self.assert_displayed("quorum", "error", "1 of 2 voters")

    def test_servers_of_other_releases_are_not_taken_for_healthy(self):
        self.cluster = self.start_cluster()
        (server,) = self.cluster.servers
        impostor = self.enterContext(contextlib.closing(Impostor(self.cluster, server)))
        member = {"id": 1, "name": "a", "zone": "a", "role": "voter", "is_up": True}
        member["address"] = "%s:%d" % server.address
        sound = {"servers": [member], "leader": 1, "answered_by": 1, "lease_valid": True}

        earlier = {
            "problem": "its HSM is stopped",
            "hsm": {"state": "stopped", "reason": "wrong PIN"},
            "master_key_warning": "the file is gone",
            "audit": {"free_bytes": 2**29, "warnings": ["it was damaged"]},
            "commit_index": 1001,
            "keys_since_backup": 1,
            "open_alerts": 1,
            "warnings": [{"topic": "ca", "message": "it expires", "remedy": "replace it"}],
        }
        later = {
            "reports_findings": True,
            "findings": [{"topic": "new", "severity": "dire", "cause": "x", "remedy": "y"}],
        }
        derived = "ca disk audit lag backup-missed alerts old-server"

        for fields, errors, warnings in [
            (earlier, "not-serving master-key hsm", derived),
            (later, "new", ""),
        ]:
            impostor.answer = lambda request, status=sound | fields: (
                {"cluster_status": status}
                if request.HasField("cluster_status")
                else {"server_list": {"is_serving": "problem" not in status}}
            )
            findings = [each for each in self.status()["findings"] if each["topic"] != "zone-loss"]
            self.assertEqual(
                [(each["topic"], each["severity"]) for each in findings],
                [(topic, "error") for topic in errors.split()]
                + [(topic, "warning") for topic in warnings.split()],
            )

            doctor = self.doctor()
            self.assertEqual(doctor.returncode, ERRORS_FOUND)
            messages = [result["message"] for result in json.loads(doctor.stdout)["results"]]
            for finding in findings:
                self.assertEqual(messages.count(finding["cause"]), 1, finding)
