# SPDX-License-Identifier: Apache-2.0
"""An HSM's error is no verdict on the data, and a slow HSM is not taken for a dead one."""

import re
import subprocess
import time
from functools import partial

import pytest
from test_vendors import VendorTest, imitated

from fixture import backup, ck, fake_hsm, keyset, mechanism, wait_until
from fixture import attribute, made, reference
from fixture.cryptoki import P256_OID
from fixture.environment import BUILD, TIMEOUT_S
from fixture.hsm_objects import Hsm, adopt, wait_for_verdict

AMBIGUOUS = ck.CKR_GENERAL_ERROR, ck.CKR_FUNCTION_FAILED, ck.CKR_DEVICE_ERROR, 0x80000014
DRASTIC = "discard|restore|reset|unusable"
HMAC = mechanism("SHA256_HMAC")
OAEP = mechanism("RSA_PKCS_OAEP", hash=ck.CKM_SHA_1, mgf=ck.CKG_MGF1_SHA1)
CBC = mechanism("AES_CBC", iv=bytes(16))
CBC_PAD = mechanism("AES_CBC_PAD", iv=bytes(16))


def failing(server, function, n, rv):
    return fake_hsm.setting(server, "fail", f"{function} {n} {rv}")


def logged(server):
    return fake_hsm.path(server, "log").read_text().split()


def count_sessions(server):
    return len(list(fake_hsm.path(server, "").glob("session-*")))


class FailureTest(VendorTest):
    def hsm(self):
        return self.cluster.status().hsm

    def result(self, reply):
        return self.assert_ok(reply).use.data

    def sign_once(self, key):
        use = {"operation": "SIGN", "key": reference(key), "mechanism": mechanism("ECDSA")}
        return self.user.call_once(use=use | {"data": bytes(32)}, timeout_ms=TIMEOUT_S * 1000)

    def assert_not_restarted(self):
        keyset.wait_for_status(self.cluster, self.first, "up")
        self.assertEqual(self.hsm().restarts, 0)


class Errors(FailureTest):
    def valid_requests(self):
        """Returns pairs of a PKCS#11 function and a request that needs it."""
        user = self.user
        aes, kek = user.generate_aes(), user.generate_aes(WRAP=True, UNWRAP=True)
        hmac = user.import_secret(bytes(32), KEY_TYPE=ck.CKK_GENERIC_SECRET)
        rsa_public, rsa = user.generate_rsa({"ENCRYPT": True}, DECRYPT=True)
        ec_public, ec = user.generate_ec(DERIVE=True)
        ecdh = mechanism("ECDH1_DERIVE", kdf=ck.CKD_NULL)
        ecdh.public_data = attribute(ec_public, "EC_POINT")

        tag = self.result(user.sign(hmac, HMAC, b"text"))
        padded = self.result(user.encrypt(aes, CBC_PAD))
        encrypted = self.result(user.encrypt(rsa_public, OAEP))
        wrapped = self.result(user.wrap(kek, user.generate_aes(EXTRACTABLE=True, SENSITIVE=True)))
        new_aes = {"VALUE_LEN": 32, "TOKEN": True, "SENSITIVE": True}

        return [
            ("C_Verify", lambda: user.use("VERIFY", hmac, HMAC, b"text", signature=tag)),
            ("C_Encrypt", lambda: user.encrypt(aes)),
            ("C_Decrypt", lambda: user.use("DECRYPT", aes, CBC_PAD, padded)),
            ("C_Decrypt", lambda: user.use("DECRYPT", rsa, OAEP, encrypted)),
            ("C_UnwrapKey", lambda: user.unwrap(kek, wrapped, SENSITIVE=True)),
            ("C_DeriveKey", lambda: user.derive(ec, ecdh, VALUE_LEN=32)),
            ("C_GenerateKey", lambda: user.generate(mechanism("AES_KEY_GEN"), **new_aes)),
        ]

    @pytest.mark.regression
    def test_no_error_is_a_verdict_on_valid_input(self):
        self.start(imitated("softhsm", "unsupported = builtin"))
        requests = self.valid_requests()
        self.user.submit = self.user.exchange

        for function, request in requests:
            # The errors last, or end at each step of telling them from invalid input.
            for n, rv in [(0, rv) for rv in AMBIGUOUS] + [(n, AMBIGUOUS[0]) for n in range(1, 8)]:
                with self.subTest(function=function, n=n, rv=rv):
                    with failing(self.first, function, n, rv) as calls:
                        reply = request()
                        self.assertGreater(calls(), 0)
                    self.assertIn(reply.rv, (0, ck.CKR_FUNCTION_FAILED, ck.CKR_DEVICE_ERROR))
                    self.assertEqual(reply.verdict == reply.RETRY_OTHER, reply.rv != 0)
                    self.assertTrue(reply.rv or n, "it has succeeded without the HSM")
        self.assert_not_restarted()

    def test_an_hsm_that_has_codes_for_invalid_input_is_never_second_guessed(self):
        self.start(imitated("securosys"))
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True)
        key = self.user.generate_aes(EXTRACTABLE=True, SENSITIVE=True)
        wrapped = self.result(self.user.wrap(kek, key))
        self.user.submit = self.user.exchange

        for n in range(1, 6):
            with failing(self.first, "C_UnwrapKey", n, ck.CKR_DEVICE_ERROR):
                reply = self.user.unwrap(kek, wrapped, SENSITIVE=True, TOKEN=True)
            self.assertIn(reply.rv, (0, ck.CKR_FUNCTION_FAILED, ck.CKR_DEVICE_ERROR))

        aes = self.user.import_secret(bytes(32), SENSITIVE=True, DECRYPT=True)
        reply = self.user.use("DECRYPT", aes, CBC_PAD, bytes(16))  # SoftHSMv2's general error
        self.assertEqual(reply.rv, ck.CKR_FUNCTION_FAILED)

    def test_a_throttled_call_is_repeated_and_then_sent_elsewhere(self):
        self.start(imitated("cloudhsm"))
        aes = self.user.generate_aes()
        hmac = self.user.import_secret(bytes(32), KEY_TYPE=ck.CKK_GENERIC_SECRET)
        tag = self.result(self.user.sign(hmac, HMAC, b"text"))
        padded = self.result(self.user.encrypt(aes, CBC_PAD))
        requests = {
            "C_Verify": lambda: self.user.use("VERIFY", hmac, HMAC, b"text", signature=tag),
            "C_Decrypt": lambda: self.user.use("DECRYPT", aes, CBC_PAD, padded),
        }
        self.user.submit = self.user.exchange

        for function, request in requests.items():
            with fake_hsm.setting(self.first, "throttled", f"{function} 1"):
                self.assert_ok(request())
            with fake_hsm.setting(self.first, "throttled", f"{function} 0"):
                reply = request()
            self.assertEqual(reply.verdict, reply.RETRY_OTHER)
            self.assertIn("busy", reply.reason)

        with fake_hsm.setting(self.first, "throttled", "all 0"):
            keyset.wait_for_status(self.cluster, self.first, "unavailable", "throttling")
        self.assert_not_restarted()

        self.first.stop()
        with fake_hsm.setting(self.first, "throttled", "C_FindObjectsInit 0"):
            self.first.start()
            keyset.wait_for_status(self.cluster, self.first, "unavailable", "throttling")
        self.assert_not_restarted()

    def check_invalid_input(self, preset):
        self.start(imitated(preset))
        _, rsa = self.user.generate_rsa(DECRYPT=True)
        cases = [(rsa, OAEP, bytes(255) + b"\2")]
        if preset != "nethsm":
            aes = self.user.import_secret(bytes(32), SENSITIVE=True, DECRYPT=True)
            cases.append((aes, CBC_PAD, bytes(16)))

        self.user.submit = self.user.exchange
        for key, mech, data in cases:
            request = partial(self.user.use, "DECRYPT", key, mech, data)
            wait_for_verdict(request, "ENCRYPTED_DATA_INVALID")
        if preset == "yubihsm2":
            self.assert_ok(self.user.use("DECRYPT", aes, CBC, bytes(16384)))
            padded = self.result(self.user.encrypt(aes, CBC_PAD, bytes(16384)))
            self.assert_ok(self.user.use("DECRYPT", aes, CBC_PAD, padded))
            too_long = self.user.use("DECRYPT", aes, CBC, bytes(16400))
            self.assert_refused(too_long, "DATA_LEN_RANGE", "at most 16384")
        self.assert_not_restarted()

    @pytest.mark.regression
    def test_an_invalid_ciphertext_does_not_restart_a_yubihsm(self):
        self.check_invalid_input("yubihsm2")

    def test_a_slow_failure_is_no_verdict(self):
        self.start(imitated("nethsm"))
        public, private = self.user.generate_rsa({"ENCRYPT": True}, DECRYPT=True)
        encrypted = self.result(self.user.encrypt(public, OAEP))
        self.assert_ok(self.user.use("DECRYPT", private, OAEP, encrypted))
        self.user.submit = self.user.exchange

        with failing(self.first, "C_Decrypt", 1, f"{ck.CKR_DEVICE_ERROR} 150") as calls:
            reply = self.user.use("DECRYPT", private, OAEP, encrypted)
            self.assertEqual((reply.verdict, calls()), (reply.RETRY_OTHER, 1))

    def test_a_failure_while_a_key_is_identified_restarts_nothing(self):
        self.start(imitated("securosys"))
        names = {"ID": b"1", "LABEL": b"old"}
        public = names | {"EC_PARAMS": P256_OID, "TOKEN": True}
        Hsm(self.first).generate_pair("EC_KEY_PAIR_GEN", public, DERIVE=True, SIGN=False, **names)
        adopt(self.cluster, "--all")
        key = made(self.user.find(CLASS=ck.CKO_PRIVATE_KEY, LABEL=b"old"))
        ecdh = mechanism("ECDH1_DERIVE", kdf=ck.CKD_NULL)
        ecdh.public_data = attribute(self.user.generate_ec()[0], "EC_POINT")
        self.first.stop()

        with failing(self.first, "C_DeriveKey", 0, ck.CKR_DEVICE_ERROR) as calls:
            self.first.start()
            keyset.wait_for_status(self.cluster, self.first, "up")
            user = self.login(self.first)
            user.submit = user.exchange
            reply = user.derive(key, ecdh, VALUE_LEN=32)
            self.assertEqual(reply.verdict, reply.RETRY_OTHER)
            self.assertGreater(calls(), 0)
        self.assert_not_restarted()

    @pytest.mark.minutes
    def test_an_invalid_ciphertext_does_not_restart_a_nethsm(self):
        self.check_invalid_input("nethsm")

    @pytest.mark.minutes
    def test_a_failed_request_restarts_no_healthy_library(self):
        self.start(imitated("nethsm"))
        _, key = self.user.generate_ec()

        with failing(self.first, "C_FindObjectsInit", 0, ck.CKR_DEVICE_REMOVED):
            self.assertIn("CKR_DEVICE_REMOVED", self.sign_once(key).reason)
        self.assert_ok(self.user.sign(key))
        self.assert_not_restarted()

    @pytest.mark.minutes
    def test_a_nethsm_without_its_passphrase_gives_no_verdict(self):
        self.start(imitated("nethsm"))
        _, key = self.user.generate_ec()

        with fake_hsm.setting(self.first, "no-passphrase"):
            reply = self.sign_once(key)
            self.assertEqual((reply.verdict, reply.rv), (reply.RETRY_OTHER, ck.CKR_DEVICE_ERROR))
        self.assert_ok(self.user.sign(key))

    def test_a_failed_health_check_restarts_the_library(self):
        self.start(imitated("yubihsm2"))
        _, key = self.user.generate_ec()

        with failing(self.first, "all", 0, ck.CKR_DEVICE_ERROR):
            reply = self.sign_once(key)
            self.assertEqual(reply.verdict, reply.RETRY_OTHER)
            wait_until(lambda: self.hsm().restarts, "the library is restarted")
        self.assert_ok(self.user.sign(key))


class Commands(FailureTest):
    def assert_fails_harmlessly(self, *arguments, pattern="CKR_"):
        process = self.cluster.keymoot(*arguments, config=self.first.config)
        self.assertNotEqual(process.returncode, 0)
        self.assertRegex(process.stderr, pattern)
        self.assertNotRegex(process.stdout + process.stderr, DRASTIC)

    @pytest.mark.regression
    def test_a_failing_hsm_leads_to_no_drastic_advice(self):
        self.start(imitated("softhsm"))

        # The server reads the newly encrypted file while the HSM fails.
        with self.first.paused():
            self.cluster.run("master-key", "protect", config=self.first.config)
            fake_hsm.path(self.first, "fail").write_text(f"C_Decrypt 0 {ck.CKR_DEVICE_ERROR}")
        wait_until(lambda: "only in memory" in self.first.log(), "the server has noticed")

        for rv in AMBIGUOUS:
            with failing(self.first, "C_WrapKey", 0, rv):
                self.assert_fails_harmlessly("hsm", "init", pattern="C_WrapKey|key sets: the HSM")
            with failing(self.first, "C_Decrypt", 0, rv):
                self.assert_fails_harmlessly("master-key", "protect", pattern="storage key")

        self.first.stop()
        with failing(self.first, "C_Sign", 0, ck.CKR_FUNCTION_FAILED):
            self.assert_fails_harmlessly("hsm", "init")
            self.first.start()
            keyset.wait_for_status(self.cluster, self.first, "unavailable", "FUNCTION_FAILED")
        self.assertNotRegex(self.first.log(), DRASTIC)
        keyset.wait_for_status(self.cluster, self.first, "up")

    def test_commands_outlast_throttling(self):
        self.prepare(imitated("cloudhsm"))

        with fake_hsm.setting(self.first, "one-hsm"):
            self.assert_fails_harmlessly("hsm", "init", pattern="the library's log")
        for function in "C_Login", "C_FindObjectsInit", "C_Sign":
            with fake_hsm.setting(self.first, "throttled", f"{function} 1") as calls:
                keyset.hsm(self.cluster, self.first, "init")
                self.assertGreater(calls(), 1)

    @pytest.mark.minutes
    def test_a_failing_hsm_makes_no_key_of_a_backup_unusable(self):
        self.start(imitated("softhsm"))
        self.user.generate_ec()
        saved = backup.take_backup(self.cluster)

        with failing(self.first, "C_UnwrapKey", 0, ck.CKR_DEVICE_REMOVED):
            process = backup.verify(self.cluster, saved, server=self.first)
        self.assertIn("repeat the command when the HSM works", process.stderr)
        self.assertNotIn("unusable", process.stdout)

        with failing(self.first, "C_UnwrapKey", 4, ck.CKR_DEVICE_REMOVED):
            process = backup.verify(self.cluster, saved, server=self.first)
        self.assertEqual(process.returncode, 0, process.stdout + process.stderr)


class Delays(FailureTest):
    def stall(self):
        return fake_hsm.setting(self.first, "silent-member")

    def check_failover(self, seconds):
        self.start(imitated("luna"))
        _, key = self.user.generate_ec()

        with self.stall():
            reply = self.sign_once(key)
            self.assertEqual(reply.verdict, reply.RETRY_OTHER)
            keyset.wait_for_status(self.cluster, self.first, "unavailable")
            time.sleep(seconds)
        self.assert_ok(self.user.sign(key))
        self.assert_not_restarted()

    def test_a_library_gets_time_for_its_failover(self):
        self.check_failover(2)

    @pytest.mark.minutes
    def test_a_luna_may_wait_for_two_silent_members(self):
        self.check_failover(40)

    def test_a_library_is_restarted_after_that_time(self):
        self.start(imitated("luna", "failover_s = 1"))

        with self.stall():
            wait_until(lambda: self.hsm().restarts, "the library is restarted")
        keyset.wait_for_status(self.cluster, self.first, "up")

    def test_a_slow_first_login_is_awaited_and_not_repeated(self):
        self.start(imitated("softhsm"))
        self.first.stop()

        with fake_hsm.setting(self.first, "log"):
            with fake_hsm.setting(self.first, "hold-login"):
                self.first.start()
                wait_until(lambda: self.hsm().state != "starting", "the login is overdue")
                self.assertIn("has not answered the login", self.hsm().reason)
            self.assert_not_restarted()
            self.assertEqual(logged(self.first).count("C_Login"), 1)

    @pytest.mark.minutes
    def test_a_slow_login_for_the_master_key_is_awaited(self):
        self.start(imitated("softhsm"))
        self.cluster.run("master-key", "protect", config=self.first.config)
        self.first.stop()
        (self.first.directory / "hsm/pin").touch()  # this may now be a wrong PIN
        command = [BUILD / "keymoot", "master-key", "protect", "--server-config", self.first.config]

        with fake_hsm.setting(self.first, "hold-login"):
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
            self.addCleanup(process.kill)
            time.sleep(35)
        self.assertEqual(process.wait(TIMEOUT_S), 0)


class Load(FailureTest):
    def test_servers_and_commands_close_their_sessions(self):
        self.start(imitated("yubihsm2"))
        self.assertEqual(count_sessions(self.first), 1)
        self.first.stop()
        self.assertEqual(count_sessions(self.first), 0)

    def calls_of_a_start(self):
        """Counts the searches and reads, apart from the health checks that follow the start."""
        self.first.stop()
        with fake_hsm.setting(self.first, "log"):
            self.first.start()
            keyset.wait_for_status(self.cluster, self.first, "up")
            keyset.listed_sets(self.cluster.operator())
            return len(re.findall("C_FindObjectsInit|C_GetAttributeValue", str(logged(self.first))))

    def test_a_start_reads_no_other_key(self):
        self.start(imitated("luna"))
        for _ in range(2):
            keyset.rotate(self.cluster)
        backup.take_backup(self.cluster)
        keyset.retire(self.cluster)

        Hsm(self.first).create_secret(bytes(16), count=200)
        self.assertLess(self.calls_of_a_start(), 100)

    @pytest.mark.minutes
    def test_an_idle_server_leaves_a_limited_log_and_the_sessions_alone(self):
        def assert_silent():
            with fake_hsm.setting(self.first, "log"):
                time.sleep(9)  # longer than each period of a server with another HSM
                self.assertEqual(logged(self.first), [])

        self.prepare(imitated("yubihsm2"))
        self.cluster.start()
        keyset.wait_for_status(self.cluster, self.first, "unavailable", "hsm init")
        time.sleep(6)  # that status has asked for one more search
        assert_silent()

        keyset.hsm(self.cluster, self.first, "init")
        keyset.wait_for_status(self.cluster, self.first, "up")
        keyset.wait_until_moved(self.cluster, self.first, 1)
        time.sleep(6)
        assert_silent()
        self.assertEqual(count_sessions(self.first), 1)

        with failing(self.first, "C_Sign", 0, ck.CKR_DEVICE_REMOVED):
            keyset.wait_for_status(self.cluster, self.first, "unavailable")
