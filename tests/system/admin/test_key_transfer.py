# SPDX-License-Identifier: Apache-2.0
"""The formats and versions of `keymoot key import`, and wrapped keys in both directions."""

import base64
import hashlib
import hmac
import json
import os
import re
import subprocess
from unittest import mock

import pytest

from fixture import SO_PIN, USER_PIN, attribute, backup, ck, made, mechanism, reference, template
from fixture.approval import ApprovalTest, entry, id_in
from fixture.production_case import SAMPLE, ProductionCase
from fixture.remedy import advised
from fixture.rotation import version

from .test_keys import EXIT_CONFLICT, EXIT_DENIED, EXIT_PENDING, EXIT_REFUSED, EXIT_USAGE
from .test_keys import EXIT_WRONG_PIN, POLICY, KeyTest, openssl

pytestmark = pytest.mark.regression

P256 = ("EC", "-pkeyopt", "group:P-256")
MAC = ("--algorithm", "generic-secret")
PASSPHRASE = ("-passout", "pass:sesame")


def generate(*algorithm):
    return openssl("genpkey", "-algorithm", *algorithm)


def public_of(key, form="PEM"):
    return openssl("pkey", "-inform", form, "-pubout", "-outform", "DER", data=key)


def pkcs8_of(pem):
    return openssl("pkcs8", "-topk8", "-nocrypt", "-outform", "DER", data=pem)


def numbers_of(pem):
    text = openssl("pkey", "-text", "-noout", data=pem).decode()
    blocks = re.findall(r"^(\w+):\n((?: +.*\n)+)", text, re.M)
    return {name: bytes.fromhex(digits.replace(":", "")) for name, digits in blocks}


def jwk(**members):
    def encode(value):
        return base64.urlsafe_b64encode(value).decode().rstrip("=")

    return json.dumps(members, default=encode).encode()


def kwp(key, data, *options):
    cipher = ["-id-aes256-wrap-pad", "-iv", "A65959A6", "-K", key.hex()]

    # OpenSSL 3.5 refuses this mode unless the input is named with -in.
    return openssl("enc", *cipher, "-in", "/dev/stdin", *options, data=data)


def oaep(digest, data, *options):
    padding = ["-pkeyopt", "rsa_padding_mode:oaep", "-pkeyopt", f"rsa_oaep_md:{digest}"]
    return openssl("pkeyutl", *options, *padding, data=data)


class TransferTest(KeyTest):
    def importing(self, label, content, *options):
        return ["import", self.file("input", content), "--label", label, *options]

    def find(self, label, kind="SECRET_KEY"):
        return made(self.user.find(LABEL=label.encode(), CLASS=getattr(ck, "CKO_" + kind)))

    def assert_pair(self, label, pem):
        for kind in "PRIVATE_KEY", "PUBLIC_KEY":
            self.assertEqual(attribute(self.find(label, kind), "PUBLIC_KEY_INFO"), public_of(pem))

    def assert_value(self, key, value):
        reply = self.assert_ok(self.user.sign(key, mechanism("SHA256_HMAC"), b"x"))
        self.assertEqual(reply.use.data, hmac.digest(value, b"x", "sha256"))

    def chain_for(self, pem):
        """Returns the issuer's certificate, followed by that of the key."""
        key = self.file("ca.key", generate(*P256))
        issuer = openssl("req", "-x509", "-key", key, "-subj", "/CN=ca")
        signer = ["-CA", self.file("ca.crt", issuer), "-CAkey", key]
        subject = ["-key", self.file("leaf.key", pem), "-subj", "/CN=leaf"]
        return issuer + openssl("req", "-x509", *subject, *signer)

    def pkcs12_of(self, pem, *options):
        everything = self.file("all.pem", pem + self.chain_for(pem))
        return openssl("pkcs12", "-export", "-in", everything, *options)

    def certificate(self, *arguments):
        """Runs `keymoot certificate import`, and returns the CompletedProcess."""
        command = ["certificate", "import", *arguments, "--token", "pay", "--pin-file", self.pin]
        return self.cluster.keymoot(*command, config=self.cluster.config("client/app"))

    def assert_unchanged(self, *arguments, **options):
        self.assertIs(json.loads(self.ok(*arguments, "--json", **options))["changed"], False)

    def count_certificates(self):
        return len(self.user.find(CLASS=ck.CKO_CERTIFICATE).objects.objects)

    def trust(self, label, pem, *options, pin=SO_PIN):
        command = ["key", "trust", self.file("recipient", public_of(pem)), "--label", label]
        login = ["--token", "pay", "--so-pin-file", self.file("so-pin", pin)]
        config = self.cluster.config("client/app")
        return self.cluster.keymoot(*command, *login, *options, config=config)


class Formats(TransferTest):
    def test_files_with_certificates_and_old_ciphers(self):
        self.start()
        passphrase = ["--passphrase-file", self.file("passphrase", b"sesame")]
        legacy = ["-provider", "legacy", "-provider", "default", *PASSPHRASE]

        def converted(*command):
            return lambda pem: openssl(*command, *legacy, data=pem)

        for label, encode, n_certificates in (
            ("pem", lambda pem: self.chain_for(pem) + pem, 2),
            ("p12", lambda pem: self.pkcs12_of(pem, *PASSPHRASE), 2),
            ("p12-empty", lambda pem: self.pkcs12_of(pem, "-passout", "pass:"), 2),
            ("p12-plain", lambda pem: self.pkcs12_of(pem, "-keypbe", "NONE", *PASSPHRASE), 2),
            ("old-p12", lambda pem: self.pkcs12_of(pem, "-legacy", *PASSPHRASE), 2),
            ("old-pem", converted("ec", "-des"), 0),
            ("old-pkcs8", converted("pkcs8", "-topk8", "-v1", "PBE-SHA1-RC2-40"), 0),
        ):
            pem, n_before = generate(*P256), self.count_certificates()
            process = self.key(*self.importing(label, encode(pem), *passphrase))

            # A build with its own OpenSSL may have no such provider.
            if label.startswith("old") and "legacy provider" in process.stderr:
                continue
            self.assertEqual(process.returncode, 0, label + process.stderr)
            self.assert_pair(label, pem)
            self.assertEqual(self.count_certificates() - n_before, n_certificates)

        with mock.patch.dict(os.environ, OPENSSL_MODULES="/nonexistent"):
            command = ["import", self.cluster.directory / "input", "--label", "x", *passphrase]
            process = self.key(*command)
        self.assertRegex(process.stderr, "RC2.*legacy provider|^$")  # it may be built in

        wrong = self.importing("x", self.pkcs12_of(pem, "-passout", "pass:other"), *passphrase)
        self.assert_fails(1, "check the passphrase", *wrong)

        plain = ["-nomac", "-keypbe", "NONE", "-certpbe", "NONE", *PASSPHRASE]
        self.ok(*self.importing("plain", self.pkcs12_of(generate(*P256), *plain)))

    def test_jwk_and_pkcs8_version_2(self):
        self.start()
        rsa, ec, edwards = generate("RSA"), generate(*P256), generate("ED25519")
        names = dict(n="modulus", d="privateExponent", p="prime1", q="prime2", qi="coefficient")
        numbers = numbers_of(rsa)
        members = {member: numbers[name] for member, name in names.items()}
        scalar, point = numbers_of(ec).values()
        seed, public = numbers_of(edwards).values()
        curve = {"kty": "EC", "crv": "P-256", "x": point[1:33], "y": point[33:]}
        blocks = re.findall(r"-\n([^-]+)-", self.chain_for(ec).decode())

        for label, pem, content in (
            ("rsa", rsa, jwk(kty="RSA", e="AQAB", **members)),
            ("ec", ec, jwk(**curve, d=scalar, x5c=[b.replace("\n", "") for b in blocks])),
            ("set", edwards, jwk(keys=[dict(kty="OKP", crv="Ed25519", x=public, d=seed)])),
            ("v2", edwards, b"\x30\x51\2\1\1" + pkcs8_of(edwards)[5:] + b"\x81\x21\0" + public),
            ("vault", edwards, seed + public),
        ):
            self.ok(*self.importing(label, content))
            self.assert_pair(label, pem)
        self.assertEqual(self.count_certificates(), 2)

        self.assert_fails(1, "no intact private key", *self.importing("x", jwk(**curve)))
        for mismatch in jwk(**curve, d=seed), jwk(kty="OKP", crv="Ed25519", x=public, d=public):
            self.assertIn(self.key(*self.importing("x", mismatch)).returncode, (1, EXIT_REFUSED))

        process = self.key(*self.importing("mac", jwk(kty="oct", k=seed, kid="7"), *MAC))
        self.assertIn("are not imported: kid\n", process.stderr)
        self.assert_value(self.find("mac"), seed)

        self.ok(*self.importing("mail", rsa, "--usage", "sign, decrypt"))
        self.assertCountEqual(self.show("mail")["usage"].split(", "), ["sign", "decrypt"])

    @pytest.mark.program("ssh-keygen")
    def test_openssh(self):
        self.start()

        def keygen(*arguments):
            return subprocess.check_output(["ssh-keygen", "-q", "-f", path, *arguments])

        for kind, bits in ("rsa", "2048"), ("ecdsa", "521"), ("ed25519", "256"):
            path = self.cluster.directory / kind
            keygen("-t", kind, "-b", bits, "-a", "1", "-N", "sesame")
            self.assert_fails(1, "`ssh-keygen -p -N ''", "import", path, "--label", kind)
            self.assert_fails(1, "no private key", "import", f"{path}.pub", "--label", kind, *MAC)

            keygen("-p", "-N", "", "-P", "sesame")
            self.ok("import", path, "--label", kind)
            public = base64.b64decode(keygen("-y").split()[1])
            self.assertIn(public[-32:], attribute(self.find(kind, "PUBLIC_KEY"), "PUBLIC_KEY_INFO"))

    def test_a_key_file_never_becomes_a_raw_secret(self):
        self.start()
        pem = generate("ED25519")

        for status, reason, content in (
            (EXIT_USAGE, "leave out --algorithm", pem),
            (EXIT_USAGE, "leave out --algorithm", pkcs8_of(pem) + b"\n"),
            (1, "no intact private key", public_of(pem)),
            (1, "several keys", pem + generate("ED25519")),
            (1, "several keys", jwk(keys=[{}, {}])),
            (1, "without the primes", jwk(kty="RSA", n="AQAB", e="AQAB", d="AQAB")),
            (1, "damaged", pem + pem[:60]),
            (1, "indented", pem + b" " + pem),
            (1, "not a valid JWK", b'{"data": {"keys": {}}}'),
            (1, "bad JSON in line 2", b'{"kty": "oct",\n}'),
            (1, "`base64 -d", base64.b64encode(pem)),
            (1, "`base64 -d", base64.encodebytes(pkcs8_of(generate("X448")))),
            (1, "damaged DER", self.pkcs12_of(pem, *PASSPHRASE)[:-9]),
            (EXIT_USAGE, "leave out --algorithm", pem + b"ssh-ed25519 AAAAC3 x\n"),
            (1, "`iconv", pem.decode().encode("utf-16")),
            (1, "`keytool", bytes.fromhex("feedfeed00000002") + bytes(32)),
            (1, "`puttygen", b"PuTTY-User-Key-File-3: ssh-ed25519\n"),
        ):
            self.assert_fails(status, reason, *self.importing("x", content, *MAC))
        self.assertEqual(self.rows(), [])

        process = self.key(*self.importing("x", pem + openssl("pkey", "-pubout", data=pem)))
        self.assertIn("are not imported: PUBLIC KEY", process.stderr)


class BackEnds(TransferTest):
    def check_repetition(self, recognizes_secrets=True):
        value = os.urandom(32)
        text = ["--encoding", "hex"]
        self.ok(*self.importing("copy", value, *MAC))
        self.ok(*self.importing("again", value.hex().encode(), *MAC, *text))
        self.assert_value(self.find("again"), value)
        self.assert_unchanged(*self.importing("again", value, *MAC))

        for other in os.urandom(32), value + b"\0":
            command = self.importing("again", other, *MAC)
            self.assert_fails(EXIT_CONFLICT, "with this label", *command)
        for options in ["--extractable"], ["--id", "01"], ["--usage", "derive"]:
            command = self.importing("again", value, *MAC, *options)
            self.assert_fails(EXIT_CONFLICT, "already", *command)

        # This key can show its value in no way.
        command = self.importing("transport", os.urandom(32), "--algorithm", "aes-256")
        self.ok(*command, "--usage", "wrap")
        if recognizes_secrets:
            self.assert_unchanged(*command, "--usage", "wrap")
        else:
            self.assert_fails(EXIT_CONFLICT, "with this label", *command, "--usage", "wrap")
        self.assertEqual(len(self.rows()), 3)

    def check_versions(self, recognizes_secrets=True):
        first, second = os.urandom(32), os.urandom(48)
        self.ok(*self.importing("mac", first, *MAC))
        command = self.importing("mac", second, *MAC, "--new-version")
        self.assertIn("Imported version 2", self.ok(*command))
        self.assert_value(self.find("mac"), first)
        self.assert_unchanged(*command)
        third = self.importing("mac", os.urandom(48), *MAC, "--new-version")
        self.assert_fails(EXIT_REFUSED, "version 2 is not current yet", *third)

        self.ok("promote", "mac")
        self.assert_value(self.find("mac"), second)
        if recognizes_secrets:
            self.assert_unchanged(*self.importing("mac", second, *MAC, "--new-version"))
            earlier = self.importing("mac", first, *MAC, "--new-version")
            self.assert_fails(EXIT_DENIED, "already has this key", *earlier)
        self.assert_unchanged(*self.importing("mac", first, *MAC))
        short = self.importing("mac", os.urandom(31), *MAC, "--new-version")
        self.assert_fails(EXIT_REFUSED, "shorter", *short)
        self.ok("rotate", "mac")
        origins = [row["origin"] for row in self.show("mac")["versions"]]
        self.assertEqual(origins, ["imported", "imported", "generated"])

        # A rotation does not hand out a prepared version whose value a client knows.
        self.ok("promote", "mac")
        self.ok(*self.importing("mac", os.urandom(48), *MAC, "--new-version"))
        self.ok("rotate", "mac")
        self.ok("promote", "mac")
        newest = self.show("mac")["versions"][-1]
        self.assertEqual((newest["origin"], newest["position"]), ("generated", "current"))
        self.ok("promote", "mac", "--version", "2")

        pem = generate("EC", "-pkeyopt", "group:P-384")
        key = self.create("tls", "--algorithm", "ec-p256")
        other = generate("EC", "-pkeyopt", "group:secp256k1")
        self.assert_fails(EXIT_REFUSED, "curve", *self.importing("tls", other, "--new-version"))
        self.assert_fails(
            EXIT_REFUSED, "another type", *self.importing("tls", first, *MAC, "--new-version")
        )
        command = self.importing("tls", pem + self.chain_for(pem), "--new-version")
        self.ok(*command)
        self.assertIn("Kept the existing", self.ok(*command))
        self.ok("promote", "tls")
        self.assert_pair("tls", pem)
        self.assertEqual(self.count_certificates(), 2)

        short = self.importing("tls", generate(*P256), "--new-version")
        self.assert_fails(EXIT_REFUSED, "shorter", *short)

        # The halves of a version must belong together.
        public = self.find("tls", "PUBLIC_KEY")
        curve = {"EC_PARAMS": attribute(public, "EC_PARAMS")}
        imported = {
            "key": reference(key),
            "template": template(VALUE=b"\1" * 32, **curve),
            "public_template": template(EC_POINT=attribute(public, "EC_POINT"), **curve),
        }
        reply = self.user.call(key_rotate={"imported": imported})
        self.assert_refused(reply, "TEMPLATE_INCONSISTENT")

        # Repeated attributes must not displace the one by which the server checks that.
        for _ in range(120):
            imported["template"].attrs.add(type=ck.CKA_EC_PARAMS, value=curve["EC_PARAMS"])
        reply = self.user.call(key_rotate={"imported": imported})
        self.assert_refused(reply, "TEMPLATE_INCONSISTENT", "too many")
        return second

    def check_wrapping(self, digest, has_session_keys=True):
        """OpenSSL wraps two keys for the cluster, and gets them back."""
        kek = self.create("kek", "--algorithm", "rsa-2048", "--usage", "wrap")
        public = self.file("kek", attribute(kek, "PUBLIC_KEY_INFO"))
        recipient = self.file("kms.key", generate("RSA"))
        self.assertEqual(self.trust("kms", recipient.read_bytes()).returncode, 0)
        self.assertTrue(self.show("kms")["trusted"])
        self.assertIn("public, trusted", self.ok("list", "kms"))

        command = ["import", recipient, "--label", "kek", "--new-version"]
        self.assert_fails(EXIT_REFUSED, "key-encryption key", *command)

        def export(label, *options):
            out = self.cluster.directory / "wrapped"
            out.unlink(missing_ok=True)
            self.ok("export", label, "--out", out, "--wrapping-key", *options)
            blob = out.read_bytes()
            return oaep(digest, blob[:256], "-decrypt", "-inkey", recipient), blob[256:]

        method = ["--wrapping", f"rsa-aes-{digest}"]

        def wrapped(algorithm, payload):
            temporary = os.urandom(32)
            blob = oaep(digest, temporary, "-encrypt", "-pubin", "-inkey", public)
            options = ["--algorithm", algorithm, "--wrapping-key", "kek", "--extractable", *method]
            return self.importing(algorithm, blob + kwp(temporary, payload), *options)

        def round_trip(algorithm, payload):
            command = wrapped(algorithm, payload)
            self.ok(*command)
            if has_session_keys:
                self.assertIn("Kept the existing", self.ok(*command))
            elif algorithm == "aes-256":
                self.assert_fails(EXIT_CONFLICT, "already has", *command)
            else:
                self.assert_fails(EXIT_REFUSED, "cannot compare", *command)
            self.assertTrue(self.show(algorithm)["extractable"])
            return kwp(*export(algorithm, "kms", *method), "-d")

        value, pem = os.urandom(32), generate(*P256)
        self.assertEqual(round_trip("aes-256", value), value)
        self.assertEqual(public_of(round_trip("ec-p256", pkcs8_of(pem)), "DER"), public_of(pem))
        self.assert_pair("ec-p256", pem)

        # Only the same key completes an interrupted import.
        self.assert_ok(self.user.destroy(self.find("ec-p256", "PUBLIC_KEY")))
        other = wrapped("ec-p256", pkcs8_of(generate(*P256)))
        status = EXIT_CONFLICT if has_session_keys else EXIT_REFUSED
        self.assert_fails(status, "a key with this label", *other)
        if has_session_keys:
            self.assertIn("Completed", self.ok(*wrapped("ec-p256", pkcs8_of(pem))))
            self.assert_pair("ec-p256", pem)

        self.trust("direct", recipient.read_bytes(), "--mechanisms", "rsa-pkcs-oaep")
        exported = export("aes-256", "direct", "--wrapping", f"rsa-oaep-{digest}")
        self.assertEqual(exported, (value, b""))

        self.assert_fails(EXIT_REFUSED, "stop exports", "suspend", "kms", who="officer/officer")
        recipient_id = self.rows("kms")[0]["object"]
        self.ok("suspend", "--object", recipient_id, who="officer/officer")
        options = ["--wrapping-key", "kms", "--out", self.cluster.directory / "refused", *method]
        self.assert_fails(EXIT_DENIED, "suspended", "export", "aes-256", *options)

        shared = os.urandom(32)
        self.ok(*self.importing("shared", shared, "--algorithm", "aes-256", "--usage", "wrap"))
        self.ok(*self.importing("hooks", kwp(shared, value), *MAC, "--wrapping-key", "shared"))
        self.assert_value(self.find("hooks"), value)

    def test_without_one_server_and_after_a_restore(self):
        self.start(3, policy=POLICY + "tokens: [{token: pay, separation: strict}]\n")
        self.cluster.servers[2].kill()
        self.check_repetition()
        value = self.check_versions()
        self.check_wrapping("sha256")

        backup.restore(self.cluster, backup.take_backup(self.cluster))
        self.user = self.cluster.connect("client/app", self.user.token).login()
        self.assert_value(self.find("mac"), value)

    def check_hsm(self, mode):
        self.start(hsm=True, hsm_settings=f"min_hsms = 1\nmode = {mode}")
        self.check_repetition(recognizes_secrets=mode != "native")
        self.check_versions(recognizes_secrets=mode != "native")
        self.check_wrapping("sha1", has_session_keys=mode != "native")
        keys = [row for row in self.rows("--versions") if row["class"] != "public"]
        self.assertEqual({row["backend"] for row in keys}, {"hsm"})

    def test_in_wrap_mode(self):
        self.check_hsm("wrap")

    def test_in_native_mode(self):
        self.check_hsm("native")


class Substitution(TransferTest):
    def test_a_version_needs_both_actions_and_keeps_the_restrictions(self):
        self.start()
        key, transparent = self.create("card-1"), self.create("transparent")
        self.ok("rotate", "transparent")

        def send(client=self.user, key=key):
            value = template(VALUE=os.urandom(32), SENSITIVE=False, WRAP=True, LABEL=b"other")
            return client.call(key_rotate={"imported": {"key": reference(key), "template": value}})

        self.assert_refused(send(key=transparent), "ACTION_PROHIBITED", "never left")
        self.assert_refused(send(self.cluster.officer(self.user.token)), "FUNCTION_REJECTED")
        self.assert_refused(send(self.user.without_login()), "KEY_HANDLE_INVALID")
        for action in "import", "rotate":
            rule = f"  - {{id: stop, who: anyone, forbid: [{action}], class: cards}}\n"
            self.cluster.apply_policy(POLICY + rule + "classes: {cards: {label: card-*}}")
            self.assert_refused(send(), "ACTION_PROHIBITED", action)

        self.cluster.apply_policy(POLICY)
        new = made(send())
        names = "SENSITIVE", "WRAP", "LOCAL", "NEVER_EXTRACTABLE", "LABEL"
        self.assertEqual(b"".join(attribute(new, name) for name in names), b"\1\0\0\0card-1")
        self.assertEqual(self.show("card-1")["rotation_mode"], "staged")

        revoked = self.importing("old", os.urandom(32), *MAC)
        self.ok(*revoked)
        self.ok("rotate", "old", "--compromised", "--yes", who="officer/officer")
        self.ok("destroy", "old", "--yes", who="officer/officer")
        self.create("healthy", *MAC)
        command = [*revoked[:3], "healthy", *MAC, "--new-version"]
        self.assert_fails(EXIT_REFUSED, "revoked this value", *command)

        self.cluster.apply_policy(POLICY + "classes: {transport: {label: inbox}}")
        shared = os.urandom(32)
        self.ok(*self.importing("inbox", shared, "--algorithm", "aes-256", "--usage", "wrap"))
        command = self.importing("x", kwp(shared, os.urandom(32)), *MAC, "--wrapping-key", "inbox")
        self.assertIn("class is 'transport'", self.ok(*command))

    def test_only_a_caller_who_reads_the_check_value_learns_of_a_repetition(self):
        self.start()
        value = os.urandom(32)

        def send(label, client=self.user, **more):
            key = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_GENERIC_SECRET, "VALUE": value}
            names = {"LABEL": label, "ID": label, "TOKEN": True, "PRIVATE": True}
            body = {"template": template(**key | names | more), "needs_unused_label": True}
            return client.call(object_create=body)

        self.assert_ok(send(b"open"))
        self.assert_refused(send(b"open"), "KEY_NOT_NEEDED")
        self.assert_ok(send(b"open", self.user.without_login(), PRIVATE=False))
        self.assert_ok(send(b"open", TOKEN=False))

        self.assert_ok(send(b"password", CHECK_VALUE=b""))
        right, wrong = send(b"password"), send(b"password", VALUE=os.urandom(32))
        self.assertEqual((right.rv, right.reason), (wrong.rv, wrong.reason))

        rule = "  - {id: stop, who: anyone, forbid: [import]}\n"
        self.cluster.apply_policy(POLICY + rule)
        self.assert_refused(send(b"open"), "ACTION_PROHIBITED", "import")

    def test_a_private_key_without_a_public_key_gets_a_complete_version(self):
        self.start()
        key, pem = self.create("tls", "--algorithm", "rsa-2048"), generate("RSA")
        self.assert_ok(self.user.destroy(self.find("tls", "PUBLIC_KEY")))

        self.ok(*self.importing("tls", pem, "--new-version"))
        self.assert_ok(self.user.call(key_promote={"key": version(key, 2)}))
        self.assert_pair("tls", pem)

        # Leading zeros do not make a modulus longer.
        short = numbers_of(generate("RSA", "-pkeyopt", "rsa_keygen_bits:2048"))
        longer = self.create("longer", "--algorithm", "rsa-3072")
        public = {"MODULUS": short["modulus"].rjust(384, b"\0"), "PUBLIC_EXPONENT": b"\1\0\1"}
        imported = {
            "key": reference(longer),
            "template": template(PRIVATE_EXPONENT=short["privateExponent"], **public),
            "public_template": template(**public),
        }
        reply = self.user.call(key_rotate={"imported": imported})
        self.assert_refused(reply, "ACTION_PROHIBITED", "shorter")


class Production(ProductionCase, TransferTest):
    def test_a_class_of_generated_keys_takes_no_imported_version(self):
        self.user = self.deploy("web", "deploy")
        self.pin = self.file("pin", USER_PIN)
        deploy = {"who": "client/deploy", "token": "web"}

        self.create("tls", "--algorithm", "ec-p256", **deploy)
        command = self.importing("tls", generate(*P256), "--new-version")
        self.assert_fails(EXIT_DENIED, "generate the key in the token", *command, **deploy)

        secret = self.importing("hooks", os.urandom(32).hex().encode(), *MAC, "--encoding", "hex")
        self.assert_fails(EXIT_DENIED, "generate the key in the token", *secret, **deploy)

    def test_a_key_in_text_is_imported_once_where_the_policy_permits_imports(self):
        rule = "\nrules:\n  - {id: hooks, who: client/app, token: hooks, allow: [import]}\n"
        with mock.patch("fixture.production_case.SAMPLE", SAMPLE.replace("\nrules:\n", rule)):
            self.user = self.deploy("hooks", "app")
        self.pin = self.file("pin", USER_PIN)

        command = self.importing("mac", base64.b64encode(os.urandom(32)), *MAC)
        self.ok(*command, "--encoding", "base64", token="hooks")
        self.assert_unchanged(*command, "--encoding", "base64", token="hooks")


class Approvals(ApprovalTest, TransferTest):
    def test_an_approval_is_for_one_export_to_one_recipient(self):
        self.start(entry("export"))
        self.user = self.cluster.new_token("pay")
        self.pin = self.file("pin", USER_PIN)
        pem, out = generate("RSA"), self.cluster.directory / "out"
        options = ["--wrapping-key", "kms", "--out", out]
        export = ["export", "data", *options]

        self.create("data", "--extractable")
        self.create("fixed")
        self.assertEqual(self.trust("kms", pem, pin=USER_PIN).returncode, EXIT_WRONG_PIN)
        self.ok(*self.importing("kms", pem, "--usage", "wrap"))
        self.assertEqual(self.trust("kms", pem).returncode, EXIT_CONFLICT)
        self.assertEqual(advised(self.key(*export).stderr, "key trust"), ["key", "trust"])
        self.ok("destroy", "kms", "--yes")

        fingerprint = hashlib.sha256(public_of(pem)).hexdigest()[:32]
        self.assertIn(fingerprint, self.trust("kms", pem).stdout)
        self.assertIs(json.loads(self.trust("kms", pem, "--json").stdout)["changed"], False)
        for other in [generate("RSA")], [pem, "--mechanisms", "rsa-pkcs-oaep"]:
            self.assertEqual(self.trust("kms", *other).returncode, EXIT_CONFLICT)
        self.assert_fails(EXIT_DENIED, "unextractable", "export", "fixed", *options)
        relabeling = self.user.set(self.find("kms", "PUBLIC_KEY"), LABEL=b"other")
        self.assert_refused(relabeling, "ACTION_PROHIBITED")

        approval = id_in(self.key(*export).stderr)
        self.assertIn(fingerprint, "".join(self.show(approval)["description"]))
        self.approve(approval)

        self.ok("destroy", "kms", "--yes")
        self.trust("kms", generate("RSA"))
        self.approve(id_in(self.key(*export).stderr))

        self.assert_fails(1, "No such file", *export[:-1], out / "missing")
        self.ok(*export)
        out.unlink()
        self.assert_fails(EXIT_PENDING, "is pending", *export)
