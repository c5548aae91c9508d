# SPDX-License-Identifier: Apache-2.0
"""Upgrades a cluster of the last release to this tree, while that release's clients use it.

The new build is this tree with next-level.patch, so that it always has something to add.
"""

import contextlib
import json
import re
import signal
import subprocess
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor

import pytest

from fixture import BUILD, TEST_POLICY, USER_PIN, is_ok, outcome, release, require_ok, wire
from fixture.agent import Agent, encode
from fixture.cluster import Cluster
from fixture.environment import SOURCE, TIMEOUT_S, wait_until

pytestmark = [pytest.mark.minutes, pytest.mark.history, pytest.mark.program("patch")]

# The requests that use what next-level.patch adds.
ADDITIONS = {
    "field": {"text": TEST_POLICY.encode(), "comment": "ticket 7"},
    "key": {"text": (TEST_POLICY + "contact: ana\n").encode()},
    "value": {"text": (TEST_POLICY + "audit: {when_full: halt}\n").encode()},
}

# Applications pause between their calls, which leaves the processor to the servers.
PAUSE_MS = 10


class ModuleLoad:
    """One process that repeats an operation through the module of `build`."""

    def __init__(self, test, build, operation):
        self.acked = test.cluster.directory / f"{operation}.acked"
        self.progress = test.cluster.directory / f"{operation}.progress"
        self.command = [
            *("env", f"KEYMOOT_CONF={test.client_config}", BUILD / "tests/bench/keymoot-bench"),
            *("--module", build / ".libs/keymoot-pkcs11.so"),
            *("--token", "db", "--pin", USER_PIN.decode(), "--op", operation),
        ]
        self.test = test

    def run(self, *options):
        subprocess.run([*self.command, *options], check=True, timeout=TIMEOUT_S)

    def start(self):
        options = ["--threads=2", "--seconds=3600", f"--pause={PAUSE_MS}", "--acked", self.acked]
        with open(self.progress, "w") as progress:
            self.process = subprocess.Popen(
                [*self.command, *options], stdout=subprocess.PIPE, stderr=progress
            )
        self.test.addCleanup(self.process.communicate)
        self.test.addCleanup(self.process.kill)

    def count_calls(self):
        text = self.progress.read_text()
        assert self.process.poll() is None, text
        return max(map(int, re.findall(r"progress (\d+)", text)), default=0)

    @contextlib.contextmanager
    def paused(self):
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)

    def finish(self):
        self.process.terminate()
        report = json.loads(self.process.communicate(timeout=TIMEOUT_S)[0])
        print(report)
        assert report["errors"] == 0, report


class AgentLoad:
    """A thread that writes, reads, encrypts and decrypts through the agent of `build`."""

    def __init__(self, test, build):
        self.agent = Agent(test, test.cluster, test.client_config)
        self.agent.program = [build / "keymoot", "agent"]
        self.must_stop = threading.Event()
        self.lock = threading.Lock()
        self.n_calls = 0
        self.test = test

    def start(self):
        self.agent.start(TIMEOUT_S // 2)
        self.agent.data("POST", "db/keys/transit", {})

        self.future = self.test.enterContext(ThreadPoolExecutor(1)).submit(self._work)
        self.test.addCleanup(self.must_stop.set)

    def _work(self):
        text = encode(b"a text")
        first = self.agent.data("POST", "db/encrypt/transit", {"plaintext": text})["ciphertext"]

        while not self.must_stop.wait(PAUSE_MS / 1000):
            name = f"secret-{self.n_calls}"
            with self.lock:
                self.agent.write(name, value=name)
            assert self.agent.read(name) == {"value": name}

            self.agent.data("POST", "db/encrypt/transit", {"plaintext": text})
            reply = self.agent.data("POST", "db/decrypt/transit", {"ciphertext": first})
            assert reply["plaintext"] == text
            self.n_calls += 4

    def paused(self):
        """A context in which it changes nothing."""
        return self.lock

    def count_calls(self):
        if self.future.done():
            self.future.result()
        return self.n_calls

    def finish(self):
        self.must_stop.set()
        self.future.result()
        print(f"{self.n_calls} calls through the agent")


class Upgrade(unittest.TestCase):
    def prepare(self, *patches, commit=None):
        """Builds both releases, and starts a cluster of the old one, by default the last."""
        self.old = release.build_commit(commit or release.last_commit())
        self.old_level = release.feature_level(self.old.parent)
        self.new_level = release.feature_level(SOURCE) + 1

        self.cluster = Cluster(3, self.old)
        self.addCleanup(self.cluster.close)
        self.new = release.build_next(self.cluster.directory / "new", *patches)

        # With this setting, a destruction makes every server take a snapshot soon.
        self.cluster.configure(False, {"erase_within_s": 8}, "")
        self.cluster.start()
        require_ok(self.apply_policy(self.cluster.servers[0], text=TEST_POLICY.encode()))
        self.user = self.cluster.new_token("db")

        # The timeout only detects a hang.
        self.client_config = self.cluster.config("client/app")
        self.client_config.write_text(f"timeout_ms = 60000\n{self.client_config.read_text()}")
        self.loads = []

    def keymoot(self, build, *arguments, check=True):
        command = [build / "keymoot", *arguments, "--config", self.cluster.config("operator/ops")]
        process = subprocess.run(command, stdout=subprocess.PIPE, timeout=TIMEOUT_S, check=check)
        return process.stdout.decode()

    def apply_policy(self, server, **fields):
        officer = self.cluster.officer(server=server)
        version = require_ok(officer.call(policy_get={})).policy.version
        request = officer.request(policy_apply={"expect_version": version, **fields})

        def get_answer():
            for member in self.cluster.servers:
                member.require_running()
            reply = officer.exchange(request)
            return reply.verdict == wire.Reply.ANSWER and reply

        return wait_until(get_answer, f"server {server.name} answers")

    def start_loads(self):
        signing = ModuleLoad(self, self.old, "ecdsa")
        signing.run("--setup")
        self.creating = ModuleLoad(self, self.old, "create")

        self.loads = [signing, self.creating, AgentLoad(self, self.old)]
        for load in self.loads:
            load.start()
        self.wait_for_calls()

    def wait_for_calls(self):
        for load in self.loads:
            target = load.count_calls() + 20
            wait_until(lambda: load.count_calls() >= target, "the load makes progress")

    def finish_loads(self):
        self.wait_for_calls()
        for load in self.loads:
            load.finish()
        self.creating.run("--verify", self.creating.acked)

    def replace(self, server, build):
        server.stop()
        server.program = build / "keymootd"
        server.start()
        self.cluster.operator(server=server).list_tokens()
        self.wait_for_calls()

    def roll(self, build):
        """Replaces one server after the other, and checks each mixture."""
        for server in self.cluster.servers:
            self.replace(server, build)
            self.check_status(self.old_level)

            # An old leader refuses what it does not know, so let the replaced server lead.
            self.make_leader(server)
            self.check_additions_are_refused()
            self.check_stores_are_equal()

    def make_leader(self, server):
        self.keymoot(self.new, "cluster", "transfer-leader", server.name)
        wait_until(lambda: self.cluster.leader() is server, f"server {server.name} leads")
        self.wait_for_calls()

    def is_new(self, server):
        return server.program.parent == self.new

    def check_status(self, level):
        """The command of either release shows the release and the level of each server."""
        old_release = self.keymoot_version(self.old)
        new_release = self.keymoot_version(self.new) + "+next"
        expected = [
            (new_release, self.new_level) if self.is_new(server) else (old_release, self.old_level)
            for server in self.cluster.servers
        ]

        def is_shown(build):
            status = json.loads(self.keymoot(build, "cluster", "status", "--json", check=False))
            assert status["feature_level"] == level
            return [(s["release"], s["feature_level"]) for s in status["servers"]] == expected

        for build in self.old, self.new:
            wait_until(lambda: is_shown(build), f"the status shows {expected}")

        table = self.keymoot(self.new, "cluster", "status", check=False)
        for server, (name, _) in zip(self.cluster.servers, expected):
            self.assertRegex(table, rf"(?m)^ *{server.id} +{server.name} .* {re.escape(name)} ")

    @staticmethod
    def keymoot_version(build):
        return subprocess.check_output([build / "keymoot", "--version"], text=True).split()[1]

    def check_additions_are_refused(self):
        for server in filter(self.is_new, self.cluster.servers):
            for name, fields in ADDITIONS.items():
                reply = self.apply_policy(server, **fields)
                assert not is_ok(reply), f"the new {name} was accepted at the old level"
                assert "keymoot cluster upgrade" in reply.reason, (outcome(reply), reply.reason)

    def check_stores_are_equal(self):
        """Both releases compute the same state from the same log."""
        operators = [self.cluster.operator(server=server) for server in self.cluster.servers]

        def digest(operator):
            return require_ok(operator.call(cluster_status={})).cluster_status.digest

        def are_equal():
            digests = set(map(digest, operators))
            return len(digests) == 1 and all(digests)

        with contextlib.ExitStack() as stack:
            for load in self.loads:
                stack.enter_context(load.paused())
            wait_until(are_equal, "the stores are equal")

    def take_snapshots(self):
        def count(server):
            return server.log().count("wrote a snapshot")

        before = {server: count(server) for server in self.cluster.servers}
        user = self.user.clone()
        require_ok(user.destroy(user.generate_aes()))

        for server in self.cluster.servers:
            wait_until(lambda: count(server) > before[server], f"{server.name} takes a snapshot")

    def test_up_and_back_and_up_again_without_a_failed_call(self):
        self.prepare()
        self.go_up_and_back_and_up_again()

    def test_the_same_from_the_first_release(self):
        self.prepare(commit=release.FIRST_COMMIT)
        self.go_up_and_back_and_up_again()

    def go_up_and_back_and_up_again(self):
        self.start_loads()

        # Each release has to start from a snapshot that the other wrote.
        for build in self.new, self.old, self.new:
            self.take_snapshots()
            self.roll(build)

        self.assertIn("keymoot cluster upgrade", self.keymoot(self.new, "doctor", check=False))
        self.keymoot(self.new, "cluster", "upgrade", "--yes")
        for fields in ADDITIONS.values():
            require_ok(self.apply_policy(self.cluster.leader(), **fields))

        self.take_snapshots()
        self.replace(self.cluster.leader(), self.new)
        self.check_status(self.new_level)
        self.check_stores_are_equal()
        self.finish_loads()

    def test_only_the_operator_raises_the_level_and_then_the_old_release_stops(self):
        self.prepare()
        last = self.cluster.servers[-1]

        for server in self.cluster.servers[:-1]:
            self.replace(server, self.new)
        self.keymoot(self.new, "cluster", "upgrade", "--yes")
        self.check_status(self.old_level)

        # The next leader has the new release, and has not applied any entry yet.
        for server in self.cluster.servers:
            server.kill()
            server.program = self.new / "keymootd"
        self.cluster.start()
        self.check_status(self.old_level)

        self.keymoot(self.new, "cluster", "upgrade", "--yes")
        last.stop()
        last.program = self.old / "keymootd"
        last.start()
        self.assertNotEqual(last.wait_for_exit(), 0)
        self.assertIn("a newer release", last.log())

        self.replace(last, self.new)
        self.check_status(self.new_level)

    def notice(self, patch, message):
        """Returns the servers of the old release, after the upgrade has failed."""
        self.prepare(patch)
        with self.assertRaisesRegex(AssertionError, message):
            self.roll(self.new)
        return [server for server in self.cluster.servers if not self.is_new(server)]

    def test_a_field_without_a_level_is_noticed(self):
        for server in self.notice("field-without-level", "died with status 1"):
            self.assertNotEqual(server.wait_for_exit(), 0)
            self.assertIn("unknown field", server.log())

    def test_a_policy_word_without_a_level_is_noticed(self):
        for server in self.notice("word-without-level", "the new key was accepted"):
            client = self.cluster.connect(server=server)
            wait_until(
                lambda: "cannot load version" in client.call_once(token_list={}).reason,
                f"server {server.name} is out of service",
            )
