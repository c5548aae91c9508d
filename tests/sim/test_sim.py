# SPDX-License-Identifier: Apache-2.0
"""Simulated clusters. A failure prints the command that replays its seed."""

import os
import re
from pathlib import Path

import pytest

TABLE = Path(__file__).with_name("mutants.def").read_text()
MUTANTS = re.findall(r'^MUTANT\("([^"]+)"', TABLE, re.MULTILINE)


def test_a_few_seeds(run_suite):
    run_suite("tests/sim/sim", "--seeds", 40)


def test_no_mutant_is_installed(run_suite):
    run_suite("tests/sim/no-mutants-installed")


@pytest.mark.minutes
def test_random_faults_violate_no_invariant(run_suite):
    run_suite("tests/sim/sim", "--jobs", os.cpu_count(), "--seconds", 52, "--seeds", 500)


@pytest.mark.minutes
def test_the_scenarios_pass_without_a_mutant(run_suite):
    options = ["--jobs", os.cpu_count(), "--seconds", 22, "--seeds", 1000]
    run_suite("tests/sim/sim", "--scenario", "all", *options)


@pytest.mark.minutes
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_mutant_is_detected(run_suite, mutant):
    run_suite("tests/sim/sim", "--mutant", mutant)
