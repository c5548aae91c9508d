# SPDX-License-Identifier: Apache-2.0
"""Servers work around the races in SoftHSMv2's token files."""

import contextlib
import os
import shutil
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from fixture import BUILD, ClusterTest, fake_hsm, keyset, master_key, wait_until
from fixture import ck, made, mechanism, reference, template
from fixture.cluster import SANITIZER_REPORT
from fixture.environment import TIMEOUT_S
from fixture.hsm_objects import object_files
from fixture.process import descendants

pytestmark = pytest.mark.regression

ROUNDS = 40


class Races(ClusterTest):
    def test_a_search_does_not_damage_a_new_native_key(self):
        cluster = self.start_cluster(hsm=True, hsm_settings="mode = native")
        (server,) = cluster.servers
        user, operator = cluster.new_token(), cluster.operator()

        def create_keys():
            for _ in range(ROUNDS):
                user.generate_aes(TOKEN=True, SENSITIVE=True)
                user.generate_ec(TOKEN=True)
                user.import_secret(os.urandom(32))

        before = len(object_files(server))
        with ThreadPoolExecutor() as pool:
            creation = pool.submit(create_keys)
            while not creation.done():
                keyset.listed_sets(operator)  # makes the server search for key sets
            creation.result()

        self.assertEqual(len(object_files(server)), before + 3 * ROUNDS)
        self.assertEqual(cluster.status().hsm.restarts, 0)

    def start_with_fake_hsm(self, **settings):
        cluster = self.start_cluster(hsm=True, **settings)
        (server,) = cluster.servers
        fake_hsm.install(server)
        cluster.restart()
        keyset.wait_for_status(cluster, server, "up")
        return cluster, server

    def check_search_during(self, create_key):
        """The first use of a native key searches for it, and so waits for create_key(client)."""
        cluster, server = self.start_with_fake_hsm(hsm_settings="mode = native")
        user = cluster.new_token()
        key = user.import_secret(os.urandom(32), SENSITIVE=True)
        use = {"operation": "ENCRYPT", "key": reference(key), "mechanism": mechanism("AES_ECB")}

        with ThreadPoolExecutor() as pool, fake_hsm.setting(server, "hold-import"):
            creation = pool.submit(create_key, user.clone())
            held = fake_hsm.path(server, "held")
            wait_until(lambda: held.exists() or creation.done(), "the HSM creates the key")

            # The server keeps waiting for the HSM's reply to a request that it has refused. Three
            # requests last long enough for that wait to time out too.
            for _ in range(3):
                reply = user.call_once(use=use | {"data": bytes(16)}, timeout_ms=TIMEOUT_S * 1000)
                self.assertIn("the HSM is busy", reply.reason)

        self.assert_ok(user.encrypt(creation.result()))
        self.assert_ok(user.encrypt(key))
        self.assertEqual(cluster.status().hsm.restarts, 0)

    def test_waiting_for_a_slow_import_does_not_restart_the_hsm(self):
        self.check_search_during(lambda user: user.import_secret(os.urandom(32), SENSITIVE=True))

    def test_waiting_for_a_slow_unwrap_does_not_restart_the_hsm(self):
        def unwrap(user):
            kek = user.generate_aes(WRAP=True, UNWRAP=True, SENSITIVE=True)
            key = user.generate_aes(SENSITIVE=False, EXTRACTABLE=True)
            wrapped = self.assert_ok(user.wrap(kek, key)).use.data
            return made(user.unwrap(kek, wrapped, SENSITIVE=True, TOKEN=True))

        self.check_search_during(unwrap)

    def test_an_import_that_hangs_restarts_the_hsm(self):
        cluster, server = self.start_with_fake_hsm(hsm_settings="mode = native")
        user = cluster.new_token()
        key = template(CLASS=ck.CKO_SECRET_KEY, KEY_TYPE=ck.CKK_AES, TOKEN=True, VALUE=bytes(32))

        with fake_hsm.setting(server, "hold-import"):
            reply = user.call_once(object_create={"template": key}, timeout_ms=TIMEOUT_S * 1000)
            self.assertIn("did not respond in time", reply.reason)
            wait_until(lambda: cluster.status().hsm.restarts, "the library is restarted")

    def test_a_token_that_is_unreadable_for_one_call_stays_in_use(self):
        """This happens when another process, such as `keymoot hsm init`, logs in."""
        cluster, server = self.start_with_fake_hsm()

        with fake_hsm.setting(server, "error", "C_GetTokenInfo 1") as calls:
            wait_until(lambda: calls() > 2, "the call has been repeated")
        self.assertEqual(cluster.status().hsm.restarts, 0)

    def test_a_login_is_repeated_while_the_token_is_unreadable(self):
        cluster, server = self.start_with_fake_hsm()

        with fake_hsm.setting(server, "unreadable-login"):
            keyset.hsm(cluster, server, "init")

    def test_a_library_that_has_missed_the_pin_is_initialized_again(self):
        cluster, server = self.start_with_fake_hsm()

        with fake_hsm.setting(server, "missed-pin"):
            keyset.hsm(cluster, server, "init")
            cluster.restart()
            keyset.wait_for_status(cluster, server, "up")

    def test_a_library_that_has_missed_the_so_pin_is_initialized_again(self):
        cluster = self.start_cluster(2, hsm=True)
        sponsor, newcomer = cluster.servers
        arguments = keyset.request(cluster, sponsor, newcomer)
        fake_hsm.install(sponsor)

        with fake_hsm.setting(sponsor, "missed-pin"):
            keyset.hsm(cluster, sponsor, *arguments)

    def test_no_search_begins_while_the_token_is_unreadable(self):
        """SoftHSMv2 would find no new object afterwards."""
        cluster, server = self.start_with_fake_hsm()
        operator = cluster.operator()

        for is_silent in "0", "1":
            with fake_hsm.setting(server, "unreadable", is_silent):
                for _ in range(ROUNDS):
                    keyset.listed_sets(operator)
            self.assertEqual(cluster.status().hsm.restarts, 0)


class Programs(ClusterTest):
    def test_a_server_keeps_its_own_programs_and_refuses_those_of_another_release(self):
        cluster = self.start_cluster(hsm=True)
        (server,) = cluster.servers
        cluster.stop()
        server.copy_programs(cluster.directory / "bin")
        program = server.program.with_name("keymoot-hsm")
        release = subprocess.check_output([server.program, "--version"], text=True).split()[1]
        other = "9" * len(release)

        program.write_bytes(program.read_bytes().replace(release.encode(), other.encode()))
        start = [server.program, "--config", server.config]
        for command in start, [*start, "--check"]:
            process = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
            self.assertGreater(process.returncode, 0, command)
            self.assertIn(f"is {other}; install keymoot-hsm {release}", process.stderr)

        server.copy_programs(program.parent)
        cluster.start()
        for path in program.parent.iterdir():
            path.unlink()
            shutil.copy("/bin/false", path)

        def has_restarted():
            hsm = cluster.status().hsm
            return hsm.restarts > 0 and hsm.state == "up"

        wait_until(lambda: cluster.status().hsm.state == "up", "the HSM is up")
        os.kill(server.pid_of("hsm"), signal.SIGKILL)
        wait_until(has_restarted, "a new HSM process serves")
        master_key.rotate(cluster)  # its check of a restart logs in to the HSM


def pause_child_and_kill(pid, number):
    (child,) = (child for child, name in descendants(pid) if name == "keymoot-hsm")
    os.kill(child, signal.SIGSTOP)
    os.kill(pid, number)


class InterruptedLogin(ClusterTest):
    """C_Login empties the token's file and rewrites it. A kill in between would lose every key."""

    SERVER = [BUILD / "keymootd", "--config"]
    COMMAND = [BUILD / "keymoot", "hsm", "init", "--server-config"]

    def setUp(self):
        cluster = self.start_cluster(hsm=True)
        (self.server,) = cluster.servers
        cluster.stop()
        fake_hsm.install(self.server)

    @contextlib.contextmanager
    def held_login(self, command):
        """Yields the process. Its stderr stays open until its child has exited too."""
        options = {"stderr": subprocess.PIPE, "start_new_session": True}
        for name in "held", "logged-in":
            fake_hsm.path(self.server, name).unlink(missing_ok=True)

        with fake_hsm.setting(self.server, "hold-login"):
            process = subprocess.Popen([*command, self.server.config], **options)
            self.addCleanup(process.kill)
            wait_until(fake_hsm.path(self.server, "held").exists, "the login has begun")
            yield process

    def assert_exits(self, process, number):
        _, errors = process.communicate(timeout=TIMEOUT_S)
        self.assertNotRegex(errors.decode(), SANITIZER_REPORT)
        self.assertIn(process.returncode, (0, -number), errors)

    def assert_login_finishes(self, command, send, number):
        with self.held_login(command) as process:
            send(process.pid, number)
            time.sleep(2)  # gives the process time to kill its child

        self.assert_exits(process, number)
        self.assertTrue(fake_hsm.path(self.server, "logged-in").exists(), number.name)

    def test_stopping_the_server_lets_it_finish(self):
        self.assert_login_finishes(self.SERVER, os.killpg, signal.SIGTERM)

    def test_killing_the_server_lets_it_finish(self):
        self.assert_login_finishes(self.SERVER, os.kill, signal.SIGKILL)

    def test_interrupting_a_command_lets_it_finish(self):
        self.assert_login_finishes(self.COMMAND, os.kill, signal.SIGKILL)
        for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT:
            self.assert_login_finishes(self.COMMAND, os.killpg, number)

    def test_a_login_that_hangs_leaves_no_process(self):
        for number in signal.SIGTERM, signal.SIGKILL:
            with self.held_login(self.SERVER) as process:
                process.send_signal(number)
                self.assert_exits(process, number)

    def test_a_paused_login_is_resumed(self):
        """`keymoot drill run stall-hsm` pauses the process at any moment."""
        for number in signal.SIGTERM, signal.SIGKILL:
            self.assert_login_finishes(self.SERVER, pause_child_and_kill, number)
