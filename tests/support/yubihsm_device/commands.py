# SPDX-License-Identifier: Apache-2.0
"""The commands that work on objects. Each takes the storage and the command's data, and returns the
reply's data. A KeyError or a ValueError stands for invalid data."""

import dataclasses
import functools
import hashlib
import hmac
import os
import struct
from typing import Any, Callable

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import Prehashed
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESCCM

from .objects import GENERATED, HEADER, IMPORTED, WAS_WRAPPED, Object, Storage
from .protocol import Capability, Command, Error, Kind, Refusal, to_number

Handler = Callable[[Storage, bytes], bytes]
HANDLERS: dict[int, Handler] = {}

# By the number of the algorithm.
RSA_BITS = {9: 2048, 10: 3072, 11: 4096}
CURVES = {12: ec.SECP256R1, 13: ec.SECP384R1, 14: ec.SECP521R1, 15: ec.SECP256K1, 47: ec.SECP224R1}
CURVES |= {16: ec.BrainpoolP256R1, 17: ec.BrainpoolP384R1, 18: ec.BrainpoolP512R1}
ED25519 = 46
HMACS = {19: "sha1", 20: "sha256", 21: "sha384", 22: "sha512"}
MASK_HASHES = {32: hashes.SHA1, 33: hashes.SHA256, 34: hashes.SHA384, 35: hashes.SHA512}
SECRET_LENGTHS = {19: 64, 20: 64, 21: 128, 22: 128, 29: 16, 41: 24, 42: 32, 50: 16, 51: 24, 52: 32}

HASHES_BY_LENGTH = {hash.digest_size: hash for hash in MASK_HASHES.values()}
DIGEST_INFO_LENGTHS = {35: 20, 51: 32, 67: 48, 83: 64}  # of the whole, and of its hash
RSA_EXPONENT = 65537
NONCE_LENGTH = 13
DELEGATED_LENGTH = 8  # a wrap key's delegated capabilities follow the header


def handles(command: Command) -> Callable[[Handler], Handler]:
    return functools.partial(HANDLERS.setdefault, command)


def aes(key: bytes, mode: modes.Mode, data: bytes, encrypts: bool) -> bytes:
    cipher = Cipher(algorithms.AES(key), mode)
    context = cipher.encryptor() if encrypts else cipher.decryptor()
    return context.update(data) + context.finalize()


# --- creating ---


def _generate_value(algorithm: int) -> Any:
    if algorithm in RSA_BITS:
        return rsa.generate_private_key(RSA_EXPONENT, RSA_BITS[algorithm])
    if algorithm in CURVES:
        return ec.generate_private_key(CURVES[algorithm]())
    if algorithm == ED25519:
        return ed25519.Ed25519PrivateKey.generate()
    return os.urandom(SECRET_LENGTHS[algorithm])


def _decode_value(algorithm: int, data: bytes) -> Any:
    if algorithm in RSA_BITS:
        p, q = to_number(data[: len(data) // 2]), to_number(data[len(data) // 2 :])
        d = pow(RSA_EXPONENT, -1, (p - 1) * (q - 1))
        public = rsa.RSAPublicNumbers(RSA_EXPONENT, p * q)
        numbers = rsa.RSAPrivateNumbers(p, q, d, d % (p - 1), d % (q - 1), pow(q, -1, p), public)
        return numbers.private_key()
    if algorithm in CURVES:
        return ec.derive_private_key(to_number(data), CURVES[algorithm]())
    if algorithm == ED25519:
        return ed25519.Ed25519PrivateKey.from_private_bytes(data)
    return data


def _create(kind: Kind, origin: int, storage: Storage, data: bytes) -> bytes:
    *header, algorithm = HEADER.unpack_from(data)
    rest = data[HEADER.size + (DELEGATED_LENGTH if kind == Kind.WRAP_KEY else 0) :]

    value = _generate_value(algorithm) if origin == GENERATED else _decode_value(algorithm, rest)
    return struct.pack(">H", storage.add(Object(kind, *header, algorithm, origin, value)).id)


for _kind in set(Kind) - {Kind.AUTHENTICATION_KEY}:
    HANDLERS[Command[f"PUT_{_kind.name}"]] = functools.partial(_create, _kind, IMPORTED)
    if _kind != Kind.OPAQUE:
        HANDLERS[Command[f"GENERATE_{_kind.name}"]] = functools.partial(_create, _kind, GENERATED)


@handles(Command.DELETE_OBJECT)
def _delete(storage: Storage, data: bytes) -> bytes:
    storage.delete(data[2], to_number(data[:2]))
    return b""


# --- copying ---

# A wrapped object holds a reference into this list, because loading an RSA key takes long.
_exported: list[Object] = []


@handles(Command.EXPORT_WRAPPED)
def _export_wrapped(storage: Storage, data: bytes) -> bytes:
    wrap_id, kind, id = struct.unpack_from(">HBH", data)
    key = storage.get(Kind.WRAP_KEY, wrap_id, Capability.EXPORT_WRAPPED)
    _exported.append(storage.get(kind, id, Capability.EXPORTABLE))

    nonce = os.urandom(NONCE_LENGTH)
    return nonce + AESCCM(key.value).encrypt(nonce, struct.pack(">I", len(_exported) - 1), None)


@handles(Command.IMPORT_WRAPPED)
def _import_wrapped(storage: Storage, data: bytes) -> bytes:
    key = storage.get(Kind.WRAP_KEY, to_number(data[:2]), Capability.IMPORT_WRAPPED)
    nonce, wrapped = data[2 : 2 + NONCE_LENGTH], data[2 + NONCE_LENGTH :]
    try:
        item = _exported[to_number(AESCCM(key.value).decrypt(nonce, wrapped, None))]
    except InvalidTag:
        raise Refusal(Error.INVALID_DATA) from None

    storage.add(dataclasses.replace(item, origin=item.origin | WAS_WRAPPED))
    return struct.pack(">BH", item.kind, item.id)


# --- reading ---

# By tag: the length of a filter's value, and whether an object passes it.
FILTERS: dict[int, tuple[int, Callable[[Object, bytes], Any]]] = {
    1: (2, lambda item, value: item.id == to_number(value)),
    2: (1, lambda item, value: item.kind == value[0]),
    3: (2, lambda item, value: item.domains & to_number(value)),
    4: (8, lambda item, value: item.capabilities & to_number(value)),
    5: (1, lambda item, value: item.algorithm == value[0]),
    6: (40, lambda item, value: item.label == value),
}


@handles(Command.LIST_OBJECTS)
def _list(storage: Storage, data: bytes) -> bytes:
    items = storage.all()
    while data:
        length, passes = FILTERS[data[0]]
        items = [item for item in items if passes(item, data[1 : 1 + length])]
        data = data[1 + length :]

    return b"".join(struct.pack(">HBB", item.id, item.kind, 0) for item in items)


@handles(Command.GET_OBJECT_INFO)
def _get_info(storage: Storage, data: bytes) -> bytes:
    item = storage.get(data[2], to_number(data[:2]))
    length = len(item.value) if isinstance(item.value, bytes) else 0

    fields = [item.capabilities, item.id, length, item.domains, item.kind, item.algorithm]
    return struct.pack(">QHHHBBxB40s8x", *fields, item.origin, item.label)


@handles(Command.GET_OPAQUE)
def _get_opaque(storage: Storage, data: bytes) -> bytes:
    return storage.get(Kind.OPAQUE, to_number(data)).value


@handles(Command.GET_PUBLIC_KEY)
def _get_public_key(storage: Storage, data: bytes) -> bytes:
    item = storage.get(data[2] if data[2:] else Kind.ASYMMETRIC_KEY, to_number(data[:2]))
    key = item.value.public_key()

    if item.algorithm in RSA_BITS:
        value = key.public_numbers().n.to_bytes(key.key_size // 8, "big")
    elif item.algorithm == ED25519:
        value = key.public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw)
    else:
        form = serialization.PublicFormat.UncompressedPoint
        value = key.public_bytes(serialization.Encoding.X962, form)[1:]
    return bytes([item.algorithm]) + value


@handles(Command.GET_RANDOM)
def _get_random(_: Storage, data: bytes) -> bytes:
    return os.urandom(to_number(data))


@handles(Command.ECHO)
def _echo(_: Storage, data: bytes) -> bytes:
    return data


# --- using keys ---

Use = Callable[[Object, bytes], bytes]


def uses(kind: Kind, name: str) -> Callable[[Use], Handler]:
    """Registers a command that begins with a key's id, and needs the capability of its name."""

    def register(use: Use) -> Handler:
        def handler(storage: Storage, data: bytes) -> bytes:
            return use(storage.get(kind, to_number(data[:2]), Capability[name]), data[2:])

        return handles(Command[name])(handler)

    return register


@uses(Kind.ASYMMETRIC_KEY, "SIGN_PKCS1")
def _sign_pkcs1(key: Object, data: bytes) -> bytes:
    """Takes a DigestInfo, or a bare hash to which it adds one."""
    digest = data[-DIGEST_INFO_LENGTHS.get(len(data), len(data)) :]
    return key.value.sign(digest, padding.PKCS1v15(), Prehashed(HASHES_BY_LENGTH[len(digest)]()))


@uses(Kind.ASYMMETRIC_KEY, "SIGN_PSS")
def _sign_pss(key: Object, data: bytes) -> bytes:
    scheme = padding.PSS(padding.MGF1(MASK_HASHES[data[0]]()), to_number(data[1:3]))
    return key.value.sign(data[3:], scheme, Prehashed(HASHES_BY_LENGTH[len(data) - 3]()))


@uses(Kind.ASYMMETRIC_KEY, "SIGN_ECDSA")
def _sign_ecdsa(key: Object, data: bytes) -> bytes:
    """Takes the hash as a number, which the library has cut or padded to the curve's size."""
    length = min((key.value.curve.key_size + 7) // 8, 64)
    hash = (HASHES_BY_LENGTH | {28: hashes.SHA224})[length]
    return key.value.sign(data[-length:].rjust(length, b"\0"), ec.ECDSA(Prehashed(hash())))


@uses(Kind.ASYMMETRIC_KEY, "SIGN_EDDSA")
def _sign_eddsa(key: Object, data: bytes) -> bytes:
    return key.value.sign(data)


@uses(Kind.ASYMMETRIC_KEY, "DERIVE_ECDH")
def _derive_ecdh(key: Object, data: bytes) -> bytes:
    peer = ec.EllipticCurvePublicKey.from_encoded_point(key.value.curve, data)
    return key.value.exchange(ec.ECDH(), peer)


@uses(Kind.ASYMMETRIC_KEY, "DECRYPT_PKCS1")
def _decrypt_pkcs1(key: Object, data: bytes) -> bytes:
    """Checks the padding itself, because OpenSSL 3.2 and later hide a wrong one."""
    numbers = key.value.private_numbers()

    # One power modulo n takes so long that a server would not blame the input for a failure.
    modulo_p = pow(to_number(data), numbers.dmp1, numbers.p)
    modulo_q = pow(to_number(data), numbers.dmq1, numbers.q)
    number = modulo_q + numbers.q * (numbers.iqmp * (modulo_p - modulo_q) % numbers.p)
    block = number.to_bytes(len(data) + 1, "big")
    end = block.index(0, 3)

    if not block.startswith(b"\0\0\2") or end < 11 or 8 * len(data) != key.value.key_size:
        raise Refusal(Error.INVALID_DATA)
    return block[end + 1 :]


@uses(Kind.ASYMMETRIC_KEY, "DECRYPT_OAEP")
def _decrypt_oaep(key: Object, data: bytes) -> bytes:
    """The hash of the label follows the ciphertext. Only the empty label is imitated."""
    end = 1 + key.value.key_size // 8
    hash = HASHES_BY_LENGTH[len(data) - end]()
    if data[end:] != hashlib.new(hash.name).digest():
        raise Refusal(Error.INVALID_DATA)

    scheme = padding.OAEP(padding.MGF1(MASK_HASHES[data[0]]()), hash, None)
    return key.value.decrypt(data[1:end], scheme)


@uses(Kind.HMAC_KEY, "SIGN_HMAC")
def _sign_hmac(key: Object, data: bytes) -> bytes:
    return hmac.digest(key.value, data, HMACS[key.algorithm])


@uses(Kind.HMAC_KEY, "VERIFY_HMAC")
def _verify_hmac(key: Object, data: bytes) -> bytes:
    length = hashlib.new(HMACS[key.algorithm]).digest_size
    return bytes([hmac.digest(key.value, data[length:], HMACS[key.algorithm]) == data[:length]])


def _crypt_ecb(encrypts: bool, key: Object, data: bytes) -> bytes:
    return aes(key.value, modes.ECB(), data, encrypts)


def _crypt_cbc(encrypts: bool, key: Object, data: bytes) -> bytes:
    return aes(key.value, modes.CBC(data[:16]), data[16:], encrypts)


uses(Kind.SYMMETRIC_KEY, "ENCRYPT_ECB")(functools.partial(_crypt_ecb, True))
uses(Kind.SYMMETRIC_KEY, "DECRYPT_ECB")(functools.partial(_crypt_ecb, False))
uses(Kind.SYMMETRIC_KEY, "ENCRYPT_CBC")(functools.partial(_crypt_cbc, True))
uses(Kind.SYMMETRIC_KEY, "DECRYPT_CBC")(functools.partial(_crypt_cbc, False))
