# SPDX-License-Identifier: Apache-2.0
"""What a server that left before a master key rotation can do with later data. Each attack also
runs with the current key, where it must succeed."""

import re
import struct

from fixture import SO_PIN, USER_PIN, ClusterTest, backup, ck, log, master_key, require_ok
from fixture.approval import ApprovalTest, entry
from fixture.master_key import mac

IDENTITY_MAX = 223
NEW_PIN = b"a later PIN"
PINS = {ck.CKU_SO: SO_PIN, ck.CKU_USER: USER_PIN}
TICKET_GENERATION = slice(57, 65)
TICKET_PROOF = slice(81, 113)


def toggle_mask(key, nonce, value):
    return bytes(a ^ b for a, b in zip(value, mac(key, b"mask", nonce)))


def confirm_guess(keys, token, user_type, guess):
    """Returns the proof of the PIN if any combination of master keys confirms it, or None."""
    pin = token.so if user_type == ck.CKU_SO else token.user
    binding = token.id + struct.pack("<3Q", token.instance, user_type, pin.generation)

    for verifier in [pin.verifier] + [toggle_mask(key, binding, pin.verifier) for key in keys]:
        for key in keys:
            proof = mac(key, b"pin", b"V" + binding + verifier[:16] + guess)
            if mac(key, b"pin", b"D" + proof)[:16] == verifier[16:]:
                return proof
    return None


def proof_in(key, ticket):
    return toggle_mask(key, ticket[: TICKET_PROOF.start], ticket[TICKET_PROOF])


def forge_ticket(key, generation, model, proof):
    body = bytearray(model[:-32])
    body[TICKET_GENERATION] = struct.pack("<Q", generation)
    body[TICKET_PROOF] = toggle_mask(key, body[: TICKET_PROOF.start], proof)
    return bytes(body) + mac(key, b"ticket", body)


class FormerServer(ClusterTest):
    def start(self, size=1, tokens=1):
        self.cluster = self.start_cluster(size)
        self.users = [self.cluster.new_token(f"token {n}") for n in range(tokens)]
        self.user = self.users[0]
        self.keys = [master_key.key_file(self.cluster.servers[0]).read_text()]

    def rotate(self):
        self.keys.append(master_key.rotate(self.cluster))
        self.cluster.run("master-key", "retire", "--yes")

    def step(self, server, step):
        body = {"step": step, "check": master_key.check_value(self.keys[-1])}
        self.assert_ok(self.cluster.operator(server=server).call(master_key_change=body))

    def prepare(self):
        self.keys.append(master_key.install_next(self.cluster.servers))
        for server in self.cluster.servers:
            self.step(server, "PREPARE")

    def snapshot(self):
        data = require_ok(self.cluster.operator().call(backup={})).backup.data
        return log.Snapshot.FromString(data.removeprefix(b"KMSNAP"))

    def assert_guesses_need_the_current_key(self, pins=PINS):
        tokens = backup.tokens_in(self.snapshot())
        self.assertEqual(len(tokens), len(self.users))
        for token in tokens:
            for user_type, pin in pins.items():
                self.assertIsNone(confirm_guess(self.keys[:-1], token, user_type, pin))
                self.assertIsNotNone(confirm_guess(self.keys, token, user_type, pin))

    def assert_logins_work(self):
        for server in self.cluster.servers:
            for user in self.users:
                client = self.cluster.connect(token=user.token, ticket=user.ticket, server=server)
                self.assert_ok(client.call(object_find={}))
                for user_type, pin in PINS.items():
                    self.assert_ok(client.login(pin, user_type).call(object_find={}))

    def test_unused_and_new_pins_cannot_be_guessed(self):
        self.start()
        for n in range(3):
            self.rotate()
            self.users.append(self.cluster.new_token(f"later {n}"))
            self.assert_guesses_need_the_current_key()

        self.cluster.restart()
        self.assert_logins_work()
        self.assert_refused(self.user.clone().try_pin(NEW_PIN), "PIN_INCORRECT")

    def test_requests_with_a_pin_are_hashed_under_the_new_key(self):
        self.start()
        self.rotate()
        so = self.user.as_so()
        request = so.request(pin_init={"pin": NEW_PIN})
        self.assert_ok(so.submit(request))
        self.assert_guesses_need_the_current_key({ck.CKU_USER: NEW_PIN})

        # A PIN that is too long has a proof of zeros.
        login = {"user_type": ck.CKU_USER, "pin": bytes(256), "attempt": bytes(16)}
        self.assert_refused(so.call(login=login), "PIN_INCORRECT")

        number = struct.pack("<I", request.DESCRIPTOR.fields_by_name["pin_init"].number)
        change = b"C" + number + so.token.id + request.pin_init.SerializeToString()
        stored = self.snapshot().SerializeToString()
        identity = re.search(rb"spiffe://[\w.-]+/client/app", stored)[0]
        for data in (change, b"W" + bytes(32) + identity.ljust(IDENTITY_MAX, b"\0")):
            found = [mac(key, b"pin", data)[:16] in stored for key in self.keys]
            self.assertEqual(found, [False, True])

    def test_a_later_ticket_does_not_help_to_forge_one(self):
        self.start()
        self.rotate()
        old, new = self.keys
        ticket = self.user.login().ticket

        def use(key, generation, proof):
            forged = forge_ticket(key, generation, self.user.ticket, proof)
            return self.user.call(object_find={}, ticket=forged)

        for proof in (ticket[TICKET_PROOF], proof_in(old, ticket)):
            self.assert_refused(use(old, 0, proof), "USER_NOT_LOGGED_IN")

        proof = proof_in(new, ticket)
        self.assert_ok(use(new, 1, proof))
        for generation in (1, 2, 2**32 - 1, 2**32):
            self.assert_refused(use(old, generation, proof), "USER_NOT_LOGGED_IN")

        # A proof that the server saw while it was a member lasts until the PIN is set again.
        self.assert_ok(use(old, 0, proof))
        self.assert_ok(self.user.as_so().call(pin_init={"pin": USER_PIN}))
        self.user.login()
        self.assert_refused(use(old, 0, proof), "USER_NOT_LOGGED_IN")

    def test_masking_continues_after_all_servers_were_killed(self):
        self.start(3, tokens=4)
        self.prepare()
        self.step(self.cluster.leader(), "SWITCH")
        for server in self.cluster.servers:
            server.kill()

        self.cluster.start()
        self.assert_logins_work()
        self.cluster.run("master-key", "rotate")
        self.assert_guesses_need_the_current_key()
        self.assert_logins_work()

    def test_a_backup_from_during_or_after_a_rotation_is_restored(self):
        self.start()
        self.rotate()
        self.prepare()
        self.step(self.cluster.servers[0], "SWITCH")
        during = backup.take_backup(self.cluster)
        self.cluster.run("master-key", "rotate")

        for taken in (during, backup.take_backup(self.cluster)):
            backup.restore(self.cluster, taken)
            self.users = [self.user.without_login().login()]
            self.cluster.run("master-key", "rotate")
            self.assert_guesses_need_the_current_key()
            self.assert_logins_work()

    def test_a_lagging_server_accepts_a_ticket_under_the_new_key(self):
        self.start(3)
        self.prepare()
        leader = self.cluster.leader()
        lagging = next(server for server in self.cluster.servers if server is not leader)
        client = self.cluster.connect(token=self.user.token, server=lagging)

        with lagging.paused():
            self.step(leader, "SWITCH")
            client.ticket = self.cluster.connect(token=client.token, server=leader).login().ticket
            client.send(client.request(object_find={}))

        self.assertFalse(client.receive().has_login_ended)
        self.assert_ok(client.call(object_find={}))
        self.assert_logins_work()


class Approvals(ApprovalTest):
    def test_an_approval_outlives_a_rotation_and_the_next_has_another_digest(self):
        self.start(entry("reset-pin"))
        so = self.user.as_so()

        def reset():
            return so.call(pin_init={"pin": NEW_PIN})

        def digest_of(approval):
            data = require_ok(self.cluster.operator().call(backup={})).backup.data
            rows = log.Snapshot.FromString(data.removeprefix(b"KMSNAP")).entries
            prefix = log.Approval(id=int(approval, 16)).SerializeToString()
            (value,) = [row.value for row in rows if row.value.startswith(prefix)]
            return log.Approval.FromString(value).digest

        first = self.pending(reset())
        digest = digest_of(first)
        master_key.rotate(self.cluster)
        self.assertEqual(self.pending(reset()), first)

        self.assert_ok(self.vote("officer/ana", first, "approval_reject"))
        self.assertNotEqual(digest_of(self.pending(reset())), digest)
        self.needs_approval(reset)
