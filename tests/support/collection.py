# SPDX-License-Identifier: Apache-2.0
"""Lists tests without running them. As a program, it prints the groups of packages that are needed
by the tests that its arguments select; these are arguments of pytest."""

import functools
import pickle
import subprocess
import sys
import tempfile
from pathlib import Path

import parts

PYTEST = [sys.executable, "-m", "pytest", "-n0"]
TESTS = Path(__file__).parents[1]
NO_TESTS_STATUS = 5


@functools.cache
def collect(*arguments):
    """Returns a parts.Item for each test that these arguments of pytest select; by default, all."""
    with tempfile.NamedTemporaryFile() as file:
        command = [*PYTEST, *arguments, "--collect-only", f"--dump={file.name}"]
        process = subprocess.run(command, cwd=TESTS, capture_output=True, text=True)
        if process.returncode not in (0, NO_TESTS_STATUS):
            raise RuntimeError(f"cannot collect the tests:\n{process.stdout}{process.stderr}")
        return pickle.load(file)


if __name__ == "__main__":
    try:
        tests = collect(*sys.argv[1:])
    except RuntimeError as error:
        sys.exit(str(error))

    owners = {parts.owner(test) for test in tests if "skip" not in test.marks}
    print(*sorted({group for part in owners for group in parts.setting(part, "packages")}))
