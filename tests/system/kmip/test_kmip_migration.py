# SPDX-License-Identifier: Apache-2.0
"""Follows docs/guides/migrate-from-pykmip.md with PyKMIP's server."""

import os
import subprocess
import sys

from kmip.core import enums

from fixture.cluster import BASE_PORT
from fixture.daemon import start_daemon
from fixture.environment import SOURCE
from fixture.guide import GuideTest
from fixture.kmip import Gateway
from fixture.kmip_case import PASSWORD
from fixture.kms import snippet
from fixture.ttlv import KmipClient

GUIDE = "guides/migrate-from-pykmip.md"
USAGE = {"Cryptographic Usage Mask": 12}
TAPE = {"APPLICATION_NAMESPACE": "LIBRARY-LTO", "APPLICATION_DATA": "1"}
KEPT = ("State", "Object Type", "Object Group", "Application Specific Information", *USAGE)

# Debian 13's server swaps the paths of its certificate and key, so one file holds both. It also
# exhausts its pool of database connections, so it gets none. The server's two helper processes,
# which watch for new policies, would outlive the test.
SERVER = """
import functools, multiprocessing.dummy, os, sqlalchemy, sys
from kmip.services.server import KmipServer, monitor
from sqlalchemy.pool import NullPool

sqlalchemy.create_engine = functools.partial(sqlalchemy.create_engine, poolclass=NullPool)
multiprocessing.Manager = multiprocessing.dummy.Manager
monitor.PolicyDirectoryMonitor.start = lambda self: None

os.chdir(sys.argv[1])
server = KmipServer(
    hostname=sys.argv[2], port=int(sys.argv[3]), auth_suite="TLS1.2", config_path=None,
    certificate_path=os.path.abspath("client.pem"), key_path=os.path.abspath("client.pem"),
    ca_path=os.path.abspath("ca.crt"), log_path=os.path.abspath("server.log"),
    policy_path=os.getcwd(), database_path=os.path.abspath("pykmip.db"),
    enable_tls_client_auth=False, tls_cipher_suites=[])
server.start()
server.serve()
"""


class FromPyKmip(GuideTest):
    def start_old_server(self, directory, address):
        """One self-signed certificate serves as the CA's, the server's and the client's."""
        directory.mkdir()
        command = "openssl req -x509 -newkey rsa:2048 -noenc -keyout nas.key -out nas.crt"
        command += f" -subj /CN=nas -addext subjectAltName=IP:{address[0]}"
        command += " && cp nas.crt ca.crt && cp nas.crt ca.pem && cat nas.crt nas.key >client.pem"
        subprocess.run(command, shell=True, cwd=directory, check=True, capture_output=True)

        command = [sys.executable, "-c", SERVER, directory, address[0], str(address[1])]
        start_daemon(self, directory, command, address)

    def setUp(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token("kmip")
        gateway = Gateway.under_sample_policy(self, self.cluster).start()
        files = gateway.add_client("nas")

        host, port = gateway.address
        old_files, old_port = self.cluster.directory / "pykmip", BASE_PORT + 80
        self.start_old_server(old_files, (host, old_port))

        text = snippet("move.conf", GUIDE)
        text = text.replace("pykmip.example.com\nport = 5696", f"{host}\nport = {old_port}")
        text = text.replace("kmip.example.com\nport = 5696", f"{host}\nport = {port}")
        text = text.replace("/etc/pykmip", str(old_files)).replace("/etc/kmip", str(files))
        (self.cluster.directory / "move.conf").write_text(text)
        (self.cluster.directory / "move-kmip-keys").symlink_to(SOURCE / "contrib/move-kmip-keys")

        self.old = self.enterContext(KmipClient((host, old_port), old_files, version=(1, 2)))
        self.new = self.enterContext(KmipClient(gateway.address, files, version=(1, 2)))

    def fill_old_server(self):
        old, disks = self.old, USAGE | {"Object Group": "disks"}

        old.create("pool", USAGE)
        old.create("pool", USAGE | {"Application Specific Information": TAPE})
        old.register(b"password", "disk-password", USAGE, PASSWORD)
        old.register(os.urandom(64), "xts", USAGE)
        uids = [old.create(None, disks) for _ in range(6)]

        for uid in uids[:3]:
            old.call("ACTIVATE", uid)
        old.revoke(uids[0])
        old.revoke(uids[1], "KEY_COMPROMISE")

    def test_keys_keep_their_identifiers_values_and_states(self):
        old, new = self.old, self.new
        self.fill_old_server()
        uids = [str(number) for number in range(1, 11)]

        for _ in ("first run", "repetition"):
            self.run_guide(f"docs/{GUIDE}")
            self.assertCountEqual(new.locate(), uids)
            for uid in uids:
                self.assertEqual(new.get(uid), old.get(uid))
                self.assertEqual(new.attributes(uid, *KEPT), old.attributes(uid, *KEPT))
        self.assertEqual(new.locate("pool"), ["2"])

        # Neither an unsupported key nor another key under the same identifier passes for moved.
        weak = {"Cryptographic Algorithm": enums.CryptographicAlgorithm.TRIPLE_DES}
        old.create(None, USAGE | weak | {"Cryptographic Length": 192})
        new.register(os.urandom(32), None, {"Unique Identifier": old.create(None, USAGE)})

        opaque = {"OPAQUE_DATA_TYPE": enums.OpaqueDataType.NONE, "OPAQUE_DATA_VALUE": b"data"}
        kind = enums.ObjectType.OPAQUE_DATA
        old.call("REGISTER", OBJECT_TYPE=kind, TEMPLATE_ATTRIBUTE={}, OPAQUE_OBJECT=opaque)

        result = self.run_command("./move-kmip-keys move.conf")
        self.assertEqual(result.status, 1)
        self.assertRegex(result.output, "11: LEFT OUT: .*only AES.*\n12: LEFT OUT: .*another value")
        self.assertRegex(result.output, "13: LEFT OUT: only symmetric.*\n10 of 13 objects")

    def test_a_key_moves_although_its_name_is_taken_or_invalid(self):
        for name in "2", None, "tab\tname", "last":
            self.old.create(name, USAGE)

        result = self.run_command("./move-kmip-keys move.conf")
        self.assertEqual(result.status, 0, result.output)
        for uid, name in enumerate(["2", "2-1", "3", "last"], 1):
            self.assertEqual(self.new.locate(name), [str(uid)])

        # The name has passed to a newer key on the old server, but not in keymoot.
        self.old.create("last", USAGE)
        result = self.run_command("./move-kmip-keys move.conf")
        self.assertIn("4: verified, with the name 'last'\n5: LEFT OUT", result.output)
