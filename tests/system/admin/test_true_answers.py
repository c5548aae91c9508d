# SPDX-License-Identifier: Apache-2.0
"""Lists and explanations say what is so, or say what they do not know."""

import json
import re
from datetime import datetime, timedelta, timezone

from fixture import ClusterTest, is_ok, mechanism, wait_until
from .test_certificates import Steps

OFFICER = "officer/officer"


class Case(Steps, ClusterTest):
    def start(self, size=1):
        self.cluster = self.start_cluster(size)
        self.user = self.cluster.new_token("web")

    def as_officer(self, line, status=0):
        process = self.cluster.keymoot(*line.split(), config=self.cluster.config(OFFICER))
        self.assertEqual(process.returncode, status, process.stderr)
        return json.loads(process.stdout) if "--json" in line else process.stdout + process.stderr


class Answers(Case):
    def test_an_explanation_agrees_with_the_servers_in_each_state(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"k", ENCRYPT=True, DECRYPT=True)
        encrypted = self.assert_ok(self.user.encrypt(key)).use.data

        for change, state, allowed in (
            ("suspend k", "suspended", []),
            ("resume k", "active", ["encrypt", "decrypt"]),
            ("suspend k --process", "suspended, may process", ["decrypt"]),
            ("resume k", "active", ["encrypt", "decrypt"]),
            ("revoke k --yes --deactivated --process", "deactivated, may process", ["decrypt"]),
            ("revoke k --yes", "compromised", []),
        ):
            self.as_officer(f"key {change} --token web")
            replies = {
                "encrypt": self.user.encrypt(key),
                "decrypt": self.user.use("DECRYPT", key, mechanism("AES_ECB"), encrypted),
            }

            for action, reply in replies.items():
                line = f"policy explain client/app --action {action} --key k --token web"
                answer = self.as_officer(f"{line} --json")
                self.assertEqual(is_ok(reply), action in allowed)
                self.assertEqual(answer["decision"], "allow" if is_ok(reply) else "deny")
                self.assertEqual(answer["key_state"], state.split(",")[0])
                self.assertIs(answer["may_process"], "may process" in state)
                self.assertEqual(answer["rule"] == "key-state", reply.rule == "key-state")
                self.assertIn(f"Key state: {state}\n", self.as_officer(line))

        line = "policy explain client/app --key k --token web --json --action"
        error = self.as_officer("policy explain client/app --action sign --key 01 --token web", 9)
        self.assertNotIn("--id", error)
        self.assertEqual(self.as_officer(f"{line} export")["rule"], "key-state")
        self.assertEqual(self.as_officer(f"{line} destroy")["decision"], "allow")

    def test_the_ids_of_a_pair_select_its_private_key(self):
        self.start()
        self.cli("key create pp --algorithm ec-p256")
        ids = {row["class"]: row["object"] for row in self.cli("key list pp --json")["keys"]}
        public, data = ids["public"], self.file("data", "text")
        self.cli(f"sign {data} --key pp --out {data}.1")

        def summary():
            rows = self.as_officer("audit search --key pp --summary --json")["matches"]
            return {row["operation"]: row["key_id"] for row in rows}

        wait_until(lambda: "use.sign" in summary(), "the signature is recorded")
        with self.subTest("summary"):
            self.assertEqual(set(summary().values()), {ids["private"]})
        with self.subTest("table"):
            table = self.as_officer("audit search --key pp --operation sign --summary")
            self.assertEqual(table.splitlines()[1].split()[-1], ids["private"])
        with self.subTest("--object"):
            shown = self.cli(f"key show --object {public}")
            self.assertRegex(shown, r"(?s)Object class: +public.*Last use: +unknown")

        self.assertRegex(self.cli(f"key show {public}"), r"(?s)class: +private.*Last use: +2")
        self.cli(f"sign {data} --key {public} --out {data}.2")
        self.cli(f"key csr {public} --subject /CN=pp")
        self.cli(f"key destroy {public} --yes")
        self.cli(f"sign {data} --key pp --out {data}.3")

    def test_a_row_of_the_summary_names_its_own_version_and_no_dry_run(self):
        self.start()
        data = self.file("data", "text")
        self.cli("key create pp --algorithm ec-p256")
        self.cli(f"sign {data} --key pp --out {data}.1")
        self.cli("key destroy pp --dry-run")
        self.cli("key rotate pp --promote --yes")
        self.cli(f"sign {data} --key pp --out {data}.2")

        def summary():
            return self.as_officer("audit search --key pp --summary --json")["matches"]

        def signers():
            rows = [row for row in summary() if row["operation"] == "use.sign"]
            return {row["version"]: row["object"] for row in rows}

        wait_until(lambda: len(signers()) == 2, "both signatures are recorded")
        self.assertNotIn("key.destroy", [row["operation"] for row in summary()])

        keys = self.cli("key list pp --versions --json")["keys"]
        private = {row["version"]: row["object"] for row in keys if row["class"] == "private"}
        self.assertEqual(signers(), private)

    def test_an_identity_that_is_shut_out_is_listed_once(self):
        self.start()
        self.cluster.new_token("other", "client/other")

        def states(who):
            process = self.cluster.keymoot("identity", "list", who, "--json")
            return [row["state"] for row in json.loads(process.stdout)["identities"]]

        for who in "client/app", "client/other":
            wait_until(lambda: states(who) == ["active"], f"{who} is listed")

        self.as_officer("identity suspend client/app")
        self.assertEqual(states("client/app"), ["suspended"])
        self.as_officer("identity revoke client/app --yes")
        self.assertEqual(states("client/app"), ["revoked"])
        (row,) = self.as_officer("identity list client/app --json")["identities"]
        self.assertEqual([len(key["key"]) for key in row["covers"]], [64])

        short = re.search(r" ([0-9a-f]{16}) ", self.as_officer("identity list client/other"))[1]
        self.as_officer(f"identity revoke client/other --yes --fingerprint {short}")
        self.assertEqual(states("client/other"), ["revoked"])


class Expiry(Case):
    def rows(self, answer):
        return [(row["kind"], row["name"]) for row in answer["expiring"]]

    def test_one_list_has_all_that_expires_and_admits_an_outage(self):
        self.start(3)
        self.store(self.create_key() + self.issuer + self.root)
        self.store(self.redate(self.certify(), 2))

        def everything():
            return self.as_officer("certificate list --expiring --json")

        wait_until(lambda: ("identity", "client/app") in self.rows(everything()), "it is seen")
        answer = everything()
        times = [row["expires"] for row in answer["expiring"]]
        kinds = [kind for kind, _ in self.rows(answer)]
        self.assertEqual(times, sorted(times))
        self.assertEqual([kinds.count(kind) for kind in ("server", "ca", "issuer")], [3, 1, 2])

        in_a_week = datetime.now(timezone.utc) + timedelta(7)
        for limit in "7d", f"{in_a_week:%F}", f"{in_a_week:%FT%TZ}", f"{in_a_week:%FT%R}+01:00":
            answer = self.as_officer(f"certificate list --before {limit} --json")
            self.assertEqual(self.rows(answer), [("certificate", "www")])
        self.assertIn("nothing", self.as_officer("certificate list --before 1d"))
        self.assertIn("--before", self.as_officer("certificate list --before soon", status=2))

        answer = self.cli("certificate list --expiring --json")
        identities = [name for kind, name in self.rows(answer) if kind == "identity"]
        self.assertEqual(identities, ["client/app"])
        self.assertIn("other identities", str(answer["not_covered"]))

        self.check_answers_during_an_outage()

    def check_answers_during_an_outage(self):
        self.cli("key create unused")
        self.assertRegex(self.cli("key show unused"), "Last use: +never")
        self.assertIs(self.cli("key list unused --json")["keys"][0]["is_last_use_exact"], False)
        self.assertIs(self.as_officer("master-key status --json")["lease_valid"], True)

        _, second, third = self.cluster.servers
        third.stop()
        answer = self.as_officer("certificate list --expiring --json", status=3)
        self.assertIn(("certificate", "www"), self.rows(answer))
        self.assertIn(f"server {third.name}, which does not answer", answer["not_covered"])
        self.assertRegex(self.cli("key show unused"), "Last use: +unknown")

        second.stop()
        wait_until(
            lambda: not self.as_officer("master-key status --json")["lease_valid"], "the lease ends"
        )
        (server,) = self.as_officer("cluster metrics keymoot_healthy --json", status=3)["servers"]
        self.assertIs(server["lease_valid"], False)
