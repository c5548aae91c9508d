# SPDX-License-Identifier: Apache-2.0
"""Runs the tests in this directory. See the script `run` for the usage."""

import signal
import sys
import unittest
from pathlib import Path


def main(names):
    # Exit through the interpreter on SIGTERM, so that it removes the temporary directories.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    loader = unittest.TestLoader()
    loader.testNamePatterns = [f"*{name}*" for name in names] or None
    suite = loader.discover(str(Path(__file__).parent))
    if suite.countTestCases() == 0:
        sys.exit(f"security: no test matches {' '.join(names)}")

    result = unittest.TextTestRunner(verbosity=2, descriptions=False).run(suite)
    sys.exit(0 if result.wasSuccessful() else 1)


if __name__ == "__main__":
    main(sys.argv[1:])
