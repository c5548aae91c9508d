# SPDX-License-Identifier: Apache-2.0
"""A shell continues after a pasted command has failed. No block then destroys a saved key."""

import shutil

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

    def add_script(self, name, script):
        self.write(f"bin/{name}", f"#!/bin/sh\n{script}\n").chmod(0o755)

    def prepare(self, script):
        """Saves the keys, and makes the containers' programs run `script`."""
        for name, text in SAVED.items():
            self.write(name, text)
        for name in "docker", "helm", "kubectl":
            self.add_script(name, script)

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

    def appoint_twice(self, name, page):
        """The first attempt finds no CA, and the second must succeed all the same."""
        self.paste(name, page)
        self.shell("keymoot pki init prod --ca-dir ca")
        secret = "{metadata: {name: $name}, data: ({$crt, $key} | with_entries(%s))}"
        secret %= '.key |= "ca." + . | .value |= @base64'
        files = "--arg name keymoot-ca --rawfile crt ca/ca.crt --rawfile key ca/ca.key"
        self.shell(f"jq -n {files} '{{items: [{secret}]}}' >keymoot-secrets.json")
        self.paste(name, page)

        appointed = (self.directory / "pki/alice.crt").read_text()
        shutil.rmtree(self.directory / "pki")
        self.paste(name, page)
        self.assertFalse((self.directory / "pki").exists())
        self.assertEqual((self.directory / "custodians/alice.crt").read_text(), appointed)

    def test_composes_custodians_are_appointed_only_once(self):
        self.add_script("docker", 'for last; do :; done; cat "${last#/etc/keymoot/}"')
        self.appoint_twice("compose-back-up.sh", REFERENCE)

    def test_the_charts_custodians_are_appointed_only_once(self):
        self.add_script("helm", "install -D -t custodians pki/alice.crt")
        self.add_script("kubectl", "test ! -e custodians || echo alice.crt:")
        self.appoint_twice("back-up.sh", GUIDE)
