# SPDX-License-Identifier: Apache-2.0
"""Follows the steps of the restore guide that repeat the revocations made after the backup."""

import json
import re

import pytest

from fixture import backup
from fixture.approval import ApprovalTest, entry
from fixture.audit import Auditor
from fixture.enrollment import as_officer, invite, revoke, succeeded
from fixture.environment import SOURCE
from fixture.guide import GuideTest, steps_of

GUIDE = "docs/guides/restore.md"
LATER_CHANGES = [
    ("identity.revoke", "client/web-2"),
    ("identity.suspend", "client/web-3"),
    ("identity.invite", "client/web-4"),
    ("key.revoke", "leaked"),
]


@pytest.mark.program("jq", "zstdgrep")
class RestoreGuide(GuideTest, ApprovalTest):
    def export_after(self, operation):
        auditor = Auditor(self.cluster)
        auditor.wait_for_record(self.cluster.servers[0], operation)
        auditor.run("export", "--out", self.cluster.directory / "audit.jsonl")

    def changes_since(self, taken):
        """Returns the operation and the target of each line that the guide's filter prints."""
        self.variables = {"taken": taken}
        search = next(step.command for step in steps_of(GUIDE) if not step.hosts)
        lines = map(json.loads, self.run_command(search).output.splitlines())
        return [(op, label or args["target"]) for _, op, args, _, label in lines]

    def revoke_after_a_backup(self):
        cluster = self.cluster = self.start_cluster()
        cluster.new_token("web").generate_aes(LABEL=b"leaked")
        self.saved = backup.take_backup(cluster)

        succeeded(revoke(cluster, "client/web-2"))
        succeeded(as_officer(cluster, "suspend", "client/web-3"))
        invite(cluster, "client/web-4", "--replace")
        invite(cluster, "client/web-5")
        command = "keymoot key revoke leaked --token web --yes --context prod-officer"
        self.check_command(command, "...")

    def restore_and_follow_the_guide(self):
        output = succeeded(backup.try_restore(self.cluster, self.saved)).stdout
        self.assertIn(GUIDE, output)
        taken = re.search(r"suspended after (.*? UTC)", output)[1]
        self.cluster.start()

        self.assertCountEqual(self.changes_since(taken), LATER_CHANGES)

        thief = self.cluster.connect("client/web-2")
        thief.list_tokens()
        self.run_guide(GUIDE)
        self.assert_refused(thief.call(token_list={}), "FUNCTION_REJECTED", "revoked")

    def test_the_export_names_the_later_revocations(self):
        self.revoke_after_a_backup()
        self.export_after("key.revoke")

        self.restore_and_follow_the_guide()

    def test_the_old_data_names_them_too(self):
        self.revoke_after_a_backup()
        self.cluster.stop()
        command = re.search(r"`(find .*)`", (SOURCE / GUIDE).read_text())[1]
        data = self.cluster.servers[0].directory / "data"
        self.run_command(command.replace("/var/lib/keymoot", str(data)) + " >audit.jsonl")

        self.restore_and_follow_the_guide()

    def test_the_filter_lists_deactivation_dates(self):
        self.cluster = self.start_cluster()
        user = self.cluster.new_token()

        # The gateway sends a date that has passed as 0.
        for label, date in (b"past", 0), (b"future", 4102444800):
            key = user.generate_aes(LABEL=label, KEYMOOT_KMIP=b"attributes")
            self.assert_ok(user.set(key, KEYMOOT_DEACTIVATION=date))
        succeeded(revoke(self.cluster, "client/web-2"))
        self.export_after("identity.revoke")

        self.assertCountEqual(
            self.changes_since("2020-01-01 00:00:00 UTC"),
            [("object.set", "past"), ("object.set", "future"), ("identity.revoke", "client/web-2")],
        )

    def test_the_filter_lists_only_requests_that_were_approved(self):
        self.start(entry("invite"))

        def replace(name):
            out = self.cluster.directory / f"{name}.invitation"
            return "identity", "invite", f"client/{name}", "--replace", "--out", out

        self.assertIn("is pending", self.keymoot("officer/ana", *replace("pending")).stderr)
        self.command_needs_approval("officer/ana", *replace("approved"))
        self.succeeds("officer/ana", "identity", "suspend", "client/web-2")
        self.export_after("identity.suspend")

        self.assertCountEqual(
            self.changes_since("2020-01-01 00:00:00 UTC"),
            [("identity.invite", "client/approved"), ("identity.suspend", "client/web-2")],
        )
