# SPDX-License-Identifier: Apache-2.0
"""A name stays what it was in every output, and each printed name leads back to its object."""

import json
import os
import re
import subprocess
from urllib.parse import quote

import pytest

from fixture import BUILD, SO_PIN, USER_PIN, ClusterTest, ck, made, wait_until
from fixture.agent import Agent, encode, write_private
from fixture.backup import take_backup
from fixture.child import MODULE, tool_environment
from fixture.environment import TIMEOUT_S
from fixture.kmip import Gateway
from fixture.terminal import Terminal
from fixture.ttlv import KmipClient
from .test_keys import openssl

# Every kind of object can have these, as far as they are short enough.
PRINTABLE = [
    "-dash",
    "it's \"quoted\"",
    "$(touch run)`touch run`;*",
    "two  spaces ",
    "caf\u00e9",
    "cafe\u0301",
    "\u05de\u05e4\u05ea\u05d7 \U0001f511\u200d\U0001faff",
    "back\\x41slash%41?",
    "x" + "\u00e9" * 127,
    "x" + "\u00e9" * 126 + "ab",
]

# Only PKCS#11 applications can give these, to keys and certificates. Tables show the value.
UNPRINTABLE = {
    b"a\x1b[2J\n\\": r"a\x1b[2J\x0a\x5c",
    "a\u200f\u009b".encode(): r"a\xe2\x80\x8f\xc2\x9b",
    b"caf\xe9": r"caf\xe9",
    b"caf\xe8": r"caf\xe8",
    b"a\0b": r"a\x00b",
}
LABELS = {name.encode(): name for name in PRINTABLE} | UNPRINTABLE
TERMINAL_CONTROLS = "[\0-\t\x0b-\x1f\x7f-\x9f\u200f\udc80-\udcff]"
OFFICER = "officer/officer"


def bytes_in(row, field):
    """The name in a row of JSON."""
    return bytes.fromhex(row[f"{field}_hex"]) if f"{field}_hex" in row else row[field].encode()


class Case(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(initial_election_ms=100)
        self.user = self.cluster.new_token("web")
        self.pin = self.cluster.directory / "pin"
        write_private(self.pin, USER_PIN)
        self.configs = {who: self.cluster.config(who) for who in ("client/app", OFFICER)}

    def environment(self, who="client/app", token="web"):
        variables = {"KEYMOOT_CONF": str(self.configs[who]), "KEYMOOT_TOKEN": token}
        variables |= {"KEYMOOT_PIN_FILE": str(self.pin)} if who != OFFICER else {}
        return os.environ | variables | {"LC_ALL": "C", "PATH": f"{BUILD}:{os.environ['PATH']}"}

    def execute(self, *command, status=0, stdin=b"", **caller):
        """Returns the standard output or, after a failure, the standard error."""
        options = {"env": self.environment(**caller), "cwd": self.cluster.directory}
        process = subprocess.run(
            command, input=stdin, capture_output=True, timeout=TIMEOUT_S, **options
        )
        self.assertEqual(process.returncode, status, (command, process.stderr))
        return (process.stderr if status else process.stdout).decode(errors="surrogateescape")

    def keymoot(self, line, *names, **options):
        """The names replace the words {} in `line`, or else follow it."""
        names = list(names)
        words = [names.pop(0) if word == "{}" else word for word in line.split()]

        # --yes does not apply to a token from the environment.
        words += ["--token", "web"] if words[0] == "key" and "--yes" in words else []
        output = self.execute("keymoot", *words, *(["--", *names] if names else []), **options)
        self.assertNotRegex(output, TERMINAL_CONTROLS)
        return json.loads(output) if "--json" in words and "status" not in options else output

    def object_named(self, name):
        return self.keymoot("key show --json", name)["versions"][0]["object"]

    def add_pair(self, label, key_id):
        names = {"LABEL": label, "ID": key_id}
        return self.user.generate_ec(names, PRIVATE=True, SIGN=True, **names)[1]

    def add_aes(self, label, key_id, **attributes):
        uses = {"PRIVATE": True, "ENCRYPT": True, "DECRYPT": True}
        return self.user.generate_aes(LABEL=label, ID=key_id, **(uses | attributes))

    def certify(self, key):
        line = "key csr --self-signed --subject /CN=test --json --object {}"
        pem = self.keymoot(line, key.id.hex())["pem"]
        (path := self.cluster.directory / f"{key.id.hex()}.crt").write_text(pem)
        return path


class AwkwardNames(Case):
    @pytest.mark.program("p11tool")
    def test_a_name_is_the_same_in_every_output(self):
        keys = {label: self.add_pair(label, os.urandom(8)) for label in LABELS}
        self.agent = Agent(self, self.cluster, token="web").start()

        for label, shown in LABELS.items():
            with self.subTest(key=label):
                self.check_key(keys[label], label, shown)

        self.check_audit(keys)

        self.client = self.connect_to_gateway()
        for name in PRINTABLE:
            for check in self.check_secret, self.check_token, self.check_kmip:
                with self.subTest(check.__name__, name=name):
                    check(name)

        self.assertFalse((self.cluster.directory / "run").exists())

    def check_key(self, key, label, shown):
        (row,) = self.keymoot("key list --json --object {}", key.id.hex())["keys"]
        self.assertEqual(bytes_in(row, "label"), label)
        self.assertIn(f"{row['id']} {shown} ", self.keymoot("key list"))

        for name in {shown, row["label"]}:
            described = self.keymoot("key show --json", name)
            self.assertEqual(described["versions"][0]["object"], key.id.hex())
            self.assertEqual(bytes_in(described, "label"), label)
        self.assertIn(f" {shown}\n", self.keymoot("key show", shown))

        uri = self.keymoot("key uri", shown).strip()
        self.assertIn(f";object={quote(label, safe='')};", uri)
        self.assertEqual(self.keymoot("key list --json", uri)["keys"], [row])
        p11tool = f"p11tool --provider {MODULE} --login --set-pin '{USER_PIN.decode()}' --list-all"
        variables = " ".join(map("=".join, tool_environment().items()))
        listing = self.execute("bash", "-c", f"{variables} {p11tool} '{uri}'")
        found = re.findall(r"\tID: (.*)", listing)
        self.assertEqual(found, [bytes.fromhex(row["id"]).hex(":")])

        self.keymoot("certificate import {}", self.certify(key))
        (certificate,) = self.keymoot("certificate list --json", shown)["certificates"]
        self.assertEqual((bytes_in(certificate, "label"), certificate["id"]), (label, row["id"]))
        made(self.user.find(CLASS=ck.CKO_CERTIFICATE, LABEL=label))

        self.assertIn(shown, self.agent.data("LIST", "web/keys")["keys"])
        public = self.agent.data("GET", f"web/keys/{quote(shown)}")["keys"]["1"]["public_key"]
        self.assertEqual(public, self.keymoot("key public", shown))
        self.agent.data("POST", f"web/sign/{quote(shown)}", {"input": encode(b"x")})

    def check_audit(self, keys):
        def recorded(line, *names):
            """The labels of the keys that have signed, by their ids."""
            output = self.execute("keymoot", *line.split(), *names, who=OFFICER)
            self.assertNotRegex(output, TERMINAL_CONTROLS)
            records = [each for each in map(json.loads, output.splitlines()) if "op" in each]
            used = [each["objects"][0] for each in records if each["op"] == "use.sign"]
            return {each["id"]: bytes_in(each, "label") for each in used}

        labels = {key.id.hex(): label for label, key in keys.items()}
        wait_until(lambda: len(recorded("audit export")) == len(labels), "the uses are recorded")
        self.assertEqual(recorded("audit export"), labels)

        for object_id, label in labels.items():
            found = recorded("audit search --json --key", LABELS[label])
            self.assertEqual(found, {object_id: label})

    def check_secret(self, name):
        self.assertEqual(self.keymoot("secret put --json", name, stdin=name.encode())["name"], name)
        self.assertEqual(self.keymoot("secret get", name), name)
        self.assertIn(f"\n{name} ", self.keymoot("secret list"))
        self.assertIn(name, [row["name"] for row in self.keymoot("secret list --json")["secrets"]])
        self.assertIn(name, self.agent.data("LIST", "web/metadata")["keys"])
        self.assertEqual(self.agent.data("GET", f"web/data/{quote(name)}")["data"]["data"], name)

    def check_token(self, name):
        """PKCS#11 pads a token's label with spaces to 32 bytes."""
        name = name.encode()[:32].decode(errors="ignore").rstrip(" ")
        if name in [row["label"] for row in self.keymoot("token list --json")["tokens"]]:
            return

        self.cluster.new_token(name)
        self.assertIn(name, [row["label"] for row in self.keymoot("token list --json")["tokens"]])
        self.assertIn(f" {name} ", self.keymoot("token list"))
        self.assertEqual(self.keymoot("key create k --json", token=name)["token"], name)
        uri = self.keymoot("key uri k", token=name).strip()
        (row,) = self.keymoot("key list --json", uri, who=OFFICER)["keys"]
        self.assertEqual(row["token"], name)

        # The remedy is pasted into a shell, which must pass on the same name.
        line = "agent --mount kv --bearer-file bearer --generate --listen unix://agent.sock"
        remedy = re.search("; write (.*)", self.keymoot(line, token=name, status=2))[1]
        words = self.execute("bash", "-c", f"printf '[%s]' {remedy}")
        self.assertEqual(words, f"[--mount][kv={name}]")

    def connect_to_gateway(self):
        self.cluster.new_token("kmip")
        gateway = Gateway(self, self.cluster).start()
        return self.enterContext(KmipClient(gateway.address, gateway.add_client("db")))

    def check_kmip(self, name):
        name = name[-100:]  # the label also has the client's namespace
        uid = self.client.create(name)
        self.assertEqual(self.client.locate(name), [uid])
        self.assertEqual(self.client.attributes(uid, "Name")["Name"][0]["NAME_VALUE"], name)
        described = self.keymoot("key show --json", f"db/{name}", token="kmip")
        self.assertEqual(described["label"], f"db/{name}")

    def test_a_remedy_with_a_path_can_be_pasted(self):
        for name in *PRINTABLE[:4], "new\nline":
            with self.subTest(name):
                directory = self.cluster.directory / name
                self.keymoot("pki init c --ca-dir {}", directory)
                (directory / "ca.key").chmod(0o644)

                line = "pki issue client/x --out out --ca-dir {}"
                remedy = re.search("run `(.*)`", self.keymoot(line, directory, status=1))[1]
                self.execute("bash", "-c", remedy)
                self.assertEqual((directory / "ca.key").stat().st_mode & 0o777, 0o600)

    def test_an_encrypted_file_keeps_a_long_name(self):
        label = PRINTABLE[-1]
        key = self.add_aes(label.encode(), b"long key")
        self.keymoot("encrypt --key {} --out file", label, stdin=b"text")

        (moved,) = self.keymoot("rewrap file --json")["files"]
        self.assertEqual(moved["key"], label)

        (header,) = self.keymoot("inspect file --json")["files"]
        for name in header["key"], header["object"]:
            self.assertEqual(self.object_named(name), key.id.hex())
            self.assertEqual(self.keymoot("decrypt file --key {}", name), "text")

    def test_a_label_that_no_list_has_in_full_gets_a_working_uri(self):
        key = self.add_pair(b"x" * 600, b"long key")
        (row, _) = self.keymoot("key list --json")["keys"]

        self.assertTrue(row["label"].endswith("x..."))
        for name in row["label"], self.keymoot("key uri", row["label"]).strip():
            self.assertEqual(self.object_named(name), key.id.hex())


# For each command that takes a key: its kind of key, the caller and the command line.
COMMANDS = [
    ("pair", "client/app", "key show {}"),
    ("pair", "client/app", "key list {}"),
    ("pair", OFFICER, "key list {} --rotation"),
    ("pair", "client/app", "key public {}"),
    ("pair", "client/app", "key uri {}"),
    ("pair", "client/app", "key csr {} --subject /CN=test"),
    ("pair", "client/app", "key destroy {} --dry-run"),
    ("pair", OFFICER, "key suspend {}"),
    ("pair", OFFICER, "key resume {}"),
    ("pair", OFFICER, "key revoke {} --dry-run"),
    ("pair", "client/app", "certificate import pair.crt --key {}"),
    ("pair", "client/app", "certificate show {}"),
    ("pair", "client/app", "certificate export {}"),
    ("pair", "client/app", "certificate list {}"),
    ("pair", "client/app", "sign pin --key {} --out signature --force"),
    ("pair", "client/app", "verify pin --key {} --signature signature"),
    ("pair", OFFICER, "policy explain client/app --action sign --key {}"),
    ("pair", OFFICER, "audit search --summary --key {}"),
    ("aes", "client/app", "encrypt pin --key {} --out file --force"),
    ("aes", "client/app", "decrypt file --key {}"),
    ("aes", "client/app", "rewrap file --key {}"),
    ("aes", "client/app", "rewrap file --to-key {}"),
    ("aes", "client/app", "key export {} --wrapping-key kms-xxxxxxxxxxxx... --out wrapped"),
    ("recipient", "client/app", "key export 616573206b657921 --wrapping-key {} --out wrapped"),
    ("rotated", "client/app", "key rotate {}"),
    ("rotated", "client/app", "key promote {} --version 1"),
]
ON_DESTROYED = [
    "key list --destroyed {}",
    "key destroy {} --erase --dry-run",
    "key restore {} --from backup --dry-run",
]
NOT_FOUND = 9


class PrintedNames(Case):
    def printed_names(self, key):
        """Every name that keymoot prints for the key, and some that are almost such a name."""
        (row,) = self.keymoot("key list --json --object {}", key.id.hex())["keys"]
        uri = self.keymoot("key uri --object {} --pin-source pin", key.id.hex()).strip()

        command = "key", "list", "--object", key.id.hex()
        terminal = Terminal(*command, columns=80, **self.environment())
        self.assertEqual(terminal.finish(), 0)
        cut = re.search(r"\S+\.\.\.", terminal.output.decode())[0]

        names = [row["label"], cut, row["id"], row["object"], row["fingerprint"], uri]
        return names, ["nothing", "0" * 32, uri.replace("token=web", "token=other")]

    def add_recipient(self, label):
        pem = openssl("pkey", "-pubout", data=openssl("genpkey", "-algorithm", "RSA"))
        write_private(self.cluster.directory / "so.pin", SO_PIN)
        self.keymoot("key trust - --so-pin-file so.pin --label {}", label, stdin=pem)
        return made(self.user.find(LABEL=label.encode()))

    def test_every_command_takes_every_printed_name(self):
        keys = {
            "pair": self.add_pair(b"pair-" + b"x" * 100, b"pair key"),
            "aes": self.add_aes(b"aes-" + b"x" * 100, b"aes key!", EXTRACTABLE=True),
            "rotated": self.add_pair(b"rotated-" + b"x" * 100, b"rotated key"),
            "recipient": self.add_recipient("kms-" + "x" * 100),
        }
        self.certify(keys["pair"]).rename(self.cluster.directory / "pair.crt")
        certificate = made(self.user.find(CLASS=ck.CKO_CERTIFICATE))
        self.assert_ok(self.user.set(certificate, LABEL=b"alias"))
        take_backup(self.cluster)
        names = {kind: self.printed_names(key) for kind, key in keys.items()}
        names["pair"][0].append("alias")

        self.failures = []
        for kind, who, line in COMMANDS:
            self.check_command(line, *names[kind], who=who)

        backup = take_backup(self.cluster)
        backup.path.rename(self.cluster.directory / "backup")
        self.keymoot("key destroy --yes --object {}", keys["pair"].id.hex())
        for line in ON_DESTROYED:
            self.check_command(line, *names["pair"], who=OFFICER, stdin=backup.shares.encode())
        self.assertFalse(self.failures, "\n".join(self.failures))

    def check_command(self, line, names, others, **options):
        for name in names + others:
            (self.cluster.directory / "wrapped").unlink(missing_ok=True)
            try:
                self.keymoot(line, name, status=0 if name in names else NOT_FOUND, **options)
            except AssertionError as error:
                self.failures.append(str(error))

    def test_a_cut_label_of_several_keys_changes_none(self):
        keys = [self.add_aes(b"customer-data-" + end, end * 8) for end in (b"a", b"b")]
        cut = "customer-data..."

        self.assertEqual(len(self.keymoot("key list --json", cut)["keys"]), 2)
        for line in "key destroy --yes", "key suspend":
            self.assertIn("more than one key", self.keymoot(line, cut, who=OFFICER, status=4))

        for key in keys:
            self.keymoot("key destroy --yes", key.id.hex())
        refusal = self.keymoot("key destroy --erase --yes", cut, who=OFFICER, status=4)
        self.assertIn("more than one key", refusal)

    def test_a_self_signed_certificate_gets_the_label_and_not_the_name_given(self):
        self.add_pair(b"www", b"pair key")
        self.keymoot("key csr --self-signed", b"pair key".hex())
        self.assertRegex(self.keymoot("certificate show www"), "Subject: +CN=www\n")

    def test_a_short_id_names_only_a_key_that_has_no_other_name(self):
        nameless, named = self.add_aes(b"", b"\x01"), self.add_aes(b"named", b"\x02")

        for name, key in ("01", nameless), ("pkcs11:id=%02", named):
            self.keymoot("encrypt pin --force --out file --key {}", name)
            (header,) = self.keymoot("inspect file --json")["files"]
            self.assertEqual(header["object"], key.id.hex())
        self.assertIn("pkcs11:id=", self.keymoot("key show 02", status=NOT_FOUND))

    def test_a_filter_that_matches_nothing_is_an_error(self):
        self.keymoot("secret put db/password --generate hex")
        self.keymoot("secret list db/")

        for line in (
            "secret list bd/",
            "secret list bd/ --long",
            "secret list bd/ --json-lines",
            "key list --token other",
            "key list --destroyed --token other",
            "certificate list nothing --expiring",
            "identity list client/nobody",
            "identity list client/nobody --json",
            "identity revoke client/app --yes --fingerprint 0123456789abcdef",
            "policy explain client/app --action sign --token other",
            "cluster metrics keymoot_nothing",
        ):
            with self.subTest(line):
                self.keymoot(line, who=OFFICER, status=NOT_FOUND)
