# SPDX-License-Identifier: Apache-2.0
"""How to call each mechanism. Every mechanism that a token lists must match a row of TABLE.

A row is a function of the mechanism's name and a key. It returns the parameters and inputs to try.
The first of each is the ordinary one; the others are combined only with that.
"""

import hashlib
import re
from dataclasses import dataclass, field

from fixture.cryptoki import Inline, array, ck, sized

from . import keys
from .keys import pattern

# What the built-in back end returns, if it is not the name of an error. ANY is for invalid or
# optional things; the back ends must still agree.
OK = "OK"
ANY = "any result"

# The refusals that an HSM may give instead, with a reason in the module's log.
# docs/reference/hsm.md lists these limits of SoftHSMv2.
PARAMETER_LIMIT = "MECHANISM_PARAM_INVALID"
KEY_LIMIT = "TEMPLATE_INCONSISTENT"

SHA2 = ["SHA224", "SHA256", "SHA384", "SHA512"]
SHA3 = ["SHA3_224", "SHA3_256", "SHA3_384", "SHA3_512"]
HASH = r"(SHA_?1|SHA512_\d+|SHA3_\d+|SHA\d+)"


@dataclass
class Choice:
    """A parameter or an input. A parameter that needs a handle is a function of the Subject."""

    name: str
    value: object = None
    expected: str = OK
    limit: str = ""


@dataclass
class Aead:
    """The parameter of an AEAD mode, which has a different structure in each kind of function."""

    iv: bytes
    aad: bytes = b""
    tag_len: int = 16


@dataclass
class Plan:
    parameters: list = field(default_factory=lambda: [Choice("no parameter")])
    inputs: list = field(default_factory=list)
    is_randomized: bool = False
    wraps_any_length: bool = False
    derived_len: int = 32


def data(length, expected=OK, limit=""):
    return Choice(f"{length} bytes", pattern(length, "input"), expected, limit)


def bad_data(*lengths):
    return [data(length, "DATA_LEN_RANGE") for length in lengths]


MESSAGES = [data(100), data(0), data(1), data(20000)]


def hash_in(name):
    """The hash in a mechanism's name, as in the name of its digest mechanism."""
    return re.search(HASH, name)[1].replace("SHA1", "SHA_1")


def digest(hash_name, message):
    return hashlib.new(hash_name.replace("SHA_1", "SHA1").lower(), message).digest()


def hash_len(hash_name):
    return len(digest(hash_name, b""))


def ckm(name):
    return getattr(ck, f"CKM_{name}")


def mgf(hash_name):
    return getattr(ck, "CKG_MGF1_" + hash_name.replace("SHA_1", "SHA1"))


def plain(name, key):
    return Plan(inputs=MESSAGES)


# --- RSA ---


def rsa_pkcs(name, key):
    longest = key.size // 8 - 11
    inputs = [data(32), data(0), data(longest), *bad_data(longest + 1)]
    return Plan(inputs=inputs, is_randomized=True)


def rsa_raw(name, key):
    modulus = key.public["MODULUS"]
    inputs = [data(32), data(0), Choice("a whole block", b"\x01" + pattern(len(modulus) - 1))]
    inputs += [Choice("the modulus", modulus, "DATA_INVALID"), *bad_data(len(modulus) + 1)]
    return Plan(inputs=inputs)


def rsa_pss(name, key):
    is_raw = name == "RSA_PKCS_PSS"
    hashed = "SHA256" if is_raw else hash_in(name)
    length = hash_len(hashed)
    longest = key.size // 8 - length - 2
    other = "SHA384" if hashed == "SHA512" else "SHA512"

    def salt(salt_len, expected=OK):
        return Choice(f"salt of {salt_len}", (ckm(hashed), mgf(hashed), salt_len), expected)

    parameters = [salt(length), salt(0), salt(longest), salt(longest + 1, PARAMETER_LIMIT)]
    parameters += [Choice("another MGF", (ckm(hashed), mgf(other), length), limit=PARAMETER_LIMIT)]
    if is_raw:
        value = (ck.CKM_SHA3_256, mgf("SHA3_256"), length)
        parameters += [Choice("SHA3_256", value, limit=PARAMETER_LIMIT)]

    inputs = [data(length), *bad_data(0, length + 1)] if is_raw else MESSAGES
    return Plan(parameters, inputs, is_randomized=True)


def oaep_parameters():
    def oaep(hashed, mgf_hash, label=None):
        return (ckm(hashed), mgf(mgf_hash), ck.CKZ_DATA_SPECIFIED, *sized(label))

    limited = {other: oaep(other, other) for other in SHA2 + SHA3}
    limited["another MGF"] = oaep("SHA_1", "SHA256")
    limited["label"] = oaep("SHA_1", "SHA_1", b"A")
    return [
        Choice("SHA_1", oaep("SHA_1", "SHA_1")),
        Choice("empty label", oaep("SHA_1", "SHA_1", b"")),
        *[Choice(name, value, limit=PARAMETER_LIMIT) for name, value in limited.items()],
    ]


def rsa_oaep(name, key):
    longest = key.size // 8 - 42
    inputs = [data(32), data(0), data(longest), *bad_data(longest + 1)]
    return Plan(oaep_parameters(), inputs, is_randomized=True)


def rsa_aes(name, key):
    oaeps = oaep_parameters()
    parameters = [Choice(oaep.name, (256, oaep.value), limit=oaep.limit) for oaep in oaeps]
    parameters += [Choice(f"AES-{bits}", (bits, oaeps[0].value)) for bits in (128, 192)]
    return Plan(parameters, is_randomized=True, wraps_any_length=True)


# --- Other signatures ---


def ecdsa(name, key):
    inputs = [data(32), data(0), data(1), data(66), data(200)] if name == "ECDSA" else MESSAGES
    return Plan(inputs=inputs, is_randomized=True)


def eddsa(name, key):
    def variant(title, is_prehashed, context):
        # OpenSSL has these from version 3.2.
        return Choice(title, (is_prehashed, len(context), context), ANY, PARAMETER_LIMIT)

    parameters = [Choice("no parameter"), Choice("empty context", (False, 0, None))]
    parameters += [variant("context", False, b"context"), variant("prehashed", True, b"")]
    return Plan(parameters, MESSAGES)


def post_quantum_signature(name, key):
    is_raw = name in ("HASH_ML_DSA", "HASH_SLH_DSA")
    hashed = (ck.CKM_SHA512,) if is_raw else ()
    parameters = [
        Choice("hedged", (ck.CKH_HEDGE_REQUIRED, None, 0, *hashed)),
        Choice("context", (ck.CKH_DETERMINISTIC_REQUIRED, *sized(pattern(255)), *hashed)),
    ]
    if name.startswith("HASH_SLH_DSA_"):
        # Signing is slow, and these differ from HASH_SLH_DSA only in hashing the message.
        return Plan(parameters[1:], MESSAGES[:1], is_randomized=True)
    if is_raw:
        return Plan(parameters, [data(64), *bad_data(0)], is_randomized=True)
    return Plan([Choice("no parameter"), *parameters], MESSAGES[:2], is_randomized=True)


def general_mac(name, key):
    full = 16 if key.type == "AES" else hash_len(hash_in(name))
    parameters = [Choice(f"length {length}", length) for length in (full, 1)]
    return Plan([*parameters, Choice("too long", full + 1, PARAMETER_LIMIT)], MESSAGES)


def gmac(name, key):
    parameters = [Choice("IV of 12", Aead(pattern(12))), Choice("IV of 1", Aead(pattern(1)))]
    return Plan([*parameters, Choice("tag of 12", Aead(pattern(12), tag_len=12))], MESSAGES)


# --- Ciphers ---

IV = [Choice("IV", pattern(16)), Choice("no IV", None, PARAMETER_LIMIT)]
BLOCKS = [data(48), data(0), data(20000), *bad_data(17)]


def ecb(name, key):
    return Plan(inputs=BLOCKS, wraps_any_length=True)


def cbc(name, key):
    return Plan(IV, BLOCKS, wraps_any_length=True)


def any_length_with_iv(name, key):
    return Plan(IV, [*MESSAGES, data(16)], wraps_any_length=True)


def ciphertext_stealing(name, key):
    return Plan(IV, [data(100), data(16), data(20000), *bad_data(0, 15)])


def ctr(name, key):
    def counter(title, bits, block, expected=OK):
        return Choice(title, (bits, Inline(block)), expected)

    parameters = [
        counter("counter of 128 bits", 128, pattern(16)),
        counter("counter of 32 bits", 32, pattern(12) + bytes(4)),
        counter("counter that reaches its end", 8, pattern(15) + b"\xf9"),
        counter("counter that wraps around", 8, pattern(15) + b"\xfa", "DATA_LEN_RANGE"),
        counter("counter that is too short", 2, bytes(16), "DATA_LEN_RANGE"),
    ]
    return Plan(parameters, MESSAGES)


def aead(iv_lens, tag_lens):
    def plan(name, key):
        iv = pattern(12)
        parameters = [Choice("no AAD", Aead(iv))]
        parameters += [Choice(f"AAD of {n}", Aead(iv, pattern(n))) for n in (1, 20000)]
        parameters += [Choice(f"IV of {n}", Aead(pattern(n))) for n in iv_lens]
        parameters += [Choice(f"tag of {n}", Aead(iv, tag_len=n)) for n in tag_lens]
        return Plan(parameters, MESSAGES, wraps_any_length=True)

    return plan


def key_wrap(iv_len, inputs):
    def plan(name, key):
        parameters = [Choice("no IV"), Choice("IV", pattern(iv_len), limit=PARAMETER_LIMIT)]
        return Plan(parameters, inputs, wraps_any_length=True)

    return plan


def chacha20(name, key):
    parameters = [
        Choice("counter of 32 bits", (b"\x01" + bytes(3), 32, pattern(12), 96)),
        Choice("counter of 64 bits", (pattern(8), 64, pattern(8), 64)),
    ]
    return Plan(parameters, MESSAGES)


# --- Derivation ---

# Points on brainpoolP512r1 that are also well-formed DER octet strings (04 7f ...).
POINTS_LIKE_DER = {
    "brainpoolP512r1": "047f" + "00" * 62 + "02"
    "4c6918e5257f3f760c01b744d70c7d0ca8d437bf77c2ebbe962de1e04b9ce8f8"
    "8794cac393efe6be5ec80f70ffc88554ebe1e373eafa3c3a26993746fcf8ef18"
}


def ecdh(name, key):
    point = keys.raw_point(key)

    def peer(title, encoded, expected=OK):
        return Choice(title, (ck.CKD_NULL, 0, None, len(encoded), encoded), expected)

    def kdf(kdf_name, shared):
        value = (getattr(ck, f"CKD_{kdf_name}"), len(shared), shared, len(point), point)
        return Choice(f"{kdf_name} with {len(shared)} shared bytes", value)

    parameters = [peer("raw point", point), peer("DER point", keys.octet_string(point))]
    parameters += [peer("truncated point", point[:-1], PARAMETER_LIMIT)]
    parameters += [peer("zero point", point[:1] + bytes(len(point) - 1), ANY)]
    if key.type == "EC":
        x = point[1 : 1 + len(point) // 2]
        parameters += [peer("compressed point", bytes([2 + point[-1] % 2]) + x)]
        parameters += [peer("point not on the curve", point[:-8] + bytes(8), PARAMETER_LIMIT)]
    if key.name in POINTS_LIKE_DER:
        ambiguous = bytes.fromhex(POINTS_LIKE_DER[key.name])
        parameters += [peer("raw point like DER", ambiguous)]
        parameters += [peer("DER point of that", keys.octet_string(ambiguous))]

    if key.name in ("prime256v1", "secp521r1", "X25519"):
        for suffix in ["KDF", "KDF_SP800"]:
            parameters += [kdf(f"{h}_{suffix}", b"shared") for h in ["SHA1", *SHA2, *SHA3]]
            parameters += [kdf(f"SHA256_{suffix}", b"")]
    return Plan(parameters)


def hkdf(name, key):
    def parameter(extracts, expands, salt_type, salt=None, salt_key=0, info=None, hashed="SHA256"):
        salt_type = getattr(ck, f"CKF_HKDF_SALT_{salt_type}")
        return (extracts, expands, ckm(hashed), salt_type, *sized(salt), salt_key, *sized(info))

    def with_salt_key(subject):
        return parameter(True, True, "KEY", salt_key=subject.key(keys.secret("HKDF", 32)))

    return Plan(
        [
            Choice("salt and info", parameter(True, True, "DATA", b"salt", info=b"info")),
            Choice("no salt or info", parameter(True, True, "NULL")),
            Choice("empty salt and info", parameter(True, True, "DATA", b"", info=b"")),
            Choice("salt key", with_salt_key),
            Choice("extract", parameter(True, False, "DATA", b"salt")),
            Choice("expand", parameter(False, True, "NULL", info=b"info")),
            Choice("SHA3_512", parameter(True, True, "NULL", hashed="SHA3_512")),
        ]
    )


def sp800_108(name, key):
    counter = (False, 32) if "COUNTER" in name else None
    variable = [(ck.CK_SP800_108_ITERATION_VARIABLE, counter)]
    length = (ck.CK_SP800_108_DKM_LENGTH, (ck.CK_SP800_108_DKM_LENGTH_SUM_OF_KEYS, True, 16))

    def parameter(parts, iv=None, prf="SHA256_HMAC"):
        feedback = (len(iv or b""), iv) if "FEEDBACK" in name else ()
        return (ckm(prf), len(parts), array(parts), *feedback, 0, None)

    label = [(ck.CK_SP800_108_BYTE_ARRAY, b"label"), length]
    return Plan(
        [
            Choice("label and length", parameter(variable + label, pattern(32))),
            Choice("no fixed data", parameter(variable)),
            Choice("SHA3_512", parameter(variable + label, prf="SHA3_512_HMAC")),
        ]
    )


def pbkdf2(name, key):
    def parameter(salt, password):
        prf = ck.CKP_PKCS5_PBKD2_HMAC_SHA256
        return (ck.CKZ_SALT_SPECIFIED, *sized(salt), 10, prf, None, 0, *sized(password))

    ordinary = Choice("salt and password", parameter(b"salt", b"password"))
    return Plan([ordinary, Choice("empty salt and password", parameter(b"", b""))])


def concatenate_key(name, key):
    other = keys.secret("GENERIC_SECRET", 32, "other")
    return Plan([Choice("second key", lambda subject: subject.key(other))])


def with_data(name, key):
    parameters = [Choice("data", sized(pattern(32))), Choice("no data", (None, 0), ANY)]
    return Plan(parameters, derived_len=min(32, key.size) if "XOR" in name else 32)


def extract(name, key):
    last = 8 * key.size - 1
    parameters = [Choice("first bit", 0), Choice("last bit", last)]
    parameters += [Choice("after the last bit", last + 1, PARAMETER_LIMIT)]
    return Plan(parameters, derived_len=min(32, key.size))


def encrypt_data(name, key):
    iv = (Inline(pattern(16)),) if "CBC" in name else ()

    def blocks(length, expected=OK):
        return Choice(f"{length} bytes", (*iv, *sized(pattern(length))), expected)

    return Plan([blocks(32), blocks(512), blocks(0, PARAMETER_LIMIT), blocks(33, PARAMETER_LIMIT)])


def hash_key(name, key):
    return Plan(derived_len=32 if "SHAKE" in name else hash_len(hash_in(name)))


# --- The table ---


@dataclass
class Row:
    names: str  # a regular expression
    key_types: str  # may refer to groups of `names`
    plan: object = plain
    bits_per_size: int = 8  # of a secret key


TABLE = [
    Row(HASH, ""),
    Row(f"RSA_PKCS_KEY_PAIR_GEN|{HASH}_RSA_PKCS", "RSA"),
    Row("RSA_PKCS", "RSA", rsa_pkcs),
    Row("RSA_X_509", "RSA", rsa_raw),
    Row(f"({HASH}_)?RSA_PKCS_PSS", "RSA", rsa_pss),
    Row("RSA_PKCS_OAEP", "RSA", rsa_oaep),
    Row("RSA_AES_KEY_WRAP", "RSA", rsa_aes),
    Row("(EC|ECDSA)_KEY_PAIR_GEN(_W_EXTRA_BITS)?", "EC"),
    Row("(EC_EDWARDS|EC_MONTGOMERY|ML_KEM|ML_DSA|SLH_DSA)_KEY_PAIR_GEN", r"\1"),
    Row(f"ECDSA(_{HASH})?", "EC", ecdsa),
    Row("EDDSA", "EC_EDWARDS", eddsa),
    Row("ECDH1(_COFACTOR)?_DERIVE", "EC", ecdh),
    Row("ML_KEM", "ML_KEM"),
    Row(rf"(?:HASH_)?(ML_DSA|SLH_DSA)(_{HASH}|_SHAKE\d+)?", r"\1", post_quantum_signature),
    Row("(AES|AES_XTS|CHACHA20|HKDF)_KEY_GEN", r"\1"),
    Row(f"{HASH}_KEY_GEN", r"\1_HMAC"),
    Row("GENERIC_SECRET_KEY_GEN", "GENERIC_SECRET", bits_per_size=1),
    Row("PKCS5_PBKD2", "GENERIC_SECRET", pbkdf2, bits_per_size=1),
    Row("AES_ECB", "AES", ecb),
    Row("AES_CBC", "AES", cbc),
    Row("AES_(CBC_PAD|OFB|CFB8|CFB128)", "AES", any_length_with_iv),
    Row("AES_CTS", "AES", ciphertext_stealing),
    Row("AES_XTS", "AES_XTS", ciphertext_stealing),
    Row("AES_CTR", "AES", ctr),
    Row("AES_GCM", "AES", aead(iv_lens=[1, 16, 128], tag_lens=[4, 8, 12, 15])),
    Row("AES_CCM", "AES", aead(iv_lens=[7, 13], tag_lens=[4, 12])),
    Row("AES_KEY_WRAP", "AES", key_wrap(8, [data(32), data(16), *bad_data(0, 8, 17)])),
    Row("AES_KEY_WRAP_(PAD|KWP)", "AES", key_wrap(4, [data(33), data(1), *bad_data(0)])),
    Row("AES_KEY_WRAP_PKCS7", "AES", key_wrap(8, [data(33), data(8), *bad_data(0, 7)])),
    Row("CHACHA20", "CHACHA20", chacha20, bits_per_size=1),
    Row("CHACHA20_POLY1305", "CHACHA20", aead(iv_lens=[], tag_lens=[]), bits_per_size=1),
    Row("AES_CMAC", "AES"),
    Row("AES_CMAC_GENERAL", "AES", general_mac),
    Row("AES_GMAC", "AES", gmac),
    Row(f"{HASH}_HMAC", r"GENERIC_SECRET \1_HMAC"),
    Row(f"{HASH}_HMAC_GENERAL", "GENERIC_SECRET", general_mac),
    Row("HKDF_(DERIVE|DATA)", "HKDF", hkdf),
    Row("SP800_108_(COUNTER|FEEDBACK|DOUBLE_PIPELINE)_KDF", "GENERIC_SECRET", sp800_108),
    Row("CONCATENATE_BASE_AND_KEY", "GENERIC_SECRET", concatenate_key),
    Row("(CONCATENATE|XOR)_BASE_AND_DATA|CONCATENATE_DATA_AND_BASE", "GENERIC_SECRET", with_data),
    Row("EXTRACT_KEY_FROM_KEY", "GENERIC_SECRET", extract),
    Row("AES_(ECB|CBC)_ENCRYPT_DATA", "AES", encrypt_data),
    Row(rf"({HASH}|SHAKE_\d+)_KEY_DERIVATION", "GENERIC_SECRET", hash_key),
]


def find_row(name):
    """Returns the mechanism's row and key types."""
    for row in TABLE:
        if match := re.fullmatch(row.names, name):
            return row, match.expand(row.key_types).split()
    raise AssertionError("it is listed, but tests/system/mechanisms/table.py has no row for it")
