# SPDX-License-Identifier: Apache-2.0
"""An application with one AES key. This code runs in the process that has loaded the module."""

from fixture import cryptoki
from fixture.cryptoki import Refused, UserSession, ck, mechanism, sized

IV_LEN, TAG_LEN = 12, 16


class ModuleCalls:
    def __init__(self, pin, token, label):
        self.pin = pin
        self.token = token
        self.name = {"CLASS": ck.CKO_SECRET_KEY, "LABEL": label.encode()}

    def run(self, method, *arguments):
        """Returns a method's result and None, or None and the text of the module's refusal."""
        try:
            return getattr(self, method)(*arguments), None
        except Refused as refusal:
            return None, str(refusal)

    def login(self):
        self.session = UserSession(self.pin, self.token)

    def create(self):
        """All later calls use this handle, as a program that runs for months does."""
        template = self.name | {"TOKEN": True, "VALUE_LEN": 32, "ENCRYPT": True, "DECRYPT": True}
        template |= {"SENSITIVE": False, "EXTRACTABLE": True}
        self.key = self.session.generate("AES_KEY_GEN", template)

    def reconnect(self):
        cryptoki.invoke("CloseAllSessions", self.session.slot)
        self.login()
        (self.key,) = self.session.find(self.name)

    def _process(self, direction, iv, generator, tag, data):
        parameters = sized((iv, IV_LEN, 0, generator, tag, 8 * TAG_LEN))
        self.session.call(f"Message{direction}Init", mechanism("AES_GCM"), self.key)
        try:
            return self.session.output(f"{direction}Message", *parameters, None, 0, *sized(data))
        finally:
            cryptoki.invoke(f"Message{direction}Final", self.session.handle)

    def encrypt(self, text):
        """The server chooses the IV, because a caller's IV would also count as decrypting."""
        iv, tag = cryptoki.buffer(bytes(IV_LEN)), cryptoki.buffer(bytes(TAG_LEN))
        data = self._process("Encrypt", iv, ck.CKG_GENERATE_RANDOM, tag, text)
        return bytes(iv) + bytes(tag) + data

    def decrypt(self, sealed):
        iv, tag, data = sealed[:IV_LEN], sealed[IV_LEN:][:TAG_LEN], sealed[IV_LEN + TAG_LEN :]
        return self._process("Decrypt", iv, ck.CKG_NO_GENERATE, tag, data)

    def export(self):
        """Makes one call, because an approval covers one."""
        value = cryptoki.buffer(bytes(32))
        self.session.call("GetAttributeValue", self.key, (ck.CKA_VALUE, value, len(value)), 1)
        return bytes(value)

    def modify(self):
        self.session.call("SetAttributeValue", self.key, {"ID": b"changed"})

    def destroy(self):
        self.session.call("DestroyObject", self.key)

    def is_listed(self):
        keys = self.session.find({"CLASS": ck.CKO_SECRET_KEY})
        labels = (self.session.attributes(key, ["LABEL"])["LABEL"] for key in keys)
        return self.name["LABEL"] in labels

    def is_found(self):
        return bool(self.session.find(self.name))
