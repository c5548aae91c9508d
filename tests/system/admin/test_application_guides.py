# SPDX-License-Identifier: Apache-2.0
"""Follows an application owner's first guides, with only what the invitation delivers."""

from fixture.backup import take_backup
from fixture.child import MODULE
from fixture.guide import GuideTest
from fixture.kms import STARTER_POLICY, merge, snippet


class ApplicationGuides(GuideTest):
    def run_command(self, command):
        if command.startswith("pkcs11-tool"):
            command = f"KEYMOOT_CONF=/etc/keymoot/client.conf {command}"

        command = command.replace("/etc/keymoot", str(self.cluster.directory / "etc"))
        command = command.replace("/usr/lib/keymoot/keymoot-pkcs11.so", str(MODULE))
        return super().run_command(command)

    def change_machines(self, _event):
        self.variables = {"KEYMOOT_CONTEXT_DIR": str(self.cluster.directory / "shop-contexts")}

    def test_the_commands_work_as_shown(self):
        self.cluster = self.start_cluster(1, policy=STARTER_POLICY)
        self.run_guide("docs/guides/connect-an-application.md", self.change_machines)
        self.run_guide("docs/guides/manage-keys.md")
        self.run_guide("docs/guides/sign.md")
        self.run_guide("docs/guides/encrypt-files.md", lambda _: take_backup(self.cluster))
        self.run_guide("docs/guides/store-secrets.md")
        self.run_guide("docs/guides/rotate-a-key.md")

        schedule = snippet("schedule.yaml", "guides/rotate-a-key.md")
        self.cluster.apply_policy(merge(STARTER_POLICY, schedule))
        self.check_command("keymoot key show orders", "...class: orders ...Next rotation: 2...")
