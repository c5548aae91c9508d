# SPDX-License-Identifier: Apache-2.0
"""`keymoot certificate`, and certificates in the life cycle of their keys."""

import json
import ssl

from fixture import USER_PIN, ClusterTest, attribute, ck, made, reference, template, wait_until
from fixture.backup import restore, take_backup
from fixture.clock import DAY, Clock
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
        self.cluster = self.start_cluster(policy=policy, initial_election_ms=100, **options)
        self.user = self.cluster.new_token("web")
        return self.create_key()

    def test_files_and_renewal(self):
        leaf = self.start()
        chain = leaf + self.issuer + self.root
        stray = self.new_ca("stray")
        self.assertIn("has no certificate", self.cli("certificate show www", status=4))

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
        ):
            self.assertIn(reason, self.store(content, status=status))

        expired = self.certify(days=0)
        path = self.file("expired", expired)
        pin = self.file("pin", USER_PIN)
        command = ["certificate", "import", path, "--token", "web", "--pin-file", pin]
        config = self.cluster.config(self.owner)
        wait_until(
            lambda: "expired at" in self.cluster.keymoot(*command, config=config).stderr,
            "the expired certificate is refused",
        )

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
        warning = self.cli("key promote www")
        self.assert_finds()

        # certify() and store() run the commands that the warning advises.
        self.assertEqual(advised(warning, "key csr"), ["key", "csr"])
        self.assertEqual(advised(warning, "certificate import"), ["certificate", "import"])
        third = self.certify()
        self.store(third)
        self.assert_finds(third)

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
        restore_key()
        self.assert_finds(renewed, self.issuer)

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
        self.assertIn("modify", self.store(forged, who="client/importer", status=4))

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

        self.assertIn("certificates remain", self.cli("key destroy www --yes"))
        self.assert_finds(forged)
        self.cli("key destroy www --cancel")
        self.assert_finds(leaf, self.issuer, forged)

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


class Production(Steps, ProductionCase):
    owner = "client/deploy"

    def test_the_deployment_job_renews_a_key_in_an_hsm(self):
        self.deploy("web", "deploy", hsm=True, initial_election_ms=100)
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
