# SPDX-License-Identifier: Apache-2.0
"""The closing lines of a test run: what failed, what was left out and why, and the counts.

As a program, it describes the results that one or more pytest runs have appended to files.
With --slowest before the files, it lists the slowest tests instead.
"""

import collections
import re
import sys
import textwrap
from typing import NamedTuple

N_SLOWEST = 20


class Result(NamedTuple):
    outcome: str  # PASS, FAIL or SKIP; or TIME, with the seconds as the reason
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


def short_name(name):
    """Shortens "system/cli/test_drill.py::Drill::test_undo" to "cli/drill undo"."""
    return re.sub(r"^system/|\btest_|\.py\b|::[A-Z]\w*", "", name).replace("::", " ")


def slowest(results):
    times = [(float(r.reason), r.name) for r in results if r.outcome == "TIME"]
    times.sort(reverse=True)
    lines = [f"{seconds:6.0f} s  {short_name(name)}"[:80] for seconds, name in times[:N_SLOWEST]]
    return "\n".join(["The slowest tests:", *lines, ""]) if lines else ""


def never_run(results):
    """Maps a skipped test to its reason, unless another part had it too and did not skip it."""
    attempts = collections.Counter(r.name for r in results if r.outcome == "TIME")
    skips = collections.Counter(r.name for r in results if r.outcome == "SKIP")

    def has_run(name):
        if name in attempts:
            return attempts[name] > skips[name]
        suite = name.rpartition("::")[0]
        return attempts[suite] - skips[suite] > skips[name]

    return {r.name: r.reason for r in results if r.outcome == "SKIP" and not has_run(r.name)}


def describe(results):
    left_out = never_run(results)
    lines = []
    indent = {"initial_indent": "    ", "subsequent_indent": "    "}
    for reason, count in collections.Counter(left_out.values()).items():
        suites = sorted({suite_of(name) for name in left_out if left_out[name] == reason})
        lines += textwrap.wrap(f"Left out: {count} that need {reason}", 80, break_on_hyphens=False)
        lines += textwrap.wrap(", ".join(suites), 80, break_on_hyphens=False, **indent)

    failed = [result for result in results if result.outcome == "FAIL"]
    for result in failed:
        lines.append(f"FAIL {result.name}")
        lines += textwrap.wrap(result.reason.strip(), 80, max_lines=4, **indent)

    n_passed = sum(result.outcome == "PASS" for result in results)
    closing_line = f"{n_passed} passed, {len(failed)} failed, {len(left_out)} skipped"
    return "\n".join([*lines, closing_line])


if __name__ == "__main__":
    report = slowest if sys.argv[1] == "--slowest" else describe
    paths = [word for word in sys.argv[1:] if word != "--slowest"]
    print(report([result for path in paths for result in read(path)]))
