# SPDX-License-Identifier: Apache-2.0
"""Runs the commands of docs/deployment.md with the packages, on hosts that run systemd."""

import os
import re
import subprocess
import tempfile
import time
import unittest
from unittest import mock

import pytest

from fixture.environment import SOURCE
from fixture.guide import Result

GUIDE = (SOURCE / "docs/deployment.md").read_text()
SERVERS = ["a", "b", "c"]
BOOTSTRAP_COMMANDS_MAX = 12

# Only a failing test waits this long. An alert takes more than a minute.
TIMEOUT_S = 300

PROMPT = r"[a-z,]+# "
STEP = re.compile(
    rf"^(?P<prompt>{PROMPT})(?P<command>.*<<END\n(?:.*\n)*?END\n|(?:.*\\\n)*.*\n)"
    rf"(?P<output>(?:(?!{PROMPT}|```).*\n)*)",
    re.MULTILINE,
)
FINGERPRINT = re.compile(r"(\d{5}-){7}\d{5}")

# These show a state that takes a moment to arrive.
READS_ONLY = re.compile(r"promtool query|keymoot hsm status")

# Each command has a shell of its own, which takes over the variables of the last one on its host.
SHELL = """
set -o pipefail
[ ! -f /run/variables ] || . /run/variables
trap 'declare -p backup KEYMOOT_PIN_FILE >/run/variables 2>/dev/null' EXIT
"""

MOVE_DATA_TO_A_SMALL_DISK = """
systemctl stop keymootd && mount -t tmpfs -o size=300M tmpfs /mnt &&
    cp -a /var/lib/keymoot/. /mnt && mount --bind /mnt /var/lib/keymoot && systemctl start keymootd
"""


def run(host, command, stdin=""):
    process = subprocess.run(
        ["bash", "-c", '. "$0" && host_run "$@"', SOURCE / "tests/system/deploy/hosts.sh", host]
        + ["bash", "-c", SHELL + command],
        input=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_S,
    )
    return Result(process.returncode, process.stdout)


def find_step(start):
    return next(step for step in STEP.finditer(GUIDE) if step["command"].startswith(start))


def hosts_of(step):
    return step["prompt"].removesuffix("# ").split(",")


class Deployment(unittest.TestCase):
    def setUp(self):
        self.fingerprints = {}

    def boot_hosts(self):
        packages = self.enterContext(tempfile.TemporaryDirectory())
        subprocess.run([SOURCE / "contrib/build-packages", packages], check=True)

        command = [SOURCE / "tests/system/deploy/boot", packages]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        directory = self.enterContext(subprocess.Popen(command, **pipes)).stdout.readline().strip()
        self.assertTrue(directory, "the hosts did not boot")
        self.enterContext(mock.patch.dict(os.environ, HOSTS_DIR=directory))

    def check(self, host, command, expected):
        # The operator types the fingerprint that the requesting server has shown.
        sponsored = re.search(r"hsm sponsor .* (\w+)\.request", command)
        typed = self.fingerprints[sponsored[1]] if sponsored else ""
        deadline = time.monotonic() + TIMEOUT_S

        while not (result := run(host, command, typed)).matches(expected):
            if not READS_ONLY.match(command) or time.monotonic() > deadline:
                log = run(host, "journalctl --no-pager --lines 30").output
                self.fail(
                    f"{host}# {command}exited with {result.status} and printed:\n{result.output}\n"
                    f"The journal of {host}:\n{log}"
                )
            time.sleep(1)

        print(f"{host}# {command.rstrip()}", flush=True)
        if fingerprint := FINGERPRINT.search(result.output):
            self.fingerprints[host] = fingerprint[0]

    def test_the_first_signature_takes_few_commands(self):
        section = re.search(r"^## To the first signature\n.*?^## ", GUIDE, re.M | re.S)[0]
        commands = [
            command.replace("\\\n", "").split()
            for step in STEP.finditer(section)
            for command in re.split(r"\||&&|;", step["command"]) * len(hosts_of(step))
        ]

        print(f"{len(commands)} commands to the first signature", flush=True)
        self.assertLessEqual(len(commands), BOOTSTRAP_COMMANDS_MAX)
        self.assertEqual(commands[0][:3], ["keymoot", "cluster", "create"])
        self.assertEqual(commands[-1][:3], ["keymoot", "key", "csr"])

        # No file is edited.
        for words in commands:
            self.assertIn(words[0], ["keymoot", "ssh", "scp"])
            self.assertNotRegex(" ".join(words), "[<>]")

    @pytest.mark.minutes
    @pytest.mark.namespaces
    @pytest.mark.program("debootstrap", "systemd-nspawn", "ssh-keygen")
    def test_the_commands_work_as_shown(self):
        self.boot_hosts()
        for step in STEP.finditer(GUIDE):
            for host in hosts_of(step):
                self.check(host, step["command"], step["output"])

        for host in SERVERS:
            self.check(host, "ps -o user= -C keymootd,keymoot-hsm", "keymoot\nkeymoot\n")
            self.check(host, "find /var/lib/keymoot* /etc/keymoot/server ! -user keymoot", "")
            self.check(host, "systemctl is-system-running", "running\n")

        self.check_that_repeated_commands_keep_the_hsm()
        self.check_the_drill_that_fills_a_disk()

    def check_that_repeated_commands_keep_the_hsm(self):
        for step in STEP.finditer(GUIDE):
            if re.search("openssl rand|--init-token", step["command"]):
                run("c", step["command"])

        self.check("c", "systemctl restart keymootd", "")
        status = find_step("keymoot hsm status")
        self.check("a", status["command"], status["output"])

    def check_the_drill_that_fills_a_disk(self):
        self.check("c", MOVE_DATA_TO_A_SMALL_DISK, "")
        command = find_step("keymoot drill partition-zone")["command"]
        command = command.replace("partition-zone --zone", "fill-disk --server")
        self.check("a", command, "...\nfill-disk: passed\n...\n")
