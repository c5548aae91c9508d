# SPDX-License-Identifier: Apache-2.0
"""Whatever this tree adds to the formats and to the policy has a new feature level.

This compares the sources, so it also finds additions that the upgrade test does not use.
"""

import collections
import re
import subprocess
import tempfile

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet

from fixture import interface, release
from fixture.environment import SOURCE

pytestmark = [pytest.mark.history, pytest.mark.program("patch", "protoc")]

PROTO_FILES = ("server/store/log.proto", "*/object/object.proto")
PRODUCT = ("agent", "cli", "common", "console", "libclient", "module", "server")

# A row of struct km_field, up to the next row.
ROW_START = r'(?:KM_(?:OPTIONAL|REQUIRED|ARRAY)\(|\.key = )"'
POLICY_KEY = re.compile(rf'{ROW_START}(\w+)"((?:(?!{ROW_START})[^;])*)')
WORD_LIST = re.compile(r"const char \*const (?!secret_members)\w+\[.*?\] = \{([^;]*)\};")

ATTRIBUTE = re.compile(r"(?m)^KM_ATTR\(([^)]*),[^,)]*\)(?: +/\* (Metadata\.\w+))?")
VERSION_NAME = r"(?!KM_OBJECTS_PER_)\w*(?:VERSION|FORMAT)"
VERSION_LABEL = re.compile(r'"KM[A-Z]+\d+"|"[a-z][a-z -]* v\d+"')


def without_comments(paths):
    return re.sub(r"(?s)/\*.*?\*/", "", "".join(path.read_text() for path in paths))


def members(scope, message):
    """Yields the name and the number of each field and enum value in a message or a file."""
    for field in getattr(message, "field", []):
        yield f"{scope}.{field.name}", field.number
    for enum in message.enum_type:
        yield from ((f"{scope}.{enum.name}.{value.name}", value.number) for value in enum.value)
    for inner in getattr(message, "message_type", None) or getattr(message, "nested_type", []):
        yield f"{scope}.{inner.name}.", 0  # so that a message without fields is known too
        yield from members(f"{scope}.{inner.name}", inner)


def numbered(source):
    """Returns the name and the level of everything whose number gives its level."""
    protos = [path.relative_to(source) for name in PROTO_FILES for path in source.glob(name)]
    assert len(protos) == len(PROTO_FILES), protos

    with tempfile.NamedTemporaryFile() as output:
        subprocess.run(["protoc", f"-o{output.name}", *protos], cwd=source, check=True)
        files = FileDescriptorSet.FromString(output.read()).file

    tables = re.findall(r"KM_TABLE\((\w+), (\d+)", (source / "server/store/tables.def").read_text())
    numbers = [(f"table {name}", int(number)) for name, number in tables]
    numbers += [member for file in files for member in members(file.package, file)]

    kinds = interface.enumerators(without_comments([source / "server/raft/peer.h"]), "km_peer_kind")
    numbers += [(f"peer message {name}", number) for name, number in kinds]
    return [(name, max(number // 100, 1)) for name, number in numbers]


def word_lists(text):
    """Yields the lists that km_read_word receives."""
    actions = "".join(re.findall(r"(?m)^KM_ACTION\(.*", text))

    for body in WORD_LIST.findall(text):
        body = body.replace('"common/policy/actions.def"', actions)
        words = re.findall(r'"([\w-]+)"', body)

        # read_rotation_mode passes its list without the first word.
        yield words[1:] if words[:2] == ["none", "transparent"] else words


def policy_words(source):
    """Yields each word of the policy with its level, once for each of its places. The place of a
    value is the first word of its list, as in `later_words`."""
    patterns = ("parser*.[ch]", "check.c", "actions.def")
    text = without_comments(path for p in patterns for path in source.glob(f"common/policy/{p}"))

    for key, row in POLICY_KEY.findall(text):
        level = re.search(r"\.level = (\d+)", row)
        yield f"policy key {key}", int(level[1]) if level else 1

    rows = re.findall(r'\{"([\w-]+)", "([\w-]+)", (\d+)\}', text)
    later_words = {(first, word): int(level) for first, word, level in rows}
    lists = list(word_lists(text))
    assert len({words[0] for words in lists}) == len(lists), "two lists begin with the same word"

    for words in lists:
        for word in words:
            yield f"policy value {word} ({words[0]})", later_words.get((words[0], word), 1)


def attributes(source, levels):
    """Yields each row of attr.def, less its default, with the level of the field that it names."""
    for row, field in ATTRIBUTE.findall((source / "common/pkcs11/attr.def").read_text()):
        yield f"attribute {row}", levels.get(f"kml.{field}", 1)


def versions(source):
    """Counts the version numbers of formats, and the labels that end in one."""
    paths = [path for name in PRODUCT for path in (source / name).rglob("*.[ch]")]
    text = without_comments(paths)

    # Several files have a constant of the same name, but a label may be repeated or shared.
    found = [*re.findall(rf"#define ({VERSION_NAME} \d+)", text), *set(VERSION_LABEL.findall(text))]
    return collections.Counter(found), set(re.findall(rf"\b{VERSION_NAME} \+ \d+", text))


def changed_versions(old, new):
    """The versions that the new release no longer has, or that it adds a number to."""
    (old_versions, old_sums), (new_versions, new_sums) = versions(old), versions(new)
    return [f"version {text}" for text in [*(old_versions - new_versions), *(new_sums - old_sums)]]


def without_new_level(old, new):
    """The changed versions, and the additions whose level the old release has already or the new
    one does not have."""

    def count(source):
        numbers = numbered(source)
        rows = attributes(source, dict(numbers))
        return collections.Counter([*numbers, *rows, *policy_words(source)])

    old_items = count(old)
    old_scopes = {name.rpartition(".")[0] for name, _ in old_items}
    new_levels = range(release.feature_level(old) + 1, release.feature_level(new) + 1)

    # A new message or enum is reached only through a new field, so its numbers can begin at 1.
    additions = [
        name
        for name, level in count(new) - old_items
        if level not in new_levels and name.rpartition(".")[0] in old_scopes
    ]
    return sorted(additions + changed_versions(old, new))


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
        (["word-without-level"], ["policy key contact", "policy value halt (drop-oldest)"]),
        (["known-word"], ["policy value destroy (outside-hours)"]),
        (["known-word", "known-word-level"], []),
        (["attribute"], ["attribute CKA_KEYMOOT_USES, ULONG, SECRET, ANY, C | G"]),
        (["attribute", "attribute-level"], []),
        (["empty-message"], ["kml.KeySetReset.keeps_old"]),
        (["peer-kind"], ["peer message KM_PEER_EARLY"]),
        (
            ["raised-version"],
            [
                'version "KMTRN2"',
                "version FORMAT_VERSION 1",
                "version KM_SNAPSHOT_VERSION + 1",
                "version TICKET_VERSION 5",
            ],
        ),
    ],
)
def test_an_addition_without_a_level_is_found(tmp_path, patches, expected):
    release.export_next(tmp_path, *patches)

    assert without_new_level(SOURCE, tmp_path) == expected
