# SPDX-License-Identifier: Apache-2.0
"""The whole product with Yubico's real PKCS#11 library and tools, and emulated devices."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from fixture import GCM, READABLE, attribute, backup, ck, keyset, made, mechanism, reference
from fixture import outcome, wait_until
from fixture.cryptoki import P256_OID
from fixture.enrollment import succeeded
from fixture.environment import TIMEOUT_S
from fixture.hsm_objects import adopt, wait_for_verdict
from fixture.yubihsm import YubiHsmTest
from yubihsm_device import Command, Device, Kind

pytestmark = pytest.mark.program("yubihsm-shell")

UNPROTECTED = ("--protection", "none")  # saves the generation of an RSA-3072 key
SECRET = {"TOKEN": True, "SENSITIVE": True}
ONLY_GCM = SECRET | {"VALUE_LEN": 32, "ALLOWED_MECHANISMS": ck.CKM_AES_GCM}  # as from `key create`
ED25519_OID = bytes.fromhex("06032b6570")
OTHER_CURVES = ["06052b81040022", "06052b81040023", "06052b8104000a", "06092b2403030208010107"]

AES_KEY_GEN = mechanism("AES_KEY_GEN")
ECDSA = mechanism("ECDSA")
EDDSA = mechanism("EDDSA")
PKCS1 = mechanism("SHA256_RSA_PKCS")
PSS = mechanism("SHA256_RSA_PKCS_PSS", hash=ck.CKM_SHA256, mgf=ck.CKG_MGF1_SHA256, salt_len=32)
OAEP = mechanism("RSA_PKCS_OAEP", hash=ck.CKM_SHA256, mgf=ck.CKG_MGF1_SHA256)
CBC = mechanism("AES_CBC_PAD", iv=bytes(16))
IDLE_S = 7  # longer than the intervals of health checks and of searches for a key set
MESSAGE = os.urandom(32)


class KeysTest(YubiHsmTest):
    def start_alone(self, *options):
        self.hsm = self.create_alone(*UNPROTECTED, *options)
        self.user = self.cluster.new_token()

    def login(self, server):
        return self.cluster.connect(token=self.user.token, server=server).login()

    def wait_until_quiet(self):
        """The last request and the last status may each still cause one check."""
        logs = [hsm.device.log for hsm in self.hsms.values()]

        def is_quiet():
            for log in logs:
                log.clear()
            time.sleep(IDLE_S)
            return not any(logs)

        wait_until(is_quiet, "no device logs a command")

    def generate_pair(self, generator, curve, **private):
        reply = self.user.generate_pair(generator, {"EC_PARAMS": curve}, private)
        return self.assert_ok(reply).objects.objects

    def use_once(self, operation, key, mech, data):
        """Does not repeat a request that the server refers to another."""
        body = {"operation": operation, "key": reference(key), "mechanism": mech, "data": data}
        return self.user.call_once(use=body)

    def find_pair(self, label):
        classes = ck.CKO_PUBLIC_KEY, ck.CKO_PRIVATE_KEY
        return [made(self.user.find(CLASS=each, LABEL=label.encode())) for each in classes]

    def assert_signs(self, user, mech, public, private):
        signature = self.assert_ok(user.sign(private, mech, MESSAGE)).use.data
        self.assert_ok(user.use("VERIFY", public, mech, MESSAGE, signature=signature))
        self.assertTrue(private.needs_hsm)

    def assert_decrypts(self, user, mech, public, private, message=MESSAGE):
        ciphertext = self.assert_ok(user.encrypt(public, mech, message)).use.data
        reply = self.assert_ok(user.use("DECRYPT", private, mech, ciphertext))
        self.assertTrue(reply.use.data == message)
        self.assertTrue(private.needs_hsm)

    def assert_agrees(self, public, private):
        """ECDH with another key in the device gives the same secret on both sides."""
        other_public, other = self.user.generate_ec(DERIVE=True, SIGN=False)
        template = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_GENERIC_SECRET} | READABLE

        def agree(key, peer):
            point = attribute(peer, "EC_POINT")
            ecdh = mechanism("ECDH1_DERIVE", kdf=ck.CKD_NULL, public_data=point)
            secret = made(self.user.derive(key, ecdh, **template))
            return attribute(made(self.user.get(secret)), "VALUE")

        self.assertEqual(len(agree(private, other_public)), 32)
        self.assertEqual(agree(private, other_public), agree(other, public))


class FirstDay(KeysTest):
    def create_keys(self):
        """Creates keys in the device of server a. Returns a function that uses them on a server."""
        rsa_pair = self.user.generate_rsa(SIGN=True)
        ec_pair = self.user.generate_ec(SIGN=True)
        ed_pair = self.generate_pair("EC_EDWARDS_KEY_PAIR_GEN", ED25519_OID, SIGN=True)
        aes = self.user.generate_aes(**SECRET)

        self.hsms[self.a].shell(
            "-a generate-asymmetric-key -l old -A rsa2048 -c sign-pkcs,exportable-under-wrap"
        )
        adopt(self.cluster, "old")
        adopted_pair = self.find_pair("old")

        def use_keys(server):
            user = self.login(server)
            self.assert_signs(user, PKCS1, *rsa_pair)
            self.assert_signs(user, ECDSA, *ec_pair)
            self.assert_signs(user, EDDSA, *ed_pair)
            self.assert_signs(user, PKCS1, *adopted_pair)
            self.assert_decrypts(user, CBC, aes, aes)

        return use_keys

    def test_copied_keys_survive_the_loss_of_a_device_and_a_restore(self):
        self.create_all()
        self.assertEqual(len(self.hsms[self.a].labels(Kind.WRAP_KEY)), 1)  # the reference's
        self.user = self.cluster.new_token()
        use_keys = self.create_keys()
        use_keys(self.a)
        self.copy_keys(self.a)

        self.hsms[self.a].unplug()
        use_keys(self.b)
        use_keys(self.c)

        saved = backup.take_backup(self.cluster, "--server-config", self.b.config)
        self.cluster.stop()
        succeeded(backup.try_restore(self.cluster, saved, "--alone", server=self.b))
        self.b.start()
        self.cluster.review(self.b)
        use_keys(self.b)


class Keys(KeysTest):
    def test_each_kind_of_key_works(self):
        self.start_alone()
        user = self.user

        for curve in map(bytes.fromhex, OTHER_CURVES):
            self.assert_signs(user, ECDSA, *self.generate_pair("EC_KEY_PAIR_GEN", curve, SIGN=True))
        self.assert_agrees(*user.generate_ec(DERIVE=True, SIGN=False))
        self.assert_signs(user, PSS, *user.generate_rsa(SIGN=True))

        # Many applications ask for CKA_UNWRAP along with CKA_DECRYPT.
        pair = user.generate_rsa(DECRYPT=True, UNWRAP=True, SIGN=False)
        self.assert_decrypts(user, OAEP, *pair)
        self.assert_decrypts(user, mechanism("RSA_PKCS"), *pair)
        self.assertEqual(self.hsm.labels(Kind.WRAP_KEY), [])

        aes = user.generate_aes(**SECRET)
        self.assert_decrypts(user, CBC, aes, aes, os.urandom(16000))  # several commands

    def test_each_kind_of_key_can_be_imported(self):
        self.start_alone()
        private = SECRET | {"CLASS": ck.CKO_PRIVATE_KEY, "SIGN": True}

        curves = [(ck.CKK_EC, P256_OID, ECDSA), (ck.CKK_EC_EDWARDS, ED25519_OID, EDDSA)]
        for kind, curve, mech in curves:
            key = self.user.create(KEY_TYPE=kind, EC_PARAMS=curve, VALUE=b"\1" * 32, **private)
            self.assert_ok(self.user.sign(made(key), mech))

        key = rsa.generate_private_key(65537, 2048).private_numbers()
        numbers = {"MODULUS": key.public_numbers.n, "PUBLIC_EXPONENT": key.public_numbers.e}
        numbers |= {"PRIVATE_EXPONENT": key.d, "PRIME_1": key.p, "PRIME_2": key.q}
        numbers |= {"EXPONENT_1": key.dmp1, "EXPONENT_2": key.dmq1, "COEFFICIENT": key.iqmp}
        values = {name: n.to_bytes(256, "big").lstrip(b"\0") for name, n in numbers.items()}
        imported = made(self.user.create(KEY_TYPE=ck.CKK_RSA, **private, **values))
        self.assert_ok(self.user.sign(imported, PKCS1))

        aes = self.user.import_secret(os.urandom(32), **SECRET)
        self.assert_decrypts(self.user, CBC, aes, aes)
        self.assertEqual(len(self.hsm.labels(Kind.ASYMMETRIC_KEY)), 3)

    def test_what_the_device_lacks_is_refused(self):
        self.start_alone()
        hmac = self.user.generate(mechanism("GENERIC_SECRET_KEY_GEN"), VALUE_LEN=32, **SECRET)
        self.assert_refused(hmac, "TEMPLATE_INCONSISTENT", "unsupported = builtin")

        aes = self.user.generate_aes(**SECRET)
        self.assert_refused(self.user.encrypt(aes, GCM), "MECHANISM_INVALID")
        only_gcm = self.user.generate(AES_KEY_GEN, **ONLY_GCM)
        self.assert_refused(only_gcm, "TEMPLATE_INCONSISTENT", "none of the mechanisms")

        # The device would sign a DigestInfo with these 32 bytes instead.
        public, private = self.user.generate_rsa(SIGN=True)
        reply = self.user.sign(private, mechanism("RSA_PKCS"), MESSAGE)
        self.assert_refused(reply, "MECHANISM_PARAM_INVALID", "changed the data")
        self.assert_signs(self.user, PKCS1, public, private)

    def test_what_the_device_lacks_can_go_to_the_builtin_back_end(self):
        self.start_alone("--hsm-set", "unsupported=builtin")
        generator = mechanism("GENERIC_SECRET_KEY_GEN")
        key = made(self.user.generate(generator, VALUE_LEN=32, SIGN=True, **SECRET))

        self.assertFalse(key.needs_hsm)
        self.assert_ok(self.user.sign(key, mechanism("SHA256_HMAC")))

        only_gcm = made(self.user.generate(AES_KEY_GEN, ENCRYPT=True, **ONLY_GCM))
        self.assert_ok(self.user.encrypt(only_gcm, GCM))

    def test_each_kind_of_key_can_be_adopted(self):
        self.start_alone()
        signers = [("rsa2048", "sign-pss", PSS), ("ecp256", "sign-ecdsa", ECDSA)]
        signers += [("ed25519", "sign-eddsa", EDDSA)]
        others = [("rsa2048", "decrypt-oaep", None), ("ecp256", "derive-ecdh", None)]

        for algorithm, use, _ in signers + others:
            self.hsm.shell(f"-a generate-asymmetric-key -A {algorithm} -c {use} -l {use}")
        self.hsm.shell("-a generate-symmetric-key -A aes256 -c encrypt-cbc,decrypt-cbc -l aes")
        self.hsm.shell("-a generate-hmac-key -A hmac-sha256 -c sign-hmac,verify-hmac -l hmac")
        adopt(self.cluster, "--all")

        for _, use, mech in signers:
            self.assert_signs(self.user, mech, *self.find_pair(use))
        self.assert_decrypts(self.user, OAEP, *self.find_pair("decrypt-oaep"))
        self.assert_agrees(*self.find_pair("derive-ecdh"))

        aes, hmac = (made(self.user.find(LABEL=label)) for label in (b"aes", b"hmac"))
        self.assert_decrypts(self.user, CBC, aes, aes)
        self.assert_signs(self.user, mechanism("SHA256_HMAC"), hmac, hmac)


class Devices(KeysTest):
    def test_a_full_device_refuses_new_keys_and_keeps_working(self):
        self.start_alone()
        pair = self.user.generate_ec(SIGN=True)
        template = {"EC_PARAMS": P256_OID}

        for _ in range(128):
            reply = self.user.generate_pair("EC_KEY_PAIR_GEN", template, {"SIGN": True})
            if reply.rv != ck.CKR_OK:
                break

        self.assert_refused(reply, "DEVICE_MEMORY")
        self.assert_signs(self.user, ECDSA, *pair)

    def test_a_device_whose_log_is_full_leaves_requests_to_other_servers(self):
        self.start_alone()
        pair = self.user.generate_ec(SIGN=True)
        device = self.hsm.device

        device.log.extend([Command.ECHO] * device.log.maxlen)
        device.is_audit_forced = True
        reply = self.use_once("SIGN", pair[1], ECDSA, MESSAGE)
        self.assertEqual(outcome(reply), "RETRY_OTHER", reply.reason)

        device.is_audit_forced = False
        self.assert_signs(self.user, ECDSA, *pair)

    def test_a_lost_device_can_be_replaced_from_the_backups(self):
        """Follows docs/guides/hsm-upkeep.md."""
        hsm = self.create_alone()
        self.user = self.cluster.new_token()
        pair = self.user.generate_ec(SIGN=True)
        saved = backup.take_backup(self.cluster)
        hsm.install_wrap_key()
        hsm.follow_reference("get-wrapped")

        hsm.unplug()
        self.a.stop()
        hsm.plug_in(Device(serial=2000))

        config = ["--server-config", self.a.config]
        restore = ["restore", saved.path, "--master-key-only", "--fingerprint", saved.fingerprint]
        succeeded(self.keymoot(*restore, *config, stdin=saved.shares))
        succeeded(self.keymoot("pki", "issue", "server/a", "--ca-dir", "pki", "--out", "new"))
        for suffix in "key", "crt":
            path = self.cluster.directory / f"new.{suffix}"
            path.replace(self.a.directory / f"server/server.{suffix}")
        succeeded(self.keymoot("master-key", "protect", *config))

        hsm.install_wrap_key()
        hsm.follow_reference("put-wrapped")
        self.a.start()
        self.assert_signs(self.login(self.a), ECDSA, *pair)

    def test_idle_servers_accept_a_rotated_key_set(self):
        self.create_all(*UNPROTECTED)
        self.user = self.cluster.new_token()
        pair = self.user.generate_ec(SIGN=True)

        self.wait_until_quiet()
        keyset.hsm(self.cluster, self.a, "rotate")
        self.copy_key_set(self.a)
        keyset.wait_until_moved(self.cluster, self.a, 2)
        backup.take_backup(self.cluster)
        keyset.retire(self.cluster)

        for server in self.cluster.servers:
            self.assert_signs(self.login(server), ECDSA, *pair)

    def test_the_check_passes_and_leaves_nothing(self):
        self.start_alone()
        before = self.hsm.labels()
        process = self.keymoot("hsm", "check", "--server-config", self.a.config)
        self.assertEqual(process.returncode, 0, process.stdout + process.stderr)
        self.assertIn("mode = master-key", process.stdout.partition("Recommended settings")[2])
        self.assertEqual(self.hsm.labels(), before)


class Availability(KeysTest):
    def test_a_server_holds_one_session_and_a_command_leaves_none(self):
        hsm = self.hsms[self.a]
        self.create(*hsm.options(), *UNPROTECTED)
        keyset.wait_for_status(self.cluster, self.a, "unavailable", "hsm init")
        logins = hsm.device.counts[Command.CREATE_SESSION]

        time.sleep(IDLE_S)
        self.assertEqual(hsm.device.counts[Command.CREATE_SESSION], logins)

        keyset.hsm(self.cluster, self.a, "init")
        keyset.wait_for_status(self.cluster, self.a, "up")
        self.assertEqual(hsm.device.count_sessions(), 1)
        self.a.stop()
        self.assertEqual(hsm.device.count_sessions(), 0)

    def test_an_idle_server_does_not_fill_the_log_and_outlasts_its_session(self):
        self.start_alone()
        pair = self.user.generate_ec(SIGN=True)
        restarts = self.cluster.status().hsm.restarts

        self.wait_until_quiet()
        self.hsm.device.expire_sessions()
        self.assert_signs(self.user, ECDSA, *pair)
        self.assertEqual(self.cluster.status().hsm.restarts, restarts)

    def test_input_that_the_device_rejects_restarts_nothing(self):
        self.start_alone()
        public, private = self.user.generate_rsa(DECRYPT=True, SIGN=False)
        _, signer = self.user.generate_rsa(SIGN=True)
        restarts = self.cluster.status().hsm.restarts

        for mech in mechanism("RSA_PKCS"), OAEP:
            request = partial(self.use_once, "DECRYPT", private, mech, b"\1" + bytes(255))
            wait_for_verdict(request, "ENCRYPTED_DATA_INVALID")
            self.assert_decrypts(self.user, mech, public, private)

        # The device signs only hashes.
        request = partial(self.use_once, "SIGN", signer, mechanism("RSA_PKCS"), bytes(36))
        wait_for_verdict(request, "DATA_LEN_RANGE")
        self.assertEqual(self.cluster.status().hsm.restarts, restarts)

    def test_slow_decryptions_of_several_clients_do_not_take_the_device_out(self):
        self.start_alone()
        users = [self.cluster.new_token(name, f"client/{name}") for name in "abcd"]
        pairs = {user: user.generate_rsa(DECRYPT=True, SIGN=False) for user in users}
        restarts, start = self.cluster.status().hsm.restarts, len(self.a.log())

        def decrypt_invalid(user):
            body = {"operation": "DECRYPT", "key": reference(pairs[user][1]), "mechanism": OAEP}
            body["data"] = b"\1" + bytes(255)
            for _ in range(2):
                reply = user.call_once(use=body, timeout_ms=TIMEOUT_S * 1000)
                self.assertIn("the HSM returned CKR_DEVICE_ERROR", reply.reason)

        self.hsm.device.delays_s[Command.DECRYPT_OAEP] = 1.1  # two of them outlast a timeout
        with ThreadPoolExecutor(len(users)) as pool:
            list(pool.map(decrypt_invalid, users))
            list(pool.map(lambda user: self.assert_decrypts(user, OAEP, *pairs[user]), users))

        self.assertNotIn("is unavailable", self.a.log()[start:])
        self.assertEqual(self.cluster.status().hsm.restarts, restarts)


class MasterKeyOnly(YubiHsmTest):
    def test_a_server_needs_its_device_only_to_start(self):
        hsm = self.hsms[self.a]
        self.create(*hsm.options(), "--hsm-set", "mode=master-key")
        user = self.cluster.new_token()
        key = user.generate_aes(**SECRET)
        self.assertFalse(key.needs_hsm)
        self.assertEqual(hsm.labels(Kind.ASYMMETRIC_KEY), ["keymoot prod storage"])
        self.assertEqual(hsm.device.count_sessions(), 0)

        # A running server does not need the device.
        hsm.unplug()
        self.assert_ok(user.encrypt(key, GCM))
        self.a.stop()

        hsm.plug_in()
        decryptions = hsm.device.counts[Command.DECRYPT_OAEP]
        self.a.start()
        self.assert_ok(user.clone().login().encrypt(key, GCM))
        self.assertGreater(hsm.device.counts[Command.DECRYPT_OAEP], decryptions)
