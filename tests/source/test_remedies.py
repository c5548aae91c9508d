# SPDX-License-Identifier: Apache-2.0
"""Each command that a message names exists, and a test follows it if it changes anything."""

import ast
import functools
import re
import subprocess

from fixture.environment import BUILD, SOURCE
from fixture.remedy import COMMANDS, mentions

READ_ONLY = re.compile(
    r".* (check|checkpoint|draft|explain|history|list|report|search|show|status|verify)"
    r"|cluster metrics|console|decrypt|doctor|encrypt|policy init|status"
)

# Commands that messages name without advising them.
EXEMPT = {
    "audit export": "a message names it as the source of a file",
    "hsm rotate": "messages name it as a cause",
    "rewrap": "a message warns that it is not enough",
}

# Words after "keymoot" in sentences and in labels.
NOT_COMMANDS = {
    *("backup", "backup can", "backup contains"),
    *("cluster", "drill", "hsm", "hsm command", "identity", "key server"),
    *("hsm grant", "hsm record", "hsm request", "key set", "pki", "token to", "help COMMAND"),
}

STRING = r'"(?:\\.|[^"\\\n])*"'
TOKEN = re.compile(
    rf"/\*.*?\*/|'(?:\\.|[^'\\])'|({STRING}(?:(?:[\s\\+]|\bPRI\w+)*{STRING})*)", re.DOTALL
)
UNIT = re.compile(
    r"(?:(?:systemctl|journalctl) ([a-z-]+) (?:--now )?|(?=keymoot[a-z-]*\.(?:service|timer)))"
    r"([a-z-]+(?:\.[a-z]+)?)"
)
HELP_TEXT = re.compile(rf'\bcli_parse\((?:{STRING}|[^";])*;')


def messages(with_help):
    """Yields the path and the text of each string in the product."""
    for directory in "agent", "cli", "common", "console", "libclient", "module", "server":
        for path in (SOURCE / directory).rglob("*"):
            if path.suffix in (".c", ".h", ".def", ".js"):
                code = path.read_text().replace(" KM_REMEDY", ' "; "')
                code = code if with_help else HELP_TEXT.sub("", code)
                for literal in filter(None, TOKEN.findall(code)):
                    text = "".join(part[1:-1] for part in re.findall(STRING, literal))
                    yield path, text.replace("\\n", "\n")

    script = SOURCE / "contrib/systemd/scheduled-backup"
    yield script, script.read_text()


@functools.cache
def synopsis_of(command):
    program = ["keymootd"] if command == "keymootd" else ["keymoot", *command.split()]
    text = subprocess.check_output([BUILD / program[0], *program[1:], "--help"], text=True)
    return text.partition("\n\n")[0]


def options_of(command):
    return {"--help", *re.findall(r"--[a-z-]+", synopsis_of(command))}


def faults_in(text):
    for command, arguments in mentions(text):
        if command not in COMMANDS:
            yield command
        elif arguments:
            yield from {word for word in arguments if word[:2] == "--"} - options_of(command)


def followed_commands():
    """The second arguments of the tests' calls of advised() and follow()."""
    for path in SOURCE.glob("tests/system/**/test_*.py"):
        if "fixture.remedy" not in (code := path.read_text()):
            continue
        for node in ast.walk(ast.parse(code)):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in ("advised", "self.follow"):
                yield getattr(node.args[1], "value", None)


def test_the_check_finds_mistakes():
    text = "`keymoot erase`, or run keymoot hsm wipe; `key revoke --version %u --al`, keymootd --in"
    assert list(faults_in(text)) == ["erase", "hsm wipe", "--al", "--in"]


def test_commands_and_their_options_exist():
    faults = {(path.name, fault) for path, text in messages(True) for fault in faults_in(text)}
    assert {each for each in faults if each[1] not in NOT_COMMANDS} == set()


def test_documents_show_only_options_that_the_help_shows():
    faults = set()
    pages = set(SOURCE.glob("docs/**/*.md")) - set(SOURCE.glob("docs/internals/*"))
    for path in SOURCE / "README.md", *pages:
        text = re.sub(r"\\\n", " ", path.read_text())
        for line in re.findall(r"\bkeymoot ((?:(?! -- |\$\()[^\n`|;#])*)", text):
            found = faults_in(f"`keymoot {re.sub('[][()=]', ' ', line)}`")
            faults |= {(path.name, line) for fault in found if fault.startswith("--")}
    assert faults == set()


def test_commands_take_their_object_as_the_first_argument():
    for group, placeholder in [
        ("key (?!import|trust).*|token (?!list).*|hsm adopt", "LABEL"),
        ("secret (?!list).*", "NAME"),
        ("cluster (invite|remove|move|promote|demote|transfer-leader)", "SERVER"),
        ("identity (list|revoke)|pki (issue|request)|policy explain", "ROLE/NAME"),
        ("backup (share|verify)|restore|drill restore|key (import|trust)", "FILE"),
    ]:
        for command in filter(re.compile(group).fullmatch, COMMANDS):
            assert re.match(rf"Usage: keymoot {command} \[?{placeholder}", synopsis_of(command))


def test_commands_for_a_server_need_no_config_option():
    for command in COMMANDS:
        if command.startswith(("hsm ", "master-key ")):
            assert re.search(r"\[--(server-)?config FILE]", synopsis_of(command)), command


def test_systemd_units_are_installed_and_support_their_commands():
    installed = (SOURCE / "contrib/local.mk").read_text().split()
    named = {each for _, text in messages(True) for each in UNIT.findall(text)}
    assert {("enable", "keymoot-renew.timer"), ("-u", "keymootd")} < named

    for verb, unit in named:
        path = f"contrib/systemd/{unit}" + ("" if "." in unit else ".service")
        assert path in installed

        text = (SOURCE / path.replace(".service", ".service.in")).read_text()
        assert {"enable": "[Install]", "reload": "ExecReload="}.get(verb, "") in text


def test_a_test_follows_each_command_that_changes_state():
    named = {
        command
        for _, text in messages(False)
        for command, arguments in mentions(text)
        if command in COMMANDS and not READ_ONLY.fullmatch(command) and "--help" not in arguments
    }
    assert named - set(followed_commands()) == set(EXEMPT)
