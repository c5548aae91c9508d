# SPDX-License-Identifier: Apache-2.0
"""`keymoot key create`, `import`, `show` and `list`, and the record of each key's last use."""

import hmac
import json
import os
import re
import subprocess
import textwrap
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta

from fixture import GCM, USER_PIN, ClusterTest, attribute, ck, made, mechanism, reference
from fixture import log, template, wait_until
from fixture.clock import HOUR, Clock
from fixture.environment import SOURCE
from fixture.guide import GuideTest
from fixture.rotation import version
from fixture.terminal import Terminal

EXIT_USAGE, EXIT_REFUSED, EXIT_NONCOMPLIANT = 2, 4, 6
EXIT_NOT_FOUND, EXIT_CONFLICT, EXIT_DENIED, EXIT_WRONG_PIN, EXIT_PENDING = range(9, 14)

POLICY = """
format: 1
rules:
  - {id: all, who: anyone, allow: all}
"""
CARDS = """
classes:
  cardholder: {label: card-*, owner: payments, purpose: card numbers, classification: restricted}
"""


def openssl(*arguments, data=b""):
    return subprocess.run(
        ["openssl", *arguments], input=data, capture_output=True, check=True
    ).stdout


class KeyTest(ClusterTest):
    def start(self, size=1, policy=POLICY + CARDS, **options):
        if size == 1:
            options["initial_election_ms"] = 100

        self.cluster = self.start_cluster(size, policy=policy, **options)
        self.user = self.cluster.new_token("pay")
        self.pin = self.file("pin", USER_PIN)

    def file(self, name, content):
        path = self.cluster.directory / name
        path.touch(0o600)
        path.write_bytes(content)
        return path

    def key(self, *arguments, who="client/app", token="pay", stdin=""):
        """Runs `keymoot key`, and returns the CompletedProcess."""
        options = ["--token", token] if token else []
        if who.startswith("client/"):
            options += ["--pin-file", self.pin]
        config = self.cluster.config(who)
        return self.cluster.keymoot("key", *arguments, *options, config=config, stdin=stdin)

    def ok(self, *arguments, **options):
        process = self.key(*arguments, **options)
        self.assertEqual(process.returncode, 0, process.stderr)
        return process.stdout

    def assert_fails(self, status, reason, *arguments, **options):
        process = self.key(*arguments, **options)
        self.assertIn(reason, process.stderr)
        self.assertEqual(process.returncode, status, process.stderr)

    def create(self, label, *arguments, **options):
        """Returns the new secret or private key."""
        self.ok("create", label, *arguments, **options)
        return made(self.user.find(LABEL=label.encode(), PRIVATE=True))

    def show(self, label, **options):
        return json.loads(self.ok("show", "--label", label, "--json", **options))

    def rows(self, *arguments, **options):
        return json.loads(self.ok("list", "--json", *arguments, **options))["keys"]

    def violations(self, *arguments):
        process = self.key(
            "list", "--noncompliant", "--json", *arguments, who="auditor/auditor", token=None
        )
        rows = json.loads(process.stdout)["keys"]
        self.assertEqual(process.returncode, EXIT_NONCOMPLIANT if rows else 0, process.stderr)
        return {row["label"]: row["reason"] for row in rows}


class Create(KeyTest):
    def test_the_default_key_is_protected_and_only_encrypts_with_gcm(self):
        self.start()
        key = self.create("card-1")

        self.assertEqual(attribute(key, "ALWAYS_SENSITIVE"), b"\1")
        self.assertEqual(attribute(key, "NEVER_EXTRACTABLE"), b"\1")
        self.assert_ok(self.user.encrypt(key, GCM))
        self.assert_refused(self.user.encrypt(key), "MECHANISM_INVALID")
        self.assertIn("Kept the existing key", self.ok("create", "card-1"))

        shown = self.show("card-1", who="auditor/auditor")
        expected = {
            "algorithm": "aes-256",
            "usage": "encrypt, decrypt",
            "policy_class": "cardholder",
            "owner": "payments",
            "purpose": "card numbers",
            "classification": "restricted",
            "creator": "client/app",
            "backend": "builtin",
            "rotation_mode": "none",
        }
        self.assertEqual({name: shown[name] for name in expected}, expected)
        (version,) = shown["versions"]
        self.assertEqual(
            [version[name] for name in ("version", "state", "position", "id")],
            [1, "active", "current", attribute(key, "ID").hex()],
        )

    def check_algorithms(self, backend, cases):
        for algorithm, usage, expected in cases:
            with self.subTest(algorithm=algorithm, usage=usage):
                label = f"{algorithm}-{usage}"
                options = ["--usage", usage] if usage else []
                self.create(label, "--algorithm", algorithm, *options, who="officer/officer")

                shown = self.show(label)
                self.assertEqual(
                    [shown[name] for name in ("algorithm", "usage", "backend", "creator")],
                    [algorithm, expected, backend, "officer/officer"],
                )

    COMMON = [
        ("aes-128", "wrap", "wrap, unwrap"),
        ("aes-192", "sign", "sign, verify"),
        ("generic-secret", None, "sign, verify"),
        ("rsa-2048", None, "sign"),
        ("rsa-2048", "decrypt", "decrypt"),
        ("rsa-2048", "wrap", "unwrap"),
        ("ec-p256", None, "sign"),
        ("ec-p384", "derive", "derive"),
    ]

    def test_each_key_has_one_purpose(self):
        self.start(policy=POLICY + "tokens: [{token: pay, separation: strict}]\n")
        others = [
            ("aes-xts-256", None, "encrypt, decrypt"),
            ("chacha20", None, "encrypt, decrypt"),
            ("generic-secret", "derive", "derive"),
            ("ec-brainpool256", None, "sign"),
            ("ed25519", None, "sign"),
            ("x25519", None, "derive"),
        ]
        self.check_algorithms("builtin", self.COMMON + others)

    def test_keys_are_created_in_the_hsm(self):
        self.start(hsm=True)
        self.check_algorithms("hsm", self.COMMON)
        self.assert_ok(self.user.encrypt(self.create("data"), GCM))

    def test_options_change_the_defaults(self):
        self.start()
        ecb = self.create("ecb", "--mechanisms", "aes-ecb,CKM_AES_CBC", "--id", "0a0b")
        self.assert_ok(self.user.encrypt(ecb))
        self.assert_refused(self.user.encrypt(ecb, GCM), "MECHANISM_INVALID")
        self.assertEqual(attribute(ecb, "ID"), b"\x0a\x0b")

        data = self.create("data", "--readable", "--mechanisms", "any")
        self.assertEqual(len(attribute(made(self.user.get(data)), "VALUE")), 32)
        self.assert_ok(self.user.wrap(self.create("kek", "--usage", "wrap"), data))

        for reason, options in (
            ("choose one of: rsa-4096", ["--algorithm", "des"]),
            ("choose one of: sign derive", ["--algorithm", "ec-p256", "--usage", "wrap"]),
            ("'ecdsa' is not a mechanism for", ["--mechanisms", "aes-gcm,ecdsa"]),
            ("only for secret keys", ["--algorithm", "ec-p256", "--readable"]),
        ):
            self.assert_fails(EXIT_USAGE, reason, "create", "new", *options)

        legacy = ["create", "new", "--algorithm", "rsa-1024"]
        self.assert_fails(EXIT_DENIED, "does not allow the algorithm", *legacy)
        self.assert_fails(EXIT_DENIED, "role", "create", "new", who="operator/ops")

    def test_an_id_that_is_in_use_is_refused(self):
        self.start()
        self.create("first", "--id", "01")
        self.assert_fails(EXIT_CONFLICT, "this CKA_ID", "create", "new", "--id", "01")

    def test_concurrent_commands_create_one_key(self):
        self.start(3)
        config = self.cluster.config("officer/officer")
        arguments = ["key", "create", "--token", "pay", "tls", "--algorithm", "rsa-2048"]
        arguments.append("--json")

        with ThreadPoolExecutor(4) as pool:
            runs = [pool.submit(self.cluster.run, *arguments, config=config) for _ in range(4)]

        changes = sorted(json.loads(run.result())["changed"] for run in runs)
        self.assertEqual(changes, [False, False, False, True])
        self.assertEqual([row["class"] for row in self.rows()], ["private", "public"])


class Import(KeyTest):
    def check_pair(self, label, pem):
        """The token's public key is that of `pem`, and its private key signs."""
        public = made(self.user.find(LABEL=label.encode(), CLASS=ck.CKO_PUBLIC_KEY))
        private = made(self.user.find(LABEL=label.encode(), CLASS=ck.CKO_PRIVATE_KEY))
        expected = openssl("pkey", "-pubout", "-outform", "DER", data=pem)

        self.assertEqual(attribute(public, "PUBLIC_KEY_INFO"), expected)
        self.assertEqual(attribute(public, "ID"), attribute(private, "ID"))
        self.assertEqual(attribute(private, "SENSITIVE"), b"\1")

        name = {ck.CKK_RSA: "RSA_PKCS", ck.CKK_EC: "ECDSA", ck.CKK_EC_EDWARDS: "EDDSA"}
        mech = mechanism(name[int.from_bytes(attribute(private, "KEY_TYPE"), "little")])
        signature = self.assert_ok(self.user.sign(private, mech)).use.data
        self.assert_ok(self.user.use("VERIFY", public, mech, bytes(32), signature=signature))

    def check_formats(self, *more_cases):
        passphrase = self.file("passphrase", b"open sesame\n")
        secret = ["-passout", f"file:{passphrase}"]
        cases = [
            ("RSA", ["pkey"]),
            ("RSA", ["pkey", "-traditional", "-aes256", *secret]),
            ("RSA", ["rsa", "-traditional", "-outform", "DER"]),
            ("EC", ["pkcs8", "-topk8", *secret]),
            ("EC", ["pkcs8", "-topk8", "-outform", "DER", *secret]),
            ("EC", ["ec", "-conv_form", "compressed", "-param_enc", "explicit"]),
            *more_cases,
        ]

        for number, (algorithm, conversion) in enumerate(cases):
            with self.subTest(conversion):
                curve = ["-pkeyopt", "group:P-256"] if algorithm == "EC" else []
                pem = openssl("genpkey", "-algorithm", algorithm, *curve)
                path = self.file("key", openssl(*conversion, data=pem))

                self.ok("import", path, "--label", f"key-{number}", "--passphrase-file", passphrase)
                self.check_pair(f"key-{number}", pem)

        value = os.urandom(40)
        path = self.file("key", value)
        self.ok("import", path, "--label", "mac", "--algorithm", "generic-secret")
        reply = self.user.sign(made(self.user.find(LABEL=b"mac")), mechanism("SHA256_HMAC"), b"x")
        self.assertEqual(reply.use.data, hmac.digest(value, b"x", "sha256"))

    def test_keys_in_each_format_work(self):
        self.start()
        self.check_formats(("ED25519", ["pkey", "-outform", "DER"]))

    def test_keys_in_each_format_work_in_the_hsm(self):
        self.start(hsm=True)
        self.check_formats()
        self.assertEqual({row["backend"] for row in self.rows()}, {"hsm", None})

    def certificate_for(self, name, pem):
        request = ["req", "-x509", "-key", self.file(f"{name}.key", pem), "-subj", "/CN=web"]
        return self.file(f"{name}.crt", openssl(*request))

    def test_a_repeated_import_adds_only_what_is_missing(self):
        self.start()
        pem, other = (openssl("genpkey", "-algorithm", "ED25519") for _ in range(2))
        certificate = self.certificate_for("tls", pem)
        arguments = ["import", "--label", "tls", "--certificate", certificate]
        options = {"stdin": pem.decode()}

        self.assert_fails(EXIT_DENIED, "only a client", *arguments, who="officer/officer")
        self.assertIn("Imported key 'tls'", self.ok(*arguments, **options))
        self.assertIn("Kept the existing key", self.ok(*arguments, **options))

        for kind in (ck.CKO_PUBLIC_KEY, ck.CKO_CERTIFICATE):
            self.assert_ok(self.user.destroy(made(self.user.find(CLASS=kind))))
        for other_options in ["--extractable"], ["--id", "01"], ["--mechanisms", "eddsa"]:
            self.assert_fails(EXIT_CONFLICT, "another CKA_", *arguments, *other_options, **options)
        self.assertIn("Completed key 'tls'", self.ok(*arguments, **options))

        renewed = self.certificate_for("renewed", pem)
        self.assert_fails(EXIT_CONFLICT, "other certificates", *arguments[:-1], renewed, **options)

        self.check_pair("tls", pem)
        stored = made(self.user.find(CLASS=ck.CKO_CERTIFICATE))
        der = openssl("x509", "-in", certificate, "-outform", "DER")
        self.assertEqual(attribute(stored, "VALUE"), der)
        self.assertEqual(attribute(stored, "ID").hex(), self.show("tls")["versions"][0]["id"])

        prompt = self.ok("destroy", "--label", "tls", "--dry-run")
        self.assertIn("public key and certificates", prompt)
        self.assertNotIn("copies", prompt)

        self.assert_fails(1, "is for another key", *arguments, stdin=other.decode())
        self.assert_fails(
            EXIT_CONFLICT, "a key with this label", *arguments[:3], stdin=other.decode()
        )
        self.assertEqual(len(self.user.find().objects.objects), 3)

    def test_the_passphrase_can_be_typed_and_bad_input_is_explained(self):
        self.start()
        pem = openssl("genpkey", "-algorithm", "ED25519")
        path = self.file("key", openssl("pkey", "-aes256", "-passout", "pass:sesame", data=pem))
        public = self.file("public", openssl("pkey", "-pubout", "-outform", "DER", data=pem))
        dh = self.file("dh", openssl("genpkey", "-algorithm", "DH", "-pkeyopt", "group:ffdhe2048"))

        for reason, arguments in (
            ("check the passphrase", [path, "--passphrase-file", self.pin]),
            ("is not a private key", [self.pin]),
            ("private key", [public]),
            ("not supported", [dh]),
            ("standard input is empty", []),
            ("16 bytes are not", [self.file("raw", bytes(16)), "--algorithm", "aes-256"]),
        ):
            self.assert_fails(1, reason, "import", "--label", "new", *arguments)
        self.assertEqual(self.rows(), [])

        login = ["--config", self.cluster.config("client/app"), "--pin-file", self.pin]
        terminal = Terminal("key", "import", path, "--token", "pay", "--label", "new", *login)
        terminal.answer(b"passphrase of the key: ", b"sesame")
        self.assertEqual(terminal.finish(), 0, terminal.output)
        self.assertNotIn(b"sesame", terminal.output)
        self.check_pair("new", pem)


class Listing(KeyTest):
    def list_on_terminal(self, columns, command="key list"):
        config = self.cluster.config("officer/officer")
        terminal = Terminal(*command.split(), "--config", config, columns=columns)
        self.assertEqual(terminal.finish(), 0)

        text = terminal.output.decode()
        self.assertLessEqual(max(map(len, text.splitlines())), columns, text)
        return text

    def test_the_list_fits_the_terminal_and_has_one_row_for_a_pair(self):
        self.start()
        self.ok("create", "www", "--algorithm", "ec-p256")

        for columns in 80, 120:
            self.assertRegex(self.list_on_terminal(columns), r"^TOKEN.*\n.* www .*\n\(Some columns")
        for text in self.list_on_terminal(250), self.ok("list"):
            self.assertRegex(text, r"^.*FINGERPRINT\s+.* www +private .*\n$")

        for command in "token list", "identity list", "key suspend www --token pay":
            self.assertRegex(self.list_on_terminal(80, command), r"^[A-Z ]+\r\n|has not seen")

        # A row that cannot fit becomes a list, and loses nothing. A long label is cut instead.
        self.assertRegex(self.list_on_terminal(48, "key resume www --token pay"), "\nFINGERPRINT ")
        self.ok("create", "x" * 60)
        self.assertRegex(self.list_on_terminal(80), r" x{20,}\.\.\. +secret ")
        self.assert_fails(EXIT_NOT_FOUND, "no key that this identity can see", "list", "pay")

    def test_json_has_the_whole_of_a_long_label(self):
        self.start()
        self.user.generate_aes(LABEL=b"x" * 200)
        self.assertIn(f'"{"x" * 200}"', self.ok("list", "--json"))

    def test_dates_show_in_the_state(self):
        self.start()
        self.user.generate_aes(LABEL=b"early", START_DATE=b"29990101")
        late = self.create("late")
        self.ok("rotate", "--label", "late", "--mode", "transparent")
        self.assert_ok(self.user.set(late, END_DATE=b"20000101"))

        states = [row["state"] for row in self.rows()]
        self.assertEqual(states, ["pre-activation", "deactivated, may process"])

    def test_a_mistyped_name_fails_the_compliance_check(self):
        self.start()
        self.create("key")

        self.assertIn("can see", self.ok("list", "--noncompliant", "--label", "key"))
        self.assert_fails(EXIT_NOT_FOUND, "matches", "list", "--noncompliant", "--label", "kye")

    def test_all_tokens_and_pages_are_listed(self):
        self.start()
        labels = [f"key-{number:03}" for number in range(300)]
        for label in labels:
            self.user.generate_aes(LABEL=label.encode())
        self.assertEqual([row["label"] for row in self.rows(token=None)], labels)

        self.cluster.new_token("web").generate_aes(LABEL=b"tls")
        rows = self.rows(who="operator/ops", token=None)
        self.assertEqual(
            [(row["token"], row["label"]) for row in rows],
            [("pay", label) for label in labels] + [("web", "tls")],
        )
        self.assert_fails(EXIT_USAGE, "several tokens", "list", token=None)

    def test_algorithms_that_the_policy_phases_out_are_reported(self):
        self.start()
        for name in ("aes-128", "aes-192", "aes-256", "chacha20", "ed25519", "ec-p256"):
            self.create(name, "--algorithm", name)
        self.create("card-1")
        self.assertEqual(self.violations(), {})

        self.cluster.apply_policy(
            POLICY + "classes: {cards: {label: card-*, algorithms: [ec-p256]}}\n"
            "algorithms:\n"
            "  allow: [aes-*, ec-*]\n"
            "  retiring: [{name: aes-128, until: 2099-12-31}, {name: aes-192, until: 2020-01-01}]\n"
        )
        self.ok("revoke", "--label", "chacha20", "--deactivated", "--yes", who="officer/officer")

        expected = {
            "aes-128": "aes-128 retires on 2099-12-31",
            "aes-192": "aes-192 was retired on 2020-01-01",
            "ed25519": "the policy does not allow ed25519",
            "card-1": "the class does not allow aes-256",
        }
        self.assertEqual(self.violations(), expected)
        self.assertEqual(self.rows("--label", "chacha20")[0]["state"], "deactivated")

    def test_a_client_learns_only_of_keys_that_it_can_find(self):
        self.start()
        public, private = self.user.generate_ec({"LABEL": b"pair"}, LABEL=b"pair")
        card = self.create("card-1")
        anonymous = self.user.without_login()

        def show(client, key):
            return client.call(key_show={"key": reference(key)})

        listed = self.assert_ok(anonymous.call(key_list={})).key_list.keys
        self.assertEqual([key.id for key in listed], [public.id])
        self.assertEqual([key.id for key in show(anonymous, public).key_show.versions], [public.id])
        self.assert_refused(show(anonymous, private), "OBJECT_HANDLE_INVALID")
        session_key = self.user.generate_aes(TOKEN=False)
        self.assert_refused(show(self.user, session_key), "OBJECT_HANDLE_INVALID")
        self.assertFalse(anonymous.list_tokens().tokens[0].owner)

        probe = template(TOKEN=True, PRIVATE=False, VALUE_LEN=32, LABEL=b"card-1")
        body = {"mechanism": mechanism("AES_KEY_GEN"), "template": probe}
        self.assert_ok(anonymous.call(key_generate=body | {"needs_unused_label": True}))

        self.cluster.apply_policy(
            POLICY + "  - {id: hide, who: client/app, forbid: all, class: cardholder}\n"
            "  - {id: blind, who: auditor/*, forbid: inspect, token: pay}\n" + CARDS
        )
        self.assertEqual({row["label"] for row in self.rows()}, {"pair"})
        self.assert_refused(show(self.user, card), "ACTION_PROHIBITED", "hide")
        self.assertFalse(show(self.cluster.auditor(self.user.token), card).HasField("key_show"))


class Versions(KeyTest):
    def rotate(self, key):
        self.assert_ok(self.user.call(key_rotate={"key": reference(key)}))

    def versions(self, label):
        return [(v["version"], v["state"], v["position"]) for v in self.show(label)["versions"]]

    def test_a_key_has_one_row_however_many_versions_it_has(self):
        self.start()
        first = self.create("tls", "--algorithm", "ec-p256")
        for number in (2, 3, 4):
            self.rotate(first)
            if number < 4:
                self.assert_ok(self.user.call(key_promote={"key": version(first, number)}))
        self.assert_ok(self.user.call(key_retire={"key": version(first, 2)}))
        self.assert_ok(self.user.call(key_destroy={"key": version(first, 1)}))

        self.assertEqual(
            self.versions("tls"),
            [
                (1, "destroyed", "previous"),
                (2, "deactivated", "previous"),
                (3, "active", "current"),
                (4, "active", "prepared"),
            ],
        )
        self.assertEqual(self.show("tls")["rotation_mode"], "staged")
        self.assertEqual([row["version"] for row in self.rows()], [3, 3])
        self.assertEqual([row["version"] for row in self.rows("--versions")], [2, 2, 3, 3, 4, 4])

    def test_a_transparent_key_has_the_name_that_applications_see(self):
        self.start()
        key = self.create("old")
        self.rotate(key)
        self.assert_ok(self.user.set(key, LABEL=b"new"))
        self.assert_ok(self.user.encrypt(key, GCM))

        self.assertEqual([(row["label"], row["version"]) for row in self.rows()], [("new", 2)])
        wait_until(lambda: self.show("new")["last_use"], "the use is recorded")
        used = [bool(entry["last_use"]) for entry in self.show("new")["versions"]]
        self.assertEqual(used, [False, True])

    def test_an_overdue_rotation_is_reported_with_its_cause(self):
        self.start()
        for label in ("backup", "staged", "suspended", "yearly"):
            self.create(label)
        self.create("unsafe", "--mechanisms", "aes-cbc")
        self.ok("suspend", "--label", "suspended", who="officer/officer")

        self.cluster.apply_policy(
            POLICY + "classes:\n"
            "  a: {label: backup, rotation: {mode: transparent, every: 1s, backup_first: true}}\n"
            "  b: {label: staged, rotation: {mode: staged, every: 1s}}\n"
            "  c: {label: yearly, rotation: {mode: transparent, every: 365d}}\n"
            "  d: {rotation: {mode: transparent, every: 1s}}\n"
        )
        causes = {
            "backup": "overdue: version 2 waits for `keymoot backup create`",
            "staged": "overdue: version 2 is prepared",
            "suspended": "current version is not active",
            "unsafe": "transparent rotation is unsafe",
        }

        def all_are_explained():
            found = self.violations()
            return all(cause in found.get(label, "") for label, cause in causes.items())

        wait_until(all_are_explained, "each key is reported with its cause")
        self.assertEqual(set(self.violations()), set(causes))
        self.assertEqual(self.versions("backup")[1], (2, "pre-activation", "prepared"))
        self.assertIn(causes["unsafe"], self.show("unsafe")["rotation_problem"])

        yearly = self.show("yearly")
        created, due = (datetime.fromisoformat(yearly[t]) for t in ("created", "next_rotation"))
        self.assertEqual((due - created, yearly["rotation_problem"]), (timedelta(365), None))

    def test_a_key_that_waits_to_be_erased_stays_listed(self):
        self.start(policy=POLICY + "classes: {all: {destruction: {wait: 30d}}}\n")
        self.assert_ok(self.user.call(key_destroy={"key": reference(self.create("old"))}))

        (row,) = self.rows()
        self.assertEqual(row["state"], f"suspended, to be erased at {row['erase_at']}")
        self.assertIsNotNone(self.show("old")["versions"][0]["erase_at"])
        self.assert_fails(EXIT_CONFLICT, "already has a key", "create", "old")


class LastUse(KeyTest):
    def last_uses(self, server=None):
        reply = self.cluster.operator(self.user.token, server).call(key_list={})
        return {key.label.decode(): key.last_use_ms for key in reply.key_list.keys}

    def test_uses_on_all_servers_are_recorded_and_survive_a_restart(self):
        self.start(3)
        keys = {name: self.create(name) for name in ("a", "b", "c", "unused")}
        readable = self.create("readable", "--readable")

        self.assert_refused(self.user.encrypt(keys["unused"]), "MECHANISM_INVALID")
        self.assert_ok(self.user.get(keys["unused"]))
        self.assert_ok(self.user.get(readable))
        for server in self.cluster.servers:
            user = self.cluster.connect("client/app", self.user.token, self.user.ticket, server)
            self.assert_ok(user.encrypt(keys[server.name], GCM))

        def is_recorded():
            first, *others = map(self.last_uses, self.cluster.servers)
            return others == [first] * 2 and all(first[key] for key in (*"abc", "readable"))

        wait_until(is_recorded, "the uses are recorded")
        before = self.last_uses()
        self.assertEqual(before["unused"], 0)

        self.cluster.restart()
        for server in self.cluster.servers:
            self.assertEqual(self.last_uses(server), before)
        self.assertIsNotNone(self.show("a")["last_use"])
        self.assertRegex(self.ok("show", "--label", "unused"), "Last use: +unknown")

    def test_reading_a_secret_is_a_use_of_that_version(self):
        self.start()
        for value in (b"first", b"second"):
            secret = made(self.user.call(secret_put={"name": "password", "value": value}))

        def used_versions():
            reply = self.assert_ok(self.user.call(key_show={"key": reference(secret)}))
            return [key.key_version for key in reply.key_show.versions if key.last_use_ms]

        self.assert_ok(self.user.get(secret))
        self.assertEqual(wait_until(used_versions, "the use is recorded"), [2])

    def test_further_uses_are_recorded_only_after_an_hour(self):
        self.start()
        clock = Clock(self.cluster.servers[0])
        self.cluster.restart()
        self.user = self.user.clone()

        def recorded_ms(key):
            """Reads the replicated state, because a server's answers include what only it knows."""
            table = 15  # LAST_USES in server/store/tables.def
            data = self.assert_ok(self.cluster.operator().call(backup={})).backup.data
            entries = log.Snapshot.FromString(data[8:]).entries
            values = [each.value for each in entries if (each.table, each.key) == (table, key.id)]
            return log.LastUse.FromString(b"".join(values)).time_ms

        key, marker = self.create("key"), self.create("marker")
        self.assert_ok(self.user.encrypt(key, GCM))
        first_ms = wait_until(lambda: recorded_ms(key), "the use is recorded")

        self.assert_ok(self.user.encrypt(key, GCM))
        self.assert_ok(self.user.encrypt(marker, GCM))
        wait_until(lambda: recorded_ms(marker), "the later use is recorded")
        self.assertEqual(recorded_ms(key), first_ms)

        clock.advance_cluster(2 * HOUR, self.user)

        def use_is_recorded():
            self.assert_ok(self.user.encrypt(key, GCM))
            return recorded_ms(key) > first_ms + HOUR * 1000

        wait_until(use_is_recorded, "a use after an hour is recorded")


class Guide(KeyTest, GuideTest):
    def test_the_commands_work_as_shown(self):
        page = (SOURCE / "docs/reference/keys.md").read_text()
        policy = POLICY + textwrap.dedent(re.search(r"^    classes:\n(    .*\n)+", page, re.M)[0])
        retiring = "algorithms: {retiring: [{name: rsa-2048, until: 2099-12-31}]}\n"

        self.start(policy=policy)
        self.variables = {
            "KEYMOOT_CONF": str(self.cluster.config("client/app")),
            "KEYMOOT_PIN_FILE": str(self.pin),
        }
        self.cluster.config("auditor/auditor").replace(self.cluster.directory / "auditor.conf")

        self.run_guide(
            "docs/reference/keys.md", lambda event: self.cluster.apply_policy(policy + retiring)
        )
