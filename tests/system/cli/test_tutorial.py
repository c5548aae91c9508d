# SPDX-License-Identifier: Apache-2.0
"""Runs the commands in docs/tutorial.md on the quickstart's cluster, and checks their output."""

import json
import re

import pytest

from fixture import wait_until
from fixture.environment import SOURCE
from fixture.guide import GuideTest
from fixture.quickstart import Quickstart

PAGE = "docs/tutorial.md"


@pytest.mark.no_sanitizer
@pytest.mark.program("pkcs11-tool")
class Tutorial(GuideTest):
    def all_serve(self):
        command = "keymoot cluster status --json --config operator.conf 2>/dev/null"
        status = self.run_command(command).output
        return all(server["serving"] for server in json.loads(status)["servers"])

    def test_the_commands_work_as_shown(self):
        self.cluster = Quickstart()
        self.addCleanup(self.cluster.close)
        self.cluster.run()

        setup = re.search(r"(?m)^    eval .*\n(    .*\n)*", (SOURCE / PAGE).read_text())[0]
        setup = setup.replace("$PWD/build", "$KEYMOOT_BUILD")
        variables = self.cluster.shell(f"{setup}env -0", SOURCE).split("\0")[:-1]
        self.variables = dict(variable.split("=", 1) for variable in variables)

        self.run_guide(PAGE, lambda event: wait_until(self.all_serve, "all servers serve"))

        # The officers' guides go on to append rules to this policy.
        sections = self.run_command("grep -o '^[a-z]*:' tutorial.yaml").output.split()
        self.assertEqual(sections[-1], "rules:")
