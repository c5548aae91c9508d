# SPDX-License-Identifier: Apache-2.0
"""A server with the wrong master key does no harm, and a rotation loses nothing."""

import http.client
import json
import os
import re
import subprocess

import pytest

from fixture import BUILD, SO_PIN, USER_PIN, ClusterTest, attribute, ck, made, master_key
from fixture import members, outcome, require_ok, wait_until
from fixture.application import Application as ModuleApplication
from fixture.backup import take_backup
from fixture.clock import DAY, Clock
from fixture.cluster import Cluster
from fixture.environment import TIMEOUT_S
from fixture.master_key import check_value

WRONG = "master key is not the cluster's"
REPLACED = "master key was replaced by a rotation"
HTTP_PORT = 6499
PIN_ATTEMPTS_MAX = 10


class Application:
    """Holds one of each kind of data that depends on the master key, and `count` AES token keys."""

    def __init__(self, cluster, count=3):
        self.cluster = cluster
        self.user = user = cluster.new_token()

        keys = [user.generate_aes() for _ in range(count)] + [user.generate_aes(TOKEN=False)]
        self.keys = [(key, require_ok(user.encrypt(key)).use.data) for key in keys]
        self.private_key = user.generate_ec()[1]
        self.data = made(user.create(CLASS=ck.CKO_DATA, TOKEN=True, PRIVATE=True, VALUE=b"secret"))

    def connect(self, server):
        return self.cluster.connect(token=self.user.token, ticket=self.user.ticket, server=server)

    def use_everything(self, *servers):
        for server in servers or self.cluster.servers:
            user = self.connect(server)
            for key, ciphertext in self.keys:
                assert require_ok(user.encrypt(key)).use.data == ciphertext
            assert attribute(made(user.get(self.data)), "VALUE") == b"secret"
            require_ok(user.sign(self.private_key))
            require_ok(user.try_pin(USER_PIN))
            require_ok(user.try_pin(SO_PIN, ck.CKU_SO))


class MasterKeyTest(ClusterTest):
    def configure(self, size, key=None, kind="file"):
        """Makes a cluster in which each server has its own key file, but does not start it."""
        self.cluster = Cluster(size)
        self.addCleanup(self.cluster.close)
        self.cluster.configure(False, {}, "")
        for server in self.cluster.servers:
            master_key.use_own_file(server, key, kind)
        return self.cluster.servers

    def start(self, size, count=3, **options):
        servers = self.configure(size, **options)
        self.cluster.start()
        self.app = Application(self.cluster, count)
        return servers

    def wait_until_serving(self, *servers):
        for server in servers or self.cluster.servers:
            self.cluster.operator(server=server).list_tokens()

    def assert_out_of_service(self, server, reason):
        client = self.cluster.connect(server=server)

        def is_refused():
            reply = client.call_once(token_list={})
            self.assertEqual(outcome(reply), "RETRY_OTHER")
            return reason in reply.reason

        wait_until(is_refused, "the server names the cause")
        wait_until(lambda: reason in server.log(), "the log names the cause")
        wait_until(
            lambda: reason in self.cluster.member_status(server)["problem"],
            "the status names the cause",
        )

    def assert_rotate_fails(self, message):
        process = self.cluster.keymoot("master-key", "rotate")
        self.assertNotEqual(process.returncode, 0)
        self.assertIn(message, process.stderr)

    def step(self, server, step, key):
        body = {"step": step, "check": check_value(key)}
        return self.cluster.operator(server=server).call(master_key_change=body)

    def prepare(self):
        key = master_key.install_next(self.cluster.servers)
        for server in self.cluster.servers:
            self.assert_ok(self.step(server, "PREPARE", key))
        return key

    def assert_rotated_to(self, key):
        # `rotate` ends once one server has applied the last step, and `status` may report another
        # server's state. A read makes each of them catch up with the leader.
        self.wait_until_serving(*(server for server in self.cluster.servers if server.process))

        status = master_key.status(self.cluster)
        self.assertEqual(status["master_key"], check_value(key).hex())
        self.assertFalse(status["resealing"])


class WrongKey(MasterKeyTest):
    @pytest.mark.regression
    def test_a_server_with_another_key_serves_nothing(self):
        a, _, c = self.start(3)
        c.stop()
        master_key.use_own_file(c, master_key.new_key())
        c.config.write_text(f"http_address = {c.address[0]}:{HTTP_PORT}\n" + c.config.read_text())
        c.start()
        self.assert_out_of_service(c, WRONG)

        user = self.app.connect(c)
        for pin in (USER_PIN, *(b"guess %d" % n for n in range(10))):  # enough for a lockout
            self.assert_refused(user.exchange(user.login_request(pin)), "RETRY_OTHER")
        for operation in ("object_find", "object_create"):
            self.assert_refused(user.call_once(change=None, **{operation: {}}), "RETRY_OTHER")

        def health_names_the_cause():
            web = http.client.HTTPConnection(c.address[0], HTTP_PORT, timeout=TIMEOUT_S)
            self.addCleanup(web.close)
            web.request("GET", "/health")
            response = web.getresponse()
            self.assertEqual(response.status, 503)
            return WRONG in response.read().decode()

        wait_until(health_names_the_cause, "/health names the cause")
        self.app.use_everything(a)

        # The repair needs no restart.
        master_key.use_own_file(c, master_key.key_file(a).read_text())
        self.app.use_everything(c)

    def test_the_majority_of_the_founders_chooses_the_key(self):
        a, b, c = self.configure(3)
        master_key.use_own_file(b, master_key.new_key())

        a.start()
        b.start()
        for server in (a, b):
            self.assert_out_of_service(server, "no master key yet")

        c.start()
        self.assert_out_of_service(b, WRONG)
        Application(self.cluster).use_everything(a, c)

    def test_an_added_server_needs_the_current_key_only(self):
        _, _, c = self.start(3)
        old_key = master_key.key_file(c).read_text()
        new_key = master_key.rotate(self.cluster)

        master_key.use_own_file(c, old_key)
        members.replace(self.cluster, c)
        self.assert_out_of_service(c, REPLACED)

        master_key.use_own_file(c, new_key)
        self.app.use_everything(c)

    def test_an_unchanged_passphrase_is_not_derived_again(self):
        (server,) = self.start(1, key="first passphrase", kind="passphrase-file")
        operator = self.cluster.operator()

        def cpu_ticks_of_rereading():
            before = server.cpu_ticks()
            self.assert_ok(operator.call(master_key_status={"reads_files": True}))
            return server.cpu_ticks() - before

        cpu_ticks_of_rereading()
        unchanged = cpu_ticks_of_rereading()

        before = server.cpu_ticks()
        master_key.install_next([server], "second passphrase")
        cpu_ticks_of_rereading()
        self.assertLess(unchanged, (server.cpu_ticks() - before) / 4)

    def test_passphrases_are_checked_and_rotated(self):
        (server,) = self.start(1, key="first passphrase", kind="passphrase-file")
        master_key.install_next([server], "second passphrase")
        self.cluster.run("master-key", "rotate")
        master_key.replace_old([server])
        self.cluster.restart()
        self.app.use_everything()

        server.stop()
        master_key.use_own_file(server, "second passphrasf", "passphrase-file")
        server.start()
        self.assert_out_of_service(server, WRONG)


class Rotation(MasterKeyTest):
    def test_it_starts_only_when_every_member_has_the_new_key(self):
        a, b, c = self.start(3)
        old_key = master_key.key_file(a).read_text()
        self.assert_rotate_fails("server a has no new master key")

        key = master_key.install_next([a, b])
        self.assert_rotate_fails("server c has no new master key")
        master_key.install_next([c])
        self.assert_rotate_fails("install the same key on all")

        # The servers do not rely on the command's checks.
        self.assert_ok(self.step(a, "PREPARE", key))
        self.assert_ok(self.step(b, "PREPARE", key))
        self.assert_refused(self.step(c, "PREPARE", key), "ACTION_PROHIBITED", "lacks")
        self.assert_refused(self.step(a, "SWITCH", key), "ACTION_PROHIBITED", "server 3")

        master_key.install_next([c], key)
        c.stop()
        self.wait_until_serving(a, b)
        self.assert_rotate_fails("server c does not answer")
        self.assert_rotated_to(old_key)

        c.start()
        self.wait_until_serving()
        self.cluster.run("master-key", "rotate")
        self.assert_rotated_to(key)
        self.app.use_everything()

    def test_retries_and_revocations_outlive_two_rotations(self):
        (server,) = self.start(1)
        user = self.app.user
        value = os.urandom(32)
        revoked = user.import_secret(value)
        self.assert_ok(self.cluster.officer(user.token).set_state("KEY_COMPROMISED", revoked))
        destroy = user.request(object_destroy={"id": revoked.id})
        self.assert_ok(user.submit(destroy))

        master_key.rotate(self.cluster)
        master_key.rotate(self.cluster)
        self.cluster.restart()

        self.app.use_everything()
        user = self.app.connect(server)
        self.assert_ok(user.submit(destroy))
        self.assert_refused(user.encrypt(user.import_secret(value)), "KEY_FUNCTION_NOT_PERMITTED")

    def test_wrong_pins_stay_counted_and_a_retry_counts_once_for_each_key(self):
        self.start(1)
        user = self.app.user
        request = user.login_request(b"wrong")

        def assert_counted(count, result="PIN_INCORRECT"):
            for _ in range(2):  # the second is a retry under the same master key
                self.assert_refused(user.submit(request), result)
                (token,) = self.cluster.officer().list_tokens().tokens
                self.assertEqual([entry.failed for entry in token.pin_failures], [count])

        assert_counted(1)
        master_key.rotate(self.cluster)
        assert_counted(2)

        # The attempt id stays the same, which must not make different guesses count as one.
        for count in range(3, PIN_ATTEMPTS_MAX):
            request.login.pin = b"guess %d" % count
            assert_counted(count)

        request.login.pin = b"last guess"
        assert_counted(PIN_ATTEMPTS_MAX, "PIN_LOCKED")

        master_key.rotate(self.cluster)
        master_key.retire(self.cluster)
        self.cluster.restart()
        self.assert_refused(user.clone().try_pin(USER_PIN), "PIN_LOCKED")

    def test_a_retired_key_is_neither_needed_nor_accepted(self):
        (server,) = self.start(1)
        old_key = master_key.key_file(server).read_text()
        old_login = self.app.user
        old_session_key = old_login.generate_aes(TOKEN=False, PRIVATE=False)

        master_key.rotate(self.cluster)
        take_backup(self.cluster)
        self.assertNotEqual(self.cluster.keymoot("master-key", "retire").returncode, 0)
        preview = self.cluster.run("master-key", "retire", "--dry-run")
        self.assertIn(check_value(old_key).hex(), preview)
        self.app.use_everything()

        user = self.app.user = old_login.clone().login()
        self.assert_ok(user.encrypt(old_session_key))
        session_key = user.generate_aes(TOKEN=False)
        self.app.keys[-1] = (session_key, self.assert_ok(user.encrypt(session_key)).use.data)

        master_key.retire(self.cluster)
        self.assert_ok(old_login.sign(self.app.private_key))
        self.assert_refused(user.encrypt(old_session_key), "KEY_HANDLE_INVALID", "retired")

        # Each seal names its key. Only the list of former keys may name the old one.
        snapshot = self.assert_ok(self.cluster.operator().call(backup={})).backup.data
        self.assertEqual(snapshot.count(check_value(old_key)), 1)

        self.cluster.restart()
        self.app.use_everything()

        master_key.install_next([server], old_key)
        self.assert_rotate_fails("was the master key before")

    @pytest.mark.regression
    def test_logins_outlive_retired_keys(self):
        self.start(3)
        busy, idle = ModuleApplication(self.cluster), ModuleApplication(self.cluster, zone="b")
        for application in (busy, idle):
            self.addCleanup(application.close)
            application.run("login", "generate")

        for _ in range(2):
            master_key.rotate(self.cluster)
            busy.run("generate")
            master_key.retire(self.cluster)
            busy.run("generate")

        self.cluster.restart()
        idle.run("generate", "continue-in-child", "generate")

        self.assert_ok(self.app.user.as_so().call(pin_init={"pin": USER_PIN}))
        self.assertFalse(idle.succeeds("generate"))

    @pytest.mark.regression
    def test_an_idle_login_lasts_long_after_a_rotation(self):
        (server,) = self.configure(1)
        clock = Clock(server)
        self.cluster.start()
        app = Application(self.cluster)
        master_key.rotate(self.cluster)

        clock.set_offset(300 * DAY)
        self.cluster.restart()  # a running server adopts the time only at its next tick
        master_key.rotate(self.cluster)

        app.use_everything()
        self.assertEqual(master_key.status(self.cluster)["old_keys"], 2)

    def test_keys_in_an_hsm_are_left_alone(self):
        self.cluster = self.start_cluster(hsm=True)
        app = Application(self.cluster)
        key = app.user.generate_ec(SENSITIVE=True, EXTRACTABLE=False)[1]
        self.assertTrue(key.needs_hsm)

        master_key.rotate(self.cluster)
        self.assertEqual(made(app.user.get(key)).version, key.version)
        self.cluster.restart()
        app.use_everything()
        self.assert_ok(app.user.clone().sign(key))

    def test_it_rescues_a_cluster_whose_key_files_were_overwritten(self):
        a, b = self.start(2)
        self.assertFalse(self.cluster.member_status(a)["warning"])
        key = master_key.install_next([a, b])
        master_key.replace_old([a, b])

        warning = "the master key is only in memory"
        wait_until(lambda: warning in a.log() and warning in b.log(), "the servers warn")
        self.assertIn(warning, self.cluster.run("cluster", "status"))
        options = ["--out", self.cluster.directory / "out.kmb", "--quorum", "1", "--shares", "1"]
        self.assertIn(warning, self.cluster.keymoot("backup", "create", *options).stderr)

        a.stop()
        a.start()
        self.assert_out_of_service(a, WRONG)
        for step in ("SWITCH", "RETIRE"):
            body = {"step": step, "check": check_value(key)}
            reply = self.cluster.operator(server=a).call_once(master_key_change=body)
            self.assert_refused(reply, "RETRY_OTHER")

        self.cluster.run("master-key", "rotate")
        self.assertFalse(self.cluster.member_status(b)["warning"])
        self.cluster.restart()
        self.assert_rotated_to(key)
        self.app.use_everything()

    def test_status_warns_of_a_backup_from_before_the_rotation(self):
        self.start(1)
        warning = "the last backup needs an earlier master key"
        take_backup(self.cluster)
        self.assertNotIn(warning, self.cluster.run("cluster", "status"))

        master_key.rotate(self.cluster)
        self.assertIn(warning, self.cluster.run("cluster", "status"))

        master_key.retire(self.cluster)
        self.assertNotIn(warning, self.cluster.run("cluster", "status"))

    def test_a_restart_with_only_one_of_the_keys(self):
        (server,) = self.start(1)
        old_key = master_key.key_file(server).read_text()
        new_key = self.prepare()

        def restart_with(key, next_key):
            server.kill()
            paths = (master_key.key_file(server), master_key.next_key_file(server))
            for path, content in zip(paths, (key, next_key)):
                path.unlink(missing_ok=True)
                if content:
                    master_key.write_key(path, content)
            server.start()

        restart_with(new_key, None)
        self.assert_out_of_service(server, WRONG)
        restart_with(old_key, None)
        self.assert_refused(self.step(server, "SWITCH", new_key), "ACTION_PROHIBITED", "lacks")

        master_key.install_next([server], new_key)
        self.assert_ok(self.step(server, "SWITCH", new_key))
        restart_with(old_key, None)
        self.assert_out_of_service(server, REPLACED)

        restart_with(None, new_key)
        self.app.use_everything()
        self.cluster.run("master-key", "rotate")
        self.assert_rotated_to(new_key)

    def test_it_finishes_although_the_leader_lost_the_new_key(self):
        servers = self.start(3)
        key = self.prepare()
        leader = self.cluster.leader()
        master_key.next_key_file(leader).unlink()
        master_key.status(self.cluster)  # makes the servers read their files

        follower = next(server for server in servers if server is not leader)
        self.assert_ok(self.step(follower, "SWITCH", key))
        self.assert_out_of_service(leader, REPLACED)
        self.cluster.run("master-key", "rotate")

        master_key.use_own_file(leader, key)
        self.assert_rotated_to(key)
        self.app.use_everything()

    def test_a_leader_killed_while_resealing_returns_after_the_end(self):
        servers = self.start(3, count=200)
        key = self.prepare()
        leader = self.cluster.leader()
        self.assert_ok(self.step(leader, "SWITCH", key))
        self.wait_for_first_reseal(leader)
        leader.kill()

        self.wait_until_serving(*(server for server in servers if server is not leader))
        self.cluster.run("master-key", "rotate")
        master_key.replace_old(servers)
        leader.start()
        self.app.use_everything()
        self.assert_rotated_to(key)

    def wait_for_first_reseal(self, server):
        operator = self.cluster.operator(server=server)

        def has_begun():
            status = self.assert_ok(operator.call(master_key_status={})).master_key_status
            return status.records_left < len(self.app.keys)

        wait_until(has_begun, "resealing has begun")

    def interrupt_steps(self, size, steps):
        """Kills the command and all servers after the command has printed these numbers of lines.
        It prints one for each prepared server, then the switch, the progress, and the end."""
        servers = self.start(size, count=100)
        config = self.cluster.directory / "operator.conf"
        command = [BUILD / "keymoot", "master-key", "rotate", "--config", config]

        for lines in steps:
            key = master_key.install_next(servers)
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
                output = [process.stdout.readline() for _ in range(lines)]
                process.kill()
            self.assertTrue(all(output), output)
            if output[-1].startswith("Resealing"):
                self.wait_for_first_reseal(servers[0])

            for server in servers:
                server.kill()
            self.cluster.start()
            self.app.use_everything()

            self.cluster.run("master-key", "rotate")
            self.assert_rotated_to(key)
            master_key.replace_old(servers)

        self.cluster.restart()
        self.app.use_everything()

    def test_one_server_is_interrupted_at_each_step(self):
        self.interrupt_steps(1, range(1, 5))

    def test_one_of_three_servers_is_prepared(self):
        self.interrupt_steps(3, [1])

    @pytest.mark.minutes
    def test_three_servers_are_interrupted_at_each_step(self):
        self.interrupt_steps(3, range(1, 7))

    def test_no_call_through_the_module_fails(self):
        self.start(3, count=50)
        directory = self.cluster.directory
        config = directory / "client.conf"
        module = BUILD / ".libs/keymoot-pkcs11.so"
        options = ["--module", module, "--token", "shared", "--pin", USER_PIN]
        setup = [BUILD / "tests/bench/keymoot-bench", *options, "--setup"]
        subprocess.run(setup, check=True, env=os.environ | {"KEYMOOT_CONF": str(config)})

        options += ["--so-pin", SO_PIN, "--conf", config, "--history", directory / "history"]
        command = [BUILD / "tests/system/cluster/load", *options, "--pause-us", "10000"]
        progress = directory / "progress"
        with open(progress, "w") as stderr:
            load = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=stderr)
        self.addCleanup(load.kill)

        def calls():
            self.assertIsNone(load.poll(), progress.read_text())
            lines = [line.split() for line in progress.read_text().split("\n")[:-1]]
            return max((int(words[1]) for words in lines if words[:1] == ["progress"]), default=0)

        def wait_for_calls():
            before = calls()
            wait_until(lambda: calls() > before + 200, "the application makes calls")

        wait_for_calls()
        for _ in range(2):
            master_key.rotate(self.cluster)
            wait_for_calls()

        load.terminate()
        report = json.loads(load.communicate(timeout=TIMEOUT_S)[0])
        self.assertEqual((load.returncode, report["errors"]), (0, 0), progress.read_text())

        # A wrong PIN that is retried across the switch counts twice (docs/formats/wire.md), and
        # the checker knows no switches, so leave the PINs out.
        for path in directory.glob("history.*"):
            path.write_text(re.sub(r"(?m)^pin-.*\n", "", path.read_text()))

        checker = [BUILD / "tests/system/cluster/check_history", *directory.glob("history.*")]
        verdict = subprocess.run(checker, capture_output=True, text=True)
        self.assertEqual(verdict.returncode, 0, verdict.stdout)
        self.app.use_everything()
