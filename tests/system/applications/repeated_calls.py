# SPDX-License-Identifier: Apache-2.0
"""The work whose round trips test_round_trips.py counts. It runs in the application's process."""

import ctypes
import os
import struct

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from fixture.commands import Commands, require
from fixture.cryptoki import P256_OID, buffer, ck, mechanism, sized

VALUE = bytes(range(32))
IV = bytes(12)
BLOCK = bytes(16)
GCM = mechanism("AES_GCM", (IV, len(IV), 96, None, 0, 128))


def encrypt_cbc(text):
    return Cipher(algorithms.AES(VALUE), modes.CBC(BLOCK)).encryptor().update(text)


class RepeatedCalls(Commands):
    def import_key(self, kind):
        template = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE": VALUE}
        template |= {"SENSITIVE": kind == "sensitive", "EXTRACTABLE": True}
        self.key = self.session.new_object("CreateObject", template)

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

    def encrypt_long(self, name, mib):
        text = os.urandom(int(mib) << 20)
        result = buffer(text + BLOCK)
        length = ctypes.c_ulong(len(result))
        is_gcm = name == "AES_GCM"

        self.session.call("EncryptInit", GCM if is_gcm else mechanism(name, BLOCK), self.key)
        self.session.call("Encrypt", *sized(text), result, length)
        expected = AESGCM(VALUE).encrypt(IV, text, None) if is_gcm else encrypt_cbc(text)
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

    def find_label(self, label, count=1):
        found = self.session.find({"LABEL": label.encode()})
        require(len(found) == int(count))
        self.key = found and found[0]

    def set_label(self, label):
        self.session.call("SetAttributeValue", self.key, {"LABEL": label.encode()})

    def create_data(self, label):
        template = {"CLASS": ck.CKO_DATA, "TOKEN": True, "LABEL": label.encode()}
        self.session.new_object("CreateObject", template)
