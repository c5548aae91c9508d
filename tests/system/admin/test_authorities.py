# SPDX-License-Identifier: Apache-2.0
"""Intermediate CAs as trust anchors, signing requests, and the replacement of a CA."""

import base64
import re
import shutil
import subprocess

import pytest

from fixture import BUILD, ClusterTest, backup, members, wait_until
from fixture.application import Application
from fixture.environment import TIMEOUT_S
from fixture.remedy import advised

# A server also logs the reloads of its clients for the other servers, which may come first.
RELOADED = re.compile(r"reloaded the certificates( of \S+/client/\S+)?\n")
P256 = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
CA_EXTENSIONS = ["basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign"]


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)


def openssl(*arguments):
    process = run("openssl", *arguments)
    process.check_returncode()
    return process.stdout


class AuthorityTest(ClusterTest):
    def start(self, size=1):
        self.cluster = self.start_cluster(size)
        self.pki = self.cluster.directory / "pki"

    def new_ca(self, name, parent=None, key=P256):
        """Returns a directory with ca.crt and ca.key, made without keymoot."""
        directory = self.cluster.directory / name
        directory.mkdir()

        options = ["-x509", "-noenc", "-days", "1000", "-subj", f"/O=Example Inc./CN={name}", *key]
        for extension in CA_EXTENSIONS:
            options += ["-addext", extension]
        if parent:
            options += ["-CA", parent / "ca.crt", "-CAkey", parent / "ca.key"]
        openssl("req", *options, "-keyout", directory / "ca.key", "-out", directory / "ca.crt")
        return directory

    def try_issue(self, ca, identity, *options):
        """Writes the identity's certificate to the cluster's pki directory."""
        role, name = identity.split("/")
        names = [f"{role}/{name}", "--cluster", "quickstart"]
        files = ["--ca-dir", ca, "--out", self.pki / name, "--force"]
        return run(BUILD / "keymoot", "pki", "issue", *names, *files, *options)

    def issue(self, ca, identity, *options):
        process = self.try_issue(ca, identity, *options)
        self.assertEqual(process.returncode, 0, process.stderr)

    def issue_for_same_key(self, ca, identity):
        name = identity.split("/")[1]
        request = self.pki / f"{name}.csr"
        openssl("req", "-new", "-key", self.pki / f"{name}.key", "-subj", "/CN=x", "-out", request)
        self.issue(ca, identity, "--csr", request)

    def append_chain(self, name, *authorities):
        with open(self.pki / f"{name}.crt", "a") as file:
            file.writelines((ca / "ca.crt").read_text() for ca in authorities)

    def assert_served(self, identity, server=None):
        self.cluster.connect(identity, server=server).list_tokens()

    def assert_not_served(self, identity, server=None):
        self.assertRaises(OSError, self.assert_served, identity, server)


class Intermediates(AuthorityTest):
    def start_under(self, size, key):
        self.start(size)
        self.cluster.stop()
        self.root = self.new_ca("root")
        self.ours = self.new_ca("ours", self.root, key)

        for identity in [f"server/{server.name}" for server in self.cluster.servers]:
            self.issue(self.ours, identity)
        self.issue(self.ours, "operator/ops")
        self.issue(self.ours, "client/app")
        shutil.copy(self.ours / "ca.crt", self.pki)
        self.cluster.start()

    def test_an_intermediate_is_trusted_without_its_root_and_siblings(self):
        self.start_under(1, P256)
        self.cluster.run("cluster", "status")

        sibling = self.new_ca("sibling", self.root)
        self.issue(sibling, "operator/intruder")
        self.append_chain("intruder", sibling, self.ours, self.root)
        self.issue(self.root, "operator/from-root")
        self.append_chain("from-root", self.ours, self.root)
        self.issue(self.ours, "operator/with-chain")
        self.append_chain("with-chain", self.ours, self.root)

        self.assert_not_served("operator/intruder")
        self.assert_not_served("operator/from-root")
        self.assert_served("operator/with-chain")

    def test_peers_applications_and_backups_trust_an_intermediate(self):
        self.start_under(3, ["-newkey", "ed25519"])
        self.cluster.new_token()
        app = Application(self.cluster)
        self.addCleanup(app.close)
        app.run("login", "generate")

        self.cluster.run("cluster", "status")
        verification = backup.verify(self.cluster, backup.take_backup(self.cluster))
        self.assertEqual(verification.returncode, 0, verification.stderr)
        options = [self.pki / "app.crt", "--ca-dir", self.ours]
        renewal = run(BUILD / "keymoot", "pki", "renew", *options)
        self.assertEqual(renewal.returncode, 0, renewal.stderr)
        app.run("reinitialize", "login", "generate")

        # A server that trusts the root and has a sibling's certificate.
        a, _, c = self.cluster.servers
        c.stop()
        sibling = self.new_ca("sibling", self.root)
        self.issue(sibling, "server/c")
        self.append_chain("c", sibling, self.root)
        both = self.root / "both.crt"
        both.write_text((self.root / "ca.crt").read_text() + (self.ours / "ca.crt").read_text())
        c.config.write_text(c.config.read_text().replace(str(self.pki / "ca.crt"), str(both)))
        c.start()

        refusal = "certificate of spiffe://quickstart/server/c: its CA is not in"
        wait_until(lambda: refusal in a.log(), "server a refuses server c")
        near_c = Application(self.cluster, zone="c")
        self.addCleanup(near_c.close)
        wait_until(lambda: near_c.succeeds("list") and refusal in near_c.log(), "c is refused")

    def test_the_ca_of_pki_init_allows_one_level_of_intermediates(self):
        self.start()
        first = self.new_ca("first", self.pki)
        second = self.new_ca("second", first)
        self.issue(first, "client/one")
        self.append_chain("one", first)
        self.issue(second, "client/two")
        self.append_chain("two", second, first)

        self.assert_served("client/one")
        self.assert_not_served("client/two")

        options = ["--ca-dir", first, "client/x"]
        self.assertIn("with --cluster", run(BUILD / "keymoot", "pki", "issue", *options).stderr)
        options = ["--ca-dir", self.pki, "client/x", "--cluster", "other"]
        self.assertIn("not the CA of", run(BUILD / "keymoot", "pki", "issue", *options).stderr)


class SigningRequests(AuthorityTest):
    def new_request(self, *options):
        request = self.pki / "web.csr"
        files = ["-keyout", self.pki / "web.key", "-out", request]
        openssl("req", "-new", "-noenc", "-subj", "/CN=chosen-by-requester", *files, *options)
        return request

    def test_only_the_public_key_is_taken(self):
        self.start()
        claims = ["subjectAltName=URI:spiffe://quickstart/officer/boss", *CA_EXTENSIONS]
        extensions = [word for claim in claims for word in ("-addext", claim)]

        for key in (P256, ["-newkey", "rsa:2048"], ["-newkey", "ed25519"]):
            self.issue(self.pki, "client/web", "--csr", self.new_request(*key, *extensions))
            self.assert_served("client/web")

            text = openssl("x509", "-in", self.pki / "web.crt", "-noout", "-text")
            self.assertIn("URI:spiffe://quickstart/client/web", text)
            self.assertNotRegex(text, "boss|chosen-by-requester|CA:TRUE|Certificate Sign")

    def test_weak_keys_and_bad_signatures_are_refused(self):
        self.start()

        def assert_rejected(request, reason):
            self.assertIn(reason, self.try_issue(self.pki, "client/web", "--csr", request).stderr)
            self.assertFalse((self.pki / "web.crt").exists())

        for key in (
            ["-newkey", "rsa:1024"],
            ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-224"],
            ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:secp256k1"],
            [*P256, "-pkeyopt", "ec_param_enc:explicit"],
        ):
            assert_rejected(self.new_request(*key), "weak or unsupported key")

        request = self.new_request(*P256)
        begin, *body, end = request.read_text().splitlines()
        forged = base64.b64decode("".join(body)).replace(b"chosen", b"forged")
        request.write_text(f"{begin}\n{base64.encodebytes(forged).decode()}{end}\n")
        assert_rejected(request, "invalid signature")
        assert_rejected(self.pki / "ca.crt", "no PEM certificate request")

    def test_the_documented_request_suits_another_ca(self):
        self.start()
        request = self.new_request(
            *P256,
            *("-addext", "subjectAltName=URI:spiffe://quickstart/client/web"),
            *("-addext", "extendedKeyUsage=clientAuth"),
        )
        ca = ["-CA", self.pki / "ca.crt", "-CAkey", self.pki / "ca.key", "-copy_extensions", "copy"]
        openssl("x509", "-req", "-in", request, *ca, "-out", self.pki / "web.crt")
        self.assert_served("client/web")


@pytest.mark.regression
class NewAuthority(AuthorityTest):
    """Follows docs/guides/replace-the-ca.md. All processes share one CA file."""

    def setUp(self):
        self.start(3)
        self.cluster.new_token()
        self.old = self.pki.with_name("old")
        shutil.copytree(self.pki, self.old)
        self.new = self.new_ca("new", self.new_ca("root"))

        self.app = Application(self.cluster)
        self.addCleanup(self.app.close)
        self.app.run("login", "generate")

    def change_files(self, change, readers):
        """Keeps the application busy until all `readers` use the new files."""
        before = [len(RELOADED.findall(reader.log())) for reader in readers]
        change()

        def have_reloaded():
            self.app.run("generate")
            return all(len(RELOADED.findall(r.log())) > n for r, n in zip(readers, before))

        wait_until(have_reloaded, "the new files are in use")

    def trust(self, *authorities, readers=None):
        text = "".join((ca / "ca.crt").read_text() for ca in authorities)
        readers = readers or [*self.cluster.servers, self.app]
        self.change_files(lambda: (self.pki / "ca.crt").write_text(text), readers)

    def reissue(self, servers):
        for server in servers:
            self.change_files(lambda: self.issue(self.new, f"server/{server.name}"), [server])
        self.change_files(lambda: self.issue_for_same_key(self.new, "client/app"), [self.app])
        self.issue(self.new, "operator/ops")
        members.wait_until_bound(self.cluster)

    def create_ca_as_advised(self):
        expired = shutil.copytree(self.old, self.pki.with_name("expired"))
        files = ["-in", self.old / "ca.crt", "-key", self.old / "ca.key"]
        openssl("x509", *files, "-days", "0", "-out", expired / "ca.crt")
        message = self.try_issue(expired, "client/app").stderr

        self.new = self.pki.with_name("advised")
        remedy = advised(message, "pki init", NEW_DIR=self.new, CLUSTER="quickstart")
        self.cluster.run_offline(*remedy)

    def test_no_call_fails_and_the_old_ca_is_refused_afterwards(self):
        self.app.run("generate-pair")
        self.create_ca_as_advised()
        servers = self.cluster.servers
        self.issue(self.old, "operator/stolen")
        thieves = [self.cluster.connect("operator/stolen", server=server) for server in servers]

        self.trust(self.old, self.new)
        self.reissue(servers)
        for thief in thieves:
            thief.list_tokens()

        self.trust(self.new)
        for server, thief in zip(servers, thieves):
            self.app.run("generate", "sign")
            self.assertRaises(OSError, thief.list_tokens)
            self.assert_not_served("operator/stolen", server)
            self.assert_served("client/app", server)

    def test_a_server_with_a_certificate_of_the_old_ca_loses_its_links(self):
        a, b, c = self.cluster.servers
        self.trust(self.old, self.new)
        self.reissue([a, b])
        self.trust(self.new, readers=[a, b, self.app])

        refusal = "peer listener: refused .*spiffe://quickstart/server/c: its CA is not in"
        for server in (a, b):
            wait_until(lambda: re.search(refusal, server.log()), "server c is refused")
        self.app.run("generate")
