# SPDX-License-Identifier: Apache-2.0
"""The form of errors, and what a terminal adds: wrapping, color and messages during waits."""

import json
import re
import subprocess
import time

from fixture import USER_PIN, master_key, wait_until
from fixture.approval import ApprovalTest, entry
from fixture.terminal import Terminal

APP, OFFICER, OPERATOR = "client/app", "officer/ana", "operator/ops"
FROZEN = "rules:\n  - {id: frozen, who: client/other, forbid: [create]}\n"
RED = "\x1b[31m"


class Messages(ApprovalTest):
    def login(self, name="pin", pin=USER_PIN.decode()):
        master_key.write_key(self.cluster.directory / name, pin)
        return f"--token shared --pin-file {self.cluster.directory / name}"

    def open_terminal(self, who, command, **variables):
        config = self.cluster.config(who)
        return Terminal(*command.split(), "--config", config, columns=80, **variables)

    def screen(self, who, command, **variables):
        terminal = self.open_terminal(who, command, **variables)
        terminal.finish()
        text = terminal.raw_output.decode().replace("\r", "")

        for line in re.sub("\x1b.*?m", "", text).splitlines():
            self.assertTrue(len(line) <= 80 or len(line.rstrip("\\").split()) == 1, text)
        return text

    def check_error(self, who, command, status, pattern):
        process = self.keymoot(who, *command.split())
        self.assertEqual(process.returncode, status, process.stderr)
        self.assertRegex(process.stderr, rf"\Akeymoot: {pattern}[^(\n]*(\(request [^(\n]*\))?\n\Z")
        self.assertNotRegex(process.stderr, r"CKR|\(rule|\x1b")

        text = self.screen(who, command)
        for remedy in re.findall("`.*?`", process.stderr):
            self.assertIn(remedy, text)
        return text

    def test_commands_for_a_server_give_the_remedy_as_a_field(self):
        self.start(entry("policy"))
        config = self.cluster.servers[0].config

        for command, path, remedy in (
            ("hsm status", config, "see docs/reference/hsm.md"),
            ("hsm init", "/none", "--server-config takes a server.conf"),
            ("cluster init", "/none", "name a server.conf"),
        ):
            process = self.cluster.keymoot(*command.split(), "--json", config=path)
            error = json.loads(process.stdout)["error"]
            self.assertTrue(error["remedy"].startswith(remedy), error)
            self.assertTrue(error["message"].endswith(f"; {error['remedy']}"), error)

    def test_refusals(self):
        self.start(entry("policy, delete-token"))
        policy = self.cluster.directory / "new.yaml"
        policy.write_text(self.policy.replace("rules:\n", FROZEN))
        apply = f"policy apply {policy} --yes"
        self.assertIn("\x1b[32m+  - {id: frozen", self.screen(OFFICER, apply, TERM="xterm"))
        self.command_needs_approval(OFFICER, *apply.split())
        pending = "pending: .*; .*approval approve"
        self.check_error(OFFICER, "token destroy shared --yes", 13, pending)

        login = self.login()
        create = f"key create k --algorithm ec-p256 {login}"
        self.succeeds(APP, *create.split())
        self.succeeds(OFFICER, "key", "suspend", "k", "--token", "shared")

        for who, command, status, pattern in (
            (APP, f"key list {self.login('bad', 'mistyped')}", 12, "PIN incorrect; check the PIN"),
            ("client/other", create, 11, "the action create; .*policy explain"),
            (APP, "cluster status", 11, "an operator may do that; use --con"),
            (APP, f"key show none {login}", 9, "no such key.*; see `keymoot key list`"),
            (APP, f"secret get none {login}", 9, "no such secret.*; see `keymoot secret list`"),
            (OFFICER, "key list --token none", 9, "no token 'none', or the policy hides it.*; see"),
            (OPERATOR, "cluster remove --id 9", 9, "no server 9; see"),
            (APP, f"key csr k --subject /CN=k {login}", 11, "suspended; see"),
            (OFFICER, "policy apply /none", 5, "cannot read /none: .*; check the path"),
        ):
            self.check_error(who, command, status, "error: .*" + pattern)

        self.check_color()
        self.check_that_a_prompt_is_not_a_wait()
        self.check_that_a_long_remedy_can_be_pasted()
        wait_until(
            lambda: "rule=frozen" in self.screen("auditor/auditor", "audit search --denied"),
            "the refusal is in the audit log",
        )

    def check_color(self):
        for who, command, colored in (
            (APP, "cluster status", f"keymoot: {RED}error:"),
            (OFFICER, "key list", "\x1b[33msuspended"),
            (OPERATOR, f"doctor --dir {self.cluster.directory}", "\x1b[32mok"),
        ):
            self.assertIn(colored, self.screen(who, command, TERM="xterm"))
            self.assertNotIn("\x1b", self.screen(who, command, TERM="xterm", NO_COLOR="1"))
            self.assertNotIn("\x1b", self.screen(who, command, TERM="dumb"))

    def check_that_a_prompt_is_not_a_wait(self):
        terminal = self.open_terminal(APP, "key list --token shared")
        terminal.wait_for(b"token shared: ")
        time.sleep(1.2)
        terminal.answer(b"token shared: ", USER_PIN)
        self.assertEqual(terminal.finish(), 0)
        self.assertIn(b"token shared: \r\n", terminal.raw_output)

    def check_that_a_long_remedy_can_be_pasted(self):
        path = self.cluster.directory / ("p" * 70)
        login = self.login(path.name)
        path.chmod(0o604)

        text = self.screen(APP, f"secret get none {login}", NO_COLOR="1")
        remedy = text[text.index("chmod") : text.index("keymoot: error")]
        subprocess.run(remedy, shell=True, check=True)
        self.assertEqual(path.stat().st_mode & 0o777, 0o600)

    def test_an_outage_is_announced_and_gives_one_error(self):
        self.cluster = self.start_cluster(3)
        self.cluster.new_token()
        a, b, c = self.cluster.servers

        b.kill()
        c.kill()
        wait_until(lambda: "quorum is lost" in self.screen(OPERATOR, "cluster status"), "it is so")
        create = "key create k --algorithm ec-p256 --token shared --timeout 1"
        self.check_error(OFFICER, create, 3, "error: no reply from the cluster: a at .*; ")

        a.kill()
        pattern = r"error: no reply from the cluster: a at \S+, b at \S+, c at .*refused; .*doctor"
        text = self.check_error(OPERATOR, "cluster status --timeout 2", 3, pattern)
        self.assertRegex(text, r"\Akeymoot: waiting for a reply from the cluster...\nkeymoot: err")
