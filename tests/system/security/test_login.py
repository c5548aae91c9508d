# SPDX-License-Identifier: Apache-2.0
"""PINs, tickets, and replays of changes."""

from fixture import SO_PIN, TEST_POLICY, USER_PIN, ClusterTest, ck, is_ok, made, outcome
from fixture import single_bit_errors
from fixture import template, wait_until

PIN_ATTEMPTS_MAX = 10


class Logins(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(policy=TEST_POLICY)
        self.user = self.cluster.new_token()
        self.other = self.cluster.connect("client/other", self.user.token)

    def test_every_byte_of_a_ticket_is_authenticated(self):
        self.assert_ok(self.user.call(object_find={}))

        for ticket in single_bit_errors(self.user.ticket):
            reply = self.user.call(object_find={}, ticket=ticket)
            self.assert_refused(reply, "USER_NOT_LOGGED_IN")
            self.assertTrue(reply.has_login_ended)

    def test_a_ticket_ends_with_a_new_pin(self):
        self.assert_ok(self.user.call(object_find={}))
        self.assert_ok(self.user.as_so().call(pin_init={"pin": USER_PIN}))
        self.assert_refused(self.user.call(object_find={}), "USER_NOT_LOGGED_IN")

    def test_a_ticket_ends_when_the_token_is_reinitialized(self):
        self.assert_ok(self.user.call(object_find={}))
        self.assert_ok(self.user.init_token("shared", self.user.token.slot))
        self.assert_refused(self.user.call(object_find={}), "USER_NOT_LOGGED_IN")

    def test_only_the_so_resets_the_user_pin(self):
        for client in (self.user, self.other):
            self.assert_refused(client.call(pin_init={"pin": b"new pin"}), "USER_NOT_LOGGED_IN")
        self.assert_ok(self.user.as_so().call(pin_init={"pin": b"new pin"}))

    def test_wrong_pins_lock_out_only_the_guessing_identity(self):
        # Reusing the attempt id must not make different guesses count as one.
        request = self.other.login_request(b"")
        for number in range(PIN_ATTEMPTS_MAX):
            request.login.pin = b"guess %d" % number
            self.assertFalse(is_ok(self.other.submit(request)))

        pin_set = {"user_type": ck.CKU_USER, "old_pin": USER_PIN, "new_pin": USER_PIN}
        self.assert_refused(self.other.try_pin(USER_PIN), "PIN_LOCKED")
        self.assert_refused(self.other.call(pin_set=pin_set), "PIN_LOCKED")
        self.assert_ok(self.user.try_pin(USER_PIN))

        # Otherwise it could search without limit for a typo that the real application has made.
        request.login.pin = b"guess 0"
        self.assert_refused(self.other.submit(request), "PIN_LOCKED")

    def test_a_replayed_pin_change_gives_no_ticket_for_a_later_pin(self):
        for user_type, pin in ((ck.CKU_USER, USER_PIN), (ck.CKU_SO, SO_PIN)):
            with self.subTest(user_type=user_type):
                attacker = self.other.login(pin, user_type)
                body = {"user_type": user_type, "old_pin": pin, "new_pin": pin}
                request = attacker.request(pin_set=body)
                self.assert_ok(attacker.submit(request))

                # A client that lost the first reply gets its new ticket from a retry.
                ticket = self.assert_ok(attacker.submit(request)).login.ticket
                self.assert_ok(attacker.call(object_find={}, ticket=ticket))

                self.assert_ok(self.user.call(pin_set=body | {"new_pin": b"secret"}, ticket=None))

                for presented in (attacker.ticket, ticket):
                    request.ticket = presented
                    replayed = attacker.submit(request).login.ticket or presented
                    reply = attacker.call(object_find={}, ticket=replayed)
                    self.assert_refused(reply, "USER_NOT_LOGGED_IN")

    def test_a_replayed_change_shows_no_private_object_without_a_login(self):
        attacker = self.other.login()
        data = template(CLASS=ck.CKO_DATA, TOKEN=True, PRIVATE=True)
        request = attacker.request(object_create={"template": data})
        obj = made(attacker.submit(request))
        self.assertEqual(made(attacker.submit(request)).id, obj.id)

        self.assert_ok(self.user.as_so().call(pin_init={"pin": b"secret"}))
        self.assert_ok(self.user.login(b"secret").set(obj, LABEL=b"confidential"))

        for presented in (attacker.ticket, b""):
            request.ticket = presented
            self.assertNotIn(b"confidential", attacker.submit(request).SerializeToString())

    def test_a_change_session_is_bound_to_its_identity(self):
        data = template(CLASS=ck.CKO_DATA, TOKEN=True, PRIVATE=False)
        request = self.user.request(object_create={"template": data}, ticket=None)

        self.assert_refused(self.other.submit(request), "FUNCTION_REJECTED")
        self.assert_ok(self.user.submit(request))
        self.assert_refused(self.other.submit(request), "FUNCTION_REJECTED")


class StalePins(ClusterTest):
    def test_a_repeated_pin_counts_once_on_all_servers_and_after_a_restart(self):
        cluster = self.start_cluster(size=3, policy=TEST_POLICY)
        user = cluster.new_token()
        self.assert_ok(user.as_so().call(pin_init={"pin": b"new pin"}))

        def repeat_stale_pin():
            for server in cluster.servers:
                replica = cluster.connect("client/app", user.token, server=server)
                replica.list_tokens()
                for _ in range(PIN_ATTEMPTS_MAX):
                    self.assert_refused(replica.try_pin(USER_PIN), "PIN_INCORRECT")

        repeat_stale_pin()
        cluster.restart()
        repeat_stale_pin()

        (token,) = cluster.officer().list_tokens().tokens
        self.assertEqual([entry.failed for entry in token.pin_failures], [1])
        self.assert_ok(cluster.connect("client/app", user.token).try_pin(b"new pin"))


class PendingAttempts(ClusterTest):
    def test_a_wrong_pin_counts_before_it_is_committed(self):
        # The leader's lease has to outlast the second for which it waits for a commit.
        cluster = self.start_cluster(size=3, initial_election_ms=3000, policy=TEST_POLICY)
        attacker = cluster.new_token(server=cluster.leader())
        for number in range(PIN_ATTEMPTS_MAX - 1):
            self.assert_refused(attacker.try_pin(b"guess %d" % number), "PIN_INCORRECT")

        def guess(pin):
            return outcome(attacker.exchange(attacker.login_request(pin, timeout_ms=500)))

        def try_right_pin_while_last_guess_is_pending():
            attacker.list_tokens()  # waits until the server has a lease
            with cluster.commits_stalled(attacker.server):
                # Any other verdict means that the server did not compare the guess.
                return guess(b"last guess") == "UNDECIDED" and guess(USER_PIN)

        result = wait_until(try_right_pin_while_last_guess_is_pending, "a guess is pending")
        self.assertNotEqual(result, "OK", "logged in after the last permitted guess")

        self.assert_refused(attacker.try_pin(USER_PIN), "PIN_LOCKED")
        self.assert_ok(cluster.connect("client/other", attacker.token).try_pin(USER_PIN))
