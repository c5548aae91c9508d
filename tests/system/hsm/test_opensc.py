# SPDX-License-Identifier: Apache-2.0
"""OpenSC's real PKCS#11 library, with pcscd and an emulated Nitrokey HSM 2."""

import re
import subprocess
import sys
import sysconfig

import pytest

import smartcard_hsm
from fixture import ck, keyset, master_key, mechanism, wait_until
from fixture.bootstrap import BootstrapTest
from fixture.daemon import start_daemon
from fixture.enrollment import succeeded
from fixture.environment import TIMEOUT_S

LIBRARY = f"/usr/lib/{sysconfig.get_config_var('MULTIARCH')}/opensc-pkcs11.so"
PIN = "648219"

# pcscd has a fixed directory in /run, and its virtual reader listens on all addresses, so it gets
# namespaces of its own. Without the CCID driver, it touches no real reader. Debian 13's pcscd would
# ask polkit, which does not run there.
START_READER = """
ip link set lo up
mount --bind "$0" /run
mount -t tmpfs none /usr/lib/pcsc/drivers/ifd-ccid.bundle
"$@" &
exec pcscd --foreground --config /etc/reader.conf.d/vpcd $(pcscd --help | grep -o .-disable-polkit)
"""


@pytest.mark.namespaces
@pytest.mark.program("pcscd")
class Nitrokey(BootstrapTest):
    def setUp(self):
        super().setUp()
        directory = self.cluster.directory / "card"
        directory.mkdir()
        master_key.write_key(directory / "pin", PIN)

        self.variable = f"PCSCLITE_CSOCK_NAME={directory}/pcscd/pcscd.comm"
        reader = ["unshare", "--mount", "--net", "sh", "-ec", START_READER, directory]
        start_daemon(self, directory, [*reader, sys.executable, smartcard_hsm.__file__, PIN])

        def find_label():
            return re.search(r"token label *: (.*)", self.tool("--list-token-slots"))

        label = wait_until(find_label, "OpenSC finds the card")[1]
        self.options = [
            *("--hsm-preset", "generic", "--hsm-library", LIBRARY, "--hsm-token", label),
            *("--hsm-env", self.variable, "--hsm-pin-file", directory / "pin"),
            *("--hsm-set", "mac=rsa"),
        ]

    def tool(self, *arguments):
        command = ["env", self.variable, "pkcs11-tool", "--module", LIBRARY, *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S).stdout

    def test_the_card_protects_the_master_key(self):
        self.create(*self.options, "--hsm-set", "mode=master-key")
        user = self.cluster.new_token()
        key = user.generate_aes(SENSITIVE=True)
        self.assertIn("keymoot prod storage", self.tool("--list-objects", "--login", "--pin", PIN))

        self.a.stop()
        self.a.start()
        self.assert_ok(user.clone().login().encrypt(key))

    def test_rsa_keys_can_be_generated_and_adopted(self):
        generate = ["--keypairgen", "--key-type", "rsa:2048", "--id", "01", "--label", "old"]
        self.tool(*generate, "--login", "--pin", PIN)

        self.create(*self.options, "--hsm-set", "mode=native", "--hsm-set", "min_hsms=1")
        config = ["--server-config", self.a.config]
        succeeded(self.keymoot("hsm", "init", *config))
        keyset.wait_for_status(self.cluster, self.a, "up")
        keyset.wait_until_moved(self.cluster, self.a, 1)

        user = self.cluster.new_token()
        user.generate_rsa(SIGN=True)
        succeeded(self.keymoot("hsm", "adopt", "old", "--token", "shared", *config))
        self.a.stop()
        self.a.start()

        user = user.clone().login()
        keys = self.assert_ok(user.find(CLASS=ck.CKO_PRIVATE_KEY)).objects.objects
        self.assertEqual([key.needs_hsm for key in keys], [True, True])
        for key in keys:
            self.assert_ok(user.sign(key, mechanism("SHA256_RSA_PKCS")))
