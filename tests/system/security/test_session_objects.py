# SPDX-License-Identifier: Apache-2.0
"""The client holds session objects as sealed blobs. The server must verify each before using it."""

import os

import pytest

from fixture import TEST_POLICY, ClusterTest, attribute, ck, log, made, mechanism, reference
from fixture import template, wire
from fixture import single_bit_errors

# Field 999 with the varint value 1.
UNKNOWN_FIELD = b"\xb8\x3e\x01"


def blob(metadata, seal):
    return wire.Key(sealed=log.Object(metadata=metadata, seal=seal).SerializeToString())


def forgeries_of(obj):
    """Blobs that differ from a genuine session object in one respect, by description."""
    genuine = log.Object.FromString(obj.sealed)
    altered = log.Metadata.FromString(genuine.metadata)
    altered.created_ms += 1

    # The first byte of a seal selects the back end.
    garbage = genuine.seal[:1] + os.urandom(len(genuine.seal) - 1)
    return {
        "empty seal": blob(genuine.metadata, b""),
        "truncated seal": blob(genuine.metadata, genuine.seal[:1]),
        "garbage seal": blob(genuine.metadata, garbage),
        "altered metadata": blob(altered.SerializeToString(), genuine.seal),
    }


def invented_metadata(client, **attributes):
    """Encoded metadata with arbitrary attributes. The other fields come from a genuine object."""
    model = client.generate_aes(TOKEN=False, PRIVATE=False)
    metadata = log.Metadata.FromString(log.Object.FromString(model.sealed).metadata)
    for field in ("attrs", "lineage", "secret_id"):
        metadata.ClearField(field)

    setattr(metadata, "class", attributes["CLASS"])
    metadata.key_type = attributes.get("KEY_TYPE", 0)
    metadata.backend = "builtin"
    for attr in template(**attributes).attrs:
        metadata.attrs.add(type=attr.type, value=attr.value)
    return metadata.SerializeToString()


class Forgeries(ClusterTest):
    hsm = False

    def setUp(self):
        self.cluster = self.start_cluster(hsm=self.hsm)
        self.user = self.cluster.new_token()

    def assert_verifies(self, name, obj, operation, expected="KEY_HANDLE_INVALID"):
        # The genuine object goes first, so that the forgeries also meet a filled key cache.
        self.assert_ok(operation(obj))

        for description, forgery in forgeries_of(obj).items():
            with self.subTest(operation=name, forgery=description):
                self.assert_refused(operation(forgery), expected)

    def test_object_operations_verify_the_seal(self):
        user = self.user
        key = user.generate_aes(TOKEN=False)
        operations = {
            "get": user.get,
            "get without secrets": lambda obj: user.call(object_get={"key": reference(obj)}),
            "set": lambda obj: user.set(obj, LABEL=b"new"),
            "copy": user.copy,
            "copy to the token": lambda obj: user.copy(obj, TOKEN=True),
        }

        for name, operation in operations.items():
            self.assert_verifies(name, key, operation, "OBJECT_HANDLE_INVALID")

    def test_cryptographic_operations_verify_the_seal(self):
        user = self.user
        key = user.generate_aes(TOKEN=False, ENCRYPT=True, DECRYPT=True, SIGN=True, VERIFY=True)
        cmac = mechanism("AES_CMAC")
        tag = self.assert_ok(user.sign(key, cmac, b"text")).use.data
        operations = {
            "encrypt": user.encrypt,
            "decrypt": lambda obj: user.use("DECRYPT", obj, mechanism("AES_ECB"), bytes(16)),
            "sign": lambda obj: user.sign(obj, cmac),
            "verify": lambda obj: user.use("VERIFY", obj, cmac, b"text", signature=tag),
        }

        for name, operation in operations.items():
            self.assert_verifies(name, key, operation)

    def test_wrapping_and_unwrapping_verify_all_seals(self):
        user = self.user
        kek = user.generate_aes(TOKEN=False, WRAP=True, UNWRAP=True)
        key = user.generate_aes(TOKEN=False, EXTRACTABLE=True)
        wrapped = self.assert_ok(user.wrap(kek, key)).use.data

        self.assert_verifies("wrap", key, lambda obj: user.wrap(kek, obj))
        self.assert_verifies(
            "wrap under", kek, lambda obj: user.wrap(obj, key), "WRAPPING_KEY_HANDLE_INVALID"
        )
        self.assert_verifies(
            "unwrap", kek, lambda obj: user.unwrap(obj, wrapped), "UNWRAPPING_KEY_HANDLE_INVALID"
        )

    def test_derivation_verifies_all_seals(self):
        key = self.user.generate_aes(TOKEN=False, DERIVE=True, SENSITIVE=False, EXTRACTABLE=True)

        def concatenate(base, other):
            mech = mechanism("CONCATENATE_BASE_AND_KEY", other=reference(other))
            return self.user.derive(base, mech)

        self.assert_verifies("base key", key, lambda obj: concatenate(obj, key))
        self.assert_verifies("second key", key, lambda obj: concatenate(key, obj))

    @pytest.mark.openssl35
    def test_key_encapsulation_verifies_the_seal(self):
        user = self.user
        public_template = {"PARAMETER_SET": ck.CKP_ML_KEM_768, "ENCAPSULATE": True}
        private_template = {"TOKEN": False, "DECAPSULATE": True}
        reply = user.generate_pair("ML_KEM_KEY_PAIR_GEN", public_template, private_template)
        public, private = self.assert_ok(reply).objects.objects
        secret = template(CLASS=ck.CKO_SECRET_KEY, KEY_TYPE=ck.CKK_AES, VALUE_LEN=32)
        common = {"mechanism": mechanism("ML_KEM"), "template": secret}

        def encapsulate(key):
            return user.call(key_encapsulate=common | {"public_key": reference(key)})

        def decapsulate(key):
            body = common | {"private_key": reference(key), "ciphertext": ciphertext}
            return user.call(key_decapsulate=body)

        ciphertext = self.assert_ok(encapsulate(public)).objects.ciphertext
        self.assert_verifies("decapsulate", private, decapsulate, "UNWRAPPING_KEY_HANDLE_INVALID")

        metadata = invented_metadata(
            user,
            CLASS=ck.CKO_PUBLIC_KEY,
            KEY_TYPE=ck.CKK_ML_KEM,
            VALUE=attribute(public, "VALUE"),
            **public_template
        )
        self.assert_refused(encapsulate(blob(metadata, b"")), "KEY_HANDLE_INVALID")

    def test_an_invented_trusted_key_wraps_nothing(self):
        user = self.user
        key = user.generate_aes(SENSITIVE=True, EXTRACTABLE=True, WRAP_WITH_TRUSTED=True)
        public, _ = user.generate_rsa()
        trusted = {
            "CLASS": ck.CKO_PUBLIC_KEY,
            "KEY_TYPE": ck.CKK_RSA,
            "MODULUS": attribute(public, "MODULUS"),
            "PUBLIC_EXPONENT": attribute(public, "PUBLIC_EXPONENT"),
            "WRAP": True,
            "TRUSTED": True,
        }
        metadata = invented_metadata(user, **trusted)
        # SoftHSMv2 has OAEP with SHA-1 only.
        oaep = mechanism("RSA_PKCS_OAEP", hash=ck.CKM_SHA_1, mgf=ck.CKG_MGF1_SHA1)

        genuine = made(user.as_so().create(TOKEN=True, **trusted))
        self.assert_ok(user.wrap(genuine, key, oaep))

        presented = wire.Key(public_key=template(**trusted))
        for forgery in (blob(metadata, b""), blob(metadata, b"\x01" * 80), presented):
            self.assert_refused(user.wrap(forgery, key, oaep), "WRAPPING_KEY_HANDLE_INVALID")

    def test_every_byte_of_a_blob_is_authenticated(self):
        key = self.user.generate_aes(TOKEN=False)
        self.assert_ok(self.user.encrypt(key))

        for damaged in single_bit_errors(key.sealed):
            self.assert_refused(self.user.encrypt(wire.Key(sealed=damaged)), "KEY_HANDLE_INVALID")


class ForgeriesWithHsm(Forgeries):
    hsm = True

    # SoftHSMv2 does not have ML-KEM.
    test_key_encapsulation_verifies_the_seal = None


class SessionObjects(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(policy=TEST_POLICY)
        self.user = self.cluster.new_token()

    def test_invented_metadata_cannot_poison_the_log(self):
        attacker = self.cluster.connect("client/other", self.user.token)
        metadata = invented_metadata(attacker, CLASS=ck.CKO_DATA, PRIVATE=False) + UNKNOWN_FIELD

        self.assert_refused(attacker.copy(blob(metadata, b""), TOKEN=True), "OBJECT_HANDLE_INVALID")
        self.assert_ok(attacker.copy(attacker.generate_aes(TOKEN=False, PRIVATE=False), TOKEN=True))

        self.cluster.restart()
        self.assertEqual(len(attacker.clone().find().objects.objects), 1)

    def test_an_invented_data_object_is_refused_whatever_its_seal(self):
        data = {"CLASS": ck.CKO_DATA, "PRIVATE": False, "VALUE": b"value"}
        metadata = invented_metadata(self.user, **data)

        for seal in (b"", b"\x01" * 80, b"\x02" * 80, b"\xff"):
            with self.subTest(seal=seal[:1]):
                reply = self.user.copy(blob(metadata, seal), TOKEN=True)
                self.assert_refused(reply, "OBJECT_HANDLE_INVALID")
        self.assert_ok(self.user.copy(made(self.user.create(TOKEN=True, **data)), TOKEN=True))

    def test_a_session_key_is_bound_to_its_login(self):
        key = self.user.generate_aes(TOKEN=False)

        self.assert_ok(self.user.clone().encrypt(key))
        for client in (self.user.without_login(), self.user.as_so(), self.user.clone().login()):
            self.assert_refused(client.encrypt(key), "KEY_HANDLE_INVALID")

    def test_a_session_key_is_bound_to_its_identity_and_token(self):
        key = self.user.generate_aes(TOKEN=False, PRIVATE=False)
        other_identity = self.cluster.connect("client/other", self.user.token)
        other_token = self.cluster.new_token("second")

        self.assert_ok(self.user.without_login().encrypt(key))
        for client in (other_identity, other_token):
            self.assert_refused(client.encrypt(key), "KEY_HANDLE_INVALID")

    def test_a_derived_session_key_ends_with_its_base(self):
        base = self.user.generate_aes(DERIVE=True)
        key = made(self.user.derive(base, mechanism("SHA256_KEY_DERIVATION"), KEY_TYPE=ck.CKK_AES))

        self.assert_ok(self.user.encrypt(key))
        self.assert_ok(self.user.destroy(base))
        self.assert_refused(self.user.encrypt(key), "KEY_HANDLE_INVALID")
