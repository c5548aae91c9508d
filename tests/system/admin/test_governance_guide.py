# SPDX-License-Identifier: Apache-2.0
"""Runs the commands in docs/reference/governance.md on the quickstart's cluster, and checks their
output."""

import json
import os
import signal

import pytest

from fixture import wait_until
from fixture.guide import GuideTest
from fixture.quickstart import Quickstart


@pytest.mark.no_sanitizer
class GovernanceGuide(GuideTest):
    def servers(self):
        command = "keymoot cluster status --json --config operator.conf 2>/dev/null"
        return json.loads(self.run_command(command).output)["servers"]

    def cause(self, event):
        self.events.append(event)
        if event == "kills the leader":
            (self.leader,) = [server["name"] for server in self.servers() if server["leader"]]
            os.kill(self.cluster.pid(self.leader), signal.SIGKILL)
        else:
            self.cluster.run("start", self.leader)
            wait_until(lambda: all(server["serving"] for server in self.servers()), "all serve")

    def test_the_commands_work_as_shown(self):
        self.cluster = Quickstart()
        self.addCleanup(self.cluster.close)
        self.cluster.run()
        self.variables = {"KEYMOOT_CONTEXT_DIR": str(self.cluster.directory / "contexts")}
        self.events = []

        self.run_guide("docs/reference/governance.md", self.cause)
        self.assertEqual(self.events, ["kills the leader", "starts the former leader"])
