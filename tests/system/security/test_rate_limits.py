# SPDX-License-Identifier: Apache-2.0
"""The policy's rate limits, and the maximum age of a login."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from fixture import USER_PIN, ClusterTest, ck, is_ok, mechanism, outcome, reference
from fixture import template, wait_until, wire
from fixture.application import Application
from fixture.clock import HOUR, Clock

POLICY = """
format: 1
rules:
  - {id: govern, who: officer/*, allow: [policy, inspect]}
  - {id: inspect, who: operator/*, allow: [inspect]}
  - {id: work, who: client/*, allow: [use, create, import, create-token, set-pin]}
"""


class RateLimits(ClusterTest):
    def start(self, *limits):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token()
        self.key = self.user.generate_aes(ALLOWED_MECHANISMS=ck.CKM_AES_ECB)
        self.apply(*limits)

    def apply(self, *limits):
        self.cluster.apply_policy(POLICY + f"rate_limits: [{', '.join(limits)}]\n")

    def batch(self, n, operation, key, mech, data):
        """Returns the outcomes of `n` equal requests in one batch."""
        use = {"operation": operation, "key": reference(key), "mechanism": mech, "data": data}
        member = self.user.request(use=use).SerializeToString()
        replies = self.assert_ok(self.user.call(batch={"messages": [member] * n})).batch.messages
        return Counter(outcome(wire.Reply.FromString(reply)) for reply in replies)

    def test_a_limit_counts_each_request_of_an_identity_once(self):
        self.start(
            "{id: slow-down, who: client/*, action: [encrypt], rate: 5/d}",
            "{id: few-keys, who: client/*, action: [create], rate: 2/d}",
        )

        outcomes = self.batch(8, "ENCRYPT", self.key, mechanism("AES_ECB"), bytes(16))
        self.assertEqual(outcomes, {"OK": 5, "FUNCTION_FAILED": 3})
        self.assert_refused(
            self.user.clone().encrypt(self.key), "FUNCTION_FAILED", rule="slow-down"
        )
        self.assert_ok(self.user.use("DECRYPT", self.key, mechanism("AES_ECB"), bytes(16)))
        other = self.cluster.connect("client/other", self.user.token).login()
        self.assert_ok(other.encrypt(self.key))

        data = template(CLASS=ck.CKO_DATA, TOKEN=True)
        change = self.user.request(object_create={"template": data})
        for _ in range(3):
            self.assert_ok(self.user.submit(change))

        application = Application(self.cluster, log_level="warn")
        self.addCleanup(application.close)
        application.run("login", "generate")
        self.assertFalse(application.succeeds("generate"))
        self.assertRegex(application.log(), r"limit of 2 in 1d; try again later .*rule few-keys\)")

        rules = [record.get("rule") for record in self.cluster.final_audit_records("use.encrypt")]
        self.assertEqual(rules.count("slow-down"), 4)

    def test_slow_operations_are_counted_exactly(self):
        self.start("{id: few, action: [sign], rate: 10/d}")
        _, private = self.user.generate_rsa({"MODULUS_BITS": 3072})
        rsa = mechanism("RSA_PKCS")
        clients = [self.user.clone() for _ in range(16)]

        self.assertEqual(self.batch(8, "SIGN", private, rsa, bytes(32)), {"BUSY": 8})
        with ThreadPoolExecutor(len(clients)) as pool:
            outcomes = Counter(pool.map(lambda c: outcome(c.sign(private, rsa)), clients))
        self.assertEqual(outcomes, {"OK": 10, "FUNCTION_FAILED": 6})

    def test_a_refused_request_counts_against_no_limit(self):
        self.start(
            "{id: wide, action: [use], rate: 3/d}", "{id: narrow, action: [encrypt], rate: 1/d}"
        )

        outcomes = self.batch(8, "ENCRYPT", self.key, mechanism("AES_ECB"), bytes(16))
        self.assertEqual(outcomes, {"OK": 1, "FUNCTION_FAILED": 7})
        outcomes = self.batch(8, "DECRYPT", self.key, mechanism("AES_ECB"), bytes(16))
        self.assertEqual(outcomes, {"OK": 2, "FUNCTION_FAILED": 6})

    def test_the_officers_can_always_change_a_limit_and_it_ends_with_time(self):
        self.start("{id: all, rate: 1/d}")
        for token in ("a", "b"):
            self.apply("{id: all, rate: 1/d}", f"{{id: other, token: {token}, rate: 1/d}}")
        self.apply("{id: all, rate: 1/s}")

        wait_until(lambda: not is_ok(self.user.encrypt(self.key)), "the limit is reached")
        wait_until(lambda: is_ok(self.user.encrypt(self.key)), "the limit allows more")


class LoginAge(ClusterTest):
    def test_nothing_but_a_new_login_extends_the_maximum_age(self):
        cluster = self.start_cluster()
        clock = Clock(cluster.servers[0])
        cluster.restart()
        max_age = "tokens: [{token: shared, login_max_age: 12h}]\n"
        cluster.apply_policy(POLICY + max_age)
        user = cluster.new_token()
        application = Application(cluster, log_level="warn")
        self.addCleanup(application.close)
        unlimited = cluster.new_token("unlimited")
        key, other_key = user.generate_aes(), unlimited.generate_aes()

        clock.advance_cluster(11 * HOUR, unlimited)
        change = {"user_type": ck.CKU_USER, "old_pin": USER_PIN, "new_pin": USER_PIN}
        user.ticket = self.assert_ok(user.clone().call(pin_set=change)).login.ticket
        self.assert_ok(user.encrypt(key))
        application.run("login", "generate")

        clock.advance_cluster(13 * HOUR, unlimited)
        self.assert_refused(user.encrypt(key), "USER_NOT_LOGGED_IN", "login_max_age")
        self.assert_ok(unlimited.encrypt(other_key))
        self.assert_ok(user.login().encrypt(key))
        application.run("generate")

        clock.advance_cluster(24 * HOUR, unlimited)
        self.assertFalse(application.succeeds("generate"))
        self.assertIn("login_max_age", application.log())
        application.run("login", "generate")
