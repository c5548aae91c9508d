# SPDX-License-Identifier: Apache-2.0
"""Files from before the first release are refused for that reason."""

import contextlib
import re
import sqlite3
import subprocess

import pytest

from fixture.environment import BUILD, SOURCE, TIMEOUT_S

from . import sample
from .test_cluster_upgrade import crc32c

pytestmark = [pytest.mark.history, pytest.mark.program("softhsm2-util")]

OLD_SAMPLE = "0f77f6de58f417a19302ec4f9377a46ede571ae9:tests/system/formats/sample"


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    directory = tmp_path_factory.mktemp("old")
    archive = subprocess.check_output(["git", "-C", SOURCE, "archive", OLD_SAMPLE])
    subprocess.run(["tar", "-C", directory, "--no-same-owner", "-x"], input=archive, check=True)
    return directory


@pytest.fixture
def cluster(old):
    """A stopped server with the old credentials, HSM and data directory."""
    with sample.clock_set_to(sample.READ_AT), sample.new_cluster() as cluster:
        (server,) = cluster.servers

        sample.install(old / "pki", cluster.directory / "pki")
        sample.install(old / "data", server.directory / "data")
        sample.install(old / "hsm", sample.token_directory(server))
        (server.directory / "hsm/pin").write_bytes((old / "hsm.pin").read_bytes())
        yield cluster


def assert_too_old(status, output):
    text = " ".join(output.split())
    assert status > 0, text
    assert "written by a build older than 0.1.0-rc1" in text
    assert not re.search("damage|corrupt|tamper|was changed|newer|incorrect", text)


def assert_refused(process):
    assert_too_old(process.returncode, process.stdout + process.stderr)


def check(server):
    command = [BUILD / "keymootd", "--config", server.config, "--check"]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)


def log_and_snapshot(directory):
    with contextlib.closing(sqlite3.connect(directory / "data/raft/raft.db")) as database:
        return [database.execute(f"SELECT * FROM {name}").fetchall() for name in ("log", "chunk")]


def test_a_data_directory_is_refused(old, cluster):
    (server,) = cluster.servers
    assert_refused(check(server))
    assert_refused(cluster.keymoot("recover", "--yes", config=server.config))

    # When its start fails, libraft frees only entries in a batch, and ours have none. The server
    # then exits.
    server.environment["LSAN_OPTIONS"] = "detect_leaks=0"
    server.start()
    assert_too_old(server.wait_for_exit(), server.log())
    assert log_and_snapshot(server.directory) == log_and_snapshot(old)


def test_an_earlier_format_of_the_directory_differs_from_damage(cluster):
    (server,) = cluster.servers
    identity = server.directory / "data/raft/identity"
    text, checksum = identity.read_bytes().replace(b"folder 5", b"folder 4").split(b"crc ")

    identity.write_bytes(text + b"crc " + checksum)
    assert "the file is damaged" in " ".join(check(server).stderr.split())

    # CRC-32C starts from all ones, and inverts its result.
    inverted = bytes(byte ^ 0xFF for byte in text[:4]) + text[4:]
    identity.write_bytes(text + b"crc %08x\n" % (crc32c(inverted) ^ 0xFFFFFFFF))
    assert_refused(check(server))


def test_a_backup_is_refused(old, cluster):
    options = {"config": cluster.servers[0].config, "stdin": (old / "backup.share").read_text()}

    for command in ["backup", "verify"], ["restore", "--yes"]:
        assert_refused(cluster.keymoot(*command, old / "backup.kmb", **options))


@pytest.mark.parametrize("commit", ["a54dbd0e", "a6e7d421", "0e4f7956"])
def test_an_earlier_layout_of_format_1_is_refused(commit, tmp_path):
    command = ["git", "-C", SOURCE, "show", f"{commit}:tests/system/formats/sample/file.enc"]
    (tmp_path / "file.enc").write_bytes(subprocess.check_output(command))
    assert_refused(sample.keymoot("inspect", tmp_path / "file.enc"))


def test_an_encrypted_file_is_refused(old, tmp_path):
    assert_refused(sample.keymoot("inspect", old / "file.enc"))

    (tmp_path / "file.enc").write_bytes(b"KMCIPHER\3" + (old / "file.enc").read_bytes()[9:])
    assert_refused(sample.keymoot("inspect", tmp_path / "file.enc"))
