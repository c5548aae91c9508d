# SPDX-License-Identifier: Apache-2.0
"""An application that knows nothing of rotation.

It encrypts with the key "card-data", wraps with the key "card-wrap", and keeps every result. Each
way to protect data returns a function that recovers the data in a session and compares it.
"""

import functools
import itertools

from fixture import cryptoki
from fixture.commands import Commands
from fixture.cryptoki import Session, buffer, ck, mechanism, sized

TEXT_LEN = 32
IV_LEN = 12
TAG_LEN = 16
PART_LEN = 5
BACKGROUND_RECORDS_MAX = 256
BACKGROUND_PAUSE_S = 0.1


def random_bytes(session, length):
    result = buffer(bytes(length))
    session.call("GenerateRandom", result, length)
    return bytes(result)


def gcm(iv):
    return mechanism("AES_GCM", (*sized(iv), 8 * len(iv), None, 0, 8 * TAG_LEN))


def whole(session, function, key, iv, data):
    return session.compute(function, gcm(iv), key, data)


def in_parts(session, function, key, iv, data):
    session.call(f"{function}Init", gcm(iv), key)
    parts = [data[start:][:PART_LEN] for start in range(0, len(data), PART_LEN)]
    results = [session.output(f"{function}Update", *sized(part)) for part in parts]
    return b"".join(results) + session.output(f"{function}Final")


def as_message(session, function, key, iv, data):
    text, tag = data[:TEXT_LEN], buffer(data[TEXT_LEN:].ljust(TAG_LEN))
    parameter = sized((*sized(iv), 0, ck.CKG_NO_GENERATE, tag, 8 * TAG_LEN))

    session.call(f"Message{function}Init", mechanism("AES_GCM"), key)
    result = session.output(f"{function}Message", *parameter, None, 0, *sized(text))
    session.call(f"Message{function}Final")
    return result + bytes(tag) if function == "Encrypt" else result


def identify(session, key):
    """A sensitive key is recognized by its encryption of zeros. Destroys the key."""
    result = session.compute("Encrypt", mechanism("AES_ECB"), key, bytes(TEXT_LEN))
    session.call("DestroyObject", key)
    return result


class EncryptingCommands(Commands):
    def __init__(self, pin):
        super().__init__(pin)
        self.records = []
        self.ways = [
            *(functools.partial(self._encrypt, way) for way in (whole, in_parts, as_message)),
            *(functools.partial(self._wrap, name) for name in ("AES_KEY_WRAP", "AES_KEY_WRAP_KWP")),
        ]

    def _encrypt(self, crypt, session):
        text, iv = random_bytes(session, TEXT_LEN), random_bytes(session, IV_LEN)
        ciphertext = crypt(session, "Encrypt", self.data_key, iv, text)

        def check(session):
            assert crypt(session, "Decrypt", self.data_key, iv, ciphertext) == text

        check(session)
        return check

    def _wrap(self, name, session):
        template = {"VALUE_LEN": 32, "SENSITIVE": True, "EXTRACTABLE": True}
        key = session.generate("AES_KEY_GEN", template)
        wrapped = session.output("WrapKey", mechanism(name), self.wrapping_key, key)
        identity = identify(session, key)

        def check(session):
            start = (mechanism(name), self.wrapping_key, *sized(wrapped))
            aes = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES}
            assert identify(session, session.new_object("UnwrapKey", *start, aes)) == identity

        check(session)
        return check

    def find_keys(self):
        (self.data_key,) = self.session.find({"LABEL": b"card-data"})
        (self.wrapping_key,) = self.session.find({"LABEL": b"card-wrap"})

    def protect(self):
        self.records.extend([protect(self.session) for protect in self.ways])

    def check_all(self):
        assert self.records
        for check in self.records:
            check(self.session)

    def start_protecting(self):
        def protect_until_stopped():
            session = Session(cryptoki.open_session(self.slot))
            for count, protect in enumerate(itertools.cycle(self.ways)):
                check = protect(session)
                if count < BACKGROUND_RECORDS_MAX:
                    self.records.append(check)
                if self.is_stopping.wait(BACKGROUND_PAUSE_S):
                    break
            session.call("CloseSession")

        self._start_background(protect_until_stopped)
