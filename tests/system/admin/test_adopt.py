# SPDX-License-Identifier: Apache-2.0
"""`keymoot hsm adopt`: keys that already exist in HSMs."""

import hmac
import json
import os
import subprocess
from unittest import mock

import pytest

from fixture import TEST_POLICY, ClusterTest, attribute, ck, made, mechanism, wait_until, wire
from fixture.backup import restore, take_backup, verify
from fixture.client import P256_OID
from fixture.environment import LEAKING_HSM
from fixture.hsm_objects import Hsm, adopt, adopt_new_key, remove_orphans, try_adopt
from fixture.keyset import retire, rotate, wait_for_status
from fixture.remedy import advised
from fixture.rotation import new_version

pytestmark = pytest.mark.regression

ED25519 = {"KEY_TYPE": ck.CKK_EC_EDWARDS, "EC_PARAMS": bytes.fromhex("06032b6570")}
RSA = {"MODULUS_BITS": 2048, "PUBLIC_EXPONENT": b"\x01\x00\x01"}
NO_USES = dict.fromkeys(["ENCRYPT", "DECRYPT", "SIGN", "VERIFY", "WRAP", "UNWRAP"], False)

# AES-128 of a zero block under a zero key.
ZERO_CIPHERTEXT = bytes.fromhex("66e94bd4ef8a2c3b884cfa59ca342b2e")


def value(number):
    return bytes([number]) * 32


def openssl(*arguments):
    return subprocess.run(["openssl", *arguments], capture_output=True, check=True).stdout


def private_key(user, label):
    return made(user.find(CLASS=ck.CKO_PRIVATE_KEY, LABEL=label))


class Adopt(ClusterTest):
    def start(self, size=1, mode="wrap"):
        cluster = self.start_cluster(size, hsm=True, hsm_settings=f"min_hsms = 1\nmode = {mode}")
        for server in cluster.servers:
            wait_for_status(cluster, server, "up")
        return cluster, cluster.new_token(), Hsm(cluster.servers[0])

    def assert_signs(self, user, key, mech=mechanism("ECDSA")):
        info = attribute(key, "PUBLIC_KEY_INFO")
        public = made(user.find(CLASS=ck.CKO_PUBLIC_KEY, PUBLIC_KEY_INFO=info))
        signature = self.assert_ok(user.sign(key, mech)).use.data
        self.assert_ok(user.use("VERIFY", public, mech, bytes(32), signature=signature))

    def assert_not_adopted(self, cluster, reason, *options, **where):
        process = try_adopt(cluster, *options, **where)
        self.assertNotEqual(process.returncode, 0, process.stdout)
        self.assertIn(reason, process.stderr)

    @mock.patch.dict(os.environ, LEAKING_HSM)  # SoftHSMv2 leaks the name of an Edwards curve
    def check_every_type(self, mode):
        cluster, user, hsm = self.start(mode=mode)
        hsm.generate_pair("RSA_PKCS_KEY_PAIR_GEN", RSA, LABEL=b"rsa")
        hsm.generate_pair("EC_EDWARDS_KEY_PAIR_GEN", ED25519 | {"TOKEN": True}, LABEL=b"ed")
        hsm.create_ec(value(1))
        hsm.create_ec(value(2))
        hsm.create_secret(bytes(16), LABEL=b"aes\x1b\xff")
        hsm.create_secret(b"k" * 33, KEY_TYPE=ck.CKK_GENERIC_SECRET, LABEL=b"hmac")
        der = openssl("x509", "-in", cluster.directory / "pki/ca.crt", "-outform", "DER")
        hsm.create(CLASS=ck.CKO_CERTIFICATE, CERTIFICATE_TYPE=ck.CKC_X_509, SUBJECT=b"", VALUE=der)
        files = hsm.files()

        for options, result, objects in [
            (["--dry-run"], "would adopt", 0),
            ([], "adopted", 11),
            ([], "already adopted", 11),
        ]:
            rows = adopt(cluster, "--all", *options)
            self.assertEqual([row["result"] for row in rows], [result] * 7)
            self.assertEqual(len(user.find().objects.objects), objects)

        self.assert_signs(user, private_key(user, b"rsa"), mechanism("SHA256_RSA_PKCS"))
        self.assert_signs(user, private_key(user, b"ed"), mechanism("EDDSA"))
        first, second = user.find(CLASS=ck.CKO_PRIVATE_KEY, LABEL=b"").objects.objects
        self.assert_signs(user, first)
        self.assert_signs(user, second)
        aes = made(user.find(LABEL=b"aes\x1b\xff"))
        self.assertEqual(user.encrypt(aes).use.data, ZERO_CIPHERTEXT)
        self.assertEqual(attribute(made(user.find(CLASS=ck.CKO_CERTIFICATE)), "VALUE"), der)

        mac = made(user.set(made(user.find(LABEL=b"hmac")), LABEL=b"renamed", ID=b"new"))
        tag = user.sign(mac, mechanism("SHA256_HMAC"), b"text").use.data
        self.assertEqual(tag, hmac.digest(b"k" * 33, b"text", "sha256"))

        keys = json.loads(cluster.run("key", "list", "--token", "shared", "--json"))["keys"]
        self.assertEqual({key["backend"] for key in keys if key["class"] != "public"}, {"adopted"})

        self.assert_ok(user.destroy(aes))
        self.assert_ok(user.init_token("shared", user.token.slot))
        remove_orphans(cluster, cluster.servers[0])
        self.assertEqual(len(adopt(cluster, "--all", "--dry-run")), 7)

        records = cluster.final_audit_records("hsm.adopt")
        self.assertEqual(sum("proposed" in record.values() for record in records), 7)
        self.assertTrue(hsm.files() == files, "objects in the HSM were changed")

    def test_every_type_works_and_stays_unchanged_in_wrap_mode(self):
        self.check_every_type("wrap")

    def test_every_type_works_and_stays_unchanged_in_native_mode(self):
        self.check_every_type("native")

    def test_an_eddsa_public_key_comes_from_a_file_or_a_certificate(self):
        cluster, user, hsm = self.start()
        pem = cluster.directory / "ed.pem"
        public = cluster.directory / "ed.pub"
        openssl("genpkey", "-algorithm", "ed25519", "-out", pem)
        openssl("pkey", "-in", pem, "-pubout", "-out", public)
        hsm.create_ec(openssl("pkey", "-in", pem, "-outform", "DER")[-32:], LABEL=b"ed", **ED25519)
        hsm.create_ec(value(1), LABEL=b"other", **ED25519)

        self.assert_not_adopted(cluster, "--public-key", "ed")
        self.assert_not_adopted(cluster, "public key", "other", "--public-key", public)
        adopt(cluster, "ed", "--public-key", public, "--dry-run")

        der = openssl("req", "-x509", "-key", pem, "-subj", "/CN=ed", "-outform", "DER")
        hsm.create(CLASS=ck.CKO_CERTIFICATE, CERTIFICATE_TYPE=ck.CKC_X_509, SUBJECT=b"", VALUE=der)
        adopt(cluster, "ed")
        self.assert_signs(user, private_key(user, b"ed"), mechanism("EDDSA"))

    def test_restrictions_are_kept(self):
        cluster, user, hsm = self.start()
        curve = {"EC_PARAMS": P256_OID, "TOKEN": True}
        pss_only = {"ALLOWED_MECHANISMS": ck.CKM_RSA_PKCS_PSS, "DECRYPT": False}
        hsm.generate_pair("EC_KEY_PAIR_GEN", curve, LABEL=b"ecdh", SIGN=False, DERIVE=True)
        hsm.generate_pair("RSA_PKCS_KEY_PAIR_GEN", RSA, LABEL=b"decrypt", SIGN=False)
        hsm.generate_pair("RSA_PKCS_KEY_PAIR_GEN", RSA, LABEL=b"pss", **pss_only)
        hsm.create_secret(value(1), LABEL=b"read", **(NO_USES | {"DECRYPT": True}))
        hsm.create_secret(value(2), LABEL=b"kek", **(NO_USES | {"WRAP": True, "UNWRAP": True}))
        hsm.create_secret(value(3), LABEL=b"gcm", ALLOWED_MECHANISMS=ck.CKM_AES_GCM)
        hsm.create_secret(value(4), LABEL=b"open", SENSITIVE=False, EXTRACTABLE=True, PRIVATE=False)
        adopt(cluster, "--all")

        ecdh = private_key(user, b"ecdh")
        agree = mechanism("ECDH1_DERIVE", kdf=ck.CKD_NULL, public_data=attribute(ecdh, "EC_POINT"))
        self.assert_ok(user.derive(ecdh, agree, VALUE_LEN=32))
        self.assert_refused(user.sign(ecdh), "KEY_FUNCTION_NOT_PERMITTED")
        self.assert_refused(user.set(ecdh, SIGN=True), "ATTRIBUTE_READ_ONLY")
        self.assertEqual(attribute(private_key(user, b"decrypt"), "SIGN"), b"\0")
        self.assertEqual(attribute(private_key(user, b"pss"), "DECRYPT"), b"\0")
        self.assertEqual(attribute(made(user.find(LABEL=b"read")), "ENCRYPT"), b"\0")
        self.assert_refused(user.encrypt(made(user.find(LABEL=b"gcm"))), "MECHANISM_INVALID")

        kek = made(user.find(LABEL=b"kek"))
        readable = user.import_secret(value(5), SENSITIVE=False, EXTRACTABLE=True)
        blob = self.assert_ok(user.wrap(kek, readable)).use.data
        self.assert_ok(user.unwrap(kek, blob))
        self.assert_refused(user.unwrap(kek, blob, SENSITIVE=False), "TEMPLATE_INCONSISTENT")

        opened = made(user.find(LABEL=b"open"))
        self.assert_refused(user.wrap(kek, opened), "KEY_UNEXTRACTABLE")
        self.assert_refused(user.copy(opened), "ACTION_PROHIBITED")
        self.assert_refused(user.without_login().encrypt(opened), "KEY_HANDLE_INVALID")

        # The same secret under other restrictions is recognized.
        hsm.create_secret(value(3), LABEL=b"any mode")
        self.assertEqual(adopt(cluster, "any mode")[0]["result"], "already adopted")

        hsm.create_ec(value(6), LABEL=b"pin", ALWAYS_AUTHENTICATE=True)
        self.assert_not_adopted(cluster, "CKA_ALWAYS_AUTHENTICATE", "pin")
        hsm.create_secret(value(7), LABEL=b"two purposes")
        cluster.apply_policy(TEST_POLICY)
        cluster.new_token("strict")
        self.assert_not_adopted(cluster, "one purpose", "two purposes", token="strict")

    def test_keys_of_keymoot_are_refused(self):
        cluster, user, hsm = self.start(mode="native")
        cluster.new_token("other")
        native = user.generate_aes()
        _, pair = user.generate_ec()
        hsm.create_ec(value(1), ID=b"keymoot:quickstart:transport")
        hsm.create_ec(value(2), ID=b"keymoot:neighbor:transport")
        hsm.create_secret(value(3), ID=b"keymoot:neighbor")
        hsm.create_secret(value(4), ID=b"1", LABEL=b"keymoot neighbor 1 secret")
        hsm.create_secret(value(5), ID=bytes(16), LABEL=b"keymoot neighbor key 1 1 1")

        self.assert_not_adopted(cluster, "no matching", "--all", token="other")
        hsm.copy({"ID": b"keymoot:quickstart:1:mac"}, ID=b"2", LABEL=b"renamed")
        hsm.copy({"ID": pair.id}, ID=b"3", LABEL=b"renamed")
        for key_id in set(hsm.read("ID")):
            self.assert_not_adopted(cluster, "(request ", "--id", key_id.hex(), token="other")

        # The server does not trust the names in a request.
        own = cluster.connect("server/a", user.token)
        objects = own.call(hsm_list={}).hsm_list.objects
        (listed,) = [item for item in objects if item.id == native.id]
        listed.id = listed.cka_label = b"foreign"
        self.assert_refused(own.call(hsm_adopt={"object": listed}), "FUNCTION_FAILED", "changed")
        listed.id = b"keymoot:quickstart:transport"
        self.assert_refused(own.call(hsm_remove={"object": listed}), "FUNCTION_FAILED", "changed")

    def test_a_key_has_one_token_and_stays_revoked(self):
        cluster, user, hsm = self.start()
        cluster.new_token("other")
        hsm.create_ec(value(1), LABEL=b"ec")
        hsm.create_secret(value(2), LABEL=b"aes")
        adopt(cluster, "--all")
        keys = [private_key(user, b"ec"), made(user.find(LABEL=b"aes"))]

        def assert_both_refused(reason, token):
            for label in "ec", "aes":
                self.assert_not_adopted(cluster, reason, label, token=token)

        assert_both_refused("belongs to token 'shared'", "other")
        for key in keys:
            self.assert_ok(cluster.officer(user.token).set_state("KEY_COMPROMISED", key))
        for key in keys:
            self.assert_ok(user.destroy(key))
        self.assert_ok(user.init_token("shared", user.token.slot))
        cluster.restart()
        assert_both_refused("revoked", "shared")
        assert_both_refused("revoked", "other")

    def test_adopting_again_as_advised_loses_no_key(self):
        cluster, user, hsm = self.start()
        officer = {"config": cluster.config("officer/officer")}
        server = {"config": cluster.servers[0].config}
        hsm.create_ec(value(1), ID=b"1", LABEL=b"rotated")
        hsm.create_ec(value(2), ID=b"2", LABEL=b"single")
        adopt(cluster, "--all")
        backup = take_backup(cluster)

        self.assert_ok(user.destroy_key(private_key(user, b"single")))
        names = ["--token", "shared", "single"]
        command = ["key", "restore", "--from", backup.path, "--yes", *names]
        message = cluster.keymoot(*command, stdin=backup.shares, **officer).stderr
        cluster.run(*advised(message, "hsm adopt"), *names, **server)
        self.assert_signs(user, private_key(user, b"single"))

        # The second version exists only in the cluster.
        second = new_version(user.rotate(private_key(user, b"rotated"), "STAGED"))
        self.assert_ok(user.promote(second, 2))

        cluster.stop()
        for label in b"rotated", b"single":
            hsm.copy({"LABEL": label}, ID=label, LABEL=label.upper())
            hsm.destroy(LABEL=label)
        cluster.start()
        user = user.clone()
        self.assert_ok(user.sign(second))  # waits for the HSM

        for label in "rotated", "single":
            message = try_adopt(cluster, label.upper()).stderr
            names = ["--token", "shared", label]
            cluster.run(*advised(message, "key destroy"), *names, "--yes", **officer)
            adopt(cluster, label.upper())
            self.assert_signs(user, private_key(user, label.upper().encode()))
        self.assert_signs(user, second)

    def test_only_servers_with_the_same_key_use_it(self):
        cluster, user, hsm = self.start(3)
        _, b, c = cluster.servers
        for target, content in (hsm, value(1)), (Hsm(b), value(2)):
            target.create_ec(content, ID=b"1", LABEL=b"ec")
            target.create_secret(content, ID=b"2", LABEL=b"aes")

        def holders():
            return [row["held_by"] for row in adopt(cluster, "--all")]

        self.assertIn("only one server", try_adopt(cluster, "--all").stderr)
        self.assertEqual(holders(), ["a", "a"])
        for identity in "server/b", "operator/ops", "client/app":
            reply = cluster.connect(identity, user.token).call(hsm_adopt={"object": {}})
            self.assert_refused(reply, "FUNCTION_REJECTED", "role")

        def removal(*options):
            process = cluster.keymoot("cluster", "remove", "a", "--dry-run", *options)
            return process.returncode == 0, process.stdout

        is_allowed, output = removal()
        self.assertFalse(is_allowed, output)
        self.assertIn("only this server's HSM has: 2", output)
        self.assertTrue(removal("--allow-unusable-keys")[0])

        at_b = cluster.connect(token=user.token, server=b).login()
        ec = private_key(at_b, b"ec")
        aes = made(at_b.find(LABEL=b"aes"))
        for operation, key, name in ("SIGN", ec, "ECDSA"), ("ENCRYPT", aes, "AES_ECB"):
            use = wire.CryptoRequest(operation=operation, mechanism=mechanism(name), data=bytes(32))
            use.key.id = key.id
            wait_until(
                lambda: at_b.call_once(use=use).lacks_key, "server b reports the key missing"
            )
        self.assert_ok(at_b.set(ec, LABEL=b"renamed where it is missing"))

        # Later copies are found by either name, beside the other key.
        Hsm(b).create_ec(value(1), ID=b"1")
        Hsm(b).create_secret(value(1), LABEL=b"aes")
        self.assert_signs(at_b, ec)
        self.assertEqual(self.assert_ok(at_b.encrypt(aes)).use.data, user.encrypt(aes).use.data)
        wait_until(lambda: holders() == ["a,b", "a,b"], "the table shows the copies")
        wait_until(lambda: removal()[0], "server a can be removed")

        # A key that is replaced while it is loaded is no longer used.
        Hsm(b).destroy(LABEL=b"aes")
        Hsm(b).create_secret(value(3), ID=b"2", LABEL=b"aes")
        wait_until(lambda: at_b.call_once(use=use).lacks_key, "server b reports the key missing")

        # After another process has written to its token, SoftHSMv2 can fail a health check.
        # Server b then gives no answer either, until it has restarted the library.
        c.stop()
        wait_until(
            lambda: adopt(cluster, "ec")[0]["no_answer"] == "c", "only c gives no answer"
        )

    def check_rotation_and_restore(self, size, mode="wrap"):
        cluster, user, _ = self.start(size, mode)
        for server in cluster.servers:
            config = server.config.read_text()
            server.config.write_text(config.replace("min_hsms = 1", "min_hsms = 2"))
        cluster.restart()

        holder = cluster.servers[-1]
        key = adopt_new_key(user.clone(), [holder])

        rotate(cluster, cluster.servers[0])
        backup = take_backup(cluster)
        retire(cluster)
        for server in cluster.servers:
            process = verify(cluster, backup, server=server)
            self.assertEqual(process.returncode == 0, server is holder, process.stderr)
        restore(cluster, backup)

        remove_orphans(cluster, holder)
        self.assert_signs(cluster.connect(token=user.token, server=holder).login(), key)

    def test_a_key_survives_rotation_and_restore_on_servers_that_lack_it(self):
        self.check_rotation_and_restore(2)

    def test_a_key_survives_rotation_and_restore_in_native_mode(self):
        self.check_rotation_and_restore(1, "native")
