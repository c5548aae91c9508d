# SPDX-License-Identifier: Apache-2.0
"""`keymoot policy draft`, and the losses that `policy apply` and `rollback` show."""

import json

from fixture import READABLE, ClusterTest, attribute, ck, made, mechanism, reference, wait_until
from fixture.backup import restore, take_backup
from fixture.production_case import SAMPLE, ProductionCase
from fixture.remedy import advised

ADMINISTRATORS = """\
format: 1
rules:
  - {id: admins, who: [officer/*, operator/*, auditor/*], allow: all}
"""
EVERYTHING = ADMINISTRATORS + "  - {id: apps, who: client/*, allow: all}\n"
DENIED = "KEY_FUNCTION_NOT_PERMITTED"


class Commands:
    def command(self, *arguments, text=None, who="officer/officer"):
        path = self.cluster.directory / "new.yaml"
        path.write_text(text or "")
        file = [path] if text else []
        return self.cluster.keymoot("policy", *arguments, *file, config=self.cluster.config(who))

    def draft(self, **options):
        process = self.command("draft", **options)
        self.assertEqual(process.returncode, 0, process.stdout + process.stderr)
        return process

    def losses(self, text, **options):
        process = self.command("apply", "--dry-run", "--json", "--since=1d", text=text, **options)
        return {
            (each["identity"], each["token"], each["all"] or each["actions"], each["rule"])
            for each in json.loads(process.stdout)["losses"]
        }

    def wait_until_listed(self, who):
        wait_until(lambda: who in self.cluster.run("identity", "list"), f"{who} is listed")


class Draft(Commands, ClusterTest):
    def test_recorded_use_goes_on_and_other_use_ends(self):
        self.cluster = self.start_cluster(hsm=True, audit="each")
        self.command("rollback", "0", "--yes")
        user = self.cluster.new_token()
        public, private = user.generate_ec(SIGN=True)
        cipher = user.generate_aes(ENCRYPT=True, DECRYPT=True)

        def work():
            self.assert_ok(user.login().sign(private))
            self.assert_ok(user.encrypt(cipher))  # ECB also counts as decrypting
            self.assertIn(public.id, [each.id for each in user.find().objects.objects])

        work()
        user.get(private)
        text = self.draft().stdout
        self.assertIn("[sign, encrypt, decrypt, create, create-token, set-pin]", text)
        self.assertEqual(self.losses(text), set())
        self.cluster.apply_policy(text)

        work()
        self.assert_refused(user.destroy(cipher), "ACTION_PROHIBITED")
        officer = self.cluster.officer(user.token)
        self.assert_ok(officer.rotate(cipher, "STAGED"))
        self.assert_ok(officer.promote(cipher, 2))
        keys = user.find(KEY_TYPE=ck.CKK_AES).objects.objects
        self.assert_ok(user.encrypt(next(key for key in keys if key.id != cipher.id)))
        self.assertEqual(self.draft().stdout, text)

    def test_a_draft_grants_nothing_for_denials_implied_actions_or_labels(self):
        rule = "- id: wide\n  who: anyone\n  # note\n  allow: all\n  from:\n  - 127.0.0.0/8\n"
        rest = "- {id: keep, who: client/other, forbid: sign}\ntests:\n"
        rest += "- {who: client/rare, action: wrap, token: t, from: 127.0.0.1, expect: allow}\n"
        self.cluster = self.start_cluster(policy="format: 1\nrules:\n" + rule + rest, audit="each")
        owner = self.cluster.new_token()
        public, private = owner.generate_ec(DERIVE=True)
        cipher = owner.generate_aes(ENCRYPT=True, DECRYPT=True)
        other, reader, thief = (
            self.cluster.connect(f"client/{name}", owner.token).login()
            for name in ("other", "reader", "thief")
        )
        ecdh = mechanism("ECDH1_DERIVE", kdf=ck.CKD_NULL, public_data=attribute(public, "EC_POINT"))
        readable = {"TOKEN": False, "SENSITIVE": False, "EXTRACTABLE": True}

        def agree():
            kind = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE_LEN": 32}
            secret = made(other.derive(private, ecdh, **kind, **readable))
            self.assertTrue(attribute(made(other.get(secret)), "VALUE"))

        agree()
        self.assert_refused(other.sign(private), DENIED)
        self.assert_ok(other.set(cipher, DECRYPT=False))  # counts as destroying it
        self.assert_ok(thief.destroy(cipher))
        self.assert_ok(self.cluster.officer().call(identity_revoke={"who": "client/thief"}))

        star, injected, _ = (
            self.cluster.new_token(label, "client/rival")
            for label in ("*", "a', allow: all} #\"\\é", "\uffff")
        )
        keys = [each.generate_aes() for each in (star, injected)]

        process = self.draft()
        self.assertIn("gets no rule for the token '*'", process.stderr)
        self.assertIn("no action of client/reader", process.stderr)
        self.assertIn("from: ['127.0.0.0/8'],\n   allow: [derive, modify]}", process.stdout)
        self.assertTrue(process.stdout.endswith(rest))
        self.assertNotIn("thief", process.stdout)
        self.assertEqual({each[1] for each in self.losses(process.stdout)}, {"*", "\uffff"})
        self.cluster.apply_policy(process.stdout)

        agree()
        self.assertTrue(reader.find(CLASS=ck.CKO_PUBLIC_KEY).objects.objects)
        self.assertEqual([each.id for each in star.list_tokens().tokens], [injected.token.id])
        self.assert_refused(injected.encrypt(keys[1]), DENIED)

    def test_macs_in_the_module_count_as_uses(self):
        self.cluster = self.start_cluster(policy=EVERYTHING, audit="each")
        user = self.cluster.new_token()
        source = user.import_secret(bytes(32), KEY_TYPE=ck.CKK_GENERIC_SECRET, **READABLE)
        key = made(user.copy(source, TOKEN=False))

        request = {"key": reference(key), "local_use_mechanism": ck.CKM_SHA256_HMAC}
        self.assert_ok(user.call(object_get=request))
        self.assertIn("allow: [sign, verify, ", self.draft().stdout)

    def test_a_derivation_gets_export_only_if_it_needs_it(self):
        self.cluster = self.start_cluster(policy=EVERYTHING, audit="each")
        owner = self.cluster.new_token()
        readable = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_GENERIC_SECRET}
        readable |= {"SENSITIVE": False, "EXTRACTABLE": True}

        # HMAC replaces a key that is longer than a block with its hash, which thus reveals it.
        keys = {n: owner.import_secret(b"k" * n, DERIVE=True, **readable) for n in (32, 100)}
        hashing = mechanism("SHA256_KEY_DERIVATION")

        def work():
            for length, key in keys.items():
                client = self.cluster.connect(f"client/bytes-{length}", owner.token).login()
                secret = made(client.derive(key, hashing, TOKEN=False, VALUE_LEN=32, **readable))
                self.assertTrue(attribute(made(client.get(secret)), "VALUE"))

        work()
        text = self.draft().stdout
        self.assertRegex(text, r"client/bytes-32, .*\s+allow: \[derive\]")
        self.assertRegex(text, r"client/bytes-100, .*\s+allow: \[derive, export\]")
        self.assertEqual(self.losses(text), set())
        self.cluster.apply_policy(text)
        work()

    def test_an_idle_token_and_a_restore_are_named(self):
        self.cluster = self.start_cluster(policy=EVERYTHING, audit="each")
        self.cluster.new_token("busy").generate_aes()
        self.cluster.new_token("idle")
        self.wait_until_listed("client/app")
        before = self.draft().stderr

        restore(self.cluster, take_backup(self.cluster))
        self.cluster.wait_until_serving(self.cluster.servers[0])
        after = self.command("draft")
        self.assertEqual(after.returncode, 3, before + after.stdout + after.stderr)
        self.assertRegex(after.stdout, "INCOMPLETE: .* restore")
        diff = self.command("apply", "--dry-run", "--since", "1d", text=after.stdout)
        self.assertIn("before a restore", diff.stderr)

        self.assertIn("no recorded key use in token 'idle'", before)
        self.assertNotIn("busy", before)


class Production(Commands, ProductionCase):
    def test_a_written_policy_is_kept(self):
        self.deploy("web", "deploy")
        process = self.draft(who="auditor/auditor")
        self.assertEqual(process.stdout.partition("\n")[2], self.policy.decode())
        self.assertIn("checkout is kept, but the records show no use of: encrypt", process.stderr)


class Losses(Commands, ClusterTest):
    def test_the_warning_comes_before_the_change(self):
        self.cluster = self.start_cluster(policy=EVERYTHING, audit="each")
        user = self.cluster.new_token()
        _, key = user.generate_ec(LABEL=b"tls-1")
        self.assert_ok(user.sign(key))
        self.cluster.connect("client/other").list_tokens()  # has no record
        self.wait_until_listed("client/other")
        self.wait_until_listed("officer/officer")

        sample = SAMPLE.replace("cluster: prod\n", "").partition("approvers:")[0]
        for options in ([], ["--dry-run"]):
            message = self.command("apply", *options, text=sample, who="officer/ana").stderr
            for who in ("client/app", "client/other", "officer/officer", "unseen officer"):
                self.assertRegex(message, rf"(?s){who} loses all access.*othing was changed")
            self.assertNotRegex(message, "officer/ana|operator")

        trial = advised(message, "policy apply", FILE=self.cluster.directory / "new.yaml")
        self.cluster.run(*trial, config=self.cluster.config("officer/ana"))
        self.assert_ok(user.sign(key))

        signing = ("client/app", "shared", "sign", "new")
        classes = "classes: {tls: {label: tls-*}, other: {}}\n"
        for condition, expected in {
            "class: tls": {signing},
            "class: other": set(),
            "from: 127.0.0.0/8": {signing},
            "from: 192.0.2.0/24": set(),
        }.items():
            rule = "  - {id: new, who: anyone, forbid: [sign, decrypt], %s}\n" % condition
            self.assertEqual(self.losses(EVERYTHING + rule + classes), expected, condition)

        message = self.command("rollback", "0", "--dry-run").stderr
        self.assertIn("client/other loses", message)
        self.assertNotIn("FILE", message)

    def test_an_unused_right_in_some_tokens_counts(self):
        base = ADMINISTRATORS.replace("operator/*, ", "")
        base += "  - {id: status, who: operator/*, allow: inspect}\n"
        policy = base + "  - {id: stop, who: operator/*, allow: suspend, token: prod-*}\n"
        forbid = "  - {id: new, who: anyone, forbid: suspend, token: prod-1}\n"
        self.cluster = self.start_cluster(policy=policy)

        who = "any new or unseen operator"
        self.assertIn((who, "prod-*", "suspend", "default-deny"), self.losses(base))
        self.assertIn((who, "prod-1", "suspend", "new"), self.losses(policy + forbid))

    def test_missing_records_are_named_and_stop_no_change(self):
        unreadable = EVERYTHING + "  - {id: blind, who: anyone, forbid: audit}\n"
        self.cluster = self.start_cluster(3, policy=unreadable)
        self.cluster.new_token()
        self.wait_until_listed("client/app")

        def check(text, cause):
            draft = self.command("draft")
            self.assertEqual(draft.returncode, 3, draft.stderr)
            self.assertIn(f"INCOMPLETE: {cause}", draft.stdout)

            process = self.command("apply", "--yes", *self.cluster.replacing_policy(), text=text)
            self.assertEqual(process.returncode, 0, process.stderr)
            self.assertIn("not all losses may be known", process.stderr)
            return process.stderr

        self.assertIn("client/app loses", check(ADMINISTRATORS, "the audit log could not be read"))

        leader = self.cluster.leader()
        next(each for each in self.cluster.servers if each is not leader).kill()
        self.assertNotIn("take away nothing", check(EVERYTHING, ""))
