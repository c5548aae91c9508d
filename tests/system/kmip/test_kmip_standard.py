# SPDX-License-Identifier: Apache-2.0
"""What KMIP 1.4 and its Symmetric Key Lifecycle profile demand of the gateway's operations."""

import hashlib
import time

from fixture import wait_until
from fixture.kmip import Gateway
from fixture.kmip_case import GCM, PASSWORD, SharedGatewayTest, decrypt, encrypt
from fixture.ttlv import AES, SECRET_DATA, SYMMETRIC_KEY, attributes, creation, date, enums
from fixture.ttlv import Raw, operation, registration, result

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

    # --- attributes ---

    def test_an_index_stays_when_other_instances_are_deleted_or_added(self):
        client = self.client
        uid = client.create(None, {"x-a": list("abcd"), "x-b": list("ef")})

        def change(verb, value, index=None):
            attribute = attributes({"x-a": value})[0] | {"ATTRIBUTE_INDEX": index}
            return client.call(f"{verb}_ATTRIBUTE", uid, ATTRIBUTE=attribute)

        for step, index, expected in [
            (lambda: client.delete(uid, "x-a", 0), 0, {1: "b", 2: "c", 3: "d"}),
            (lambda: client.delete(uid, "x-a", 2), 2, {1: "b", 3: "d"}),
            (lambda: change("MODIFY", "D", 3), 3, {1: "b", 3: "D"}),
            (lambda: change("ADD", "e"), 4, {1: "b", 3: "D", 4: "e"}),
            (lambda: client.delete(uid, "x-a", 3), 3, {1: "b", 4: "e"}),
            (lambda: client.delete(uid, "x-a", 1), 1, {4: "e"}),
        ]:
            self.assertEqual(step()["ATTRIBUTE"].get("ATTRIBUTE_INDEX", 0), index)
            found = client.instances(uid, "x-a", "x-b")
            self.assertEqual(found, {"x-a": expected, "x-b": {0: "e", 1: "f"}})

        client.get(uid)
        self.assertEqual(self.connect().instances(uid)["x-a"], {4: "e"})
        self.assertIn("x-a", client.call("GET_ATTRIBUTE_LIST", uid)["ATTRIBUTE_NAME"])
        self.assertEqual(client.locate(None, {"x-a": "e"}), [uid])
        for step in lambda: change("MODIFY", "x"), lambda: client.delete(uid, "x-a"):
            with self.fails("ITEM_NOT_FOUND"):
                step()

    def test_the_parameters_with_the_lowest_index_are_the_default(self):
        modes = [{"BLOCK_CIPHER_MODE": enums.BlockCipherMode.ECB}, GCM]
        values = {"Activation Date": date(0), "Cryptographic Parameters": modes}
        uid = self.client.create(None, values)

        self.client.delete(uid, "Cryptographic Parameters")
        self.assertIn("AUTHENTICATED_ENCRYPTION_TAG", encrypt(self.client, uid, parameters=None))

    def test_skff_m_9_lists_the_attributes_of_a_compromised_key(self):
        """The case also has Lease Time, which is optional."""
        uid = self.client.create("SKFF-M-9", USAGE)
        self.activate(uid)
        self.client.revoke(uid, "KEY_COMPROMISE")
        expected = (
            "Unique Identifier,Object Type,Cryptographic Algorithm,Cryptographic Length,"
            "Activation Date,Always Sensitive,Compromise Date,Compromise Occurrence Date,"
            "Cryptographic Usage Mask,Digest,Extractable,Fresh,Initial Date,Last Change Date,Name,"
            "Never Extractable,Original Creation Date,Random Number Generator,Revocation Reason,"
            "Sensitive,State"
        ).split(",")

        listed = self.client.call("GET_ATTRIBUTE_LIST", uid)["ATTRIBUTE_NAME"]
        self.assertCountEqual(listed, expected)

        found = self.client.attributes(uid, *listed)
        generator = {"RNG_ALGORITHM": enums.RNGAlgorithm.UNSPECIFIED.value}
        self.assertCountEqual(found, expected)
        self.assertEqual(found["Random Number Generator"], [generator])
        self.assertAlmostEqual(*found["Original Creation Date"], time.time(), delta=600)

    def test_a_key_that_never_leaves_the_cluster_says_so(self):
        for is_kept in False, True:
            uid = self.client.create(None, {"Sensitive": is_kept, "Extractable": not is_kept})
            expected = {"Always Sensitive": [is_kept], "Never Extractable": [is_kept]}

            self.assertEqual(self.client.attributes(uid, *expected), expected)
            listed = self.client.call("GET_ATTRIBUTE_LIST", uid)["ATTRIBUTE_NAME"]
            self.assertEqual("Digest" in listed, not is_kept)

    # --- Encrypt ---

    def test_a_random_iv_has_the_iv_length(self):
        uid = self.client.create(None, {"Activation Date": date(0)})
        cbc = {"BLOCK_CIPHER_MODE": enums.BlockCipherMode.CBC}

        def seal(mode, length):
            parameters = mode | {"RANDOM_IV": True, "IV_LENGTH": length}
            return encrypt(self.client, uid, bytes(16), parameters)

        # kmip-go gives the length in bytes.
        for mode, length, size in (GCM, 96, 12), (GCM, 128, 16), (GCM, 12, 12), (cbc, 128, 16):
            sealed = seal(mode, length)
            self.assertEqual(len(sealed["IV_COUNTER_NONCE"]), size)
            self.assertEqual(decrypt(self.client, sealed), bytes(16))

        for mode, length in (GCM, 64), (GCM, 100), (GCM, -96), (GCM, 2**31 - 1), (cbc, 96):
            with self.fails("INVALID_FIELD", "IV Length"):
                seal(mode, length)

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
        keys["c"]["Not Standard"] = 1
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
            ({"Link": {}}, ""),
            ({"Not Standard": 1}, "c"),
        ]:
            found = sorted(names[uid] for uid in client.locate(None, conditions))
            self.assertEqual("".join(found), expected, conditions)

    def test_a_fresh_key_is_found_until_it_is_fetched(self):
        client, group = self.client, {"Object Group": "pool"}
        fresh = {"OBJECT_GROUP_MEMBER": enums.ObjectGroupMember.GROUP_MEMBER_FRESH}
        uids = [client.create(None, group | {"Fresh": value}) for value in (None, True, None)]
        uids.append(client.register(bytes(range(32)), None, group))
        client.create(None, group | {"Fresh": False})

        client.get(uids[0])
        self.assertCountEqual(client.locate(None, group, **fresh), uids[1:])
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
        misspelled = attributes({"Object group": "pool"})
        two = attributes({"x-a": "a", "x-b": "b"})
        two_values = {"KEY_MATERIAL": [bytes(16), b"k" * 16]}
        two_tags = GCM | {"TAG_LENGTH": [12, 16]}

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
            ("INVALID_FIELD", operation("LOCATE", ATTRIBUTE=misspelled)),
            ("INVALID_FIELD", operation("LOCATE", TEMPLATE_ATTRIBUTE={"ATTRIBUTE": misspelled})),
            ("INVALID_FIELD", change("ADD", {"x-new": "value"}, ATTRIBUTE_INDEX=5)),
            ("INVALID_FIELD", change("ADD", {"x-new": "value"}, ATTRIBUTE_VALUE=["a", "b"])),
            ("INVALID_MESSAGE", operation("GET_ATTRIBUTES", [uid, "other"])),
            ("INVALID_MESSAGE", registration(bytes(16), KEY_VALUE=two_values)),
            ("INVALID_MESSAGE", operation("ADD_ATTRIBUTE", uid, ATTRIBUTE=two)),
            ("INVALID_MESSAGE", operation("DELETE_ATTRIBUTE", uid, ATTRIBUTE_NAME=["x-a", "x-b"])),
            ("INVALID_MESSAGE", operation("ENCRYPT", uid, CRYPTOGRAPHIC_PARAMETERS=two_tags)),
            (
                "KEY_COMPRESSION_TYPE_NOT_SUPPORTED",
                operation("GET", uid, KEY_COMPRESSION_TYPE=compression),
            ),
            ("INVALID_MESSAGE", operation("DECRYPT", uid, CRYPTOGRAPHIC_PARAMETERS=GCM, DATA=b"x")),
        ]
        found = [result(*self.client.batch(item)) for _, item in cases]
        self.assertEqual(found, [reason for reason, _ in cases])
