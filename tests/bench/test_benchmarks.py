# SPDX-License-Identifier: Apache-2.0
"""Runs each benchmark for a moment. It must end well and report figures, which are not judged."""

import json
import os
import re
from xml.etree import ElementTree

import pytest

from fixture import conda

pytestmark = pytest.mark.no_sanitizer

SMALLEST = {
    "RUNS": 1,
    "ROUNDS": 1,
    "GAPS": 1,
    "SECONDS_EACH": 0.1,
    "AUDIT_QUOTA": "16MiB",
    "CALLS": 200,
    "CHANGES": 100,
    "CONNECTIONS": 10,
    "KEYS": 200,
    "MIB": 1,
    "REPORT_ONLY": "yes",
}

NUMBER = r"-?\d+(?:\.\d+)?"


def assert_reports(output, *lines):
    """Each of `lines` is the start of a line, in which # stands for a number and * for any text."""
    for line in lines:
        pattern = " +".join(map(re.escape, line.split()))
        pattern = pattern.replace(r"\#", NUMBER).replace(r"\*", ".*")
        assert re.search(f"^ *{pattern}", output, re.MULTILINE), f"no line like '{line}'"


@pytest.mark.root
@pytest.mark.namespaces
@pytest.mark.program("nginx", "p11-kit", "softhsm2-util", "nft", "ethtool")
def test_run(run_suite, tmp_path):
    """Also runs `regions` and `gaps kill`, whose results are rows of the summary."""
    results = tmp_path / "bench.json"

    output = run_suite("tests/bench/run", env=SMALLEST | {"BENCH_OUT": results})

    summary = json.loads(results.read_text())
    rows = summary["ratios"]
    assert rows
    assert [row for row in rows if row["result"] is None] == []
    assert_reports(output, *(f"{row['what']} #" for row in rows))

    (rate,) = (row["P-256 16t/s"] for row in summary["medians"] if row["side"] == "keymoot-3")
    assert f"{rate:,}" in ElementTree.parse(tmp_path / "bench.svg").getroot().itertext()


@pytest.mark.conda
@pytest.mark.program("wrk")
def test_agent(run_suite):
    path = os.path.dirname(conda.program("vault")) + os.pathsep + os.environ["PATH"]
    output = run_suite("tests/bench/agent", env=SMALLEST | {"PATH": path})

    assert_reports(output, "sign, P-256 16 # # #", "encrypt 16 # # #", "KV read 1 # # #")


@pytest.mark.debian12
@pytest.mark.program("pykmip-server")
def test_kmip(run_suite):
    output = run_suite("tests/bench/kmip", env=SMALLEST)

    assert_reports(output, "Get 1 # # #", "Locate 8 # # #", "Create and Destroy 8 # # #")


def test_gaps(run_suite):
    output = run_suite("tests/bench/gaps", "stop", "pause", env=SMALLEST)

    for fault in ("stop", "pause"):
        assert_reports(
            output, f"{fault} the leader: change # # # #", f"{fault} the leader: signature # # # #"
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


@pytest.mark.program("age")
def test_envelope(run_suite):
    output = run_suite("tests/bench/envelope", env=SMALLEST)

    assert_reports(output, "encrypt # # # # # #", "decrypt # # # # # #")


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
