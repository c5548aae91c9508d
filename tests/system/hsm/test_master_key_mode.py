# SPDX-License-Identifier: Apache-2.0
"""A cluster whose HSMs only encrypt the master key, set up as the guide says."""

import json
import re
import shutil
from unittest import mock

from fixture import USER_PIN, backup, keyset, master_key
from fixture.agent import write_private
from fixture.bootstrap import BootstrapTest
from fixture.cluster import Cluster
from fixture.console import Console
from fixture.enrollment import succeeded
from fixture.hsm_objects import object_files
from fixture.process import descendants
from fixture.production_case import ProductionCase

MODE = "mode = master-key"


class MasterKeyModeTest(BootstrapTest):
    def hsm_options(self, server):
        options = super().hsm_options(server)
        options[options.index("min_hsms=1")] = "mode=master-key"
        return options

    def set_up(self, *others):
        output = self.create(*self.new_hsm(self.a)).stdout
        for server in others:
            output += self.join(server, self.invite(server), *self.new_hsm(server))

        for server in self.a, *others:
            path = server.directory / "server/master.key"
            self.assertEqual(master_key.protection_of(path), "hsm")
        self.assertNotIn("key set", output)
        self.user_of_token = self.cluster.new_token()
        self.key = self.user_of_token.generate_aes(SENSITIVE=True)
        self.ciphertext = self.assert_ok(self.user_of_token.encrypt(self.key)).use.data
        self.assertFalse(self.key.needs_hsm)

    def login(self, server):
        return self.cluster.connect(token=self.user_of_token.token, server=server).login()

    def assert_key_works(self, server):
        reply = self.assert_ok(self.login(server).encrypt(self.key))
        self.assertEqual(reply.use.data, self.ciphertext)

    def hsm(self, server, *arguments):
        return self.keymoot("hsm", *arguments, "--server-config", server.config)

    def findings(self, server):
        report = self.keymoot("doctor", "--json", "--dir", server.directory).stdout
        return json.loads(report)["results"]


class Life(MasterKeyModeTest):
    def test_it_is_healthy_and_survives_a_rotation_a_replacement_and_a_restore(self):
        self.set_up(self.b, self.c)
        self.assert_healthy()

        succeeded(self.administer("operator", "master-key", "rotate", "--generate"))
        path = self.a.directory / "server/master.key"
        options = ["--out", "all.kmb", "--quorum", "1", "--shares", "1", "--master-key", path]
        output = succeeded(self.administer("operator", "backup", "create", *options)).stdout
        self.assertNotIn("spare", output)

        self.c.stop()
        shutil.rmtree(self.c.directory)
        succeeded(self.administer("operator", "cluster", "remove", "c", "--yes"))
        self.join(self.c, self.invite(self.c), *self.new_hsm(self.c))
        self.assert_key_works(self.c)

        # Every server and every HSM is lost.
        self.cluster.stop()
        keyset.empty_token(self.a)
        backup.wipe(self.a)
        path.unlink()
        issue = ["pki", "issue", "server/a", "--ca-dir", self.admin / "pki", "--force"]
        succeeded(self.keymoot(*issue, "--out", path.parent / "server"))
        restore = ["restore", "--alone", "all.kmb", "--yes", "--master-key", path]
        shares = backup.printed_shares(output)
        succeeded(self.keymoot(*restore, "--server-config", self.a.config, stdin=shares))
        self.assertEqual(master_key.protection_of(path), "hsm")

        self.start(self.a)
        self.cluster.review()
        self.assert_key_works(self.a)

    def assert_healthy(self):
        status = succeeded(self.administer("operator", "cluster", "status", "--json"))
        with mock.patch.object(self.cluster, "config", return_value=self.admin / "operator.conf"):
            console = Console(self, self.cluster)
        for report in json.loads(status.stdout), console.source("status")["data"]:
            states = [(s["hsm"], s["serving"], bool(s["hsm_reason"])) for s in report["servers"]]
            self.assertEqual(states, [("master-key", True, False)] * 3)

        findings = self.findings(self.a)
        self.assertEqual([each for each in findings if each["status"] == "error"], [])
        (hsm,) = [each for each in findings if each["check"] == "hsm"]
        self.assertEqual(hsm["status"], "ok")
        self.assertIn("only for the master key", hsm["message"])

        metrics = succeeded(self.administer("operator", "cluster", "metrics")).stdout
        self.assertEqual(re.findall(r"keymoot_healthy\s+(\S+)", metrics), ["1"] * 3)
        self.assertNotIn("keymoot_hsm_up", metrics)

        for server in self.cluster.servers:
            self.assertNotIn("keymoot-hsm", dict(descendants(server.process.pid)).values())
            self.assertEqual(len(object_files(server)), 2)  # the token's own, and one RSA key
            self.assertIn("master-key mode", succeeded(self.hsm(server, "status")).stdout)


class Changes(MasterKeyModeTest):
    def test_the_documented_steps_lead_to_another_mode(self):
        self.set_up(self.b)
        self.assert_fails(self.hsm(self.a, "init"), "Changing the mode")

        self.replace_setting(MODE, "mode = wrap")
        succeeded(self.hsm(self.a, "init"))
        keyset.join(self.cluster, self.a, self.b)
        self.assertFalse(self.login(self.a).generate_aes(SENSITIVE=True).needs_hsm)
        self.restart()
        keyset.wait_until_moved(self.cluster, self.a, 1)

        key = self.login(self.a).generate_aes(SENSITIVE=True)
        self.assertTrue(key.needs_hsm)
        self.assert_ok(self.login(self.b).encrypt(key))
        self.assert_key_works(self.a)

        # Going back would leave that key without an HSM.
        self.replace_setting("mode = wrap", MODE)
        self.restart()
        (hsm,) = [each for each in self.findings(self.a) if each["check"] == "hsm"]
        self.assertEqual(hsm["status"], "error")
        self.assertIn("previous `mode`", hsm["remedy"])

        user = self.login(self.a)
        user.submit = user.exchange
        self.assertIn("Changing the mode", user.encrypt(key).reason)

    def replace_setting(self, old, new):
        for server in self.a, self.b:
            server.config.write_text(server.config.read_text().replace(old, new))

    def restart(self):
        for server in self.a, self.b:
            server.stop()
            self.start(server)
            self.cluster.operator(server=server).list_tokens()

    def test_hsm_status_notices_an_hsm_that_has_lost_its_key(self):
        self.set_up()
        keyset.empty_token(self.a)
        self.assert_fails(self.hsm(self.a, "status"), "restart no server")
        self.assert_key_works(self.a)


class ProductionPolicy(ProductionCase):
    def start_cluster(self, size):
        cluster = Cluster(size)
        self.addCleanup(cluster.close)
        cluster.configure(True, {}, "")
        keyset.empty_token(cluster.servers[0])
        keyset.configure(cluster.servers[0], MODE)
        cluster.start()
        return cluster

    def test_it_is_healthy_and_applications_create_keys(self):
        job = self.deploy("web", "deploy")
        _, key = job.generate_ec({"LABEL": b"www"}, LABEL=b"www")
        self.assert_ok(job.sign(key))

        (server,) = Console(self, self.cluster).source("status")["data"]["servers"]
        self.assertEqual((server["hsm"], server["serving"]), ("master-key", True))
        self.assertRegex(self.cluster.run("cluster", "metrics"), r"keymoot_healthy\s+1")
        doctor = self.cluster.keymoot("doctor", "--dir", self.cluster.servers[0].directory)
        self.assertRegex(doctor.stdout, "only for the master key")
        self.assertIn("errors: 0,", doctor.stdout)

    def test_a_demand_for_an_hsm_is_refused_with_the_remedy(self):
        self.deploy("pay", "pay-admin")
        pin = self.cluster.directory / "pin"
        write_private(pin, USER_PIN)
        create = ["key", "create", "card-1", "--algorithm", "rsa-3072", "--usage", "decrypt"]

        process = self.keymoot("client/pay-admin", *create, "--token", "pay", "--pin-file", pin)
        self.assertNotEqual(process.returncode, 0)
        self.assertIn("remove `backend: hsm`", " ".join(process.stderr.split()))
