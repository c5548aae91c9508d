# SPDX-License-Identifier: Apache-2.0
"""The policy's rules decide every request, and each decision names its rule."""

import datetime

from fixture import READABLE, TEST_POLICY, USER_PIN, ClusterTest, attribute, ck, is_ok, made
from fixture import mechanism, wait_until
from fixture.application import Application
from fixture.clock import HOUR, Clock

NOT_PERMITTED = "KEY_FUNCTION_NOT_PERMITTED"


def policy(*rules):
    return TEST_POLICY + "".join(f"  - {{{rule}}}\n" for rule in rules)


def ecdh(client, private, public):
    mech = mechanism("ECDH1_DERIVE", kdf=ck.CKD_NULL, public_data=attribute(public, "EC_POINT"))
    return client.derive(private, mech)


class Rules(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.owner = self.cluster.new_token("web")
        self.public, self.key = self.owner.generate_ec(DERIVE=True)

    def allow(self, *rules):
        self.cluster.apply_policy(policy(*rules))

    def web(self):
        return self.cluster.connect("client/web", self.owner.token).login()

    def test_a_rule_allows_its_actions_and_no_others(self):
        secret = self.owner.generate_aes(**READABLE)
        data = made(self.owner.create(CLASS=ck.CKO_DATA, TOKEN=True, PRIVATE=True, VALUE=b"x"))
        self.allow("id: serve, who: client/web, allow: [sign], token: web")
        web = self.web()

        tokens = web.list_tokens()
        self.assertEqual(([token.label for token in tokens.tokens], tokens.free_slot), (["web"], 0))
        self.assertEqual(len(web.find().objects.objects), 4)
        self.assert_ok(web.get(self.public))
        self.assert_ok(web.sign(self.key))

        for reply, rv, action in [
            (web.encrypt(secret), NOT_PERMITTED, "encrypt"),
            (ecdh(web, self.key, self.public), NOT_PERMITTED, "derive"),
            (web.get(secret), NOT_PERMITTED, "export"),
            (web.get(data), NOT_PERMITTED, "export"),
            (web.get(made(web.copy(secret, TOKEN=False))), NOT_PERMITTED, "export"),
            (web.copy(secret), "ACTION_PROHIBITED", "create"),
            (web.set(self.key, LABEL=b"x"), "ACTION_PROHIBITED", "modify"),
            (web.destroy(self.public), "ACTION_PROHIBITED", "destroy"),
            (web.init_token("web", web.token.slot), "ACTION_PROHIBITED", "delete-token"),
        ]:
            self.assert_refused(reply, rv, f"the action {action}", rule="default-deny")

        records = self.cluster.final_audit_records("use.sign")
        records += self.cluster.final_audit_records("use.encrypt")
        self.assertEqual([record["rule"] for record in records], ["serve", "default-deny"])

    def test_session_keys_need_no_rule_of_their_own(self):
        self.allow("id: serve, who: client/web, allow: [sign], token: web")
        web = self.web()
        public, temporary = web.generate_ec({"TOKEN": False}, TOKEN=False, DERIVE=True)

        self.assert_ok(web.get(made(ecdh(web, temporary, self.public))))
        self.assert_refused(web.copy(temporary, TOKEN=True), "ACTION_PROHIBITED", "import")

        self.allow("id: agree, who: client/web, allow: [derive], token: web")
        agreed = made(ecdh(web, self.key, public))
        self.assert_ok(web.get(agreed))

        self.allow(
            "id: agree, who: client/web, allow: [derive], token: web",
            "id: keep, who: anyone, forbid: [export]",
        )
        self.assert_refused(web.get(agreed), NOT_PERMITTED, rule="keep")

    def test_an_owner_can_be_shut_out_of_its_token(self):
        self.assert_ok(self.owner.sign(self.key))
        slot = self.owner.list_tokens().free_slot
        self.allow("id: stolen, who: client/app, forbid: all")

        tokens = self.owner.list_tokens()
        self.assertEqual((len(tokens.tokens), tokens.free_slot), (0, 0))
        for reply in [
            self.owner.sign(self.key),
            self.owner.destroy(self.public),
            self.owner.try_pin(USER_PIN),
        ]:
            self.assert_refused(reply, "TOKEN_NOT_PRESENT", rule="stolen")
        self.assert_refused(self.owner.init_token("web", self.owner.token.slot), "SLOT_ID_INVALID")
        self.assert_refused(self.owner.init_token("new", slot), "ARGUMENTS_BAD", rule="stolen")

        self.allow()
        self.assert_ok(self.owner.sign(self.key))

    def test_rules_narrow_administrative_roles(self):
        operator = self.cluster.operator(self.owner.token)
        self.allow(
            "id: no-suspend, who: operator/*, forbid: [suspend], token: web",
            "id: no-status, who: auditor/*, forbid: [inspect]",
        )

        reply = operator.set_state("KEY_SUSPENDED", self.key)
        self.assert_refused(reply, "ACTION_PROHIBITED", rule="no-suspend")
        self.assert_ok(self.cluster.officer(operator.token).set_state("KEY_SUSPENDED", self.key))

        reply = self.cluster.auditor().call(cluster_status={})
        self.assert_refused(reply, "ACTION_PROHIBITED", rule="no-status")
        self.assert_ok(operator.call(cluster_status={}))

    def test_a_label_can_be_reserved(self):
        self.allow(
            "id: pay, who: client/pay, allow: all, token: pay, owner_only: true",
            "id: reserved, who: client/*, except: client/pay, forbid: [create-token], token: pay",
        )
        pay = self.cluster.connect("client/pay")

        for label, slot in [("pay", None), ("pay  ", None), ("pay", self.owner.token.slot)]:
            self.assert_refused(self.owner.init_token(label, slot), "ARGUMENTS_BAD", "reserved")
        self.assert_refused(pay.init_token("other"), "ARGUMENTS_BAD", rule="default-deny")
        self.assert_ok(pay.init_token("pay"))

    def test_changing_a_pin_needs_its_own_permission(self):
        change = {"user_type": ck.CKU_USER, "old_pin": USER_PIN, "new_pin": b"another pin"}
        self.allow("id: serve, who: client/web, allow: [sign], token: web")
        web = self.web()

        for reply in [web.call(pin_set=change), web.as_so().call(pin_init={"pin": b"another"})]:
            self.assert_refused(reply, "TOKEN_WRITE_PROTECTED", "set-pin", rule="default-deny")
        self.assert_ok(self.owner.sign(self.key))

        self.allow("id: serve, who: client/web, allow: [set-pin], token: web")
        self.assert_ok(web.call(pin_set=change))

    def test_source_networks(self):
        rule = "id: serve, who: client/web, allow: [sign], token: web, from: [%s]"

        self.allow(rule % "127.0.0.0/8")
        web = self.web()
        self.assert_ok(web.sign(self.key))

        self.allow(rule % "192.0.2.0/24")
        self.assert_refused(web.sign(self.key), "TOKEN_NOT_PRESENT", rule="default-deny")

    def test_a_running_application_follows_the_policy(self):
        application = Application(self.cluster, log_level="warn")
        self.addCleanup(application.close)
        application.run("login", "generate-pair", "sign")

        self.assertFalse(application.succeeds("sign-sha1"))
        self.assertRegex(application.log(), r"sha1-signatures \(.*rule algorithms.allow\)")

        self.allow("id: pause, who: client/app, forbid: all")
        self.assertFalse(application.succeeds("sign"))
        self.assertIn(", rule pause)", application.log())

        self.cluster.apply_policy(policy() + "algorithms: {allow: [default, sha1-signatures]}\n")
        application.run("sign", "sign-sha1")


class Time(ClusterTest):
    def test_hours_and_end_dates(self):
        cluster = self.start_cluster()
        owner = cluster.new_token("web")
        key = owner.generate_aes(ALLOWED_MECHANISMS=ck.CKM_AES_ECB)
        _, signing_key = owner.generate_ec()

        now = datetime.datetime.now(datetime.timezone.utc)
        end = (now + datetime.timedelta(hours=3)).strftime("%Y-%m-%dT%H:%M:%SZ")
        hours = f"{(now.hour + 23) % 24:02}-{(now.hour + 1) % 24 + 1:02}"
        cluster.apply_policy(
            policy(
                "id: verify, who: client/web, allow: [verify], token: web",
                f"id: shift, who: client/web, allow: [encrypt], hours: Mon-Sun {hours} UTC",
                f"id: case, who: client/web, allow: [sign], until: {end}, reason: inquiry",
            )
        )

        clock = Clock(cluster.servers[0])
        cluster.restart()
        web = cluster.connect("client/web", owner.token).login()
        self.assert_ok(web.encrypt(key))
        self.assert_ok(web.sign(signing_key))

        clock.set_offset(4 * HOUR)
        wait_until(lambda: not is_ok(web.encrypt(key)), "the server has the new time")
        self.assert_refused(web.encrypt(key), NOT_PERMITTED, rule="default-deny")
        self.assert_refused(web.sign(signing_key), NOT_PERMITTED, rule="default-deny")
