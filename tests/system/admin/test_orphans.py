# SPDX-License-Identifier: Apache-2.0
"""Servers and `keymoot hsm orphans` destroy only native keys that no record can ever need."""

import os

import pytest

from fixture import ClusterTest, attribute, ck, fake_hsm, made, mechanism, template
from fixture import wait_until, wire
from fixture.backup import restore, take_backup
from fixture.client import P256_OID
from fixture.clock import HOUR, Clock
from fixture.destruction import ERASING_POLICY
from fixture.hsm_objects import Hsm, adopt, object_files, remove_orphans, try_adopt
from fixture.remedy import advised

HOLD = "touch started; while [ -e hold ]; do sleep 0.05; done"


class Orphans(ClusterTest):
    def setUp(self):
        options = {"hsm": True, "hsm_settings": "mode = native"}
        self.cluster = self.start_cluster(policy=ERASING_POLICY, **options)
        self.server = self.cluster.servers[0]
        self.hsm = Hsm(self.server)
        self.user = self.cluster.new_token()

    def orphans(self, *options):
        return self.cluster.keymoot("hsm", "orphans", *options, config=self.server.config)

    def make_orphan(self):
        """Returns the CKA_ID of a new object with this history's mark and no record."""
        orphan = os.urandom(16)
        self.hsm.copy({"ID": self.user.import_secret(os.urandom(32)).id}, ID=orphan)
        return orphan

    def restore(self, backup):
        restore(self.cluster, backup)
        self.user = self.user.without_login().login()

    @pytest.mark.regression
    def test_keys_of_a_newer_backup_are_spared_and_can_be_adopted(self):
        older = take_backup(self.cluster)
        _, key = self.user.generate_ec()
        aes = self.user.generate_aes()
        ciphertext = self.assert_ok(self.user.encrypt(aes)).use.data
        newer = take_backup(self.cluster)

        self.restore(older)
        self.assertEqual(remove_orphans(self.cluster, self.server).count("kept: other history"), 2)
        self.assertIn("no matching", try_adopt(self.cluster, "--all").stderr)

        for lost in key, aes:
            remedy = advised(self.orphans().stdout, "hsm adopt", LABEL="shared", ID=lost.id.hex())
            self.assertNotIn("already", self.cluster.run(*remedy, config=self.server.config))
            again = adopt(self.cluster, "--id", lost.id.hex())
            self.assertEqual(again[0]["result"], "already adopted")
        rescued = made(self.user.find(CLASS=ck.CKO_PRIVATE_KEY))
        self.assertEqual(attribute(rescued, "EC_POINT"), attribute(key, "EC_POINT"))
        self.assert_ok(self.user.sign(rescued))
        self.assertEqual(self.user.encrypt(made(self.user.find(ID=aes.id))).use.data, ciphertext)
        self.assertNotIn("kept", self.orphans().stdout)

        self.assert_ok(self.user.destroy(rescued))
        remove_orphans(self.cluster, self.server)
        self.restore(newer)
        self.assert_ok(self.user.sign(key))

    def test_a_revoked_native_key_cannot_be_rescued(self):
        value = os.urandom(32)
        key = self.user.import_secret(value)
        (label,) = self.hsm.read("LABEL", ID=key.id)
        self.assert_ok(self.cluster.officer(self.user.token).set_state("KEY_COMPROMISED", key))
        self.assert_ok(self.user.destroy(key))
        self.restore(take_backup(self.cluster))

        # As if the vendor's backup had brought it back.
        self.hsm.create_secret(value, ID=key.id, LABEL=label)
        self.assertIn("revoked", try_adopt(self.cluster, "--id", key.id.hex()).stderr)

    def test_replaying_the_log_does_not_delete_a_rescued_key(self):
        value = os.urandom(32)
        key = self.user.import_secret(value)
        (label,) = self.hsm.read("LABEL", ID=key.id)
        self.restore(take_backup(self.cluster))

        def destroy(native):
            self.assert_ok(self.user.encrypt(native))  # waits for the HSM
            self.assert_ok(self.user.destroy(native))
            wait_until(lambda: not self.hsm.read("ID", ID=native.id), "the key has left the HSM")

        destroy(key)
        self.hsm.create_secret(value, ID=key.id, LABEL=label)  # from the vendor's backup
        adopt(self.cluster, "--id", key.id.hex())
        self.assert_ok(self.user.destroy(key))

        self.server.kill()
        self.cluster.start()
        self.user = self.user.clone()
        destroy(self.user.generate_aes())
        self.cluster.stop()
        self.assertEqual(self.hsm.read("ID", ID=key.id), [key.id])

    def test_removal_needs_age_and_confirmation(self):
        orphan = self.make_orphan()
        self.hsm.create_secret(bytes(16), ID=bytes(16))
        self.hsm.create_secret(bytes(16), ID=b"keymoot:neighbor:transport")
        ids = set(self.hsm.read("ID"))

        self.assertIn("kept: recent", self.orphans("--destroy", "--yes").stdout)
        for options, status in ([], 1), (["--dry-run", "--yes"], 0):
            process = self.orphans("--destroy", "--min-age", "0", *options)
            self.assertEqual(process.returncode, status, process.stderr)
            self.assertIn(orphan.hex(), process.stdout)
        self.assertIn("was destroyed", try_adopt(self.cluster, "--id", orphan.hex()).stderr)

        own = self.cluster.connect("server/a")
        for listed in self.assert_ok(own.call(hsm_list={})).hsm_list.objects:
            reply = own.call(hsm_remove={"object": listed, "min_age_s": 3600})
            self.assert_refused(reply, "ACTION_PROHIBITED")
        self.assertEqual(set(self.hsm.read("ID")), ids)

        self.hsm.create_secret(bytes(16), ID=b"keymoot:quickstart:transport")
        self.assertIn("Orphans destroyed: 2", remove_orphans(self.cluster, self.server))
        self.assertEqual(set(self.hsm.read("ID")), ids - {orphan})
        self.assertIn(orphan.hex(), str(self.cluster.final_audit_records("hsm.remove")))

    def test_a_key_that_the_hsm_failed_to_destroy_is_removed_as_advised(self):
        fake_hsm.install(self.server)
        clock = Clock(self.server)
        self.cluster.restart()
        user = self.user.clone()
        kept, unwanted = user.generate_aes(), user.generate_aes()
        _, pair = user.generate_ec()

        # The first call fails and ends the process, so there is no retry. Each setting counts it.
        with (
            fake_hsm.setting(self.server, "kill", "C_DestroyObject 1"),
            fake_hsm.setting(self.server, "error", "C_DestroyObject 2"),
        ):
            self.assert_ok(user.destroy(unwanted))
            wait_until(lambda: "unused key" in self.server.log(), "the failure is logged")

        remedy = [*advised(self.server.log(), "hsm orphans"), "--yes"]
        self.assert_ok(user.encrypt(kept))  # waits for the HSM
        self.assertIn("see --min-age", self.cluster.run(*remedy, config=self.server.config))

        clock.advance_cluster(2 * HOUR, user)
        user = user.without_login().login()
        newer = user.generate_aes()
        self.assertIn("destroyed: 1", self.cluster.run(*remedy, config=self.server.config))
        for reply in user.encrypt(kept), user.encrypt(newer), user.sign(pair):
            self.assert_ok(reply)

    def test_a_key_that_a_removal_may_have_hit_gets_no_record(self):
        directory = self.server.directory / "hsm"
        fake_hsm.install(self.server, on_generate=HOLD)
        # With SoftHSMv2, the server would make the removal wait for the generation.
        fake_hsm.path(self.server, "other-model").touch()
        self.cluster.restart()
        self.user = self.user.clone()
        self.user.import_secret(bytes(32))  # waits for the HSM

        creator = self.user.clone()
        body = {
            "mechanism": mechanism("EC_KEY_PAIR_GEN"),
            "public_template": template(TOKEN=True, EC_PARAMS=P256_OID),
            "private_template": template(TOKEN=True),
        }
        request = creator.request(key_pair_generate=body)
        (directory / "hold").touch()
        creator.send(request)
        wait_until((directory / "started").exists, "the key is being generated")

        self.make_orphan()
        remove_orphans(self.cluster, self.server)
        (directory / "hold").unlink()
        creator.receive()

        _, key = self.assert_ok(creator.submit(request)).objects.objects
        self.assert_ok(self.user.sign(key))
        records = self.cluster.final_audit_records("key.generate-pair")
        self.assertIn("orphans were removed", str(records))

    def test_a_list_of_several_pages_is_complete(self):
        self.cluster.stop()
        self.hsm.create_secret(bytes(16), count=600, ID=b"keymoot:quickstart:transport")
        self.cluster.start()
        self.assertIn("Orphans: 600", self.orphans().stdout)


class LostQuorum(ClusterTest):
    def setUp(self):
        settings = {"hsm_settings": "mode = native\nmin_hsms = 1", "request_timeout_ms": 60000}
        self.cluster = self.start_cluster(3, hsm="a", **settings)
        self.leader = self.cluster.servers[0]
        fake_hsm.install(self.leader, on_generate=HOLD)
        self.cluster.restart()
        self.cluster.run("cluster", "set", "--lease", "1h", "--leader-zone", "a")
        self.cluster.run("cluster", "transfer-leader", "a")

        self.user = self.cluster.new_token(server=self.leader)
        self.user.import_secret(bytes(32))  # waits for the HSM
        self.before = object_files(self.leader)
        self.hold = self.leader.directory / "hsm/hold"

    def begin_generation(self, timeout_ms):
        """Sends a request, which the HSM holds up until self.hold is removed, and returns it."""
        body = {
            "mechanism": mechanism("EC_KEY_PAIR_GEN"),
            "public_template": template(TOKEN=True, EC_PARAMS=P256_OID),
            "private_template": template(TOKEN=True),
        }
        request = self.user.request(key_pair_generate=body, timeout_ms=timeout_ms)
        self.hold.touch()
        self.user.send(request)
        wait_until((self.leader.directory / "hsm/started").exists, "the key is being generated")
        return request

    def test_a_key_whose_record_was_never_proposed_is_destroyed(self):
        self.begin_generation(timeout_ms=60000)  # longer than the server waits for a leader
        with self.cluster.commits_stalled(self.leader):
            wait_until(lambda: self.cluster.status(self.leader).leader == 0, "it steps down")
            self.hold.unlink()
            self.assert_refused(self.user.receive(), "RETRY_OTHER", "writing the change")

        self.assertEqual(object_files(self.leader), self.before)

    def test_a_key_whose_record_is_undecided_is_kept(self):
        request = self.begin_generation(timeout_ms=4000)
        with self.cluster.commits_stalled(self.leader):
            self.hold.unlink()
            self.assertEqual(self.user.receive().verdict, wire.Reply.UNDECIDED)

        self.assertGreater(object_files(self.leader), self.before)
        _, key = self.assert_ok(self.user.submit(request)).objects.objects
        self.assert_ok(self.user.sign(key))
