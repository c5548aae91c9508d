# SPDX-License-Identifier: Apache-2.0
"""A client can neither block a revocation nor steer it to another key."""

import json

from fixture import TEST_POLICY, ClusterTest, made


class KeySelection(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(policy=TEST_POLICY)
        self.user = self.cluster.new_token()
        self.without_pin = self.cluster.connect("client/other", self.user.token)
        self.public, self.private = self.user.generate_ec({"LABEL": b"prod"}, LABEL=b"prod")

    def key_command(self, command, *arguments, succeeds=True):
        config = self.cluster.directory / "officer.conf"
        arguments = ["key", command, "--token", "shared", *arguments]
        result = self.cluster.keymoot(*arguments, config=config)
        self.assertEqual(result.returncode == 0, succeeds, result.stdout + result.stderr)
        return result

    def fingerprint(self, key):
        listing = self.key_command("list", "--object", key.id.hex(), "--json")
        return json.loads(listing.stdout)["keys"][0]["fingerprint"]

    def assert_stopped(self, reply):
        self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_key_that_moves_after_the_listing_is_revoked_and_audited(self):
        fingerprint = self.fingerprint(self.private)
        moved = made(self.user.copy(self.private, LABEL=b"moved"))
        self.assert_ok(self.user.destroy(self.private))
        request = {
            "ids": [self.private.id],
            "fingerprint": bytes.fromhex(fingerprint),
            "state": "KEY_COMPROMISED",
        }

        self.assert_ok(self.cluster.officer(self.user.token).call(key_state=request))
        self.assert_stopped(self.user.sign(moved))

        records = json.dumps(self.cluster.final_audit_records("key.revoke"))
        self.assertIn(fingerprint, records)
        self.assertIn(moved.id.hex(), records)

    def test_the_state_of_a_key_without_objects_can_change(self):
        value = bytes(range(32))
        key = self.user.import_secret(value, TOKEN=True)
        selection = ("--fingerprint", self.fingerprint(key))
        self.assert_ok(self.user.destroy(key))

        result = self.key_command("suspend", *selection, succeeds=False)
        self.assertIn("the state is recorded", result.stderr)
        key = self.user.import_secret(value, TOKEN=True)
        self.assert_stopped(self.user.encrypt(key))

        self.key_command("resume", *selection)
        self.assert_ok(self.user.encrypt(key))

        self.key_command("revoke", "--yes", *selection)
        self.assert_ok(self.user.destroy(key))
        result = self.key_command("resume", *selection, succeeds=False)
        self.assertIn("cannot return to a less restrictive state", result.stderr)

    def test_many_copies_do_not_block_a_revocation(self):
        for _ in range(70):
            self.assert_ok(self.without_pin.copy(self.public))

        self.key_command("revoke", "--yes", "--label", "prod")
        self.assert_stopped(self.user.sign(self.private))

    def test_a_label_of_two_keys_is_refused(self):
        _, old = self.user.generate_ec({"LABEL": b"old"}, LABEL=b"old")
        self.assert_ok(self.without_pin.copy(self.public, LABEL=b"old"))

        result = self.key_command("revoke", "--yes", "--label", "old", succeeds=False)
        self.assertIn(self.fingerprint(old), result.stdout)

        self.key_command("revoke", "--yes", "--fingerprint", self.fingerprint(old))
        self.assert_stopped(self.user.sign(old))
        self.assert_ok(self.user.sign(self.private))

    def test_a_label_of_only_a_public_key_is_refused(self):
        self.assert_ok(self.without_pin.set(self.public, LABEL=b"old"))

        result = self.key_command("revoke", "--yes", "--label", "old", succeeds=False)
        self.assertIn("only a public key", result.stderr)
        self.assert_ok(self.user.sign(self.private))

    def test_a_client_cannot_revoke_by_fingerprint(self):
        fingerprint = bytes.fromhex(self.fingerprint(self.private))

        self.user.call(key_state={"fingerprint": fingerprint, "state": "KEY_COMPROMISED"})
        self.assert_ok(self.user.sign(self.private))
