# SPDX-License-Identifier: Apache-2.0
"""Decides which tests belong to a part of tests/run. tests/parts.ini has the rules."""

import configparser
import functools
import re
from pathlib import Path
from typing import NamedTuple

TABLE = configparser.ConfigParser(interpolation=configparser.ExtendedInterpolation())
TABLE.read(Path(__file__).parents[1] / "parts.ini")


class Item(NamedTuple):
    name: str  # pytest's node id
    marks: frozenset
    group: str = ""  # the tests of a group share their servers, so they stay in one shard


@functools.cache
def setting(part, key):
    """Returns the words of a setting."""
    return TABLE[part].get(key, "").split()


@functools.cache
def _expression(pattern):
    return re.compile(".*".join(map(re.escape, pattern.split("*"))) + r"($|/|::|\[)")


def matches(pattern, test):
    if pattern.startswith("@"):
        return pattern[1:] in test.marks
    return bool(_expression(pattern).match(test.name))


def _position(part, test):
    """Returns the index of the part's first pattern that matches, or None if it has no such."""
    minutes, patterns = setting(part, "minutes"), setting(part, "tests")

    if minutes != ["yes"] and ("minutes" in test.marks) != (minutes == ["only"]):
        return None
    if setting(part, "sanitizer") and "no_sanitizer" in test.marks:
        return None
    if any(matches(pattern[1:], test) for pattern in patterns if pattern.startswith("!")):
        return None
    return next((i for i, pattern in enumerate(patterns) if matches(pattern, test)), None)


def _split(name):
    """Returns the part's name in the table, and the number of the shard if there is one."""
    part, _, shard = name.removeprefix("debian13-").partition(".")
    return part, shard


def may_have_tests_in(name, file):
    """Returns False only if the patterns of a part, a shard or a set exclude the whole file."""
    part, _ = _split(name)
    if members := setting(part, "parts"):
        return any(may_have_tests_in(member, file) for member in members)

    def may_match(pattern):
        path, extension, _ = pattern.partition(".py")
        if extension:
            return _expression(path + extension).match(file)
        return pattern[0] == "@" or file.startswith(pattern.partition("*")[0])

    return any(may_match(pattern) for pattern in setting(part, "tests") if pattern[0] != "!")


@functools.cache
def owner(test):
    """Returns the first part that matches the test."""
    return next(part for part in TABLE.sections() if _position(part, test) is not None)


def _hash(test):
    return sum((test.group or test.name).encode())


def select(name, tests):
    """Returns the tests of a part, a shard or a set of parts, in the order in which they start."""
    part, shard = _split(name)
    if members := setting(part, "parts"):
        return list(dict.fromkeys(test for member in members for test in select(member, tests)))

    tests = [test for test in tests if _position(part, test) is not None]
    if not setting(part, "repeats"):
        tests = [test for test in tests if owner(test) == part]

    # A hash keeps each test in its shard when others are added, on which a resumed run relies.
    if shard:
        count = TABLE[part].getint("shards")
        tests = [test for test in tests if _hash(test) % count == int(shard) - 1]

    return sorted(tests, key=lambda test: _position(part, test))
