# SPDX-License-Identifier: Apache-2.0
"""The interface has everything that the last release's had, and the comparison finds each kind of
change. tests/system/cli/test_every_command.py compares the JSON fields."""

import pytest

from fixture import interface
from fixture.json_fields import Fields, describe


@pytest.mark.parametrize("part", interface.PARTS)
def test_the_release_is_kept(part):
    assert len(interface.released(part)) > 100
    interface.require_none(interface.lost(interface.released(part), interface.PARTS[part]()))


PROTO = """syntax = "proto3"; package p;
message M { uint32 a = 1; uint32 b = 2; oneof op { N n = 3; } enum E { X = 0; Y = 1; } }
message N { bytes c = 1; }"""


@pytest.mark.parametrize(
    "old, new, lost",
    [
        ("b = 2;", "b = 2; bool added = 9;", []),
        ("Y = 1;", "Y = 1; Z = 2;", []),
        ("N n = 3;", "N n = 3; M added = 4;", []),
        ("uint32 b = 2;", "", ["p.M.b"]),
        ("b = 2", "b = 7", ["p.M.b"]),
        ("a = 1; uint32 b = 2", "a = 2; uint32 b = 1", ["p.M.a", "p.M.b"]),
        ("uint32 b", "uint64 b", ["p.M.b"]),
        ("uint32 b", "repeated uint32 b", ["p.M.b"]),
        ("N n", "M n", ["p.M.n"]),
        ("oneof op { N n = 3; }", "N n = 3;", ["p.M.n"]),
        ("Y = 1;", "", ["p.M.E.Y"]),
        ("Y = 1", "Y = 2", ["p.M.E.Y"]),
    ],
)
def test_a_change_of_a_message(tmp_path, old, new, lost):
    def lines_of(text):
        (tmp_path / "p.proto").write_text(text)
        return list(interface.messages(tmp_path, [tmp_path / "p.proto"]))

    assert old in PROTO
    found = interface.lost(lines_of(PROTO), lines_of(PROTO.replace(old, new)))
    assert [line.split()[0] for line in found] == lost


def test_a_word_of_the_policy_counts_only_in_its_place():
    old = ["quotas: mib_total", "quotas: retention", "audit: retention", "valid: audit: {a: b}"]
    places = {place: interface.PLACES[place] for place in ("quotas", "audit")}
    new = interface.policy_words(places, ["audit: {a: b}"])

    assert interface.lost(old, new) == ["quotas: retention", "valid: audit: {a: b}"]


@pytest.mark.parametrize(
    "old, new, lost",
    [
        ("CLI_PENDING = 13,", "CLI_PENDING = 13, CLI_ADDED = 99,", None),
        ("CLI_USAGE = 2,", "", "exit status CLI_USAGE = 2"),
        ("CLI_PENDING = 13,", "CLI_PENDING = 99,", "error code pending = 13"),
        ('= "wrong_pin"', '= "bad_pin"', "error code wrong_pin = 12"),
        ("X(NOMEM,", 'X(ADDED, "") X(NOMEM,', "peer KM_ERR_NOMEM = 1"),
        ("KM_PEER_READ,", "KM_PEER_ADDED, KM_PEER_READ,", "peer KM_PEER_READ = 2"),
        ('"pin.set"', '"pin.change"', "audit operation pin.set"),
    ],
)
def test_a_change_of_a_code(old, new, lost):
    def edit(text):
        assert old in text
        return text.replace(old, new)

    found = interface.lost(interface.released("codes"), interface.codes(edit))
    assert lost in found if lost else not found


def fields_of(output):
    fields = Fields()
    fields.add("show", 1, output)
    return fields


# "label" is a word of the product's source, and "zzz" is not.
OUTPUT = {"id": 1, "owner": {"name": "a"}, "keys": [{"size": 1, "label": "a"}, {"size": 2}]}


@pytest.mark.parametrize(
    "output, problems",
    [
        (OUTPUT | {"added": 1}, []),
        (OUTPUT | {"id": None, "owner": None, "keys": []}, []),
        (OUTPUT | {"keys": [{"size": 1}]}, []),
        ({"owner": None, "keys": []}, ["show: .id is missing"]),
        (OUTPUT | {"owner": {}}, ["show: .owner.name is missing"]),
        (OUTPUT | {"keys": [{"label": "a"}]}, ["show: .keys[].size is missing"]),
        (OUTPUT | {"id": "1"}, ["show: .id was number, and is string"]),
        (OUTPUT | {"owner": "a"}, ["show: .owner was object, and is string"]),
        (OUTPUT | {"keys": ["a"]}, ["show: .keys[] was object, and is string"]),
        (
            OUTPUT | {"keys": [{"size": 1, "label": 1}]},
            ["show: .keys[].label was string, and is number"],
        ),
    ],
)
def test_a_change_of_a_json_field(output, problems):
    assert fields_of(output).incompatibilities(describe([fields_of(OUTPUT)])) == problems


def test_a_field_that_one_run_lacked_need_only_be_in_the_source():
    lines = describe([fields_of({"label": 1, "zzz": 1}), fields_of({})])
    assert fields_of({}).incompatibilities(lines) == ["show: .zzz is missing in the source"]


def test_a_command_must_appear_but_an_audited_operation_need_not():
    lines = ["audit args of a: .id always number", "list: .id always number"]
    assert Fields().incompatibilities(lines) == ["list: .id is missing"]


def test_a_field_of_an_audit_record():
    old, new = Fields(), Fields()
    old.add_audit_record({"op": "a", "identity": "b", "args": {"first": 1}})
    new.add_audit_record({"op": "a", "args": {"last": 1}})

    assert new.incompatibilities(describe([old])) == [
        "audit args of a: .first is missing",
        "audit record: .identity is missing",
    ]
