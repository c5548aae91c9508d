# SPDX-License-Identifier: Apache-2.0
"""The operations that each certificate role may request, and the data that it can read."""

import os

from fixture import SO_PIN, USER_PIN, ClusterTest, ck, mechanism, outcome, wire

# Deliberately not read from the server's table: widening that table must fail a test.
PERMITTED = {
    "client": """token_list server_list client_register token_init pin_init pin_set login
        object_create object_copy object_destroy object_set object_get object_find
        key_generate key_pair_generate key_derive key_wrap key_unwrap key_encapsulate
        key_decapsulate use batch progress random key_list key_show
        key_destroy
        key_rotate key_promote key_retire
        secret_put secret_delete secret_annotate
        cluster_join identity_enroll identity_renew identity_exchange kmip_connect
        approval_list approval_reject""",
    "operator": """token_list server_list client_register key_list key_show key_state
        backup backup_done master_key_status master_key_change
        cluster_status cluster_add cluster_remove cluster_assign cluster_auto_promote
        cluster_invite cluster_move cluster_set cluster_transfer cluster_upgrade
        hsm_retire hsm_reset hsm_survey policy_get metrics
        alert_list identity_list approval_list approval_reject trash_list identity_enroll""",
    "officer": """token_list server_list client_register key_list key_show key_state token_set
        token_create token_delete token_unlock pin_reset key_destroy key_restore
        trash_list trash_erase
        key_rotate key_promote key_retire progress
        key_generate key_pair_generate
        secret_put secret_delete
        cluster_status master_key_status policy_get policy_apply metrics
        alert_list alert_clear audit_heads audit_read
        identity_list identity_invite identity_revoke identity_enroll identity_renew kmip_admit
        approval_list approval_approve approval_reject""",
    "server": """token_list server_list key_list hsm_check hsm_survey hsm_list hsm_adopt hsm_remove
        hsm_relay cluster_join audit_copy review_get review_finish cluster_status metrics""",
    "auditor": """token_list server_list key_list key_show cluster_status master_key_status
        policy_get metrics alert_list audit_heads audit_read
        identity_list identity_enroll approval_list trash_list""",
    "custodian": "server_list identity_enroll identity_renew",
}

OPERATIONS = [field.name for field in wire.Request.DESCRIPTOR.oneofs_by_name["op"].fields]


class Roles(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token()

    def test_each_role_is_limited_to_its_operations(self):
        for role, expected in PERMITTED.items():
            identity = "server/a" if role == "server" else f"{role}/some-{role}"
            client = self.cluster.connect(identity, self.user.token, self.user.ticket)

            permitted = set()
            for operation in OPERATIONS:
                reply = client.call(change=None, **{operation: {}})
                if outcome(reply) != "FUNCTION_REJECTED" or "role" not in reply.reason:
                    permitted.add(operation)

            with self.subTest(role=role):
                self.assertEqual(permitted, set(expected.split()))

    def test_an_officer_never_supplies_a_value_or_reuses_a_label(self):
        officer = self.cluster.officer(self.user.token)
        self.user.generate_aes(LABEL=b"used")
        aes, key = mechanism("AES_KEY_GEN"), {"VALUE_LEN": 32, "TOKEN": True}
        password = mechanism(
            "PKCS5_PBKD2", kdf=ck.CKP_PKCS5_PBKD2_HMAC_SHA1, password=b"password", salt=b"salt"
        )
        password.iterations = 1000
        generic = mechanism("GENERIC_SECRET_KEY_GEN")
        public = {"MODULUS_BITS": 2048, "LABEL": b"used"}

        for reply, reason in (
            (officer.generate(password, KEY_TYPE=ck.CKK_AES, LABEL=b"new", **key), "password"),
            (officer.generate(aes, VALUE_LEN=32, TOKEN=False), "session objects"),
            (officer.generate(generic, VALUE_LEN=1, TOKEN=True), "guess"),
            (officer.generate(aes, LABEL=b"used", **key), "this label"),
            (officer.generate(aes, LABEL=b"used", PRIVATE=False, **key), "this label"),
            (officer.generate_pair("RSA_PKCS_KEY_PAIR_GEN", public, {"LABEL": b"new"}), "same"),
        ):
            self.assert_refused(reply, "ACTION_PROHIBITED", reason)

        reply = officer.create(CLASS=ck.CKO_DATA, TOKEN=True, VALUE=b"known")
        self.assert_refused(reply, "FUNCTION_REJECTED", "role officer")
        self.assert_ok(officer.generate(aes, LABEL=b"new", **key))

    def test_an_operator_can_only_suspend_and_nobody_can_undo_a_revocation(self):
        operator = self.cluster.operator(self.user.token)
        officer = self.cluster.officer(self.user.token)
        key = self.user.generate_aes()

        self.assert_ok(operator.set_state("KEY_SUSPENDED", key))
        for state in ("KEY_ACTIVE", "KEY_DEACTIVATED", "KEY_COMPROMISED"):
            reply = operator.set_state(state, key)
            self.assert_refused(reply, "FUNCTION_REJECTED", "role operator")
        self.assert_refused(self.user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")

        self.assert_ok(officer.set_state("KEY_ACTIVE", key))
        self.assert_ok(self.user.encrypt(key))

        self.assert_ok(officer.set_state("KEY_COMPROMISED", key))
        self.assert_refused(officer.set_state("KEY_ACTIVE", key), "ACTION_PROHIBITED")
        self.assert_refused(operator.set_state("KEY_SUSPENDED", key), "ACTION_PROHIBITED")
        self.assert_refused(self.user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")

    def test_only_a_resumption_lets_a_disabled_key_process_data(self):
        operator = self.cluster.operator(self.user.token)
        officer = self.cluster.officer(self.user.token)
        key, active = self.user.generate_aes(), self.user.generate_aes()

        def decrypt():
            return self.user.use("DECRYPT", key, mechanism("AES_ECB"), bytes(16))

        def allow_processing(admin, state, *keys, **fields):
            return admin.set_state(state, *keys, may_process=True, **fields)

        for _ in range(2):
            self.assert_ok(allow_processing(operator, "KEY_SUSPENDED", key))
            self.assert_ok(decrypt())

        (info,) = self.assert_ok(officer.set_state("KEY_SUSPENDED", key)).key_list.keys
        for reply, expected in (
            (allow_processing(operator, "KEY_SUSPENDED", key), "FUNCTION_REJECTED"),
            (
                allow_processing(operator, "KEY_SUSPENDED", fingerprint=info.fingerprint),
                "FUNCTION_REJECTED",
            ),
            (allow_processing(operator, "KEY_SUSPENDED", active, key), "ARGUMENTS_BAD"),
            (allow_processing(officer, "KEY_DEACTIVATED", key), "ACTION_PROHIBITED"),
        ):
            self.assert_refused(reply, expected)
        self.assert_refused(decrypt(), "KEY_FUNCTION_NOT_PERMITTED")

        self.assert_ok(officer.set_state("KEY_COMPROMISED", key))
        self.assert_ok(allow_processing(officer, "KEY_COMPROMISED", fingerprint=info.fingerprint))
        self.assert_ok(decrypt())
        self.assert_refused(self.user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")
        self.assertEqual(self.cluster.final_audit_records("key.resume")[-1]["rv"], 0)

    def test_a_key_list_shows_labels_but_no_values(self):
        value = os.urandom(32)
        self.user.import_secret(value, LABEL=b"private label", SENSITIVE=False, EXTRACTABLE=True)

        for identity in ("operator/ops", "officer/officer", "server/a"):
            reply = self.cluster.connect(identity, self.user.token).call(key_list={})
            self.assertIn(b"private label", reply.SerializeToString())
            self.assertNotIn(value, reply.SerializeToString())

    def test_a_snapshot_shows_attributes_but_no_key_pin_or_private_value(self):
        key_value = os.urandom(32)
        data = {"CLASS": ck.CKO_DATA, "TOKEN": True}
        self.user.import_secret(key_value, LABEL=b"private label")
        self.assert_ok(self.user.create(PRIVATE=True, VALUE=b"private value", **data))
        self.assert_ok(self.user.create(PRIVATE=False, VALUE=b"public value", **data))

        snapshot = self.assert_ok(self.cluster.operator().call(backup={})).backup.data

        for visible in (b"private label", b"public value"):
            self.assertIn(visible, snapshot)
        for secret in (key_value, b"private value", USER_PIN, SO_PIN):
            self.assertNotIn(secret, snapshot)

    def test_a_backup_offset_cannot_reach_server_memory(self):
        operator = self.cluster.operator()

        for offset in (2**64 - 2048, 2**64 - 1, 2**62, 2**20):
            self.assert_refused(operator.call(backup={"offset": offset}), "ARGUMENTS_BAD")
        self.assert_ok(operator.call(backup={"offset": 0}))

    def test_an_operator_cannot_commit_an_unknown_feature_level(self):
        operator = self.cluster.operator()
        level = self.cluster.status().feature_level

        self.assert_refused(operator.call(cluster_upgrade={"level": 99}), "FUNCTION_NOT_SUPPORTED")
        self.assert_ok(operator.call(cluster_upgrade={"level": level}))
