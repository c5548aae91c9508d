# SPDX-License-Identifier: Apache-2.0
"""A search transfers about as much as it prints, and its shortcuts do not change its answer."""

import collections
import json
import time

from fixture import ClusterTest, ck, mechanism, wait_until, wire
from fixture.audit import ALL_RECORDS, Auditor, parse
from fixture.console import Console
from fixture.forwarder import Forwarder
from fixture.impostor import Impostor

USES = 1500  # their records have about 1 MB, and fill several segments
NEWER_FIELDS = "operations", "roles", "wants_changes", "skips_repeats"


def text_of(time_ms):
    return time.strftime(f"%Y-%m-%dT%H:%M:%S.{time_ms % 1000:03}Z", time.gmtime(time_ms // 1000))


def label_of(record):
    return record.get("objects", [{}])[0].get("label")


def is_use(record):
    return record["op"] == "use.encrypt"


def extents(records):
    """Returns the number, and the first and last time, of each label's uses."""
    times = collections.defaultdict(list)
    for record in filter(is_use, records):
        times[label_of(record)] += [record["time_ms"]]
        times[label_of(record)] += record.get("skipped", 0) * [record.get("skipped_since_ms")]
    return {label: (len(each), min(each), max(each)) for label, each in times.items()}


class SearchCost(ClusterTest):
    def test_the_servers_filter_and_count(self):
        self.cluster = self.start_cluster(1)
        self.server = self.cluster.servers[0]
        self.auditor = Auditor(self.cluster)
        self.fill_log()

        with Forwarder(self.cluster, self.server) as forwarder:
            self.connect_through(forwarder)
            self.check_transfers(forwarder)
            self.check_answers()

        self.check_older_server()
        self.check_edited_segment()

    def fill_log(self):
        lines = self.cluster.run("policy", "show").splitlines()
        kept = [line for line in lines if not line.startswith("audit:")]
        self.cluster.apply_policy("\n".join([*kept, "audit: {quota: 2MiB, protect: none}\n"]))

        user = self.cluster.new_token()
        busy, other, rare = (user.generate_aes(LABEL=name.encode()) for name in "abé")
        for i in range(USES):
            key = rare if i in (300, 900) else (busy, other)[i % 3 == 1]
            use = {"operation": "ENCRYPT", "key": {"id": key.id}, "mechanism": mechanism("AES_ECB")}
            self.assert_ok(user.call(id=1 + i, use=use | {"data": bytes(16)}))
        self.auditor.wait_for_record(self.server, "use.encrypt", USES)

        self.directory = self.server.directory / "data/audit"
        wait_until(lambda: len(list(self.directory.glob("*.zst"))) > 3, "segments are compressed")

        self.records = parse(self.auditor.run("export").stdout)
        self.uses = list(filter(is_use, self.records))

    def connect_through(self, listener):
        text = (self.cluster.directory / "auditor.conf").read_text()
        addresses = ["%s:%d" % each for each in (self.server.address, listener.server_address)]
        self.auditor.config = self.cluster.directory / "indirect.conf"
        self.auditor.config.write_text(text.replace(*addresses))

    def check_transfers(self, forwarder):
        for options in (
            "--operation=generate",
            "--changes",
            "--role=officer",
            "--key=a --summary",
            "--key=a --skip-repeats",
            "--key=a --operation=destroy",
            "--summary",
        ):
            with self.subTest(options):
                before = forwarder.n_bytes
                self.auditor.run("search", *options.split())
                self.assertLess(forwarder.n_bytes - before, 200_000)

        console = Console(self, self.cluster)
        data = console.get("audit?key=a&operation=encrypt")["data"]
        (group,) = data["groups"]
        count, first_ms, last_ms = extents(self.uses)["a"]
        self.assertEqual((data["matches"], group["count"]), (count, count))
        self.assertEqual((group["first_ms"], group["record"]["time_ms"]), (first_ms, last_ms))
        self.assertNotIn("others", console.get("summary?key=a")["data"])
        console.stop()

    def check_answers(self):
        """Compares searches with the export."""
        middle = self.uses[USES // 2]
        since_ms, until_ms = self.uses[200]["time_ms"], self.uses[-200]["time_ms"]
        period = f"--since={text_of(since_ms)} --until={text_of(until_ms)}"

        for options, condition in {
            "--operation=encrypt": lambda record: True,
            "--operation=use --role=client --key=a": lambda record: label_of(record) == "a",
            "--operation=encrypt --key=é": lambda record: label_of(record) == "é",
            f"--request={middle['request']}": lambda record: record is middle,
            f"--role=client {period}": lambda record: since_ms <= record["time_ms"] < until_ms,
        }.items():
            with self.subTest(options):
                expected = list(filter(condition, self.uses))
                self.assertEqual(self.auditor.search(*options.split()), expected)

                shortened = self.auditor.search("--skip-repeats", *options.split())
                self.assertEqual(extents(shortened), extents(expected))

                output = self.auditor.run("search", "--summary", "--json", *options.split()).stdout
                counts = {row["key"]: row["count"] for row in json.loads(output)["matches"]}
                self.assertEqual(counts, collections.Counter(map(label_of, expected)))

        changes = self.auditor.search("--changes", "--role=client")
        self.assertEqual({label_of(record) for record in changes} - {None}, {"a", "b", "é"})
        self.assertFalse(any(map(is_use, changes)))

        lines = self.auditor.run("search", "--operation=encrypt").stdout.splitlines()
        self.assertEqual(
            [(line.split(" key=")[1][0], line.split("request=")[1]) for line in lines],
            [(label_of(record), record["request"]) for record in self.uses],
        )

    def check_older_server(self):
        relay = Impostor(self.cluster, self.server, address=(self.server.address[0], 0))
        self.addCleanup(relay.close)
        self.connect_through(relay)
        reader = self.cluster.auditor()
        forged = {}

        def answer(request):
            read = request.audit_read
            if request.HasField("audit_read"):
                read.to = min(read.to, getattr(read, "from") + 60)  # for a reply of one part
            if any(getattr(read.filter, name) for name in NEWER_FIELDS):
                return {"rv": ck.CKR_FUNCTION_NOT_SUPPORTED}

            reply = reader.exchange(request)
            if reply.HasField("audit_heads"):
                reply.audit_heads.offers_selection = False
            if reply.audit_read.lines:
                reply.audit_read.MergeFrom(wire.AuditReadReply(**forged))
            return reply

        relay.answer = answer
        self.check_answers()

        forged |= {"skipped": [1000], "skipped_since_ms": [1]}
        self.assertIn("invalid records", self.auditor.run("search", "--summary", status=3).stderr)

    def check_edited_segment(self):
        """What the server remembers of a segment does not cover up a later change of it."""
        reader = self.cluster.auditor()
        read = {"server": 1, "from": 1, "to": ALL_RECORDS, "filter": {"skips_repeats": True}}
        self.assertGreaterEqual(reader.call(audit_read=read).audit_read.last, self.uses[-1]["seq"])

        _, second, third, *_ = sorted(self.directory.glob("*.zst"))
        with open(second, "r+b") as file:
            file.seek(second.stat().st_size // 2)
            file.write(bytes(64))

        self.assertLess(reader.call(audit_read=read).audit_read.last, int(third.name[:20]) - 1)
