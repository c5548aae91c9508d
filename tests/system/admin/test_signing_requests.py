# SPDX-License-Identifier: Apache-2.0
"""`keymoot pki request` and `install`: new people, and a corporate CA."""

import re
import shutil

import pytest

from fixture import BUILD, keyset, wait_until
from fixture.bootstrap import BootstrapTest, contents
from fixture.enrollment import fingerprint, succeeded
from fixture.interrupt import interruptions
from fixture.remedy import advised

from .test_authorities import AuthorityTest, openssl

pytestmark = pytest.mark.regression

SHELL = f"env PATH={BUILD}:$PATH sh -c"


class RequestTest(BootstrapTest):
    new_ca = AuthorityTest.new_ca

    def path(self, name):
        return self.cluster.directory / name

    def pki(self, *arguments):
        return self.keymoot("pki", *arguments)

    def certify(self, role, name):
        """The directory `name` stands for that person's machine."""
        request = ["request", f"{role}/{name}", "--cluster", "prod", "--dir", name]
        shown = succeeded(self.pki(*request)).stdout
        names = [f"{role}/{name}", "--csr", f"{name}/{name}.csr", "--out", name]
        self.advice = succeeded(self.pki("issue", "--ca-dir", self.admin / "pki", *names)).stdout

        self.assertEqual(succeeded(self.pki(*request)).stdout, shown)
        self.assertIn(fingerprint(self.path(f"{name}.crt")), shown)


class People(RequestTest):
    def test_each_role_is_added_without_an_edited_file(self):
        self.create()
        ca = ["--ca", self.admin / "ca.crt"]
        server = ["--server", "a=%s:%d" % self.a.address]

        for role, name, command in [
            ("officer", "dora", ["identity", "invite", "client/web"]),
            ("operator", "otto", ["cluster", "set", "--leader-zone", "a"]),
            ("auditor", "anke", ["audit", "tail"]),
        ]:
            self.certify(role, name)
            install = [*advised(self.advice, "pki install")[1:], f"{name}.crt", "--dir", name]
            self.assert_fails(self.pki(*install), "--ca")
            self.assert_fails(self.pki(*install, "--ca", self.new_ca(role) / "ca.crt"), "issuer")
            self.assert_fails(self.pki(*install, *ca), "--server")
            for _ in range(2):
                succeeded(self.pki(*install, *ca, *server))
            succeeded(self.keymoot(*command, "--config", f"{name}/{name}.conf"))

        self.assert_fails(self.pki("install", "otto.crt", "--dir", "dora"), "key is not in dora")
        self.path("long").write_bytes(bytes(2 << 20))
        self.assert_fails(self.pki("install", "long", "--dir", "dora"), "is longer than")

        for name in ("cara", "carl"):
            self.certify("custodian", name)
        backup = ["backup", "create", "--out", "b.kmb", "--quorum", "2", "--custodians", "car*.crt"]
        succeeded(self.keymoot(*backup, "--config", "otto/otto.conf"))
        succeeded(self.keymoot("backup", "share", "b.kmb", "--key-file", "carl/carl.key"))

    def test_a_directory_name_is_not_a_pattern(self):
        self.create()
        self.certify("officer", "dora")
        options = ["--ca", self.admin / "ca.crt", "--server", "a=%s:%d" % self.a.address]
        succeeded(self.pki("install", "dora.crt", "--dir", "dora", *options))
        self.path("dora").rename(self.path("a[1]{b,c}"))

        succeeded(self.pki("install", "a[1]{b,c}", "--dir", "a[1]{b,c}"))

    def test_a_configuration_that_is_skipped_is_named(self):
        self.create()
        (self.admin / "mistyped.conf").write_text("clustr = prod\n")
        (self.admin / "backup.conf").write_text("QUORUM=2\n")

        messages = succeeded(self.pki("request", "--dir", self.admin)).stderr
        self.assertIn("mistyped.conf", messages)
        self.assertNotIn("backup.conf", messages)

    def test_no_key_on_a_server_can_certify_a_server_or_an_administrator(self):
        self.create()
        stolen = self.a.directory / "server"

        for role in ("server", "operator", "officer", "auditor"):
            succeeded(self.pki("request", f"{role}/{role}", "--cluster", "prod", "--dir", "pki"))
            signer = ["-CA", stolen / "server.crt", "-CAkey", stolen / "server.key"]
            request = ["-in", self.path(f"pki/{role}.csr"), "-copy_extensions", "copy"]
            chain = openssl("x509", "-req", *request, *signer) + (stolen / "server.crt").read_text()
            self.path(f"pki/{role}.crt").write_text(chain)

            with self.assertRaises(OSError):
                self.cluster.connect(f"{role}/{role}").list_tokens()


class Interrupted(RequestTest):
    def repeat(self, *arguments):
        """Interrupts a command at each write to the directory dora. Yields after repeating it."""
        directory = self.path("dora")
        command = ["pki", *arguments, "--dir", directory]
        roll_back = keyset.snapshot(self.cluster, f"before-{len(self.commands)}", directory)

        for run in interruptions():
            roll_back()
            run([BUILD / "keymoot", *command])
            keys = {path: path.read_text() for path in directory.glob("*.key")}
            succeeded(self.keymoot(*command))
            self.assertEqual({path: path.read_text() for path in keys}, keys, str(run))
            yield str(run)

    def issue(self, request):
        names = ["officer/dora", "--out", "answer", "--force"]
        succeeded(self.pki("issue", "--ca-dir", "pki", "--csr", request, *names))
        return self.path("answer.crt")

    def assert_has_the_key(self, request):
        public = openssl("pkey", "-in", self.path("dora/dora.key"), "-pubout")
        self.assertEqual(openssl("req", "-in", request, "-pubkey", "-noout"), public)

    def test_a_new_identity_and_its_renewal(self):
        self.create()
        self.path("dora").mkdir()
        request, config = self.path("dora/dora.csr"), self.path("dora/dora.conf")
        for _ in self.repeat("request", "officer/dora", "--cluster", "prod"):
            self.assert_has_the_key(request)

        options = ["--ca", self.admin / "ca.crt", "--server", "a=%s:%d" % self.a.address]
        for point in self.repeat("install", self.issue(request), *options):
            # The keys of removed servers are written together with the history.
            self.assertIn("history = ", config.read_text(), point)
            succeeded(self.keymoot("token", "list", "--config", config))

        for _ in self.repeat("request", "--out", self.path("dora/requests")):
            (request,) = self.path("dora/requests").glob("*.csr")
            self.assert_has_the_key(request)

        answer = self.issue(request)
        for point in self.repeat("install", answer):
            self.assertEqual(self.path("dora/dora.crt").read_text(), answer.read_text(), point)
        succeeded(self.keymoot("token", "list", "--config", config))


class CorporateCA(RequestTest):
    def everywhere(self, *arguments, run=SHELL):
        directory = re.sub("a$", "{server}", str(self.a.directory))
        return self.pki(*arguments, "--dir", self.admin, "--run", run, "--server-dir", directory)

    def sign(self, request, *options):
        """Answers a request as the corporate CA, with the chain up to the trusted intermediate."""
        signer = ["-CA", self.issuer / "ca.crt", "-CAkey", self.issuer / "ca.key"]
        options = options or ["-copy_extensions", "copy"]
        answer = openssl("x509", "-req", "-in", request, *signer, "-days", "365", *options)
        return answer + (self.issuer / "ca.crt").read_text()

    def test_two_commands_renew_every_certificate(self):
        self.create()
        self.join(self.b, self.invite(self.b))
        user = self.cluster.new_token()
        key = user.generate_aes()
        trusted = self.new_ca("ours", self.new_ca("root"))
        self.issuer = self.new_ca("issuer", trusted)

        succeeded(self.everywhere("request"))
        requests = {path.name[:-13]: path for path in self.path("requests").iterdir()}
        names = {"server-a", "server-b", "operator-admin", "officer-admin", "auditor-admin"}
        self.assertEqual(set(requests), names)

        custodian = self.a.directory / "custodians/cara.crt"
        custodian.parent.mkdir()
        self.certify("custodian", "cara")
        shutil.copy(self.path("cara.crt"), custodian)
        requests["cara"] = self.path("cara/cara.csr")

        self.path("answers").mkdir()
        for name, request in requests.items():
            self.path(f"answers/{name}.pem").write_text(self.sign(request))

        directories = [self.admin, self.a.directory / "server", self.b.directory / "server"]
        before = [contents(directory) for directory in directories]
        self.assert_fails(self.everywhere("install", "answers"), "the CA must be in")
        self.assertEqual([contents(directory) for directory in directories], before)

        for directory in [*directories, self.admin / "pki"]:
            with open(directory / "ca.crt", "a") as file:
                file.write((trusted / "ca.crt").read_text())
        for server in (self.a, self.b):
            wait_until(lambda: "reloaded the certificates\n" in server.log(), "the CA is trusted")

        self.check_that_faulty_answers_are_refused(requests["server-b"])
        unreachable = self.everywhere("install", "answers", run="test {server} = b && " + SHELL)
        self.assert_fails(unreachable, "failed for server a")
        self.assertIn(f"Installed {self.b.directory}", unreachable.stdout)
        succeeded(self.everywhere("install", "answers"))

        # Only a server with its new certificate can be reached with these.
        shutil.copy(trusted / "ca.crt", self.admin)
        wait_until(lambda: not self.administer("officer", "token", "list").returncode, "it works")
        backup = ["backup", "create", "--out", "b.kmb", "--quorum", "1", "--custodians", custodian]
        succeeded(self.administer("operator", *backup))
        self.check_that_a_server_joins()
        self.assert_ok(user.clone().encrypt(key))

        self.c.stop()
        removal = ["cluster", "remove", "--id", "3", "--yes", "--timeout", "100"]
        succeeded(self.administer("operator", *removal))
        self.assertNotIn("server-c", self.everywhere("request").stdout)

    def check_that_faulty_answers_are_refused(self, request):
        before = contents(self.b.directory / "server")

        for extensions, cause in [
            ("subjectAltName=DNS:b", "spiffe:// URI"),
            ("subjectAltName=URI:spiffe://prod/officer/b", "another identity"),
            ("subjectAltName=URI:spiffe://prod/server/b\nextendedKeyUsage=serverAuth", "purpose"),
        ]:
            self.path("extensions").write_text(extensions)
            self.path("faulty").write_text(self.sign(request, "-extfile", self.path("extensions")))
            self.assert_fails(self.everywhere("install", "faulty"), cause)

        self.assertEqual(contents(self.b.directory / "server"), before)

    def check_that_a_server_joins(self):
        succeeded(self.pki("request", "server/c", "--cluster", "prod", "--dir", "new"))
        self.path("new/c.crt").write_text(self.sign(self.path("new/c.csr")))

        other = ["--certified", self.b.directory / "server/server"]
        self.assert_fails(self.try_invite(self.c, *other), "not a certificate and key of server c")
        self.join(self.c, self.invite(self.c, "--certified", "new/c"))

    def test_a_stolen_server_cannot_slip_in_another_request(self):
        self.create()
        stolen = self.a.directory / "server"
        succeeded(self.pki("request", "officer/eve", "--cluster", "prod", "--dir", "thief"))

        # The thief also has the key of a real officer.
        self.path("former").mkdir()
        for name in ("officer.conf", "ca.crt"):
            shutil.copy(self.admin / name, self.path("former"))
        names = ["officer/former", "--out", "former/officer"]
        succeeded(self.pki("issue", "--ca-dir", "pki", *names))

        own_key = ["req", "-new", "-key", stolen / "server.key", "-subj", "/O=prod/CN=a"]
        request = ["-in", self.path("thief/eve.csr"), "-copy_extensions", "copy"]
        texts = [
            (stolen / "server.crt").read_text(),
            openssl(*own_key, "-addext", "basicConstraints=CA:TRUE"),
            self.path("thief/eve.csr").read_text(),
            openssl("x509", "-req", *request, "-key", self.path("thief/eve.key")),
            succeeded(self.pki("request", "--dir", "former", "--out", "-")).stdout,
        ]
        self.path("output").write_text("".join(texts))

        process = self.everywhere("request", run="cat output; :")
        self.assertEqual(process.stderr.count("left out a request from server a"), 3)
        names = {path.name.split("-")[1] for path in self.path("requests").iterdir()}
        self.assertEqual(names, {"admin"})

        local = self.keymoot(*advised(process.stderr, "pki request"), "--dir", "former")
        self.assertIn("officer-former", succeeded(local).stdout)
