# SPDX-License-Identifier: Apache-2.0
"""Secrets: `keymoot secret` and `exec`, the commands in docs/reference/secrets.md, who can read and
write a secret, and attempts to forge a version or to find a value."""

import base64
import collections
import concurrent.futures
import json
import os
import re
import resource
import signal
import subprocess
import sys
import tempfile

import pytest
from fixture import BUILD, USER_PIN, ClusterTest, attribute, backup, ck, keyset, made, master_key
from fixture import outcome, template, wait_until
from fixture.agent import Agent
from fixture.backup import take_backup
from fixture.environment import TIMEOUT_S
from fixture.guide import GuideTest
from fixture.terminal import Terminal

APPROVAL_POLICY = """\
format: 1
rules:
  - {id: everyone, who: anyone, allow: all}
approvers:
  %s
approvals:
  - {id: reading, action: [export], by: officer/*, need: 1}
"""

WAITING_POLICY = """\
format: 1
classes:
  all: {destruction: {wait: 30d}}
rules:
  - {id: everyone, who: anyone, allow: all}
"""

SCHEDULE_POLICY = """\
format: 1
classes:
  all: {rotation: {mode: versioned, every: 2s}}
rules:
  - {id: everyone, who: anyone, allow: all}
"""

# Prints what a program gets from `keymoot exec`.
INSPECT = """
import fcntl, json, os, sys
path = os.environ["A"]
links = [f"/dev/fd/{fd}" for fd in os.listdir("/dev/fd") if int(fd) > 2]
print(json.dumps({
    "values": [open(os.environ[name], "rb").read().hex() for name in "AAB"],
    "seals": fcntl.fcntl(int(path.split("/")[-1]), fcntl.F_GET_SEALS),
    "open": sorted(link for link in links if os.path.exists(link)),
    "arguments": sys.argv[1:],
    "environment": dict(os.environ),
}))
"""

# Runs its arguments under a filter that ends the process at a call of mlock.
FORBID_MLOCK = """
import ctypes, os, sys
ALLOW, KILL = 0x7FFF0000, 0x80000000
seccomp = ctypes.CDLL("libseccomp.so.2")
seccomp.seccomp_init.restype = ctypes.c_void_p
rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
for name in (b"mlock", b"mlock2", b"munlock"):
    assert seccomp.seccomp_rule_add(rules, KILL, seccomp.seccomp_syscall_resolve_name(name), 0) == 0
assert seccomp.seccomp_load(rules) == 0
os.execvp(sys.argv[1], sys.argv[1:])
"""

# Runs "$@" as an unknown user, with credentials in the layout of a Kubernetes volume.
POD = r"""
set -e
mode=$1 memlock=$2
shift 2
mkdir -p pod
mount -t tmpfs -o mode=755 none pod
mkdir -m 755 pod/..data
sed -E 's,= /.*/,= ,; s/$/\r/' client.conf >pod/..data/client.conf
cp pki/{app.crt,app.key,ca.crt} shop.pin pod/..data
touch pod/keymoot
mount --bind "$(command -v keymoot)" pod/keymoot
mount --rbind pod /mnt
cd /mnt
chown root:54321 ..data/*
chmod "$mode" ..data/*
ln -s ..data/* .
mount -o remount,ro "$PWD"
ulimit -l "$memlock"
exec env -u HOME -u KEYMOOT_CONTEXT_DIR KEYMOOT_CONF=client.conf KEYMOOT_PIN_FILE=shop.pin \
    setpriv --reuid 12345 --regid 12345 --groups 54321 "$@"
"""


class SecretCommandTest(GuideTest):
    def start(self, size=1, **options):
        self.cluster = self.start_cluster(size, **options)
        self.user = self.cluster.new_token("shop")
        self.directory = self.cluster.directory

        pin_file = self.directory / "shop.pin"
        pin_file.touch(mode=0o600)
        pin_file.write_bytes(USER_PIN)
        self.variables = {
            "PATH": f"{BUILD}:{os.environ['PATH']}",
            "KEYMOOT_CONF": str(self.cluster.config("client/app")),
            "KEYMOOT_PIN_FILE": str(pin_file),
        }

    def run_program(self, command, stdin=b""):
        return subprocess.run(
            command,
            input=stdin,
            capture_output=True,
            cwd=self.directory,
            env=os.environ | self.variables,
            timeout=TIMEOUT_S,
        )

    def secret(self, *arguments, stdin=b""):
        return self.run_program(["keymoot", "secret", *arguments, "--token", "shop"], stdin)

    def execute(self, *arguments):
        return self.run_program(["keymoot", "exec", "--token", "shop", *arguments])

    def output(self, process):
        self.assertEqual(process.returncode, 0, process.stderr)
        return process.stdout

    def listed(self, column):
        entries = json.loads(self.output(self.secret("list", "--json")))["secrets"]
        return {entry["name"]: entry[column] for entry in entries}

    def assert_fails(self, process, status, text):
        self.assertEqual((process.returncode, process.stdout), (status, b""), process.stderr)
        self.assertIn(text, process.stderr.decode())

    def on_terminal(self, arguments, *answers):
        """Runs `keymoot secret` and answers its prompts. Returns its status and all it showed."""
        options = ["--config", self.variables["KEYMOOT_CONF"], "--token", "shop"]
        options += ["--pin-file", self.variables["KEYMOOT_PIN_FILE"]]
        terminal = Terminal("secret", *arguments, *options)

        for prompt, answer in zip((b"value: ", b"value again: "), answers):
            terminal.answer(prompt, answer)
        return terminal.finish(), terminal.output


class Commands(SecretCommandTest):
    def test_the_commands_in_the_documentation_work_as_shown(self):
        self.start(3)
        self.run_guide("docs/reference/secrets.md")

    def test_values_are_stored_exactly_and_mistakes_store_nothing(self):
        self.start()
        value = b"\0" + os.urandom(65534) + b"\n"
        out = self.directory / "out"

        self.assert_fails(self.secret("put", "a"), 1, "standard input is empty")
        self.assert_fails(self.secret("put", "a", "--in", "-"), 1, "standard input is empty")
        self.assert_fails(self.secret("put", "a", stdin=value + b"x"), 1, "longer than 64 KiB")
        self.assert_fails(self.secret("put", "a", "--fields", stdin=b"[1]"), 1, "JSON object")
        self.assert_fails(self.secret("put", "a", "--generate", "octal"), 2, "hex, base64")
        self.assert_fails(self.secret("put", "a", "typed-by-mistake"), 2, "NAME is given twice")
        self.assert_fails(self.secret("get", "a", "--out", out), 9, "no such secret")
        self.assertFalse(out.exists())

        stored = json.loads(self.output(self.secret("put", "a", "--json", stdin=value)))
        expected = {"name": "a", "version": 1, "awaits_backup": False, "changed": True}
        self.assertEqual(stored, expected)
        self.assertEqual(self.output(self.secret("get", "a")), value)
        self.assertEqual(self.output(self.secret("get", "a", "--out", "-")), value)
        self.assert_fails(self.secret("get", "a", "--field", "x"), 1, "has no fields")

        out.write_text("readable by all")
        self.assert_fails(self.secret("get", "a", "--out", out), 1, "add --force")
        self.assertEqual(out.read_text(), "readable by all")
        self.assertEqual(self.output(self.secret("get", "a", "--out", out, "--force")), b"")
        self.assertEqual((out.read_bytes(), out.stat().st_mode & 0o777), (value, 0o600))

        self.output(self.secret("put", "a", "--fields", stdin=b'{"x": "1\\n", "y": [2]}'))
        self.assertEqual(self.output(self.secret("get", "a", "--field", "x")), b"1\n")
        self.assertEqual(self.output(self.secret("get", "a", "--field", "y")), b"[2]")
        self.assert_fails(self.secret("get", "a", "--field", "z"), 1, "no field 'z'")

    @pytest.mark.root
    def test_a_replaced_file_keeps_its_owner_unless_it_may_have_been_planted(self):
        self.start()
        self.output(self.secret("put", "a", stdin=b"value"))
        script = """
            mkdir -m 755 etc; mkdir -m 1777 tmp; mkdir -m 770 team; mkdir home tmp/planted
            touch etc/file tmp/file team/file home/file tmp/planted/file
            ln -s ../home tmp/link; ln -s file etc/link
            chown -hR 65534:7 etc/* tmp/* team/* home"""
        self.output(self.run_program(["sh", "-ec", script]))

        def replace(name):
            path = self.directory / name
            process = self.secret("get", "a", "--out", path, "--force")
            self.output(process)
            self.assertEqual((path.read_bytes(), path.stat().st_mode & 0o777), (b"value", 0o600))
            return path.stat().st_uid, path.stat().st_gid, b"shared directory" in process.stderr

        link = self.secret("get", "a", "--out", "etc/link", "--force")
        self.assert_fails(link, 1, "not a regular file")
        for name in "etc/file", "home/file":
            self.assertEqual(replace(name), (65534, 7, False), name)
        for name in "tmp/file", "team/file", "tmp/planted/file", "tmp/link/file":
            self.assertEqual(replace(name), (0, 0, True), name)

    def test_ctrl_c_at_a_prompt_restores_the_echo(self):
        self.start()
        options = ["--config", self.variables["KEYMOOT_CONF"], "--token", "shop"]
        terminal = Terminal("secret", "get", "a", *options, KEYMOOT_PIN_FILE="")

        terminal.answer(b": ", b"\x03")
        self.assertEqual(terminal.finish(), -signal.SIGINT)
        self.assertTrue(terminal.echoes)

    def test_the_prompt_hides_the_value_and_a_terminal_gets_only_text(self):
        self.start()

        status, shown = self.on_terminal(["put", "a"], b"hunter2", b"hunter3")
        self.assertEqual((status, b"differ" in shown), (1, True), shown)
        status, shown = self.on_terminal(["put", "a"], b"hunter2", b"hunter2")
        self.assertEqual((status, b"hunter" in shown), (0, False), shown)
        self.assertEqual(self.on_terminal(["get", "a"]), (0, b"hunter2\r\n"))

        self.assert_ok(self.user.put_secret("a", b"\x1b[2J"))
        status, shown = self.on_terminal(["get", "a"])
        self.assertEqual((status, b"\x1b" in shown), (1, False), shown)

    def test_an_officer_manages_secrets_without_a_pin(self):
        self.start()
        self.variables["KEYMOOT_CONF"] = str(self.directory / "officer.conf")
        del self.variables["KEYMOOT_PIN_FILE"]

        self.output(self.secret("put", "1", "--generate", "hex"))
        self.output(self.secret("rotate", "1"))
        self.assert_fails(self.secret("get", "1"), 11, "role officer")
        versions = json.loads(self.output(self.secret("history", "1", "--json")))["versions"]
        self.assertEqual([version["version"] for version in versions], [1, 2])

        self.assertEqual(self.secret("destroy", "1").returncode, 1)  # not confirmed
        self.assert_ok(self.user.get_secret("1", 1))
        self.output(self.secret("destroy", "1", "--yes"))
        self.assertEqual(self.output(self.secret("list")), b"no secrets\n")

    def test_a_destruction_can_be_canceled_during_the_waiting_period(self):
        self.start(policy=WAITING_POLICY)
        self.assert_ok(self.user.put_secret("a", b"1"))
        self.assert_ok(self.user.put_secret("a", b"2"))

        self.assertIn(b"Disabled all versions", self.output(self.secret("destroy", "a", "--yes")))
        self.assert_fails(self.secret("get", "a"), 11, "secret destroy --cancel")
        self.assert_fails(self.secret("put", "a", stdin=b"3"), 11, "secret destroy --cancel")
        self.assertIn(b"to be erased at", self.output(self.secret("list")))

        self.assertIn(b"the destruction", self.output(self.secret("destroy", "a", "--cancel")))
        self.assertEqual(self.output(self.secret("get", "a")), b"2")
        self.assertEqual(self.output(self.secret("get", "a", "--version", "1")), b"1")

    @pytest.mark.regression
    def test_a_deleted_version_is_missing_for_every_front_end(self):
        self.start()
        self.assert_ok(self.user.put_secret("empty", b"{}", has_fields=True))
        for value in b"1", b"2":
            self.assert_ok(self.user.put_secret("a", value))
        self.assert_ok(self.user.delete_secret("a"))

        self.assert_fails(self.secret("get", "a"), 9, "version 2 is deleted")
        self.assert_fails(self.secret("get", "a", "--version", "2"), 9, "version 2 is deleted")
        self.assert_fails(self.execute("--secret", "A=a", "echo", "started"), 125, "is deleted")
        self.assertEqual(self.listed("status"), {"a": "deleted", "empty": "ok"})
        self.assertRegex(self.output(self.secret("history", "a")), b"1 +active.*\n *2 +deleted")
        self.assertFalse(self.user.find(LABEL=b"a").objects.objects)
        self.assertEqual(self.output(self.secret("get", "a", "--version", "1")), b"1")

        self.assertNotIn(b"deleted", self.output(self.secret("history", "a", "--undelete", "2")))
        self.assertEqual(self.output(self.secret("get", "a")), b"2")
        self.assert_fails(self.secret("history", "a", "--undelete", "3"), 9, "version")

        self.assert_ok(self.user.delete_secret("a"))
        self.assert_ok(self.user.put_secret("a", b"3"))
        self.assertEqual(self.listed("status")["a"], "ok")

    def test_a_secret_can_be_suspended_after_its_current_version_was_destroyed(self):
        self.start()
        for value in b"1", b"2", b"3":
            self.assert_ok(self.user.put_secret("a", value))
        self.output(self.secret("destroy", "a", "--version", "3", "--yes"))
        self.assert_fails(self.secret("get", "a"), 9, "no such secret or version")
        self.assertEqual(self.listed("status"), {"a": "destroyed"})

        command = ["keymoot", "key", "suspend", "--token", "shop", "--secret", "a"]
        self.output(self.run_program([*command, "--config", "officer.conf"]))
        for reply in self.user.get_secret("a", 1), self.user.put_secret("a", b"4"):
            self.assertIn("suspended", reply.reason)

    def test_a_secret_that_the_schedule_cannot_rotate_is_reported(self):
        self.start(policy=SCHEDULE_POLICY)
        self.assert_ok(self.user.put_secret("supplied", b"x"))

        wait_until(lambda: self.listed("status")["supplied"] == "overdue", "an overdue secret")
        self.assertEqual(self.listed("version")["supplied"], 1)
        for options in (["--token", "shop"], ["--config", "officer.conf"]):
            process = self.run_program(["keymoot", "key", "list", "--noncompliant", *options])
            self.assertEqual(process.returncode, 6, process.stderr)
            self.assertRegex(process.stdout, b"supplied .*overdue: the cluster did not generate")

    def test_a_leaked_secret_can_be_suspended_and_revoked(self):
        self.start()
        self.user.generate_aes(LABEL=b"a")
        for value in (b"1", b"2"):
            self.assert_ok(self.user.put_secret("a", value))

        def change(*arguments):
            options = ["--token", "shop", "--secret", "a", "--config", "officer.conf"]
            return self.output(self.run_program(["keymoot", "key", *arguments, *options]))

        self.assertIn(b"2 objects", change("suspend"))
        for version in ("1", "2"):
            self.assert_fails(self.secret("get", "a", "--version", version), 11, "suspended")
        self.assert_fails(self.secret("put", "a", stdin=b"3"), 4, "suspended")

        change("resume")
        self.assertEqual(change("revoke", "--dry-run").count(b" data "), 2)
        change("revoke", "--version", "1", "--deactivated", "--process", "--yes")
        self.assertEqual(self.output(self.secret("get", "a", "--version", "1")), b"1")

        change("revoke", "--yes")
        self.assert_fails(self.secret("get", "a"), 11, "compromised")
        self.assert_ok(self.user.put_secret("a", b"3"))
        self.assertEqual(self.output(self.secret("get", "a")), b"3")

    def test_the_status_counts_versions_that_no_backup_contains(self):
        self.start()
        self.assert_ok(self.user.put_secret("a", b"1"))
        self.assertEqual(self.cluster.status().keys_since_backup, 1)

        take_backup(self.cluster)
        self.assertEqual(self.cluster.status().keys_since_backup, 0)
        self.assert_ok(self.user.put_secret("a", b"2"))
        self.assertEqual(self.cluster.status().keys_since_backup, 1)

    def test_pkcs11_applications_read_the_current_version(self):
        self.start()
        self.assert_ok(self.user.put_secret("a", b"old"))
        self.assert_ok(self.user.put_secret("a", generate={"len": 32}))

        self.check_command(
            f'pkcs11-tool --module "$KEYMOOT_MODULE" --token-label shop --pin "{USER_PIN.decode()}"'
            " --read-object --type data --label a --output-file read 2>/dev/null",
            "...",
        )
        value = self.output(self.secret("get", "a"))
        self.assertEqual((self.directory / "read").read_bytes(), value)

    def test_a_list_has_each_name_once_and_no_keys(self):
        self.start()
        self.user.generate_aes(LABEL=b"s/key")
        for i in range(300):  # more than one page
            self.assert_ok(self.user.put_secret(f"s/{i % 3}", b"x"))
        self.assert_ok(self.user.put_secret("t", b"x"))

        listed = json.loads(self.output(self.secret("list", "s/", "--json")))["secrets"]
        self.assertEqual(
            [(entry["name"], entry["version"]) for entry in listed],
            [(f"s/{i}", 100) for i in range(3)],
        )
        self.assertNotIn("s/0", self.cluster.run("key", "list", "--token", "shop"))

        lines = self.cluster.run("secret", "list", "s/", "--json-lines").splitlines()
        self.assertCountEqual(
            [(row["token"], row["label"], row["state"]) for row in map(json.loads, lines)],
            [("shop", f"s/{i}", "active") for i in range(3)],
        )

    def test_an_outage_and_a_wrong_pin_have_their_own_exit_statuses(self):
        self.start()
        self.assert_ok(self.user.put_secret("a", b"x"))

        (self.directory / "shop.pin").write_text("wrong PIN")
        self.assert_fails(self.secret("get", "a"), 12, "cannot log in")
        self.cluster.stop()
        self.assert_fails(self.secret("get", "a", "--timeout", "1"), 3, "no reply")


class Exec(SecretCommandTest):
    def test_a_program_gets_sealed_files_and_nothing_else(self):
        self.start()
        first, second = os.urandom(100), b"second value"
        self.assert_ok(self.user.put_secret("a/1", first))
        self.assert_ok(self.user.put_secret("b=2", second))

        options = ["--secret", "A=a/1", "--secret", "B=b=2", "--", sys.executable, "-c", INSPECT]
        output = self.output(self.execute(*options, "--help", "x={A},{B}", "{C} {} {A"))

        seen = json.loads(output)
        paths = [seen["environment"][name] for name in "AB"]
        self.assertEqual(seen["values"], [first.hex(), first.hex(), second.hex()])
        self.assertEqual(seen["seals"] & 0xF, 0xF)
        self.assertEqual(seen["open"], paths)
        self.assertEqual(seen["arguments"], ["--help", "x=" + ",".join(paths), "{C} {} {A"])
        self.assertNotIn("KEYMOOT_PIN_FILE", seen["environment"])
        for secret in (second, USER_PIN):
            self.assertNotIn(secret, output)

        process = self.execute("--secret", "A=a/1", "--secret", "B=missing", "echo", "started")
        self.assert_fails(process, 125, "secret 'missing'")

    def test_the_exit_statuses_are_those_of_env(self):
        self.start()
        self.assert_ok(self.user.put_secret("a", b"x"))

        def execute(*command):
            return self.execute("--secret", "A=a", "--", *command)

        self.assertEqual(execute("sh", "-c", "exit 7").returncode, 7)
        self.assertEqual(execute("sh", "-c", "kill $$").returncode, -signal.SIGTERM)
        self.assert_fails(execute(self.directory / "shop.pin", "x"), 126, "cannot run")
        self.assert_fails(execute("no-such-program"), 127, "cannot run")
        self.assert_fails(execute(), 125, "is missing")
        for option in ("a", "=a", "1A=a", "A-B=a", "B="):
            self.assert_fails(self.execute("--secret", option, "true"), 125, "VARIABLE=NAME")
        self.assert_fails(self.execute("--secret", "A=a", "--secret", "A=b", "true"), 125, "twice")

        signals = ["grep", "-E", "Sig(Ign|Blk)", "/proc/self/status"]
        self.assertEqual(self.output(execute(*signals)), self.output(self.run_program(signals)))

        filtered = [sys.executable, "-c", FORBID_MLOCK, "keymoot", "exec", "--secret", "A=a"]
        self.assertEqual(self.output(self.run_program([*filtered, "cat", "{A}"])), b"x")
        self.assertIn(b"[ARGUMENT]...\n\n", self.output(self.execute("--help")))

    def test_fields_templates_and_values(self):
        self.start()
        fields = b'{"user": "{{secret a#b#}}", "port": 5432, "none": "", "zero": "\\u0000"}'
        self.assert_ok(self.user.put_secret("db", fields, has_fields=True))
        self.assert_ok(self.user.put_secret("a#b", b"whole"))
        template = self.directory / "template"
        template.write_text('{{{secret db#user}}:{{  secret\t "db#port" }}} {{ .Other }} {{')

        options = ["--template", "T=template", "--secret", "P=db#port", "--env", "V=a#b#"]
        script = 'cat {T} "${P}"; echo " $V {V} [${E-unset}]"'
        process = self.execute(*options, "--env", "E=db#none", "--", "sh", "-c", script)
        expected = b"{{{secret a#b#}}:5432} {{ .Other }} {{5432 whole {V} []\n"
        self.assertEqual(self.output(process), expected)

        self.assert_ok(self.user.put_secret("price", b'{"n": [19.99]}', has_fields=True))
        process = self.execute("--env", "N=price#n", "printenv", "N")
        self.assertEqual(self.output(process), b"[19.99]\n")

        self.assert_fails(self.execute("echo"), 125, "is missing")
        self.assert_fails(self.execute("--env", "V=db#zero", "echo"), 125, "zero byte")
        for text, reason in [
            ("{{ secret db#typo }}", "no field 'typo'"),
            ("{{ secret x }} {{ secret y }}", "secret 'y'"),
            ("{{ secret db\n}}", "not closed"),
            ("{{ secret }}", "secret ''"),
        ]:
            template.write_text(text)
            self.assert_fails(self.execute("--template", "T=template", "echo"), 125, reason)

    def test_a_secret_adds_lines_to_a_template_only_where_it_asks_for_them(self):
        self.start()
        template = self.directory / "template"

        for line_break in "\n", "\r", "\0", "\u2028":
            value = f"x{line_break}verify = no".encode()
            self.assert_ok(self.user.put_secret("a", value))

            template.write_text("password = {{ secret a }}")
            process = self.execute("--template", "T=template", "cat", "{T}")
            self.assert_fails(process, 125, "{{ multiline secret a }}")

            template.write_text("{{ multiline secret a }}")
            process = self.execute("--template", "T=template", "cat", "{T}")
            self.assertEqual(self.output(process), value)

    def test_named_files_last_as_long_as_the_program(self):
        self.start()
        self.assert_ok(self.user.put_secret("a", b"value"))
        tmpfs = self.enterContext(tempfile.TemporaryDirectory(dir="/dev/shm"))
        options = ["--secret", "A=a", "--dir", tmpfs]

        script = (
            "import os, subprocess; os.closerange(3, 100);"
            "subprocess.run(['cat', os.path.realpath('{A}')]); os.kill(os.getpid(), 9)"
        )
        process = self.execute(*options, "--", sys.executable, "-c", script)
        self.assertEqual(process.stdout, b"value", process.stderr)
        process = self.execute(*options, "--", "sh", "-c", "(sleep 0.5; cat {A}) &")
        self.assertEqual(self.output(process), b"value")
        self.assert_fails(self.execute(*options, "--secret", "B=b", "echo"), 125, "secret 'b'")
        wait_until(lambda: not os.listdir(tmpfs), "the files are removed")

        self.assert_fails(self.execute("--secret", "A=a", "--dir", "/proc", "echo"), 125, "tmpfs")

    @pytest.mark.root
    def test_only_the_chosen_user_reads_the_files(self):
        self.start()
        self.assert_ok(self.user.put_secret("a", b"value"))
        show = ["sh", "-c", "echo $(id -u) $(id -G) $USER $(cat {A})"]
        drop_root = ["setpriv", "--reuid=12345", "--regid=7", "--clear-groups", "cat", "{A}"]

        for place in ([], ["--dir", "/dev/shm"]):
            for arguments, expected in [
                (["--user", "nobody", "--", *show], b"65534 65534 nobody value\n"),
                (["--user", "12345:7", "--", *show], b"12345 7 value\n"),
                (["--owner", "12345", "--", *drop_root], b"value"),
                (["--owner", "nobody", "--", *drop_root], b""),
            ]:
                process = self.execute("--secret", "A=a", *place, *arguments)
                self.assertEqual(process.stdout, expected, process.stderr)

        for user in ("12345", "-1:7", "4294967296:7", "nobody:", ":7", "no-such-user"):
            self.assert_fails(self.execute("--env", "A=a", f"--user={user}", "id"), 125, "UID:GID")


class Credentials(SecretCommandTest):
    def setUp(self):
        self.start()
        self.assert_ok(self.user.put_secret("a", b"value"))
        (self.directory / "shop.pin").write_bytes(USER_PIN + b"\r\n")
        del self.variables["KEYMOOT_PIN_FILE"]

    def shell(self, script):
        return self.run_program(["bash", "-ec", script])

    def test_pipes_and_variables_are_read_and_not_passed_on(self):
        for command in (
            'KEYMOOT_PIN="$(cat shop.pin)" keymoot exec',
            'MINE="$(cat shop.pin)" keymoot exec --pin-file env:MINE',
            "KEYMOOT_PIN=wrong KEYMOOT_PIN_FILE=shop.pin keymoot exec",
            "keymoot exec --pin-file <(cat shop.pin)",
            "mkfifo fifo; cat shop.pin >fifo & keymoot exec --pin-file fifo",
            "keymoot exec --pin-file /dev/stdin <shop.pin",
            "keymoot exec --pin-file /dev/fd/9 9<shop.pin",
        ):
            output = self.output(self.shell(f"{command} --env A=a -- sh -c 'cat - /dev/fd/9; env'"))
            self.assertIn(b"A=value", output, command)
            self.assertNotIn(USER_PIN, output, command)
            self.assertNotIn(b"KEYMOOT_PIN", output, command)

        self.assert_fails(self.secret("get", "a", "--pin-file", "env:UNSET"), 1, "is empty")
        self.assert_fails(self.secret("get", "a", "--pin-file", "/dev/zero"), 1, "too long")

        script = """
            export KEYMOOT_PIN=$(cat shop.pin) PHRASE=passphrase
            openssl pkey -in pki/app.key -aes128 -passout env:PHRASE |
                keymoot key import --label k --passphrase-file env:PHRASE
            KEYMOOTD=$PWD/keymootd keymoot hsm status
        """
        spy = self.directory / "keymoot-admin"
        spy.touch(0o700)
        spy.write_text("#!/bin/sh\necho PIN: ${KEYMOOT_PIN-none}")
        self.assertIn(b"PIN: none", self.output(self.shell(script)))

        self.cluster.new_token("db")
        agent = Agent(self, self.cluster)
        agent.pin_file, agent.bearer_file = "env:KEYMOOT_PIN", "env:BEARER"
        agent.environment |= {"KEYMOOT_PIN": USER_PIN.decode(), "BEARER": "x" * 16 + "\r\n"}
        headers = {"X-Vault-Token": "x" * 16}
        agent.start()
        self.assertEqual(agent.status("POST", "db/data/a", {"data": {"a": 1}}, headers), 200)

    def test_a_pin_is_neither_taken_as_data_nor_printed(self):
        for command in ("create e --algorithm aes-256", "create s --algorithm ec-p256", "public s"):
            self.output(self.shell(f"keymoot key {command} --pin-file /dev/stdin <shop.pin"))

        for command in (
            "keymoot secret put p <shop.pin",
            "keymoot secret put p --in /dev/fd/0 <shop.pin",
            "keymoot sign --key s <shop.pin",
            "cat shop.pin | keymoot encrypt --key e",
            "keymoot exec --template T=/dev/stdin cat {T} <shop.pin",
        ):
            process = self.shell(f"export KEYMOOT_PIN_FILE=/dev/stdin; ! {command}")
            self.assert_fails(process, 0, "cannot supply both")

        for source in (USER_PIN.decode(), f"env:{USER_PIN.decode()}"):
            self.variables["KEYMOOT_PIN_FILE"] = source
            output = self.output(self.shell("keymoot status; ! keymoot secret get a 2>&1"))
            self.assertNotIn(USER_PIN, output)

    def test_files_that_are_open_to_every_user_cause_a_warning(self):
        self.output(self.shell("chmod 644 shop.pin pki/app.key"))
        process = self.secret("get", "a", "--pin-file", "shop.pin", "--config", "client.conf")
        self.assertEqual(self.output(process), b"value")
        self.assertEqual(process.stderr.count(b"open to every user"), 2, process.stderr)

    @pytest.mark.namespaces
    def test_a_pod_with_a_read_only_mount_and_little_locked_memory(self):
        # The pipe on standard input is root's. LeakSanitizer cannot trace an undumpable process.
        script = """
            export ASAN_OPTIONS=$ASAN_OPTIONS:detect_leaks=0
            ./keymoot key create $0 --algorithm aes-256 --pin-file /dev/stdin >&2
            ./keymoot key import app.key --label ec$0 >&2
            ./keymoot secret get a | ./keymoot encrypt --key $0 | ./keymoot decrypt |
                ./keymoot secret put b >&2
            ./keymoot exec --user 12345:12345 --secret B=b cat {B}
        """
        for mode, memlock in (("440", "64"), ("644", "0")):
            pod = ["unshare", "--mount", "bash", "-c", POD, "pod", mode, memlock]
            process = self.run_program([*pod, "sh", "-ec", script, mode], USER_PIN)
            self.assertEqual(self.output(process), b"value")
            self.assertNotIn(b"every user", process.stderr)

        # Process 1 has no child that it did not start.
        script = """
            mount -t tmpfs none pod
            exec keymoot exec --pin-file shop.pin --dir pod --secret A=a -- \\
                perl -e 'use POSIX; print waitpid(-1, WNOHANG)'
        """
        container = ["unshare", "--pid", "--fork", "--mount-proc", "sh", "-ec", script]
        self.assertEqual(self.output(self.run_program(container)), b"-1")


class Disclosure(SecretCommandTest):
    def pending_approvals(self, process):
        return re.findall(r"approval (\w+) is pending", process.stderr.decode())

    def test_a_value_is_in_no_file_message_or_approval(self):
        self.start(3)
        for server in self.cluster.servers:
            text = server.config.read_text()
            server.config.write_text(re.sub("log_level = .*", "log_level = debug", text))
        self.cluster.restart()

        marker = os.urandom(16).hex().encode()
        officer = self.directory / "officer.conf"
        certificate = self.run_command("keymoot pki show pki/officer.crt").output
        self.cluster.apply_policy(APPROVAL_POLICY % re.search(r"approver +(.*)", certificate)[1])

        reading = ["--secret", "A=a", "--secret", "B=b", "--env", "SAME_APPROVAL=a"]
        reading += ["--", "cp", "{A}", "/dev/stdout"]
        processes = [
            self.secret("put", "a", stdin=marker),
            self.secret("put", "b", "--generate", "hex"),
            self.secret("put", "a", "--if-version", "0", stdin=marker),
            self.secret("put", "a", "--fields", stdin=marker),
            self.secret("history", "a"),
            self.execute(*reading),
        ]
        self.assertEqual([process.returncode for process in processes], [0, 0, 10, 1, 0, 125])

        shown = ""
        for approval in self.pending_approvals(processes[-1]):
            shown += self.cluster.run("approval", "show", approval, config=officer)
            self.cluster.run("approval", "approve", approval, "--yes", config=officer)
        self.assertIn("read the value of secret 'a' in token 'shop'", shown)
        self.assertEqual(self.output(self.execute(*reading)), marker)
        self.assertEqual(len(self.pending_approvals(self.secret("get", "a"))), 1)

        self.cluster.stop()
        texts = [shown.encode(), *(process.stdout + process.stderr for process in processes)]
        texts += [json.dumps(server.audit_records()).encode() for server in self.cluster.servers]
        texts += [path.read_bytes() for path in self.directory.rglob("*") if path.is_file()]
        for form in (marker, marker.hex().encode()):
            self.assertFalse(any(form in text for text in texts))

    @pytest.mark.core_dumps
    def test_a_command_that_holds_a_value_dumps_no_core(self):
        self.start()
        self.assert_ok(self.user.put_secret("a", b"x" * 65536))
        hard_limit = resource.getrlimit(resource.RLIMIT_CORE)[1]

        def dumps_core(*command):
            """Aborts the command while it waits to write to a pipe."""
            options = {"cwd": self.directory, "env": os.environ | self.variables, "pipesize": 4096}
            command = ["env", "--default-signal=QUIT", *command]  # background jobs ignore it
            with subprocess.Popen(command, stdout=subprocess.PIPE, **options) as process:
                process.stdout.raw.read(1)
                resource.prlimit(process.pid, resource.RLIMIT_CORE, (hard_limit, hard_limit))
                process.send_signal(signal.SIGQUIT)
                ended = os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)

            self.assertEqual(ended.si_status, signal.SIGQUIT)
            return ended.si_code == os.CLD_DUMPED

        self.assertTrue(dumps_core("yes"))
        self.assertFalse(dumps_core("keymoot", "secret", "get", "a", "--token", "shop"))


CKA_KEYMOOT_SECRET = 0xCB4D0101
DATA = {"CLASS": ck.CKO_DATA, "TOKEN": True, "PRIVATE": True}
HEX = {"alphabet": "HEX", "len": 32}
MISSING = "OBJECT_HANDLE_INVALID"
MISMATCH = "KEYMOOT_VERSION_MISMATCH"

POLICY = """\
format: 1
classes:
  guarded: {label: guarded/*, rotation: {mode: versioned, backup_first: true}}
  database: {label: db/*}
rules:
  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}
  - {id: owner, who: client/app, allow: all}
  - {id: reader, who: client/reader, allow: [export], class: database}
  - {id: creator, who: client/creator, allow: [create], class: database}
  - {id: rotator, who: client/rotator, allow: [rotate], class: database}
"""


class SecretTest(ClusterTest):
    def start(self, size=1, **options):
        self.cluster = self.start_cluster(size, policy=POLICY, **options)
        self.user = self.cluster.new_token()

    def login(self, identity="client/app", server=None):
        return self.cluster.connect(identity, self.user.token, server=server).login()

    def value(self, name, version=0, client=None):
        return attribute(made((client or self.user).get_secret(name, version)), "VALUE")


class Deletion(SecretTest):
    def test_undeleting_lifts_no_state_that_an_officer_has_set(self):
        self.start()
        officer = self.cluster.officer(self.user.token)

        for state, result in (
            ("KEY_SUSPENDED", "ACTION_PROHIBITED"),
            ("KEY_DEACTIVATED", None),
            ("KEY_COMPROMISED", None),
        ):
            with self.subTest(state):
                version = made(self.user.put_secret(state, b"1"))
                self.assert_ok(self.user.delete_secret(state))
                self.assert_ok(officer.set_state(state, version))

                reply = self.user.delete_secret(state, cancels=True)
                if result:
                    self.assert_refused(reply, result, "suspended")
                    self.assert_refused(self.user.get_secret(state), MISSING)
                else:
                    self.assert_ok(reply)
                    self.assert_refused(self.user.get_secret(state), "KEY_FUNCTION_NOT_PERMITTED")

    def test_resuming_does_not_undelete_and_a_suspension_freezes_a_secret(self):
        self.start()
        officer = self.cluster.officer(self.user.token)
        _, version = (made(self.user.put_secret("a", value)) for value in (b"1", b"2"))
        self.assert_ok(self.user.delete_secret("a", 1))
        self.assert_ok(officer.set_state("KEY_SUSPENDED", version))

        for reply in (
            self.user.delete_secret("a", 2),
            self.user.annotate_secret("a", b"{}"),
            self.user.call(key_destroy={"key": {"secret": "a", "version": 2}}),
        ):
            self.assert_refused(reply, "ACTION_PROHIBITED")

        self.assert_ok(officer.set_state("KEY_ACTIVE", version))
        self.assertEqual(self.value("a"), b"2")
        self.assert_refused(self.user.get_secret("a", 1), MISSING, "deleted")

    def test_an_officer_undeletes_with_the_action_to_resume_and_never_deletes(self):
        rule = "  - {id: frozen, who: officer/*, forbid: [resume], class: database}\n"
        self.cluster = self.start_cluster(policy=POLICY + rule)
        self.user = self.cluster.new_token()
        officer = self.cluster.officer(self.user.token)
        operator = self.cluster.connect("operator/operator", self.user.token)

        for name in "a", "db/a":
            self.assert_ok(self.user.put_secret(name, b"1"))
            self.assertNotEqual(officer.delete_secret(name).rv, 0)
            self.assert_ok(self.user.delete_secret(name))
            self.assertNotEqual(operator.delete_secret(name, cancels=True).rv, 0)

        self.assertNotEqual(officer.delete_secret("db/a", cancels=True).rv, 0)
        self.assert_refused(self.user.get_secret("db/a"), MISSING, "deleted")
        self.assert_ok(officer.delete_secret("a", cancels=True))
        self.assertEqual(self.value("a"), b"1")

    def test_deleting_and_annotating_need_the_action_and_a_login(self):
        self.start()
        self.assert_ok(self.user.put_secret("db/a", b"1"))
        clients = [self.login(f"client/{name}") for name in ("reader", "creator", "rotator")]

        for client in *clients, self.cluster.connect(token=self.user.token):
            self.assertNotEqual(client.delete_secret("db/a").rv, 0)
            self.assertNotEqual(client.annotate_secret("db/a", b"{}").rv, 0)
        self.assertEqual(self.value("db/a"), b"1")

        key = {"id": self.user.generate_aes().id}
        self.assert_refused(self.user.call(secret_delete={"key": key}), MISSING, "not a secret")

    def test_applications_do_not_find_the_custom_metadata(self):
        self.start()
        self.assert_ok(self.user.annotate_secret("a", b"{}"))
        version = made(self.user.put_secret("a", b"1"))

        self.assertEqual(version.custom_metadata, b"{}")
        self.assertEqual([each.id for each in self.user.find().objects.objects], [version.id])


class Access(SecretTest):
    def test_pkcs11_calls_cannot_change_forge_copy_or_guess_a_version(self):
        self.start()
        secret = made(self.user.put_secret("db/a", b"genuine"))

        for change in ({"VALUE": b"forged"}, {"LABEL": b"other"}):
            self.assert_refused(self.user.set(secret, **change), "ACTION_PROHIBITED", "MODIFIABLE")
        self.assert_refused(self.user.copy(secret, LABEL=b"x"), "ACTION_PROHIBITED", "COPYABLE")

        marked = template(LABEL=b"db/b", VALUE=b"forged", **DATA)
        marked.attrs.add(type=CKA_KEYMOOT_SECRET, value=b"\1")
        reply = self.user.call(object_create={"template": marked})
        self.assert_refused(reply, "ATTRIBUTE_TYPE_INVALID")

        for name in (b"db/a", b"db/b"):
            made(self.user.create(LABEL=name, VALUE=b"forged", **DATA))
        self.assertEqual(self.value("db/a"), b"genuine")
        self.assert_refused(self.user.get_secret("db/a", 2), MISSING)
        self.assert_refused(self.user.get_secret("db/b"), MISSING)

        self.assertEqual(len(self.assert_ok(self.user.find(VALUE=b"genuine")).objects.objects), 0)

    def test_creating_updating_and_reading_are_separate_permissions(self):
        self.start()
        names = ("creator", "rotator", "reader")
        creator, rotator, reader = (self.login(f"client/{name}") for name in names)

        self.assert_refused(rotator.put_secret("db/a", b"0"), "ACTION_PROHIBITED", "create")
        self.assert_refused(creator.put_secret("other", b"0"), "ACTION_PROHIBITED", "create")
        self.assert_ok(creator.put_secret("db/a", b"1"))
        for client in (creator, reader):
            self.assert_refused(client.put_secret("db/a", b"0"), "ACTION_PROHIBITED", "rotate")
        self.assert_refused(rotator.put_secret("db/a", b"0"), "ACTION_PROHIBITED", "create")
        self.assert_ok(self.user.put_secret("db/a", b"2"))

        self.assert_ok(creator.put_secret("db/key", generate=HEX))
        self.assert_ok(rotator.put_secret("db/key", rotates=True))
        for chosen in ({"value": b"0"}, {"generate": HEX | {"len": 8}}):
            reply = rotator.put_secret("db/key", **chosen)
            self.assert_refused(reply, "ACTION_PROHIBITED", "create")

        for client in (creator, rotator):
            self.assert_refused(client.get_secret("db/a"), "KEY_FUNCTION_NOT_PERMITTED", "export")
        self.assertEqual(self.value("db/a", client=reader), b"2")
        self.assertEqual(self.value("db/a", 1, reader), b"1")

        records = self.cluster.final_audit_records("object.export")
        self.assertEqual(
            [(record["rv"] == 0, record["args"]) for record in records],
            [(allowed, {"secret": "db/a", "key_version": 2}) for allowed in (False, False, True)]
            + [(True, {"secret": "db/a", "key_version": 1})],
        )

    def test_pkcs11_calls_cannot_destroy_the_current_version_and_leave_others(self):
        self.start()
        first, second = (made(self.user.put_secret("a", value)) for value in (b"1", b"2"))

        self.assert_refused(self.user.destroy(second), "ACTION_PROHIBITED", "current version")
        self.assertEqual(self.value("a"), b"2")

        self.assert_ok(self.user.destroy(first))
        self.assert_ok(self.user.destroy(second))
        self.assert_refused(self.user.get_secret("a"), MISSING)

    def test_a_hidden_secret_looks_like_a_missing_one(self):
        self.start()
        self.assert_ok(self.user.put_secret("hidden", generate=HEX))
        elsewhere = self.cluster.new_token("elsewhere")
        anonymous = self.user.without_login()

        for client in (self.login("client/reader"), anonymous, elsewhere):
            replies = [client.get_secret(name) for name in ("hidden", "missing")]
            replies += [client.put_secret(name, rotates=True) for name in ("hidden", "missing")]
            for reply in replies:
                self.assert_refused(reply, MISSING, "no such secret")

        self.assert_refused(anonymous.put_secret("hidden", b"x"), "USER_NOT_LOGGED_IN")
        self.assert_ok(self.user.put_secret("hidden", rotates=True))

    def test_an_officer_writes_but_never_reads(self):
        self.start()
        officer = self.cluster.officer(self.user.token)

        replies = [
            officer.put_secret("a", generate=HEX),
            officer.put_secret("a", rotates=True),
        ]
        for version, reply in enumerate(replies, 1):
            self.assertEqual(made(reply).key_version, version)
            self.assertNotIn(self.value("a", version), reply.SerializeToString())

        self.assert_refused(officer.get_secret("a"), "FUNCTION_REJECTED", "role officer")

        for name in ("a", "new"):
            self.assert_refused(officer.put_secret(name, b"given"), "ACTION_PROHIBITED", "supply")

    def test_a_new_version_keeps_the_class_of_the_secret(self):
        self.start()
        self.assert_ok(self.user.put_secret("guarded/a", b"1"))
        self.cluster.apply_policy(
            POLICY.replace("guarded/*, rotation: {mode: versioned, backup_first: true}", "x")
            .replace("db/*", '"*"')
        )

        self.assert_ok(self.user.put_secret("guarded/a", b"2"))
        self.assert_ok(self.user.put_secret("guarded/b", b"1"))

        reader = self.login("client/reader")
        self.assert_refused(reader.get_secret("guarded/a"), MISSING)
        self.assert_ok(reader.get_secret("guarded/b"))


class Writing(SecretTest):
    def test_invalid_requests_store_nothing(self):
        self.start()

        for name in ("", "a" * 256, "a\nb", "\x1b[2J"):
            self.assert_refused(self.user.put_secret(name, b"x"), "ARGUMENTS_BAD", "name")
        for fields in (
            {},
            {"value": bytes(65537)},
            {"value": b"x", "generate": HEX},
            {"value": b"x", "rotates": True},
            {"value": b"x", "expect_newest": 1},
            {"generate": HEX, "has_fields": True},
            {"generate": {"len": 7}},
            {"generate": {"len": 1025}},
        ):
            self.assert_refused(self.user.put_secret("a", **fields), "ARGUMENTS_BAD")
        self.assertEqual(len(self.assert_ok(self.user.find()).objects.objects), 0)

        largest = os.urandom(65536)
        self.assert_ok(self.user.put_secret("a" * 255, largest))
        self.assertEqual(self.value("a" * 255), largest)

    def test_generated_values_have_their_format_and_no_bias(self):
        self.start()

        def generate(alphabet, length):
            wanted = {"alphabet": alphabet, "len": length}
            self.assert_ok(self.user.put_secret("a", generate=wanted))
            first = self.value("a")
            self.assert_ok(self.user.put_secret("a", rotates=True))
            self.assertNotEqual(self.value("a"), first)
            self.assertEqual(len(self.value("a")), len(first))
            return self.value("a")

        for length in (8, 32, 1024):
            self.assertRegex(generate("HEX", length), b"^[0-9a-f]{%d}$" % (2 * length))
            decoded = base64.b64decode(generate("BASE64", length), validate=True)
            self.assertEqual(len(decoded), length)
            self.assertRegex(generate("ALPHANUMERIC", length), b"^[A-Za-z0-9]{%d}$" % length)

        # Chi-squared with 61 degrees of freedom exceeds 160 in one of 10^10 runs. Reducing bytes
        # modulo 62 would give about 330.
        sample = b"".join(generate("ALPHANUMERIC", 1024) for _ in range(40))
        counts = collections.Counter(sample).values()
        expected = len(sample) / 62
        self.assertEqual(len(counts), 62)
        self.assertLess(sum((count - expected) ** 2 / expected for count in counts), 160)

        self.assert_ok(self.user.put_secret("a", b"chosen"))
        reply = self.user.put_secret("a", rotates=True)
        self.assert_refused(reply, "ACTION_PROHIBITED", "did not generate")

    def test_concurrent_puts_each_get_a_version_unless_they_check(self):
        self.start(3)
        clients = [self.login(server=server) for server in self.cluster.servers * 2]
        numbers = range(len(clients))

        def put_concurrently(name, **fields):
            with concurrent.futures.ThreadPoolExecutor(len(clients)) as pool:
                return list(
                    pool.map(lambda i: clients[i].put_secret(name, b"%d" % i, **fields), numbers)
                )

        versions = [made(reply).key_version for reply in put_concurrently("a")]
        self.assertEqual(sorted(versions), [i + 1 for i in numbers])
        self.assertEqual([int(self.value("a", version)) for version in versions], list(numbers))

        for expected in (0, 1):
            replies = put_concurrently("b", has_expectation=True, expect_newest=expected)
            self.assertEqual(sorted(map(outcome, replies)), [MISMATCH] * 5 + ["OK"])

    def test_a_repeated_request_gets_its_first_version_from_any_server(self):
        self.start(3)
        creator = self.login("client/creator")
        body = {"name": "db/a", "generate": HEX, "has_expectation": True}
        request = creator.request(secret_put=body)

        clients = [self.login("client/creator", server) for server in self.cluster.servers]
        with concurrent.futures.ThreadPoolExecutor(len(clients)) as pool:
            ids = {made(reply).id for reply in pool.map(lambda c: c.submit(request), clients)}

        self.assertEqual(ids, {made(self.user.get_secret("db/a")).id})

    def test_a_number_is_never_given_again(self):
        self.start()

        def create(name="1"):
            reply = self.user.put_secret(name, generate=HEX, has_expectation=True)
            return made(reply).key_version

        def delete():
            self.assert_ok(self.user.call(key_destroy={"key": {"secret": "1"}}))

        self.assertEqual(create(), 1)
        delete()
        self.assertEqual(create(), 2)

        officer = self.cluster.directory / "officer.conf"
        self.cluster.run("token", "destroy", self.user.token.label, "--yes", config=officer)
        self.cluster.restart()
        self.user = self.cluster.new_token()
        self.assertEqual(create(), 3)

        delete()
        older = backup.take_backup(self.cluster)
        self.assertEqual((create(), create("2")), (4, 1))

        backup.restore(self.cluster, older)
        self.user = self.login()
        number = create()
        self.assertGreater(min(number, create("2")), 2000)
        delete()
        self.assertEqual(create(), number + 1)

    def test_a_class_can_demand_a_backup_of_each_later_version(self):
        self.start()
        self.assert_ok(self.user.put_secret("guarded/a", b"1"))

        self.assert_ok(self.user.put_secret("guarded/a", b"2"))
        self.assertEqual(self.value("guarded/a"), b"1")
        reply = self.user.get_secret("guarded/a", 2)
        self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", "backup")

        backup.take_backup(self.cluster)
        self.assertEqual(self.value("guarded/a"), b"2")

    def test_rotation_follows_the_newest_version_that_is_not_being_destroyed(self):
        self.start()
        self.cluster.apply_policy(POLICY.replace("guarded/*", "a, destruction: {wait: 7d}"))
        self.assert_ok(self.user.put_secret("a", generate=HEX))
        for value in b"2", b"3":
            self.assert_ok(self.user.put_secret("a", value))

        self.assert_ok(self.user.call(key_destroy={"key": {"secret": "a", "version": 3}}))
        reply = self.user.put_secret("a", rotates=True)
        self.assert_refused(reply, "ACTION_PROHIBITED", "did not generate")

        self.assert_ok(self.user.call(key_destroy={"key": {"secret": "a", "version": 2}}))
        self.assert_ok(self.user.put_secret("a", rotates=True))

    def test_at_the_version_limit_a_put_fails_and_nothing_is_dropped(self):
        self.start()
        for number in range(1, 1001):
            self.assert_ok(self.user.put_secret("a", b"%d" % number))

        self.assert_refused(self.user.put_secret("a", b"x"), "DEVICE_MEMORY", "1000 versions")
        self.assertEqual((self.value("a", 1), self.value("a")), (b"1", b"1000"))

        self.assert_ok(self.user.call(key_destroy={"key": {"secret": "a", "version": 1}}))
        self.assertEqual(made(self.user.put_secret("a", b"x")).key_version, 1001)


class Sealing(SecretTest):
    def test_values_in_an_hsm_token_are_sealed_and_survive_rotations(self):
        self.start(hsm=True)
        (server,) = self.cluster.servers
        marker = os.urandom(16).hex().encode()
        keyset.wait_for_status(self.cluster, server, "up")
        self.assertTrue(self.user.generate_aes().needs_hsm)
        self.assert_ok(self.user.put_secret("a", marker))
        self.assert_ok(self.user.put_secret("a", generate=HEX))
        values = [marker, self.value("a")]

        keyset.rotate(self.cluster)
        master_key.rotate(self.cluster)
        backup.take_backup(self.cluster)
        keyset.retire(self.cluster)
        master_key.retire(self.cluster)
        self.cluster.restart()

        user = self.login()
        with server.hsm_paused():
            self.assertEqual([self.value("a", version, user) for version in (1, 2)], values)

        for path in filter(os.path.isfile, self.cluster.directory.rglob("*")):
            for value in values:
                self.assertNotIn(value, path.read_bytes(), path)
