# SPDX-License-Identifier: Apache-2.0
"""The requests of KMIP clients that the tests cannot run.

They follow the clients' source, or for vCenter, Synology and FortiOS the traces in the tests of
Cosmian KMS.
"""

import os
import time
import uuid

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from fixture.kmip import Gateway
from fixture.kmip_case import GCM, PASSWORD, SharedGatewayTest, decrypt, encrypt
from fixture.ttlv import AES, SECRET_DATA, SYMMETRIC_KEY, attributes, date, enums
from fixture.ttlv import operation, protocol_version, registration, result
from kmip.core.messages.messages import ResponseMessage
from kmip.core.utils import BytearrayStream

USAGE = {"Cryptographic Usage Mask": 12}
AES_256 = {"Cryptographic Algorithm": AES, "Cryptographic Length": 256} | USAGE


class Requests(SharedGatewayTest):
    new_gateway = Gateway.under_sample_policy

    def setUp(self):
        """Also lets PyKMIP decode each response, which checks the order and types of its fields."""
        super().setUp()
        exchange = self.client.exchange

        def checked_exchange(request):
            response = exchange(request)
            version = enums.KMIPVersion["KMIP_%d_%d" % self.client.version]
            try:
                ResponseMessage().read(BytearrayStream(response), version)
            except NotImplementedError:
                pass  # PyKMIP lacks Add Attribute
            return response

        self.client.exchange = checked_exchange

    def test_pg_tde_stores_a_key_by_name_and_never_activates_it(self):
        client, value = self.client, os.urandom(16)
        client.version = (1, 0)

        def locate():
            return client.locate("principal", {"Object Type": SYMMETRIC_KEY}, MAXIMUM_ITEMS=16)

        self.assertEqual(locate(), [])
        client.version = (1, 4)
        item = registration(value, "principal", AES_256 | {"Cryptographic Length": 128})
        client.send(item, MAXIMUM_RESPONSE_SIZE=8192, TIME_STAMP=date(time.time()))
        with self.fails("INVALID_FIELD", "exists already"):
            client.register(os.urandom(16), "principal")

        client.version = (1, 0)
        (uid,) = locate()
        self.assertLess(len(uid), 128)
        self.assertEqual(client.get(uid), value)

    def pages(self, conditions, **fields):
        found = []
        while page := self.client.locate(
            None, conditions, MAXIMUM_ITEMS=16, OFFSET_ITEMS=len(found) or None, **fields
        ):
            self.assertLessEqual(len(page), 16)
            self.assertFalse(set(page) & set(found))
            found += page
        return found

    def test_percona_server_for_mysql_pages_through_its_group(self):
        client = self.client = self.connect("mysql-1")
        group = {"Object Group": "mysql"}
        keys = {f"INNODBKey-{n}": os.urandom(32) for n in range(18)}
        for name, value in keys.items():
            client.call("ACTIVATE", client.register(value, name, AES_256 | group))
        secret = client.register(b"password", "secret", group, PASSWORD)
        client.register(os.urandom(32), "ungrouped", AES_256 | {"Object Group": ""})

        client.version = (1, 0)
        found = self.pages({"Object Type": SYMMETRIC_KEY} | group)
        names = [client.attributes(uid, "Name")["Name"][0]["NAME_VALUE"] for uid in found]
        self.assertEqual(dict(zip(names, map(client.get, found))), keys)
        self.assertEqual(self.pages({"Object Type": SECRET_DATA} | group), [secret])

        client.revoke(secret, "UNSPECIFIED")
        client.call("DESTROY", secret)
        default = enums.ObjectGroupMember.GROUP_MEMBER_DEFAULT
        self.assertEqual(self.pages(group, OBJECT_GROUP_MEMBER=default), found)

    def test_mysql_servers_store_equal_numbers_of_their_binary_log_keys(self):
        """The number is stored as an AES key, and each rotation replaces it under the same name."""
        clients = [self.connect(f"mysql-{n}", namespace="mysql-shop") for n in ("a", "b")]
        clients.append(self.connect("mysql-billing"))
        servers = {f"MySQLReplicationKey_{uuid.uuid4()}": client for client in clients}
        stored = {}

        for number in (1, 2):
            for name, client in servers.items():
                for uid in client.locate(name):
                    client.revoke(uid, "UNSPECIFIED")
                    client.call("DESTROY", uid)

                stored[name] = number.to_bytes(16, "little")
                client.call("ACTIVATE", client.register(stored[name], name))
                for other, value in stored.items():
                    (uid,) = servers[other].locate(other, {"State": enums.State.ACTIVE})
                    self.assertEqual(servers[other].get(uid), value)

    def test_rook_stores_a_passphrase_as_an_aes_key(self):
        client, formats = self.client, enums.KeyFormatType
        export = {"Cryptographic Usage Mask": enums.CryptographicUsageMask.EXPORT.value}

        for form, bits in [(formats.OPAQUE, 256), (formats.RAW, 1024)]:
            value = os.urandom(128)
            fields = {"KEY_FORMAT_TYPE": form, "CRYPTOGRAPHIC_LENGTH": bits}
            uid = client.register(value, None, export, **fields)

            block = client.call("GET", uid)["SYMMETRIC_KEY"]["KEY_BLOCK"]
            self.assertEqual(block["KEY_VALUE"], {"KEY_MATERIAL": value})
            self.assertEqual(block["KEY_FORMAT_TYPE"], form.value)
            client.call("DESTROY", uid)

    def test_an_xts_key_can_only_be_fetched(self):
        value = os.urandom(64)
        uid = self.client.register(value, "xts", USAGE | {"Activation Date": date(0)})

        self.assertEqual(self.client.locate("xts", {"Object Type": SYMMETRIC_KEY}), [uid])
        self.assertEqual(self.client.get(uid), value)
        with self.fails("PERMISSION_DENIED", "only be fetched"):
            encrypt(self.client, uid)

    def test_a_name_of_mysql_does_not_end_the_waiting_period_in_another_namespace(self):
        self.client.call("DESTROY", self.client.create("MySQLReplicationKey_x"))
        with self.fails("INVALID_FIELD", "keeps its name"):
            self.client.create("MySQLReplicationKey_x")

    def test_a_search_continues_after_a_page_of_the_cluster(self):
        group = {"Object Group": "many"}
        uids = [self.client.create(None, group) for _ in range(270)]

        found = self.client.locate(None, group)
        self.assertCountEqual(found, uids)
        self.assertEqual(self.client.locate(None, group, OFFSET_ITEMS=260), found[260:])

    def test_percona_server_for_mongodb_polls_the_state_of_its_key(self):
        client, value = self.client, os.urandom(32)
        client.version = (1, 0)

        uid = client.register(value, None, AES_256)
        self.assertEqual(client.call("ACTIVATE", uid), {"UNIQUE_IDENTIFIER": uid})
        self.assertEqual(client.attributes(uid, "State"), {"State": [enums.State.ACTIVE.value]})
        self.assertEqual(client.get(uid), value)
        with self.fails("ITEM_NOT_FOUND"):
            client.get("1")

    def test_vcenter_adds_attributes_in_a_batch(self):
        client = self.client
        client.version = (1, 1)
        versions = client.call("DISCOVER_VERSIONS")["PROTOCOL_VERSION"]
        self.assertEqual(versions, [protocol_version((1, minor)) for minor in (4, 3, 2, 1, 0)])

        server = client.call("QUERY", QUERY_FUNCTION=enums.QueryFunction.QUERY_SERVER_INFORMATION)
        self.assertEqual(server, {"VENDOR_IDENTIFICATION": "keymoot", "SERVER_INFORMATION": {}})

        uid = client.create(None, USAGE)
        self.assertEqual(client.attributes(uid, "x-Product_Version"), {})

        values = {"x-Product_Version": ["7.0.3"], "x-Vendor": ["VMware"], "x-Product": ["vSphere"]}
        items = [
            operation("ADD_ATTRIBUTE", uid, ATTRIBUTE=each) | {"UNIQUE_BATCH_ITEM_ID": bytes([n])}
            for n, each in enumerate(attributes(values))
        ]
        for item, answer in zip(items, client.batch(*items), strict=True):
            self.assertEqual(result(answer), "OK")
            self.assertEqual(answer["UNIQUE_BATCH_ITEM_ID"], item["UNIQUE_BATCH_ITEM_ID"])
            self.assertEqual(answer["RESPONSE_PAYLOAD"], item["REQUEST_PAYLOAD"])

        self.assertEqual(client.attributes(uid, *values), values)
        self.assertEqual(len(client.get(uid)), 32)

    def test_fortios_locates_its_keys_with_a_template_attribute(self):
        client = self.client
        client.version = (1, 0)
        uids = {name: client.create(name) for name in ("fw1-fw2-ENC", "fw2-fw1-ENC")}
        names = [*uids, "fw1-fw2"]

        items = [
            operation("LOCATE", MAXIMUM_ITEMS=1, TEMPLATE_ATTRIBUTE={"ATTRIBUTE": [condition]})
            for name in names
            for condition in attributes({"Name": name})
        ]
        answers = client.batch(*items, BATCH_ORDER_OPTION=True)
        found = [answer["RESPONSE_PAYLOAD"].get("UNIQUE_IDENTIFIER") for answer in answers]
        self.assertEqual(found, [*uids.values(), None])

    def test_a_key_can_get_its_name_later(self):
        uid = self.client.create()
        self.client.add(uid, "Name", "later")
        with self.fails("INDEX_OUT_OF_BOUNDS"):
            self.client.add(uid, "Name", "second")
        self.assertEqual(self.client.locate("later"), [uid])

    def test_synology_renames_its_secret(self):
        client, value = self.client, os.urandom(72)
        first_name, volume = os.urandom(64).hex(), str(uuid.uuid4())
        opaque = enums.KeyFormatType.OPAQUE
        client.version = (1, 2)

        server = client.call("QUERY", QUERY_FUNCTION=list(enums.QueryFunction)[:6])
        self.assertIn(SECRET_DATA.value, server["OBJECT_TYPE"])
        self.assertEqual(client.locate(volume), [])

        values = {"Cryptographic Usage Mask": 2, "Operation Policy Name": "default"}
        uid = client.register(value, first_name, values, PASSWORD, KEY_FORMAT_TYPE=opaque)
        echo = client.modify(uid, "Name", volume)["ATTRIBUTE"]
        self.assertEqual(echo["ATTRIBUTE_VALUE"]["NAME_VALUE"], volume)
        self.assertEqual((client.locate(first_name), client.locate(volume)), ([], [uid]))

        client.call("ACTIVATE", uid)
        names = client.call("GET_ATTRIBUTE_LIST", uid)["ATTRIBUTE_NAME"]
        self.assertEqual(client.attributes(uid, *names)["Operation Policy Name"], ["default"])

        block = {"KEY_FORMAT_TYPE": opaque.value, "KEY_VALUE": {"KEY_MATERIAL": value}}
        secret = client.call("GET", uid)["SECRET_DATA"]
        self.assertEqual(secret, {"SECRET_DATA_TYPE": PASSWORD.value, "KEY_BLOCK": block})

    def test_openbao_seals_with_gcm_and_an_administrators_key(self):
        client, root_key = self.client, os.urandom(32)
        self.gateway.keymoot("key", "create", "db/seal", "--readable", "--id", "5ea1")

        offered = [protocol_version((1, minor)) for minor in (4, 3, 2)]
        answer = client.call("DISCOVER_VERSIONS", PROTOCOL_VERSION=offered)
        self.assertEqual(answer["PROTOCOL_VERSION"], offered)

        expected = {"Object Type": [2], "Cryptographic Algorithm": [3]}
        expected["Cryptographic Usage Mask"] = [12]
        self.assertEqual(client.attributes("5ea1", *expected, "Link"), expected)

        for minor in (2, 4):
            client.version, iv = (1, minor), os.urandom(12)
            parameters = GCM | {"IV_LENGTH": 12, "TAG_LENGTH": 16}
            sealed = encrypt(client, "5ea1", root_key, parameters, IV_COUNTER_NONCE=iv)
            tag = sealed.get("AUTHENTICATED_ENCRYPTION_TAG", b"")

            self.assertEqual(len(tag), 16 if minor == 4 else 0)
            ciphertext = AESGCM(client.get("5ea1")).encrypt(iv, root_key, None)
            self.assertEqual(sealed["DATA"] + tag, ciphertext)
            self.assertEqual(decrypt(client, sealed), root_key)

    def test_gcm_with_a_random_iv_authenticates_additional_data(self):
        uid = self.client.create(None, {"Activation Date": date(0)})
        sealed = encrypt(self.client, uid, AUTHENTICATED_ENCRYPTION_ADDITIONAL_DATA=b"row 1")

        cipher = AESGCM(self.client.get(uid))
        ciphertext = cipher.encrypt(sealed["IV_COUNTER_NONCE"], b"text", b"row 1")
        self.assertEqual(sealed["DATA"] + sealed["AUTHENTICATED_ENCRYPTION_TAG"], ciphertext)
        self.assertEqual(decrypt(self.client, sealed), b"text")
        with self.fails("CRYPTOGRAPHIC_FAILURE"):
            decrypt(self.client, sealed, AUTHENTICATED_ENCRYPTION_ADDITIONAL_DATA=b"row 2")

    def test_a_mongodb_driver_delegates_encryption_with_cbc(self):
        client, data_key = self.client, os.urandom(96)
        cbc = {
            "BLOCK_CIPHER_MODE": enums.BlockCipherMode.CBC,
            "PADDING_METHOD": enums.PaddingMethod.PKCS5,
            "CRYPTOGRAPHIC_ALGORITHM": AES,
        }
        client.version = (1, 2)
        uid = client.create(None, USAGE)
        client.call("ACTIVATE", uid)

        random = cbc | {"RANDOM_IV": True}
        sealed, again = (encrypt(client, uid, data_key, random) for _ in range(2))
        self.assertNotEqual(sealed["IV_COUNTER_NONCE"], again["IV_COUNTER_NONCE"])
        self.assertEqual(decrypt(client, sealed, CRYPTOGRAPHIC_PARAMETERS=cbc), data_key)

        cipher = Cipher(algorithms.AES(client.get(uid)), modes.CBC(sealed["IV_COUNTER_NONCE"]))
        self.assertEqual(cipher.decryptor().update(sealed["DATA"]), data_key + b"\x10" * 16)
