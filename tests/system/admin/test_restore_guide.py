# SPDX-License-Identifier: Apache-2.0
"""Follows the steps of the restore guide that repeat the revocations made after the backup."""

import json
import re

import pytest

from fixture import backup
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
class RestoreGuide(GuideTest):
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
        self.variables = {"taken": re.search(r"suspended after (.*? UTC)", output)[1]}
        self.cluster.start()

        search = next(step.command for step in steps_of(GUIDE) if not step.hosts)
        lines = map(json.loads, self.run_command(search).output.splitlines())
        found = [(op, label or args["target"]) for _, op, args, _, label in lines]
        self.assertCountEqual(found, LATER_CHANGES)

        thief = self.cluster.connect("client/web-2")
        thief.list_tokens()
        self.run_guide(GUIDE)
        self.assert_refused(thief.call(token_list={}), "FUNCTION_REJECTED", "revoked")

    def test_the_export_names_the_later_revocations(self):
        self.revoke_after_a_backup()
        auditor = Auditor(self.cluster)
        auditor.wait_for_record(self.cluster.servers[0], "key.revoke")
        auditor.run("export", "--out", self.cluster.directory / "audit.jsonl")

        self.restore_and_follow_the_guide()

    def test_the_old_data_names_them_too(self):
        self.revoke_after_a_backup()
        self.cluster.stop()
        command = re.search(r"`(find .*)`", (SOURCE / GUIDE).read_text())[1]
        data = self.cluster.servers[0].directory / "data"
        self.run_command(command.replace("/var/lib/keymoot", str(data)) + " >audit.jsonl")

        self.restore_and_follow_the_guide()
