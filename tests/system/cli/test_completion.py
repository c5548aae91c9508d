# SPDX-License-Identifier: Apache-2.0
"""Completion in bash, zsh and fish."""

import json
import os
import subprocess

import pytest

from fixture import ClusterTest
from fixture.environment import BUILD, SOURCE, TIMEOUT_S

SCRIPTS = SOURCE / "contrib/completion"

# Each prints the completions of the line $LINE. Zsh completes only in its line editor, so this
# types the line into an interactive shell and prints the word that the tab key leaves.
DRIVERS = {
    "bash": f"""
        . {SCRIPTS}/keymoot
        COMP_LINE=$LINE COMP_POINT=${{#LINE}}
        "_${{LINE%% *}}" "${{LINE%% *}}" "${{LINE##* }}"
        echo "${{COMPREPLY[@]}}"
    """,
    "fish": f"""
        source {SCRIPTS}/keymoot.fish
        complete -C "$LINE" | cut -f1
    """,
    "zsh": rf"""
        zmodload zsh/zpty
        zpty shell zsh -fi
        zpty -w shell 'fpath=({SCRIPTS} $fpath); autoload compinit; compinit -uD; bindkey -e'
        zpty -w shell 'last() {{ print "RES""ULT=$@[-1]="; }}; PS1=READ"Y"'
        zpty -r shell output '*READY*'
        zpty -w shell "$LINE"$'\t\C-alast '
        zpty -r shell output '*RESULT=*=*'
        print -r -- ${{${{output##*RESULT=}}%%=*}}
    """,
}


@pytest.mark.program("zsh")
@pytest.mark.program("fish")
class CompletionTest(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        for token, label in ("web", "www"), ("pay", "wallet"):
            self.cluster.new_token(token)
            self.officer("key", "create", label, "--token", token, "--algorithm", "ec-p256")

        # A loaded machine may need longer than the time that completion allows by default.
        self.options = f"--timeout {TIMEOUT_S} --config={self.cluster.config('officer/officer')}"

    def officer(self, *arguments):
        return self.cluster.run(*arguments, config=self.cluster.config("officer/officer"))

    def complete(self, line, shell="bash", **variables):
        variables |= {
            "LINE": line,
            "PATH": f"{BUILD}:{os.environ['PATH']}",
            "HOME": str(self.cluster.directory),
            "TERM": "dumb",
        }
        output = subprocess.check_output(
            [shell, "-c", DRIVERS[shell]], env=os.environ | variables, timeout=TIMEOUT_S, text=True
        )
        return output.split()

    def test_each_shell_completes_commands_options_and_labels(self):
        for shell in DRIVERS:
            for line, expected in {
                "keymoot mas": "master-key",
                "keymoot help backup v": "verify",
                "keymoot backup create --cus": "--custodians",
                f"keymoot key show {self.options} --token p": "pay",
                f"keymoot key show {self.options} --token web ": "www",
            }.items():
                self.assertEqual(self.complete(line, shell), [expected], (shell, line))

    def test_values_come_from_the_cluster_and_the_tables(self):
        self.officer("secret", "put", "db/password", "--token", "web", "--generate", "hex")

        for command, rest, expected in [
            ("key show", "w", ["wallet", "www"]),
            ("key create", "w", []),
            ("key create", "--algorithm ec-p2", ["ec-p256"]),
            ("key rotate", "--mode s", ["staged"]),
            ("key import", "--mode ", ["staged", "versioned"]),
            ("key import", "--wrapping aes-kwp", ["aes-kwp"]),
            ("key export", "--wrapping-key wa", ["wallet"]),
            ("certificate import", "--key wa", ["wallet"]),
            ("key csr", "--out ", []),
            ("secret history", "", ["db/password"]),
            ("token destroy", "", ["pay", "web"]),
            ("cluster transfer-leader", "", [self.cluster.servers[0].name]),
            ("cluster remove", "", [self.cluster.servers[0].name]),
            ("cluster invite", "", []),
            ("drill run", "kill-", ["kill-leader", "kill-server"]),
            ("policy explain", "--action si", ["sign"]),
        ]:
            line = f"keymoot {command} {self.options} {rest}"
            self.assertEqual(self.complete(line), expected, line)

        self.assertEqual(self.complete("keymootd --ch"), ["--check"])

    def test_a_label_cannot_inject_a_command_or_an_option(self):
        for label in "$(reboot)", "a;reboot", "--yes", "a --yes", "*":
            options = "--token", "web", "--config", self.cluster.config("officer/officer")
            self.cluster.run_offline("key", "create", *options, "--", label)

        self.assertEqual(self.complete(f"keymoot key destroy {self.options} --token web "), ["www"])

    def test_it_neither_runs_the_command_nor_tries_a_pin(self):
        pin = self.cluster.directory / "wrong.pin"
        pin.touch(0o600)
        pin.write_text("not-the-pin")
        line = f"keymoot key show --timeout {TIMEOUT_S} --token web "
        variables = {"KEYMOOT_CONF": self.cluster.config("client/app"), "KEYMOOT_PIN_FILE": pin}

        self.assertEqual(self.complete(line, **variables), ["www"])
        self.complete(f"keymoot token destroy web --yes {self.options} ")

        listing = json.loads(self.officer("token", "list", "--json"))
        self.assertEqual((len(listing["tokens"]), listing["pin_failures"]), (2, []))
