# SPDX-License-Identifier: Apache-2.0
"""The play in contrib/ansible, with Debian's Ansible."""

import json
import os
import re
import subprocess
import sys

import pytest

from fixture import BUILD, ClusterTest
from fixture.environment import SOURCE

POLICY = SOURCE / "conf/policy/starter.yaml"


@pytest.mark.minutes
@pytest.mark.program("ansible-playbook")
class Play(ClusterTest):
    def play(self, password):
        """Returns the names of the tasks that changed something."""
        directory = self.cluster.directory
        variables = {
            "officer_dir": str(directory),
            "application_dir": str(directory / "web"),
            "database_password": password,
            "ansible_python_interpreter": sys.executable,
        }
        environment = {"PATH": f"{BUILD}:{os.environ['PATH']}", "HOME": str(directory)}
        command = ["ansible-playbook", "-i", directory / "inventory", "-e", json.dumps(variables)]

        process = subprocess.run(
            [*command, SOURCE / "contrib/ansible/application.yml"],
            env=os.environ | environment | {"LC_ALL": "C.UTF-8"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
        self.assertEqual(process.returncode, 0, process.stdout + process.stderr)
        return re.findall(r"TASK \[(.*)\].*\nchanged:", process.stdout)

    def test_a_second_run_changes_nothing(self):
        self.cluster = self.start_cluster()
        directory = self.cluster.directory
        (directory / "inventory").write_text("[applications]\nweb ansible_connection=local\n")
        (directory / "policy.yaml").write_text(POLICY.read_text() + "# managed by Ansible\n")

        self.assertEqual(len(self.play("first")), 6)
        self.assertEqual(self.play("first"), [])
        self.assertEqual(self.play("second"), ["Store the secret"])
