# SPDX-License-Identifier: Apache-2.0
"""A device's sessions, which use GlobalPlatform's secure channel SCP03, and its log."""

import collections
import hashlib
import os
import struct
import threading
import time

from cryptography.hazmat.primitives import cmac
from cryptography.hazmat.primitives.ciphers import algorithms, modes

from .commands import HANDLERS, aes
from .objects import IMPORTED, Object, Storage
from .protocol import REPLY_FLAG, Command, Error, Kind, Refusal, frame, to_number, unframe

SESSIONS_MAX = 16
SESSION_TIMEOUT_S = 30
LOG_ENTRIES_MAX = 62

FIRMWARE = (2, 4, 0)
ALGORITHMS = range(1, 56)
PASSWORD_ALGORITHM = 38
FACTORY_KEY = hashlib.pbkdf2_hmac("sha256", b"password", b"Yubico", 10000, 32)

MAC_LENGTH = 8
CARD_CRYPTOGRAM, ENCRYPTION_KEY, MAC_KEY, REPLY_MAC_KEY = 0, 4, 6, 7  # what SCP03 derives


def _cmac(key: bytes, data: bytes) -> bytes:
    state = cmac.CMAC(algorithms.AES(key))
    state.update(data)
    return state.finalize()


def _derive(key: bytes, purpose: int, challenges: bytes, length: int = 16) -> bytes:
    return _cmac(key, struct.pack(">11xBxHB", purpose, 8 * length, 1) + challenges)[:length]


class _Session:
    def __init__(self, key: bytes, challenges: bytes) -> None:
        self._encryption_key = _derive(key[:16], ENCRYPTION_KEY, challenges)
        self._mac_key = _derive(key[16:], MAC_KEY, challenges)
        self._reply_mac_key = _derive(key[16:], REPLY_MAC_KEY, challenges)
        self._last_mac = bytes(16)
        self._counter = 0
        self.cryptogram = _derive(self._mac_key, CARD_CRYPTOGRAM, challenges, 8)
        self.last_use = time.monotonic()

    def is_authentic(self, message: bytes) -> bool:
        self.last_use = time.monotonic()
        self._last_mac = _cmac(self._mac_key, self._last_mac + message[:-MAC_LENGTH])
        return self._last_mac[:MAC_LENGTH] == message[-MAC_LENGTH:]

    def decrypt(self, data: bytes) -> bytes:
        self._counter += 1
        return self._crypt(data, encrypts=False)

    def seal(self, id: int, reply: bytes) -> bytes:
        body = self._crypt(reply + b"\x80" + bytes(-(len(reply) + 1) % 16), encrypts=True)
        code = Command.SESSION_MESSAGE | REPLY_FLAG
        message = frame(code, bytes([id]) + body + bytes(MAC_LENGTH))[:-MAC_LENGTH]
        return message + _cmac(self._reply_mac_key, self._last_mac + message)[:MAC_LENGTH]

    def _crypt(self, data: bytes, encrypts: bool) -> bytes:
        iv = aes(self._encryption_key, modes.ECB(), self._counter.to_bytes(16, "big"), True)
        return aes(self._encryption_key, modes.CBC(iv), data, encrypts)


class Device:
    """Executes one message at a time. Any thread may call it.

    `counts` is a Counter of all commands that it has received, also inside sessions. `log` has the
    latest commands of sessions, as if all were audited. With `is_audit_forced`, they fail while it
    is full; clearing it stands for an auditor's reading it. `delays_s` maps a command to the time
    that it takes.
    """

    def __init__(self, serial: int) -> None:
        self.serial = serial
        self.storage = Storage()
        self.counts: collections.Counter[int] = collections.Counter()
        self.log: collections.deque[int] = collections.deque(maxlen=LOG_ENTRIES_MAX)
        self.is_audit_forced = False
        self.delays_s: dict[int, float] = {}
        self._sessions: dict[int, _Session] = {}
        self._lock = threading.RLock()

        header = (1, b"DEFAULT AUTHKEY CHANGE THIS ASAP", 0xFFFF, 2**56 - 1, PASSWORD_ALGORITHM)
        self.storage.add(Object(Kind.AUTHENTICATION_KEY, *header, IMPORTED, FACTORY_KEY))

    def count_sessions(self) -> int:
        """The number of sessions that are neither closed nor expired."""
        with self._lock:
            self.expire_sessions(SESSION_TIMEOUT_S)
            return len(self._sessions)

    def expire_sessions(self, idle_s: float = 0) -> None:
        """Ends the sessions that have been idle for this long, by default all."""
        with self._lock:
            limit = time.monotonic() - idle_s
            self._sessions = {n: s for n, s in self._sessions.items() if s.last_use > limit}

    def answer(self, message: bytes) -> bytes:
        code, data = unframe(message)

        with self._lock:
            self.counts[code] += 1
            self.expire_sessions(SESSION_TIMEOUT_S)
            try:
                if code == Command.DEVICE_INFO:
                    return frame(code | REPLY_FLAG, self._describe(to_number(data)))
                if code == Command.CREATE_SESSION:
                    return frame(code | REPLY_FLAG, self._create_session(data))
                if code in (Command.AUTHENTICATE_SESSION, Command.SESSION_MESSAGE):
                    return self._continue_session(message)
                raise Refusal(Error.INVALID_COMMAND)
            except Refusal as refusal:
                return refusal.reply

    def _describe(self, page: int) -> bytes:
        if page > 0:
            return b"78CLUFX5000P\0"  # the part number

        fields = [*FIRMWARE, self.serial, LOG_ENTRIES_MAX, len(self.log)]
        return struct.pack(">BBBIBB", *fields) + bytes(ALGORITHMS)

    def _create_session(self, data: bytes) -> bytes:
        key = self.storage.get(Kind.AUTHENTICATION_KEY, to_number(data[:2]))
        free = set(range(SESSIONS_MAX)) - set(self._sessions)
        if not free:
            raise Refusal(Error.SESSIONS_FULL)

        id, challenge = min(free), os.urandom(8)
        self._sessions[id] = _Session(key.value, data[2:] + challenge)
        return bytes([id]) + challenge + self._sessions[id].cryptogram

    def _continue_session(self, message: bytes) -> bytes:
        outer_code, data = unframe(message)
        id = data[0]
        session = self._sessions.get(id)

        if not session:
            raise Refusal(Error.INVALID_SESSION)
        if not session.is_authentic(message):
            del self._sessions[id]
            raise Refusal(Error.AUTHENTICATION_FAILED)
        if outer_code == Command.AUTHENTICATE_SESSION:
            return frame(outer_code | REPLY_FLAG, b"")

        code, data = unframe(session.decrypt(data[1:-MAC_LENGTH]))
        self.counts[code] += 1
        if code == Command.CLOSE_SESSION:
            del self._sessions[id]
            return session.seal(id, frame(code | REPLY_FLAG, b""))

        try:
            return session.seal(id, frame(code | REPLY_FLAG, self._execute(code, data)))
        except Refusal as refusal:
            return session.seal(id, refusal.reply)

    def _execute(self, code: int, data: bytes) -> bytes:
        if code not in HANDLERS:
            raise Refusal(Error.INVALID_COMMAND)
        if self.is_audit_forced and len(self.log) == LOG_ENTRIES_MAX:
            raise Refusal(Error.LOG_FULL)

        self.log.append(code)
        time.sleep(self.delays_s.get(code, 0))
        try:
            return HANDLERS[code](self.storage, data)
        except (KeyError, ValueError):
            raise Refusal(Error.INVALID_DATA) from None
