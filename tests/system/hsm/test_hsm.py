# SPDX-License-Identifier: Apache-2.0
"""The shell suites of servers with HSMs."""

import pytest

# openCryptoki leaks from a module that it unloads, which no suppression can name. So do the TPM's
# libraries while the TPM is down.
NO_LEAK_CHECK = {"LSAN_OPTIONS": "detect_leaks=0"}


@pytest.mark.program("softhsm2-util")
@pytest.mark.parametrize(
    "rounds",
    [pytest.param(4, marks=pytest.mark.regression), pytest.param(100, marks=pytest.mark.minutes)],
)
def test_wrap_mode(run_suite, rounds):
    run_suite("tests/system/hsm/run", env={"ROUNDS": rounds})


@pytest.mark.regression
@pytest.mark.program("softhsm2-util")
def test_native_mode(run_suite):
    run_suite("tests/system/hsm/native")


@pytest.mark.namespaces
@pytest.mark.program("pkcsslotd")
def test_shared_hsm(run_suite):
    run_suite("tests/system/hsm/shared", env=NO_LEAK_CHECK)


@pytest.mark.program("swtpm", "tpm2-abrmd", "dbus-daemon")
def test_tpm(run_suite):
    run_suite("tests/system/hsm/tpm", env=NO_LEAK_CHECK)
