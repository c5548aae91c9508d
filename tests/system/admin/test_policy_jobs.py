# SPDX-License-Identifier: Apache-2.0
"""Each of the policy's sets of actions suffices for its job, and allows no other."""

import subprocess

from fixture import BUILD, TEST_POLICY, USER_PIN, ClusterTest

RULES = """\
format: 1
rules:
  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}
  - {id: keys, who: client/keys, allow: manage-keys}
  - {id: renewal, who: client/renewal, allow: [renew-certificates]}
  - {id: writer, who: client/writer, allow: [write-secrets]}
  - {id: reader, who: client/reader, allow: [read-secrets, verify]}
"""


class Jobs(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(policy=TEST_POLICY)
        self.cluster.new_token()
        self.cluster.apply_policy(RULES)
        self.directory = self.cluster.directory
        (self.directory / "pin").write_bytes(USER_PIN)
        (self.directory / "pin").chmod(0o600)

    def attempt(self, who, command):
        login = ["--token", "shared", "--pin-file", self.directory / "pin"]
        words = command.replace("./", f"{self.directory}/").split()
        return self.cluster.keymoot(*words, *login, config=self.cluster.config(f"client/{who}"))

    def does(self, who, *commands):
        for command in commands:
            process = self.attempt(who, command)
            self.assertEqual(process.returncode, 0, f"{command}: {process.stderr}")
        return process.stdout

    def cannot(self, who, *commands):
        for command in commands:
            self.assertIn("the policy denies", self.attempt(who, command).stderr, command)

    def openssl(self, command):
        subprocess.run(["openssl", *command.split()], cwd=self.directory, check=True)

    def certify(self, ca, *options):
        """Writes chain.crt for the key www, from a new CA."""
        new_key = "-newkey ec -pkeyopt group:P-256 -noenc"
        self.openssl(f"req -x509 {new_key} -keyout {ca}.key -out {ca}.crt -subj /CN={ca}")
        request = self.does("renewal", f"key csr www --subject /CN=www {' '.join(options)}")
        (self.directory / "www.csr").write_text(request)
        self.openssl(f"x509 -req -in www.csr -CA {ca}.crt -CAkey {ca}.key -out www.crt")

        chain = [(self.directory / f"{name}.crt").read_text() for name in ("www", ca)]
        (self.directory / "chain.crt").write_text("".join(chain))

    def test_each_set_does_its_job(self):
        self.openssl("genpkey -algorithm EC -pkeyopt group:P-256 -out old.key")
        self.does(
            "keys",
            "key create www --algorithm ec-p256",
            "key import ./old.key --label old",
            "key rotate old --yes",
            "key promote old --version 2",
            "key revoke old --version 1 --deactivated --process --yes",
            "key destroy old --yes",
        )
        self.cannot("keys", "key csr www --subject /CN=www")

        for ca in "first", "second":
            self.certify(ca)
            self.does("renewal", "certificate import ./chain.crt --key www")
        self.does("renewal", "key rotate www --yes")
        self.certify("third", "--version", "2")
        self.does(
            "renewal",
            "certificate import ./chain.crt --key www --promote",
            "key revoke www --version 1 --deactivated --process --yes",
        )
        self.cannot("renewal", "key create other --algorithm ec-p256")

        self.does("writer", "secret put db --generate hex", "secret rotate db")
        self.assertTrue(self.does("reader", "secret get db"))
        self.cannot("writer", "secret get db")
        self.cannot("reader", "secret rotate db", "secret destroy db --yes")
        self.does("writer", "secret destroy db --version 1 --yes", "secret destroy db --yes")

    def test_only_allow_takes_a_set(self):
        path = self.directory / "forbid.yaml"
        path.write_text(RULES.replace("allow: manage-keys", "forbid: manage-keys"))
        process = subprocess.run([BUILD / "keymoot", "policy", "check", path], capture_output=True)
        self.assertIn(b'found "manage-keys"', process.stderr)

        path.write_text(RULES.replace("allow: manage-keys", "allow: manage-key"))
        process = subprocess.run([BUILD / "keymoot", "policy", "check", path], capture_output=True)
        self.assertIn(b"manage-keys, renew-certificates", process.stderr)
