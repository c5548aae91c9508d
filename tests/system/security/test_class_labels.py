# SPDX-License-Identifier: Apache-2.0
"""A label that an object gets later needs the same rights as one that it is created with."""

import os

from fixture import READABLE, ck, made, mechanism
from fixture.token_case import OneTokenTest

POLICY = """\
format: 1
classes:
  scratch: {label: scratch-*}
  web: {label: web-*}
  closed: {label: closed-*}
  rsa: {label: rsa-*, algorithms: [rsa-3072]}
  strict: {label: strict-*, require: {generated: true, sensitive: true, unique: true}}
rules:
  - {id: all, who: [operator/*, officer/*, auditor/*, client/app], allow: all}
  - {id: scratch, who: [client/confined, client/maker], class: scratch, allow: all}
  - {id: maker, who: client/maker, allow: [create, modify]}
  - {id: no-encrypt, who: anyone, class: web, forbid: [encrypt]}
  - {id: no-import, who: anyone, class: closed, forbid: [import]}
"""

SEALED = {"PRIVATE": True, "SENSITIVE": True, "EXTRACTABLE": False}
AES = {"KEY_TYPE": ck.CKK_AES, "VALUE_LEN": 32, "TOKEN": True}
SHA256 = mechanism("SHA256_KEY_DERIVATION")


class Labels(OneTokenTest):
    def setUp(self):
        self.start_with_token(POLICY)
        self.confined, self.maker = (
            self.cluster.connect(f"client/{name}", self.user.token).login()
            for name in ("confined", "maker")
        )

    def test_a_label_without_a_class_needs_the_right_to_add_the_key_there(self):
        client, label = self.confined, {"LABEL": b"orders"}
        known = client.import_secret(os.urandom(32), LABEL=b"scratch-1", DERIVE=True)
        kek = client.generate_aes(LABEL=b"scratch-kek", WRAP=True, UNWRAP=True, **SEALED)
        wrapped = client.wrap(kek, client.generate_aes(TOKEN=False, EXTRACTABLE=True)).use.data
        data = made(client.create(CLASS=ck.CKO_DATA, TOKEN=True, LABEL=b"scratch-data"))
        readable = client.generate_aes(LABEL=b"scratch-2", **READABLE)

        for reply in [
            *(f(obj, **label) for obj in (known, kek, data) for f in (client.set, client.copy)),
            client.derive(known, SHA256, **AES, **label),
            client.unwrap(kek, wrapped, TOKEN=True, **label),
            self.maker.set(known, **label),
            self.maker.copy(known, **label),
            self.maker.set(readable, **label),
        ]:
            self.assert_refused(reply, "ACTION_PROHIBITED", rule="default-deny")

        self.assert_ok(client.set(known, LABEL=b"scratch-3"))
        self.assert_ok(self.maker.set(kek, **label))
        self.assert_ok(client.set(kek, ID=b"new"))

    def test_a_first_label_gives_a_key_its_class(self):
        user = self.user
        key = user.generate_aes(**READABLE)
        copy = made(user.copy(key, TOKEN=False))

        self.assert_ok(user.set(key, LABEL=b"web-1"))
        self.assert_refused(user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED", rule="no-encrypt")
        self.assert_refused(user.encrypt(copy), "KEY_HANDLE_INVALID")

        # NSS names a pair when it imports the certificate.
        for half in reversed(user.generate_ec(TOKEN=True, **SEALED)):
            self.assert_ok(user.set(half, ID=b"id"))
            self.assert_ok(user.set(half, LABEL=b"strict-1"))
            self.assert_refused(user.set(half, LABEL=b"strict-2"), "ACTION_PROHIBITED")

    def test_a_first_label_is_no_way_around_a_rule(self):
        user = self.user
        user.generate_aes(LABEL=b"strict-taken", **SEALED)
        copied, rotated, cleared = (user.generate_aes(**READABLE) for _ in range(3))
        self.assert_ok(user.copy(copied))
        self.assert_ok(user.rotate(rotated))
        self.assert_ok(user.set(cleared, SENSITIVE=True, EXTRACTABLE=False))
        former = made(user.set(user.generate_aes(LABEL=b"scratch-1"), LABEL=b""))
        session = made(user.copy(user.generate_aes(TOKEN=False, **SEALED), TOKEN=True))
        derived = made(user.derive(user.generate_aes(DERIVE=True), SHA256, **AES))
        public, private = user.generate_ec(TOKEN=True)
        self.assert_ok(user.set(private, LABEL=b"web-pair"))

        for client, key, label, reason in [
            (user, user.import_secret(os.urandom(32)), b"closed-1", "import"),
            (user, user.generate_aes(**READABLE), b"closed-1", "import"),
            (user, user.import_secret(os.urandom(32), **SEALED), b"strict-1", "generate"),
            (user, user.generate_aes(**READABLE), b"strict-1", "CKA_SENSITIVE"),
            (user, cleared, b"strict-1", "extractable"),
            (user, user.generate_aes(**SEALED), b"strict-taken", "already"),
            (user, user.generate_aes(), b"rsa-1", "aes-256"),
            (user, made(user.set(session, ID=b"id")), b"strict-1", "reserved"),
            *((user, key, b"web-1", "reserved") for key in (copied, rotated, former, derived)),
            (user, public, b"scratch-pair", "reserved"),
            (user, self.maker.generate_aes(), b"web-1", "reserved"),
            (self.maker, self.maker.generate_aes(**READABLE), b"scratch-1", "would gain"),
        ]:
            with self.subTest(label=label, reason=reason):
                self.assertIn(reason, client.set(key, LABEL=label).reason)
