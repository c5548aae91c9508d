# SPDX-License-Identifier: Apache-2.0
"""Deployment tools finish their jobs through the agent, with the actions that vault.md lists."""

import json
import os
import subprocess
import sys

import pytest

from fixture import ClusterTest, conda
from fixture.agent import Agent
from fixture.environment import TIMEOUT_S

POLICY = """
format: 1
rules:
  - {id: administrators, who: [operator/*, officer/*], allow: all}
  - {id: kv, who: client/app, token: db, allow: [export, create, rotate, modify, destroy]}
"""
CONFIGURATION = """
terraform {
  required_providers {
    vault = { source = "registry.terraform.io/hashicorp/vault" }
  }
}
provider "vault" {}
variable "value" {}

resource "vault_kv_secret_v2" "plain" {
  mount     = "db"
  name      = "plain"
  data_json = jsonencode({ a = var.value })
}
resource "vault_kv_secret_v2" "described" {
  mount               = "db"
  name                = "described"
  data_json           = jsonencode({ a = var.value })
  delete_all_versions = true
  custom_metadata {
    data = { owner = var.value }
  }
}
resource "vault_generic_secret" "generic" {
  path      = "db/generic"
  data_json = jsonencode({ a = var.value })
}
"""


class KvJobs(ClusterTest):
    def setUp(self):
        super().setUp()
        cluster = self.start_cluster()
        cluster.new_token("db")
        cluster.apply_policy(POLICY)
        self.agent = Agent(self, cluster).start()

    def execute(self, *command):
        process = subprocess.run(
            command,
            cwd=self.agent.directory,
            env={
                "PATH": os.environ["PATH"],
                "HOME": self.agent.directory,
                "LC_ALL": "C.UTF-8",
                "VAULT_ADDR": "http://%s:%d" % self.agent.address,
                "VAULT_TOKEN": self.agent.bearer_token(),
            },
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=3 * TIMEOUT_S,
        )
        self.assertEqual(process.returncode, 0, process.stdout + process.stderr)

    @pytest.mark.conda
    @pytest.mark.minutes
    def test_opentofu_creates_changes_and_destroys_secrets(self):
        tofu = conda.program("tofu")
        plugins = conda.package("terraform-provider-vault") / "plugins"
        names = "plain", "described", "generic"
        (self.agent.directory / "main.tf").write_text(CONFIGURATION)
        self.execute(tofu, "init", f"-plugin-dir={plugins}")

        for values in ("one", "two"), ("again",):
            for value in values:
                self.execute(tofu, "apply", "-auto-approve", f"-var=value={value}")
                self.assertEqual([self.agent.read(name) for name in names], [{"a": value}] * 3)
                metadata = self.agent.data("GET", "db/metadata/described")
                self.assertEqual(metadata["custom_metadata"], {"owner": value})

            self.execute(tofu, "plan", "-detailed-exitcode", f"-var=value={value}")
            self.execute(tofu, "destroy", "-auto-approve", f"-var=value={value}")
            for name in names:
                self.assertEqual(self.agent.status("GET", f"db/data/{name}"), 404)

    @pytest.mark.minutes
    @pytest.mark.program("ansible-community")  # of the package ansible, which has the collections
    def test_ansible_writes_and_deletes(self):
        def task(verb, path, **options):
            options |= {"engine_mount_point": "db", "path": path}
            return {f"community.hashi_vault.vault_kv2_{verb}": options}

        tasks = [
            task("write", "a", data={"n": 1}),
            task("write", "a", data={"n": 2}, cas=1),
            task("delete", "a", versions=[1]),
            task("get", "a"),
            task("write", "b", data={"n": 1}),
            task("delete", "b"),
            task("delete", "b"),
            task("delete", "missing"),
            task("write", "b", data={"n": 2}, read_before_write=True),
        ]
        play = {"hosts": "localhost", "gather_facts": False, "tasks": tasks}
        (self.agent.directory / "play.yaml").write_text(json.dumps([play]))
        self.execute(sys.executable, "-m", "ansible", "playbook", "play.yaml")

        for name in "a", "b":
            self.assertEqual(self.agent.status("GET", f"db/data/{name}?version=1"), 404)
            self.assertEqual(self.agent.read(name), {"n": 2})

    def test_the_requests_of_external_secrets_push_and_delete(self):
        """These follow PushSecret and DeleteSecret in its provider for Vault."""
        agent = self.agent
        owner = {"managed-by": "external-secrets"}

        def check_ownership():
            if agent.status("GET", "db/data/a") != 404:
                self.assertEqual(agent.data("GET", "db/metadata/a")["custom_metadata"], owner)

        for value in "one", "two":
            check_ownership()
            self.assertEqual(agent.status("PUT", "db/metadata/a", {"custom_metadata": owner}), 204)
            agent.write("a", a=value)
            self.assertEqual(agent.read("a"), {"a": value})

        check_ownership()
        for path in "db/data/a", "db/metadata/a":
            self.assertEqual(agent.status("DELETE", path), 204)
            self.assertEqual(agent.status("GET", path), 404)
