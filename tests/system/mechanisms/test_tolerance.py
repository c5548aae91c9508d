# SPDX-License-Identifier: Apache-2.0
"""The module accepts what SoftHSMv2 accepts. Otherwise docs/reference/migration.md and its log say
so."""

import os
import re
import subprocess
import sys

import pytest

from fixture import ClusterTest
from fixture.child import MODULE, Child
from fixture.client import USER_PIN
from fixture.cryptoki import ck
from fixture.environment import SOURCE

from .tolerance import REFUSED, TOLERATED, Probes

SOFTHSM = "/usr/lib/softhsm/libsofthsm2.so"
GUIDE = " ".join((SOURCE / "docs/reference/migration.md").read_text().split())
LIMITS = (SOURCE / "docs/reference/limits.md").read_text()

# PyKCS11 uses the 2.40 interface, and raises KeyError for a value that it does not know.
LIST_WITH_PYKCS11 = f"""
import PyKCS11
library = PyKCS11.PyKCS11Lib()
library.load("{MODULE}")
assert "CKM_EDDSA" in library.getMechanismList(library.getSlotList()[0])
"""


@pytest.mark.no_sanitizer
@pytest.mark.program("softhsm2-util")
class Tolerance(ClusterTest):
    def setUp(self):
        cluster = self.start_cluster()
        cluster.new_token()
        directory = cluster.directory

        self.log = directory / "module.log"
        config = directory / "module.conf"
        config.write_text(f"log = {self.log}\n" + (directory / "client.conf").read_text())
        self.environment = {"KEYMOOT_CONF": str(config)}
        self.keymoot = self.load(MODULE, self.environment)

        (directory / "tokens").mkdir()
        config = directory / "softhsm2.conf"
        config.write_text(f"directories.tokendir = {directory}/tokens\nlog.level = ERROR\n")
        environment = {"SOFTHSM2_CONF": str(config)}
        command = ["softhsm2-util", "--init-token", "--free", "--label", "old"]
        command += ["--pin", USER_PIN, "--so-pin", USER_PIN]
        subprocess.run(command, env=os.environ | environment, check=True)
        self.softhsm = self.load(SOFTHSM, environment)

    def load(self, library, environment):
        child = Child(library, environment, Probes, USER_PIN)
        self.addCleanup(child.close)
        return child

    def both(self, *call):
        return self.softhsm.call(*call), self.keymoot.call(*call)

    def test_calls_are_tolerated_or_explained(self):
        for name in TOLERATED:
            softhsm, keymoot = self.both("tolerated", name)
            self.assertEqual(keymoot[0], "OK", name)
            self.assertEqual(keymoot, softhsm, name)

        for index, (documented, logged, _) in enumerate(REFUSED):
            self.log.write_text("")
            softhsm, keymoot = self.both("refused", index)
            self.assertEqual(softhsm, "OK", documented)
            self.assertNotEqual(keymoot, "OK", documented)
            self.assertIn(documented, GUIDE + LIMITS)
            if logged:
                self.assertRegex(self.log.read_text(), f"warn: refused with CKR_.*{logged}")

    def test_mechanisms_and_objects_differ_only_as_documented(self):
        from PyKCS11 import CKM  # has the names that keymoot's headers lack

        softhsm, keymoot = self.both("mechanisms")
        for name in softhsm - keymoot:
            if name.startswith("0x"):
                name = CKM[int(name, 16)].removeprefix("CKM_")
            self.assertIn(f"`CKM_{re.match('MD5|[A-Z]+', name)[0]}*`", GUIDE)

        for softhsm, keymoot in zip(*self.both("defaults")):
            for name, _ in softhsm.items() - keymoot.items():
                self.assertIn(f"`CKA_{name}`", GUIDE)

        self.assertEqual(*(self.keymoot.call("wrapping_key_flags", on) for on in (True, False)))

        self.assertEqual(self.both("count_profiles", {}), (0, 0))
        self.assertEqual(self.both("count_profiles", {"TOKEN": True}), (0, 0))
        self.assertEqual(self.both("count_profiles", {"CLASS": ck.CKO_PROFILE}), (0, 2))

        command = [sys.executable, "-c", LIST_WITH_PYKCS11]
        subprocess.run(command, env=os.environ | self.environment, check=True)
