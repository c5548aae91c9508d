# SPDX-License-Identifier: Apache-2.0
"""`keymoot audit` finds the records of all servers, and every change to them."""

import base64
import json
import secrets
import shutil
import ssl
import subprocess
import time

import pytest

from fixture import BUILD, TEST_POLICY, ClusterTest, is_ok, made, mechanism, wait_until, wire
from fixture.audit import ALL_RECORDS, Auditor, encode, failures, parse, rechain
from fixture.audit import sign_checkpoint
from fixture.backup import restore, take_backup
from fixture.impostor import Impostor
from fixture.members import reissue, replace, wait_until_bound

USES = 5  # of the key on each server
MANY_USES = 4200  # enough to be copied as a compressed segment
DAY_MS = 24 * 3600 * 1000


def next_second():
    """Waits for the next whole second, and returns it as a value for --since."""
    second = int(time.time()) + 1
    wait_until(lambda: time.time() > second, "the second has begun")
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))


def is_use(record):
    return (record["op"], record["rv"], record["outcome"]) == ("use.encrypt", 0, "answer")


def sign_again(checkpoint, certificate):
    """Returns the line of a checkpoint, signed with the key that lies beside `certificate`."""
    body = checkpoint.partition(',"signature":')[0]
    command = ["openssl", "dgst", "-sha256", "-sign", certificate.with_suffix(".key")]
    signature = subprocess.check_output(command, input=f"keymoot audit checkpoint\0{body}".encode())

    signature_text = base64.b64encode(signature).decode()
    certificate_text = base64.b64encode(ssl.PEM_cert_to_DER_cert(certificate.read_text())).decode()
    return f'{body},"signature":"{signature_text}","certificates":["{certificate_text}"]}}\n'


class AuditTest(ClusterTest):
    def start(self, size=3, policy=None):
        """Starts a cluster in which client/app has used the key "card" on every server."""
        self.cluster = self.start_cluster(size, policy=policy)
        self.auditor = Auditor(self.cluster)
        self.user = self.cluster.new_token()
        self.key = self.user.generate_aes(LABEL=b"card")
        for server in self.cluster.servers:
            self.use_key(server)
            self.auditor.wait_for_record(server, "use.encrypt", USES)

    def use_key(self, server, times=USES):
        user = self.cluster.connect("client/app", self.user.token, self.user.ticket, server)
        for _ in range(times):
            self.assert_ok(user.encrypt(self.key))

    def use_key_often(self, server):
        """Uses the key MANY_USES times, in batches of which the server may serve only a part."""
        user = self.cluster.connect("client/app", self.user.token, self.user.ticket, server)
        use = {"operation": "ENCRYPT", "key": {"id": self.key.id}, "data": bytes(16)}
        message = user.request(use=use | {"mechanism": mechanism("AES_ECB")}).SerializeToString()

        left = MANY_USES
        while left > 0:
            reply = user.call(batch={"messages": [message] * min(left, 8)}, token=None, ticket=None)
            for each in map(wire.Reply.FromString, self.assert_ok(reply).batch.messages):
                if each.verdict == wire.Reply.ANSWER:
                    self.assert_ok(each)
                    left -= 1
        self.auditor.wait_for_record(server, "use.encrypt", MANY_USES + USES)

    def uses(self, *options):
        return list(filter(is_use, self.auditor.search(*options)))

    def exported_lines(self):
        return self.auditor.export_file.read_text().splitlines(keepends=True)

    def assert_complete(self, records):
        """Asserts that each server's records are there once and in order."""
        for server in {record["server"] for record in records}:
            numbers = [record["seq"] for record in records if record["server"] == server]
            self.assertEqual(numbers, list(range(1, len(numbers) + 1)))


class Offline(AuditTest):
    def test_verification_names_each_kind_of_tampering(self):
        self.start()
        self.auditor.checkpoint()
        self.auditor.export()
        self.cluster.stop()

        findings = self.auditor.verify_offline()
        intact = {row["server"] for row in findings if row["result"] == "intact"}
        self.assertEqual(intact, {1, 2, 3})
        end = next(row["last"] for row in findings if row["server"] == 2)

        others = [line for line in self.exported_lines() if json.loads(line)["server"] != 2]
        log = [line for line in self.exported_lines() if line not in others][:end]
        records = parse("".join(log))
        forged = records[2] | {"identity": "spiffe://test/client/other"}
        drop = records[-1] | {"op": "audit.drop", "args": {"first": 1, "last": 2, "cause": "quota"}}
        unknown = encode(records[0] | {"server": 9})

        cases = {
            "edited": ([*log[:2], log[2].replace('"rv":0', '"rv":5'), *log[3:]], "changed", 3, 3),
            "rehashed": ([*log[:2], encode(forged), *log[3:]], "changed", 3, 4),
            "removed": ([*log[:2], *log[3:]], "missing", 3, 3),
            "start removed": (log[2:], "missing", 1, 2),
            "swapped": ([*log[:2], log[3], log[2], *log[4:]], "misplaced", 3, 3),
            "repeated": ([*log[:3], *log[2:]], "misplaced", 3, 3),
            "inserted": ([*log[:2], encode(forged), *log[2:]], "misplaced", 3, 3),
            "truncated": (log[:-1], "missing", end, end),
            "cut in a line": ([*log[:-1], log[-1][:-10]], "missing", end, end),
            "server removed": ([], "missing", 1, end),
            "forged drop": ([*log[2:-1], *rechain([records[-1], drop])], "missing", 1, 2),
        }
        for name, (lines, result, first, last) in cases.items():
            with self.subTest(name):
                found = failures(self.auditor.verify_offline(others + lines, status=1))
                self.assertEqual([row for row in found if row[1]], [(result, 2, first, last)])

        with self.subTest("recomputed"):
            lines = rechain([*records[:2], forged, *records[3:]])
            (found,) = failures(self.auditor.verify_offline(others + lines, status=1))
            self.assertEqual(found[:2], ("changed", 2))
            self.assertIn(3, range(found[2], found[3] + 1))

        with self.subTest("server inserted"):
            found = failures(self.auditor.verify_offline([*others, *log, unknown], status=1))
            self.assertEqual(found, [("misplaced", 9, 1, 1)])

        with self.subTest("appended"):
            lines = log[:-1] + rechain([records[-1], forged])
            findings = self.auditor.verify_offline(others + lines)
            rows = [(row["result"], row["last"]) for row in findings if row["server"] == 2]
            self.assertEqual(rows, [("intact", end), ("uncovered", end + 1)])

        with self.subTest("checkpoint edited"):
            path = self.auditor.checkpoint_file
            path.write_text(path.read_text().replace(f'"seq":{end},', f'"seq":{end - 1},'))
            findings = self.auditor.verify_offline(status=1)
            self.assertIn("changed after it was signed", findings[0]["details"])

    def test_root_cannot_rewrite_what_a_kept_checkpoint_covers(self):
        """The only server has no copies elsewhere, and root signs checkpoints with its key."""
        self.start(size=1)
        self.auditor.checkpoint()
        self.auditor.export()
        path = self.auditor.checkpoint_file
        kept = path.read_text()

        lines = rechain(parse("".join(self.exported_lines()).replace("client/app", "client/ann")))
        checkpoint = json.loads(kept)
        for head in checkpoint["heads"]:
            head["hash"] = json.loads(lines[head["seq"] - 1])["hash"]

        # The forgery is complete: it passes unless the auditor has kept the real checkpoint.
        for shift_ms in -1, 1:
            time_ms = checkpoint["time_ms"] + shift_ms
            key_file = self.cluster.directory / "pki/a.key"
            forged = sign_checkpoint(checkpoint | {"time_ms": time_ms}, key_file)
            path.write_text(forged)
            self.auditor.verify_offline(lines)

            path.write_text(kept + forged)
            self.assertTrue(failures(self.auditor.verify_offline(lines, status=1)))

    @pytest.mark.regression
    def test_forged_additions_fail_or_are_reported_as_claims(self):
        self.start(size=1)
        self.auditor.checkpoint()
        self.auditor.export()
        lines = self.exported_lines()
        last = json.loads(lines[-1])
        old = last | {"time_ms": last["time_ms"] - DAY_MS}
        start = last | {"seq": 1, "prev": "0" * 64, "time_ms": last["time_ms"] + DAY_MS}
        unknown, restored = start | {"server": 7}, start | {"op": "cluster.restore"}

        for records in ([last, old], [unknown, old | {"server": 7}], [restored, old]):
            added = [line for line in rechain(records) if line != lines[-1]]
            found = failures(self.auditor.verify_offline(lines + added, status=1))
            self.assertEqual([row[0] for row in found], ["misplaced"])

        for record, doubt in ((unknown, "may not exist"), (restored, "may not have happened")):
            findings = self.auditor.verify_offline([*lines, encode(record)])
            self.assertNotIn("restored", [row["result"] for row in findings])
            self.assertIn(doubt, findings[-1]["details"])

        n = sum(row["last"] - row["first"] + 1 for row in findings if row["result"] == "uncovered")
        files = ["--export", self.cluster.directory / "edited.jsonl"]
        process = self.auditor.run("verify", *files, "--checkpoints", self.auditor.checkpoint_file)
        self.assertRegex(process.stdout.splitlines()[-1], rf" {n} record.* NOT COVERED")

    def forge_drop(self, cause, later_ms=0):
        """Cuts the uses of the key from a stopped server's log. Returns the last one's number."""
        self.start(size=1)
        (server,) = self.cluster.servers
        self.user.generate_aes()
        self.auditor.wait_for_copies()
        self.auditor.checkpoint()
        self.auditor.export()
        self.cluster.stop()

        (path,) = server.directory.glob("data/audit/*.jsonl")
        records = parse(path.read_text())
        cut = max(record["seq"] for record in records if record["op"] == "use.encrypt")
        drop = {"op": "audit.drop", "args": {"first": 1, "last": cut, "cause": cause}}
        drop["time_ms"] = records[-1]["time_ms"] + later_ms
        path.unlink()
        path = path.with_stem(str(cut + 1).zfill(len(path.stem)))
        path.touch(mode=0o600)
        path.write_text("".join(rechain([*records[cut:], records[-1] | drop])))

        self.cluster.start()
        self.use_key(server)
        self.auditor.wait_for_copies()
        self.assertIn("never committed and may be forged", server.log())
        self.auditor.checkpoint()
        self.auditor.export()

        found = failures(self.auditor.verify_offline(self.exported_lines()[cut:], status=1))
        self.assertEqual(found, [("missing", 1, 1, cut)])
        return cut

    @pytest.mark.regression
    def test_a_forged_expiry_fails_even_if_it_is_postdated(self):
        cut = self.forge_drop("retention", later_ms=500 * DAY_MS)
        self.assertEqual(failures(self.auditor.verify_online(status=1)), [("missing", 1, 1, cut)])

    @pytest.mark.regression
    def test_a_forged_drop_for_the_quota_fails_offline_and_is_pointed_out_online(self):
        self.forge_drop("quota")
        self.assertIn("of 1 log are ABSENT", self.auditor.run("verify").stdout.splitlines()[-1])

    def test_since_excuses_only_older_records(self):
        self.start(size=1)
        self.auditor.export()
        n_old = len(self.exported_lines())
        self.auditor.checkpoint()
        since = next_second()

        self.use_key(self.cluster.servers[0])
        self.auditor.wait_for_record(self.cluster.servers[0], "use.encrypt", 2 * USES)
        self.auditor.checkpoint()
        self.auditor.export()
        new = self.exported_lines()[n_old:]

        self.assertEqual(self.auditor.verify_offline(new, since=since)[0]["result"], "omitted")
        self.auditor.verify_offline(new, status=1)
        self.auditor.verify_offline(new[3:], since=since, status=1)
        self.auditor.verify_offline([], since=since, status=1)

    @pytest.mark.regression
    def test_only_servers_of_the_cluster_can_sign_checkpoints(self):
        self.start(size=1)
        self.auditor.checkpoint()
        self.auditor.export()
        self.auditor.verify_offline()

        path, pki = self.auditor.checkpoint_file, self.cluster.directory / "pki"
        path.write_text(sign_again(path.read_text(), pki / "a.crt"))
        self.auditor.verify_offline()

        for name in ("app", "ops", "auditor"):
            path.write_text(sign_again(path.read_text(), pki / f"{name}.crt"))
            findings = self.auditor.verify_offline(status=1)
            self.assertIn(f"/{name} is not a server", findings[0]["details"])

        other = Auditor(self.start_cluster())
        other.checkpoint()
        self.auditor.checkpoint_file = other.checkpoint_file
        findings = self.auditor.verify_offline(status=1)
        self.assertIn("no certificate from this CA", findings[0]["details"])

    def test_checkpoints_span_a_new_certificate_and_a_restore(self):
        self.start()
        directory = self.auditor.checkpoint_file = self.cluster.directory / "checkpoints"
        directory.mkdir()
        backup = take_backup(self.cluster)
        self.auditor.checkpoint()

        reissue(self.cluster, self.cluster.servers[0])
        wait_until_bound(self.cluster)
        self.auditor.checkpoint()
        self.auditor.export()
        before = self.exported_lines()
        checkpoints = parse("".join(path.read_text() for path in directory.iterdir()))
        self.assertEqual(len({line["certificates"][0] for line in checkpoints}), 4)

        restore(self.cluster, backup)
        self.user = self.user.without_login().login()
        for server in self.cluster.servers:
            self.use_key(server, times=40)
        self.auditor.checkpoint()
        self.assertIn("has begun again", self.auditor.export().stderr)

        results = [row["result"] for row in self.auditor.verify_offline()]
        self.assertEqual((results.count("restored"), results.count("intact")), (3, 6))
        after = self.exported_lines()[len(before) :]
        self.assert_complete(parse("".join(after)))
        for half in (before, after):
            found = failures(self.auditor.verify_offline(half, status=1))
            self.assertEqual({row[1] for row in found}, {1, 2, 3})
        self.auditor.verify_online()

    def test_the_export_notices_a_restore_in_the_copies_of_a_server_that_is_down(self):
        self.start()
        backup = take_backup(self.cluster)
        self.auditor.checkpoint()
        self.auditor.export()

        restore(self.cluster, backup)
        self.user = self.user.without_login().login()
        down = self.cluster.servers[2]
        self.use_key(down, times=40)
        self.auditor.wait_for_record(down, "use.encrypt", 40)
        self.auditor.wait_for_copies()
        down.stop()
        for server in self.cluster.servers[:2]:
            self.use_key(server)

        self.auditor.attempt("checkpoint", "--out", self.auditor.checkpoint_file)
        self.assertIn("server 3 has begun again", self.auditor.export().stderr)
        self.auditor.verify_offline()


class Searching(AuditTest):
    def test_a_search_shows_who_used_a_key_and_what_else_they_touched(self):
        self.start(policy=TEST_POLICY)
        a, b, _ = self.cluster.servers
        thief = self.cluster.connect("client/other", self.user.token, server=b).login()
        second = self.user.generate_aes(LABEL=b"backup key")
        self.assert_ok(thief.set(self.key, LABEL=b"harmless"))
        self.assert_ok(thief.encrypt(self.key))
        self.assert_ok(thief.encrypt(second))
        self.assert_refused(thief.wrap(second, self.key), "KEY_FUNCTION_NOT_PERMITTED")
        self.auditor.wait_for_record(b, "key.wrap")

        uses = self.uses("--key", "card")
        self.assertEqual(len(uses), 3 * USES + 1)
        self.assertEqual(uses, self.uses("--key", self.key.id.hex()))
        self.assertEqual(uses, sorted(uses, key=lambda record: record["time_ms"]))
        self.assertEqual(len(self.uses("--identity", "client/other")), 2)
        self.assertEqual(len(self.uses("--token", "shared", "--since", "1d")), 3 * USES + 2)
        self.assertEqual(len(self.uses("--since", "yesterday")), 3 * USES + 2)
        self.assertEqual(self.uses("--until", "yesterday"), [])
        for options in (["--until", "1d"], ["--since", "2099-01-01"]):
            self.assertEqual(self.uses(*options), [])
        self.assertEqual([record["op"] for record in self.auditor.search("--denied")], ["key.wrap"])

        use = {"operation": "ENCRYPT", "key": {"id": second.id}, "data": bytes(16)}
        self.assert_ok(self.user.call(id=0xABC, use=use | {"mechanism": mechanism("AES_ECB")}))
        self.auditor.wait_for_record(a, "use.encrypt", USES + 1)
        self.assertEqual(len(self.uses("--request", f"{0xABC:016x}")), 1)

        options = ["search", "--key", "card", "--summary"]
        summary = json.loads(self.auditor.run(*options, "--json").stdout)
        columns = ("identity", "key", "operation", "count", "denied")
        tables = summary["matches"], summary["others"]
        matches, others = ([tuple(map(row.get, columns)) for row in table] for table in tables)
        self.assertIn(("client/app", "card", "use.encrypt", 3 * USES, 0), matches)
        self.assertIn(("client/other", "harmless", "use.encrypt", 1, 0), matches)
        self.assertIn(("client/other", "backup key", "key.wrap", 1, 1), others)
        self.assertRegex(self.auditor.run(*options).stdout, r"(?s)What else.*backup key")

        text = self.auditor.run("search", "--denied").stdout
        self.assertRegex(text, r'Z 2:\d+ client/other key.wrap denied .* key="backup key" ')

    def test_the_summary_counts_a_key_pair_once(self):
        self.start(size=1)
        create = "key create www --token shared --algorithm ec-p256".split()
        self.cluster.run(*create, config=self.cluster.directory / "officer.conf")
        wait_until(lambda: len(self.auditor.search("--key", "www")) >= 2, "the outcome's record")

        text = self.auditor.run("search", "--key", "www", "--summary").stdout
        counts = [line.split()[-8:-4] for line in text.splitlines() if " www " in line]
        self.assertEqual(counts, [["1", "0", "0", "1"]])

    @pytest.mark.regression
    def test_a_search_follows_copies_and_finds_the_deletion_of_the_token(self):
        self.start(size=1)
        (server,) = self.cluster.servers
        copy = made(self.user.copy(self.key, LABEL=b"scratch"))
        since = next_second()

        self.assert_ok(self.user.encrypt(copy))
        self.assert_ok(self.user.encrypt(made(self.user.copy(copy, LABEL=b""))))
        self.assert_ok(self.user.encrypt(self.user.generate_aes(LABEL=b"unrelated")))
        officer = self.cluster.directory / "officer.conf"
        listed = self.cluster.run("key", "list", "--token", "shared", "--json", config=officer)
        self.cluster.run("token", "destroy", "shared", "--yes", config=officer)
        self.auditor.wait_for_record(server, "token.delete", 2)

        fingerprint = self.uses("--key", "card")[0]["objects"][0]["fingerprint"]
        self.assertIn(fingerprint, listed)
        for name in ("card", self.key.id.hex(), fingerprint):
            self.assertEqual(len(self.uses("--key", name, "--since", since)), 2)
            self.assertEqual(self.auditor.search("--key", name)[-1]["op"], "token.delete")

        summary = self.auditor.run("search", "--key", "card", "--summary", "--json").stdout
        rows = [row for row in json.loads(summary)["matches"] if row["operation"] == "token.delete"]
        self.assertEqual([(row["count"], row["proposed"]) for row in rows], [(1, 1)])

    def test_following_shows_new_records_and_does_not_feed_itself(self):
        self.start()
        self.assertEqual(len(self.auditor.run("tail", "--lines", "7").stdout.splitlines()), 7)

        output = self.cluster.directory / "followed"
        command = [BUILD / "keymoot", "audit", "tail", "--follow", "--lines", "1000", "--json"]
        with open(output, "w") as file:
            process = subprocess.Popen([*command, "--config", self.auditor.config], stdout=file)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)

        for done, server in enumerate(self.cluster.servers * 2, start=3 * USES + 1):
            self.use_key(server, times=1)
            wait_until(lambda: output.read_text().count("use.encrypt") == done, "it is printed")

        records = parse(output.read_text().rpartition("\n")[0])
        self.assert_complete(records)
        reads = [record["server"] for record in records if record["op"] == "audit.read"]
        self.assertEqual(sorted(reads), [1, 2, 3])

    def test_labels_and_hostile_servers_cannot_write_to_the_terminal(self):
        self.start()
        a, _, c = self.cluster.servers
        self.user.generate_aes(LABEL='é\x1b[2J\n" ok'.encode())
        self.auditor.wait_for_record(a, "key.generate", 4)
        self.assertIn(r""" new='é\x1b[2J\x0a" ok' """, self.auditor.run("tail").stdout)

        self.auditor.wait_for_copies()
        heads = self.cluster.auditor(server=c).call(audit_heads={}).audit_heads
        line = encode({"seq": 1, "prev": "0" * 64, "server": 3, "time_ms": 1, "op": "X"})
        impostor = Impostor(self.cluster, c)
        self.addCleanup(impostor.close)

        for lines in (line.replace("X", "\x1b[2J"), line * 2, "\n"):
            page = {"first": 1, "last": 1, "lines": lines.encode()}
            impostor.answer = lambda request: (
                {"audit_read": page} if request.HasField("audit_read") else {"audit_heads": heads}
            )
            process = self.auditor.run("search", "--json", "--key", self.key.id.hex())
            self.assertIn("server c: it sent invalid records", process.stderr)
            self.assertEqual(process.stdout.count("use.encrypt"), 3 * USES)

        heads.checkpoint = b'{"checkpoint":1,"signature":"AAAA"}\n'
        self.auditor.checkpoint(status=3)
        self.assertEqual(len(parse(self.auditor.checkpoint_file.read_text())), 2)

    def test_a_server_cannot_sign_a_checkpoint_under_another_id(self):
        self.start()
        c = self.cluster.servers[2]
        request = {"wants_checkpoint": True}
        heads = self.cluster.auditor(server=c).call(audit_heads=request).audit_heads
        forged = json.loads(heads.checkpoint) | {"signer": 1}
        heads.checkpoint = sign_checkpoint(forged, self.cluster.directory / "pki/c.key").encode()
        heads.own.server = 1
        for member in heads.members:
            member.id = 4 - member.id

        impostor = Impostor(self.cluster, c)
        self.addCleanup(impostor.close)
        impostor.reply = {"audit_heads": heads}

        self.auditor.checkpoint(status=3)
        lines = parse(self.auditor.checkpoint_file.read_text())
        self.assertEqual([line["signer"] for line in lines], [1, 2])

    def test_only_auditors_and_officers_read_and_only_with_a_lease(self):
        self.start()
        self.cluster.run("audit", "tail", config=self.cluster.directory / "officer.conf")
        self.assertEqual(self.cluster.keymoot("audit", "tail").returncode, 11)

        self.cluster.run("audit", "tail", config=self.cluster.config("auditor/eve"))
        officer = self.cluster.directory / "officer.conf"
        self.cluster.run("identity", "revoke", "auditor/eve", "--yes", config=officer)
        process = self.cluster.keymoot("audit", "tail", config=self.cluster.config("auditor/eve"))
        self.assertEqual((process.returncode, process.stdout), (11, ""))

        a, b, c = self.cluster.servers
        b.stop()
        c.stop()
        reader = self.cluster.auditor(server=a)
        read = {"server": a.id, "to": ALL_RECORDS}
        wait_until(lambda: not is_ok(reader.call_once(audit_read=read)), "the lease has ended")
        self.auditor.run("tail", "--timeout", "1", status=3)


class Exporting(AuditTest):
    def test_an_interrupted_export_neither_loses_nor_repeats_records(self):
        self.start()
        path, cursor = self.auditor.export_file, self.auditor.cursor_file
        self.auditor.export()

        # Interrupted in a line, after a line, and just before the cursor was saved.
        for n_batches, lost_bytes in enumerate((10, None, 0), start=2):
            old_cursor = cursor.read_bytes()
            for server in self.cluster.servers:
                self.use_key(server)
                self.auditor.wait_for_record(server, "use.encrypt", n_batches * USES)
            self.auditor.export()

            lost_bytes = len(self.exported_lines()[-1]) if lost_bytes is None else lost_bytes
            with open(path, "r+") as file:
                file.truncate(path.stat().st_size - lost_bytes)
            cursor.write_bytes(old_cursor)
            self.auditor.export()

        cursor.unlink()
        self.auditor.export()
        rotated = path.rename(path.with_name("rotated"))

        a = self.cluster.servers[0]
        self.use_key(a, times=3000)  # more than a page
        self.auditor.wait_for_record(a, "use.encrypt", 3000 + 4 * USES)
        self.auditor.checkpoint()
        self.auditor.export()

        text = rotated.read_text() + path.read_text()
        self.assert_complete(parse(text))
        self.auditor.verify_offline([text])

    def test_a_mistyped_path_damages_nothing(self):
        self.start(size=1)
        key = self.cluster.directory / "pki/ca.key"
        content = key.read_bytes()

        for arguments in (["export", "--out"], ["export", "--cursor"], ["checkpoint", "--out"]):
            self.auditor.run(*arguments, key, status=1)
        self.assertEqual(key.read_bytes(), content)


class Copies(AuditTest):
    def lose_disk(self, server):
        server.kill()
        shutil.rmtree(server.directory / "data")

    def test_records_survive_the_loss_of_every_disk_in_turn(self):
        self.start()
        wait_until_bound(self.cluster)
        expected = self.uses()

        for server in self.cluster.servers:
            self.auditor.wait_for_copies()
            self.lose_disk(server)

            process = self.auditor.run("search", "--json")
            self.assertIn(f"server {server.name}: it is down", process.stderr)
            self.assertEqual(process.stdout.count("use.encrypt"), len(expected))
            self.auditor.checkpoint(status=3)
            self.auditor.verify_online(status=3)

            (server.directory / "data").mkdir()
            replace(self.cluster, server)

        self.auditor.wait_for_copies()
        self.assertEqual(self.uses(), expected)
        self.auditor.checkpoint()
        self.auditor.export()
        self.auditor.verify_offline()
        self.auditor.verify_online()

    def test_a_holder_catches_up_and_missing_records_are_reported(self):
        self.start()
        a, b, c = self.cluster.servers
        b.stop()
        self.use_key_often(a)
        b.start()
        self.auditor.wait_for_copies()

        # So many records come compressed, long before a plain segment would be closed.
        usage = subprocess.check_output(["du", "-sb", b.directory / "data/audit/copies/1"])
        self.assertLess(int(usage.split()[0]), MANY_USES * 100)

        c.stop()
        shutil.rmtree(c.directory / "data/audit/copies")
        a.stop()
        c.start()
        self.cluster.operator(server=c).list_tokens()
        self.assertEqual(len(self.uses()), MANY_USES + 3 * USES)

        b.stop()
        shutil.rmtree(b.directory / "data/audit/copies")
        b.start()
        self.cluster.operator(server=b).list_tokens()
        self.assertRegex(self.auditor.run("search", status=3).stderr, "of server 1 are missing")
        self.auditor.export(status=3)

        a.start()
        self.cluster.operator(server=a).list_tokens()
        self.auditor.checkpoint()
        self.auditor.export()
        self.auditor.verify_offline()

    def test_a_holder_catches_up_past_an_edited_record(self):
        self.start()
        a, b, _ = self.cluster.servers
        b.stop()
        self.use_key_often(a)

        (path,) = a.directory.glob("data/audit/*.jsonl")
        with open(path, "r+b") as file:
            file.seek(path.read_bytes().index(b"client/app", path.stat().st_size // 2))
            file.write(b"client/bob")
        b.start()
        self.auditor.wait_for_copies()

        reader = self.cluster.auditor(server=b)
        read, lines = {"server": a.id, "from": 1, "to": ALL_RECORDS}, b""
        while (page := reader.call(audit_read=read).audit_read).first:
            read["from"], lines = page.last + 1, lines + page.lines
        self.assertEqual(sum(map(is_use, parse(lines))), MANY_USES + USES - 1)
        self.assertNotIn(b"client/bob", lines)

    def test_another_member_stands_in_while_both_holders_are_down(self):
        self.start(size=5)
        a, b, c, d, _ = self.cluster.servers
        b.stop()
        c.stop()
        self.use_key(a)
        self.auditor.wait_for_record(a, "use.encrypt", 2 * USES)
        end = self.cluster.auditor(server=a).call(audit_heads={}).audit_heads.own.sequence

        reader = self.cluster.auditor(server=d)
        read = {"server": a.id, "from": 1, "to": end}
        wait_until(lambda: reader.call(audit_read=read).audit_read.last == end, "d has a copy")

    def test_a_copy_outlasts_a_rewritten_original(self):
        self.start()
        c = self.cluster.servers[2]
        expected = self.uses()
        self.auditor.wait_for_copies()
        self.auditor.verify_online()
        self.auditor.wait_for_copies()

        c.stop()
        (path,) = c.directory.glob("data/audit/*.jsonl")
        records = parse(path.read_text())
        innocent = [record | {"op": "login.user"} for record in records]
        path.write_text("".join(rechain(innocent)))
        c.start()
        self.use_key(c, times=1)
        self.auditor.wait_for_record(c, "audit.damage")
        self.auditor.wait_for_copies()

        findings = self.auditor.verify_online(status=1)
        self.assertEqual({row[1] for row in failures(findings)}, {3})

        self.assertEqual(self.uses()[: len(expected)], expected)

    def test_a_search_fills_an_edited_record_from_a_copy(self):
        self.start()
        c = self.cluster.servers[2]
        expected = self.uses()
        self.auditor.wait_for_copies()

        (path,) = c.directory.glob("data/audit/*.jsonl")
        with open(path, "r+b") as file:
            file.seek(path.read_bytes().index(b"client/app"))
            file.write(b"client/bob")

        self.assertEqual(self.uses("--identity", "client/app"), expected)
        first = next(record["seq"] for record in expected if record["server"] == 3)
        self.assertIn(("missing", 3, first, first), failures(self.auditor.verify_online(status=1)))

    def test_a_server_can_append_only_to_the_copy_of_its_own_log(self):
        self.start()
        self.auditor.wait_for_copies()
        a, b, c = self.cluster.servers
        b.stop()
        hostile = self.cluster.connect("server/b", server=a)

        def append(server_id, **members):
            head = self.assert_ok(hostile.call(audit_copy={"server": server_id})).audit_copy
            record = {"seq": head.sequence + 1, "prev": head.hash.hex(), "server": server_id}
            line = encode(record | {"time_ms": 1} | members)
            return hostile.call(audit_copy={"server": server_id, "lines": line.encode()})

        for other in (a.id, c.id, 99):
            self.assert_refused(append(other), "ACTION_PROHIBITED")
            packed = hostile.call(audit_copy={"server": other, "segment": b"x"})
            self.assert_refused(packed, "ACTION_PROHIBITED")
        packed = hostile.call(audit_copy={"server": b.id, "segment": b"x"})
        self.assert_refused(packed, "FUNCTION_FAILED")
        self.assert_refused(append(b.id, server=c.id), "FUNCTION_FAILED")
        self.assert_refused(append(b.id, prev="0" * 64), "FUNCTION_FAILED")
        self.assert_ok(append(b.id))


class Retention(AuditTest):
    def set_limits(self, limits):
        lines = self.cluster.run("policy", "show").splitlines()
        kept = [line for line in lines if not line.startswith("audit:")]
        self.cluster.apply_policy("\n".join([*kept, f"audit: {{{limits}}}\n"]))

    def try_key(self):
        noise = secrets.token_urlsafe(192)  # which compression cannot remove
        use = {"operation": "ENCRYPT", "key": {"id": self.key.id}, "data": bytes(16)}
        return self.user.call_once(use=use | {"mechanism": mechanism("AES_ECB")}, program=noise)

    def test_dropped_records_are_reported_as_such_and_hide_nothing(self):
        self.start(size=1)
        self.set_limits("quota: 1MiB, protect: none, when_full: drop-oldest")
        self.auditor.checkpoint()
        self.auditor.export()
        old = self.exported_lines()

        reader = self.cluster.auditor()
        oldest = {"server": 1, "from": 1, "to": len(old) + 1}
        while reader.call(audit_read=oldest).audit_read.first:
            for _ in range(500):
                self.try_key()
        self.auditor.wait_for_record(self.cluster.servers[0], "audit.drop")
        self.set_limits("quota: 1GiB")

        self.auditor.checkpoint()
        self.assertIn("are missing", self.auditor.export(status=3).stderr)
        new = self.exported_lines()[len(old) :]

        self.assertIn("should have them", self.auditor.verify_offline(new, status=1)[0]["details"])
        self.assertEqual(self.auditor.verify_online()[0]["result"], "dropped")
        self.assertIn("no longer stored", self.auditor.run("search", "--denied").stderr)

        (finding,) = self.auditor.verify_offline(status=1)
        self.assertRegex(finding["details"], "dropped them .* not exported in time")

        # An auditor who began after the drop never had the records.
        path = self.auditor.checkpoint_file
        path.write_text(path.read_text().splitlines(keepends=True)[-1])
        self.assertEqual(self.auditor.verify_offline(new)[0]["result"], "dropped")

        removed = json.loads(new[5])["seq"]
        findings = self.auditor.verify_offline(new[:5] + new[6:], status=1)
        self.assertEqual(failures(findings), [("missing", 1, removed, removed)])

    def test_a_full_log_can_be_read(self):
        self.start(size=1)
        self.set_limits("quota: 1MiB, protect: none, when_full: stop")
        for _ in range(3):  # compression makes room a few more times
            while is_ok(self.try_key()):
                pass
            self.auditor.checkpoint()
            self.auditor.export()

        self.auditor.verify_offline()
