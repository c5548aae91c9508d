# SPDX-License-Identifier: Apache-2.0
"""The master key file in a backup, and the files that the backup timer keeps."""

import ctypes
import fcntl
import os
import shutil
import signal
import struct
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from .backup_case import BackupCase
from fixture import BUILD, log, wait_until
from fixture.backup import run_timer, take_backup, try_restore, verify, with_parity, without_parity
from .test_backup import sign_again

pytestmark = pytest.mark.regression

EVP_CTRL_AEAD_GET_TAG = 0x10
TAG_LEN = 16


def aes_gcm(key, associated, data):
    """Returns the ciphertext and the tag for a zero nonce. Encrypting a ciphertext decrypts it."""
    crypto = ctypes.CDLL("libcrypto.so.3")
    crypto.EVP_CIPHER_CTX_new.restype = crypto.EVP_aes_256_gcm.restype = ctypes.c_void_p
    context = ctypes.c_void_p(crypto.EVP_CIPHER_CTX_new())
    out, tag = ctypes.create_string_buffer(len(data)), ctypes.create_string_buffer(TAG_LEN)
    written = ctypes.byref(ctypes.c_int())

    crypto.EVP_EncryptInit(context, ctypes.c_void_p(crypto.EVP_aes_256_gcm()), key, bytes(12))
    crypto.EVP_EncryptUpdate(context, None, written, associated, len(associated))
    crypto.EVP_EncryptUpdate(context, out, written, data, len(data))
    crypto.EVP_EncryptFinal(context, tag, written)
    crypto.EVP_CIPHER_CTX_ctrl(context, EVP_CTRL_AEAD_GET_TAG, TAG_LEN, tag)
    crypto.EVP_CIPHER_CTX_free(context)
    return out.raw, tag.raw


def change_payload(backup, change):
    """Changes a backup with a single share, which is its key. The signature becomes invalid."""
    key = bytes.fromhex(backup.shares.split("-")[3])
    data = without_parity(backup.path.read_bytes())
    start = 20 + struct.unpack_from("<I", data, 16)[0]
    end = len(data) - 4 - struct.unpack("<I", data[-4:])[0]

    payload, _ = aes_gcm(key, b"", data[start : end - TAG_LEN])
    ciphertext, tag = aes_gcm(key, data[:start], change(payload))
    backup.path.write_bytes(with_parity(data[:start] + ciphertext + tag + data[end:]))


def replace_in_payload(backup, old, new):
    change_payload(backup, lambda payload: payload.replace(old, new))


class Descriptions(BackupCase):
    def test_verify_needs_a_readable_description_of_each_object(self):
        self.start_with_keys()

        def change_last(payload, fields):
            objects = log.Snapshot.FromString(payload[16:]).backup_objects
            last = log.Snapshot(backup_objects=objects[-1:])
            rest = payload.removesuffix(last.SerializeToString())
            if not fields:
                return rest

            for name, value in fields.items():
                setattr(last.backup_objects[0], name, value)
            return rest + last.SerializeToString()

        for fields in ({}, {"description": b"\xff"}, {"tag": b""}):
            with self.subTest(fields):
                backup = take_backup(self.cluster, "--no-master-key")
                change_payload(backup, lambda payload: change_last(payload, fields))
                signed = sign_again(backup, self.pki / "ops.crt", self.pki / "ops.key")
                self.assert_fails(verify(self.cluster, signed), "not single keys")


class MasterKeyFile(BackupCase):
    def setUp(self):
        self.start_with_keys()
        self.content = self.master_key.read_bytes()

    def restore_key_file(self, backup):
        self.server.stop()
        self.master_key.unlink()
        process = try_restore(self.cluster, backup, "--master-key", self.master_key)

        self.assert_succeeds(process)
        self.assertEqual(self.master_key.read_bytes(), self.content)
        return process.stderr

    def test_a_file_that_is_swapped_during_a_backup_is_not_included(self):
        path = Path(shutil.copy(self.master_key, self.pki / "swapped.key"))

        # The lease holds the command in its first open(2), after the path was resolved.
        with ThreadPoolExecutor() as pool, path.open("r+b") as file:
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # ignored by default
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            backup = pool.submit(take_backup, self.cluster, "--master-key", path)
            wait_until(lambda: fcntl.fcntl(file, fcntl.F_GETLEASE) != fcntl.F_WRLCK, "it is opened")
            path.unlink()
            path.symlink_to(self.pki / "ca.key")

        self.assertNotIn("does not hold", self.restore_key_file(backup.result()))

    def test_a_wrong_file_fails_verification_and_is_not_restored(self):
        backup = take_backup(self.cluster, "--master-key", self.master_key)
        replace_in_payload(backup, self.content, b"x" * len(self.content))
        backup = sign_again(backup, self.pki / "ops.crt", self.pki / "ops.key")

        self.assert_fails(verify(self.cluster, backup), "does not hold the master key")
        self.assertIn("does not hold the master key", self.restore_key_file(backup))


class ScheduledBackup(BackupCase):
    def try_take(self):
        return run_timer(self.backups, **self.settings)

    def take(self):
        """Returns the name of the new file."""
        before = set(os.listdir(self.backups))
        self.assert_succeeds(self.try_take())
        (name,) = set(os.listdir(self.backups)) - before
        return name

    def start_with_timer(self, **settings):
        self.start_with_keys()
        self.backups = self.cluster.directory / "backups"
        self.backups.mkdir()
        self.settings = {
            "CONFIG": self.cluster.directory / "operator.conf",
            "CUSTODIANS": self.issue("custodian", "alice"),
            "MASTER_KEY": self.master_key,
        } | settings

    def test_a_backup_of_the_same_second_is_not_replaced(self):
        self.start_with_timer()
        history = self.status()["history"][:16]

        # The first time that the script reads the clock, a backup of that second appears.
        date = self.cluster.directory / "bin/date"
        date.parent.mkdir()
        date.write_text(
            f'#!/bin/sh\nnow=$({shutil.which("date")} "$@")\necho "$now"\nrm "$0.new" || exit 0\n'
            f'echo earlier > "$DIRECTORY/keymoot-$now-{history}.kmb"\n'
        )
        date.chmod(0o755)
        date.with_suffix(".new").touch()
        self.settings["PATH"] = f"{date.parent}:{os.environ['PATH']}"

        self.assert_succeeds(self.try_take())
        earlier, _ = sorted(self.backups.iterdir())
        self.assertEqual(earlier.read_bytes(), b"earlier\n")

    def test_a_backup_that_another_machine_finishes_first_is_not_replaced(self):
        self.start_with_timer()
        history = self.status()["history"][:16]
        program = self.cluster.directory / "overtaken"
        program.write_text(
            f'#!/bin/sh\n{BUILD}/keymoot "$@" || exit\n'
            f'for new in "$DIRECTORY"/*.kmb; do echo theirs > "${{new%.kmb}}-{history}.kmb"; done\n'
        )
        program.chmod(0o755)
        self.settings["KEYMOOT"] = program

        process = self.try_take()
        theirs, ours = sorted(self.backups.iterdir())
        self.assertEqual(theirs.read_bytes(), b"theirs\n")
        self.assertEqual(process.returncode, 1)
        self.assertIn(ours.name, process.stderr)

    def test_only_older_backups_of_the_same_history_are_deleted(self):
        self.start_with_timer(KEEP=2)
        (self.backups / self.take()).unlink()

        history = self.status()["history"][:16]
        kept = {f"keymoot-{year}0101T000000Z-{history}.kmb" for year in (2002, 2998, 2999)}
        kept |= {f"keymoot-20000101T000000Z-{'0' * 16}.kmb", "keymoot-20000101T000000Z.kmb"}
        for name in (*kept, f"keymoot-20010101T000000Z-{history}.kmb"):
            (self.backups / name).touch()

        new = self.take()
        self.assertEqual(set(os.listdir(self.backups)), {*kept, new})

        officer = self.cluster.config("officer/officer")
        self.cluster.run("token", "destroy", "shared", "--yes", config=officer)
        self.assert_fails(self.try_take(), "the cluster is empty")
        (mistaken,) = self.backups.glob("*-empty.kmb")  # later backups may need its master key
        mistaken.unlink()
        self.assertEqual(set(os.listdir(self.backups)), {*kept, new})

        # A backup of the same history is not displaced, and may be empty itself.
        foreign = f"keymoot-20000101T000000Z-{'0' * 16}.kmb"
        (self.backups / foreign).unlink()
        empty = self.take()
        self.assertEqual(set(os.listdir(self.backups)), {*kept, new, empty} - {foreign})
