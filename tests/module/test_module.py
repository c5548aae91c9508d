# SPDX-License-Identifier: Apache-2.0
"""The module: cmocka programs and pkcs11-tool against a development server (loop/), conformance
and known answers (conform/), and the search for calls that disclose a key (lineage/)."""

from pathlib import Path

import pytest

PROGRAMS = sorted(path.stem for path in Path(__file__).parent.glob("loop/test_*.c"))

SANITIZERS_CANNOT_RUN = "children_of_a_busy_parent_work|an_aead_message_is_limited_to_64_mib"
POST_QUANTUM = r"(?i)ML.KEM|ML.DSA|SLH.DSA|capsulate"


@pytest.mark.regression
@pytest.mark.parametrize("program", PROGRAMS)
def test_loop(run_suite, program):
    run_suite("tests/module/loop/run", program, may_skip={SANITIZERS_CANNOT_RUN: "no_sanitizer"})


@pytest.mark.no_sanitizer
def test_exports(run_suite):
    run_suite("tests/module/loop/exports")


@pytest.mark.no_sanitizer
@pytest.mark.program("pkcs11-tool")
@pytest.mark.parametrize("subject", ["import", "pair", "secret"])
def test_pkcs11_tool(run_suite, subject):
    run_suite(f"tests/module/loop/test_tool_{subject}.sh")


def test_conformance(run_suite):
    run_suite("tests/module/conform/run", "keymoot", may_skip={POST_QUANTUM: "openssl35"})


@pytest.mark.no_sanitizer
@pytest.mark.program("softhsm2-util")
def test_the_conformance_suite_agrees_with_softhsm(run_suite):
    run_suite("tests/module/conform/run", "softhsm")


@pytest.mark.parametrize("per_file", [3, pytest.param(0, id="all", marks=pytest.mark.minutes)])
def test_known_answers(run_suite, per_file):
    env = {"KAT_EACH": per_file}
    run_suite("tests/module/conform/run", "kat", env=env, may_skip={POST_QUANTUM: "openssl35"})


@pytest.mark.program("softhsm2-util")
def test_lineage(run_suite):
    run_suite("tests/module/lineage/run")


@pytest.mark.minutes
def test_lineage_in_five_rounds(run_suite):
    run_suite("tests/module/lineage/run", "default_mode_discloses_no_key_in_five_rounds")
