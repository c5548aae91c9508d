# SPDX-License-Identifier: Apache-2.0
"""The audit log verifies when servers join a cluster that was restored or recovered."""

import shutil
import time

from fixture import backup, wait_until
from fixture.audit import encode, parse, rechain
from fixture.bootstrap import BootstrapTest
from fixture.clock import DAY, HOUR, Clock
from fixture.enrollment import succeeded


def log_of(server, records):
    return [record for record in records if record["server"] == server]


def second_after(time_s):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time_s + 1))


class NewHistory(BootstrapTest):
    def setUp(self):
        super().setUp()
        self.export = self.cluster.directory / "audit.jsonl"
        self.create()
        self.add(self.b)

    def audit(self, *arguments):
        return self.administer("auditor", "audit", *arguments)

    def verify(self, records=None, *options):
        """Verifies the export, or else `records`."""
        path = self.export
        if records:
            path = path.with_name("edited.jsonl")
            path.write_text("".join(map(encode, records)))
        return self.audit("verify", "--export", path, "--checkpoints", "checkpoints", *options)

    def records(self):
        return parse(self.export.read_text())

    def add(self, server):
        self.join(server, self.invite(server))
        self.extend_export()

    def extend_export(self):
        succeeded(self.audit("tail"))  # each server records this
        succeeded(self.audit("checkpoint", "--out", "checkpoints"))
        succeeded(self.audit("export", "--out", self.export, "--cursor", "cursor"))

    def begin_history(self, joiner, *command, stdin=""):
        succeeded(self.keymoot(*command, "--config", self.a.config, stdin=stdin))
        self.start(self.a)
        self.cluster.operator().list_tokens()
        self.add(joiner)

    def restore(self, joiner, minutes, lag_s=0):
        """Restores a, `minutes` from now, and adds `joiner`. Returns the new records."""
        options = ["--out", f"{minutes}.kmb", "--quorum", "1", "--shares", "1"]
        shares = backup.printed_shares(self.administer("operator", "backup", *options).stdout)
        self.cluster.stop()
        shutil.rmtree(self.a.directory / "data")
        shutil.rmtree(joiner.directory, ignore_errors=True)

        joiner.directory.mkdir()
        Clock(self.a).set_offset(minutes * 60)
        Clock(joiner).set_offset(minutes * 60 - lag_s)

        n_old = len(self.records())
        self.begin_history(joiner, "restore", "--alone", "--from", f"{minutes}.kmb", stdin=shares)
        return self.records()[n_old:]

    def test_a_server_reuses_an_id_after_a_restore(self):
        old = self.records()
        since = second_after(time.time())
        new = self.restore(self.b, minutes=5)
        a, b = log_of(1, new), log_of(2, new)

        for new in (a + b, b + a):
            self.assertEqual(succeeded(self.verify(old + new)).stdout.count(" restored "), 2)
            succeeded(self.verify(new, "--since", since))

            # The new log does not excuse the absence of the old one.
            report = self.verify(log_of(1, old) + new).stdout
            self.assertRegex(report, "2 export .* before the restore is absent")
            report = self.verify(log_of(1, old)[:1] + log_of(2, old) + new).stdout
            self.assertRegex(report, "1 export .* before the restore is truncated")

        forged = parse("".join(rechain([b[0] | {"identity": "client/other"}, *b[1:]])))
        self.assertRegex(self.verify(old + forged + a).stdout, "2 export .* changed ")
        self.assertRegex(self.verify(forged + a, "--since", since).stdout, "2 export .* changed ")

    def test_old_checkpoints_neither_excuse_nor_contradict_the_new_logs(self):
        old = self.records()
        since = second_after(time.time())
        self.restore(self.b, minutes=5)
        for _ in log_of(2, old):  # the new log must be the longer one
            self.extend_export()

        new = self.records()[len(old) :]
        a, b, old_b = log_of(1, new), log_of(2, new), log_of(2, old)

        for rest in [b[n:] for n in range(1, len(old_b) + 1)] + [old_b[-1:]]:
            self.assertIn("FAILED", self.verify(a + rest, "--since", since).stdout)
        succeeded(self.verify(a[1:] + b, "--since", second_after(a[1]["time_ms"] / 1000)))

        # A real restore does not vouch for an invented one.
        backdated = old_b[0] | {"time_ms": old_b[0]["time_ms"] - DAY * 1000}
        invented = a[0] | {"time_ms": old[-1]["time_ms"] + 60000}
        report = self.verify([backdated, *log_of(1, old), invented, *old_b, *new]).stdout
        self.assertRegex(report, "2 export .* misplaced ")

    def test_the_end_of_a_longer_old_log_does_not_hide_the_new_one(self):
        for _ in range(5):
            self.extend_export()
        old = self.records()
        new = self.restore(self.b, minutes=5)
        since = second_after(new[0]["time_ms"] / 1000 - 2)

        start = log_of(1, old) + log_of(2, old)[-1:]
        succeeded(self.verify(start + new, "--since", since))
        report = self.verify(start + log_of(1, new), "--since", since).stdout
        self.assertRegex(report, "2 export .* missing ")

    def test_servers_with_slow_clocks_join_after_two_restores(self):
        self.restore(self.b, minutes=5, lag_s=40)
        self.restore(self.c, minutes=10, lag_s=40)
        self.assertEqual(succeeded(self.verify()).stdout.count(" restored "), 4)

    def test_a_log_begins_again_only_with_a_restore(self):
        old = self.records()

        def first(server, after_s, op="audit.read"):
            record = log_of(server, old)[0]
            return record | {"time_ms": record["time_ms"] + (DAY + after_s) * 1000, "op": op}

        restore = first(1, 0, "cluster.restore")
        succeeded(self.verify([*old, first(2, -1), restore]))

        for added in (
            [first(2, 1)],
            [first(2, -1), first(1, 0, "cluster.recover")],
            [first(2, -2 * HOUR), restore],
            [first(2, -2), first(2, -1), restore],
            [first(2, -1), restore, first(2, 1)],
            [restore, first(2, -1), first(2, 1)],
        ):
            self.assertRegex(self.verify(old + added).stdout, "2 export .* misplaced ")

        # An invented restore must not make room for records before the real log.
        backdated = [first(2, -2 * DAY), *log_of(1, old)]
        soon = restore | {"time_ms": old[-1]["time_ms"] + 60000}
        for rest in ([restore, *log_of(2, old)], [soon, *log_of(2, old)], [*log_of(2, old), soon]):
            self.assertRegex(self.verify(backdated + rest).stdout, "2 export .* misplaced ")

    def test_a_server_gets_a_new_id_after_a_recovery(self):
        def is_committed():
            heads = self.cluster.connect("auditor/auditor").call(audit_heads={}).audit_heads
            return any(head.server == 2 for head in heads.committed)

        wait_until(is_committed, "the head of b's log is committed")
        self.cluster.stop()
        shutil.rmtree(self.b.directory)
        self.begin_history(self.b, "recover", "--yes")
        succeeded(self.verify())
        self.assertEqual(self.members()["b"], (3, "voter"))
