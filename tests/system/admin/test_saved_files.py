# SPDX-License-Identifier: Apache-2.0
"""Every file that people write gives the same result in each common form, or names the cause."""

import base64
import codecs
import contextlib
import hashlib
import json
import os
import quopri
import re
import subprocess
import textwrap
from pathlib import Path
from unittest import mock

from fixture import SO_PIN, USER_PIN, attribute, backup, ck, keyset, master_key, require_ok
from fixture.agent import Agent
from fixture.audit import Auditor
from fixture.bootstrap import BootstrapTest
from fixture.child import MODULE, Child
from fixture.cryptoki import UserSession
from fixture.enrollment import invite, succeeded, try_enroll
from fixture.environment import BUILD
from fixture.hsm_objects import OldToken
from fixture.kmip import Gateway
from fixture.kms import STARTER_POLICY
from fixture.ttlv import KmipClient

from .test_key_transfer import MAC, P256, TransferTest, generate, jwk, public_of
from .test_keys import POLICY, openssl
from .test_policy_set_keys import EXAMPLE, GITLAB

BOM = codecs.BOM_UTF8
FORMS = {
    "a byte order mark": lambda text: BOM + text.encode(),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "an empty last line": lambda text: f"{text}\n".encode(),
    "no final newline": lambda text: text.rstrip("\n").encode(),
    "all that Notepad adds": lambda text: BOM + f"{text}\n".replace("\n", "\r\n").encode(),
}
OTHER_ENCODINGS = {
    "UTF-16": lambda text: text.encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "Latin-1": lambda text: f"# é {text}".encode("latin-1", "replace"),
}
UTF16 = ("UTF-16", "UTF-16 without a mark")  # the other only adds a comment
PIN = "Frühling 2027"
PHRASE = "correct horse battery"


def words(process):
    return " ".join(process.stderr.split())


class SavedFileTest(TransferTest):
    def check_forms(self, text, use, refused=tuple(OTHER_ENCODINGS)):
        """use(path) returns a CompletedProcess, and checks the result of one that succeeded."""
        for name, save in FORMS.items():
            with self.subTest(name):
                succeeded(use(self.file("saved", save(text))))

        for name in refused:
            with self.subTest(name):
                process = use(self.file("saved", OTHER_ENCODINGS[name](text)))
                self.assertNotEqual(process.returncode, 0)
                self.assertIn("UTF-8", process.stderr.upper())

    def as_officer(self, *arguments):
        return self.cluster.keymoot(*arguments, config=self.cluster.config("officer/officer"))

    def run_offline(self, *arguments, stdin=b""):
        process = subprocess.run([BUILD / "keymoot", *arguments], input=stdin, capture_output=True)
        process.stderr = process.stderr.decode()
        return process

    def create_token(self, pin_file):
        label = os.urandom(4).hex()
        owner = ["--owner", "client/app", "--pin-file", pin_file]
        return label, self.as_officer("token", "create", label, *owner)

    def list_keys(self, token, pin_file):
        options = ["--token", token, "--pin-file", pin_file]
        config = self.cluster.config("client/app")
        return self.cluster.keymoot("secret", "list", *options, config=config)


class Forms(SavedFileTest):
    def test_each_file_is_read_in_each_form(self):
        self.start(policy=POLICY)
        saved = backup.take_backup(self.cluster, "--no-master-key")
        shared = backup.take_backup(self.cluster)
        pem, recipient = generate(*P256), generate("RSA")
        chain = self.chain_for(pem).decode()
        locked = openssl("pkey", "-aes256", "-passout", f"pass:{PIN}", data=pem)
        value = os.urandom(32)
        old = OldToken(self.cluster.directory / "old", "old")
        self.ok(*self.importing("certified", pem))
        config = self.cluster.config("client/app").read_text()
        key_set = json.dumps({"keys": [GITLAB]}, indent=2) + "\n"

        def set_pin(path):
            token, process = self.create_token(path)
            if process.returncode == 0:
                succeeded(self.list_keys(token, self.file("clean", PIN.encode())))
            return process

        def set_keys(policy, keys):
            command = ["policy", "set-keys", policy, "--issuer", "k8s", "--jwks", keys]
            process = self.run_offline(*command)
            self.assertEqual(GITLAB["kid"].encode() in policy.read_bytes(), not process.returncode)
            return process

        def import_secret(expected, *arguments):
            label = os.urandom(4).hex()
            process = self.key("import", "--label", label, *MAC, *arguments)
            if process.returncode == 0:
                self.assert_value(self.find(label), expected)
            return process

        def import_pair(*arguments):
            label = os.urandom(4).hex()
            process = self.key("import", "--label", label, *arguments)
            if process.returncode == 0:
                self.assert_pair(label, pem)
            return process

        def import_chain(path):
            process = self.certificate(path, "--key", "certified", "--replace-issuers", "--json")
            if process.returncode == 0:
                self.assertEqual(json.loads(process.stdout)["issuers"], 1)
            return process

        def trust(path):
            login = ["--token", "pay", "--so-pin-file", self.file("so-pin", SO_PIN)]
            command = ["key", "trust", path, "--label", "kms", *login]
            process = self.cluster.keymoot(*command, config=self.cluster.config("client/app"))
            if process.returncode == 0:
                info = attribute(self.find("kms", "PUBLIC_KEY"), "PUBLIC_KEY_INFO")
                self.assertEqual(info, public_of(recipient))
            return process

        def recover(path):
            ca = ["--ca", self.cluster.directory / "pki/ca.crt"]
            return self.run_offline("backup", "verify", shared.path, *ca, stdin=path.read_bytes())

        def enroll(path):
            """An invitation works once, so the file is only the pattern for a new one."""
            name = os.urandom(4).hex()
            saves = (FORMS | OTHER_ENCODINGS).values()
            save = next(each for each in saves if each("a\nb\n") == path.read_bytes())
            path.write_bytes(save(invite(self.cluster, f"client/{name}").read_text()))
            return try_enroll(path, self.cluster.directory / name)

        def verify(*options):
            return backup.verify(self.cluster, saved, *options)

        files = {
            "a new PIN": (f"{PIN}\n", set_pin),
            "a PIN": (f"{USER_PIN.decode()}\n", self.log_in),
            "client.conf": (config, lambda path: self.cluster.keymoot("status", config=path)),
            "a policy": (POLICY, lambda path: self.as_officer("policy", "apply", path, "--yes")),
            "a policy that is edited": (
                EXAMPLE,
                lambda path: set_keys(path, self.file("keys", key_set.encode())),
            ),
            "a key set": (key_set, lambda path: set_keys(self.file("p", EXAMPLE.encode()), path)),
            "a SoftHSMv2 token's PIN": (
                f"{old.PIN}\n",
                lambda path: self.key("import", old.path, "--passphrase-file", path),
            ),
            "a key's passphrase": (
                f"{PIN}\n",
                lambda path: import_pair(self.file("locked", locked), "--passphrase-file", path),
            ),
            "a secret key": (
                f"{3 * PIN}\n",
                lambda path: import_secret(3 * PIN.encode(), path, "--encoding", "text"),
            ),
            "a key in base64": (
                base64.encodebytes(2 * value).decode(),
                lambda path: import_secret(2 * value, path, "--encoding", "base64"),
            ),
            "a JWK": (
                jwk(kty="oct", k=value).decode().replace(",", ",\n") + "\n",
                lambda path: import_secret(value, path),
                UTF16,
            ),
            "a private key": (pem.decode() + chain, import_pair, UTF16),
            "a chain": (chain, import_chain, UTF16),
            "a public key": (openssl("pkey", "-pubout", data=recipient).decode(), trust, UTF16),
            "a share": (shared.shares, recover, UTF16),
            "an invitation": ("a\nb\n", enroll),
            "a master key": (
                master_key.key_file(self.cluster.servers[0]).read_text(),
                lambda path: verify("--master-key", path),
            ),
        }
        for name, row in files.items():
            with self.subTest(name):
                self.check_forms(*row)

    def test_audit_files_are_read_in_each_form(self):
        self.start()
        auditor = Auditor(self.cluster)
        auditor.checkpoint()
        auditor.export()
        expected = auditor.verify_offline()
        texts = {path: path.read_text() for path in (auditor.checkpoint_file, auditor.export_file)}

        for name in FORMS.keys() - {"no final newline"}:  # which is how a cut line looks
            with self.subTest(name):
                for path, text in texts.items():
                    path.write_bytes(FORMS[name](text))
                self.assertEqual(auditor.verify_offline(), expected)

                auditor.run("export", "--out", auditor.export_file)
                saved = FORMS[name](texts[auditor.export_file])
                self.assertTrue(auditor.export_file.read_bytes().startswith(saved))
                auditor.verify_offline()

    def log_in(self, pin_file):
        process = self.list_keys("pay", pin_file)
        self.user.login()  # so that wrong PINs do not add up
        return process

    def test_shares_survive_retyping_and_mail(self):
        self.start()
        saved = backup.take_backup(self.cluster)
        share = saved.shares.strip()
        command = ["backup", "verify", saved.path, "--ca", self.cluster.directory / "pki/ca.crt"]

        def verify(text):
            return self.run_offline(*command, stdin=text)

        wrapped = textwrap.wrap(share, 40, break_on_hyphens=False)
        mistyped = share[:40] + ("0" if share[40] != "0" else "1") + share[41:]
        for text in (
            share.upper(),
            "\n".join(wrapped),
            "Dear Ada,\n\n" + "".join(f"> {line}\n" for line in wrapped),
            "km1 " + " ".join(textwrap.wrap(share[4:].replace("-", ""), 4)),
            f"It is {share}. Be careful.",
            f"{share[:-5]}\n{share}",
            f"{mistyped}\n{share}",
        ):
            with self.subTest(text):
                succeeded(verify(text.encode()))

        for text in mistyped, share[:-1]:
            process = verify(text.encode())
            self.assertNotEqual(process.returncode, 0)
            self.assertRegex(process.stderr, "(?s)mistyped.*too few shares")

        with self.subTest("a letter for a digit"):
            self.assertIn("the letter 'O'", verify(f"{share[:40]}O{share[41:]}".encode()).stderr)
        with self.subTest("two on one line"):
            succeeded(verify(f"{mistyped} {share}".encode()))
        for number, text in enumerate([b"a = b\n" * 50_000, b"\n" * 300_000, bytes(300_000)]):
            with self.subTest("too long", number=number):
                process = verify(text)
                self.assertLess(process.stderr.count("\n"), 10)
                self.assertIn("longer than 128 KiB", words(process))

    def test_invitations_survive_mail(self):
        self.start()

        def enroll(save):
            name = os.urandom(4).hex()
            path = self.file("saved", save(invite(self.cluster, f"client/{name}").read_text()))
            return try_enroll(path, self.cluster.directory / name)

        def rewrap(text):
            return textwrap.fill(text, 50, break_on_hyphens=False).encode()

        for save in (
            lambda text: textwrap.indent(text, "\u00a0   ").encode(),
            lambda text: f"You wrote:\n{textwrap.indent(text, '> ')}Thanks".encode(),
            rewrap,
            lambda text: quopri.encodestring(text.replace("\n-----END", "= \n-----END").encode()),
            lambda text: text.replace("-----", "\u2014\u2013").encode(),
        ):
            with self.subTest(line=save.__code__.co_firstlineno):
                succeeded(enroll(save))

        self.assertIn("not a complete", words(enroll(lambda text: text[:-200].encode())))

    def test_each_front_end_takes_a_pin_from_windows(self):
        self.start(policy=STARTER_POLICY)
        saved = FORMS["all that Notepad adds"](f"{USER_PIN.decode()}\n")

        variables = {"KEYMOOT_CONF": str(self.cluster.config("client/app"))}
        with contextlib.closing(Child(MODULE, variables, UserSession, saved, "pay")) as module:
            data = {"CLASS": ck.CKO_DATA, "TOKEN": True, "PRIVATE": True, "LABEL": b"module"}
            module.call("new_object", "CreateObject", data)
        self.find("module", "DATA")

        self.cluster.new_token("db")
        agent = Agent(self, self.cluster)
        agent.pin_file.write_bytes(saved)
        agent.start().write("password", value="1")
        self.assertEqual(agent.read("password"), {"value": "1"})

        self.cluster.new_token("kmip")
        gateway = Gateway(self, self.cluster)
        gateway.pin_file.write_bytes(saved)
        with KmipClient(gateway.start().address, gateway.add_client("db")) as client:
            self.assertEqual(client.locate(), [])

    def test_the_servers_files_may_come_from_windows(self):
        self.start(hsm=True)
        server = self.cluster.servers[0]
        key = self.user.generate_aes(SENSITIVE=True, TOKEN=True)
        pin = Path(re.search(r"(?m)^pin = file:(.*)", server.config.read_text())[1])

        server.stop()
        for path in pin, master_key.key_file(server), server.config:
            path.write_bytes(FORMS["all that Notepad adds"](path.read_text()))
        server.start()

        keyset.wait_for_status(self.cluster, server, "up")
        self.assert_ok(self.cluster.connect(token=self.user.token).login().encrypt(key))


class Ambiguous(SavedFileTest):
    def test_a_new_pin_has_nothing_that_is_invisible(self):
        self.start()
        for text in f"{PIN} \r\n", f" {PIN}", f"{PIN}\nsecond line\n", f"{PIN}\t":
            _, process = self.create_token(self.file("saved", text.encode()))
            self.assertIn("a blank at its start or end", words(process))
            self.assertNotIn(PIN, process.stderr)

        for text, code in (
            (f"{PIN}\u00a0\n", "00A0"),
            (f"{PIN}\u200b", "200B"),
            (f"{PIN}\u2028", "2028"),
            (f"\ufeff\ufeff{PIN}", "FEFF"),
            (PIN.replace(" ", "\u202f"), "202F"),
        ):
            with self.subTest(code):
                _, process = self.create_token(self.file("saved", text.encode()))
                self.assertIn(f"invisible character U+{code}", words(process))

    def test_a_blank_is_named_as_the_cause_of_a_refusal(self):
        self.start()
        saved = self.file("saved", USER_PIN + b" \r\n")
        locked = openssl("pkey", "-aes256", "-passout", b"pass:" + USER_PIN, data=generate(*P256))
        command = self.importing("k", locked, "--passphrase-file", saved)

        for process in self.list_keys("pay", saved), self.key(*command):
            self.assertNotEqual(process.returncode, 0)
            self.assertIn("a blank at the start or end", words(process))

    def test_a_secret_key_in_text_needs_its_encoding(self):
        self.start()
        value = b"\xfb\xff" + os.urandom(30)
        text = f"{3 * PIN}\n"
        encodings = "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"
        pages = f"{3 * PIN}\r\n".encode("latin-1"), f"{6 * 'пароль'}\n".encode("cp1251")
        for content in b"0f" * 16, *map(text.encode, encodings), *pages:
            self.assert_fails(1, "--encoding", *self.importing("k", content, *MAC))
        self.ok(*self.importing("could be random", b"\xe8" * 32, *MAC))

        cases = [
            ("hex", BOM + value.hex(":").upper().encode() + b"\r\n", value),
            ("base64", base64.encodebytes(2 * value), 2 * value),
            ("base64", base64.urlsafe_b64encode(value).rstrip(b"="), value),
            ("raw", b"a" * 32 + b"\n", b"a" * 32 + b"\n"),
        ]
        for number, (encoding, content, expected) in enumerate(cases):
            self.ok(*self.importing(f"k{number}", content, *MAC, "--encoding", encoding))
            self.assert_value(self.find(f"k{number}"), expected)

        for encoding, content in ("hex", b"0f" * 32 + b"0"), ("hex", b"g" * 64), ("base64", b"!"):
            arguments = self.importing("k", content, *MAC, "--encoding", encoding)
            self.assert_fails(1, f"is not {encoding}", *arguments)

    def test_an_indented_issuer_is_not_skipped(self):
        self.start()
        pem = generate(*P256)
        issuer, leaf = re.findall(r"(?s)-+BEGIN.*?END \w+-+\n", self.chain_for(pem).decode())
        chain = self.file("chain", (leaf + textwrap.indent(issuer, "  ")).encode())
        self.assert_fails(1, "indented", *self.importing("k", pem, "--certificate", chain))

    def test_a_long_configuration_is_refused(self):
        self.start()
        lines = "".join(f"k{number:x}=1\n" for number in range(90_000))
        process = self.cluster.keymoot("status", config=self.file("long", lines.encode()))
        self.assertIn("more than 4096 settings", words(process))

    def test_a_no_break_space_in_a_configuration_is_named(self):
        self.start()
        process = self.cluster.keymoot("status", config=self.file("saved", "\u00a0\n".encode()))
        self.assertIn("a no-break space", words(process))

    def test_a_disk_image_is_not_read_to_its_end(self):
        self.start()
        image = self.file("disk.img", b"")
        os.truncate(image, 1 << 40)
        process = backup.verify(self.cluster, backup.Backup(image, ""))
        self.assertIn("is not a keymoot backup; check the path", words(process))

        policy = self.file("policy", EXAMPLE.encode())
        for path in image, "/dev/zero":
            key = self.importing("k", generate(*P256))
            for process in (
                self.key("import", path, "--label", "k"),
                self.key("import", path, "--label", "k", *MAC, "--encoding", "hex"),
                self.key(*key, "--certificate", path),
                self.certificate(path),
                self.run_offline("policy", "set-keys", policy, "--issuer", "k8s", "--jwks", path),
            ):
                self.assertRegex(words(process), r"is longer than \d+ KiB")


class EarlierSecrets(SavedFileTest):
    """What was protected with a file's invisible bytes still opens with that file."""

    def test_a_pin_keeps_its_bytes(self):
        self.start()
        for pin in BOM + PIN.encode(), PIN.encode("utf-16"), f"{PIN} \u00a0".encode():
            require_ok(self.user.as_so().call(pin_init={"pin": pin}))
            succeeded(self.list_keys("pay", self.file("saved", pin + b"\r\n")))
            self.assertNotEqual(self.user.try_pin(PIN.encode()).rv, 0)

    def test_the_pin_of_a_softhsm_token_keeps_its_byte_order_mark(self):
        self.start()
        with mock.patch.object(OldToken, "PIN", f"\ufeff{PIN}"):
            old = OldToken(self.cluster.directory / "old", "old")
        self.ok("import", old.path, "--passphrase-file", old.pin_file)

    def test_a_keys_passphrase_is_tried_in_both_forms(self):
        self.start()
        saved = self.file("saved", BOM + PHRASE.encode() + b"\n")
        config = self.cluster.config("client/app")
        tls_key = self.cluster.directory / "pki/app.key"
        plain = tls_key.read_bytes()

        for number, source in enumerate([f"file:{saved}", f"pass:{PHRASE}"]):
            encrypted = openssl("pkey", "-aes256", "-passout", source, data=plain)
            pem = generate(*P256)
            locked = openssl("pkey", "-aes256", "-passout", source, data=pem)
            self.ok(*self.importing(f"k{number}", locked, "--passphrase-file", saved))

            tls_key.write_bytes(encrypted)
            with mock.patch.dict(os.environ, KEYMOOT_PASSPHRASE_FILE=str(saved)):
                self.cluster.run("status", config=config)
            tls_key.write_bytes(plain)

    def test_a_passphrase_gives_the_master_key_however_it_is_saved(self):
        self.start()
        server = self.cluster.servers[0]
        name = re.search(r"(?m)^cluster = (.*)", server.config.read_text())[1]
        salt = f"keymoot master key v1 {name}".encode()
        cost = {"n": 65536, "r": 8, "p": 1, "maxmem": 1 << 27, "dklen": 32}

        def restart_with(phrase):
            server.stop()
            master_key.use_own_file(server, "0", "passphrase-file")
            (server.directory / "master.key").write_bytes(phrase)
            check = [BUILD / "keymootd", "--config", server.config, "--check"]
            succeeded(subprocess.run(check, capture_output=True, text=True))
            server.start()
            self.cluster.connect(token=self.user.token).login()

        old = hashlib.scrypt(f"{PHRASE}\r".encode(), salt=salt, **cost)
        master_key.install_next([server], old.hex())
        self.cluster.run("master-key", "rotate")
        master_key.replace_old([server])
        restart_with(f"{PHRASE}\r\n".encode())
        restart_with(f"{PHRASE}\n".encode())

        next_file = server.directory / "master.key.next"
        master_key.write_key(next_file, "another passphrase\r\n")
        self.assertIn("save it without them", words(self.cluster.keymoot("master-key", "rotate")))

        next_file.write_text("another passphrase\n")
        self.cluster.run("master-key", "rotate")
        saved = backup.take_backup(self.cluster, "--no-master-key")
        retyped = self.file("saved", BOM + b"another passphrase\r\n")
        succeeded(backup.verify(self.cluster, saved, "--master-key", retyped))

        master_key.replace_old([server])
        restart_with(retyped.read_bytes())


class NewCluster(BootstrapTest):
    def test_the_pin_of_an_hsm_keeps_its_byte_order_mark(self):
        self.create(*self.new_hsm(self.a, pin=f"\ufeff{PIN}"))
        self.assertEqual(master_key.protection_of(self.a.directory / "server/master.key"), "hsm")
