# SPDX-License-Identifier: Apache-2.0
"""Invitations, `keymoot enroll` and `keymoot renew`."""

import base64
import os
import ssl
import subprocess
import uuid
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from fixture import BUILD, ClusterTest, backup, master_key, wait_until, wire
from fixture.application import Application
from fixture.channel import Channel
from fixture.clock import DAY, Clock
from fixture.enrollment import as_officer, connect_enrolled, connect_with, enroll, enroll_command
from fixture.enrollment import entries, fingerprint, invite, read_invitation, revoke, succeeded
from fixture.enrollment import try_enroll, wait_until_seen
from fixture.environment import TIMEOUT_S
from fixture.interrupt import interruptions
from fixture.workload import connect_as

FILES = ["ca.crt", "client.conf", "client.conf.tokens", "client.crt", "client.key"]
OPERATIONS = [field.name for field in wire.Request.DESCRIPTOR.oneofs_by_name["op"].fields]


def contents(directory):
    """Leaves out the mirror, in which each `keymoot renew` records its time."""
    paths = [path for path in directory.iterdir() if path.suffix != ".mirror"]
    return {path.name: path.read_bytes() for path in paths}


def openssl(*arguments, stdin=None):
    options = {"input": stdin, "capture_output": True, "check": True, "timeout": TIMEOUT_S}
    return subprocess.run(["openssl", *arguments], **options).stdout


def public_key(key_pem):
    return openssl("pkey", "-pubout", "-outform", "DER", stdin=key_pem)


class EnrollmentTest(ClusterTest):
    def start(self, size=1, **options):
        self.cluster = self.start_cluster(size, **options)

    def new_directory(self):
        return self.cluster.directory / uuid.uuid4().hex

    def application(self, directory):
        names = {"certificate": "client.crt", "key": "client.key", "ca": "ca.crt"}
        application = Application(self.cluster, **{k: directory / v for k, v in names.items()})
        self.addCleanup(application.close)
        return application

    def use(self, directory):
        return self.cluster.keymoot("token", "list", config=directory / "client.conf")

    def renew(self, directory, *options):
        return self.cluster.keymoot("renew", *options, config=directory / "client.conf")

    def assert_fails(self, process, text):
        self.assertNotEqual(process.returncode, 0, process.stdout)
        self.assertIn(text, process.stderr)


class Enrollment(EnrollmentTest):
    def test_an_application_is_enrolled_renewed_revoked_and_enrolled_again(self):
        self.start(3)
        self.cluster.new_token()
        directory = self.new_directory()
        invitation = invite(self.cluster, "client/app", "--replace")
        self.assertEqual(invitation.stat().st_mode & 0o777, 0o600)

        succeeded(try_enroll("-", directory, "--zone", "b", stdin=invitation.read_text()))
        self.assertEqual(sorted(contents(directory)), FILES)
        self.assertEqual((directory / "client.key").stat().st_mode & 0o777, 0o600)
        self.assert_fails(try_enroll(invitation, self.new_directory()), "has been used")

        application = self.application(directory)
        application.run("login", "generate")
        (entry,) = [e for e in entries(self.cluster, "client/app") if e["issuer"] == "cluster"]
        self.assertEqual((entry["state"], entry["invited_by"]), ("active", "officer/officer"))
        self.assertEqual(entry["key"], fingerprint(directory / "client.crt"))

        first = contents(directory)
        early = succeeded(self.renew(directory))
        self.assertEqual((early.stdout, early.stderr, contents(directory)), ("", "", first))
        succeeded(self.renew(directory, "--force"))
        changed = [name for name, data in contents(directory).items() if data != first[name]]
        self.assertEqual(changed, ["client.crt"])

        stolen = [connect_enrolled(self.cluster, directory, server=s) for s in self.cluster.servers]
        succeeded(revoke(self.cluster, "client/app"))
        self.assertFalse(application.succeeds("generate"))
        self.assert_fails(self.renew(directory, "--force"), "revoked")

        invitation = invite(self.cluster, "client/app")
        self.assert_fails(try_enroll(invitation, directory), "--force")
        succeeded(try_enroll(invitation, directory, "--force"))
        self.assertEqual(contents(directory)["client.conf"], first["client.conf"])

        application.run("reinitialize", "login", "generate")
        for thief in [*stolen, self.cluster.connect("client/app")]:
            self.assert_refused(thief.call(token_list={}), "FUNCTION_REJECTED", "revoked")

    def start_with_clocks(self):
        """Enrolls a client for four days. Returns a function that runs `renew` on a given day."""
        self.start()
        directory = enroll(self.cluster, "client/app", "--days", "4")
        command = SimpleNamespace(directory=self.cluster.directory, environment=dict(os.environ))
        clocks = [Clock(process) for process in (command, *self.cluster.servers)]

        def renew_on(day):
            for clock in clocks:
                clock.set_offset(int(day * DAY))
            self.cluster.restart()

            arguments = [BUILD / "keymoot", "renew", "--config", directory / "client.conf"]
            options = {"capture_output": True, "text": True, "timeout": TIMEOUT_S}
            return subprocess.run(arguments, env=command.environment, **options)

        self.certificate = directory / "client.crt"
        return renew_on

    def wait_until_recorded(self):
        text = openssl("x509", "-in", self.certificate, "-noout", "-serial")
        serial = int(text.partition(b"=")[2], 16)
        client = connect_enrolled(self.cluster, self.certificate.parent)

        def is_listed():
            client.list_tokens()
            return int(entries(self.cluster, "client/app")[0]["serial"], 16) == serial

        wait_until(is_listed, "the cluster lists the certificate")

    def test_renewal_begins_at_half_life(self):
        renew_on = self.start_with_clocks()

        self.assertEqual(succeeded(renew_on(1)).stdout, "")
        self.assertNotIn("client/app expires", self.cluster.run("cluster", "status"))
        self.assertIn("Renewed client/app", succeeded(renew_on(3)).stdout)
        self.assert_fails(renew_on(8), "has expired; ask an officer")

    def test_a_renewal_under_a_fast_clock_does_not_hide_the_expiry(self):
        renew_on = self.start_with_clocks()
        valid = self.certificate.read_bytes()
        succeeded(renew_on(3))
        self.wait_until_recorded()

        self.certificate.write_bytes(valid)
        succeeded(renew_on(0))
        self.cluster.new_token(identity="client/other")  # the log gets the corrected time
        self.wait_until_recorded()

        self.assert_fails(renew_on(5), "has expired")
        self.assertIn("client/app expired", self.cluster.run("cluster", "status"))

    def test_a_replaced_master_key_does_not_revive_an_expired_key(self):
        renew_on = self.start_with_clocks()
        key = load_pem_private_key(self.certificate.with_suffix(".key").read_bytes(), None)
        old = master_key.key_file(self.cluster.servers[0]).read_text()
        new = master_key.rotate(self.cluster)
        self.assert_fails(renew_on(9), "has expired")

        def connect(stamp_key):
            forged = master_key.forge_certificate(old, stamp_key, "client/app", key, days=10)
            connect_as(self.cluster, forged, key).list_tokens()

        self.assertRaises(OSError, connect, old)
        connect(new)

    @pytest.mark.regression
    def test_a_renewal_that_the_log_lacks_survives_a_rotation(self):
        renew_on = self.start_with_clocks()
        early = backup.take_backup(self.cluster)
        first = master_key.key_file(self.cluster.servers[0]).read_text()

        # The client is idle from its renewal until its earlier certificate has expired.
        succeeded(renew_on(3))
        master_key.rotate(self.cluster)
        self.assertIn("Renewed", succeeded(renew_on(6)).stdout)

        master_key.write_key(master_key.key_file(self.cluster.servers[0]), first)
        backup.restore(self.cluster, early)
        self.cluster.new_token(identity="client/other")  # the log gets the time
        connect_enrolled(self.cluster, self.certificate.parent).list_tokens()

    @pytest.mark.regression
    def test_a_renewal_that_is_not_saved_does_not_hide_the_expiry(self):
        renew_on = self.start_with_clocks()
        succeeded(renew_on(1.5))
        directory = self.certificate.parent
        body = {"public_key": public_key((directory / "client.key").read_bytes())}
        self.assert_ok(connect_enrolled(self.cluster, directory).call(identity_renew=body))

        self.assert_fails(renew_on(5), "has expired")
        self.assertIn("client/app expired", self.cluster.run("cluster", "status"))

    def test_a_running_application_uses_the_renewed_certificate(self):
        self.start()
        self.cluster.new_token()
        directory = enroll(self.cluster, "client/app", "--replace")
        application = self.application(directory)
        application.run("login", "generate")

        succeeded(self.renew(directory, "--force"))
        wait_until(
            lambda: application.run("generate") or "reloaded the certificates" in application.log(),
            "the application reads the new certificate",
        )
        application.run("generate")

    def test_an_interrupted_enrollment_can_be_repeated(self):
        self.check_enrollment(interruptions(step=3))

    @pytest.mark.minutes
    def test_an_enrollment_is_interrupted_at_every_write(self):
        self.check_enrollment(interruptions())

    def check_enrollment(self, runs):
        self.start()

        for number, run in enumerate(runs):
            invitation = invite(self.cluster, f"client/app-{number}")
            directory = self.new_directory()
            run(enroll_command(invitation, directory))

            with self.subTest(str(run)):
                succeeded(try_enroll(invitation, directory))
                succeeded(self.use(directory))
                self.assertFalse(list(directory.glob("pending-*.key")))

    def test_an_interrupted_replacement_survives_a_repetition_without_force(self):
        self.start()
        directory = enroll(self.cluster, "client/app")

        for run in interruptions("kill"):
            invitation = invite(self.cluster, "client/app", "--replace")
            run(enroll_command(invitation, directory, "--force"))

            with self.subTest(str(run)):
                if try_enroll(invitation, directory).returncode != 0:
                    succeeded(try_enroll(invitation, directory, "--force"))
                succeeded(self.use(directory))

    def test_a_mistyped_zone_is_reported(self):
        self.start()
        arguments = [invite(self.cluster, "client/app"), self.new_directory(), "--zone"]

        self.assertIn("no server is in zone zz", succeeded(try_enroll(*arguments, "zz")).stderr)
        repeated = succeeded(try_enroll(*arguments, "a")).stderr
        self.assertIn("set `zone = a` there", repeated)
        self.assertNotIn("no server", repeated)

    def test_nothing_is_replaced_without_force(self):
        self.start()
        directory = enroll(self.cluster, "client/one")
        before = contents(directory)
        invitation = invite(self.cluster, "client/two")

        self.assert_fails(try_enroll(invitation, directory), "exists already")
        another = as_officer(self.cluster, "invite", "client/three", "--out", invitation)
        self.assert_fails(another, "exists already")
        self.assertEqual(contents(directory), before)

        # Repeating a finished enrollment leaves later edits alone.
        second = self.new_directory()
        succeeded(try_enroll(invitation, second))
        for name in ("client.conf", "ca.crt"):
            (second / name).write_text("edited")
        succeeded(try_enroll(invitation, second))
        self.assertEqual(list(contents(second).values()).count(b"edited"), 2)

        self.assert_fails(try_enroll(invitation, directory, "--force"), "has been used")
        self.assertEqual(contents(directory), before)

    def test_an_enrolled_key_is_replaced_only_on_request(self):
        self.start()
        old = enroll(self.cluster, "client/app")
        self.assertRaisesRegex(AssertionError, "--replace", invite, self.cluster, "client/app")

        invitation = invite(self.cluster, "client/app", "--replace")
        succeeded(self.use(old))
        new = self.new_directory()
        succeeded(try_enroll(invitation, new))

        succeeded(self.use(new))
        self.assert_fails(self.use(old), "revoked")

    @pytest.mark.regression
    def test_a_key_of_the_offline_ca_is_replaced_only_on_request(self):
        self.start()
        old = self.cluster.connect("client/app")
        old.list_tokens()
        wait_until_seen(self.cluster, "client/app", self.cluster.directory / "pki/app.crt")
        self.assertRaisesRegex(AssertionError, "--replace", invite, self.cluster, "client/app")

        succeeded(self.use(enroll(self.cluster, "client/app", "--replace")))
        self.assert_refused(old.call(token_list={}), "FUNCTION_REJECTED", "revoked")

    def test_applications_wait_for_servers_that_restart_after_a_master_key_rotation(self):
        self.start(3)
        directory = enroll(self.cluster, "client/app")
        master_key.rotate(self.cluster)
        self.cluster.stop()

        for server in self.cluster.servers:
            server.start()
        succeeded(self.use(directory))

    def test_an_invitation_expires_and_can_be_withdrawn(self):
        self.start()
        expired = invite(self.cluster, "client/expired", "--valid", "1s")
        superseded = invite(self.cluster, "client/superseded")
        latest = invite(self.cluster, "client/superseded")
        revoked = invite(self.cluster, "client/revoked")
        orphaned = invite(self.cluster, "client/orphaned", officer="officer/thief")
        succeeded(revoke(self.cluster, "client/revoked"))
        succeeded(revoke(self.cluster, "officer/thief"))
        wait_until(
            lambda: entries(self.cluster, "client/expired")[0]["state"] == "expired", "it expires"
        )

        for invitation in (expired, superseded, revoked, orphaned):
            directory = self.new_directory()
            self.assert_fails(try_enroll(invitation, directory), "expired")
            self.assertEqual(contents(directory), {})
        succeeded(try_enroll(latest, self.new_directory()))

    def test_certificates_outlive_a_master_key_rotation_and_a_restore_with_an_hsm(self):
        self.start(hsm=True)
        self.cluster.new_token()
        directory = enroll(self.cluster, "client/app", "--replace")

        master_key.rotate(self.cluster)
        master_key.retire(self.cluster)
        self.cluster.restart()
        succeeded(self.renew(directory, "--force"))

        saved = backup.take_backup(self.cluster)
        later = enroll(self.cluster, "client/later")
        backup.restore(self.cluster, saved)

        succeeded(self.renew(directory, "--force"))
        self.application(directory).run("login", "generate")
        self.assert_fails(self.use(later), "not enrolled")

    def test_enrollment_and_revocation_go_on_after_the_leader_is_killed(self):
        self.start(3)
        invitation = invite(self.cluster, "client/app")
        directory = self.new_directory()

        self.cluster.leader().kill()
        succeeded(try_enroll(invitation, directory))
        succeeded(self.use(directory))
        succeeded(revoke(self.cluster, "client/app"))
        self.assert_fails(self.use(directory), "revoked")

    def test_the_list_has_certificates_of_the_ca_and_spans_pages(self):
        self.start()
        self.cluster.connect("auditor/eve").list_tokens()
        (seen,) = wait_until(lambda: entries(self.cluster, "auditor/eve"), "it is listed")
        self.assertEqual((seen["state"], seen["issuer"]), ("active", "ca"))
        self.assertEqual(seen["key"], fingerprint(self.cluster.directory / "pki/eve.crt"))

        names = [f"client/n{number}" for number in range(300)]
        officer = self.cluster.officer()
        for name in names:
            self.assert_ok(officer.call(identity_revoke={"who": name}))

        listed = [e["identity"] for e in entries(self.cluster) if e["state"] == "revoked"]
        self.assertEqual(listed, sorted(names))


class HostileHolders(EnrollmentTest):
    def test_an_invitation_can_do_nothing_but_enroll_a_new_key(self):
        self.start()
        old_key = contents(enroll(self.cluster, "client/app"))["client.key"]
        succeeded(revoke(self.cluster, "client/app"))
        invitation = read_invitation(invite(self.cluster, "client/app"))
        holder = connect_with(self.cluster, invitation.certificate, invitation.key)

        for operation in set(OPERATIONS) - {"identity_enroll", "server_list"}:
            reply = holder.call(change=None, **{operation: {}})
            self.assert_refused(reply, "FUNCTION_REJECTED", "an invitation can only")

        def try_key(key):
            return holder.call(identity_enroll={"public_key": key})

        new_key = public_key(openssl("ecparam", "-genkey", "-name", "P-256", "-noout"))
        off_curve = new_key[:-1] + bytes([new_key[-1] ^ 1])
        for key in (b"", off_curve, public_key(openssl("genpkey", "-algorithm", "ed25519"))):
            self.assert_refused(try_key(key), "ARGUMENTS_BAD", "P-256")
        for key in (old_key, invitation.key):
            self.assert_refused(try_key(public_key(key)), "ACTION_PROHIBITED", "has been used")
        self.assert_ok(try_key(new_key))

    def test_the_cluster_certifies_only_invited_clients_and_their_own_keys(self):
        self.start()
        directory = enroll(self.cluster, "client/app")
        own_key = public_key(contents(directory)["client.key"])
        other_key = public_key((self.cluster.directory / "pki/app.key").read_bytes())
        enrolled = connect_enrolled(self.cluster, directory)
        offline = self.cluster.connect("client/app")

        body = {"who": "server/a", "public_key": other_key, "valid_s": 60, "days": 1}
        reply = self.cluster.officer().call(identity_invite=body)
        self.assert_refused(reply, "ARGUMENTS_BAD", "offline CA")

        for client in (enrolled, offline):
            reply = client.call(identity_enroll={"public_key": other_key})
            self.assert_refused(reply, "ACTION_PROHIBITED", "requires an invitation")

        renewal = {"identity_renew": {"public_key": other_key}}
        self.assert_refused(offline.call(**renewal), "ACTION_PROHIBITED", "pki renew")
        self.assert_refused(enrolled.call(**renewal), "ARGUMENTS_BAD", "keeps the key")
        self.assert_ok(enrolled.call(identity_renew={"public_key": own_key}))

    def test_a_certificate_that_only_names_the_issuer_fails_the_handshake(self):
        self.start()
        directory = enroll(self.cluster, "client/app")
        server = self.cluster.servers[0]
        forged = self.cluster.directory / "forged.crt"

        for who, message in (
            ("client/app", "client/app: certificate that this cluster did not issue"),
            ("officer/officer", "officer/officer: certificate that this cluster did not issue"),
            ("server/a", "only callers"),
        ):
            name = f"subjectAltName=URI:spiffe://quickstart/{who}"
            subject = ["-subj", "/O=quickstart/CN=keymoot enrollment", "-addext", name]
            openssl("req", "-x509", "-key", directory / "client.key", *subject, "-out", forged)

            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.load_verify_locations(directory / "ca.crt")
            context.load_cert_chain(forged, directory / "client.key")
            self.addCleanup(Channel(server.address, context).close)
            wait_until(lambda: message in server.log(), "the server refuses the certificate")

    def test_enroll_does_not_talk_to_a_server_of_another_ca(self):
        self.start()
        path = invite(self.cluster, "client/app")
        genuine = path.read_text()
        other = self.new_directory()
        self.cluster.run_offline("pki", "init", "quickstart", "--ca-dir", other)

        invitation = read_invitation(path)
        invitation.ca = (other / "ca.crt").read_bytes()
        parts = genuine.split("-----")
        parts[2] = "\n" + base64.encodebytes(invitation.SerializeToString()).decode()

        directory = self.new_directory()
        forged = try_enroll("-", directory, stdin="-----".join(parts))
        self.assert_fails(forged, "its CA is not in the trusted CA certificates")
        self.assert_fails(try_enroll("-", directory, stdin=genuine[:-100]), "not a complete")
        succeeded(try_enroll(path, directory))
