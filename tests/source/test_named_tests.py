# SPDX-License-Identifier: Apache-2.0
"""Each `tests/run` command in the documents selects a test. CI runs it unless it says `long`."""

import re
import shlex

from collection import IN_CI, collect
from fixture.environment import SOURCE

COMMAND = re.compile(r"`tests/run ([^`]+)`")
RUNNER = (SOURCE / "tests/run").read_text()
PARTS = {"all", "ci", "--help", *re.findall(r"^part_(\S+)\(\)", RUNNER, re.MULTILINE)}


def unmatched_names(words, tests):
    """Returns the directories and the alternatives of -k that select none of the tests."""
    position = words.index("-k") if "-k" in words else len(words)
    directories = [word for word in words[:position] if word not in PARTS]
    alternatives = "".join(words[position + 1:]).split(" or ")

    return [
        f"{directory} {alternative}"
        for directory in directories or [""]
        for alternative in alternatives
        if not any(
            f"/{directory}" in f"/{test}"
            and all(name in test for name in alternative.split(" and "))
            for test in tests
        )
    ]


def test_commands_in_the_documents_select_tests():
    default, long = collect(SOURCE, IN_CI), collect(SOURCE, "minutes")
    pages = [*SOURCE.glob("*.md"), *SOURCE.glob("docs/**/*.md"), *SOURCE.glob("contrib/*/*.md")]
    commands = [(page, text) for page in pages for text in COMMAND.findall(page.read_text())]
    assert len(commands) > 100

    unmatched = []
    for page, text in commands:
        words = shlex.split(text)
        tests = long if "long" in words else default
        unmatched += [f"{page.name}: {name}" for name in unmatched_names(words, tests)]
    assert unmatched == []
