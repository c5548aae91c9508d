# SPDX-License-Identifier: Apache-2.0
"""Runs the officers' guides on the quickstart's cluster, and checks their output."""

import json
import os
import signal

import pytest

from fixture.guide import GuideTest
from fixture.quickstart import Quickstart


@pytest.mark.no_sanitizer
class GovernanceGuide(GuideTest):
    def servers(self):
        command = "keymoot cluster status --json --config operator.conf 2>/dev/null"
        return json.loads(self.run_command(command).output)["servers"]

    def kill_leader(self, _event):
        (leader,) = [server["name"] for server in self.servers() if server["leader"]]
        os.kill(self.cluster.pid(leader), signal.SIGKILL)

    def test_the_commands_work_as_shown(self):
        self.cluster = Quickstart()
        self.addCleanup(self.cluster.close)
        self.cluster.run()
        self.variables = {"KEYMOOT_CONTEXT_DIR": str(self.cluster.directory / "contexts")}

        self.run_guide("docs/guides/invite.md")
        search = "keymoot audit search --identity client/web-1 --context quickstart-officer"
        self.check_command(search, "...use.sign...")
        draft = self.run_command("keymoot policy draft --context quickstart-officer")
        self.assertNotIn("server-invitation", draft.output)

        self.run_guide("docs/guides/production-policy.md")
        self.run_guide("docs/guides/change-the-policy.md")
        self.run_guide("docs/guides/revoke.md", self.kill_leader)
