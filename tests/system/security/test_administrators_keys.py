# SPDX-License-Identifier: Apache-2.0
"""Where hardware protects the master key, no plain key on that disk controls the cluster."""

import shutil
import subprocess

import pytest

from fixture import wait_until
from fixture.bootstrap import UNATTENDED, BootstrapTest, contents
from fixture.enrollment import succeeded
from fixture.environment import BUILD, PASSPHRASE
from fixture.interrupt import interruptions
from fixture.terminal import Terminal


def with_passphrase(text):
    return ["env", f"TEST_PASSPHRASE={text}"]


class AdministratorsKeys(BootstrapTest):
    def plain_keys(self):
        files = contents(self.a.directory).items()
        return sorted(path.name for path, data in files if b"-BEGIN PRIVATE KEY" in data)

    def as_role(self, role, *arguments, admin=None, **options):
        config = (admin or self.admin) / f"{role}.conf"
        return self.keymoot(*arguments, "--config", config, **options)

    def test_a_copy_of_a_new_servers_disk_is_useless_without_the_passphrase(self):
        arguments = [*self.create_arguments(), *self.new_hsm(self.a)]
        self.assert_fails(self.keymoot(*arguments, launcher=UNATTENDED), "KEYMOOT_PASSPHRASE_FILE")
        self.assert_fails(self.keymoot(*arguments, launcher=with_passphrase("short")), "too short")
        self.assertFalse(self.admin.exists())

        self.create(*self.hsm_options(self.a))
        self.assertEqual(self.plain_keys(), [])
        self.assertFalse(any(PASSPHRASE.encode() in d for d in contents(self.a.directory).values()))

        copy = shutil.copytree(self.admin, self.cluster.directory / "copy")
        invite = ["identity", "invite", "client/web", "--out", "-"]
        issue = ["pki", "issue", "officer/other", "--ca-dir", copy / "pki"]
        for launcher in UNATTENDED, with_passphrase("another passphrase"):
            process = self.as_role("officer", *invite, admin=copy, launcher=launcher)
            self.assert_fails(process, "passphrase")
            self.assert_fails(self.keymoot(*issue, launcher=launcher), "passphrase")
        process = self.as_role("operator", "token", "list", admin=copy, launcher=UNATTENDED)
        self.assert_fails(process, "encrypted under the HSM")

        # With the passphrase, the copy works on any machine, and with OpenSSL.
        succeeded(self.as_role("officer", *invite, admin=copy))
        succeeded(self.as_role("operator", "token", "list", admin=copy))
        succeeded(self.keymoot(*issue))
        command = ["openssl", "pkey", "-noout", "-passin", "env:TEST_PASSPHRASE"]
        subprocess.run([*command, "-in", copy / "pki/ca.key"], check=True)

        # The timers and `doctor` ask for nothing.
        succeeded(self.as_role("auditor", "audit", "export", launcher=UNATTENDED))
        backup = ["backup", "create", "--out", "first.kmb", "--quorum", "1", "--shares", "1"]
        process = self.as_role("operator", *backup, launcher=UNATTENDED)
        self.assertIn("backed up:   yes", succeeded(process).stdout)
        renew = ["renew", "--dir", self.a.directory, "--if-enrolled"]
        self.assertEqual(succeeded(self.keymoot(*renew, launcher=UNATTENDED)).stderr, "")
        terminal = Terminal("doctor", "--dir", self.a.directory, KEYMOOT_PASSPHRASE_FILE="")
        terminal.finish()
        self.assertRegex(terminal.output, rb"ok +ca-key(?s:.*)ok +secrets")

    @pytest.mark.no_sanitizer
    @pytest.mark.program("gdb")
    def test_a_passphrase_is_costly_to_guess_and_a_command_derives_it_once(self):
        self.create(*self.new_hsm(self.a))
        parse = ["openssl", "asn1parse", "-in", self.admin / "operator.key"]
        self.assertRegex(subprocess.check_output(parse, text=True), rf"INTEGER +:0*{600_000:X}\n")

        # The HSM does not decrypt a copy. The command opens several connections.
        copy = shutil.copytree(self.admin, self.cluster.directory / "copy")
        script = "set breakpoint pending on", r'dprintf EVP_PBE_CipherInit_ex,"PBE\n"', "run"
        gdb = ["gdb", "--batch", *(f"--eval-command={line}" for line in script)]
        gdb += ["--return-child-result", "--args"]
        process = self.as_role("operator", "master-key", "status", admin=copy, launcher=gdb)
        self.assertEqual(succeeded(process).stdout.splitlines().count("PBE"), 1)

    def test_keys_that_are_issued_outside_the_servers_directory_get_a_passphrase(self):
        self.create(*self.new_hsm(self.a))
        copy = shutil.copytree(self.admin / "pki", self.cluster.directory / "copy")

        for who, ca in (
            ("officer/bob", self.admin / "pki"),
            ("operator/eve", self.admin / "pki"),
            ("officer/ida", copy),
        ):
            out = self.cluster.directory / who.split("/")[1]
            succeeded(self.keymoot("pki", "issue", who, "--ca-dir", ca, "--out", out))
            self.assertIn("BEGIN ENCRYPTED PRIVATE KEY", out.with_suffix(".key").read_text())

    def test_a_passphrase_file_in_the_servers_directory_is_refused(self):
        arguments = [*self.create_arguments(), *self.new_hsm(self.a)]
        inside, outside = self.a.directory / "passphrase", self.cluster.directory / "passphrase"
        for path in inside, outside:
            path.touch(0o600)
            path.write_text(PASSPHRASE)

        def run(path, *words):
            return self.keymoot(*words, launcher=["env", f"KEYMOOT_PASSPHRASE_FILE={path}"])

        self.assert_fails(run(inside, *arguments), "shred it")
        self.create(*self.hsm_options(self.a))
        issue = ["pki", "issue", "client/web", "--ca-dir", self.admin / "pki"]
        self.assert_fails(run(inside, *issue), "shred it")
        succeeded(run(outside, *issue))

    def test_an_interrupted_creation_leaves_no_plain_key_and_can_be_repeated(self):
        arguments = [*self.create_arguments(), *self.new_hsm(self.a)]
        for run in interruptions("kill", step=9):
            run([BUILD / "keymoot", *arguments])
            self.assertEqual(self.plain_keys(), [], run)
            if self.a.config.exists():
                break

        self.create(*self.hsm_options(self.a))
        succeeded(self.as_role("officer", "token", "list"))
        succeeded(self.as_role("operator", "token", "list", launcher=UNATTENDED))

    def test_the_passphrase_can_be_typed(self):
        arguments = [*self.create_arguments(), *self.new_hsm(self.a)]
        terminal = Terminal(*arguments, KEYMOOT_PASSPHRASE_FILE="")
        terminal.answer(b"administrators' keys: ", PASSPHRASE.encode())
        terminal.answer(b"again: ", PASSPHRASE.encode())
        self.assertEqual(terminal.finish(), 0, terminal.output)
        self.assertNotIn(PASSPHRASE.encode(), terminal.output)

        self.a.start()
        self.cluster.operator().list_tokens()
        config = ["--config", self.admin / "officer.conf"]
        terminal = Terminal("cluster", "status", *config, KEYMOOT_PASSPHRASE_FILE="")
        terminal.answer(b"officer.key: ", PASSPHRASE.encode())
        self.assertEqual(terminal.finish(), 0, terminal.output)

    def test_a_converted_server_and_later_commands_leave_no_plain_key(self):
        self.create(*self.new_hsm(self.a), "--protection", "none")
        ca = ["--ca-dir", self.admin / "pki"]
        succeeded(self.keymoot("pki", "issue", "officer/early", *ca, launcher=UNATTENDED))
        self.assertLessEqual({"ca.key", "early.key", "officer.key"}, set(self.plain_keys()))

        people = self.admin / "people"
        people.mkdir()
        succeeded(self.keymoot("pki", "issue", "officer/old", *ca, "--out", people / "old"))
        shutil.copy(people / "old.key", people / "stray.key")

        protect = ["master-key", "protect", "--server-config", self.a.config]
        self.assert_fails(self.keymoot(*protect, launcher=UNATTENDED), "repeat this command")
        self.assertIn("stray.key stays plain", " ".join(self.keymoot(*protect).stderr.split()))
        (people / "stray.key").unlink()
        succeeded(self.keymoot(*protect))
        self.assertEqual(self.plain_keys(), [])
        wait_until(lambda: self.cluster.status().is_master_key_encrypted, "the server notices")

        here = self.a.directory
        for command in (
            ["pki", "issue", "officer/admin", *ca, "--out", self.admin / "officer", "--force"],
            ["pki", "issue", "operator/admin", *ca, "--out", self.admin / "operator", "--force"],
            ["pki", "issue", "operator/second", *ca],
            ["pki", "request", "officer/dora", "--cluster", "prod", "--dir", here / "dora"],
            ["pki", "init", "prod", "--ca-dir", here / "next-ca"],
            ["pki", "request", "operator/timer", "--cluster", "prod", "--dir", self.admin],
            ["kmip", "issue", "gateway", "--host", "gateway.example", "--ca-dir", here / "kmip-ca"],
        ):
            succeeded(self.keymoot(*command))
            self.assertEqual(self.plain_keys(), [], command)

        self.assertIn("KEYMOOT SEALED KEY", (self.admin / "timer.key").read_text())
        succeeded(self.as_role("officer", "token", "list"))
        succeeded(self.as_role("operator", "token", "list", launcher=UNATTENDED))
