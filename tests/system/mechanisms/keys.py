# SPDX-License-Identifier: Apache-2.0
"""The keys that the tests import, so that all back ends compute with the same values."""

import functools
import hashlib
import re
from dataclasses import dataclass, field

from fixture.cryptoki import ck
from fixture.pkcs8 import openssl

PROTECTED = {"SENSITIVE": True, "EXTRACTABLE": False}

# Key type, bits, name and OID.
CURVES = [
    ("EC", 256, "prime256v1", "06082a8648ce3d030107"),
    ("EC", 256, "secp256k1", "06052b8104000a"),
    ("EC", 256, "brainpoolP256r1", "06092b2403030208010107"),
    ("EC", 384, "secp384r1", "06052b81040022"),
    ("EC", 384, "brainpoolP384r1", "06092b240303020801010b"),
    ("EC", 512, "brainpoolP512r1", "06092b240303020801010d"),
    ("EC", 521, "secp521r1", "06052b81040023"),
    ("EC_EDWARDS", 255, "Ed25519", "06032b6570"),
    ("EC_EDWARDS", 448, "Ed448", "06032b6571"),
    ("EC_MONTGOMERY", 255, "X25519", "06032b656e"),
    ("EC_MONTGOMERY", 448, "X448", "06032b656f"),
]

# By key type and bytes of the public key.
PARAMETER_SETS = {
    ("ML_KEM", 800): "ML-KEM-512",
    ("ML_KEM", 1568): "ML-KEM-1024",
    ("ML_DSA", 1312): "ML-DSA-44",
    ("ML_DSA", 2592): "ML-DSA-87",
    ("SLH_DSA", 32): "SLH-DSA-SHAKE-128f",
    ("SLH_DSA", 64): "SLH-DSA-SHA2-256f",
}

RSA_NUMBERS = {
    "modulus": "MODULUS",
    "privateExponent": "PRIVATE_EXPONENT",
    "prime1": "PRIME_1",
    "prime2": "PRIME_2",
    "exponent1": "EXPONENT_1",
    "exponent2": "EXPONENT_2",
    "coefficient": "COEFFICIENT",
}


@dataclass(eq=False)
class Key:
    name: str
    type: str
    size: int  # in bytes for a secret key, otherwise as in CK_MECHANISM_INFO
    private: dict  # the attributes of the private or secret key
    public: dict = field(default_factory=dict)
    pem: bytes = b""

    def template(self, is_public=False):
        """The least that C_CreateObject needs."""
        key_class = ck.CKO_PRIVATE_KEY if self.public else ck.CKO_SECRET_KEY
        common = {"CLASS": key_class, "KEY_TYPE": getattr(ck, f"CKK_{self.type}")}
        if is_public and self.public:
            return common | {"CLASS": ck.CKO_PUBLIC_KEY} | self.public
        return common | self.private

    def uses(self, is_public=False):
        """Permits everything that keys of this class can do."""
        if not self.public:
            uses = "ENCRYPT DECRYPT SIGN VERIFY WRAP UNWRAP DERIVE"
        elif is_public:
            uses = "VERIFY VERIFY_RECOVER ENCRYPT WRAP ENCAPSULATE"
        else:
            uses = "SIGN SIGN_RECOVER DECRYPT UNWRAP DERIVE DECAPSULATE"
        return dict.fromkeys(uses.split(), True)


def pattern(length, seed=""):
    """Arbitrary bytes that are the same in each run."""
    return hashlib.shake_128(f"{length} {seed}".encode()).digest(length)


def octet_string(value):
    return b"\x04" + (b"\x81" if len(value) > 127 else b"") + bytes([len(value)]) + value


def printable_string(text):
    return bytes([0x13, len(text)]) + text.encode()


def _generate(options):
    """Returns a new key in PEM, and its numbers by OpenSSL's names."""
    pem = openssl(f"genpkey -algorithm {options}")
    text = openssl("pkey -noout -text", pem).decode()
    fields = re.findall(r"^(\w+):\n((?: +[0-9a-f:]+\n)+)", text, re.MULTILINE)
    return pem, {name: bytes.fromhex(digits.replace(":", " ")) for name, digits in fields}


@functools.cache
def secret(key_type, length, seed=""):
    return Key(f"{key_type}-{length}", key_type, length, {"VALUE": pattern(length, seed)})


@functools.cache
def rsa(bits):
    pem, numbers = _generate(f"RSA -pkeyopt rsa_keygen_bits:{bits}")
    private = {name: numbers[theirs].lstrip(b"\0") for theirs, name in RSA_NUMBERS.items()}
    public = {"MODULUS": private["MODULUS"], "PUBLIC_EXPONENT": b"\x01\x00\x01"}
    return Key(f"RSA-{bits}", "RSA", bits, private | public, public, pem)


@functools.cache
def curve(name):
    key_type, bits, _, oid = next(row for row in CURVES if row[2] == name)
    pem, numbers = _generate(f"EC -pkeyopt ec_paramgen_curve:{name}" if key_type == "EC" else name)
    parameters = {"EC_PARAMS": bytes.fromhex(oid)}
    public = parameters | {"EC_POINT": octet_string(numbers["pub"])}
    return Key(name, key_type, bits, parameters | {"VALUE": numbers["priv"]}, public, pem)


@functools.cache
def explicit_curve(name, options=""):
    return openssl(f"ecparam -name {name} -param_enc explicit -outform DER {options}")


def raw_point(key):
    point = key.public["EC_POINT"]
    return point[3:] if point[1] == 0x81 else point[2:]


@functools.cache
def post_quantum(key_type, size):
    name = PARAMETER_SETS[key_type, size]
    pem, numbers = _generate(name)
    private, public = ("dk", "ek") if key_type == "ML_KEM" else ("priv", "pub")
    common = {"PARAMETER_SET": getattr(ck, "CKP_" + name.upper().replace("-", "_"))}
    values = [common | {"VALUE": numbers[part]} for part in (private, public)]
    return Key(name, key_type, size, *values, pem)


def of_size(key_type, size):
    """The keys of this type and size. There may be several curves of one size."""
    if key_type == "RSA":
        return [rsa(size)]
    if key_type.startswith("EC"):
        return [curve(row[2]) for row in CURVES if row[:2] == (key_type, size)]
    if (key_type, size) in PARAMETER_SETS:
        return [post_quantum(key_type, size)]
    return [secret(key_type, size)]
