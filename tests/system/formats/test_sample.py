# SPDX-License-Identifier: Apache-2.0
"""Today's programs open the files that each release wrote, and find the same contents."""

import contextlib
import json
import re
import sqlite3
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from fixture import log, master_key, tpm
from fixture.agent import encode
from fixture.audit import Auditor, failures, parse
from fixture.backup import Backup, try_restore, verify
from fixture.enrollment import succeeded
from fixture.environment import SOURCE, TIMEOUT_S
from fixture.keyset import hsm, so_pin
from fixture.ttlv import KmipError

from . import add_sample, sample
from .sample import advice_on_failure

pytestmark = pytest.mark.program("softhsm2-util")

RELEASES = sorted(path.name for path in sample.RELEASES.iterdir())

COMMANDS_NOT_IN_THE_SAMPLE = {
    "feature_level",  # only a new cluster writes these two, before its first snapshot
    "history_begin",
    "key_set_retire",  # the sample's backup needs the first key set
    "key_set_reset",
    "review_finish",  # only after a restore or a recovery
    "creation_fence",  # only for HSMs in native mode
    "server_notice",  # only for a removed server that had connected
}

RAFT_COMMAND = 1


@pytest.fixture(scope="module")
def new_sample(tmp_path_factory):
    """The sample that a release of this build would get."""
    directory = tmp_path_factory.mktemp("sample")
    add_sample.write_sample(directory)
    return directory


NEEDS_TPM = [pytest.mark.root, pytest.mark.program(*tpm.TPM_PROGRAMS)]
NEW_SAMPLE_MARKS = [pytest.mark.minutes, pytest.mark.xdist_group("new_sample"), *NEEDS_TPM]


@pytest.fixture(params=[*RELEASES, pytest.param("new", marks=NEW_SAMPLE_MARKS)])
def stored(request):
    """The directory of a sample."""
    if request.param == "new":
        return request.getfixturevalue("new_sample")
    return sample.RELEASES / request.param


def install_config(cluster, source, target):
    text = source.read_text()
    for name, value in cluster.placeholders().items():
        text = text.replace(name, value)
    target.write_text(text)


@contextlib.contextmanager
def sample_server(stored):
    """A stopped server with the sample's configuration, credentials, HSM and data directory."""
    with advice_on_failure(), sample.clock_set_to(sample.READ_AT), sample.new_cluster() as cluster:
        (server,) = cluster.servers

        install_config(cluster, stored / "server.conf", server.config)
        sample.install(stored / "pki", cluster.directory / "pki")
        sample.install(stored / "data", server.directory / "data")
        sample.install(stored / "hsm", sample.token_directory(server))
        for name in "pin", "so-pin":
            (server.directory / "hsm" / name).write_bytes((stored / f"hsm.{name}").read_bytes())
        yield cluster


def assert_contents(cluster, parts, recorded_in):
    actual = sample.describe(cluster, parts)
    recorded = recorded_in.read_text()
    if recorded_in.name == "backup.json":
        recorded = re.sub(r"to be erased at [\d-]+", "erasure on hold", recorded)

    for name, expected in json.loads(recorded).items():
        if recorded_in.name == "backup.json" and name == "identities":
            expected = [row for row in expected if " | invited | " not in row]  # are withdrawn
        assert actual[name] == expected, name

    for part in parts:
        assert actual[f"results in {part}"]["secret 1"] == f"version 1 in the {part}"


@pytest.mark.parametrize("release", RELEASES)
def test_the_sample_is_unchanged(release):
    directory = sample.RELEASES / release
    with advice_on_failure():
        assert sample.checksums(directory) == (directory / "SHA256SUMS").read_text()


def test_a_sample_is_not_replaced():
    command = ["env", "PYTHONPATH=support", sys.executable, "-B"]
    command += ["-m", "system.formats.add_sample", RELEASES[0]]
    options = {"capture_output": True, "text": True, "timeout": TIMEOUT_S}
    process = subprocess.run(command, cwd=SOURCE / "tests", **options)
    assert "is never replaced" in process.stderr


def test_the_data_directory_opens(stored):
    with sample_server(stored) as cluster:
        cluster.start()
        assert_contents(cluster, sample.PARTS, stored / "data.json")

        # The server continues the stored audit log, and the pending approval keeps its vote.
        assert failures(Auditor(cluster).verify_online()) == []
        approvals = cluster.officer_json("approval", "list")["approvals"]
        (pending,) = [entry["id"] for entry in approvals]
        assert "can now repeat" in cluster.run_as(
            "officer/ben", "approval", "approve", pending, "--yes"
        )


def test_the_backup_restores(stored):
    with sample_server(stored) as cluster:
        key_file = master_key.key_file(cluster.servers[0])
        key_file.unlink()

        backup = Backup(stored / "backup.kmb", (stored / "backup.share").read_text())
        assert try_restore(cluster, backup, "--master-key", key_file).returncode == 0

        # It awaits a review, whatever the feature level of the backup.
        cluster.servers[0].start()
        assert "`keymoot cluster review`" in cluster.connect().call(token_list={}).reason
        cluster.review()
        assert_contents(cluster, sample.PARTS[:1], stored / "backup.json")


def custodians_backup(cluster, stored):
    path, shares = stored / "custodians.kmb", ""
    for name in sample.CUSTODIANS:
        key = cluster.directory / f"pki/{name}.key"
        shares += succeeded(sample.keymoot("backup", "share", path, "--key-file", key)).stdout
    return Backup(path, shares)


def test_a_key_returns_from_the_custodians_backup(stored):
    with sample_server(stored) as cluster:
        cluster.start()
        backup = custodians_backup(cluster, stored)
        assert len(backup.shares.split("-")[3]) == 128  # the server has encrypted it too

        arguments = ["key", "restore", "lost", "--from", backup.path, "--token", "apps", "--yes"]
        output = cluster.run_as("officer/officer", *arguments, stdin=backup.shares)
        assert "Restored 2 of 2" in output

        text = cluster.run_as_owner("apps", "decrypt", stored / "lost.enc")
        assert text.encode() == sample.SHORT_TEXT


def test_a_key_returns_from_the_trash(stored):
    with sample_server(stored) as cluster:
        cluster.start()
        token, label = "snapshot", "trashed"

        # Level 1 has no trash, so upgrade it and destroy one of its keys.
        if cluster.status().feature_level == 1:
            token, label = "apps", "aes"
            cluster.run("cluster", "upgrade", "--yes")
            cluster.run_as_owner(token, "key", "destroy", label, "--yes")

        cancel = ["key", "destroy", label, "--token", token, "--cancel", "--yes"]
        cluster.run_as("officer/officer", *cancel)
        shown = json.loads(cluster.run_as_owner(token, "key", "show", label, "--json"))
        assert [version["state"] for version in shown["versions"]] == ["active", "active"]


def test_the_ceremony_files_give_a_new_hsm_the_keys(stored):
    with sample_server(stored) as cluster:
        (server,) = cluster.servers
        files = stored / "ceremony"
        options = ["--fingerprint", (files / "fingerprint").read_text(), *so_pin(server)]
        options += ["--out", cluster.directory / "grant", "--allow-offline"]
        hsm(cluster, server, "sponsor", *options, files / "request")

        spare = sample.new_hsm(cluster)
        sample.install(files / "hsm", sample.token_directory(spare))
        hsm(cluster, spare, "join", files / "grant")
        succeeded(verify(cluster, custodians_backup(cluster, stored), server=spare))


def assert_key_files_open(stored, directory, protection):
    with sample_server(stored) as cluster:
        for name in sample.KEY_FILES:
            assert master_key.protection_of(directory / name) == protection
            (cluster.directory / "pki" / name).write_bytes((directory / name).read_bytes())

        cluster.start()
        assert cluster.run_as_owner("log", "secret", "get", "db/password") == "version 2 in the log"


def test_the_key_files_under_the_hsm_open(stored):
    assert_key_files_open(stored, stored / "protected", "hsm")


@pytest.mark.root
@pytest.mark.program(*tpm.TPM_PROGRAMS)
@pytest.mark.no_sanitizer  # systemd-creds inherits the library that sets the clock
def test_the_key_files_under_the_tpm_open(stored):
    with tempfile.TemporaryDirectory() as directory:
        with tpm.software_tpm(Path(directory) / "tpm", stored / "tpm" / tpm.STATE_FILE):
            assert_key_files_open(stored, stored / "tpm", "tpm")


def test_the_encrypted_file_decrypts_and_the_exported_key_imports(stored):
    with sample_server(stored) as cluster:
        cluster.start()
        arguments = ["decrypt", "--associated-data", sample.CONTEXT, stored / "file.enc"]
        assert cluster.run_as_owner(sample.PARTS[0], *arguments) == sample.PLAINTEXT

        key = ["--label", "exported", "--algorithm", "aes-256", "--wrapping-key", "kek"]
        cluster.run_as_owner("apps", "key", "import", stored / "key.wrapped", *key)
        text = cluster.run_as_owner("apps", "decrypt", "--key", "exported", stored / "exported.enc")
        assert text.encode() == sample.SHORT_TEXT


def test_the_agent_accepts_its_texts_and_serves_its_secrets(stored):
    with sample_server(stored) as cluster:
        cluster.start()
        agent = sample.start_agent(cluster)
        texts = json.loads((stored / "texts.json").read_text())
        text = encode(sample.SHORT_TEXT)

        def post(path, **body):
            return agent.data("POST", f"apps/{path}", body)

        opened = post("decrypt/aes", ciphertext=texts["ciphertext"], associated_data=text)
        assert opened["plaintext"] == text
        opened = post("decrypt/aes", ciphertext=texts["data key"]["ciphertext"])
        assert opened["plaintext"] == texts["data key"]["plaintext"]
        assert post("verify/ec", input=text, signature=texts["signature"])["valid"]
        assert post("verify/mac", input=text, hmac=texts["hmac"])["valid"]

        seed = texts["kubernetes"]
        seed["ciphertext"] = bytes.fromhex(seed["ciphertext"])
        assert sample.call_kms(agent, "Decrypt", **seed).plaintext == sample.SHORT_TEXT

        for version in (1, 2):
            secret = agent.data("GET", f"apps/data/web/login?version={version}")
            assert secret["data"] == {"user": "web", "version": version}


def test_a_kmip_client_finds_its_keys(stored):
    with sample_server(stored) as cluster:
        cluster.start()
        sample.install(stored / "kmip-ca", cluster.directory / "kmip-ca")
        ids = json.loads((stored / "kmip.json").read_text())

        with sample.connect_kmip(sample.start_gateway(cluster), stored / "kmip-client") as client:
            assert {name: client.locate(name) for name in ids} == {n: [ids[n]] for n in ids}
            assert client.get(ids["registered"]) == sample.SHORT_TEXT
            assert client.attributes(ids["registered"])["x-purpose"] == ["sample"]
            # Samples from before feature level 4 lack this attribute.
            assert client.instances(ids["registered"]).get("x-index") in (None, {1: "kept"})
            assert [client.state(uid) for uid in ids.values()] == ["ACTIVE", "DEACTIVATED"]


def test_kmip_stores_indexes_and_freshness_only_from_feature_level_4():
    stored = sample.RELEASES / "level-3"
    with sample_server(stored) as cluster:
        cluster.start()
        sample.install(stored / "kmip-ca", cluster.directory / "kmip-ca")

        with sample.connect_kmip(sample.start_gateway(cluster), stored / "kmip-client") as client:
            old = client.create("old", {"x-a": list("abc")})
            with pytest.raises(KmipError, match="cluster upgrade"):
                client.delete(old, "x-a", 0)
            client.delete(old, "x-a", 2)
            assert client.instances(old, "x-a", "Fresh") == {"x-a": {0: "a", 1: "b"}}

            cluster.run("cluster", "upgrade", "--yes")
            client.delete(old, "x-a", 0)
            assert client.instances(old, "x-a", "Fresh") == {"x-a": {1: "b"}}
            assert client.attributes(client.create("new"), "Fresh") == {"Fresh": [True]}


def test_an_enrolled_application_connects(stored):
    with sample_server(stored) as cluster:
        cluster.start()
        directory = cluster.directory / "enrolled"
        sample.install(stored / "enrolled", directory)
        install_config(cluster, stored / "enrolled/client.conf", directory / "client.conf")
        assert "apps" in cluster.run("token", "list", config=directory / "client.conf")


def test_the_example_policies_are_accepted(stored):
    with advice_on_failure():
        for name in "starter", "production":
            succeeded(sample.keymoot("policy", "check", stored / f"policies/{name}.yaml"))


def test_the_audit_report_verifies(stored):
    with advice_on_failure(), sample.clock_set_to(sample.READ_AT):
        files = ["--report", stored / "report.txt", "--ca", stored / "pki/ca.crt"]
        succeeded(sample.keymoot("audit", "verify", *files))


def test_the_audit_export_verifies(stored, tmp_path):
    def verify(export):
        files = ["--export", export, "--checkpoints", stored / "checkpoints.jsonl"]
        return sample.keymoot("audit", "verify", *files, "--ca", stored / "pki/ca.crt", "--json")

    with advice_on_failure():
        text = (stored / "audit.jsonl").read_text()
        (use,) = [record["seq"] for record in parse(text) if record["op"] == "use.encrypt"]

        process = verify(stored / "audit.jsonl")
        assert process.returncode == 0, process.stdout + process.stderr
        (intact,) = [f for f in json.loads(process.stdout)["findings"] if f["result"] == "intact"]
        assert intact["first"] == 1 and intact["last"] >= use

        (tmp_path / "edited.jsonl").write_text(text.replace("use.encrypt", "use.decrypt"))
        assert verify(tmp_path / "edited.jsonl").returncode == 1


@pytest.mark.minutes
@pytest.mark.xdist_group("new_sample")
@pytest.mark.root
@pytest.mark.program(*tpm.TPM_PROGRAMS)
def test_a_new_sample_has_every_table_and_command(new_sample):
    """Add a new table or command to the sample with a step in add_sample.py."""
    uri = (new_sample / "data/raft/raft.db").resolve().as_uri() + "?immutable=1"

    with contextlib.closing(sqlite3.connect(uri, uri=True)) as database:
        snapshot = add_sample.newest_snapshot(database)
        definitions = (SOURCE / "server/store/tables.def").read_text()
        tables = {int(number) for number in re.findall(r"(?m)^KM_TABLE\(\w+, (\d+)", definitions)}
        assert {entry.table for entry in snapshot.entries} == tables

        query = "SELECT data FROM log WHERE type = ? AND idx > ?"
        entries = database.execute(query, (RAFT_COMMAND, snapshot.index))
        stored = {log.Command.FromString(data).WhichOneof("body") for (data,) in entries}
        commands = {field.name for field in log.Command.DESCRIPTOR.oneofs_by_name["body"].fields}
        assert stored == commands - COMMANDS_NOT_IN_THE_SAMPLE
