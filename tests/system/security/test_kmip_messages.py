# SPDX-License-Identifier: Apache-2.0
"""Malformed and unsupported KMIP messages, limits, and the isolation of namespaces."""

import os
import uuid

from kmip.core.messages.messages import ResponseMessage
from kmip.core.utils import BytearrayStream

from fixture import ck, made
from fixture.kmip_case import GCM, PASSWORD, SharedGatewayTest, decrypt, encrypt
from fixture.ttlv import Raw, attributes, creation, date, decode, encode, enums, message
from fixture.ttlv import operation, protocol_version, registration, result

QUERY = operation("QUERY", QUERY_FUNCTION=enums.QueryFunction.QUERY_OPERATIONS)
CONTINUE = {"BATCH_ERROR_CONTINUATION_OPTION": enums.BatchErrorContinuationOption.CONTINUE}
ACTIVE = {"Activation Date": date(0)}
CBC = {"BLOCK_CIPHER_MODE": enums.BlockCipherMode.CBC}
BLOCK = {"CRYPTOGRAPHIC_PARAMETERS": CBC, "DATA": bytes(16), "IV_COUNTER_NONCE": bytes(16)}
COMPROMISE = {"REVOCATION_REASON_CODE": enums.RevocationReasonCode.KEY_COMPROMISE}

# The operations that take an object, in an order in which they all succeed.
LIFE = {
    "GET": {},
    "GET_ATTRIBUTES": {},
    "GET_ATTRIBUTE_LIST": {},
    "ADD_ATTRIBUTE": {"ATTRIBUTE": attributes({"x-note": "added"})},
    "MODIFY_ATTRIBUTE": {"ATTRIBUTE": attributes({"x-note": "modified"})},
    "DELETE_ATTRIBUTE": {"ATTRIBUTE_NAME": "x-note"},
    "ACTIVATE": {},
    "ENCRYPT": BLOCK,
    "DECRYPT": BLOCK,
    "REVOKE": {"REVOCATION_REASON": COMPROMISE},
    "DESTROY": {},
}
SUPPORTED = {*LIFE, "CREATE", "REGISTER", "LOCATE", "QUERY", "DISCOVER_VERSIONS"}


def with_payload(data):
    return QUERY | {"REQUEST_PAYLOAD": Raw(enums.Types.STRUCTURE.value, data)}


def nested(depth):
    """A batch item whose message has `depth` levels of structures."""
    data = b""
    for _ in range(depth - 3):
        data = encode({"LINK": Raw(enums.Types.STRUCTURE.value, data)})
    return with_payload(data)


def search(name):
    return operation("LOCATE", ATTRIBUTE=attributes({"Name": name}))


class Messages(SharedGatewayTest):
    def results(self, *items, **header):
        return [result(item) for item in self.client.batch(*items, **header)]

    def response(self, request):
        return decode(self.client.exchange(request))["RESPONSE_MESSAGE"]

    def assert_invalid(self, request, text):
        item = self.response(request)["BATCH_ITEM"]
        self.assertIsInstance(item, dict, text)
        self.assertEqual(result(item), "INVALID_MESSAGE", text)
        self.assertIn(text, item["RESULT_MESSAGE"])

    def test_nothing_of_a_malformed_message_is_executed(self):
        first = creation("malformed")
        for item, text in [
            (with_payload(bytes(8)), "invalid tag"),
            (with_payload(b"\x42"), "longer than its structure"),
            (with_payload(encode({"DATA": bytes(9)})[:-8]), "longer than its structure"),
            (with_payload(encode({"DATA": b""})[:4] + b"\xff" * 4), "longer than its structure"),
            (operation("QUERY", LINK=Raw(0, b"")), "unknown type"),
            (operation("QUERY", LINK=Raw(11, bytes(8))), "unknown type"),
            (operation("GET", 7), "wrong type"),
            (operation("LOCATE", MAXIMUM_ITEMS=Raw(2, bytes(8))), "wrong length"),
            (QUERY | {"OPERATION": None}, "lacks its operation"),
            (QUERY | {"REQUEST_PAYLOAD": None}, "or its payload"),
            (nested(13), "nested too deeply"),
            (nested(8000), "nested too deeply"),
        ]:
            self.assert_invalid(message(first, item), text)

        for count in (None, -1, 0, 2):
            self.assert_invalid(message(first, BATCH_COUNT=count), "Batch Count")
        self.assert_invalid(message(), "1 to 32")
        self.assert_invalid(message(first, *[QUERY] * 32), "1 to 32")
        self.assert_invalid(message(first, PROTOCOL_VERSION=None), "use KMIP 1.0 to 1.4")

        self.assert_invalid(message(first, BATCH_COUNT=[1, 2]), "is repeated")
        self.assert_invalid(message(first | {"REQUEST_PAYLOAD": [{}, {}]}), "is repeated")

        self.assertEqual(self.client.locate("malformed"), [])
        self.assertEqual(self.results(first, *[nested(12)] * 31), ["OK"] * 32)

    def test_a_response_has_only_what_the_version_of_its_request_has(self):
        uid = self.client.create(None, {"Comment": "new in 1.4"})
        for minor in range(5):
            self.client.version = (1, minor)
            listed = self.client.call("GET_ATTRIBUTE_LIST", uid)["ATTRIBUTE_NAME"]
            operations = self.client.send(QUERY)["OPERATION"]

            by_name = ["Digest"]
            by_name += ["Original Creation Date", "Random Number Generator"] * (minor >= 3)
            by_name += ["Always Sensitive", "Extractable", "Never Extractable"] * (minor == 4)
            self.assertCountEqual(listed, [*self.client.attributes(uid), *by_name])
            self.assertEqual({"Comment" in listed, "Sensitive" in listed}, {minor == 4})
            self.assertEqual(enums.Operation.ENCRYPT.value in operations, minor >= 2)

        header = self.response(message(QUERY, version=(1, 9)))["RESPONSE_HEADER"]
        self.assertEqual(header["PROTOCOL_VERSION"], protocol_version((1, 4)))
        for version in [(0, 9), (2, 0), (1, -1)]:
            self.assert_invalid(message(QUERY, version=version), "use KMIP 1.0 to 1.4")

    def test_pykmip_decodes_a_key_with_every_attribute_that_cannot_be_deleted(self):
        by_client = {
            "Deactivation Date": date(2**32),
            "Fresh": True,
            "Original Creation Date": date(5),
            "Random Number Generator": {"RNG_ALGORITHM": enums.RNGAlgorithm.DRBG},
        }
        by_thief = {"Always Sensitive": True, "Never Extractable": True}
        uid = self.client.create("permanent", ACTIVE | by_client)

        self.user.login()
        key = made(self.user.find(LABEL=b"db/permanent"))
        stored = {"ATTRIBUTE": attributes(ACTIVE | by_client | by_thief)}
        self.assert_ok(self.user.set(key, KEYMOOT_KMIP=encode({"TEMPLATE_ATTRIBUTE": stored})))

        self.client.revoke(uid, "KEY_COMPROMISE")
        by_name = ["Extractable", "Revocation Reason", *by_client]
        self.assertCountEqual(self.client.attributes(uid, *by_name), by_name)

        for minor in range(5):
            request = message(operation("GET_ATTRIBUTES", uid), version=(1, minor))
            response = BytearrayStream(self.client.exchange(request))
            ResponseMessage().read(response, enums.KMIPVersion[f"KMIP_1_{minor}"])

    def test_a_batch_stops_at_a_failure_unless_it_asks_to_continue(self):
        items = [QUERY, operation("GET", "00"), creation("batch")]
        undo = {"BATCH_ERROR_CONTINUATION_OPTION": enums.BatchErrorContinuationOption.UNDO}

        self.assertEqual(self.results(*items), ["OK", "ITEM_NOT_FOUND"])
        self.assertEqual(self.results(*items, **undo), ["FEATURE_NOT_SUPPORTED"])
        self.assertEqual(self.results(*items, **CONTINUE), ["OK", "ITEM_NOT_FOUND", "OK"])

    def test_the_placeholder_names_only_the_last_unambiguous_result(self):
        destroy = operation("DESTROY")
        self.client.create()
        self.assertEqual(self.results(creation("placeholder"), operation("GET")), ["OK", "OK"])
        self.assertEqual(self.results(destroy), ["MISSING_DATA"])

        found = search("placeholder")
        for item in (search("absent"), search(None), search(""), operation("REKEY")):
            self.assertEqual(self.results(found, item, destroy, **CONTINUE)[2], "MISSING_DATA")
        self.assertEqual(self.results(found, destroy), ["OK", "OK"])

    def test_all_other_operations_are_not_supported(self):
        listed = {enums.Operation(number).name for number in self.client.send(QUERY)["OPERATION"]}
        self.assertEqual(listed, SUPPORTED)

        others = [each for each in enums.Operation if each.name not in SUPPORTED]
        for other in [*others, Raw(5, bytes(4)), Raw(5, b"\xff" * 4)]:
            with self.fails("OPERATION_NOT_SUPPORTED"):
                self.client.send(QUERY | {"OPERATION": other})

    def test_a_field_that_changes_the_meaning_is_never_ignored(self):
        uid = self.client.create(None, ACTIVE)
        ecb = {"BLOCK_CIPHER_MODE": enums.BlockCipherMode.ECB}
        for item in [
            operation("GET", uid, KEY_WRAPPING_SPECIFICATION={}),
            operation("GET", uid) | {"MESSAGE_EXTENSION": {"CRITICALITY_INDICATOR": True}},
            operation("ENCRYPT", uid, **BLOCK, INIT_INDICATOR=True),
            operation("ENCRYPT", uid, **BLOCK | {"CRYPTOGRAPHIC_PARAMETERS": ecb}),
            operation("LOCATE", ATTRIBUTE=attributes({"Digest": {"DIGEST_VALUE": bytes(32)}})),
            registration(bytes(32), KEY_WRAPPING_DATA={}),
            creation(None, {"Protect Stop Date": date(0)}),
        ]:
            self.assertEqual(self.results(item), ["FEATURE_NOT_SUPPORTED"], item)

        with self.fails("KEY_FORMAT_TYPE_NOT_SUPPORTED"):
            self.client.call("GET", uid, KEY_FORMAT_TYPE=enums.KeyFormatType.PKCS_8)
        with self.fails("INVALID_FIELD", "directly in the payload"):
            self.client.locate("absent", TEMPLATE_ATTRIBUTE={})
        with self.fails("INVALID_FIELD", "directly in the payload"):
            self.client.locate(TEMPLATE_ATTRIBUTE={"NAME": {"NAME_VALUE": "absent"}})
        with self.fails("INVALID_FIELD", "directly in the payload"):
            self.client.locate(NAME_VALUE="absent")
        with self.fails("INVALID_FIELD", "CBC cannot authenticate"):
            self.client.call("ENCRYPT", uid, **BLOCK, AUTHENTICATED_ENCRYPTION_ADDITIONAL_DATA=b"a")
        self.client.send(QUERY | {"MESSAGE_EXTENSION": {"CRITICALITY_INDICATOR": False}})

    def test_a_tag_cannot_be_shortened_or_left_out(self):
        sealed = encrypt(self.client, self.client.create(None, ACTIVE), bytes(32))
        tag = sealed.pop("AUTHENTICATED_ENCRYPTION_TAG")

        for length, stated in [(0, None), (12, None), (4, 4), (8, 8)]:
            parameters = {"CRYPTOGRAPHIC_PARAMETERS": GCM | {"TAG_LENGTH": stated}}
            with self.fails("INVALID_FIELD"):
                decrypt(self.client, sealed | parameters, AUTHENTICATED_ENCRYPTION_TAG=tag[:length])
        with self.fails("CRYPTOGRAPHIC_FAILURE"):
            decrypt(self.client, sealed)
        self.assertEqual(decrypt(self.client, sealed, AUTHENTICATED_ENCRYPTION_TAG=tag), bytes(32))

    def test_names_and_values_have_limits(self):
        for name in ("n" * 255, "a/b %s *", "clé ", "clé", "clé@1"):
            uid = self.client.create(name)
            self.assertEqual(self.client.locate(name), [uid])

        for name in ("", "n" * 256, "a\0b", "a\nb", {"NAME_VALUE": Raw(7, b"\xff")}, {}, 7):
            results = self.results(creation(name), search(name), **CONTINUE)
            self.assertEqual(results, ["INVALID_FIELD"] * 2, name)

        for item in [
            creation(None, {"Cryptographic Length": -256}),
            creation(None, {"x-many": [1] * 63}),
            creation(None, {"x-long": bytes(60000)}),
            registration(bytes(33)),
            registration(bytes(513), secret_type=PASSWORD),
            operation("LOCATE", OFFSET_ITEMS=-1),
        ]:
            self.assertEqual(self.results(item), ["INVALID_FIELD"], str(item)[:400])

        for value in (b"1", os.urandom(512)):
            uid = self.client.register(value, secret_type=PASSWORD)
            self.assertEqual(self.client.get(uid), value)

    def test_a_key_that_is_full_of_attributes_can_be_revoked(self):
        uid = self.client.create(None, {"x-long": bytes(5800)})
        with self.fails("INVALID_FIELD", "exceed 6144 bytes"):
            for _ in range(10):
                self.client.add(uid, "x", "")

        self.client.call("ACTIVATE", uid)
        self.client.revoke(uid)
        reason = COMPROMISE | {"REVOCATION_MESSAGE": "m" * 1000}
        self.client.call("REVOKE", uid, REVOCATION_REASON=reason)
        self.assertEqual(self.client.state(uid), "COMPROMISED")

    def test_a_response_that_is_too_large_is_an_error(self):
        size = len(self.client.exchange(message(QUERY)))
        self.client.send(QUERY, MAXIMUM_RESPONSE_SIZE=size)
        with self.fails("RESPONSE_TOO_LARGE"):
            self.client.send(QUERY, MAXIMUM_RESPONSE_SIZE=size - 1)

    def test_a_client_cannot_change_what_protects_a_key(self):
        uid = self.client.create(None, ACTIVE | {"Sensitive": True, "Cryptographic Usage Mask": 4})
        for name, value in {
            "Sensitive": False,
            "Cryptographic Usage Mask": 12,
            "State": enums.State.PRE_ACTIVE,
            "Activation Date": date(2**40),
            "Unique Identifier": "00",
        }.items():
            with self.fails("PERMISSION_DENIED", name):
                self.client.modify(uid, name, value)

        sealed = encrypt(self.client, uid)
        with self.fails("PERMISSION_DENIED"):
            decrypt(self.client, sealed)

        unextractable = self.client.create(None, {"Extractable": False})
        for protected, reason in [(uid, "SENSITIVE"), (unextractable, "NOT_EXTRACTABLE")]:
            for minor, expected in [(3, "PERMISSION_DENIED"), (4, reason)]:
                self.client.version = (1, minor)
                with self.fails(expected):
                    self.client.get(protected)
                self.assertEqual(self.client.attributes(protected, "Digest"), {})

    def test_secret_data_has_no_check_value(self):
        self.client.register(b"guessable", "password", None, PASSWORD)
        (key,) = self.user.find(LABEL=b"db/password").objects.objects
        self.assertNotIn(ck.CKA_CHECK_VALUE, [attr.type for attr in key.attrs])

    def test_a_key_of_another_server_keeps_its_identifier_in_each_namespace(self):
        clients = [self.client, self.connect("db2")]
        random = uuid.uuid4()

        for uid in ("3", "10", "AB", "ab", str(random), random.hex, "a/é %s", "u" * 128):
            values = [os.urandom(32) for _ in clients]
            for client, value in zip(clients, values):
                self.assertEqual(client.register(value, None, {"Unique Identifier": uid}), uid)

            self.assertEqual([client.get(uid) for client in clients], values)
            self.assertEqual(self.client.locate(None, {"Unique Identifier": uid}), [uid])
            self.assertEqual(self.results(search(uid), operation("DESTROY")), ["OK", "OK"])
            self.assertEqual(clients[1].get(uid), values[1])

    def test_a_client_cannot_take_the_identifier_of_another_object(self):
        client, value = self.client, os.urandom(32)
        self.gateway.keymoot("key", "create", "db/chosen", "--readable", "--id", "5ea1")
        self.gateway.keymoot("key", "create", "db/erased", "--readable")
        client.register(value, "moved", {"Unique Identifier": "77"})

        erased = [client.create(), *client.locate("erased")]
        for uid in erased:
            client.revoke(uid)
            client.call("DESTROY", uid)

        for uid in (client.create(), "5ea1", "77", *erased, "", "7\0", "u" * 129):
            with self.fails("INVALID_FIELD"):
                client.register(os.urandom(32), "thief", {"Unique Identifier": uid})
        with self.fails("INVALID_FIELD", "only Register"):
            client.create(None, {"Unique Identifier": "78"})

        # Another spelling names another object.
        for uid in ("5EA1", b"kmip:db/77".hex()):
            client.register(os.urandom(32), None, {"Unique Identifier": uid})
        self.assertEqual(client.attributes("5ea1", "Name")["Name"][0]["NAME_VALUE"], "chosen")
        self.assertEqual(client.get("77"), value)

        self.gateway.keymoot("key", "create", "db/later", "--readable", "--id", "77")
        with self.fails("GENERAL_FAILURE"):
            client.get("77")

    def test_no_operation_reaches_another_namespace(self):
        owner, replica = self.connect("db2"), self.connect("replica", namespace="db2")
        uid = owner.create("private")

        self.assertNotIn(uid, self.client.locate())
        self.assertEqual(self.client.locate(None, {"Unique Identifier": uid}), [])
        for name in ("private", "db2/private", "../db2/private", "2/private"):
            self.assertEqual(self.client.locate(name), [])
            self.client.modify(self.client.create(), "Name", name)
        self.assertEqual(replica.locate("private"), [uid])

        for name, payload in LIFE.items():
            with self.fails("ITEM_NOT_FOUND"):
                self.client.call(name, uid, **payload)
            replica.call(name, uid, **payload)

    def test_a_client_cannot_revoke_another_key_with_the_same_value(self):
        owner, value = self.connect("db2"), os.urandom(32)
        uid = owner.register(value, "twin", ACTIVE)

        twin = self.client.register(value, "twin", ACTIVE)
        self.client.revoke(twin, "KEY_COMPROMISE")
        self.client.call("DESTROY", twin)

        self.assertEqual((owner.state(uid), owner.get(uid)), ("ACTIVE", value))
        encrypt(owner, uid)

    def test_a_key_that_kmip_cannot_describe_is_an_error_only_if_it_is_named(self):
        client = self.connect("db2")
        self.user.generate_aes(LABEL=b"db2/no-id")
        self.user.generate_aes(LABEL=b"db2/long-id", ID=bytes(65))
        self.user.import_secret(bytes(32), LABEL=b"db2/hmac", ID=b"\2", KEY_TYPE=ck.CKK_SHA256_HMAC)
        self.user.generate_aes(LABEL=b"db2/one", ID=b"\1")
        self.user.generate_aes(LABEL=b"db2/two", ID=b"\1")

        self.assertEqual(client.locate("one"), ["01"])
        self.assertIn("01", client.locate())
        self.assertNotIn("02", client.locate())

        by_name = [search(name) for name in ("no-id", "long-id", "hmac")]
        for item in by_name + [operation("GET_ATTRIBUTES", uid) for uid in ("01", "02")]:
            with self.fails("GENERAL_FAILURE"):
                client.send(item)
