# SPDX-License-Identifier: Apache-2.0
"""The founding server loses its data while the others keep running."""

import json
import re
import shutil
import subprocess

import pytest

from fixture import BUILD, SO_PIN, USER_PIN, wait_until
from fixture.application import Application
from fixture.backup import printed_shares, wipe
from fixture.bootstrap import BootstrapTest
from fixture.enrollment import succeeded
from fixture.environment import TIMEOUT_S

pytestmark = pytest.mark.regression

BACKUP = ("backup", "create", "--quorum", "1", "--shares", "1", "--timeout", "100", "--out")


class LostFounder(BootstrapTest):
    def test_the_advice_leads_back_into_the_cluster(self):
        self.create()
        for server in (self.b, self.c):
            self.join(server, self.invite(server))
        user = self.cluster.new_token()
        succeeded(self.administer("officer", "identity", "invite", "client/web"))
        succeeded(self.keymoot("enroll", "web.invitation", "--dir", ".", "--zone", "a"))
        self.shares = printed_shares(succeeded(self.administer("operator", *BACKUP, "old")).stdout)
        for name, pin in (("so-pin", SO_PIN), ("pin", USER_PIN)):
            (self.cluster.directory / name).touch(0o600)
            (self.cluster.directory / name).write_bytes(pin)
        pins = ["--so-pin-file", "so-pin", "--pin-file", "pin"]
        creation = ["token", "create", "new", "--owner", "client/web", *pins]
        succeeded(self.administer("officer", *creation))
        key = user.generate_aes()
        ciphertext = self.assert_ok(user.encrypt(key)).use.data

        wipe(self.a)
        self.check_refusals()
        self.check_that_a_forced_restore_is_reported()
        self.check_that_a_drill_stays_in_one_cluster()
        self.check_that_applications_move_on()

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
        arguments = ["restore", "old", "--yes", "--server-config", self.a.config, *options]
        return self.keymoot(*arguments, stdin=self.shares)

    def check_refusals(self):
        command = [BUILD / "keymootd", "--config", self.a.config]
        start = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
        init = self.keymoot("cluster", "init", "--server-config", self.a.config)
        for process in (start, init, self.restore(), self.restore("--alone")):
            self.assert_fails(process, "`keymoot cluster remove`, `invite` and `join`")

        hidden = shutil.move(self.admin, self.cluster.directory / "elsewhere")
        self.assert_fails(self.restore("--alone"), "(from the backup)")
        damaged = self.a.config.with_name("admin") / "operator.conf"
        damaged.parent.mkdir()
        damaged.symlink_to(damaged)
        init = self.keymoot("cluster", "init", "--server-config", self.a.config)
        self.assert_fails(init, "cannot tell whether the old cluster still runs")
        shutil.rmtree(damaged.parent)
        shutil.move(hidden, self.admin)

    def check_that_a_forced_restore_is_reported(self):
        succeeded(self.restore("--alone", "--ignore-running"))
        self.a.start()
        self.cluster.review()

        def status_warns():
            return "two clusters" in self.administer("operator", "cluster", "status").stdout

        def backup_refuses():
            (self.cluster.directory / "new").unlink(missing_ok=True)
            return "two clusters" in self.administer("operator", *BACKUP, "new").stderr

        def server_warns():
            return "history" in [warning.topic for warning in self.cluster.status().warnings]

        wait_until(server_warns, "server a reports the servers that connect to it")

        # The others serve only once they have elected a leader.
        wait_until(status_warns, "the status warns")
        wait_until(backup_refuses, "a backup of the wrong cluster is refused")
        self.assertFalse((self.cluster.directory / "new").exists())

        doctor = self.keymoot("doctor", "--dir", self.a.directory, "--json", "--timeout", "60")
        messages = "\n".join(each["message"] for each in json.loads(doctor.stdout)["results"])
        self.assertIn("different histories", messages)
        self.assertNotIn("not a member", messages)

    def check_that_a_drill_stays_in_one_cluster(self):
        """Both clusters have the same name and CA."""
        operator = self.cluster.directory / self.admin / "operator.conf"
        only_a, others = operator.with_name("only-a"), self.cluster.directory / "others"
        only_a.write_text(re.sub(r"(?m)^[bc] *=.*", "", operator.read_text()))
        others.write_text(re.sub(r"(?m)^a *=.*", "", others.with_name("client.conf").read_text()))

        load = ["--client-config", others, "--token", "new", "--pin-file", "pin"]
        drill = self.keymoot("drill", "run", "all", "--config", only_a, *load)
        self.assert_fails(drill, "different clusters")

    def check_that_applications_move_on(self):
        """The application prefers the zone of server a, whose history lacks the token."""
        options = ["--config", "client.conf", "--timeout"]
        application = Application(self.cluster, settings="connect_timeout_ms = 30000")
        self.addCleanup(application.close)

        for server in (self.b, self.c):
            self.cluster.connect(server=server).list_tokens()
        application.run("login", "generate")

        # A server without a quorum still shows that its cluster exists.
        before = (self.cluster.directory / "client.conf").read_text()
        self.b.stop()
        wait_until(lambda: not self.cluster.status(self.c).lease_valid, "server c has no lease")
        self.assertEqual(self.keymoot("token", "list", *options, "4").returncode, 3)

        # Without it, the other cluster passes for a deliberate restore, until the first returns.
        self.c.stop()
        succeeded(self.keymoot("renew", *options, "100"))
        self.assertEqual((self.cluster.directory / "client.conf").read_text(), before)
        application.run("list")
        self.assertIn("another history answer", application.log())

        for server in (self.b, self.c):
            server.start()
        wait_until(lambda: application.succeeds("login"), "it finds its token again")
