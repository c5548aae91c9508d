# SPDX-License-Identifier: Apache-2.0
"""The documents and tests/parts.ini name tests that exist, and CI runs those that it must."""

import re
import shlex
import subprocess

import pytest

import parts
from collection import collect
from fixture.environment import SOURCE

# Collecting all tests takes seconds, so one worker does it once.
pytestmark = pytest.mark.xdist_group("collection")

COMMAND = re.compile(r"`tests/run ([^`]+)`")


def is_part(word):
    return word.removeprefix("debian13-") in parts.TABLE


def selections(arguments):
    """Yields the selected tests for each directory and each alternative of -k."""
    words = shlex.split(arguments)
    position = words.index("-k") if "-k" in words else len(words)
    part = next(filter(is_part, words[:position]), "short")
    directories = [word for word in words[:position] if not is_part(word) and word[0] != "-"]
    tests = parts.select(part, collect())

    for directory in directories or [""]:
        for alternative in "".join(words[position + 1:]).split(" or "):
            yield {
                test for test in tests
                if f"/{directory}" in f"/{test.name}"
                and all(name in test.name for name in alternative.split(" and "))
            }


def test_commands_in_the_documents_select_tests():
    pages = [*SOURCE.glob("*.md"), *SOURCE.glob("docs/**/*.md"), *SOURCE.glob("contrib/*/*.md")]
    commands = [(page.name, text) for page in pages for text in COMMAND.findall(page.read_text())]

    assert len(commands) > 30
    assert [(page, text) for page, text in commands if not all(selections(text))] == []


def as_arguments(reproducer):
    """Returns the arguments with which tests/run runs a reproducer that a document names."""
    forms = {
        r"tests/run (.*)": r"\1",
        r"tests/unit/(\w+)": r"unit -k [\1]",
        r"tests/sim/sim --mutant (\S+)": r"long sim -k [\1]",
        r"tests/sim/sim (.*--seeds? \d+)": r"long sim -k '[\1]'",
    }
    for form, arguments in forms.items():
        if match := re.fullmatch(form, reproducer):
            return match.expand(arguments)
    pytest.fail(f"write `{reproducer}` as a command of tests/run")


def missing_from_ci(reproducers):
    in_ci = set(parts.select("ci", collect()))

    def is_in_ci(reproducer):
        return all(tests and tests <= in_ci for tests in selections(as_arguments(reproducer)))

    return [reproducer for reproducer in reproducers if not is_in_ci(reproducer)]


def test_ci_runs_the_reproducer_of_every_workaround():
    page = (SOURCE / "docs/internals/workarounds.md").read_text()
    cells = re.findall(r"(?m)\| ([^|]*) \|$", page)
    reproducers = re.findall(r"`([^`]+)`", "".join(cells))

    assert len(reproducers) > 30
    assert missing_from_ci(reproducers) == []


def threat_model(page):
    """Returns the cells of each row of the page's threat model, with links reduced to text."""
    section = (SOURCE / page).read_text().split("\n## Threat model\n")[1].split("\n## ")[0]
    section = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", section)
    return [row.split(" | ") for row in re.findall(r"(?m)^\| (.*) \|$", section)[1:]]


def test_ci_tests_every_row_of_the_threat_model():
    attackers = [row[0] for row in threat_model("SECURITY.md")]
    rows = threat_model("docs/internals/tests.md")

    assert attackers and [row[0] for row in rows] == attackers
    for attacker, *_, cell in rows:
        tests = re.findall(r"`([^`]+)`", cell)
        assert tests and missing_from_ci(tests) == [], attacker


@pytest.mark.parametrize("pattern", ["system/security", "@regression", "unit", "sim/*detected"])
def test_ci_runs_every_test_of_security_and_of_known_bugs(pattern):
    tests = {test for test in collect() if parts.matches(pattern, test)}

    assert tests
    assert tests - set(parts.select("ci", collect())) == set()


def test_every_pattern_of_the_parts_matches_a_test():
    patterns = {word for part in parts.TABLE.sections() for word in parts.setting(part, "tests")}

    def is_used(pattern):
        return any(parts.matches(pattern.removeprefix("!"), test) for test in collect())

    assert [pattern for pattern in patterns if not is_used(pattern)] == []


def test_the_parts_of_all_leave_no_test_out():
    names = subprocess.check_output([SOURCE / "tests/run", "all", "--list"], text=True).split()
    selected = {name: parts.select(name, collect()) for name in names}

    assert [name for name in names if not selected[name]] == ["tsan"]  # see parts.ini
    assert set(collect()).difference(*selected.values()) == set()
