# SPDX-License-Identifier: Apache-2.0
"""The network process has no key and cannot get one, and losing the key process is harmless."""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import struct
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from fixture import BUILD, USER_PIN, ClusterTest, master_key, mechanism, outcome, process, reference
from fixture import TEST_POLICY, require_ok, wait_until, wire
from fixture.agent import Agent
from fixture.enrollment import enroll
from fixture.environment import preloading


class SeparationTest(ClusterTest):
    def start(self, **options):
        self.cluster = self.start_cluster(**options)
        (self.server,) = self.cluster.servers
        self.user = self.cluster.new_token()
        self.marker = os.urandom(32)
        idle = self.user.clone()  # a later request would overwrite what the import has left
        self.key = idle.import_secret(self.marker, SENSITIVE=True, EXTRACTABLE=False)
        self.ciphertext = require_ok(self.user.encrypt(self.key)).use.data

    def encryption(self, data=bytes(16)):
        use = {"operation": "ENCRYPT", "key": reference(self.key), "data": data}
        return self.user.request(use=use | {"mechanism": mechanism("AES_ECB")})

    def assert_key_works(self):
        self.assertEqual(self.assert_ok(self.user.encrypt(self.key)).use.data, self.ciphertext)

    @contextlib.contextmanager
    def load(self):
        """Encrypts on several connections. Yields a function that waits for further results."""
        done, results = threading.Event(), []

        def run(user):
            while not done.is_set():
                reply = user.exchange(self.encryption())

                # On an overloaded machine, the server may be without a lease for a moment.
                if "lease" not in reply.reason:
                    results.append(reply.use.data or reply.reason)

        def wait_for_more():
            goal = len(results) + 20
            wait_until(lambda: len(results) > goal, "further requests are answered")

        with ThreadPoolExecutor() as pool:
            runs = [pool.submit(run, self.user.clone()) for _ in range(3)]
            try:
                yield wait_for_more
            finally:
                done.set()

        self.assertEqual([run.exception() for run in runs], [None] * 3)
        self.assertEqual(set(results), {self.ciphertext})


@pytest.mark.root
class Memory(SeparationTest):
    def test_no_child_has_libjose_which_would_initialize_openssl_before_its_sandbox(self):
        self.start(hsm=True)
        for kind in "keys", "hsm":
            self.assertNotIn("libjose", Path(f"/proc/{self.server.pid_of(kind)}/maps").read_text())

    @pytest.mark.no_sanitizer
    def test_the_key_process_maps_at_most_eight_libraries(self):
        self.start()
        maps = Path(f"/proc/{self.server.pid_of('keys')}/maps").read_text()
        libraries = set(re.findall(r"([^/]+)\.so\b", maps))

        self.assertIn("libcrypto", libraries)
        self.assertLessEqual(len(libraries), 8, libraries)

    def test_only_the_key_process_has_keys(self):
        self.start()
        texts = [master_key.key_file(self.server).read_text(), master_key.rotate(self.cluster)]
        keys = [self.marker, *map(bytes.fromhex, texts)]
        secrets = keys + [text.strip().encode() for text in texts]

        with self.load() as wait_for_more:
            wait_for_more()
            process.wait_until_in_memory(self.server.pid_of("keys"), keys)

            control = str(self.server.directory).encode()
            for pid in self.server.process.pid, self.server.pid_of("monitor"):
                self.assertEqual(process.find_in_memory(pid, [control, *secrets]), {control})


def intruder_environment(directory):
    """Copies the intruder to a directory in which the sandbox may write."""
    return preloading(BUILD / "tests/system/security/intruder.so") | {
        "INTRUDER": shutil.copy(sys.executable, directory),
        "INTRUDER_SCRIPT": shutil.copy(Path(__file__).with_name("intruder.py"), directory),
    }


def successful(victim, directory, attempts):
    (directory / "attempts").write_text(json.dumps(attempts))
    victim.send_signal(signal.SIGUSR2)
    wait_until((directory / "succeeded").exists, "the intruder has finished")
    return json.loads((directory / "succeeded").read_text())


@pytest.mark.root
@pytest.mark.landlock
class Intruder(SeparationTest):
    def setUp(self):
        self.start(hsm=True, policy=TEST_POLICY)
        plain = self.cluster.new_token("plain")
        built_in = plain.import_secret(self.marker, SENSITIVE=True, EXTRACTABLE=False)
        self.data = self.server.directory / "data"
        self.server.environment |= intruder_environment(self.data)
        self.cluster.restart()
        self.user = self.user.clone()
        self.assert_key_works()
        self.assert_ok(plain.clone().login().encrypt(built_in))

    def test_code_in_the_network_process_reaches_no_key(self):
        master_key.install_next([self.server])
        directory, config = self.server.directory, self.server.config
        service = self.enterContext(socket.socket(socket.AF_UNIX))
        service.bind(str(directory / "service"))
        service.listen()

        secrets = [master_key.key_file(self.server), master_key.next_key_file(self.server)]
        secrets += [directory / "hsm/pin", next(directory.glob("hsm/tokens/*/token.object"))]
        on_files = [
            "open('{}')",
            "open('{}', 'a')",
            "open('/proc/self/root/{}')",
            "os.open('{}', os.O_ACCMODE | os.O_TRUNC)",
            "os.chmod('{}', 0o644)",
            "os.link('{}', 'link')",
            "os.symlink('{}', 'symlink')",
            "os.rename('{}', 'moved')",
            "os.unlink('{}')",
            "ask_monitor('{}')",
        ]
        pids = [self.server.pid_of(name) for name in ("monitor", "keys", "hsm")]
        on_processes = ["open('/proc/{}/mem')", "open('/proc/{}/fd/0')", "trace({})"]

        allowed = ["open('raft/raft.db')", f"os.read(ask_monitor('{config}'), 1)"]
        forbidden = [
            *(attempt.format(path) for path in secrets for attempt in on_files),
            *(attempt.format(pid) for pid in pids for attempt in on_processes),
            f"os.kill({pids[0]}, 0)",
            f"open('{config}', 'a')",
            f"open('/proc/self/fd/%d' % ask_monitor('{config}'), 'a')",
            f"open('{directory}/new', 'x')",
            f"socket.socket(socket.AF_UNIX).connect('{directory}/service')",
        ]
        self.assertEqual(successful(self.server.process, self.data, allowed + forbidden), allowed)

        # The intruder can read these files and this memory, after both back ends have used the key.
        text = master_key.key_file(self.server).read_text().strip()
        keys = [self.marker, text.encode(), bytes.fromhex(text)]
        files = b"".join(path.read_bytes() for path in self.data.glob("*/*") if path.is_file())
        control = self.key.id
        self.assertEqual({value for value in [control, *keys] if value in files}, {control})
        found = process.find_in_memory(self.server.process.pid, [control, *keys])
        self.assertEqual(found, {control})


@pytest.mark.landlock
class IntruderInTheAgent(ClusterTest):
    def test_code_in_the_agent_reaches_only_its_own_files(self):
        cluster = self.start_cluster()
        cluster.new_token("db")
        (server,) = cluster.servers
        own = enroll(cluster, "client/machine")
        agent = Agent(self, cluster, own / "client.conf")
        agent.environment |= intruder_environment(own)
        agent.start()

        service = self.enterContext(socket.socket(socket.AF_UNIX))
        service.bind(str(own / "service"))
        service.listen()

        # The intruder is a child of the main thread, so check the other threads too.
        threads = list(Path(f"/proc/{agent.process.pid}/task").glob("*/status"))
        filters = {re.search(r"Seccomp_filters:.*", path.read_text())[0] for path in threads}
        self.assertGreater(len(threads), 1)
        self.assertEqual(len(filters), 1)

        allowed = ["open('client.crt', 'a')", f"open('{agent.pin_file}')"]
        forbidden = [
            f"open('{agent.pin_file}', 'a')",
            f"open('{master_key.key_file(server)}')",
            f"os.chmod('{master_key.key_file(server)}', 0o644)",
            f"open('{cluster.directory}/new', 'x')",
            "os.posix_spawn('/bin/true', ['true'], {})",
            f"os.kill({server.process.pid}, 0)",
            "socket.socket(socket.AF_UNIX).connect('service')",
        ]
        self.assertEqual(successful(agent.process, own, allowed + forbidden), allowed)


class Files(SeparationTest):
    def test_a_master_key_in_the_data_directory_is_refused(self):
        self.start()
        self.server.stop()
        path = master_key.key_file(self.server)
        path.symlink_to(path.rename(self.server.directory / "data/key"))

        self.server.start()
        self.assertEqual(self.server.wait_for_exit(), os.EX_CONFIG)
        self.assertIn("which the network process can access; move it", self.server.log())

    def test_a_rotated_log_is_created_again(self):
        self.start()
        (self.server.directory / "log").unlink()

        self.server.stop()
        self.assertIn("stopping (SIGTERM)", (self.server.directory / "log").read_text())

    def test_a_forged_journal_does_not_make_recover_delete_the_master_key(self):
        self.start()
        self.server.stop()

        # SQLite deletes the "super-journal" that a rollback journal names at its end.
        name = bytes(master_key.key_file(self.server))
        magic = bytes.fromhex("d9d505f920a163d7")
        trailer = name + struct.pack(">II", len(name), sum(name)) + magic
        (self.server.directory / "data/raft/raft.db-journal").write_bytes(b"x" * 1024 + trailer)

        self.cluster.keymoot("recover", config=self.server.config)
        self.assertTrue(master_key.key_file(self.server).exists())

    def test_nothing_is_sealed_under_master_key_once_the_next_key_is_in_use(self):
        """That file normally holds the replaced key, and a hostile parent can forge any history."""
        self.start()
        master_key.install_next([self.server])
        self.cluster.run("master-key", "rotate")
        master_key.write_key(master_key.key_file(self.server), master_key.new_key())

        operator = self.cluster.operator()
        check = operator.call(master_key_status={"reads_files": True}).master_key_status.file.check
        self.assert_ok(operator.call(master_key_change={"step": "PREPARE", "check": check}))
        reply = operator.call(master_key_change={"step": "SWITCH", "check": check})
        self.assertIn("install the current one as master_key", reply.reason)

    def test_a_replaced_key_in_next_master_key_is_reported(self):
        self.start()
        replaced = master_key.key_file(self.server).read_text()
        master_key.rotate(self.cluster)

        master_key.install_next([self.server], replaced)
        wait_until(lambda: "holds a replaced master key" in self.server.log(), "it is logged")


class KeyProcess(SeparationTest):
    def setUp(self):
        self.start()

    def kill_key_process(self, number=signal.SIGKILL):
        pid = self.server.pid_of("keys")
        os.kill(pid, number)
        wait_until(lambda: not Path(f"/proc/{pid}").exists(), "the key process has been reaped")

    def test_killing_or_freezing_it_fails_no_call(self):
        master_key.install_next([self.server])  # a new process starts with the replaced key
        self.cluster.run("master-key", "rotate")

        with self.load() as wait_for_more:
            for number in [signal.SIGKILL] * 5 + [signal.SIGSTOP]:
                self.kill_key_process(number)
                wait_for_more()
        self.assertIn("the key process has ended; starting a new one", self.server.log())

    def test_after_an_upgrade_a_new_process_has_the_code_of_the_running_server(self):
        self.cluster.stop()
        self.server.copy_programs(self.cluster.directory / "bin")
        self.cluster.start()
        self.user = self.user.clone()

        for program in self.server.program.parent.iterdir():
            program.unlink()
            shutil.copy("/bin/false", program)

        self.kill_key_process()
        self.assert_key_works()
        master_key.rotate(self.cluster)  # which needs the check that a restart would work

    def test_a_new_process_with_a_wrong_key_counts_no_pin_as_wrong(self):
        path = master_key.key_file(self.server)
        right = path.read_text()
        path.write_text(master_key.new_key())
        self.kill_key_process()

        for pin in (USER_PIN, *(b"guess %d" % n for n in range(10))):  # enough for a lockout
            reply = self.user.exchange(self.user.login_request(pin))
            self.assert_refused(reply, "RETRY_OTHER")
        wait_until(lambda: "lacks the cluster's master key" in self.server.log(), "it is logged")

        path.write_text(right)
        self.user.login()
        self.assert_key_works()

    def test_a_frozen_process_with_the_last_copy_of_the_master_key_is_not_killed(self):
        master_key.key_file(self.server).unlink()
        wait_until(lambda: "only in memory" in self.server.log(), "the server has noticed")

        pid = self.server.pid_of("keys")
        os.kill(pid, signal.SIGSTOP)
        wait_until(lambda: "key process does not respond" in self.server.log(), "it is logged")
        os.kill(pid, signal.SIGCONT)
        self.assert_key_works()

    def test_a_batch_crosses_the_channel_as_one_message(self):
        blocks = [bytes([i]) * 16 for i in range(8)]
        expected = [self.user.encrypt(self.key, data=block).use.data for block in blocks]
        batch = {"messages": [self.encryption(block).SerializeToString() for block in blocks]}
        pid = self.server.pid_of("keys")

        def count_switches():
            text = "".join(process.read_threads(pid, "status"))
            return sum(map(int, re.findall(r"ctxt_switches:\s+(\d+)", text)))

        # Each message costs a context switch. Health checks and other load only add to the count.
        def is_served_with_one_wait():
            before = count_switches()
            replies = map(wire.Reply.FromString, self.user.call(batch=batch).batch.messages)
            results = [reply.use.data for reply in replies if outcome(reply) == "OK"]
            return results == expected and count_switches() - before == 1

        wait_until(is_served_with_one_wait, "a batch wakes the key process once")

    def test_no_process_outlives_the_server(self):
        pids = [self.server.pid_of(name) for name in ("monitor", "keys")]
        self.server.kill()
        wait_until(lambda: not any(map(process.is_running, pids)), "all processes have ended")

    def test_the_server_stops_without_its_monitor(self):
        os.kill(self.server.pid_of("monitor"), signal.SIGKILL)
        self.assertEqual(self.server.wait_for_exit(), 1)
        self.assertIn("its monitor process has ended", self.server.log())
