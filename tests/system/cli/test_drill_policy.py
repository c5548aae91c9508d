# SPDX-License-Identifier: Apache-2.0
"""A drill under conf/policy/production.yaml, and one whose PIN the policy waives."""

import os
import select
import signal
import subprocess

from fixture import USER_PIN, ck, made
from fixture.child import MODULE
from fixture.environment import BUILD, TIMEOUT_S
from fixture.production_case import ProductionCase
from fixture.waiver import WaiverCase

# A prefix for --run. The first attempt to end the fault signals the drill's process group.
INTERRUPT_UNDO = """
case $1 in *CONT*) mkdir "$0.term" && kill -QUIT 0 && touch "$0.survived" && kill -TERM 0 ;; esac
sh -c "$1"
"""

# The injection ends the reader of the drill's output, and the undo prints a line.
BREAK_OUTPUT = """
case $1 in *CONT*) echo resuming ;; *) pkill -KILL --session 0 --exact cat ;; esac
sh -c "$1"
"""


class Drill(ProductionCase):
    def prepare(self, token, owner):
        """Returns the command of a manual drill."""
        self.owner = self.deploy(token, owner, size=3)
        self.owner.generate_ec({"LABEL": b"load"}, LABEL=b"load")
        self.namesake = self.owner.generate_aes(LABEL=b"keymoot drill")
        pid_file = self.cluster.directory / "b.pid"
        pid_file.write_text(str(self.cluster.servers[1].process.pid))
        pin_file = self.cluster.directory / "pin"
        pin_file.touch(0o600)
        pin_file.write_bytes(USER_PIN)

        return [
            BUILD / "keymoot",
            *"drill run pause-server --server b".split(),
            *"--seconds 1 --use-ms 60000 --change-ms 60000 --yes".split(),
            *("--pid-file", pid_file),
            *("--config", self.cluster.directory / "operator.conf"),
            *("--module", MODULE),
            *("--client-config", self.cluster.config(f"client/{owner}")),
            *("--token", token, "--pin-file", pin_file),
        ]

    def drill(self, token, owner, prefix='sh -c "$1"', launcher=()):
        command = self.prepare(token, owner)
        self.prefix = self.cluster.directory / "run"
        self.prefix.write_text(prefix)

        return subprocess.run(
            [*launcher, *command, "--run", f"sh {self.prefix}"],
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGQUIT, signal.SIG_DFL),
        )

    def assert_resumed(self, output):
        pid = self.cluster.servers[1].process.pid
        self.addCleanup(os.kill, pid, signal.SIGCONT)

        self.assertIn("starting the load", output)
        with open(f"/proc/{pid}/status") as status:
            self.assertNotIn("(stopped)", status.read(), output)

    def test_a_signal_to_the_process_group_does_not_leave_the_fault_in_place(self):
        process = self.drill("drill", "drill", INTERRUPT_UNDO)
        self.assert_resumed(process.stderr)
        self.assertTrue(self.prefix.with_suffix(".survived").exists(), process.stderr)

    def test_a_broken_pipe_does_not_leave_the_fault_in_place(self):
        process = self.drill("drill", "drill", BREAK_OUTPUT, ["bash", "-c", '"$@" |& cat', "-"])
        self.assert_resumed(process.stdout)
        self.assertEqual(process.returncode, 128 + signal.SIGKILL)

    def test_an_interrupted_manual_drill_asks_for_the_undo_on_the_terminal(self):
        def read_request(fd):
            text = b""
            while b"Press Enter" not in text:
                self.assertTrue(select.select([fd], [], [], TIMEOUT_S)[0], text)
                self.assertTrue(more := os.read(fd, 4096), text)
                text += more
            return text

        screen, terminal = os.openpty()
        for fd in screen, terminal:
            self.addCleanup(os.close, fd)
        command = ["setsid", "--ctty", *self.prepare("drill", "drill")]
        process = subprocess.Popen(command, stdin=terminal, stderr=subprocess.PIPE)
        self.addCleanup(process.kill)

        with process.stderr as pipe:
            read_request(pipe.fileno())
            process.send_signal(signal.SIGINT)
            read_request(pipe.fileno())

        self.assertIn(b"-CONT", read_request(screen))
        os.write(screen, b"\n")
        self.assertEqual(process.wait(TIMEOUT_S), 1)

    def test_the_operator_can_end_a_fault_that_begins_after_its_undo(self):
        prefix = 'case $1 in *STOP*) exit 255 ;; esac; sh -c "$1"'
        output = self.drill("drill", "drill", prefix).stderr
        self.assertIn("or begin late", output)

        os.kill(self.cluster.servers[1].process.pid, signal.SIGSTOP)
        subprocess.run(output.rpartition("for server b: ")[2], shell=True, check=True)
        self.assert_resumed(output)

    def test_only_the_host_and_the_server_are_replaced_in_an_option(self):
        command = self.prepare("drill", "drill")
        command[command.index("--pid-file") + 1] = "/{pid-file}/{server}"

        process = subprocess.run(
            [*command, "--dry-run"], capture_output=True, text=True, timeout=TIMEOUT_S
        )
        self.assertIn("cat /{pid-file}/b\n", process.stderr)

    def test_the_identity_for_drills_has_what_it_needs_and_removes_only_its_own_object(self):
        process = self.drill("drill", "drill")

        # The cluster may not notice so short a fault, so look only at the results of the load.
        self.assertRegex(process.stdout, r"Failed calls +met", process.stderr)
        self.assertRegex(process.stdout, r"Lost changes \(RPO\) +met", process.stderr)
        self.assertEqual(made(self.owner.find(LABEL=b"keymoot drill")).id, self.namesake.id)

    def test_a_load_that_cannot_read_its_changes_is_refused_before_the_fault(self):
        process = self.drill("web", "deploy")
        self.assertIn("give it a token of its own", process.stderr)
        self.assertNotIn("Lost changes", process.stdout)
        self.assertFalse(self.owner.find(CLASS=ck.CKO_DATA).objects.objects)


class WithoutPin(WaiverCase):
    def test_only_a_waived_pin_needs_no_file(self):
        self.start(size=3)
        pid_file = self.cluster.directory / "b.pid"
        pid_file.write_text(str(self.cluster.servers[1].process.pid))
        command = [
            *"drill run pause-server --server b".split(),
            *"--seconds 1 --use-ms 60000 --change-ms 60000 --yes".split(),
            *("--pid-file", pid_file, "--run", "sh -c", "--module", MODULE),
            *("--client-config", self.config, "--token", "shared"),
        ]

        self.assertIn("nothing was changed", self.cluster.keymoot(*command, "--dry-run").stderr)
        process = self.cluster.keymoot(*command)
        self.assertRegex(process.stdout, r"Failed calls +met", process.stderr)

        self.waive("other")
        process = self.cluster.keymoot(*command)
        self.assertIn("give --pin-file", process.stderr)
        self.assertNotIn("Failed calls", process.stdout)
        self.assertFalse(self.cluster.officer().list_tokens().tokens[0].pin_failures)

    def test_a_dry_run_reports_that_an_ordinary_client_lacks_a_pin_file(self):
        self.start(size=3)
        load = ("--client-config", self.cluster.config("client/app"), "--token", "shared")

        for drill in "kill-leader", "all":
            process = self.cluster.keymoot("drill", "run", drill, *load, "--dry-run")
            self.assertEqual(process.returncode, 2, process.stderr)
            self.assertIn("give --pin-file", process.stderr)
