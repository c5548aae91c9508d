# SPDX-License-Identifier: Apache-2.0
"""keymoot policy check and explain, the example policies, and the reference for the file."""

import json
import re
import subprocess
import tempfile
import textwrap
from pathlib import Path

import pytest

from fixture import GCM_NEW_IV, BUILD, ClusterTest
from fixture.environment import SOURCE

EXAMPLES = SOURCE / "conf" / "policy"
HEAD = """\
format: 1
rules:
  - {id: admins, who: [officer/*, operator/*], allow: all}
"""
APPROVERS = f"approvers: {{officer/a: 'sha256:{'0' * 64}'}}\n"


def policy(*arguments):
    command = [BUILD / "keymoot", "policy", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


class Offline(ClusterTest):
    def check(self, text):
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory) / "p.yaml"
            path.write_text(text)
            return policy("check", path)

    def explain(self, arguments):
        process = policy("explain", "--file", EXAMPLES / "production.yaml", *arguments.split())
        self.assertEqual(process.returncode, 0, process.stderr)
        return process.stdout

    def test_the_examples_are_valid(self):
        texts = [path.read_text() for path in EXAMPLES.glob("*.yaml")]
        self.assertGreaterEqual(len(texts), 3)

        starter = (EXAMPLES / "starter.yaml").read_text()
        texts.append(re.sub(r"(?m)^( *)#(?=[a-z-]|  [a-z-])(?!  keymoot)", r"\1", starter))
        self.assertIn("\ntests:", texts[-1])

        reference = (SOURCE / "docs/reference/policy.md").read_text()
        texts.append(textwrap.dedent(re.search(r"    format: 1\n(    .*\n)+", reference)[0]))

        for text in texts:
            process = self.check(text)
            self.assertEqual(process.returncode, 0, process.stderr)
            self.assertNotRegex(process.stderr, "warning: (?!.* has expired)")

    def test_the_reference_has_the_roles_of_each_action(self):
        reference = (SOURCE / "docs/reference/policy.md").read_text()
        table = reference.split("### Actions")[1].split("\n### Sets")[0]
        definitions = (SOURCE / "common/policy/actions.def").read_text()
        rows = re.findall(r"(?m)^\| (`.*?) \|.*\| (.*) \|$", table)
        roles = {name: row[1] for row in rows for name in re.findall("`(.*?)`", row[0])}
        actions = re.findall(r'(?m)^KM_ACTION\(\w+, "(.*?)"', definitions)
        self.assertCountEqual(roles, actions)

        text = "format: 1\nrules: [{id: everything, who: anyone, allow: [all, relay]}]\ntests:\n"
        for index, action in enumerate(actions):
            token = ", token: t" if index < actions.index("policy") else ""
            for role in ("client", "operator", "officer", "auditor"):
                expected = "allow" if role in roles[action] else "deny"
                text += f"- {{who: {role}/x, action: {action}{token}, expect: {expected}}}\n"

        process = self.check(text)
        self.assertEqual(process.returncode, 0, process.stderr)

    def test_check_gives_the_position_of_a_mistake(self):
        process = self.check(HEAD + "  - {id: web, who: client/web, alow: [sign]}\n")
        self.assertEqual(process.returncode, 5)
        self.assertIn('/p.yaml:4:32: rules: unknown key "alow"', process.stderr)

    def test_check_reports_every_failing_test(self):
        test = "  - {who: client/web, action: sign, token: web, expect: %s}\n"
        process = self.check(HEAD + "tests:\n" + test % "allow" + test % "deny" + test % "approval")
        self.assertEqual(process.returncode, 1)
        self.assertEqual(re.findall(r":(\d+):5: test failed", process.stderr), ["5", "7"])

    def test_check_warns_of_rules_without_effect(self):
        process = self.check(
            HEAD
            + "  - {id: old, who: client/a, allow: sign, until: 2020-01-01, reason: test}\n"
            + "  - {id: odd, who: client/a, allow: [sign, backup]}\n"
            + "  - {id: wide, who: anyone, forbid: backup, token: pay}\n"
        )
        self.assertEqual(process.returncode, 0, process.stderr)
        self.assertIn(":4:5: warning: old has expired", process.stderr)
        self.assertIn(":5:5: warning: odd allows backup", process.stderr)
        self.assertIn(":6:5: warning: wide never applies to backup", process.stderr)

    def test_check_warns_of_approvals_that_one_officer_can_remove(self):
        def warns(fields):
            entry = f"approvals: [{{id: a, by: officer/a, need: 1, {fields}}}]\n"
            process = self.check(HEAD + APPROVERS + entry)
            self.assertEqual(process.returncode, 0, process.stderr)
            return "one officer can remove" in process.stderr

        self.assertTrue(warns("action: destroy"))
        self.assertFalse(warns("action: policy"))
        self.assertFalse(warns("action: policy, who: officer/*"))

        conditions = ["who: officer/a", "except: officer/a", "from: 192.0.2.0/24", "token: t"]
        for condition in [*conditions, "hours: Mon-Fri 06-20 UTC", "until: 2099-01-01"]:
            self.assertTrue(warns(f"action: policy, {condition}"), condition)

    def test_deleting_a_token_needs_the_approvals_of_its_classes(self):
        for action in ("destroy", "delete-token"):
            process = self.check(
                HEAD
                + APPROVERS
                + "classes: {card: {token: pay}}\n"
                + f"approvals: [{{id: a, action: {action}, class: card, by: anyone, need: 1}}]\n"
                + "tests:\n"
                + "  - {who: officer/a, action: delete-token, token: pay, expect: approval}\n"
                + "  - {who: officer/a, action: delete-token, token: web, expect: allow}\n"
            )
            self.assertEqual(process.returncode, 0, process.stderr)
            self.assertNotIn("never applies", process.stderr)

    def test_check_warns_if_one_person_can_bypass_the_approvals(self):
        text = HEAD + (
            f"approvers: {{officer/ana: 'sha256:{'1' * 64}', officer/ben: 'sha256:{'2' * 64}'}}\n"
            "approvals: [{id: one, action: [%s], by: officer/*, need: 1}]\n"
        )
        actions = re.findall(r"add the action (\S+)", self.check(text % "policy").stderr)
        self.assertEqual(actions, ["revoke-officer", "membership", "invite", "reset-pin"])
        self.assertIn("0 warnings", self.check(text % ", ".join(["policy", *actions])).stdout)

    def test_check_warns_of_a_stopped_timer_and_a_missing_spare_approver(self):
        sample = (EXAMPLES / "production.yaml").read_text().partition("\ntests:")[0]
        self.assertIn("0 warnings", self.check(sample).stdout)

        for removed, warning in (
            (r"custodians:\n(  .*\n)+", "two-officers stops the backup timer"),
            (r"  - {id: operators.*\n", "the rules stop the backup timer"),
            (r"  officer/chi: .*\n", "add a spare approver"),
            (r"    custodian/carol: .*\n", "add a spare custodian"),
        ):
            self.assertIn(warning, self.check(re.sub(removed, "", sample)).stderr)

        for hours, stops in (("Mon-Sun 08-18", True), ("Mon-Sun 00-06", False)):
            text = sample.replace("{id: operators,", f"{{id: operators, hours: {hours} UTC,")
            self.assertEqual("stop the backup timer" in self.check(text).stderr, stops)

            rule = f"  - {{id: n, who: operator/*, forbid: [backup], hours: {hours} UTC}}\n"
            text = sample.replace("\nrules:\n", "\nrules:\n" + rule)
            self.assertEqual("stop the backup timer" in self.check(text).stderr, not stops)

        rule = "  - {id: n, who: operator/*, forbid: [backup], from: [192.0.2.0/24]}\n"
        text = sample.replace("\nrules:\n", "\nrules:\n" + rule)
        self.assertIn("0 warnings", self.check(text).stdout)

    @pytest.mark.regression
    def test_a_shadowed_class_is_refused(self):
        for classes, is_shadowed in [
            ("a: {token: pay}, z: {token: pay, label: card-*}", True),
            ("a: {label: c*}, z: {token: pay, label: c*d}", True),
            ("a: {token: pay}, b: {token: web}, z: {token: [pay, web]}", True),
            ("a: {token: pay, label: card-*}, z: {token: pay}", False),
            ("a: {token: pay}, z: {token: [pay, web]}", False),
            ("a: {label: c*d}, z: {label: c*}", False),
        ]:
            process = self.check(HEAD + f"classes: {{{classes}}}\n")
            self.assertEqual(process.returncode, int(is_shadowed), classes)
            self.assertEqual("no object can get the class z" in process.stderr, is_shadowed)

    def test_a_list_without_brackets_is_refused(self):
        rule = HEAD + "  - id: a\n    who: anyone\n    forbid: destroy\n    token: %s\n"
        for token in ("pay, web", "pay web", "pay|web", "pay-?"):
            self.assertIn("write a list as [a, b]", self.check(rule % token).stderr)
            self.assertIn(" 0 warnings", self.check(rule % f'"{token}"').stdout)

    def test_check_warns_of_each_entry_that_cannot_apply(self):
        card = "classes: {card: {token: pay-*}}\n"
        forbid = "  - {id: f, forbid: sign, who: %s}\n"
        allow = "  - {id: a, allow: sign, who: client/a}\n"
        test = "tests: [{who: client/a, action: sign, token: %s, class: card, expect: deny}]\n"

        for warning, text, wrong, right in [
            ("covers all", forbid % "client/a, except: %s", "client/*", "client/b"),
            ("gets its class", forbid % "anyone, class: card, token: %s" + card, "w*", "p*x"),
            ("forbids only", forbid, "officer/*", "client/*"),
            ("to servers", forbid % "[client/a, %s]", "server/*", "client/b"),
            ("own tokens", "  - {id: a, allow: all, owner_only: true, who: %s}",
             "officer/a", "anyone"),
            ("always wins", allow + forbid % "anyone, except: %s", "client/b", "client/a"),
            ("the test is for", card + test, "web", "pay-1"),
            ("instead of b", "classes: {a: {token: pay}, b: {label: x, token: %s}}", "p*", "w*"),
            ("has it first", "tokens: [{token: %s, backend: builtin}, {token: pay, backend: hsm}]",
             "p*", "web"),
            ("watches", "alerts: [{id: a, when: export, action: %s}]", "sign", "export"),
            ("never applies to", "rate_limits: [{id: a, rate: 1/s, token: t, action: %s}]",
             "backup", "sign"),
        ]:
            with self.subTest(warning):
                self.assertIn(warning, self.check(HEAD + text % wrong).stderr)
                self.assertIn(" 0 warnings", self.check(HEAD + text % right).stdout)

    def test_the_search_for_overlaps_is_bounded(self):
        names = f"[{', '.join(f'n{i}' for i in range(4000))}]"
        entry = f"{{token: {names}, label: {names}}}"
        process = self.check(HEAD + f"classes: {{a: {entry}, b: {entry}}}\n")
        self.assertIn("too large to find all", process.stderr)

    def test_explain_says_why_a_rule_does_not_match(self):
        output = self.explain(
            "client/settlement --action decrypt --token pay --class cardholder "
            "--source 192.0.2.1 --at 2030-01-06T10:00:00Z"
        )
        self.assertIn("Decision:  deny\nRule:      default-deny", output)
        self.assertRegex(output, r"settlement \(line \d+\): .*other networks; .*other hours")

    def test_explain_names_the_approval(self):
        output = self.explain("operator/ops --action backup")
        self.assertRegex(output, "Approval:  two-officers .* 2 of officer/ana officer/ben")


class Online(ClusterTest):
    def test_apply_warns_before_it_asks(self):
        cluster = self.start_cluster()
        path, officer = cluster.directory / "new.yaml", cluster.directory / "officer.conf"
        path.write_text(HEAD + "  - {id: wide, who: anyone, forbid: backup, token: pay}\n")

        process = cluster.keymoot("policy", "apply", "--dry-run", path, config=officer)
        self.assertIn("warning: wide never applies", process.stderr)

    def test_explain_agrees_with_the_server(self):
        cluster = self.start_cluster()
        user = cluster.new_token()
        plain = user.generate_aes()
        cluster.apply_policy(
            HEAD
            + "  - {id: own, who: client/app, allow: [create, delete-token], owner_only: true}\n"
            + "  - {id: local, who: client/app, allow: encrypt, class: card, from: 127.0.0.0/8}\n"
            + "  - {id: keep, who: anyone, forbid: destroy, class: card}\n"
            + "classes: {card: {label: card-*}}\n"
        )
        card = user.generate_aes(LABEL=b"card-1")
        slot = user.list_tokens().tokens[0].slot

        def explain(action, *options):
            query = ["client/app", "--token", "shared", "--source", "127.0.0.1"]
            query += ["--action", action, *options]
            return json.loads(cluster.run("policy", "explain", "--json", *query))

        self.assertEqual(explain("encrypt", "--class", "card")["decision"], "allow")
        self.assert_ok(user.encrypt(card, GCM_NEW_IV))

        # A label supplies the key's class.
        by_label = "policy explain client/app --token shared --key card-1 --json --action".split()
        for action, rule in ("destroy", "keep"), ("create", "own"):
            self.assertEqual(json.loads(cluster.run(*by_label, action))["rule"], rule)

        for explanation, reply, rule in [
            (explain("encrypt"), user.encrypt(plain), "default-deny"),
            (explain("destroy", "--class", "card"), user.destroy(card), "keep"),
            (explain("delete-token"), user.init_token("shared", slot), "keep"),
        ]:
            self.assertEqual((explanation["decision"], explanation["rule"]), ("deny", rule))
            self.assertEqual(reply.rule, rule)
