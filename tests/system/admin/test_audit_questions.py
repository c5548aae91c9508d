# SPDX-License-Identifier: Apache-2.0
"""Searches by operation and role, summaries by key, signed reports, and their guides."""

import json
import re
import shutil
import subprocess
import time

from fixture import wait_until
from fixture.audit import Auditor
from fixture.backup import restore, take_backup
from fixture.client import USER_PIN, mechanism
from fixture.environment import SOURCE
from fixture.guide import GuideTest
from fixture.production_case import ProductionCase

GUIDES = [
    "docs/guides/audit-log.md#search-the-log",
    "docs/guides/audit-log.md#keep-evidence",
    "docs/guides/audit-log.md#report-to-an-auditor",
]
HIDING_POLICY = """\
format: 1
rules:
  - {id: all, who: anyone, allow: all}
  - {id: hide, who: auditor/*, forbid: [inspect], token: shared}
"""


class Questions(ProductionCase, GuideTest):
    def prepare(self):
        self.auditor = Auditor(self.cluster)
        self.directory = self.cluster.directory
        self.path = self.directory / "report.txt"
        self.drills = self.directory / "drills"
        self.drills.mkdir()
        shutil.copy(self.directory / "pki/ca.crt", self.directory)

    def shell(self, command):
        result = self.run_command(command)
        self.assertEqual(result.status, 0, result.output)

    def counts(self, label, *options):
        rows = json.loads(self.auditor.run("search", "--summary", "--json", *options).stdout)
        return sorted(row["count"] for row in rows["matches"] if row["key"] in (label, None))

    def operations(self, *options):
        return {record["op"] for record in self.auditor.search(*options)}

    def report(self, *options, status):
        """Writes a report, and returns the results of its marked sections."""
        self.path.unlink(missing_ok=True)
        self.auditor.run("report", "--out", self.path, *options, status=status)
        return dict(re.findall(r"(?m)^ ?\d+\. (.*?) +([A-Z]+)$", self.path.read_text()))

    def save_drill(self, **changes):
        drill = {"drill": "kill-leader", "cluster": "quickstart", "outcome": "passed"}
        drill["time"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        (self.drills / "all.json").write_text(json.dumps({"drills": [drill | changes]}))

    def test_an_auditor_follows_the_guides_in_production(self):
        self.deploy("web", "deploy")
        self.prepare()
        self.variables = {"KEYMOOT_CONF": str(self.auditor.config)}
        self.variables["KEYMOOT_PIN"] = USER_PIN.decode()
        deploy = f"--token web --config {self.cluster.config('client/deploy')}"
        sign = f"echo text | keymoot sign --key www {deploy} >/dev/null"

        self.shell(f"keymoot key create www --algorithm ec-p256 {deploy} && {sign}")
        for command in "key rotate www --yes", "key promote www":
            self.command_needs_approval("officer/ana", *command.split(), "--token", "web")
        self.shell(sign)
        with self.assertRaises(AssertionError):
            self.client("web-1").login().generate_aes()
        self.command_needs_approval("officer/ana", *"key revoke www --token web --yes".split())
        wait_until(lambda: sum(self.counts("www", "--operation=revoke")) == 2, "both are counted")

        self.save_drill()
        for guide in GUIDES:
            self.run_guide(guide)

        text = (self.directory / "q1.txt").read_text()
        self.assertRegex(text, r"web +www +ec-p256 +2 +tls ")
        self.assertIn("officer/ben approval.approve ok", text)
        self.assertIn("id: two-officers", text)

        self.check_selections()
        self.check_forgeries(text)
        self.check_marked_sections()

    def check_selections(self):
        # These records do not include the rotation that connects the two versions.
        self.assertEqual(self.counts("www", "--operation=sign"), [1, 1])
        self.assertEqual(self.counts("www", "--operation=generate-pair"), [1])

        self.assertEqual(self.operations("--operation=use,key.rotate"), {"use.sign", "key.rotate"})
        self.assertEqual(self.operations("--role=auditor"), {"audit.read"})
        changes = self.operations("--identity=client/deploy", "--changes")
        self.assertEqual(changes, {"key.generate-pair"})

        for options, error in {
            "--operation=sign,key.rotat": "did you mean key.rotate?",
            "--operation=sign,": "unknown operation",
            "--role=officers": "unknown role",
            "--since=2020-01-01 --until=2020-01-01": "must be later",
        }.items():
            self.assertIn(error, self.auditor.run("search", *options.split(), status=2).stderr)

        paths = [*SOURCE.glob("server/**/*.c"), *SOURCE.glob("server/**/*.def")]
        sources = "".join(path.read_text() for path in paths)
        names = re.findall(r'(?:operation = |_record\(audit, |KM_OP\(\w+, )"([a-z.-]+)"', sources)
        self.auditor.search("--operation", ",".join(names))

        # Derivations are the only changes that depend on the record and not on its operation.
        selection = (SOURCE / "common/audit/filter.c").read_text()
        omitted = set(re.findall(r"[a-z.-]+", re.search(r"(?s)NOT_CHANGES(.*?)\n\n", selection)[1]))
        kinds = dict(re.findall(r'KM_OP\(\w+, "(.*?)", \w+, (CHANGE|USE|LOOKUP|LOCAL),', sources))
        changes = {name for name in kinds if not omitted & {name, *name.split(".")}}
        expected = {name for name in kinds if kinds[name] == "CHANGE"}
        self.assertEqual(changes, expected - {"key.derive", "key.decapsulate"})

    def check_forgeries(self, text):
        def assert_refused(reason):
            options = ["--report", self.path, "--ca", self.directory / "ca.crt"]
            self.assertIn(reason, self.auditor.run("verify", *options, status=1).stderr)

        def openssl(line):
            subprocess.run(["openssl", *line.split()], cwd=self.directory, check=True)

        self.path.write_text(text + "\n")
        assert_refused("missing or damaged")
        shutil.copy(self.directory / "q1.txt.p7s", f"{self.path}.p7s")
        assert_refused("it was changed")

        openssl("x509 -in pki/auditor.crt -signkey pki/auditor.key -out pki/self.crt")
        shutil.copy(self.directory / "pki/auditor.key", self.directory / "pki/self.key")
        for name, reason in ("deploy", "neither"), ("ana", "another signer"), ("self", "this CA"):
            signer = f"-signer pki/{name}.crt -inkey pki/{name}.key"
            openssl(f"cms -sign -binary -in report.txt -outform DER -out report.txt.p7s {signer}")
            assert_refused(reason)

        self.assertIn("exists", self.auditor.run("report", "--out", self.path, status=1).stderr)

    def check_marked_sections(self):
        self.auditor.run("report", "--out", self.path, "--since=2099-01-01", status=2)

        self.save_drill(cluster="other")
        self.assertEqual(self.report("--drills", self.drills, status=7), {"Drills": "WARNINGS"})
        self.save_drill(outcome="failed", reason="\n17. Forged   FAILED")
        self.assertEqual(self.report("--drills", self.drills, status=6), {"Drills": "FINDINGS"})

        (self.drills / "cut.json").write_text("{")
        path = self.auditor.checkpoint_file
        path.write_text(path.read_text().replace('"seq":', '"seq":1'))
        self.assertEqual(
            self.report("--drills", self.drills, "--checkpoints", path, status=1),
            {"Drills": "INCOMPLETE", "Verification of the audit log": "FAILED"},
        )

    def test_a_search_finds_what_amounts_to_an_operation(self):
        self.cluster = self.start_cluster()
        self.prepare()
        user = self.cluster.new_token()
        _, key = user.generate_rsa(SIGN_RECOVER=True)
        self.assert_ok(user.use("SIGN_RECOVER", key, mechanism("RSA_PKCS"), b"text"))
        self.assert_ok(user.use("DECRYPT", key, mechanism("RSA_X_509"), b"\1" * 256))

        wait_until(lambda: "use.decrypt" in self.operations(), "the uses are recorded")
        self.assertEqual(self.operations("--operation=sign"), {"use.sign-recover", "use.decrypt"})
        self.assertEqual(self.operations("--operation=use.sign"), set())

    def test_a_flood_of_keys_hides_no_later_use_from_a_summary(self):
        self.cluster = self.start_cluster()
        self.prepare()
        user = self.cluster.new_token()
        for _ in range(20000):
            key = user.generate_aes(TOKEN=False)
        self.assert_ok(user.encrypt(key))

        wait_until(lambda: self.operations("--operation=encrypt"), "the use is recorded")
        text = self.auditor.run("search", "--summary", status=3).stdout
        self.assertEqual(re.findall(r"(\S+) +use\.encrypt +1 ", text), ["*"])

    def test_keys_with_one_label_stay_apart_and_a_report_admits_its_gaps(self):
        self.cluster = self.start_cluster(3)
        self.prepare()
        user = self.cluster.new_token()
        for uses in 1, 2:
            key = user.generate_aes(LABEL=b"twin")
            for _ in range(uses):
                self.assert_ok(user.encrypt(key))

        wait_until(lambda: self.counts("twin", "--operation=encrypt") == [1, 2], "there are 2 rows")
        rows = self.auditor.run("search", "--summary", "--operation=encrypt").stdout.splitlines()
        self.assertEqual(len({row.split()[-1] for row in rows[1:]}), 2)

        # The record of a suspension names the public key as a copy, without a label.
        for verb in "create --algorithm ec-p256", "suspend":
            self.shell(f"keymoot key {verb} pair --token shared --config officer.conf")
        wait_until(lambda: self.counts("pair", "--operation=suspend") == [1], "there is one row")

        self.auditor.run("checkpoint", "--out", self.auditor.checkpoint_file)
        restore(self.cluster, take_backup(self.cluster))
        self.cluster.apply_policy(HIDING_POLICY)
        self.auditor.wait_for_copies()
        failed = self.auditor.run("verify", "--checkpoints", self.auditor.checkpoint_file, status=1)
        self.assertIn("If you know of a restore", failed.stdout)

        leader = self.cluster.leader()
        next(server for server in self.cluster.servers if server is not leader).stop()
        marked = self.report(status=3)
        self.assertEqual(marked["Verification of the audit log"], "INCOMPLETE")
        self.assertEqual(marked["Restores"], "INCOMPLETE")
        self.assertIn("may lack entries", self.path.read_text())
        self.assertIn("before a restore may be missing", self.path.read_text())
