# SPDX-License-Identifier: Apache-2.0
"""keymoot kmip issue, the admission of clients, doctor's check, and conf/policy/kmip.yaml."""

import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

from fixture import BUILD, ClusterTest, wait_until
from fixture.agent import write_private
from fixture.client import SO_PIN, USER_PIN
from fixture.clock import DAY, Clock
from fixture.cluster import BASE_PORT
from fixture.enrollment import enroll
from fixture.environment import SOURCE
from fixture.kmip import Gateway, with_kmip
from fixture.production_case import ProductionCase
from fixture.remedy import advised
from fixture.ttlv import KmipClient, KmipError

POLICY = (SOURCE / "conf/policy/kmip.yaml").read_text()
UNIT = (SOURCE / "contrib/systemd/keymoot-kmip.service.in").read_text().replace("\\\n", "")


def contents(directory):
    return {path.name: path.read_text() for path in directory.iterdir()}


def verifies(ca, certificate, *options):
    command = ["openssl", "verify", "-x509_strict", "-check_ss_sig", "-auth_level", "3", *options]
    return subprocess.run([*command, "-CAfile", ca, certificate]).returncode == 0


class Commands:
    """For tests with a `cluster` and a `gateway`."""

    def refused(self, line, reason, status):
        if line.startswith("kmip "):
            command = [BUILD / "keymoot", *line.split()]
            process = subprocess.run(command, capture_output=True, text=True)
        else:
            officer = self.cluster.config("officer/officer")
            process = self.cluster.keymoot(*line.split(), config=officer)

        self.assertEqual(process.returncode, status, process.stderr)
        self.assertIn(reason, process.stderr)

    def keys_of(self, name):
        output = self.gateway.as_officer("identity", "list", f"kmip/{name}", "--json")
        return [row for row in json.loads(output)["identities"] if row["state"] == "active"]

    def connect(self, files, gateway=None):
        return self.enterContext(KmipClient((gateway or self.gateway).address, files))

    def assert_shut_out(self, client):
        self.assertRaisesRegex(KmipError, "is revoked", client.locate)

    def work_in_cluster_directory(self):
        self.enterContext(contextlib.chdir(self.cluster.directory))


class Clients(Commands, ClusterTest):
    def config_for(self, server):
        text = Path(self.cluster.config("client/app")).read_text()
        for other in set(self.cluster.servers) - {server}:
            text = re.sub(r".*%s:%d.*\n" % other.address, "", text)
        path = self.cluster.directory / f"only-{server.id}.conf"
        path.write_text(text)
        return path

    def test_a_client_from_admission_to_revocation_at_two_gateways(self):
        self.cluster = self.start_cluster(3)
        self.cluster.new_token("kmip")
        self.work_in_cluster_directory()
        a, b = map(self.config_for, self.cluster.servers[:2])

        self.gateway = Gateway(self, self.cluster, config=a).start()
        other = Gateway(self, self.cluster, config=b, port=BASE_PORT + 97).start()

        old = self.gateway.issue("ceph")
        self.check_files(old, other.certificate_file)
        self.assertRaisesRegex(KmipError, "not admitted", self.connect(old).locate)
        self.gateway.admit("ceph", old, "--namespace", "storage")
        old_client = self.connect(old, other)
        uid = old_client.create("disk")
        value = old_client.get(uid)

        (old_key,) = self.keys_of("ceph")
        self.assertEqual((old_key["token"], old_key["namespace"]), ("kmip", "storage"))

        before, new = contents(old), self.gateway.issue("ceph")
        invite = f"identity invite --certificate {new}/client.crt"
        for line, reason, status in (
            (f"kmip issue ceph --ca-dir kmip-ca --out {old}", "choose another --out", 1),
            (f"kmip issue a --ca-dir kmip-ac --host a --out {other.directory}", "another --out", 1),
            ("kmip issue ceph --ca-dir kmip-ac", "check --ca-dir", 1),
            ("kmip issue ceph --ca-dir pki", "the CA of a cluster", 1),
            ("kmip issue a/b --ca-dir kmip-ca", "invalid name", 2),
            ("kmip issue a --ca-dir kmip-ca --host a,DNS:b", "invalid --host", 2),
            (f"{invite} kmip/ceph --token kmip --namespace x", "to namespace 'storage'", 4),
            (f"{invite} kmip/cehp --token kmip", "not a certificate of 'cehp'", 2),
            (f"{invite} kmip/ceph --token kimp", "kimp", 9),
            (f"{invite} kmip/ceph --token kmip --days 1", "gets no invitation file", 2),
            (f"{invite} client/ceph", "only for kmip/NAME", 2),
        ):
            self.refused(line, reason, status)
        self.assertEqual((contents(old), self.keys_of("ceph")), (before, [old_key]))

        # A renewal overlaps with the old certificate.
        self.gateway.admit("ceph", new, "--namespace", "storage")
        new_client = self.connect(new)
        self.assertEqual(old_client.get(uid), new_client.get(uid))
        revoke = "identity", "revoke", "kmip/ceph", "--yes"
        self.gateway.as_officer(*revoke, "--fingerprint", old_key["key"])
        self.assert_shut_out(old_client)
        self.assertEqual(new_client.get(uid), value)

        # These appliances keep their own keys.
        for name, *algorithm in ("nas", "rsa:2048"), ("san", "ec", "-pkeyopt", "group:P-384"):
            request = "-nodes", "-subj", "/CN=Any Name", "-keyout", "own.key", "-out", "own.csr"
            subprocess.run(["openssl", "req", "-newkey", *algorithm, *request], check=True)
            files = other.add_client(name, "storage", options=("--csr", "own.csr"))
            self.assertEqual(set(contents(files)), {"ca.pem", "client.crt"})
            own = Path("own.key").read_text()
            (files / "client.key").write_text(own)
            (files / "client.pem").write_text((files / "client.crt").read_text() + own)
            self.assertEqual(self.connect(files).get(uid), value)

        # A replacement stays in the namespace.
        newest = self.gateway.issue("ceph")
        self.gateway.admit("ceph", newest, "--replace")
        self.assert_shut_out(new_client)
        self.assertEqual(self.connect(newest).get(uid), value)

        # Suspending the gateways' own identity stops all their clients, until it is resumed.
        client = self.connect(files)
        client.get(uid)
        self.gateway.as_officer("identity", "suspend", "client/app")
        self.assertRaises(KmipError, client.get, uid)
        self.gateway.as_officer("identity", "resume", "client/app")
        self.assertEqual(client.get(uid), value)

    def check_files(self, files, server):
        text = contents(files)
        self.assertEqual(set(text), {"ca.pem", "client.crt", "client.key", "client.pem"})
        self.assertEqual(text["client.pem"], text["client.crt"] + text["client.key"])
        for path in files / "client.key", files / "client.pem", server:
            self.assertEqual(path.stat().st_mode & 0o777, 0o600)
        for path in server, self.gateway.certificate_file:
            self.assertTrue(path.read_text().endswith(text["ca.pem"]))

        ca, client = files / "ca.pem", files / "client.crt"
        names = "-verify_hostname", "localhost", "-verify_ip", self.gateway.address[0]
        self.assertTrue(verifies(ca, server, "-purpose", "sslserver", *names))
        self.assertTrue(verifies(ca, client, "-purpose", "sslclient"))
        self.assertFalse(verifies(ca, server, "-purpose", "sslclient"))
        self.assertFalse(verifies(ca, client, "-purpose", "sslserver"))


class Expiry(Commands, ClusterTest):
    def test_an_admission_ends_also_on_an_open_connection(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token("kmip")
        self.gateway = Gateway(self, self.cluster).start()
        client = self.connect(self.gateway.add_client("db"))
        uid = client.create()

        (key,) = self.keys_of("db")
        body = {"client": {"name": "db", "key": bytes.fromhex(key["key"])}, "token": "kmip"}
        body |= {"key_namespace": "db", "not_after_s": int(time.time()) + 3}
        self.assert_ok(self.cluster.officer().call(kmip_admit=body))

        with self.assertRaisesRegex(KmipError, "has expired"):
            wait_until(lambda: not client.get(uid), "the admission ends")


class Production(Commands, ProductionCase):
    def run_steps(self, heading):
        """Runs the commands under a heading of kmip.md. The first must need no approval."""
        page = (SOURCE / "docs/reference/kmip.md").read_text()
        section = page.partition(f"### {heading}\n")[2].partition("\n#")[0]
        first, *others = re.findall("(?m)^    keymoot (.*)", section)

        self.succeeds("officer/ana", *first.split())
        yield
        for line in others:
            if line.startswith("kmip "):
                self.cluster.run_offline(*line.split())
            else:
                self.gateway.as_officer(*line.split())
        yield

    def test_the_steps_after_the_theft_of_a_certificate_and_of_a_gateway(self):
        self.deploy("web", "deploy")
        self.work_in_cluster_directory()
        Path("merged.yaml").write_text(with_kmip(self.policy.decode()))
        self.command_needs_approval("officer/ana", "policy", "apply", "--yes", "merged.yaml")
        body = {"label": "kmip", "owner": "client/nobody", "so_pin": SO_PIN, "user_pin": USER_PIN}
        self.assert_ok(self.cluster.connect("officer/ana").call(token_create=body))

        self.gateway = Gateway(self, self.cluster, config=self.cluster.config("client/kmip-1"))
        stolen = self.gateway.start().add_client("ceph")
        uid = self.connect(stolen).register(b"k" * 32, "kept")

        for _ in self.run_steps("A stolen client certificate"):
            self.assertRaisesRegex(KmipError, "^AUTHENTICATION", self.connect(stolen).get, uid)
        self.assertEqual(self.connect(Path("ceph-new")).get(uid), b"k" * 32)

        for _ in self.run_steps("A stolen gateway"):
            self.assertRaises(KmipError, self.connect(Path("ceph-new")).get, uid)
        self.assertFalse(verifies("ceph-2/ca.pem", self.gateway.certificate_file))

        config = self.cluster.config("client/kmip-2")
        second = Gateway(self, self.cluster, config=config, port=BASE_PORT + 97)
        write_private(second.pin_file, Path("new.pin").read_bytes())
        shutil.rmtree("kmip-ca")
        shutil.move("kmip-ca-2", "kmip-ca")
        second.set_up()
        self.assertEqual(self.connect(Path("ceph-2"), second.start()).get(uid), b"k" * 32)


class Machine(Commands, ClusterTest):
    def doctor(self, days=0, timeout=30):
        """The results of the check, as text."""
        options = "--json", f"--timeout={timeout}", "--dir", self.directory
        process = self.later(days, "doctor", *options)
        results = [row for row in json.loads(process.stdout)["results"] if row["check"] == "kmip"]
        return "\n".join("{status}: {message}; {remedy}".format(**row) for row in results)

    def later(self, days, *words):
        """Runs a command whose clock is ahead."""
        caller = SimpleNamespace(directory=self.directory, environment=dict(os.environ))
        Clock(caller).set_offset(days * DAY)
        command = [BUILD / "keymoot", *words]
        return subprocess.run(command, env=caller.environment, capture_output=True, text=True)

    def test_the_unit_runs_the_gateway_and_doctor_checks_it(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token("kmip")
        self.cluster.apply_policy(POLICY)
        self.directory = enroll(self.cluster, "client/kmip-1")
        self.enterContext(contextlib.chdir(self.directory))
        self.gateway = Gateway(self, self.cluster, config=self.directory / "client.conf")
        host, port = self.gateway.address

        def install(files):
            subprocess.run(["install", "-m", "600", f"{files}/kmip.pem", "."], check=True)

        self.assertEqual(self.doctor(), "")
        install(self.gateway.issue("kmip-1", "--host", host, "--days", "1"))
        write_private(Path("kmip.pin"), USER_PIN)
        Path("kmip.env").write_text(f"LISTEN={host}:{port}\n")
        self.assertIn("error: no gateway listens", self.doctor(timeout=1))
        with socket.create_server((host, port)):
            self.assertIn("error: no gateway listens", self.doctor(timeout=1))

        script = re.search("ExecStart=/bin/sh -fc '(.*)'", UNIT)[1].replace("@bindir@", str(BUILD))
        self.gateway.command = lambda *_: ["/bin/sh", "-fc", script.replace("$$", "$")]
        self.connect(self.gateway.start().add_client("db")).create()
        self.assertRegex(self.doctor(), "^ok: ")

        words = {"NAME": "renewed", "DIR": self.cluster.directory / "kmip-ca", "HOST": host}
        self.cluster.run_offline(*advised(self.doctor(days=0.9), "kmip issue", **words))
        install("renewed")
        wait_until(lambda: self.doctor(days=2).startswith("ok: "), "the new file is in use")

        self.cluster.apply_policy(POLICY.partition("\ntests:")[0].replace("[relay]", "[set-pin]"))
        self.assertRegex(self.doctor(), "error: the gateway cannot use token .*relay")
        self.cluster.apply_policy(POLICY)

        Path("kmip.pin").write_text("wrong PIN")
        self.assertIn("error: the gateway cannot use token", self.doctor())
        Path("kmip.pem").write_text("")
        self.assertRegex(self.doctor(), "error: .*kmip.pem")

        # Only root can give the directory away, and must then not trust its files.
        with contextlib.suppress(OSError):
            os.chown(self.directory, os.geteuid() + 1, -1)
        if self.directory.stat().st_uid != os.geteuid():
            self.assertRegex(self.doctor(), "^skipped: .*runuser")
