# SPDX-License-Identifier: Apache-2.0
"""`keymoot key csr` and `key uri`. tests/system/hosts gives their output to applications."""

import subprocess

import pytest

from fixture import USER_PIN, attribute, ck
from .test_keys import EXIT_DENIED, EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_USAGE, KeyTest, openssl

pytestmark = pytest.mark.regression

SIGNATURES = {
    "rsa-2048": "sha256WithRSAEncryption",
    "ec-p256": "ecdsa-with-SHA256",
    "ec-p384": "ecdsa-with-SHA384",
    "ec-p521": "ecdsa-with-SHA512",
    "ed25519": "ED25519",
    "ed448": "ED448",
}

INVALID_NAMES = [
    ([], "needs a subject"),
    (["--san", "IP:192.0.2.1"], "needs a subject"),
    (["--san", "DNS:" + "a" * 65], "needs a subject"),
    (["--san", "example.com"], "invalid --san"),
    (["--san", "DNS:"], "invalid --san"),
    (["--san", "DNS:a,DNS:b"], "repeat --san"),
    (["--san", "DNS:bücher.example"], "in ASCII"),
    (["--san", "IP:192.0.2"], "invalid --san"),
    (["--subject", "CN=a"], "--subject takes"),
    (["--subject", "/"], "--subject takes"),
    (["--subject", "/CN="], "--subject takes"),
    (["--subject", "/NOPE=a"], "cannot have NOPE=a"),
    (["--subject", "/C=Germany"], "cannot have C=Germany"),
]


class Requests(KeyTest):
    def check_request(self, key, *arguments):
        """Checks that `key` has signed a request for its public key. Returns OpenSSL's text."""
        pem = self.ok("csr", *arguments).encode()
        command = "openssl req -verify -noout -text -nameopt utf8,sep_comma_plus".split()
        process = subprocess.run(command, input=pem, capture_output=True, check=True)
        public = openssl("req", "-noout", "-pubkey", data=pem)

        # OpenSSL 3.0 exits with 0 whatever the result.
        self.assertIn(b"verify OK", process.stdout + process.stderr)
        self.assertEqual(
            openssl("pkey", "-pubin", "-outform", "DER", data=public),
            attribute(key, "PUBLIC_KEY_INFO"),
        )
        return process.stdout.decode()

    def check_algorithms(self, algorithms):
        for algorithm in algorithms:
            key = self.create(algorithm, "--algorithm", algorithm)
            text = self.check_request(key, "--label", algorithm, "--san", "DNS:a.example")
            self.assertIn(f"Signature Algorithm: {SIGNATURES[algorithm]}\n", text)
            self.assertIn("Subject: CN=a.example\n", text)

    def test_every_algorithm(self):
        self.start()
        self.check_algorithms(SIGNATURES)

    def test_keys_in_an_hsm(self):
        self.start(hsm=True)
        self.check_algorithms(["rsa-2048", "ec-p256", "ec-p521"])

    def test_names_and_versions(self):
        self.start()
        first = self.create("tls", "--algorithm", "ec-p256")
        names = ["DNS:*.a.example", "IP:2001:db8::1", "email:a@a.example", "URI:spiffe://a/b,c"]
        options = ["--label", "tls", "--subject", r"/C=DE/O=Bücher\/Co/CN=a=b"]
        options += [word for name in names for word in ("--san", name)]

        text = self.check_request(first, *options)
        self.assertIn("Subject: C=DE,O=Bücher/Co,CN=a=b\n", text)
        self.assertIn(
            "DNS:*.a.example, IP Address:2001:DB8:0:0:0:0:0:1, email:a@a.example, "
            "URI:spiffe://a/b,c\n",
            text,
        )

        self.ok("rotate", "--label", "tls")
        second_id = self.show("tls")["versions"][1]["id"]
        second = self.user.find(ID=bytes.fromhex(second_id), PRIVATE=True).objects.objects[0]
        self.check_request(second, *options, "--version", "2")
        self.check_request(second, *options, "--id", second_id)
        self.check_request(first, *options)
        self.assertIn("add --version 2", self.key("csr", *options).stderr)

        self.ok("promote", "--label", "tls")
        self.check_request(second, *options)
        self.assert_fails(EXIT_NOT_FOUND, "no version 3", "csr", *options, "--version", "3")

    def test_self_signed_certificates_and_their_renewal(self):
        self.start()
        self.create("tls", "--algorithm", "ec-p256")
        self.assert_fails(EXIT_USAGE, "needs a subject", "csr", "tls", "--new-version")
        self.assertEqual(len(self.show("tls")["versions"]), 1)

        first = self.ok("csr", "tls", "--self-signed").encode()
        self.assertRegex(openssl("x509", "-noout", "-subject", data=first), rb"CN ?= ?tls\n")

        names = ["--subject", "/O=A/CN=b", "--san", "DNS:c.example", "--san", "IP:192.0.2.1"]
        second = self.ok("csr", "tls", "--self-signed", "--days", "800", *names).encode()
        der = openssl("x509", "-outform", "DER", data=second)
        openssl("x509", "-checkend", str(799 * 86400), data=second)
        (stored,) = self.user.find(CLASS=ck.CKO_CERTIFICATE, LABEL=b"tls").objects.objects
        self.assertEqual(attribute(stored, "VALUE"), der)

        self.ok("csr", "tls", "--new-version")
        _, prepared = self.show("tls")["versions"]
        key = self.user.find(ID=bytes.fromhex(prepared["id"]), PRIVATE=True).objects.objects[0]
        text = self.check_request(key, "tls", "--new-version")
        self.assertIn("Subject: O=A,CN=b\n", text)
        self.assertIn("DNS:c.example, IP Address:192.0.2.1\n", text)

        private = self.file("ca.key", openssl("genpkey", "-algorithm", "ed25519"))
        root = self.file("ca.crt", openssl("req", "-x509", "-key", private, "-subj", "/CN=CA"))
        self.ok("import", private, "--label", "ca", "--certificate", root)
        self.assert_fails(EXIT_REFUSED, "add --force", "csr", "ca", "--self-signed")
        self.ok("csr", "ca", "--self-signed", "--force")
        self.assert_fails(EXIT_REFUSED, "add --force", "csr", "tls", "--self-signed", "--out", root)
        for options in ["--force"], []:
            self.ok("csr", "tls", "--self-signed", "--out", root, *options)

    def test_refusals(self):
        self.start()
        self.create("aes")
        self.create("x25519", "--algorithm", "x25519")
        self.create("ecdh", "--algorithm", "ec-p256", "--usage", "derive")

        for arguments, reason in INVALID_NAMES:
            self.assert_fails(EXIT_USAGE, reason, "csr", "--label", "ecdh", *arguments)

        csr = ["csr", "--subject", "/CN=a", "--label"]
        self.assert_fails(EXIT_REFUSED, "is a secret aes-256 key", *csr, "aes")
        self.assert_fails(EXIT_REFUSED, "is a private x25519 key", *csr, "x25519")
        self.assert_fails(EXIT_REFUSED, "do not permit this use", *csr, "ecdh")
        self.assert_fails(EXIT_NOT_FOUND, "no such key", *csr, "missing")
        self.assert_fails(EXIT_DENIED, "only a client", *csr, "ecdh", who="officer/officer")


class Uris(KeyTest):
    def test_escaping_and_versions(self):
        label = 'a;b?c%41 "é"'
        path = "pkcs11:token=pay;object=a%3Bb%3Fc%2541%20%22%C3%A9%22"

        self.start()
        self.create(label, "--algorithm", "ec-p256", "--id", "4100ff")
        self.create("aes")
        self.ok("rotate", "--label", label)
        pin = self.file("a&b", USER_PIN)

        self.assertEqual(self.ok("uri", "--label", label), f"{path};type=private\n")
        self.assertEqual(
            self.ok("uri", "--label", label, "--version", "1", "--pin-source", pin),
            f"{path};id=%41%00%FF;type=private?pin-source=file:{pin.parent}/a%26b\n",
        )
        self.assertEqual(
            self.ok("uri", "--label", "aes", who="auditor/auditor"),
            "pkcs11:token=pay;object=aes;type=secret-key\n",
        )
        self.assert_fails(EXIT_REFUSED, "for private keys", "uri", "--label", "aes", "--pem")

        long_pin = self.file("long", b"1" * 32)
        warned = self.key("uri", "--label", label, "--pin-source", long_pin)
        self.assertIn("reads only 31 bytes", warned.stderr)

        mistake = self.key("uri", "--label", label, "--pin-source", USER_PIN.decode())
        self.assertEqual(mistake.returncode, EXIT_USAGE)
        self.assertNotIn(USER_PIN.decode(), mistake.stdout + mistake.stderr)

    def test_nobody_is_told_to_set_the_id_of_a_previous_version(self):
        """The guide's commands select by label, and would change the current version's id."""
        self.start()
        self.user.generate_ec({"LABEL": b"k"}, LABEL=b"k")
        self.ok("rotate", "--label", "k", "--mode", "staged")
        self.ok("promote", "--label", "k", "--selected-by-id")

        remedy = "that version; select the current version with its label alone\n"
        self.assert_fails(EXIT_REFUSED, remedy, "uri", "--label", "k", "--version", "1")

    def test_out_replaces_only_a_file_of_the_same_kind(self):
        self.start()
        self.create("tls", "--algorithm", "ec-p256")
        private = openssl("genpkey", "-algorithm", "ed25519")

        for command in (["uri", "--pem"], ["csr", "--subject", "/CN=a"]):
            command += ["--label", "tls"]
            same_kind = self.ok(*command).encode()

            for content in (
                private,
                same_kind + private,
                same_kind.strip() + b'{"kty": "oct"}\n',
                b'subject=CN=a\n {"kty": "oct"}\n' + same_kind,
                same_kind + b"\0" + private,
                same_kind + b"PuTTY-User-Key-File-3:\n",
                same_kind + b' {"kty": "oct"}\n' + same_kind,
                openssl("pkey", "-text", "-noout", data=private) + same_kind,
            ):
                out = self.file("out", content)
                self.assert_fails(1, "choose another --out", *command, "--out", out)
                self.assertEqual(out.read_bytes(), content)

            out = self.file("out", b"Bag Attributes\n    old\n\nsubject=CN=old\n" + same_kind)
            self.ok(*command, "--out", out)
            self.assertFalse(out.read_text().startswith("Bag"))
            self.assertEqual(out.stat().st_mode & 0o777, 0o600)
