# SPDX-License-Identifier: Apache-2.0
"""Redirections, wrong paths and commands in an unusual order must not lose or disclose keys."""

import json
import re
import subprocess

import pytest

from fixture import BUILD, USER_PIN, ClusterTest, keyset, master_key, wait_until
from fixture.backup import take_backup, verify, wipe
from fixture.environment import TIMEOUT_S
from fixture.hsm_objects import Hsm, adopt


class OperatorMistakes(ClusterTest):
    @pytest.mark.regression
    def test_a_backup_whose_shares_would_be_lost_is_refused(self):
        cluster = self.start_cluster()
        options = "--config operator.conf --out lost --quorum 1 --shares 1"
        command = f"{BUILD}/keymoot backup create {options}"

        # With standard output closed, descriptor 1 used to become the connection to the server.
        for redirection in ">&-", ">/dev/null":
            process = subprocess.run(
                f"{command} {redirection}", shell=True, cwd=cluster.directory, capture_output=True
            )
            self.assertIn(b"shares would be lost", process.stderr)
            self.assertFalse((cluster.directory / "lost").exists())
        self.assertIsNone(json.loads(cluster.run("cluster", "status", "--json"))["last_backup"])

    @pytest.mark.regression
    def test_a_command_whose_output_is_lost_fails(self):
        cluster = self.start_cluster(hsm=True)
        cluster.new_token()
        master_key.write_key(cluster.directory / "pin", USER_PIN.decode())
        login = "--config client.conf --token shared --pin-file pin"

        def run(command):
            options = {"shell": True, "cwd": cluster.directory, "timeout": TIMEOUT_S}
            return subprocess.run(f"exec {BUILD}/{command}", **options).returncode

        def check(command):
            statuses = [run(f"{command} {to}") for to in (">&-", ">/dev/full", ">/dev/null")]
            self.assertEqual(statuses, [1, 1, 0], command)

        run(f"keymoot key create {login} key --algorithm aes-256")
        run(f"keymoot encrypt {login} --key key --out file pin")
        run(f"keymoot secret put name {login} --in pin")
        check(f"keymoot encrypt {login} --key key pin")
        check(f"keymoot decrypt {login} file")
        check(f"keymoot secret get name {login}")
        check("keymoot identity invite client/new --out - --config officer.conf")
        check("keymoot audit export --cursor cursor --config auditor.conf")
        check("keymoot hsm status --server-config a/server.conf")
        cluster.stop()
        check("keymoot recover --dry-run --server-config a/server.conf")
        check("keymootd --check --json --config a/server.conf")

    @pytest.mark.regression
    def test_a_new_cluster_does_not_retire_the_key_sets_of_an_old_backup(self):
        cluster = self.start_cluster(hsm=True)
        (server,) = cluster.servers
        cluster.new_token().generate_ec()
        backup = take_backup(cluster)
        keyset.rotate(cluster)

        wipe(server)
        cluster.run("cluster", "init", config=server.config)
        cluster.start()
        keyset.wait_until_moved(cluster, server, 2)
        take_backup(cluster)
        cluster.keymoot("hsm", "retire", "--yes")

        process = verify(cluster, backup)
        self.assertEqual(process.returncode, 0, process.stderr)

    def test_removing_the_only_server_with_an_hsm_shows_what_is_lost(self):
        cluster = self.start_cluster(2, hsm=True)
        a, b = cluster.servers
        preview = ["cluster", "remove", "--id", str(b.id), "--dry-run"]
        wait_until(lambda: "working HSM: 1\n" in cluster.run(*preview), "a's HSM is counted")

        a.stop()
        a.config.write_text(re.sub(r"\[hsm\][^\[]*", "", a.config.read_text()))
        a.start()
        wait_until(lambda: "KEYS BECOME UNUSABLE" in cluster.run(*preview), "the preview warns")

    def test_a_drill_report_does_not_overwrite_another_file(self):
        cluster = self.start_cluster()
        path = master_key.key_file(cluster.servers[0])
        options = ["--client-config", "client.conf", "--token", "shared", "--pin-file", "pin"]

        process = cluster.keymoot("drill", "run", "kill-leader", *options, "--html", path, "--yes")
        self.assertEqual(process.returncode, 1)
        self.assertIn("is not an earlier report", process.stderr)

    def test_a_repeated_restore_writes_the_master_key_to_the_new_path(self):
        cluster = self.start_cluster()
        (server,) = cluster.servers
        path = master_key.key_file(server)
        original = path.read_bytes()
        backup = take_backup(cluster, "--master-key", path)
        wipe(server)
        path.unlink()

        for target in cluster.directory / "mistyped.key", path:
            arguments = ["restore", backup.path, "--yes", "--master-key", target]
            cluster.run(*arguments, config=server.config, stdin=backup.shares)
        self.assertEqual(path.read_bytes(), original)

    def test_a_key_whose_label_resembles_keymoots_own_can_be_adopted(self):
        cluster = self.start_cluster(hsm=True)
        user = cluster.new_token()
        Hsm(cluster.servers[0]).create_secret(bytes(32), ID=b"1", LABEL=b"keymoot tls key")

        adopt(cluster, "--all")
        self.assertEqual(len(user.find(LABEL=b"keymoot tls key").objects.objects), 1)
