# SPDX-License-Identifier: Apache-2.0
"""No front end trusts the signatures or MACs of a compromised version, even if it may decrypt."""

import json

from fixture import GCM, ClusterTest, ck, mechanism, wire
from fixture.agent import Agent, encode
from fixture.application import Application

# A key's label, and the officer's command that declares its version 1 compromised.
DECLARATIONS = {
    "replaced": ["rotate", "--compromised", "--version", "1"],
    "revoked": ["revoke", "--process"],
}
MODULE_CALLS = ["verify original", "verify copy", "verify-recover", "verify-message"]
CMAC = mechanism("AES_CMAC")


class Compromised(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token("db")

    def declare(self, label):
        command, *options = DECLARATIONS[label]
        officer = self.cluster.config("officer/officer")
        self.cluster.run("key", command, label, *options, "--token", "db", "--yes", config=officer)

    def command(self, *arguments):
        login = ["--token", "db", "--pin-file", self.agent.pin_file]
        return self.cluster.keymoot(*arguments, *login, config=self.agent.config)

    def front_ends(self, label):
        """Signs with version 1. Returns functions that tell whether each front end trusts it."""
        body, path = {"input": encode(b"text")}, self.cluster.directory / f"{label}.sig"
        body["signature"] = self.agent.data("POST", f"db/sign/{label}", body)["signature"]
        self.command("sign", __file__, "--key", label, "--out", path).check_returncode()
        pem = self.command("key", "public", label).stdout

        def is_verified():
            process = self.command("verify", __file__, "--key", label, "--signature", path)
            return process.returncode == 0

        def is_in_jwks():
            jwks = json.loads(self.command("key", "public", label, "--format", "jwks").stdout)
            return "1" in [key["kid"] for key in jwks["keys"]]

        def is_listed():
            response = self.agent.request("GET", f"db/keys/{label}")
            return response.status == 200 and "1" in response.body["data"]["keys"]

        self.application.run("login", f"prepare-verification {label}")
        return {
            **{call: lambda call=call: self.application.succeeds(call) for call in MODULE_CALLS},
            "keymoot verify": is_verified,
            "key public": lambda: self.command("key", "public", label).stdout == pem,
            "JWKS": is_in_jwks,
            "transit verify": lambda: self.agent.status("POST", f"db/verify/{label}", body) == 200,
            "transit keys": is_listed,
        }

    def test_no_front_end_trusts_its_signatures(self):
        self.agent = Agent(self, self.cluster).start()
        self.application = Application(self.cluster)
        self.addCleanup(self.application.close)

        for label in DECLARATIONS:
            public = {"LABEL": label.encode(), "VERIFY_RECOVER": True}
            self.user.generate_rsa(public, LABEL=label.encode(), SIGN=True, DECRYPT=True)
            front_ends = self.front_ends(label)
            self.assertEqual([name for name, trusts in front_ends.items() if not trusts()], [])

            self.declare(label)
            self.application.run("generate")  # the reply ends the module's caching at once
            self.assertEqual([name for name, trusts in front_ends.items() if trusts()], [], label)

            for call in MODULE_CALLS:
                self.assertEqual(self.application.result(call), ck.CKR_KEY_FUNCTION_NOT_PERMITTED)
            self.assertIn("BEGIN", self.command("key", "public", label, "--version", "1").stdout)

    def test_it_decrypts_but_verifies_no_mac(self):
        for label in *DECLARATIONS, "kmip":
            mark = {"KEYMOOT_KMIP": b"attributes"} if label == "kmip" else {}
            key = self.user.generate_aes(LABEL=label.encode(), SIGN=True, VERIFY=True, **mark)
            ciphertext = self.user.encrypt(key, GCM).use.data
            mac = self.user.sign(key, CMAC, b"text").use.data
            self.assert_ok(self.user.use("VERIFY", key, CMAC, b"text", signature=mac))

            if mark:
                state = wire.KeyInfo(state="KEY_COMPROMISED").state
                self.assert_ok(self.user.set(key, KEYMOOT_REVOCATION=state))
            else:
                self.declare(label)

            reply = self.user.use("VERIFY", key, CMAC, b"text", signature=mac)
            self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", "compromised")
            self.assert_ok(self.user.use("DECRYPT", key, GCM, ciphertext))
