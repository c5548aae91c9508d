# SPDX-License-Identifier: Apache-2.0
"""One first day for each HSM and mode that the first table of docs/reference/hsm.md offers."""

import os
import re
from unittest import mock

from fixture import attribute, backup, ck, fake_hsm, keyset, made, master_key, mechanism
from fixture.cryptoki import P256_OID
from fixture.enrollment import succeeded
from fixture.environment import LEAKING_HSM, SOURCE
from fixture.first_day import FAMILIES, FirstDayTest, documented_settings, offered_modes
from fixture.first_day import support_table
from fixture.hsm_objects import Hsm, adopt

# SoftHSMv2, which is behind every profile, has OAEP only with SHA-1.
OAEP = mechanism("RSA_PKCS_OAEP", hash=ck.CKM_SHA_1, mgf=ck.CKG_MGF1_SHA1)
ED25519_OID = bytes.fromhex("06032b6570")
SECRET = {"TOKEN": True, "SENSITIVE": True}

# For each kind of key: its generator, the template that defines it, and a mechanism that uses it.
KINDS = {
    "ec": ("EC_KEY_PAIR_GEN", {"EC_PARAMS": P256_OID}, "ECDSA"),
    "rsa": ("RSA_PKCS_KEY_PAIR_GEN", {"MODULUS_BITS": 2048}, "SHA256_RSA_PKCS"),
    "ed25519": ("EC_EDWARDS_KEY_PAIR_GEN", {"EC_PARAMS": ED25519_OID}, "EDDSA"),
    "aes": ("AES_KEY_GEN", {"VALUE_LEN": 32, "ENCRYPT": True}, "AES_ECB"),
    "hmac": ("GENERIC_SECRET_KEY_GEN", {"VALUE_LEN": 32, "SIGN": True}, "SHA256_HMAC"),
}


class FirstDay(FirstDayTest):
    def setUp(self):
        # SoftHSMv2 leaks the name of an Edwards curve. A new cluster copies the environment.
        self.enterContext(mock.patch.dict(os.environ, LEAKING_HSM))
        super().setUp()

    def has(self, feature):
        if self.mode == "wrap" and feature == "ed25519":
            return False  # SoftHSMv2 cannot wrap these keys
        return self.mode != "master-key" and feature in self.family.in_hsm.split()

    def assert_in_hsm_or_clearly_refused(self, feature, reply):
        """Returns the new objects, if there are any."""
        if self.has(feature) or self.mode == "master-key" or "unsupported" in self.settings:
            objects = self.assert_ok(reply).objects.objects
            self.assertEqual(objects[-1].needs_hsm, self.has(feature), feature)
            return objects

        self.assertIn("unsupported = builtin", reply.reason, feature)

    def use(self, user, key, name):
        """Returns the result of an operation that gives the same one each time, or verifies it."""
        if name == "AES_ECB":
            return self.assert_ok(user.encrypt(key[0])).use.data

        signature = self.assert_ok(user.sign(key[-1], mechanism(name))).use.data
        if len(key) == 1:
            return signature
        self.assert_ok(user.use("VERIFY", key[0], mechanism(name), bytes(32), signature=signature))

    def keep(self, key, name):
        self.keys.append((key, name, self.use(self.user, key, name)))

    def create_keys(self):
        for kind, (generator, template, name) in KINDS.items():
            if kind in self.family.untested.split() and self.mode != "master-key":
                continue
            if "PAIR" in generator:
                reply = self.user.generate_pair(generator, template, SECRET | {"SIGN": True})
            else:
                reply = self.user.generate(mechanism(generator), **SECRET, **template)
            if key := self.assert_in_hsm_or_clearly_refused(kind, reply):
                self.keep(key, name)

    def agree(self):
        curve, uses = {"EC_PARAMS": P256_OID}, {"SIGN": False, "DERIVE": True}
        reply = self.user.generate_pair("EC_KEY_PAIR_GEN", curve, SECRET | uses)
        if pair := self.assert_in_hsm_or_clearly_refused("ecdh", reply):
            point = attribute(pair[0], "EC_POINT")
            ecdh = mechanism("ECDH1_DERIVE", kdf=ck.CKD_NULL, public_data=point)
            self.assert_ok(self.user.derive(pair[1], ecdh, VALUE_LEN=32))

    def export_under_rsa(self):
        pair = self.user.generate_rsa({"MODULUS_BITS": 3072, "WRAP": True}, UNWRAP=True, **SECRET)
        key = self.user.generate_aes(VALUE_LEN=16, EXTRACTABLE=True, **SECRET)

        wrapped = self.assert_ok(self.user.wrap(pair[0], key, OAEP)).use.data
        self.assertEqual(len(wrapped), 3072 // 8)

    def adopt_key(self):
        public = {"MODULUS_BITS": 2048, "PUBLIC_EXPONENT": b"\1\0\1"}
        names = {"ID": b"\1", "LABEL": b"old"}
        Hsm(self.a).generate_pair("RSA_PKCS_KEY_PAIR_GEN", public, UNWRAP=True, **names)

        # Only this key is foreign, so the labels of all others were recognized.
        self.assertEqual([row["label"] for row in adopt(self.cluster, "--all")], ["old"])
        classes = ck.CKO_PUBLIC_KEY, ck.CKO_PRIVATE_KEY
        pair = [made(self.user.find(CLASS=each, LABEL=b"old")) for each in classes]
        self.assertEqual(attribute(pair[1], "UNWRAP"), b"\1")
        self.keep(pair, "SHA256_RSA_PKCS")

    def assert_keys_work(self, server):
        user = self.cluster.connect(token=self.user.token, server=server).login()
        for key, name, result in self.keys:
            self.assertEqual(self.use(user, key, name), result)

    def first_day(self, name, mode):
        self.choose(name, mode)
        self.found_cluster()
        self.keys = []

        self.create_keys()
        if "ecdh" not in self.family.untested:
            self.agree()
        if self.has("export"):
            self.export_under_rsa()

        self.clone()
        for server in self.servers:
            self.assertEqual(master_key.protection_of(master_key.key_file(server)), "hsm")
            self.assert_keys_work(server)

        if mode != "master-key" and support_table()[name]["adoption"] != "unsupported":
            self.adopt_key()

        saved = backup.take_backup(self.cluster, has_spare=False)
        self.cluster.stop()
        succeeded(backup.try_restore(self.cluster, saved, "--alone"))
        self.a.start()
        self.cluster.review(self.a)
        self.assert_keys_work(self.a)


def add_test(name, mode):
    title = f"test_{FAMILIES[name].profile}_{mode.replace('-', '_')}"
    setattr(FirstDay, title, lambda self: self.first_day(name, mode))


for case in offered_modes():
    add_test(*case)


def test_the_table_has_every_preset():
    table = (SOURCE / "common/config/hsm_presets.def").read_text()
    presets = {documented_settings(name)["preset"] for name, _ in offered_modes()}
    assert presets == set(re.findall(r'KM_HSM_PRESET\("(\w+)"', table))


class Refusals(FirstDayTest):
    def test_googles_library_is_refused_before_it_gets_a_template(self):
        self.choose("Other HSMs", "native")
        options = self.plug_in(self.a)
        fake_hsm.path(self.a, "profile").write_text("kmsp11")

        self.assert_fails(self.keymoot(*self.create_arguments(), *options), "Google's library")

    def test_a_name_that_is_too_long_for_a_nethsm_is_refused(self):
        self.choose("Nitrokey NetHSM", "native")
        arguments = [*self.create_arguments(), *self.plug_in(self.a)]

        arguments[2] = "n" * 17
        self.assert_fails(self.keymoot(*arguments), "at most 16 characters")
        self.assertFalse(self.admin.exists())

        arguments[2] = "n" * 16
        succeeded(self.keymoot(*arguments))
        keyset.hsm(self.cluster, self.a, "init")
