# SPDX-License-Identifier: Apache-2.0
"""No test is defined and then never run. In C, the compiler reports an unused test."""

import collections
import re

import pytest

import parts
from collection import collect
from fixture.environment import SOURCE

TESTS = SOURCE / "tests"

# The example in the fixture's documentation.
EXAMPLE = "support/fixture/__init__.py::test_a_private_key_needs_a_login"

# A benchmark, the fault suite and the table of recipes compose the names of these functions.
COMPOSED = re.compile(
    r"measure_\w+|([a-z]+|host_start)_(ready|on|seen|off|cleanup)|[a-z]+_(set_up|serves|upgrade)"
)


@pytest.mark.xdist_group("collection")
def test_pytest_collects_every_python_test():
    collected = {re.sub(r"::\w+(?=::)|\[.*", "", test.name) for test in collect()}
    defined = {
        f"{path.relative_to(TESTS)}::{name}"
        for path in TESTS.rglob("*.py")
        for name in re.findall(r"(?m)^ *(?:async )?def (test\w+)", path.read_text())
    }

    assert len(defined) > 500
    assert defined - collected == {EXAMPLE}


@pytest.mark.xdist_group("collection")
def test_each_part_collects_the_files_of_its_tests():
    for part in parts.TABLE.sections():
        files = {test.name.partition("::")[0] for test in parts.select(part, collect())}
        assert [file for file in files if not parts.may_have_tests_in(part, file)] == [], part


def shell_scripts():
    for path in filter(lambda path: path.is_file(), TESTS.rglob("*")):
        text = path.read_text(errors="replace") if path.suffix in ("", ".sh") else ""
        if path.suffix == ".sh" or re.match(r"#!.*sh\n", text):
            yield text


def test_every_shell_function_is_used():
    scripts = "".join(shell_scripts())
    wrappers = "".join(path.read_text() for path in TESTS.rglob("*.py"))
    definitions = collections.Counter(re.findall(r"(?m)^(\w+)\(\)", scripts))
    code = re.sub(r"(?m)^ *#.*", "", scripts + wrappers)
    uses = collections.Counter(re.findall(r"\w+", code)) - definitions

    assert len(definitions) > 500
    assert [name for name in definitions if not uses[name] and not COMPOSED.fullmatch(name)] == []
