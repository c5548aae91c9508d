# SPDX-License-Identifier: Apache-2.0
"""`keymoot policy set-keys`, and the key sets that real issuers publish."""

import base64
import json
import subprocess
import tempfile
import textwrap
import unittest
from pathlib import Path

import yaml

from fixture.environment import BUILD
from fixture.issuer import Issuer, closed_network_policy

EXAMPLE = closed_network_policy()

# One public key of each service. Some of GitHub's have certificates, which are imitated here.
RS256 = {"kty": "RSA", "alg": "RS256", "use": "sig", "e": "AQAB"}
GITHUB = RS256 | {
    "kid": "cc413527-173f-5a05-976e-9c52b1d7b431",
    "n": "w4M936N3ZxNaEblcUoBm-xu0-V9JxNx5S7TmF0M3SBK-2bmDyAeDdeIOTcIVZHG-ZX9N9W0u1yWafgWewHrsz6"
    "6BkxXq3bscvQUTAw7W3s6TEeYY7o9shPkFfOiU3x_KYgOo06SpiFdymwJflRs9cnbaU88i5fZJmUepUHVllP2t"
    "pPWTi-7UA3AdP3cdcCs5bnFfTRKzH2W0xqKsY_jIG95aQJRBDpbiesefjuyxcQnOv88j9tCKWzHpJzRKYjAUM6"
    "OPgN4HYnaSWrPJj1v41eEkFM1kORuj-GSH2qMVD02VklcqaerhQHIqM-RjeHsN7G05YtwYzomE5G-fZuwgvQ",
    "x5c": ["MII+/" * 300 + "="],
    "x5t": "A" * 27,
}
GITLAB = RS256 | {
    "kid": "kewiQq9jiC84CvSsJYOB-N6A8WFLSV20Mb-y7IlWDSQ",
    "n": "5RyvCSgBoOGNE03CMcJ9Bzo1JDvsU8XgddvRuJtdJAIq5zJ8fiUEGCnMfAZI4of36YXBuBalIycqkgxrRkSOEN"
    "RUCWN45bf8xsQCcQ8zZxozu0St4w5S-aC7N7UTTarPZTp4BZH8ttUm-VnK4aEdMx9L3Izo0hxaJ135undTuA6g"
    "QpK-0nVsm6tRVq4akDe3OhC-7b2h6z7GWJX1SD4sAD3iaq4LZa8y1mvBBz6AIM9co8R-vU1_CduxKQc3KxCnqK"
    "ALbEKXm0mTGsXha9aNv3pLNRNs_J-cCjBpb1EXAe_7qOURTiIHdv8_sdjcFTJ0OTeLWywuSf7mD0Wpx2LKcD6I"
    "mENbyq5IBuR1e2ghnh5Y9H33cuQ0FRni8ikq5W3xP3HSMfwlayhIAJN_WnmbhENRU-m2_hDPiD9JYF2CrQneLk"
    "E3kcazSdtarPbg9ZDiydHbKWCV-X7HxxIKEr9N7P1V5HKatF4ZUrG60e3eBnRyccPwmT66i9NYyrcy1_ZNN8D1"
    "DY8xh9kflUDy4dSYu4R7AEWxNJWQQov525v0MjD5FNAS03rpk4SuW3Mt7IP73m-_BpmIhW3LZsnmfd8xHRjf0M"
    "9veyJD0--ETGmh8t3_CXh3I3R9IbcSEntUl_2lCvc_6B-m8W-t2nZr4wvOq9-iaTQXAn1Au6EaOYWvDRE",
}


def key_set(*keys):
    return json.dumps({"keys": keys})


class SetKeys(unittest.TestCase):
    def setUp(self):
        self.path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "policy.yaml"
        self.path.write_text(EXAMPLE)

    def policy(self, command, *arguments, stdin="", status=0):
        line = [BUILD / "keymoot", "policy", command, self.path, *arguments]
        process = subprocess.run(line, input=stdin, capture_output=True, text=True)
        self.assertEqual(process.returncode, status, process.stderr)
        return " ".join((process.stdout + process.stderr).split())

    def set_keys(self, issuer, *arguments, **options):
        return self.policy("set-keys", "--issuer", issuer, *arguments, **options)

    def test_it_completes_the_example(self):
        self.assertIn("issuer k8s has no keys", self.policy("check"))

        self.set_keys("k8s", stdin=json.dumps(Issuer().jwks()))
        self.set_keys("github", stdin=key_set(GITHUB, GITLAB | {"use": "enc"}))
        self.assertIn("Changed", self.set_keys("gitlab", stdin=key_set(GITLAB)))
        self.assertIn("0 warnings", self.policy("check"))

        again = self.set_keys("gitlab", "--jwks", "/dev/stdin", stdin=key_set(GITLAB))
        self.assertIn("already has these keys", again)

    def test_it_takes_key_sets_as_issuers_publish_them(self):
        def without(key, *names):
            return {name: value for name, value in key.items() if name not in names}

        rsa = without(GITHUB, "x5c", "x5t")
        (ec,) = Issuer().jwks()["keys"]
        spire = without(ec, "alg") | {"use": "jwt-svid"}
        entra = {"issuer": "https://login.example/{tenantid}/v2.0", "cloud_instance_name": "x"}
        signed = base64.b64encode(b"\0" + base64.urlsafe_b64decode(rsa["n"] + "==")).decode()
        many = [rsa | {"kid": f"{n:03}"} for n in range(100)]
        useless = [
            GITLAB | {"use": "enc", "alg": "RSA-OAEP"},
            without(GITLAB, "use", "alg") | {"key_ops": ["wrapKey"]},
            GITLAB | {"alg": "PS256"},
            GITLAB | {"n": GITLAB["n"][:172]},
            {"kty": "OKP", "crv": "Ed25519", "kid": "ed", "x": ec["x"]},
        ]

        for shape, published, expected in (
            ("Entra ID", [without(GITHUB, "alg") | entra], [without(rsa, "alg")]),
            ("Keycloak", [*useless, GITHUB | {"x5t#S256": "A" * 43}], [rsa]),
            ("SPIRE", [without(spire, "kid") | {"use": "x509-svid"}, spire], [spire]),
            ("padding", [rsa | {"n": rsa["n"] + "=="}], [rsa]),
            ("leading zeros", [rsa | {"n": signed, "e": "AAEAAQ=="}], [rsa]),
            ("other members", [rsa | {"crv": None, "key_ops": ["verify"], "_links": {}}], [rsa]),
            ("duplicates", [GITHUB, rsa, rsa | {"alg": "RS512"}], [rsa]),
            ("any order", many[::-1], many),
        ):
            self.set_keys("k8s", stdin=key_set(*published))
            written = yaml.safe_load(self.path.read_text())["issuers"]["k8s"]["keys"]
            self.assertEqual(written, expected, shape)

    def test_check_warns_of_a_workload_without_a_rule(self):
        self.path.write_text(EXAMPLE.replace("client: web", "client: wbe"))
        self.assertIn("no rule allows client/wbe anything", self.policy("check"))

    def test_it_changes_only_the_keys_in_any_layout(self):
        def with_keys(text):
            lines = textwrap.indent(f"keys:{text}\n\n  # a comment", "    ")
            return EXAMPLE.replace("    keys: []", lines, 1)

        old = json.dumps(GITHUB)
        block = "\n  ".join(f"{name}: {json.dumps(value)}" for name, value in GITHUB.items())
        expected = with_keys("\n  - " + json.dumps(GITLAB, sort_keys=True))

        for layout in (f" [{old}]", " " + json.dumps([GITHUB], indent=2), f"\n# old\n- {block}"):
            self.path.write_text(with_keys(layout))
            self.policy("check")
            self.set_keys("k8s", stdin=key_set(GITLAB))
            self.assertEqual(self.path.read_text(), expected)

    def test_a_mistake_leaves_the_file_unchanged(self):
        for issuer, stdin, reason in (
            ("k8s", "", "is empty"),
            ("k8s", "<html>", "not valid JSON"),
            ("k8s", key_set(), "cannot read signing keys"),
            ("k8s", '{"kind": "Status", "code": 403}', "cannot read signing keys"),
            ("k8s", key_set("SECRET"), "cannot read signing keys"),
            ("k8s", key_set(GITLAB | {"d": "SECRET"}), "private or symmetric"),
            ("k8s", key_set(GITLAB | {"kid": 'a"}\nrules: []'}), "skipped key 1"),
            ("k9s", key_set(GITLAB), "has no issuer k9s"),
        ):
            output = self.set_keys(issuer, stdin=stdin, status=5)
            self.assertIn(reason, output)
            self.assertNotIn("SECRET", output)
            self.assertEqual(self.path.read_text(), EXAMPLE)
