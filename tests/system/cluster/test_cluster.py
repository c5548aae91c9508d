# SPDX-License-Identifier: Apache-2.0
"""The shell suites of clusters: failover, leases, membership, recovery, faults and regions."""

import subprocess

import pytest

from fixture.environment import SOURCE

pytestmark = pytest.mark.program("pkcs11-tool")


@pytest.mark.parametrize(
    "group", ["main", pytest.param("others", marks=pytest.mark.program("gdb"))]
)
def test_failover(run_suite, group):
    may_skip = {"hostile_connections|in_no_core": "root", "in_no_core": "no_sanitizer"}
    run_suite("tests/system/cluster/run", group, may_skip=may_skip)


@pytest.mark.minutes
def test_many_kills(run_suite):
    run_suite("tests/system/cluster/run", "many_kills_cost_no_error_and_no_change")


def test_a_cluster_under_load(run_suite):
    """A short test_many_kills, which CI also runs with the sanitizers."""
    env = {"ROUNDS": 2}
    run_suite("tests/system/cluster/run", "many_kills_cost_no_error_and_no_change", env=env)


def test_a_suite_fails_if_a_server_crashed_and_was_started_again():
    suite = """
        . tests/support/lib.sh
        new_cluster 1 $test_port
        cluster_kill "$scratch/c" a ABRT
        cluster_wait_ended "$(<"$scratch/c/a/pid")"
        run_tests start_all_servers
    """
    process = subprocess.run(["bash", "-euc", suite], cwd=SOURCE, stdout=subprocess.PIPE, text=True)

    assert "PASS start_all_servers" in process.stdout
    assert "FAIL a server crashed" in process.stdout
    assert process.returncode == 1


@pytest.mark.namespaces
@pytest.mark.program("nft")
@pytest.mark.parametrize("group", ["safety", "availability"])
def test_leases(run_suite, group):
    run_suite("tests/system/cluster/leases", group)


@pytest.mark.regression
@pytest.mark.parametrize(
    "subject", ["members", "recovery", "bad-entry", "daemon", "dev", "check-history"]
)
def test_script(run_suite, subject):
    run_suite(f"tests/system/cluster/test-{subject}.sh")


@pytest.mark.regression
@pytest.mark.namespaces
@pytest.mark.program("nft", "ethtool")
def test_the_faults_that_have_found_bugs(run_suite):
    run_suite("tests/system/cluster/faults", "kill-leader", "pause-leader")


@pytest.mark.regression
@pytest.mark.no_sanitizer
@pytest.mark.namespaces
@pytest.mark.program("nft", "ethtool")
def test_a_follower_without_memory(run_suite):
    """A sanitizer ends the process when it cannot map memory for its own records."""
    run_suite("tests/system/cluster/faults", "no-memory")


@pytest.mark.minutes
@pytest.mark.no_sanitizer
@pytest.mark.namespaces
@pytest.mark.program("nft", "ethtool", "softhsm2-util")
@pytest.mark.parametrize("half", [0, 1])
def test_all_faults(run_suite, half):
    names = subprocess.check_output([SOURCE / "tests/system/cluster/faults", "list"], text=True)
    run_suite("tests/system/cluster/faults", *names.split()[half::2])


@pytest.mark.regression
@pytest.mark.namespaces
@pytest.mark.program("nft", "ethtool")
def test_a_short_election_timeout_can_be_raised(run_suite):
    run_suite("tests/system/cluster/regions", "status_warns_if_the_election_timeout_is_too_short")


@pytest.mark.minutes
@pytest.mark.namespaces
@pytest.mark.program("nft", "ethtool", "softhsm2-util")
def test_regions(run_suite):
    run_suite("tests/system/cluster/regions")
