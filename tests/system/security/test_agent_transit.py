# SPDX-License-Identifier: Apache-2.0
"""The agent's transit API obeys the policy and the states of keys, and never hides an outage."""

import base64
import hashlib
import re
import statistics
from concurrent.futures import ThreadPoolExecutor

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from fixture import SO_PIN, USER_PIN, made, mechanism
from fixture.agent import Agent, encode
from fixture.approval import entry, id_in
from fixture.backup import Backup, take_backup, verify
from fixture.production_case import ProductionCase
from fixture.vault import PAGE

TEXT = encode(b"a text")
POLICY = """
format: 1
rules:
  - {id: administrators, who: [operator/*, officer/*], allow: all}
  - {id: machine, who: client/app, token: db, allow: [%s]}
"""

# TEXT in an earlier format, whose data key was not bound to it, under a key of 32 zero bytes.
UNBOUND = (
    "vault:v1:DJ+4Zq141JR/pnMO/QAAAACN8d7ZvLZAsNE5rd4pyxdQ8+hsnpxuUc0i"
    "5OfPwEZ/i8J1SF2LNbN/a2p7e1xYCLYwvoUvdU8iOSmwVD3TKg0KLbT/aBVR"
)


def bound_data(header, text, associated_data=b""):
    """The associated data of a data key, as in docs/formats/ciphertexts.md."""
    return header + hashlib.sha256(text).digest() + hashlib.sha256(associated_data).digest()


def as_documented(iv):
    """Encrypts TEXT as docs/formats/ciphertexts.md says. The key and its series are zeros."""
    header, data_key = b"KMTRN2" + bytes(16), b"k" * 32
    text = AESGCM(data_key).encrypt(bytes(12), base64.b64decode(TEXT), None)
    wrapped = AESGCM(bytes(32)).encrypt(iv, data_key, bound_data(header, text))
    return "vault:v1:" + encode(header + bytes([len(iv)]) + iv.ljust(16, b"\0") + wrapped + text)


def zeros_from_vault(length):
    """Encrypts zero bytes in Vault's format. The key and the IV are also zeros."""
    iv = bytes(12)
    return "vault:v1:" + encode(iv + AESGCM(bytes(32)).encrypt(iv, bytes(length), None))


class Transit(ProductionCase):
    def set_up(self, **options):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token("db")
        self.agent = Agent(self, self.cluster).start(**options)
        self.create_keys()

    def create_keys(self):
        for key, name in {"aes": "aes256-gcm96", "ec": "ecdsa-p256", "mac": "hmac"}.items():
            self.post(f"keys/{key}", type=name)

        # The bodies that decrypt and verify with version 1.
        self.encrypted = {"ciphertext": self.post("encrypt/aes", plaintext=TEXT)["ciphertext"]}
        self.signed = {"input": TEXT, "signature": self.post("sign/ec", input=TEXT)["signature"]}
        self.tagged = {"input": TEXT, "hmac": self.post("hmac/mac", input=TEXT)["hmac"]}

    def post(self, path, status=200, **body):
        response = self.agent.request("POST", f"{self.agent.token}/{path}", body)
        self.assertEqual(response.status, status, (path, response.body))
        return response.body and response.body.get("data", response.body.get("errors"))

    def key_command(self, *arguments):
        self.succeeds("officer/officer", "key", *arguments, "--token", "db")

    def check_version_1(self, status):
        uses = {"decrypt/aes": self.encrypted, "verify/ec": self.signed, "verify/mac": self.tagged}
        for path, body in uses.items():
            batch = self.post(path, status, batch_input=[body])
            result = self.post(path, status, **body)
            if status == 200:
                self.assertIn(result, [{"plaintext": TEXT}, {"valid": True}])
                self.assertEqual(batch["batch_results"], [result | {"reference": ""}])

    def test_each_request_needs_its_documented_actions(self):
        self.set_up()
        requests = [
            ("keys/new", {}, {"create"}),
            ("keys/ec/rotate", {}, {"rotate"}),
            ("keys/ec/config", {"deletion_allowed": False}, set()),
            ("keys/aes/config", {"deletion_allowed": True}, {"modify"}),
            ("encrypt/aes", {"plaintext": TEXT}, {"encrypt"}),
            ("decrypt/aes", self.encrypted, {"decrypt"}),
            ("rewrap/aes", self.encrypted, {"decrypt", "encrypt"}),
            ("datakey/plaintext/aes", {}, {"encrypt"}),
            ("sign/ec", {"batch_input": [{"input": TEXT}]}, {"sign"}),
            ("hmac/mac", {"input": TEXT}, {"sign"}),
            ("verify/mac", self.tagged, {"verify"}),
            ("verify/ec", self.signed, set()),
        ]

        self.post("keys/mac/config", deletion_allowed=True)
        for allowed in "rotate encrypt decrypt encrypt,decrypt sign verify create,modify".split():
            self.cluster.apply_policy(POLICY % allowed)
            for path, body, needed in requests:
                self.post(path, 200 if needed <= set(allowed.split(",")) else 403, **body)
            self.assertEqual(self.agent.status("DELETE", "db/keys/mac"), 403)

    def check_key_is_kept(self, key):
        response = self.agent.request("DELETE", f"db/keys/{key}")
        self.assertEqual(response.status, 400)
        self.assertIn("deletion_allowed", response.body["errors"][0])
        self.assertIs(self.agent.data("GET", f"db/keys/{key}")["deletion_allowed"], False)

    def test_a_key_is_deleted_only_while_its_setting_allows_that(self):
        self.set_up()
        self.key_command("create", "versioned")
        self.key_command("rotate", "versioned", "--mode", "versioned")

        for key in "aes", "versioned", "ec", "mac":
            self.check_key_is_kept(key)
            for is_allowed in True, False, True:
                self.post(f"keys/{key}/config", deletion_allowed=is_allowed)
                self.post(f"keys/{key}/config")
                self.assertIs(self.post(f"keys/{key}/rotate")["deletion_allowed"], is_allowed)
                if not is_allowed:
                    self.check_key_is_kept(key)

            self.assertEqual(self.agent.status("DELETE", f"db/keys/{key}"), 204)
            self.assertEqual(self.agent.status("GET", f"db/keys/{key}"), 404)

    def test_no_promotion_allows_a_deletion_again(self):
        self.set_up()
        self.post("keys/ec/config", deletion_allowed=True)
        for _ in range(3):
            self.post("keys/ec/rotate")
        self.key_command("rotate", "ec")
        self.key_command("revoke", "ec", "--version", "2", "--yes")
        self.key_command("destroy", "ec", "--version", "3", "--yes")

        self.post("keys/ec/config", deletion_allowed=False)
        for version in "5", "1":
            self.key_command("promote", "ec", "--version", version)
            self.check_key_is_kept("ec")

    def test_a_deletion_has_the_approval_and_the_waiting_period_of_a_destruction(self):
        self.set_up()
        self.post("keys/aes/rotate")
        self.post("keys/aes/config", deletion_allowed=True)
        self.demand(entry("destroy"))
        waiting = "{label: aes, destruction: {wait: 30d}}"
        self.cluster.apply_policy(self.policy.replace("{label: card-*}", waiting))

        response = self.agent.request("DELETE", "db/keys/aes")
        self.assertEqual(response.status, 403)
        self.check_version_1(200)

        self.approve(id_in(response.body["errors"][0]))
        self.assertEqual(self.agent.status("DELETE", "db/keys/aes"), 204)
        self.assertEqual(self.agent.data("LIST", "db/keys")["keys"], ["ec", "mac"])
        self.assertEqual(self.agent.status("GET", "db/keys/aes"), 404)
        self.assertEqual(self.agent.status("DELETE", "db/keys/aes"), 400)
        self.post("decrypt/aes", 400, **self.encrypted)
        self.assertIn("--cancel", self.post("keys/aes", 403)[0])

        cancel = ("destroy", "aes", "--cancel", "--token", "db", "--pin-file", self.agent.pin_file)
        self.succeeds("client/app", "key", *cancel)
        self.check_version_1(200)

    def test_results_can_be_sent_back_and_no_setting_changes(self):
        self.set_up()
        self.key_command("create", "open", "--extractable")
        self.post("keys/ec/rotate")
        self.key_command("revoke", "ec", "--version", "1", "--yes")

        for key in self.agent.data("LIST", "db/keys")["keys"]:
            description = self.agent.data("GET", f"db/keys/{key}")
            self.assertEqual(self.post(f"keys/{key}/config", **description), description)

        for name in "exportable", "allow_plaintext_backup", "auto_rotate_period":
            self.assertIn(name, self.post("keys/ec/config", 400, **{name: 1})[0])
        for version in 1, 3:
            self.post("keys/ec/config", 400, min_decryption_version=version)
            self.post("keys/ec/config", 400, min_encryption_version=version)

        batch = self.post("encrypt/aes", batch_input=[{"plaintext": TEXT}])["batch_results"]
        batch = self.post("rewrap/aes", batch_input=batch)["batch_results"]
        self.post("decrypt/aes", batch_input=batch)
        self.post("decrypt/aes", **self.post("datakey/plaintext/aes"))
        signed = self.post("sign/ec", input=TEXT)
        self.assertTrue(self.post("verify/ec", input=TEXT, **signed)["valid"])

    def test_a_retired_version_verifies_and_a_revoked_one_does_not(self):
        self.set_up()
        for key in "aes", "ec", "mac":
            self.post(f"keys/{key}/rotate")
            self.key_command("revoke", key, "--version", "1", "--deactivated", "--process", "--yes")
        self.check_version_1(200)
        self.post("sign/ec", 403, input=TEXT, key_version=1)

        for key in "aes", "ec", "mac":
            self.key_command("revoke", key, "--version", "1", "--yes")
        self.check_version_1(403)

        self.key_command("rotate", "ec")  # only prepares version 3
        self.assertEqual(list(self.agent.data("GET", "db/keys/ec")["keys"]), ["2"])
        self.assertEqual(self.post("sign/ec", input=TEXT)["key_version"], 2)
        self.assertEqual(self.post("keys/ec/rotate")["latest_version"], 4)

        for key in "ec", "mac":
            self.key_command("destroy", key, "--version", "1", "--yes")
            self.assertEqual(self.agent.data("GET", f"db/keys/{key}")["min_decryption_version"], 2)
        self.post("verify/mac", 400, **self.tagged)
        self.post("verify/ec", 400, **self.signed)
        self.assertEqual(self.post("keys/aes/rotate")["min_decryption_version"], 2)

    def test_signing_costs_one_request_and_follows_each_change_at_once(self):
        self.set_up()

        def cost_of(path):
            before = self.cluster.count_requests()
            self.post(path, input=TEXT)
            return (self.cluster.count_requests() - before).total()

        for path, key in ("sign/ec", "ec"), ("hmac/mac", "mac"):
            # The servers also count the agent's background requests.
            self.assertEqual(statistics.median_low(cost_of(path) for _ in range(7)), 1)

            self.key_command("suspend", key)
            self.post(path, 403, input=TEXT)
            self.key_command("resume", key)
            self.post(f"keys/{key}/rotate")

            items = [{"input": TEXT, "key_version": version} for version in (0, 1, 2, 0)]
            results = self.post(path, batch_input=items)["batch_results"]
            values = [result.get("signature") or result["hmac"] for result in results]
            self.assertEqual([value.split(":")[1] for value in values], ["v2", "v1", "v2", "v2"])
            for result in results:
                result.pop("key_version", None)
                self.assertTrue(self.post(f"verify/{key}", input=TEXT, **result)["valid"])

            self.key_command("revoke", key, "--version", "2", "--yes")
            self.post(path, 403, input=TEXT)

    def test_a_key_has_one_purpose_and_odd_requests_change_nothing(self):
        self.set_up()
        self.key_command("create", "cmac", "--usage", "sign")
        self.key_command("create", "kdf", "--algorithm", "generic-secret", "--usage", "derive")

        for path in "hmac/aes", "hmac/ec", "hmac/cmac", "hmac/kdf", "sign/mac", "sign/cmac":
            self.post(path, 400, input=TEXT)
        for path in "encrypt/mac", "encrypt/ec", "encrypt/absent":
            self.post(path, 400, plaintext=TEXT)
        for length in 9, 13, 25:
            truncated = self.tagged["hmac"][:length]
            self.assertFalse(self.post("verify/mac", input=TEXT, hmac=truncated)["valid"])

        batch = [None, [], {}, {"plaintext": "!", "reference": {}}, {"plaintext": TEXT}]
        results = self.post("encrypt/aes", 400, batch_input=batch, plaintext="")["batch_results"]
        self.assertEqual(["error" in each for each in results], [True] * 4 + [False])

        self.post("keys/aes/trim", 404)
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.post, ["keys/raced"] * 6))
        names = ["aes", "cmac", "ec", "kdf", "mac", "raced"]
        self.assertEqual(self.agent.data("LIST", "db/keys")["keys"], names)

    def set_up_imported_key(self):
        self.set_up(options=["--vault-ciphertexts"])
        path = self.agent.directory / "key"
        path.write_bytes(bytes(32))
        options = ("--algorithm", "aes-256", "--token", "db", "--pin-file", self.agent.pin_file)
        self.succeeds("client/app", "key", "import", path, "--label", "old", *options)

    def test_vaults_ciphertexts_are_told_apart_without_a_failed_decryption(self):
        self.set_up_imported_key()
        alert = "alerts: [{id: oracle, when: failed-decryptions, rate: 5/h, block: true}]"
        self.cluster.apply_policy(POLICY % "decrypt" + alert)
        for text in [zeros_from_vault(60), as_documented(b"i" * 12), as_documented(b"i" * 16)] * 30:
            self.post("decrypt/old", ciphertext=text)

        # Real failures do trigger the alert.
        body = {"ciphertext": as_documented(bytes(12)), "associated_data": TEXT}
        self.assertIn(403, (self.agent.status("POST", "db/decrypt/old", body) for _ in range(60)))

    def test_a_data_key_does_not_make_other_ciphertexts(self):
        self.set_up()
        row = {"associated_data": encode(b"row 1")}
        genuine = self.post("encrypt/aes", plaintext=TEXT, **row)["ciphertext"]
        data = base64.b64decode(genuine[9:])
        head, text = data[:87], data[87:]

        self.cluster.apply_policy(POLICY % "decrypt")
        key = made(self.user.find(LABEL=b"aes"))
        self.assertEqual(head[:22], b"KMTRN2" + key.series)
        aad = bound_data(head[:22], text, b"row 1")
        gcm = mechanism("AES_GCM", iv=head[23:35], aad=aad, tag_bits=128)
        data_key = AESGCM(self.assert_ok(self.user.use("DECRYPT", key, gcm, head[39:])).use.data)

        self.cluster.apply_policy(POLICY % "encrypt, decrypt")
        for plaintext, status in (b"a text", 200), (b"forged", 400):
            forged = "vault:v1:" + encode(head + data_key.encrypt(bytes(12), plaintext, None))
            for path in "decrypt/aes", "rewrap/aes":
                self.post(path, status, ciphertext=forged, **row)
                self.post(path, 400, ciphertext=forged, associated_data=encode(b"row 2"))

        for offset in range(len(data)):
            changed = data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]
            self.post("decrypt/aes", 400, ciphertext="vault:v1:" + encode(changed), **row)

    def test_earlier_formats_are_refused_and_another_key_is_named(self):
        self.set_up_imported_key()
        self.post("decrypt/old", 400, ciphertext=UNBOUND)
        older = UNBOUND.replace("v1:", "v1:" + encode(b"KMTRN1"))
        self.assertIn("older than 0.1.0-rc1", *self.post("decrypt/old", 400, ciphertext=older))

        newer = "vault:v1:" + encode(b"KMTRN9" + bytes(100))
        self.assertIn("newer release", *self.post("decrypt/old", 400, ciphertext=newer))

        (reason,) = self.post("decrypt/old", 400, **self.encrypted)
        command = re.search("`keymoot (.*)`", reason)[1].split()
        self.assertRegex(self.succeeds("officer/officer", *command, "--token", "db"), r"\baes\s")

    def test_the_longest_text_can_be_decrypted(self):
        self.set_up()
        text = encode(bytes(80 * 1024))
        ciphertext = self.post("encrypt/aes", plaintext=text)["ciphertext"]
        self.assertEqual(self.post("decrypt/aes", ciphertext=ciphertext)["plaintext"], text)
        self.post("encrypt/aes", 400, plaintext=text, associated_data=encode(b"x"))

    def test_a_longer_text_is_rewrapped_if_the_result_can_be_decrypted(self):
        self.set_up_imported_key()
        length = 95 * 1024
        new = self.post("rewrap/old", ciphertext=zeros_from_vault(length))["ciphertext"]
        opened = self.post("decrypt/old", ciphertext=new)
        self.assertEqual(opened["plaintext"], encode(bytes(length)))

        (reason,) = self.post("rewrap/old", 400, ciphertext=zeros_from_vault(length + 1))
        self.assertIn("exceed 95 KiB", reason)

    def test_associated_data_binds_a_text_and_cannot_reveal_a_data_key(self):
        self.set_up_imported_key()

        # An imported key is rotated in stages.
        self.assertEqual(self.post("keys/old/rotate")["latest_version"], 2)
        stored = as_documented(bytes(12))
        self.assertEqual(self.post("decrypt/old", ciphertext=stored), {"plaintext": TEXT})

        data = base64.b64decode(stored[9:])
        wrapped_key = "vault:v1:" + encode(data[23:35] + data[39:87])
        for aad in b"", bound_data(data[:22], data[87:]):
            self.post("decrypt/old", 400, ciphertext=wrapped_key, associated_data=encode(aad))

        results = self.post("encrypt/old", batch_input=[{"plaintext": ""}], associated_data=TEXT)
        bound = results["batch_results"][0]["ciphertext"]
        self.post("decrypt/old", ciphertext=bound, associated_data=TEXT)
        self.post("decrypt/old", 400, ciphertext=bound)

    def test_an_outage_is_not_reported_as_invalid_or_missing(self):
        self.set_up()

        # The rate limit interrupts a batch after its first item.
        limit = "rate_limits: [{id: few, action: [verify], rate: 1/h}]"
        self.cluster.apply_policy(POLICY % "verify" + limit)
        self.post("verify/mac", 503, batch_input=[self.tagged] * 3)

        self.agent.stop()
        self.cluster.stop()
        self.agent.start(timeout_s=1)
        self.post("verify/ec", 503, **self.signed)
        self.assertEqual(self.agent.status("GET", "db/keys/ec"), 503)
        self.assertEqual(self.agent.status("LIST", "db/keys"), 503)

    def test_a_rotation_that_waits_for_a_backup_says_so(self):
        self.set_up()
        classes = "classes: {a: {label: aes, rotation: {mode: transparent, backup_first: true}}}"
        self.cluster.apply_policy(POLICY % "rotate, encrypt" + classes)

        for _ in range(2):
            warnings = self.agent.request("POST", "db/keys/aes/rotate").body["warnings"]
            self.assertRegex(warnings[0], "version 2 is not in use.*backup")
        self.assertEqual(self.post("encrypt/aes", plaintext=TEXT)["key_version"], 1)

        take_backup(self.cluster)
        self.assertEqual(self.post("encrypt/aes", plaintext=TEXT)["key_version"], 2)

    def test_signing_under_the_production_policy_is_audited(self):
        self.deploy("web", "deploy")
        self.agent = Agent(self, self.cluster, self.cluster.config("client/deploy"), "web").start()

        self.post("keys/releases", type="ecdsa-p256")
        self.post("keys/releases/rotate")
        results = self.post("sign/releases", batch_input=[{"input": TEXT}] * 3)["batch_results"]
        verdict = self.post("verify/releases", input=TEXT, signature=results[0]["signature"])
        self.assertTrue(verdict["valid"])

        self.post("keys/aes")
        self.post("encrypt/aes", 403, plaintext=TEXT)

        records = self.cluster.final_audit_records("use.sign")
        self.assertEqual([record["args"]["key_version"] for record in records], [2] * 3)

    def test_the_documented_rule_allows_all_of_transit_in_production_with_hsms(self):
        self.deploy("web", "deploy", hsm=True)
        token = {"label": "db", "owner": "client/app", "so_pin": SO_PIN, "user_pin": USER_PIN}
        self.assert_ok(self.ana.call(token_create=token))

        rule = re.search(r"- \{id: transit,.*\n", PAGE.read_text())[0]
        text = self.policy.decode().replace("rules:\n", "rules:\n  " + rule)
        path = self.cluster.directory / "transit.yaml"
        path.write_text(text.replace("tokens:\n", "tokens:\n  - {token: db, backend: hsm}\n"))
        self.command_needs_approval("officer/chi", "policy", "apply", "--yes", path)

        self.agent = Agent(self, self.cluster).start()
        self.create_keys()
        for key in self.agent.data("LIST", "db/keys")["keys"]:
            self.post(f"keys/{key}/rotate")
        self.check_version_1(200)

        def decrypt(result):
            self.assertEqual(result["key_version"], 2)
            return self.post("decrypt/aes", ciphertext=result["ciphertext"])["plaintext"]

        self.assertEqual(decrypt(self.post("encrypt/aes", plaintext=TEXT)), TEXT)

        self.assertIn("not backed up", self.post("rewrap/aes", 403, **self.encrypted)[0])
        backup = Backup(self.cluster.directory / "out.kmb", shares="")
        options = ["--out", backup.path, "--quorum", "1", "--shares", "1"]
        options += ["--server-config", self.cluster.servers[0].config]
        self.command_needs_approval("operator/ops", "backup", "create", *options)
        self.post("rewrap/aes", 403, **self.encrypted)
        header = verify(self.cluster, backup, "--header-only").stdout
        self.cluster.run("hsm", "confirm-spare", re.search(r"key set: \d+ \((\w+)", header)[1])
        self.assertEqual(decrypt(self.post("rewrap/aes", **self.encrypted)), TEXT)

        data_key = self.post("datakey/plaintext/aes")
        self.assertEqual(decrypt(data_key), data_key["plaintext"])
        self.assertEqual(len(base64.b64decode(decrypt(self.post("datakey/wrapped/aes")))), 32)

        for verb, key, member in ("sign", "ec", "signature"), ("hmac", "mac", "hmac"):
            proof = {member: self.post(f"{verb}/{key}", input=TEXT)[member]}
            self.assertRegex(proof[member], "^vault:v2:")
            self.assertTrue(self.post(f"verify/{key}", input=TEXT, **proof)["valid"])
            self.assertFalse(self.post(f"verify/{key}", input=encode(b"other"), **proof)["valid"])
