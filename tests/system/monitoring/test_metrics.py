# SPDX-License-Identifier: Apache-2.0
"""What the metrics count, and that hostile clients cannot multiply them."""

import time

from fixture.backup import take_backup
from fixture.case import ClusterTest
from fixture.cluster import TEST_POLICY
from fixture.enrollment import enroll, revoke, succeeded
from fixture.environment import wait_until
from fixture.messages import GCM
from fixture.rotation import GCM_ONLY
from .monitoring_case import samples, total

NAMES_MAX = 200
NAMES_PER_OWNER = 32
EXPIRIES_MAX = 32
DAY_S = 86400


class Metrics(ClusterTest):
    def start(self, **options):
        self.cluster = self.start_cluster(**options)
        self.auditor = self.cluster.auditor()

    def total(self, name, **labels):
        return total(self.auditor, name, **labels)

    def values_of(self, label, name):
        return {labels[label] for labels, _ in samples(self.auditor, name)}

    def expiries(self):
        rows = samples(self.auditor, "client_certificate_expiry_timestamp_seconds")
        return {labels["identity"]: round((value - time.time()) / DAY_S) for labels, value in rows}

    def use_certificate(self, name, days):
        """Issues a certificate with a new key for a client, and makes a request with it."""
        options = ["--ca-dir", self.cluster.directory / "pki", f"client/{name}"]
        self.cluster.run_offline("pki", "issue", *options, "--days", str(days), "--force")
        self.cluster.connect(f"client/{name}").list_tokens()

    def test_unwrapping_counts_as_decryption(self):
        self.start()
        user = self.cluster.new_token()
        key = user.generate_aes(WRAP=True, UNWRAP=True, ENCRYPT=False, DECRYPT=False)

        self.assert_refused(user.unwrap(key, bytes(40)), "WRAPPED_KEY_INVALID")
        self.assertEqual(self.total("decryptions_total", outcome="error"), 1)

    def test_operations_are_counted_by_outcome_token_and_identity(self):
        self.start()
        user = self.cluster.new_token("pay")
        key = user.generate_aes()

        ciphertext = self.assert_ok(user.encrypt(key, GCM)).use.data
        for data in (ciphertext, ciphertext, bytes(len(ciphertext))):
            user.use("DECRYPT", key, GCM, data)
        self.assert_refused(user.call(metrics={}), "FUNCTION_REJECTED", "role client")

        for outcome, count in (("success", 2), ("error", 1), ("denied", 0)):
            labels = {"operation": "decrypt", "outcome": outcome}
            self.assertEqual(self.total("decryptions_total", outcome=outcome), count)
            self.assertEqual(self.total("token_operations_total", token="pay", **labels), count)
            self.assertEqual(
                self.total("identity_operations_total", identity="client/app", **labels), count
            )

        self.assertEqual(self.total("requests_total", operation="metrics", outcome="denied"), 1)
        self.assertEqual(self.total("denials_total"), 1)

        buckets = samples(self.auditor, "request_duration_seconds_bucket", operation="use")
        self.assertEqual(buckets[-1], ({"operation": "use", "le": "+Inf"}, 4))
        self.assertGreater(self.total("request_duration_seconds_sum", operation="use"), 0)

        records = self.cluster.final_audit_records("metrics")
        self.assertEqual(len(records), 1, "only the denial is audited")

    def test_a_server_without_a_lease_still_answers(self):
        cluster = self.start_cluster(3)
        auditor = cluster.auditor()

        for server in cluster.servers[1:]:
            server.kill()
        wait_until(lambda: total(auditor, "healthy") == 0, "the lease has ended")

        self.assertEqual(total(auditor, "raft_has_quorum"), 0)
        self.assertEqual(total(auditor, "member_up", member="b"), 0)
        self.assertEqual(total(auditor, "member_is_voter"), 3)

    def test_rotations_are_counted_and_a_suspended_key_becomes_overdue(self):
        self.start()
        user = self.cluster.new_token()
        officer = self.cluster.officer(user.token)
        user.generate_aes(LABEL=b"auto-rotated", **GCM_ONLY)
        stuck = user.generate_aes(LABEL=b"auto-stuck", **GCM_ONLY)

        self.assert_ok(user.rotate(user.generate_aes(LABEL=b"manual", **GCM_ONLY), "VERSIONED"))
        self.assertEqual(self.total("rotations_total", trigger="request"), 1)
        self.assertEqual(self.total("rotations_total", trigger="schedule"), 0)

        self.assert_ok(officer.set_state("KEY_SUSPENDED", stuck))
        rotation = "{mode: versioned, every: 3s}"
        classes = f"classes:\n  auto: {{label: auto-*, rotation: {rotation}}}\n"
        self.cluster.apply_policy(TEST_POLICY + classes)
        wait_until(lambda: self.total("rotations_total", trigger="schedule"), "a key is rotated")
        wait_until(lambda: self.total("rotations_overdue") == 1, "the suspended key is overdue")

        self.assert_ok(officer.set_state("KEY_ACTIVE", stuck))
        wait_until(lambda: self.total("rotations_overdue") == 0, "it is rotated too")

    def test_the_last_backup_is_reported(self):
        self.start()
        self.cluster.new_token().generate_aes()
        self.assertEqual(self.total("backup_timestamp_seconds"), 0)
        self.assertEqual(self.total("keys_since_backup"), 1)

        before = time.time()
        take_backup(self.cluster)
        self.assertGreaterEqual(self.total("backup_timestamp_seconds"), before - 1)
        self.assertEqual(self.total("keys_since_backup"), 0)

    def test_only_the_latest_unrevoked_certificate_of_a_client_counts(self):
        self.start()
        enroll(self.cluster, "client/enrolled", "--days", "5")
        self.use_certificate("offline", 3)
        wait_until(lambda: self.expiries().get("client/offline") == 3, "the certificate is seen")
        self.assertEqual(self.expiries()["client/enrolled"], 5)

        self.use_certificate("offline", 90)
        wait_until(lambda: self.expiries()["client/offline"] == 90, "it is superseded")

        for identity in ("client/enrolled", "client/offline"):
            succeeded(revoke(self.cluster, identity))
            self.assertNotIn(identity, self.expiries())

    def test_many_identities_share_the_other_series(self):
        self.start()
        for i in range(NAMES_MAX + 10):
            self.use_certificate(f"app-{i}", 300 - i)

        names = self.values_of("identity", "identity_operations_total")
        self.assertEqual(len(names - {"other"}), NAMES_MAX)
        self.assertGreaterEqual(self.total("identity_operations_total", identity="other"), 10)

        def has_seen_the_last():
            self.cluster.connect(f"client/app-{NAMES_MAX + 9}").list_tokens()
            return min(self.expiries().values(), default=0) == 300 - (NAMES_MAX + 9)

        wait_until(has_seen_the_last, "the certificate that expires first is listed")
        self.assertEqual(len(self.expiries()), EXPIRIES_MAX)

    def test_a_client_that_keeps_renaming_its_token_fills_only_its_share(self):
        self.start()
        rival = self.cluster.connect("client/rival")
        slot = None

        for i in range(NAMES_MAX + 10):
            rival.token = None
            rival.token = self.assert_ok(rival.init_token(f"junk-{i}", slot)).token_init.token
            slot = rival.token.slot
            rival.find()
        self.cluster.new_token("honest")

        names = self.values_of("token", "token_operations_total")
        self.assertEqual(len(names - {"honest", "other"}), NAMES_PER_OWNER)
        self.assertLessEqual({"honest", "other"}, names)
