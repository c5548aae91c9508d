# SPDX-License-Identifier: Apache-2.0
"""Importing keys: the action `import`, what a class can require, and the reasons for a refusal."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

from fixture import READABLE, USER_PIN, ClusterTest, attribute, ck, is_ok, made, mechanism, outcome
from fixture import pkcs8, reference, require_ok, template
from fixture.backup import restore, take_backup
from fixture.cryptoki import P256_OID
from fixture.hsm_objects import Hsm, adopt, try_adopt
from fixture.pkcs8 import RSA_EXPONENT
from fixture.rotation import new_version

POLICY = """\
format: 1
classes:
  generated: {label: generated-*, require: {generated: true}}
  sensitive: {label: sensitive-*, require: {sensitive: true}}
  unique: {label: unique-*, require: {unique: true}}
rules:
  - {id: all, who: [operator/*, officer/*, auditor/*, client/app], allow: all}
"""
WITHOUT_IMPORT = """\
format: 1
rules:
  - {id: all, who: [operator/*, officer/*, auditor/*], allow: all}
  - {id: app, who: client/app, allow: [use, create, rotate, export, create-token, set-pin]}
"""

AES = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES}
PUBLIC_KEY = {
    "CLASS": ck.CKO_PUBLIC_KEY,
    "KEY_TYPE": ck.CKK_RSA,
    "MODULUS": b"\xc5" * 256,
    "PUBLIC_EXPONENT": b"\1\0\1",
}
CERTIFICATE = {
    "CLASS": ck.CKO_CERTIFICATE,
    "CERTIFICATE_TYPE": ck.CKC_WTLS,
    "SUBJECT": b"subject",
    "VALUE": b"certificate",
}


def imports(user, label):
    """Tries each way to put a key that the caller controls into the token. Yields the replies."""
    named = {"TOKEN": True, "LABEL": label}
    sized = named | AES | {"VALUE_LEN": 32}

    def session_key(**attributes):
        return user.import_secret(os.urandom(32), TOKEN=False, **attributes)

    yield user.create(VALUE=os.urandom(32), **named, **AES)
    yield user.create(**named, **PUBLIC_KEY)
    yield user.copy(session_key(), **named)
    yield user.copy(user.generate_aes(TOKEN=False, SENSITIVE=True, EXTRACTABLE=False), **named)

    kek = session_key(WRAP=True, UNWRAP=True)
    yield user.unwrap(kek, user.wrap(kek, session_key()).use.data, **named)

    hkdf = mechanism("HKDF_DERIVE", hash=ck.CKM_SHA256, expands=True)
    yield user.derive(session_key(DERIVE=True), hkdf, **sized)

    password = {"password": os.urandom(8), "salt": bytes(16), "iterations": 1000}
    pbkdf2 = mechanism("PKCS5_PBKD2", kdf=ck.CKP_PKCS5_PBKD2_HMAC_SHA256, **password)
    yield user.generate(pbkdf2, **sized)


def generate(user, **attributes):
    return user.generate(mechanism("AES_KEY_GEN"), TOKEN=True, VALUE_LEN=32, **attributes)


def generate_pair(user, public, private):
    return user.generate_pair("EC_KEY_PAIR_GEN", public | {"EC_PARAMS": P256_OID}, private)


class Action(ClusterTest):
    def test_create_does_not_import(self):
        user = self.start_cluster(policy=WITHOUT_IMPORT).new_token()

        for reply in *imports(user, b"key"), user.create(TOKEN=True, **CERTIFICATE):
            self.assert_refused(reply, "ACTION_PROHIBITED", "action import")

        self.assert_ok(user.copy(user.generate_aes()))
        self.assert_ok(user.rotate(user.generate_ec()[1], "STAGED"))
        self.assert_ok(user.create(CLASS=ck.CKO_DATA, TOKEN=True, VALUE=b"data"))

    def test_import_suffices_unless_create_is_forbidden(self):
        policy = WITHOUT_IMPORT.replace("create,", "import,")
        user = self.start_cluster(policy=policy).new_token()

        self.assert_refused(generate(user), "ACTION_PROHIBITED", "action create")
        for reply in *imports(user, b"key"), user.create(TOKEN=True, **CERTIFICATE):
            self.assert_ok(reply)

        user.cluster.apply_policy(policy + "  - {id: frozen, who: anyone, forbid: [create]}\n")
        for reply in imports(user, b"key"):
            self.assert_refused(reply, "ACTION_PROHIBITED", "frozen")


class Requirements(ClusterTest):
    def start(self, size=1, policy=POLICY, **options):
        self.cluster = self.start_cluster(size, policy=policy, **options)
        return self.cluster.new_token()

    def refused(self, reply, reason):
        self.assert_refused(reply, "ACTION_PROHIBITED", reason)

    def test_generated(self):
        user = self.start()
        named = {"LABEL": b"generated-1"}

        for reply in imports(user, b"generated-1"):
            self.refused(reply, "generate the key in the token")
        self.refused(generate_pair(user, named, {"TOKEN": False}), "both keys")

        self.assert_ok(user.copy(user.generate_aes(**named)))
        self.assert_ok(user.create(TOKEN=True, **named, **CERTIFICATE))

    def test_sensitive(self):
        user = self.start()
        named = {"LABEL": b"sensitive-1"}

        for weakness in {"SENSITIVE": False}, {"EXTRACTABLE": True}, {"PRIVATE": False}:
            self.refused(generate(user, **named, **weakness), "CKA_SENSITIVE")
            self.refused(generate_pair(user, named, weakness), "CKA_SENSITIVE")

        user.import_secret(os.urandom(32), **named)

    def test_other_objects_cannot_take_a_label_of_the_class(self):
        user = self.start()
        named = {"LABEL": b"generated-1"}

        for attributes in PUBLIC_KEY, CERTIFICATE:
            other = made(user.create(TOKEN=True, LABEL=b"first", **attributes))
            self.refused(user.set(other, **named), "reserved")
            self.refused(user.copy(other, **named), "reserved")
            self.assert_ok(user.set(other, LABEL=b"other"))

        self.refused(generate_pair(user, named, {"LABEL": b"unique-1", **READABLE}), "reserved")

    def test_unique(self):
        user = self.start()
        first, second = {"LABEL": b"unique-1", "ID": b"1"}, {"LABEL": b"unique-2", "ID": b"2"}
        public, _ = user.generate_ec(first, **first)

        for reply in *imports(user, b"unique-1"), user.copy(public):
            self.refused(reply, "already has a key")
        self.assert_refused(user.without_login().copy(public), "USER_NOT_LOGGED_IN")

        self.refused(generate_pair(user, second | {"ID": b"1"}, second), "already has a key")
        self.refused(generate_pair(user, second | {"LABEL": b"unique-3"}, second), "same label")

        other = user.generate_aes(**second)
        for name, value in first.items():
            self.refused(user.set(other, **{name: value}), "keeps its label")
        self.assert_ok(user.set(other, **second))

    def test_a_public_key_without_a_name_stays_with_its_pair(self):
        user = self.start()
        name = {"LABEL": b"unique-1"}
        _, key = user.generate_ec(ID=b"1", **name)

        self.assert_ok(user.rotate(key, "STAGED"))
        self.assert_ok(user.promote(key, 2))
        self.assertEqual(len(user.find(**name).objects.objects), 2)

        self.assert_ok(user.destroy_key(key))
        self.assertFalse(user.find(**name).objects.objects)

    def test_other_keys_cannot_take_an_id_of_the_class(self):
        user = self.start()
        user.generate_ec({"LABEL": b"unique-1", "ID": b"1"}, LABEL=b"unique-1", ID=b"1")
        other = made(user.create(TOKEN=True, ID=b"2", **PUBLIC_KEY))

        self.refused(user.create(TOKEN=True, ID=b"1", **PUBLIC_KEY), "CKA_ID")
        self.refused(user.copy(other, ID=b"1"), "CKA_ID")
        self.refused(user.set(other, ID=b"1"), "CKA_ID")
        self.assert_refused(user.without_login().set(other, ID=b"1"), "USER_NOT_LOGGED_IN")

        self.assert_ok(user.set(other, ID=b"3"))
        self.assert_ok(user.set(other, LABEL=b"other"))
        x509 = CERTIFICATE | {"CERTIFICATE_TYPE": ck.CKC_X_509}
        self.assert_ok(user.create(TOKEN=True, ID=b"1", **x509))

        for half in user.generate_ec(LABEL=b"unique-2", public={"LABEL": b"unique-2"}):
            self.refused(user.set(half, ID=b"1"), "CKA_ID")
            self.assert_ok(user.set(half, ID=b"2"))

    def test_rotation_makes_an_older_key_meet_the_requirements(self):
        user = self.start(policy=POLICY.replace("true", "false"), hsm=True)
        key = user.import_secret(os.urandom(32), LABEL=b"sensitive-1", PRIVATE=False, **READABLE)
        self.cluster.apply_policy(POLICY.replace("{sensitive:", "{generated: true, sensitive:"))

        successor = new_version(user.rotate(key, "STAGED"))
        self.assertTrue(successor.needs_hsm)
        self.assertIsNone(attribute(made(user.get(successor)), "VALUE"))
        self.assert_ok(user.encrypt(successor))
        self.assertTrue(attribute(made(user.get(key)), "VALUE"))

    def test_adoption_and_restore(self):
        lifted = POLICY.replace("generated: true", "generated: false")
        user = self.start(hsm=True)
        hsm = Hsm(self.cluster.servers[0])
        key = user.generate_aes(LABEL=b"unique-1", ID=b"1")

        for label, key_id, reason in [
            ("unique-1", b"2", "this label"),
            ("other", b"1", "this CKA_ID"),
            ("generated-1", b"3", "lift `generated`"),
        ]:
            hsm.create_secret(os.urandom(32), LABEL=label.encode(), ID=key_id)
            self.assertIn(reason, try_adopt(self.cluster, label).stderr)

        for policy, result in (lifted, "adopted"), (POLICY, "already adopted"):
            self.cluster.apply_policy(policy)
            self.assertEqual(adopt(self.cluster, "generated-1")[0]["result"], result)

        restore(self.cluster, take_backup(self.cluster))
        user = user.without_login().login()
        self.assert_ok(user.encrypt(key))
        self.assert_ok(user.encrypt(made(user.find(LABEL=b"generated-1"))))
        self.refused(generate(user, LABEL=b"unique-1"), "this label")
        self.refused(generate(user, ID=b"1"), "this CKA_ID")

    def test_an_id_stays_unique_across_servers(self):
        user = self.start(2)
        other = made(user.create(TOKEN=True, **PUBLIC_KEY))
        a, b = (self.cluster.connect(token=user.token, server=s) for s in self.cluster.servers)
        a.login()
        b.login()

        with ThreadPoolExecutor(2) as pool:
            for name in (b"unique-%d" % i for i in range(10)):
                attempts = [
                    pool.submit(generate, a, LABEL=name, ID=name),
                    pool.submit(b.set, other, ID=name),
                ]
                outcomes = {outcome(attempt.result()) for attempt in attempts}
                self.assertEqual(outcomes, {"OK", "ACTION_PROHIBITED"})

    def test_keys_of_one_request_are_unique_too(self):
        user = self.start()
        base = reference(user.generate_aes(LABEL=b"unique-base", DERIVE=True))
        mech = mechanism("SP800_108_COUNTER_KDF", kdf=ck.CKM_AES_CMAC)
        mech.parts.add(type=ck.CK_SP800_108_ITERATION_VARIABLE, bits=32)

        def derive(*labels):
            keys = [template(TOKEN=True, LABEL=label, VALUE_LEN=32, **AES) for label in labels]
            return user.call(key_derive={"base_key": base, "mechanism": mech, "templates": keys})

        self.refused(derive(b"unique-1", b"unique-1"), "already has a key")
        self.assert_ok(derive(b"unique-1", b"unique-2"))

    def test_the_halves_of_an_imported_pair_share_their_label(self):
        user = self.start()
        key, pin = self.cluster.directory / "imported.key", self.cluster.directory / "pin"
        subprocess.run(["openssl", "genpkey", "-algorithm", "ed25519", "-out", key], check=True)
        pin.touch(0o600)
        pin.write_bytes(USER_PIN)

        options = ["--token", "shared", "--label", "unique-1", "--pin-file", pin]
        self.cluster.run("key", "import", key, *options, config=self.cluster.config("client/app"))
        self.assertEqual(len(user.find(LABEL=b"unique-1").objects.objects), 2)

    def test_a_label_stays_unique_across_servers_and_rotations(self):
        user = self.start(3)
        named = {"LABEL": b"unique-1"}

        def race(servers):
            clients = [self.cluster.connect(token=user.token, server=s).login() for s in servers]
            with ThreadPoolExecutor(len(clients)) as pool:
                return list(pool.map(lambda client: generate_pair(client, named, named), clients))

        (winner,) = filter(is_ok, race(2 * self.cluster.servers))
        key = winner.objects.objects[1]
        self.assert_ok(user.rotate(key, "STAGED"))
        self.assert_ok(user.promote(key, 2))

        current = made(user.find(CLASS=ck.CKO_PUBLIC_KEY, **named))
        self.refused(generate(user, LABEL=b"unique-2", ID=attribute(current, "ID")), "CKA_ID")

        self.cluster.restart()
        self.cluster.servers[0].kill()
        self.assertEqual(set(map(outcome, race(self.cluster.servers[1:]))), {"ACTION_PROHIBITED"})


P, Q, R = 2**1024 - 105, 2**1024 - 179, 2**127 - 1
D = pow(RSA_EXPONENT, -1, (P - 1) * (Q - 1))
D_OF_THREE = pow(RSA_EXPONENT, -1, (P - 1) * (Q - 1) * (R - 1))


def rsa(**numbers):
    numbers = {"MODULUS": P * Q, "PUBLIC_EXPONENT": RSA_EXPONENT, "PRIVATE_EXPONENT": D} | numbers
    encoded = {name: n.to_bytes((n.bit_length() + 7) // 8, "big") for name, n in numbers.items()}
    return {"CLASS": ck.CKO_PRIVATE_KEY, "KEY_TYPE": ck.CKK_RSA} | encoded


RSA_PUBLIC = rsa() | {"CLASS": ck.CKO_PUBLIC_KEY}
del RSA_PUBLIC["PRIVATE_EXPONENT"]
THREE_PRIMES = {"MODULUS": P * Q * R, "PRIVATE_EXPONENT": D_OF_THREE}
EC = {"CLASS": ck.CKO_PRIVATE_KEY, "KEY_TYPE": ck.CKK_EC, "EC_PARAMS": P256_OID, "VALUE": b"\5"}
ED25519 = EC | {"KEY_TYPE": ck.CKK_EC_EDWARDS, "EC_PARAMS": bytes.fromhex("06032b6570")}
AES_KEY = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE": bytes(32)}

INVALID = "ATTRIBUTE_VALUE_INVALID"
INCONSISTENT = "TEMPLATE_INCONSISTENT"

REFUSED_TEMPLATES = [
    (rsa(MODULUS=P), "KEY_SIZE_RANGE", "the policy does not allow the algorithm rsa-1024"),
    (rsa(MODULUS=P >> 8), "KEY_SIZE_RANGE", "has 1016 bits; use an RSA key of 1024 to 4096"),
    (rsa(MODULUS=P * Q + 1), INVALID, "CKA_MODULUS is even"),
    (rsa(PUBLIC_EXPONENT=0), "TEMPLATE_INCOMPLETE", "CKA_PUBLIC_EXPONENT is missing"),
    (rsa(PUBLIC_EXPONENT=1), INVALID, "CKA_PUBLIC_EXPONENT must be odd, at least 3"),
    (rsa(PRIVATE_EXPONENT=D + 2), INVALID, "CKA_PRIVATE_EXPONENT does not match"),
    (rsa(PRIVATE_EXPONENT=3, PRIME_1=P, PRIME_2=Q), INVALID, "CKA_PRIVATE_EXPONENT does not match"),
    (rsa(PRIME_1=P, PRIME_2=R), INVALID, "not the product of CKA_PRIME_1 and CKA_PRIME_2"),
    (rsa(PRIME_1=P**3, PRIME_2=Q), INVALID, "a factor of CKA_MODULUS is too long"),
    (rsa(MODULUS=P * P, PRIVATE_EXPONENT=3, PRIME_1=P, PRIME_2=P), INVALID, "two different primes"),
    (rsa(**THREE_PRIMES), INVALID, "more than two prime factors"),
    (rsa(**THREE_PRIMES, PRIME_1=P, PRIME_2=Q), INVALID, "more than two prime factors"),
    (RSA_PUBLIC | {"MODULUS": b"\xff" * 64}, "KEY_SIZE_RANGE", "512 bits; use an RSA key of 1024"),
    (RSA_PUBLIC | {"PUBLIC_KEY_INFO": b"?"}, INCONSISTENT, "CKA_PUBLIC_KEY_INFO does not match"),
    (EC | {"VALUE": b"\xff" * 32}, INVALID, "CKA_VALUE is zero or not below the order of prime256"),
    (EC | {"EC_POINT": b"\4" * 65}, INCONSISTENT, "CKA_EC_POINT does not match the key"),
    (EC | {"EC_PARAMS": b"P-256"}, "DOMAIN_PARAMS_INVALID", "OID of one of: prime256v1 secp384r1"),
    (ED25519 | {"EC_PARAMS": P256_OID}, "CURVE_NOT_SUPPORTED", "one of: ED25519 ED448"),
    (ED25519 | {"VALUE": bytes(34)}, INVALID, "CKA_VALUE has 34 bytes, but ED25519 needs 32"),
    (AES_KEY | {"VALUE": bytes(40)}, INVALID, "40 bytes, but this CKA_KEY_TYPE needs 16 to 32 in"),
    (AES_KEY | {"VALUE_LEN": 16}, INCONSISTENT, "CKA_VALUE_LEN does not match the key"),
    (AES_KEY | {"CHECK_VALUE": b"abc"}, INVALID, "CKA_CHECK_VALUE does not match the key"),
    (AES_KEY | {"KEY_TYPE": ck.CKK_AES_XTS}, INVALID, "CKA_VALUE has two equal halves"),
]


def generate_key(algorithm, *options):
    options = "".join(f" -pkeyopt {option}" for option in options)
    return pkcs8.from_pem(pkcs8.openssl(f"genpkey -algorithm {algorithm}{options}"))


class Refusals(ClusterTest):
    """A refusal names the attribute and the cause, unless that would be a padding oracle."""

    def check_both_back_ends(self, user):
        for valid in (rsa(), RSA_PUBLIC, EC, AES_KEY):
            self.assert_ok(user.create(TOKEN=True, **valid))
        for attributes, expected, reason in REFUSED_TEMPLATES:
            with self.subTest(reason):
                self.assert_refused(user.create(TOKEN=True, **attributes), expected, reason)

        p256 = generate_key("EC", "ec_paramgen_curve:P-256")
        self.assert_ok(pkcs8.unwrap(user, p256, ck.CKK_EC))

        reply = pkcs8.unwrap(user, generate_key("EC", "ec_paramgen_curve:P-224"), ck.CKK_EC)
        self.assert_refused(reply, "CURVE_NOT_SUPPORTED", "one of: prime256v1")
        reply = pkcs8.unwrap(user, generate_key("RSA", "rsa_keygen_bits:1024"), ck.CKK_RSA)
        self.assert_refused(reply, "WRAPPED_KEY_LEN_RANGE", "the algorithm rsa-1024")
        reply = pkcs8.unwrap(user, bytes(40), ck.CKK_AES, CLASS=ck.CKO_SECRET_KEY)
        self.assert_refused(reply, "WRAPPED_KEY_LEN_RANGE", "CKA_VALUE has 40 bytes")

    def check_unwrapping(self, user):
        """An HSM does not tell what it finds wrong with these keys."""
        p256 = generate_key("EC", "ec_paramgen_curve:P-256")
        aes = user.import_secret(bytes(32), UNWRAP=True, ENCRYPT=True, DECRYPT=True)
        cbc = mechanism("AES_CBC_PAD", iv=bytes(16))
        as_rsa = {"CLASS": ck.CKO_PRIVATE_KEY, "KEY_TYPE": ck.CKK_RSA}
        bad_padding = user.unwrap(aes, bytes(32), cbc, **as_rsa)

        for plaintext, reason in [
            (b"something else", "not a PKCS#8 PrivateKeyInfo"),
            (p256 + b"more", "followed by other data"),
            (p256, "CKA_KEY_TYPE does not match the wrapped EC key"),
            (generate_key("RSA-PSS", "rsa_keygen_bits:1024"), "unsupported type RSA-PSS"),
            (generate_key("RSA", "rsa_keygen_primes:3"), "more than two prime factors"),
            (pkcs8.rsa_key(P * Q, D, P, R), "not the product of"),
            (pkcs8.rsa_key(P * Q, D, P, Q), "CKA_COEFFICIENT does not match the primes"),
        ]:
            with self.subTest(reason):
                reply = pkcs8.unwrap(user, plaintext, ck.CKK_RSA)
                self.assert_refused(reply, "WRAPPED_KEY_INVALID", reason)

                wrapped = require_ok(user.encrypt(aes, cbc, plaintext)).use.data
                reply = user.unwrap(aes, wrapped, cbc, **as_rsa)
                self.assertEqual((reply.rv, reply.reason), (bad_padding.rv, bad_padding.reason))

    def test_the_builtin_back_end_explains_refusals(self):
        user = self.start_cluster().new_token()
        self.check_both_back_ends(user)
        self.check_unwrapping(user)

    def test_the_hsm_back_end_explains_refusals(self):
        self.check_both_back_ends(self.start_cluster(hsm=True).new_token())
