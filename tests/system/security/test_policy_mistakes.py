# SPDX-License-Identifier: Apache-2.0
"""A policy that would protect less than its author believes is refused."""

import json

from fixture import SO_PIN, USER_PIN, ClusterTest
from fixture.enrollment import succeeded
from fixture.environment import SOURCE
from fixture.issuer import Issuer

STARTER = (SOURCE / "conf/policy/starter.yaml").read_text()
CONFLICT = 10
KEY = f"'sha256:{'0' * 64}'"
APPROVER = f"approvers: {{officer/a: {KEY}}}\n"
FORBID = "  - {id: incident, who: client/app, forbid: [export, sign]}\n"
ALLOW = "  - {id: shop, who: client/shop, allow: [sign], token: web}\n"

# Each place that names a token. The texts follow the starter policy, which ends in its rules.
PLACES = [
    "  - {id: x, who: anyone, forbid: export, token: %s}\n",
    "  - {id: x, who: anyone, allow: sign, token: [other, %s]}\n",
    "rate_limits: [{id: x, rate: 1/s, token: %s}]\n",
    APPROVER + "approvals: [{id: x, action: destroy, by: officer/a, need: 1, token: %s}]\n",
    "alerts: [{id: x, when: export, token: %s}]\n",
    "classes: {x: {token: %s}}\n",
    "tokens: [{token: %s, separation: strict}]\n",
    "tests: [{who: client/x, action: sign, expect: deny, token: %s}]\n",
    "issuers: {x: {url: u, audience: a, keys: [],\n"
    "  workloads: [{claims: {sub: x}, client: x, without_pin: %s}]}}\n",
]


class PolicyTest(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.officer = self.cluster.connect("officer/officer")

    def policy(self, *arguments):
        config = self.cluster.config("officer/officer")
        return self.cluster.keymoot("policy", *arguments, config=config)

    def file(self, text):
        path = self.cluster.directory / "new.yaml"
        path.write_text(text)
        return path

    def apply(self, text, *options):
        return self.policy("apply", self.file(text), "--yes", *options)

    def show(self):
        return succeeded(self.policy("show")).stdout

    def version(self):
        return json.loads(self.policy("show", "--json").stdout)["version_in_force"]

    def send(self, text):
        """Applies a policy without the command line's checks."""
        body = {"text": text.encode(), "expect_version": self.version()}
        return self.officer.call(policy_apply=body)

    def assert_fails(self, process, text):
        self.assertNotEqual(process.returncode, 0, process.stdout)
        self.assertIn(text, " ".join(process.stderr.split()))


class NearMatches(PolicyTest):
    def create(self, label):
        body = {"label": label, "owner": "client/app", "so_pin": SO_PIN, "user_pin": USER_PIN}
        return self.officer.call(token_create=body)

    def test_every_place_that_names_a_token_is_checked(self):
        self.assert_ok(self.create("web"))

        for place in PLACES:
            reply = self.send(STARTER + place % "Web")
            self.assert_refused(reply, "ARGUMENTS_BAD", '"Web" nearly matches the token "web"')
            self.assert_ok(self.send(STARTER + place % "web"))

    def test_every_kind_of_near_match_is_refused(self):
        for label in "web", "caf\u00e9", "team-a", "my keys":
            self.assert_ok(self.create(label))

        for typed in [
            *("WEB", "\u201cweb\u201d", "'web'", "web\u00a0", " web", "w\u200beb", "we\u00adb"),
            *("\uff57eb", "cafe\u0301", "CAF\u00c9", "Team-*", "team\u2013a", "my\u00a0keys"),
            "my  keys",
        ]:
            text = STARTER + PLACES[0] % json.dumps(typed)
            self.assert_refused(self.send(text), "ARGUMENTS_BAD", "nearly matches")

        text = STARTER + PLACES[0] % "cafe\u0301"
        self.assert_fails(self.apply(text), r'"cafe\u0301" nearly matches the token "caf\u00e9"')
        self.assert_fails(self.policy("apply", self.file(text), "--dry-run"), "new.yaml:")
        succeeded(self.apply(STARTER + PLACES[0] % "[caf\u00e9, team-*, 'my keys', planned]"))

    def test_policy_check_refuses_pasted_characters_and_misspelled_names(self):
        for text, cause in [
            (PLACES[0] % "\u201cweb\u201d", "typographic quotes"),
            (PLACES[0] % "web\u00a0", "invisible characters"),
            ("classes: {x: {label: card\u200b*}}\n", "invisible characters"),
            ("  - {id: x, who: client/Web, forbid: export}\n", "lowercase"),
            ("  - {id: x, who: client/web\u00a0, forbid: export}\n", "lowercase"),
            ("  - {id: x, who: Web, forbid: export}\ngroups: {web: client/w}\n", "unknown group"),
            ("  - {id: x, who: anyone, forbid: sign, class: A}\nclasses: {a: {}}", "unknown class"),
        ]:
            self.assert_fails(self.apply(STARTER + text), cause)

    def test_tokens_that_already_differ_only_slightly_can_be_told_apart(self):
        for label in "web", "Web", "o\u2019brien":
            self.assert_ok(self.create(label))

        self.assert_refused(self.send(STARTER + PLACES[0] % "w*"), "ARGUMENTS_BAD", "list both")
        for tokens in "web", "[w*, Web]", '"o\u2019brien"':
            self.assert_ok(self.send(STARTER + PLACES[0] % tokens))

    def test_a_later_token_cannot_nearly_match_a_rule(self):
        succeeded(self.apply(STARTER + PLACES[0] % "[pay, team-*]"))
        client = self.cluster.connect("client/app")

        for label in "Pay", "pay\u00a0", "Team-a":
            self.assert_refused(self.create(label), "ARGUMENTS_BAD", "nearly matches")
            self.assert_refused(client.init_token(label), "ARGUMENTS_BAD", "nearly matches")

        self.assert_ok(self.create("pay"))
        self.assert_ok(client.init_token("team-a"))

    def test_a_new_class_cannot_nearly_match_a_key(self):
        user = self.cluster.new_token()
        user.generate_aes(LABEL=b"card-1")
        classes = "classes: {cards: {label: %s}}\n"

        self.assert_fails(self.apply(STARTER + classes % "Card-*"), 'the object "card-1"')
        succeeded(self.apply(STARTER + classes % "card-*"))

        # An application's later choice of a label blocks neither it nor the officers.
        user.generate_aes(LABEL=b"CARD-2")
        succeeded(self.apply(STARTER + ALLOW + classes % "card-*"))


class StaleFiles(PolicyTest):
    def assert_stale(self, process, text):
        self.assert_fails(process, text)
        self.assertEqual(process.returncode, CONFLICT)

    def test_a_stale_file_cannot_remove_a_forbid_rule(self):
        ana = ben = self.show()
        succeeded(self.apply(ana + FORBID))

        for stale in ben + ALLOW, STARTER + ALLOW:
            refusal = self.apply(stale)
            self.assert_stale(refusal, "removes or weakens the forbid rule incident")
            self.assert_fails(refusal, "--replaces 1")
        self.assert_stale(self.apply(ben + ALLOW, "--replaces", "0"), "not version 0")
        self.assertIn(FORBID, self.show())

        intended = succeeded(self.apply(ben + ALLOW, "--replaces", "1"))
        self.assertIn("the forbid rule incident", intended.stderr)
        self.assertNotIn("take away nothing", intended.stderr)

    def test_a_file_from_policy_show_needs_no_option(self):
        succeeded(self.apply(STARTER + FORBID))
        shown = self.show()
        self.assertIn("already in force", succeeded(self.apply(shown)).stdout)

        # The file stays usable after its own changes.
        succeeded(self.apply(shown + ALLOW))
        succeeded(self.apply(shown.replace(FORBID, "") + ALLOW))
        self.assertEqual(self.show().count("based on version"), 1)
        self.assertNotIn(FORBID, self.show())

    def test_a_rule_can_be_renamed_or_widened_from_any_file(self):
        succeeded(self.apply(STARTER + FORBID))
        wider = succeeded(self.apply(STARTER + "  - {id: x, who: client/*, forbid: [export, use]}"))
        self.assertNotIn("weakens", wider.stderr)

    def test_every_kind_of_protection_is_kept(self):
        approval = APPROVER + "approvals: [{id: x, by: officer/a, need: 1, action: %s}]\n"

        for strong, weak, name in [
            (FORBID, FORBID.replace("}", ", from: 192.0.2.0/24}"), "forbid rule incident"),
            (FORBID, FORBID.replace("export, ", ""), "forbid rule incident"),
            (approval % "[destroy, export]", approval % "export", "approval x"),
            ("rate_limits: [{id: x, rate: 900/s}]", "rate_limits: [{id: x, rate: 901/s}]", "limit"),
            ("alerts: [{id: x, when: export, block: true}]", "", "alert x"),
            ("classes: {x: {destruction: {wait: 30d}}}", "classes: {x: {}}", "class x"),
            ("classes: {x: {require: {sensitive: true}}}", "classes: {x: {}}", "class x"),
            ("tokens: [{token: pay, separation: strict}]", "", "token pay"),
            ("algorithms: {allow: ec-*}", "", "algorithms"),
            ("audit: {retention: 800d}", "", "audit setting"),
        ]:
            self.assert_ok(self.send(STARTER + strong))
            self.assert_stale(self.apply(STARTER + weak), name)

    def test_a_stale_file_cannot_give_back_access(self):
        succeeded(self.apply(STARTER + ALLOW + APPROVER))
        stale = self.show()
        succeeded(self.apply(stale.replace(ALLOW, "").replace(APPROVER, "")))

        refusal = self.apply(stale + "# edited\n")
        self.assert_stale(refusal, "brings back the allow rule shop")
        self.assert_stale(refusal, "brings back a key of officer/a")

    def test_a_job_that_refreshes_an_issuers_keys_cannot_remove_a_rule(self):
        issuer = "issuers:\n  ci:\n    url: u\n    audience: a\n    keys: []\n    workloads: []\n"
        succeeded(self.apply(STARTER + issuer))
        copy = self.cluster.directory / "job.yaml"
        copy.write_text(self.show())

        def run_job():
            jwks = self.file(json.dumps(Issuer().jwks()))
            self.cluster.run_offline("policy", "set-keys", copy, "--issuer", "ci", "--jwks", jwks)
            return self.policy("apply", copy, "--yes", "--no-impact")

        succeeded(run_job())
        succeeded(run_job())
        succeeded(self.apply(self.show().replace(issuer[:9], FORBID + issuer[:9])))
        self.assert_stale(run_job(), "forbid rule incident")


class Months(PolicyTest):
    def test_a_long_time_cannot_be_written_with_m(self):
        for text in [
            "classes: {x: {rotation: {mode: staged, every: %s}}}",
            "classes: {x: {destruction: {wait: %s}}}",
            "audit: {retention: %s}",
            "audit: {protect: %s}",
        ]:
            remedy = "write 6min for minutes, or 182d for months"
            self.assert_refused(self.send(STARTER + text % "6m"), "ARGUMENTS_BAD", remedy)
            self.assert_ok(self.send(STARTER + text % "182d"))

        refusal = self.send(STARTER + "classes: {x: {destruction: {wait: 6M}}}")
        self.assert_refused(refusal, "ARGUMENTS_BAD", "such as 12h, 30d or 400d")
        self.assert_ok(self.send(STARTER + "classes: {x: {destruction: {wait: 6min}}}"))
        self.assert_ok(self.send(STARTER + "tokens: [{token: x, login_max_age: 5m}]"))

    def test_an_option_refuses_m_where_it_could_mean_months(self):
        config = self.cluster.config("officer/officer")

        for command in "audit search --since", "policy draft --since", "audit search --until":
            refusal = self.cluster.keymoot(*command.split(), "6m", config=config)
            self.assert_fails(refusal, "write 6min for minutes, or 182d for months")
        refusal = self.cluster.keymoot("audit", "report", "--since", "36m", config=config)
        self.assert_fails(refusal, "36min for minutes")
        for age in "6min", "150m":
            self.cluster.run("audit", "search", "--since", age, config=config)

        refusal = self.cluster.keymoot("drill", "restore", "--max-age", "1m")
        self.assert_fails(refusal, "1min for minutes")
