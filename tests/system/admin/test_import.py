# SPDX-License-Identifier: Apache-2.0
"""A refused key import names the attribute and the cause, unless that would be a padding oracle."""

from fixture import ClusterTest, ck, mechanism, pkcs8, require_ok
from fixture.client import P256_OID
from fixture.pkcs8 import RSA_EXPONENT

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
AES = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE": bytes(32)}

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
    (AES | {"VALUE": bytes(40)}, INVALID, "40 bytes, but this CKA_KEY_TYPE needs 16 to 32 in"),
    (AES | {"VALUE_LEN": 16}, INCONSISTENT, "CKA_VALUE_LEN does not match the key"),
    (AES | {"CHECK_VALUE": b"abc"}, INVALID, "CKA_CHECK_VALUE does not match the key"),
    (AES | {"KEY_TYPE": ck.CKK_AES_XTS}, INVALID, "CKA_VALUE has two equal halves"),
]


def generate(algorithm, *options):
    options = "".join(f" -pkeyopt {option}" for option in options)
    return pkcs8.from_pem(pkcs8.openssl(f"genpkey -algorithm {algorithm}{options}"))


class Import(ClusterTest):
    def check_both_back_ends(self, user):
        for valid in (rsa(), RSA_PUBLIC, EC, AES):
            self.assert_ok(user.create(TOKEN=True, **valid))
        for attributes, expected, reason in REFUSED_TEMPLATES:
            with self.subTest(reason):
                self.assert_refused(user.create(TOKEN=True, **attributes), expected, reason)

        p256 = generate("EC", "ec_paramgen_curve:P-256")
        self.assert_ok(pkcs8.unwrap(user, p256, ck.CKK_EC))

        reply = pkcs8.unwrap(user, generate("EC", "ec_paramgen_curve:P-224"), ck.CKK_EC)
        self.assert_refused(reply, "CURVE_NOT_SUPPORTED", "one of: prime256v1")
        reply = pkcs8.unwrap(user, generate("RSA", "rsa_keygen_bits:1024"), ck.CKK_RSA)
        self.assert_refused(reply, "WRAPPED_KEY_LEN_RANGE", "the algorithm rsa-1024")
        reply = pkcs8.unwrap(user, bytes(40), ck.CKK_AES, CLASS=ck.CKO_SECRET_KEY)
        self.assert_refused(reply, "WRAPPED_KEY_LEN_RANGE", "CKA_VALUE has 40 bytes")

    def check_unwrapping(self, user):
        """An HSM does not tell what it finds wrong with these keys."""
        p256 = generate("EC", "ec_paramgen_curve:P-256")
        aes = user.import_secret(bytes(32), UNWRAP=True, ENCRYPT=True, DECRYPT=True)
        cbc = mechanism("AES_CBC_PAD", iv=bytes(16))
        as_rsa = {"CLASS": ck.CKO_PRIVATE_KEY, "KEY_TYPE": ck.CKK_RSA}
        bad_padding = user.unwrap(aes, bytes(32), cbc, **as_rsa)

        for plaintext, reason in [
            (b"something else", "not a PKCS#8 PrivateKeyInfo"),
            (p256 + b"more", "followed by other data"),
            (p256, "CKA_KEY_TYPE does not match the wrapped EC key"),
            (generate("RSA-PSS", "rsa_keygen_bits:1024"), "unsupported type RSA-PSS"),
            (generate("RSA", "rsa_keygen_primes:3"), "more than two prime factors"),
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
