# SPDX-License-Identifier: Apache-2.0
"""Simulated clusters. A failure prints the command that replays its seed."""

import os
import re
from pathlib import Path

import pytest

from fixture.environment import SOURCE

WORKAROUNDS = (SOURCE / "docs/internals/workarounds.md").read_text()
SEEDS_OF_BUGS = [
    "--scenario snapshots --seconds 22 --seed 458",  # a removal during a snapshot's installation
    "--scenario snapshots --seconds 22 --seed 220",  # a second snapshot during an installation
    "--scenario clock-frozen --seconds 22 --seed 641",  # a paused leader denies that a key exists
    *re.findall(r"`tests/sim/sim ([^`]*--seeds? \d+)`", WORKAROUNDS),
]
TABLE = Path(__file__).with_name("mutants.def").read_text()
MUTANTS = re.findall(r'^MUTANT\("([^"]+)"', TABLE, re.MULTILINE)

# Few seeds expose these mutants, so their search begins at one that did. If a change of the servers
# makes that seed pass, the search continues with the next ones.
FIRST_SEEDS = {
    "no-identity-wait": 7,
    "no-lease-wait-retry": 9,
    "no-election-wait": 5,
    "early-grant": 765,
    "no-round": 25,
    "early-vote": 88,
    "no-barrier": 27,
    "early-read": 7,
    "no-lookup-lease": 8,
    "no-gossip": 24,
    "late-gossip": 12,
    "no-lower": 10,
    "no-watermark": 7,
    "no-crc": 30,
    "bug-a": 47,
    "bug-g": 120,
    "bug-l": 36,
    "bug-n": 16,
    "bug-q": 272,
    "bug-s": 188,
}


def test_a_few_seeds(run_suite):
    run_suite("tests/sim/sim", "--seeds", 40)


@pytest.mark.parametrize("scenario", ["calm", "clock-frozen"])
def test_a_few_seeds_of_a_scenario(run_suite, scenario):
    run_suite("tests/sim/sim", "--scenario", scenario, "--seeds", 10)


def test_no_mutant_is_installed(run_suite):
    run_suite("tests/sim/no-mutants-installed")


@pytest.mark.minutes
@pytest.mark.parametrize("seeds", [30, 500], ids=["some", "many"])
def test_random_faults_violate_no_invariant(run_suite, seeds):
    run_suite("tests/sim/sim", "--jobs", os.cpu_count(), "--seconds", 52, "--seeds", seeds)


@pytest.mark.minutes
@pytest.mark.parametrize("seeds", [75, 1000], ids=["some", "many"])
def test_the_scenarios_pass_without_a_mutant(run_suite, seeds):
    options = ["--jobs", os.cpu_count(), "--seconds", 22, "--seeds", seeds]
    run_suite("tests/sim/sim", "--scenario", "all", *options)


@pytest.mark.minutes
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_mutant_is_detected(run_suite, mutant):
    run_suite("tests/sim/sim", "--mutant", mutant, "--first", FIRST_SEEDS.get(mutant, 1))


@pytest.mark.minutes
@pytest.mark.regression
@pytest.mark.parametrize("options", SEEDS_OF_BUGS)
def test_the_seeds_that_have_found_bugs(run_suite, options):
    run_suite("tests/sim/sim", *options.split())


@pytest.mark.minutes
@pytest.mark.parametrize("seeds", [1000], ids=["many"])
def test_a_sweep_of_snapshots(run_suite, seeds):
    options = ["--jobs", os.cpu_count(), "--seconds", 22, "--seeds", seeds]
    run_suite("tests/sim/sim", "--scenario", "snapshots", *options)
