# SPDX-License-Identifier: Apache-2.0
"""Fills a token with what a key store lists. This code runs in a fixture.child.Child."""

import datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from fixture.cryptoki import P256_OID, UserSession, ck

POINT_LEN = 65


class KeyStore(UserSession):
    def add(self, numbers):
        """Adds a P-256 pair and its certificate for each number."""
        issuer = ec.generate_private_key(ec.SECP256R1())
        now = datetime.datetime.now(datetime.timezone.utc)
        validity = now, now + datetime.timedelta(days=365)

        for number in numbers:
            label = f"listed-{number}"
            names = {"TOKEN": True, "LABEL": label.encode(), "ID": number.to_bytes(4, "big")}
            templates = names | {"EC_PARAMS": P256_OID}, names | {"SIGN": True}
            public, _ = self.generate_pair("EC_KEY_PAIR_GEN", *templates)
            point = self.attributes(public, ["EC_POINT"])["EC_POINT"][-POINT_LEN:]

            key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)
            subject = x509.Name.from_rfc4514_string(f"CN={label}")
            builder = x509.CertificateBuilder(subject, subject, key, number + 1, *validity)
            certificate = {
                "CLASS": ck.CKO_CERTIFICATE,
                "CERTIFICATE_TYPE": ck.CKC_X_509,
                "SUBJECT": subject.public_bytes(),
                "VALUE": builder.sign(issuer, hashes.SHA256()).public_bytes(Encoding.DER),
            }
            self.new_object("CreateObject", names | certificate)
