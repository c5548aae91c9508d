# SPDX-License-Identifier: Apache-2.0
"""Names are the same in records and searches, and a search never says "none" for "unknown"."""

import datetime
import hashlib
import json
import os
import subprocess

from fixture import GCM_NEW_IV, ClusterTest, ck, made, wait_until
from fixture.audit import Auditor, parse
from fixture.backup import restore, take_backup

PREFIX = 16 * "service/"  # as much as records had before feature level 4
WHOLE = ["clé", "clÃ©", "鍵 🔑", " blanks ", 'a"b\\c', "two\nlines", "\u202etxt", "\ufffd"]
WHOLE += [PREFIX, PREFIX + "a", PREFIX + "b", 512 * "é"]
NOT_UTF8 = [b"cl\xe9", b"cl\xe8", b"\xed\xa0\x80", b"\xc0\xaf"]
TOO_LONG = [2000 * b"x" + b"1", 2000 * b"x" + b"2", b"x" + 600 * "é".encode()]

POLICY = """\
format: 1
rules:
  - {id: all, who: anyone, allow: all}
  - {id: frozen, who: client/other, forbid: [encrypt]}
  - {id: blind, who: auditor/blind, forbid: [inspect]}
alerts:
  - {id: probing, when: denials, rate: 2/m}
"""


class SearchTest(ClusterTest):
    def start(self, size=1, token="shared"):
        self.cluster = self.start_cluster(size, policy=POLICY)
        self.auditor = Auditor(self.cluster)
        self.user = self.cluster.new_token(token)

    def settle(self):
        """Waits until the records of all earlier requests can be read."""
        mark = os.urandom(4).hex()
        self.user.generate_aes(LABEL=mark.encode())
        wait_until(lambda: mark in self.auditor.run("tail", "--json").stdout, "the record is read")

    def summary(self, *options, status=0):
        return json.loads(
            self.auditor.run("search", "--summary", "--json", *options, status=status).stdout
        )

    def counts(self, operation, *options, by="version"):
        rows = self.summary(*options)["matches"]
        return [(row[by], row["count"]) for row in rows if row["operation"] == operation]

    def officer(self, *arguments):
        return self.cluster.run(*arguments, config=self.cluster.directory / "officer.conf")


class Text(SearchTest):
    def test_a_label_is_the_same_for_a_json_reader_and_in_a_search(self):
        self.start(token="jetón")
        labels = [name.encode() for name in WHOLE] + NOT_UTF8 + TOO_LONG + [64 * b"x"]
        keys = {label: self.user.generate_aes(LABEL=label) for label in labels}
        for key in keys.values():
            self.assert_ok(self.user.encrypt(key))
        self.settle()

        self.auditor.checkpoint()
        self.auditor.export()
        self.auditor.verify_offline()
        records = parse(self.auditor.export_file.read_text("ascii"))
        uses = [record for record in records if record["op"] == "use.encrypt"]
        self.assertEqual({record["token_label"] for record in uses}, {"jetón"})
        self.assertNotIn("format", next(row for row in records if row["op"] == "policy.apply"))

        for (label, key), use in zip(keys.items(), uses, strict=True):
            with self.subTest(label[-20:]):
                (recorded,) = use["objects"]
                if label in NOT_UTF8:
                    self.assertEqual(recorded["label_hex"], label.hex())
                elif label in TOO_LONG:
                    self.assertEqual(recorded["label_sha256"], hashlib.sha256(label).hexdigest())
                    self.assertTrue(label.decode().startswith(recorded["label"]))
                else:
                    self.assertEqual(recorded["label"], label.decode())

                found = self.auditor.search("--key", label, "--token=jetón", "--operation=encrypt")
                self.assertEqual([row["objects"][0]["id"] for row in found], [key.id.hex()])

        shown = self.auditor.run("search").stdout
        for name in '"鍵 🔑"', r"cl\xe9", r"two\x0alines", r"""'a"b\c'""", 64 * "x" + "...":
            self.assertIn(f"token=jetón key={name} ", shown)
        self.assertEqual(self.counts("use.encrypt", "--key", WHOLE[-1], by="key"), [(WHOLE[-1], 1)])

        self.officer("token", "destroy", "jetón", "--yes")
        self.assertEqual(self.counts("use.encrypt", r"--key=cl\xe9", by="key_hex"), [("636ce9", 1)])

    def test_alerts_and_counted_refusals_have_the_label_and_an_alert_is_no_request(self):
        self.start()
        label = PREFIX + "clé"
        key = self.user.generate_aes(LABEL=label.encode())
        other = self.cluster.connect("client/other", self.user.token).login()
        n_sent = 0

        def has_summary():
            nonlocal n_sent
            for _ in range(30):
                self.assert_refused(other.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")
            n_sent += 30
            return any("count" in record for record in self.auditor.search("--denied"))

        def totals():
            rows = self.summary("--key", label, "--identity", "client/other")["matches"]
            self.assertEqual({row["key"] for row in rows}, {label})
            requests = sum(row["count"] + row["proposed"] for row in rows)
            return requests, sum(row["denied"] for row in rows), sum(row["events"] for row in rows)

        wait_until(has_summary, "refusals are only counted")
        wait_until(lambda: totals() == (n_sent, n_sent, 1), "each request is counted once")
        records = self.auditor.search("--key", label)
        self.assertEqual({record["objects"][0]["label"] for record in records}, {label})

    def test_files_of_other_kinds_are_refused_without_reading_them(self):
        self.start()
        self.auditor.checkpoint()
        self.auditor.export()
        directory = self.cluster.directory
        huge, endless, text = directory / "huge", directory / "endless", directory / "text"
        text.write_text("some\nnotes\n")
        huge.touch()
        endless.write_bytes(self.auditor.export_file.read_bytes())
        for path in huge, endless:
            os.truncate(path, 2**40)

        export, checkpoints = self.auditor.export_file, self.auditor.checkpoint_file
        for options, status, reason in [
            (["--export", huge], 1, "is not the output of `keymoot audit export`"),
            (["--export", text], 1, "is not the output of `keymoot audit export`"),
            (["--export", checkpoints], 1, "is not the output of `keymoot audit export`"),
            (["--export", endless], 1, "has other data after line"),
            (["--checkpoints", huge], 1, "is not the output of `keymoot audit checkpoint`"),
            (["--checkpoints", export], 1, "is not the output of `keymoot audit checkpoint`"),
            (["--ca", huge], 5, "too large"),
            (["--report", huge], 1, "does not begin like a report"),
        ]:
            if options[0] not in ("--report", "--checkpoints"):
                options += ["--checkpoints", checkpoints]
            with self.subTest(options[:2]):
                process = self.auditor.run("verify", *options, status=status)
                self.assertIn(reason, " ".join(process.stderr.split()))


class Names(SearchTest):
    def add_certificate(self, label, cka_id):
        command = "openssl req -x509 -newkey ed25519 -noenc -keyout - -subj /CN=x -outform DER -out"
        path = self.cluster.directory / "certificate.der"
        subprocess.run([*command.split(), path], check=True, capture_output=True)
        kind = {"CLASS": ck.CKO_CERTIFICATE, "CERTIFICATE_TYPE": ck.CKC_X_509, "SUBJECT": b"0\0"}
        value = path.read_bytes()
        return made(self.user.create(TOKEN=True, LABEL=label, ID=cka_id, VALUE=value, **kind))

    def test_every_printed_name_finds_a_key_even_after_its_destruction(self):
        self.start()
        cka_id = bytes(range(160, 180))
        _, key = self.user.generate_ec(public={"ID": cka_id}, ID=cka_id, TOKEN=True)
        _, other = self.user.generate_ec(ID=b"\x07", LABEL="a b;é".encode(), TOKEN=True)
        self.add_certificate(b"alias", cka_id)
        for used in key, key, other:
            self.assert_ok(self.user.sign(used))
        self.settle()

        rows = json.loads(self.officer("key", "list", "--json"))["keys"]
        fingerprint = next(row["fingerprint"] for row in rows if row["object"] == key.id.hex())
        uri = "pkcs11:token=shared;id=" + "".join(f"%{byte:02X}" for byte in cka_id)
        names = [cka_id.hex(), key.id.hex(), key.id.hex().upper(), fingerprint]
        expected = dict.fromkeys([*names, "alias", f"{uri};type=private"], 2)
        expected |= {"07": 1, "pkcs11:token=shared;object=a%20b%3B%C3%A9?pin-source=file:/x": 1}

        def check(situation):
            for name, count in expected.items():
                with self.subTest(situation, name=name):
                    self.assertEqual(self.counts("use.sign", "--key", name), [(1, count)])

        check("the key exists")
        config, self.auditor.config = self.auditor.config, self.cluster.config("auditor/blind")
        check("the auditor may not list keys")
        self.auditor.config = config
        self.officer("token", "destroy", "shared", "--yes")
        check("the key was destroyed")

    def test_a_name_that_matches_nothing_is_an_error(self):
        self.start()
        self.user.generate_aes(LABEL=b"www")
        self.officer("identity", "invite", "client/idle", "--out", self.cluster.directory / "idle")
        self.officer("identity", "revoke", "client/gone", "--yes")
        self.settle()

        for options in [
            "--key=wwww",
            f"--key={32 * 'a'}",
            f"--objects={32 * 'a'}",
            "--key=pkcs11:token=other;object=www",
            "--key=www --version=2",
            "--identity=client/ap",
            "--token=share",
            "--workload=shop/web-1",
        ]:
            with self.subTest(options):
                self.assertEqual(self.auditor.run("search", *options.split(), status=9).stdout, "")
                self.assertEqual(list(self.summary(*options.split(), status=9)), ["error"])

        process = self.auditor.run("search", "--key=www", "--token=nosuch", status=9)
        self.assertIn("no token that you can see", process.stderr)

        for option in "--key=www", "--identity=client/idle", "--token=shared":
            process = self.auditor.run("search", "--summary", "--operation=sign", option)
            self.assertEqual((process.stdout, process.stderr), ("no records match\n", ""))

        revocations = self.auditor.run("search", "--operation", "sign, identity.revoke ").stdout
        self.assertRegex(revocations, r"identity.revoke ok .* target=client/gone")

    def test_one_command_says_who_still_uses_a_version(self):
        self.start()
        self.officer(*"key create data --token shared --algorithm aes-256".split())
        key = made(self.user.find(LABEL=b"data"))

        def encrypt(program, version=0):
            use = {"operation": "ENCRYPT", "key": {"id": key.id, "version": version}}
            use |= {"mechanism": GCM_NEW_IV, "data": b"text"}
            self.assert_ok(self.user.call(program=program, use=use))

        encrypt("old")
        self.assert_ok(self.user.rotate(key, "TRANSPARENT"))
        encrypt("new")
        encrypt("new")

        for number in range(1, 4):
            self.assert_ok(self.user.put_secret("db", b"value %d" % number))
            for _ in range(number):
                secret = made(self.user.get_secret("db"))
        for number in "12":
            self.officer(*f"secret destroy db --token shared --yes --version {number}".split())
        self.settle()

        for name in "data", key.id.hex():
            self.assertEqual(self.counts("use.encrypt", "--key", name), [(2, 2), (1, 1)])
        for version, row in ("1", ("old", 1)), ("2", ("new", 2)):
            options = ["--key", "data", "--version", version]
            self.assertEqual(self.counts("use.encrypt", *options, by="program"), [row])

        text = self.auditor.run("search", "--key", "data", "--version", "1", "--summary").stdout
        self.assertRegex(text, r"client/app +old +\S+ +shared +data +1 +use.encrypt +1 ")

        for name in "db", secret.id.hex():
            self.assertCountEqual(
                self.counts("object.export", "--key", name), [(1, 1), (2, 2), (3, 3)]
            )
            records = self.auditor.search("--key", name, "--version", "2")
            operations = {record["op"] for record in records}
            self.assertLessEqual({"secret.update", "object.export", "key.destroy"}, operations)

    def test_each_version_has_its_own_uses_and_the_changes_of_the_whole_key(self):
        self.start()
        for name, algorithm in ("data", "aes-256"), ("pair", "ec-p256"):
            self.officer("key", "create", name, "--token", "shared", "--algorithm", algorithm)
        key = made(self.user.find(LABEL=b"data"))
        use = {"operation": "ENCRYPT", "key": {"id": key.id}, "mechanism": GCM_NEW_IV, "data": b"a"}
        self.assert_ok(self.user.rotate(key, "TRANSPARENT"))
        self.assert_ok(self.user.call(use=use))
        for command in "rotate", "promote":
            self.officer("key", command, "pair", "--token", "shared")

        rows = json.loads(self.officer("key", "list", "--versions", "--json"))["keys"]
        secret = {(row["label"], row["version"]): row for row in rows if row["class"] != "public"}
        for name in "data", "pair":
            self.officer("key", "suspend", name, "--token", "shared")
            self.officer("key", "resume", name, "--token", "shared")
            self.officer("key", "destroy", name, "--token", "shared", "--yes")
        self.settle()

        def found(operation, *options):
            rows = self.summary("--operation", operation, *options)["matches"]
            return [(row["version"], row["object"], row["count"], row["proposed"]) for row in rows]

        used = secret["data", 2]
        names = key.id.hex(), used["object"], used["fingerprint"]
        for option in "--key=data", *(f"--objects={name}" for name in names):
            self.assertEqual(found("use.encrypt", option), [(2, used["object"], 1, 0)], option)

        for (name, version), row in secret.items():
            for operation in "key.suspend", "key.destroy":
                with self.subTest(operation, name=name, version=version):
                    self.assertEqual(
                        found(operation, f"--key={name}", f"--version={version}"),
                        [(version, row["object"], 1, 1)],
                    )
            for option in f"--key={name}", f"--objects={row['fingerprint']}":
                self.assertEqual([each[2:] for each in found("key.suspend", option)], [(1, 1)])

    def test_a_uri_selects_by_both_its_label_and_its_id(self):
        self.start()
        for count, (label, cka_id) in enumerate([(b"a", b"\1"), (b"a", b"\2"), (b"b", b"\2")], 1):
            names = {"LABEL": label, "ID": cka_id}
            _, key = self.user.generate_ec(TOKEN=True, **names)
            for _ in range(count):
                self.assert_ok(self.user.sign(key))
        for label in b"02", b"03":
            self.user.generate_aes(TOKEN=True, LABEL=label)
        self.settle()

        for uri, counts in ("object=a;id=%02", [2]), ("id=%02", [2, 3]), ("object=a", [1, 2]):
            found = self.counts("use.sign", f"--key=pkcs11:{uri}")
            self.assertEqual(sorted(count for _, count in found), counts, uri)
        for uri in "object=a;id=%03", "object=b;id=%01", "id=%03", "object=01":
            error = self.summary(f"--key=pkcs11:{uri}", status=9)["error"]
            self.assertIn(uri, error["message"])


class Periods(SearchTest):
    def test_a_time_has_every_form_that_keymoot_prints(self):
        self.start()
        self.assert_ok(self.user.encrypt(self.user.generate_aes()))
        self.settle()
        (use,) = self.auditor.search("--operation=encrypt", "--until=now")

        def format_time(form, hours, later_ms):
            zone = datetime.timezone(datetime.timedelta(hours=hours))
            time = datetime.datetime.fromtimestamp((use["time_ms"] + later_ms) / 1000, zone)
            return time.strftime(form)

        for form, hours, step_ms in [
            ("%FT%TZ", 0, 1000),
            ("%F %T", 0, 1000),
            (" %F %T UTC ", 0, 1000),
            ("%F %R", 0, 60000),
            ("%FT%T.%fZ", 0, 1),
            ("%F %T.%f+01:00", 1, 1),
            ("%FT%T-03:30", -3.5, 1000),
            ("%F %T %z", 5.75, 1000),
        ]:
            with self.subTest(form):
                start, end = (format_time(form, hours, later_ms) for later_ms in (0, step_ms))
                found = self.auditor.search("--operation=encrypt", "--since", start, "--until", end)
                self.assertEqual(found, [use])

        for text in ["2027-02-30", "2027-01-08 24:00", "2027-01-08 13:00 CET", "2027-01-08 13"]:
            with self.subTest(text):
                process = self.auditor.run("search", "--since", text, status=2)
                self.assertIn("--since: this is not a time", process.stderr)

        self.officer("policy", "explain", "client/app", "--at", "2027-01-08 14:00:00+01:00")
        self.officer("token", "destroy", "shared", "--yes")
        self.cluster.new_token()
        (rows,) = json.loads(self.officer("key", "list", "--destroyed", "--json")).values()
        time = rows[0]["destroyed_at"].replace("T", " ").replace("Z", " UTC")
        self.officer("token", "destroy", "shared", "--cancel", "--destroyed-at", time)

    def test_a_search_says_when_the_log_does_not_cover_its_period(self):
        self.start(size=3)
        self.assert_ok(self.user.encrypt(self.user.generate_aes(LABEL=b"www")))
        self.assertEqual(self.summary("--key=www", "--since=7d")["coverage_gaps"], [])

        restore(self.cluster, take_backup(self.cluster))
        self.auditor.wait_for_copies()
        for period in ["--since=7d"], ["--since=7d", "--until=1d"]:
            summary = self.summary("--key=www", *period)
            self.assertEqual(summary["matches"], [])
            self.assertIn("the cluster was restored at", summary["coverage_gaps"][0])

        process = self.auditor.run("search", "--key=www", "--since=7d", "--summary")
        self.assertIn("may not cover the whole period", process.stdout)
        self.assertIn("was restored", self.auditor.run("search", "--key=www").stderr)
        self.assertIn("was restored", self.auditor.run("search", "--key=newer", status=9).stderr)
        self.assertEqual(self.summary("--key=www", "--since=now")["coverage_gaps"], [])

        self.auditor.wait_for_copies()
        leader = self.cluster.leader()
        stopped = next(server for server in self.cluster.servers if server is not leader)
        stopped.stop()
        process = self.auditor.attempt("search", "--summary", "--json", "--since=now")
        gap = f"server {stopped.name} does not answer, so its last records may be missing"
        self.assertIn(gap, json.loads(process.stdout)["coverage_gaps"])
