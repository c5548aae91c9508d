# SPDX-License-Identifier: Apache-2.0
"""Follows the guides to a deployment with the packages, on hosts that run systemd."""

import os
import re
import subprocess
import tempfile
import time
import unittest
from unittest import mock

import pytest

from fixture.environment import BUILD, SOURCE
from fixture.guide import FINGERPRINT, Result, host_steps, tarball_commands
from fixture.keyset import typing_fingerprint

STEPS = host_steps(
    "guides/install.md",
    "guides/deploy.md",
    "guides/use-hsms.md",
    "guides/nginx.md",
    "guides/prometheus.md",
    "guides/back-up.md",
    "guides/hsm-upkeep.md#keep-a-spare-hsm",
    "guides/troubleshoot.md",
    "guides/run-a-drill.md",
    "guides/replace-a-server.md",
)
SERVERS = ["a", "b", "c"]
BOOTSTRAP_COMMANDS_MAX = 9

# Only a failing test waits this long. An alert takes more than a minute.
TIMEOUT_S = 300

# These show a state that takes a moment to arrive.
READS_ONLY = re.compile(r"promtool query|keymoot (hsm|cluster) status")

# Each command has a shell of its own, which takes over the variables of the last one on its host.
SHELL = """
set -o pipefail
export KEYMOOT_PASSPHRASE_FILE=env:TYPED TYPED='what the operator would type'
[ ! -f /run/variables ] || . /run/variables
trap 'declare -p backup >/run/variables 2>/dev/null' EXIT
"""

MOVE_DATA_TO_A_SMALL_DISK = """
systemctl stop keymootd && mount -t tmpfs -o size=300M tmpfs /mnt &&
    cp -a /var/lib/keymoot/. /mnt && mount --bind /mnt /var/lib/keymoot && systemctl start keymootd
"""

PROTECT = "keymoot master-key protect --server-config /etc/keymoot/server.conf"
SECRET = "keymoot secret {} password --token web --pin-file /etc/keymoot/web.pin"

BACK_UP = """
systemctl start keymoot-backup && journalctl --sync &&
    journalctl --identifier keymoot-backup --output cat | grep '^backed up:' | tail -n 1
"""

# Decrypts a copy of the master key's files in memory, and prints the keys.
PRINT_MASTER_KEYS = """
cp -a /etc/keymoot/server /run/copy &&
    sed '/key = /s|/etc/keymoot/server|/run/copy|' /etc/keymoot/server.conf >/run/copy.conf &&
    keymoot master-key protect --protection none --server-config /run/copy.conf >/dev/null &&
    cat /run/copy/master.key* && rm -r /run/copy
"""

# Runs the timers' services, which have no passphrase.
USE_ENCRYPTED_OPERATOR_KEY = """
grep -c 'BEGIN KEYMOOT SEALED' /etc/keymoot/admin/operator.key &&
    systemctl start keymoot-renew keymoot-backup
"""

# The HSM's directory stands for the device. No server writes to /usr.
COPY_DISK = "tar -C / -c --one-file-system --exclude=./{usr,var/cache,var/lib/keymoot-softhsm} ."

TPM = "SYSTEMD_TPM2_DEVICE=tabrmd:bus_type=system"
NO_TPM = "SYSTEMD_TPM2_DEVICE=/dev/missing"
START_TPM = """
systemd-run --quiet --unit tpm --property StateDirectory=tpm --property Type=forking \\
    swtpm socket --daemon --tpm2 --tpmstate dir=/var/lib/tpm --flags not-need-init,startup-clear \\
    --server type=unixio,path=/run/tpm --ctrl type=unixio,path=/run/tpm.ctrl
"""

# Prints the result of the timer's service, and the problem that it leaves for the server.
TEST_TPM = """
systemctl start keymootd-tpm 2>/dev/null
systemctl show --value --property Result keymootd-tpm && find /run/keymoot -type f -exec cat {} +
"""

# systemd relies on a resource manager, normally the kernel's, to close its sessions.
ADD_RESOURCE_MANAGER = """
cat >/etc/systemd/system/tpm2-abrmd.service <<END
[Service]
BusName=com.intel.tss2.Tabrmd
ExecStart=tpm2-abrmd --allow-root --tcti=swtpm:path=/run/tpm
END
apt install -y --no-install-recommends tpm2-abrmd libtss2-tcti-tabrmd0 && systemctl start tpm2-abrmd
"""

# The software TPM is no device, so the tunnel driver stands in for one. The last command shows that
# this host enforces restrictions on devices.
OPEN_TPM_DEVICE = """
mknod -m 600 /dev/tpmrm0 c 10 200 && mkdir /run/systemd/system/keymootd.service.d &&
    printf '[Service]\\nExecStartPre=+sh -c ": <>/dev/tpmrm0"\\n' \\
        >/run/systemd/system/keymootd.service.d/device.conf &&
    systemctl daemon-reload && systemctl restart keymootd &&
    ! systemd-run --quiet --wait --collect --property DevicePolicy=closed sh -c ': <>/dev/tpmrm0'
"""


def on_host(host, command):
    host = "a" if host == "laptop" else host  # it has an operator's files and the CA's
    prefix = ["bash", "-c", '. "$0" && host_run "$@"', SOURCE / "tests/system/deploy/hosts.sh"]
    return [*prefix, host, "bash", "-c", SHELL + command]


def run(host, command, stdin=""):
    if "--sponsor" in command:
        process = typing_fingerprint(on_host(host, command))
        return Result(process.returncode, process.stdout)

    process = subprocess.run(
        on_host(host, command),
        input=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_S,
    )
    return Result(process.returncode, process.stdout)


def find_step(start):
    return next(step for step in STEPS if step.command.startswith(start))


class Deployment(unittest.TestCase):
    def setUp(self):
        self.fingerprints = {}
        self.key_set = ""

    def boot_hosts(self, builder="build-packages", *options):
        packages = self.enterContext(tempfile.TemporaryDirectory())
        subprocess.run([SOURCE / "contrib" / builder, *options, packages], check=True)

        command = [SOURCE / "tests/system/deploy/boot", packages]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        directory = self.enterContext(subprocess.Popen(command, **pipes)).stdout.readline().strip()
        self.assertTrue(directory, "the hosts did not boot")
        self.enterContext(mock.patch.dict(os.environ, HOSTS_DIR=directory))

    def check(self, host, command, expected):
        # The operator types the fingerprint that the requesting server has shown.
        sponsored = re.search(r"hsm sponsor .* (\w+)\.request", command)
        typed = self.fingerprints[sponsored[1]] if sponsored else ""
        command = command.replace("confirm-spare FINGERPRINT", f"confirm-spare {self.key_set}")
        deadline = time.monotonic() + TIMEOUT_S

        while not (result := run(host, command, typed)).matches(expected):
            if not READS_ONLY.match(command) or time.monotonic() > deadline:
                log = run(host, "journalctl --no-pager --lines 30").output
                self.fail(
                    f"{host}# {command}exited with {result.status} and printed:\n{result.output}\n"
                    f"The journal of {host}:\n{log}"
                )
            time.sleep(1)

        print(f"{host}# {command.rstrip()}", flush=True)
        if fingerprint := FINGERPRINT.search(result.output):
            self.fingerprints[host] = fingerprint[0]
        if key_set := re.search(r"hsm confirm-spare (\w+)", result.output):
            self.key_set = key_set[1]

    def test_the_first_signature_takes_few_commands(self):
        commands = [
            command.replace("\\\n", "").split()
            for step in host_steps("guides/deploy.md")
            for command in re.split(r"\||&&|;", step.command) * len(step.hosts)
        ]

        print(f"{len(commands)} commands to the first signature", flush=True)
        self.assertLessEqual(len(commands), BOOTSTRAP_COMMANDS_MAX)
        self.assertEqual(commands[0][:3], ["keymoot", "cluster", "create"])
        self.assertEqual(commands[-1][:3], ["keymoot", "key", "csr"])

        # No file is edited, and no configuration is named.
        for words in commands:
            self.assertIn(words[0], ["keymoot", "ssh", "scp"])
            self.assertNotRegex(" ".join(words), "[<>]|--config")

    @pytest.mark.regression
    def test_the_guides_keep_the_custodians_keys_off_the_servers_disks(self):
        commands = "".join(step.command for step in STEPS).replace("\\\n", "")
        (directory,) = re.findall(r"pki issue custodian/.* --out (\S+)/", commands)

        self.assertRegex(directory, "^/run/")
        self.assertIn(f"rm -r {directory}\n", commands)

    @pytest.mark.regression
    def test_the_unit_may_open_the_tpm(self):
        """check_the_units_with_a_tpm shows that this line has the intended effect."""
        unit = (SOURCE / "contrib/systemd/keymootd.service.in").read_text()

        self.assertIn("DeviceAllow=/dev/tpmrm0 rw", unit.splitlines())

    @pytest.mark.minutes
    @pytest.mark.namespaces
    @pytest.mark.program("debootstrap", "systemd-nspawn", "ssh-keygen")
    def test_the_commands_work_as_shown(self):
        self.boot_hosts()
        self.prepare_the_spare()
        self.check("a", "mount --mkdir -t tmpfs -o mode=700 tmpfs /var/backups/keymoot", "")
        for step in STEPS:
            for host in step.hosts:
                self.check(host, step.command, step.output)

        for host in SERVERS:
            self.check(host, "ps -o user= -C keymootd,keymoot-hsm", "keymoot\nkeymoot\n")
            others = "! -user keymoot ! -path '/var/lib/keymoot-renew*'"
            self.check(host, f"find /var/lib/keymoot* /etc/keymoot/server {others}", "")
            self.check(host, "systemctl is-system-running", "running\n")

        self.check("a", BACK_UP, "backed up: yes\n")
        self.check_that_a_disk_without_its_hsm_yields_nothing()
        self.check_that_repeated_commands_keep_the_hsm()
        self.check("a", USE_ENCRYPTED_OPERATOR_KEY, "1\n")
        self.check_the_units_with_a_tpm()
        self.check_the_drill_that_fills_a_disk()

    @pytest.mark.minutes
    @pytest.mark.namespaces
    @pytest.mark.no_sanitizer
    @pytest.mark.program("debootstrap", "systemd-nspawn", "ssh-keygen", "patchelf")
    def test_the_tarball_takes_the_place_of_the_packages(self):
        install = tarball_commands()
        steps = host_steps("guides/deploy.md", "guides/nginx.md")
        pid = "systemctl show --value --property MainPID keymootd"

        self.boot_hosts("build-tarball", "--from", BUILD)
        for host in *SERVERS, "web":
            self.check(host, install, "...Installed keymoot ...\n")
        for step in steps:
            output = re.sub(r"(Back end: +)hsm", r"\1builtin", step.output)
            for host in step.hosts:
                self.check(host, step.command, output)

        # An upgrade restarts the server, and removes the files that only the old release had.
        for host in SERVERS:
            before = run(host, pid).output
            self.check(host, "touch /usr/lib/old && echo lib/old >>/usr/share/keymoot/files", "")
            self.check(host, f"{install} && test ! -e /usr/lib/old", "Installed keymoot ...\n")
            self.assertNotIn(run(host, pid).output, [before, "0\n"])
            self.wait_for_servers(3)
            self.check(host, "systemctl is-system-running", "running\n")

        self.check("web", steps[-1].command, steps[-1].output)
        self.check("web", "systemctl start keymoot-renew", "")

    def prepare_the_spare(self):
        """Its guide refers to the servers' steps before the first one with server.conf."""
        for step in STEPS:
            if "server.conf" in step.command:
                return
            if step.hosts == SERVERS:
                self.check("spare", step.command, step.output)

    def wait_for_servers(self, n):
        command = "keymoot cluster status --json --config /etc/keymoot/admin/operator.conf"
        self.check("a", f"{command} | grep -c '\"serving\": true'", f"{n}\n")

    def check_that_a_disk_without_its_hsm_yields_nothing(self):
        secret = os.urandom(16).hex()
        self.assertEqual(run("web", SECRET.format("put"), secret).status, 0)
        keys = set(run("a", PRINT_MASTER_KEYS).output.split())
        self.assertEqual([len(key) for key in keys], [64, 64])  # the first and the generated one

        # Two of these open a backup, which includes the master key.
        custodians = run("mon", "sed -sn 3p custodians/*.key").output.split()
        self.assertEqual([len(line) for line in custodians], [64] * 3)

        for host in SERVERS:
            disk = subprocess.run(on_host(host, COPY_DISK), capture_output=True).stdout
            self.assertTrue(b"password" in disk and b"keymoot sealed key v1 hsm" in disk)
            for text in secret, *keys:
                self.assertFalse(text.encode() in disk or bytes.fromhex(text) in disk, host)
            self.assertFalse(any(line.encode() in disk for line in custodians), host)

        for host in SERVERS:
            self.check(host, "head -n 1 /etc/keymoot/server/server.key", "... v1 hsm\n")

        # The thief has the PIN and all programs, but no token.
        self.check("b", "systemctl stop keymootd && mkdir hsm", "")
        self.check("b", "mv /var/lib/keymoot-softhsm/* hsm && systemctl start keymootd", "")
        self.assertIn("is encrypted under the HSM: the HSM", run("b", PRINT_MASTER_KEYS).output)
        self.wait_for_servers(2)
        self.check("b", "mv hsm/* /var/lib/keymoot-softhsm", "")
        self.wait_for_servers(3)

    def check_the_units_with_a_tpm(self):
        rotation = find_step("keymoot master-key rotate")
        self.check("a", "apt install -y --no-install-recommends swtpm", "...\n")
        self.check("a", f"systemctl set-environment {TPM} && {START_TPM}", "")
        self.check("a", ADD_RESOURCE_MANAGER, "...\n")

        self.check("a", f"{TPM} {PROTECT} --protection tpm", "... under the TPM.\n...\n")
        self.check("a", f"{TPM} {rotation.command}", rotation.output)
        self.check("a", f"export {TPM}{USE_ENCRYPTED_OPERATOR_KEY}", "1\n")

        self.check("a", "systemctl is-active keymootd-tpm.timer", "active\n")
        self.check("a", TEST_TPM, "success\n")

        self.check("a", f"systemctl set-environment {NO_TPM}", "")
        self.check("a", TEST_TPM, "exit-code\nthe TPM has not decrypted the server's keys: ...")
        self.check("a", "systemctl restart --no-block keymootd", "")
        self.wait_for_servers(2)
        self.check("a", f"systemctl set-environment {TPM}", "")
        self.wait_for_servers(3)
        self.check("a", TEST_TPM, "success\n")
        self.check("a", "ls /run/keymoot", "")

        self.check("a", OPEN_TPM_DEVICE, "")
        self.wait_for_servers(3)

    def check_that_repeated_commands_keep_the_hsm(self):
        for step in STEPS:
            if re.search("openssl rand|--init-token", step.command):
                run("c", step.command)

        self.check("c", "systemctl restart keymootd", "")
        status = find_step("keymoot hsm status")
        self.check("a", status.command, status.output)

    def check_the_drill_that_fills_a_disk(self):
        self.check("c", MOVE_DATA_TO_A_SMALL_DISK, "")
        self.wait_for_servers(3)
        command = find_step("keymoot drill run partition-zone").command
        command = command.replace("partition-zone --zone", "fill-disk --server")
        self.check("a", command, "...\nfill-disk: passed\n...\n")
