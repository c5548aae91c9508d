# SPDX-License-Identifier: Apache-2.0
"""A master key that is encrypted under an HSM or a TPM, and one that the servers generate."""

import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from .backup_case import KEYMOOT, QUICK_START, BackupCase, execute
from fixture import BUILD, backup, ck, fake_hsm, keyset, master_key, members, process, wait_until
from fixture.bootstrap import BootstrapTest, contents
from fixture.cluster import Cluster
from fixture.enrollment import succeeded
from fixture.environment import SOURCE
from fixture.hsm_objects import Hsm, try_adopt
from fixture.interrupt import interruptions
from fixture.master_key import key_file, next_key_file, protection_of
from fixture.remedy import advised
from fixture.tpm import TPM_PROGRAMS, software_tpm

RSA_LABEL = b"keymoot quickstart storage"


def files_with(secret, directory):
    command = [sys.executable, SOURCE / "tests/support/find_secret.py", directory]
    return subprocess.check_output(command, input=secret).split()


class ProtectionCase(BackupCase):
    def start(self, size=1, hsm=True):
        """Each server has its own key file. An HSM key and a built-in key exist if they can."""
        self.cluster = Cluster(size)
        self.addCleanup(self.cluster.close)
        self.cluster.configure(hsm, QUICK_START if size == 1 else {}, "")
        self.servers = self.cluster.servers
        self.server = self.servers[0]
        self.tls_key = self.cluster.directory / "pki/a.key"
        self.first_key = key_file(self.server).read_text()

        for server in self.servers:
            master_key.use_own_file(server)
            if hsm:
                fake_hsm.install(server)
        (self.cluster.directory / "pki/master.key").unlink()
        self.cluster.start()

        self.marker = os.urandom(32)
        self.user = self.cluster.new_token()
        self.aes = self.user.import_secret(self.marker, SENSITIVE=False, EXTRACTABLE=True)
        _, self.ec = self.user.generate_ec()
        self.ciphertext = self.assert_ok(self.user.encrypt(self.aes)).use.data

    def protect(self, *options, server=None):
        config = (server or self.server).config
        return self.cluster.keymoot("master-key", "protect", *options, config=config)

    def start_protected(self, size=1):
        self.start(size)
        for server in self.servers:
            self.assert_succeeds(self.protect(server=server), "encrypted under the HSM")

    def key_options(self):
        return ["--master-key", key_file(self.server), "--server-config", self.server.config]

    def assert_locked(self, server, cause):
        waiting = re.compile(f"waiting to start: .*{cause}")
        wait_until(lambda: waiting.search(server.log()), "the log names the cause")

    def findings(self):
        """What `doctor` gets from the server's check about the master key."""
        report = execute([BUILD / "keymootd", "--check", "--json", "--config", self.server.config])
        results = json.loads(report.stdout)["results"]
        return {r["status"]: r for r in results if r["check"] == "master-key"}


class WithHsm(ProtectionCase):
    @pytest.mark.regression
    def test_a_running_server_is_converted_and_its_disk_has_no_key(self):
        self.start()
        key = bytes.fromhex(self.first_key)
        self.assertTrue(files_with(key, self.cluster.directory))
        report = execute([KEYMOOT, "doctor", "--dir", self.server.directory]).stdout
        self.assertRegex(report, r"warning .*master.key is a plain file")

        with key_file(self.server).open("rb") as former:
            remedy = self.findings()["warning"]["remedy"].split()
            self.assert_succeeds(execute([KEYMOOT, *remedy[1:]]), "rotate --generate")
            self.assertEqual(former.read(), bytes(65))

        master_key.wait_until_files_are_read(self.cluster)
        self.assertEqual(list(self.findings()), ["skipped"])
        self.assert_keys_work()
        self.cluster.restart()
        self.assert_keys_work()
        for secret in key, self.marker:
            self.assertEqual(files_with(secret, self.cluster.directory), [])

        self.assert_succeeds(self.protect("--protection", "none"), "not encrypted")
        self.assertEqual(key_file(self.server).read_text(), self.first_key)

    @pytest.mark.regression
    def test_a_copy_that_changes_meanwhile_is_not_left_plain_as_if_its_device_were_lost(self):
        self.start()
        check = master_key.check_value(self.first_key).hex()
        copy = key_file(self.server).with_name(f"master.key.{check}")
        master_key.write_key(copy, self.first_key)

        # The lock holds the command between reading the copy and replacing it.
        lock = copy.with_name(f".{copy.name}.keymoot-lock")
        with lock.open("w") as holder, ThreadPoolExecutor() as pool:
            fcntl.flock(holder, fcntl.LOCK_EX)
            command = pool.submit(self.protect)
            wait_until(lambda: copy.touch() or command.done(), "the command has ended")

        self.assertNotEqual(command.result().returncode, 0)
        self.assertIn(f"another program changed {copy}", command.result().stderr)
        self.assertNotIn("device", command.result().stderr)

        self.assert_succeeds(self.protect(), "encrypted under the HSM")
        self.assertEqual(protection_of(copy), "hsm")

    @pytest.mark.regression
    def test_the_hsms_key_is_unextractable_and_not_offered_to_applications(self):
        self.start_protected()
        master_key.wait_until_files_are_read(self.cluster)
        hsm = Hsm(self.server)
        self.assertEqual(hsm.read("NEVER_EXTRACTABLE", LABEL=RSA_LABEL), [b"\1"])

        (key_id,) = hsm.read("ID", LABEL=RSA_LABEL)
        self.assertNotEqual(try_adopt(self.cluster, "--id", key_id.hex()).returncode, 0)
        self.assertEqual(len(self.user.find(LABEL=RSA_LABEL).objects.objects), 0)

    @pytest.mark.regression
    def test_a_new_tls_key_is_encrypted_when_the_server_loads_it(self):
        self.start_protected()
        members.reissue(self.cluster, self.server)

        wait_until(lambda: protection_of(self.tls_key) == "hsm", "the new key is encrypted")
        self.cluster.restart()
        self.assert_keys_work()

        # A plain next key lets the server start, but the TLS key would depend on the erased HSM.
        Hsm(self.server).destroy(LABEL=RSA_LABEL)
        master_key.install_next(self.servers)
        members.reissue(self.cluster, self.server)

        def has_decided():
            return "not encrypted yet" in self.server.log() or protection_of(self.tls_key) == "hsm"

        self.server.process.send_signal(signal.SIGHUP)
        wait_until(has_decided, "the server has loaded the key")
        self.assertEqual(protection_of(self.tls_key), "none")

    @pytest.mark.regression
    def test_the_network_process_does_not_get_the_master_key_as_its_tls_key(self):
        self.start_protected()
        self.server.stop()
        shutil.copy(key_file(self.server), self.tls_key)
        self.server.start()

        self.assertEqual(self.server.wait_for_exit(), 1)
        self.assertIn("holds no TLS key", self.server.log())

    @pytest.mark.regression
    def test_a_running_server_needs_its_hsm_only_once(self):
        self.start_protected()
        master_key.wait_until_files_are_read(self.cluster)

        Hsm(self.server).destroy(LABEL=RSA_LABEL)
        os.kill(self.server.pid_of("keys"), signal.SIGKILL)
        self.assert_keys_work()

    @pytest.mark.regression
    def test_a_rejected_pin_is_tried_once(self):
        self.start_protected()
        self.server.stop()
        pin = self.server.directory / "hsm/pin"
        right = pin.read_text()
        pin.write_text("a wrong PIN")

        with fake_hsm.setting(self.server, "error", "C_Login 0") as logins:
            for _ in range(3):
                self.assert_fails(self.protect(), "rejected the PIN")
            self.assertEqual(logins(), 1)

        self.server.start()
        self.assert_locked(self.server, "rejected the PIN")
        pin.write_text(right)
        wait_until(lambda: self.server.log().count(" listens at ") == 2, "the server has started")
        self.cluster.wait_until_serving(self.server)
        self.assert_keys_work()

    @pytest.mark.regression
    def test_after_a_crash_in_the_login_only_a_proven_pin_is_tried_again(self):
        self.start_protected()
        self.server.stop()
        pin = self.server.directory / "hsm/pin"

        with fake_hsm.setting(self.server, "abort-login"):
            self.assert_fails(self.protect(), "cannot log in")
        self.assert_succeeds(self.protect())

        pin.touch()
        with fake_hsm.setting(self.server, "abort-login"):
            self.assert_fails(self.protect(), "crashed")
        self.assert_fails(self.protect(), "touch it")
        pin.touch()
        self.assert_succeeds(self.protect())

    @pytest.mark.regression
    def test_a_running_server_survives_the_loss_of_the_hsms_key(self):
        self.start_protected()
        master_key.wait_until_files_are_read(self.cluster)
        self.cluster.run("master-key", "rotate", "--generate")
        current = bytes.fromhex(master_key.status(self.cluster)["master_key"])
        prepared = master_key.generate(self.cluster, current)
        Hsm(self.server).destroy(LABEL=RSA_LABEL)

        # The key of the unfinished rotation now exists only in memory.
        for name in "SWITCH", "PREPARE":
            reply = master_key.step(self.cluster, self.server, name, prepared)
            self.assert_refused(reply, "ACTION_PROHIBITED", "a restart would fail")

        join = ["hsm", "join", "--out", self.cluster.directory / "request"]
        self.assert_fails(self.cluster.keymoot(*join, config=self.server.config), "Lost hardware")
        rotation = self.cluster.keymoot("master-key", "rotate", "--generate")
        self.assert_fails(rotation, "see this server's log")
        self.assertIn("Lost hardware", self.server.log())

        master_key.rotate(self.cluster)
        self.assert_fails(self.protect(), "install a new TLS key")
        members.reissue(self.cluster, self.server)
        self.assert_succeeds(self.protect(), "encrypted under the HSM")
        self.cluster.restart()
        self.assert_keys_work()

    @pytest.mark.regression
    def test_a_file_gets_another_oaep_hash_after_the_hsm_dropped_its_own(self):
        self.start()
        keyset.configure(self.server, "oaep_hash = sha256")
        with fake_hsm.setting(self.server, "profile", "securosys"):
            self.server.stop()
            self.assert_succeeds(self.protect())

        self.assert_fails(self.protect(), "restart no server")
        self.edit_config("oaep_hash = sha256", "oaep_hash = sha1")
        remedy = advised(self.protect().stderr, "master-key protect")
        with fake_hsm.setting(self.server, "profile", "securosys"):
            self.cluster.run(*remedy, config=self.server.config)

        self.assert_succeeds(self.protect())
        self.cluster.start()
        self.assert_keys_work()

    @pytest.mark.regression
    def test_a_token_on_its_last_attempt_is_used_once_that_is_reset(self):
        self.start_protected()
        self.server.stop()

        with fake_hsm.setting(self.server, "flags", str(ck.CKF_USER_PIN_FINAL_TRY)):
            self.assert_fails(self.protect(), "reset the counter")
        self.assert_succeeds(self.protect())

    @pytest.mark.regression
    def test_the_shares_are_the_way_back_from_a_dead_hsm(self):
        self.start_protected()
        self.assert_ok(self.user.destroy(self.ec))
        erasure = {"token": "shared", "ids": [self.ec.id]}
        self.assert_ok(self.cluster.officer().call(trash_erase=erasure))
        master_key.wait_until_files_are_read(self.cluster)
        self.cluster.run("master-key", "rotate", "--generate")

        options = ["--out", self.cluster.directory / "keyless", "--quorum", "1", "--shares", "1"]
        process = self.cluster.keymoot("backup", "create", *options)
        self.assertIn("as root on a server", process.stderr)
        saved = backup.take_backup(self.cluster, *self.key_options())

        self.server.stop()
        keyset.empty_token(self.server)
        self.server.start()
        self.assert_locked(self.server, "Lost hardware")
        self.assert_fails(self.protect("--protection", "none"), "Lost hardware")

        path = key_file(self.server)
        self.assert_fails(backup.try_restore(self.cluster, saved, "--master-key", path), "rename")
        path.rename(f"{path}.lost")
        self.assert_fails(backup.try_restore(self.cluster, saved, "--master-key", path), "TLS key")
        members.reissue(self.cluster, self.server)
        backup.restore(self.cluster, saved, "--master-key", path)
        self.assertEqual(protection_of(path), "hsm")
        user = self.cluster.connect(token=self.user.token).login()
        self.assertEqual(user.encrypt(self.aes).use.data, self.ciphertext)

    @pytest.mark.regression
    def test_a_damaged_file_is_refused(self):
        self.start_protected()
        self.server.stop()
        path = key_file(self.server)
        content = path.read_bytes()

        for damaged in content[:28], content[:100], content[:-1], content + b"x":
            path.write_bytes(damaged)
            self.assert_fails(self.protect("--protection", "none"), "is damaged")
            self.assertEqual(path.read_bytes(), damaged)

    @pytest.mark.regression
    def test_an_interrupted_conversion_can_be_repeated(self):
        self.check_conversion(interruptions(step=5))

    @pytest.mark.minutes
    def test_a_conversion_can_be_interrupted_at_every_write(self):
        self.check_conversion(interruptions())

    def check_conversion(self, runs):
        self.start()
        self.cluster.run("master-key", "rotate", "--generate")
        master_key.install_next(self.servers)
        self.server.stop()
        plain = {path: path.read_bytes() for path in self.server.directory.glob("master.key*")}
        self.assertEqual(len(plain), 4)
        plain[self.tls_key] = self.tls_key.read_bytes()

        for run in runs:
            with self.subTest(str(run)):
                run([KEYMOOT, "master-key", "protect", "--server-config", self.server.config])
                self.assertEqual("warning" in self.findings(), "none" in map(protection_of, plain))
                self.assert_succeeds(self.protect())
                self.assertEqual(set(map(protection_of, plain)), {"hsm"})

                self.assert_succeeds(self.protect("--protection", "none"))
                self.assertEqual({path: path.read_bytes() for path in plain}, plain)

    @pytest.mark.regression
    @pytest.mark.root
    def test_only_the_key_process_keeps_a_generated_key(self):
        self.start_protected()
        master_key.wait_until_files_are_read(self.cluster)
        self.cluster.run("master-key", "rotate", "--generate")
        self.assert_succeeds(self.protect("--protection", "none"))
        keys = {bytes.fromhex(text) for text in (self.first_key, key_file(self.server).read_text())}

        process.wait_until_in_memory(self.server.pid_of("keys"), keys)
        for pid in self.server.process.pid, self.server.pid_of("hsm"):
            self.assertEqual(process.find_in_memory(pid, keys), set())


@pytest.mark.regression
class Remedies(ProtectionCase):
    def restore_key(self, saved, server=None, shares=None):
        arguments = ["restore", saved.path, "--master-key-only", "--yes"]
        stdin = saved.shares if shares is None else shares
        return self.cluster.keymoot(*arguments, config=(server or self.server).config, stdin=stdin)

    def rotate_and_back_up(self):
        self.cluster.run("master-key", "rotate", "--generate")
        return backup.take_backup(self.cluster, *self.key_options())

    def restart_warning(self, server):
        warnings = self.cluster.status(server).warnings
        return "".join(each.message for each in warnings if each.topic == "restart")

    def await_warning(self, text, server=None):
        """Has the server check itself now, and waits for `text`, or for no warning if it is ""."""
        server = server or self.server
        server.process.send_signal(signal.SIGHUP)

        def has_result():
            warning = self.restart_warning(server)
            return text in warning if text else not warning

        wait_until(has_result, f"the warning is '{text}'")
        return self.restart_warning(server)

    def test_servers_keep_their_data_after_the_loss_of_one_and_of_all_hsms(self):
        self.start_protected(3)
        a, b, c = self.servers
        master_key.wait_until_files_are_read(self.cluster)
        outdated = backup.take_backup(self.cluster, *self.key_options())
        earlier_login = self.user.ticket
        session_key = self.user.import_secret(self.marker, TOKEN=False, SENSITIVE=False)
        saved = self.rotate_and_back_up()
        keyless = backup.take_backup(self.cluster, "--no-master-key")
        newer = {"CLASS": ck.CKO_DATA, "TOKEN": True, "PRIVATE": True, "LABEL": b"newer"}
        self.assert_ok(self.user.create(**newer, VALUE=b"x"))

        log = c.directory / "data/raft"
        log.rename(c.directory / "raft")
        self.await_warning("has no Raft log", c)
        (c.directory / "raft").rename(log)

        # One server is repaired while it runs.
        Hsm(c).destroy(LABEL=RSA_LABEL)
        remedy = advised(self.await_warning("no key in the token", c), "restore")
        self.assertEqual(remedy, ["restore", "--master-key-only"])
        self.assert_succeeds(self.restore_key(saved, c), "encrypted under the HSM")
        members.reissue(self.cluster, c)
        protected = succeeded(self.protect(server=c))
        self.assertIn("move the copy away", " ".join(protected.stderr.split()))
        self.assertNotIn("--master-key-only", protected.stderr)
        self.await_warning("", c)
        self.assert_keys_work(c)

        self.cluster.stop()
        keyset.empty_token(a)
        keyset.empty_token(b)
        Hsm(c).destroy(LABEL=RSA_LABEL)  # its key set stands for that of a spare HSM
        before = contents(a.directory / "data"), key_file(a).read_bytes()
        self.assert_fails(self.restore_key(outdated, shares=""), "needs the master key")
        self.assert_fails(self.restore_key(keyless, shares=""), "does not include")
        self.assert_fails(self.restore_key(saved, shares=""), "share")
        self.assertEqual(key_file(a).read_bytes(), before[1])

        for server in self.servers:
            self.assertIn("new TLS key", self.restore_key(saved, server).stderr)
            members.reissue(self.cluster, server)
        self.assert_succeeds(self.restore_key(saved, shares=""), "already has")
        (kept,) = a.directory.glob("master.key.old-*")
        self.assertEqual((contents(a.directory / "data"), kept.read_bytes()), before)

        self.cluster.start()
        for server in a, b:
            keyset.join(self.cluster, c, server)
        for server in self.servers:
            self.cluster.wait_until_serving(server)
            self.assertEqual(protection_of(key_file(server)), "hsm")
            self.assert_keys_work(server)
        self.assertEqual(len(self.user.find(LABEL=b"newer").objects.objects), 1)

        # This key is still sealed under the former master key.
        user = self.cluster.connect(token=self.user.token, ticket=earlier_login)
        self.assert_ok(user.encrypt(session_key))

    def test_the_key_goes_to_a_server_that_missed_its_rotation_or_has_no_data(self):
        self.start(hsm=False)
        self.server.stop()
        roll_back = keyset.snapshot(self.cluster, "before", self.server.directory)
        self.cluster.start()
        saved = self.rotate_and_back_up()
        keyless = backup.take_backup(self.cluster, "--no-master-key")
        rotated = key_file(self.server).read_text()

        self.server.stop()
        roll_back()
        self.assert_succeeds(self.restore_key(saved), "The previous file")
        self.assertEqual(key_file(self.server).read_text(), rotated)

        backup.wipe(self.server)
        key_file(self.server).unlink()
        self.assert_succeeds(self.restore_key(saved), "no data to compare")
        backup.restore(self.cluster, keyless)
        self.assert_keys_work()

    def test_a_running_server_says_why_it_would_not_start(self):
        self.start_protected()
        master_key.wait_until_files_are_read(self.cluster)
        config, key = self.server.config, key_file(self.server)

        for path, content, cause in (
            (config, b"unknown = 1\n" + config.read_bytes(), "unknown"),
            (config, config.read_bytes().partition(b"[hsm]")[0], "no [hsm] section"),
            (self.tls_key, self.tls_key.read_bytes()[:-1], "a.key is damaged"),
            (self.tls_key, (self.tls_key.parent / "ca.key").read_bytes(), "a.key"),
            (key, key.read_bytes()[:-1], "master.key is damaged"),
            (key, master_key.new_key().encode(), "only in memory"),
            (key, None, "No such file"),
        ):
            with self.subTest(cause):
                right = path.read_bytes()
                path.write_bytes(content) if content else path.unlink()
                warning = self.await_warning(cause)
                self.assertIn(warning, self.server.log())

                path.touch(0o600)
                path.write_bytes(right)
                self.await_warning("")

    def test_no_pin_is_tried_while_the_record_of_its_rejection_is_unreadable(self):
        self.start_protected()
        self.server.stop()
        note = self.server.directory / "hsm.pin-state"
        note.unlink()
        note.symlink_to(note)  # not even root can open it

        self.server.start()
        self.assert_locked(self.server, "cannot read .*hsm.pin-state")
        note.unlink()
        self.cluster.wait_until_serving(self.server)

    def test_a_changed_pin_is_noticed_and_not_repeated_and_its_correction_takes_effect(self):
        self.start()
        pin = self.server.directory / "hsm/pin"
        keyset.pkcs11_tool(self.server, "--change-pin", "--new-pin", "another PIN")

        # The server cannot record the rejection, as with a credential.
        (self.server.directory / "hsm.pin-state").mkdir()
        with fake_hsm.setting(self.server, "error", "C_Login 0") as logins:
            for _ in range(3):
                self.await_warning("rejected the PIN")
                self.assertIn("after a restart", self.cluster.keymoot("cluster", "status").stdout)
            doctor = self.cluster.keymoot("doctor")
            self.assertIn("after a restart", " ".join(doctor.stdout.split()))
            metrics = self.cluster.run("cluster", "metrics")
            self.assertRegex(metrics, r'keymoot_warning +1 .*"restart"')
            self.assertEqual(logins(), 1)

        os.kill(self.server.pid_of("hsm"), signal.SIGKILL)
        wait_until(lambda: self.cluster.status().hsm.state == "stopped", "the HSM is stopped")
        pin.write_text("another PIN")
        self.cluster.wait_until_serving(self.server)
        self.await_warning("")
        self.assert_keys_work()


@pytest.mark.regression
class Generated(ProtectionCase):
    def current(self):
        return master_key.check_value(key_file(self.server).read_text())

    def generate(self, n_prepared=None):
        return master_key.generate(self.cluster, self.current(), n_prepared)

    def step(self, name, check):
        return master_key.step(self.cluster, self.server, name, check)

    def rotate(self):
        return self.cluster.keymoot("master-key", "rotate", "--generate")

    def test_servers_with_and_without_protection_rotate_and_keep_the_earlier_keys(self):
        self.start(3)
        self.assert_succeeds(self.protect())
        master_key.wait_until_files_are_read(self.cluster)
        earlier = backup.take_backup(self.cluster, "--no-master-key")
        checks = [master_key.check_value(self.first_key).hex()]

        for _ in range(2):
            self.assert_succeeds(self.rotate(), "take a backup with --master-key")
            checks.append(master_key.status(self.cluster)["master_key"])
        self.assertEqual(len(set(checks)), 3)

        self.cluster.restart()
        for server, protection in zip(self.servers, ("hsm", "none", "none")):
            self.assert_keys_work(server)
            files = list(server.directory.glob("master.key*"))
            self.assertEqual({path.suffix[1:] for path in files}, {"key", *checks})
            self.assertEqual(set(map(protection_of, files)), {protection})

        copy = f"{key_file(self.server)}.{checks[0]}"
        self.assert_succeeds(backup.verify(self.cluster, earlier, "--master-key", copy))

    def test_a_rotation_that_ended_after_any_request_is_repeated_with_a_new_key(self):
        self.start(3, hsm=False)

        for n_requests in range(1, 5):
            before = key_file(self.server).read_text()
            self.generate(n_requests)

            left = next_key_file(self.server).read_text()
            if n_requests > len(self.servers):
                check = master_key.check_value(left)
                self.servers[-1].kill()
                body = {"step": "SWITCH", "check": check}
                self.assert_ok(self.cluster.operator().call(master_key_change=body))
                self.servers[-1].start()
                master_key.wait_until_files_are_read(self.cluster)

            self.assert_succeeds(self.rotate())
            (after,) = {key_file(server).read_text() for server in self.servers}
            self.assertNotIn(after, [before, left])
            self.assert_keys_work(self.servers[-1])

    def test_a_switch_that_races_with_another_rotation_leaves_the_key_in_the_files(self):
        self.start(2, hsm=False)
        operator = self.cluster.operator()
        rivals = [self.cluster.operator(server=server) for server in reversed(self.servers)]

        def compete(current):
            for rival in rivals:
                rival.call(master_key_change={"step": "OFFER", "check": current})
            reply = rival.call(master_key_change={"step": "GENERATE", "check": current})
            body = {"step": "PREPARE", "check": reply.master_key_status.check}
            for rival in rivals:
                rival.call(master_key_change=body)

        for delay_ms in range(8):
            check = self.generate()
            thread = threading.Timer(delay_ms / 1000, compete, [self.current()])
            thread.start()
            operator.call(master_key_change={"step": "SWITCH", "check": check})
            thread.join()
            master_key.wait_until_files_are_read(self.cluster)

    def test_only_keys_that_can_never_become_current_are_discarded(self):
        def copies():
            paths = self.server.directory.glob("master.key." + "?" * 32)
            return {bytes.fromhex(path.suffix[1:]) for path in paths}

        self.start(hsm=False)
        first = self.current()
        *withdrawn, last = [self.generate() for _ in range(3)]
        self.assertEqual(copies(), {last})
        for check in withdrawn:
            self.assert_refused(self.step("SWITCH", check), "ACTION_PROHIBITED")

        self.assert_refused(self.step("GENERATE", first), "ACTION_PROHIBITED", "not ready")
        self.assert_ok(self.step("PREPARE", last))
        self.assert_ok(self.step("SWITCH", last))
        following = master_key.generate(self.cluster, last)
        self.assertEqual(copies(), {first, last, following})

        self.assert_ok(self.step("OFFER", last))
        self.assert_fails(self.cluster.keymoot("master-key", "rotate"), "left from an unfinished")

    def test_refusals_change_no_file(self):
        self.start(hsm=False)
        self.assert_fails(self.protect(), "neither an HSM nor a TPM")
        self.assert_fails(self.protect("--protection", "hsm"), "has no HSM")
        self.assert_refused(self.step("OFFER", bytes(16)), "ACTION_PROHIBITED")

        config = self.server.config.read_text()
        self.server.config.write_text("unknown = 1\n" + config)
        self.assert_fails(self.rotate(), "a restart would fail")
        self.server.config.write_text(config)

        installed = master_key.install_next(self.servers)
        self.assert_fails(self.rotate(), "installed by hand")
        texts = [path.read_text() for path in sorted(self.server.directory.glob("master.key*"))]
        self.assertEqual(texts, [self.first_key, installed])

        next_key_file(self.server).unlink()
        for n in range(256):
            shutil.copy(key_file(self.server), f"{key_file(self.server)}.{n:032x}")
        self.assert_fails(self.rotate(), ".next to another directory")


@pytest.mark.regression
@pytest.mark.root
@pytest.mark.program(*TPM_PROGRAMS)
class WithTpm(BootstrapTest):
    """Both servers run as root and share one TPM. tests/system/deploy covers keymootd.service."""

    def start(self, server):
        server.environment = dict(os.environ)
        server.start()

    def run_timer(self, before="", **variables):
        """Runs keymootd-tpm.service for server a, with a directory of the test as /run/keymoot.
        Returns the result of the server's check of a restart, whose own TPM works."""
        unit = (SOURCE / "contrib/systemd/keymootd-tpm.service.in").read_text()
        command = re.search("^ExecStart=(.*)", unit, re.M)[1].replace("@sbindir@", str(BUILD))
        command = command.replace("/etc/keymoot/server.conf", str(self.a.config))
        assignments = " ".join(map("=".join, variables.items()))
        run = self.cluster.directory / "run"
        (run / "keymoot").mkdir(parents=True, exist_ok=True)

        # A failed check writes a binary number to its standard output, so discard that.
        script = f"""mount --bind {run} /run && cd /run/keymoot || exit
            {before}
            {assignments} {command} 2>/dev/null
            {BUILD}/keymoot-admin --check-restart {self.a.config} >/dev/null"""
        return execute(["unshare", "--mount", "sh", "-c", script])

    def check_that_the_timer_reports_a_failed_tpm(self):
        run = self.cluster.directory / "run"

        failed = self.run_timer("ln -s /run/victim tpm-problem", SYSTEMD_TPM2_DEVICE="/dev/missing")
        self.assert_fails(failed, "the TPM has not decrypted the server's keys")
        self.assertFalse((run / "victim").exists())
        self.assertEqual((run / "keymoot/tpm-problem").stat().st_mode & 0o777, 0o644)

        succeeded(self.run_timer())
        self.assertEqual(contents(run), {})

    @pytest.mark.namespaces
    def test_create_and_join_choose_the_tpm_and_nobody_handles_the_key(self):
        directory = self.cluster.directory
        path = self.a.directory / "server/master.key"
        saved = ["--out", "all.kmb", "--quorum", "1", "--shares", "1", "--master-key", path]

        with software_tpm(directory / "tpm"):
            self.assertIn("encrypted under the TPM", self.create().stdout)
            self.assertIn("encrypted under the TPM", self.join(self.b, self.invite(self.b)))
            user = self.cluster.new_token()
            key = user.generate_aes()
            succeeded(self.administer("operator", "master-key", "rotate", "--generate"))
            process = self.administer("operator", "backup", "create", *saved)
            shares = backup.printed_shares(process.stdout)
            self.check_that_the_timer_reports_a_failed_tpm()

        # The TPM is gone, so a new key would exist only in memory.
        rotation = self.administer("operator", "master-key", "rotate", "--generate")
        self.assert_fails(rotation, "a restart would fail")
        self.assertEqual(set(map(protection_of, directory.glob("*/server/*.key*"))), {"tpm"})

        # So would a new TLS key, if the server encrypted it. A plain next key does not hide that.
        master_key.write_key(path.with_suffix(".key.next"), master_key.new_key())
        issue = ["pki", "issue", "server/a", "--ca-dir", self.admin / "pki", "--force"]
        succeeded(self.keymoot(*issue, "--out", path.parent / "server"))
        self.a.process.send_signal(signal.SIGHUP)
        wait_until(lambda: "TLS key is not encrypted yet" in self.a.log(), "the key stays plain")
        self.cluster.stop()
        path.with_suffix(".key.next").unlink()

        with software_tpm(directory / "new-tpm"):
            protect = self.keymoot("master-key", "protect", "--server-config", self.a.config)
            self.assert_fails(protect, "is encrypted under the TPM")
            self.assert_fails(protect, "Lost hardware")

            restore = ["restore", "all.kmb", "--master-key-only", "--yes"]
            config = ["--server-config", self.a.config]
            restored = succeeded(self.keymoot(*restore, *config, stdin=shares))
            self.assertIn("encrypted under the TPM", restored.stdout)

            path.unlink()
            backup.wipe(self.a)
            restore = ["restore", "--alone", "all.kmb", "--yes", "--master-key", path]
            restored = self.keymoot(*restore, "--server-config", self.a.config, stdin=shares)
            self.assertIn("encrypted under the TPM", succeeded(restored).stdout)
            self.start(self.a)
            self.cluster.review()
            self.assert_ok(self.cluster.connect(token=user.token).login().encrypt(key))

    def test_a_new_machine_replaces_an_operators_key_from_lost_hardware(self):
        self.admin.mkdir(parents=True)
        (self.admin / "operator.crt").touch()
        master_key.write_key(self.admin / "operator.key", "keymoot sealed key v1 tpm\nlost")

        self.create()
        succeeded(self.administer("operator", "cluster", "status"))
