# SPDX-License-Identifier: Apache-2.0
"""Key stores, passphrases and encodings as other programs write them."""

import base64
import json
import os
import re
import subprocess
from datetime import datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from fixture import attribute, mechanism

from .test_key_transfer import MAC, P256, PASSPHRASE, TransferTest, generate, jwk, numbers_of
from .test_key_transfer import public_of
from .test_keys import openssl

OLD_PKCS12 = ("-keypbe", "PBE-SHA1-3DES", "-certpbe", "PBE-SHA1-3DES", "-macalg", "sha1")


def issue(subject, key, issuer, issuer_key, days=(-1, 90)):
    """Returns a certificate in PEM. The issuer's key is for Ed25519."""
    names = [x509.Name.from_rfc4514_string(f"CN={name}") for name in (issuer, subject)]
    period = [datetime.now() + timedelta(each) for each in days]
    serial = x509.random_serial_number()
    builder = x509.CertificateBuilder(*names, key.public_key(), serial, *period)
    return builder.sign(issuer_key, None).public_bytes(Encoding.PEM)


def der_of(certificate):
    return x509.load_pem_x509_certificate(certificate).public_bytes(Encoding.DER)


class FileTest(TransferTest):
    def start(self):
        super().start()
        self.sesame = ["--passphrase-file", self.file("passphrase", b"sesame\n")]

    def certificate_of(self, label):
        return attribute(self.find(label, "CERTIFICATE"), "VALUE")

    def self_signed(self, pem):
        return openssl("req", "-x509", "-key", self.file("leaf.key", pem), "-subj", "/CN=leaf")


class Stores(FileTest):
    @pytest.mark.program("keytool")
    def test_an_entry_of_a_java_store_is_selected_by_its_alias(self):
        self.start()
        store = self.cluster.directory / "store.p12"
        secret = "a password of more than 32 characters"

        def keytool(action, alias, *options, data=None):
            command = ["keytool", action, "-alias", alias, "-keystore", store, *options]
            command += ["-storepass", "sesame", "-J-XX:TieredStopAtLevel=1"]
            return subprocess.run(command, input=data, capture_output=True, check=True).stdout

        keytool("-genkeypair", "Web", "-keyalg", "EC", "-dname", "CN=web")
        keytool("-importpass", "hooks", data=f"{secret}\n".encode())
        process = self.key("import", store, "--label", "only", *self.sesame)
        self.assertIn("are not imported: its other keys", process.stderr)
        self.assert_fails(1, "several keys", "import", store, "--label", "x", *MAC, *self.sesame)

        keytool("-genkeypair", "clé", "-keyalg", "Ed25519", "-dname", "CN=mail")
        command = ["import", store, *self.sesame, "--label"]
        self.assert_fails(1, "several keys (1 'web', 2 'hooks', 3 'cl", *command, "x")
        self.assert_fails(1, "--entry does not select", *command, "web", "--entry", "4")

        with self.subTest("the certificates of other entries"):
            process = self.key(*command, "Web")
            self.assertEqual(process.returncode, 0, process.stderr)
            self.assertNotIn("intermediate", process.stderr)
        self.assertEqual(self.certificate_of("Web"), keytool("-exportcert", "web"))
        self.assertEqual(self.certificate_of("only"), self.certificate_of("Web"))
        self.assertIn("ed25519", self.ok(*command, "web", "--entry", "3"))
        self.ok(*command, "mac", "--entry", "hooks", *MAC)
        self.assert_value(self.find("mac"), secret.encode())
        self.assertEqual(self.count_certificates(), 3)

        for java, stated, other in (
            ("AES", "aes-256", "generic-secret"),
            ("HmacSHA256", "generic-secret", "aes-256"),
        ):
            with self.subTest(java):
                keytool("-genseckey", java, "-keyalg", java, "-keysize", "256")
                self.assert_fails(2, f"this key as {stated}", *command, java, "--algorithm", other)
                self.assertIn(stated, self.ok(*command, java))

        # OpenSSL prints the names before the blocks.
        pem = openssl("pkcs12", "-in", store, "-passin", "pass:sesame", "-noenc")
        self.ok(*self.importing("printed", pem, "--entry", "web"))
        self.assertEqual(self.certificate_of("printed"), self.certificate_of("Web"))

    @pytest.mark.program("pk12util")
    def test_a_file_from_nss(self):
        self.start()
        pem, path = generate(*P256), self.cluster.directory / "nss.p12"
        given = self.file("given.p12", self.pkcs12_of(pem, "-name", "web", *PASSPHRASE))
        database = ["-d", self.cluster.directory]

        for command in (
            ["certutil", "-N", "--empty-password"],
            ["pk12util", "-i", given, "-W", "sesame"],
            ["pk12util", "-o", path, "-n", "web", "-W", "sesame"],
        ):
            subprocess.run([*command, *database], capture_output=True, check=True)

        self.ok("import", path, "--label", "nss", *self.sesame)
        self.assert_pair("nss", pem)

    def test_pem_and_jwk_files_with_several_keys(self):
        self.start()
        first, second = generate(*P256), generate("ED25519")
        foreign = openssl("pkey", "-aes256", "-passout", "pass:other", data=generate(*P256))
        bundle = first + foreign + self.chain_for(first) + second

        self.assert_fails(1, "several keys (1, 2, 3)", *self.importing("x", bundle))
        for entry, pem in ("1", first), ("3", second):
            self.ok(*self.importing(f"k{entry}", bundle, "--entry", entry))
            self.assert_pair(f"k{entry}", pem)
            self.assertEqual(self.count_certificates(), 2)

        values = {name: os.urandom(32) for name in ("2", "b", "B")}
        keys = [dict(kty="oct", kid=name, k=value) for name, value in values.items()]
        for name, value in values.items():
            self.ok(*self.importing(name, jwk(keys=[{"kty": "unknown"}, *keys][::-1]), *MAC))
            self.assert_value(self.find(name), value)

        self.assert_fails(1, "several keys", *self.importing("b", jwk(keys=2 * keys), *MAC))
        self.assert_fails(1, "--entry does not", *self.importing("x", first, "--entry", "x"))
        raw = self.importing("x", os.urandom(32), *MAC)
        self.assert_fails(2, "is not a key store", *raw, *self.sesame)

    def test_a_large_store_gives_the_current_certificate_and_its_whole_chain(self):
        self.start()
        pem = generate("ED25519")
        key = load_pem_private_key(pem, None)
        cas = [Ed25519PrivateKey.generate() for _ in range(20)]
        chain = [issue(i, ca, min(i + 1, 19), cas[min(i + 1, 19)]) for i, ca in enumerate(cas)]
        roots = [issue(f"root {i}", cas[0], f"root {i}", cas[0]) for i in range(300)]
        periods = (-90, -1), (-9, 30), (-1, 60), (9, 99)
        own = [issue("leaf", key, 0, cas[0], days) for days in periods]
        placeholder = issue("leaf", key, "leaf", key, (-1, 999))

        others = self.file("others", b"".join([*roots, *own[1:], placeholder, *chain[::-1]]))
        command = ["pkcs12", "-export", "-in", self.file("own", pem + own[0]), "-certfile", others]
        store = openssl(*command, *PASSPHRASE)
        self.assertGreater(len(store), 64 * 1024)

        process = self.key(*self.importing("web", store, *self.sesame))
        self.assertIn("Its chain has 21 certificates", process.stdout, process.stderr)
        self.assertIn("several certificates for this key", process.stderr)
        self.assertEqual(re.findall(r"and (\d+) more", process.stderr), ["299"])
        self.assertEqual(self.certificate_of("web"), der_of(own[2]))
        self.assert_unchanged(*self.importing("web", store, *self.sesame))

        process = self.certificate(self.file("store", store), *self.sesame)
        self.assertIn("several certificates for this key that are valid", process.stderr)
        process = self.certificate(self.file("all", own[0] + own[2] + own[3]), "--json")
        self.assertIs(json.loads(process.stdout)["changed"], False, process.stderr)


class Passphrases(FileTest):
    def test_whatever_openssl_takes_from_a_file(self):
        self.start()
        pem = generate(*P256)
        everything = self.file("all.pem", pem + self.chain_for(pem))
        formats = [
            ("pkcs8", "-topk8"),
            ("ec", "-aes128"),
            ("pkcs12", "-export", *OLD_PKCS12),
            ("pkcs12", "-export", "-nomac", "-certpbe", "AES-128-CBC"),
        ]

        def check(label, command, written, given):
            source = f"file:{self.file('written', written)}"
            content = openssl(*command, "-in", everything, "-passout", source)
            options = ["--passphrase-file", self.file("given", given)]
            self.ok(*self.importing(label, content, *options))
            self.assert_pair(label, pem)

        saved = {
            "empty": b"\n",
            "second line": b"sesame\nfor the web server\n",
            "CRLF": b"sesame\r\n",
            "blanks": b" open sesame \n",
            "Latin-1": "grün".encode("latin-1"),
            "binary": b"\xff\x01\x02\x03\x00\x04\n\x05",
            "long": 1500 * b"x",
        }
        for name, content in saved.items():
            for number, command in enumerate(formats):
                if name == "empty" and command[0] == "ec":
                    continue  # OpenSSL does not write that
                with self.subTest(name, command=command):
                    check(f"{name} {number}", command, content, content)

        # OpenSSL 1.0 took each byte for a character.
        check("1.0", formats[2], "grün".encode().decode("latin-1").encode(), "grün".encode())

        self.ok(*self.importing("none", openssl("pkcs8", "-topk8", "-passout", "pass:", data=pem)))
        for command in formats:
            content = openssl(*command, "-in", everything, "-passout", "pass:other")
            wrong = self.importing("x", content, *self.sesame)
            self.assert_fails(1, "check the passphrase", *wrong)

    def test_an_unknown_mac_is_not_blamed_on_the_passphrase_or_a_provider(self):
        self.start()
        store = self.pkcs12_of(generate(*P256), "-macalg", "sha256", *PASSPHRASE)
        before, _, after = store.rpartition(bytes.fromhex("608648016503040201"))
        unknown = before + bytes.fromhex("2a864886f70d01057f") + after

        process = self.key(*self.importing("x", unknown, *self.sesame))
        self.assertIn("this OpenSSL lacks its algorithm (1.2.840.113549.1.5.127)", process.stderr)
        self.assertNotIn("legacy", process.stderr)


class Encodings(FileTest):
    def test_a_key_for_pss_signs_in_no_other_way(self):
        self.start()
        pem = generate("RSA-PSS", "-pkeyopt", "rsa_pss_keygen_md:sha256")
        command = self.importing("pss", pem + self.self_signed(pem))
        self.assertIn("RSASSA-PSS", self.key(*command).stderr)
        self.assert_unchanged(*command)

        key = self.find("pss", "PRIVATE_KEY")
        self.assertEqual(attribute(key, "MODULUS"), numbers_of(pem)["modulus"].lstrip(b"\0"))
        self.assert_refused(
            self.user.sign(key, mechanism("SHA256_RSA_PKCS"), b"x"), "MECHANISM_INVALID"
        )

        request = json.loads(self.ok("csr", "pss", "--subject", "/CN=pss", "--json"))["pem"]
        self.assertIn(b"rsassaPss", openssl("req", "-verify", "-text", data=request.encode()))

    def test_the_coordinates_of_a_jwk_are_numbers(self):
        self.start()
        x = b"\1"
        while x[0] != 0:
            pem = generate("EC", "-pkeyopt", "group:P-521")
            scalar, point = numbers_of(pem).values()
            x, y = point[1:67], point[67:]

        self.ok(*self.importing("k", jwk(kty="EC", crv="P-521", x=x[1:], y=b"\0" + y, d=scalar)))
        self.assert_pair("k", pem)

    def test_other_forms_of_one_key(self):
        self.start()
        pem = generate("RSA")
        numbers = numbers_of(pem)
        names = {"n": "modulus", "d": "privateExponent", "p": "prime1", "q": "prime2"}
        members = {member: numbers[name] for member, name in names.items()}
        standard = {member: base64.b64encode(value).decode() for member, value in members.items()}
        standard["qi"] = base64.b64encode(numbers["coefficient"]).decode()

        for label, content in {
            "twice": pem + pem,
            "two encodings": pem + openssl("pkey", "-traditional", data=pem),
            "only the primes": jwk(kty="RSA", e="AQAB", **members),
            "standard base64": jwk(kty="RSA", e="AQAB", **standard),
        }.items():
            with self.subTest(label):
                self.ok(*self.importing(label, content))
                self.assert_pair(label, pem)

        self.assert_fails(1, "on one line", *self.importing("x", pem.replace(b"\n", b" ")))

    def test_a_certificate_with_another_encoding_of_the_key(self):
        self.start()
        for label, form in ("a", ["-conv_form", "compressed"]), ("b", ["-param_enc", "explicit"]):
            pem = generate(*P256)
            other = openssl("ec", *form, data=pem)
            certificate = self.file("certificate", self.self_signed(other))

            self.ok(*self.importing(label, pem, "--certificate", certificate))
            self.assert_unchanged(*self.importing(label, other, "--certificate", certificate))
            self.assertEqual(self.certificate_of(label), der_of(certificate.read_bytes()))
            self.assertIn("is for this key, but has a", self.certificate(certificate).stderr)
        self.assertEqual(self.count_certificates(), 2)

    def test_both_commands_read_the_same_certificates(self):
        self.start()
        pem = generate(*P256)
        issuer, leaf = re.findall(rb"(?s)-+BEGIN.*?END \w+-+\n", self.chain_for(pem))
        both = self.file("both", leaf + issuer)
        pkcs7 = ["crl2pkcs7", "-nocrl", "-certfile", both]
        everything = self.file("all", pem + leaf + issuer)
        store = openssl("pkcs12", "-export", "-in", everything, *PASSPHRASE)
        armored = b"-----BEGIN PKCS12-----\n%s-----END PKCS12-----\n" % base64.encodebytes(store)

        def check(label, content):
            path = self.file("certificates", content)
            command = self.importing(label, pem, "--certificate", path, *self.sesame)
            return self.key(*command), self.certificate(path, "--key", label, *self.sesame)

        for label, content in {
            "DER and a newline": der_of(leaf) + der_of(issuer) + b"\r\n",
            "joined without a newline": leaf.rstrip() + issuer,
            "joined with their marks": b"".join(b"\xef\xbb\xbf" + each for each in (leaf, issuer)),
            "trusted": leaf + openssl("x509", "-trustout", "-addtrust", "serverAuth", data=issuer),
            "PKCS #7": openssl(*pkcs7),
            "PKCS #7 in DER": openssl(*pkcs7, "-outform", "DER"),
            "PKCS#12": store,
            "PKCS#12 in PEM": armored,
        }.items():
            with self.subTest(label):
                key, certificate = check(label, content)
                self.assertIn("Its chain has 2 certificates", key.stdout, key.stderr)
                self.assertIn("already has this", certificate.stdout, certificate.stderr)

        self.ok(*self.importing("x", pem + openssl(*pkcs7)))
        self.assertEqual(self.certificate_of("x"), der_of(leaf))
        for reason, content in (
            ("`iconv", leaf.decode().encode("utf-16")),
            ("`base64 -di", base64.encodebytes(der_of(leaf))),
            ("damaged", der_of(leaf) + der_of(issuer)[:-1]),
            ("damaged", leaf + issuer[:-40]),
            ("is not a certificate", pem),
            ("is not a certificate", public_of(pem)),
            ("is not a certificate", os.urandom(1 << 20)),
        ):
            for process in check("x", content):
                self.assertIn(reason, process.stderr)
