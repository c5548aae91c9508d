# SPDX-License-Identifier: Apache-2.0
"""Obsolete records are erased from every file of every server."""

import contextlib
import glob
import shutil
import time
from pathlib import Path

import pytest

from fixture import ClusterTest, ck, log, made, mechanism, require_ok, template, wait_until
from fixture.backup import recover
from fixture.client import P256_OID
from fixture.destruction import ERASING_POLICY

pytestmark = pytest.mark.regression

PIECE_LEN = 16


def files_with(seal, server):
    """Searches for two pieces of the ciphertext, because a page boundary may split one."""
    pieces = seal[-PIECE_LEN:], seal[-2 * PIECE_LEN : -PIECE_LEN]
    found = []
    for path in map(Path, glob.glob(f"{server.directory}/**", recursive=True)):
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            content = path.read_bytes()
            if any(piece in content for piece in pieces):
                found.append(path)
    return found


class Erasure(ClusterTest):
    def start(self, size, erase_within_s, policy=ERASING_POLICY):
        self.cluster = self.start_cluster(size, policy=policy, erase_within_s=erase_within_s)
        self.user = self.cluster.new_token()

    def stored_seal(self, key):
        """The key's seal, once the search finds it on all servers."""
        data = require_ok(self.cluster.operator().call(backup={})).backup.data
        records = log.Snapshot.FromString(data.removeprefix(b"KMSNAP")).objects
        (seal,) = [r.seal for r in records if log.Metadata.FromString(r.metadata).id == key.id]

        for server in self.cluster.servers:
            wait_until(lambda: files_with(seal, server), f"server {server.name} stores the seal")
        return seal

    def wait_until_erased(self, seal, *servers):
        for server in servers or self.cluster.servers:
            wait_until(lambda: not files_with(seal, server), f"{server.name} has erased the seal")

    def test_replaced_and_destroyed_records_leave_voters_and_standbys(self):
        self.start(3, erase_within_s=1)
        self.assert_ok(self.cluster.operator().call(cluster_assign={"id": 3, "role": "standby"}))
        key = self.user.generate_aes()
        other = self.user.generate_aes()

        seal = self.stored_seal(key)
        key = made(self.user.set(key, DECRYPT=False))
        self.wait_until_erased(seal)

        seal = self.stored_seal(key)
        self.assert_ok(self.user.destroy(key))
        self.wait_until_erased(seal)
        self.assert_ok(self.user.encrypt(other))

        seal = self.stored_seal(other)
        self.assert_ok(self.user.init_token("shared", self.user.token.slot))
        self.wait_until_erased(seal)

    def test_a_record_leaves_when_it_is_erased_from_the_trash(self):
        self.start(1, erase_within_s=1, policy=None)
        key = self.user.generate_aes()
        self.assert_ok(self.user.destroy(key))
        seal = self.stored_seal(key)

        erasure = {"token": "shared", "ids": [key.id]}
        self.assert_ok(self.cluster.officer().call(trash_erase=erasure))
        self.wait_until_erased(seal)

    def test_an_absent_member_does_not_delay_erasure_and_erases_on_return(self):
        self.start(3, erase_within_s=1)
        *present, absent = self.cluster.servers
        key = self.user.generate_aes()
        seal = self.stored_seal(key)

        absent.kill()
        self.assert_ok(self.user.destroy(key))
        self.wait_until_erased(seal, *present)

        absent.start()
        self.wait_until_erased(seal)

    def test_a_restart_does_not_postpone_erasure(self):
        self.start(1, erase_within_s=3600)
        kept = self.user.generate_aes()
        key = self.user.generate_aes()
        seal = self.stored_seal(key)

        self.assert_ok(self.user.destroy(key))
        self.user.server.kill()
        self.cluster.start()
        self.wait_until_erased(seal)

        self.cluster.restart()
        self.assert_ok(self.user.clone().encrypt(kept))

    def test_a_restart_erases_a_replaced_record_from_the_snapshot(self):
        self.start(1, erase_within_s=3600)
        server = self.user.server
        key = self.user.generate_aes()
        other = self.user.generate_aes()
        seal, other_seal = self.stored_seal(key), self.stored_seal(other)

        # This erasure drops the key's creation from the log.
        self.assert_ok(self.user.destroy(other))
        self.cluster.restart()
        self.wait_until_erased(other_seal)

        user = self.user.clone()
        self.assert_ok(user.set(key, DECRYPT=False))
        user.generate_aes()
        server.kill()
        self.cluster.start()
        self.wait_until_erased(seal)

    def test_the_copy_of_an_abandoned_backup_expires(self):
        self.start(1, erase_within_s=1)
        for _ in range(20):  # more than one piece
            self.assert_ok(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, VALUE=bytes(60000)))
        operator = self.cluster.operator()
        index = self.assert_ok(operator.call(backup={})).backup.index

        def has_expired():
            time.sleep(6)  # each request keeps the copy for another 5 seconds
            return "has expired" in operator.call(backup={"index": index}).reason

        wait_until(has_expired, "the server has freed the copy")

    def test_the_session_half_of_a_pair_leaves_without_an_acknowledgement(self):
        self.start(1, erase_within_s=4)
        body = {
            "mechanism": mechanism("EC_KEY_PAIR_GEN"),
            "public_template": template(TOKEN=True, EC_PARAMS=P256_OID),
            "private_template": template(TOKEN=False),
        }
        request = self.user.request(key_pair_generate=body)
        _, private = self.assert_ok(self.user.submit(request)).objects.objects

        self.wait_until_erased(log.Object.FromString(private.sealed).seal)

        self.assert_ok(self.user.sign(private))
        self.assert_refused(self.user.submit(request), "FUNCTION_FAILED", "has been erased")

    def test_the_log_from_before_a_recovery_leaves(self):
        self.start(1, erase_within_s=1)
        key = self.user.generate_aes()
        seal = self.stored_seal(key)

        recover(self.cluster, self.user.server)
        self.assert_ok(self.user.clone().login().destroy(key))
        self.wait_until_erased(seal)

    def test_an_old_log_stays_if_it_may_be_the_only_copy(self):
        self.start(1, erase_within_s=1)
        server = self.user.server
        seal = self.stored_seal(self.user.generate_aes())

        server.stop()
        self.assertIn("removes it", self.cluster.run("recover", "--yes", config=server.config))
        shutil.rmtree(server.directory / "data/raft")
        self.cluster.run("cluster", "init", config=server.config)
        server.start()

        wait_until(lambda: "raft.before-recover is kept" in server.log(), "the server warns")
        self.assertTrue(files_with(seal, server))
