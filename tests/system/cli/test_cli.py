# SPDX-License-Identifier: Apache-2.0
"""The shell suites of the keymoot command."""

import pytest


def test_commands_without_a_cluster(run_suite):
    run_suite("tests/system/cli/test_cli.sh")


def test_members(run_suite):
    run_suite("tests/system/cli/test_members.sh")


def test_drill(run_suite):
    run_suite("tests/system/cli/test_drill.sh")


@pytest.mark.program("softhsm2-util")
def test_drill_all(run_suite):
    run_suite("tests/system/cli/drill_all", may_skip={"survive_a_full_disk": "namespaces"})
