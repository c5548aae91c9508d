# SPDX-License-Identifier: Apache-2.0
"""The operations that each certificate role may request, and the data that it can read."""

import os

from fixture import SO_PIN, USER_PIN, ClusterTest, ck, outcome, wire

# Deliberately not read from the server's table: widening that table must fail a test.
PERMITTED = {
    "client": """token_list server_list client_register token_init pin_init pin_set login
        object_create object_copy object_destroy object_set object_get object_find
        key_generate key_pair_generate key_derive key_wrap key_unwrap key_encapsulate
        key_decapsulate use batch progress random""",
    "operator": """token_list server_list client_register key_list key_state token_set
        backup backup_done master_key_status master_key_change
        cluster_status cluster_add cluster_remove cluster_assign cluster_auto_promote
        cluster_move cluster_set cluster_transfer cluster_upgrade
        hsm_retire hsm_reset hsm_survey policy_get
        alert_list""",
    "officer": """token_list server_list client_register key_list key_state token_set
        cluster_status master_key_status policy_get policy_apply
        alert_list alert_clear""",
    "server": "token_list key_list hsm_check hsm_survey hsm_list hsm_adopt hsm_remove",
    "auditor": """token_list server_list key_list cluster_status master_key_status
        policy_get alert_list""",
    "custodian": "",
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

    def test_operators_and_officers_can_suspend_but_not_undo_a_revocation(self):
        for identity in ("operator/ops", "officer/officer"):
            admin = self.cluster.connect(identity, self.user.token)
            key = self.user.generate_aes()

            self.assert_ok(admin.set_state("KEY_SUSPENDED", key))
            self.assert_refused(self.user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")
            self.assert_ok(admin.set_state("KEY_ACTIVE", key))
            self.assert_ok(self.user.encrypt(key))

            self.assert_ok(admin.set_state("KEY_COMPROMISED", key))
            self.assert_refused(admin.set_state("KEY_ACTIVE", key), "ACTION_PROHIBITED")
            self.assert_refused(self.user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED")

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
