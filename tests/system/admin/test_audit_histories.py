# SPDX-License-Identifier: Apache-2.0
"""The audit log verifies when servers join a cluster that was restored or recovered."""

import json
import shutil
import time

import pytest

from fixture import backup, wait_until
from fixture.audit import encode, failures, parse, rechain, sign_checkpoint
from fixture.bootstrap import BootstrapTest
from fixture.clock import DAY, Clock
from fixture.enrollment import succeeded

pytestmark = pytest.mark.regression


def log_of(server, records):
    return [record for record in records if record["server"] == server]


def stored(directory):
    return parse("".join(path.read_text() for path in sorted(directory.glob("*.jsonl"))))


def chained(records):
    return parse("".join(rechain(records)))


def shifted(record, seconds):
    return record | {"time_ms": record["time_ms"] + seconds * 1000}


def second_after(time_s):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time_s + 1))


class NewHistory(BootstrapTest):
    def setUp(self):
        super().setUp()
        self.export = self.cluster.directory / "audit.jsonl"
        self.copies = self.a.directory / "data/audit/copies"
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

        # The commands do not read an empty log, so give it a first record.
        self.cluster.connect("auditor/auditor", server=server).call(audit_read={"server": 1})
        wait_until(lambda: self.heads(server).own.sequence, "the read is recorded")
        self.extend_export()

    def extend_export(self):
        succeeded(self.audit("tail"))  # each server records this
        succeeded(self.audit("checkpoint", "--out", "checkpoints"))
        succeeded(self.audit("export", "--out", self.export, "--cursor", "cursor"))

    def lengthen_logs(self, n):
        """Identical reads are recorded only once, so each one has another filter."""
        ends = {server: self.heads(server).own.sequence + n for server in (self.a, self.b)}
        for _ in range(n):
            succeeded(self.audit("search", "--request", f"{time.monotonic_ns():016x}"))

        wait_until(
            lambda: all(self.heads(server).own.sequence >= end for server, end in ends.items()),
            "the reads are recorded",
        )
        self.extend_export()

    def heads(self, server):
        connection = self.cluster.connect("auditor/auditor", server=server)
        return connection.call(audit_heads={}).audit_heads

    def wait_for_commit(self):
        wait_until(
            lambda: self.heads(self.b).own in self.heads(self.a).committed,
            "the head of b's log is committed",
        )

    def failures(self, records, since):
        report = json.loads(self.verify(records, "--since", since, "--json").stdout)
        return failures(report["findings"])

    def wait_for_copy(self):
        wait_until(lambda: self.heads(self.b).own in self.heads(self.a).copies, "a has b's log")

    def back_up(self, name):
        """Returns the shares."""
        options = ["--out", name, "--quorum", "1", "--shares", "1"]
        process = self.administer("operator", "backup", "create", *options)
        return backup.printed_shares(process.stdout)

    def run_on(self, server, *command, stdin=""):
        return succeeded(self.keymoot(*command, "--server-config", server.config, stdin=stdin))

    def begin_history(self, joiner):
        self.start(self.a)
        self.cluster.review()
        self.add(joiner)

    def restore(self, joiner, minutes, lag_s=0, returns_audit=None):
        """Restores a, `minutes` from now, and adds `joiner`. Returns the new records.

        `returns_audit` puts a's audit directory back "before" or "after" the command.
        """
        shares = self.back_up(f"{minutes}.kmb")
        self.cluster.stop()
        data = self.a.directory / "data"
        lost = data.rename(data.with_name(f"lost-{minutes}"))
        if returns_audit == "before":
            data.mkdir(mode=0o700)
            (lost / "audit").rename(data / "audit")
        shutil.rmtree(joiner.directory, ignore_errors=True)

        joiner.directory.mkdir()
        Clock(self.a).set_offset(minutes * 60)
        Clock(joiner).set_offset(minutes * 60 - lag_s)

        self.run_on(self.a, "restore", "--alone", "--yes", f"{minutes}.kmb", stdin=shares)
        if returns_audit == "after":
            (lost / "audit").rename(data / "audit")

        n_old = len(self.records())
        self.begin_history(joiner)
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
            self.assertRegex(report, "2 export .* missing .* before or after a restore")
            report = self.verify(log_of(1, old)[:1] + log_of(2, old) + new).stdout
            self.assertRegex(report, "1 export .* before the restore is truncated")

        forged = chained([b[0] | {"identity": "client/other"}, *b[1:]])
        self.assertRegex(self.verify(old + forged + a).stdout, "2 export .* changed ")
        self.assertRegex(self.verify(forged + a, "--since", since).stdout, "2 export .* changed ")

    def test_old_checkpoints_neither_excuse_nor_contradict_the_new_logs(self):
        old = self.records()
        since = second_after(time.time())
        self.restore(self.b, minutes=5)
        self.lengthen_logs(len(log_of(2, old)))

        new = self.records()[len(old) :]
        a, b, old_b = log_of(1, new), log_of(2, new), log_of(2, old)
        self.assertGreater(len(b), len(old_b))

        for rest in [b[n:] for n in range(1, len(old_b) + 1)] + [old_b[-1:]]:
            self.assertIn("FAILED", self.verify(a + rest, "--since", since).stdout)
        succeeded(self.verify(a[1:] + b, "--since", second_after(a[1]["time_ms"] / 1000)))

        # A real restore does not vouch for an invented one.
        backdated = old_b[0] | {"time_ms": old_b[0]["time_ms"] - DAY * 1000}
        invented = a[0] | {"time_ms": old[-1]["time_ms"] + 60000}
        report = self.verify([backdated, *log_of(1, old), invented, *old_b, *new]).stdout
        self.assertRegex(report, "2 export .* misplaced ")

    def restore_longer_logs(self, **options):
        """Returns the old logs of a and b, and their records since a restore."""
        self.lengthen_logs(30)
        self.wait_for_commit()
        self.extend_export()
        old = self.records()
        self.restore(self.b, minutes=5, **options)
        self.wait_for_commit()
        self.extend_export()

        new = self.records()[len(old) :]
        for server in (1, 2):
            self.assertGreater(len(log_of(server, old)), len(log_of(server, new)) + 1)
        return log_of(1, old), log_of(2, old), log_of(1, new), log_of(2, new)

    def forget_checkpoints_of_b(self, since_ms):
        """Leaves the checkpoints that there would be if b had been down for the later ones."""
        path = self.cluster.directory / "checkpoints"
        lines = path.read_text().splitlines(keepends=True)
        pairs = zip(lines, map(json.loads, lines))
        kept = [line for line, c in pairs if c["signer"] == 1 or c["time_ms"] < since_ms]
        path.write_text("".join(kept))

    def test_the_end_of_a_longer_old_log_does_not_hide_the_new_one(self):
        old_a, old_b, a, b = self.restore_longer_logs()
        since = second_after(a[0]["time_ms"] / 1000 - 2)
        ends = old_a[-1:] + old_b[-1:]

        self.assertEqual(self.failures(ends + a + b, since), [])
        self.assertEqual({row[1] for row in self.failures(ends, since)}, {1, 2})
        self.assertEqual(self.failures(ends + a, since), [("missing", 2, 1, len(b))])

    def test_a_forged_record_before_the_restore_does_not_hide_the_new_log(self):
        old_a, old_b, a, b = self.restore_longer_logs()
        self.forget_checkpoints_of_b(a[0]["time_ms"])
        since = second_after(a[0]["time_ms"] / 1000 - 2)
        forged = old_b[0] | {"time_ms": a[-1]["time_ms"] + 120000}

        self.assertEqual(self.failures([*old_a, old_b[-1], *b, *a], since), [])
        found = self.failures([*old_a, old_b[-1], forged, *a], since)
        self.assertEqual({row[1] for row in found}, {2})

    def test_an_old_log_does_not_hide_the_new_one_if_the_restore_is_omitted(self):
        old_a, old_b, a, _ = self.restore_longer_logs()
        now_s = time.time()
        since = second_after(now_s + 5 * 60)
        wait_until(lambda: time.time() > now_s + 1, "--since has passed")

        self.lengthen_logs(2)
        self.wait_for_commit()
        self.extend_export()
        self.forget_checkpoints_of_b(a[0]["time_ms"])
        a, b = log_of(1, self.records())[len(old_a) :], log_of(2, self.records())[len(old_b) :]
        self.assertGreater(len(old_b), len(b) + 1)

        self.assertEqual(self.failures(a[1:] + b[1:], since), [])
        self.assertEqual(self.failures(old_b[-1:] + a[1:], since), [("missing", 2, 1, len(b))])

    def test_each_restore_sets_aside_the_copies(self):
        self.lengthen_logs(10)
        self.wait_for_copy()
        logs = [log_of(2, self.records())]

        for minutes in (5, 10):
            logs.append(log_of(2, self.restore(self.b, minutes, returns_audit="before")))
            succeeded(self.verify())
            self.wait_for_copy()

        for name, log in zip(("2.old-1", "2.old-2", "2"), logs):
            self.assertEqual(stored(self.copies / name)[: len(log)], log)

    def test_all_members_are_restored_and_only_one_keeps_its_audit_directory(self):
        self.wait_for_copy()
        shares = self.back_up("all.kmb")
        self.cluster.stop()
        shutil.rmtree(self.a.directory / "data/raft")
        shutil.rmtree(self.b.directory / "data")

        heading = "\n[members]\n"
        files = {s.config: s.config.read_text().split(heading) for s in (self.a, self.b)}
        host, port = self.b.address
        members = files[self.a.config][1] + f"2 = b b {host}:{port} {host}:{port + 50}\n"
        for path, (settings, _) in files.items():
            path.write_text(settings + heading + members)

        command = ["restore", "all.kmb", "--yes"]
        self.assertIn("copies/2.old-1", self.run_on(self.a, *command, stdin=shares).stderr)

        # This is the state after an interruption before the last step.
        (self.a.directory / "data/raft").rename(self.a.directory / "data/raft.new-restore")
        for server in (self.a, self.b):
            self.run_on(server, *command, stdin=shares)
            self.start(server)

        self.cluster.review()
        for server in (self.a, self.b):
            self.cluster.operator(server=server).list_tokens()
        self.wait_for_copy()
        self.extend_export()
        succeeded(self.verify())
        self.assertEqual({path.name for path in self.copies.iterdir()}, {"2", "2.old-1"})

    def test_a_copy_that_is_put_back_after_the_restore_does_not_hide_the_new_log(self):
        old_a, old_b, a, _ = self.restore_longer_logs(returns_audit="after")
        since = second_after(time.time())

        # The export takes the copy for b's log, and misses the new records.
        self.assertIn("FAILED", self.verify().stdout)
        b = stored(self.b.directory / "data/audit")
        succeeded(self.verify(old_a + old_b + a + b))

        self.forget_checkpoints_of_b(time.time() * 1000)
        self.assertEqual(self.failures(a + b, since), [])
        self.assertEqual({row[1] for row in self.failures(old_b[-1:] + a, since)}, {2})

    def test_an_export_can_begin_at_any_record(self):
        def is_covered():
            n_exported = len(self.records())
            self.extend_export()
            return len(self.records()) == n_exported

        wait_until(is_covered, "a checkpoint covers the old records")
        self.restore(self.b, minutes=5)
        wait_until(is_covered, "a checkpoint covers the new records")
        records = self.records()

        for n, record in enumerate(records):
            since = second_after(record["time_ms"] / 1000 + 120)  # after its checkpoint
            self.assertEqual(self.failures(records[n:], since), [])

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
        report = succeeded(self.verify([*old, first(2, -1), restore])).stdout
        self.assertEqual(report.count("may not have happened"), 2)
        self.assertNotIn(" restored ", report)

        # An invented restore must not make room for records before the real log.
        backdated = [first(2, -2 * DAY), *log_of(1, old)]
        soon = restore | {"time_ms": old[-1]["time_ms"] + 60000}
        for rest in ([restore, *log_of(2, old)], [soon, *log_of(2, old)], [*log_of(2, old), soon]):
            self.assertRegex(self.verify(backdated + rest).stdout, "2 export .* misplaced ")

    def sign_as_b(self, records, **members):
        """Adds a checkpoint in which b names each of `records` as a head."""
        path = self.cluster.directory / "checkpoints"
        body = [each for each in parse(path.read_text()) if each["signer"] == 2][-1] | members
        names = "server", "seq", "hash", "first"
        body["heads"] = [{name: r[name] for name in names if name in r} for r in records]
        line = sign_checkpoint(body, self.b.directory / "server/server.key")
        path.write_text(path.read_text() + line)

    def assert_misplaced(self, server, records, *options):
        self.assertRegex(self.verify(records, *options).stdout, f"{server} export .* misplaced ")

    def test_a_peer_cannot_sign_a_log_before_the_real_one(self):
        records = self.records()
        forged = chained([shifted(log_of(1, records)[0], -10)])

        self.sign_as_b(forged, history="ab" * 16)
        self.assert_misplaced(1, forged + records)

    def test_a_peer_cannot_sign_an_earlier_log_whose_start_has_expired(self):
        records = self.records()
        forged = chained([shifted(log_of(1, records)[0], -10)] * 3)

        self.sign_as_b([forged[-1] | {"first": 2}], history="ab" * 16)
        self.assert_misplaced(1, forged[1:] + records)

    def test_a_peer_cannot_hide_the_records_before_the_first_own_head(self):
        a = log_of(1, self.records())

        self.sign_as_b(a[:1], time_ms=1000)
        rest = [record for record in self.records() if record != a[0]]
        found = self.failures(rest, second_after(time.time() - DAY))
        self.assertEqual(found, [("missing", 1, 1, 1)])

    def test_a_peers_backdated_record_does_not_stand_for_the_log_before_it(self):
        records = self.records()
        own = parse((self.cluster.directory / "checkpoints").read_text())[0]["heads"][0]
        self.assertEqual(own["server"], 1)
        a = log_of(1, records)[: own["seq"]]
        forged = chained([*a, shifted(a[-1], -2 * DAY)])[-1:]

        self.sign_as_b(log_of(1, records) + forged, time_ms=1000)
        found = self.failures(forged + log_of(2, records), second_after(time.time() - DAY))
        self.assertEqual(found, [("missing", 1, 1, len(a))])

    def test_invented_histories_cannot_displace_the_real_one(self):
        for n in range(33):
            self.sign_as_b(log_of(1, self.records())[:1], history=f"{n:032x}")
        self.assertRegex(self.verify().stdout, "1 export .* changed .* more than 32 histories")

    def test_the_checkpoint_of_an_empty_log_dates_its_first_record(self):
        records = self.records()
        first = records[-1] | {"server": 3, "seq": 1, "prev": "0" * 64}

        self.sign_as_b([{"server": 3, "seq": 0, "hash": "0" * 64}], signer=3,
                       time_ms=first["time_ms"])
        self.sign_as_b(records[-1:], time_ms=first["time_ms"] + 1000)
        succeeded(self.verify([*records, first]))
        self.assert_misplaced(3, [*records, shifted(first, -DAY)])

    def test_a_peer_cannot_backdate_records_in_a_log_after_the_real_one(self):
        records = self.records()
        first = log_of(1, records)[0]
        forged = chained([shifted(first, DAY), first])

        self.sign_as_b(forged[-1:], history="ab" * 16)
        self.assert_misplaced(1, records + forged)

    def test_a_peer_cannot_backdate_the_heads_that_a_server_has_signed(self):
        records = self.records()

        self.sign_as_b(log_of(1, records), time_ms=1000)
        found = self.failures(log_of(2, records), second_after(time.time() - DAY))
        self.assertEqual([row[:2] for row in found], [("missing", 1)])

    def test_the_start_of_a_log_cannot_stand_for_an_earlier_log(self):
        records = self.records()
        first = log_of(1, records)[0]

        self.sign_as_b([first])  # as an honest peer does that lags behind
        succeeded(self.verify())
        self.assert_misplaced(1, chained([first, shifted(first, -1)]) + records)

    def test_records_before_a_restore_cannot_be_dated_after_it(self):
        old = self.records()
        new = self.restore(self.b, minutes=5)
        a = log_of(1, old)

        forged = chained([*a, shifted(a[-1], DAY), a[-1]])
        self.assert_misplaced(1, forged + log_of(2, old) + new)

    def test_further_invented_logs_excuse_nothing(self):
        a, first = log_of(1, self.records()), log_of(2, self.records())[0]
        since = ["--since", second_after(time.time())]

        self.assert_misplaced(2, [*a, shifted(first, -DAY), shifted(first, DAY)], *since)
        self.assert_misplaced(2, a + [shifted(first, DAY + n) for n in range(100)], *since)

    def test_a_server_gets_a_new_id_after_a_recovery(self):
        self.wait_for_commit()
        self.wait_for_copy()
        self.cluster.stop()
        shutil.rmtree(self.b.directory)

        (self.copies / "3").mkdir()  # of a log whose head was never committed
        self.run_on(self.a, "recover", "--yes")
        self.assertEqual({path.name for path in self.copies.iterdir()}, {"2", "3.old-1"})

        self.begin_history(self.b)
        succeeded(self.verify())
        self.assertEqual(self.members()["b"], (3, "voter"))
