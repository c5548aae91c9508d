# SPDX-License-Identifier: Apache-2.0
"""The list of protections. README.md describes the header of a patch."""

import re
from pathlib import Path

from collection import collect

HERE = Path(__file__).resolve().parent
SOURCE = HERE.parents[1]


class Protection:
    def __init__(self, path):
        header, _, diff = path.read_text().partition("\n--- ")
        fields = dict(re.findall(r"(?m)^(Test|Case|Build): (.+)", header))

        self.path = path
        self.name = path.stem
        self.files = re.findall(r"(?m)^\+\+\+ b/(\S+)", diff)
        self.test = fields["Test"]
        self.test_file = self.test.partition("::")[0]
        self.case = fields.get("Case", "")
        self.targets = fields.get("Build", "keymootd").split()

    def patch_command(self, tree):
        options = ["--strip=1", "--fuzz=0", "--force", "--no-backup-if-mismatch", "--reject-file=-"]
        return ["patch", *options, "--directory", tree, "--input", self.path]


PROTECTIONS = {path.stem: Protection(path) for path in sorted(HERE.glob("*.patch"))}


def collect_ci_tests():
    """Returns the node ids of the tests that CI runs, from the files that the patches name."""
    files = {p.test_file for p in PROTECTIONS.values() if (HERE.parent / p.test_file).exists()}
    return {test.name for test in collect("--part=ci", *sorted(files))}
