# SPDX-License-Identifier: Apache-2.0
"""`keymoot key import` with tokens that the real SoftHSMv2 has written."""

import base64
import contextlib
import json
import os
import shutil
import subprocess

import pytest

from fixture import USER_PIN, ClusterTest, ck, made, template, wire
from fixture.child import MODULE, Child
from fixture.cryptoki import P256_OID, UserSession
from fixture.cryptoki import mechanism as ck_mechanism
from fixture.hsm_objects import PROTECTED, Hsm, OldToken, adopt
from fixture.production_case import ProductionCase

DATA = {"CLASS": ck.CKO_DATA, "TOKEN": True}
P256 = {"EC_PARAMS": P256_OID}
RSA = {"MODULUS_BITS": 2048}


def curve(oid):
    return {"EC_PARAMS": bytes.fromhex(oid)}


def explicit_curve(name):
    """Leaves out the cofactor, which is optional but which OpenSSL always writes."""
    command = ["openssl", "ecparam", "-name", name, "-param_enc", "explicit", "-outform", "DER"]
    body = subprocess.check_output(command)[3:].removesuffix(b"\x02\x01\x01")
    return {"EC_PARAMS": bytes([0x30, 0x81, len(body)]) + body}


# The label, the generating mechanism, the public and the private template, and the proof.
EC = "EC_KEY_PAIR_GEN"
EDWARDS = "EC_EDWARDS_KEY_PAIR_GEN"
PAIRS = [
    ("rsa", "RSA_PKCS_KEY_PAIR_GEN", RSA, {}, "signature"),
    ("rsa-decrypt", "RSA_PKCS_KEY_PAIR_GEN", RSA, {"SIGN": False}, "public key"),
    ("p256", EC, P256, {"ALLOWED_MECHANISMS": (ck.CKM_ECDSA,)}, "signature"),
    ("p384", EC, curve("06052b81040022"), {"PRIVATE": False, "DERIVE": True}, "signature"),
    ("p521", EC, curve("06052b81040023"), {"MODIFIABLE": False, "COPYABLE": False}, "signature"),
    ("k256", EC, curve("06052b8104000a"), {"DESTROYABLE": False}, "signature"),
    ("bp256", EC, curve("06092b2403030208010107"), {"EXTRACTABLE": True}, "signature"),
    ("bp384", EC, curve("06092b240303020801010b"), {"WRAP_WITH_TRUSTED": True}, "signature"),
    ("bp512", EC, curve("06092b240303020801010d"), {"ALWAYS_AUTHENTICATE": True}, "public key"),
    ("explicit", EC, explicit_curve("prime256v1"), {}, "signature"),
    ("ed25519", EDWARDS, {"EC_PARAMS": b"\x13\x0cedwards25519"}, {}, "signature"),
    ("ed448", EDWARDS, curve("06032b6571"), {}, "signature"),
    ("x25519", EDWARDS, curve("06032b656e"), {"DERIVE": True}, "public key"),
    ("x448", EDWARDS, curve("06032b656f"), {"DERIVE": True}, "public key"),
]

# The label, the generating mechanism or None, the template, and the proof.
SECRETS = [
    ("aes128", "AES_KEY_GEN", {"VALUE_LEN": 16}, "MAC"),
    ("aes192", "AES_KEY_GEN", {"VALUE_LEN": 24, "SIGN": False}, "encryption"),
    (
        "aes256",
        "AES_KEY_GEN",
        {"VALUE_LEN": 32, "ALLOWED_MECHANISMS": (ck.CKM_AES_ECB, ck.CKM_AES_CBC)},
        "check value",
    ),
    ("readable", "AES_KEY_GEN", {"VALUE_LEN": 16, "SENSITIVE": False, "EXTRACTABLE": True}, "MAC"),
    ("generic", "GENERIC_SECRET_KEY_GEN", {"VALUE_LEN": 64}, "MAC"),
    *(
        (name, None, {"KEY_TYPE": getattr(ck, f"CKK_{name}_HMAC"), "VALUE": os.urandom(64)}, proof)
        for name, proof in [("SHA_1", "MAC"), ("SHA224", "MAC"), ("SHA256", "MAC")]
        + [("SHA384", "MAC"), ("SHA512", "MAC")]
    ),
]

# These record an object's history, or are computed.
MAY_DIFFER = {
    *("LOCAL", "KEY_GEN_MECHANISM", "ALWAYS_SENSITIVE", "NEVER_EXTRACTABLE"),
    *("PUBLIC_KEY_INFO", "CHECK_VALUE", "VALUE_LEN"),
}
MONTGOMERY = {"KEY_TYPE", "SIGN", "VERIFY"}
TRANSLATED = {b"x25519": MONTGOMERY, b"x448": MONTGOMERY, b"explicit": {"EC_PARAMS"}}


def generate_pair(session, label, name=EC, public=P256, **private):
    names = {"TOKEN": True, "LABEL": label.encode(), "ID": private.pop("ID", label.encode())}
    return session.call("generate_pair", name, public | names, PROTECTED | names | private)


def create(session, **attributes):
    return session.call("new_object", "CreateObject", attributes)


def content_of(directory):
    files = [path for path in directory.rglob("*") if path.is_file()]
    return {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in files}


def create_certificate(session, path, **names):
    der = base64.b64decode(path.read_text().split("-----")[2])
    certificate = {"CLASS": ck.CKO_CERTIFICATE, "CERTIFICATE_TYPE": ck.CKC_X_509, "TOKEN": True}
    create(session, VALUE=der, SUBJECT=b"\x30\0", **certificate, **names)


class Importing:
    identity = "client/app"

    def old_token(self, label="shared"):
        return OldToken(self.cluster.directory / "old", label)

    def try_import(self, old, *options, path=None, token=None):
        pin_file = self.cluster.directory / "user.pin"
        pin_file.touch(mode=0o600)
        pin_file.write_bytes(USER_PIN)

        options += ("--token", token or old.label, "--pin-file", pin_file, "--json")
        options += ("--passphrase-file", old.pin_file)
        config = self.cluster.config(self.identity)
        return self.cluster.keymoot("key", "import", path or old.path, *options, config=config)

    def rows(self, old, *options, succeeds=True, **where):
        """Runs the command, and returns its rows. Its messages are in self.messages."""
        process = self.try_import(old, *options, **where)
        self.messages = process.stderr
        self.assertEqual(process.returncode == 0, succeeds, process.stderr)
        return json.loads(process.stdout)["objects"]

    def left_out(self, old, *options, **where):
        """Maps the label, or else the file, of each object that is left out to the reason. For a
        pair, that is the reason of the private key."""
        rows = self.rows(old, *options, succeeds=False, **where)
        rows = [row for row in rows if row["result"] == "left out"]
        for row in rows:
            self.assertIn(row["file"], self.messages)
        return {row["label"] or row["file"]: row["reason"] for row in reversed(rows)}

    def assert_results(self, rows, *expected):
        self.assertEqual({row["result"] for row in rows}, set(expected), rows)


class Tokens(Importing, ClusterTest):
    def start(self, **options):
        self.cluster = self.start_cluster(initial_election_ms=100, **options)
        self.user = self.cluster.new_token()

    def count(self, user=None):
        return len(self.assert_ok((user or self.user).find()).objects.objects)

    def fill(self, session):
        for label, name, public, private, _ in PAIRS:
            generate_pair(session, label, name, public, **private)

        for label, name, attributes, _ in SECRETS:
            attributes = PROTECTED | {"LABEL": label.encode()} | attributes
            if name:
                session.call("generate", name, attributes)
            else:
                create(session, CLASS=ck.CKO_SECRET_KEY, **attributes)

        create_certificate(session, self.cluster.directory / "pki/ca.crt", LABEL=b"ca", ID=b"ca")
        create(session, LABEL=b"notes", APPLICATION=b"app", VALUE=b"open", PRIVATE=False, **DATA)
        create(session, LABEL=b"password", VALUE=os.urandom(5000), PRIVATE=True, **DATA)
        create(session, LABEL=b"empty", PRIVATE=True, **DATA)

    def module_session(self):
        variables = {"KEYMOOT_CONF": str(self.cluster.config(self.identity))}
        return contextlib.closing(Child(MODULE, variables, UserSession, USER_PIN, "shared"))

    def attributes_by_name(self, session):
        objects = [session.call("attributes", handle) for handle in session.call("find", {})]
        return {(each["LABEL"], each["CLASS"]): each for each in objects}

    def test_every_shared_type_keeps_its_value_and_attributes(self):
        self.start()
        old = self.old_token()
        ecb = ck_mechanism("AES_ECB")
        with old.session() as session:
            self.fill(session)
            originals = self.attributes_by_name(session)
            (key,) = session.call("find", {"LABEL": b"aes256"})
            ciphertext = session.call("compute", "Encrypt", ecb, key, bytes(range(16)))
        content = content_of(old.tokens)

        self.assert_results(self.rows(old, "--dry-run"), "would import")
        self.assertEqual(self.count(), 0)

        rows = self.rows(old)
        self.assert_results(rows, "imported")
        self.assertNotIn("warn", self.messages)
        proofs = {r["label"]: r["proof"] for r in rows if r["class"] in ("private", "secret")}
        self.assertEqual(proofs, {row[0]: row[-1] for row in PAIRS + SECRETS})

        self.assert_results(self.rows(old), "present")
        self.assertEqual(self.count(), len(originals))
        self.assertEqual(content_of(old.tokens), content)

        with self.module_session() as session:
            copies = self.attributes_by_name(session)
            (key,) = session.call("find", {"LABEL": b"aes256"})
            plaintext = session.call("compute", "Decrypt", ecb, key, ciphertext)
            self.assertEqual(plaintext, bytes(range(16)))

        self.assertEqual(copies.keys(), originals.keys())
        for name, original in originals.items():
            ignored = MAY_DIFFER | TRANSLATED.get(name[0], set())
            expected = {key: original[key] for key in original.keys() - ignored}
            self.assertEqual({key: copies[name].get(key) for key in expected}, expected, name)

    def test_dates_and_templates_still_restrict_a_key_and_surprises_get_warnings(self):
        self.start()
        old = self.old_token()
        imposed = (ck.CKA_SENSITIVE, b"\1", 1, ck.CKA_KEY_TYPE, (ck.CKK_AES,), 8)
        old.create_secret(os.urandom(16), LABEL=b"ended", END_DATE=b"20200101")
        old.create_secret(os.urandom(16), LABEL=b"unwraps", UNWRAP_TEMPLATE=imposed, DERIVE=True)
        with old.session() as session:  # SoftHSMv2 gives this key a wrong check value
            (base,) = session.call("find", {"LABEL": b"unwraps"})
            derivation = (ck.CKM_AES_ECB_ENCRYPT_DATA, (bytes(32), 32), 16)
            derived = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE_LEN": 16}
            session.call("new_object", "DeriveKey", derivation, base, PROTECTED | derived)

        for options in [["--dry-run"], []]:
            self.rows(old, *options)
            self.assertRegex(self.messages, "'ended'.*CKA_END_DATE")
            self.assertIn("unless it is a derived key", self.messages)

        ended = made(self.user.find(LABEL=b"ended"))
        self.assert_refused(self.user.encrypt(ended), "KEY_FUNCTION_NOT_PERMITTED", "CKA_END_DATE")

        key = made(self.user.find(LABEL=b"unwraps"))
        (packed,) = [attr.value for attr in key.attrs if attr.type == ck.CKA_UNWRAP_TEMPLATE]
        expected = template(KEY_TYPE=ck.CKK_AES, SENSITIVE=True)
        self.assertEqual(wire.Template.FromString(packed), expected)

    def test_a_dry_run_changes_nothing_and_is_only_for_token_objects(self):
        self.start()

        def dry_run(**attributes):
            secret = template(CLASS=ck.CKO_DATA, VALUE=b"value", PRIVATE=True, **attributes)
            return self.user.call(object_create={"template": secret}, dry_run=True)

        self.assert_ok(dry_run(TOKEN=True))
        self.assert_refused(dry_run(TOKEN=False), "ARGUMENTS_BAD", "dry run")
        self.assertEqual(self.count(), 0)
        records = self.cluster.final_audit_records("object.create")
        self.assertEqual({record["outcome"] for record in records}, {"dry_run"})

    def test_keys_that_the_policy_keeps_from_being_used_cause_few_denials(self):
        rules = "[{id: admins, who: officer/*, allow: all}, {id: app, who: client/*, allow: all},"
        self.start()
        self.cluster.apply_policy(
            f"format: 1\nrules: {rules} {{id: no, who: client/*, forbid: [sign]}}]"
        )
        old = self.old_token()
        with old.session() as session:
            for label in "abcde":
                generate_pair(session, label)

        self.assertEqual({row["proof"] for row in self.rows(old)}, {"public key", "value"})
        self.assertEqual(len(self.cluster.final_audit_records("use.sign")), 3)

    def test_several_tokens_and_an_interrupted_run(self):
        self.start(hsm=True)
        other_user = self.cluster.new_token("dns")
        web, dns = self.old_token(), self.old_token("dns")
        with web.session() as session:
            generate_pair(session, "www")
            for _ in range(2):  # SoftHSMv2 allows objects that have the same name, or none
                session.call("generate", "AES_KEY_GEN", PROTECTED | {"VALUE_LEN": 32})
                create(session, VALUE=os.urandom(8), PRIVATE=True, **DATA)
        with dns.session() as session:
            generate_pair(session, "www", SIGN_RECOVER=False)

        # A run that was interrupted has imported only some of the objects.
        part = shutil.copytree(web.path, self.cluster.directory / "part")
        for row in self.rows(web, "--dry-run")[::2]:
            (part / row["file"]).unlink()
        self.assert_results(self.rows(web, path=part), "imported")
        self.assert_results(self.rows(web), "imported", "present")
        self.assert_results(self.rows(dns), "imported")
        self.assertEqual((self.count(), self.count(other_user)), (6, 2))

        # Another token's key must not join the one that applications find under this name.
        for options in [["--dry-run"], []]:
            reasons = self.left_out(dns, *options, token="shared")
            self.assertIn("has a different key with this label and id", reasons["www"])
            self.assertNotIn("remove that", self.messages)

        other_user.generate_ec(LABEL=b"orders", ID=b"live")
        dns.create_secret(os.urandom(32), LABEL=b"orders", ID=b"2")
        dns.create_secret(os.urandom(32), LABEL=b"same-id", ID=b"live")
        with dns.session() as session:
            path = self.cluster.directory / "pki/ca.crt"
            create_certificate(session, path, LABEL=b"foreign", ID=b"live")
        for options in [["--dry-run"], []]:
            reasons = self.left_out(dns, *options)
            self.assertIn("has its CKA_LABEL", reasons["orders"])
            self.assertIn("has its CKA_ID", reasons["same-id"])
            self.assertIn("has its CKA_ID", reasons["foreign"])

        key = made(self.user.find(LABEL=b"www", CLASS=ck.CKO_PRIVATE_KEY))
        self.assert_ok(self.user.rotate(key, "STAGED"))
        self.assert_ok(self.user.promote(key, 2))
        self.assert_results(self.rows(web), "present")

        # An adopted key is no copy that would outlast the old token.
        value = b"\1" + os.urandom(31)
        uses = dict.fromkeys(["SIGN_RECOVER", "DECRYPT", "UNWRAP", "COPYABLE"], False)
        for token in web, Hsm(self.cluster.servers[0]):
            token.create_ec(value, LABEL=b"adopted", ID=b"\7", **uses)
        adopt(self.cluster, "--id", "07")
        self.assertIn("only as an adopted one", self.left_out(web)["adopted"])

    def test_a_competing_key_is_found_among_several_pages_of_namesakes(self):
        self.start()
        for _ in range(1000):
            self.assert_ok(self.user.create(LABEL=b"orders", VALUE=b"", **DATA))
        self.user.generate_aes(LABEL=b"orders", ID=b"1")
        old = self.old_token()
        old.create_secret(os.urandom(32), LABEL=b"orders", ID=b"2")

        self.assertIn("another object in the token has its CKA_LABEL", self.left_out(old)["orders"])

    def test_a_dry_run_writes_nothing_to_an_hsm_in_native_mode(self):
        self.start(hsm=True, sections="[hsm]\nmode = native\n")
        old = self.old_token()
        old.create_secret(os.urandom(32), LABEL=b"key", ID=b"1")

        # An object that is created and destroyed again still changes its directory.
        (directory,) = self.cluster.servers[0].directory.glob("hsm/tokens/*")
        before = directory.stat().st_mtime_ns
        self.assert_results(self.rows(old, "--dry-run"), "would import")
        self.assertEqual(directory.stat().st_mtime_ns, before)

    def test_damaged_and_unsupported_objects_are_named_and_the_rest_is_imported(self):
        self.start()
        old = self.old_token()
        aes = {"VALUE_LEN": 32, "TOKEN": True, "PRIVATE": False, "SENSITIVE": False}
        with old.session() as session:
            for label in "sound", "short", "unrestricted", "garbled", "blank":
                session.call("generate", "AES_KEY_GEN", aes | {"LABEL": label.encode()})
            session.call("generate", "AES_KEY_GEN", aes | {"LABEL": b"aes-bit"})
            generate_pair(session, "ec-bit", PRIVATE=False)
            generate_pair(session, "p224", public=curve("06052b81040021"))
            session.call("generate", "DES3_KEY_GEN", PROTECTED | {"LABEL": b"des"})

        rows = self.rows(old, "--dry-run", succeeds=False)
        files = {r["label"]: old.path / r["file"] for r in rows if r["class"] != "public"}

        def offset(data, attribute, kind):
            return data.index(attribute.to_bytes(8, "big") + kind.to_bytes(8, "big"))

        def flip_a_bit_of_the_value(data):
            at = offset(data, ck.CKA_VALUE, 3) + 30
            return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]

        damage = {
            "short": lambda data: data[:-3],
            "unrestricted": lambda data: data[: offset(data, ck.CKA_WRAP_WITH_TRUSTED, 1)],
            "garbled": lambda data: b"\xff" * len(data),
            "blank": lambda data: b"",
            "aes-bit": flip_a_bit_of_the_value,
            "ec-bit": flip_a_bit_of_the_value,
        }
        for label, change in damage.items():
            files[label].write_bytes(change(files[label].read_bytes()))

        expected = {
            files["short"].name: "it is damaged (an attribute is malformed or cut off); use",
            "unrestricted": "it is damaged (attributes are missing)",
            files["garbled"].name: "it is damaged",
            files["blank"].name: "use another copy of the token",
            "aes-bit": "it is damaged (the key does not match its check value)",
            "ec-bit": "it does not match the public key",
            "p224": "curve",
            "des": "keymoot lacks this type of object",
        }
        reasons = self.left_out(old, "--dry-run")
        self.assertEqual(self.left_out(old), reasons)
        self.assertEqual(reasons.keys(), expected.keys())
        for name, text in expected.items():
            self.assertIn(text, reasons[name])
        self.assertEqual(self.count(), 1)  # "sound"

        def error(*options, **where):
            process = self.try_import(old, *options, **where)
            self.assertNotEqual(process.returncode, 0)
            return process.stderr

        self.assertIn("leave out the options", error("--extractable"))
        self.assertIn("name the directory of one SoftHSMv2 token", error(path=old.tokens))

        old.pin_file.write_text("wrong-pin")
        self.assertIn("give the user PIN of the SoftHSMv2 token", error())

        (old.path / "token.object").write_bytes(b"\1" * 30)
        self.assertIn("it is damaged", error())

        (old.path / "token.object").rename(old.path / "sqlite3.db")
        self.assertIn("Tokens in SQLite", error())


class Policies(Importing, ProductionCase):
    identity = "client/deploy"

    def test_the_production_policy_needs_only_the_change_that_the_guide_names(self):
        user = self.deploy("web", "deploy")
        old = self.old_token("web")
        with old.session() as session:
            generate_pair(session, "www")

        reasons = self.left_out(old, "--dry-run")
        self.assertIn("lift `generated` for the class", reasons["www"])

        path = self.cluster.directory / "sample.yaml"
        path.write_text(path.read_text().replace("generated: true, ", "", 1))
        apply = ("officer/ana", "policy", "apply", "--yes", path, *self.cluster.replacing_policy())
        self.command_needs_approval(*apply)

        rows = self.rows(old)
        self.assertEqual([row["proof"] for row in rows], ["signature", "value"])
        key = made(user.login().find(CLASS=ck.CKO_PRIVATE_KEY))
        self.assert_ok(self.client("web-1").login().sign(key))

        # The class requires unique names, also among the keys that one run adds.
        with old.session() as session:
            generate_pair(session, "www", ID=b"2")
            generate_pair(session, "twin", ID=b"3")
            generate_pair(session, "twin", ID=b"4")

        def accepted(*options):
            rows = self.rows(old, *options, succeeds=False)
            return [row["result"] != "left out" for row in rows]

        predicted = accepted("--dry-run")
        self.assertEqual(predicted.count(False), 4)
        self.assertEqual(accepted(), predicted)

    @pytest.mark.regression
    def test_what_belongs_to_a_refused_key_is_left_out_and_unreadable_data_is_not(self):
        user = self.deploy("web", "deploy")
        old = self.old_token("web")
        with old.session() as session:
            generate_pair(session, "www", "RSA_PKCS_KEY_PAIR_GEN", RSA)
            create_certificate(session, self.cluster.directory / "pki/ca.crt", ID=b"www")
            for label in b"password", b"twin", b"twin":
                create(session, LABEL=label, VALUE=os.urandom(8), PRIVATE=True, **DATA)
            create(session, LABEL=b"password", VALUE=b"a hint", PRIVATE=False, **DATA)

        def kept(source, *options):
            rows = self.rows(source, *options, succeeds=False, token="web")
            rows = [row for row in rows if row["result"] != "left out"]
            self.assertLessEqual({row["label"] for row in rows}, {"password"})
            return sorted((row["result"], row["proof"]) for row in rows)

        other = self.old_token("other")
        with other.session() as session:
            create(session, LABEL=b"password", VALUE=b"another", PRIVATE=True, **DATA)

        self.assertEqual(kept(old, "--dry-run"), [("would import", None)] * 2)
        self.assertEqual(kept(old), [("imported", "attributes"), ("imported", "value")])
        self.assertRegex(self.messages, "'password'.*cannot be compared")

        # Nothing tells the copy from an earlier run apart from another token's value.
        self.assertEqual(kept(other), [("unproven", None)])
        self.assertEqual(kept(old), [("present", "value"), ("unproven", None)])
        self.assertEqual(len(user.login().find().objects.objects), 2)

        path = self.cluster.directory / "sample.yaml"
        path.write_text(path.read_text() + "quotas: {objects_per_identity: 2}\n")
        self.command_needs_approval("officer/ana", "policy", "apply", "--yes", path)
        self.assertIn("quota", self.left_out(other, token="web")["password"])

        # Two runs have read the public object. An attempt at the private one would raise an alert.
        self.assertEqual(len(self.cluster.final_audit_records("object.export")), 2)
