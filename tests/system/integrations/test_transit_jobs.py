# SPDX-License-Identifier: Apache-2.0
"""Clients that manage transit keys finish their jobs. OpenTofu is run, and SPIRE is imitated."""

import base64
import hashlib
import os
import subprocess
import uuid

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from fixture import ClusterTest, conda
from fixture.agent import Agent, encode
from fixture.environment import TIMEOUT_S

POLICY = """
format: 1
classes:
  waiting: {label: "*-CA-A", destruction: {wait: 30d}}
rules:
  - {id: administrators, who: [operator/*, officer/*], allow: all}
  - {id: machine, who: client/app, token: db, allow: [create, rotate, sign, modify, destroy]}
"""
CONFIGURATION = """
terraform {
  required_providers {
    vault = { source = "registry.terraform.io/hashicorp/vault" }
  }
}

resource "vault_transit_secret_backend_key" "key" {
  backend = "db"
  name    = "orders"
  %s
}
"""


class Job(ClusterTest):
    def set_up(self, **options):
        self.cluster = self.start_cluster(**options)
        self.cluster.new_token("db")
        self.cluster.apply_policy(POLICY)
        self.agent = Agent(self, self.cluster).start()

    def key_command(self, *arguments):
        officer = self.cluster.config("officer/officer")
        self.cluster.run("key", *arguments, "--token", "db", config=officer)


class Spire(Job):
    """The requests of SPIRE 1.15's key manager `hashicorp_vault`."""

    def read(self, name):
        data = self.agent.data("GET", f"db/keys/{name}")
        pem = data["keys"][str(data["latest_version"])]["public_key"]
        return load_pem_public_key(pem.encode())

    def start_spire(self):
        """Returns the names of the keys. SPIRE does not start unless it can read all of them."""
        response = self.agent.request("GET", "db/keys?list=true")
        names = [] if response.status == 404 else response.body["data"]["keys"]
        return {name for name in names if self.read(name)}

    def generate(self, key_id, key_type="ecdsa-p256"):
        name = f"{uuid.uuid4()}-{key_id}"
        self.agent.data("PUT", f"db/keys/{name}", {"type": key_type, "exportable": "false"})
        return name

    def check_signature(self, name, hash_name, algorithm, *verification):
        body = {
            "input": encode(hashlib.new(verification[-1].name, b"a certificate").digest()),
            "signature_algorithm": algorithm,
            "marshalling_algorithm": "asn1",  # misspelled before 1.15.3
            "prehashed": "true",
        }
        text = self.agent.data("PUT", f"db/sign/{name}/{hash_name}", body)["signature"]
        signature = base64.b64decode(text.removeprefix("vault:v1:"), validate=True)

        if hash_name == "none":
            verification = [ec.ECDSA(*verification)]
        self.read(name).verify(signature, b"a certificate", *verification)

    def delete(self, name):
        self.agent.data("PUT", f"db/keys/{name}/config", {"deletion_allowed": "true"})
        self.assertEqual(self.agent.status("DELETE", f"db/keys/{name}"), 204)

    def check_job(self, **options):
        self.set_up(**options)
        self.assertEqual(self.start_spire(), set())

        ca, jwt = self.generate("x509-CA-A"), self.generate("JWT-Signer-A", "rsa-2048")
        large = self.generate("x509-CA-B", "ecdsa-p384")
        sha256 = hashes.SHA256()
        self.check_signature(ca, "none", "pkcs1v15", sha256)
        self.check_signature(large, "none", "pkcs1v15", hashes.SHA384())
        self.check_signature(jwt, "sha2-256", "pkcs1v15", padding.PKCS1v15(), sha256)
        self.check_signature(jwt, "sha2-256", "pss", padding.PSS(padding.MGF1(sha256), 32), sha256)
        self.assertEqual(self.start_spire(), {ca, jwt, large})

        # SPIRE rotates by replacing keys. Only the old CA key has a waiting period.
        new = {self.generate("x509-CA-A"), self.generate("JWT-Signer-A")}
        self.delete(ca)
        self.delete(jwt)
        self.key_command("suspend", large)
        self.assertEqual(self.start_spire(), new)

    def test_it_starts_signs_rotates_and_deletes(self):
        self.check_job()

    def test_it_starts_signs_rotates_and_deletes_with_an_hsm(self):
        self.check_job(hsm=True)


@pytest.mark.conda
@pytest.mark.minutes
class OpenTofu(Job):
    def tofu(self, *arguments, status=0):
        variables = {"PATH": os.environ["PATH"], "HOME": self.agent.directory}
        variables["VAULT_ADDR"] = "http://%s:%d" % self.agent.address
        variables["VAULT_TOKEN"] = self.agent.bearer_token()

        process = subprocess.run(
            [conda.program("tofu"), *arguments, "-no-color"],
            cwd=self.agent.directory,
            env=variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
        )
        self.assertEqual(process.returncode, status, process.stdout)
        return process.stdout

    def configure(self, settings):
        (self.agent.directory / "main.tf").write_text(CONFIGURATION % settings)

    def apply(self, settings):
        """Applies the settings, and checks that a further run would change nothing."""
        self.configure(settings)
        self.tofu("apply", "-auto-approve")
        self.tofu("plan", "-detailed-exitcode")

    def test_it_creates_changes_replaces_and_destroys_a_key(self):
        self.set_up()
        self.configure("")
        self.tofu("init", f"-plugin-dir={conda.package('terraform-provider-vault') / 'plugins'}")
        self.cluster.apply_policy(POLICY.replace("modify, ", ""))
        self.apply("")

        self.cluster.apply_policy(POLICY)
        self.configure('type = "ecdsa-p256"')
        for command in "apply", "destroy":
            self.assertIn("deletion_allowed", self.tofu(command, "-auto-approve", status=1))

        self.agent.data("POST", "db/keys/orders/rotate")
        self.configure("min_decryption_version = 2")
        self.assertIn("keymoot key revoke", self.tofu("apply", "-auto-approve", status=1))
        self.key_command("revoke", "orders", "--version", "1", "--yes")
        self.apply("min_decryption_version = 2")

        self.apply("min_decryption_version = 2\ndeletion_allowed = true")
        self.apply('type = "ecdsa-p256"\ndeletion_allowed = true')
        self.assertEqual(self.agent.data("GET", "db/keys/orders")["type"], "ecdsa-p256")

        self.tofu("destroy", "-auto-approve")
        self.assertEqual(self.agent.status("GET", "db/keys/orders"), 404)
