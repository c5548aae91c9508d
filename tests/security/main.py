# SPDX-License-Identifier: Apache-2.0
"""Runs the tests in this directory. See the script `run` for the usage."""

import collections
import os
import signal
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# A test spends most of its time waiting for its cluster's first election, so several run at once.
JOBS = int(os.environ.get("JOBS", 4))


def flatten(suite):
    for item in suite:
        if isinstance(item, unittest.TestSuite):
            yield from flatten(item)
        else:
            yield item


def run_test(test):
    """Returns PASS, FAIL or SKIP, and the text to print."""
    result = unittest.TestResult()
    start = time.monotonic()
    test.run(result)

    status = "PASS"
    if not result.wasSuccessful():
        status = "FAIL"
    elif result.skipped:
        status = "SKIP"

    lines = [f"{status} {test.id()} ({time.monotonic() - start:.0f} s)"]
    for part, details in result.errors + result.failures + result.skipped:
        lines.append(f"--- {part.id()}\n{details}")
    return status, "\n".join(lines)


def main(names):
    # Exit through the interpreter on SIGTERM, so that it removes the temporary directories.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    loader = unittest.TestLoader()
    loader.testNamePatterns = [f"*{name}*" for name in names] or None
    tests = list(flatten(loader.discover(str(Path(__file__).parent))))
    if not tests:
        sys.exit(f"security: no test matches {' '.join(names)}")

    totals = collections.Counter()
    with ThreadPoolExecutor(JOBS) as pool:
        for status, report in pool.map(run_test, tests):
            totals[status] += 1
            print(report, flush=True)

    print(f"{totals['PASS']} passed, {totals['FAIL']} failed, {totals['SKIP']} skipped")
    sys.exit(1 if totals["FAIL"] else 0)


if __name__ == "__main__":
    main(sys.argv[1:])
