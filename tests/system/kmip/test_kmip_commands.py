# SPDX-License-Identifier: Apache-2.0
"""keymoot kmip setup, add, list and revoke, doctor's check, and conf/policy/kmip.yaml."""

import contextlib
import json
import os
import re
import ssl
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from fixture import BUILD, ClusterTest, keyset
from fixture.agent import write_private
from fixture.approval import ApprovalTest, entry, id_in
from fixture.client import SO_PIN, USER_PIN
from fixture.clock import DAY, Clock
from fixture.cluster import BASE_PORT
from fixture.enrollment import enroll
from fixture.environment import SOURCE
from fixture.interrupt import Interruption
from fixture.kmip import Gateway
from fixture.messages import ck, template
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

    def attempt(self, *words):
        return self.cluster.keymoot(
            *words, "--pin-file", self.gateway.pin_file, config=self.gateway.config
        )

    def refused(self, line, reason, status=4):
        process = self.attempt("kmip", *line.split(), "--token", self.gateway.token)
        self.assertEqual(process.returncode, status, process.stderr)
        self.assertIn(reason, process.stderr)
        self.assertNotIn("Revoked", process.stdout)
        return process.stderr

    def statuses(self):
        rows = json.loads(self.gateway.kmip("list", "--json"))["clients"]
        return [(row["name"], row["status"]) for row in rows]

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

        # Both find no CA.
        with ThreadPoolExecutor() as pool:
            setup = pool.submit(Gateway, self, self.cluster, config=b, port=BASE_PORT + 97)
            self.gateway = Gateway(self, self.cluster, config=a).start()
            other = setup.result().start()

        old = self.gateway.add_client("ceph", "storage")
        old_client = self.connect(old, other)
        uid = old_client.create("disk")
        self.check_files(old, other.certificate_file)

        before = contents(old)
        self.refused("add ceph --out new", "exists already; choose another name", status=10)
        self.refused(
            "add ceph --out new --renew --namespace db", "for namespace 'storage'", status=10
        )
        self.refused("add cehp --out new --renew", "no client 'cehp'", status=9)
        self.refused(f"add db --out {'x' * 256}", "cannot create the directory", status=1)
        self.refused("add a/b --out new", "invalid name", status=2)
        self.refused(f"add ceph --renew --out {old}", "choose another --out")
        self.assertEqual((contents(old), self.statuses()), (before, [("ceph", "valid")]))

        output = self.gateway.kmip("add", "ceph", "--renew", "--out", "new")
        new_client = self.connect(Path("new"))
        value = old_client.get(uid)
        self.assertEqual(self.attempt(*advised(output, "kmip revoke"), "--yes").returncode, 0)
        self.assert_shut_out(old_client)
        self.gateway.kmip("revoke", "ceph", "--dry-run")
        self.assertEqual(new_client.get(uid), value)

        output = other.kmip("add", "nas", "--namespace", "storage", "--out", "nas")
        self.assertIn("shares all its keys with client 'ceph'", output)
        self.assertIn("already has keys", output)

        other.revoke("ceph")
        self.assert_shut_out(new_client)
        self.refused("revoke ceph --yes", "has no client 'ceph'", status=9)
        self.assertEqual(self.connect(Path("nas")).get(uid), value)

        # Suspending the gateways' own identity stops all their clients, until it is resumed.
        officer = self.cluster.config("officer/officer")
        self.cluster.run("identity", "suspend", "client/app", config=officer)
        self.assertRaises(KmipError, self.connect(Path("nas")).get, uid)
        self.cluster.run("identity", "resume", "client/app", config=officer)
        self.assertEqual(self.connect(Path("nas")).get(uid), value)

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

    def test_each_setup_that_finds_only_the_key_makes_the_same_ca_certificate(self):
        cluster = self.start_cluster()
        user = cluster.new_token("kmip")
        first = Gateway(self, cluster)

        search = {"template": template(CLASS=ck.CKO_CERTIFICATE)}
        (certificate,) = user.call(object_find=search).objects.objects
        self.assert_ok(user.call(object_destroy={"id": certificate.id}))

        texts = (each.certificate_file.read_text() for each in (first, Gateway(self, cluster)))
        self.assertEqual(*(text.split("-----BEGIN")[-1] for text in texts))

    def test_repeating_an_interrupted_add_does_not_undo_a_revocation(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token("kmip")
        self.work_in_cluster_directory()
        self.gateway = Gateway(self, self.cluster)

        login = "--config", self.gateway.config, "--pin-file", self.gateway.pin_file
        Interruption("kill", 10)([BUILD / "keymoot", "kmip", "add", "db", "--out", "db", *login])
        revoked = Path("db/db.pending").read_text()
        self.gateway.revoke("db")

        self.assertNotIn("has keys", self.gateway.kmip("add", "db", "--out", "db"))
        self.assertNotEqual(Path("db/client.pem").read_text(), revoked)

    @pytest.mark.root
    def test_setup_by_root_follows_no_link_in_the_directory_of_another_user(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token("kmip")
        self.work_in_cluster_directory()
        self.gateway = Gateway(self, self.cluster)

        write_private(Path("private.env"), b"TOKEN=other\nLISTEN=secret\n")
        theirs = Path("theirs")
        theirs.mkdir()
        (theirs / "kmip.env").symlink_to("../private.env")
        os.chown(theirs, 65534, 65534)

        self.refused("setup --host a --dir theirs", "run the command as its owner")
        self.assertEqual(os.listdir(theirs), ["kmip.env"])

        # The PIN file may be such a link too, so the refusal comes before it is opened.
        self.gateway.pin_file = theirs / "kmip.pin"
        self.refused("setup --host a --dir theirs", "run the command as its owner")


class Revocation(Commands, ApprovalTest):
    def apply(self, policy):
        self.cluster.apply_policy(policy.partition("\ntests:")[0])

    def test_revoke_succeeds_only_once_the_client_is_shut_out(self):
        self.start(entry("backup"))
        token = self.cluster.new_token("kmip").token
        policy = POLICY.replace('client:*"', 'client:*"\n    destruction: {wait: 1d}')
        self.apply(policy)
        self.gateway = Gateway(self, self.cluster, config=self.cluster.config("client/kmip-1"))
        files = self.gateway.start().add_client("db")

        self.apply(re.sub(".*id: kmip-clients.*", "", policy))
        self.refused("revoke db --yes", "the policy hides it", status=9)

        approvers = re.search(r"approvers:\n(  .*\n)+", self.policy)[0]
        approvals = f"approvals:\n{entry('destroy')}\n"
        self.apply(policy.replace("\nrules:", f"\n{approvers}{approvals}rules:"))
        approval = id_in(self.refused("revoke db --yes", "is pending", status=13))
        client = self.connect(files)
        client.create()

        self.approve(approval)
        self.gateway.revoke("db")
        self.assert_shut_out(client)
        self.assertEqual(self.statuses(), [])

        # The gateway's identity can store the certificate again without the PIN.
        der = ssl.PEM_cert_to_DER_cert((files / "client.crt").read_text())
        public = template(
            CLASS=ck.CKO_CERTIFICATE,
            CERTIFICATE_TYPE=ck.CKC_X_509,
            TOKEN=True,
            LABEL=b"kmip:client:db",
            SUBJECT=b"\x30\x00",
            VALUE=der,
        )
        thief = self.cluster.connect("client/kmip-1", token)
        self.assert_ok(thief.call(object_create={"template": public}))
        self.assert_shut_out(self.connect(files))


class Production(Commands, ProductionCase):
    def test_the_ca_is_replaced_after_a_theft(self):
        self.deploy("web", "deploy", hsm=True)
        keyset.wait_for_status(self.cluster, self.cluster.servers[0], "up")
        self.work_in_cluster_directory()
        self.merge_policy()

        stolen = Gateway(self, self.cluster, config=self.cluster.config("client/kmip-1"))
        self.gateway = Gateway(self, self.cluster, config=self.cluster.config("client/kmip-2"))
        old = stolen.add_client("ceph")
        self.assertRegex(self.gateway.start().keymoot("key", "list"), "kmip:ca +private .* hsm ")

        client = self.connect(old)
        kept, gone = client.register(b"k" * 32, "kept"), client.create("gone")
        client.call("ACTIVATE", gone)
        client.revoke(gone)
        client.call("DESTROY", gone)

        page = (SOURCE / "docs/reference/cli.md").read_text()
        guide = page.partition("### Replacing the KMIP CA")[2]
        first, *others = re.findall("(?m)^    keymoot (.*)", guide.partition("\n## ")[0])
        self.succeeds("officer/ana", *first.split())
        for line in others:
            self.command_needs_approval("officer/ana", *line.split(), "--yes")
        self.assertIn("other CA", self.succeeds("officer/ana", "kmip", "list", "--token", "kmip"))
        self.command_needs_approval("officer/ana", *"kmip revoke ceph --token kmip --yes".split())

        write_private(self.gateway.pin_file, Path("new.pin").read_bytes())
        setup = f"setup --host {self.gateway.address[0]} --dir {self.gateway.directory}"
        self.refused("add ceph --out new", "has no KMIP CA", status=9)
        self.refused(setup, "add --force")
        self.refused(f"{setup} --force", "does not have the token's PIN")
        write_private(self.gateway.directory / "kmip.pin", Path("new.pin").read_bytes())
        self.gateway.kmip(*setup.split(), "--force")

        new = self.gateway.add_client("ceph")
        self.assertEqual(self.connect(new).get(kept), b"k" * 32)
        self.assertFalse(verifies(new / "ca.pem", stolen.certificate_file))
        (old / "ca.pem").write_text((new / "ca.pem").read_text())
        self.assertRaises((ssl.SSLError, ConnectionError), lambda: self.connect(old).locate())

    def merge_policy(self):
        text = self.policy.decode() + "\ntests:\n"
        for section in re.findall(r"(?m)^\w+:\n(?:  .*\n|\n)+", POLICY):
            heading = section.partition("\n")[0]
            section = re.sub(".*id: administrators.*", "", section)
            text = text.replace(f"\n{heading}\n", f"\n{section}")

        Path("merged.yaml").write_text(text)
        self.command_needs_approval("officer/ana", "policy", "apply", "--yes", "merged.yaml")
        body = {"label": "kmip", "owner": "client/nobody", "so_pin": SO_PIN, "user_pin": USER_PIN}
        self.assert_ok(self.cluster.connect("officer/ana").call(token_create=body))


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

    def test_the_unit_runs_what_setup_wrote_and_doctor_checks_it(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token("kmip")
        self.cluster.apply_policy(POLICY)
        self.directory = enroll(self.cluster, "client/kmip-1")
        self.enterContext(contextlib.chdir(self.directory))
        self.gateway = Gateway(self, self.cluster, config=self.directory / "client.conf")
        host, port = self.gateway.address

        self.assertEqual(self.doctor(), "")
        self.refused("setup --host a,DNS:b", "invalid --host", status=2)
        options = f"--host {host} --host old --listen {host}:{port} --days 1"
        output = self.gateway.kmip("setup", *options.split())
        self.assertIn("error: no gateway listens", self.doctor(timeout=1))
        with socket.create_server((host, port)):
            self.assertIn("error: no gateway listens", self.doctor(timeout=1))

        self.gateway.command = lambda *_: [BUILD / "keymoot", *advised(output, "agent")]
        self.gateway.start().stop()
        script = re.search("ExecStart=/bin/sh -fc '(.*)'", UNIT)[1].replace("@bindir@", str(BUILD))
        self.gateway.command = lambda *_: ["/bin/sh", "-fc", script.replace("$$", "$")]
        clock = Clock(self.gateway)
        client = self.connect(self.gateway.start().add_client("db", options=("--days", "1")))
        uid = client.create()
        self.assertRegex(self.doctor(), "^ok: ")

        clock.set_offset(2 * DAY)
        self.assertRaisesRegex(KmipError, "has expired", client.get, uid)
        clock.set_offset(0)

        self.assertIn("error: a certificate of db is expired", self.doctor(days=2))
        login = "--config", "client.conf", "--pin-file", "kmip.pin"
        self.assertIn("'db' is expiring", self.later(0.9, "kmip", "list", *login).stderr)

        report = self.doctor(days=0.9)
        self.assertIn("DNS:old", self.attempt(*advised(report, "kmip setup", NAME=host)).stderr)
        output = self.gateway.keymoot(*advised(report, "kmip add", DIR="db"))
        self.attempt(*advised(output, "kmip revoke"), "--yes")
        self.assertRegex(self.doctor(days=2), "^ok: ")
        self.connect(Path("db")).get(uid)

        officer = self.cluster.config("officer/officer")
        rotation = self.cluster.keymoot(*"key rotate kmip:ca --token kmip".split(), config=officer)
        self.assertIn("rule kmip-ca-stays", rotation.stderr)

        self.cluster.run(*"key destroy kmip:ca --token kmip --yes".split(), config=officer)
        self.assertIn("error: the gateway's CA was replaced", self.doctor())
        self.gateway.kmip("setup", "--host", host, "--force")
        report = self.doctor()
        self.assertIn("error: a certificate of db is from another CA", report)
        output = self.gateway.keymoot(*advised(report, "kmip add", DIR="db-2"))
        self.attempt(*advised(output, "kmip revoke"), "--yes")
        self.assertRegex(self.doctor(), "^ok: ")

        Path("kmip.pin").write_text("wrong PIN")
        self.assertIn("error: the gateway cannot use token", self.doctor())
        Path("kmip.pem").write_text("")
        self.assertRegex(self.doctor(), "error: .*kmip.pem")

        # Only root can give the directory away, and must then not trust its files.
        with contextlib.suppress(OSError):
            os.chown(self.directory, os.geteuid() + 1, -1)
        if self.directory.stat().st_uid != os.geteuid():
            self.assertRegex(self.doctor(), "^skipped: .*runuser")
