# SPDX-License-Identifier: Apache-2.0
"""Calls that SoftHSMv2 accepts, for test_tolerance.py. This code runs in a child process."""

from ctypes import c_ulong

from fixture import cryptoki
from fixture.cryptoki import P256_OID, Refused, UserSession, ck, mechanism, sized

AES = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE": bytes(32)}
HMAC = AES | {"KEY_TYPE": ck.CKK_GENERIC_SECRET}
DATA = {"CLASS": ck.CKO_DATA, "VALUE": b"value"}
RSA_PUBLIC = {
    "CLASS": ck.CKO_PUBLIC_KEY,
    "KEY_TYPE": ck.CKK_RSA,
    "MODULUS": b"\xc5" * 256,
    "PUBLIC_EXPONENT": b"\1\0\1",
}
CERTIFICATE = {
    "CLASS": ck.CKO_CERTIFICATE,
    "CERTIFICATE_TYPE": ck.CKC_X_509,
    "SUBJECT": b"\x30\0",
    "VALUE": b"not DER",
}
P256 = {"EC_PARAMS": P256_OID}
P224 = {"EC_PARAMS": bytes.fromhex("06052b81040021")}
BLOCK = bytes(16)

K256_X = "79be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798"


def explicit_k256(generator="02" + K256_X, cofactor="020101"):
    """secp256k1 in SEC 1 C.2, but without leading zeros in the coefficients 0 and 7."""
    prime = "fffffffffffffffffffffffffffffffffffffffffffffffffffffffefffffc2f"
    order = "fffffffffffffffffffffffffffffffebaaedce6af48a03bbfd25e8cd0364141"
    field = f"302c 06072a8648ce3d0101 022100{prime}"
    body = bytes.fromhex(f"020101 {field} 3006040100040107 0421{generator} 022100{order}{cofactor}")
    header = [0x30, len(body)] if len(body) < 128 else [0x30, 0x81, len(body)]
    return {"EC_PARAMS": bytes(header) + body}


def stray(name):
    """A mechanism of which only the type was initialized."""
    return getattr(ck, f"CKM_{name}"), 0xDEAD0, 0x80000000


def gcm(tag_bits):
    return mechanism("AES_GCM", (bytes(12), 12, 96, None, 0, tag_bits))


def after_update(s, function, *start):
    s.call(f"{function}Init", *start)
    (s.call if function == "Digest" else s.output)(f"{function}Update", *sized(BLOCK))
    s.output(function, *sized(BLOCK))


def wrap(s, how, kek, key):
    key = s.create(AES | {"EXTRACTABLE": True} | key)
    return s.output("WrapKey", how, s.create(kek | {"WRAP": True}), key)


def digest_key(s, template):
    s.call("DigestInit", mechanism("SHA256"))
    s.call("DigestKey", s.create(template))


def derive(s, template):
    public, private = s.generate_pair("EC_KEY_PAIR_GEN", P256, {"DERIVE": True})
    point = s.read(public, "EC_POINT")
    how = mechanism("ECDH1_DERIVE", (ck.CKD_NULL, 0, None, len(point), point))
    kind = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_GENERIC_SECRET}
    return s.new_object("DeriveKey", how, private, kind | template)


def log_out_twice(s):
    s.call("Logout")
    s.call("Logout")


def create_without_login(s):
    s.call("Logout")
    s.create(AES | {"PRIVATE": False})


# Both libraries accept these calls, and return the same bytes, if any.
TOLERATED = {
    "stray digest": lambda s: s.call("DigestInit", stray("SHA_1")),
    "stray HMAC": lambda s: s.compute("Sign", stray("SHA256_HMAC"), s.create(HMAC), BLOCK),
    "stray ECB": lambda s: s.compute("Encrypt", stray("AES_ECB"), s.create(AES), BLOCK),
    "stray RSA": lambda s: s.call("VerifyInit", stray("RSA_PKCS"), s.create(RSA_PUBLIC)),
    "stray key": lambda s: s.new_object("GenerateKey", stray("AES_KEY_GEN"), {"VALUE_LEN": 16}),
    "stray pair": lambda s: s.call(
        "GenerateKeyPair", stray("EC_KEY_PAIR_GEN"), P256, {}, c_ulong(), c_ulong()
    ),
    "empty parameter": lambda s: s.call("SignInit", mechanism("EDDSA", b""), s.edwards_key()),
    "seed": lambda s: s.call("SeedRandom", *sized(BLOCK)),
    "true is 255": lambda s: s.read(s.create(AES | {"DERIVE": b"\xff"}), "DERIVE"),
    "zero date": lambda s: s.create(AES | {"START_DATE": bytes(8), "END_DATE": b"0" * 8}),
    "set nothing": lambda s: s.set(DATA, {}),
    "same use": lambda s: s.set(AES, {"ENCRYPT": True}),
    "repeated attribute": lambda s: s.create_with_labels(b"a", b"a"),
    "opaque certificate": lambda s: s.create(CERTIFICATE),
    "no login": create_without_login,
    "foreign uses": lambda s: s.generate_pair(
        "EC_KEY_PAIR_GEN", P256 | {"ENCRYPT": True}, {"DECRYPT": True, "UNWRAP": True}
    ),
    "derived placeholder": lambda s: derive(s, {"TRUSTED": False}),
    "short coefficients": lambda s: s.generate_pair("EC_KEY_PAIR_GEN", explicit_k256(), {}),
    "no cofactor": lambda s: s.generate_pair("EC_KEY_PAIR_GEN", explicit_k256(cofactor=""), {}),
    "derived length 0": lambda s: derive(s, {"VALUE_LEN": 0}),
    "placeholders": lambda s: s.generate_pair(
        "EC_KEY_PAIR_GEN", P256 | {"TRUSTED": False}, {"PUBLIC_KEY_INFO": b""}
    ),
}

# Only SoftHSMv2 accepts these: words of docs/reference/migration.md, words of the warning, and the
# call.
REFUSED = [
    ("MD5", "0x210", lambda s: s.call("DigestInit", mechanism("MD5"))),
    ("3DES", "0x131", lambda s: s.generate("DES3_KEY_GEN", {})),
    ("P-224", "curve", lambda s: s.generate_pair("EC_KEY_PAIR_GEN", P224, {})),
    (
        "Others, such as",
        "curve",
        lambda s: s.generate_pair("EC_KEY_PAIR_GEN", explicit_k256("03" + K256_X), {}),
    ),
    ("exponent", "65537", lambda s: s.rsa_pair(1024, b"\3")),
    ("1024 to 4096", "CKA_MODULUS_BITS", lambda s: s.rsa_pair(512)),
    ("CMAC", "CKA_SIGN", lambda s: s.call("SignInit", mechanism("AES_CMAC"), s.create(AES))),
    ("GCM tag", "CKM_AES_GCM", lambda s: s.call("EncryptInit", gcm(40), s.create(AES))),
    ("optional", "CKM_EDDSA", lambda s: s.call("SignInit", stray("EDDSA"), s.edwards_key())),
    ("turned on", "CKA_DERIVE", lambda s: s.set(AES, {"DERIVE": True})),
    ("turned on", "CKA_WRAP", lambda s: s.set(RSA_PUBLIC, {"WRAP": True})),
    ("invalid keys", "17 bytes", lambda s: s.create(AES | {"VALUE": bytes(17)})),
    ("512 bytes", "512", lambda s: s.create(HMAC | {"VALUE": bytes(513)})),
    ("empty secret", "0 bytes", lambda s: s.create(HMAC | {"VALUE": b""})),
    ("8192", "8192", lambda s: s.create(RSA_PUBLIC | {"MODULUS": b"\xc5" * 2048})),
    ("wrong size", "CKA_CLASS", lambda s: s.find({"CLASS": bytes(4)})),
    ("twice", "CKA_LABEL", lambda s: s.create_with_labels(b"a", b"b")),
    ("64 KiB", "CKA_VALUE", lambda s: s.create(DATA | {"VALUE": bytes(65537)})),
    ("`C_DigestKey`", "C_DigestKey", lambda s: digest_key(s, AES | {"SENSITIVE": True})),
    ("`C_DigestUpdate`", "Final", lambda s: after_update(s, "Digest", mechanism("SHA256"))),
    (
        "`C_EncryptUpdate`",
        "Final",
        lambda s: after_update(s, "Encrypt", mechanism("AES_ECB"), s.create(AES)),
    ),
    (
        "`CKA_END_DATE`",
        "CKA_END_DATE",
        lambda s: s.call(
            "EncryptInit", mechanism("RSA_PKCS"), s.create(RSA_PUBLIC | {"END_DATE": b"20000101"})
        ),
    ),
    (
        "key separation",
        "lineage",
        lambda s: wrap(s, mechanism("RSA_PKCS"), RSA_PUBLIC, {"SENSITIVE": True}),
    ),
    (
        "session copy",
        "session copy",
        lambda s: s.new_object(
            "CopyObject", s.create(AES | {"TOKEN": True}), {"TOKEN": False, "ENCRYPT": False}
        ),
    ),
    ("`C_Logout`", None, log_out_twice),
]


class Session(UserSession):
    def create(self, template):
        return self.new_object("CreateObject", template)

    def create_with_labels(self, *labels):
        items = [(ck.CKA_CLASS, ck.CKO_DATA), *((ck.CKA_LABEL, label) for label in labels)]
        return self.new_object("CreateObject", cryptoki.array(items), len(items))

    def set(self, template, changes):
        self.call("SetAttributeValue", self.create(template), changes)

    def read(self, handle, name):
        return self.attributes(handle, [name])[name]

    def flags(self, handle):
        values = self.attributes(handle).items()
        return {name: value != b"\0" for name, value in values if len(value) == 1}

    def rsa_pair(self, bits, exponent=None):
        public = {"MODULUS_BITS": bits, "PUBLIC_EXPONENT": exponent}
        return self.generate_pair("RSA_PKCS_KEY_PAIR_GEN", public, {})

    def edwards_key(self):
        public = {"EC_PARAMS": bytes.fromhex("06032b6570")}
        return self.generate_pair("EC_EDWARDS_KEY_PAIR_GEN", public, {})[1]


class Probes:
    """Each method uses a new session on the first token."""

    def __init__(self, pin):
        self.pin = pin

    def _try(self, probe):
        try:
            result = probe(Session(self.pin))
        except Refused as refusal:
            return refusal.rv, None
        return "OK", result if isinstance(result, bytes) else None

    def tolerated(self, name):
        return self._try(TOLERATED[name])

    def refused(self, index):
        return self._try(REFUSED[index][2])[0]

    def mechanisms(self):
        return set(cryptoki.mechanisms(cryptoki.find_slot()))

    def defaults(self):
        """The boolean attributes of each kind of token object."""
        s, token = Session(self.pin), {"TOKEN": True}
        handles = [s.create(kind | token) for kind in (AES, HMAC, DATA, RSA_PUBLIC, CERTIFICATE)]
        handles += s.generate_pair("EC_KEY_PAIR_GEN", P256 | token, token)
        return [s.flags(handle) for handle in handles]

    def wrapping_key_flags(self, is_on_token):
        s = Session(self.pin)
        flags = s.flags(s.create(RSA_PUBLIC | {"WRAP": True, "TOKEN": is_on_token}))
        del flags["TOKEN"]
        return flags

    def count_profiles(self, template):
        s = Session(self.pin)
        return sum("PROFILE_ID" in s.attributes(found) for found in s.find(template))
