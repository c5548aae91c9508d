# SPDX-License-Identifier: Apache-2.0
"""Unchanged applications sign as a workload whose PIN is waived. A prompt would fail them."""

import os
import subprocess

import pytest

from fixture.child import MODULE
from fixture.environment import SOURCE, TIMEOUT_S
from fixture.waiver import WaiverCase

URI = "pkcs11:token=shared;object=tls;type=private"
TOOL = f"pkcs11-tool --module {MODULE} --sign -m ECDSA-SHA256 -f openssl -i data -o sig"
PROVIDER = "env OPENSSL_CONF=provider.cnf openssl dgst -sha256 -out sig -sign"
SIGNERS = [
    TOOL,
    f"{TOOL} --login",
    f"{TOOL} --login --pin placeholder",
    f"{PROVIDER} {URI} data",
    f"{PROVIDER} {URI}?pin-value=placeholder data",
    f"openssl dgst -engine pkcs11 -keyform engine -sha256 -out sig -sign {URI} data",
]


@pytest.mark.no_sanitizer
@pytest.mark.program("pkcs11-tool", "p11tool")
class WithoutPin(WaiverCase):
    def succeeds(self, line):
        variables = {"KEYMOOT_CONF": str(self.config), "PKCS11_MODULE_PATH": str(MODULE)}
        process = subprocess.run(
            line.split(),
            cwd=self.cluster.directory,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        self.assertEqual(process.returncode, 0, f"{line}\n{process.stderr}")
        self.assertNotRegex(process.stdout + process.stderr, "(?i)enter ", line)

    def test_applications_sign(self):
        self.start()
        directory = self.cluster.directory
        provider = (SOURCE / "contrib/openssl.cnf.in").read_text()
        provider = provider.replace("@pkglibdir@/keymoot-pkcs11.so", str(MODULE))
        public = self.cluster.run("key", "public", "tls", config=self.config)
        for name, text in {"provider.cnf": provider, "public.pem": public, "data": "text"}.items():
            (directory / name).write_text(text)

        for signer in SIGNERS:
            self.succeeds(signer)
            self.succeeds("openssl dgst -sha256 -verify public.pem -signature sig data")
            (directory / "sig").unlink()

        self.succeeds(f"p11tool --provider {MODULE} --test-sign {URI}")
        self.assertFalse(self.cluster.officer().list_tokens().tokens[0].pin_failures)
