# SPDX-License-Identifier: Apache-2.0
"""The same transit requests to a real Vault and to the agent."""

import base64
import hashlib

import pytest
from fixture.agent import encode
from fixture.backup import take_backup
from fixture.vault import Differential

pytestmark = [pytest.mark.conda, pytest.mark.minutes]

TEXT = encode(b"a text\0\xff")
OTHER = encode(b"another")
HASHES = [f"sha{family}-{bits}" for family in (2, 3) for bits in (224, 256, 384, 512)]
PAIRS = ["ecdsa-p256", "ecdsa-p384", "ecdsa-p521", "ed25519", "rsa-2048"]
SIGNATURE_OPTIONS = [
    {},
    {"marshaling_algorithm": "jws"},
    {"signature_algorithm": "pkcs1v15"},
    {"signature_algorithm": "pss", "salt_length": "hash"},
    *({"hash_algorithm": name} for name in HASHES),
]

INVALID = {"transit-input": "status=400"}
NO_ENCRYPTION = {"transit-purpose": "data.supports_??cryption"}
HMAC_VERSIONS = {"transit-members": "data.keys.*"}


def status(name, code=400):
    return {f"transit-{name}": f"status={code}"}


class TransitDifferences(Differential):
    ENGINE = {"type": "transit"}
    PREFIXES = ("transit-",)
    RANDOM = "*.ciphertext *.signature *.hmac *.public_key *.error data.keys.?"
    ANYWHERE = {"transit-types": "data.supports_derivation"}

    def post(self, path, differs=None, **body):
        return self.compare("POST", f"db/{path}", body, differs).map(lambda r: r and r.get("data"))

    def share_key(self, label, kind, *options, **parameters):
        """Creates a key in Vault, and imports it into the cluster."""
        self.vault.data("POST", f"db/keys/{label}", {"exportable": True, **parameters})
        value = self.vault.data("GET", f"db/export/{kind}-key/{label}")["keys"]["1"].encode()
        if not value.startswith(b"-----"):
            value = base64.b64decode(value)

        path = self.agent.directory / label
        path.write_bytes(value)
        options += ("--label", label, "--token", "db", "--pin-file", self.agent.pin_file)
        self.cluster.run("key", "import", path, *options, config=self.agent.config)

    def case_keys(self):
        self.compare("LIST", "db/keys")
        for name in ["aes128-gcm96", "hmac", *PAIRS]:
            differs = {"hmac": HMAC_VERSIONS, "rsa-2048": NO_ENCRYPTION}.get(name)
            for _ in range(2):
                self.post(f"keys/{name}", differs, type=name, key_size=48 * (name == "hmac"))
            self.post(f"keys/{name}/rotate", differs)
            self.compare("GET", f"db/keys/{name}", differs=differs)

        self.post("keys/aes", derived=False, exportable="false", auto_rotate_period="0")
        names = self.compare("GET", "db/keys/?list=true")["data"]["keys"]
        self.assertEqual(names.vault, names.agent)

    def case_overlapping_rotations(self):
        self.post("keys/staged", type="ecdsa-p256")
        self.vault.data("POST", "db/keys/staged/rotate")
        officer = self.cluster.config("officer/officer")
        self.cluster.run("key", "rotate", "staged", "--token", "db", config=officer)
        self.post("keys/staged/rotate", {"transit-rotate": "data.keys.2.*"})

    def case_odd_keys(self):
        self.compare("GET", "db/keys/absent")
        self.post("keys/absent/rotate")
        self.post("keys/a/b")
        self.post("keys/odd", type="des")
        self.post("keys/odd", key_size=32)
        self.post("keys/odd", type="hmac", key_size=8)
        self.post("keys/default-size", status("create", 200), type="hmac")
        self.post("keys/a%20b", status("create", 200))
        self.post("keys/aes", status("create"), type="ed25519")
        self.post("encrypt/new", status("create"), plaintext=TEXT)
        self.post("keys/chacha", status("types"), type="chacha20-poly1305")
        self.post("keys/derived", status("types"), derived=True)
        self.post("keys/open", {"api-parameters": "status=400"}, exportable=True)

        self.compare("GET", "db/export/public-key/ed25519", differs=status("paths", 404))
        for path in "keys/aes/trim", "random", "hash", "datakey/other/aes":
            self.post(path, status("paths", 404))

    def case_settings_and_deletion(self):
        self.post("keys/absent/config")
        self.compare("DELETE", "db/keys/absent")

        for key in "allowed", "not-allowed":
            self.post(f"keys/{key}")
        self.post("keys/allowed/config", deletion_allowed="true", min_decryption_version=1)
        self.post("keys/allowed/config", min_decryption_version=2)
        self.post("keys/allowed/rotate")
        settings = {"min_decryption_version": 2, "exportable": True, "auto_rotate_period": "9h"}
        for name, value in settings.items():
            self.post("keys/allowed/config", status("config"), **{name: value})

        self.compare("DELETE", "db/keys/allowed")
        self.compare("GET", "db/keys/allowed")
        self.compare("DELETE", "db/keys/not-allowed")

    def case_encryption(self):
        for text in "", TEXT, "Y\r\nQ==\n", 1234, encode(bytes(60000)):
            old = self.post("encrypt/aes", plaintext=text)["ciphertext"]
            self.post("decrypt/aes", ciphertext=old)

        self.post("decrypt/aes", status("versions"), ciphertext=old.map(self.with_version(0)))
        self.post("keys/aes/rotate")
        self.post("rewrap/aes", status("rewrap", 403), ciphertext=old)
        take_backup(self.cluster)
        new = self.post("rewrap/aes", ciphertext=old)["ciphertext"]
        for text in old, new, old.map(self.with_version(2)), old.map(self.with_version(9)):
            self.post("decrypt/aes", ciphertext=text)
        for key in "absent", "aes128-gcm96", "ed25519", "hmac":
            self.post(f"decrypt/{key}", ciphertext=new)

    @staticmethod
    def with_version(number):
        return lambda text: f"vault:v{number}:" + text.split(":")[2]

    def case_odd_encryption(self):
        for version in 0, 2, "2", "", None, 9, -1, "x", [1]:
            self.post("encrypt/aes", plaintext=TEXT, key_version=version)
        for text in "YQ", "!", "-_-_", "YQ==YQ==", "Y Q==", "éé", {}:
            self.post("encrypt/aes", plaintext=text)
        for text in "", TEXT, "vault:v1:", "vault:v1:YQ==", "vault:v:YQ==", "vault:v1:!", 7:
            self.post("decrypt/aes", ciphertext=text)
            self.post("rewrap/aes", ciphertext=text)

        self.post("encrypt/aes")
        self.post("encrypt/aes", {"api-syntax": "status=400"}, plaintext="YR==")
        self.post("encrypt/aes", status("size"), plaintext=encode(bytes(98280)))
        self.post("encrypt/aes", plaintext=TEXT, nonce=encode(bytes(12)))
        self.post("encrypt/aes", INVALID, plaintext=None)
        self.post("encrypt/aes", status("versions", 403), plaintext=TEXT, key_version=1)
        self.post("encrypt/aes", status("types"), plaintext=TEXT, context=OTHER)
        self.post("encrypt/ed25519", plaintext=TEXT)
        self.post("encrypt/rsa-2048", status("purpose"), plaintext=TEXT)

    def case_associated_data(self):
        text = self.post("encrypt/aes", plaintext=TEXT, associated_data=OTHER)["ciphertext"]
        for data in OTHER, TEXT, "", None:
            self.post("decrypt/aes", ciphertext=text, associated_data=data)

        self.post("encrypt/aes", INVALID, plaintext=TEXT, associated_data="!")
        self.post("rewrap/aes", ciphertext=text)

        honored = status("options", 200)
        self.post("rewrap/aes", honored, ciphertext=text, associated_data=OTHER)
        self.post("decrypt/aes", honored, batch_input=[{"ciphertext": text}], associated_data=OTHER)

    def case_data_keys(self):
        for bits in 128, "256", 512, 0, 8, 1024:
            self.post("datakey/wrapped/aes", bits=bits)
        self.post("datakey/wrapped/absent")

        self.RANDOM += " data.plaintext"
        key = self.post("datakey/plaintext/aes")
        opened = self.post("decrypt/aes", ciphertext=key["ciphertext"])["plaintext"]
        del self.RANDOM

        self.assertEqual((opened, len(opened.agent)), (key["plaintext"], len(opened.vault)))

    def case_batches_of_ciphertexts(self):
        good, bad = {"plaintext": TEXT, "reference": "row 1"}, {"plaintext": "!"}
        results = self.post("encrypt/aes", batch_input=[good, good | {"associated_data": OTHER}])
        first, second = ({"ciphertext": results["batch_results"][i]["ciphertext"]} for i in (0, 1))

        self.post("decrypt/aes", batch_input=[first, second | {"associated_data": OTHER}])
        for batch in [], [first], [second], [second, first, {"ciphertext": "x", "reference": "3"}]:
            differs = {"transit-members": "*.[02].plaintext"} if second in batch else None
            self.post("decrypt/aes", differs, batch_input=batch)
            self.post("rewrap/aes", batch_input=batch)

        for batch in [], [bad], [good, bad], [good, good | {"key_version": 9}]:
            self.post("encrypt/aes", batch_input=batch)
            self.post("encrypt/aes", batch_input=batch, partial_failure_response_code=200)
        for batch in "x", [good, 1], [good, {}]:
            self.post("encrypt/aes", INVALID, batch_input=batch, plaintext="")

        partial = {"batch_input": [good, bad], "partial_failure_response_code": 207}
        self.post("encrypt/aes", status("partial", 200), **partial)

    def case_each_verifies_the_signatures_of_the_other(self):
        for name in PAIRS:
            key = f"shared-{name}"
            self.share_key(key, "signing", type=name)
            public = [s.data("GET", f"db/keys/{key}")["keys"] for s in (self.vault, self.agent)]
            self.assertEqual(*(keys["1"]["public_key"] for keys in public))

            for options in SIGNATURE_OPTIONS:
                if (name, options) == ("ed25519", {"hash_algorithm": "sha2-512"}):
                    self.post(f"sign/{key}", status("signatures", 200), input=TEXT, **options)
                    continue

                signatures = self.post(f"sign/{key}", input=TEXT, **options)["signature"]
                for signature in signatures.vault, signatures.agent:
                    body = options | {"signature": signature}
                    self.assertTrue(self.post(f"verify/{key}", input=TEXT, **body).agent["valid"])
                    self.post(f"verify/{key}", input=OTHER, **body)

    def case_odd_signatures(self):
        digest = encode(hashlib.sha384(base64.b64decode(TEXT)).digest())
        for key in "rsa-2048", "ecdsa-p256":
            body = {"input": digest, "prehashed": "true", "key_version": "1"}
            signature = self.post(f"sign/{key}/sha2-384", **body)["signature"]

            for version in 1, 2, 9:
                body = {"input": TEXT, "signature": signature.map(self.with_version(version))}
                self.post(f"verify/{key}/sha2-384", hash_algorithm="sha2-512", **body)
                self.post(f"verify/{key}", **body)
            self.post(f"sign/{key}", INVALID, input=TEXT, prehashed=True)

        as_spire = {"prehashed": True, "signature_algorithm": "pkcs1v15", "input": digest}
        signatures = self.post("sign/shared-ecdsa-p384/none", **as_spire)["signature"]
        for signature in signatures.vault, signatures.agent:
            self.post("verify/shared-ecdsa-p384/sha2-384", input=TEXT, signature=signature)
        self.post("sign/rsa-2048/none", status("signatures"), **as_spire)

        for path in "absent", "aes", "hmac", "ed25519", "ecdsa-p256/md5", "ecdsa-p256/none":
            self.post(f"sign/{path}", input="")
        for signature in "", "x", "vault:v1:!", "vault:v1:", "vault:v1:YQ==":
            self.post("verify/ed25519", input=TEXT, signature=signature)

        self.post("sign/ed25519", input=digest, prehashed=True)
        self.post("sign/ed25519", input=TEXT, marshaling_algorithm="xml")
        self.post("sign/ed25519", INVALID)
        self.post("sign/ed25519", INVALID, input=TEXT, key_version=9)
        self.post("sign/rsa-2048", INVALID, input=TEXT, signature_algorithm="raw")
        self.post("sign/rsa-2048", status("signatures"), input=TEXT, salt_length=20)
        self.post("sign/rsa-2048/sha1", status("signatures"), input=TEXT)
        malformed = {"input": TEXT, "signature": "vault:v1:YQ=="}
        self.post("verify/ecdsa-p256", status("signatures", 200), **malformed)

    def case_hmacs(self):
        self.share_key("shared", "hmac", "--algorithm", "generic-secret", type="hmac", key_size=64)
        for name in HASHES:
            mac = self.post("hmac/shared", input=TEXT, algorithm=name)["hmac"]
            self.assertEqual(mac.vault, mac.agent)
            self.post(f"verify/shared/{name}", input=TEXT, hmac=mac)
            self.post("verify/shared", input=TEXT, hmac=mac)

        mac = self.post("hmac/hmac", input="", key_version=1)["hmac"]
        for each in mac, mac.map(self.with_version(2)), mac.map(lambda m: m[:25]), "vault:v1:", "x":
            self.post("verify/hmac", input="", hmac=each)

        self.post("verify/hmac", input="", signature=mac)
        self.post("verify/hmac", input="", signature=mac, hmac=mac)
        self.post("hmac/hmac")
        self.post("hmac/hmac", input=TEXT, key_version=9)
        for key in "aes", "ecdsa-p256":
            self.post(f"hmac/{key}", status("purpose"), input=TEXT)

    def case_batches_of_signatures(self):
        batch = [{"input": TEXT, "reference": "a"}, {"input": OTHER}, {"input": "!"}]
        for verb, key, member, meaningless in (
            ("sign", "ecdsa-p256", "signature", "*.2.key_version"),
            ("hmac", "hmac", "hmac", "*.valid"),
        ):
            differs = {"transit-members": meaningless}
            results = self.post(f"{verb}/{key}/sha2-384", differs, batch_input=batch, key_version=1)
            first = {member: results["batch_results"][0][member]}
            self.post(f"verify/{key}/sha2-384", batch_input=[item | first for item in batch])

    def case_moving_ciphertexts_from_vault(self):
        self.share_key("moved", "encryption", "--algorithm", "aes-256")
        self.agent.stop()
        self.agent.start(options=["--vault-ciphertexts"])

        texts = self.post("encrypt/moved", plaintext=TEXT)["ciphertext"]
        lengths = texts.map(lambda text: len(base64.b64decode(text.split(":")[2])))
        self.assertEqual(lengths.agent - lengths.vault, 75)
        self.post("decrypt/moved", status("format", 200), ciphertext=texts.agent)

        rewrapped = self.post("rewrap/moved", ciphertext=texts.vault)["ciphertext"]
        self.post("decrypt/moved", ciphertext=rewrapped)

    def test_the_agent_differs_only_as_documented(self):
        self.run_cases()
