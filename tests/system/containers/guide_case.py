# SPDX-License-Identifier: Apache-2.0
"""Runs the commands of the pages on containers, in a directory that stands for the source tree."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from fixture.environment import BUILD, SOURCE
from fixture.kms import snippet

GUIDE = "guides/containers.md"
REFERENCE = "reference/containers.md"


class ContainerTest(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="keymoot.")))
        (self.directory / "contrib").symlink_to(SOURCE / "contrib")
        (self.directory / "bin").mkdir()
        self.variables = {
            "HOME": str(self.directory),
            "PATH": f"{self.directory}/bin:{BUILD}:{os.environ['PATH']}",
        }

    def add_program(self, name, path):
        (self.directory / "bin" / name).symlink_to(path)

    def shell(self, script):
        """Returns the output of a script, which must succeed."""
        process = subprocess.run(
            ["bash", "-eo", "pipefail", "-c", script],
            cwd=self.directory,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.assertEqual(process.returncode, 0, f"{script}\n{process.stdout}")
        return process.stdout

    def follow(self, name, page=GUIDE):
        return self.shell(snippet(name, page))

    def paste(self, name, page=GUIDE):
        """Runs a block as an interactive shell does, which continues after a failure."""
        return self.shell(f"set +eo pipefail\n{snippet(name, page)}\ntrue")

    def check_voters(self, status, ids):
        """Compares the JSON of `cluster status` with the id of each server by name."""
        servers = {server["name"]: (server["id"], server["role"]) for server in status["servers"]}
        self.assertEqual(servers, {name: (number, "voter") for name, number in ids.items()})
