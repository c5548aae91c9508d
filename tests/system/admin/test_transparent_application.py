# SPDX-License-Identifier: Apache-2.0
"""An unchanged application under the recipe for transparent rotation in
docs/reference/rotation.md."""

import re

from fixture import TEST_POLICY, USER_PIN
from fixture.application import Application
from fixture.backup import Backup, confirm_spares, printed_shares, restore, work_on_a_server
from fixture.environment import SOURCE
from fixture.guide import GuideTest

from .encrypting_commands import EncryptingCommands

ROTATIONS = 10


class EncryptingApplication(Application):
    COMMANDS = EncryptingCommands


def read_recipe():
    """Returns the policy's classes, and the scripts that create and rotate the keys."""
    page = (SOURCE / "docs/reference/rotation.md").read_text()
    section = page.partition("### Recipe for an unchanged application")[2]
    return re.findall(r"(?ms)^```\w+\n(.*?)^```$", section)[:3]


class TransparentRotation(GuideTest):
    def run_script(self, script, **variables):
        config = self.cluster.directory / "client.conf"
        self.variables = {"KEYMOOT_CONF": str(config), "PIN": USER_PIN.decode()} | variables

        result = self.run_command(f"(set -e\n{script})")
        self.assertEqual(result.status, 0, result.output)
        return result.output

    def rotate(self, script, number):
        path = self.cluster.directory / f"{number}.kmb"
        work_on_a_server(self.cluster)
        output = self.run_script(script, BACKUP=str(path))
        confirm_spares(self.cluster, output)
        return Backup(path, printed_shares(output))

    def versions_used(self, operation):
        records = self.cluster.final_audit_records(operation)
        return {
            record.get("args", {}).get("key_version", 1)
            for record in records
            if record["outcome"] == "answer" and record["objects"][0].get("label")
        }

    def check_ten_rotations(self, hsm):
        classes, create, rotate = read_recipe()
        self.cluster = cluster = self.start_cluster(3, hsm=hsm, policy=TEST_POLICY + classes)
        cluster.new_token("pay")
        self.run_script(create)

        application = EncryptingApplication(cluster)
        self.addCleanup(application.close)
        application.run("login", "find-keys", "protect", "start-protecting")

        killed = None
        for number in range(1, ROTATIONS + 1):
            if number % 3 == 0:
                killed = cluster.servers[0] if number == 6 else cluster.leader()
                killed.kill()
                application.run("protect")

            backup = self.rotate(rotate, number)
            application.run("protect")

            if killed:
                killed.start()
                cluster.operator(server=killed).list_tokens()
                killed = None

        # These versions are lost in the restore, so they must not be used.
        without_backup, n_removed = re.subn(r"(?m)^keymoot backup .*$", "", rotate)
        self.assertEqual(n_removed, 1)
        self.run_script(without_backup)
        application.run("protect", "finish", "check-all")

        cluster.stop()
        numbers = set(range(1, ROTATIONS + 2))
        for operation in ("use.encrypt", "use.decrypt", "key.wrap", "key.unwrap"):
            self.assertEqual(self.versions_used(operation), numbers, operation)

        # The backup was taken before the last versions in it were first used.
        restore(cluster, backup)
        application.run("login", "find-keys", "check-all", "protect")
        self.rotate(rotate, ROTATIONS + 1)
        application.run("protect", "check-all")

    def test_ten_rotations_with_the_builtin_back_end(self):
        self.check_ten_rotations(hsm=False)

    def test_ten_rotations_in_hsms(self):
        self.check_ten_rotations(hsm=True)
