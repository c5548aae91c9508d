# SPDX-License-Identifier: Apache-2.0
"""The variables that tests/bench/run describes."""

import math
import os
from pathlib import Path

SECTIONS = os.environ.get("SECTIONS", "").split()
ROWS = os.environ.get("ROWS", "")
RUNS = int(os.environ.get("RUNS", 3))
LOAD_S = float(os.environ.get("SECONDS_EACH", 1))
REPEAT_S = LOAD_S / 10
SCALE = float(os.environ.get("SCALE", 1))
BASELINE = Path(os.environ["BASELINE"]).resolve() if os.environ.get("BASELINE") else None
OUT = Path(os.environ.get("BENCH_OUT", "bench.json"))


def both_sizes(large):
    """A tenth of `large`, and `large`, each multiplied by SCALE."""
    return math.ceil(large * SCALE / 10), math.ceil(large * SCALE)
