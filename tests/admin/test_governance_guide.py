# SPDX-License-Identifier: Apache-2.0
"""Runs the commands in docs/governance.md and compares their output with the page."""

import dataclasses
import doctest
import os
import re
import subprocess

from fixture import ClusterTest, slow, wait_until
from fixture.environment import BUILD, SOURCE, TIMEOUT_S

STEP = re.compile(
    r"^<!-- The test (?P<event>.*) here\. -->$"
    r"|^\$ (?P<command>.*\n(?:> .*\n)*)(?P<output>(?:(?!\$ |```).*\n)*)",
    re.MULTILINE,
)

# The commands that the guide shows failing.
MUST_FAIL = re.compile(r"is pending|the policy denies|\.\.\.revoked|\.\.\.missing")

# Alerts and audit records can be read a moment after the request that causes them.
READS_ONLY = re.compile(r"keymoot (alerts --|audit search)")

# Each command has a shell of its own, which takes over the variables and functions of the last.
SHELL = """
[ ! -f .state ] || . ./.state
trap '{ declare -p id PIN 2>/dev/null; declare -f; } >.state' EXIT
"""


@dataclasses.dataclass
class Result:
    status: int
    output: str

    def matches(self, expected):
        flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
        has_failed = self.status != 0
        return has_failed == bool(MUST_FAIL.search(expected)) and (
            doctest.OutputChecker().check_output(expected, self.output, flags)
        )


class GovernanceGuide(ClusterTest):
    def run_command(self, command):
        variables = {
            "PATH": f"{BUILD}:{os.environ['PATH']}",
            "KEYMOOT_MODULE": str(BUILD / ".libs/keymoot-pkcs11.so"),
        }
        process = subprocess.run(
            ["bash", "-c", SHELL + command],
            cwd=self.cluster.directory,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
        )
        return Result(process.returncode, process.stdout)

    def check_command(self, command, expected):
        result = self.run_command(command)

        if READS_ONLY.match(command) and not result.matches(expected):
            wait_until(
                lambda: self.run_command(command).matches(expected),
                f"{command} prints:\n{expected}and not:\n{result.output}",
            )
        elif not result.matches(expected):
            self.fail(f"{command} exited with {result.status} and printed:\n{result.output}")

    @slow
    def test_the_commands_work_as_shown(self):
        self.cluster = self.start_cluster(3)
        events = []

        for step in STEP.finditer((SOURCE / "docs/governance.md").read_text()):
            if step["command"]:
                self.check_command(step["command"].replace("\n> ", "\n"), step["output"])
                continue

            events.append(step["event"])
            if step["event"] == "kills the leader":
                leader = self.cluster.leader()
                leader.kill()
            else:
                leader.start()
                self.cluster.operator(server=leader).list_tokens()

        self.assertEqual(events, ["kills the leader", "starts the former leader"])
