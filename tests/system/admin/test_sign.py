# SPDX-License-Identifier: Apache-2.0
"""`keymoot sign`, `verify` and `key public`, checked with OpenSSL, ssh-keygen and PyJWT."""

import base64
import hashlib
import itertools
import json
import os
import subprocess
from unittest import mock

import jwt
import pytest

from fixture import BUILD, USER_PIN, attribute, ck, made
from fixture.environment import LEAKING_HSM, TIMEOUT_S
from fixture.guide import GuideTest
from fixture.production_case import ProductionCase
from .test_keys import EXIT_DENIED, EXIT_REFUSED, EXIT_USAGE, KeyTest, openssl

pytestmark = pytest.mark.program("ssh-keygen")

MESSAGE = bytes(range(256)) * 300
SECRET = b"0123456789abcdef" * 2
CLAIMS = {"sub": "zoë", "scope": ["a", "b"]}
PSS = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest"

DELAYS = """
format: 1
classes:
  slow: {label: k, rotation: {mode: staged, backup_first: true}, destruction: {wait: 30d}}
rules:
  - {id: all, who: [client/app, officer/*, operator/*], allow: all}
  - {id: verifier, who: client/verifier, allow: [verify], class: slow}
"""

# The options of `openssl dgst` (None: `pkeyutl`), and the JWT algorithm.
PAIRS = {
    "rsa-2048": ("-sha256", "RS256"),
    "ec-p256": ("-sha256", "ES256"),
    "ec-p384": ("-sha384", "ES384"),
    "ec-p521": ("-sha512", "ES512"),
    "ec-secp256k1": ("-sha256", "ES256K"),
    "ec-brainpool384": ("-sha384", None),
    "ed25519": (None, "EdDSA"),
    "ed448": (None, "EdDSA"),
}


class Commands:
    who, token_label = "client/app", "pay"
    file = KeyTest.file

    def cli(self, line, data=b"", status=0):
        """Returns standard output or, for a status other than 0, standard error."""
        words = [BUILD / "keymoot", *line.split(), "--config", self.cluster.config(self.who)]
        words += ["--token", self.token_label, "--pin-file", self.file("pin", USER_PIN)]
        process = subprocess.run(
            words, input=data, capture_output=True, cwd=self.cluster.directory, timeout=TIMEOUT_S
        )
        self.assertEqual(process.returncode, status, f"{line}: {process.stderr.decode()}")
        self.assertNotIn(b"Sanitizer", process.stderr)
        return process.stderr.decode() if status else process.stdout

    def sign(self, key, data=MESSAGE):
        """`key` is a label and any options. Returns the path of the signature."""
        return self.file("sig", self.cli(f"sign --key {key}", data))

    def verify(self, key, data=MESSAGE):
        """Returns the version that made the last signature."""
        return json.loads(self.cli(f"verify --signature sig --json --key {key}", data))["version"]

    def assert_invalid(self, key, data=MESSAGE):
        self.assertIn("is not valid", self.cli(f"verify --signature sig --key {key}", data, 1))

    def jwks(self, label):
        keys = json.loads(self.cli(f"key public {label} --format jwks"))["keys"]
        return {key["kid"]: key for key in keys}

    def check_pair(self, label, dgst, algorithm=None, options=""):
        key = f"{label} {options}"
        public = self.file("public", self.cli(f"key public {label}"))
        signature, message = self.sign(key), self.file("message", MESSAGE)

        if dgst:
            openssl("dgst", *dgst.split(), "-verify", public, "-signature", signature, message)
        else:
            files = ["-inkey", public, "-sigfile", signature, "-in", message]
            openssl("pkeyutl", "-verify", "-rawin", "-pubin", *files)
        self.verify(key)
        self.assert_invalid(key, MESSAGE[:-1])

        certificate = self.file("crt", self.cli(f"key csr {key} --self-signed"))
        openssl("verify", "-check_ss_sig", "-CAfile", certificate, certificate)

        if algorithm:
            token = self.cli(f"sign --jwt --key {key}", json.dumps(CLAIMS).encode()).strip()
            jwk = jwt.PyJWK(self.jwks(label)[jwt.get_unverified_header(token)["kid"]])
            self.assertEqual(jwt.decode(token, jwk.key, [algorithm]), CLAIMS)
            self.assertEqual(json.loads(self.cli(f"verify --jwt --key {label}", token)), CLAIMS)

    def check_pairs(self, *algorithms):
        for algorithm in algorithms:
            self.cli(f"key create {algorithm} --algorithm {algorithm}")
            self.check_pair(algorithm, *PAIRS[algorithm])
        self.check_pair("rsa-2048", f"-sha384 {PSS}", "PS384", "--pss --hash sha384")


class Signatures(Commands, KeyTest):
    @pytest.mark.regression
    def test_key_pairs(self):
        self.start()
        self.check_pairs(*PAIRS)

        for label in "rsa-2048", "ec-p256", "ec-p521":
            pem = self.file("pem", self.cli(f"key public {label}"))
            expected = subprocess.check_output(["ssh-keygen", "-i", "-m", "PKCS8", "-f", pem])
            self.assertEqual(self.cli(f"key public {label} --format openssh"), expected)

        line = self.cli("key public ed25519 --format openssh")
        der = self.cli("key public ed25519 --format der")
        self.assertIn(b"(ED25519)", subprocess.check_output(["ssh-keygen", "-lf-"], input=line))
        self.assertEqual(base64.b64decode(line.split()[1])[-32:], der[-32:])

        self.sign("ed25519", b"")
        self.verify("ed25519", b"")
        self.sign("ed25519", hashlib.sha512(MESSAGE).digest())
        self.verify("ed25519 --prehash")
        self.assert_invalid("ed25519")

        for line, status, reason in [
            ("key public ed448 --format openssh", EXIT_USAGE, "use --format pem"),
            ("sign --key ec-brainpool384 --jwt", EXIT_USAGE, "JWTs have no algorithm"),
            ("sign --key ed25519 --hash sha256", EXIT_USAGE, "omit --hash"),
            ("sign --key rsa-2048 --hash sha1", EXIT_USAGE, "omit --hash"),
            ("sign --key ed25519 --jwt", 1, "not one JSON object"),
            ("sign --key ed25519 --out sig", 1, "add --force"),
            ("sign --key ec-p256 .", 1, "Is a directory"),
        ]:
            self.assertIn(reason, self.cli(line, b"[]", status))

    @pytest.mark.openssl35
    @pytest.mark.minutes
    def test_slh_dsa(self):
        self.start()
        for hash_name, size, speed in itertools.product(("sha2", "shake"), (128, 192, 256), "sf"):
            name = f"slh-dsa-{hash_name}-{size}{speed}"
            self.cli(f"key create {name} --algorithm {name} --timeout {TIMEOUT_S:.0f}")
            public = self.file("public", self.cli(f"key public {name}"))
            text = openssl("pkey", "-pubin", "-in", public, "-text", "-noout")
            self.assertIn(name, str(text).lower())

        self.check_pair("slh-dsa-shake-128f", None, options=f"--timeout {TIMEOUT_S:.0f}")

    @pytest.mark.regression
    @pytest.mark.openssl35
    def test_ml_dsa(self):
        self.start()
        self.create("ml-dsa-87", "--algorithm", "ml-dsa-87")
        self.check_pair("ml-dsa-87", None)

        openssl("req", "-verify", data=self.cli("key csr ml-dsa-87"))
        self.cli("verify --jwt --key ml-dsa-87", self.cli("sign --jwt --key ml-dsa-87", b"{}"))
        jwk, der = self.jwks("ml-dsa-87")["1"], self.cli("key public ml-dsa-87 --format der")
        self.assertEqual((jwk["kty"], jwk["alg"]), ("AKP", "ML-DSA-87"))
        self.assertEqual(jwt.utils.base64url_decode(jwk["pub"]), der[-2592:])

    @pytest.mark.regression
    def test_restricted_keys(self):
        self.start()
        for algorithm, mechanism, dgst in [
            ("rsa-2048", "rsa-pkcs", "-sha256"),
            ("rsa-2048", "rsa-pkcs-pss", f"-sha256 {PSS}"),
            ("ec-p256", "ecdsa", "-sha256"),
            ("ec-p256", "ecdsa-sha512", "-sha512"),
        ]:
            self.create(mechanism, "--algorithm", algorithm, "--mechanisms", mechanism)
            self.check_pair(mechanism, dgst)

        self.assert_ok(self.user.destroy(made(self.user.find(LABEL=b"ecdsa-sha512", PRIVATE=True))))
        for line in "key public ecdsa-sha512", "verify --key ecdsa-sha512 --signature sig":
            self.assertIn("--object", self.cli(line, status=EXIT_REFUSED))
        lone = made(self.user.find(LABEL=b"ecdsa-sha512", CLASS=ck.CKO_PUBLIC_KEY))
        self.verify(f"ecdsa-sha512 --object {lone.id.hex()}")

        refusal = self.cli("sign sig --key ecdsa --out ./sig --force", status=EXIT_USAGE)
        self.assertIn("is the input", refusal)

        key = self.create("x", "--algorithm", "x25519")
        self.assertEqual(self.cli("key public x --format der"), attribute(key, "PUBLIC_KEY_INFO"))
        self.assertEqual(set(self.jwks("x")["1"]), {"kid", "kty", "crv", "x"})
        self.assertIn("--usage sign", self.cli("sign --key x", status=EXIT_REFUSED))

    @pytest.mark.regression
    def test_macs_and_forged_tokens(self):
        self.start()
        for label, algorithm, secret, dgst in [
            ("cmac", "aes-256", SECRET[::-1], "-mac CMAC -macopt cipher:aes-256-cbc"),
            ("hmac", "generic-secret", SECRET, "-sha256 -mac HMAC"),
        ]:
            self.file("secret", secret)
            kind = f"--algorithm {algorithm} --encoding text"
            self.cli(f"key import secret --label {label} {kind} --usage sign")
            options = [*dgst.split(), "-macopt", f"hexkey:{secret.hex()}"]
            mac = openssl("dgst", "-binary", *options, data=MESSAGE)
            self.assertEqual(self.sign(label).read_bytes(), mac)
            self.verify(label)

        for wrong in b"", mac[:-1], mac[::-1]:
            self.file("sig", wrong)
            self.assert_invalid("hmac")
        self.assertIn("no public key", self.cli("key public hmac", status=EXIT_REFUSED))

        self.cli("sign --key hmac --jwt --hash sha512 --valid 1h --out jwt", b"{}")
        path = self.cluster.directory / "jwt"
        claims = jwt.decode(path.read_text(), SECRET, ["HS512"])
        self.assertEqual(claims["exp"] - claims["iat"], 3600)
        self.assertEqual(path.stat().st_mode & 0o777, 0o600)

        for number in b"19.99", b"0.30000000000000004":
            token = self.cli("sign --key hmac --jwt", b'{"a": %s}' % number).strip()
            self.assertEqual(jwt.PyJWS().decode(token, SECRET, ["HS256"]), b'{"a":%s}' % number)
            self.assertEqual(self.cli("verify --key hmac --jwt", token), b'{"a": %s}\n' % number)
            self.assertIn(number, self.cli("verify --key hmac --jwt --json", token))

        self.create("ec", "--algorithm", "ec-p256")
        good = jwt.encode(CLAIMS, SECRET)
        self.cli("verify --jwt --key hmac", good.encode() + b"\r\n")
        for key, token, reason in [
            ("hmac", jwt.encode(CLAIMS, SECRET[::-1]), "is not valid"),
            ("hmac", jwt.encode({"exp": 1}, SECRET), "has expired"),
            ("hmac", jwt.encode({"nbf": 2**40}, SECRET), "not valid yet"),
            ("hmac", jwt.encode({"nbf": "later"}, SECRET), "not a number"),
            ("hmac", jwt.encode({}, SECRET, headers={"crit": ["a"]}), "critical"),
            ("hmac", jwt.encode({}, None, "none") + "AAAA", "does not fit"),
            ("hmac --hash sha512", good, "does not fit"),
            ("ec", good, "does not fit"),
            *(("hmac", text, "not a signed JWT") for text in ["", "..", good + ".AA", good + "\0"]),
        ]:
            self.assertIn(reason, self.cli(f"verify --jwt --key {key}", token.encode(), 1))

    @pytest.mark.regression
    def test_versions_and_their_states(self):
        self.start()
        for key in "generic-secret", "ec-p256":
            self.create(key, "--algorithm", key)
            self.ok("rotate", key)
            self.sign(key)
            self.ok("promote", key)
            self.ok("revoke", key, "--version", "1", "--deactivated", "--process", "--yes")
            self.assertEqual(self.verify(key), 1)
            self.assert_invalid(f"{key} --version 2")
            self.cli(f"sign --key {key} --version 1", status=EXIT_DENIED)

            self.ok("rotate", key, "--compromised", "--version=1", "--yes", who="officer/officer")
            self.assert_invalid(key)
            self.sign(key)
            self.assertEqual(self.verify(key), 2)

        self.assertEqual(list(self.jwks(key)), ["2", "3"])
        self.ok("destroy", key, "--version", "3", "--yes")
        self.check_pair(key, *PAIRS[key])

        self.ok("suspend", key, who="officer/officer")
        self.assert_invalid(key)
        self.assertEqual(self.jwks(key), {})

    @pytest.mark.regression
    def test_a_verifier_and_a_class_with_delays(self):
        self.start(policy=DELAYS)
        self.create("k", "--algorithm", "ec-p256")
        self.sign("k")

        self.assertIn("backup", self.cli("key csr k --new-version --san DNS:a", b"", EXIT_DENIED))
        self.assertEqual(list(self.jwks("k")), ["1"])

        self.who = "client/verifier"
        self.verify("k")
        self.cli("sign --key k", status=EXIT_DENIED)

        self.ok("destroy", "k", "--yes")
        self.cli("verify --key k --signature sig", MESSAGE, EXIT_DENIED)
        self.assertEqual(self.jwks("k"), {})

    def check_hsm(self, settings, *algorithms):
        self.start(hsm=True, hsm_settings=f"min_hsms = 1\n{settings}")
        self.check_pairs("rsa-2048", "ec-p256", *algorithms)

        self.create("hmac", "--algorithm", "generic-secret")
        self.sign("hmac")
        self.ok("rotate", "hmac")
        self.assertEqual(self.verify("hmac"), 1)

    @pytest.mark.regression
    def test_wrapped_keys_in_an_hsm(self):
        self.check_hsm("")

    @pytest.mark.minutes
    @mock.patch.dict(os.environ, LEAKING_HSM)  # SoftHSMv2 leaks the name of an Edwards curve
    def test_native_keys_in_an_hsm(self):
        self.check_hsm("mode = native", "ed25519")

    @pytest.mark.minutes
    def test_the_largest_whole_message_without_the_leader(self):
        self.start(3)
        self.create("ed", "--algorithm", "ed25519")
        self.cluster.leader().kill()
        self.sign(f"ed --timeout {TIMEOUT_S:.0f}", bytes(64 << 20))
        self.verify("ed", bytes(64 << 20))


@pytest.mark.regression
class Production(Commands, ProductionCase):
    who, token_label = "client/deploy", "web"

    def test_the_deployment_job_signs_and_renews(self):
        self.deploy("web", "deploy")
        self.cli("key create www --algorithm ec-p256")
        self.check_pair("www", *PAIRS["ec-p256"])
        self.cli("key csr www --self-signed")
        self.cli("key csr www --self-signed --new-version")
        self.assertEqual(list(self.jwks("www")), ["1", "2"])


@pytest.mark.regression
class Guide(KeyTest, GuideTest):
    def test_the_commands_work_as_shown(self):
        self.start()
        self.variables = {
            "KEYMOOT_CONF": str(self.cluster.config("client/app")),
            "KEYMOOT_PIN_FILE": str(self.pin),
            "KEYMOOT_TOKEN": "pay",
        }
        self.run_guide("docs/reference/signing.md")
