# SPDX-License-Identifier: Apache-2.0
"""The shell suites of the keymoot command, and its start."""

import os
import subprocess

import pytest

from fixture import BUILD


def test_commands_without_a_cluster(run_suite):
    run_suite("tests/system/cli/test_cli.sh")


def test_help_texts(run_suite):
    cases = "every_command_has_help", "the_manual_page_has_every_command"
    run_suite("tests/system/cli/test_cli.sh", *cases)


def test_members(run_suite):
    run_suite("tests/system/cli/test_members.sh")


def test_drill(run_suite):
    run_suite("tests/system/cli/test_drill.sh")


@pytest.mark.program("softhsm2-util")
@pytest.mark.parametrize("group", ["faults", "safety"])
def test_drill_all(run_suite, group):
    run_suite("tests/system/cli/drill_all", group, may_skip={"survive_a_full_disk": "namespaces"})


def test_the_configuration_of_openssl_is_ignored(tmp_path):
    configuration = tmp_path / "openssl.cnf"
    configuration.write_text(
        "openssl_conf = init\n[init]\nalg_section = algorithms\n"
        "[algorithms]\ndefault_properties = provider=missing\n"
    )

    command = [BUILD / "keymoot", "pki", "init", "prod", "--ca-dir", tmp_path / "pki"]
    subprocess.run(command, env=os.environ | {"OPENSSL_CONF": str(configuration)}, check=True)
