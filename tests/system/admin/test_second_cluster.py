# SPDX-License-Identifier: Apache-2.0
"""The founding server loses its data while the others keep running."""

import json
import shutil
import subprocess

from fixture import BUILD, wait_until
from fixture.backup import printed_shares, wipe
from fixture.bootstrap import BootstrapTest
from fixture.enrollment import succeeded
from fixture.environment import TIMEOUT_S

BACKUP = ("backup", "--quorum", "1", "--shares", "1", "--timeout", "100", "--out")


class LostFounder(BootstrapTest):
    def test_the_advice_leads_back_into_the_cluster(self):
        self.create()
        for server in (self.b, self.c):
            self.join(server, self.invite(server))
        user = self.cluster.new_token()
        self.shares = printed_shares(succeeded(self.administer("operator", *BACKUP, "old")).stdout)
        key = user.generate_aes()
        ciphertext = self.assert_ok(user.encrypt(key)).use.data

        wipe(self.a)
        self.check_refusals()
        self.check_that_a_forced_restore_is_reported()

        wipe(self.a)
        old = self.a.directory / "old"
        (self.a.directory / "server").rename(old)
        self.a.config.unlink()
        self.assert_fails(self.keymoot(*self.create_arguments()), "a second time: server")

        self.cluster.operator(server=self.b).list_tokens()
        succeeded(self.administer("operator", "cluster", "remove", "--id", "1", "--yes"))
        self.join(self.a, self.invite(self.a, "--master-key", old / "master.key"))
        user = self.cluster.connect(token=user.token).login()
        self.assertEqual(self.assert_ok(user.encrypt(key)).use.data, ciphertext)

    def restore(self, *options):
        arguments = ["restore", "--from", "old", "--config", self.a.config, *options]
        return self.keymoot(*arguments, stdin=self.shares)

    def check_refusals(self):
        command = [BUILD / "keymootd", "--config", self.a.config]
        start = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
        init = self.keymoot("cluster", "init", "--config", self.a.config)
        for process in (start, init, self.restore(), self.restore("--alone")):
            self.assert_fails(process, "`keymoot cluster remove`, `invite` and `join`")

        hidden = shutil.move(self.admin, self.cluster.directory / "elsewhere")
        self.assert_fails(self.restore("--alone"), "(from the backup)")
        shutil.move(hidden, self.admin)

    def check_that_a_forced_restore_is_reported(self):
        succeeded(self.restore("--alone", "--ignore-running"))
        self.a.start()
        self.cluster.operator().list_tokens()

        def status_warns():
            return "two clusters" in self.administer("operator", "cluster", "status").stdout

        def backup_refuses():
            (self.cluster.directory / "new").unlink(missing_ok=True)
            return "two clusters" in self.administer("operator", *BACKUP, "new").stderr

        # The others serve only once they have elected a leader.
        wait_until(status_warns, "the status warns")
        wait_until(backup_refuses, "a backup of the wrong cluster is refused")
        self.assertFalse((self.cluster.directory / "new").exists())

        doctor = self.keymoot("doctor", "--dir", self.a.directory, "--json", "--timeout", "60")
        messages = "\n".join(each["message"] for each in json.loads(doctor.stdout)["results"])
        self.assertIn("different histories", messages)
        self.assertNotIn("not a member", messages)
