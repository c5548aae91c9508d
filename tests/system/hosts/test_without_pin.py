# SPDX-License-Identifier: Apache-2.0
"""Unchanged applications sign as a workload whose PIN is waived. A prompt would fail them."""

import os
import subprocess

import pytest
from cryptography import x509

from fixture.child import MODULE
from fixture.environment import SOURCE, TIMEOUT_S
from fixture.waiver import WaiverCase

URI = "pkcs11:token=shared;object=tls;type=private"
TOOL = f"pkcs11-tool --module {MODULE} --sign -m ECDSA-SHA256 -f openssl -i data -o sig"
PROVIDER = "env OPENSSL_CONF=provider.cnf openssl dgst -sha256 -out sig -sign"
KEYTOOL = (
    "keytool -J-XX:TieredStopAtLevel=1 -keystore NONE -storetype PKCS11 -addprovider SunPKCS11"
    " -providerArg java.cfg -alias java"
)
SIGNERS = [
    TOOL,
    f"{TOOL} --login",
    f"{TOOL} --login --pin placeholder",
    f"{PROVIDER} {URI} data",
    f"{PROVIDER} {URI}?pin-value=placeholder data",
    f"openssl dgst -engine pkcs11 -keyform engine -sha256 -out sig -sign {URI} data",
]


@pytest.mark.no_sanitizer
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
        return process.stdout

    def assert_signed(self, name):
        request = x509.load_pem_x509_csr((self.cluster.directory / name).read_bytes())
        self.assertTrue(request.is_signature_valid)

    @pytest.mark.program("pkcs11-tool", "p11tool")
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

    @pytest.mark.program("keytool")
    def test_java_makes_a_key_and_signs(self):
        self.start()
        (self.cluster.directory / "java.cfg").write_text(f"name = keymoot\nlibrary = {MODULE}\n")

        self.succeeds(f"{KEYTOOL} -genkeypair -keyalg EC -dname CN=java -storepass placeholder")
        self.succeeds(f"{KEYTOOL} -certreq -file java.csr -storepass placeholder")
        self.assertIn("PrivateKeyEntry", self.succeeds(f"{KEYTOOL} -list -protected"))
        self.assert_signed("java.csr")

    @pytest.mark.program("modutil", "certutil")
    def test_nss_signs(self):
        self.start()
        self.succeeds("certutil -N -d sql:. --empty-password")
        self.succeeds(f"modutil -dbdir sql:. -add keymoot -libfile {MODULE} -force")
        self.succeeds("certutil -R -d sql:. -h shared -k 01 -s CN=nss -a -o nss.csr")
        self.assert_signed("nss.csr")

    @pytest.mark.program("ssh-keygen", "ssh-agent", "ssh-add")
    def test_openssh_signs(self):
        self.start()
        directory = self.cluster.directory
        (directory / "tls.pub").write_text(self.succeeds(f"ssh-keygen -D {MODULE}"))

        # Reading a certificate verifies its signature.
        self.succeeds(f"ssh-keygen -D {MODULE} -s tls.pub -I pod tls.pub")
        self.succeeds("ssh-keygen -L -f tls-cert.pub")

        # ssh-add asks for a PIN before the module is loaded, and gets an empty one.
        (directory / "add").write_text(
            "trap 'ssh-agent -k' EXIT\n"
            f"SSH_ASKPASS=true SSH_ASKPASS_REQUIRE=force ssh-add -s {MODULE}\n"
            "ssh-add -T tls.pub\n"
        )
        self.succeeds(f"ssh-agent -P {MODULE.resolve()} sh -e add")
