# SPDX-License-Identifier: Apache-2.0
"""A shell continues after a pasted command has failed. No block then destroys a saved key."""

import pytest

from .guide_case import GUIDE, REFERENCE, ContainerTest

pytestmark = [pytest.mark.regression, pytest.mark.program("jq")]

SAVED = {
    "keymoot-secrets.json": '{"items": [{"metadata": {"name": "keymoot-ca"}, '
    '"data": {"ca.key": "b3RoZXIK"}}]}',
    "master.key": "a master key",
    "pki/ca.crt": "a certificate",
    "pki/ca.key": "a key",
    "admin/pki/ca.key": "the key of another cluster",
}

BLOCKS = {
    "save.sh": GUIDE,
    "back-up.sh": GUIDE,
    "unpack.sh": REFERENCE,
    "master-key.sh": REFERENCE,
    "compose-back-up.sh": REFERENCE,
}


class PastedCommands(ContainerTest):
    def write(self, name, text):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def prepare(self, script):
        """Saves the keys, and makes the containers' programs run `script`."""
        for name, text in SAVED.items():
            self.write(name, text)
        for name in "docker", "helm", "kubectl":
            self.write(f"bin/{name}", f"#!/bin/sh\n{script}\n").chmod(0o755)

    def test_the_saved_keys_outlast_a_cluster_that_is_gone(self):
        for name, page in BLOCKS.items():
            for script in "exit 1", """echo '{"items": []}'""":
                with self.subTest(name, script=script):
                    self.prepare(script)
                    self.paste(name, page)
                    found = {file: (self.directory / file).read_text() for file in SAVED}
                    self.assertEqual(found, SAVED)

    def test_the_secrets_of_a_new_cluster_do_not_destroy_the_earlier_ones(self):
        self.prepare("""echo '{"items": [{"metadata": {"name": "new"}}]}'""")
        self.paste("save.sh")

        new, old = sorted(self.directory.glob("keymoot-secrets.*"))
        self.assertIn('"new"', new.read_text())
        self.assertEqual(old.read_text(), SAVED[new.name])
