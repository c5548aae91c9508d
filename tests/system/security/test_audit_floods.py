# SPDX-License-Identifier: Apache-2.0
"""No identity can fill the audit log with requests that achieve nothing, or hide among them."""

import os
import time

from fixture import ClusterTest, is_ok, mechanism, wait_until

POLICY = """
format: 1
classes:
  cards: {label: card-*}
rules:
  - {id: admins, who: [operator/*, officer/*, auditor/*], allow: all}
  - {id: work, who: [client/app, client/other], allow: all}
  - {id: no-cards, who: client/other, forbid: all, class: cards}
"""


class Floods(ClusterTest):
    def start(self, sections=""):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token()
        self.cluster.apply_policy(POLICY + sections)
        self.key = self.user.generate_aes(LABEL=b"card-1")

    def records_of(self, who):
        """Returns the individual records and the summaries."""
        self.cluster.stop()
        records = [r for r in self.cluster.servers[0].audit_records() if who in r["identity"]]
        return [r for r in records if "count" not in r], [r for r in records if "count" in r]

    def use_unknown_key(self, client, **fields):
        use = {"operation": "ENCRYPT", "key": {"id": os.urandom(16)}, "data": bytes(16)}
        return client.call_once(use=use | {"mechanism": mechanism("AES_ECB")}, **fields)

    def test_reads_beyond_the_budget_are_counted(self):
        self.start()
        auditor = self.cluster.auditor()
        for i in range(600):
            self.assert_ok(auditor.call(audit_read={"server": 1, "filter": {"token": str(i)}}))

        single, summaries = self.records_of("auditor/auditor")
        self.assertLess(len(single), 210)
        self.assertEqual(len(single) + sum(record["count"] for record in summaries), 600)

    def test_a_revoked_certificate_leaves_few_records(self):
        self.start()
        officer = self.cluster.directory / "officer.conf"
        self.cluster.connect("client/other").list_tokens()
        self.cluster.run("identity", "revoke", "client/other", "--yes", config=officer)
        for _ in range(60):
            self.use_unknown_key(self.cluster.connect("client/other"), token=os.urandom(16))

        single, summaries = self.records_of("client/other")
        self.assertEqual([record["rule"] for record in single], ["revoked"] * 10)
        self.assertEqual({(r["op"], r["rule"]) for r in summaries}, {("*", "revoked")})
        self.assertEqual(sum(record["count"] for record in summaries), 50)

    def test_a_blocked_identity_leaves_few_records_whatever_it_sends(self):
        self.start("alerts: [{id: probing, when: denials, rate: 1/d, block: true}]\n")
        other = self.cluster.connect("client/other", self.user.token)
        for _ in range(100):
            other.call_once(alert_list={})
            other.call_once(client_register={})
            other.call_once(use={"operation": "ENCRYPT"})

        single, summaries = self.records_of("client/other")
        self.assertLess(len(single), 40)
        self.assertEqual({record["op"] for record in summaries}, {"*"})

    def test_a_long_flood_of_refusals_is_summarized_each_minute(self):
        self.start()
        keys = [self.user.generate_aes(LABEL=b"card-2") for _ in range(16)]
        other = self.cluster.connect("client/other", self.user.token).login()
        for _ in range(6):
            for key in keys * 12:
                self.assert_refused(other.encrypt(key), "ACTION_PROHIBITED")
            time.sleep(1)  # the limit for each second starts again

        single, summaries = self.records_of("client/other")
        denials = [record for record in single + summaries if record.get("denied")]
        self.assertLess(len(denials), 560)
        self.assertEqual(sum(record.get("count", 1) for record in denials), 6 * 12 * 16)

    def test_only_an_identity_that_is_allowed_something_can_keep_registering(self):
        self.start()
        nobody = self.cluster.connect("client/nobody")
        self.assertLess(sum(is_ok(nobody.call(client_register={})) for _ in range(120)), 105)
        self.assert_refused(nobody.call(client_register={}), "ACTION_PROHIBITED", "nothing")

        for client in (self.user, self.cluster.operator()):
            for _ in range(120):
                self.assert_ok(client.call(client_register={}))

    def test_general_limits_and_alerts_count_the_use_of_session_keys(self):
        self.start()
        key = self.user.generate_aes(TOKEN=False)
        self.cluster.apply_policy(
            POLICY
            + "rate_limits: [{id: volume, who: client/*, rate: 5/d},"
            + " {id: narrow, action: [encrypt], rate: 1/d}]\n"
            + "alerts: [{id: busy, when: rate, who: client/*, rate: 3/d}]\n"
        )

        for _ in range(5):
            self.assert_ok(self.user.encrypt(key))
        wait_until(lambda: "busy" in self.cluster.run("alerts", "list"), "the alert is raised")
        self.assert_refused(self.user.encrypt(key), "FUNCTION_FAILED", "volume")
        self.assert_refused(self.user.call(client_register={}), "FUNCTION_FAILED", "volume")

    def test_a_denial_of_a_hidden_key_is_complete_despite_other_refusals(self):
        self.start()
        other = self.cluster.connect("client/other", self.user.token).login()
        nobody = self.cluster.connect("client/nobody", self.user.token)
        for client in (other, nobody):
            for _ in range(40):
                client.call_once(alert_list={}, token=os.urandom(16))
                self.use_unknown_key(client)
            self.assertFalse(is_ok(client.encrypt(self.key)))

        for who, rule in (("client/other", "no-cards"), ("client/nobody", "default-deny")):
            single, _ = self.records_of(who)
            record = single[-1]
            self.assertEqual((record["rule"], record["token_label"]), (rule, "shared"))
            self.assertEqual(record["objects"][0]["label"], "card-1")
            self.assertEqual(record["objects"][0]["class"], "cards")
