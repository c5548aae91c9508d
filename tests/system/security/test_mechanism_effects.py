# SPDX-License-Identifier: Apache-2.0
"""A mechanism counts as every action that a caller can compute with it."""

import os

from fixture import GCM_NEW_IV, READABLE, TEST_POLICY, ClusterTest, ck, is_ok, made, mechanism
from fixture.action_search import BACKWARD, GENERIC, HMAC, TEXT, ZERO, create_targets, gcm
from fixture.application import Application

USES = {"sign", "verify", "encrypt", "decrypt", "wrap", "unwrap", "derive"}
GRANTS = {f"only-{use}": {use} for use in USES} | {f"no-{use}": USES - {use} for use in USES}

# `export` lets a caller read what it unwraps or derives. The keys under attack are sensitive.
POLICY = TEST_POLICY + "".join(
    f"  - {{id: {name}, who: client/{name}, allow: [export, {', '.join(uses)}], token: shared}}\n"
    for name, uses in GRANTS.items()
)

DENIED = "KEY_FUNCTION_NOT_PERMITTED"
RAW = mechanism("RSA_X_509")
PKCS1 = mechanism("RSA_PKCS")


class Case(ClusterTest):
    def start(self, policy="", **options):
        self.cluster = self.start_cluster(policy=POLICY + policy, **options)
        self.user = self.cluster.new_token()
        self.officer = self.cluster.officer(self.user.token)

    def client(self, name, **options):
        return self.cluster.connect(f"client/{name}", self.user.token, **options).login()


class Search(Case):
    def check_routes_work(self, target):
        """SoftHSMv2 lacks many of the mechanisms, but must have a route to every goal."""
        found = target.search(self.user)
        goals = {action for actions, *_ in target.goals for action in actions}

        self.assertEqual({action for action, *_ in found}, goals, target.name)
        if not target.key.needs_hsm:
            self.assertEqual({result[1:] for result in found}, set(target.routes), target.name)

    def check_grants(self, target, clients):
        for name, client in clients.items():
            gained = [result for result in target.search(client) if result[0] not in GRANTS[name]]
            self.assertFalse(sorted(gained), f"{name} gains an action with {target.name}")

    def check_only_processes(self, target):
        for action, function, route in target.search(self.user):
            # Old data must stay readable, even in a mode whose decryption can also encrypt.
            reads_old_data = function in BACKWARD and target.name != "RSA"
            self.assertTrue(reads_old_data, f"a disabled key can {action} by {function}, {route}")

    def search(self, hsm):
        self.start(hsm=hsm)
        targets = create_targets(self.user)
        keys = {target.key.id: target.key for target in targets}.values()
        clients = {name: self.client(name) for name in sorted(GRANTS)}
        self.assertEqual({key.needs_hsm for key in keys}, {hsm})

        for target in targets:
            self.check_routes_work(target)
            self.check_grants(target, clients)

        for key in keys:
            self.assert_ok(self.officer.set_state("KEY_SUSPENDED", key))
        self.assertFalse([target.name for target in targets if target.search(self.user)])
        for key in keys:
            self.assert_ok(self.officer.set_state("KEY_ACTIVE", key))

        # check_only_processes() shows that no other function achieves anything.
        readers = {f"only-{use}": clients[f"only-{use}"] for use in BACKWARD}
        for state in ("KEY_SUSPENDED", "KEY_DEACTIVATED", "KEY_COMPROMISED"):
            for key in keys:
                self.assert_ok(self.officer.set_state(state, key, may_process=True))
            for target in targets:
                self.check_only_processes(target)
                self.check_grants(target, readers)
            self.assertIn(("decrypt", "decrypt", "CTR"), targets[0].search(self.user))

    def test_no_action_yields_another_with_built_in_keys(self):
        self.search(hsm=False)

    def test_no_action_yields_another_with_hsm_keys(self):
        self.search(hsm=True)


class Mechanisms(Case):
    def test_signing_a_hash_needs_only_sign(self):
        self.start()
        _, key = self.user.generate_rsa()
        signer = self.client("only-sign")

        self.assert_ok(signer.sign(key, PKCS1, bytes(83)))  # the DigestInfo of SHA-512
        self.assert_ok(signer.sign(key, mechanism("SHA512_RSA_PKCS"), bytes(1000)))
        self.assert_refused(signer.sign(key, PKCS1, bytes(86)), DENIED, "the action decrypt")
        self.assert_refused(signer.sign(key, RAW), DENIED, "CKM_RSA_PKCS_PSS")

    def test_a_padding_oracle_counts_as_sign_if_the_key_could_ever_sign(self):
        self.start()
        reader = self.client("only-decrypt")

        for signs in (True, False):
            _, key = self.user.generate_rsa(SIGN=signs)
            self.assert_ok(self.user.set(key, SIGN=False))
            reply = reader.use("DECRYPT", key, PKCS1, 16 * TEXT)
            self.assertEqual(reply.is_policy_denial, signs, reply.reason)
            self.assert_refused(self.user.use("DECRYPT", key, RAW, 16 * TEXT), DENIED, "CKA_SIGN")

    def test_truncated_macs_count_as_sign(self):
        self.start()
        key = self.user.import_secret(os.urandom(32), **GENERIC)
        mac = self.assert_ok(self.user.sign(key, HMAC, TEXT)).use.data

        def shortest_verified(client):
            for length in range(1, 33):
                mech = mechanism("SHA256_HMAC_GENERAL", mac_len=length)
                if is_ok(client.use("VERIFY", key, mech, TEXT, signature=mac[:length])):
                    return length

        self.assertEqual(shortest_verified(self.user), 1)
        self.assertEqual(shortest_verified(self.client("only-verify")), 32)
        self.assert_ok(self.user.set(key, SIGN=False))
        self.assertEqual(shortest_verified(self.user), 8)

    def test_a_guessable_tag_counts_as_encrypt(self):
        self.start()
        key = self.user.generate_aes()
        reader = self.client("only-decrypt")

        for name, fields, enough in (("AES_GCM", {}, 96), ("AES_CCM", {"data_len": 16}, 64)):
            for bits in (32, 64, 96):
                mech = mechanism(name, iv=bytes(12), tag_bits=bits, **fields)
                data = self.assert_ok(self.user.encrypt(key, mech)).use.data
                self.assertEqual(is_ok(reader.use("DECRYPT", key, mech, data)), bits >= enough)

    def test_only_the_allowed_mechanisms_of_a_key_count(self):
        self.start()
        cbc = mechanism("AES_CBC", iv=ZERO)
        writer = self.client("only-encrypt")

        limited = self.user.generate_aes(ALLOWED_MECHANISMS=ck.CKM_AES_CBC)
        self.assert_ok(writer.encrypt(limited, cbc))
        self.assert_refused(writer.encrypt(self.user.generate_aes(), cbc), DENIED, "generated IV")

    def test_a_rate_limit_counts_what_a_mechanism_computes(self):
        self.start("rate_limits: [{id: reading, action: [decrypt], rate: 1/d}]\n")
        key = self.user.generate_aes()

        self.assert_ok(self.user.encrypt(key, gcm(bytes(12))))
        self.assertIn("reading", self.user.encrypt(key, gcm(bytes(12))).reason)
        self.assert_ok(self.user.encrypt(key, GCM_NEW_IV))


class GeneratedIv(Case):
    def encrypt_without_decrypt(self, hsm):
        self.start(hsm=hsm)
        key = self.user.generate_aes(ALLOWED_MECHANISMS=ck.CKM_AES_GCM)
        writer, reader = self.client("only-encrypt"), self.client("only-decrypt")
        self.assertEqual(key.needs_hsm, hsm)

        results = [self.assert_ok(writer.encrypt(key, GCM_NEW_IV, TEXT)).use.data]
        self.assert_ok(self.user.rotate(key, "TRANSPARENT"))
        self.assert_ok(self.user.retire(key, 1))
        results.append(self.assert_ok(writer.encrypt(key, GCM_NEW_IV, TEXT)).use.data)
        self.assertEqual(len({GCM_NEW_IV.iv, *(result[:12] for result in results)}), 3)

        for result in results:
            mech, ciphertext = gcm(result[:12]), result[12:]
            self.assertEqual(reader.use("DECRYPT", key, mech, ciphertext).use.data, TEXT)
            self.assert_refused(writer.encrypt(key, mech, ciphertext), DENIED, "action decrypt")

    def test_a_built_in_key_encrypts_without_decrypt(self):
        self.encrypt_without_decrypt(hsm=False)

    def test_an_hsm_key_encrypts_without_decrypt(self):
        self.encrypt_without_decrypt(hsm=True)

    def test_an_application_gets_an_iv_from_c_encrypt_message(self):
        self.start("  - {id: write-only, who: client/app, forbid: [decrypt]}\n")
        self.user.generate_aes()
        application = Application(self.cluster)
        self.addCleanup(application.close)

        application.run("login", "encrypt-message GENERATE_RANDOM")
        for command in ("decrypt-message", "encrypt-message NO_GENERATE"):
            application.run("login")
            self.assertEqual(application.result(command), ck.CKR_KEY_FUNCTION_NOT_PERMITTED)

        application.run("login", "encrypt-message GENERATE")
        self.cluster.apply_policy(POLICY)
        application.run("decrypt-message")

    def test_a_key_wraps_without_unwrap(self):
        self.start()
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True)
        key = self.user.generate_aes(**READABLE)

        wrapped = self.assert_ok(self.client("only-wrap").wrap(kek, key, GCM_NEW_IV)).use.data
        made(self.client("only-unwrap").unwrap(kek, wrapped[12:], gcm(wrapped[:12])))
