# SPDX-License-Identifier: Apache-2.0
"""The Compose file as its guide describes it, with Docker Compose and Podman's service."""

import json
import re
import subprocess

import pytest

from fixture import conda
from fixture.container import build_archive, without_cgroups
from fixture.environment import TIMEOUT_S, wait_until
from fixture.kms import snippet
from fixture.network import Network
from .guide_case import REFERENCE, ContainerTest

pytestmark = [
    pytest.mark.conda,
    pytest.mark.minutes,
    pytest.mark.namespaces,
    pytest.mark.no_sanitizer,
    pytest.mark.program("umoci", "iptables"),
]

SETTINGS = """
[containers]
cgroups = "disabled"
default_ulimits = []
log_driver = "k8s-file"

[engine]
cgroup_manager = "cgroupfs"
conmon_path = ["{prefix}/bin/conmon"]
events_logger = "file"
helper_binaries_dir = ["/usr/lib/podman"]
runtime = "crun"
runtimes = {{crun = ["{runtime}"]}}

[network]
firewall_driver = "iptables"
"""

STORAGE = """
[storage]
driver = "overlay"
graphroot = "{directory}/storage"
runroot = "/run/storage"
"""

# Podman leaves the timers of health checks to systemd, for which the loop stands in.
SERVICE = """
for directory in /run /var/lib /var/cache /dev/shm; do mount -t tmpfs none $directory; done
podman pull --signature-policy {prefix}/etc/containers/policy.json oci-archive:{images}
podman system service --time 0 unix://$PWD/podman.sock &
while sleep 3; do
    podman ps --quiet | xargs -rn1 podman healthcheck run >/dev/null 2>&1 || true
done
"""

# Prints a checksum of the keys that must never change.
CHECKSUM = "run --rm --entrypoint cat setup /etc/keymoot/{ca/ca.key,master-key/master.key} | cksum"

ENROLL = f"""
keymoot identity invite client/web --token web --create-token --out - \
    --config /etc/keymoot/admin/officer.conf | keymoot enroll --dir web
keymoot key create data --algorithm aes-256 --config web/client.conf --pin-file web/web.pin \
    --timeout {TIMEOUT_S}
"""

REMOVE_ALL_BUT_THE_CA = """
podman --url $DOCKER_HOST volume ls --quiet | grep -vx keymoot_ca |
    xargs podman --url $DOCKER_HOST volume rm
"""


class Compose(ContainerTest):
    def setUp(self):
        super().setUp()
        prefix = conda.package("podman")
        self.add_program("podman", prefix / "bin/podman")
        self.add_program("docker-compose", conda.program("docker-compose"))

        # Docker's client only starts this plugin.
        docker = self.directory / "bin/docker"
        docker.write_text('#!/bin/sh\nshift\nexec docker-compose "$@"\n')
        docker.chmod(0o755)

        images = build_archive(self.directory, {"docker.io/library/keymoot-server:latest": None})
        runtime = without_cgroups(self.directory, conda.package("crun") / "bin/crun")
        files = {"CONTAINERS_CONF": SETTINGS, "CONTAINERS_STORAGE_CONF": STORAGE}
        for name, text in files.items():
            path = self.directory / name
            path.write_text(text.format(prefix=prefix, runtime=runtime, directory=self.directory))
            self.variables[name] = str(path)

        self.variables["PODMAN_IGNORE_CGROUPSV1_WARNING"] = "1"
        Network(self).use_name_server("127.0.0.1")  # nothing listens there
        self.start_podman(SERVICE.format(prefix=prefix, images=images))

    def start_podman(self, script):
        command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--pid", "--mount-proc"]
        command += ["--kill-child", "bash", "-ec", script]
        service = subprocess.Popen(command, cwd=self.directory, env=self.variables)
        self.enterContext(service)
        self.addCleanup(service.kill)

        socket = self.directory / "podman.sock"
        wait_until(lambda: socket.exists() or service.poll(), "Podman listens")
        self.variables["DOCKER_HOST"] = f"unix://{socket}"
        self.addCleanup(lambda: print(self.compose("logs --tail 20")))

    def compose(self, arguments):
        return self.shell(f"cd contrib/containers; docker compose --progress quiet {arguments}")

    def admin(self, script):
        return self.compose(f"run --rm admin sh -ec '{script}'")

    def discard_data(self, name):
        self.compose(f"rm --stop --force {name} setup")
        self.shell(f"podman --url $DOCKER_HOST volume rm keymoot_{name}-data")

    def check_ids(self, **ids):
        self.check_voters(json.loads(self.admin("keymoot cluster status --json 2>/dev/null")), ids)

    def test_a_backup_and_the_cas_key_are_enough_and_so_is_one_volume(self):
        self.variables["COMPOSE_FILE"] = str(self.directory / "contrib/containers/compose.yaml")
        self.follow("up.sh")
        self.admin(ENROLL)

        report = self.follow("compose-back-up.sh", REFERENCE)
        self.assertRegex(report, r"backed up: +yes")
        self.variables["fingerprint"] = re.search(r"fingerprint: +(\w+)", report)[1]
        self.shell("cp backups/*.kmb monday.kmb; test -s backups/audit/*.jsonl.gz")
        for name in "alice", "bob":
            self.shell(f"keymoot backup share monday.kmb --key-file pki/{name}.key >>shares")

        self.compose("down")
        self.shell(REMOVE_ALL_BUT_THE_CA)
        for _ in range(2):
            self.compose("up --detach || true")
        self.assertIn("keys of an earlier cluster", self.compose("logs setup"))
        self.compose("down --volumes")

        # A cluster that was founded by mistake has left its CA.
        self.compose("run --rm setup")
        self.shell(REMOVE_ALL_BUT_THE_CA)
        self.assertRegex(self.paste("compose-restore.sh", REFERENCE), r"pki/ca.crt differ.*\n$")
        self.compose("down --volumes")

        review = snippet("compose-review.sh", REFERENCE)
        self.shell(snippet("compose-restore.sh", REFERENCE) + review)
        self.check_ids(a=1, b=4, c=5)

        # Server c keeps its data at first, with which it cannot join the recovered one.
        self.discard_data("a")
        self.shell(snippet("compose-recover.sh", REFERENCE) + review.rpartition("docker")[0])
        self.compose("run --detach --name stuck setup replace")
        logs = "podman --url $DOCKER_HOST logs stuck"
        wait_until(lambda: "give c an empty volume" in self.shell(logs), "replace advises")

        self.shell("podman --url $DOCKER_HOST rm --force stuck")
        self.discard_data("c")
        self.compose("up --detach")
        self.follow("compose-replace.sh")
        self.check_ids(a=6, b=4, c=7)
        self.assertIn("web", self.admin("keymoot token list"))

    def test_the_servers_start_twice_and_one_is_replaced(self):
        self.follow("up.sh")
        self.check_ids(a=1, b=2, c=3)
        self.admin(ENROLL)
        checksum = self.compose(CHECKSUM)

        keys = self.compose("exec a grep -rl PRIVATE /etc/keymoot /run/keymoot").split()
        self.assertCountEqual(keys, ["/etc/keymoot/servers/a.key", "/run/keymoot/a.key"])

        self.follow("up.sh")
        self.compose("down")
        self.follow("up.sh")

        self.discard_data("a")
        self.compose("up --detach")
        wait_until(lambda: "a has lost its volume" in self.compose("logs a"), "server a waits")

        self.variables["COMPOSE_FILE"] = str(self.directory / "contrib/containers/compose.yaml")
        self.follow("compose-replace.sh")
        self.follow("up.sh")
        self.check_ids(a=4, b=2, c=3)
        self.assertIn("web", self.admin("keymoot token list"))
        self.assertEqual(self.compose(CHECKSUM), checksum)
