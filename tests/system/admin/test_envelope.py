# SPDX-License-Identifier: Apache-2.0
"""keymoot encrypt, decrypt and inspect."""

import ctypes
import hashlib
import os
import pty
import select
import signal
import subprocess

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from .envelope_case import CHUNK_LEN, DATA, HEADER_LEN, LABEL_FIELD, OVERHEAD, TOKEN_FIELD
from .envelope_case import CLUSTER_FIELD, SIGNATURE_LEN, EnvelopeCase, with_field, with_flipped_bit
from fixture import BUILD, TEST_POLICY, USER_PIN, ck, mechanism, wait_until
from fixture.backup import restore, take_backup
from fixture.environment import TIMEOUT_S, preloading
from fixture.interrupt import LIBRARY, interruptions
from fixture.terminal import WAIT

SEALED_CHUNK_LEN = CHUNK_LEN + OVERHEAD

WITHOUT_TMPFILE = preloading(LIBRARY) | {"INTERRUPT_NO_TMPFILE": "1"}


class Encryption(EnvelopeCase):
    def test_a_file_decrypts_unless_it_is_truncated(self):
        self.start()
        path = self.encrypt_to("encrypted")
        self.assert_uses(path, "key", 1)

        self.refuse("truncated", "decrypt", "--out", "plain", stdin=path.read_bytes()[:-1])
        self.assertEqual(self.names(), ["encrypted"])

        self.succeed("decrypt", "--out", "plain", path, umask=0)
        self.assertEqual((self.files / "plain").read_bytes(), DATA)
        self.assertEqual((self.files / "plain").stat().st_mode & 0o777, 0o600)

    def test_each_size_has_the_documented_length_and_a_new_data_key(self):
        self.start()
        for size in (0, 1, CHUNK_LEN - 1, CHUNK_LEN, CHUNK_LEN + 1, 2 * CHUNK_LEN):
            file = self.encrypt(data=DATA[:size])
            self.assertEqual(len(file), HEADER_LEN + size + OVERHEAD * (size // CHUNK_LEN + 1))
            self.assertEqual(self.succeed("decrypt", stdin=file), DATA[:size])

        self.assertNotEqual(self.unwrap(self.encrypt()), self.unwrap(self.encrypt()))

    def unwrap(self, file, context=b""):
        gcm = mechanism("AES_GCM", iv=file[448:460], aad=file[:447] + context, tag_bits=128)
        return self.assert_ok(self.user.use("DECRYPT", self.key, gcm, file[464:512])).use.data

    def test_a_program_that_follows_the_protocol_document_can_decrypt(self):
        self.start()
        file = self.encrypt("--associated-data", "row 7")
        self.assertEqual(file[:10], b"KMCIPHER\1\1")
        self.assertEqual(file[147:167], self.key.id + (1).to_bytes(4, "little"))
        self.assertEqual(file[191:447], b"\1quickstart".ljust(256, b"\0"))

        sodium = ctypes.CDLL("libsodium.so")
        state = ctypes.create_string_buffer(64)
        key = self.unwrap(file, b"row 7")
        sodium.crypto_secretstream_xchacha20poly1305_init_pull(state, file[167:191], key)

        writer = Ed25519PublicKey.from_public_bytes(file[115:147])
        plaintext = b""
        for start in range(HEADER_LEN, len(file), SEALED_CHUNK_LEN):
            signed = file[start : start + SEALED_CHUNK_LEN]
            chunk, signature = signed[:-SIGNATURE_LEN], signed[-SIGNATURE_LEN:]
            writer.verify(signature, hashlib.sha256(chunk).digest())

            out = ctypes.create_string_buffer(len(signed) - OVERHEAD)
            lengths = ctypes.c_ulonglong(len(chunk)), None, ctypes.c_ulonglong(0)
            pull = sodium.crypto_secretstream_xchacha20poly1305_pull
            self.assertEqual(pull(state, out, None, None, chunk, *lengths), 0)
            plaintext += out.raw
        self.assertEqual(plaintext, DATA)

    @pytest.mark.regression
    def test_a_data_key_does_not_make_other_files(self):
        self.start()
        file = self.encrypt(data=b"pay 1")
        sodium = ctypes.CDLL("libsodium.so")

        def with_data(text):
            # Both directions of a stream start from the same state.
            state = ctypes.create_string_buffer(64)
            key = self.unwrap(file)
            sodium.crypto_secretstream_xchacha20poly1305_init_pull(state, file[167:191], key)

            out = ctypes.create_string_buffer(len(text) + 17)
            rest = ctypes.c_ulonglong(len(text)), None, ctypes.c_ulonglong(0), 3  # FINAL
            sodium.crypto_secretstream_xchacha20poly1305_push(state, out, None, text, *rest)
            return file[:HEADER_LEN] + out.raw + file[HEADER_LEN + len(out.raw) :]

        self.assertEqual(with_data(b"pay 1"), file)
        self.assertEqual(self.refuse("modified", "decrypt", stdin=with_data(b"pay 9")).stdout, b"")
        self.refuse("modified", "rewrap", stdin=with_data(b"pay 9"))

    def check_context(self):
        path = self.encrypt_to("with", "--associated-data", "tenant 1")
        self.assert_decrypts(path, "--associated-data", "tenant 1")
        self.refuse("--associated-data is wrong", "decrypt", path, "--associated-data", "tenant 2")
        self.refuse("add --associated-data", "decrypt", path)
        self.refuse("without associated", "decrypt", "--associated-data", "x", stdin=self.encrypt())

        self.assertNotIn(b"tenant 1", path.read_bytes())
        self.assertTrue(self.inspect(path)["has_aad"])

    def test_the_context_must_match(self):
        self.start()
        self.check_context()

    def test_the_context_must_match_with_an_hsm(self):
        self.start(hsm=True)
        self.check_context()

    def check_history(self):
        paths = []
        for mode in ("TRANSPARENT", "VERSIONED", "STAGED"):
            key = self.new_key(mode)
            paths.append(self.encrypt_to(f"{mode}-1", key=mode))

            newest = self.rotate(key, mode)
            if mode == "STAGED":
                self.assert_uses(self.encrypt_to("prepared", key=mode), mode, 1)
                promote = {"key": {"id": key.id, "version": 2}}
                self.assert_ok(self.user.call(key_promote=promote, change=self.user.next_change()))

            paths.append(self.encrypt_to(f"{mode}-2", key=mode))
            self.assert_uses(paths[-1], mode, 2)

            renamed = f"renamed {mode}"
            current = key if mode == "TRANSPARENT" else newest
            self.assert_ok(self.user.set(current, LABEL=renamed.encode()))
            self.assert_decrypts(paths[-2], "--key", renamed)
            self.assert_uses(self.encrypt_to(f"{mode}-3", key=renamed), renamed, 2)

        restore(self.cluster, take_backup(self.cluster))
        for path in paths:
            self.assert_decrypts(path)

    def test_files_survive_rotation_renaming_and_a_restore(self):
        self.start()
        self.check_history()

    def test_files_survive_rotation_renaming_and_a_restore_with_an_hsm(self):
        self.start(hsm=True)
        self.check_history()

    def test_a_file_decrypts_after_the_leader_is_killed(self):
        self.start(3)
        path = self.encrypt_to("encrypted")
        self.cluster.leader().kill()
        self.assert_decrypts(path, "--timeout", str(TIMEOUT_S))

    def test_a_key_that_is_imported_again_decrypts_its_files(self):
        self.start()
        attributes = {"LABEL": b"escrow", "ENCRYPT": True, "DECRYPT": True}
        attributes |= {"ALLOWED_MECHANISMS": ck.CKM_AES_GCM}
        key = self.user.import_secret(bytes(range(32)), **attributes)
        path = self.encrypt_to("encrypted", key="escrow")

        self.assert_ok(self.user.destroy(key))
        self.refuse("version 1 of key 'escrow' is not in token 'shared'", "decrypt", path, status=9)

        other = self.new_key("escrow")
        self.refuse("another key with the same label", "decrypt", "--key", "escrow", path)

        self.assert_ok(self.user.destroy(other))
        key = self.user.import_secret(bytes(range(32)), **attributes)
        self.assert_decrypts(path, "--key", "escrow")

        self.rotate(key)
        self.assert_decrypts(path, "--key", "escrow")

    def test_the_policy_decides_and_the_audit_log_records(self):
        self.start()
        path = self.encrypt_to("encrypted")
        self.assert_decrypts(path)

        rule = "  - {id: no-reading, who: client/app, forbid: [decrypt]}\n"
        self.cluster.apply_policy(TEST_POLICY + rule)
        self.refuse("no-reading", "decrypt", path, status=11)
        self.encrypt_to("written without decrypt")

        self.config = self.cluster.config("officer/officer")
        self.refuse("only clients can use keys", "decrypt", path, status=11)

        self.cluster.stop()
        records = self.cluster.servers[0].audit_records()
        uses = [record["op"] for record in records if record["op"].endswith("crypt")]
        self.assertEqual(uses, ["use.encrypt", "use.decrypt", "use.decrypt", "use.encrypt"])


class HostileFiles(EnvelopeCase):
    def setUp(self):
        self.start()
        self.file = self.encrypt()

    def test_each_byte_of_the_header_is_authenticated(self):
        for offset in range(HEADER_LEN):
            process = self.execute("decrypt", stdin=with_flipped_bit(self.file, offset))
            self.assertIn(process.returncode, (1, 4, 9), (offset, process.stderr))
            self.assertNotIn(b"Sanitizer:", process.stderr)
            self.assertEqual(process.stdout, b"")

    def test_an_unknown_format_or_algorithm_is_named(self):
        self.refuse("unknown format 4", "decrypt", stdin=b"KMCIPHER\4")
        newer = with_field(self.file, slice(191, 192), b"\2")
        self.refuse("unknown algorithm 2", "decrypt", stdin=newer)

    def test_another_clusters_name_and_later_fields_do_not_prevent_decryption(self):
        def gcm(file):
            return mechanism("AES_GCM", iv=file[448:460], aad=file[:447], tag_bits=128)

        data_key = self.user.use("DECRYPT", self.key, gcm(self.file), self.file[464:512]).use.data
        file = with_field(with_field(self.file, CLUSTER_FIELD, b"old"), slice(256, 447), b"later")
        file = file[:464] + self.user.encrypt(self.key, gcm(file), data_key).use.data + file[512:]
        (self.files / "moved").write_bytes(file)

        self.assert_decrypts("moved")
        self.assertEqual(self.inspect(self.files / "moved")["cluster"], "old")
        self.assert_ok(self.user.destroy(self.key))
        self.refuse("needs key 'key' of cluster old", "decrypt", "moved", status=9)

    def test_damaged_data_is_an_error_and_leaves_no_file(self):
        header, body = self.file[:HEADER_LEN], self.file[HEADER_LEN:]
        starts = range(0, len(body), SEALED_CHUNK_LEN)
        first, second, last = (body[start : start + SEALED_CHUNK_LEN] for start in starts)
        cases = [
            ("it is empty", b""),
            ("not written by `keymoot encrypt`", DATA),
            ("header is truncated", header[:-1]),
            ("unknown format 4", with_field(self.file, slice(8, 9), b"\4")),
            ("it is truncated", header),
            ("it is truncated", header + first + second),
            ("truncated, extended or modified", self.file[:-1]),
            ("truncated, extended or modified", self.file + b"\0"),
            ("truncated, extended or modified", header + first + last),
            ("modified after byte 131746", self.file + self.file),
            ("modified after byte 512", header + second + first + last),
            ("modified after byte 512", header + self.encrypt()[HEADER_LEN:]),
            ("modified after byte 66129", with_flipped_bit(self.file, 100000)),
        ]

        (self.files / "old").write_text("old")
        for text, file in cases:
            self.refuse(text, "decrypt", "--out", "new", stdin=file)
            self.refuse(text, "decrypt", "--out", "old", "--force", stdin=file)
            self.assertEqual(self.names(), ["old"])
            self.assertEqual((self.files / "old").read_text(), "old")

            self.assertTrue(DATA.startswith(self.refuse(text, "decrypt", stdin=file).stdout))

    def test_a_file_cannot_send_the_pin_to_another_token(self):
        self.cluster.new_token("other")
        forged = with_field(self.file, TOKEN_FIELD, b"other")
        self.pin_file = self.write_pin("wrong", b"not the PIN of other")

        self.refuse("add --token", "decrypt", stdin=forged, token=None, status=2)
        for name in ("decrypt", "rewrap"):
            self.refuse("needs a key of token 'other'", name, stdin=forged)

        tokens = self.cluster.operator().list_tokens().tokens
        self.assertEqual([list(token.pin_failures) for token in tokens], [[], []])

    def test_the_caller_can_require_a_key(self):
        self.new_key("other")
        self.assertEqual(self.succeed("decrypt", "--key", "key", stdin=self.file), DATA)
        self.refuse("needs key 'key'", "decrypt", "--key", "other", stdin=self.file)

        # The author of this file may use "key", and has made a valid header that names "other".
        header = with_field(self.file, LABEL_FIELD, b"other")[:464]
        old = mechanism("AES_GCM", iv=header[448:460], aad=self.file[:447], tag_bits=128)
        new = mechanism("AES_GCM", iv=header[448:460], aad=header[:447], tag_bits=128)
        data_key = self.user.use("DECRYPT", self.key, old, self.file[464:512]).use.data
        forged = header + self.user.encrypt(self.key, new, data_key).use.data + self.file[512:]

        self.assertEqual(self.succeed("decrypt", stdin=forged), DATA)
        self.refuse("another key with the same label", "decrypt", "--key", "other", stdin=forged)

    def test_labels_cannot_control_the_terminal(self):
        forged = with_field(self.file, LABEL_FIELD, b"\x1b[2J\r\xff".ljust(73, b"x"))
        forged = with_field(forged, TOKEN_FIELD, b"\x1b]0;title\x07".ljust(32, b"x"))

        self.refuse("token '?]0;title?xx", "decrypt", stdin=forged)
        output = subprocess.check_output([BUILD / "keymoot", "inspect", "-"], input=forged)
        self.assertIn(rb"\x1b[2J\x0d\xffxx", output)
        self.assertNotIn(b"\x1b", output)


class OutputFiles(EnvelopeCase):
    def setUp(self):
        self.start()
        self.file = self.encrypt()

    def test_nothing_is_replaced_by_accident(self):
        (self.files / "old").write_text("old")
        (self.files / "link").symlink_to("old")

        self.refuse("add --force", "decrypt", "--out", "old", stdin=self.file)
        self.refuse("add --force", "encrypt", "--key", "key", "--out", "old", "old")
        self.refuse("not a regular file", "decrypt", "--out", "link", "--force", stdin=self.file)
        self.assertEqual((self.files / "link").read_text(), "old")

        self.succeed("encrypt", "--key", "key", "--out", "old", "--force", "old", umask=0o027)
        self.assertEqual((self.files / "old").stat().st_mode & 0o777, 0o640)
        self.assertEqual(self.succeed("decrypt", "old"), b"old")

    def test_unusable_standard_streams_are_refused(self):
        path = self.files / "file"
        path.write_bytes(DATA)
        path.chmod(0o600)
        command = ["prlimit", "--fsize=9999999", *self.command("encrypt", "--key", "key")]

        for rest in ("file >>file", "--force --out file <&-"):
            shell = ["sh", "-c", f'exec "$@" {rest}', "sh"]
            process = self.spawn([*shell, *command], stderr=subprocess.DEVNULL)
            self.assertIn(process.wait(TIMEOUT_S), (1, 2))
            self.assertEqual(path.read_bytes(), DATA)

        self.encrypt("--force", "--out", "file")
        self.assertEqual(path.stat().st_mode & 0o777, 0o600)

    def start_decrypting(self, **variables):
        """Returns a process that has written a part of the file "out" and waits for more input."""
        command = ["env", "--default-signal=INT", *self.command("decrypt", "--out", "out")]
        pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = self.spawn(command, env=os.environ | variables, **pipes)
        process.stdin.write(self.file[:-1])
        process.stdin.flush()

        def has_written():
            with open(f"/proc/{process.pid}/io") as counters:
                return int(counters.read().split()[3]) > CHUNK_LEN

        wait_until(has_written, "the command has written plaintext")
        return process

    @pytest.mark.root
    def test_a_file_that_appears_meanwhile_is_kept(self):
        process = self.start_decrypting()
        (self.files / "out").write_text("other")

        self.assertIn(b"exists already", process.communicate(self.file[-1:], TIMEOUT_S)[1])
        self.assertEqual((self.files / "out").read_text(), "other")

    @pytest.mark.root
    def test_a_signal_leaves_no_file(self):
        process = self.start_decrypting()
        process.kill()
        process.wait()
        self.assertEqual(self.names(), [])

        for number in (signal.SIGINT, signal.SIGTERM):
            process = self.start_decrypting(**WITHOUT_TMPFILE)
            (draft,) = self.files.iterdir()
            self.assertEqual(draft.stat().st_mode & 0o777, 0o600)

            process.send_signal(number)
            self.assertEqual(process.wait(TIMEOUT_S), -number)
            self.assertEqual(self.names(), [])

    def test_a_failed_write_leaves_no_file_or_a_complete_one(self):
        out = self.files / "out"
        encrypted = self.cluster.directory / "encrypted"
        encrypted.write_bytes(self.file)

        for run in interruptions():
            with self.subTest(str(run)):
                out.unlink(missing_ok=True)
                process = run(self.command("decrypt", "--out", out, encrypted))

                self.assertTrue(process.returncode != 0 or out.exists())
                self.assertIn(self.names(), ([], ["out"]))
                self.assertTrue(not out.exists() or out.read_bytes() == DATA)

    def test_a_full_disk_is_an_error(self):
        with open("/dev/full", "wb") as full:
            command = self.command("encrypt", "--key", "key")
            process = subprocess.run(command, input=DATA, stdout=full, stderr=subprocess.PIPE)

        self.assertEqual(process.returncode, 1)
        self.assertIn(b"No space left on device", process.stderr)


class Threads(EnvelopeCase):
    def test_threads_keep_the_order_and_stop_at_the_first_damage(self):
        self.start()
        data = os.urandom(40 * CHUNK_LEN + 1)
        file = self.encrypt(data=data)
        self.assertTrue(self.succeed("decrypt", stdin=file) == data)

        def offset_of(chunk):
            return HEADER_LEN + chunk * SEALED_CHUNK_LEN

        for chunk in 0, 1, 20, 39:
            damaged = with_flipped_bit(file, offset_of(chunk))
            damaged = with_flipped_bit(damaged, offset_of(chunk + 1))
            process = self.refuse(f"after byte {offset_of(chunk)};", "decrypt", stdin=damaged)
            self.assertTrue(process.stdout == data[: chunk * CHUNK_LEN])

        # The input stays open. Each whole chunk is written at once, and damage ends the command.
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        process = self.spawn(self.command("decrypt"), **pipes)
        process.stdin.write(file[: offset_of(1)])
        process.stdin.flush()
        self.assertTrue(process.stdout.read(CHUNK_LEN) == data[:CHUNK_LEN])

        n_threads = len(os.listdir(f"/proc/{process.pid}/task"))
        self.assertGreaterEqual(n_threads, min(len(os.sched_getaffinity(0)), 6))

        process.stdin.write(with_flipped_bit(file, offset_of(1))[offset_of(1) : offset_of(2)])
        process.stdin.flush()
        self.assertEqual((process.wait(TIMEOUT_S), process.stdout.read()), (1, b""))


class Terminal(EnvelopeCase):
    def setUp(self):
        self.start()
        self.master, self.terminal = pty.openpty()
        self.addCleanup(os.close, self.master)
        self.addCleanup(os.close, self.terminal)
        self.screen = b""

    def shows(self, text):
        while select.select([self.master], [], [], 0)[0]:
            self.screen += os.read(self.master, 4096)
        return text in self.screen

    def run_with_terminal(self, command, **streams):
        streams = {"stdin": subprocess.DEVNULL, "stderr": self.terminal} | streams
        return self.spawn(command, **streams)

    def test_progress_is_shown_and_erased(self):
        command = self.command("encrypt", "--key", "key", "--out", "out")
        process = self.run_with_terminal(command, stdin=subprocess.PIPE)

        def feed():
            process.stdin.write(DATA)
            return self.shows(b"iB/s")

        wait_until(feed, "the progress is shown")
        process.stdin.close()
        self.assertEqual(process.wait(TIMEOUT_S), 0)

        wait_until(lambda: self.shows(b"  \r") and self.screen.endswith(b"  \r"), "it is erased")
        screen = WAIT.sub(b"", self.screen)
        self.assertRegex(screen, rb"^\rencrypting: [0-9.]+ [KMG]iB, [0-9.]+ [KMG]iB/s")

    def test_a_terminal_gets_no_ciphertext_and_no_control_characters(self):
        path = self.encrypt_to("note", data="one\ttwö\n\x1b[2Jthree\n".encode())

        for command in (self.command("encrypt", "--key", "key", path), self.command("rewrap")):
            process = self.run_with_terminal(command, stdout=self.terminal)
            self.assertEqual(process.wait(TIMEOUT_S), 2)

        self.run_with_terminal(self.command("decrypt", path), stdout=self.terminal)
        wait_until(lambda: self.shows("one\ttwö\r\n?[2Jthree\r\n".encode()), "the text is shown")
        self.assertEqual(self.screen.count(b"refusing to write encrypted data"), 2)

    def test_the_prompt_names_the_token_of_the_file(self):
        command = ["setsid", "--ctty", "--wait", BUILD / "keymoot", "decrypt", "--out", "plain"]
        command += ["--config", self.config, self.encrypt_to("encrypted")]
        process = self.run_with_terminal(command, stdin=self.terminal)

        wait_until(lambda: self.shows(b"user PIN of token shared: "), "the prompt is shown")
        os.write(self.master, USER_PIN + b"\n")
        self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertEqual((self.files / "plain").read_bytes(), DATA)
