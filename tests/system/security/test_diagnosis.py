# SPDX-License-Identifier: Apache-2.0
"""Under random policies, the tools that explain a refusal agree with the server's decision.

A failure prints its policy. To try other policies:

    SEED=7 POLICIES=200 tests/run security -k test_diagnosis
"""

import json
import os
import random
import subprocess

from fixture import BUILD, GCM_NEW_IV, SO_PIN, USER_PIN, ClusterTest, is_ok, mechanism
from fixture import wait_until
from fixture.audit import Auditor
from fixture.console import Console

SOURCE = "127.0.0.1"
OWNERS = {"first": "client/app", "second": "client/other"}
LABELS = {"": b"plain", "card": b"card-1"}  # by class

HEAD = """\
format: 1
classes: {card: {label: card-*}}
rules:
  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}
"""

CONDITIONS = [
    "token: first",
    "token: s*",
    "owner_only: true",
    "class: card",
    "except: client/other",
    "from: 127.0.0.0/8",
    "from: 192.0.2.0/24",
    "until: 2020-01-01, reason: test",
]

# The real request for each action, with a key of the class in question.
REQUESTS = {
    "encrypt": lambda user, key, label: user.encrypt(key, GCM_NEW_IV),
    "modify": lambda user, key, label: user.set(key, ID=os.urandom(8)),
    "create": lambda user, key, label: user.generate(
        mechanism("AES_KEY_GEN"), TOKEN=True, VALUE_LEN=32, LABEL=label
    ),
}


def random_rule(rng, number):
    effect = rng.choice(["allow", "allow", "forbid"])
    actions = rng.choice(["all", f"[{', '.join(rng.sample(list(REQUESTS), rng.randint(1, 2)))}]"])
    conditions = {each.split(":")[0]: each for each in rng.sample(CONDITIONS, rng.randint(0, 2))}
    who = rng.choice(["client/*", *OWNERS.values()])

    members = [f"id: r{number}", f"who: {who}", f"{effect}: {actions}", *conditions.values()]
    return f"  - {{{', '.join(members)}}}\n"


class RandomPolicies(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(
            policy=HEAD + "  - {id: open, who: client/*, allow: all}\n"
        )
        self.random = random.Random(int(os.environ.get("SEED", 1)))
        self.console = Console(self, self.cluster)
        self.users, self.keys = {}, {}
        self.expected_records = {}  # request id: (rule, token)
        self.outcomes = set()

        self.pin_file = self.cluster.directory / "pin"
        self.pin_file.touch(0o600)
        self.pin_file.write_bytes(USER_PIN)

        for token, owner in OWNERS.items():
            user = self.cluster.new_token(token, owner)
            for name, label in LABELS.items():
                self.keys[token, name] = user.generate_aes(LABEL=label)
            for who in OWNERS.values():
                client = self.cluster.connect(who, user.token, source=SOURCE)
                self.users[who, token] = client.login()

    def explain(self, who, action, *options):
        arguments = ["policy", "explain", who, "--action", action, "--json", *options]
        return json.loads(self.cluster.run(*arguments))

    def doctor_logs_in(self, who, token):
        command = [BUILD / "keymoot", "doctor", "--json", "--timeout", "30"]
        command += ["--dir", self.cluster.directory / "pki", "--config", self.cluster.config(who)]
        variables = {"KEYMOOT_TOKEN": token, "KEYMOOT_PIN_FILE": str(self.pin_file)}
        process = subprocess.run(command, env=os.environ | variables, capture_output=True)

        results = json.loads(process.stdout)["results"]
        statuses = [each["status"] for each in results if each["check"] == "token"]
        self.assertIn(statuses, (["ok", "ok"], ["error"]), results)
        return statuses != ["error"]

    def send(self, who, token, name, action):
        """Sends the real request. Returns its id, and whether it is allowed."""
        user = self.users[who, token]
        user.request_id = request = self.random.getrandbits(63) + 1
        reply = REQUESTS[action](user, self.keys[token, name], LABELS[name])
        user.request_id = 0
        return f"{request:016x}", is_ok(reply)

    def check_request(self, who, token, name, action, row):
        """`row` is what the console shows for the token and the class, or None."""
        request, is_allowed = self.send(who, token, name, action)
        query = ["--token", token, *(["--class", name] if name else [])]

        explained = self.explain(who, action, *query, "--source", SOURCE)
        self.assertEqual(explained["decision"] == "allow", is_allowed, explained)
        self.outcomes.add((is_allowed, bool(explained["hidden_by"])))
        if not is_allowed:
            self.expected_records[request] = (explained["hidden_by"] or explained["rule"], token)

        # Neither the console nor a command without --source knows the address.
        guessed = self.explain(who, action, *query)
        allowed, by_source = ((row or {}).get(key) or "" for key in ("allowed", "by_source"))
        self.assertEqual(action in by_source.split(), guessed["depends_on_source"], row)
        if not guessed["depends_on_source"]:
            self.assertEqual(guessed["decision"], explained["decision"])
            self.assertEqual(action in allowed.split(), is_allowed, row)

    def check_identity(self, who):
        page = self.console.get(f"access?name={who}")["data"]
        rows = {(row["token"], row["scope"]): row for row in page["access"]}
        visible = [token.label for token in self.users[who, "first"].list_tokens().tokens]

        for token, owner in OWNERS.items():
            self.assertEqual(self.doctor_logs_in(who, token), token in visible, token)
            if token in visible:
                self.assertIsNone(rows[token, "token"]["hidden_by"])
            if owner == who:
                self.assertEqual(rows[token, "token"]["owner"], who)

            for name in LABELS:
                action = self.random.choice(list(REQUESTS))
                row = rows.get((token, f"class {name}" if name else "no class"))
                print(who, token, name, action)
                self.check_request(who, token, name, action, row)

    def check_audit_records(self):
        self.console.stop()
        self.cluster.restart()
        records = Auditor(self.cluster).search("--denied")

        found = {each.get("request"): (each["rule"], each.get("token_label")) for each in records}
        for request, expected in self.expected_records.items():
            self.assertEqual(found.get(request), expected, request)

    def test_explain_doctor_the_console_and_the_audit_log_agree_with_the_server(self):
        for _ in range(int(os.environ.get("POLICIES", 12))):
            rules = (random_rule(self.random, i) for i in range(self.random.randint(1, 5)))
            policy = HEAD + "".join(rules)
            print(policy)

            self.cluster.apply_policy(policy)
            for who in OWNERS.values():
                self.check_identity(who)

        self.assertEqual(self.outcomes, {(True, False), (False, False), (False, True)})
        self.check_audit_records()

    def test_identities_that_are_shut_out(self):
        def check(who, token, rule):
            reply = self.users[who, token].encrypt(self.keys[token, ""], GCM_NEW_IV)
            explained = self.explain(who, "encrypt", "--token", token)
            self.assertEqual((explained["decision"], explained["rule"]), ("deny", rule))
            self.assertEqual(reply.rule, rule)
            rows = self.console.get(f"access?name={who}")["data"]["access"]
            self.assertEqual([(row["token"], row["hidden_by"]) for row in rows], [(token, rule)])

        officer = self.cluster.config("officer/officer")
        self.cluster.run("identity", "suspend", "client/app", config=officer)
        check("client/app", "first", "suspended")

        alert = "alerts: [{id: probing, when: denials, rate: 1/h, block: true}]"
        rule = "  - {id: open, who: client/*, allow: [encrypt]}\n"
        self.cluster.apply_policy(HEAD + rule + alert)
        for _ in range(3):
            self.send("client/other", "second", "", "modify")
        wait_until(lambda: "probing" in self.cluster.run("alerts", "list"), "the alert")
        check("client/other", "second", "probing")

        self.cluster.run("identity", "revoke", "client/app", "--yes", config=officer)
        self.assertEqual(self.explain("client/app", "sign", "--token", "first")["rule"], "revoked")

    def test_an_officer_creates_a_token_that_it_will_not_see(self):
        rule = "  - {id: maker, who: officer/maker, allow: [create-token]}\n"
        self.cluster.apply_policy(HEAD.replace("officer/*", "officer/officer") + rule)
        body = {"label": "new", "owner": "client/new", "so_pin": SO_PIN, "user_pin": USER_PIN}

        self.assert_ok(self.cluster.connect("officer/maker").call(token_create=body))
        explained = self.explain("officer/maker", "create-token", "--token", "new")
        self.assertEqual(explained["decision"], "allow")

    def test_a_class_that_requires_generated_keys_is_named_for_an_import(self):
        head = HEAD.replace("card-*}", "card-*, require: {generated: true}}")
        self.cluster.apply_policy(head + "  - {id: all, who: client/app, allow: [import]}")
        explained = self.explain("client/app", "import", "--token", "first", "--class", "card")
        self.assertIn("no key", explained["cause"])

    def test_an_invitation_warns_if_its_token_is_hidden(self):
        self.cluster.apply_policy(HEAD + "  - {id: own, who: anyone, allow: all, owner_only: true}")

        def warnings(who):
            invite = ["identity", "invite", who, "--token", "first", "--replace", "--out", "-"]
            process = self.cluster.keymoot(*invite, config=self.cluster.config("officer/officer"))
            self.assertEqual(process.returncode, 0, process.stderr)
            return process.stderr

        self.assertIn("will not see that token", warnings("client/new"))
        self.assertNotIn("will not see", warnings("client/app"))
