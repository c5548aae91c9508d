# SPDX-License-Identifier: Apache-2.0
"""The ways to sign, verify, encrypt and decrypt. A `way` is one of the constants below."""

from dataclasses import dataclass

from fixture.cryptoki import buffer, ck, mechanism, sized

from .keys import Key
from .table import Aead

ONCE = "single-part"
PARTS = "multi-part"
RECOVER = "with recovery"
MESSAGE = "message"
MESSAGE_PARTS = "multi-part message"


def split(data):
    return data[:7], data[7:]


@dataclass
class Call:
    """A mechanism with its parameter and key. `data` is the plaintext or the message."""

    name: str
    parameter: object
    key: Key
    data: bytes = b""

    def mechanism(self, subject):
        value = self.parameter(subject) if callable(self.parameter) else self.parameter
        if not isinstance(value, Aead):
            return mechanism(self.name, value)

        iv, aad = sized(value.iv), sized(value.aad or None)
        if self.name == "AES_CCM":
            return mechanism(self.name, (len(self.data), *iv, *aad, value.tag_len))
        if self.name == "CHACHA20_POLY1305":
            return mechanism(self.name, (*iv, *aad))
        return mechanism(self.name, (*iv, 8 * len(value.iv), *aad, 8 * value.tag_len))

    def sign(self, subject, way=ONCE):
        start = (self.mechanism(subject), subject.key(self.key))
        if way in (ONCE, RECOVER):
            function = "Sign" if way == ONCE else "SignRecover"
            subject.call(f"{function}Init", *start)
            return subject.output(function, *sized(self.data))

        head, tail = split(self.data)
        if way == PARTS:
            subject.call("SignInit", *start)
            subject.call("SignUpdate", *sized(head))
            subject.call("SignUpdate", *sized(tail))
            return subject.output("SignFinal")

        subject.call("MessageSignInit", *start)
        if way == MESSAGE:
            signature = subject.output("SignMessage", None, 0, *sized(self.data))
        else:
            subject.call("SignMessageBegin", None, 0)
            subject.call("SignMessageNext", None, 0, *sized(head), None, None)
            signature = subject.output("SignMessageNext", None, 0, *sized(tail))
        subject.call("MessageSignFinal")
        return signature

    def verify(self, subject, signature, way=ONCE):
        """With recovery, returns the message."""
        start = (self.mechanism(subject), subject.key(self.key, is_public=True))
        head, tail = split(self.data)

        if way == RECOVER:
            subject.call("VerifyRecoverInit", *start)
            return subject.output("VerifyRecover", *sized(signature))

        if way == ONCE:
            subject.call("VerifyInit", *start)
            subject.call("Verify", *sized(self.data), *sized(signature))
        elif way == PARTS:
            subject.call("VerifyInit", *start)
            subject.call("VerifyUpdate", *sized(head))
            subject.call("VerifyUpdate", *sized(tail))
            subject.call("VerifyFinal", *sized(signature))
        elif way == MESSAGE:
            subject.call("MessageVerifyInit", *start)
            subject.call("VerifyMessage", None, 0, *sized(self.data), *sized(signature))
            subject.call("MessageVerifyFinal")
        else:
            subject.call("MessageVerifyInit", *start)
            subject.call("VerifyMessageBegin", None, 0)
            subject.call("VerifyMessageNext", None, 0, *sized(head), None, 0)
            subject.call("VerifyMessageNext", None, 0, *sized(tail), *sized(signature))
            subject.call("MessageVerifyFinal")
        return None

    def encrypt(self, subject, way=ONCE):
        handle = subject.key(self.key, is_public=True)
        if way in (ONCE, PARTS):
            return self._crypt(subject, "Encrypt", handle, self.data, way)

        tag = buffer(bytes(self.parameter.tag_len))
        return self._crypt_message(subject, "Encrypt", handle, self.data, tag, way) + bytes(tag)

    def decrypt(self, subject, ciphertext, way=ONCE):
        handle = subject.key(self.key)
        if way in (ONCE, PARTS):
            return self._crypt(subject, "Decrypt", handle, ciphertext, way)

        tag_len = self.parameter.tag_len
        text, tag = ciphertext[:-tag_len], ciphertext[-tag_len:].ljust(tag_len)
        return self._crypt_message(subject, "Decrypt", handle, text, tag, way)

    def _crypt(self, subject, function, handle, text, way):
        subject.call(f"{function}Init", self.mechanism(subject), handle)
        if way == ONCE:
            return subject.output(function, *sized(text))

        parts = [subject.output(f"{function}Update", *sized(part)) for part in split(text)]
        return b"".join(parts) + subject.output(f"{function}Final")

    def _crypt_message(self, subject, function, handle, text, tag, way):
        iv, aad = sized(self.parameter.iv), sized(self.parameter.aad)
        given = (*iv, 0, ck.CKG_NO_GENERATE, tag)
        structures = {
            "AES_GCM": (*given, 8 * len(tag)),
            "AES_CCM": (len(text), *given, len(tag)),
            "CHACHA20_POLY1305": (*iv, tag),
        }
        parameter = sized(structures[self.name])

        subject.call(f"Message{function}Init", mechanism(self.name), handle)
        if way == MESSAGE:
            result = subject.output(f"{function}Message", *parameter, *aad, *sized(text))
        else:
            subject.call(f"{function}MessageBegin", *parameter, *aad)
            result = b"".join(
                subject.output(f"{function}MessageNext", *parameter, *sized(part), after=[flags])
                for part, flags in zip(split(text), [0, ck.CKF_END_OF_MESSAGE])
            )
        subject.call(f"Message{function}Final")
        return result

    def wrap(self, subject, handle):
        wrapping_key = subject.key(self.key, is_public=True)
        return subject.output("WrapKey", self.mechanism(subject), wrapping_key, handle)

    def unwrap(self, subject, wrapped, attributes):
        start = (self.mechanism(subject), subject.key(self.key))
        template = subject.template(attributes)
        return subject.new_object("UnwrapKey", *start, *sized(wrapped), template)

    def derive(self, subject, attributes):
        start = (self.mechanism(subject), subject.key(self.key))
        return subject.new_object("DeriveKey", *start, subject.template(attributes))
