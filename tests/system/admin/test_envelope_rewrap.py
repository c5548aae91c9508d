# SPDX-License-Identifier: Apache-2.0
"""keymoot rewrap."""

import fcntl
import os
import subprocess
from pathlib import Path

import pytest

from .envelope_case import DATA, HEADER_LEN, EnvelopeCase, with_field, with_flipped_bit
from fixture import USER_PIN, ck, wait_until
from fixture.backup import restore, take_backup
from fixture.environment import TIMEOUT_S
from fixture.interrupt import interruptions


@pytest.mark.regression
class WithBackups(EnvelopeCase):
    forces_rewrap = False

    def test_a_file_never_depends_on_a_key_that_no_backup_contains(self):
        self.start()
        path = self.encrypt_to("file")
        self.succeed("rewrap", path)
        take_backup(self.cluster)
        self.rotate(self.key, "TRANSPARENT")
        self.new_key("new")
        old = path.read_bytes()

        waits = "version 2 of key 'key' is not backed up yet"
        refusal = "the new version is not backed up"
        self.refuse(waits, "rewrap", path, status=4)
        self.refuse(f"1 of key 'new': {refusal}", "rewrap", "--to-key", "new", path, status=4)
        self.assertEqual(self.refuse(waits, "rewrap", stdin=old, status=4).stdout, b"")
        self.assertEqual(path.read_bytes(), old)

        key_file = self.cluster.directory / "pki/master.key"
        backup = take_backup(self.cluster, "--master-key", key_file)
        self.succeed("rewrap", path)
        restore(self.cluster, backup)
        self.succeed("rewrap", "--to-key", "new", path)
        self.assert_decrypts(path)


class Rewrap(EnvelopeCase):
    def check_new_version(self, mode):
        key = self.new_key(mode)
        path = self.encrypt_to(mode, "--associated-data", "c", key=mode)
        path.chmod(0o604)
        if os.getuid() == 0:
            os.chown(path, 12, 34)

        before, old = path.stat(), path.read_bytes()
        self.rotate(key, mode)
        output = self.succeed("rewrap", "--associated-data", "c", mode)
        self.assertEqual(output.decode(), f"{mode}: moved to version 2 of key '{mode}'\n")

        after, new = path.stat(), path.read_bytes()
        self.assertEqual(after[:7], before[:7])  # mode, inode, device, links, owner, group, size
        self.assertEqual(new[HEADER_LEN:], old[HEADER_LEN:])
        self.assert_uses(path, mode, 2)
        self.assert_decrypts(path, "--associated-data", "c")

        output = self.succeed("rewrap", "--associated-data", "c", path)
        self.assertIn(b"already at version 2", output)
        self.assertEqual(path.read_bytes(), new)
        return key, path

    def check_both_modes(self):
        self.check_new_version("TRANSPARENT")
        first, path = self.check_new_version("VERSIONED")

        self.assert_ok(self.user.destroy(first))
        self.assert_decrypts(path, "--associated-data", "c")

    def test_a_file_moves_to_the_current_version(self):
        self.start()
        self.check_both_modes()

    def test_a_file_moves_to_the_current_version_with_an_hsm(self):
        self.start(hsm=True)
        self.check_both_modes()

    @pytest.mark.regression
    def test_an_old_version_does_not_pass_for_a_destroyed_current_one(self):
        self.start()
        path = self.encrypt_to("file")
        self.assert_ok(self.user.destroy(self.rotate(self.key)))
        self.refuse("was destroyed; name another key with --to-key", "rewrap", path, status=4)

        self.new_key("new")
        self.succeed("rewrap", "--to-key", "new", path)
        self.assert_decrypts(path)

    def test_a_pipe_moves_to_another_key(self):
        self.start()
        self.new_key("new")
        old = self.encrypt()
        new = self.succeed("rewrap", "--to-key", "new", stdin=old)

        self.assertEqual(new[HEADER_LEN:], old[HEADER_LEN:])
        self.assertEqual(self.succeed("decrypt", "--key", "new", stdin=new), DATA)
        self.refuse("truncated", "rewrap", "--to-key", "new", stdin=old[:-1])

    def test_files_move_to_another_token_and_the_command_can_be_repeated(self):
        self.start()
        other = self.cluster.new_token("other")
        self.new_key("new", other)
        change = {"user_type": ck.CKU_USER, "old_pin": USER_PIN, "new_pin": b"another PIN"}
        self.assert_ok(other.call(pin_set=change))

        other_pin = self.write_pin("other.pin", b"another PIN")
        target = ["--key", "key", "--to-token", "other", "--to-key", "new"]
        paths = [self.encrypt_to("a"), self.encrypt_to("b")]

        environment = os.environ | {"KEYMOOT_PIN_FILE": str(self.pin_file)}
        self.refuse("needs --to-pin-file", "rewrap", *target, "a", env=environment, status=2)

        self.succeed("rewrap", *target, "--to-pin-file", other_pin, "a")
        self.assertEqual(
            self.succeed("rewrap", *target, "--to-pin-file", other_pin, "a", "b"),
            b"a: already at version 1 of key 'new'\nb: moved to version 1 of key 'new'\n",
        )

        self.assert_ok(self.user.destroy(self.key))
        self.pin_file = other_pin
        for path in paths:
            self.assert_decrypts(path, token="other")

    def test_bad_files_are_left_alone_and_the_others_move(self):
        self.start()
        self.new_key("new")
        self.new_key("foreign")
        file = self.encrypt()
        bad = {
            "truncated": file[:-1],
            "modified": with_flipped_bit(file, 1000),
            "header": with_flipped_bit(file, 200),
            "plain": DATA,
            "foreign": self.encrypt(key="foreign"),
        }
        for name, content in (bad | {"good": file}).items():
            (self.files / name).write_bytes(content)
        os.mkfifo(self.files / "fifo")

        options = ["rewrap", "--key", "key", "--to-key", "new"]
        self.refuse("7 of 8 files were not rewrapped", *options, *bad, "fifo", "missing", "good")
        self.assert_uses(self.files / "good", "new", 1)
        for name, content in bad.items():
            self.assertEqual((self.files / name).read_bytes(), content)

        self.succeed(*options, "--header-only", "truncated")
        self.assert_uses(self.files / "truncated", "new", 1)

    def test_a_file_never_moves_to_a_key_that_cannot_decrypt_it(self):
        self.start()
        self.new_key("one-way", DECRYPT=False)
        path = self.encrypt_to("file")

        self.refuse("key 'one-way'", "rewrap", "--to-key", "one-way", path, status=4)
        self.refuse("key 'one-way'", "encrypt", "--key", "one-way", stdin=DATA, status=4)
        self.assert_decrypts(path)

    def test_a_file_that_claims_to_be_up_to_date_is_checked(self):
        self.start()
        file = self.encrypt()
        self.rotate(self.key)
        (self.files / "header").write_bytes(with_field(file, slice(163, 167), b"\2"))
        (self.files / "short").write_bytes(self.encrypt()[:1000])

        self.refuse("header was modified", "rewrap", "header")
        self.refuse("truncated", "rewrap", "short")

    def test_a_compromised_version_causes_a_warning(self):
        self.start()
        path = self.encrypt_to("file")
        officer = self.cluster.officer(self.user.token)
        self.assert_ok(officer.rotate(self.key, compromised_version=1))

        self.refuse("version 1 of key 'key' is compromised", "rewrap", path, status=0)

    def test_a_link_or_a_lock_of_another_user_fails_only_that_file(self):
        self.start()
        paths = [self.encrypt_to(name) for name in ("victim", "locked", "good")]
        (self.files / "link").symlink_to("victim")
        self.rotate(self.key)

        with open(paths[1], "rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH)
            self.refuse("2 of 3 files", "rewrap", "link", "locked", "good")
        self.assertEqual([self.inspect(path)["version"] for path in paths], [1, 1, 2])

    def test_a_wrong_pin_is_tried_once(self):
        self.start()
        paths = [self.encrypt_to(name) for name in "abc"]
        self.pin_file = self.write_pin("wrong", b"a wrong PIN")
        self.refuse("3 of 3 files", "rewrap", *paths, status=12)

        (token,) = self.cluster.operator().list_tokens().tokens
        self.assertEqual([failures.failed for failures in token.pin_failures], [1])

    def test_an_interrupted_command_damages_nothing(self):
        self.start()
        file = self.encrypt()
        self.rotate(self.key)
        paths = [self.files / "a", self.files / "b"]

        for run in interruptions():
            with self.subTest(str(run)):
                for path in paths:
                    path.write_bytes(file)

                process = run(self.command("rewrap", *paths))
                self.assertEqual(process.returncode != 0, run.happened)
                self.assertEqual(self.names(), ["a", "b"])
                for path in paths:
                    self.assert_decrypts(path)

                self.succeed("rewrap", *paths)
                for path in paths:
                    self.assert_uses(path, "key", 2)

    def start_blocked(self, file, *arguments):
        """Returns a rewrap that has made its header and waits for the lock that `file` holds."""
        command = self.command("rewrap", *arguments, file.name)
        process = self.spawn(command, stdout=subprocess.PIPE)

        waiting = f"WRITE {process.pid} "
        wait_until(lambda: waiting in Path("/proc/locks").read_text(), "rewrap waits for the lock")
        return process

    def test_two_commands_at_once_move_a_file_once(self):
        self.start()
        path = self.encrypt_to("file")
        self.rotate(self.key)

        with open(path, "rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH)
            processes = [self.start_blocked(file) for _ in range(2)]

        outputs = [process.communicate(timeout=TIMEOUT_S)[0].split()[1] for process in processes]
        self.assertEqual(sorted(outputs), [b"already", b"moved"])
        self.assert_decrypts(path)

    def test_a_file_that_is_overwritten_meanwhile_keeps_its_new_data(self):
        self.start()
        self.new_key("new")
        path = self.encrypt_to("file", data=b"old data")
        replacement = self.encrypt()

        with open(path, "r+b") as file:
            fcntl.lockf(file, fcntl.LOCK_SH)
            process = self.start_blocked(file, "--to-key", "new")
            file.write(replacement)

        self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assert_decrypts(path, "--key", "new")
