# SPDX-License-Identifier: Apache-2.0
"""Runs the officers' guides on the quickstart's cluster, and checks their output."""

import json
import os
import signal

import pytest

from fixture import wait_until
from fixture.agent import Agent
from fixture.guide import GuideTest
from fixture.quickstart import Quickstart


@pytest.mark.no_sanitizer
class GovernanceGuide(GuideTest):
    def servers(self):
        command = "keymoot cluster status --json --config operator.conf 2>/dev/null"
        return json.loads(self.run_command(command).output)["servers"]

    def kill_leader(self):
        (leader,) = [server["name"] for server in self.servers() if server["leader"]]
        os.kill(self.cluster.pid(leader), signal.SIGKILL)

    def steal_bearer_token(self):
        setup = """
            set -e
            officer() { keymoot "$@" --context quickstart-officer; }
            officer token create db --owner client/shop-1 --generate --pin-file db.pin
            officer identity invite client/shop-1 --token db --pin-file db.pin
            keymoot enroll shop-1.invitation --dir shop-1
            echo '{"value": "new"}' >new-password.json
            officer policy show >policy.yaml
            echo '  - {id: shop, who: client/shop-1, allow: all, token: db}' >>policy.yaml
            officer policy apply policy.yaml --yes
        """
        self.check_command(f"({setup})", "...")

        directory = self.cluster.directory
        agent = self.agent = Agent(self, self.cluster, directory / "shop-1/client.conf")
        agent.pin_file, agent.bearer_file = directory / "db.pin", directory / "bearer"
        agent.start()
        self.stolen = {"X-Vault-Token": agent.bearer_token()}
        for name in "password", "api-key":
            agent.write(name, value="real")

        agent.read("password")
        agent.write("password", value="forged")
        self.assertEqual(agent.status("DELETE", "db/data/api-key"), 204)
        agent.write("planted", value="forged")

    def on_event(self, event):
        if event == "kills the leader":
            self.kill_leader()
        else:
            self.steal_bearer_token()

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
        self.run_guide("docs/guides/revoke.md", self.on_event)

        agent = self.agent
        wait_until(lambda: agent.status("GET", "db/data/api-key") == 200, "the agent is back")
        self.assertEqual(agent.status("GET", "db/data/api-key", headers=self.stolen), 403)
        self.assertNotIn("forged", agent.read("password").values())
        self.assertEqual(agent.status("GET", "db/data/planted"), 404)
