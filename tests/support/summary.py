# SPDX-License-Identifier: Apache-2.0
"""The closing lines of a test run: what failed, what was left out and why, and the counts.

As a program, it describes the results that one or more pytest runs have appended to a file.
"""

import collections
import re
import sys
import textwrap
from typing import NamedTuple


class Result(NamedTuple):
    outcome: str  # PASS, FAIL or SKIP
    name: str
    reason: str = ""


def append(path, results):
    with open(path, "a") as file:
        for result in results:
            print(*(re.sub(r"\s", " ", field) for field in result), sep="\t", file=file)


def read(path):
    with open(path) as file:
        return [Result(*line.rstrip("\n").split("\t")) for line in file]


def suite_of(name):
    """Shortens "system/hsm/test_hsm.py::test_tpm[a]::case" to "hsm/tpm"."""
    path, _, test = name.partition("::")
    *_, directory, file = ["", *path.removesuffix(".py").split("/")]
    if test.startswith("test_"):
        file = re.match(r"\w+", test)[0]
    return f"{directory}/{file.removeprefix('test_')}"


def describe(results):
    # A test that one part skipped and another part ran was not left out.
    ran = {result.name for result in results if result.outcome != "SKIP"}
    ran |= {name.rpartition("::")[0] for name in ran}
    left_out = {r.name: r.reason for r in results if r.outcome == "SKIP" and r.name not in ran}

    lines = []
    indent = {"initial_indent": "    ", "subsequent_indent": "    "}
    for reason, count in collections.Counter(left_out.values()).items():
        suites = sorted({suite_of(name) for name in left_out if left_out[name] == reason})
        lines.append(f"Left out: {count} that need {reason}")
        lines += textwrap.wrap(", ".join(suites), 80, break_on_hyphens=False, **indent)

    failed = [result for result in results if result.outcome == "FAIL"]
    for result in failed:
        lines.append(f"FAIL {result.name}")
        lines += textwrap.wrap(result.reason.strip(), 80, max_lines=4, **indent)

    n_passed = sum(result.outcome == "PASS" for result in results)
    closing_line = f"{n_passed} passed, {len(failed)} failed, {len(left_out)} skipped"
    return "\n".join([*lines, closing_line])


if __name__ == "__main__":
    print(describe([result for path in sys.argv[1:] for result in read(path)]))
