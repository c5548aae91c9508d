# SPDX-License-Identifier: Apache-2.0
"""`keymoot hsm check`."""

import json
import os
import re
import signal
import subprocess
from unittest import mock

import pytest
from test_vendors import VendorTest, imitated, nss, replace_settings

from fixture import BUILD, ck, fake_hsm, keyset, wait_until
from fixture.environment import LEAKING_HSM, SOURCE, TIMEOUT_S
from fixture.hsm_objects import Hsm, object_files

# In native mode the check signs with Ed25519, and SoftHSMv2 then leaks the name of the curve.
ignore_hsm_leak = mock.patch.dict(os.environ, LEAKING_HSM)


class CheckTest(VendorTest):
    def run_check(self, *options, status=0):
        process = self.cluster.keymoot("hsm", "check", *options, config=self.first.config)
        output = process.stdout + process.stderr
        print(output)

        self.assertEqual(process.returncode, status)
        self.assertNotRegex(output, "hsm discard|Sanitizer|runtime error")
        if "--json" in options:
            self.result = json.loads(process.stdout)
        else:
            self.assertNotRegex(process.stdout, ".{80}|\x1b")
        return output

    def assert_recommends(self, *settings):
        before = object_files(self.first)
        output = self.run_check("--json", status=1)
        recommended = re.findall(r"(?m)^    (\w+ = .*)", output.partition("Use in [hsm]:")[2])

        self.assertCountEqual(recommended[1:], settings)
        self.assertEqual(self.result["results"][0]["check"], "login")
        for setting in self.result["changed_settings"]:
            self.assertIn("{name} = {value}".format(**setting), settings)
        self.assertEqual(object_files(self.first), before)


class Token(CheckTest):
    def test_a_token_in_use_is_unchanged_and_the_report_has_no_secrets(self):
        self.prepare(lambda server: None)
        token = Hsm(self.first)
        for label in b"keymoot CHECK-other 1 mac", b"", b"x" * 300:
            token.create_secret(bytes(16), LABEL=label)
        fake_hsm.install(self.first)
        self.serve()
        _, key = self.user.generate_ec()
        before = token.files()

        output = self.run_check(*keyset.so_pin(self.first))

        self.assertEqual(token.files(), before)
        self.assert_ok(self.user.sign(key))
        self.assertRegex(output, "ok +hsm rotate")
        self.assertNotIn("skipped", output)
        self.assertEqual(re.findall(r"(?m)^no +(\S+)", output), ["Ed25519", "X25519"])
        pins = [path.read_text().strip() for path in self.first.directory.glob("hsm/*pin")]
        for private in *pins, "/", "keymoot-a", "quickstart":
            self.assertNotIn(private, output)

    def test_a_wrong_pin_is_sent_once(self):
        self.prepare(fake_hsm.install)

        def count_logins(name):
            (self.first.directory / "hsm" / name).write_text("wrong-pin\n")
            with fake_hsm.setting(self.first, "error", "C_Login 0") as calls:
                output = self.run_check(*keyset.so_pin(self.first), status=1)
                self.assertIn("CKR_PIN_INCORRECT", output)
                return calls()

        # Only SoftHSMv2, which locks no PIN, gets the SO PIN again: it may have missed it.
        with fake_hsm.setting(self.first, "other-model"):
            self.assertEqual(count_logins("so-pin"), 2)  # the user's login comes first
            self.assertEqual(count_logins("pin"), 1)
        self.assertEqual(count_logins("pin"), 1)

    def test_a_wrong_token_name_lists_the_labels(self):
        self.prepare(lambda server: replace_settings(server, token="typo"))
        self.assertRegex(self.run_check(status=1), 'no token "typo".*"keymoot-a"')

    def interrupt(self, number):
        held = fake_hsm.path(self.first, "held")
        held.unlink(missing_ok=True)
        command = [BUILD / "keymoot", "hsm", "check", "--config", self.first.config]

        with fake_hsm.setting(self.first, "hold"):
            process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            self.addCleanup(process.kill)
            wait_until(held.exists, "the check generates a key")
            process.send_signal(number)
        return process.communicate(timeout=TIMEOUT_S)[0]

    def test_an_interrupted_check_cleans_up_also_after_a_killed_one(self):
        self.prepare(fake_hsm.install)
        before = object_files(self.first)

        self.interrupt(signal.SIGKILL)
        self.assertGreater(object_files(self.first), before)

        output = self.interrupt(signal.SIGINT)
        self.assertIn("left by an interrupted check", output)
        self.assertNotIn("keymoot works", output)
        self.assertEqual(object_files(self.first), before)


class Settings(CheckTest):
    def test_an_hsm_section_alone_with_the_wrong_preset(self):
        self.prepare(imitated("generic", profile="softhsm"))
        section = re.search(r"\[hsm\][^[]*", self.first.config.read_text())[0]
        self.first.config.write_text(section)
        self.assert_recommends("wrap_mechanism = 0x210a", "oaep_hash = sha1")

    @ignore_hsm_leak
    def test_a_hash_that_only_the_master_key_needs(self):
        self.prepare(imitated("generic", "mode = native", profile="softhsm"))
        self.assert_recommends("mode = native", "oaep_hash = sha1")

    @ignore_hsm_leak
    def test_an_hsm_that_appends_the_iv(self):
        self.prepare(imitated("luna", "gcm_iv = caller", profile="luna-fips"))
        self.assert_recommends("gcm_iv = appended")

    @ignore_hsm_leak
    def test_an_hsm_without_key_wrap_or_hmac(self):
        self.prepare(imitated("generic", profile="nethsm"))
        self.assert_recommends("mode = native", "mac = rsa")

    @pytest.mark.program("certutil")
    def test_nss(self):
        self.prepare(nss())
        replace_settings(self.first, unwrap_template="yes")

        # Version 3.87 refuses CKA_ALLOWED_MECHANISMS, and only for token objects.
        process = self.cluster.keymoot("hsm", "check", config=self.first.config)
        self.assertIn("keymoot works", process.stdout)
        self.assertNotIn("mode = native", process.stdout)

    def test_nothing_is_recommended_for_an_unusable_hsm(self):
        self.prepare(imitated("cloudhsm"))
        refusal = f"C_GenerateKey {ck.CKA_SIGN} {ck.CKR_DEVICE_MEMORY}"

        with fake_hsm.setting(self.first, "refuse", refusal):
            output = self.run_check(status=1)
        self.assertRegex(output, "FAILED +hsm init")
        self.assertNotIn("Use in", output)

    @ignore_hsm_leak
    def test_the_other_presets_suit_their_profiles(self):
        table = (SOURCE / "server/backend/hsm_presets.def").read_text()
        self.prepare(imitated("generic"))
        before = object_files(self.first)

        for preset in re.findall(r'KM_HSM_PRESET\("(?!softhsm|generic|luna|nethsm)(\w+)"', table):
            replace_settings(self.first, preset=preset)
            with fake_hsm.setting(self.first, "profile", preset):
                self.run_check()
            self.assertEqual(object_files(self.first), before)
