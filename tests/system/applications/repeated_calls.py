# SPDX-License-Identifier: Apache-2.0
"""The work whose round trips test_round_trips.py counts. It runs in the application's process."""

import ctypes
import hmac
import os
import struct

from cryptography.hazmat.primitives import cmac
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from fixture.commands import Commands, require
from fixture.cryptoki import P256_OID, buffer, ck, invoke, mechanism, sized

VALUE = bytes(range(32))
LONG_VALUE = 7 * VALUE  # longer than a block of any hash
IV = bytes(12)
BLOCK = bytes(16)
GCM_PARAMETER = (IV, len(IV), 96, None, 0, 128)
GCM = mechanism("AES_GCM", GCM_PARAMETER)


def encrypt_cbc(text):
    return Cipher(algorithms.AES(VALUE), modes.CBC(BLOCK)).encryptor().update(text)


def compute_cmac(text):
    mac = cmac.CMAC(algorithms.AES(VALUE))
    mac.update(text)
    return mac.finalize()


# The key's type, the parameter and the expected result of each mechanism.
MACS = {
    "SHA256_HMAC": ("GENERIC_SECRET", None, lambda text: hmac.digest(LONG_VALUE, text, "sha256")),
    "SHA3_512_HMAC_GENERAL": (
        "GENERIC_SECRET",
        (20,),
        lambda text: hmac.digest(LONG_VALUE, text, "sha3_512")[:20],
    ),
    "AES_CMAC": ("AES", None, compute_cmac),
    "AES_CMAC_GENERAL": ("AES", (8,), lambda text: compute_cmac(text)[:8]),
    "AES_GMAC": ("AES", GCM_PARAMETER, lambda text: AESGCM(VALUE).encrypt(IV, b"", text)),
}

# The key's type and the parameter of each cipher that returns output for each part.
CHAINED = {
    "AES_ECB": ("AES", None),
    "AES_CBC": ("AES", BLOCK),
    "AES_CBC_PAD": ("AES", BLOCK),
    "AES_CFB8": ("AES", BLOCK),
    "AES_CFB128": ("AES", BLOCK),
    "AES_OFB": ("AES", BLOCK),
    "AES_CTR": ("AES", (128, 0, 0)),
    "CHACHA20": ("CHACHA20", (bytes(4), 32, IV, 96)),
}


class RepeatedCalls(Commands):
    def import_key(self, kind, key_type="AES"):
        template = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": getattr(ck, f"CKK_{key_type}")}
        template |= {"VALUE": LONG_VALUE if key_type == "GENERIC_SECRET" else VALUE}
        template |= {"SENSITIVE": kind == "sensitive", "EXTRACTABLE": True}
        template |= {"SIGN": True, "VERIFY": True}
        self.key = self.session.new_object("CreateObject", template)

    def compute_macs(self, name, count):
        """Signs and verifies messages of every length below `count`."""
        _, parameter, expected = MACS[name]
        chosen = mechanism(name, parameter)

        def verify(text, mac):
            self.session.call("VerifyInit", chosen, self.key)
            return invoke("Verify", self.session.handle, *sized(text), *sized(mac))

        for text in map(os.urandom, reversed(range(int(count)))):
            mac = self.session.compute("Sign", chosen, self.key, text)
            require(mac == expected(text) and verify(text, mac) == ck.CKR_OK)
            require(verify(text + b".", mac) == ck.CKR_SIGNATURE_INVALID)
            require(verify(text, mac[:-1]) == ck.CKR_SIGNATURE_LEN_RANGE)

    def compare_parts(self, name):
        """Encrypts and decrypts in alternating parts, and compares with a server's result."""
        key_type, parameter = CHAINED[name]
        chosen = mechanism(name, parameter)
        parts = [os.urandom(length) for length in 8 * [64, 16, 1, 31, 48, 100, 28]]

        self.import_key("sensitive", key_type)
        expected = self.session.compute("Encrypt", chosen, self.key, b"".join(parts))
        self.import_key("readable", key_type)

        for _ in range(2):
            sealed = opened = b""
            self.session.call("EncryptInit", chosen, self.key)
            self.session.call("DecryptInit", chosen, self.key)
            for part in *parts, None:
                if part:
                    result = self.session.output("EncryptUpdate", *sized(part))
                else:
                    result = self.session.output("EncryptFinal")
                sealed += result
                opened += self.session.output("DecryptUpdate", *sized(result))
            require(sealed == expected)
            require(opened + self.session.output("DecryptFinal") == b"".join(parts))

    def encrypt_in_parts(self, count):
        parts = [os.urandom(64) for _ in range(int(count))]

        self.begin_encryption()
        result = b"".join(self.session.output("EncryptUpdate", *sized(part)) for part in parts)
        require(result + self.session.output("EncryptFinal") == encrypt_cbc(b"".join(parts)))

    def alternate_mechanisms(self, count):
        cbc = mechanism("AES_CBC", BLOCK)
        sealed = AESGCM(VALUE).encrypt(IV, BLOCK, None)

        for _ in range(int(count)):
            require(self.session.compute("Decrypt", GCM, self.key, sealed) == BLOCK)
            require(self.session.compute("Encrypt", cbc, self.key, BLOCK) == encrypt_cbc(BLOCK))

    def exchange_messages(self, count):
        tag = buffer(BLOCK)
        start = (*sized((IV, len(IV), 0, ck.CKG_NO_GENERATE, tag, 128)), None, 0)

        self.session.call("MessageEncryptInit", mechanism("AES_GCM"), self.key)
        self.session.call("MessageDecryptInit", mechanism("AES_GCM"), self.key)
        for text in (os.urandom(20) for _ in range(int(count))):
            result = self.session.output("EncryptMessage", *start, *sized(text))
            require(result + bytes(tag) == AESGCM(VALUE).encrypt(IV, text, None))
            require(self.session.output("DecryptMessage", *start, *sized(result)) == text)

    def encrypt_long(self, name, mib, aad_mib=0):
        aad = os.urandom(int(aad_mib) << 20)
        text = os.urandom(int(mib) << 20)
        result = buffer(text + BLOCK)
        length = ctypes.c_ulong(len(result))
        is_gcm = name == "AES_GCM"

        parameter = (IV, len(IV), 96, aad, len(aad), 128) if is_gcm else BLOCK
        self.session.call("EncryptInit", mechanism(name, parameter), self.key)
        self.session.call("Encrypt", *sized(text), result, length)
        expected = AESGCM(VALUE).encrypt(IV, text, aad) if is_gcm else encrypt_cbc(text)
        require(ctypes.string_at(result, length.value) == expected)

    def derive_secret(self):
        """Reads the length of an ECDH secret, and then its value."""
        own = {"EC_PARAMS": P256_OID}
        _, private = self.session.generate_pair("EC_KEY_PAIR_GEN", own, {"DERIVE": True})
        peer = ec.generate_private_key(ec.SECP256R1()).public_key()
        point = peer.public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)

        ecdh = mechanism("ECDH1_DERIVE", (ck.CKD_NULL, 0, None, len(point), point))
        template = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_GENERIC_SECRET}
        template |= {"SENSITIVE": False, "EXTRACTABLE": True}
        secret = self.session.new_object("DeriveKey", ecdh, private, template)
        require(len(self.session.attributes(secret, ["VALUE"])["VALUE"]) == 32)

    def _random(self, length):
        result = buffer(bytes(length))
        self.session.call("GenerateRandom", result, length)
        return bytes(result)

    def generate_random(self, count, length):
        """Fails if any 16 bytes repeat."""
        data = b"".join(self._random(int(length)) for _ in range(int(count)))
        require(len({*struct.iter_unpack("16s", data)}) == len(data) // 16)

    def compare_random_with_child(self):
        reader, writer = os.pipe()

        self._random(16)
        if (pid := os.fork()) == 0:
            os._exit(os.write(writer, self._random(16)) != 16)
        own = self._random(16)
        require(os.waitpid(pid, 0)[1] == 0 and os.read(reader, 16) != own)

    def find_all(self):
        self.found = self.session.find({})

    def read_labels(self, *expected):
        """Fails unless the objects that were found have these labels, and perhaps others."""
        labels = {self.session.attributes(handle, ["LABEL"])["LABEL"] for handle in self.found}
        require(labels >= {label.encode() for label in expected})

    def count_flags(self, name, count):
        """Fails unless `count` of the objects that were found have this flag set."""
        flags = [self.session.attributes(handle, [name]).get(name) for handle in self.found]
        require(flags.count(b"\1") == int(count))

    def find_label(self, label, count=1):
        found = self.session.find({"LABEL": label.encode()})
        require(len(found) == int(count))
        self.key = found and found[0]

    def set_label(self, label):
        self.session.call("SetAttributeValue", self.key, {"LABEL": label.encode()})

    def create_data(self, label):
        template = {"CLASS": ck.CKO_DATA, "TOKEN": True, "LABEL": label.encode()}
        self.session.new_object("CreateObject", template)
