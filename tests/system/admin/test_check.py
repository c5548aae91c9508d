# SPDX-License-Identifier: Apache-2.0
"""`keymootd --check`, compared with a real start."""

import os
import re
import shutil
import socket
import subprocess
import tempfile

import pytest

from fixture import BUILD, ClusterTest, wait_until
from fixture.environment import SERVER_PROGRAMS, TIMEOUT_S
from fixture.issuer import Issuer

USER = "nobody"
NOT_INITIALIZED = 66
INVALID = 78

# What a start does after a mistake.
REFUSES = "refuses"
RUNS = "runs"  # but the server cannot serve all its keys, so the check must fail
WORKS = "works"  # the check may only warn

# A mistake is a shell command in the server's directory. `conf NAME VALUE` changes a setting, and
# `limit OPTION` sets a resource limit. The last column is a part of the check's message.
MISTAKES = [
    ("conf colour red", REFUSES, "colour"),
    ("conf workers 5000", REFUSES, "workers"),
    ("chown root server.conf; chmod 600 server.conf", REFUSES, "cannot read"),
    # Certificates
    ("rm ../pki/a.crt", REFUSES, "a.crt"),
    ("echo junk >../pki/a.crt", REFUSES, "no certificate"),
    ("truncate -s 200 ../pki/ca.crt", REFUSES, "incomplete"),
    ("chmod 644 ../pki/a.key", REFUSES, "too open"),
    ("chown root ../pki/a.key", REFUSES, f"run chown {USER} "),
    ("chown root ../pki; chmod 700 ../pki", REFUSES, "cannot enter"),
    ("cp ../pki/app.key ../pki/a.key", REFUSES, "does not match"),
    ("conf certificate ../pki/app.crt; conf key ../pki/app.key", REFUSES, "not a server's"),
    ("keymoot pki issue server/z --ca-dir ../pki --out ../pki/a --force;"
     f"chown {USER} ../pki/*", REFUSES, "server/z"),
    ("conf cluster other", REFUSES, "not other"),
    ("keymoot pki init quickstart --ca-dir new; cp new/ca.crt ../pki", RUNS, "verified"),
    # The master key
    ("rm ../pki/master.key", REFUSES, "master.key"),
    ("chmod 640 ../pki/master.key", REFUSES, "chmod 600"),
    ("chown root ../pki/master.key", REFUSES, f"run chown {USER} "),
    ("echo junk >../pki/master.key", REFUSES, "not a master key"),
    ("conf master_key ../pki/master.key", REFUSES, "expected file:"),
    ("conf master_key credential:master.key", REFUSES, "CREDENTIALS_DIRECTORY"),
    ("openssl rand -hex 32 >../pki/master.key", RUNS, "is not the master key"),
    ("mv ../pki/master.key ../pki/master.key.next", WORKS, ""),
    # Addresses
    ("conf listen_address 192.0.2.1:7000", REFUSES, "set listen_address"),
    ("conf peer_listen_address 192.0.2.1:7001", REFUSES, "set listen_address"),
    ("conf http_address 192.0.2.1:7002", REFUSES, "192.0.2.1"),
    ("conf listen_address $HOST:$TAKEN_PORT", REFUSES, "in use"),
    ("conf http_address $HOST:$TAKEN_PORT", REFUSES, "in use"),
    ("conf http_address $HOST:$PORT", REFUSES, "overlaps"),
    # The data and watermark directories
    ("conf data_dir missing", REFUSES, "--init"),
    ("conf data_dir server.conf", REFUSES, "Not a directory"),
    ("chown -R root data", REFUSES, f"run chown -R {USER} "),
    ("chown root data/raft/raft.db", REFUSES, "raft.db"),
    ("chown root data/raft/member.key", REFUSES, "member.key"),
    ("chown root data/audit/*.jsonl", REFUSES, ".jsonl"),
    ("chown root data/audit/*.jsonl; mv data 'd[1]'; conf data_dir 'd[1]'", REFUSES, ".jsonl"),
    ("rm -r data/audit; touch data/audit", REFUSES, "Not a directory"),
    ("rm -r data/audit; ln -s missing data/audit", REFUSES, "dangling"),
    ("conf data_dir /var/lib", REFUSES, "cannot write /var/lib; correct the path"),
    ("conf id 7; sed -i 's/^1 = /7 = /' server.conf", REFUSES, "belongs to server 1"),
    ("rm data/raft/identity", REFUSES, "no identity file"),
    ("rm data/raft/raft.db", REFUSES, "file missing"),
    ("rm data/raft/mark", REFUSES, "file missing"),
    ("truncate -s 5000 data/raft/raft.db", REFUSES, "damaged"),
    ("truncate -s 5 data/raft/member.key", REFUSES, "damaged"),
    ("touch data/raft/superseded", REFUSES, "must stay stopped"),
    ("mv data/raft data/raft.new-restore", REFUSES, "interrupted"),
    ("rm -r data; mv earlier-data data", REFUSES, "external watermark"),
    ("chown root data-mark", REFUSES, "would reveal a rollback"),
    ("chown root data-mark/mark", REFUSES, "would reveal a rollback"),
    ("conf watermark_dir /missing/mark", WORKS, "cannot detect a rollback"),
    ("rm -r data-mark", WORKS, ""),
    ("rm -r data-mark; ln -s missing data-mark", WORKS, "dangling"),
    # The log
    ("conf log /missing/log", REFUSES, "/missing"),
    ("conf log $PWD", REFUSES, "Is a directory"),
    ("chown root log", REFUSES, "cannot write"),
    ("conf log /etc/passwd", REFUSES, "cannot write /etc/passwd; correct the path"),
    ("ln -sf /etc/passwd log", REFUSES, "log; correct the path"),
    ("rm log", WORKS, ""),
    # HSM settings
    ("hsm /bin/true; sed -i /^preset/d server.conf", REFUSES, "preset"),
    ("hsm /missing/library.so", RUNS, "library /missing/library.so is missing"),
    ("hsm /bin/true; chmod 644 pin", RUNS, "too open"),
    ("hsm /bin/true; chown root pin", RUNS, f"run chown {USER} "),
    # Limits
    ("limit --memlock=8192", REFUSES, "memlock"),
    ("limit --memlock=65536", WORKS, ""),
    ("limit --nofile=20", REFUSES, "open files"),
    ("limit --nofile=128", WORKS, ""),
    ("limit --nproc=30", REFUSES, "threads"),
]  # fmt: skip

FUNCTIONS = f"""
set -e
conf() {{ sed -i "/^$1 = /d" server.conf; sed -i "1i $1 = $2" server.conf; }}
limit() {{ echo "$1" >limits; }}
hsm() {{
    echo 1234 >pin; chmod 600 pin; chown {USER} pin
    printf '[hsm]\\npreset = softhsm\\ntoken = t\\nlibrary = %s\\npin = file:%s\\n' \\
        "$1" "$PWD/pin" >>server.conf
}}
"""


def shell(script, directory, **variables):
    environment = os.environ | variables | {"PATH": f"{BUILD}:{os.environ['PATH']}"}
    command = ["sh", "-c", FUNCTIONS + script]
    subprocess.run(command, cwd=directory, env=environment, check=True, stdout=subprocess.DEVNULL)


def files_in(directory):
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


class Check(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        (self.server,) = self.cluster.servers

    def limits(self):
        path = self.server.directory / "limits"
        return ["prlimit", *path.read_text().split()] if path.exists() else []

    def check(self, *options):
        command = [*self.limits(), BUILD / "keymootd", "--config", self.server.config, "--check"]
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.run([*command, *options], **output)

    def give_files_to_the_service_user(self):
        shell(f"chown -R {USER} .", self.cluster.directory)

    def starts(self, keymootd):
        """Starts the server as USER. Returns whether it reports readiness before it exits."""
        name = f"keymoot-test-{self.server.address[0]}"
        setpriv = ["setpriv", "--reuid", USER, "--regid", "nogroup", "--clear-groups"]
        command = [*self.limits(), *setpriv, keymootd, "--config", self.server.config]
        environment = os.environ | {"NOTIFY_SOCKET": f"@{name}"}

        def is_ready():
            try:
                return notify.recv(100, socket.MSG_DONTWAIT) == b"READY=1"
            except BlockingIOError:
                return False

        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
            notify.bind(f"\0{name}")
            with subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) as process:
                try:
                    wait_until(lambda: process.poll() is not None or is_ready(), "start or exit")
                    return process.poll() is None
                finally:
                    process.kill()

    @pytest.mark.root
    @pytest.mark.no_sanitizer
    def test_the_check_agrees_with_a_start_on_every_mistake(self):
        self.cluster.stop()
        shell("cp -a data earlier-data", self.server.directory)
        self.cluster.start()
        self.cluster.new_token()
        self.cluster.stop()
        self.give_files_to_the_service_user()

        # USER may have no access to the build directory.
        programs = self.public_directory()
        keymootd, *_ = (shutil.copy(BUILD / name, programs) for name in SERVER_PROGRAMS)
        shell(f"cp -a {self.cluster.directory} intact", programs)

        host, port = self.server.address
        taken = self.enterContext(socket.create_server((host, 0)))
        variables = {"HOST": host, "PORT": str(port), "TAKEN_PORT": str(taken.getsockname()[1])}

        for mistake, expected, message in [("true", WORKS, ""), *MISTAKES]:
            with self.subTest(mistake):
                shell(f"rm -rf ./*; cp -a {programs}/intact/. .", self.cluster.directory)
                shell(mistake, self.server.directory, **variables)
                before = files_in(self.cluster.directory)

                check = self.check("--user", USER)

                self.assertEqual(files_in(self.cluster.directory), before)
                self.assertIn(message, check.stdout)
                self.assertEqual(check.returncode == 0, expected == WORKS, check.stdout)
                self.assertEqual(self.starts(keymootd), expected != REFUSES, check.stdout)

    @pytest.mark.root
    @pytest.mark.namespaces
    def test_a_master_key_may_be_open_to_the_group_only_as_a_secret_of_kubernetes_is(self):
        self.cluster.stop()
        self.give_files_to_the_service_user()
        key = self.cluster.directory / "pki/master.key"

        for owner, mode, mount, message in [
            ("root:nogroup", "440", "ro", "is valid for user"),
            ("root:nogroup", "440", "rw", "run chmod 600"),
            ("root:nogroup", "444", "ro", "defaultMode"),
            ("root:nogroup", "640", "ro", "defaultMode"),
            (f"{USER}:users", "440", "ro", "run chmod 600"),
        ]:
            with self.subTest(f"{owner} {mode} {mount}"):
                script = f"""
                chown {owner} {key}; chmod {mode} {key}; mount --bind -o {mount} {key} {key}
                {BUILD}/keymootd --config {self.server.config} --check --user {USER} 2>&1
                """
                command = ["unshare", "--mount", "sh", "-ec", script]
                check = subprocess.run(command, stdout=subprocess.PIPE, text=True)

                self.assertIn(message, check.stdout)
                self.assertEqual(check.returncode == 0, "valid" in message, check.stdout)

    def public_directory(self):
        directory = self.enterContext(tempfile.TemporaryDirectory())
        os.chmod(directory, 0o755)
        return directory

    def test_a_running_server_is_no_error_but_another_program_on_a_port_is(self):
        user = self.cluster.new_token()
        self.assertIn("is valid for user", self.check().stdout)
        self.assertIn("the server is running", self.check().stdout)

        with socket.create_server((self.server.address[0], 0)) as other:
            shell("conf http_address %s:%d" % other.getsockname(), self.server.directory)
            self.assertRegex(self.check().stdout, "http_address .* in use")

        self.assertEqual(self.check().returncode, 0)
        user.generate_aes()

    def test_a_libjose_that_cannot_be_loaded_is_reported_with_the_cause(self):
        self.cluster.stop()
        directory = self.cluster.directory
        (directory / "libjose.so.0").touch()
        (directory / "issuers.yaml").write_text("format: 1\nrules: []\n" + Issuer().section())

        launcher = ["env", f"LD_LIBRARY_PATH={directory}"]
        start = [BUILD / "keymootd", "--config", self.server.config]
        parse = [BUILD / "keymoot", "policy", "check", directory / "issuers.yaml"]

        for command in [*start, "--check"], start, parse:
            process = subprocess.run(launcher + command, capture_output=True, timeout=TIMEOUT_S)
            self.assertGreater(process.returncode, 0, command)
            self.assertIn(b"libjose.so.0: file too short; install libjose", process.stderr)

    def test_a_missing_or_mismatched_key_program_is_reported_with_a_remedy(self):
        self.cluster.stop()
        self.server.copy_programs(self.cluster.directory / "bin")
        program = self.server.program.with_name("keymoot-keys")
        release = subprocess.check_output([self.server.program, "--version"], text=True).split()[1]
        other = "9" * len(release)

        def assert_refused(cause):
            start = [self.server.program, "--config", self.server.config]
            for command in start, [*start, "--check"]:
                process = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
                self.assertGreater(process.returncode, 0, command)
                self.assertIn(f"{program}: {cause}; install keymoot-keys {release}", process.stderr)

        program.write_bytes(program.read_bytes().replace(release.encode(), other.encode()))
        assert_refused(f"its release is {other}")
        program.chmod(0o644)
        assert_refused("Permission denied")
        program.unlink()
        assert_refused("No such file or directory")

    @pytest.mark.regression
    def test_a_wrong_master_key_is_found_beside_a_running_server_and_after_a_crash(self):
        self.cluster.new_token()
        shell("openssl rand -hex 32 >pki/master.key", self.cluster.directory)
        self.assertIn("is not the master key", self.check().stdout)

        self.server.kill()
        before = files_in(self.cluster.directory)
        check = self.check()

        self.assertEqual(check.returncode, INVALID)
        self.assertIn("is not the master key", check.stdout)
        self.assertNotRegex(check.stdout, "[0-9a-f]{64}")
        self.assertEqual(files_in(self.cluster.directory), before)

    @pytest.mark.namespaces
    def test_paths_outside_the_sandbox_of_the_packaged_unit_get_a_warning(self):
        config = self.server.config
        shell("conf data_dir /srv/x; conf key /home/a.key", self.server.directory)

        def check_after(command):
            script = f"""mount -t tmpfs none /etc && mount -t tmpfs none /run || exit
                mkdir -p /etc/keymoot /run/systemd/system; ln -s {config} /etc/keymoot/server.conf
                {command}; {BUILD}/keymootd --config {config} --check 2>&1"""
            unshare = ["unshare", "--mount", "sh", "-c", script]
            return subprocess.run(unshare, capture_output=True, text=True).stdout

        output = check_after("true")
        self.assertRegex(output, "warning: the sandbox .* write /srv/x")
        self.assertRegex(output, "warning: the sandbox .* read /home/a.key")
        self.assertNotIn("sandbox", check_after("mkdir -p /etc/systemd/system/keymootd.service.d"))

    def test_before_init_everything_else_is_checked(self):
        self.cluster.stop()
        shell("rm -r data data-mark", self.server.directory)

        check = self.check()
        self.assertEqual(check.returncode, NOT_INITIALIZED)
        self.assertIn("but the data directory is not initialized", check.stdout)
        self.assertFalse((self.server.directory / "data").exists())

        shell("chmod 644 ../pki/a.key; conf log /missing/log", self.server.directory)
        check = self.check()
        self.assertEqual(check.returncode, INVALID)
        self.assertRegex(check.stdout, "(?s)/missing/log.*too open")

    @pytest.mark.root
    def test_root_checks_as_the_owner_of_the_data_and_the_remedy_works(self):
        self.cluster.stop()
        self.give_files_to_the_service_user()
        shell("chown root pki/master.key", self.cluster.directory)

        check = self.check()
        self.assertIn(f"user {USER} cannot read", check.stdout)

        shell(re.search("; run (.*)", check.stdout)[1], self.cluster.directory)
        self.assertIn(f"is valid for user {USER}", self.check().stdout)
