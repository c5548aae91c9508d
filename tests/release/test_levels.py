# SPDX-License-Identifier: Apache-2.0
"""Whatever this tree adds to the stored messages and to the policy has a new feature level.

This compares the sources, so it also finds additions that the upgrade test does not use.
"""

import collections
import re
import subprocess
import tempfile

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet

from fixture import release
from fixture.environment import SOURCE

pytestmark = [pytest.mark.history, pytest.mark.program("patch", "protoc")]

PROTO_FILES = ("server/store/log.proto", "server/object/object.proto")

# A row of struct km_field, up to the next row.
ROW_START = r'(?:KM_(?:OPTIONAL|REQUIRED|ARRAY)\(|\.key = )"'
POLICY_KEY = re.compile(rf'{ROW_START}(\w+)"((?:(?!{ROW_START})[^;])*)')
WORD_LIST = re.compile(r"const char \*const (?!secret_members)\w+\[.*?\] = \{([^;]*)\};")


def members(scope, message):
    """Yields the name and the number of each field and enum value in a message or a file."""
    for field in getattr(message, "field", []):
        yield f"{scope}.{field.name}", field.number
    for enum in message.enum_type:
        yield from ((f"{scope}.{enum.name}.{value.name}", value.number) for value in enum.value)
    for inner in getattr(message, "message_type", None) or getattr(message, "nested_type", []):
        yield from members(f"{scope}.{inner.name}", inner)


def numbered(source):
    """Returns the name and the level of everything whose number gives its level."""
    with tempfile.NamedTemporaryFile() as output:
        subprocess.run(["protoc", f"-o{output.name}", *PROTO_FILES], cwd=source, check=True)
        files = FileDescriptorSet.FromString(output.read()).file

    tables = re.findall(r"KM_TABLE\((\w+), (\d+)", (source / "server/store/tables.def").read_text())
    numbers = [(f"table {name}", int(number)) for name, number in tables]
    numbers += [member for file in files for member in members(file.package, file)]
    return [(name, max(number // 100, 1)) for name, number in numbers]


def policy_words(source):
    """Yields each word of the policy with its level. A key counts once for each of its places."""
    paths = [*source.glob("common/policy/parser*.[ch]"), source / "common/policy/actions.def"]
    text = re.sub(r"(?s)/\*.*?\*/", "", "".join(path.read_text() for path in paths))

    for key, row in POLICY_KEY.findall(text):
        level = re.search(r"\.level = (\d+)", row)
        yield f"policy key {key}", int(level[1]) if level else 1

    later_words = dict(re.findall(r'\{"([\w-]+)", (\d+)\}', text))
    lists = WORD_LIST.findall(text) + re.findall(r"(?m)^KM_ACTION\(.*", text)
    for word in set(re.findall(r'"([\w-]+)"', "".join(lists))):
        yield f"policy value {word}", int(later_words.get(word, 1))


def without_new_level(old, new):
    """The additions whose level the old release has already, or the new one does not have."""

    def count(source):
        return collections.Counter([*numbered(source), *policy_words(source)])

    old_names = {name for name, _ in count(old)}
    old_scopes = {name.rpartition(".")[0] for name in old_names}
    new_levels = range(release.feature_level(old) + 1, release.feature_level(new) + 1)

    # A new message or enum is reached only through a new field, so its numbers can begin at 1.
    return sorted(
        name
        for name, level in count(new) - count(old)
        if level not in new_levels and name.rpartition(".")[0] in old_scopes
    )


@pytest.fixture(scope="module")
def last(tmp_path_factory):
    directory = tmp_path_factory.mktemp("last")
    release.export_last(directory)
    return directory


def test_every_addition_has_a_new_level(last):
    assert not without_new_level(last, SOURCE), "see 'Feature levels' in CONTRIBUTING.md"


@pytest.mark.parametrize(
    "patches, expected",
    [
        ([], []),
        (["field-without-level"], ["kml.Policy.ticket"]),
        (["word-without-level"], ["policy key contact", "policy value halt"]),
    ],
)
def test_an_addition_without_a_level_is_found(tmp_path, patches, expected):
    release.export_next(tmp_path, *patches)

    assert without_new_level(SOURCE, tmp_path) == expected
