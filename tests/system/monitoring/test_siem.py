# SPDX-License-Identifier: Apache-2.0
"""The command lines of keymoot-siem.service, set up as its guide says."""

import json
import os
import re
import signal
import subprocess

from fixture.environment import BUILD, SOURCE, TIMEOUT_S, wait_until
from fixture.guide import GuideTest, Result
from .monitoring_case import Receiver

UNIT = (SOURCE / "contrib/systemd/keymoot-siem.service.in").read_text()
UNIT = UNIT.replace("@bindir@", str(BUILD)).replace("@pkglibexecdir@", f"{SOURCE}/contrib/systemd")
ROUND = 2000  # records; more than one batch


class Siem(GuideTest):
    def run_unit(self, setting="ExecStart"):
        directory = self.cluster.directory / "siem"
        variables = dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", UNIT), ROUND_RECORDS=str(ROUND))

        self.unit = subprocess.Popen(
            re.search(rf"(?m)^{setting}=-?(.*)", UNIT)[1].split(),
            cwd=directory,
            env=os.environ | variables | {"STATE_DIRECTORY": str(directory), "no_proxy": "*"},
            start_new_session=True,
        )
        return self.unit.wait(TIMEOUT_S)

    def run_command(self, command):
        if command == "systemctl start keymoot-siem\n":
            return Result(self.run_unit("ExecStartPre") or self.run_unit(), "")
        if command.startswith(("chown", "systemctl")):  # tests/system/packages/run has these
            return Result(0, "")

        name = re.search(r"cluster = (.*)", self.cluster.config("operator/ops").read_text())[1]
        command = command.replace("/etc/keymoot-siem", "siem").replace(" prod ", f" {name} ")
        command = command.replace("192.0.2.1:7000", "%s:%d" % self.cluster.servers[0].address)
        return super().run_command(command.replace("https://siem.example.com", self.siem.url))

    def received(self):
        lines = b"".join(post.body for post in self.siem.accepted).splitlines()
        return [json.loads(line)["hash"] for line in lines]

    def assert_catches_up(self):
        written = {record["hash"] for record in self.cluster.servers[0].audit_records()}
        self.assertTrue(written - set(self.received()))

        self.siem.answer = lambda: 200
        wait_until(lambda: self.run_unit() == 0 and written <= set(self.received()), "all arrive")

    def test_no_record_is_lost_when_either_side_fails(self):
        self.cluster = self.start_cluster()
        self.siem = Receiver(self)
        user = self.cluster.new_token()
        self.run_guide("docs/guides/audit-log.md#ship-the-log-to-a-siem")
        self.assertEqual(self.siem.accepted[0].headers["Authorization"], "Bearer SECRET")

        def kill_unit():
            os.killpg(self.unit.pid, signal.SIGKILL)

        for self.siem.answer in (lambda: 403), (lambda: 302), (lambda: None), kill_unit:
            key = user.generate_aes()
            wait_until(lambda: self.run_unit() != 0, "the delivery fails")
            self.assert_catches_up()
        self.assertEqual(len(self.received()), len(set(self.received())))

        # Enough for two rounds. The SIEM accepts only the first batch.
        for _ in range(ROUND + 500):
            user.encrypt(key)
        self.cluster.restart()
        self.siem.answer = iter([200, 403]).__next__
        self.assertEqual(self.run_unit(), 1)

        # A backlog shrinks even if the SIEM never accepts all of it in one run.
        n_before = len(self.received())
        self.siem.answer = lambda: 200 if len(self.received()) < n_before + ROUND else 403
        self.assertEqual(self.run_unit(), 1)
        n_before = len(self.received())
        self.assert_catches_up()
        self.assertLess(len(self.received()) - n_before, ROUND)
