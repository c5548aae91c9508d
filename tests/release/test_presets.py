# SPDX-License-Identifier: Apache-2.0
"""What an earlier release stored with each preset still opens, although the presets have changed.

The HSM is that release's fake HSM, which stays the same across the upgrade as a real one does.
"""

import re
from unittest import mock

import pytest

from fixture import BUILD, ClusterTest, backup, fake_hsm, keyset, made, master_key, mechanism
from fixture import cluster, release
from fixture.hsm_objects import adopt_new_key, remove_orphans

pytestmark = [pytest.mark.minutes, pytest.mark.history]

# Its nShield has a generic secret for a MAC key, and its NetHSM has long labels.
COMMIT = release.FIRST_COMMIT
FAKE_HSM = "tests/support/fake_hsm/fake_hsm.la"
NSHIELD = "env.CKNFAST_ASSUME_SINGLE_PROCESS = 0"
OVERRIDE = "env.CKNFAST_OVERRIDE_SECURITY_ASSURANCES = tokenkeys"

# The name of a case begins with its preset.
CASES = {
    "softhsm": [],
    "generic": [],
    "generic_native": ["mode = native"],
    "luna": [],
    "luna_wrap": ["mode = wrap"],
    "nshield": [NSHIELD],
    "nshield_rsa": [NSHIELD, "mac = rsa"],
    "nshield_wrap": [NSHIELD, OVERRIDE, "mode = wrap"],
    "cloudhsm": [],
    "yubihsm2": [],
    "securosys": [],
    "nethsm": [],
    "tpm2": [],
}
WITHOUT_SECRET_KEYS = "yubihsm2", "nethsm", "tpm2"
HMAC = mechanism("SHA256_HMAC")


class Presets(ClusterTest):
    def create_with(self, old, preset, settings):
        self.cluster = cluster.Cluster(1, old)
        self.addCleanup(self.cluster.close)
        self.cluster.configure(True, {"initial_election_ms": 100}, "")
        (server,) = self.cluster.servers

        keyset.empty_token(server)
        master_key.use_own_file(server)
        server.config.write_text(
            re.sub("(?m)^preset = .*", f"preset = {preset}", server.config.read_text())
        )
        keyset.configure(server, *settings)
        with mock.patch.object(fake_hsm, "LIBRARY", old / fake_hsm.LIBRARY.relative_to(BUILD)):
            fake_hsm.install(server)
        fake_hsm.path(server, "profile").write_text(preset)

        keyset.hsm(self.cluster, server, "init")
        self.cluster.run("master-key", "protect", config=server.config)
        self.cluster.start()
        keyset.wait_for_status(self.cluster, server, "up")
        keyset.wait_until_moved(self.cluster, server, 1)
        return server

    def create_keys(self, preset):
        self.user = self.cluster.new_token()
        self.signers = [self.user.generate_ec(SIGN=True)[1]]
        self.signers.append(adopt_new_key(self.user, self.cluster.servers))
        self.user.generate_ec(LABEL=b"relabeled", SIGN=False, DERIVE=True)
        self.tags = []

        if preset not in WITHOUT_SECRET_KEYS:
            template = {"TOKEN": True, "SENSITIVE": True, "SIGN": True, "VALUE_LEN": 32}
            key = made(self.user.generate(mechanism("GENERIC_SECRET_KEY_GEN"), **template))
            self.tags.append((key, self.assert_ok(self.user.sign(key, HMAC)).use.data))

    def assert_opens(self, server):
        keyset.wait_for_status(self.cluster, server, "up")
        remove_orphans(self.cluster, server)
        user = self.cluster.connect(token=self.user.token).login()

        for key in self.signers:
            self.assertTrue(key.needs_hsm)
            self.assert_ok(user.sign(key))
        for key, tag in self.tags:
            self.assertEqual(self.assert_ok(user.sign(key, HMAC)).use.data, tag)

        # Some presets no longer take new keys of these kinds, but can still change the old ones.
        for key in made(user.find(LABEL=b"relabeled")), *(key for key, _ in self.tags):
            self.assert_ok(user.set(key, LABEL=b"new"))
        self.assert_ok(user.sign(user.generate_ec(SIGN=True)[1]))

    def check(self, preset, settings):
        old = release.build_commit(COMMIT, FAKE_HSM)

        with mock.patch.object(cluster, "BUILD", old):
            server = self.create_with(old, preset, settings)
            self.create_keys(preset)
            saved = backup.take_backup(self.cluster, has_spare=False)
            self.cluster.stop()
        self.assertEqual(master_key.protection_of(master_key.key_file(server)), "hsm")

        server.program = BUILD / "keymootd"
        self.cluster.start()
        self.assert_opens(server)

        backup.restore(self.cluster, saved)
        self.assert_opens(server)

    def test_every_preset_is_tested(self):
        source = release.build_commit(COMMIT, FAKE_HSM).parent
        table = (source / "server/backend/hsm_presets.def").read_text()
        self.assertLessEqual(set(re.findall(r'(?m)^KM_HSM_PRESET\("(\w+)"', table)), set(CASES))


def add_test(name):
    preset = name.partition("_")[0]
    setattr(Presets, f"test_{name}", lambda self: self.check(preset, CASES[name]))


for case in CASES:
    add_test(case)
