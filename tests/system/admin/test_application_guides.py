# SPDX-License-Identifier: Apache-2.0
"""Follows an application owner's first guides, with only what the invitation delivers."""

import os
import re
import signal

import pytest

from fixture.backup import take_backup
from fixture.child import MODULE
from fixture.guide import GuideTest, host_steps
from fixture.kms import STARTER_POLICY, merge, snippet


class ApplicationGuides(GuideTest):
    def run_command(self, command):
        if command.startswith("pkcs11-tool"):
            command = f"KEYMOOT_CONF=/etc/keymoot/client.conf {command}"

        command = command.replace("/etc/keymoot", str(self.cluster.directory / "etc"))
        command = command.replace("/usr/lib/keymoot/keymoot-pkcs11.so", str(MODULE))
        return super().run_command(command)

    def change_machines(self, _event):
        self.variables = {"KEYMOOT_CONTEXT_DIR": str(self.cluster.directory / "shop-contexts")}

    def test_the_commands_work_as_shown(self):
        self.cluster = self.start_cluster(1, policy=STARTER_POLICY)
        self.run_guide("docs/guides/connect-an-application.md", self.change_machines)
        self.run_guide("docs/guides/manage-keys.md")
        self.run_guide("docs/guides/sign.md#files-and-jwts")
        self.run_guide("docs/guides/encrypt-files.md", lambda _: take_backup(self.cluster))
        self.run_guide("docs/guides/store-secrets.md")
        self.run_guide("docs/guides/rotate-a-key.md")

        schedule = snippet("schedule.yaml", "guides/rotate-a-key.md")
        self.cluster.apply_policy(merge(STARTER_POLICY, schedule))
        self.check_command("keymoot key show orders", "...class: orders ...Next rotation: 2...")

        self.check_the_guide_to_leaving()

    def check_the_guide_to_leaving(self):
        self.check_command("keymoot key create ledger --extractable", "Created key ...")
        self.check_command("openssl genrsa 2048 | openssl pkey -pubout -out new-system.pem", "...")

        # Here both machines share a directory, and the token has another name.
        for step in host_steps("guides/leave.md"):
            self.assertEqual(step.hosts == ["a"], bool(re.search("--context|^scp", step.command)))
            if not step.command.startswith("scp"):
                self.check_command(step.command.replace(" web ", " shop "), step.output)


@pytest.mark.no_sanitizer
@pytest.mark.program("git", "ssh-agent")
class GitGuide(GuideTest):
    def run_command(self, command):
        command = command.replace("/usr/lib/keymoot/keymoot-pkcs11.so", str(MODULE.resolve()))
        if "$(ssh-agent)" not in command:
            return super().run_command(command)

        # The module is not installed, and the agent's variables must outlast this shell.
        command = command.replace("ssh-agent", f"ssh-agent -P {MODULE.resolve()}")
        result = super().run_command(command + "echo $SSH_AGENT_PID $SSH_AUTH_SOCK")
        pid, self.variables["SSH_AUTH_SOCK"] = result.output.split()[-2:]
        self.addCleanup(os.kill, int(pid), signal.SIGTERM)
        return result

    def enter_a_repository(self, _event):
        self.check_command("git init -q && git config user.name Ana", "")
        self.check_command("git config user.email ana@example.com", "")

    def test_the_commands_work_as_shown(self):
        self.cluster = self.start_cluster(1, policy=STARTER_POLICY)
        home = self.cluster.directory
        invite = "keymoot identity invite client/ana --token ana --create-token"
        self.check_command(f"{invite} --context prod-officer", "...")
        self.check_command("keymoot enroll ana.invitation --dir etc", "...")

        (home / "askpass").write_text(f"#!/bin/sh\ncat {home}/etc/ana.pin\n")
        (home / "askpass").chmod(0o700)
        self.variables = {
            "HOME": str(home),
            "KEYMOOT_CONF": str(home / "etc/client.conf"),
            "KEYMOOT_PIN_FILE": str(home / "etc/ana.pin"),
            "SSH_ASKPASS": str(home / "askpass"),
            "SSH_ASKPASS_REQUIRE": "force",
        }
        self.run_guide("docs/guides/sign.md#git-commits", self.enter_a_repository)
