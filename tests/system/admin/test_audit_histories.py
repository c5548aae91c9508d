# SPDX-License-Identifier: Apache-2.0
"""The audit log verifies when servers join a cluster that was restored or recovered."""

import json
import shutil

from fixture import backup, wait_until
from fixture.bootstrap import BootstrapTest
from fixture.enrollment import succeeded


class NewHistory(BootstrapTest):
    def setUp(self):
        super().setUp()
        self.export = self.cluster.directory / "audit.jsonl"
        self.create()
        self.add_b()

    def audit(self, *arguments):
        return self.administer("auditor", "audit", *arguments)

    def verify(self):
        return self.audit("verify", "--export", self.export, "--checkpoints", "checkpoints")

    def add_b(self):
        self.join(self.b, self.invite(self.b))
        succeeded(self.audit("tail"))  # each server records this
        succeeded(self.audit("checkpoint", "--out", "checkpoints"))
        succeeded(self.audit("export", "--out", self.export, "--cursor", "cursor"))

    def begin_history(self, *command, stdin=""):
        shutil.rmtree(self.b.directory)
        succeeded(self.keymoot(*command, "--config", self.a.config, stdin=stdin))
        self.start(self.a)
        self.cluster.operator().list_tokens()
        self.add_b()

    def test_a_server_reuses_an_id_after_a_restore(self):
        options = ["--out", "a.kmb", "--quorum", "1", "--shares", "1"]
        shares = backup.printed_shares(self.administer("operator", "backup", *options).stdout)
        self.cluster.stop()
        shutil.rmtree(self.a.directory / "data")
        n_old = len(self.export.read_text().splitlines())
        self.begin_history("restore", "--alone", "--from", "a.kmb", stdin=shares)
        self.assertEqual(succeeded(self.verify()).stdout.count(" restored "), 2)

        # The new log does not excuse the absence of the old one.
        lines = self.export.read_text().splitlines(keepends=True)
        lines[:n_old] = [line for line in lines[:n_old] if json.loads(line)["server"] != 2]
        self.export.write_text("".join(lines))
        self.assertRegex(self.verify().stdout, "2 export .* before the restore is absent")

    def test_a_server_gets_a_new_id_after_a_recovery(self):
        def is_committed():
            heads = self.cluster.connect("auditor/auditor").call(audit_heads={}).audit_heads
            return any(head.server == 2 for head in heads.committed)

        wait_until(is_committed, "the head of b's log is committed")
        self.cluster.stop()
        self.begin_history("recover", "--yes")
        succeeded(self.verify())
        self.assertEqual(self.members()["b"], (3, "voter"))
