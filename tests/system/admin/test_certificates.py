# SPDX-License-Identifier: Apache-2.0
"""`keymoot certificate`, and certificates in the life cycle of their keys."""

import json
import os
import ssl
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from unittest import mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from fixture import USER_PIN, ClusterTest, attribute, ck, made, reference, template, wait_until
from fixture.backup import restore, take_backup
from fixture.clock import DAY, Clock
from fixture.environment import BUILD
from fixture.interrupt import interruptions
from fixture.production_case import ProductionCase
from fixture.remedy import advised
from .test_keys import POLICY, openssl

# The class has an exact label, which the issuers' certificates lack.
CLASSES = """
format: 1
classes:
  www: {label: www, destruction: {wait: 1d}}
  rest: {token: web, require: {sensitive: true}}
rules:
  - {id: administrators, who: [officer/*, operator/*, auditor/*], allow: all}
  - {id: app, who: client/app, allow: all}
  - {id: importer, who: client/importer, allow: [import], class: www}
  - {id: other, who: client/other, allow: [import, modify], class: rest}
"""
X509 = {"CLASS": ck.CKO_CERTIFICATE, "CERTIFICATE_TYPE": ck.CKC_X_509, "TOKEN": True}


def der(pem):
    return ssl.PEM_cert_to_DER_cert(pem)


def object_of(pem, **attributes):
    return X509 | {"SUBJECT": b"", "VALUE": der(pem)} | attributes


class Steps:
    owner = "client/app"

    def file(self, name, content):
        path = self.cluster.directory / name
        path.touch(0o600)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return path

    def cli(self, line, who=None, status=0, stdin=""):
        """Returns all that the command has printed."""
        who = who or self.owner
        pin = ["--pin-file", self.file("pin", USER_PIN)] if who.startswith("client/") else []
        process = self.cluster.keymoot(
            *line.split(), "--token", "web", *pin, config=self.cluster.config(who), stdin=stdin
        )
        self.assertEqual(process.returncode, status, process.stderr)
        return json.loads(process.stdout) if "--json" in line else process.stdout + process.stderr

    def store(self, content, options="", **more):
        return self.cli(f"certificate import {self.file('answer', content)} {options}", **more)

    def signed_by(self, name):
        path = self.cluster.directory / name
        return ["-CA", f"{path}.crt", "-CAkey", f"{path}.key"]

    def new_ca(self, name, *options):
        command = f"req -x509 -newkey ed25519 -noenc -days 900 -subj /CN={name} -keyout".split()
        pem = openssl(*command, self.file(f"{name}.key", ""), *options)
        return self.file(f"{name}.crt", pem).read_text()

    def certify(self, options="", days=90, ca="issuer"):
        request = self.cli(f"key csr www --san DNS:www.example --json {options}")["pem"]
        command = f"x509 -req -copy_extensions copy -days {days}".split()
        return openssl(*command, *self.signed_by(ca), data=request.encode()).decode()

    def redate(self, pem, days_left, ca="issuer"):
        """Issues the certificate again, for a period of 90 days."""
        old = x509.load_pem_x509_certificate(pem.encode())
        end = datetime.now(timezone.utc).replace(tzinfo=None) + timedelta(days_left)
        key = load_pem_private_key((self.cluster.directory / f"{ca}.key").read_bytes(), None)
        fields = old.issuer, old.subject, old.public_key(), 1, end - timedelta(90), end
        builder = x509.CertificateBuilder(*fields, list(old.extensions))
        return builder.sign(key, None).public_bytes(Encoding.PEM).decode()

    def create_key(self):
        """Returns a certificate for it, which is not stored yet."""
        self.root = self.new_ca("root")
        self.issuer = self.new_ca("issuer", *self.signed_by("root"))
        self.cli("key create www --algorithm ec-p256")
        return self.certify()

    def assert_finds(self, *pems, **attributes):
        reply = self.assert_ok(self.user.find(CLASS=ck.CKO_CERTIFICATE, **attributes))
        found = [attribute(each, "VALUE") for each in reply.objects.objects]
        self.assertCountEqual(found, map(der, pems))

    def id_of(self, version):
        return bytes.fromhex(self.cli("key show www --json")["versions"][version - 1]["id"])


class Certificates(Steps, ClusterTest):
    def start(self, policy=POLICY, **options):
        self.cluster = self.start_cluster(policy=policy, **options)
        self.user = self.cluster.new_token("web")
        return self.create_key()

    def importing_issuer(self, label, chain):
        key = self.cluster.directory / "issuer.key"
        return f"key import {key} --label {label} --certificate {self.file('chain', chain)}"

    def erasure_times(self, object_class):
        officer = self.cluster.connect("officer/officer", self.user.token)
        reply = self.assert_ok(officer.call(key_list={"template": template(CLASS=object_class)}))
        return [each.erase_ms for each in reply.key_list.keys]

    def test_files_and_renewal(self):
        leaf = self.start()
        chain = leaf + self.issuer + self.root
        stray = self.new_ca("stray")
        self.assertIn("has no certificate", self.cli("certificate show www", status=9))

        # The CA's key is in the token too, and must not be taken for the certificate's.
        self.cli(f"key import {self.cluster.directory}/issuer.key --label ca")
        self.assertIn("leaving out 'CN=stray'", self.store(self.root + stray + chain))
        self.assertEqual(self.cli("certificate export www", who="auditor/auditor"), chain)
        self.assert_finds(leaf, LABEL=b"www")
        self.assert_finds(leaf, PRIVATE=False)

        bundle = ["crl2pkcs7", "-nocrl", "-certfile", self.file("chain", chain)]
        for same in (openssl(*bundle), openssl(*bundle, "-outform", "DER"), der(leaf)):
            self.assertIn("already has this certificate, with 2 issuers", self.store(same))

        renewed = self.certify()
        for content, status, reason in (
            (self.new_ca("foreign", *self.signed_by("issuer")) + self.issuer, 4, "another key"),
            (leaf + renewed, 1, "several certificates"),
            (renewed + self.issuer[:200], 1, "damaged"),
            ("text", 1, "not a certificate"),
            (self.redate(renewed, -1), 1, "expired at"),
            (renewed + self.redate(self.issuer, -1, "root"), 1, "'CN=issuer' in the chain"),
        ):
            self.assertIn(reason, self.store(content, status=status))

        out = self.file("out", chain)
        self.store(renewed, f"--out {out}")
        self.assertEqual(out.read_text(), renewed + self.issuer + self.root)
        self.assert_finds(renewed, self.issuer, self.root)

        moved = self.certify(ca="stray")
        self.cli("certificate import -", stdin=stray + moved)
        self.assert_finds(moved, stray)
        shown = self.cli("certificate show www --json")["certificates"]
        self.assertEqual([each["names"] for each in shown], ["DNS:www.example", None])

        out = self.file("out", chain + (self.cluster.directory / "root.key").read_text())
        self.cli(f"certificate export www --out {out}", status=1)
        self.assertIn("PRIVATE KEY", out.read_text())

    def test_a_web_servers_file_stays_usable(self):
        first = self.start()
        second = self.certify("--new-version")
        out = self.file("out", "Bag Attributes\n" + first + self.issuer)
        self.assertIn("add --promote", self.store(second, f"--out {out}", status=4))
        config = self.file("vpn.conf", f"client\n<ca>\n{self.root}</ca>\n")
        for wrong in config, self.file("notes", "text"), out.parent / "absent" / "out":
            self.store(second, f"--promote --out {wrong}", status=1)
        self.assertIn("lacks its issuer", self.store(first))

        self.new_ca("next", *self.signed_by("root"))
        moved = self.certify("--version 2", ca="next")
        self.assertIn("lose its chain", self.store(moved, f"--promote --out {out}", status=1))
        self.assertIn("expired at", self.store(self.redate(second, -1), status=1))
        self.assert_finds(first)

        self.store(second, f"--promote --out {out}")
        refusal = self.store(first, f"--promote --out {out}", status=4)
        for command in advised(refusal, "key promote"), ["key promote --version 2"]:
            self.cli(" ".join([*command, "www"]))
        self.cli("key revoke www --version 1 --deactivated --process --yes")
        self.assertIn("deactivated", self.store(first, f"--out {out}", status=4))
        self.assertEqual(out.read_text(), second + self.issuer)

        expired = self.redate(self.certify("--new-version"), -1)
        self.assert_ok(self.user.create(**object_of(expired, LABEL=b"www")))
        self.assertIn("an expired certificate", self.cli("key promote www"))

    def test_no_command_replaces_a_file_that_something_else_needs(self):
        answer = self.file("new.crt", self.start() + self.issuer)
        for command in f"certificate import {answer}", "certificate export www":
            for content, reason in (
                (self.issuer + self.root, "only certificates of CAs"),
                (answer.read_text() + self.new_ca("other"), "several chains"),
            ):
                out = self.file("out", content)
                self.assertIn(reason, self.cli(f"{command} --out {out}", status=4))
                self.assertEqual(out.read_text(), content)
            self.cli(f"{command} --out {self.file('out', self.new_ca('www.example'))}")

        self.cli(f"key csr www --self-signed --force --out {out}")
        live = out.read_text()
        for command in (
            "key csr www --self-signed --new-version",
            "certificate export www --version 2",
        ):
            self.assertIn("is not current", self.cli(f"{command} --out {out}", status=4))
            self.cli(f"{command} --out {out}.new")
        self.assertEqual(out.read_text(), live)

        self.cli("key promote www")
        self.cli(f"certificate export www --out {out}")
        self.assertNotEqual(out.read_text(), live)

    def test_an_imported_version_does_not_pass_for_a_generated_one(self):
        self.start()
        key = openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "group:P-256")
        self.cli(f"key import {self.file('key', key)} --label www --new-version")

        schedule = "classes: {www: {label: www, rotation: {mode: staged, every: 1s}}}"
        self.cluster.apply_policy(POLICY + schedule)
        command = "key list --noncompliant --token web --json".split()
        wait_until(
            lambda: "the imported version 2 is waiting" in self.cluster.keymoot(*command).stdout,
            "the overdue rotation names the import",
        )
        self.cluster.apply_policy(POLICY)

        self.assertNotIn("warning", self.cli("key csr www --new-version --subject /CN=www"))
        replace = "key rotate www --compromised --yes"
        warning = self.cli(replace, who="officer/officer")
        self.assertRegex(warning, "version 2 was imported by client/app.* --version 2")
        self.assertNotIn("imported", self.cli(f"{replace} --version 2", who="officer/officer"))

    def test_duplicates_copies_and_planted_certificates(self):
        leaf = self.start()
        command = ["certificate", "import", self.file("chain", leaf + self.issuer)]
        command += ["--token", "web", "--pin-file", self.file("pin", USER_PIN)]
        config = self.cluster.config(self.owner)
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda _: self.cluster.run(*command, config=config), range(4)))
        self.assert_finds(leaf, self.issuer)

        self.assert_ok(self.user.copy(made(self.user.find(VALUE=der(self.issuer)))))
        self.store(leaf)
        self.assert_finds(leaf, self.issuer)

        renewed = self.certify(days=100)
        self.assert_ok(self.user.create(**object_of(renewed, LABEL=b"x", ID=self.id_of(1))))
        for certificate in renewed, leaf:
            self.store(certificate)
            self.assert_finds(certificate, LABEL=b"www")

        key = made(self.user.find(CLASS=ck.CKO_PRIVATE_KEY))
        for _ in range(8):
            self.assert_ok(self.user.copy(key, LABEL=b"copy"))
        self.assertEqual(self.cli("certificate export www"), leaf + self.issuer)

        # As in SoftHSMv2, storing a public certificate needs no login.
        forged = object_of(self.certify(days=200), LABEL=b"www")
        anonymous = self.user.without_login()
        stored = reference(made(self.user.find(VALUE=der(leaf))))
        body = {"template": template(**forged), "renews": stored}
        self.assert_refused(anonymous.call(object_create=body), "USER_NOT_LOGGED_IN")
        self.assert_ok(anonymous.create(**forged, MODIFIABLE=False, DESTROYABLE=False))
        self.assertIn("several certificates", self.cli("key csr www", status=4))
        self.cli(" ".join(advised(self.cli("certificate show www"), "certificate list")))

        refusal = self.store(self.certify(), "--key www", status=4)
        self.assertIn("--new-version", advised(refusal, "key csr"))
        second = self.certify("--new-version")
        self.store(second, "--promote")
        self.cli("key destroy www --version 1 --yes", who="officer/officer")
        self.assert_finds(second, self.issuer)

    def test_a_key_is_imported_with_a_warning_if_its_certificate_is_unfit(self):
        self.start()
        for days_left, status in (-1, "expired"), (100, "not yet valid"):
            command = self.importing_issuer(f"k{days_left}", self.redate(self.issuer, days_left))
            self.assertIn(f"'CN=issuer' is {status}", self.cli(command))

        key = openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "group:P-256")
        path = self.file("issuer.key", openssl("ec", "-conv_form", "compressed", data=key))
        certificate = openssl("req", "-x509", "-key", path, "-subj", "/CN=short")
        self.assertIn("compressed point", self.cli(self.importing_issuer("short", certificate)))

    def interrupt(self, run, line):
        command = [BUILD / "keymoot", *line.split(), "--config", self.cluster.config(self.owner)]
        with mock.patch.dict(os.environ, INTERRUPT_SENDS="1"):
            run([*command, "--token", "web", "--pin-file", self.file("pin", USER_PIN)])

    def test_a_renewal_is_killed_and_repeated(self):
        self.check_renewal(interruptions("kill", step=3))

    @pytest.mark.minutes
    def test_a_renewal_is_killed_at_each_step_and_repeated(self):
        self.check_renewal(interruptions("kill"))

    def check_renewal(self, runs):
        first = self.start() + self.issuer
        out = self.file("out", first)
        self.store(first)

        for run in runs:
            old, new = out.read_text(), self.certify("--new-version")
            command = f"certificate import {self.file('answer', new)} --promote --out {out}"
            self.interrupt(run, command)
            for chain in out.read_text(), self.cli("certificate export www"):
                self.assertIn(chain, (old, new + self.issuer), str(run))

            self.cli(command)
            self.assertEqual(out.read_text(), new + self.issuer, str(run))
            self.assert_finds(new, self.issuer)

    def test_a_key_import_is_killed_at_each_step_and_repeated(self):
        self.start()
        command = self.importing_issuer("ca", self.issuer + self.root)

        def is_complete():
            return len(self.user.find(LABEL=b"ca").objects.objects) == 3

        for run in interruptions("kill"):
            self.interrupt(run, command)
            self.cli(command)
            self.assertTrue(is_complete(), str(run))
            self.assert_finds(self.issuer, self.root)
            self.cli("key destroy ca --yes")

    def test_an_applications_certificates_follow_their_versions(self):
        first = self.start(hsm=True, hsm_settings="mode = native")
        second = self.certify("--new-version")
        old_key = made(self.user.find(CLASS=ck.CKO_PRIVATE_KEY))
        self.assert_ok(self.user.create(**object_of(first, LABEL=b"www")))
        self.assert_ok(self.user.create(**object_of(second, LABEL=b"other", ID=self.id_of(2))))
        self.assert_finds(first)
        self.assert_finds(second, ID=self.id_of(2))

        self.cli("key promote www")
        self.assert_finds(second)
        self.assert_ok(self.user.destroy(old_key))
        self.assert_finds(second)

        self.cli("key rotate www")
        warning = self.cli("key promote www --selected-by-id")
        self.assert_finds()

        # certify() and store() run the commands that the warning advises.
        self.assertEqual(advised(warning, "key csr"), ["key", "csr"])
        self.assertEqual(advised(warning, "certificate import"), ["certificate", "import"])
        self.assertIn("CN=www.example; DNS:www.example", self.cli("key csr www"))
        third = self.certify()
        self.store(third)
        self.assert_finds(third)

        fourth = self.certify("--new-version")
        self.assert_ok(self.user.destroy(made(self.user.find(CLASS=ck.CKO_PRIVATE_KEY))))
        self.cli("key destroy www --version 4 --cancel", who="officer/officer")
        self.assertNotIn("keep version", self.store(fourth, "--promote"))
        self.assert_finds(fourth)

    def test_destruction_and_restores(self):
        first = self.start()
        self.store(first + self.issuer)
        second = self.certify("--new-version")
        self.store(second, "--promote")
        backup = take_backup(self.cluster)

        def restore_key(options=""):
            line = f"key restore www --from {backup.path} --yes {options}"
            self.cli(line, who="officer/officer", stdin=backup.shares)

        renewed = self.certify()
        self.store(renewed)
        self.cli("key destroy www --version 1 --yes")
        self.assert_finds(renewed, self.issuer)
        restore_key("--version 1")
        self.assertEqual(self.cli("certificate export www --version 1"), first + self.issuer)
        reissued = self.redate(self.issuer, 80, "root")
        self.store(renewed + reissued)
        restore_key()
        self.assert_finds(renewed, reissued)

        self.assertNotIn("remain", self.cli("key destroy www --yes"))
        self.assert_finds()
        restore_key("--new-label saved")
        self.assert_finds(second, LABEL=b"saved")
        self.assert_finds(second, self.issuer)

        restore(self.cluster, backup)
        self.assertEqual(self.cli("certificate export www"), second + self.issuer)

    def test_classes_and_the_waiting_period(self):
        leaf = self.start(CLASSES)
        forged = self.certify(days=200)
        self.store(leaf + self.issuer, who="client/importer")
        self.assertIn("modify", self.store(forged, who="client/importer", status=11))

        # Nothing else can be overwritten by calling it a renewal.
        key = made(self.user.find(CLASS=ck.CKO_PRIVATE_KEY))
        stored = made(self.user.find(VALUE=der(leaf)))
        for old, new in ((key, leaf), (stored, self.root)):
            body = {"template": template(**object_of(new)), "renews": reference(old)}
            self.assert_refused(self.user.call(object_create=body), "TEMPLATE_INCONSISTENT")

        # A client of another class can neither supply the certificate nor prevent the destruction.
        other = self.cluster.connect("client/other", self.user.token).login()
        key_id = self.id_of(1)
        self.assert_refused(other.create(**object_of(forged, ID=key_id)), "ACTION_PROHIBITED")
        planted = made(other.create(**object_of(forged, DESTROYABLE=False)))
        self.assert_ok(other.set(planted, ID=key_id))
        self.assertEqual(self.cli("certificate export www"), leaf + self.issuer)

        expired = made(other.create(**object_of(self.redate(leaf, -1))))
        self.assert_ok(other.set(expired, ID=key_id))
        self.assertNotIn("www", self.cluster.run("cluster", "status"))
        self.assert_ok(self.user.destroy(expired))

        self.assertIn("certificates remain", self.cli("key destroy www --yes"))
        self.assert_finds(forged)
        self.cli("key destroy www --cancel")
        self.assert_finds(leaf, self.issuer, forged)

        # A jump of the clock postpones the erasure of the certificates as it does the key's.
        self.cli("key destroy www --yes")
        before = self.erasure_times(ck.CKO_PRIVATE_KEY)
        clock = Clock(self.cluster.servers[0])
        self.cluster.restart()
        clock.advance_cluster(2 * DAY, self.user.clone())

        wait_until(lambda: self.erasure_times(ck.CKO_PRIVATE_KEY) > before, "it is postponed")
        (erase_ms,) = self.erasure_times(ck.CKO_PRIVATE_KEY)
        self.assertCountEqual(self.erasure_times(ck.CKO_CERTIFICATE), [0, erase_ms, erase_ms])

    def test_certificates_are_erased_with_their_version(self):
        self.store(self.start(CLASSES.replace("1d", "1s")) + self.issuer)
        second = self.certify("--new-version")
        self.store(second, "--promote")

        self.cli("key destroy www --version 1 --yes")
        wait_until(lambda: self.erasure_times(ck.CKO_CERTIFICATE) == [0, 0], "they are erased")
        self.assert_finds(second, self.issuer)

    def test_expiry(self):
        leaf = self.start()
        self.store(leaf + self.issuer)
        self.store(self.certify("--new-version", days=300))
        shown = self.cli("key show www --json")
        self.assertEqual(shown["certificate_status"], "valid")
        self.assertNotIn("www", self.cluster.run("cluster", "status"))

        Clock(self.cluster.servers[0]).set_offset(85 * DAY)
        self.cluster.restart()
        warning = f"key 'www' in token 'web' expires on {shown['certificate_expires'][:10]}"
        wait_until(lambda: warning in self.cluster.run("cluster", "status"), "there is a warning")
        self.assertIn(warning, self.cluster.keymoot("doctor", "--json").stdout)

        metrics = self.cluster.run("cluster", "metrics")
        self.assertRegex(metrics, r'warning +1\S* +{"topic":"key-certificates"}')
        self.assertRegex(metrics, r"key_certificate_expiry_timestamp_seconds +[1-9]")

        self.cli("key promote www")
        self.assertNotIn("www", self.cluster.run("cluster", "status"))

    def test_expiry_among_many_certificates(self):
        leaf = self.start()
        for _ in range(70):
            self.assert_ok(self.user.create(**object_of(self.root)))

        def status():
            return self.cluster.run("cluster", "status")

        def owners_doctor():
            command = ["doctor", "--json", "--timeout", "30", "--dir", self.cluster.directory]
            return self.cluster.keymoot(*command, config=self.cluster.config(self.owner)).stdout

        # From this request on, the server answers with the result of its periodic survey.
        self.assertNotIn("www", status())
        self.store(self.redate(leaf, 2))
        self.assertIn("'CN=www.example' in token 'web' expires", owners_doctor())
        wait_until(lambda: "key 'www' in token 'web' expires" in status(), "there is a warning")

        self.store(self.certify("--new-version"), "--promote")
        self.assertNotIn("www", owners_doctor())
        wait_until(lambda: "www" not in status(), "the warning ends")


class Production(Steps, ProductionCase):
    owner = "client/deploy"

    def test_the_deployment_job_renews_a_key_in_an_hsm(self):
        self.deploy("web", "deploy", hsm=True)
        self.user = self.client("web-1").login()
        first = self.create_key()
        self.store(first + self.issuer)

        second = self.certify("--new-version")
        self.store(second)
        self.assert_finds(first, self.issuer)
        rows = self.cli("certificate list --json", who="officer/ana")["certificates"]
        self.assertEqual([row["position"] for row in rows], ["current", "prepared"])

        for certificate in (second, second, self.certify("--version 2")):
            self.store(certificate, "--promote")
            self.assert_finds(certificate, self.issuer)

        self.command_needs_approval("officer/ana", *"key destroy www --token web --yes".split())
        self.assert_finds()
