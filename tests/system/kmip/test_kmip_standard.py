# SPDX-License-Identifier: Apache-2.0
"""What KMIP 1.4 and its Symmetric Key Lifecycle profile demand of the gateway's operations."""

import hashlib
import time

from fixture import wait_until
from fixture.kmip import Gateway
from fixture.kmip_case import GCM, PASSWORD, SharedGatewayTest
from fixture.ttlv import AES, SECRET_DATA, SYMMETRIC_KEY, attributes, creation, date, enums
from fixture.ttlv import Raw, operation, result

USAGE = {"Cryptographic Usage Mask": 12}
NEVER = date(2**63 - 1)


class Standard(SharedGatewayTest):
    new_gateway = Gateway.under_sample_policy

    # --- the mandatory cases SKLC-M-1 to SKLC-M-3, in each version ---

    def begin_case(self, name, minor):
        """The steps that all three cases begin with. Returns the new key."""
        client = self.client
        client.version = (1, minor)
        uid = client.create(f"{name}-1{minor}", USAGE)

        digest = {"HASHING_ALGORITHM": enums.HashingAlgorithm.SHA_256.value}
        expected = USAGE | {
            "State": enums.State.PRE_ACTIVE.value,
            "Unique Identifier": uid,
            "Object Type": SYMMETRIC_KEY.value,
            "Cryptographic Algorithm": AES.value,
            "Cryptographic Length": 256,
            "Digest": digest,
        }
        dates = ("Initial Date", "Last Change Date")
        found = client.attributes(uid, *expected, *dates, "Activation Date")

        digest["DIGEST_VALUE"] = hashlib.sha256(client.get(uid)).digest()
        if minor >= 1:
            digest["KEY_FORMAT_TYPE"] = enums.KeyFormatType.RAW.value
        for each in dates:
            self.assertAlmostEqual(*found.pop(each), time.time(), delta=600)
        self.assertEqual(found, {name: [value] for name, value in expected.items()})
        return uid

    def activate(self, uid):
        self.assertEqual(self.client.call("ACTIVATE", uid), {"UNIQUE_IDENTIFIER": uid})

        found = self.client.attributes(uid, "State", "Activation Date", "Deactivation Date")
        self.assertAlmostEqual(*found.pop("Activation Date"), time.time(), delta=600)
        self.assertEqual(found, {"State": [enums.State.ACTIVE.value]})

    def compromise_and_destroy(self, uid):
        reason = {"REVOCATION_REASON_CODE": enums.RevocationReasonCode.KEY_COMPROMISE}
        fields = {"REVOCATION_REASON": reason, "COMPROMISE_OCCURRENCE_DATE": date(6)}

        self.assertEqual(self.client.call("REVOKE", uid, **fields), {"UNIQUE_IDENTIFIER": uid})
        self.assertEqual(self.client.state(uid), "COMPROMISED")
        self.assertEqual(self.client.call("DESTROY", uid), {"UNIQUE_IDENTIFIER": uid})

    def test_sklc_m_1_destroys_a_key_that_was_never_active(self):
        for minor in range(5):
            uid = self.begin_case("SKLC-M-1", minor)
            self.assertEqual(self.client.call("DESTROY", uid), {"UNIQUE_IDENTIFIER": uid})

    def test_sklc_m_2_destroys_an_active_key_only_after_its_revocation(self):
        for minor in range(5):
            uid = self.begin_case("SKLC-M-2", minor)
            self.activate(uid)
            with self.fails("PERMISSION_DENIED"):
                self.client.call("DESTROY", uid)
            self.compromise_and_destroy(uid)

    def test_sklc_m_3_cannot_change_the_activation_date_of_an_active_key(self):
        for minor in range(5):
            uid = self.begin_case("SKLC-M-3", minor)
            self.activate(uid)
            with self.fails("PERMISSION_DENIED"):
                self.client.modify(uid, "Activation Date", date(time.time()))
            self.compromise_and_destroy(uid)

    # --- Locate ---

    def create_in_turn(self, client, values):
        """Keys are ordered by the millisecond of their creation."""
        uid = client.create(None, values)
        created = time.time()
        wait_until(lambda: time.time() > created + 0.002, "the clock advances")
        return uid

    def test_locate_returns_the_newest_first_and_pages_in_that_order(self):
        client, group = self.client, {"Object Group": "ordered"}
        uids = [self.create_in_turn(client, group) for _ in range(7)][::-1]
        client.add(uids[-1], "x-note", "a change does not make it new")

        for fields, expected in [
            ({}, uids),
            ({"MAXIMUM_ITEMS": 1}, uids[:1]),
            ({"OFFSET_ITEMS": 2, "MAXIMUM_ITEMS": 3}, uids[2:5]),
            ({"OFFSET_ITEMS": 7}, []),
            ({"STORAGE_STATUS_MASK": 3}, uids),
            ({"STORAGE_STATUS_MASK": 2}, []),
        ]:
            self.assertEqual(client.locate(None, group, **fields), expected, fields)

        page = client.call("LOCATE", OFFSET_ITEMS=6, ATTRIBUTE=attributes(group))
        self.assertEqual(page, {"LOCATED_ITEMS": 7, "UNIQUE_IDENTIFIER": uids[6]})

        # The next item of a batch gets one of several matches only if one was asked for.
        for field, reason in [({"MAXIMUM_ITEMS": 1}, "OK"), ({"OFFSET_ITEMS": 6}, "MISSING_DATA")]:
            search = operation("LOCATE", **field, ATTRIBUTE=attributes(group))
            self.assertEqual(result(client.batch(search, operation("GET"))[1]), reason)

    def test_locate_matches_each_kind_of_condition(self):
        client = self.connect("conditions")
        tape = {"APPLICATION_NAMESPACE": "LIBRARY-LTO", "APPLICATION_DATA": "1"}
        keys = {
            "a": {"Activation Date": date(100), "Object Group": ["x", "y"], "x-seen": date(5)},
            "b": {"Activation Date": date(200), "Object Group": "x", "Cryptographic Usage Mask": 4},
            "c": {"Activation Date": date(300), "Application Specific Information": tape},
        }
        names = {client.create(name, values): name for name, values in keys.items()}
        names[client.register(b"password", "d", None, PASSWORD)] = "d"
        (name_a, name_b) = (attributes({"Name": name})[0]["ATTRIBUTE_VALUE"] for name in "ab")

        for conditions, expected in [
            ({"Activation Date": date(200)}, "b"),
            ({"Activation Date": [date(100), date(200)]}, "ab"),
            ({"Activation Date": [date(999), date(101)]}, "bc"),
            ({"Activation Date": [date(101), date(199)]}, ""),
            ({"Activation Date": NEVER}, "d"),
            ({"Initial Date": [date(0), date(2**40)]}, "abcd"),
            ({"x-seen": [date(1), date(9)]}, "a"),
            ({"Object Group": "x"}, "ab"),
            ({"Object Group": ["x", "y"]}, "a"),
            ({"Object Group": "x", "Activation Date": [date(150), date(350)]}, "b"),
            ({"Cryptographic Usage Mask": 4}, "abc"),
            ({"Cryptographic Usage Mask": 12}, "ac"),
            ({"Application Specific Information": {"APPLICATION_DATA": "1"}}, "c"),
            ({"Application Specific Information": tape | {"APPLICATION_DATA": "2"}}, ""),
            ({"Object Type": SECRET_DATA}, "d"),
            ({"State": enums.State.ACTIVE}, "abc"),
            ({"Name": [name_a, name_b]}, ""),
            ({"x-unknown": "value"}, ""),
        ]:
            found = sorted(names[uid] for uid in client.locate(None, conditions))
            self.assertEqual("".join(found), expected, conditions)

    def test_a_fresh_key_is_found_until_it_is_fetched(self):
        client, group = self.client, {"Object Group": "pool"}
        fresh = {"OBJECT_GROUP_MEMBER": enums.ObjectGroupMember.GROUP_MEMBER_FRESH}
        uids = [client.create(None, group | {"Fresh": True}) for _ in range(2)]

        client.get(uids[0])
        self.assertEqual(client.locate(None, group, **fresh), uids[1:])
        self.assertEqual(client.attributes(uids[0], "Fresh"), {"Fresh": [False]})

    # --- errors (KMIP 1.4 section 11) ---

    def test_each_error_has_its_result_reason(self):
        uid = self.client.create("errors", {"Activation Date": date(0), "Comment": "one"})
        self.client.create("taken")
        name = attributes({"Name": "second"})[0]
        compression = enums.KeyCompressionType.EC_PUBLIC_KEY_TYPE_UNCOMPRESSED
        template = {"TEMPLATE_ATTRIBUTE": {"NAME": name["ATTRIBUTE_VALUE"]}}
        weak = enums.CryptographicAlgorithm.TRIPLE_DES
        unknown_reason = {"REVOCATION_REASON_CODE": Raw(5, (8).to_bytes(4))}

        def change(verb, values, **fields):
            return operation(f"{verb}_ATTRIBUTE", uid, ATTRIBUTE=attributes(values)[0] | fields)

        cases = [
            ("INVALID_FIELD", operation("CREATE", OBJECT_TYPE=SECRET_DATA)),
            ("INVALID_FIELD", operation("REGISTER", OBJECT_TYPE=enums.ObjectType.PRIVATE_KEY)),
            ("INVALID_FIELD", operation("REGISTER", OBJECT_TYPE=SYMMETRIC_KEY, SECRET_DATA={})),
            ("ITEM_NOT_FOUND", operation("CREATE", OBJECT_TYPE=SYMMETRIC_KEY, **template)),
            ("INVALID_FIELD", creation(None, {"Cryptographic Algorithm": weak})),
            ("INVALID_FIELD", creation(None, {"State": enums.State.ACTIVE})),
            ("INVALID_FIELD", creation("taken")),
            ("INVALID_FIELD", creation(None, {"Comment": ["one", "two"]})),
            ("INDEX_OUT_OF_BOUNDS", creation(None, {"Name": [name["ATTRIBUTE_VALUE"]] * 2})),
            ("INDEX_OUT_OF_BOUNDS", change("ADD", {"Name": "second"})),
            ("ILLEGAL_OPERATION", change("ADD", {"Comment": "two"})),
            ("PERMISSION_DENIED", change("ADD", {"Digest": {}})),
            ("ILLEGAL_OPERATION", change("MODIFY", {"Name": "taken"})),
            ("INVALID_FIELD", change("MODIFY", {"x-absent": "value"})),
            ("ITEM_NOT_FOUND", change("MODIFY", {"Comment": "two"}, ATTRIBUTE_INDEX=1)),
            ("PERMISSION_DENIED", operation("ACTIVATE", uid)),
            ("INVALID_FIELD", operation("REVOKE", uid, REVOCATION_REASON=unknown_reason)),
            ("ITEM_NOT_FOUND", operation("GET", "absent")),
            (
                "KEY_COMPRESSION_TYPE_NOT_SUPPORTED",
                operation("GET", uid, KEY_COMPRESSION_TYPE=compression),
            ),
            ("INVALID_MESSAGE", operation("DECRYPT", uid, CRYPTOGRAPHIC_PARAMETERS=GCM, DATA=b"x")),
        ]
        found = [result(*self.client.batch(item)) for _, item in cases]
        self.assertEqual(found, [reason for reason, _ in cases])
