# SPDX-License-Identifier: Apache-2.0
"""Tries each comment of conf/policy/production.yaml as the identity that it restricts."""

import secrets

from fixture import READABLE, USER_PIN, attribute, ck, is_ok, made, mechanism, wait_until
from fixture.production_case import ProductionCase

from .test_import import CERTIFICATE, PUBLIC_KEY, generate, generate_pair, imports

CARD = {"LABEL": b"card-1", "ID": b"1"}
WWW = {"LABEL": b"www"}
NUMBER = b"4111111111111111"
PKCS1 = mechanism("RSA_PKCS")
RAW = mechanism("RSA_X_509")


def encrypt(public):
    """Encrypts NUMBER on the caller's own machine."""
    modulus = attribute(public, "MODULUS")
    padded = b"\0\2" + b"\xff" * (len(modulus) - len(NUMBER) - 3) + b"\0" + NUMBER
    result = pow(int.from_bytes(padded, "big"), 65537, int.from_bytes(modulus, "big"))
    return result.to_bytes(len(modulus), "big")


class ProductionTest(ProductionCase):
    def denied(self, *replies):
        for reply in replies:
            self.assertFalse(is_ok(reply))
            self.assertTrue(reply.is_policy_denial, reply.reason)

    def cannot_decrypt(self, client, public, key):
        data = encrypt(public)
        self.denied(
            client.use("DECRYPT", key, PKCS1, data),
            client.unwrap(key, data, PKCS1, **READABLE),
            client.sign(key, RAW, data),
        )
        self.assertIsNone(attribute(made(client.get(key)), "PRIVATE_EXPONENT"))

    def cannot_manage(self, client, key):
        self.denied(
            generate(client, LABEL=b"card-2"),
            client.copy(key, LABEL=b"card-2", ID=b"2"),
            client.set(key, SUBJECT=b"other"),
            client.rotate(key),
            client.destroy(key),
            client.call(pin_set={"old_pin": USER_PIN, "new_pin": b"another PIN"}),
        )


class Audit(ProductionTest):
    def test_no_identity_displaces_recent_records(self):
        job = self.deploy("web", "deploy", audit_quota="2MiB")
        wait_until(lambda: "a quota of 2.0" in self.cluster.servers[0].log(), "the quota applies")
        _, key = job.generate_ec(WWW, **WWW)
        self.assert_ok(job.sign(key))

        web = self.client("web-1").login()
        for _ in range(7000):
            noise = {name: secrets.token_bytes(128) for name in ("LABEL", "ID")}
            web.generate_aes(TOKEN=False, **noise)

        self.assert_ok(web.sign(key))
        self.assertIn("client/web-1 is using up", self.succeeds("officer/ana", "cluster", "status"))
        self.assertIn("client/deploy", self.cluster.final_audit_records("use.sign")[0]["identity"])
        self.assertEqual(self.cluster.final_audit_records("audit.drop"), [])


class Web(ProductionTest):
    def setUp(self):
        self.job = self.deploy("web", "deploy")

    def test_only_officers_create_tokens(self):
        self.assertEqual(self.job.list_tokens().free_slot, 0)
        self.denied(self.job.init_token("pay", self.token.slot))
        self.assertFalse(is_ok(self.job.init_token("pay", self.token.slot + 1)))

    def test_the_web_servers_can_only_sign(self):
        public, key = self.job.generate_rsa(WWW | {"MODULUS_BITS": 3072}, **WWW)
        server = self.client("web-1").login()

        self.assert_ok(server.sign(key, PKCS1))
        self.cannot_decrypt(server, public, key)
        self.cannot_manage(server, key)
        self.assertFalse(self.client("web-2").list_tokens().tokens)  # from another network

    def test_the_deployment_job_certifies_and_promotes_a_version(self):
        _, key = self.job.generate_ec(WWW, **WWW)
        server = self.client("web-1").login()

        self.assert_ok(self.job.rotate(key))
        self.assert_ok(self.job.create(TOKEN=True, **WWW, **CERTIFICATE))
        self.denied(server.promote(key, 2))
        self.assertEqual(made(server.find(CLASS=ck.CKO_PRIVATE_KEY, **WWW)).id, key.id)

        self.assert_ok(self.job.promote(key, 2))
        self.assert_ok(self.job.retire(key, 1))
        self.assert_ok(server.sign(made(server.find(CLASS=ck.CKO_PRIVATE_KEY, **WWW))))

    def test_no_private_key_has_been_outside_and_a_label_names_one_key(self):
        self.denied(*imports(self.job, b"www"), generate_pair(self.job, WWW, WWW | READABLE))
        self.assert_ok(generate_pair(self.job, WWW, WWW))
        self.assert_refused(generate_pair(self.job, WWW, WWW), "ACTION_PROHIBITED", "label")

    def test_one_officer_can_neither_become_a_client_nor_destroy_keys(self):
        _, key = self.job.generate_ec(WWW, **WWW)
        self.assert_ok(self.job.put_secret("password", b"value"))

        for request in [
            {"identity_invite": {"who": "client/web-9", "valid_s": 60, "days": 1}},
            {"pin_reset": {"pin": b"chosen anew", "instance": 1}},
            {"token_delete": {"token": self.token.id, "instance": 1}},
            {"key_destroy": {"key": {"id": key.id}}},
            {"key_destroy": {"key": {"secret": "password"}}},
            {"policy_apply": {"text": self.policy + b"# changed\n"}},
        ]:
            self.assert_ok(self.vote("officer/ana", self.pending(self.ana.call(**request))))
            self.pending(self.ana.call(**request))

    def test_the_policy_of_an_unlisted_officer_is_not_even_checked(self):
        self.denied(self.cluster.connect("officer/zed").call(policy_apply={"text": b"invalid"}))

        record = self.cluster.final_audit_records("policy.apply")[-1]
        self.assertEqual((record["denied"], record.get("actions")), (1, "policy"))

    def test_an_invalid_policy_is_not_put_to_a_vote(self):
        reply = self.ana.call(policy_apply={"text": b"invalid"})
        self.assert_refused(reply, "ARGUMENTS_BAD", "policy not applied")

    def test_a_request_cannot_forge_the_remedy_of_its_refusal(self):
        reply = self.ana.call(policy_apply={"text": b'format: "a; run evil"'})
        self.assert_refused(reply, "ARGUMENTS_BAD", "a; run evil")
        self.assertRegex(reply.remedy, "^expected ")

    def test_one_operator_cannot_make_the_backups_unusable(self):
        self.pending(self.cluster.operator().call(hsm_retire={"step": "COMMIT", "current": 2}))

    def test_one_person_can_suspend_a_key_but_not_revoke_it(self):
        _, key = self.job.generate_ec(WWW, **WWW)

        self.pending(self.ana.set_state("KEY_COMPROMISED", key))
        self.pending(self.ana.rotate(key, compromised_version=1))
        self.assert_ok(self.job.sign(key))

        self.assert_ok(self.cluster.operator(self.token).set_state("KEY_SUSPENDED", key))
        self.assert_refused(self.job.sign(key), "KEY_FUNCTION_NOT_PERMITTED")


class Payments(ProductionTest):
    def create_key(self, **options):
        self.admin = self.deploy("pay", "pay-admin", hsm=True, **options)
        self.public, self.key = self.assert_ok(self.card_key(self.admin, CARD)).objects.objects

    def card_key(self, client, name, **private):
        public = name | {"MODULUS_BITS": 3072, "VERIFY": False}
        private |= name | {"SIGN": False}
        return client.generate_pair("RSA_PKCS_KEY_PAIR_GEN", public, private)

    def decrypt(self, client):
        return client.use("DECRYPT", self.key, PKCS1, encrypt(self.public))

    def test_only_the_settlement_job_and_the_exception_read_card_numbers(self):
        self.create_key()
        shop = self.client("shop").login()

        for name in "settlement", "forensics":
            reader = self.client(name).login()
            self.assertEqual(self.assert_ok(self.decrypt(reader)).use.data, NUMBER)
            self.denied(reader.use("DECRYPT", self.key, RAW, bytes(384)))  # it would sign
            self.cannot_manage(reader, self.key)

        self.cannot_decrypt(self.admin, self.public, self.key)
        self.cannot_decrypt(shop, self.public, self.key)
        self.cannot_manage(shop, self.key)
        self.assertTrue(self.decrypt(self.ana).is_wrong_role)
        self.assertFalse(self.cluster.connect("client/settlement").list_tokens().tokens)

    def test_the_settlement_job_reads_what_the_shop_encrypts_with_oaep(self):
        self.create_key()
        oaep = mechanism("RSA_PKCS_OAEP", hash=ck.CKM_SHA_1, mgf=ck.CKG_MGF1_SHA1)

        data = self.assert_ok(self.client("shop").encrypt(self.public, oaep, NUMBER)).use.data
        reply = self.client("settlement").login().use("DECRYPT", self.key, oaep, data)
        self.assertEqual(self.assert_ok(reply).use.data, NUMBER)

    def test_hours_and_end_dates_apply(self):
        self.deploy("pay", "pay-admin", in_time=False, hsm=True)

        for name in "settlement", "forensics":
            self.assert_refused(self.client(name).try_pin(USER_PIN), "TOKEN_NOT_PRESENT")

    def test_nobody_can_substitute_a_card_key(self):
        self.create_key()
        planted = PUBLIC_KEY | {"MODULUS": b"\xc5" * 384}
        unused = {"LABEL": b"card-2"}

        for attributes in planted | CARD, CERTIFICATE | {"LABEL": b"card-1"}:
            self.denied(self.admin.without_login().create(TOKEN=True, **attributes))
        self.denied(self.card_key(self.admin, unused, TOKEN=False))

        for client in self.admin, self.ana:
            self.denied(self.card_key(client, unused, **READABLE), generate(client, **unused))
            self.assert_refused(self.card_key(client, CARD), "ACTION_PROHIBITED", "label")

        self.assert_ok(self.admin.rotate(self.key))
        self.assertEqual(made(self.client("shop").find(LABEL=b"card-1")).id, self.public.id)

    def test_a_destroyed_key_is_disabled_at_once_and_can_be_restored(self):
        self.create_key()
        settlement = self.client("settlement").login()

        self.needs_approval(lambda: self.admin.destroy_key(self.key))
        self.denied(self.decrypt(settlement))
        self.assert_refused(self.card_key(self.admin, CARD), "ACTION_PROHIBITED", "label")

        self.needs_approval(lambda: self.ana.destroy_key(self.key, cancels=True))
        self.assert_ok(self.decrypt(settlement))
