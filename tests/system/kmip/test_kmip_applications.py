# SPDX-License-Identifier: Apache-2.0
"""Unchanged KMIP clients, configured as in docs/reference/kmip.md, keep their keys through
failures."""

import os
import subprocess
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from kmip.core import enums
from kmip.pie import objects
from kmip.pie.client import ProxyKmipClient
from kmip.pie.exceptions import KmipOperationFailure

from fixture import ClusterTest, conda, wait_until
from fixture.backup import restore, take_backup
from fixture.ceph import Ceph
from fixture.cluster import BASE_PORT
from fixture.daemon import start_daemon
from fixture.environment import TIMEOUT_S
from fixture.kmip import Gateway
from fixture.kms import snippet
from fixture.process import open_files

AES = enums.CryptographicAlgorithm.AES
CBC = {
    "cryptographic_algorithm": AES,
    "block_cipher_mode": enums.BlockCipherMode.CBC,
    "padding_method": enums.PaddingMethod.PKCS5,
}


class ApplicationTest(ClusterTest):
    def start_gateway(self, client, hsm=False):
        self.cluster = self.start_cluster(3, hsm=hsm)
        self.cluster.new_token("kmip")
        self.gateway = Gateway.under_sample_policy(self, self.cluster).start()
        self.files = self.gateway.add_client(client)

    def recipe(self, name):
        host, port = self.gateway.address
        text = snippet(name, "reference/kmip.md").replace("5696", str(port))
        return text.replace("kmip.example.com", host).replace("/etc/kmip", str(self.files))

    def restart_gateway(self):
        self.gateway.kill()
        self.gateway.start()


@pytest.mark.filterwarnings("ignore:ssl.PROTOCOL_TLS is deprecated")
class PyKmip(ApplicationTest):
    def connect(self):
        config = self.files / "pykmip.conf"
        config.write_text(self.recipe("pykmip.conf"))
        return ProxyKmipClient(config_file=str(config))

    def assert_state(self, client, uid, expected):
        _, (state,) = client.get_attributes(uid, ["State"])
        self.assertEqual(state.attribute_value.value.name, expected)

    def assert_fails(self, reason, operation, *arguments):
        with self.assertRaises(KmipOperationFailure) as caught:
            operation(*arguments)
        self.assertEqual(caught.exception.reason.name, reason)

    def locate(self, client, name):
        attribute = client.attribute_factory.create_attribute(enums.AttributeType.NAME, name)
        return client.locate(attributes=[attribute])

    def test_the_life_of_a_key(self):
        self.start_gateway("nas", hsm=True)
        password = objects.SecretData(b"correct horse", enums.SecretDataType.PASSWORD)

        with self.connect() as client:
            key = client.create(AES, 256, name="pool")
            value = client.get(key).value
            self.assert_state(client, key, "PRE_ACTIVE")
            self.assert_fails("PERMISSION_DENIED", client.encrypt, b"text", key, CBC)

            self.cluster.leader().kill()
            client.activate(key)
            secret = client.register(password)
            ciphertext, iv = client.encrypt(b"text", key, CBC)

        decryptor = Cipher(algorithms.AES(value), modes.CBC(iv)).decryptor()
        self.assertEqual(decryptor.update(ciphertext), b"text" + bytes([12] * 12))
        self.restart_gateway()

        with self.connect() as client:
            self.assertEqual(self.locate(client, "pool"), [key])
            self.assertEqual(client.get(key).value, value)
            self.assertEqual(client.get(secret), password)
            self.assert_state(client, key, "ACTIVE")
            self.assert_fails("PERMISSION_DENIED", client.destroy, key)

            # Without names, PyKMIP must parse every attribute that the gateway has.
            names = [each.attribute_name.value for each in client.get_attributes(key)[1]]
            self.assertIn("Activation Date", names)

            client.revoke(enums.RevocationReasonCode.CESSATION_OF_OPERATION, key)
            self.assert_state(client, key, "DEACTIVATED")
            self.assert_fails("PERMISSION_DENIED", client.encrypt, b"text", key, CBC)
            self.assertEqual(client.decrypt(ciphertext, key, CBC, iv), b"text")

            client.revoke(enums.RevocationReasonCode.KEY_COMPROMISE, key)
            self.assert_state(client, key, "COMPROMISED")

            client.destroy(key)
            self.assert_fails("ITEM_NOT_FOUND", client.get, key)
            self.assertEqual(client.locate(), [secret])


class CephObjectGateway(ApplicationTest):
    ENCRYPTED = {
        "x-amz-server-side-encryption": "aws:kms",
        "x-amz-server-side-encryption-aws-kms-key-id": "photos",
    }

    def put(self, path, body=b"", headers=None):
        self.assertEqual(self.ceph.request("PUT", path, body, headers), (200, b""))

    def write_and_read_all(self, name):
        self.contents[f"/bucket/{name}"] = content = os.urandom(100)
        self.put(f"/bucket/{name}", content, self.ENCRYPTED)

        for path, content in self.contents.items():
            self.assertEqual(self.ceph.request("GET", path), (200, content))

    def restart_gateway(self):
        """radosgw reuses a dead connection until that has been idle, so wait until it is closed.

        ss does not list a connection that was reset, so its socket is identified beforehand.
        """
        command = ["ss", "-Htne", "dst", "%s:%d" % self.gateway.address]
        words = subprocess.check_output(command, text=True).split()
        pooled = {f"socket:[{word[4:]}]" for word in words if word.startswith("ino:")}

        super().restart_gateway()
        pid = self.ceph.radosgw.pid
        wait_until(lambda: not pooled & open_files(pid), "radosgw drops its connection")

    def test_encrypted_objects_survive_failures_and_a_restore(self):
        self.start_gateway("ceph")
        self.gateway.keymoot("key", "create", "ceph/photos", "--readable")
        backup = take_backup(self.cluster)

        self.ceph = Ceph(self, self.cluster, self.recipe("ceph.conf"))
        self.contents = {}
        self.put("/bucket")
        self.write_and_read_all("first")

        self.cluster.leader().kill()
        self.write_and_read_all("after-the-leader")
        self.restart_gateway()
        self.write_and_read_all("after-the-gateway")

        # Ceph has no copy of the key, so only the backup can bring the objects back.
        self.gateway.as_officer("key", "destroy", "ceph/photos", "--token", "kmip", "--yes")
        self.assertGreaterEqual(self.ceph.request("GET", "/bucket/first")[0], 400)
        restore(self.cluster, backup)
        self.write_and_read_all("after-the-restore")

        # An unencrypted object shows that the search would find a plaintext.
        self.put("/bucket/plain", b"not encrypted")
        stored = self.ceph.stored_data()
        self.assertIn(b"not encrypted", stored)
        self.assertFalse([path for path, content in self.contents.items() if content in stored])


@pytest.mark.conda
@pytest.mark.minutes
class MongoDbDriver(ApplicationTest):
    def start_mongod(self):
        """Returns its URI."""
        directory = self.cluster.directory / "mongod"
        directory.mkdir()
        host, port = self.gateway.address[0], BASE_PORT + 80

        command = [conda.program("mongod"), "--dbpath", directory, "--nounixsocket"]
        command += ["--bind_ip", host, "--port", str(port)]
        start_daemon(self, directory, command, (host, port))
        return f"mongodb://{host}:{port}"

    def compile_application(self):
        program = self.cluster.directory / "mongodb_field"
        source = Path(__file__).with_name("mongodb_field.c")
        flags = subprocess.check_output(["pkg-config", "--cflags", "--libs", "libmongoc-1.0"])
        subprocess.run(["gcc", "-o", program, source, *flags.split()], check=True)
        return program

    def test_encrypted_fields_survive_failures(self):
        self.start_gateway("mongodb")
        command = [self.compile_application(), self.start_mongod()]
        command += [self.recipe("kmsProviders"), self.recipe("tlsOptions")]

        # The driver caches data keys, so each step is a new process.
        def run(*text):
            output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
            return subprocess.run([*command, *text], timeout=TIMEOUT_S, **output).stdout

        self.assertEqual(run("first"), "first\n")
        self.cluster.leader().kill()
        self.assertEqual(run("second"), "first\nsecond\n")
        self.restart_gateway()
        self.assertEqual(run("third"), "first\nsecond\nthird\n")

        self.gateway.revoke("mongodb")
        self.assertRegex(run(), "^mongodb_field: .*revoked")
