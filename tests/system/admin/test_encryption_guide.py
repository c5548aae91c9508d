# SPDX-License-Identifier: Apache-2.0
"""Runs the commands in docs/reference/encryption.md and compares their output with the page."""

from fixture import USER_PIN
from fixture.backup import take_backup
from fixture.guide import GuideTest


class EncryptionGuide(GuideTest):
    def test_the_commands_work_as_shown(self):
        self.cluster = self.start_cluster(3)
        self.cluster.new_token("files")

        pin_file = self.cluster.directory / "pin"
        pin_file.touch(0o600)
        pin_file.write_bytes(USER_PIN)

        config = self.cluster.config("client/app")
        self.variables = {"KEYMOOT_CONF": str(config), "KEYMOOT_PIN_FILE": str(pin_file)}
        self.run_guide("docs/reference/encryption.md", lambda _: take_backup(self.cluster))
