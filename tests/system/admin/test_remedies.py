# SPDX-License-Identifier: Apache-2.0
"""An operator follows the printed remedies under production.yaml, and loses no key.

Each step provokes a message and runs the command that it prints. Every key is then used on every
server. The steps share a cluster, because setting one up takes longer than most of them.
"""

import json
import os
import re
import shutil
import subprocess

import pytest

from fixture import BUILD, USER_PIN, keyset, made, master_key, wait_until
from fixture.approval import OFFICERS
from fixture.bootstrap import BootstrapTest, place
from fixture.cluster import config_option
from fixture.enrollment import fingerprint, succeeded
from fixture.environment import SOURCE, TIMEOUT_S
from fixture.needs import can_create_namespaces
from fixture.pkcs8 import make_quick_to_decrypt
from fixture.remedy import advised

pytestmark = pytest.mark.regression

APP, OFFICER, OPERATOR = "client/app", OFFICERS[0], "operator/ops"
CUSTODIANS = ("alice", "bob", "carol")
CERTIFICATES = ",".join(f"pki/{name}.crt" for name in CUSTODIANS)
TOKEN = ("--token", "shared")
LOGIN = (*TOKEN, "--pin-file", "user.pin")
PATIENT = ("--timeout", "100")

# The tests' application, and a token with the safeguards of the sample's card keys.
ADDITIONS = {
    "\nrules:\n": "  - {id: app, who: client/app, allow: all, token: shared}\n",
    "\nclasses:\n": "  shared: {token: shared, destruction: {wait: 30d}}\n",
}


class RemedyTest(BootstrapTest):
    def deploy(self, size):
        """Sets the cluster up as docs/guides/deploy.md does, with HSMs that encrypt the
        master key."""
        del self.cluster.servers[size:]
        self.directory = self.cluster.directory
        servers = "".join(
            "%s = %s %s:%d\n" % (each.name, each.name, *each.address)
            for each in self.cluster.servers
        )
        (self.directory / "operator.conf").write_text(
            "cluster = prod\ncertificate = ./pki/ops.crt\nkey = ./pki/ops.key\nca = ./pki/ca.crt\n"
            f"timeout_ms = 100000\n[servers]\n{servers}"
        )
        master_key.write_key(self.directory / "user.pin", USER_PIN.decode())

        message = self.keymoot("doctor", "--dir", self.a.directory).stderr
        options = [*self.create_arguments()[2:], *self.new_hsm(self.a)]
        message = self.follow(message, "cluster create", *options, who=None)
        self.assertEqual(advised(message, "keymootd")[1:], ["--config", str(self.a.config)])
        for key in self.admin.rglob("*.key"):
            make_quick_to_decrypt(key)
        self.a.start()
        self.cluster.operator().list_tokens()
        self.follow(message, "hsm init")

        for server in self.cluster.servers[1:]:
            self.join_hsm(self.add(message, server, self.new_hsm(server)), server)

        self.keys = keyset.Keys(self.cluster)
        self.assert_ok(self.keys.user.put_secret("password", b"built in"))
        self.apply_sample(self.doctor("warnings", "policy apply"))

    def apply_sample(self, message):
        def pin(match):
            self.cluster.config(match[1])
            return f"{match[1]}: sha256:{fingerprint(self.admin / f'pki/{match[2]}.crt')}"

        text = (SOURCE / "conf/policy/production.yaml").read_text()
        for section, line in ADDITIONS.items():
            text = text.replace(section, section + line)
        (self.directory / "policy.yaml").write_text(re.sub(r"(\w+/(\w+)): sha256:\w+", pin, text))
        self.follow(message, "policy apply", "policy.yaml", "--yes", who=OFFICER)

    # --- Running commands ---

    def machine_of(self, server):
        """A launcher that shows the server's directory as /etc/keymoot, where commands look."""
        layer = self.directory / f"etc-{server.name}"
        if not layer.exists():
            layer.mkdir()
            (layer / "keymoot").symlink_to(server.directory)

        script = 'mount -t overlay -o "lowerdir=$0:/etc" none /etc && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", script, layer]

    def attempt(self, who, *arguments, stdin=""):
        """`who` is an identity, a server or None. Two officers vote if the policy demands that."""
        is_local = who in self.cluster.servers and arguments[0] in ("hsm", "master-key")
        if is_local and can_create_namespaces():
            return self.keymoot(*arguments, stdin=stdin, launcher=self.machine_of(who))

        if who and not {"--config", "--server-config"} & set(arguments):
            config = self.cluster.config(who) if isinstance(who, str) else who.config
            arguments = (*arguments, config_option(arguments), config)

        process = self.keymoot(*arguments, stdin=stdin)
        if " is pending" not in process.stderr:
            return process

        for officer in OFFICERS[1:]:
            self.follow(process.stderr, "approval approve", "--yes", who=officer)
        return self.keymoot(*arguments, stdin=stdin)

    def output(self, who, *arguments, stdin=""):
        process = succeeded(self.attempt(who, *arguments, stdin=stdin))
        return process.stdout + process.stderr

    def refusal(self, who, *arguments, stdin=""):
        process = self.attempt(who, *arguments, stdin=stdin)
        self.assertGreater(process.returncode, 0, process.stdout)
        return process.stderr

    def follow(self, message, command, *operands, who=OPERATOR, stdin="", **placeholders):
        """Runs the command as printed. `operands` are what the message leaves to the reader."""
        return self.output(who, *advised(message, command, **placeholders), *operands, stdin=stdin)

    def doctor(self, check, text, directory=None):
        """Waits until the remedies of this check contain `text`, and returns them."""

        def remedies():
            options = ["--dir", directory or self.a.directory, "--json", *PATIENT]
            results = json.loads(self.keymoot("doctor", *options).stdout)["results"]
            found = "\n".join(r["remedy"] or "" for r in results if r["check"] == check)
            return text in found and found

        return wait_until(remedies, f"doctor advises {text}")

    def failed_start(self, server):
        command = [BUILD / "keymootd", "--config", server.config]
        return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S).stderr

    def run_steps(self, *steps):
        for step in steps:
            step()
            self.keys.check()
            for server in self.cluster.servers:
                reply = self.assert_ok(self.keys.login(server).get_secret("password"))
                self.assertIn(b"built in", reply.SerializeToString())

    # --- Remedies that several steps need ---

    def add(self, message, server, hsm_options):
        config = ["--config", self.admin / "operator.conf", "--force", *PATIENT]
        message = self.follow(message, "cluster invite", *place(server), *config)
        self.assertEqual(advised(message, "cluster join"), ["cluster", "join"])
        invitation = self.directory / f"{server.name}.invitation"

        if server.config.exists():
            self.assert_fails(self.try_join(server, invitation), "give the --hsm- options")
            for name in ("server.conf", "server", "data"):
                (server.directory / name).rename(server.directory / f"old-{name}")
        return self.join(server, invitation, *hsm_options, *PATIENT)

    def join_hsm(self, message, server):
        message = self.follow(message, "hsm join", who=server)
        typed = ["--fingerprint", re.search(r"\d{5}(-\d{5}){7}", message)[0]]
        operands = [f"{server.name}.request", *typed, *keyset.so_pin(self.a)]
        self.follow(message, "hsm sponsor", *operands, who=self.a)
        self.follow(message, "hsm join", f"{server.name}.grant", who=server)

    def back_up(self, name):
        """Follows doctor, without any vote. Returns the shares of two custodians."""
        files = {"FILE": name, "CERTIFICATES": CERTIFICATES}
        message = self.doctor("backup", "--out")
        succeeded(self.keymoot(*advised(message, "backup create", **files), *PATIENT))

        share = ["backup", "share", name, "--ca", "pki/ca.crt", "--key-file"]
        return "".join(self.keymoot(*share, f"pki/{each}.key").stdout for each in CUSTODIANS[:2])

    @property
    def key_file(self):
        return self.a.directory / "server/master.key"


class ThreeServers(RemedyTest):
    def test_remedies_for_servers_hsms_and_the_master_key(self):
        self.deploy(3)
        self.run_steps(
            self.a_plain_master_key,
            self.an_overwritten_master_key,
            self.a_damaged_data_directory,
            self.a_standby_that_should_lead,
            self.a_wrong_key_in_an_hsm,
            self.a_key_set_rotation,
            self.a_lost_quorum,
        )

    def a_plain_master_key(self):
        self.output(self.a, "master-key", "protect", "--protection", "none")
        message = self.follow(self.doctor("server", "protect"), "master-key protect")
        master_key.wait_until_files_are_read(self.cluster)
        message = self.follow(message, "master-key rotate")

        shares = self.back_up("first")
        self.output(self.c, "backup", "verify", "first", stdin=shares)
        self.follow(message, "master-key retire", "--yes")

    def an_overwritten_master_key(self):
        path = shutil.copy(self.key_file, self.b.directory / "server")
        self.doctor("health", "master.key.CHECK_VALUE")

        shutil.copy(f"{path}.{master_key.status(self.cluster)['master_key']}", path)
        self.b.stop()
        self.b.start()

    def a_damaged_data_directory(self):
        self.c.stop()
        plan = self.output(self.c, "recover", "--dry-run")
        self.assertRegex(plan, "server a answers .* server b answers")
        advised(self.refusal(self.c, "recover", "--yes"), "cluster remove")

        (self.c.directory / "data/raft/raft.db").unlink()
        message = self.failed_start(self.c)
        self.assertIn("keep the data directory", message)
        self.follow(message, "cluster remove", "--id", "3", "--yes", *PATIENT)
        self.add(self.doctor("zones", "cluster invite"), self.c, self.hsm_options(self.c))

    def a_standby_that_should_lead(self):
        self.output(OPERATOR, "cluster", "demote", "--id", "4", *PATIENT)
        message = self.refusal(OPERATOR, "cluster", "transfer-leader", "c")
        self.follow(message, "cluster promote", "--id", "4", *PATIENT)

    def a_wrong_key_in_an_hsm(self):
        self.b.stop()
        label = ["--label", "keymoot prod 1 secret"]
        keyset.pkcs11_tool(self.b, "--delete-object", "--type", "secrkey", *label)
        generate = ["--keygen", "--key-type", "AES:32", "--usage-wrap"]
        keyset.pkcs11_tool(self.b, *generate, *label, "--id", b"keymoot:prod".hex())
        self.b.start()

        keyset.wait_for_status(self.cluster, self.b, "refused", "discard")
        self.cluster.operator(server=self.b).list_tokens()
        message = self.output(self.b, "hsm", "status")
        self.join_hsm(self.follow(message, "hsm discard", "--yes", who=self.b), self.b)

    def a_key_set_rotation(self):
        message = self.output(self.a, "hsm", "rotate", *keyset.so_pin(self.a))
        for server in self.b, self.c:
            self.join_hsm(message, server)
        keyset.wait_until_moved(self.cluster, self.a, 2)

        self.b.stop()
        label = ["--label", "keymoot prod 1 private"]
        keyset.pkcs11_tool(self.b, "--delete-object", "--type", "secrkey", *label)
        self.b.start()
        self.keys.check()
        self.join_hsm(self.refusal(self.b, "hsm", "rotate", *keyset.so_pin(self.b)), self.b)
        self.assertIn("1 private", keyset.labels(self.b))
        self.keys.check()

        options = ["--out", "second", "--quorum", "2", "--custodians", CERTIFICATES]
        output = self.follow(message, "backup create", *options, FILE=self.key_file)
        self.output(OPERATOR, "hsm", "confirm-spare", re.search(r"set: 2 \((\w+)", output)[1])
        self.follow(message, "hsm retire", "--yes")

    def a_lost_quorum(self):
        while self.cluster.servers[1:]:
            self.cluster.servers.pop().stop()

        def advice():
            return self.keymoot("doctor", "--dir", self.a.directory).stdout

        message = wait_until(lambda: re.search(".*lost for good.*", advice()), "it is noticed")[0]
        self.a.stop()
        self.follow(message, "recover", "--yes", who=self.a)
        self.a.start()
        self.cluster.review()


class OneServer(RemedyTest):
    def test_remedies_for_keys_and_identities(self):
        self.deploy(1)
        self.run_steps(
            self.a_key_that_cannot_decrypt,
            self.a_staged_rotation,
            self.a_destroyed_secret,
            self.a_lost_cluster_with_a_waiting_version,
            self.the_first_version_of_a_transparent_key,
            self.a_locked_pin,
            self.a_damaged_identity,
            self.a_former_master_key,
            self.an_offline_ca,
        )

    def a_key_that_cannot_decrypt(self):
        self.keys.login(self.a).generate_aes(LABEL=b"half", DECRYPT=False)
        message = self.refusal(APP, "encrypt", *LOGIN, "--key", "half", "user.pin")
        names = ["files", "--algorithm", "aes-256"]
        self.follow(message, "key create", *LOGIN, *names, who=APP)

    def a_staged_rotation(self):
        tls = [*LOGIN, "tls"]
        self.output(APP, "key", "create", *tls, "--algorithm", "ec-p256")
        message = self.refusal(APP, "key", "promote", *tls)
        self.follow(self.follow(message, "key rotate", *tls, who=APP), "key promote", *tls, who=APP)

        message = self.refusal(APP, "key", "revoke", *TOKEN, "--label", "tls", "--yes")
        first = ["--label", "tls", "--version", "1", "--yes"]
        self.follow(message, "key revoke", *TOKEN, *first, who=OFFICER)
        self.output(APP, "key", "csr", *tls, "--subject", "/CN=tls")

        message = self.output(OFFICER, "key", "revoke", *TOKEN, "--label", "tls", "--dry-run")
        self.follow(message, "key suspend", *TOKEN, "--label", "tls", who=OFFICER)
        self.output(OFFICER, "key", "resume", *TOKEN, "--label", "tls")

    def a_destroyed_secret(self):
        message = self.refusal(APP, "secret", "rotate", "password", *LOGIN)
        self.follow(message, "secret put", "password", *LOGIN, who=APP, stdin="built in")

        self.output(APP, "secret", "destroy", "password", *LOGIN, "--yes")
        message = self.refusal(APP, "secret", "get", "password", *LOGIN)
        self.follow(message, "secret destroy", "password", *TOKEN, who=OFFICER)

    def a_lost_cluster_with_a_waiting_version(self):
        self.output(APP, "key", "destroy", *LOGIN, "--label", "tls", "--version", "1", "--yes")
        shares = self.back_up("last")
        self.a.stop()
        shutil.rmtree(self.a.directory / "data")
        message = self.failed_start(self.a)
        self.follow(message, "restore", "last", "--yes", who=self.a, stdin=shares)
        self.a.start()
        message = self.refusal(APP, "key", "list", *LOGIN)
        self.follow(message, "cluster review", "--yes", who=self.a)

        message = self.doctor("warnings", "with --version")
        self.follow(message, "key destroy", *TOKEN, "--label", "tls", who=OFFICER)
        self.assertNotIn("erasure", self.output(OPERATOR, "cluster", "status"))
        self.output(APP, "key", "csr", *LOGIN, "--label", "tls", "--subject", "/CN=tls")

    def the_first_version_of_a_transparent_key(self):
        self.output(APP, "key", "rotate", *LOGIN, "--label", "files")
        self.output(APP, "encrypt", *LOGIN, "--key", "files", "--out", "file", "policy.yaml")

        user = self.keys.login(self.a)
        message = user.destroy_key(made(user.find(LABEL=b"files")), version=1).reason
        self.follow(message, "key revoke", *TOKEN, "--label", "files", "--yes", who=OFFICER)
        self.assertIn("format: 1", self.output(APP, "decrypt", *LOGIN, "file"))

    def a_locked_pin(self):
        user = self.keys.login(self.a)
        wait_until(lambda: "unlock" in user.try_pin(os.urandom(8)).reason, "the PIN is locked")
        message = user.try_pin(USER_PIN).reason
        self.follow(message, "token unlock", "shared", "--identity", APP, who=OFFICER)

        master_key.write_key(self.directory / "long.pin", "x" * 64)
        reset = ["shared", "--yes", "--pin-file"]
        self.output(OFFICER, "token", "reset-pin", *reset, "long.pin")
        source = ["--pin-source", self.directory / "long.pin"]
        message = self.output(APP, "key", "uri", *TOKEN, "--label", "tls", *source)
        self.follow(message, "token reset-pin", *reset, "user.pin", who=OFFICER)

    def a_damaged_identity(self):
        message = self.output(OFFICER, "identity", "invite", "client/web-1", "--out", "first")
        self.follow(message, "enroll", "first", "--dir", "web", who=None)
        (self.directory / "web/client.key").write_text("damaged")

        message = self.doctor("certificates", "enroll", "web")
        self.follow(message, "identity invite", who=OFFICER, IDENTITY="client/web-1")
        invitation = "web-1.invitation"
        message = self.follow(message, "enroll", "--dir", "web", who=None, INVITATION=invitation)
        self.follow(message, "renew", "--force")

        message = self.refusal(None, "enroll", invitation, "--dir", "second")
        self.follow(message, "identity revoke", "--yes", who=OFFICER)

    def a_former_master_key(self):
        former = shutil.copy(self.key_file, self.directory)
        self.output(OPERATOR, "master-key", "rotate", "--generate")
        new = shutil.copy(former, f"{self.key_file}.next")
        message = self.refusal(OPERATOR, "master-key", "rotate")

        os.unlink(new)
        self.follow(message, "pki master-key", "--out", new, who=None)
        message = self.output(OPERATOR, "master-key", "rotate")
        self.assertIn("with the new key file as --master-key", message)
        options = ["--out", "own", "--quorum", "2", "--custodians", CERTIFICATES]
        self.output(OPERATOR, "backup", "create", *options, "--master-key", new)
        os.rename(new, self.key_file)
        self.follow(message, "master-key protect", who=self.a)
        self.cluster.restart()

    def an_offline_ca(self):
        message = self.refusal(APP, "renew")
        self.follow(message, "pki renew", "pki/app.crt", "--ca-dir", "pki", who=None)

        # The advice is for a key without a passphrase.
        key, passphrase = self.admin / "pki/ca.key", "env:TEST_PASSPHRASE"
        decrypt = ["openssl", "pkey", "-in", key, "-passin", passphrase]
        key.write_bytes(subprocess.check_output(decrypt))

        self.doctor("ca-key", "shred pki/ and officer.*")
        offline = shutil.copytree(self.admin, self.directory / "offline")
        (self.admin / "pki/ca.key").unlink()
        auditor = ["--ca-dir", "pki", "auditor/new"]
        self.assertIn("fetch the CA's files", self.refusal(None, "pki", "issue", *auditor))

        message = self.refusal(OFFICER, "identity", "invite", "auditor/new")
        self.assertIn("--ca-dir", message)
        self.follow(message, "pki request", "auditor/new", "--cluster=prod", "--dir=new", who=None)

        subprocess.run("rm -r pki officer.*", shell=True, cwd=self.admin, check=True)
        (self.directory / "pki").unlink()
        (self.directory / "pki").symlink_to(offline / "pki")
        succeeded(self.administer("operator", "cluster", "status"))

        message = self.refusal(None, "pki", "renew", "pki/new.crt", "--ca-dir", "pki")
        self.follow(message, "pki issue", *auditor, who=None)
