# SPDX-License-Identifier: Apache-2.0
"""The names of keys, and what a rotation or a renewal keeps of names and chains."""

import os
import subprocess

import pytest

from fixture import USER_PIN, ClusterTest, attribute, ck, made
from fixture.agent import Agent, encode
from fixture.backup import take_backup
from fixture.child import MODULE
from fixture.environment import TIMEOUT_S
from .test_certificates import Steps, der, object_of
from .test_keys import openssl


class Case(Steps, ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token("web")


class Names(Case):
    def add_entry(self, alias, key_label=b""):
        """Stores a key and its certificate as Java does: only the certificate has the name."""
        names = {"ID": alias.encode(), "LABEL": key_label}
        _, key = self.user.generate_ec(names, PRIVATE=True, SIGN=True, **names)
        self.root = self.new_ca("root")
        pem = self.issue(f"--id {alias.encode().hex()} --subject /CN={alias}")
        made(self.user.create(**object_of(pem, ID=alias.encode(), LABEL=alias.encode())))
        return key

    def issue(self, options):
        request = self.cli(f"key csr {options} --json")["pem"].encode()
        return openssl("x509", "-req", *self.signed_by("root"), data=request).decode()

    def test_an_alias_leads_to_the_new_version(self):
        for alias, key_label in ("web", b""), ("www-cert", b"www-key"):
            with self.subTest(alias):
                self.add_entry(alias, key_label)
                renewed = self.issue(f"--id {alias.encode().hex()} --new-version")
                self.store(renewed + self.root, "--promote")

                self.assert_finds(renewed, LABEL=alias.encode())
                found = made(self.user.find(CLASS=ck.CKO_CERTIFICATE, LABEL=alias.encode()))
                key = made(self.user.find(CLASS=ck.CKO_PRIVATE_KEY, ID=attribute(found, "ID")))
                self.assertEqual(key.key_version, 2)

                self.cli(f"key rotate {alias}")
                refusal = self.cli(f"key promote {alias}", status=4)
                self.assertIn("would no longer find the key's certificate", refusal)
                self.assert_finds(renewed, LABEL=alias.encode())

    @pytest.mark.no_sanitizer
    @pytest.mark.program("keytool")
    def test_java_finds_its_alias_after_a_rotation(self):
        settings = self.file("java.cfg", f"name = keymoot\nlibrary = {MODULE}\n")
        environment = os.environ | {"KEYMOOT_CONF": str(self.cluster.config(self.owner))}

        def keytool(line):
            command = ["keytool", *line.split(), "-keystore", "NONE", "-storetype", "PKCS11"]
            command += ["-addprovider", "SunPKCS11", "-providerarg", settings]
            command += ["-storepass", USER_PIN]
            return subprocess.check_output(command, env=environment, text=True, timeout=TIMEOUT_S)

        self.new_ca("root")
        keytool("-genkeypair -alias web -keyalg RSA -keysize 2048 -dname CN=web")
        take_backup(self.cluster)

        renewed = self.issue("web --new-version")
        self.assertIn("of key 'web'", self.store(renewed, "--promote"))
        self.assertEqual(der(keytool("-exportcert -rfc -alias web")), der(renewed))

    def test_commands_and_the_agent_take_every_kind_of_name(self):
        key = self.add_entry("webserver")
        version = self.cli("key show webserver --json")["versions"][0]
        self.assertEqual(version["object"], key.id.hex())

        self.assertRegex(self.cli("key list"), r"webserver +private")
        for name in "webserver", version["id"], version["fingerprint"]:
            with self.subTest(name):
                self.assertIn("CN=webserver", self.cli(f"certificate show {name}"))
                self.assertIn("BEGIN PUBLIC KEY", self.cli(f"key public {name}"))
                self.assertIn("id=%77%65%62", self.cli(f"key uri {name}"))
                self.assertIn(key.id.hex(), str(self.cli(f"key list {name} --json")))
                self.cli(f"sign --key {name} --jwt", stdin="{}")
                self.cli(f"key suspend {name}", who="officer/officer")
                self.cli(f"sign --key {name} --jwt", stdin="{}", status=11)
                self.cli(f"key resume {name}", who="officer/officer")

        agent = Agent(self, self.cluster, token="web").start()
        self.assertEqual(agent.data("LIST", "web/keys")["keys"], ["webserver"])
        for name in "webserver", version["id"]:
            reply = agent.data("POST", f"web/sign/{name}", {"input": encode(b"x")})
            self.assertIn("signature", reply)

    def test_a_key_is_restored_by_its_alias(self):
        key = self.add_entry("web")
        backup = take_backup(self.cluster)
        self.cli("key destroy web --yes")

        command = f"key restore web --from {backup.path} --yes"
        self.cli(command, who="officer/officer", stdin=backup.shares)
        self.assert_ok(self.user.sign(key))
        self.assertIn("CN=web", self.cli("certificate show web"))

    def test_a_name_of_no_key_or_of_several_is_an_error(self):
        self.add_entry("web")
        self.cli("key create short --id 2024")
        for name in "nothing", "2024", "00" * 16:
            self.assertIn("no such key", self.cli(f"key show {name}", status=9))

        self.user.generate_ec({"LABEL": b"web"}, LABEL=b"web", ID=b"other", PRIVATE=True)
        for command in "key show web", "key rotate web", "key destroy web --yes":
            self.assertIn("more than one key", self.cli(command, status=4))
        refusal = self.cli("key revoke web --yes", who="officer/officer", status=4)
        self.assertIn("more than one key", refusal)


class CrossSigning(Case):
    def setUp(self):
        """The root is both self-signed and, for a shorter time, signed by an old root."""
        super().setUp()
        self.leaf = self.create_key()
        self.old = self.new_ca("old")
        self.cross = self.cross_sign("old")

    def cross_sign(self, ca):
        command = "req -x509 -days 400 -subj /CN=root -key".split()
        return openssl(*command, self.cluster.directory / "root.key", *self.signed_by(ca)).decode()

    def assert_reaches(self, *roots, label="www"):
        chain = self.file("served", self.cli(f"certificate export {label}"))
        for root in roots:
            command = ["openssl", "verify", "-CAfile", self.file("trusted", root)]
            process = subprocess.run([*command, "-untrusted", chain, chain], capture_output=True)
            self.assertEqual(process.returncode, 0, process.stderr)

    def test_a_cross_signed_root_survives_renewals_and_rotations(self):
        output = self.store(self.leaf + self.issuer + self.root + self.cross)
        self.assert_reaches(self.old, self.root)
        self.assertNotIn("warning", output)

        for issuers in "", self.issuer, self.issuer + self.root:
            self.store(self.certify() + issuers)
            self.assert_reaches(self.old, self.root)
            self.store(self.certify("--new-version") + issuers, "--promote")
            self.assert_reaches(self.old, self.root)

        chain = self.certify() + self.issuer + self.root
        self.store(chain, "--replace-issuers")
        self.assertEqual(self.cli("certificate export www"), chain)

    def test_every_cross_signature_stays_until_it_expires(self):
        self.new_ca("older")
        second = self.cross_sign("older")
        self.store(self.leaf + self.issuer + self.root + self.cross + second)
        self.assertCountEqual(self.exported(), [self.leaf, self.issuer, self.cross, second])

        expired = self.redate(self.cross, -1, ca="old")
        self.store(self.leaf + self.issuer + expired + self.root, "--replace-issuers")
        self.assertEqual(self.exported(), [self.leaf, self.issuer, self.root])

    def exported(self):
        end = "-----END CERTIFICATE-----\n"
        return [each + end for each in self.cli("certificate export www").split(end)[:-1]]

    def test_an_imported_key_keeps_its_cross_signed_root(self):
        chain = self.file("chain", self.issuer + self.root + self.cross)
        key = self.cluster.directory / "issuer.key"
        self.cli(f"key import {key} --label ca --certificate {chain}")
        self.assert_reaches(self.old, self.root, label="ca")
