# SPDX-License-Identifier: Apache-2.0
"""Kubernetes' own API server stores Secrets through the agent, and vouches for a pod.

It takes long to start, so each back end has one test with all the steps. fixture/conda.py gets the
programs.
"""

import base64
import json
import os
import re
import secrets
import subprocess

import pytest

from fixture import ClusterTest, wait_until
from fixture.agent import write_private
from fixture.backup import restore, take_backup
from fixture.child import MODULE, tool_environment
from fixture.environment import SOURCE, TIMEOUT_S
from fixture.issuer import fetching_from
from fixture.kms import SOCKET, KmsAgent, merge, snippet, with_kms
from fixture.kubernetes import API_PORT, ISSUER, START_TIMEOUT_S, Kubernetes

pytestmark = [pytest.mark.conda, pytest.mark.minutes]

SHOP = "/api/v1/namespaces/shop"


class ApiServer(ClusterTest):
    def set_up(self, hsm):
        self.cluster = self.start_cluster(3, hsm=hsm, policy=with_kms())
        self.agent = KmsAgent(self, self.cluster).start()
        self.values = {}

        encryption = snippet("encryption.yaml").replace(SOCKET, str(self.agent.socket))
        host = self.cluster.servers[0].address[0]
        self.kube = Kubernetes(self, host, self.cluster.directory, encryption)
        self.kube.start()
        self.kube.wait_for("/readyz")

        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        namespace = {"metadata": {"name": "shop", "labels": labels}}
        self.kube.call("POST", "/api/v1/namespaces", namespace)

    # --- Secrets ---

    def store(self, name):
        self.values[name] = secrets.token_hex()
        secret = {"metadata": {"name": name}, "stringData": {"password": self.values[name]}}
        self.kube.call("POST", f"{SHOP}/secrets", secret)
        return self.key_version(name)

    def store_again(self, name):
        """Does what `kubectl get | kubectl replace` does."""
        path = f"{SHOP}/secrets/{name}"
        self.kube.call("PUT", path, self.kube.call("GET", path))

    def key_version(self, name):
        stored = self.kube.stored(f"secrets/shop/{name}")
        self.assertTrue(stored.startswith(b"k8s:enc:kms:v2:keymoot:"), stored)
        return int(re.search(rb"[0-9a-f]{32}:v(\d+):[0-9a-f]{16}", stored)[1])

    def check_secrets(self):
        found = {
            item["metadata"]["name"]: base64.b64decode(item["data"]["password"]).decode()
            for item in self.kube.call("GET", f"{SHOP}/secrets")["items"]
        }
        self.assertEqual(found, self.values)

    def check_no_plaintext(self):
        # A ConfigMap is not encrypted, and shows that the search would find a value.
        marker = secrets.token_hex()
        config = {"metadata": {"name": "plain"}, "data": {"marker": marker}}
        self.kube.call("POST", f"{SHOP}/configmaps", config)
        self.assertTrue(self.kube.is_on_disk(marker.encode()))

        for value in self.values.values():
            self.assertFalse(self.kube.is_on_disk(value.encode()))
            self.assertFalse(self.kube.is_on_disk(base64.b64encode(value.encode())))

    def count_versions(self):
        """Returns the number of objects that etcd has under each version."""
        output = self.kube.shell(snippet("count.sh", "reference/kubernetes.md"))
        lines = re.findall(r"(\d+) \w+:v(\d+)", output)
        return {int(version): int(count) for count, version in lines}

    def store_until_counted(self, names, counts):
        def is_done():
            self.kube.request("GET", "/healthz/kms-providers")  # sooner than its own poll
            for name in names:
                self.store_again(name)
            return self.count_versions() == counts

        wait_until(is_done, f"etcd has the versions {counts}")

    def revoke_first_version(self):
        """The API server has been restarted since the rotation."""
        self.assertEqual(self.count_versions(), {1: 1, 2: 3})
        self.kube.shell(snippet("store-again.sh"))
        self.assertEqual(self.count_versions(), {2: 4})
        self.agent.as_officer("keymoot key revoke etcd --token kubernetes --version 1 --yes")

    def rescue_lost_version(self):
        """The API server has forgotten the seeds, so only its watch cache has the Secrets."""
        self.kube.reload_encryption()
        wait_until(
            lambda: self.kube.request("GET", f"{SHOP}/secrets/old")[0] == 500,
            "a Secret cannot be read from etcd",
            START_TIMEOUT_S,
        )
        with self.assertRaises(subprocess.CalledProcessError):
            self.kube.shell(snippet("store-again.sh"))

        steps = [snippet(name, "reference/kubernetes.md") for name in ("save.sh", "rescue.sh")]
        self.kube.shell("\n".join(steps))
        self.assertEqual(self.count_versions(), {2: 4})

    def restart_without_agent(self):
        self.agent.stop()
        self.kube.wait_for("/healthz/kms-providers", 500)
        self.check_secrets()
        self.agent.start()
        self.kube.wait_for("/healthz/kms-providers")

        self.agent.stop()
        self.kube.kill()
        self.kube.start()
        self.kube.wait_for("/readyz/kms-providers", 500)

        self.agent.start()
        self.kube.wait_for("/readyz")

    # --- pods ---

    def create_pods(self):
        """Applies the samples, and creates a pod of each Deployment, as its controller would."""
        self.kube.shell(snippet("start.sh", "guides/pods.md"))
        self.kube.shell("kubectl -n shop create serviceaccount other")

        for name in "module", "vault-api":
            created = json.loads(self.kube.shell(f"kubectl -n shop apply -o json -f {name}.yaml"))

            # The security level is enforced only for pods.
            pod = created["spec"]["template"] | {"metadata": {"name": name}}
            self.kube.call("POST", f"{SHOP}/pods", pod)

        del pod["spec"]["securityContext"]
        self.assertIn("violates PodSecurity", self.kube.request("POST", f"{SHOP}/pods", pod)[1])

    def trust_issuer(self):
        """Follows docs/guides/pods.md."""
        page = (SOURCE / "docs/guides/pods.md").read_text()
        addition = re.search(r"(?s)```yaml\n(.*?)```", page)[1]
        path = re.search(r"keys_url: https://[^/]*(.*)", addition)[1]
        settings = {
            "keys_url": f"https://{self.kube.host}:{API_PORT}{path}",
            "keys_ca": self.kube.shell(f"base64 -w0 {self.kube.directory}/apiserver.crt"),
        }

        self.kube.shell(snippet("publish.sh", "guides/pods.md"))
        self.cluster.apply_policy(merge(with_kms(), fetching_from(addition, settings)))

        self.agent.as_officer(re.search(r"(?s)```sh\n(.*?)```", page)[1])

    def enroll(self, account="web", audience="keymoot", pod=None):
        """Requests a token as the kubelet does. Returns the path of the new client.conf."""
        spec = {"audiences": [audience], "expirationSeconds": 3600}
        if pod:
            spec["boundObjectRef"] = {"apiVersion": "v1", "kind": "Pod", "name": pod}
        reply = self.kube.call("POST", f"{SHOP}/serviceaccounts/{account}/token", {"spec": spec})

        directory = self.cluster.directory / secrets.token_hex(4)
        jwt = directory.with_suffix(".jwt")
        write_private(jwt, reply["status"]["token"].encode())

        options = ["--jwt", jwt, "--ca", self.cluster.directory / "pki/ca.crt", "--dir", directory]
        for server in self.cluster.servers:
            options += ["--server", "%s=%s:%d" % (server.name, *server.address)]
        self.cluster.run_offline("enroll", *options)
        return directory / "client.conf"

    def sign(self, config):
        """Signs through the module without a PIN, and verifies with the current public key."""

        def run(*command, **variables):
            options = {"env": os.environ | variables, "stdin": subprocess.DEVNULL}
            subprocess.run(command, cwd=config.parent, check=True, timeout=TIMEOUT_S, **options)

        public = self.cluster.run("key", "public", "signer", "--token", "web", config=config)
        shown = self.cluster.run("key", "list", "signer", "--token", "web", "--json", config=config)
        (config.parent / "public").write_text(public)

        tool = ["pkcs11-tool", "--module", MODULE, "--token-label", "web", "--login", "--sign"]
        tool += ["--id", json.loads(shown)["keys"][0]["id"], "--mechanism", "ECDSA-SHA256"]
        tool += ["--signature-format", "openssl", "-i", "ca.crt", "-o", "signature"]
        run(*tool, KEYMOOT_CONF=str(config), **tool_environment())
        run("openssl", "dgst", "-sha256", "-verify", "public", "-signature", "signature", "ca.crt")
        return public

    def check_pods(self, first_pod, first_key):
        self.agent.as_officer("keymoot key rotate signer --token web")
        self.agent.as_officer("keymoot key promote signer --token web")
        self.assertNotEqual(self.sign(first_pod), first_key)
        self.sign(self.enroll(pod="vault-api"))

        with self.assertRaisesRegex(AssertionError, "audience"):
            self.enroll(audience=ISSUER)
        with self.assertRaisesRegex(AssertionError, "claims"):
            self.enroll("other")

        signers = {record["workload"] for record in self.cluster.final_audit_records("use.sign")}
        self.assertEqual(signers, {"shop/module", "shop/vault-api"})

    # --- the tests ---

    def check(self, hsm):
        self.set_up(hsm)
        self.assertEqual(self.store("old"), 1)
        self.assertEqual(self.store("rewritten"), 1)

        self.create_pods()
        self.trust_issuer()
        pod = self.enroll(pod="module")
        public_key = self.sign(pod)

        # The server stays down until the restore.
        self.cluster.leader().kill()
        self.agent.rotate()
        self.store_until_counted(["rewritten"], {1: 1, 2: 1})
        self.assertEqual(self.store("new"), 2)

        self.restart_without_agent()
        self.assertEqual(self.key_version("old"), 1)
        self.assertEqual(self.store("newest"), 2)
        self.check_secrets()
        self.check_no_plaintext()
        self.revoke_first_version()

        backup = take_backup(self.cluster)
        self.agent.rotate()
        self.store_until_counted(self.values, {3: 4})
        self.check_pods(pod, public_key)

        restore(self.cluster, backup)  # loses version 3
        self.rescue_lost_version()

        # Only a start shows that nothing needs the revoked or the lost version.
        self.kube.kill()
        self.kube.start()
        self.kube.wait_for("/readyz")
        self.check_secrets()

    def test_with_the_built_in_back_end(self):
        self.check(hsm=False)

    def test_with_hsms(self):
        self.check(hsm=True)
