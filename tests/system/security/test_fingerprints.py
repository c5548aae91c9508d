# SPDX-License-Identifier: Apache-2.0
"""A private key's public key, and so its fingerprint, follows from its secret alone."""

from fixture import ClusterTest, attribute, ck, made, mechanism, outcome, pkcs8

P256_POINT_LEN = 65


def new_ec_pem():
    return pkcs8.openssl("ecparam -name prime256v1 -genkey -noout")


class BuiltinFingerprints(ClusterTest):
    hsm = False

    def setUp(self):
        self.cluster = self.start_cluster(hsm=self.hsm)
        self.user = self.cluster.new_token()

    def test_an_rsa_key_cannot_claim_another_modulus(self):
        victim, _ = self.user.generate_rsa()
        modulus = int.from_bytes(attribute(victim, "MODULUS"), "big")
        valid = pkcs8.from_pem(pkcs8.openssl("genrsa 2048"))

        for signs in (True, False):
            for numbers in ((3, 5, 7), (3, 4, 6)):
                forged = pkcs8.rsa_key(modulus, *numbers)
                reply = pkcs8.unwrap(self.user, forged, ck.CKK_RSA, SIGN=signs)
                self.assert_refused(reply, "WRAPPED_KEY_INVALID")
            key = made(pkcs8.unwrap(self.user, valid, ck.CKK_RSA, SIGN=signs))
            self.assertEqual(key.needs_hsm, self.hsm)

        reply = self.user.sign(key, mechanism("SHA256_RSA_PKCS"))
        self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED")
        self.assertEqual(self.cluster.status().hsm.restarts, 0)

    def test_an_ec_key_cannot_claim_another_point(self):
        victim, _ = self.user.generate_ec()
        valid = pkcs8.from_pem(new_ec_pem())
        forged = valid[:-P256_POINT_LEN] + attribute(victim, "EC_POINT")[-P256_POINT_LEN:]
        own = attribute(made(pkcs8.unwrap(self.user, valid, ck.CKK_EC)), "PUBLIC_KEY_INFO")

        reply = pkcs8.unwrap(self.user, forged, ck.CKK_EC)
        if self.hsm:  # SoftHSMv2 ignores the point
            self.assertEqual(attribute(made(reply), "PUBLIC_KEY_INFO"), own)
        else:
            self.assert_refused(reply, "WRAPPED_KEY_INVALID")

    def test_a_template_cannot_claim_another_public_key(self):
        victim, _ = self.user.generate_ec()
        valid = pkcs8.from_pem(new_ec_pem())
        key = made(pkcs8.unwrap(self.user, valid, ck.CKK_EC))
        imported = dict(CLASS=ck.CKO_PRIVATE_KEY, KEY_TYPE=ck.CKK_EC, TOKEN=True, VALUE=b"\1" * 32)
        imported["EC_PARAMS"] = attribute(victim, "EC_PARAMS")
        self.assert_ok(self.user.create(**imported))

        for name in ("PUBLIC_KEY_INFO", "EC_POINT"):
            claim = {name: attribute(victim, name)}
            for reply in (
                pkcs8.unwrap(self.user, valid, ck.CKK_EC, **claim),
                self.user.create(**imported, **claim),
                self.user.set(key, **claim),
                self.user.copy(key, **claim),
            ):
                self.assertIn(outcome(reply), ("TEMPLATE_INCONSISTENT", "ATTRIBUTE_READ_ONLY"))

    def test_a_revocation_covers_every_encoding_of_an_ec_key(self):
        pem = new_ec_pem()
        original = made(pkcs8.unwrap(self.user, pkcs8.from_pem(pem), ck.CKK_EC))
        forms = ("-param_enc explicit", "-conv_form compressed", "-conv_form hybrid", "-no_public")
        encodings = [pkcs8.from_pem(pkcs8.openssl(f"ec {form}", pem)) for form in forms]
        if self.hsm:
            reply = pkcs8.unwrap(self.user, encodings.pop(0), ck.CKK_EC)
            self.assert_refused(reply, "CURVE_NOT_SUPPORTED")

        for encoding in encodings:
            key = made(pkcs8.unwrap(self.user, encoding, ck.CKK_EC))
            for name in ("PUBLIC_KEY_INFO", "EC_POINT", "EC_PARAMS"):
                self.assertEqual(attribute(key, name), attribute(original, name))
            self.assert_ok(self.user.sign(key))

        officer = self.cluster.officer(self.user.token)
        self.assert_ok(officer.set_state("KEY_COMPROMISED", original))
        for encoding in encodings:
            key = made(pkcs8.unwrap(self.user, encoding, ck.CKK_EC))
            self.assert_refused(self.user.sign(key), "KEY_FUNCTION_NOT_PERMITTED")


class HsmFingerprints(BuiltinFingerprints):
    hsm = True
