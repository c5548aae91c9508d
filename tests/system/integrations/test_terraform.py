# SPDX-License-Identifier: Apache-2.0
"""OpenTofu uses the agent through Vault's provider, with its default settings."""

import os
import subprocess

import pytest

from fixture import ClusterTest, conda
from fixture.agent import Agent
from fixture.environment import TIMEOUT_S

CONFIGURATION = """
terraform {
  required_providers {
    vault = { source = "registry.terraform.io/hashicorp/vault" }
  }
}

resource "vault_kv_secret_v2" "account" {
  mount               = "secret"
  name                = "shop/account"
  data_json           = jsonencode({ user = "shop" })
  delete_all_versions = true
}
"""


@pytest.mark.conda
@pytest.mark.minutes
class Terraform(ClusterTest):
    def tofu(self, *arguments):
        process = subprocess.run(
            [conda.program("tofu"), *arguments, "-no-color"],
            cwd=self.agent.directory,
            env={
                "PATH": os.environ["PATH"],
                "HOME": self.agent.directory,
                "VAULT_ADDR": self.agent.url(),
                "VAULT_TOKEN": self.agent.bearer_token(),
            },
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        self.assertEqual(process.returncode, 0, process.stdout + process.stderr)

    def test_it_creates_and_destroys_a_secret_without_skip_child_token(self):
        plugins = conda.package("terraform-provider-vault") / "plugins"
        cluster = self.start_cluster()
        cluster.new_token("db")
        self.agent = Agent(self, cluster).start(options=("--mount", "secret=db"))
        (self.agent.directory / "main.tf").write_text(CONFIGURATION)

        self.tofu("init", f"-plugin-dir={plugins}")
        self.tofu("apply", "-auto-approve")
        self.assertEqual(self.agent.read("shop/account"), {"user": "shop"})

        state = (self.agent.directory / "terraform.tfstate").read_text()
        self.assertNotIn(self.agent.bearer_token(), state)

        self.tofu("destroy", "-auto-approve")
        self.assertEqual(self.agent.status("GET", "db/data/shop/account"), 404)
