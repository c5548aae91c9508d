# SPDX-License-Identifier: Apache-2.0
"""Runs each benchmark for a moment. It must end well and report figures, which are not judged."""

import json
import os
import re
import subprocess
from xml.etree import ElementTree

import pytest

from fixture import BUILD, conda
from fixture.environment import SOURCE

pytestmark = pytest.mark.no_sanitizer

SMALLEST = {
    "RUNS": 1,
    "ROUNDS": 1,
    "SECONDS_EACH": 0.1,
    "AUDIT_QUOTA": "16MiB",
    "CALLS": 200,
    "CHANGES": 100,
    "CONNECTIONS": 10,
    "KEYS": 200,
    "REPORT_ONLY": "yes",
}

NUMBER = r"-?\d+(?:\.\d+)?"


def assert_reports(output, *lines):
    """Each of `lines` is the start of a line, in which # stands for a number and * for any text."""
    for line in lines:
        pattern = " +".join(map(re.escape, line.split()))
        pattern = pattern.replace(r"\#", NUMBER).replace(r"\*", ".*")
        assert re.search(f"^ *{pattern}", output, re.MULTILINE), f"no line like '{line}'"


@pytest.fixture
def compare(run_suite, tmp_path):
    """Runs tests/bench/run, and returns its output and its results."""

    def run(sections, **variables):
        file = tmp_path / "bench.json"
        variables |= {"SECTIONS": sections, "SCALE": 0.02, "BENCH_OUT": file}
        output = run_suite("tests/bench/run", env=SMALLEST | variables)

        assert [line for line in output.splitlines() if len(line) > 80] == []
        return output, json.loads(file.read_text())["results"]

    return run


def assert_complete(output, results):
    """Every side of every row has a figure, and the output ends with the worst ratios."""
    assert results
    assert [each for each in results if each["result"] is None] == []
    assert_reports(output, *(each["title"] for each in results))
    assert_reports(output.rpartition("\n\n")[2], "The worst ratios", "*: * / * #")


@pytest.mark.parametrize("section", "module listing commands files audit followers".split())
@pytest.mark.program("softhsm2-util", "pkcs11-tool", "p11tool", "javac", "ssh-keygen", "age")
def test_run(compare, section):
    assert_complete(*compare(section))


@pytest.mark.debian12
@pytest.mark.program("pykmip-server")
def test_run_beside_pykmip(compare):
    assert_complete(*compare("kmip"))


@pytest.mark.conda
@pytest.mark.program("wrk", "nginx", "p11-kit", "softhsm2-util")
def test_run_beside_vault(compare, tmp_path):
    path = os.path.dirname(conda.program("vault")) + os.pathsep + os.environ["PATH"]
    output, results = compare("signing agent requests", PATH=path)
    assert_complete(output, results)

    chart = subprocess.check_output([SOURCE / "tests/bench/chart", tmp_path / "bench.json"])
    (rate,) = results[0]["now"]["values"]
    assert {f"{round(rate):,}", "Vault transit, 3 servers"} <= {
        *ElementTree.fromstring(chart).itertext()
    }


def test_run_with_a_baseline_and_an_absent_peer(compare, tmp_path):
    baseline = tmp_path / "baseline"
    baseline.mkdir()
    for path in (BUILD / ".libs", *BUILD.glob("keymoot*")):
        (baseline / path.name).symlink_to(path)
    directories = (each for each in os.get_exec_path() if not os.path.exists(f"{each}/vault"))

    output, _ = compare(
        "requests", ROWS="encrypt, batch of 200", BASELINE=baseline, PATH=":".join(directories)
    )

    assert_reports(
        output,
        "encrypt, batch of 200 # *s # *s - - #",
        "round trips # # ",
        "Left out: what needs vault",
    )


@pytest.mark.program("nginx")
def test_gaps(run_suite):
    output = run_suite("tests/bench/gaps", env=SMALLEST)

    for fault in ("kill", "stop", "pause"):
        assert_reports(
            output, f"{fault} the leader: change # # # #", f"{fault} the leader: signature # # # #"
        )
    assert_reports(output, "kill the leader: new sign # # # #")


@pytest.mark.root
@pytest.mark.namespaces
@pytest.mark.program("nft", "ethtool")
def test_regions(run_suite):
    assert_reports(
        run_suite("tests/bench/regions", env=SMALLEST),
        "signature latency, regions / one site *: #",
        "process start to first signature, *: #",
    )


@pytest.mark.program("softhsm2-util")
def test_recovery(run_suite):
    assert_reports(
        run_suite("tests/bench/recovery", env=SMALLEST),
        "a lost HSM * # # #",
        "a returned HSM * # # #",
        "requests sent twice * # # #",
        "longest signature after SIGSTOP * # # #",
        "longest signature after SIGKILL * # # #",
        "a key is created * # # #",
    )


@pytest.mark.program("softhsm2-util")
def test_overload(run_suite):
    smallest = {"SCALE": 0.01, "HSM_BITS": 2048}

    assert_reports(
        run_suite("tests/bench/overload", "hsm", "reconnect", "restart", "pods", env=smallest),
        "useful signatures per second / peak # # #",
        "served after # s #",
        "handshakes abandoned / served # # #",
        "quiet p99, ms / alone # # #",
        "elections #",
    )


@pytest.mark.root
def test_keys(run_suite):
    assert_reports(
        run_suite("tests/bench/keys", env=SMALLEST),
        "label_p50_ms, large token / small token: #",
        "# bytes of memory for each key pair",
        "c is a voter after # ms",
        "# bytes written for each change",
    )


@pytest.mark.regression
def test_servers_join_a_cluster_with_100000_key_pairs(run_suite):
    """Two bugs showed only with a snapshot of this size."""
    run_suite(
        "tests/bench/keys",
        "a_lookup_costs_one_round_trip_whatever_the_token_holds",
        "servers_join_while_applications_sign",
    )


@pytest.mark.parametrize(
    "part, last_line",
    [
        ("costs", "signatures per second: policy of 1,000 rules / of one rule #"),
        ("connections", "signature p50: 10 idle connections / 10 #"),
        ("keys", "size of the file, MiB #"),
    ],
    ids=["costs", "connections", "keys"],
)
@pytest.mark.root
def test_capacity(run_suite, part, last_line):
    output = run_suite("tests/bench/capacity", part, env=SMALLEST)

    assert_reports(output, last_line)

    # A short run may use less processor time than one clock tick, which leaves no ratio.
    for line in output.splitlines():
        assert not re.search(r"\b(nan|inf)\b", line) or "the same for processor time" in line


def test_net_echo(run_suite):
    assert_reports(run_suite("tests/bench/net-echo", 10), "ratio of p50 #")


def test_disk(run_suite):
    assert_reports(
        run_suite("tests/bench/disk", 0.01),
        "64 outstanding x 16 entries * # requests/s # entries/s",
        "set_term + set_vote: # us",
        "start with a snapshot of 40000000 bytes and # entries: # ms",
    )
