# SPDX-License-Identifier: Apache-2.0
"""An emulated SmartCard-HSM, the card in a Nitrokey HSM 2, for OpenSC's PKCS#11 library.

Usage: smartcard_hsm.py PIN
It stays in the virtual reader of Debian's vsmartcard-vpcd until pcscd ends.

It answers the commands that OpenSC's card-sc-hsm.c sends to log in, to keep files, and to generate
and use RSA keys. It has no EC keys, PSS, SO PIN or key backup, and signs no certificate.
"""

import contextlib
import os
import socket
import struct
import sys
import time

from cryptography.hazmat.primitives.asymmetric import rsa

READER = ("127.0.0.1", 35963)
CONNECT_TRIES = 1200
ATR = bytes.fromhex("3BDE96FF8191FE1FC38031815448534D3173802140810792")
APPLICATION = bytes.fromhex("E82B0601040181C31F0201")
GET_ATR = b"\x04"
PIN_TRIES = 3
USER_PIN = 0x81  # its reference
DEVICE_CERTIFICATE = b"\x2f\x02"
KEY_PREFIX = b"\xcc"  # of a file's id
RAW_RSA = (0x20, 0x21)  # the algorithms for signing and for decryption
RSA_WITH_SHA256 = bytes.fromhex("04007f00070202020102")

OK, END_OF_FILE, WRONG_PIN = 0x9000, 0x6282, 0x63C0
NOT_LOGGED_IN, PIN_BLOCKED, WRONG_DATA = 0x6982, 0x6983, 0x6A80
NO_FILE, NO_REFERENCE, UNKNOWN_COMMAND = 0x6A82, 0x6A88, 0x6D00


class Refusal(Exception):
    """The argument is the status word."""


def _encode(tag: int, *values: bytes) -> bytes:
    """BER-TLV."""
    value = b"".join(values)
    digits = len(value).to_bytes(2, "big").lstrip(b"\0")
    length = bytes([len(value)]) if len(value) < 0x80 else bytes([0x80 + len(digits)]) + digits
    return tag.to_bytes(2, "big").lstrip(b"\0") + length + value


def _decode(data: bytes) -> dict[int, bytes]:
    """Maps the tags in a sequence of BER-TLV to their values."""
    values = {}
    while data:
        tag_length = 2 if data[0] & 0x1F == 0x1F else 1
        tag, length, data = data[:tag_length], data[tag_length], data[tag_length + 1 :]
        if length > 0x80:
            length, data = int.from_bytes(data[: length - 0x80], "big"), data[length - 0x80 :]
        values[int.from_bytes(tag, "big")], data = data[:length], data[length:]
    return values


def _certificate(holder: bytes, modulus: bytes) -> bytes:
    """A card-verifiable certificate (BSI TR-03110)."""
    numbers = _encode(0x81, modulus), _encode(0x82, b"\x01\x00\x01")
    key = _encode(0x7F49, _encode(0x06, RSA_WITH_SHA256), *numbers)
    body = _encode(0x5F29, b"\0"), _encode(0x42, b"UTCA00001"), key, _encode(0x5F20, holder)
    return _encode(0x7F21, _encode(0x7F4E, *body), _encode(0x5F37, bytes(64)))


def _split_body(body: bytes) -> tuple[bytes, int]:
    """Returns the data and the expected length of what follows a command's header (ISO 7816-4)."""
    size = 2 if len(body) >= 3 and body[0] == 0 else 1
    body = body[size - 1 :]
    length = int.from_bytes(body[:size], "big") if len(body) > size else 0
    data, expected = body[size : size + length], body[size + length :] if length else body
    return data, int.from_bytes(expected, "big") or 256**size


class Card:
    def __init__(self, pin: bytes) -> None:
        self._keys: dict[int, rsa.RSAPrivateKey] = {}
        self._tries_left = PIN_TRIES
        self._pin = pin
        self._files = {DEVICE_CERTIFICATE: _certificate(b"UTTEST0000100000", b"\xff" * 128)}
        self._files[KEY_PREFIX + b"\0"] = b""  # the device's own key, which OpenSC 0.26 hides
        self.reset()

    def reset(self) -> None:
        self._is_logged_in = False
        self._selected = b""

    def answer(self, command: bytes) -> bytes:
        handlers = {
            0x20: self._verify_pin,
            0x46: self._generate_key,
            0x58: lambda *_: b"".join(self._files),
            0x62: self._use_key,
            0x68: self._use_key,
            0x84: lambda *_: os.urandom(expected),
            0xA4: self._select,
            0xB1: self._read,
            0xD7: self._write,
            0xE4: self._delete,
        }
        data, expected = _split_body(command[4:])

        try:
            if command[1] not in handlers:
                raise Refusal(UNKNOWN_COMMAND)
            reply, status = handlers[command[1]](command[2:4], data)[:expected], OK
        except Refusal as refusal:
            reply, status = b"", refusal.args[0]
        return reply + struct.pack(">H", status)

    def _require_login(self) -> None:
        if not self._is_logged_in:
            raise Refusal(NOT_LOGGED_IN)

    def _verify_pin(self, parameters: bytes, pin: bytes) -> bytes:
        """Without a PIN, it only reports the state."""
        if parameters[1] != USER_PIN:
            raise Refusal(NO_REFERENCE)
        if self._tries_left == 0:
            raise Refusal(PIN_BLOCKED)

        if pin:
            self._is_logged_in = pin == self._pin
            self._tries_left = PIN_TRIES if self._is_logged_in else self._tries_left - 1
        if not self._is_logged_in:
            raise Refusal(WRONG_PIN + self._tries_left)
        return b""

    def _select(self, parameters: bytes, name: bytes) -> bytes:
        if name == APPLICATION:  # its version is 3.5
            self.reset()
            return _encode(0x62, _encode(0x82, b"\x78"), _encode(0x85, b"\x00\x01\x05\x03\x05"))
        if name not in self._files:
            raise Refusal(NO_FILE)

        self._selected = name
        size = struct.pack(">H", len(self._files[name]))
        return _encode(0x62, _encode(0x80, size), _encode(0x82, b"\x01"), _encode(0x83, name))

    def _read(self, _: bytes, data: bytes) -> bytes:
        return self._files[self._selected][int.from_bytes(_decode(data)[0x54], "big") :]

    def _write(self, name: bytes, data: bytes) -> bytes:
        self._require_login()
        fields = _decode(data)
        self._selected = name if any(name) else self._selected

        kept = self._files.get(self._selected, b"")[: int.from_bytes(fields[0x54], "big")]
        self._files[self._selected] = kept + fields[0x53]
        return b""

    def _delete(self, _: bytes, name: bytes) -> bytes:
        self._require_login()
        if self._files.pop(name, None) is None:
            raise Refusal(NO_FILE)
        if name.startswith(KEY_PREFIX):
            del self._keys[name[1]]
        return b""

    def _generate_key(self, parameters: bytes, data: bytes) -> bytes:
        self._require_login()
        request = _decode(data)
        bits = int.from_bytes(_decode(request[0x7F49]).get(0x02, b""), "big")
        if bits == 0:
            raise Refusal(WRONG_DATA)

        key = self._keys[parameters[0]] = rsa.generate_private_key(65537, bits)
        self._files[KEY_PREFIX + parameters[:1]] = b""

        modulus = key.public_key().public_numbers().n.to_bytes(bits // 8, "big")
        signer = _encode(0x42, b"UTTEST0000100000"), _encode(0x5F37, bytes(64))
        return _encode(0x67, _certificate(request[0x5F20], modulus), *signer)

    def _use_key(self, parameters: bytes, data: bytes) -> bytes:
        """Raw RSA. OpenSC adds and removes the padding."""
        self._require_login()
        if parameters[0] not in self._keys:
            raise Refusal(NO_REFERENCE)
        if parameters[1] not in RAW_RSA:
            raise Refusal(WRONG_DATA)

        numbers = self._keys[parameters[0]].private_numbers()
        result = pow(int.from_bytes(data, "big"), numbers.d, numbers.public_numbers.n)
        return result.to_bytes(len(data), "big")


def _connect_to_reader() -> socket.socket:
    for _ in range(CONNECT_TRIES):
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection(READER)
        time.sleep(0.1)
    sys.exit("pcscd does not listen")


def main(pin: str) -> None:
    """Each message follows its length. One of a single byte is for the reader itself."""
    card = Card(pin.encode())
    connection = _connect_to_reader()

    with connection, connection.makefile("rb") as stream, contextlib.suppress(ConnectionError):
        while length := stream.read(2):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
            message = stream.read(int.from_bytes(length, "big"))
            if len(message) == 1 and message != GET_ATR:
                card.reset()
                continue

            reply = ATR if message == GET_ATR else card.answer(message)
            connection.sendall(struct.pack(">H", len(reply)) + reply)


if __name__ == "__main__":
    main(*sys.argv[1:])
