# SPDX-License-Identifier: Apache-2.0
"""Irreversible commands show what they would do, and change nothing without consent."""

import re
import subprocess
import tempfile
from pathlib import Path

from fixture import BUILD, SO_PIN, USER_PIN, ClusterTest, ck
from fixture.agent import write_private
from fixture.approval import ApprovalTest, entry, id_in
from fixture.backup import take_backup

ANA, OPERATOR, APP = "officer/ana", "operator/ops", "client/app"


class Confirmation(ClusterTest):
    def test_key_revoke_lists_all_copies_and_needs_consent(self):
        cluster = self.start_cluster()
        user = cluster.new_token()
        key = user.generate_aes(LABEL=b"original")
        self.assert_ok(user.copy(key, LABEL=b"duplicate"))
        user.generate_aes(LABEL=b"unrelated")
        revoke = ["key", "revoke", "--token", "shared", "--label", "original"]
        officer = cluster.directory / "officer.conf"

        self.assertEqual(cluster.keymoot(*revoke, config=officer, stdin="yes\n").returncode, 1)
        preview = cluster.run(*revoke, "--yes", "--dry-run", config=officer)
        self.assertIn("duplicate", preview)
        self.assertNotIn("unrelated", preview)
        self.assert_ok(user.encrypt(key))

        cluster.run(*revoke, "--yes", config=officer)
        self.assert_refused(user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")

    def test_replacing_a_ca_key_needs_consent(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        command = [BUILD / "keymoot", "pki", "init", "c", "--ca-dir", directory]

        def key_after(*options):
            subprocess.run([*command, *options], input=b"", capture_output=True)
            return (directory / "ca.key").read_bytes()

        original = key_after()
        self.assertEqual(subprocess.run([*command, "--dry-run"], capture_output=True).returncode, 1)
        self.assertEqual(key_after("--force"), original)
        self.assertEqual(key_after("--force", "--yes", "--dry-run"), original)
        self.assertNotEqual(key_after("--force", "--yes"), original)


class DryRuns(ApprovalTest):
    def setUp(self):
        self.start(entry("delete-token"), sections="quotas: {objects_per_identity: 8}\n")
        for label in (b"key", b"revoked"):
            key = self.user.generate_aes(LABEL=label)
            self.assert_ok(self.user.rotate(key, "STAGED"))
            self.assert_ok(self.user.promote(key, 2))
        self.assert_ok(self.user.put_secret("db", b"value"))
        lost = self.user.generate_aes(LABEL=b"lost")
        self.backup = take_backup(self.cluster)
        self.assert_ok(self.user.destroy(lost))
        officer = self.cluster.officer(self.user.token)
        self.assert_ok(officer.set_state("KEY_SUSPENDED", key, version=1))

        for name, text in ("pin", USER_PIN), ("short", b"1"), ("new.yaml", self.policy.encode()):
            write_private(self.cluster.directory / name, text)

    def attempt(self, identity, line, option):
        """Returns the exit status, and standard error without the ids of requests."""
        line = line.format(dir=self.cluster.directory, backup=self.backup.path)
        if identity == APP:
            line += f" --pin-file {self.cluster.directory}/pin"
        if line.startswith(("key", "secret")):
            line += " --token shared"

        config = self.cluster.config(identity)
        arguments = [*line.split(), option]
        process = self.cluster.keymoot(*arguments, config=config, stdin=self.backup.shares)
        return process.returncode, re.sub(r"request \w{16}", "", process.stderr)

    def test_each_refusal_of_the_real_run_is_reported(self):
        rejected = id_in(self.attempt(ANA, "token destroy shared", "--yes")[1])
        self.assert_ok(self.vote(ANA, rejected, "approval_reject"))
        forbidden = "  - {id: no, who: [client/app, officer/chi], forbid: [destroy, rotate]}\n"
        policy = self.policy.replace("rules:\n", "rules:\n" + forbidden)
        self.cluster.apply_policy(policy + "quotas: {objects_per_identity: 5}\n")
        (self.cluster.directory / "other.yaml").write_text(self.policy + "cluster: other\n")
        absent = {"name": "z", "zone": "z", "address": "127.0.0.1:1", "peer_address": "127.0.0.1:2"}
        addition = {"server": absent | {"id": 8, "role": "standby"}}
        self.assert_ok(self.cluster.operator().call(cluster_add=addition))

        for identity, line, reason in (
            (APP, "key destroy key", "rule no"),
            (APP, "secret destroy db", "rule no"),
            (APP, "key revoke key --version 1 --deactivated --process", "rule no"),
            ("officer/chi", "key rotate key --compromised", "rule no"),
            (ANA, "key revoke revoked --version 1 --deactivated --process", "is suspended"),
            (OPERATOR, "key revoke key", "role"),
            (ANA, "key restore lost --from {backup}", "quota exceeded"),
            (OPERATOR, "token destroy shared", "role"),
            (OPERATOR, "token reset-pin shared --pin-file {dir}/pin", "role"),
            (ANA, "token reset-pin shared --pin-file {dir}/short", "PIN"),
            (ANA, "token reset-pin shared --pin-file {dir}/missing", "does not exist"),
            (ANA, "policy apply {dir}/other.yaml --no-impact", "for cluster other"),
            (OPERATOR, "policy rollback 1 --no-impact", "role"),
            (ANA, "identity revoke officer/ana", "your own certificate"),
            (ANA, f"identity revoke client/app --fingerprint {'0' * 64}", "not seen this key"),
            (ANA, "identity revoke client/app --jwts", "not in the policy's"),
            ("officer/ben", f"approval approve {rejected}", "used, rejected"),
            (OPERATOR, "cluster remove a", "only voter"),
            (ANA, "hsm reset", "role"),
        ):
            with self.subTest(line):
                dry, real = (self.attempt(identity, line, how) for how in ("--dry-run", "--yes"))
                error = "".join(re.findall(r"error: (.*)", dry[1]))

                self.assertIn(reason, error, line)
                self.assertIn(error, real[1], line)
                self.assertEqual(dry[0], real[0], line)

    def test_warnings_are_reported_and_nothing_changes(self):
        pending = id_in(self.attempt(ANA, "token destroy shared", "--yes")[1])

        def state():
            officer = self.cluster.officer(self.user.token)
            records = self.cluster.servers[0].audit_records()
            return (
                [key.state for key in officer.call(key_list={}).key_list.keys],
                [each for each in records if each["outcome"] == "proposed"],
                self.show(pending),
            )

        before = state()
        for identity, line, warning in (
            (APP, "key destroy key", ""),
            (APP, "secret destroy db", ""),
            (APP, "key revoke key --version 1 --deactivated --process", ""),
            (ANA, "key rotate key --compromised", ""),
            (ANA, "key revoke key", ""),
            (ANA, f"key revoke --fingerprint {'0' * 32}", "no object on the token"),
            (ANA, "key restore lost --from {backup}", ""),
            ("officer/ben", "token destroy shared", "needs approval (rule two)"),
            (ANA, "token reset-pin shared --generate --pin-file {dir}/generated", ""),
            (ANA, "policy apply {dir}/new.yaml --no-impact", ""),
            (ANA, "identity revoke client/app", ""),
            ("officer/ben", f"approval approve {pending}", ""),
        ):
            with self.subTest(line):
                status, text = self.attempt(identity, line, "--dry-run")
                self.assertEqual(status, 0, text)
                self.assertIn(warning, text)
                self.assertIn("Dry run: nothing was changed", text, line)

        self.assertEqual(state(), before)
        self.assertFalse((self.cluster.directory / "generated").exists())
        self.assert_ok(self.user.login().get_secret("db"))

        # A dry run needs no approval and counts no failure, so it must not compare a PIN.
        officer = self.cluster.officer(self.user.token)
        reset = {"user_type": ck.CKU_USER, "instance": self.user.token.instance}
        for pin in (USER_PIN, SO_PIN):
            self.assert_ok(officer.call(pin_reset=reset | {"pin": pin}, dry_run=True))
        login = self.user.login_request(USER_PIN)
        login.dry_run = True
        self.assert_refused(self.user.submit(login), "ARGUMENTS_BAD", "no dry run")
