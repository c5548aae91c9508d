# SPDX-License-Identifier: Apache-2.0
"""Applying, comparing and rolling back the policy, and report-only mode."""

import json

from fixture import ClusterTest, wait_until

ADMINISTRATORS = """\
format: 1
rules:
  - {id: admins, who: [officer/*, operator/*, auditor/*], allow: [all]}
"""
EVERYTHING = ADMINISTRATORS + "  - {id: app, who: client/app, allow: [all]}\n"
NO_ENCRYPTION = EVERYTHING + "  - {id: no-encryption, who: client/app, forbid: [encrypt]}\n"


class Policy(ClusterTest):
    def start(self, size=1):
        self.cluster = self.start_cluster(size)
        self.user = self.cluster.new_token()
        self.key = self.user.generate_aes()

    def policy(self, *arguments, text=None, identity="officer/officer"):
        """Runs `keymoot policy`, with `text` in a file as its last argument."""
        if text is not None:
            path = self.cluster.directory / "new.yaml"
            path.write_text(text)
            arguments = (*arguments, path)
        return self.cluster.keymoot("policy", *arguments, config=self.cluster.config(identity))

    def succeed(self, *arguments, **options):
        process = self.policy(*arguments, **options)
        self.assertEqual(process.returncode, 0, process.stderr)
        return process.stdout

    def in_force(self):
        text, _, comment = self.succeed("show").rpartition("# Keep this line: ")
        self.assertRegex(comment, r"\Abased on version \d+, sha256:\w+\n\Z")
        return text

    def assert_may_not_encrypt(self, user):
        self.assert_refused(
            user.encrypt(self.key), "KEY_FUNCTION_NOT_PERMITTED", rule="no-encryption"
        )

    def would_deny(self):
        config = self.cluster.config("auditor/auditor")
        return self.cluster.run("audit", "search", "--would-deny", config=config)

    def history(self):
        return json.loads(self.succeed("history", "--json"))["policies"]

    def test_versions_can_be_shown_compared_and_restored(self):
        self.start()
        starter = self.in_force()
        self.succeed("apply", "--yes", "--comment", "first", text=EVERYTHING)
        self.assertIn("already in force", self.succeed("apply", "--yes", text=EVERYTHING))
        self.succeed("apply", "--dry-run", text=EVERYTHING, identity="auditor/auditor")

        for identity, status in ("officer/officer", 0), ("auditor/auditor", 11):
            drift = self.policy("apply", "--dry-run", text=NO_ENCRYPTION, identity=identity)
            self.assertEqual(drift.returncode, status)
            self.assertIn("\n+  - {id: no-encryption", drift.stdout)

        self.succeed("apply", "--yes", text=NO_ENCRYPTION)
        self.assert_may_not_encrypt(self.user)
        self.succeed("rollback", "--yes", "1")
        self.assert_ok(self.user.encrypt(self.key))

        self.assertEqual(self.in_force(), EVERYTHING)
        self.assertEqual(self.succeed("show", "--version", "0"), starter)
        self.assertEqual(
            [(row["version"], row["author"], row["comment"]) for row in self.history()[1:]],
            [
                (1, "officer/officer", "first"),
                (2, "officer/officer", None),
                (3, "officer/officer", "rollback to version 1"),
            ],
        )

    def test_a_refused_policy_changes_nothing(self):
        self.start()
        failing_test = "tests: [{who: client/web, action: sign, token: web, expect: allow}]\n"
        others_only = "format: 1\nrules: [{id: ana, who: officer/ana, allow: [all]}]\n"
        no_officers = "format: 1\nrules: [{id: app, who: client/app, allow: [all]}]\n"
        expiring = others_only.replace(
            "}]", "}, {id: me, who: officer/*, allow: all, until: 2099-01-01, reason: handover}]"
        )
        wrong_key = f"approvers: {{officer/officer: 'sha256:{'1' * 64}'}}\n"

        for text, cause in [
            (EVERYTHING.replace("allow", "alow", 1), "new.yaml:3:"),
            (EVERYTHING + "cluster: prod\n", "it is for cluster prod"),
            (EVERYTHING + failing_test, "client/web"),
            (others_only, "lock out officer/officer"),
            (expiring, "without an end date"),
            (EVERYTHING + wrong_key, "pins another key"),
            (no_officers, "officer"),
        ]:
            process = self.policy("apply", "--yes", text=text)
            self.assertNotEqual(process.returncode, 0, text)
            self.assertIn(cause, process.stderr)

        dry_run = self.policy("apply", "--dry-run", text=EVERYTHING + failing_test)
        self.assertRegex(dry_run.stderr, r"new.yaml:5:\d+: ")

        for identity in ("operator/ops", "auditor/auditor", "client/app"):
            process = self.policy("apply", "--yes", text=EVERYTHING, identity=identity)
            self.assertEqual(process.returncode, 11, process.stderr)

        self.assertNotEqual(self.policy("apply", text=EVERYTHING).returncode, 0)
        self.succeed("apply", "--dry-run", text=EVERYTHING)
        self.assertEqual(len(self.history()), 1)

    def test_the_server_does_not_rely_on_the_command_line(self):
        self.start()
        officer = self.cluster.officer()
        text = EVERYTHING.encode()

        self.assert_refused(officer.call(policy_apply={"text": b"rules: ["}), "ARGUMENTS_BAD")
        self.assert_refused(officer.call(policy_apply={}), "ARGUMENTS_BAD")
        self.assert_ok(officer.call(policy_apply={"text": text}))
        for version in (0, 2):
            request = {"text": text, "expect_version": version}
            self.assert_refused(officer.call(policy_apply=request), "ARGUMENTS_BAD", "version")

    def test_report_only_mode_audits_what_would_be_denied(self):
        self.start()
        self.succeed("apply", "--report-only", text=NO_ENCRYPTION)
        self.assertEqual(self.succeed("show", "--report-only"), NO_ENCRYPTION)
        self.assert_ok(self.user.encrypt(self.key))

        self.assertIn("use.encrypt ok", wait_until(self.would_deny, "the record can be read"))

        self.succeed("rollback", "--report-only")
        self.assert_ok(self.user.encrypt(self.key))

        records = self.cluster.final_audit_records("use.encrypt")
        self.assertEqual([record.get("would_deny") for record in records], ["no-encryption", None])

    def test_report_only_mode_covers_searches_and_unwrapped_keys(self):
        self.start()
        self.user.generate_aes(LABEL=b"card-1")
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True)
        short_key = self.user.generate_aes(TOKEN=False, VALUE_LEN=16, EXTRACTABLE=True)
        wrapped = self.assert_ok(self.user.wrap(kek, short_key)).use.data
        stricter = EVERYTHING + (
            "  - {id: hide, who: client/app, forbid: all, class: cards}\n"
            "classes: {cards: {label: card-*}}\n"
            "algorithms: {allow: [aes-256]}\n"
        )

        self.succeed("apply", "--report-only", text=stricter)
        self.assertEqual(self.history()[-1]["version"], None)
        self.assert_ok(self.user.find(LABEL=b"card-1"))
        self.assert_ok(self.user.unwrap(kek, wrapped, TOKEN=True))

        for operation, rule in [("object.find", "hide"), ("key.unwrap", "algorithms.allow")]:
            self.assertEqual(self.cluster.final_audit_records(operation)[-1]["would_deny"], rule)

    def test_a_change_applies_to_a_server_that_was_paused_and_survives_restarts(self):
        self.start(3)
        leader = self.cluster.leader()
        follower = next(server for server in self.cluster.servers if server is not leader)
        user = self.cluster.connect("client/app", self.user.token, self.user.ticket, follower)
        self.assert_ok(user.encrypt(self.key))

        with follower.paused():
            self.succeed("apply", "--yes", text=NO_ENCRYPTION)
        self.assert_may_not_encrypt(user)

        self.cluster.restart()
        self.assertEqual(self.in_force(), NO_ENCRYPTION)

    def test_the_history_is_bounded(self):
        self.start()
        officer = self.cluster.officer()

        for version in range(66):
            request = {"text": EVERYTHING.encode(), "expect_version": version}
            self.assert_ok(officer.call(policy_apply=request))

        self.assertEqual([row["version"] for row in self.history()], [0, *range(3, 67)])
        self.assertIn("no such version", self.policy("rollback", "--yes", "2").stderr)

    def test_a_recovery_keeps_the_policy_unless_it_is_told_to_reset_it(self):
        self.start()
        starter = self.in_force()
        self.succeed("apply", "--yes", text=NO_ENCRYPTION)
        old_log = self.cluster.servers[0].directory / "data/raft.before-recover"

        for options, expected in [([], NO_ENCRYPTION), (["--reset-policy"], starter)]:
            wait_until(lambda: not old_log.exists(), "the last recovery is complete")
            self.cluster.stop()
            self.cluster.run("recover", "--yes", *options, config=self.cluster.servers[0].config)
            self.cluster.start()
            self.assertEqual(self.in_force(), expected)

        self.assertEqual(self.history()[-1]["comment"], "reset by keymoot recover")
