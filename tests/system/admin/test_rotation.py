# SPDX-License-Identifier: Apache-2.0
"""`keymoot key rotate`, `promote` and `retire`, the schedule, and attempts to gain a permission,
or to get rid of a restriction, by rotating a key."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from fixture import GCM, READABLE, TEST_POLICY, USER_PIN, attribute, backup, ck, made, mechanism
from fixture import outcome, reference, wait_until
from fixture.client import P256_OID
from fixture.clock import DAY, Clock
from fixture.guide import GuideTest
from fixture.rotation import GCM_ONLY, RotationTest, new_version, version

OFFICER = "officer/officer"
RETIRE = ["--deactivated", "--process", "--version"]


def classes(**rotations):
    """The policy's classes. Each has the keys whose labels begin with its name."""
    text = "classes:\n"
    for name, settings in rotations.items():
        text += f"  {name}: {{label: {name}*, rotation: {{{settings}}}}}\n"
    return text


def write_pin_file(cluster):
    path = cluster.directory / "user.pin"
    path.touch(0o600)
    path.write_bytes(USER_PIN)
    return path


class CommandCase(RotationTest):
    def attempt(self, command, label, *options, identity="client/app"):
        arguments = ["key", command, "--token", "shared", label, *options]
        if identity.startswith("client/"):
            arguments += ["--pin-file", write_pin_file(self.cluster)]
        return self.cluster.keymoot(*arguments, config=self.cluster.config(identity))

    def key(self, *arguments, **options):
        """Runs `keymoot key` and returns its output."""
        process = self.attempt(*arguments, **options)
        self.assertEqual(process.returncode, 0, process.stderr)
        return process.stdout

    def key_json(self, *arguments, **options):
        return json.loads(self.key(*arguments, "--json", **options))

    def assert_command_fails(self, process, text, status=4):
        self.assertEqual(process.returncode, status, process.stdout + process.stderr)
        self.assertIn(text, process.stderr)

    def restart(self, server):
        server.start()
        self.cluster.operator(server=server).list_tokens()

    def find(self, label, object_class=ck.CKO_SECRET_KEY, **attributes):
        return made(self.user.find(LABEL=label, CLASS=object_class, **attributes))


class Modes(CommandCase):
    def check_staged_pair(self):
        names = {"LABEL": b"tls", "ID": b"\1"}
        old_public, old = self.user.generate_ec(names, **names)
        signature = self.assert_ok(self.user.sign(old)).use.data

        prepared = self.key_json("rotate", "tls")
        self.assertEqual((prepared["version"], prepared["mode"]), (2, "staged"))
        self.assertIn("Version 2 exists already", self.key("rotate", "tls"))
        self.assertEqual(self.find(b"tls", ck.CKO_PRIVATE_KEY).id, old.id)

        new = self.find(b"tls", ck.CKO_PRIVATE_KEY, ID=bytes.fromhex(prepared["id"]))
        self.assert_ok(self.user.sign(new))

        self.key("promote", "tls", identity=OFFICER)
        self.assertEqual(self.find(b"tls", ck.CKO_PRIVATE_KEY).id, new.id)
        self.assertEqual(self.find(b"tls", ck.CKO_PUBLIC_KEY).key_version, 2)
        self.assert_ok(self.user.sign(old))

        self.key("revoke", "tls", *RETIRE, "1", "--yes")
        self.assert_refused(self.user.sign(old), "KEY_FUNCTION_NOT_PERMITTED")
        ecdsa = mechanism("ECDSA")
        self.assert_ok(self.user.use("VERIFY", old_public, ecdsa, bytes(32), signature=signature))

    def check_symmetric_modes(self):
        for label, mode in (("a", "transparent"), ("b", "versioned")):
            key = self.user.generate_aes(LABEL=label.encode(), **GCM_ONLY)
            ciphertexts = [self.encrypt(key)]

            for number in (2, 3):
                result = self.key_json("rotate", label, "--mode", mode)
                self.assertEqual((result["version"], result["mode"]), (number, mode))
                ciphertexts.append(self.encrypt(self.find(label.encode())))

            self.assertEqual(len(set(ciphertexts)), 3)
            self.assertEqual(self.find(label.encode()).id == key.id, mode == "transparent")

            self.key("revoke", label, *RETIRE, "1", "--yes")
            for number, ciphertext in enumerate(ciphertexts, 1):
                self.assert_ok(self.decrypt(version(key, number), ciphertext))

    def test_a_key_pair_is_prepared_promoted_and_retired(self):
        self.start()
        self.check_staged_pair()

    def test_transparent_and_versioned_keys_keep_their_old_data(self):
        self.start()
        self.check_symmetric_modes()

    def test_all_modes_work_in_an_hsm(self):
        for mode in ("wrap", "native"):
            self.start(hsm=True, hsm_settings=f"min_hsms = 1\nmode = {mode}")
            self.check_staged_pair()
            self.check_symmetric_modes()

            for label in (b"tls", b"a", b"b"):
                self.assertEqual({key.backend for key in self.versions(label).values()}, {"hsm"})

    def test_a_new_version_stays_in_the_back_end_of_the_key(self):
        self.start(hsm=True)
        key = self.user.generate_aes(LABEL=b"k")
        self.cluster.apply_policy(TEST_POLICY.replace("token: plain", "token: shared"))

        self.assertFalse(self.user.generate_aes().needs_hsm)
        self.assertTrue(new_version(self.user.rotate(key)).needs_hsm)

    def test_an_unsafe_mode_is_refused_with_the_reason(self):
        self.start(classes(wrong="mode: versioned, every: 1d"))
        self.user.generate_aes(LABEL=b"any-mode")
        self.user.generate_aes(LABEL=b"wrong-class")
        self.user.generate_aes(LABEL=b"readable", **READABLE, **GCM_ONLY)
        self.user.generate_aes(LABEL=b"base", DERIVE=True, **GCM_ONLY)
        self.user.import_secret(os.urandom(32), LABEL=b"mac", KEY_TYPE=ck.CKK_GENERIC_SECRET)
        self.user.generate_ec(LABEL=b"pair")
        self.assert_ok(self.user.copy(self.user.generate_aes(LABEL=b"c", **GCM_ONLY), LABEL=b"d"))

        for label, mode, reason in (
            ("any-mode", "transparent", "CKA_ALLOWED_MECHANISMS"),
            ("any-mode", "versioned", "CBC"),
            ("readable", "transparent", "extractable"),
            ("c", "transparent", "copy"),
            ("base", "versioned", "deriving"),
            ("mac", "versioned", "MAC"),
            ("pair", "transparent", "AES"),
            ("pair", "versioned", "public key"),
        ):
            process = self.attempt("rotate", label, "--mode", mode)
            self.assert_command_fails(process, reason)
            self.assertIn("use --mode staged", process.stderr)
            self.assertEqual(list(self.versions(label.encode())), [1])

        self.assert_command_fails(self.attempt("rotate", "wrong-class"), "the key's class the mode")
        self.assertIn("CBC", self.key_json("show", "wrong-class")["rotation_problem"])
        process = self.attempt("rotate", "wrong-class", "--mode", "staged")
        self.assert_command_fails(process, "class has the mode versioned")

        self.assertEqual(self.key_json("rotate", "any-mode")["mode"], "staged")

    def test_a_key_keeps_the_mode_of_its_first_rotation(self):
        self.start()
        self.user.generate_aes(LABEL=b"k", **GCM_ONLY)
        self.key("rotate", "k", "--mode", "versioned")
        self.apply(classes(k="mode: transparent"))

        self.assert_command_fails(self.attempt("rotate", "k", "--mode", "staged"), "versioned")
        self.assertEqual(self.key_json("rotate", "k")["mode"], "versioned")

    def test_a_private_key_without_a_public_key_gets_a_whole_pair(self):
        self.start()
        generators = {"MODULUS": self.user.generate_rsa, "EC_POINT": self.user.generate_ec}
        for size, generate in generators.items():
            old_public, key = generate({"TOKEN": False}, LABEL=size.encode())

            public, private = self.assert_ok(self.user.rotate(key)).objects.objects

            self.assertEqual(len(attribute(public, size)), len(attribute(old_public, size)))
            self.assertEqual(attribute(public, "ID"), attribute(private, "ID"))
            self.assertEqual(attribute(public, "LABEL"), size.encode())
            self.assertEqual(attribute(public, "VERIFY"), b"\1")

    def test_promoting_a_previous_version_goes_back(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"k", **GCM_ONLY)
        self.assert_command_fails(self.attempt("promote", "k"), "only one version")
        self.key("rotate", "k", "--mode", "staged")
        self.key("promote", "k")
        self.assertIn("already", self.key("promote", "k"))

        self.key("promote", "k", "--version", "1")

        self.assertEqual(self.find(b"k").id, key.id)
        self.assert_command_fails(self.attempt("promote", "k"), "no prepared version")
        self.assert_command_fails(self.attempt("revoke", "k", *RETIRE, "1"), "current")
        self.assert_command_fails(
            self.attempt("revoke", "k", *RETIRE, "7"), "no version 7", status=9
        )
        self.assertEqual(self.key_json("rotate", "k")["version"], 3)

    def test_rotation_is_refused_at_the_limit_and_destroys_nothing(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"k", **GCM_ONLY)
        ciphertext = self.encrypt(key)
        for _ in range(99):
            self.assert_ok(self.user.rotate(key))

        self.assert_command_fails(self.attempt("rotate", "k"), "limit of 100 versions")
        self.apply(classes(k="mode: transparent, every: 1s"))
        wait_until(lambda: self.key_json("show", "k")["noncompliant"], "the key is overdue")

        self.assertEqual(len(self.versions(b"k")), 100)
        self.assert_ok(self.decrypt(key, ciphertext))


class Compromise(CommandCase):
    def test_a_version_is_revoked_and_replaced_in_one_log_entry(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"k", **GCM_ONLY)
        ciphertext = self.encrypt(key)
        replace = ("rotate", "k", "--compromised")

        self.key(*replace, "--dry-run", identity=OFFICER)
        self.assertNotEqual(self.attempt(*replace, identity=OFFICER).returncode, 0)
        self.assertNotEqual(self.attempt(*replace, "--yes").returncode, 0)
        self.assertEqual(list(self.versions(b"k")), [1])

        output = self.key(*replace, "--yes", identity=OFFICER)
        self.assertIn("Version 1 is compromised. It still decrypts", output)
        self.assertNotEqual(self.encrypt(key), ciphertext)
        self.assert_ok(self.decrypt(key, ciphertext))

        repeated = self.key_json(*replace, "--version", "1", "--yes", identity=OFFICER)
        self.assertEqual((repeated["version"], repeated["changed"]), (2, False))

        self.key("revoke", "k", "--version", "1", "--yes", identity=OFFICER)
        self.assertNotEqual(outcome(self.decrypt(key, ciphertext)), "OK")
        self.encrypt(key)

        records = self.cluster.final_audit_records("key.replace")
        self.assertEqual([record["outcome"] for record in records].count("proposed"), 1)

    def test_the_replacement_of_a_staged_key_is_current_at_once(self):
        self.start()
        _, key = self.user.generate_ec({"LABEL": b"tls"}, LABEL=b"tls")

        result = self.key_json("rotate", "tls", "--compromised", "--yes", identity=OFFICER)

        self.assertTrue(result["is_current"])
        self.assertFalse(result["revoked"]["may_process"])
        self.assert_ok(self.user.sign(self.find(b"tls", ck.CKO_PRIVATE_KEY)))
        self.assert_refused(self.user.sign(key), "KEY_FUNCTION_NOT_PERMITTED", "compromised")

    def test_no_server_uses_the_version_once_the_request_has_returned(self):
        self.start(size=3)
        leader = self.cluster.leader()
        follower = next(server for server in self.cluster.servers if server is not leader)
        _, key = self.user.generate_ec()
        at_leader = self.cluster.officer(self.user.token, leader)
        at_follower = self.cluster.connect(token=self.user.token, server=follower).login()
        self.assert_ok(at_follower.sign(key))
        body = {"key": reference(key), "mechanism": mechanism("ECDSA"), "data": bytes(32)}

        with follower.paused():
            self.assert_ok(at_leader.rotate(key, compromised_version=1))
            at_follower.send(at_follower.request(use=body))

        self.assertNotEqual(outcome(at_follower.receive()), "OK")


class Backups(CommandCase):
    def test_a_new_version_waits_for_a_backup(self):
        self.start(classes(gcm="mode: transparent, backup_first: true"))
        key = self.user.generate_aes(LABEL=b"gcm")
        ciphertext = self.encrypt(key)

        self.assertIn("`keymoot backup create`", self.key("rotate", "gcm"))
        repeated = self.key_json("rotate", "gcm")
        self.assertEqual((repeated["version"], repeated["state"]), (2, "pre-activation"))
        self.assert_command_fails(self.attempt("promote", "gcm"), "keymoot backup")
        self.assertEqual(self.encrypt(key), ciphertext)

        saved = backup.take_backup(self.cluster)
        newer = self.encrypt(key)
        self.assertNotEqual(newer, ciphertext)

        backup.restore(self.cluster, saved)
        self.reconnect()
        self.assert_ok(self.decrypt(key, newer))

    def test_only_a_transparent_key_needs_no_id(self):
        demand = "backup_first: true"
        self.start(classes(gcm=f"mode: transparent, {demand}", data=f"mode: versioned, {demand}"))

        for label, needs_id in (("gcm", False), ("data", True)):
            self.user.generate_aes(LABEL=label.encode(), **GCM_ONLY)
            process = self.attempt("rotate", label)
            self.assertIn("Version 1 is still the current version", process.stdout)
            self.assertEqual("has no CKA_ID" in process.stderr, needs_id, process.stderr)

    def test_a_backup_promotes_neither_a_staged_nor_a_retired_version(self):
        demand = "backup_first: true"
        self.start(classes(tls=f"mode: staged, {demand}", gcm=f"mode: versioned, {demand}"))
        _, private = self.user.generate_ec(LABEL=b"tls", ID=b"\1")
        prepared = new_version(self.user.rotate(private))
        abandoned = self.user.generate_aes(LABEL=b"gcm", **GCM_ONLY)
        self.assert_ok(self.user.rotate(abandoned))
        self.assert_ok(self.user.retire(abandoned, 2))
        self.assert_refused(self.user.sign(prepared), "KEY_FUNCTION_NOT_PERMITTED", "backup")

        backup.take_backup(self.cluster)

        self.assert_ok(self.user.sign(prepared))
        self.assertEqual((self.current(b"tls"), self.current(b"gcm")), (1, 1))
        self.key("promote", "tls")

    @pytest.mark.regression
    def test_a_backup_during_a_suspension_leaves_the_version_to_the_next_one(self):
        self.start(classes(gcm="mode: transparent, backup_first: true"))
        key = self.user.generate_aes(LABEL=b"gcm")
        self.assert_ok(self.user.rotate(key))

        for state, current in (("KEY_SUSPENDED", 1), ("KEY_ACTIVE", 2)):
            self.assert_ok(self.officer.set_state(state, key))
            backup.take_backup(self.cluster)
            self.assertEqual(self.current(b"gcm"), current)

    @pytest.mark.regression
    def test_a_staged_replacement_is_current_after_the_backup(self):
        self.start(classes(tls="mode: staged, backup_first: true"))
        self.user.generate_ec({"LABEL": b"tls"}, LABEL=b"tls")

        output = self.key("rotate", "tls", "--compromised", "--yes", identity=OFFICER)
        self.assertIn("It becomes the current version when", output)

        backup.take_backup(self.cluster)
        self.assert_ok(self.user.sign(self.find(b"tls", ck.CKO_PRIVATE_KEY)))

    def test_a_restore_does_not_reuse_the_number_of_a_lost_version(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"k", **GCM_ONLY)
        saved = backup.take_backup(self.cluster)
        self.assertEqual(self.key_json("rotate", "k", "--mode", "versioned")["version"], 2)

        backup.restore(self.cluster, saved)
        self.reconnect()
        number = self.key_json("rotate", "k", "--mode", "versioned")["version"]

        self.assertGreater(number, 1000)
        self.assert_refused(self.user.encrypt(version(key, 2), GCM), "KEY_HANDLE_INVALID")
        self.assertEqual(self.key_json("rotate", "k")["version"], number + 1)


class Failover(CommandCase):
    def kill_after_proposal(self, leader, client, request):
        def count_proposals():
            records = leader.audit_records()
            return sum(r["op"] == "key.rotate" and r["outcome"] == "proposed" for r in records)

        before = count_proposals()
        client.send(request)
        wait_until(lambda: count_proposals() > before, "the leader proposes the rotation")
        leader.kill()

    def test_a_request_that_is_retried_across_leader_kills_adds_one_version(self):
        self.start(size=3)
        key = self.user.generate_aes(LABEL=b"k", **GCM_ONLY)

        for number, is_committed in ((2, False), (3, True)):
            leader = self.cluster.leader()
            survivor = next(server for server in self.cluster.servers if server is not leader)
            self.reconnect(survivor)
            at_leader = self.cluster.connect(token=self.user.token, server=leader).login()
            request = at_leader.request(key_rotate={"key": reference(key)})

            if is_committed:
                self.assert_ok(at_leader.submit(request))
                leader.kill()
            else:
                self.kill_after_proposal(leader, at_leader, request)

            self.assertEqual(new_version(self.user.submit(request)).key_version, number)
            self.assertEqual(max(self.versions(b"k")), number)
            self.restart(leader)

    def test_concurrent_requests_prepare_one_version(self):
        self.start(size=3)
        _, key = self.user.generate_ec(LABEL=b"tls")
        clients = [self.cluster.officer(self.user.token, server) for server in self.cluster.servers]

        with ThreadPoolExecutor() as pool:
            replies = list(pool.map(lambda client: client.rotate(key), clients))

        self.assertIn("OK", [outcome(reply) for reply in replies])
        self.assertEqual(sorted(self.versions(b"tls")), [1, 2])


class Schedule(CommandCase):
    def start_with_clocks(self, policy, **options):
        self.start(policy, **options)
        self.clocks = [Clock(server) for server in self.cluster.servers]
        self.cluster.restart()
        self.reconnect()

    def set_day(self, day):
        for clock in self.clocks:
            clock.set_offset(int(day * DAY))

    def wait_for_version(self, label, number):
        wait_until(lambda: number in self.versions(label), f"{label} has version {number}")

    def scheduled_records(self):
        records = self.cluster.final_audit_records("key.rotate")
        return [record for record in records if record["identity"] == "system"]

    def test_the_leader_rotates_what_is_due_and_only_prepares_staged_keys(self):
        policy = classes(
            gcm="mode: transparent, every: 2d",
            tls="mode: staged, every: 2d",
            saved="mode: transparent, every: 2d, backup_first: true",
            later="mode: transparent, every: 20d",
            manual="mode: transparent",
        )
        self.start_with_clocks(policy, hsm=True)
        for label in (b"gcm", b"saved", b"later", b"manual"):
            self.user.generate_aes(LABEL=label)
        self.user.generate_ec({"LABEL": b"tls"}, LABEL=b"tls")
        suspended = self.user.generate_aes(LABEL=b"gcm2")
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", suspended))

        for day, number in ((3, 2), (6, 3), (9, 4)):
            self.set_day(day)
            self.wait_for_version(b"gcm", number)

        expected = {b"gcm": 4, b"tls": 2, b"saved": 2, b"later": 1, b"manual": 1, b"gcm2": 1}
        self.assertEqual({label: len(self.versions(label)) for label in expected}, expected)
        self.assertEqual([self.current(label) for label in (b"gcm", b"tls", b"saved")], [4, 1, 1])
        self.assertEqual(self.key_json("show", "gcm")["versions"][-1]["creator"], "system")

        answers = [record for record in self.scheduled_records() if record["outcome"] == "answer"]
        self.assertEqual([record["rv"] for record in answers], [0] * 5)

    def test_a_generated_secret_is_rotated(self):
        self.start_with_clocks(classes(db="mode: versioned, every: 2d"))
        self.assert_ok(self.user.call(secret_put={"name": "db-given", "value": b"password"}))
        put = self.user.call(secret_put={"name": "db", "generate": {"len": 16}})
        secret = made(put)

        for day, number in ((3, 2), (6, 3)):
            self.set_day(day)
            wait_until(lambda: self.find(b"db", ck.CKO_DATA).key_version == number, "it is rotated")

        values = {attribute(made(self.user.get(version(secret, n))), "VALUE") for n in (1, 2, 3)}
        self.assertEqual(len(values), 3)
        self.assertEqual(self.find(b"db-given", ck.CKO_DATA).key_version, 1)

    def test_a_key_that_cannot_be_rotated_is_tried_once_in_each_pass(self):
        policy = classes(bad="mode: versioned, every: 2d", ok="mode: staged, every: 2d")
        self.start_with_clocks(policy)
        self.user.generate_aes(LABEL=b"bad")
        self.user.generate_aes(LABEL=b"ok")
        self.set_day(3)
        self.wait_for_version(b"ok", 2)
        log = self.cluster.servers[0].log
        wait_until(lambda: "versioned rotation is unsafe" in log(), "the refusal is logged")

        time.sleep(3)  # three rounds of the job, in which nothing must happen

        self.assertIn("overdue", str(self.key_json("show", "bad")["noncompliant"]))
        refusals = [record for record in self.scheduled_records() if record.get("rv")]
        self.assertEqual(len(refusals), 1)

    def test_each_key_is_rotated_once_although_leaders_die(self):
        self.start_with_clocks(classes(k="mode: transparent, every: 2d"), size=3)
        labels = [b"k%d" % i for i in range(100)]
        for label in labels:
            self.user.generate_aes(LABEL=label)

        def count_versions():
            keys = self.assert_ok(self.officer.call(key_list={})).key_list.keys
            return sum(key.key_version > 1 for key in keys)

        self.set_day(3)
        done = 0
        for _ in range(2):
            leader = self.cluster.leader()
            self.reconnect(next(server for server in self.cluster.servers if server is not leader))
            wait_until(lambda: count_versions() > done or done == len(labels), "keys are rotated")
            leader.kill()
            done = count_versions()
            self.restart(leader)

        for label in labels:
            self.wait_for_version(label, 2)
        for label in labels:
            self.assertEqual(sorted(self.versions(label)), [1, 2])


class Guide(GuideTest):
    def test_the_commands_in_the_documentation_print_what_it_shows(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token()
        self.variables = {
            "KEYMOOT_CONF": str(self.cluster.config("client/app")),
            "KEYMOOT_PIN_FILE": str(write_pin_file(self.cluster)),
        }

        self.run_guide("docs/reference/rotation.md")


class WrongClock(RotationTest):
    def test_a_version_from_the_future_does_not_postpone_the_schedule(self):
        self.start(classes(k="mode: transparent, every: 30d"))
        clock = Clock(self.cluster.servers[0])
        clock.set_offset(300 * DAY)
        self.cluster.restart()
        self.reconnect()

        # A key gets the time of the previous log entry.
        self.user.generate_aes()
        self.user.generate_aes(LABEL=b"k", **GCM_ONLY)
        self.assertEqual(self.current(b"k"), 1)

        clock.set_offset(0)
        wait_until(lambda: 2 in self.versions(b"k"), "the key is rotated")


class Permissions(RotationTest):
    def test_each_step_needs_its_permission_and_a_login(self):
        self.start(
            """\
  - {id: rotates, who: client/rotator, allow: [rotate]}
  - {id: revokes, who: client/revoker, allow: [revoke]}
  - {id: careful, who: client/careful, allow: all}
  - {id: keep, who: client/careful, forbid: [destroy]}
  - {id: no-revoke, who: officer/*, forbid: [revoke]}
"""
        )
        other, rotator, revoker, careful = (
            self.cluster.connect(f"client/{name}", self.user.token).login()
            for name in ("other", "rotator", "revoker", "careful")
        )
        public, key = self.user.generate_ec(PRIVATE=False)

        for reply, expected, reason in (
            (other.rotate(key), "ACTION_PROHIBITED", "action rotate"),
            (self.user.without_login().rotate(key), "USER_NOT_LOGGED_IN", ""),
            (self.user.as_so().rotate(key), "USER_NOT_LOGGED_IN", ""),
            (self.officer.rotate(key, compromised_version=1), "ACTION_PROHIBITED", "action revoke"),
        ):
            self.assert_refused(reply, expected, reason)

        self.assert_ok(rotator.rotate(key))
        self.assert_refused(revoker.promote(key, 2), "ACTION_PROHIBITED", "action rotate")
        self.assert_refused(self.user.without_login().promote(public, 2), "USER_NOT_LOGGED_IN")
        self.assert_ok(rotator.promote(key, 2))

        self.assert_refused(rotator.retire(key, 1), "ACTION_PROHIBITED", "action revoke")
        self.assert_refused(careful.retire(key, 1), "ACTION_PROHIBITED", "action destroy")
        self.assert_ok(revoker.retire(key, 1))

    def test_only_token_keys_have_versions(self):
        self.start()
        public, private = self.user.generate_ec()
        data = made(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, PRIVATE=True, VALUE=b"x"))
        foreign = self.cluster.new_token("foreign", "client/rival").generate_aes()

        for obj in (public, data, foreign, self.user.generate_aes(TOKEN=False)):
            self.assert_refused(self.user.rotate(obj), "KEY_HANDLE_INVALID")
            reply = self.user.call(key_retire={"key": reference(obj)})
            self.assert_refused(reply, "KEY_HANDLE_INVALID")

        reply = self.officer.rotate(private, compromised_version=2)
        self.assert_refused(reply, "KEY_HANDLE_INVALID")
        self.assert_ok(self.user.rotate(private))

    def test_a_client_cannot_rotate_away_from_a_suspension_or_revocation(self):
        self.start()
        for state in ("KEY_SUSPENDED", "KEY_DEACTIVATED", "KEY_COMPROMISED"):
            key = self.user.generate_aes(**GCM_ONLY)
            self.assert_ok(self.officer.set_state(state, key))

            self.assert_refused(self.user.rotate(key), "ACTION_PROHIBITED", "officer")
            self.assert_refused(self.user.encrypt(key, GCM), "KEY_FUNCTION_NOT_PERMITTED")

            self.assert_ok(self.officer.rotate(key, compromised_version=1))
            self.encrypt(key)

    def test_a_client_cannot_promote_away_from_a_suspension_or_revocation(self):
        self.start()
        for state in ("KEY_SUSPENDED", "KEY_DEACTIVATED", "KEY_COMPROMISED"):
            key = self.user.generate_aes(**GCM_ONLY)
            self.assert_ok(self.user.rotate(key))
            self.assert_ok(self.officer.set_state(state, key, version=2))

            self.assert_refused(self.user.promote(key, 1), "ACTION_PROHIBITED", "ask an officer")
            self.assert_ok(self.officer.promote(key, 1))
            self.encrypt(key)

    def test_only_an_officer_replaces_a_version(self):
        self.start()
        _, key = self.user.generate_ec()

        self.assert_refused(self.user.rotate(key, compromised_version=1), "FUNCTION_REJECTED")
        self.assert_ok(self.user.sign(key))

    def test_a_client_retires_only_an_active_version_without_a_copy_or_waiting_period(self):
        self.start("classes:\n  kept: {label: kept, destruction: {wait: 30d}}\n")
        original = self.user.generate_aes(DERIVE=True, **GCM_ONLY)
        copy = made(self.user.copy(original, DERIVE=False))
        _, kept = self.user.generate_ec(LABEL=b"kept")
        disabled, plain = self.user.generate_aes(), self.user.generate_aes()
        for key in (copy, kept, disabled, plain):
            self.assert_ok(self.user.rotate(key, "STAGED"))
            self.assert_ok(self.user.promote(key, 2))
        self.assert_ok(self.officer.set_state("KEY_DEACTIVATED", disabled, version=1))

        for key, reason in ((copy, "copy"), (kept, "waiting period"), (disabled, "not active")):
            reply = self.user.retire(key, 1)
            self.assert_refused(reply, "ACTION_PROHIBITED", reason)
            self.assertIn("ask an officer", reply.reason)

        self.encrypt(original)
        self.assert_ok(self.user.sign(kept))
        for key in (copy, kept):
            self.assert_ok(self.officer.retire(key, 1))
        for _ in range(2):
            self.assert_ok(self.user.retire(plain, 1))

    def test_replacing_a_suspended_key_lets_it_decrypt_only_after_a_resumption(self):
        self.start()
        key = self.user.generate_aes(**GCM_ONLY)
        ciphertext = self.encrypt(key)
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", key))

        self.assert_refused(self.officer.rotate(key), "ACTION_PROHIBITED", "suspended")
        self.assert_ok(self.officer.rotate(key, compromised_version=1))
        self.assertNotEqual(self.decrypt(key, ciphertext).rv, ck.CKR_OK)

        self.assert_ok(self.officer.set_state("KEY_ACTIVE", key))
        self.assert_ok(self.decrypt(key, ciphertext))
        self.assert_ok(self.user.rotate(key))

    def test_a_retired_or_suspended_version_cannot_return(self):
        self.start()
        key = self.user.generate_aes(**GCM_ONLY)
        for _ in range(2):
            self.assert_ok(self.user.rotate(key, "VERSIONED"))

        self.assert_ok(self.user.retire(key, 1))
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", key, version=2))

        for number in (1, 2):
            self.assert_refused(self.user.promote(key, number), "ACTION_PROHIBITED", "not active")
        self.assert_refused(self.user.retire(key, 2), "ACTION_PROHIBITED", "suspended")
        self.assert_refused(self.user.retire(key, 3), "ACTION_PROHIBITED", "current")

    def test_rotation_does_not_get_around_a_waiting_period(self):
        self.start("classes:\n  kept: {destruction: {wait: 30d}}\n")
        waiting = self.user.generate_aes()
        self.assert_ok(self.user.destroy(waiting))

        for reply in (
            self.user.rotate(waiting),
            self.officer.rotate(waiting),
            self.officer.rotate(waiting, compromised_version=1),
        ):
            self.assertIn("scheduled for destruction", reply.reason)

    def test_a_copy_has_the_age_of_the_original(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"original")
        self.assert_ok(self.user.copy(key, LABEL=b"copy"))

        original, copy = (self.versions(label)[1] for label in (b"original", b"copy"))
        self.assertEqual(copy.created_ms, original.created_ms)


class Inheritance(RotationTest):
    def test_a_new_version_keeps_restrictions_but_not_the_trust_of_the_so(self):
        self.start()
        given = {"LABEL": b"k", "WRAP": True, "UNWRAP": True, "PRIVATE": False, "COPYABLE": False}
        given |= {"DESTROYABLE": False, "END_DATE": b"29990101", "VALUE_LEN": 16, **GCM_ONLY}
        key = self.user.generate_aes(**given)
        self.assert_ok(self.user.set(key, UNWRAP=False))
        key = made(self.user.as_so().set(key, TRUSTED=True))

        self.assert_refused(self.user.rotate(key, "VERSIONED"), "ACTION_PROHIBITED", "CKA_TRUSTED")
        new = new_version(self.user.rotate(key, "STAGED"))

        changed = {attr.type for attr in key.attrs if attr not in new.attrs}
        expected = {ck.CKA_ID, ck.CKA_UNIQUE_ID, ck.CKA_TRUSTED}
        self.assertEqual(changed - {ck.CKA_CHECK_VALUE}, expected)

    def test_an_expired_key_is_not_renewed(self):
        self.start()
        key = self.user.generate_aes(END_DATE=b"20200101", MODIFIABLE=False)

        self.assert_refused(self.user.rotate(key), "ACTION_PROHIBITED", "CKA_END_DATE")

    def test_only_the_version_of_a_key_encryption_key_is_one(self):
        self.start()
        wrapping = {"WRAP": True, "UNWRAP": True}
        target = self.user.generate_aes(EXTRACTABLE=True)
        restricted = self.user.generate_aes(DECRYPT=True, **wrapping)
        self.assert_ok(self.user.set(restricted, DECRYPT=False))

        for key in (restricted, self.user.import_secret(os.urandom(32), **wrapping)):
            new = new_version(self.user.rotate(key))
            self.assert_refused(self.user.wrap(new, target), "KEY_NOT_WRAPPABLE", "wrapping only")

        new = new_version(self.user.rotate(self.user.generate_aes(**wrapping)))
        self.assert_ok(self.user.wrap(new, target))

    def test_a_renamed_key_keeps_its_class_or_the_lack_of_one(self):
        self.start()
        cases = ((b"card-1", b"free", "card"), (b"plain", b"card-2", ""))
        keys = [self.user.generate_aes(LABEL=before) for before, _, _ in cases]
        for key, (_, after, _) in zip(keys, cases):
            self.assert_ok(self.user.set(key, LABEL=after))

        self.apply("classes:\n  card: {label: card-*}\n")
        for key, (_, after, expected) in zip(keys, cases):
            self.assert_ok(self.user.rotate(key))
            self.assertEqual(self.versions(after)[2].key_class, expected)

    def test_a_public_key_that_is_imported_later_is_not_the_model(self):
        self.start()
        names = {"LABEL": b"tls", "ID": b"1"}
        public, private = self.user.generate_ec(names, **names)
        imported = {"CLASS": ck.CKO_PUBLIC_KEY, "KEY_TYPE": ck.CKK_EC, "EC_PARAMS": P256_OID}
        imported |= {"EC_POINT": attribute(public, "EC_POINT"), "TOKEN": True, "VERIFY": False}
        for _ in range(8):
            self.assert_ok(self.user.without_login().create(**imported, **names))

        new_public, _ = self.assert_ok(self.user.rotate(private)).objects.objects
        self.assertEqual(attribute(new_public, "VERIFY"), b"\1")

    def test_a_public_key_with_another_name_does_not_join_the_key(self):
        self.start()
        public, private = self.user.generate_ec({"LABEL": b"tls"}, LABEL=b"tls")
        imported = {"CLASS": ck.CKO_PUBLIC_KEY, "KEY_TYPE": ck.CKK_EC, "EC_PARAMS": P256_OID}
        imported |= {"EC_POINT": attribute(public, "EC_POINT"), "TOKEN": True, "LABEL": b"other"}
        self.assert_ok(self.user.destroy(public))
        other = made(self.user.create(**imported))

        new_public, _ = self.assert_ok(self.user.rotate(private)).objects.objects
        self.assertEqual(attribute(new_public, "LABEL"), b"tls")
        self.assert_refused(self.user.promote(other, 2), "KEY_HANDLE_INVALID")

    def test_algorithms_and_quotas_apply(self):
        self.start()
        weak, strong = self.user.generate_aes(VALUE_LEN=16), self.user.generate_aes(**GCM_ONLY)
        self.apply(
            "algorithms: {allow: [default], retiring: [{name: aes-128, until: 2999-01-01}]}\n"
            "quotas: {objects_per_identity: 3}\n"
        )

        self.assert_refused(self.user.rotate(weak), "KEY_SIZE_RANGE", "no new keys")
        self.assert_ok(self.user.rotate(strong))
        self.assert_refused(self.user.rotate(strong), "DEVICE_MEMORY", "quota")

        # A replacement that fails revokes nothing.
        for _ in range(3):
            self.assert_ok(self.officer.rotate(strong))
        reply = self.officer.rotate(strong, compromised_version=5)
        self.assert_refused(reply, "DEVICE_MEMORY", "quota")
        self.encrypt(strong)


class RetiredVersions(RotationTest):
    def test_a_retired_key_is_readable_but_a_suspended_one_is_not(self):
        self.start()
        key, suspended = (self.user.generate_aes(**READABLE, **GCM_ONLY) for _ in range(2))
        value = attribute(made(self.user.get(key)), "VALUE")

        self.assert_ok(self.user.rotate(key, "VERSIONED"))
        self.assert_ok(self.user.retire(key, 1))
        self.assertEqual(attribute(made(self.user.get(version(key, 1))), "VALUE"), value)

        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", suspended, may_process=True))
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", key))
        for disabled in (key, suspended):
            self.assert_refused(self.user.get(disabled), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_compromised_version_is_readable_only_while_it_may_process(self):
        self.start()
        key = self.user.generate_aes(**READABLE, **GCM_ONLY)
        ciphertext = self.encrypt(key)

        self.assert_ok(self.officer.rotate(key, compromised_version=1))
        self.assert_ok(self.decrypt(key, ciphertext))
        self.assert_ok(self.user.get(key))

        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", key))
        self.assert_refused(self.user.get(key), "KEY_FUNCTION_NOT_PERMITTED", "compromised")

    def test_a_key_that_a_retired_version_unwraps_can_be_used_and_wrapped_again(self):
        self.start()
        key = self.user.generate_aes(WRAP=True, UNWRAP=True)
        data_key = self.user.generate_aes(TOKEN=False, SENSITIVE=True)
        ciphertext = self.encrypt(data_key)
        wrapped = self.assert_ok(self.user.wrap(key, data_key)).use.data

        new = new_version(self.user.rotate(key))
        self.assert_ok(self.user.promote(key, 2))
        self.assert_ok(self.user.retire(key, 1))
        self.assert_refused(self.user.wrap(key, data_key), "KEY_FUNCTION_NOT_PERMITTED")

        unwrapped = made(self.user.unwrap(key, wrapped))
        self.assert_ok(self.decrypt(unwrapped, ciphertext))
        self.assert_ok(self.user.wrap(new, unwrapped))

        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", key, version=1))
        self.assert_refused(self.decrypt(unwrapped, ciphertext), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_compromised_mac_key_and_its_copies_verify_nothing(self):
        self.start()
        hmac = mechanism("SHA256_HMAC")
        key = self.user.import_secret(os.urandom(32), KEY_TYPE=ck.CKK_GENERIC_SECRET)
        copy = made(self.user.copy(key))
        mac = self.assert_ok(self.user.sign(key, hmac)).use.data

        new = new_version(self.officer.rotate(key, compromised_version=1))

        self.assert_ok(self.user.sign(new, hmac))
        for revoked in (key, copy):
            reply = self.user.use("VERIFY", revoked, hmac, bytes(32), signature=mac)
            self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", "compromised")


class ChosenValues(RotationTest):
    def test_an_old_value_of_a_secret_cannot_be_promoted(self):
        self.start()
        for value in (b"leaked", b"new"):
            self.assert_ok(self.user.put_secret("password", value))

        for caller in (self.user, self.officer):
            reply = caller.call(key_promote={"key": {"secret": "password", "version": 1}})
            self.assert_refused(reply, "KEY_HANDLE_INVALID")

    def test_an_officer_cannot_generate_a_short_secret_or_reuse_an_id(self):
        self.start()
        for alphabet, least in (("ALPHANUMERIC", 22), ("HEX", 16)):
            short = self.officer.put_secret("a", generate={"alphabet": alphabet, "len": least - 1})
            self.assert_refused(short, "ACTION_PROHIBITED", "guess")
            self.assert_ok(
                self.officer.put_secret("a", generate={"alphabet": alphabet, "len": least})
            )

        self.user.generate_aes(LABEL=b"key", ID=b"1")
        twin = {"TOKEN": True, "VALUE_LEN": 32, "LABEL": b"other", "ID": b"1"}
        reply = self.officer.generate(mechanism("AES_KEY_GEN"), **twin)
        self.assert_refused(reply, "ACTION_PROHIBITED", "CKA_ID")
