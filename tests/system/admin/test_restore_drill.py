# SPDX-License-Identifier: Apache-2.0
"""`keymoot drill restore` tests a backup, reports what it lacks, and leaves nothing behind."""

import json
import os
import signal
import subprocess
import types
from pathlib import Path
from unittest import mock

from fixture import BUILD, ClusterTest, master_key, wait_until
from fixture.backup import take_backup
from fixture.clock import DAY, Clock
from fixture.environment import TIMEOUT_S


class RestoreDrill(ClusterTest):
    def start(self, hsm=False):
        self.cluster = self.start_cluster(hsm=hsm)
        self.server = self.cluster.servers[0]
        self.user = self.cluster.new_token()
        self.user.generate_aes(LABEL=b"old")
        self.backup = take_backup(self.cluster, "--master-key", master_key.key_file(self.server))

    def rehearse(self, *options, status=0, shares=None):
        command = ["drill", "restore", self.backup.path, *options]
        process = self.cluster.keymoot(*command, stdin=shares or self.backup.shares)
        self.assertEqual(process.returncode, status, process.stdout + process.stderr)
        return json.loads(process.stdout) if "--json" in options else process.stdout

    def test_the_report_names_the_keys_that_would_be_lost(self):
        self.start()
        self.user.generate_aes(LABEL=b"<b>new")
        take_backup(self.cluster)  # the cluster's own count refers to this one

        report = self.rehearse("--json")
        self.assertEqual(report["keys"], {"working": 1, "unusable": 0, "unchecked": 0})
        self.assertEqual((report["newer_keys"], report["met"]), (1, True))
        self.assertEqual(report["backup"]["fingerprint"], self.backup.fingerprint)

        page = self.cluster.directory / "report.html"
        self.assertIn("'<b>new' on token 'shared'", self.rehearse("--html", page))
        self.assertIn("&#60;b&#62;new", page.read_text())

    def test_it_needs_no_cluster(self):
        self.start()
        self.cluster.stop()
        self.assertIsNone(self.rehearse("--json", "--offline")["newer_keys"])
        self.cluster.start()

    def test_a_failure_names_its_objective(self):
        self.start(hsm=True)
        with_hsm = ["--json", "--server-config", self.server.config]
        self.assertEqual(self.rehearse(*with_hsm)["keys"]["working"], 1)

        self.assertEqual(self.rehearse("--json", status=1)["failed_objectives"], ["keys"])
        report = self.rehearse(*with_hsm, "--max-age", "1ms", status=1)
        self.assertEqual(report["failed_objectives"], ["max_age"])

        report = self.rehearse(*with_hsm, status=1, shares=take_backup(self.cluster).shares)
        self.assertEqual(report["failed_objectives"], ["restore"])
        self.assertIn("shares", report["reason"])

    def test_a_backup_from_the_future_does_not_count_as_recent(self):
        self.start()
        machine = types.SimpleNamespace(directory=self.cluster.directory, environment={})
        Clock(machine).set_offset(DAY)
        with mock.patch.dict(os.environ, machine.environment):
            key_file = master_key.key_file(self.server)
            self.backup = take_backup(self.cluster, "--master-key", key_file)

        report = self.rehearse("--json", "--max-age", "26h", status=1)
        self.assertEqual(report["failed_objectives"], ["max_age"])

    def start_rehearsal(self, directory):
        config = self.cluster.directory / "operator.conf"
        return subprocess.Popen(
            [BUILD / "keymoot", "drill", "restore", self.backup.path, "--config", config],
            cwd=directory,
            env=os.environ | {"HOME": str(directory), "TMPDIR": str(directory)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )

    def test_no_file_and_no_process_is_left(self):
        self.start()
        directory = self.cluster.directory / "empty"
        directory.mkdir()

        with self.start_rehearsal(directory) as process:
            self.assertIn("passed", process.communicate(self.backup.shares, TIMEOUT_S)[0])

        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGKILL):
            with self.start_rehearsal(directory) as process:
                children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
                wait_until(children.read_text, "the rehearsal has begun")
                child = Path("/proc", children.read_text().strip())
                wait_until(lambda: "keymoot-admin" in (child / "comm").read_text(), "it runs")

                process.send_signal(number)
                self.assertNotEqual(process.wait(TIMEOUT_S), 0)
                wait_until(lambda: has_ended(child), "keymoot-admin has ended")

        self.assertEqual(list(directory.iterdir()), [])


def has_ended(process_directory):
    try:
        return "State:\tZ" in (process_directory / "status").read_text()
    except OSError:
        return True
