# SPDX-License-Identifier: Apache-2.0
"""The guides for the vault command, Vault's seal and cosign."""

import os
import re
import subprocess

import pytest
from fixture import BUILD, ClusterTest, conda, wait_until
from fixture.agent import Agent, VaultApi
from fixture.backup import restore, take_backup
from fixture.cluster import BASE_PORT
from fixture.environment import TIMEOUT_S
from fixture.vault import recipe

pytestmark = [pytest.mark.conda, pytest.mark.minutes]

POLICY = """
format: 1
rules:
  - {id: administrators, who: [operator/*, officer/*], allow: all}
  - {id: machine, who: client/app, token: db, allow: [%s]}
"""
VAULT_CONFIG = """
disable_mlock = true
storage "file" { path = "storage" }
listener "tcp" {
  address     = "%s:%d"
  tls_disable = true
}
"""


class SealedVault(VaultApi):
    def __init__(self, test, seal, script):
        self.test, self.script = test, script
        self.address = (test.agent.address[0], BASE_PORT + 95)
        self.directory = test.directory
        self.token = ""
        (self.directory / "vault.hcl").write_text(VAULT_CONFIG % self.address + seal)

    def bearer_token(self):
        return self.token

    def start(self):
        with open(self.directory / "log", "ab") as log:
            self.process = subprocess.Popen(
                ["bash", "-c", self.script], stdout=log, stderr=log, **self.test.shell
            )
        self.test.addCleanup(self.kill)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def wait_for_health(self, status):
        def has_status():
            self.test.assertIsNone(self.process.poll(), self.log())
            return self.status("GET", "sys/health") == status

        wait_until(has_status, f"Vault's health is {status}")


class Recipes(ClusterTest):
    HSM = False

    def set_up(self, actions, *blocks):
        """Starts an agent that has only `actions`, and returns the named blocks of the guides."""
        self.cluster = self.start_cluster(3, hsm=self.HSM)
        self.cluster.new_token("db")
        self.cluster.apply_policy(POLICY % actions)
        self.agent = Agent(self, self.cluster).start()
        self.directory = self.cluster.directory / "recipe"
        self.directory.mkdir()
        (self.directory / "bearer").write_text(self.agent.bearer_token())

        programs = [os.path.dirname(conda.program(name)) for name in ("vault", "cosign")]
        self.variables = {
            "PATH": ":".join([str(BUILD), os.environ["PATH"], *programs]),
            "HOME": self.directory,
            "KEYMOOT_CONF": self.cluster.config("officer/officer"),
            "HTTPS_PROXY": "http://127.0.0.1:1",  # keeps cosign from contacting Sigstore
        }
        self.shell = {"cwd": self.directory, "env": self.variables, "stdin": subprocess.DEVNULL}

        return [recipe(name, self.agent) for name in blocks]

    def point_clients_at_agent(self):
        self.variables["VAULT_ADDR"] = "http://%s:%d" % self.agent.address
        self.variables["VAULT_TOKEN"] = self.agent.bearer_token()
        self.variables["TRANSIT_SECRET_ENGINE_PATH"] = "db"

    def sh(self, script, error=None):
        """Returns the output. With `error`, the script must fail with that text."""
        command = ["bash", "-eo", "pipefail", "-c", script]
        process = subprocess.run(
            command, capture_output=True, text=True, timeout=TIMEOUT_S, **self.shell
        )
        self.assertEqual(process.returncode != 0, bool(error), script + process.stderr)
        self.assertIn(error or "", process.stdout + process.stderr)
        return process.stdout

    def test_the_vault_command_encrypts(self):
        (script,) = self.set_up("create, encrypt, decrypt", "transit.sh")
        self.point_clients_at_agent()
        order = "longer than a line of base64 " * 9
        (self.directory / "order.json").write_text(order)

        self.assertIn(order, self.sh(script))
        self.assertIn("orders", self.sh("vault list db/keys"))
        self.assertEqual(self.sh("vault read -field=type db/keys/orders"), "aes256-gcm96")

    def test_vault_unseals_itself(self):
        actions = "encrypt, decrypt"
        blocks = "seal-class.yaml", "seal-key.sh", "seal.hcl", "seal-start.sh", "seal-rotate.sh"
        classes, create, seal, start, rotate = self.set_up(actions, *blocks)
        self.cluster.apply_policy(POLICY % actions + classes)
        vault = SealedVault(self, seal, start)

        def restart_and_read():
            vault.kill()
            vault.start()
            vault.wait_for_health(200)
            self.assertEqual(vault.data("GET", "cubbyhole/a"), {"value": "kept"})

        self.sh(create)
        backup = take_backup(self.cluster)
        vault.start()
        vault.wait_for_health(501)
        output = self.sh("vault operator init -address http://%s:%d" % vault.address)
        vault.token = re.search(r"Root Token: (\S+)", output)[1]
        vault.wait_for_health(200)
        self.assertEqual(vault.status("POST", "cubbyhole/a", {"value": "kept"}), 204)

        self.cluster.leader().kill()
        restart_and_read()

        # Vault does not move to a version that no backup has.
        self.sh(rotate)
        restart_and_read()
        restore(self.cluster, backup)
        restart_and_read()

        self.sh(rotate)
        backup = take_backup(self.cluster)
        restart_and_read()

        # Vault now depends on the new version alone, which the backup has.
        restore(self.cluster, backup)
        self.sh("keymoot key revoke vault-seal --token db --version 1 --yes")
        restart_and_read()

        self.sh("keymoot key suspend vault-seal --token db")
        vault.kill()
        self.sh(start, error="suspended")

    def test_cosign_signs_and_verifies(self):
        blocks = [f"cosign-{step}.sh" for step in ("key", "sign", "verify", "rotate")]
        generate, sign, verify, rotate = self.set_up("create, rotate, sign", *blocks)
        self.point_clients_at_agent()
        (self.directory / "app.tar").write_text("release 1")

        def verify_with(path):
            return verify.replace("hashivault://releases", path)

        self.sh(generate)
        self.cluster.leader().kill()
        self.sh(sign + verify + verify_with("cosign.pub"))
        self.sh(rotate + verify)

        (self.directory / "app.tar").write_text("release 2")
        self.sh(verify, error="failed to verify")

        self.sh(sign + verify_with("cosign-2.pub"))
        self.sh(verify, error="failed vault verification")
        self.sh("VAULT_KEY_PREFIX=vault:v2: " + verify)


class RecipesWithAnHsm(Recipes):
    HSM = True
