# SPDX-License-Identifier: Apache-2.0
"""The Helm chart, with real kubelets, as its guide and its reference describe it.

A cluster takes minutes to start, so one test has most steps.
"""

import base64
import contextlib
import gzip
import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import threading

import pytest

from fixture import conda
from fixture.child import MODULE
from fixture.container import build_archive
from fixture.environment import SOURCE, TIMEOUT_S, wait_until
from fixture.kms import snippet
from fixture.kubelets import PAUSE_IMAGE, ZONES, Kubelets
from fixture.kubernetes import START_TIMEOUT_S
from .guide_case import GUIDE, REFERENCE, ContainerTest

pytestmark = [
    pytest.mark.conda,
    pytest.mark.minutes,
    pytest.mark.namespaces,
    pytest.mark.no_sanitizer,
    pytest.mark.program("umoci", "crun", "containerd", "nginx"),
]

IMAGE = "registry.example.com/keymoot-server"
SOFTHSM = "/usr/lib/softhsm/libsofthsm2.so"
NAMESPACE = "/api/v1/namespaces/keymoot"
SERVERS = ["keymoot-0", "keymoot-1", "keymoot-2"]
ADMIN = "kubectl -n keymoot exec deploy/keymoot-admin --"
LOGIN = f"--config web/client.conf --pin-file web/web.pin --timeout {TIMEOUT_S}"

CREATE_SITE = f"""
keymoot key create www --algorithm ec-p256 {LOGIN}
keymoot key csr www --san DNS:www.example.com --out www.csr {LOGIN}
keymoot key uri www --pin-source $PWD/web/web.pin --pem --out www.pem {LOGIN}
openssl req -x509 -newkey ed25519 -noenc -subj /CN=trial -keyout trial.key -out trial.crt
openssl x509 -req -in www.csr -copy_extensions copy -CA trial.crt -CAkey trial.key >www.crt
"""

NGINX = """
daemon off; user root; pid nginx.pid; env OPENSSL_CONF; env KEYMOOT_CONF;
events {}
http {
    access_log off;
    server {
        listen 127.0.0.1:8443 ssl;
        ssl_certificate www.crt;
        ssl_certificate_key www.pem;
        return 200;
    }
}
"""

CREATE_HSM = f"""
cp {SOFTHSM} .
mkdir tokens
echo "directories.tokendir = $PWD/tokens" >softhsm2.conf
SOFTHSM2_CONF=softhsm2.conf softhsm2-util --init-token --free --label keymoot \
    --so-pin 87654321 --pin 12345678
echo "directories.tokendir = /opt/hsm/tokens" >softhsm2.conf
chown -R 65532 .
"""


class Site:
    """nginx with a key of the cluster, and a visitor who makes a handshake every 0.1 s."""

    def __init__(self, test):
        directory = test.directory
        test.shell(CREATE_SITE)
        provider = (SOURCE / "contrib/openssl.cnf.in").read_text()
        (directory / "openssl.cnf").write_text(re.sub(r"@pkglibdir@.*", str(MODULE), provider))
        (directory / "nginx.conf").write_text(NGINX)

        command = ["setpriv", "--pdeathsig", "TERM", "nginx", "-p", directory]
        command += ["-c", "nginx.conf", "-e", "nginx.log"]
        variables = {"OPENSSL_CONF": "openssl.cnf", "KEYMOOT_CONF": "web/client.conf"}
        variables = {name: str(directory / path) for name, path in variables.items()}
        nginx = test.enterContext(subprocess.Popen(command, env=os.environ | variables))
        test.addCleanup(nginx.terminate)

        self._context = ssl.create_default_context(cafile=directory / "trial.crt")
        self._context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self._log = directory / "nginx.log"
        self.await_answer()

    def _handshake(self):
        with socket.create_connection(("127.0.0.1", 8443), TIMEOUT_S) as plain:
            self._context.wrap_socket(plain, server_hostname="www.example.com").close()

    def await_answer(self):
        def answers():
            with contextlib.suppress(OSError):
                self._handshake()
                return True

        wait_until(answers, "nginx answers")

    @contextlib.contextmanager
    def visited(self):
        """Fails the test if a handshake fails during the block or directly after it."""
        has_ended = threading.Event()
        failures = []

        def visit():
            while not has_ended.wait(0.1):
                try:
                    self._handshake()
                except OSError as error:
                    failures.append(error)

        visitor = threading.Thread(target=visit)
        visitor.start()
        try:
            yield
        finally:
            has_ended.set()
            visitor.join()

        assert not failures, f"{failures}\n{self._log.read_text()}"
        self._handshake()


class Chart(ContainerTest):
    def start_kubernetes(self, *image_options):
        names = {f"{IMAGE}:1": None, f"{IMAGE}:2": None, PAUSE_IMAGE: ["sleep", "infinity"]}
        images = build_archive(self.directory, names, *image_options)
        kubectl = conda.package("kubernetes-client") / "bin/kubectl"
        self.kube = Kubelets(self, self.directory, images)
        self.disks = [self.kube.add_volume(zone) for zone in ZONES]

        self.add_program("helm", conda.program("helm"))
        self.add_program("kubectl", kubectl)
        self.variables["KUBECONFIG"] = str(self.kube.kubeconfig)
        self.addCleanup(self.print_state)

        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        namespace = {"metadata": {"name": "keymoot", "labels": labels}}
        self.kube.call("POST", "/api/v1/namespaces", namespace)

    def print_state(self):
        """Adds to the output that is shown if the test fails."""
        script = """
        kubectl -n keymoot get pods,pvc,jobs -o wide
        kubectl -n keymoot events --types=Warning | tail -n 20
        for pod in $(kubectl -n keymoot get pods -o name); do
            for name in label configure server setup backup; do
                kubectl -n keymoot logs $pod -c $name --prefix --tail 15 2>/dev/null || true
            done
        done
        tail -n 15 kubernetes/*/kubelet.log
        """
        print(self.shell(script))

    def pod(self, name):
        return self.kube.call("GET", f"{NAMESPACE}/pods/{name}")

    def zone_of(self, name):
        return self.pod(name)["metadata"]["labels"]["topology.kubernetes.io/zone"]

    def secrets(self):
        """The content of each file, by SECRET/FILE."""
        found = self.kube.call("GET", f"{NAMESPACE}/secrets?fieldSelector=type=Opaque")["items"]
        return {
            f"{secret['metadata']['name']}/{name}": base64.b64decode(value)
            for secret in found
            for name, value in secret["data"].items()
        }

    def await_servers(self):
        script = "kubectl -n keymoot get statefulset keymoot -o jsonpath={.status.readyReplicas}"
        wait_until(lambda: self.shell(script) == "3", "all servers are ready", START_TIMEOUT_S)

    def await_log(self, source, text):
        command = f"kubectl -n keymoot logs --tail 20 {source} || true"
        wait_until(lambda: text in self.shell(command), f"{source} logs {text}", START_TIMEOUT_S)

    def status(self):
        return json.loads(self.shell(f"{ADMIN} keymoot cluster status --json 2>/dev/null"))

    def create_claim(self, name):
        path = self.kube.add_volume("a")
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        claim = {"metadata": {"name": name}, "spec": spec | {"volumeName": path.name}}
        self.kube.call("POST", f"{NAMESPACE}/persistentvolumeclaims", claim)
        return path

    def discard_volume(self, name):
        self.disks.append(self.kube.add_volume(self.zone_of(name)))
        self.shell(snippet("discard.sh", GUIDE).replace("keymoot-2", name))

    def replace(self):
        self.follow("replace.sh")
        self.await_log("job/replace", "each server is a voter")
        self.shell("kubectl -n keymoot delete job replace")
        self.await_servers()

    # --- the steps ---

    def check_where_the_keys_are(self):
        """Searches what each server's container has mounted, and the volumes."""
        keys = {name: text for name, text in self.secrets().items() if name.endswith(".key")}

        for name in SERVERS:
            script = "grep -Rsh '' /etc/keymoot /run /var/run /tmp; true"
            seen = self.shell(f'kubectl -n keymoot exec {name} -c server -- sh -c "{script}"')
            self.assertEqual(
                {key for key, text in keys.items() if text.decode().strip() in seen},
                {"keymoot-master-key/master.key", f"keymoot-servers/{name}.key"},
            )

            volumes = self.pod(name)["spec"]["volumes"]
            self.assertNotRegex(json.dumps(volumes), "keymoot-ca|keymoot-admin|serviceAccountToken")
            self.assertNotRegex(self.shell(f"kubectl -n keymoot logs {name}"), "(?i)sandbox|landl")

        stored = [path for disk in self.disks for path in disk.rglob("*") if path.is_file()]
        self.assertIn("raft.db", [path.name for path in stored])
        for path in stored:
            self.assertFalse(any(key.strip() in path.read_bytes() for key in keys.values()), path)

    def evict_one_server(self):
        def evict(name):
            path = f"{NAMESPACE}/pods/{name}/eviction"
            body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
            return self.kube.request("POST", path, body)[0]

        def is_back():
            status, text = self.kube.request("GET", f"{NAMESPACE}/pods/keymoot-0")
            return status == 200 and json.loads(text)["status"].get("podIP", address) != address

        address = self.pod("keymoot-0")["status"]["podIP"]
        wait_until(lambda: evict("keymoot-0") == 201, "the budget allows an eviction")
        self.assertEqual(evict("keymoot-1"), 429)
        wait_until(is_back, "the pod has a new address")
        self.await_servers()

    def back_up(self):
        backups = self.create_claim("backups")
        self.follow("save.sh")
        log = self.follow("back-up.sh")
        self.assertRegex(log, r"backed up: +yes\n$")
        self.assertRegex(self.paste("back-up.sh"), r"carol.crt:.*\n$")
        shutil.copy(*backups.glob("*.kmb"), self.directory / "monday.kmb")
        (export,) = backups.glob("audit/*.jsonl.gz")
        self.assertIn(b'"identity.invite"', gzip.decompress(export.read_bytes()))

        self.variables["fingerprint"] = re.search(r"fingerprint: +(\w+)", log)[1]
        for name in "alice", "bob":
            self.shell(f"keymoot backup share monday.kmb --key-file pki/{name}.key >>shares")

        options = "--reset-then-reuse-values --set backup.quorum=3"
        upgrade = f"! helm upgrade keymoot contrib/containers/chart -n keymoot {options}"
        self.assertIn("needs more than backup.quorum", self.shell(upgrade))

    def upgrade(self):
        self.follow("upgrade.sh")
        for name in SERVERS:
            self.assertEqual(self.pod(name)["spec"]["containers"][0]["image"], f"{IMAGE}:2")

    def lose_the_leaders_zone_and_volume(self):
        (lost,) = [server["name"] for server in self.status()["servers"] if server["leader"]]
        node = self.kube.nodes[self.zone_of(lost)]
        node.cut_power()

        budget = "kubectl -n keymoot get pdb keymoot -o jsonpath={.status.currentHealthy}"
        wait_until(lambda: self.shell(budget) == "2", "Kubernetes has noticed", START_TIMEOUT_S)

        self.discard_volume(lost)
        node.start()
        self.await_log(f"{lost} -c configure", f"{lost} has lost its volume")
        self.assertEqual([path.name for path in self.disks[-1].iterdir()], ["id.new"])

        self.replace()
        self.check_voters(self.status(), dict(zip(SERVERS, [1, 2, 3])) | {lost: 4})

    def reinstall(self):
        """Without its Secrets, the cluster waits for them. With them, it continues."""
        secrets = self.secrets()

        # Helm's own --wait sometimes fails at once, while the StatefulSet is being deleted.
        self.shell("helm uninstall keymoot -n keymoot")
        pods = "kubectl -n keymoot get pods -l app.kubernetes.io/instance=keymoot -o name"
        wait_until(lambda: not self.shell(pods), "the pods are gone", START_TIMEOUT_S)
        self.assertEqual(self.secrets(), secrets)

        self.follow("save.sh")
        self.shell("kubectl -n keymoot delete secrets -l app.kubernetes.io/instance=keymoot")
        self.shell(snippet("install.sh", GUIDE).replace("--wait", ""))
        self.await_log("-l app.kubernetes.io/component=setup", "the cluster's keys are missing")
        self.assertEqual(self.secrets(), {})

        self.shell("kubectl -n keymoot create -f keymoot-secrets.json")
        self.await_servers()
        self.assertEqual(self.secrets(), secrets)

    def rotate_master_key(self):
        def install(files):
            patch = json.dumps({"stringData": files, "data": {"master.key.next": None}})
            self.shell(f"kubectl -n keymoot patch secret keymoot-master-key -p '{patch}'")

        self.shell(f"! {ADMIN} keymoot master-key rotate --generate")
        self.shell("keymoot pki master-key --out new.key")
        key = (self.directory / "new.key").read_text()

        install({"master.key.next": key})
        rotate = f"{ADMIN} keymoot master-key rotate; echo status $?"
        wait_until(lambda: "status 0" in self.shell(f"set +e; {rotate}"), "the key is rotated")
        install({"master.key": key})

    def lose_all_volumes_and_restore(self):
        for name in SERVERS:
            self.discard_volume(name)
        for name in SERVERS:
            self.await_log(f"{name} -c configure", f"{name} has lost its volume")

        # The master key has been rotated since the backup.
        restore = snippet("restore.sh", REFERENCE)
        self.assertIn("is not the master key", self.shell(f"set +e; {restore}\ntrue"))
        self.follow("master-key.sh", REFERENCE)
        again = restore[restore.rindex("kubectl") :]
        wait_until(lambda: "of 1" in self.shell(f"set +e; {again}\ntrue"), "it is restored")
        self.review_and_replace()

    def review_and_replace(self):
        self.await_log("keymoot-0 -c server", "listens at")
        self.follow("review.sh", REFERENCE)
        self.replace()

    def lose_two_volumes_and_recover(self):
        for name in SERVERS[1:]:
            self.discard_volume(name)
        self.follow("recover.sh", REFERENCE)
        self.review_and_replace()

    def check_that_another_namespace_refuses_the_secrets(self):
        self.shell("kubectl create ns drill; kubectl -n drill create -f keymoot-secrets.json")
        for name in "install.sh", "replace.sh":
            self.shell(snippet(name, GUIDE).replace("-n keymoot", "-n drill").replace("--wait", ""))

        # This Job gets an empty directory in place of a claim.
        job = "kubectl -n drill create job --from=cronjob/keymoot-backup b --dry-run=client -o json"
        edit = '.spec.template.spec.volumes[0] = {name: "backups", emptyDir: {}}'
        self.shell(f"{job} | jq '{edit}' | kubectl -n drill create -f -")

        for source in "job/replace", "job/b", "deploy/keymoot-admin -c home":
            self.await_log(f"-n drill {source}", "servers elsewhere")
        self.shell("kubectl delete namespace drill")

    def drill_in_another_namespace(self):
        def in_drill(name, page=REFERENCE):
            return snippet(name, page).replace("-n keymoot", "-n drill")

        for zone in ZONES:
            self.kube.add_volume(zone)
        keys = '.items |= map(select(.metadata.name | test("-(ca|master-key)$")))'
        self.shell("kubectl create ns drill")
        self.shell(f"jq '{keys}' keymoot-secrets.json | kubectl -n drill create -f -")
        self.shell(in_drill("install.sh", GUIDE).replace("--wait", ""))
        self.await_log("-n drill keymoot-0 -c configure", "waiting for the keys")

        restore = in_drill("restore.sh")
        self.assertIn("a second cluster", self.shell(f"set +e; {restore}\ntrue"))
        self.shell(restore[restore.rindex("kubectl") :].replace("<", "--ignore-running <"))
        self.await_log("-n drill keymoot-0 -c server", "listens at")
        self.shell(in_drill("review.sh"))
        self.shell(in_drill("replace.sh", GUIDE))
        self.await_log("-n drill job/replace", "each server is a voter")

        admin = ADMIN.replace("-n keymoot", "-n drill")
        self.shell("kubectl -n drill rollout status deploy/keymoot-admin")
        self.assertIn("web", self.shell(f"{admin} keymoot token list"))
        self.shell("kubectl delete namespace drill")

    def enroll(self):
        self.shell(snippet("enroll.sh", GUIDE).replace("--dir /etc/keymoot", "--dir web"))

    # --- the tests ---

    def test_nginx_is_served_through_an_upgrade_and_the_loss_of_a_zone(self):
        self.start_kubernetes()
        self.follow("install.sh")
        self.follow("status.sh")
        zones = {server["name"]: server["zone"] for server in self.status()["servers"]}
        self.assertEqual(zones, {name: self.zone_of(name) for name in SERVERS})
        self.assertCountEqual(zones.values(), ZONES)
        self.check_where_the_keys_are()

        secrets = self.secrets()
        self.enroll()
        site = Site(self)
        with site.visited():
            self.evict_one_server()
            self.back_up()
        with site.visited():
            self.upgrade()
        self.assertEqual(self.secrets(), secrets)

        with site.visited():
            self.lose_the_leaders_zone_and_volume()

        self.rotate_master_key()
        self.reinstall()
        site.await_answer()

    def test_the_keys_outlast_the_loss_of_two_volumes_and_then_of_all(self):
        self.start_kubernetes()
        self.follow("install.sh")
        self.enroll()
        self.shell(f"keymoot key create data --algorithm aes-256 {LOGIN}")
        self.shell(f"echo some text | keymoot encrypt --key data {LOGIN} >encrypted")

        self.lose_two_volumes_and_recover()
        self.check_voters(self.status(), {"keymoot-0": 1, "keymoot-1": 4, "keymoot-2": 5})
        self.back_up()
        self.assertIn("Invited officer/chi", self.follow("unpack.sh", REFERENCE))
        self.check_that_another_namespace_refuses_the_secrets()
        self.drill_in_another_namespace()
        self.check_voters(self.status(), {"keymoot-0": 1, "keymoot-1": 4, "keymoot-2": 5})
        self.rotate_master_key()

        self.lose_all_volumes_and_restore()
        self.check_voters(self.status(), {"keymoot-0": 1, "keymoot-1": 4, "keymoot-2": 5})
        self.assertIn("some text", self.shell(f"keymoot decrypt encrypted {LOGIN}"))

    def test_the_servers_use_an_hsm_library_in_a_volume(self):
        self.start_kubernetes("--add", "/usr/lib/x86_64-linux-gnu/libstdc++.so.6")
        hsm = self.directory / "hsm"
        hsm.mkdir()
        self.shell(f"cd hsm; {CREATE_HSM}")

        spec = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}
        volume = spec | {"capacity": {"storage": "1Gi"}, "hostPath": {"path": str(hsm)}}
        claim = spec | {"resources": {"requests": {"storage": "1Gi"}}}
        name = {"metadata": {"name": "hsm"}}
        self.kube.call("POST", "/api/v1/persistentvolumes", name | {"spec": volume})
        self.kube.call("POST", f"{NAMESPACE}/persistentvolumeclaims", name | {"spec": claim})
        self.shell("kubectl -n keymoot create secret generic hsm-pin --from-literal pin=12345678")

        (self.directory / "hsm.yaml").write_text(snippet("hsm.yaml", REFERENCE))
        options = "-f hsm.yaml --set failureDomain=node"
        self.shell(snippet("install.sh", GUIDE).replace("--wait", options))
        for name in SERVERS:
            self.await_log(f"{name} -c server", "listens at")
        self.follow("hsm-init.sh", REFERENCE)
        self.await_servers()

        self.enroll()
        self.shell(f"keymoot key create data --algorithm aes-256 {LOGIN}")
        self.assertRegex(self.shell(f"keymoot key show data {LOGIN}"), "Back end: +hsm")
        zones = [server["zone"] for server in self.status()["servers"]]
        self.assertCountEqual(zones, [f"node-{zone}" for zone in ZONES])
