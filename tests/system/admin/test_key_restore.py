# SPDX-License-Identifier: Apache-2.0
"""`keymoot key restore` brings single keys and secrets back into the running cluster."""

import copy
import os
import re
from unittest import mock

import pytest

from fixture import BUILD, SO_PIN, USER_PIN, attribute, ck, is_ok, keyset, made, master_key
from fixture.approval import ApprovalTest, entry, id_in
from fixture.backup import backup_object, redescribed, restore, take_backup
from fixture.cluster import Cluster
from fixture.enrollment import succeeded
from fixture.interrupt import interruptions
from fixture.rotation import GCM_ONLY, RotationTest, new_version

pytestmark = pytest.mark.regression

WWW = {"LABEL": b"www"}


class Steps:
    def try_restore(self, backup, *options, officer="officer/officer"):
        arguments = ["--from", backup.path, "--token", "shared", "--timeout", "100", "--yes"]
        config = self.cluster.config(officer)
        command = ["key", "restore", *arguments, *options]
        return self.cluster.keymoot(*command, config=config, stdin=backup.shares)

    def restore(self, *arguments):
        process = succeeded(self.try_restore(*arguments))
        return process.stdout + process.stderr

    def refusal(self, *arguments, status=4, **options):
        process = self.try_restore(*arguments, **options)
        self.assertEqual(process.returncode, status, process.stdout + process.stderr)
        return process.stderr

    def recreate_token(self):
        officer = self.cluster.officer()
        deletion = {"token": self.user.token.id, "instance": self.user.token.instance}
        self.assert_ok(officer.call(token_delete=deletion))

        body = {"label": "shared", "owner": "client/app", "so_pin": SO_PIN, "user_pin": USER_PIN}
        self.assert_ok(officer.call(token_create=body))
        self.log_in()

    def log_in(self):
        tokens = self.cluster.officer().list_tokens().tokens
        (token,) = [each for each in tokens if each.label == "shared"]
        self.user = self.cluster.connect(token=token).login()
        self.officer = self.cluster.officer(token)


class RestoreTest(Steps, RotationTest):
    def rotated(self, label, n_versions):
        """Returns a transparent key, and a ciphertext of each version."""
        key = self.user.generate_aes(LABEL=label, EXTRACTABLE=False, **GCM_ONLY)
        ciphertexts = [self.encrypt(key)]
        while len(ciphertexts) < n_versions:
            self.assert_ok(self.user.rotate(key, "TRANSPARENT"))
            ciphertexts.append(self.encrypt(key))
        return key, ciphertexts

    def assert_decrypts(self, key, ciphertexts):
        for ciphertext in ciphertexts:
            self.assert_ok(self.decrypt(key, ciphertext))

    def found(self, **attributes):
        return {each.id for each in self.assert_ok(self.user.find(**attributes)).objects.objects}

    def secret(self, name, version=0):
        return attribute(made(self.user.get_secret(name, version)), "VALUE")


class Versions(RestoreTest):
    def test_a_key_returns_with_its_versions_and_nothing_else_changes(self):
        self.start()
        key, ciphertexts = self.rotated(b"data", 40)  # more than one request holds
        unwanted = self.user.generate_aes(LABEL=b"unwanted")
        backup = take_backup(self.cluster)

        newer = self.user.generate_aes()
        self.assert_ok(self.user.rotate(key))
        for each in (key, unwanted):
            self.assert_ok(self.user.destroy(each))

        self.assertIn("unwanted", self.restore(backup, "--all", "--dry-run"))
        self.assertIn("whole key", self.refusal(backup, "--label", "data", "--version", "2"))
        self.assertEqual(self.found(), {newer.id})

        self.assertIn("Restored 40 of 40", self.restore(backup, "--label", "data"))
        self.assertIn("already", self.restore(backup, "--label", "data"))
        self.cluster.restart()
        self.log_in()
        self.assertEqual(self.found(), {key.id, newer.id})
        self.assertEqual(self.current(b"data"), 40)
        self.assert_decrypts(key, ciphertexts)

        # Version 41 is lost, and its number is not given again.
        self.assertGreater(new_version(self.user.rotate(key)).key_version, 1000)
        self.assertEqual(self.current(b"data"), 40, "a restored version is in a backup")

    def test_a_pair_joins_the_versions_that_were_made_after_the_backup(self):
        self.start()
        _, key = self.user.generate_ec(WWW, **WWW)
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.rotate(key, "STAGED"))
        self.assert_ok(self.user.promote(key, 2))
        current = self.found(**WWW)
        self.assert_ok(self.user.destroy_key(key, version=1))

        self.assertIn("Restored 2 of 2", self.restore(backup, "--label", "www", "--version", "1"))
        self.assertEqual(self.found(**WWW), current)
        self.assert_ok(self.user.sign(key))

        self.assert_ok(self.user.destroy_key(key))
        self.assertEqual(self.found(), set())

    def test_a_public_key_keeps_its_own_label(self):
        self.start()
        public, _ = self.user.generate_ec({"LABEL": b"www.pub"}, **WWW)
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.destroy(public))

        self.restore(backup, "--all")
        self.assertEqual(self.found(LABEL=b"www.pub"), {public.id})

    def test_a_cluster_that_was_restored_gets_versions_from_a_newer_backup(self):
        self.start()
        key, ciphertexts = self.rotated(b"data", 1)
        older = take_backup(self.cluster)
        self.assert_ok(self.user.rotate(key, "TRANSPARENT"))
        ciphertexts.append(self.encrypt(key))
        revoked = self.user.generate_aes()
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", revoked))
        newer = take_backup(self.cluster)

        restore(self.cluster, older)
        self.log_in()
        self.restore(newer, "--all")
        self.assert_decrypts(key, ciphertexts)
        self.assert_refused(self.user.encrypt(revoked), "KEY_FUNCTION_NOT_PERMITTED", "revoked")

    def test_a_rotation_leaves_room_for_the_versions_of_a_newer_backup(self):
        self.start()
        key, ciphertexts = self.rotated(b"data", 1)
        older = take_backup(self.cluster)
        self.assert_ok(self.user.rotate(key, "TRANSPARENT"))
        ciphertexts.append(self.encrypt(key))
        newer = take_backup(self.cluster)
        self.assert_ok(self.user.destroy(key))

        self.restore(older, "--all")
        self.assert_ok(self.user.rotate(key, "TRANSPARENT"))
        ciphertexts.append(self.encrypt(key))
        for options in (["--dry-run"], []):
            output = self.restore(newer, "--all", *options)
            self.assertIn("version 2 of 'data' is not current", output)
        self.assert_decrypts(key, ciphertexts)

    def test_the_version_that_the_backup_has_activated_is_current(self):
        self.start("classes:\n  a: {label: a, rotation: {mode: transparent, backup_first: true}}\n")
        key, _ = self.rotated(b"a", 2)
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.destroy(key))

        for options in (["--dry-run"], []):
            self.assertIn("until a current", self.restore(backup, "a", "--version", "1", *options))
        self.restore(backup, "--label", "a")
        self.assertEqual(self.current(b"a"), 2)

    def test_a_secret_returns_below_the_value_that_has_replaced_it(self):
        self.start()
        self.assert_ok(self.user.put_secret("db", b"old"))
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.call(key_destroy={"key": {"secret": "db"}}))
        self.assert_ok(self.user.put_secret("db", b"new"))

        self.restore(backup, "--secret", "db")
        self.assertEqual((self.secret("db", 1), self.secret("db")), (b"old", b"new"))

    def test_a_label_that_is_taken_is_reported(self):
        self.start("classes:\n  cards: {label: card-*, require: {unique: true}}\n")
        keys = [self.user.generate_aes(LABEL=label) for label in (b"card-1", b"plain")]
        backup = take_backup(self.cluster)
        for key in keys:
            self.assert_ok(self.user.destroy(key))
            self.user.generate_aes(LABEL=attribute(key, "LABEL"))

        refusal = self.refusal(backup, "--label", "plain", "--new-label", "card-2")
        self.assertIn("another class", refusal)
        self.assertIn("--new-label", self.refusal(backup, "--label", "card-1", "--dry-run"))
        self.assertEqual(self.refusal(backup, "--all").count("leaving out"), 2)

        self.restore(backup, "--label", "card-1", "--new-label", "old")
        self.assertEqual(self.versions(b"old")[1].key_class, "cards")
        self.assert_ok(self.user.encrypt(keys[0]))

    def test_data_objects_do_not_hide_the_key_that_has_a_label(self):
        self.start()
        old = self.user.generate_aes(LABEL=b"plain")
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.destroy(old))

        self.user.generate_aes(LABEL=b"plain")
        for _ in range(500):  # many pages of the search, which is in the order of the random ids
            self.assert_ok(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, LABEL=b"plain"))

        self.assertIn("--new-label", self.refusal(backup, "--label", "plain"))

    def test_names_that_are_taken_stay_with_the_live_objects(self):
        self.start()

        def data(**names):
            return made(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, VALUE=b"v", **names))

        def pair(**names):
            return self.user.generate_ec(names, **names)[1]

        def certificate(**names):
            kind = {"CLASS": ck.CKO_CERTIFICATE, "CERTIFICATE_TYPE": ck.CKC_X_509}
            return made(self.user.create(**kind, TOKEN=True, SUBJECT=b"s", VALUE=b"v", **names))

        aes = self.user.generate_aes
        cases = {  # the label and CKA_ID in the backup, and those of the object that is live
            "label": (aes, {"ID": b"1"}, {"LABEL": b"label", "ID": b"2"}),
            "id": (aes, {"ID": b"3"}, {"LABEL": b"other", "ID": b"3"}),
            "pair": (pair, {"ID": b"4"}, {"LABEL": b"pair", "ID": b"4"}),
            "data": (data, {}, {"LABEL": b"data"}),
            "ca": (certificate, {"ID": b"5"}, {"LABEL": b"ca", "ID": b"5"}),
        }
        for label, (make, old, _) in cases.items():
            make(LABEL=label.encode(), **old)
        earlier = aes(LABEL=b"renamed-later")
        aes(LABEL=b"renamed")
        twins = {aes(LABEL=b"twin", ID=b"6").id for _ in range(50)}  # more than one request holds
        for cka_id in b"7", b"8":
            aes(LABEL=b"couple", ID=cka_id)
        kept = {earlier.id, pair(LABEL=b"signer", ID=b"9").id}
        backup = take_backup(self.cluster)

        for each in self.found() - kept:
            self.assert_ok(self.user.call(object_destroy={"id": each}))
        for make, _, live in cases.values():
            make(**live)
        self.assert_ok(self.user.set(earlier, LABEL=b"renamed"))
        names = [{name: value} for *_, live in cases.values() for name, value in live.items()]
        names.append({"LABEL": b"renamed"})
        before = [self.found(**name) for name in names]

        for label in (*cases, "renamed"):
            with self.subTest(label):
                for options in (["--dry-run"], []):
                    self.assertIn("--new-label", self.refusal(backup, label, *options))
                self.assertIn("Restored", self.restore(backup, label, "--new-label", f"{label}-1"))

        self.assertEqual([self.found(**name) for name in names], before)
        self.assertEqual(self.found(LABEL=b"label-1"), self.found(ID=b"1"))
        halves = self.assert_ok(self.user.find(LABEL=b"pair-1")).objects.objects
        self.assertEqual(self.found(ID=attribute(halves[0], "ID")), {half.id for half in halves})

        self.restore(backup, "twin")
        self.assertEqual(self.found(LABEL=b"twin"), twins)

        # Once a key is alone under its label, the other one must not join it, nor take a new
        # label that a key of another class has.
        self.restore(backup, "--id", b"7".hex())
        for options in [], ["--new-label", "signer"]:
            self.assertIn("ambiguous", self.refusal(backup, "--id", b"8".hex(), *options))


class States(RestoreTest):
    def test_a_deleted_token_is_refilled_and_revocations_hold(self):
        self.start()
        key, ciphertexts = self.rotated(b"data", 2)
        revoked = self.user.generate_aes()
        self.user.generate_ec(WWW, **WWW)
        for is_private in (False, True):
            made(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, PRIVATE=is_private, VALUE=b"v"))
        leaked = made(self.user.put_secret("db", b"leaked"))
        self.assert_ok(self.user.put_secret("db", b"good"))
        backup = take_backup(self.cluster)

        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", revoked))
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", leaked, version=1))
        before = self.found()
        self.recreate_token()

        for options in (["--dry-run"], []):
            output = self.restore(backup, "--all", *options)
            self.assertIn("'db' is in the state compromised", output)
        self.assertEqual(self.found(), before)
        self.assert_decrypts(key, ciphertexts)
        self.assertEqual(self.secret("db"), b"good")
        for reply in (self.user.encrypt(revoked), self.user.get_secret("db", 1)):
            self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", "revoked")
        self.assert_ok(self.user.put_secret("db", b"next"))

    def test_a_revocation_reaches_the_versions_that_were_destroyed_before_it(self):
        self.start()
        _, first = self.user.generate_ec(WWW, **WWW)
        self.assert_ok(self.user.put_secret("db", b"one"))
        older = take_backup(self.cluster)

        second = new_version(self.user.rotate(first, "STAGED"))
        self.assert_ok(self.user.promote(first, 2))
        secret = made(self.user.put_secret("db", b"two"))
        for each in (second, secret):
            self.assert_ok(self.user.destroy_key(each, version=1))
            self.assert_ok(self.officer.set_state("KEY_COMPROMISED", each))

        self.assert_ok(self.user.put_secret("db", b"after the revocation"))
        newer = take_backup(self.cluster)
        self.recreate_token()

        self.restore(older, "--all")
        self.restore(newer, "--all")
        for reply in (self.user.sign(first), self.user.sign(second), self.user.get_secret("db", 1)):
            self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", "revoked")
        self.assert_refused(self.user.get_secret("db", 3), "KEY_FUNCTION_NOT_PERMITTED", "suspend")
        self.assert_ok(self.officer.set_state("KEY_ACTIVE", secret))
        self.assertEqual(self.secret("db", 3), b"after the revocation")
        self.assertEqual(len(self.found(**WWW)), 2)

    def test_a_revocation_reaches_the_copy_of_a_destroyed_version(self):
        self.start()
        _, first = self.user.generate_ec(WWW, **WWW)
        duplicate = made(self.user.copy(first, LABEL=b"copy"))
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.destroy(duplicate))
        second = new_version(self.user.rotate(first, "STAGED"))
        self.assert_ok(self.user.promote(first, 2))
        self.assert_ok(self.user.destroy_key(second, version=1))
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", second))

        self.restore(backup, "--label", "copy")
        self.assert_refused(self.user.sign(duplicate), "KEY_FUNCTION_NOT_PERMITTED", "suspended")

    def test_an_id_that_is_given_as_a_fingerprint_changes_nothing(self):
        self.start()
        secret = made(self.user.put_secret("db", b"one"))
        _, first = self.user.generate_ec(WWW, **WWW)
        second = new_version(self.user.rotate(first, "STAGED"))
        backup = take_backup(self.cluster)

        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", secret, version=1))
        self.assert_ok(self.officer.destroy_key(secret))
        self.assert_ok(self.user.destroy_key(first, version=2))
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", first))

        # The series has the id of its first version.
        for state in ("KEY_SUSPENDED", "KEY_ACTIVE"):
            for each in (secret, first):
                self.assert_ok(self.officer.set_state(state, fingerprint=each.id))

        self.restore(backup, "--all")
        for reply in (self.user.get_secret("db"), self.user.sign(second)):
            self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", "suspended")

    def test_revoking_the_first_version_does_not_end_the_suspension_of_the_key(self):
        self.start()
        _, first = self.user.generate_ec(WWW, **WWW)
        older = take_backup(self.cluster)
        second = new_version(self.user.rotate(first, "STAGED"))
        newer = take_backup(self.cluster)
        self.assert_ok(self.officer.destroy_key(first))

        self.restore(older, "--all")
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", first))
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", first, version=1))
        self.restore(newer, "--all")
        self.assert_refused(self.user.sign(second), "KEY_FUNCTION_NOT_PERMITTED", "suspended")

    def test_a_copy_in_the_token_gets_the_revocation_of_a_restored_version(self):
        self.start()
        _, first = self.user.generate_ec(WWW, **WWW)
        second = new_version(self.user.rotate(first, "STAGED"))
        duplicate = made(self.user.copy(second, LABEL=b"copy"))
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.destroy_key(first, version=2))
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", first))

        self.restore(backup, "--all")
        self.assertEqual(self.versions(b"copy")[1].state, self.versions(b"www")[1].state)
        self.assert_refused(self.user.sign(duplicate), "KEY_FUNCTION_NOT_PERMITTED", "revoked")

    def test_the_audit_log_names_the_versions_and_copies_that_fit(self):
        self.start()
        _, first = self.user.generate_ec(WWW, **WWW)
        for version in 2, 3:
            self.assert_ok(self.user.rotate(first, "STAGED"))
            self.assert_ok(self.user.promote(first, version))
        for _ in range(130):
            made(self.user.copy(first))
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", first))

        records = self.cluster.final_audit_records("key.suspend")
        (proposal,) = [each for each in records if "more_objects" in str(each)]
        roles = [each["role"] for each in proposal["objects"]]
        self.assertEqual(roles, 2 * ["key"] + 4 * ["version"] + 122 * ["copy"])

    def test_a_past_suspension_does_not_stop_a_revoked_version_from_decrypting(self):
        self.start()
        key, ciphertexts = self.rotated(b"data", 3)
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.destroy_key(key, version=2))
        self.assert_ok(self.officer.set_state("KEY_DEACTIVATED", key, may_process=True))
        for state in ("KEY_SUSPENDED", "KEY_ACTIVE"):
            self.assert_ok(self.officer.set_state(state, key))

        self.restore(backup, "--all")
        self.assert_decrypts(key, ciphertexts)

    def test_a_retired_version_shares_the_suspension_of_its_key(self):
        self.start()
        key, ciphertexts = self.rotated(b"data", 3)
        self.assert_ok(self.user.retire(key, 2))
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.destroy_key(key, version=2))
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", key))

        self.restore(backup, "--all")
        self.assertFalse(is_ok(self.decrypt(key, ciphertexts[1])))
        self.assert_ok(self.officer.set_state("KEY_ACTIVE", key))
        self.assert_decrypts(key, ciphertexts)

    def test_a_revocation_reaches_the_versions_that_only_a_newer_backup_has(self):
        self.start()
        _, first = self.user.generate_ec(WWW, **WWW)
        older = take_backup(self.cluster)
        second = new_version(self.user.rotate(first, "STAGED"))
        newer = take_backup(self.cluster)
        self.assert_ok(self.user.destroy_key(first))

        self.restore(older, "--all")
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", first))
        self.assert_ok(self.officer.rotate(first, "STAGED"))
        for state in ("KEY_SUSPENDED", "KEY_ACTIVE"):
            self.assert_ok(self.officer.set_state(state, first))

        self.restore(newer, "--all")
        self.assert_refused(self.user.sign(second), "KEY_FUNCTION_NOT_PERMITTED", "compromised")
        resumption = self.officer.set_state("KEY_ACTIVE", second, version=2)
        self.assert_refused(resumption, "ACTION_PROHIBITED", "revoked")

    def test_a_public_key_does_not_stop_its_private_key(self):
        self.start()
        _, first = self.user.generate_ec(WWW, **WWW)
        self.assert_ok(self.user.rotate(first, "STAGED"))
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", first))
        public, private = self.assert_ok(self.officer.rotate(first)).objects.objects
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.destroy(public))

        self.assertIn("Restored 1 of 1", self.restore(backup, "--all"))
        self.assert_ok(self.user.sign(private))

    def test_a_copy_does_not_stop_a_good_version(self):
        self.start()
        _, first = self.user.generate_ec(WWW, **WWW)
        self.assert_ok(self.user.rotate(first, "STAGED"))
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", first))
        good = new_version(self.officer.rotate(first))
        duplicate = made(self.user.copy(good, LABEL=b"copy"))
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.destroy(duplicate))

        self.assertIn("Restored 1 of 1", self.restore(backup, "--all"))
        self.assert_ok(self.user.sign(good))

    def test_a_public_key_does_not_bring_back_a_suspension_that_has_ended(self):
        self.start()
        public, private = self.user.generate_ec(WWW, **WWW)
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", private))
        backup = take_backup(self.cluster)
        self.assert_ok(self.officer.set_state("KEY_ACTIVE", private))
        self.assert_ok(self.user.destroy(public))

        self.assertIn("Restored 1 of 1", self.restore(backup, "--all"))
        self.assert_ok(self.user.sign(private))

    def test_a_restored_key_keeps_the_right_to_process(self):
        self.start()
        key, ciphertexts = self.rotated(b"data", 1)
        backup = take_backup(self.cluster)
        self.assert_ok(self.user.destroy(key))
        self.restore(backup, "--all")

        self.assert_ok(self.officer.set_state("KEY_DEACTIVATED", key, may_process=True))
        self.assert_ok(self.user.destroy(key))
        self.assertIn("deactivated", self.restore(backup, "--all"))
        self.assert_decrypts(key, ciphertexts)

    def test_a_revocation_is_not_left_behind_in_a_renamed_token(self):
        self.start()
        key = self.user.generate_aes()
        self.assert_ok(self.user.put_secret("db", b"one"))
        backup = take_backup(self.cluster)

        secret = made(self.user.put_secret("db", b"two"))
        self.assert_ok(self.user.destroy_key(secret, version=1))
        for each in (key, secret):
            self.assert_ok(self.officer.set_state("KEY_COMPROMISED", each))
        self.assert_ok(self.user.init_token("renamed", self.user.token.slot))
        user = self.cluster.new_token("shared")

        self.assertIn("revoked in another token", self.refusal(backup, "--all"))
        self.assert_refused(user.get_secret("db"), "KEY_FUNCTION_NOT_PERMITTED", "suspended")


class ProtectingKeys(RestoreTest):
    def test_the_master_key_was_rotated_and_then_retired(self):
        self.start()
        keys = {label: self.rotated(label, 1) for label in (b"one", b"two")}
        path = master_key.key_file(self.cluster.servers[0])
        backup = take_backup(self.cluster, "--master-key", path)
        for key, _ in keys.values():
            self.assert_ok(self.user.destroy(key))

        master_key.rotate(self.cluster)
        self.restore(backup, "--label", "one")
        master_key.retire(self.cluster)
        self.assertIn("--reseal", self.refusal(backup, "--label", "two"))
        wrong = self.cluster.directory / "wrong.key"
        master_key.write_key(wrong, bytes(range(32)).hex())
        self.assertIn("or wrong", self.refusal(backup, "--label", "two", "--reseal", wrong))
        self.restore(backup, "--label", "two", "--reseal", path)

        for key, ciphertexts in keys.values():
            self.assert_decrypts(key, ciphertexts)

    def test_resealing_takes_a_passphrase_but_no_backup_of_another_cluster(self):
        def lose_a_key(passphrase):
            self.cluster = Cluster(1)
            self.addCleanup(self.cluster.close)
            self.cluster.configure(False, {}, "")
            (server,) = self.cluster.servers
            master_key.use_own_file(server, passphrase, "passphrase-file")
            self.cluster.start()

            user = self.cluster.new_token()
            key = user.generate_aes(LABEL=b"one")
            backup = take_backup(self.cluster, "--master-key", master_key.key_file(server))
            self.assert_ok(user.destroy(key))
            return backup, f"passphrase-file:{master_key.key_file(server)}"

        foreign, _ = lose_a_key("the passphrase of another cluster")
        own, source = lose_a_key("the first passphrase of this cluster")
        master_key.rotate(self.cluster)

        self.assertIn("another cluster", self.refusal(foreign, "--all", "--reseal", source))
        self.restore(own, "--all", "--reseal", source)

    def test_the_key_set_was_rotated_and_then_retired(self):
        self.start(hsm=True)
        key, ciphertexts = self.rotated(b"one", 2)
        lost, _ = self.rotated(b"two", 1)
        backup = take_backup(self.cluster)
        for each in (key, lost):
            self.assert_ok(self.user.destroy(each))

        keyset.rotate(self.cluster)
        self.restore(backup, "--label", "one")
        keyset.wait_until_moved(self.cluster, self.cluster.servers[0], 2)
        take_backup(self.cluster)
        keyset.retire(self.cluster)

        self.assert_decrypts(key, ciphertexts)
        self.assertIn("key set that is retired", self.refusal(backup, "--label", "two"))


class HostileOfficer(Steps, ApprovalTest):
    def test_an_approval_covers_the_objects_that_it_shows(self):
        self.start(entry("resume"))
        keys = [self.user.generate_aes(LABEL=label) for label in (b"card-1", b"card-2")]
        backup = take_backup(self.cluster)
        for key in keys:
            self.assert_ok(self.user.destroy(key))

        self.assertIn("role", self.refusal(backup, "--all", officer="operator/ops", status=11))
        approval = id_in(self.refusal(backup, "--label", "card-1", status=13))
        description = "\n".join(self.show(approval)["description"])
        self.assertEqual(re.findall(r"'card-.*", description), ["'card-1', class cardholder"])

        self.approve(approval)
        for options in (["--all"], ["--label", "card-1", "--new-label", "x"]):
            self.assertNotEqual(id_in(self.refusal(backup, *options, status=13)), approval)
        self.restore(backup, "--label", "card-1")
        self.assert_ok(self.user.encrypt(keys[0]))

        self.assert_ok(self.user.destroy(keys[0]))
        self.assertNotEqual(id_in(self.refusal(backup, "--label", "card-1", status=13)), approval)
        self.assertIn(keys[0].id.hex(), str(self.cluster.final_audit_records("key.restore")))

    def test_new_pins_need_their_approval(self):
        self.start(entry("reset-pin"))
        self.user.generate_aes()
        backup = take_backup(self.cluster)
        self.recreate_token()

        shown = self.show(id_in(self.refusal(backup, "--all", status=13)))
        self.assertIn("other PINs", shown["description"][-1])

    def test_an_object_can_be_neither_altered_nor_moved(self):
        self.start(entry("invite"))
        other = self.cluster.new_token("other").token
        pair = self.user.generate_ec(WWW, **WWW)
        public, private = (backup_object(self.cluster, key) for key in pair)
        self.assert_ok(self.user.destroy_key(pair[1]))

        def send(original, to=self.user.token, **changes):
            altered = copy.deepcopy(original)
            altered.MergeFrom(type(original)(**changes))
            body = {"objects": [altered.SerializeToString()]}
            return self.cluster.officer(to).call(key_restore=body)

        for reply in (
            send(public, record={"metadata": public.record.metadata.replace(b"www", b"xxx")}),
            send(private, description=redescribed(private, place={"number": 2})),
            send(private, other, description=redescribed(private, token="other")),
        ):
            self.assert_refused(reply, "ARGUMENTS_BAD", "altered")

        newer = send(private, description=private.description + b"\xc0\x0c\x01")  # field 200
        self.assert_refused(newer, "FUNCTION_NOT_SUPPORTED", "upgrade the servers")

        self.assert_refused(send(private, other), "ARGUMENTS_BAD", "the label that it had")
        damaged = {"seal": private.record.seal[:-1]}
        self.assert_refused(send(private, record=damaged), "ACTION_PROHIBITED")
        self.assert_ok(send(private))
        self.assert_ok(self.user.sign(pair[1]))


class Interrupted(RestoreTest):
    @mock.patch.dict(os.environ, INTERRUPT_SENDS="1")
    def test_the_command_is_killed_before_each_request_and_repeated(self):
        self.start()
        key, ciphertexts = self.rotated(b"data", 40)  # more than one request holds
        _, private = self.user.generate_ec(WWW, **WWW)
        secret = made(self.user.put_secret("db", b"value"))
        backup = take_backup(self.cluster)
        before = self.found()

        command = [BUILD / "keymoot", "key", "restore", "--from", backup.path, "--token", "shared"]
        command += ["--all", "--yes", "--timeout", "100"]
        command += ["--config", self.cluster.config("officer/officer")]
        remainders = set()

        for run in interruptions("kill"):
            for each in (key, private, secret):
                self.assert_ok(self.user.destroy_key(each))

            run(command, backup.shares)
            remainders.update(re.findall(r"Restored \d+", self.restore(backup, "--all")))

            self.assertEqual((self.found(), self.current(b"data")), (before, 40), str(run))
            self.assert_decrypts(key, ciphertexts)
            self.assert_ok(self.user.sign(private))
            self.assertEqual(self.secret("db"), b"value")

        self.assertGreater(len(remainders), 1, "no run has restored only a part")
