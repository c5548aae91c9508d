# SPDX-License-Identifier: Apache-2.0
"""`keymoot doctor`. Each test causes a problem, and most then apply the remedy."""

import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import types
from unittest import mock

import pytest

from fixture import BUILD, TEST_POLICY, USER_PIN, ClusterTest, wait_until
from fixture.backup import take_backup
from fixture.bootstrap import BootstrapTest
from fixture.clock import DAY, Clock
from fixture.enrollment import connect_with, enroll, fingerprint, invite, revoke, succeeded
from fixture.enrollment import wait_until_seen
from fixture.environment import TIMEOUT_S
from fixture.forwarder import Forwarder
from fixture.impostor import Impostor
from fixture.keyset import Keys
from fixture.network import Network
from fixture.remedy import advised

WARNINGS = 7
ERRORS = 8

ONLY_ADMINISTRATORS = """format: 1
rules: [{id: administrators, who: [operator/*, officer/*], allow: all}]
"""


def replace_in(path, old, new):
    text = path.read_text()
    assert old in text, f"{path} lacks {old}"
    path.write_text(text.replace(old, new))


def peer_address(server):
    host, port = server.address
    return host, port + 50


class DoctorTest(ClusterTest):
    def start(self, size=1, **options):
        return self.use(self.start_cluster(size, **options))

    def use(self, cluster):
        """`directory` decides what this machine is; at first an application."""
        self.cluster = cluster
        self.pki = self.cluster.directory / "pki"
        self.admin = ["--config", self.cluster.directory / "operator.conf"]
        self.directory = self.cluster.directory
        self.environment = os.environ | {"HOME": str(self.directory / "home")}
        self.environment.pop("KEYMOOT_CONF", None)
        self.launcher = [BUILD / "keymoot"]
        return self.cluster.servers

    def doctor(self, *options):
        command = [*self.launcher, "doctor", "--dir", self.directory, *options]
        if "--timeout" not in options:
            command += ["--timeout", "30"]
        return subprocess.run(
            command, capture_output=True, text=True, env=self.environment, timeout=TIMEOUT_S
        )

    def results(self, *options):
        process = self.doctor("--json", *options)
        results = json.loads(process.stdout)["results"]
        for result in results:
            if result["status"] in ("warning", "error"):
                self.assertTrue(result["remedy"], result)

        worst = {result["status"] for result in results}
        expected = ERRORS if "error" in worst else WARNINGS * ("warning" in worst)
        self.assertEqual(process.returncode, expected)
        return results

    def finds(self, status, check, pattern="", *options):
        """Waits for such a result, since a server needs time to notice. Returns its remedy."""
        results = []

        def find():
            results[:] = self.results(*options)
            return [
                result
                for result in results
                if (result["status"], result["check"]) == (status, check)
                and re.search(pattern, result["message"])
            ]

        try:
            return wait_until(find, f"{check} reports {status}: {pattern}")[0]["remedy"]
        except Exception as error:
            error.add_note(json.dumps(results, indent=1))
            raise

    def apply(self, remedy):
        environment = os.environ | {"PATH": f"{BUILD}:{os.environ['PATH']}"}
        subprocess.run(remedy, shell=True, check=True, env=environment, stdout=subprocess.DEVNULL)

    def shift_own_clock(self, seconds):
        machine = types.SimpleNamespace(directory=self.cluster.directory, environment={})
        Clock(machine).set_offset(seconds)
        self.environment |= machine.environment


class Machines(DoctorTest):
    def test_a_sound_machine_that_is_server_and_application(self):
        a, _, _ = self.start(3, policy=TEST_POLICY)
        self.directory = a.directory
        shutil.copy(self.cluster.directory / "client.conf", a.directory)
        (a.directory / "admin").mkdir()
        shutil.copy(self.cluster.directory / "operator.conf", a.directory / "admin")
        (self.pki / "ca.key").unlink()

        wait_until(lambda: all(each["status"] == "ok" for each in self.results()), "all is well")

        text = self.doctor().stdout
        for identity in ("server/a", "client/app", "operator/ops"):
            self.assertIn(f"3 of 3 servers accept {identity}", text)
        self.assertIn("keeps its quorum without any one zone", text)
        self.assertNotIn((self.pki / "master.key").read_text().strip(), text)

    def test_skipped_checks_are_named_with_the_reason(self):
        self.start()

        for check in ("peer-ports", "round-trips", "disk", "hsm", "backup", "zones"):
            self.finds("skipped", check, "needs an administrator's certificate")
        self.finds("skipped", "server", "has no server.conf")
        self.finds("ok", "backup", "", "--config", self.cluster.directory / "auditor.conf")

        self.directory = self.pki
        self.assertEqual(self.doctor().returncode, 5)
        self.finds("error", "configuration", "missing.conf", "--config", "missing.conf")

    def test_a_server_without_an_administrator_checks_the_cluster(self):
        (server,) = self.start()
        self.directory = server.directory
        self.cluster.new_token().generate_aes()

        self.finds("warning", "backup", "no backup yet; keys without a backup: 1")
        self.assertNotIn("needs an administrator's certificate", self.doctor().stdout)

        self.assertNotIn("production", {result["check"] for result in self.results()})
        self.cluster.apply_policy(TEST_POLICY)
        for text in "no HSM", "plain file", "no monitoring port", "2 votes", "never been backed up":
            self.finds("warning", "production", text, "--production")

    def test_nothing_is_changed(self):
        (server,) = self.start()
        self.cluster.stop()
        self.directory = server.directory

        def files():
            paths = self.cluster.directory.rglob("*")
            return {path: (path.stat().st_mtime_ns, path.stat().st_mode) for path in paths}

        before = files()
        self.assertIn("systemctl start", self.finds("error", "server", "not running", *self.admin))
        self.assertEqual(files(), before)

    def test_a_locked_pin(self):
        (server,) = self.start()
        user = self.cluster.new_token()
        for number in range(10):
            user.try_pin(b"guess %d" % number)

        self.finds("error", "pins", "'shared' is locked for client/app")
        with mock.patch.object(self, "directory", server.directory):
            self.finds("warning", "pins", "1 PIN is locked")
        remedy = self.finds("warning", "pins", "locked for client/app", *self.admin)
        self.apply(f"{remedy.split('`')[1]} --config {self.directory}/officer.conf")
        self.finds("ok", "pins")

        self.directory = server.directory
        self.finds("ok", "pins")

    def test_a_wrong_pin_a_hidden_token_and_a_blocked_identity(self):
        self.start()
        user = self.cluster.new_token()
        pin = self.directory / "shared.pin"
        pin.touch(0o600)
        self.environment["KEYMOOT_CONTEXT_DIR"] = contexts = str(self.directory / "contexts")
        keymoot = f"KEYMOOT_CONTEXT_DIR={contexts} keymoot"
        options = f"--config {self.directory}/client.conf --token shared --pin-file {pin}"

        # Without a token's name, commands take the only token.
        pin.write_bytes(b"wrong PIN")
        self.environment["KEYMOOT_PIN_FILE"] = str(pin)
        self.finds("error", "token", "cannot log in", "--config", self.directory / "client.conf")
        del self.environment["KEYMOOT_PIN_FILE"]

        pin.write_bytes(USER_PIN)
        self.apply(f"{keymoot} context add app {options}; {keymoot} context use app")
        self.finds("ok", "token", "login to token 'shared' works")

        pin.write_bytes(b"wrong PIN")
        self.finds("error", "token", "cannot log in", "--context", "app")
        for number in range(8):
            user.try_pin(b"guess %d" % number)
        self.finds("skipped", "token", "too many attempts")
        self.finds("ok", "pins")

        self.cluster.apply_policy(ONLY_ADMINISTRATORS)
        self.assertIn("policy explain client/app", self.finds("error", "token", "policy hides"))
        shutil.rmtree(contexts)
        self.finds("error", "token", "sees no token")

        alert = "alerts: [{id: probing, when: denials, rate: 1/h, block: true}]"
        self.cluster.apply_policy(ONLY_ADMINISTRATORS + alert)
        wait_until(lambda: user.find().reason.count("blocked"), "the identity is blocked")
        self.assertIn("alerts list", self.finds("error", "client-ports", "blocked"))

    def test_the_starter_policy_after_a_rollback(self):
        self.start(policy=TEST_POLICY)
        self.assertNotIn("starter policy", self.doctor(*self.admin).stdout)

        self.apply(f"keymoot policy rollback 0 --yes --config {self.directory}/officer.conf")
        self.finds("warning", "warnings", "starter policy", *self.admin)

    def test_permissions(self):
        (server,) = self.start()
        awkward = self.directory / "Ana's files"
        awkward.mkdir()
        (awkward / "client.conf").write_text((self.directory / "client.conf").read_text())

        for path, mode, status, text, directory in [
            (awkward / "client.conf", 0o666, "error", "can change", awkward),
            (self.pki / "app.key", 0o644, "error", "open to every user", self.directory),
            (self.directory / "client.conf", 0o666, "error", "can change", self.directory),
            (self.pki, 0o777, "error", "can replace", self.directory),
            (self.directory, 0o777, "error", "can replace", server.directory),
            (server.directory / "data", 0o755, "warning", "open to every user", server.directory),
        ]:
            self.directory = directory
            path.chmod(mode)
            self.apply(self.finds(status, "permissions", text))
            self.finds("ok", "permissions")

        server.config.write_text(
            re.sub("(?m)^data_dir = .*", "data_dir = /var/lib", server.config.read_text())
        )
        self.assertNotIn("chmod 700 /var/lib", self.doctor().stdout)

    @pytest.mark.root
    def test_files_that_the_user_cannot_read(self):
        (server,) = self.start()
        self.apply(f"chown -R nobody {self.directory}; chown root {self.pki}/a*.key")

        self.directory = server.directory
        remedy = self.finds("error", "permissions", "user nobody cannot read .*a.key")
        self.apply(remedy.removeprefix("run "))
        self.finds("ok", "server", "as user nobody")

        self.directory = self.cluster.directory
        program = shutil.copy(BUILD / "keymoot", self.directory)
        self.launcher = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", program]
        self.finds("skipped", "client-ports", "no usable certificate")
        self.assertIn("chown", self.finds("error", "permissions", "cannot read .*app.key"))

    def test_a_ca_key_on_a_server(self):
        (server,) = self.start()
        self.directory = server.directory
        self.finds("warning", "ca-key", f"{self.pki}/ca.key")

        (server.directory / "admin/pki").mkdir(parents=True)
        (self.pki / "ca.key").rename(server.directory / "admin/pki/ca.key")
        self.finds("warning", "ca-key", "admin/pki/ca.key")

        # The content of a file decides, and not its name.
        (server.directory / "admin/pki/ca.key").rename(server.directory / "admin/old.pem")
        self.finds("warning", "ca-key", "admin/old.pem")
        shutil.copy(self.pki / "app.key", self.pki / "ca.key")
        shutil.rmtree(server.directory / "admin")
        self.finds("ok", "ca-key")

    def test_secrets_that_belong_elsewhere(self):
        (server,) = self.start()
        home = self.directory / "home"
        self.directory = server.directory
        self.cluster.config("custodian/dora")
        self.apply(f"mkdir -p {home}/keymoot; cp {self.pki}/*.crt {self.pki}/ops.key {home}")
        self.apply(f"cp -r {home} {self.directory}/admin")
        invitation = invite(self.cluster, "client/web-1")

        for path, source, text in [
            (self.directory / "admin/officer.key", "officer.key", "key of officer/officer"),
            (home / "copy.pem", "dora.key", "key of custodian/dora"),
            (home / "keymoot/custodian.key", "dora.key", "key of custodian/dora"),
            (home / "prod-web.pin", "ca.crt", "like a PIN"),
            (home / "hsm.so-pin", "ca.crt", "an SO PIN"),
            (self.directory / "web-1.txt", invitation, "an invitation"),
        ]:
            shutil.copy(self.pki / source, path)
            self.finds("warning", "secrets", f"{text}.*{path}")
            path.write_text("")
            path.rename(path.with_suffix(".invitation"))
        self.finds("ok", "secrets")

    def test_certificates_that_expire(self):
        self.start()
        self.shift_own_clock(350 * DAY)
        remedy = self.finds("warning", "certificates", "app.crt expires")
        self.apply(remedy.replace("CA_DIR", f"{self.pki} --days 1000"))
        self.assertNotIn("app.crt expires", self.doctor().stdout)

        self.shift_own_clock(3640 * DAY)
        self.finds("error", "certificates", "app.crt expired")
        self.finds("warning", "certificates", "a CA certificate .* expires")
        self.finds("warning", "certificates", "of server a expires")

    def test_the_servers_warn_of_every_expiry(self):
        (server,) = self.start()
        self.cluster.new_token(identity="client/other")
        self.apply(f"keymoot pki renew {self.pki}/a.crt --ca-dir {self.pki} --days 365")
        clock = Clock(server)
        clock.set_offset(340 * DAY)
        wait_until_seen(self.cluster, "client/other", self.pki / "other.crt")
        self.cluster.restart()

        self.finds("warning", "warnings", "of client/other expires", *self.admin)
        self.assertIn("of server a expires", self.cluster.run("cluster", "status"))
        self.apply(f"keymoot pki renew {self.pki}/a.crt --ca-dir {self.pki}")
        wait_until(lambda: "of server a" not in self.cluster.run("cluster", "status"), "it is gone")

        # Servers and administrators need no renewal until the end of the CA.
        clock.set_offset(3600 * DAY)
        self.finds("warning", "warnings", "the CA expires", *self.admin)
        warnings = json.loads(self.cluster.run("cluster", "status", "--json"))["warnings"]
        self.assertEqual([each["topic"] for each in warnings], ["ca", "clients-expired"])
        self.assertRegex(self.cluster.run("cluster", "metrics"), r'warning +1\S* +{"topic":"ca"}')

    def test_a_second_key_does_not_hide_the_expiry_of_an_approvers_key(self):
        (server,) = self.start()
        for name, days in (("pinned", 100), ("second", 1000)):
            directory = self.cluster.directory / name
            directory.mkdir(0o700)
            for file in ("ca.crt", "ca.key"):
                shutil.copy(self.pki / file, directory)

            self.apply(f"keymoot pki issue officer/x --ca-dir {directory} --days {days}")
            texts = [(directory / file).read_bytes() for file in ("x.crt", "x.key")]
            connect_with(self.cluster, *texts).list_tokens()
            wait_until_seen(self.cluster, "officer/x", directory / "x.crt")

        pinned = fingerprint(self.cluster.directory / "pinned/x.crt")
        self.cluster.apply_policy(f"{TEST_POLICY}approvers: {{officer/x: 'sha256:{pinned}'}}\n")
        Clock(server).set_offset(95 * DAY)
        self.cluster.restart()
        self.assertIn("of officer/x expires", self.cluster.run("cluster", "status"))

    def test_a_wrong_key_a_wrong_ca_and_a_revoked_identity(self):
        self.start()
        shutil.copy(self.pki / "other.key", self.pki / "app.key")
        self.finds("error", "certificates", "does not match")

        self.directory = enroll(self.cluster, "client/web")
        self.finds("ok", "client-ports", "client/web")
        succeeded(revoke(self.cluster, "client/web"))
        self.finds("error", "client-ports", "revoked")

        self.apply(f"keymoot pki init quickstart --ca-dir {self.pki}/new")
        shutil.copy(self.pki / "new/ca.crt", self.directory)
        self.assertIn("pki show", self.finds("error", "client-ports", "its CA is not in"))

    def test_a_master_key_that_would_fail_the_next_start(self):
        (server,) = self.start()
        self.directory = server.directory
        (self.pki / "master.key").write_text("ab" * 32)

        self.finds("error", "server", "is not the master key")
        self.finds("error", "health", "master key", *self.admin)

    @pytest.mark.namespaces
    def test_a_disk_that_is_almost_full(self):
        Network(self)  # for its mount namespace
        (server,) = self.start()
        self.finds("ok", "disk", "every server that answers", *self.admin)

        self.cluster.stop()
        self.apply(f"cd {server.directory}; mv data old; mkdir data")
        self.apply(f"cd {server.directory}; mount -t tmpfs -o size=200m,mode=700 none data")
        self.addCleanup(self.apply, f"umount --lazy {server.directory}/data")
        self.apply(f"cd {server.directory}; cp -a old/* data")
        self.cluster.start()
        self.finds("warning", "disk", r"server a has 1\d\d MiB free", *self.admin)

        self.directory = server.directory
        self.apply(f"fallocate -l 150M {server.directory}/data/filler")
        self.finds("error", "disk", r"server a has \d\d MiB free")


class Servers(DoctorTest):
    def test_a_server_that_is_down_and_then_the_quorum(self):
        a, b, c = self.start(3)
        self.directory = a.directory
        c.kill()

        self.finds("error", "client-ports", "server c .*refused")
        self.finds("error", "peer-ports", "server c .*refused")
        self.finds("warning", "zones", "without zone b there is no quorum", *self.admin)

        b.kill()
        self.finds("error", "zones", "quorum is lost: 1 of 3", *self.admin)
        self.finds("error", "health", "server a is not serving: .*majority")
        self.finds("skipped", "server-list", "none of its servers is serving", *self.admin)

    def test_silent_servers_are_waited_for_at_the_same_time(self):
        (server,) = self.start()
        silent = self.enterContext(socket.create_server((server.address[0], 0), backlog=64))
        with open(self.directory / "client.conf", "a") as config:
            for i in range(30):
                print(f"s{i} = z %s:%d" % silent.getsockname(), file=config)

        # One after the other, they would outlast the timeout of this test.
        with server.paused():
            results = self.results("--timeout", str(TIMEOUT_S // 30 + 1))

        self.assertEqual(sum(result["status"] == "error" for result in results), 31)
        self.assertIn("no server has answered", json.dumps(results))

    @pytest.mark.namespaces
    def test_a_firewall_in_front_of_a_peer_port(self):
        network = Network(self)
        a, _, c = self.start(3)
        self.directory = a.directory
        self.finds("ok", "peer-ports", "in contact with each other", *self.admin)

        network.drop(f"tcp dport {peer_address(c)[1]}")

        self.finds("error", "peer-ports", "server c at", "--timeout", "2")
        self.finds("error", "peer-ports", "no contact", "--timeout", "2", *self.admin)

    @pytest.mark.regression
    def test_clocks(self):
        servers = self.start(3)
        clock = Clock(servers[1])
        self.cluster.restart()
        self.finds("ok", "clocks")

        clock.set_offset(30)
        self.finds("warning", "clocks", r"server b is \d\d s ahead")
        clock.set_offset(-600)
        self.finds("error", "clocks", r"server b is \d\d\d s behind")
        self.assertNotIn("this machine is", self.doctor().stdout.replace("this machine is no", ""))

        clock.set_offset(0)
        self.shift_own_clock(600)
        self.finds("error", "clocks", r"this machine is \d\d\d s ahead")
        self.assertNotIn("clock of server", self.doctor().stdout)

    def test_round_trips_that_are_too_long_for_the_timers(self):
        a, b = self.start(2)
        self.cluster.stop()
        for server, other in ((a, b), (b, a)):
            port = types.SimpleNamespace(address=peer_address(other))
            forwarder = self.enterContext(Forwarder(self.cluster, port, round_trip_ms=270))
            addresses = ["%s:%d" % at for at in (port.address, forwarder.server_address)]
            replace_in(server.config, *addresses)
        self.cluster.start()

        remedy = self.finds("warning", "round-trips", "election timeout of 1000", *self.admin)
        self.cluster.run_offline(*advised(remedy, "cluster set"))
        self.finds("ok", "round-trips", "between servers", *self.admin)

        config = self.directory / "client.conf"
        replace_in(config, "[servers]", "connect_timeout_ms = 300\n[servers]")
        self.enterContext(Forwarder(self.cluster, b, round_trip_ms=200))
        self.finds("warning", "round-trips", r"\(server b\), and applications wait 300 ms")

    def test_another_release_and_hostile_text(self):
        (server,) = self.start()
        self.finds("ok", "versions")
        impostor = self.enterContext(contextlib.closing(Impostor(self.cluster, server)))
        member = {"id": 1, "name": "a", "zone": "a", "role": "voter", "feature_level": 9}
        hostile = "x\x1b[2J\n\u202ey"
        status = {"servers": [member], "feature_level": 8, "lease_valid": True, "problem": hostile}

        def answer(request):
            if request.HasField("cluster_status"):
                return {"cluster_status": status}
            return {"server_list": {"release": hostile, "time_ms": 2**64 - 1}}

        impostor.answer = answer
        self.finds("warning", "versions", re.escape("release x?[2J????y"))
        self.finds("warning", "versions", "feature level 9", *self.admin)
        self.assertRegex(self.doctor(*self.admin).stdout, r"\A[ -~\n]+\Z")

    def test_a_cluster_whose_upgrade_is_unfinished(self):
        """There is only one feature level yet, so an impostor plays a server of the next one."""
        (server,) = self.start()
        impostor = self.enterContext(contextlib.closing(Impostor(self.cluster, server)))
        member = {"id": 1, "name": "a", "zone": "a", "role": "voter", "feature_level": 2}
        status = {"servers": [member], "feature_level": 1, "lease_valid": True}

        def answer(request):
            if request.HasField("cluster_upgrade"):
                status["feature_level"] = request.cluster_upgrade.level
                return {"done": {}}
            if request.HasField("cluster_status"):
                return {"cluster_status": status}
            return {"server_list": {}}

        impostor.answer = answer
        remedy = self.finds("warning", "versions", "but 1 is in use", *self.admin)
        self.cluster.run_offline(*advised(remedy, "cluster upgrade"), "--yes")
        self.assertEqual(status["feature_level"], 2)

    def test_a_backup_timer_that_lacks_a_file(self):
        self.start()
        (self.directory / "backup.conf").write_text(
            f'#CONFIG=/old\nDIRECTORY=/tmp \nCUSTODIANS="{self.pki}/c*.crt,{self.pki}/bob.crt"\n'
        )
        self.assertIn("CUSTODIANS", self.finds("warning", "backup", "bob.crt does not exist"))

        (self.pki / "bob.crt").touch()
        self.assertNotIn("timer will fail", self.doctor().stdout)

        self.finds("warning", "backup", "does not export the audit log")
        self.apply(f"echo AUDIT_CONFIG= >>{self.directory}/backup.conf")
        self.assertNotIn("export the audit log", self.doctor().stdout)

        for quorum in 1, 2:
            self.apply(f"echo QUORUM={quorum} >>{self.directory}/backup.conf")
            self.assertEqual("no spare custodian" in self.doctor().stdout, quorum == 2)

    def test_backups(self):
        (server,) = self.start()
        clock = Clock(server)
        self.cluster.restart()
        self.cluster.new_token().generate_aes()
        self.finds("warning", "backup", "no backup yet; keys without a backup: 1", *self.admin)

        take_backup(self.cluster, "--master-key", self.cluster.directory / "pki/master.key")
        clock.set_offset(2 * DAY)
        self.finds("ok", "backup", "newer keys: 0", *self.admin)
        self.cluster.new_token("later").generate_aes()
        self.finds("warning", "backup", "48 h old; newer keys: 1", *self.admin)

        take_backup(self.cluster)
        clock.set_offset(10 * DAY)
        self.finds("warning", "backup", "192 h old; newer keys: 0", *self.admin)


class Zones(DoctorTest):
    def test_too_few_voters_outside_a_zone(self):
        self.start(3)
        self.finds("ok", "zones", "", *self.admin)
        self.cluster.run("cluster", "demote", "--id", "3")

        remedy = self.finds("warning", "zones", "zone a there is no quorum: 1 of 2", *self.admin)
        self.assertIn("spread the voters", remedy)
        self.assertNotIn("without zone c", self.doctor(*self.admin).stdout)

    def test_more_clients_than_the_other_zones_can_take_over(self):
        a, b, c = self.start(3)
        connections = [self.cluster.connect(server=a) for _ in range(800)]
        for connection in connections:
            connection.list_tokens()

        # Spare connections need no successor.
        config = self.directory / "client.conf"
        settings = config.read_text()
        config.write_text("timeout_ms = 100\n" + settings)
        self.assertNotIn("client connections", self.doctor(*self.admin).stdout)

        for connection in connections * 4:
            connection.list_tokens()
        config.write_text(settings)
        self.assertNotIn("client connections", self.doctor(*self.admin).stdout)

        config.write_text("timeout_ms = 100\n" + settings)
        remedy = self.finds("warning", "zones", "client connections of zone a", *self.admin)
        self.assertIn("timeout_ms", remedy)

        for server in b, c:
            server.stop()
            server.config.write_text("connections_max = 700\n" + server.config.read_text())
            server.start()
            self.cluster.operator(server=server).list_tokens()
        self.assertIn("connections_max", self.finds("warning", "zones", "have room", *self.admin))

    def test_hsms_that_fail_one_by_one(self):
        a, b, c = self.start(3, hsm=True, hsm_settings="min_hsms = 2")
        self.finds("ok", "zones", "enough HSMs", *self.admin)
        keys = Keys(self.cluster)
        pins = {server: (server.directory / "hsm/pin").read_text() for server in (a, b, c)}

        def restart(server, pin):
            server.stop()
            (server.directory / "hsm/pin").write_text(pin)
            server.start()
            self.cluster.operator(server=server).list_tokens()

        restart(c, "wrong-pin")
        self.assertIn("PIN", self.finds("error", "hsm", "server c is stopped", *self.admin))
        self.finds("warning", "zones", "zone a no key could be created", *self.admin)

        restart(b, "wrong-pin")
        self.finds("warning", "zones", "zone a no HSM works", *self.admin)

        self.directory = a.directory
        remedy = self.finds("error", "hsm", "min_hsms is 2, and working HSMs: 1")

        for server in a, b, c:
            replace_in(server.config, "min_hsms = 2", "min_hsms = 1")
        restart(a, pins[a])
        keys.pairs.append(keys.login(a).generate_ec())
        self.assertNotIn("no key can be created", self.doctor(*self.admin).stdout)
        self.assertIn("restart only the servers whose HSMs work", remedy)

        for server in b, c:
            restart(server, pins[server])
        keys.check()

    def test_a_client_that_lists_one_zone_and_a_former_member(self):
        _, b, c = self.start(3)
        config = self.directory / "client.conf"
        replace_in(config, "b = b %s:%d\n" % b.address, "")
        replace_in(config, "c = c", "gone = c")

        remedy = self.finds("warning", "server-list", "server gone, which is not a member")
        self.assertRegex(remedy, "keymoot renew .* delete its line")
        remedy = self.finds("warning", "server-list", "without zone a")
        self.finds("ok", "client-ports", "3 of 3")

        replace_in(config, "gone = c %s:%d" % c.address, "")
        wait_until(lambda: self.apply(remedy) or "c = c" in config.read_text(), "it is listed")
        self.finds("ok", "server-list")


class UnfinishedJoin(BootstrapTest):
    def test_the_remedy_is_to_repeat_it(self):
        self.create()
        self.try_join(self.b, self.invite(self.b))
        invitation = self.invite(self.b)  # the server cannot finish with the withdrawn one
        self.b.start()

        def report():
            return self.keymoot("doctor", "--dir", self.b.directory, "--timeout", "30").stdout

        wait_until(lambda: "repeat `keymoot cluster join`" in report(), "doctor names the remedy")
        self.assertNotIn("as revoked", report())

        self.join(self.b, invitation)
        self.assertNotIn("repeat `keymoot cluster join`", report())
