# SPDX-License-Identifier: Apache-2.0
"""`keymoot key destroy`, and the erasure at the end of a waiting period."""

import json
import time
from datetime import datetime

import pytest

from fixture import USER_PIN, ck, wait_until
from fixture.application import Application
from fixture.backup import take_backup, try_restore
from fixture.clock import DAY, Clock
from fixture.destruction import POLICY, DestructionTest
from fixture.hsm_objects import Hsm
from fixture.rotation import GCM_ONLY, new_version


class CommandTest(DestructionTest):
    def attempt(self, *arguments, who="officer/officer"):
        """Runs `keymoot key` in the token. Returns the CompletedProcess."""
        options = ["--token", "shared"]
        if who.startswith("client/"):
            pin_file = self.cluster.directory / "user.pin"
            pin_file.touch(0o600)
            pin_file.write_bytes(USER_PIN)
            options += ["--pin-file", pin_file]
        return self.cluster.keymoot("key", *arguments, *options, config=self.cluster.config(who))

    def key(self, *arguments, **options):
        process = self.attempt(*arguments, **options)
        self.assertEqual(process.returncode, 0, process.stdout + process.stderr)
        return process.stdout

    def assert_fails(self, process, text):
        self.assertGreater(process.returncode, 0, process.stdout)
        self.assertIn(text, process.stderr)

    def days_left(self, label, offset=0, **options):
        """The days until each key with this label is erased, by a clock that is `offset` ahead."""
        keys = json.loads(self.key("list", "--label", label, "--json", **options))["keys"]
        times = [datetime.fromisoformat(key["erase_at"]).timestamp() for key in keys]
        return [round((erase_at - time.time() - offset) / DAY) for erase_at in times]


class Command(CommandTest):
    def test_a_key_is_shown_disabled_and_restored(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"kept")
        destroy = ["destroy", "--label", "kept"]

        self.assertRegex(self.key(*destroy, "--dry-run"), r"(?s)LAST USE.*erased after 30d")
        self.assert_fails(self.attempt(*destroy), "--yes")
        self.assert_ok(self.user.encrypt(key))

        self.assertIn("will be erased at", self.key(*destroy, "--yes", who="client/app"))
        self.assert_waiting(self.user.encrypt(key))
        self.assertEqual(self.days_left("kept", who="client/app"), [30])

        self.assertIn("Canceled", self.key(*destroy, "--cancel"))
        self.assert_ok(self.user.encrypt(key))

    def test_each_step_can_be_repeated_and_only_owners_and_officers_take_it(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"kept")
        destroy = ["destroy", "--label", "kept"]

        for who in "operator/ops", "auditor/auditor":
            self.assert_fails(self.attempt(*destroy, "--yes", who=who), "role")

        outputs = [self.key(*destroy, "--yes").splitlines()[-1] for _ in range(2)]
        self.assertEqual(outputs[0], outputs[1])
        erase_at = outputs[0].split()[-1].rstrip(".")
        for command in "show", "list":
            self.assertIn(erase_at, self.key(command, "--label", "kept", who="auditor/auditor"))

        self.assert_fails(self.attempt(*destroy, "--cancel", who="client/app"), "only an officer")
        self.key(*destroy, "--cancel", "--dry-run")
        self.assert_waiting(self.user.encrypt(key))

        self.assertIn("Canceled", self.key(*destroy, "--cancel"))
        self.assertIn("No destruction", self.key(*destroy, "--cancel"))

    def test_versions_and_pairs_without_a_waiting_period(self):
        self.start()
        names = {"LABEL": b"tls", "ID": b"\x01"}
        _, first = self.user.generate_ec(public=names, **names)
        for number in 2, 3:
            self.assert_ok(self.user.rotate(first, "STAGED"))
            self.assert_ok(self.user.promote(first, number))
        destroy = ["destroy", "--label", "tls", "--yes"]

        self.assert_fails(self.attempt(*destroy, "--version", "3"), "current one")
        self.assert_fails(self.attempt("destroy", "--id", "01", "--yes"), "add --version 1")
        self.assertEqual(len(self.stored()), 6)

        self.assertIn("Destroyed version 1", self.key(*destroy, "--version", "1"))
        self.assert_fails(self.attempt(*destroy, "--version", "1"), "was erased")
        versions = json.loads(self.key("show", "--label", "tls", "--json"))["versions"]
        self.assertEqual([row["state"] for row in versions], ["destroyed", "active", "active"])
        self.assertEqual(len(self.stored()), 4)

        self.assertIn("would be erased after 7d", self.key(*destroy, "--dry-run"))
        self.assertNotIn("would be erased", self.key(*destroy))
        self.assertEqual(self.stored(), set())

    def test_the_prompt_names_the_copies_that_remain(self):
        self.start()
        self.assert_ok(self.user.copy(self.user.generate_aes(LABEL=b"key"), LABEL=b"twin"))
        self.user.generate_aes(LABEL=b"unrelated")

        prompt = self.key("destroy", "--label", "key", "--dry-run")
        self.assertRegex(prompt, "(?s)copies of the key remain.*twin")
        self.assertNotIn("unrelated", prompt)

    def test_versions_that_have_lost_the_current_one_are_listed_and_destroyed(self):
        self.start()
        first = self.user.generate_aes(LABEL=b"a", **GCM_ONLY)
        versions = [new_version(self.user.rotate(first, "VERSIONED")) for _ in range(2)]
        self.assert_ok(self.user.destroy(versions[-1]))

        self.assertEqual(len(json.loads(self.key("list", "--json"))["keys"]), 2)
        self.key("destroy", "--label", "a", "--yes", who="client/app")
        self.assertEqual(self.stored(), set())

    def test_canceling_asks_if_the_label_is_in_use_again(self):
        self.start()
        old = self.user.generate_aes(LABEL=b"kept")
        self.assert_ok(self.user.destroy(old))
        new = self.user.generate_aes(LABEL=b"kept")
        cancel = ["destroy", "--label", "kept", "--cancel"]

        process = self.attempt(*cancel)
        self.assert_fails(process, "--yes")
        self.assertIn(new.id.hex(), process.stdout)
        self.assertEqual(self.found(), {new.id})

        self.key(*cancel, "--yes")
        self.assertEqual(self.found(), {old.id, new.id})
        self.assert_fails(self.attempt("destroy", "--label", "kept", "--yes"), "more than one")

    def test_an_application_continues_with_its_handle_after_a_cancellation(self):
        self.start()
        policy = POLICY.format(wait="30d")
        self.cluster.apply_policy(policy.replace("label: kept*", "token: shared"))
        application = Application(self.cluster)
        self.addCleanup(application.close)
        application.run("login", "generate-pair", "sign")
        (private,) = self.found(CLASS=ck.CKO_PRIVATE_KEY)

        self.key("destroy", "--object", private.hex(), "--yes")
        self.assertEqual(application.result("sign"), ck.CKR_KEY_FUNCTION_NOT_PERMITTED)
        self.assertIn("scheduled for destruction", application.log())
        self.assertEqual(self.found(), set())

        self.key("destroy", "--object", private.hex(), "--cancel")
        application.run("sign")

        application.run("destroy-private-key")
        self.assertEqual(application.result("sign"), ck.CKR_KEY_HANDLE_INVALID)
        self.assertIn(private, self.stored())

    def test_the_schedule_does_not_rotate_a_waiting_key(self):
        self.start()
        waiting, other = (self.user.generate_aes(LABEL=b"kept", **GCM_ONLY) for _ in range(2))
        self.assert_ok(self.user.destroy(waiting))

        rotation = "rotation: {mode: versioned, every: 1s}, destruction"
        self.cluster.apply_policy(POLICY.format(wait="30d").replace("destruction", rotation))

        def count_versions(key):
            return len(self.officer.call(key_show={"key": {"id": key.id}}).key_show.versions)

        wait_until(lambda: count_versions(other) > 2, "the other key has been rotated twice")
        self.assertEqual(count_versions(waiting), 1)
        self.assertNotIn(waiting.id.hex(), self.cluster.servers[0].log())


class Erasure(CommandTest):
    def erasures(self):
        """Stops the cluster. Returns the ids in the records of completed erasures."""
        records = self.cluster.final_audit_records("key.erase")
        done = [record for record in records if record["outcome"] == "answer" and not record["rv"]]
        self.assertEqual({record["identity"] for record in records}, {"system"})
        return sorted(record["objects"][0]["id"] for record in done)

    def test_a_new_leader_erases_all_versions_once(self):
        self.start("8s", size=3)
        first = self.user.generate_aes(LABEL=b"kept", **GCM_ONLY)
        second = new_version(self.user.rotate(first, "TRANSPARENT"))
        objects = self.stored()
        spared = self.user.generate_aes(LABEL=b"other")
        leader = self.cluster.leader()

        self.key("destroy", "--label", "kept", "--yes")
        leader.kill()
        self.reconnect(next(server for server in self.cluster.servers if server.process))
        self.assertNotEqual(self.user.get(second).rv, ck.CKR_OK)
        self.wait_until_erased(first)

        leader.start()
        self.reconnect(leader)
        self.assertEqual(self.stored(), {spared.id})
        self.assertEqual(self.erasures(), sorted(obj.hex() for obj in objects))

    def test_a_native_key_stays_in_the_hsm_until_it_is_erased(self):
        self.start(hsm=True, hsm_settings="mode = native")
        hsm = Hsm(self.cluster.servers[0])
        key = self.user.generate_aes(LABEL=b"kept", SENSITIVE=True)
        self.assertIn("no keymoot backup", self.key("destroy", "--label", "kept", "--dry-run"))

        self.assert_ok(self.user.destroy(key))
        self.cluster.restart()
        self.reconnect()
        self.assert_ok(self.user.destroy_key(key, cancels=True))
        self.assert_ok(self.user.encrypt(key))
        self.assertEqual(len(hsm.read("ID", ID=key.id)), 1)

        self.cluster.apply_policy(POLICY.format(wait="1s"))
        self.assert_ok(self.user.destroy(key))
        self.wait_until_erased(key)
        wait_until(lambda: not hsm.read("ID", ID=key.id), "the key has left the HSM")
        self.assertEqual(self.erasures(), [key.id.hex()])

    def test_a_jump_of_all_clocks_does_not_end_a_wait(self):
        self.start("2d")
        clock = Clock(self.cluster.servers[0])
        self.cluster.restart()
        self.reconnect()
        key = self.user.generate_aes(LABEL=b"kept")
        self.assert_ok(self.user.destroy(key))

        clock.set_offset(5 * DAY)
        wait_until(lambda: self.days_left("kept", 5 * DAY) == [2], "the erasure is postponed")

        self.key("destroy", "--label", "kept", "--cancel")
        self.assert_ok(self.user.encrypt(key))
        self.assertEqual(self.cluster.final_audit_records("key.erase"), [])

    @pytest.mark.regression
    def test_a_restore_erases_nothing_until_it_is_destroyed_again(self):
        self.start("2d")
        canceled, repeated = (self.user.generate_aes(LABEL=name) for name in (b"kept", b"kept-2"))
        put = {"name": "kept-secret", "value": b"x"}
        self.assert_ok(self.user.call(secret_put=put, change=self.user.next_change()))
        self.assert_ok(self.user.destroy(canceled))
        self.assert_ok(self.user.destroy(repeated))

        def officer(*arguments):
            return self.cluster.run(*arguments, config=self.cluster.config("officer/officer"))

        delete = ["secret", "destroy", "kept-secret", "--token", "shared", "--yes"]
        secrets = ["secret", "list", "--token", "shared"]
        officer(*delete)
        self.assertRegex(officer(*secrets), "kept-secret .* to be erased at")
        config = self.cluster.config("officer/officer")
        preview = self.cluster.keymoot("token", "destroy", "shared", "--dry-run", config=config)
        self.assertIn("kept-secret", preview.stdout)
        self.assertIn("with a waiting period", preview.stderr)
        self.assertIn("wait for erasure: 3", officer("cluster", "status"))

        output = try_restore(self.cluster, take_backup(self.cluster)).stdout
        self.assertIn("erasure on hold: key 'kept'", output)
        self.assertIn("erasure on hold: secret 'kept-secret'", output)
        self.cluster.start()
        self.reconnect()
        self.assert_waiting(self.user.encrypt(canceled))
        self.assertIn("erasure on hold", self.key("list", "--label", "kept"))
        self.assertRegex(officer(*secrets), "kept-secret .* erasure on hold")
        self.assertIn("on hold since a restore or recovery: 3", officer("cluster", "status"))

        self.key("destroy", "--label", "kept", "--cancel")
        self.assert_ok(self.user.encrypt(canceled))
        self.key("destroy", "--label", "kept-2", "--yes", who="client/app")
        self.assertEqual(self.days_left("kept-2"), [2])
        officer(*delete)
        self.assertNotIn("on hold", officer("cluster", "status"))
