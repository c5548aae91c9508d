# SPDX-License-Identifier: Apache-2.0
"""`keymoot hsm check`."""

import json
import os
import re
import signal
import subprocess
import sys
from unittest import mock

import pytest
from test_vendors import VendorTest, imitated, nss, replace_settings

from fixture import BUILD, ck, fake_hsm, keyset, wait_until
from fixture.environment import LEAKING_HSM, SOURCE, TIMEOUT_S
from fixture.hsm_objects import Hsm, object_files

UNIT = SOURCE / "contrib/systemd/keymootd.service.in"
REFERENCE = SOURCE / "docs/reference/hsm.md"


def python(status):
    """A shell command whose exit status is a Python expression."""
    return f"{sys.executable} -I -c 'from ctypes import *; exit({status})'"


class CheckTest(VendorTest):
    def setUp(self):
        # In native mode the check signs with Ed25519, and SoftHSMv2 then leaks the curve's name.
        self.enterContext(mock.patch.dict(os.environ, LEAKING_HSM))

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
        self.assertIn(f"mode = {self.result['recommended_mode']}", settings)
        self.assertEqual(self.result["results"][1]["check"], "login")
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

        report = self.cluster.directory / "report.txt"
        output = self.run_check(*keyset.so_pin(self.first), "--out", report)

        self.assertEqual(report.read_text(), output)
        self.assertRegex(output, r"\nModes:\nok +master-key .*\nok +native (.*\n)+ok +wrap ")
        self.assertTrue(output.endswith("    preset = softhsm\n    mode = wrap\n"))
        self.assertEqual(token.files(), before)
        self.assert_ok(self.user.sign(key))
        self.assertRegex(output, "ok +hsm rotate")
        self.assertNotIn("skipped", output)
        wrapping = output.partition("Trying mode = wrap")[2]
        self.assertEqual(re.findall(r"(?m)^no +(\S+)", wrapping), ["Ed25519", "X25519"])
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
        report = self.cluster.directory / "report.txt"
        output = self.run_check("--out", report, status=1)

        self.assertRegex(output, 'no token "typo".*"keymoot-a"')
        self.assertRegex(report.read_text(), "FAILED +login +the library lists no token")
        self.assertNotRegex(report.read_text(), "typo|keymoot-a")

    def test_the_report_replaces_no_other_file(self):
        self.prepare(lambda server: None)
        config = self.first.config.read_text()

        self.assertIn("is not a report", self.run_check("--out", self.first.config, status=1))
        self.assertEqual(self.first.config.read_text(), config)

    def interrupt(self, number):
        held = fake_hsm.path(self.first, "held")
        held.unlink(missing_ok=True)
        command = [BUILD / "keymoot", "hsm", "check", "--server-config", self.first.config]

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
        self.assert_recommends("mode = wrap", "wrap_mechanism = 0x210a", "oaep_hash = sha1")

    def test_a_hash_that_only_the_master_key_needs(self):
        self.prepare(imitated("generic", "mode = native", "replicates = yes", profile="softhsm"))
        self.assert_recommends("mode = native", "replicates = yes", "oaep_hash = sha1")

    def test_a_passing_error_changes_no_setting(self):
        self.prepare(imitated("securosys"))
        with fake_hsm.setting(self.first, "fail", f"C_GenerateKey 1 {ck.CKR_FUNCTION_FAILED}"):
            output = self.run_check()

        self.assertIn("Trying once more", output)
        self.assertNotIn("mac =", output)

    def test_an_hsm_that_appends_the_iv(self):
        self.prepare(imitated("luna", "gcm_iv = caller", profile="luna-fips"))
        self.assert_recommends("mode = native", "gcm_iv = appended")

    def test_an_hsm_without_key_wrap_or_hmac(self):
        self.prepare(imitated("generic", profile="nethsm"))
        self.assert_recommends("mode = master-key")

        (native,) = [row for row in self.result["results"] if row["check"] == "native"]
        self.assertEqual(native["status"], "ok")
        self.assertIn("mac = rsa", native["message"])

    @pytest.mark.program("certutil")
    def test_nss(self):
        self.prepare(nss())
        replace_settings(self.first, unwrap_template="yes")

        # Version 3.87 refuses CKA_ALLOWED_MECHANISMS, and only for token objects.
        process = self.cluster.keymoot("hsm", "check", config=self.first.config)
        self.assertIn("keymoot works", process.stdout)
        self.assertIn("mode = wrap", process.stdout.partition("Use in [hsm]:")[2])

    def test_only_the_master_key_is_recommended_if_wrap_mode_fails(self):
        self.prepare(imitated("generic"))
        refusal = f"C_GenerateKey {ck.CKA_SIGN} {ck.CKR_DEVICE_MEMORY}"

        with fake_hsm.setting(self.first, "refuse", refusal):
            output = self.run_check(status=1)
        self.assertRegex(output, "FAILED +hsm init")
        self.assertIn("mode = master-key", output.partition("Use in")[2])

    def test_nothing_is_recommended_for_an_unusable_hsm(self):
        self.prepare(imitated("generic", profile="kmsp11"))
        self.assertNotIn("Use in", self.run_check(status=1))

    def test_the_other_presets_suit_their_profiles(self):
        table = (SOURCE / "common/config/hsm_presets.def").read_text()
        self.prepare(imitated("generic"))
        before = object_files(self.first)

        for preset in re.findall(r'KM_HSM_PRESET\("(?!softhsm|generic)(\w+)"', table):
            replace_settings(self.first, preset=preset)
            with fake_hsm.setting(self.first, "profile", preset):
                self.run_check()
            self.assertEqual(object_files(self.first), before)


@pytest.mark.program("systemd-analyze")
class Unit(CheckTest):
    """The library works only if a script, which runs when it is loaded, succeeds."""

    def demand(self, condition):
        script = f"""if {condition}; then t=tokens; else t=none; fi
            echo "directories.tokendir = $PWD/$t" >softhsm2.conf"""
        self.prepare(lambda server: fake_hsm.install(server, on_load=script))
        (self.first.directory / "hsm/none").mkdir()

        # A wrong PIN ends the check directly after the row that matters here.
        self.pin = self.first.directory / "hsm/pin"
        self.right_pin = self.pin.read_text()
        self.pin.write_text("wrong-pin")

    def unit_with(self, lines=""):
        unit = self.cluster.directory / "keymootd.service"
        unit.write_text(UNIT.read_text())
        drop_ins = unit.with_suffix(".service.d")
        drop_ins.mkdir(exist_ok=True)
        (drop_ins / "10-test.conf").write_text(f"[Service]\nReadWritePaths={self.first.directory}")
        (drop_ins / "override.conf").write_text(lines)
        return "--unit", unit

    def reaches_token(self, *options):
        output = self.run_check(*options, status=1)
        return "CKR_PIN_INCORRECT" in output and not re.search("FAILED +confinement", output)

    def test_libusb_works_with_the_documented_lines_which_the_check_recommends(self):
        block = r"(?m)^    \[Service\]\n(?:    .*\n)*    .*NETLINK\n"
        (lines,) = re.findall(block, REFERENCE.read_text())
        self.demand(python('CDLL("libusb-1.0.so.0").libusb_init(byref(c_void_p()))'))

        self.assertTrue(self.reaches_token("--unit", "none"))
        self.assertFalse(self.reaches_token(*self.unit_with()))
        self.assertTrue(self.reaches_token(*self.unit_with(lines)))

        self.pin.write_text(self.right_pin)
        self.assertIn(f"`systemctl edit keymootd`:\n{lines}", self.run_check(status=1))

    def test_a_forbidden_system_call_fails_but_does_not_kill_the_library(self):
        self.demand("taskset -p $(taskset -p $$ | cut -d: -f2) $$")
        self.assertFalse(self.reaches_token())
        permitting = self.unit_with("[Service]\nSystemCallFilter=@resources")
        self.assertTrue(self.reaches_token(*permitting))

        script = fake_hsm.path(self.first, "on-load")
        script.write_text(script.read_text().replace("; then", "; [ $? -le 1 ]; then"))
        self.assertTrue(self.reaches_token())
        killing = self.unit_with("[Service]\nSystemCallErrorNumber=")
        self.assertFalse(self.reaches_token(*killing))

    def test_writable_code_needs_a_line_in_the_unit(self):
        self.demand(python('not __import__("mmap").mmap(-1, 4096, prot=7)'))
        self.assertFalse(self.reaches_token())
        self.assertTrue(self.reaches_token(*self.unit_with("[Service]\nMemoryDenyWriteExecute=no")))

    @pytest.mark.namespaces
    def test_the_installed_unit_limits_files_and_devices(self):
        self.demand("true >/mnt/log && true >/dev/bus/usb/001")
        section = re.search(r"\[hsm\][^[]*", self.first.config.read_text())[0]
        self.first.config.write_text(section)

        def check(*lines):
            script = f"""mount -t tmpfs none /etc/systemd && mount -t tmpfs none /mnt &&
                mount -t tmpfs none /dev && mkdir -p /dev/bus/usb && cd /dev || exit
                mknod null c 1 3 && mknod urandom c 1 9 && touch bus/usb/001
                mkdir -p /etc/systemd/system/keymootd.service.d && cd /etc/systemd/system
                cp {UNIT} keymootd.service && cat >keymootd.service.d/override.conf
                {BUILD}/keymoot hsm check --server-config {self.first.config} 2>&1"""
            text = "\n".join(["[Service]", f"ReadWritePaths={self.first.directory}", *lines])
            options = {"input": text, "capture_output": True, "text": True, "timeout": TIMEOUT_S}
            return subprocess.run(["unshare", "--mount", "sh", "-c", script], **options).stdout

        usb = "PrivateDevices=no", "DeviceAllow=char-usb_device rw"
        self.assertIn("ReadWritePaths=", check(*usb))
        self.assertIn("lines for USB", check("ReadWritePaths=-/mnt", usb[0]))
        self.assertRegex(check("ReadWritePaths=-/mnt", *usb), r"\n\nok +confinement")
