# SPDX-License-Identifier: Apache-2.0
"""Runs the commands in docs/governance.md and compares their output with the page."""

from fixture.guide import GuideTest


class GovernanceGuide(GuideTest):
    def cause(self, event):
        self.events.append(event)
        if event == "kills the leader":
            self.leader = self.cluster.leader()
            self.leader.kill()
        else:
            self.leader.start()
            self.cluster.operator(server=self.leader).list_tokens()

    def test_the_commands_work_as_shown(self):
        self.cluster = self.start_cluster(3)
        self.events = []

        self.run_guide("docs/governance.md", self.cause)
        self.assertEqual(self.events, ["kills the leader", "starts the former leader"])
