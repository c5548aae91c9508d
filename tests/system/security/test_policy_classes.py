# SPDX-License-Identifier: Apache-2.0
"""No key can leave its class."""

import json
from pathlib import Path

from fixture import READABLE, TEST_POLICY, ClusterTest, attribute, ck, made, mechanism, reference
from fixture import GCM_NEW_IV

NOT_PERMITTED = "KEY_FUNCTION_NOT_PERMITTED"
VALUE = bytes(range(32))

CLASSES = """
classes:
  cardholder: {token: pay, label: card-*}
  transport: {label: transport-*}
"""


def policy(*rules, classes=CLASSES):
    return TEST_POLICY + "".join(f"  - {{{rule}}}\n" for rule in rules) + classes


NO_ENCRYPTION = "id: no-encrypt, who: anyone, forbid: [encrypt], class: cardholder"
NO_EXPORT = "id: no-export, who: anyone, forbid: [export], class: cardholder"

HKDF = mechanism("HKDF_DERIVE", hash=ck.CKM_SHA256, expands=True)
EXTRACT = mechanism("HKDF_DERIVE", hash=ck.CKM_SHA256, extracts=True, kdf=ck.CKF_HKDF_SALT_NULL)
GENERIC = {"KEY_TYPE": ck.CKK_GENERIC_SECRET}


class Classes(ClusterTest):
    def start(self, *rules, hsm=False):
        self.cluster = self.start_cluster(hsm=hsm, policy=policy(*rules))
        self.user = self.cluster.new_token("pay")

    def classes(self):
        keys = json.loads(self.cluster.run("key", "list", "--token", "pay", "--json"))["keys"]
        return {key["label"]: key["policy_class"] for key in keys}

    def assert_cannot_encrypt(self, key):
        self.assert_refused(self.user.encrypt(key), NOT_PERMITTED, rule="no-encrypt")

    def test_keys_made_from_a_key_have_its_class(self):
        self.start(NO_ENCRYPTION)
        user = self.user
        key = user.generate_aes(LABEL=b"card-1", DERIVE=True, **READABLE)
        free = user.generate_aes(LABEL=b"free", DERIVE=True, **READABLE)
        aes = {"KEY_TYPE": ck.CKK_AES, "VALUE_LEN": 32, "ENCRYPT": True}
        hkdf = mechanism(
            "HKDF_DERIVE",
            hash=ck.CKM_SHA256,
            extracts=True,
            kdf=ck.CKF_HKDF_SALT_KEY,
            other=reference(key),
        )

        self.assert_ok(user.encrypt(free))
        for reply in [
            user.copy(key, LABEL=b"copy"),
            user.copy(made(user.copy(key, TOKEN=False, LABEL=b"x")), TOKEN=True, LABEL=b"back"),
            user.copy(key, TOKEN=False),
            user.derive(key, mechanism("SHA256_KEY_DERIVATION"), **aes),
            user.derive(free, hkdf, TOKEN=True, LABEL=b"salted", **aes),
            user.set(key, LABEL=b"renamed"),
        ]:
            self.assert_cannot_encrypt(made(reply))

        user.generate_ec({"LABEL": b"card-public"}, LABEL=b"private")
        names = ["copy", "back", "salted", "renamed", "card-public", "private"]
        expected = {"free": None} | dict.fromkeys(names, "cardholder")
        self.assertEqual(self.classes(), expected)

    def test_no_object_takes_a_label_of_another_class(self):
        self.start()
        user, label = self.user, {"LABEL": b"card-1"}
        aes = {"KEY_TYPE": ck.CKK_AES, "VALUE_LEN": 32, "TOKEN": True}
        kek = user.generate_aes(LABEL=b"transport-kek", WRAP=True, UNWRAP=True)
        wrapped = user.wrap(kek, user.generate_aes(TOKEN=False, EXTRACTABLE=True)).use.data
        base = user.generate_aes(LABEL=b"transport-base", DERIVE=True)
        objects = [base, user.generate_aes(LABEL=b"free"), *user.generate_ec(LABEL=b"pair")]
        objects.append(made(user.create(CLASS=ck.CKO_DATA, TOKEN=True, LABEL=b"data")))

        for reply in [
            *(change(obj, **label) for obj in objects for change in (user.set, user.copy)),
            user.derive(base, mechanism("SHA256_KEY_DERIVATION"), **aes, **label),
            user.unwrap(kek, wrapped, TOKEN=True, **label),
        ]:
            self.assert_refused(reply, "ACTION_PROHIBITED", "reserved", rule="classes")

        for new in b"transport-2", b"unclassified", b"":
            self.assert_ok(user.set(base, LABEL=new))

    def check_a_key_cannot_come_back_in_another_class(self, hsm):
        self.start(NO_ENCRYPTION, hsm=hsm)
        user = self.user
        key = user.import_secret(VALUE, LABEL=b"card-1", EXTRACTABLE=True)
        secret = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "SENSITIVE": True}

        for label in (b"unclassified", b"transport-1"):
            kek = user.generate_aes(LABEL=label, WRAP=True, UNWRAP=True)
            wrapped = self.assert_ok(user.wrap(kek, key)).use.data
            for is_token in (True, False):
                reply = user.unwrap(kek, wrapped, TOKEN=is_token)
                self.assert_refused(reply, "TEMPLATE_INCONSISTENT", rule="classes")

        reply = user.create(VALUE=VALUE, TOKEN=True, **secret)
        self.assert_refused(reply, "TEMPLATE_INCONSISTENT", rule="classes")
        self.assert_cannot_encrypt(user.import_secret(VALUE, LABEL=b"card-2"))

        kek = user.generate_aes(LABEL=b"card-kek", WRAP=True, UNWRAP=True)
        self.assert_cannot_encrypt(made(user.unwrap(kek, user.wrap(kek, key).use.data)))

    def test_a_key_cannot_come_back_in_another_class(self):
        self.check_a_key_cannot_come_back_in_another_class(hsm=False)

    def test_a_key_in_an_hsm_cannot_come_back_in_another_class(self):
        self.check_a_key_cannot_come_back_in_another_class(hsm=True)

    def test_forbidding_export_and_destruction_closes_every_path(self):
        self.start("id: keep, who: anyone, forbid: [export, destroy], class: cardholder")
        user = self.user
        key = user.generate_aes(LABEL=b"card-1", DERIVE=True, **READABLE)
        kek = user.generate_aes(TOKEN=False, WRAP=True)
        extract = mechanism("EXTRACT_KEY_FROM_KEY")

        self.assert_ok(user.wrap(kek, user.generate_aes(**READABLE)))
        for reply, rv in [
            (user.get(key), NOT_PERMITTED),
            (user.wrap(kek, key), "KEY_NOT_WRAPPABLE"),
            (user.derive(key, extract, VALUE_LEN=1), NOT_PERMITTED),
            (user.destroy(key), "ACTION_PROHIBITED"),
            (user.init_token("pay", user.token.slot), "ACTION_PROHIBITED"),
        ]:
            self.assert_refused(reply, rv, rule="keep")

    def test_forbidding_export_protects_derived_keys(self):
        self.start(NO_EXPORT, "id: derive, who: client/shop, allow: [derive], token: pay")
        card = self.user.generate_aes(LABEL=b"card-1", DERIVE=True)
        free = self.user.generate_aes(LABEL=b"free", DERIVE=True)
        shop = self.cluster.connect("client/shop", self.user.token).login()
        data = mechanism("HKDF_DATA", hash=ck.CKM_SHA256, expands=True)
        salted = mechanism(
            "HKDF_DERIVE",
            hash=ck.CKM_SHA256,
            extracts=True,
            expands=True,
            kdf=ck.CKF_HKDF_SALT_KEY,
            other=reference(card),
        )

        for mech, template in [
            (data, {"CLASS": ck.CKO_DATA, "VALUE_LEN": 32, "PRIVATE": False}),
            (HKDF, GENERIC | {"VALUE_LEN": 1}),
            (HKDF, GENERIC | {"VALUE_LEN": 33}),
            (HKDF, GENERIC | {"VALUE_LEN": 32, **READABLE}),
            (HKDF, GENERIC | {"VALUE_LEN": 32, "DERIVE": True}),
            (HKDF, {"KEY_TYPE": ck.CKK_AES_XTS, "VALUE_LEN": 32}),
            (EXTRACT, GENERIC | {"VALUE_LEN": 32}),
        ]:
            self.assert_ok(shop.derive(free, mech, **template))
            reply = shop.derive(card, mech, **template)
            self.assert_refused(reply, NOT_PERMITTED, rule="no-export")

        reply = shop.derive(free, salted, VALUE_LEN=1, **GENERIC)
        self.assert_refused(reply, NOT_PERMITTED, rule="no-export")

        key = made(shop.derive(card, HKDF, KEY_TYPE=ck.CKK_AES, VALUE_LEN=32, EXTRACTABLE=False))
        self.assert_ok(shop.encrypt(key))

        public, private = self.user.generate_ec(LABEL=b"card-2", DERIVE=True)
        ecdh = mechanism("ECDH1_DERIVE", kdf=ck.CKD_NULL, public_data=attribute(public, "EC_POINT"))
        key = made(shop.derive(private, ecdh, KEY_TYPE=ck.CKK_AES, VALUE_LEN=32, **READABLE))
        self.assert_refused(shop.get(key), NOT_PERMITTED, rule="no-export")

    def test_a_base_key_without_a_class_derives_into_none(self):
        self.start()
        card = GENERIC | {"VALUE_LEN": 32, "TOKEN": True, "LABEL": b"card-1"}

        reply = self.user.derive(self.user.generate_aes(DERIVE=True), HKDF, **card)
        self.assert_refused(reply, "TEMPLATE_INCONSISTENT", rule="classes")

        own = self.user.generate_aes(TOKEN=False, DERIVE=True)
        self.assert_ok(self.user.derive(own, HKDF, **card))

    def test_forbidding_destruction_forbids_permanent_changes(self):
        self.start(
            "id: keep, who: anyone, forbid: [destroy], class: cardholder",
            "id: edit, who: client/shop, allow: [modify], token: pay",
        )
        key = self.user.generate_aes(LABEL=b"card-1")
        data = self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, PRIVATE=True, LABEL=b"card-2")
        shop = self.cluster.connect("client/shop", self.user.token).login()

        for reply in (shop.set(key, DECRYPT=False), shop.set(made(data), VALUE=b"x")):
            self.assert_refused(reply, "ACTION_PROHIBITED", rule="keep")

        self.assert_ok(shop.set(key, LABEL=b"card-renamed", DECRYPT=True))
        self.assert_ok(shop.set(self.user.generate_aes(LABEL=b"free"), DECRYPT=False))

    def test_the_migration_policy_confines_legacy_algorithms(self):
        text = (Path(__file__).parents[3] / "conf/policy/migration.yaml").read_text()
        cluster = self.start_cluster(policy=text.replace("client/billing", "client/app"))

        for label, is_allowed in [("legacy", True), ("web", False)]:
            user = cluster.new_token(label)

            for is_token in (True, False):
                place = {"TOKEN": is_token}
                _, key = user.generate_rsa(SIGN=True, **place)
                small = place | {"MODULUS_BITS": 1024}

                for reply, rv in [
                    (user.sign(key, mechanism("SHA1_RSA_PKCS")), "MECHANISM_INVALID"),
                    (user.generate_pair("RSA_PKCS_KEY_PAIR_GEN", small, place), "KEY_SIZE_RANGE"),
                ]:
                    if is_allowed:
                        self.assert_ok(reply)
                    else:
                        self.assert_refused(reply, rv, rule="classes.algorithms")

    def test_a_client_without_rights_cannot_test_guesses(self):
        self.start("id: check, who: client/shop, allow: [verify], class: transport")
        self.user.import_secret(VALUE, LABEL=b"card-1")
        shop = self.cluster.connect("client/shop", self.user.token).login()
        kek = shop.generate_aes(TOKEN=False, WRAP=True, UNWRAP=True)

        for guess in (VALUE, bytes(32)):
            key = shop.import_secret(guess, TOKEN=False, **READABLE)
            reply = shop.unwrap(kek, self.assert_ok(shop.wrap(kek, key)).use.data, TOKEN=False)
            self.assert_refused(reply, NOT_PERMITTED, rule="default-deny")

    def test_erasure_respects_the_class_that_an_old_key_keeps(self):
        keep = "id: keep, who: anyone, forbid: [destroy], class: cardholder"
        self.start(keep)
        self.user.generate_aes(LABEL=b"card-1")
        other = self.cluster.new_token("other")
        other.generate_aes(LABEL=b"card-1")
        self.cluster.apply_policy(policy(keep, classes=CLASSES.replace("pay", "new-pay")))

        reply = self.user.init_token("pay", self.user.token.slot)
        self.assert_refused(reply, "ACTION_PROHIBITED", rule="keep")
        officer = self.cluster.directory / "officer.conf"
        process = self.cluster.keymoot("token", "destroy", "pay", "--yes", config=officer)
        self.assertIn(", rule keep)", process.stderr)
        self.assertEqual(self.classes(), {"card-1": "cardholder"})

        self.assert_ok(other.init_token("other", other.token.slot))

    def test_a_rule_for_a_class_reveals_only_its_objects(self):
        self.start("id: checkout, who: client/shop, allow: [encrypt], class: cardholder")
        card = self.user.generate_aes(LABEL=b"card-1")
        other = self.user.generate_aes(LABEL=b"other")
        shop = self.cluster.connect("client/shop", self.user.token).login()

        self.assertEqual([found.id for found in shop.find().objects.objects], [card.id])
        self.assert_ok(shop.encrypt(card, GCM_NEW_IV))

        for reply in (shop.encrypt(other), shop.get(other)):
            self.assert_refused(reply, "ACTION_PROHIBITED", rule="default-deny")

    def test_a_state_change_by_fingerprint_meets_the_class(self):
        self.start("id: frozen, who: anyone, forbid: [resume], class: cardholder")
        officer = self.cluster.officer(self.user.token)

        for label, expected in [(b"free", "OK"), (b"card-1", "ACTION_PROHIBITED")]:
            key = self.user.generate_aes(LABEL=label)
            (info,) = self.assert_ok(officer.set_state("KEY_SUSPENDED", key)).key_list.keys
            reply = officer.call(key_state={"fingerprint": info.fingerprint, "state": "KEY_ACTIVE"})
            self.assertEqual(reply.rv, getattr(ck, "CKR_" + expected))

    def test_a_class_covers_older_keys_and_keeps_its_own(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token("pay")
        old = self.user.generate_aes(LABEL=b"card-1")
        self.assert_ok(self.user.set(old, LABEL=b"old"))

        self.cluster.apply_policy(policy(NO_ENCRYPTION))
        self.assert_cannot_encrypt(old)
        self.user.generate_aes(LABEL=b"card-2")

        self.cluster.apply_policy(policy(classes=CLASSES.replace("card-*", "pan-*")))
        self.assertEqual(self.classes(), {"old": None, "card-2": "cardholder"})

        self.cluster.apply_policy(policy(classes=CLASSES.replace("cardholder", "cards")))
        self.assertEqual(self.classes(), {"old": "cards", "card-2": "cards"})
