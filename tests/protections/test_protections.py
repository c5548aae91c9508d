# SPDX-License-Identifier: Apache-2.0
"""The list of protections is up to date, and the tests notice the removal of each."""

import re
import subprocess

import pytest

from fixture.environment import BUILD

from .protection import PROTECTIONS, SOURCE, collect_ci_tests

pytestmark = pytest.mark.program("patch")


def test_every_patch_applies():
    outdated = []
    for protection in PROTECTIONS.values():
        command = [*protection.patch_command(SOURCE), "--dry-run"]
        if subprocess.run(command, stdin=subprocess.DEVNULL).returncode != 0:
            outdated.append(protection.name)

    assert PROTECTIONS
    assert not outdated, "update these patches; see tests/protections/README.md"


def test_ci_runs_the_test_of_every_patch():
    in_ci = collect_ci_tests()

    assert not {p.name: p.test for p in PROTECTIONS.values() if p.test not in in_ci}


def test_the_targets_of_every_patch_exist():
    targets = {name for protection in PROTECTIONS.values() for name in protection.targets}

    subprocess.run(["make", "--dry-run", "-C", BUILD, *targets], check=True)


def defines_case(protection):
    """True if a C or shell file in the directory of the test has a function of the case's name."""
    directory = (SOURCE / "tests" / protection.test_file).parent
    definition = re.compile(rf"(?m)^(static void )?{protection.case}\(".encode())
    files = [path for path in directory.iterdir() if path.is_file()]
    return any(definition.search(path.read_bytes()) for path in files)


def test_the_case_of_every_patch_exists():
    assert not {p.name: p.case for p in PROTECTIONS.values() if p.case and not defines_case(p)}


@pytest.mark.minutes
@pytest.mark.checkout
@pytest.mark.namespaces
def test_removals(run_suite):
    run_suite("tests/protections/run")
