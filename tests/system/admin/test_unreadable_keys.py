# SPDX-License-Identifier: Apache-2.0
"""A key that `key show` calls unreadable cannot be read by deriving or unwrapping it again."""

import json
import os

import pytest

from fixture import GCM, READABLE, attribute, ck, made, mechanism

from .test_key_transfer import P256, PASSPHRASE, TransferTest, generate, jwk, kwp, openssl
from .test_keys import EXIT_CONFLICT, EXIT_USAGE

AES = ("--algorithm", "aes-256")
DERIVATION = mechanism("AES_ECB_ENCRYPT_DATA", shared_data=b"customer 42".ljust(32))
KWP = mechanism("AES_KEY_WRAP_KWP")
RESULT = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES}


class StarterTest(TransferTest):
    hsm = False

    def setUp(self):
        self.start(policy=None, hsm=self.hsm)

    def derive(self, base, **attributes):
        return self.user.derive(base, DERIVATION, **({"VALUE_LEN": 32} | RESULT | attributes))

    def is_called_readable(self, label):
        return self.show(label)["readable"]


class Results(StarterTest):
    def check_derivation(self, base):
        self.assert_ok(self.derive(base, TOKEN=True, LABEL=b"customer", SENSITIVE=True))
        self.assertFalse(self.is_called_readable("customer"))

        for attributes in READABLE, {"SENSITIVE": False}, {"EXTRACTABLE": True}:
            self.assert_refused(self.derive(base, **attributes), "TEMPLATE_INCONSISTENT")
        short = self.derive(base, KEY_TYPE=ck.CKK_GENERIC_SECRET, VALUE_LEN=1)
        self.assert_refused(short, "KEY_SIZE_RANGE")
        self.assertEqual(attribute(made(self.derive(base)), "SENSITIVE"), b"\1")

    def test_a_created_base_key_derives_only_unreadable_keys(self):
        self.check_derivation(self.create("base", "--usage", "derive"))
        self.assertIn("Kept the existing", self.ok("create", "base", "--usage", "derive"))

    def test_so_does_its_next_version(self):
        self.create("base", "--usage", "derive")
        self.ok("rotate", "base")
        versions = self.user.find(ID=bytes.fromhex(self.show("base")["versions"][1]["id"]))
        self.check_derivation(made(versions))

    def test_so_does_an_imported_one(self):
        self.ok(*self.importing("base", os.urandom(32), *AES, "--usage", "derive"))
        self.check_derivation(self.find("base"))

    def test_an_imported_wrapping_key_unwraps_only_unreadable_keys(self):
        shared = os.urandom(32)
        wrapped = kwp(shared, os.urandom(32))
        self.ok(*self.importing("inbox", shared, *AES, "--usage", "wrap"))
        output = self.ok(*self.importing("orders", wrapped, *AES, "--wrapping-key", "inbox"))

        self.assertNotIn("read it", output)
        self.assertFalse(self.is_called_readable("orders"))
        self.assert_ok(self.user.encrypt(self.find("orders"), GCM))

        inbox = self.find("inbox")
        again = self.user.unwrap(inbox, wrapped, KWP, **READABLE)
        self.assert_refused(again, "TEMPLATE_INCONSISTENT", "CKA_SENSITIVE")
        again = made(self.user.unwrap(inbox, wrapped, KWP))
        self.assertEqual(attribute(again, "SENSITIVE"), b"\1")


@pytest.mark.program("softhsm2-util")
class ResultsInAnHsm(Results):
    hsm = True


class Exceptions(StarterTest):
    def test_an_option_allows_readable_results_and_key_show_says_so(self):
        options = ("--usage", "derive", "--readable-results")
        base = self.create("base", *options)

        self.assert_ok(self.user.get(made(self.derive(base, **READABLE))))
        self.assert_ok(self.derive(base, TOKEN=True, LABEL=b"customer", SENSITIVE=True))
        self.assertTrue(self.is_called_readable("customer"))
        self.assertIn("deriving or unwrapping it again", self.ok("show", "customer"))

        self.assertIn("Kept the existing", self.ok("create", "base", *options))
        self.assert_fails(EXIT_CONFLICT, "--readable-results", "create", "base", *options[:2])
        self.assert_fails(EXIT_USAGE, "only for", "create", "other", "--readable-results")

    def test_results_of_a_key_with_two_purposes_are_not_called_unreadable(self):
        shared = os.urandom(32)
        self.ok(*self.importing("inbox", shared, *AES, "--usage", "wrap,encrypt"))
        wrapped = self.importing("orders", kwp(shared, os.urandom(32)), *AES)

        self.assertIn("again and read it", self.ok(*wrapped, "--wrapping-key", "inbox"))
        self.assertTrue(self.is_called_readable("orders"))

    def test_neither_are_those_of_a_derived_key(self):
        base = self.create("base", "--usage", "derive")
        middle = made(self.derive(base, DERIVE=True, ENCRYPT=False, DECRYPT=False))

        self.assert_ok(self.derive(middle, TOKEN=True, LABEL=b"leaf", SENSITIVE=True))
        self.assertTrue(self.is_called_readable("leaf"))


class Purposes(StarterTest):
    def usage_after_import(self, label, content, *options):
        return json.loads(self.ok(*self.importing(label, content, *options), "--json"))["usage"]

    def with_certificate(self, key, key_usage):
        extension = ["-addext", f"keyUsage={key_usage}"] if key_usage else []
        request = ["req", "-x509", "-key", self.file("key", key), "-subj", "/CN=mail"]
        return key + openssl(*request, *extension)

    def test_a_certificate_states_the_purpose(self):
        cases = [
            (("RSA",), "keyEncipherment", "decrypt"),
            (("RSA",), "digitalSignature,keyEncipherment", "sign,decrypt"),
            (("RSA",), None, "sign"),
            (P256, "keyAgreement", "derive"),
            (P256, "digitalSignature,keyEncipherment", "sign"),
            (P256, "keyCertSign,keyAgreement", "sign,derive"),
        ]
        for i, (algorithm, key_usage, expected) in enumerate(cases):
            content = self.with_certificate(generate(*algorithm), key_usage)
            self.assertEqual(self.usage_after_import(f"key-{i}", content), expected)

    def test_a_decryption_key_from_pkcs12_decrypts_old_data(self):
        pem = self.file("mail.pem", self.with_certificate(generate("RSA"), "keyEncipherment"))
        ciphertext = openssl("pkeyutl", "-encrypt", "-inkey", pem, data=b"old mail")
        pkcs12 = openssl("pkcs12", "-export", "-in", pem, *PASSPHRASE)
        self.ok(*self.importing("mail", pkcs12, "--passphrase-file", self.file("pass", b"sesame")))

        key = self.find("mail", "PRIVATE_KEY")
        reply = self.assert_ok(self.user.use("DECRYPT", key, mechanism("RSA_PKCS"), ciphertext))
        self.assertIn(b"old mail", reply.SerializeToString())

    def test_a_jwk_states_the_purpose(self):
        cases = [
            ({"use": "enc"}, "encrypt"),
            ({"use": "enc", "alg": "A256KW"}, "wrap"),
            ({"key_ops": ["encrypt", "decrypt"]}, "encrypt"),
            ({"key_ops": ["decrypt"]}, "decrypt"),
            ({"key_ops": ["deriveBits"]}, "derive"),
        ]
        for i, (members, expected) in enumerate(cases):
            content = jwk(kty="oct", k=os.urandom(32), **members)
            self.assertEqual(self.usage_after_import(f"key-{i}", content, *AES), expected)

    def test_an_impossible_purpose_is_refused_and_usage_overrides_it(self):
        content = self.with_certificate(generate(*P256), "keyEncipherment")

        self.assert_fails(EXIT_USAGE, "choose one with --usage", *self.importing("key", content))
        self.assertEqual(self.usage_after_import("key", content, "--usage", "derive"), "derive")
