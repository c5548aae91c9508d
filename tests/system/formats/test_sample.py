# SPDX-License-Identifier: Apache-2.0
"""Today's programs open the files that an earlier build wrote, and find the same contents."""

import contextlib
import json
import re
import sqlite3

import pytest

from fixture import log
from fixture.audit import Auditor, failures, parse
from fixture.backup import Backup, restore
from fixture.environment import SOURCE

from . import sample
from .sample import SAMPLE

pytestmark = pytest.mark.program("softhsm2-util")

ADVICE = """\
This build cannot read tests/system/formats/sample as it was written. If you meant to change a
format, run `make -C build regenerate-formats` and commit the result;
see docs/internals/tests.md."""

COMMANDS_NOT_IN_THE_SAMPLE = {
    "feature_level",  # only a new cluster writes these two, before its first snapshot
    "history_begin",
    "key_set_retire",  # the sample's backup needs the first key set
    "key_set_reset",
    "creation_fence",  # only for HSMs in native mode
    "server_notice",  # only for a removed server that had connected
}

RAFT_COMMAND = 1


@contextlib.contextmanager
def advice_on_failure():
    try:
        yield
    except Exception as error:
        error.add_note(ADVICE)
        raise


@contextlib.contextmanager
def sample_server():
    """A stopped server with the sample's credentials, HSM and data directory."""
    with advice_on_failure(), sample.clock_set_to(sample.READ_AT), sample.new_cluster() as cluster:
        home = cluster.servers[0].directory
        (token,) = (home / "hsm/tokens").iterdir()

        sample.install(SAMPLE / "pki", cluster.directory / "pki")
        sample.install(SAMPLE / "data", home / "data")
        sample.install(SAMPLE / "hsm", token)
        (home / "hsm/pin").write_bytes((SAMPLE / "hsm.pin").read_bytes())
        yield cluster


def assert_contents(cluster, parts, recorded_in):
    actual = sample.describe(cluster, parts)
    recorded = (SAMPLE / recorded_in).read_text()
    if recorded_in == "backup.json":
        recorded = re.sub(r"to be erased at [\d-]+", "erasure on hold", recorded)

    for name, expected in json.loads(recorded).items():
        assert actual[name] == expected, name

    for part in parts:
        assert actual[f"results in {part}"]["secret 1"] == f"version 1 in the {part}"


def test_the_data_directory_opens():
    with sample_server() as cluster:
        cluster.start()
        assert_contents(cluster, sample.PARTS, "data.json")

        # The server continues the stored audit log, and the pending approval keeps its vote.
        assert failures(Auditor(cluster).verify_online()) == []
        approvals = cluster.officer_json("approval", "list")["approvals"]
        (pending,) = [entry["id"] for entry in approvals]
        assert "can now repeat" in cluster.run_as(
            "officer/ben", "approval", "approve", pending, "--yes"
        )


def test_the_backup_restores():
    with sample_server() as cluster:
        master_key = cluster.directory / "pki/master.key"
        master_key.unlink()

        backup = Backup(SAMPLE / "backup.kmb", (SAMPLE / "backup.share").read_text())
        restore(cluster, backup, "--master-key", master_key)
        assert_contents(cluster, sample.PARTS[:1], "backup.json")


def test_the_encrypted_file_decrypts():
    with sample_server() as cluster:
        cluster.start()
        arguments = ["decrypt", "--associated-data", sample.CONTEXT, SAMPLE / "file.enc"]
        assert cluster.run_as_owner(sample.PARTS[0], *arguments) == sample.PLAINTEXT


def test_the_audit_export_verifies(tmp_path):
    def verify(export):
        files = ["--export", export, "--checkpoints", SAMPLE / "checkpoints.jsonl"]
        return sample.keymoot("audit", "verify", *files, "--ca", SAMPLE / "pki/ca.crt", "--json")

    with advice_on_failure():
        text = (SAMPLE / "audit.jsonl").read_text()
        (use,) = [record["seq"] for record in parse(text) if record["op"] == "use.encrypt"]

        process = verify(SAMPLE / "audit.jsonl")
        assert process.returncode == 0, process.stdout + process.stderr
        (intact,) = [f for f in json.loads(process.stdout)["findings"] if f["result"] == "intact"]
        assert intact["first"] == 1 and intact["last"] >= use

        (tmp_path / "edited.jsonl").write_text(text.replace("use.encrypt", "use.decrypt"))
        assert verify(tmp_path / "edited.jsonl").returncode == 1


def test_the_data_directory_has_every_table_and_command():
    """Add a new table or command to the sample with a step in regenerate.py."""
    uri = (SAMPLE / "data/raft/raft.db").resolve().as_uri() + "?immutable=1"

    with advice_on_failure(), contextlib.closing(sqlite3.connect(uri, uri=True)) as database:
        ((chunk,),) = database.execute("SELECT data FROM chunk")
        snapshot = log.Snapshot.FromString(chunk.removeprefix(b"KMSNAP"))
        definitions = (SOURCE / "server/store/tables.def").read_text()
        tables = {int(number) for number in re.findall(r"(?m)^KM_TABLE\(\w+, (\d+)", definitions)}
        assert {entry.table for entry in snapshot.entries} == tables

        query = "SELECT data FROM log WHERE type = ? AND idx > ?"
        entries = database.execute(query, (RAFT_COMMAND, snapshot.index))
        stored = {log.Command.FromString(data).WhichOneof("body") for (data,) in entries}
        commands = {field.name for field in log.Command.DESCRIPTOR.oneofs_by_name["body"].fields}
        assert stored == commands - COMMANDS_NOT_IN_THE_SAMPLE
