# SPDX-License-Identifier: Apache-2.0
"""A server reports a damaged audit log and a shortage of space, and stays manageable."""

import contextlib
import os
import re
import secrets
import shutil
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from fixture import BUILD, ClusterTest, is_ok, mechanism, wait_until
from fixture.network import Network

pytestmark = pytest.mark.regression

HTTP_PORT = 6499
MIB = 1024 * 1024


class AuditTest(ClusterTest):
    def start(self, tmpfs_mib=0, **settings):
        """Starts a cluster. The first server's data directory is on a tmpfs if that has a size."""
        if tmpfs_mib:
            Network(self)  # for its mount namespace
        self.cluster = self.start_cluster(**settings)
        self.server = server = self.cluster.servers[0]
        self.data = server.directory / "data"
        self.officer = self.cluster.directory / "officer.conf"

        self.cluster.stop()
        setting = f"http_address = {server.address[0]}:{HTTP_PORT}\n"
        server.config.write_text(setting + server.config.read_text())
        if tmpfs_mib:
            self.move_data_to_tmpfs(tmpfs_mib)
        self.cluster.start()

        self.user = self.cluster.new_token()
        self.key = self.user.generate_aes()

    def move_data_to_tmpfs(self, mib):
        kept = self.data.rename(self.data.with_name("kept"))
        (kept / "audit/reserve").unlink(missing_ok=True)
        self.data.mkdir()

        options = f"size={mib}m,mode=700"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "none", self.data], check=True)
        self.addCleanup(subprocess.run, ["umount", "--lazy", self.data], check=True)
        shutil.copytree(kept, self.data, dirs_exist_ok=True)

    def page(self, path):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            response = opener.open(f"http://{self.server.address[0]}:{HTTP_PORT}{path}")
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.read().decode()

    def assert_reported(self, text):
        wait_until(lambda: text in self.page("/health"), f"/health says: {text}")
        self.assertIn(text, self.cluster.run("cluster", "status"))

    def set_limits(self, limits):
        """Applies the current policy with other audit settings."""
        lines = self.cluster.run("policy", "show").splitlines()
        kept = [line for line in lines if not line.startswith("audit:")]
        self.cluster.apply_policy("\n".join([*kept, f"audit: {{{limits}}}\n"]))

    def key_use(self):
        """A request whose record does not compress well."""
        use = {"operation": "ENCRYPT", "key": {"id": self.key.id}, "data": bytes(16)}
        use["mechanism"] = mechanism("AES_ECB")
        return self.user.request(use=use, program=secrets.token_urlsafe(192))

    def try_key(self):
        """Uses the key without repeating a refused request."""
        return self.user.exchange(self.key_use())

    def metric(self, name):
        lines = self.page("/metrics").splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"keymoot_{name} "))

    def suspend_key(self):
        options = ["--token", "shared", "--object", self.key.id.hex()]
        self.cluster.run("key", "suspend", *options, config=self.officer)


class Shares(AuditTest):
    def fill(self, limits="quota: 1MiB"):
        """Another identity uses a key, and then self.user writes until there is a warning."""
        self.start()
        self.set_limits(limits)
        wait_until(lambda: "a quota of 1.0 MiB" in self.server.log(), "the limits apply")
        self.other = self.cluster.new_token("other", "client/other")
        self.other_key = self.other.generate_aes()
        self.assert_ok(self.other.encrypt(self.other_key))

        # The other segments are about to shrink.
        self.uses = 0
        while sum(path.stat().st_size for path in self.data.glob("audit/*.zst")) < MIB * 0.38:
            self.use_key(100)
        self.assert_reported("share")

    def use_key(self, n):
        served = sum(is_ok(self.try_key()) for _ in range(n))
        self.uses += served
        return served

    def first_refusal(self, request):
        replies = (request(secrets.token_urlsafe(192)) for _ in range(3000))
        return next(reply for reply in replies if not is_ok(reply))

    def uses_of(self, identity):
        records = self.cluster.final_audit_records("use.encrypt")
        return [each.get("count", 1) for each in records if each["identity"].endswith(identity)]

    def test_one_identity_cannot_displace_the_records_of_another(self):
        self.fill()
        self.assertEqual(self.use_key(3000), 3000)
        self.assert_reported("client/app is using up its share")

        self.cluster.restart()
        self.user = self.user.clone()
        self.assertEqual(self.use_key(3000), 3000)
        self.user.generate_aes()

        # At their full size, these records would be twice what an identity may write.
        other = self.other.clone()
        for _ in range(120):
            self.assert_ok(other.encrypt(self.other_key))

        refusal = self.first_refusal(lambda text: self.user.call(client_register={}, program=text))
        self.assert_refused(refusal, "FUNCTION_FAILED", "share of the audit log")
        self.assertEqual(self.use_key(1), 1)

        self.assertEqual(self.uses_of("client/other"), [1] * 121)
        self.assertEqual(sum(self.uses_of("client/app")), self.uses)

    def test_an_application_beyond_its_share_logs_in_and_cannot_hide_its_key(self):
        self.fill()
        key = self.user.generate_aes(LABEL=b"watched")
        decoys = [self.user.generate_aes(TOKEN=False) for _ in range(40)]
        self.use_key(2000)
        self.first_refusal(lambda text: self.user.call(client_register={}, program=text))

        for each in [*decoys, key]:
            self.assert_ok(self.user.encrypt(each))
        self.user.login()

        records = self.cluster.final_audit_records("use.encrypt")
        self.assertIn("watched", {each["objects"][0].get("label") for each in records})

    def test_the_pin_for_a_key_use_is_not_tried_beyond_the_share(self):
        self.fill()
        _, key = self.user.generate_ec(ALWAYS_AUTHENTICATE=True)
        self.use_key(2000)
        self.first_refusal(lambda text: self.user.call(client_register={}, program=text))

        # The share refills slowly, which may admit one more request.
        replies = [self.user.sign(key, context_pin=b"wrong") for _ in range(2)]
        self.assertIn("share of the audit log", " ".join(reply.reason for reply in replies))

    def test_an_officer_beyond_the_share_can_only_act_in_emergencies(self):
        self.fill()
        self.use_key(2000)

        hostile = self.cluster.connect("officer/hostile")
        refusal = self.first_refusal(lambda text: hostile.call(client_register={}, program=text))
        self.assert_refused(refusal, "FUNCTION_FAILED", "share of the audit log")

        officer = self.cluster.officer(self.user.token)
        refusal = self.first_refusal(lambda text: officer.call(token_set={}, program=text))
        self.assert_refused(refusal, "FUNCTION_FAILED", "share of the audit log")

        self.suspend_key()
        self.set_limits("quota: 10MiB")
        wait_until(lambda: is_ok(officer.call(token_set={})), "the larger quota applies")
        self.assertEqual(self.uses_of("client/other"), [1])

    def test_a_log_that_must_be_complete_stops_only_the_identity_that_fills_it(self):
        self.fill("quota: 1MiB, when_full: stop")
        self.use_key(3000)

        refusal = self.first_refusal(lambda _: self.try_key())
        self.assert_refused(refusal, "FUNCTION_FAILED", "share of the audit log")
        self.assert_ok(self.other.encrypt(self.other_key))

        self.assertIn("raise `audit.quota`", refusal.reason)
        self.set_limits("quota: 10MiB, when_full: stop")
        wait_until(lambda: is_ok(self.try_key()), "the larger quota applies")


class Damage(AuditTest):
    def test_a_deleted_log_is_reported_and_service_continues(self):
        self.start()
        auditor = self.cluster.auditor()
        wait_until(lambda: auditor.call(audit_heads={}).audit_heads.committed, "a head commits")
        self.server.stop()
        used = self.server.audit_records()[-1]["seq"]

        shutil.rmtree(self.data / "audit")
        self.cluster.start()
        self.assert_ok(self.user.clone().encrypt(self.key))

        self.assertIn("is damaged: it ends with record 0, but record", self.server.log())
        self.assert_reported("the audit log was found damaged")
        self.assertRegex(self.page("/metrics"), r"keymoot_audit_damage_timestamp_seconds [1-9]")

        self.server.stop()
        records = self.server.audit_records()
        self.assertEqual([record["op"] for record in records], ["audit.damage", "use.encrypt"])
        self.assertGreater(records[0]["seq"], used)

    def test_crashes_are_not_damage(self):
        self.start()
        for _ in range(5):
            user = self.user.clone()
            for _ in range(200):
                self.assert_ok(user.encrypt(self.key))
            self.server.kill()
            self.cluster.start()

        self.assert_ok(self.user.clone().encrypt(self.key))
        self.assertEqual(self.cluster.final_audit_records("audit.damage"), [])


@pytest.mark.namespaces
class Space(AuditTest):
    def fill_disk(self):
        with contextlib.suppress(OSError), open(self.data / "filler", "ab", buffering=0) as file:
            while True:
                file.write(bytes(4096))

    def leave_free(self, mib):
        """Fills the disk until this much is free beyond the reserve."""
        wait_until(lambda: self.metric("audit_limit_bytes"), "the server has measured its disk")
        free = shutil.disk_usage(self.data).free - self.metric("audit_disk_reserve_bytes")
        (self.data / "filler").write_bytes(bytes(free - int(mib * MIB)))

    def leave_space_for_emergencies_only(self):
        """Fills the disk to below the audit log's floor of 5 MiB, but above Raft's reserve."""
        with open(self.data / "filler", "ab") as file:
            file.write(bytes(max(0, shutil.disk_usage(self.data).free - int(4.8 * MIB))))

    def is_compressed(self):
        """True if no segment is complete but not yet compressed, with a quota of 1 MiB."""
        with contextlib.suppress(FileNotFoundError):
            return all(path.stat().st_size < 64 * 1024 for path in self.data.glob("audit/*.jsonl"))

    def test_a_full_quota_stops_key_use_but_not_administration(self):
        self.start(tmpfs_mib=64, audit="each")
        self.set_limits("quota: 1MiB, protect: none, when_full: stop")
        self.assertEqual(self.page("/health"), "ok\n")

        while "warning" not in self.page("/health"):
            for _ in range(50):
                self.assert_ok(self.try_key())
            wait_until(self.is_compressed, "the segments are compressed")
        self.assertRegex(self.page("/health"), "^ok\nwarning: .* this server stops serving keys")

        while not self.is_compressed() or is_ok(self.try_key()) or is_ok(self.try_key()):
            wait_until(self.is_compressed, "compression has made all the room that it can")
        self.assert_refused(self.try_key(), "RETRY_OTHER", "raise `audit.quota`")
        self.assert_reported("has filled its 1.0 MiB of the quota")
        wait_until(lambda: "refusing applications" in self.server.log(), "the log reports it")

        self.suspend_key()
        self.set_limits("quota: 10MiB, when_full: stop")
        self.assert_refused(self.user.encrypt(self.key), "KEY_FUNCTION_NOT_PERMITTED")
        self.assert_ok(self.cluster.officer(self.user.token).set_state("KEY_ACTIVE", self.key))
        self.assert_ok(self.user.encrypt(self.key))

        self.assertTrue(self.cluster.final_audit_records("key.suspend"))
        self.assertEqual(self.server.audit_records()[0]["seq"], 1)

    def test_lowering_the_quota_as_doctor_advises_stops_no_key(self):
        self.start(tmpfs_mib=64)
        self.set_limits("quota: 4MiB, protect: none, when_full: stop")
        wait_until(lambda: self.metric("audit_limit_bytes") == 4 * MIB, "the quota applies")
        while sum(path.stat().st_size for path in self.data.glob("audit/*.zst")) < 1.1 * MIB:
            for _ in range(200):
                self.assert_ok(self.user.submit(self.key_use()))

        report = self.cluster.keymoot("doctor", "--dir", self.server.directory).stdout
        remedy = re.search("lower audit.quota.*", report)[0]
        mode = "drop-oldest" if "`when_full: drop-oldest`" in remedy else "stop"
        self.set_limits(f"quota: 1MiB, protect: none, when_full: {mode}")
        wait_until(lambda: self.metric("audit_limit_bytes") < 4 * MIB, "the lower quota applies")

        self.assertNotIn("has filled", self.page("/health"))
        self.assert_ok(self.user.encrypt(self.key))

    def test_a_policy_can_be_approved_on_a_nearly_full_disk(self):
        self.start(tmpfs_mib=32)
        certificate = self.cluster.directory / "pki/officer.crt"
        shown = subprocess.check_output([BUILD / "keymoot", "pki", "show", certificate], text=True)
        approver = re.search(r"(?m)^approver +(.*)", shown)[1]

        path = self.cluster.directory / "earlier.yaml"
        path.write_text(self.cluster.run("policy", "show"))
        entry = "{id: one, action: [policy], by: officer/*, need: 1}"
        self.cluster.apply_policy(
            f"{path.read_text()}\napprovers: {{{approver}}}\napprovals: [{entry}]\n"
        )
        apply = ["policy", "apply", "--yes", path, *self.cluster.replacing_policy()]

        # The server first gives up its reserve file, and then refuses ordinary commands.
        def is_refusing():
            self.leave_space_for_emergencies_only()
            return officer.call_once(token_unlock={}).verdict

        officer = self.cluster.officer(self.user.token)
        wait_until(lambda: is_refusing() and not (self.data / "audit/reserve").exists(), "no space")
        wait_until(is_refusing, "only emergency commands are accepted")

        refusal = self.cluster.keymoot(*apply, config=self.officer).stderr
        approval = re.search(r"approval (\w+) is pending", refusal)[1]
        self.cluster.run("approval", "approve", approval, "--yes", config=self.officer)
        self.cluster.run(*apply, config=self.officer)
        self.assertTrue(is_refusing())

    def test_the_log_leaves_space_to_raft_whatever_the_quota(self):
        self.start(tmpfs_mib=16)
        self.set_limits("quota: 1TiB, protect: none, when_full: stop")
        self.leave_free(0.5)
        self.assert_reported("warning")

        while is_ok(self.try_key()):
            pass
        for _ in range(10000):
            self.try_key()

        self.assertGreater(shutil.disk_usage(self.data).free, 7 * MIB)
        self.suspend_key()
        self.assertTrue(self.cluster.final_audit_records("key.suspend"))

    def test_a_small_disk_drops_the_oldest_records_and_key_use_continues(self):
        self.start(tmpfs_mib=16)
        self.set_limits("protect: none")
        self.leave_free(4)

        while not self.metric("audit_early_drops_total"):
            for _ in range(500):
                self.assert_ok(self.user.submit(self.key_use()))
        self.assert_reported("records are dropped before their retention ends")

        drop = self.cluster.final_audit_records("audit.drop")[-1]["args"]
        first = self.server.audit_records()[0]
        self.assertEqual(drop["cause"], "disk")
        self.assertEqual((drop["last"] + 1, drop["last_hash"]), (first["seq"], first["prev"]))

    def test_emergency_commands_work_and_are_recorded_on_a_full_disk(self):
        self.start(tmpfs_mib=48)
        wait_until((self.data / "audit/reserve").exists, "space is reserved")

        with self.server.paused():
            self.fill_disk()
        self.assert_reported("this server's disk is almost full")
        self.assert_refused(self.try_key(), "RETRY_OTHER", "free some space")

        # Raft measures the disk once a second, and may have done so before the reserve was freed.
        officer = self.cluster.officer(self.user.token)
        wait_until(lambda: is_ok(officer.call_once(client_register={})), "Raft sees the free space")

        self.suspend_key()
        self.cluster.run("identity", "revoke", "client/app", "--yes", config=self.officer)
        self.set_limits("quota: 20GiB")

        # The records must be on the disk by now, so give the server no chance to write more.
        self.server.require_running()
        self.server.kill()
        recorded = {record["op"] for record in self.server.audit_records()}
        self.assertLessEqual({"key.suspend", "identity.revoke", "policy.apply"}, recorded)

    def test_administrators_cannot_take_the_space_that_raft_needs(self):
        self.start(tmpfs_mib=16)
        auditor, operator = self.cluster.auditor(), self.cluster.operator()

        # SQLite frees space whenever it truncates its journal, so each round fills the disk again.
        def is_below_the_floor():
            self.leave_space_for_emergencies_only()
            return 0 < self.metric("audit_disk_free_bytes") < 5 * MIB

        wait_until(is_below_the_floor, "the server has measured its disk")
        self.assert_reported("leaves")

        def log_size():
            return sum(path.stat().st_size for path in self.data.glob("audit/*.jsonl*"))

        before = log_size()
        for _ in range(400):
            text = secrets.token_urlsafe(192)
            self.assert_ok(auditor.call(audit_read={"server": 1, "filter": {"token": text}}))
            reply = operator.call_once(client_register={}, program=text)
        self.assert_refused(reply, "RETRY_OTHER", "free some space")
        self.assertLess(log_size() - before, 100 * 1024)

        self.suspend_key()
        self.assertTrue(self.cluster.final_audit_records("key.suspend"))
        self.assertEqual(self.cluster.final_audit_records("audit.read"), [])

    def test_a_server_that_waits_for_space_to_vote_stops_on_sigterm(self):
        self.start(tmpfs_mib=48, size=3)
        wait_until((self.data / "audit/reserve").exists, "space is reserved")

        # After a restart without a leader, a vote is the first thing that the server writes.
        self.cluster.stop()
        self.server.start()
        self.cluster.status()
        self.fill_disk()
        wait_until(lambda: "the disk is full" in self.server.log(), "the reserve is freed")
        self.fill_disk()

        self.cluster.servers[1].start()
        wait_until(lambda: "is paused" in self.server.log(), "Raft waits for space")
        wchan = Path(f"/proc/{self.server.process.pid}/wchan")
        wait_until(lambda: "futex" in wchan.read_text(), "the event loop waits for the disk")

        self.server.process.terminate()
        self.assertIn(self.server.wait_for_exit(), (os.EX_OK, os.EX_SOFTWARE))
