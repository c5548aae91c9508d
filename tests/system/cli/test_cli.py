# SPDX-License-Identifier: Apache-2.0
"""The shell suites of the keymoot command, and its start."""

import json
import os
import re
import shutil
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
@pytest.mark.parametrize("group", ["faults", pytest.param("safety", marks=pytest.mark.regression)])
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


@pytest.mark.parametrize(
    "program, unused",
    [
        ("keymoot", "microhttpd|gnutls|nghttp2"),
        ("keymoot-agent", "smartcols|yaml|sqlite|gfshare"),
        ("keymoot-console", "smartcols|yaml|sqlite|gfshare|nghttp2|systemd"),
        ("keymoot-key-restore", "microhttpd|gnutls|nghttp2|sqlite|nng|uv"),
        ("keymoot-hsm", "microhttpd|gnutls|sqlite|nng|uv|yaml|systemd"),
        ("keymoot-admin", "microhttpd|gnutls"),
    ],
)
def test_a_program_needs_only_the_libraries_that_it_uses(program, unused):
    headers = subprocess.check_output(["readelf", "--dynamic", BUILD / program], text=True)
    assert "[libcrypto" in headers
    assert re.findall(rf"\[lib({unused})", headers) == []


def test_a_missing_program_is_reported(tmp_path):
    command = [shutil.copy(BUILD / "keymoot", tmp_path), "agent"]
    environment = os.environ | {"PATH": str(tmp_path)}
    process = subprocess.run(command, env=environment, capture_output=True, text=True)

    assert process.returncode == 1
    assert "cannot execute keymoot-agent" in process.stderr


@pytest.mark.parametrize(
    "line, is_alone, status, code, message",
    [
        ("key list --nonsense", False, 2, "usage", "unknown option '--nonsense'"),
        ("key lsit", False, 2, "usage", "unknown command 'key lsit'"),
        ("key list --context a --config b", False, 2, "usage", "give either"),
        ("key list --context missing", False, 5, "configuration", "missing"),
        ("token set web --consistency never", False, 2, "usage", "takes lease or strict"),
        ("token set --token web", False, 2, "usage", "unknown option '--token'"),
        ("recover --nonsense", False, 2, "usage", "unknown option '--nonsense'"),
        ("key restore --nonsense", False, 2, "usage", "unknown option '--nonsense'"),
        ("recover", True, 1, "failed", "cannot execute keymoot-admin"),
        ("key restore", True, 1, "failed", "cannot execute keymoot-key-restore"),
    ],
)
def test_an_early_failure_has_a_json_result(tmp_path, line, is_alone, status, code, message):
    program = shutil.copy(BUILD / "keymoot", tmp_path) if is_alone else BUILD / "keymoot"
    environment = {"PATH": str(tmp_path), "KEYMOOT_CONTEXT_DIR": str(tmp_path)}
    command = [program, *line.split(), "--json"]
    process = subprocess.run(command, env=environment, capture_output=True, text=True)
    error = json.loads(process.stdout)["error"]

    assert (process.returncode, error["code"]) == (status, code)
    assert message in error["message"]
    assert error["message"] in process.stderr


@pytest.mark.parametrize("arguments", [[], ["--help"]])
def test_the_program_of_key_restore_names_its_command(arguments):
    command = [BUILD / "keymoot-key-restore", *arguments]
    process = subprocess.run(command, capture_output=True, text=True)

    assert 'implements its command "key restore"' in process.stderr
