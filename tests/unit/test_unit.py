# SPDX-License-Identifier: Apache-2.0
"""The cmocka programs of this directory, which `make check` also runs."""

from pathlib import Path

import pytest

from fixture.environment import SOURCE

PROGRAMS = sorted(path.stem for path in Path(__file__).parent.glob("test_*.c"))

MAY_SKIP = {
    "test_client_network": {"": "namespaces"},
    "test_disk_crash": {"a_full_file_system": "namespaces"},
    "test_hsm_faults": {"": "landlock"},
    "test_peers": {"after_a_partition": "namespaces"},
}


@pytest.mark.parametrize("program", PROGRAMS)
def test_cmocka(run_suite, program):
    run_suite(f"tests/unit/{program}", env={"srcdir": SOURCE}, may_skip=MAY_SKIP.get(program))


def test_cryptoki_headers(run_suite):
    run_suite("tests/unit/cryptoki-headers")


def test_keymootd_linkage(run_suite):
    run_suite("tests/unit/keymootd-linkage")


def test_nng_linkage(run_suite):
    run_suite("tests/unit/nng-linkage")
