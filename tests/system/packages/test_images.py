# SPDX-License-Identifier: Apache-2.0
"""The images of contrib/build-images, and the manifests in contrib/kubernetes."""

import re
import subprocess
import tempfile
from pathlib import Path

import pytest
import yaml

from fixture import BUILD, ClusterTest, wait_until
from fixture.cluster import BASE_PORT, Cluster
from fixture.container import Container, Image
from fixture.environment import SOURCE
from fixture.pod import PodTest

pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.no_sanitizer,
    pytest.mark.program("umoci", "crun", "pkcs11-tool"),
    pytest.mark.xdist_group("images"),
]

SOFTHSM = "/usr/lib/softhsm/libsofthsm2.so"
VOLUME = "/var/lib/keymoot"

READ_SECRET = r"""
address=${VAULT_ADDR#http://}
exec 3<>/dev/tcp/${address/://}
printf 'GET /v1/web/data/password HTTP/1.0\r\nX-Vault-Token: %s\r\n\r\n' "$VAULT_TOKEN" >&3
cat <&3
"""

SIGN = """
echo text | pkcs11-tool --module /usr/lib/keymoot/keymoot-pkcs11.so \
    --sign --mechanism ECDSA-SHA256 --output-file /dev/null
echo signed
"""

CREATE_HSM = f"""
umask 077
mkdir tokens
echo 'directories.tokendir = {VOLUME}/tokens' >softhsm2.conf
echo 12345678 >hsm.pin
SOFTHSM2_CONF=softhsm2.conf pkcs11-tool --module {SOFTHSM} --slot 0 \
    --init-token --label keymoot --so-pin 87654321 --init-pin --pin 12345678
"""

images = {}


@pytest.fixture(scope="module", autouse=True)
def build_images():
    with tempfile.TemporaryDirectory(prefix="keymoot-test.") as directory:
        layout = Path(directory) / "layout"
        added = ["--add", SOFTHSM, "--add", "/usr/bin/pkcs11-tool"]
        subprocess.check_call([SOURCE / "contrib/build-images", "--from", BUILD, *added, layout])
        images.update({name: Image(layout, name) for name in ("keymoot-tools", "keymoot-server")})

        # This one stands for an application's image: it has pkcs11-tool, but not the module.
        images["web"] = images["keymoot-server"]
        yield


class Server(ClusterTest):
    def setUp(self):
        cluster = Cluster(1)
        self.addCleanup(cluster.close)
        self.address = cluster.servers[0].address
        self.volume = cluster.directory

        # A new volume, and the reference's commands for it.
        self.volume.chmod(0o777)
        page = (SOURCE / "docs/reference/install.md").read_text()
        script = re.search(r"`(chown 65532.*)`", page)[1]
        subprocess.check_call(["sh", "-ec", script.replace(VOLUME, str(self.volume))])

    def image(self):
        return images["keymoot-server"]

    def container(self, *command):
        return Container(self, self.image(), command, [(self.volume, VOLUME, "rw")])

    def shell(self, script):
        passphrase = "export KEYMOOT_PASSPHRASE_FILE=env:TYPED TYPED='a long passphrase'; "
        return self.container("sh", "-ec", passphrase + script).output()

    def create(self, options=""):
        page = (SOURCE / "docs/reference/install.md").read_text().replace("\\\n", "")
        command = re.search(r"keymoot cluster create .*--dir.*", page)[0]
        host, port = self.address
        ports = f"--port {port} --peer-port {port + 1}"
        self.shell(f"{command.replace('192.0.2.1', host)} {ports} {options}")

    def check_that_a_key_survives_a_restart(self, children):
        server = self.container()
        self.shell(
            "keymoot identity invite client/web --token web --create-token --timeout 60 "
            "--config admin/officer.conf; keymoot enroll web.invitation --dir web"
        )
        login = "--config web/client.conf --pin-file web/web.pin --timeout 60"
        self.shell(f"keymoot key create data --algorithm aes-256 {login}")
        self.shell(f"echo some text | keymoot encrypt --key data {login} >encrypted")

        pids = {name: pid for pid, name in server.processes()}
        for name in children:
            self.assertIn("Seccomp:\t2", Path(f"/proc/{pids[name]}/status").read_text())
        self.assertNotRegex(server.stop(), "(?i)warn.*(sandbox|landlock)")

        self.container()
        self.assertIn("some text", self.shell(f"keymoot decrypt encrypted {login}"))
        return self.shell(f"keymoot key show data {login}")

    @pytest.mark.landlock
    def test_the_server_runs_with_its_sandbox(self):
        self.create()
        self.assertNotIn("hsm", self.check_that_a_key_survives_a_restart(["keymoot-keys"]))

    @pytest.mark.landlock
    def test_the_server_uses_an_added_hsm_library(self):
        self.shell(CREATE_HSM)
        self.create(
            f"--hsm-preset softhsm --hsm-library {SOFTHSM} --hsm-token keymoot "
            f"--hsm-pin-file hsm.pin --hsm-env SOFTHSM2_CONF={VOLUME}/softhsm2.conf "
            "--hsm-set min_hsms=1"
        )
        server = self.container()
        self.shell("keymoot token list --config admin/officer.conf --timeout 60")
        self.shell("keymoot hsm init --server-config server.conf")
        server.stop()

        self.assertIn("hsm", self.check_that_a_key_survives_a_restart(["keymoot-hsm"]))


def manifest(name, replacements):
    text = (SOURCE / "contrib/kubernetes" / name).read_text()
    for old, new in replacements.items():
        text = text.replace(old, new)
    return yaml.safe_load(text)


class Manifests(PodTest):
    """Does a kubelet's work. Pods share the machine's network, so the agent gets --listen."""

    def create_volume(self, volume):
        path = self.cluster.directory / f"volume-{volume['name']}"
        path.mkdir()
        path.chmod(0o777)

        if "configMap" in volume:
            text = manifest("config.yaml", {})["data"]["client.conf"].partition("[servers]")[0]
            real = self.cluster.config("client/app").read_text()
            text = text.replace("cluster = prod", re.search(r"cluster = .*", real)[0])
            (path / "client.conf").write_text(text + real[real.index("[servers]") :])
            (path / "ca.crt").write_text(self.ca.read_text())
        for source in volume.get("projected", {}).get("sources", []):
            token = source["serviceAccountToken"]
            self.issuer.write(path / token["path"], aud=[token["audience"]])

        for file in path.iterdir():
            file.chmod(0o644)
        return path

    def container(self, spec, command, mounts=()):
        for mount in spec["volumeMounts"]:
            mode = "ro" if mount.get("readOnly") else "rw"
            mounts = [*mounts, (self.volumes[mount["name"]], mount["mountPath"], mode)]

        variables = ["{name}={value}".format(**each) for each in spec.get("env", [])]
        image = images[Path(spec["image"]).name]
        return Container(self, image, command, mounts, variables, self.pod_user)

    def start_sidecar(self, spec, address):
        sidecar = self.container(spec, [*spec["command"], "--listen", address])

        def has_started():
            sidecar.require_running()
            return self.container(spec, spec["startupProbe"]["exec"]["command"]).succeeds()

        wait_until(has_started, "the startup probe succeeds")
        return sidecar

    def run_pod(self, name, script):
        """Returns the output of `script`, which stands for the application."""
        self.start(token="web")
        host, port = self.cluster.servers[0].address[0], str(BASE_PORT + 99)
        pod = manifest(name, {"127.0.0.1": host, "8200": port})["spec"]["template"]["spec"]
        security = pod["securityContext"]
        self.pod_user = {"uid": security["runAsUser"], "gid": security["runAsGroup"]}
        self.volumes = {volume["name"]: self.create_volume(volume) for volume in pod["volumes"]}

        for spec in pod["initContainers"]:
            if spec.get("restartPolicy") == "Always":
                sidecar = self.start_sidecar(spec, f"{host}:{port}")
            else:
                self.container(spec, spec["command"]).output()

        program = self.cluster.directory / "program"
        program.write_text("#!/bin/bash -e" + script)
        program.chmod(0o755)
        (spec,) = pod["containers"]
        output = self.container(spec, spec["command"], [(program, "/app/server", "ro")]).output()

        self.assertNotRegex(output + sidecar.stop(), "warn:|error:")
        return output

    def test_an_application_reads_a_secret_from_the_sidecar(self):
        self.assertIn("correct horse", self.run_pod("vault-api.yaml", READ_SECRET))

    def test_an_application_signs_with_the_module(self):
        self.assertIn("signed", self.run_pod("module.yaml", SIGN))
