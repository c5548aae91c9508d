# SPDX-License-Identifier: Apache-2.0
"""Lists tests without running them."""

import subprocess
import sys

PYTEST = [sys.executable, "-m", "pytest", "-n0"]

IN_CI = "not minutes and not conda"


def collect(tree, marks, files=()):
    """Returns the node ids of the tests in a source tree that match an expression of marks."""
    # With pytest.ini's -qq, -v selects one node id per line.
    command = [*PYTEST, "--collect-only", "-v", "-m", marks, *files]
    process = subprocess.run(command, cwd=tree / "tests", capture_output=True, text=True)
    if process.returncode != 0:
        raise RuntimeError(f"cannot collect the tests:\n{process.stdout}{process.stderr}")

    return {line for line in process.stdout.splitlines() if "::" in line}
