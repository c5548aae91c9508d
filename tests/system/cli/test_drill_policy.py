# SPDX-License-Identifier: Apache-2.0
"""A drill under conf/policy/production.yaml."""

from fixture import USER_PIN, ck, made
from fixture.child import MODULE
from fixture.production_case import ProductionCase


class Drill(ProductionCase):
    def drill(self, token, owner):
        self.owner = self.deploy(token, owner, size=3)
        self.owner.generate_ec({"LABEL": b"load"}, LABEL=b"load")
        self.namesake = self.owner.generate_aes(LABEL=b"keymoot drill")
        pid_file = self.cluster.directory / "b.pid"
        pid_file.write_text(str(self.cluster.servers[1].process.pid))
        pin_file = self.cluster.directory / "pin"
        pin_file.touch(0o600)
        pin_file.write_bytes(USER_PIN)

        return self.cluster.keymoot(
            *"drill pause-server b --seconds 1 --use-ms 60000 --change-ms 60000 --yes".split(),
            *("--run", "sh -c", "--pid-file", pid_file),
            *("--module", MODULE),
            *("--client-config", self.cluster.config(f"client/{owner}")),
            *("--token", token, "--pin-file", pin_file),
        )

    def test_the_identity_for_drills_has_what_it_needs_and_removes_only_its_own_object(self):
        process = self.drill("drill", "drill")

        # The cluster may not notice so short a fault, so look only at the results of the load.
        self.assertRegex(process.stdout, r"Failed calls +met", process.stderr)
        self.assertRegex(process.stdout, r"Lost changes \(RPO\) +met", process.stderr)
        self.assertEqual(made(self.owner.find(LABEL=b"keymoot drill")).id, self.namesake.id)

    def test_a_load_that_cannot_read_its_changes_is_refused_before_the_fault(self):
        process = self.drill("web", "deploy")
        self.assertIn("give it a token of its own", process.stderr)
        self.assertNotIn("Lost changes", process.stdout)
        self.assertFalse(self.owner.find(CLASS=ck.CKO_DATA).objects.objects)
