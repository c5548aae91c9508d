# SPDX-License-Identifier: Apache-2.0
"""Quotas across servers, and requests that must not damage or inflate the log."""

import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from fixture import SO_PIN, TEST_POLICY, USER_PIN, ClusterTest, ck, made, mechanism, outcome
from fixture import template, wait_until

DATA = {"CLASS": ck.CKO_DATA, "TOKEN": True, "PRIVATE": False}

LARGE_FIELDS = ["LABEL", "ID", "SUBJECT", "ISSUER", "SERIAL_NUMBER", "VALUE", "URL"]
CERTIFICATE_448_KIB = {
    "CLASS": ck.CKO_CERTIFICATE,
    "CERTIFICATE_TYPE": ck.CKC_X_509,
    "TOKEN": True,
} | dict.fromkeys(LARGE_FIELDS, bytes(65536))


class StoredState(ClusterTest):
    def test_a_token_label_has_no_control_characters(self):
        client = self.start_cluster().connect()

        for label in ("a\x1b[2J", "a\nb", "a\x7f"):
            self.assert_refused(client.init_token(label), "ARGUMENTS_BAD", "control characters")

    def test_a_quota_is_exact_across_servers(self):
        policy = TEST_POLICY + "quotas: {objects_per_identity: 25}\n"
        cluster = self.start_cluster(size=3, policy=policy)
        user = cluster.new_token()
        clients = [cluster.connect(token=user.token, server=s) for s in cluster.servers * 2]

        def create_ten(client):
            return Counter(outcome(client.create(**DATA)) for _ in range(10))

        with ThreadPoolExecutor(len(clients)) as pool:
            outcomes = sum(pool.map(create_ten, clients), Counter())
        self.assertEqual(outcomes, {"OK": 25, "DEVICE_MEMORY": 35})

        cluster.restart()
        refusal = user.clone().create(**DATA)
        self.assert_refused(refusal, "DEVICE_MEMORY", "objects_per_identity = 25")
        self.assert_ok(cluster.connect("client/other", user.token).create(**DATA))

    def test_a_client_cannot_leave_more_state_entries_than_the_quota(self):
        cluster = self.start_cluster(policy=TEST_POLICY + "quotas: {objects_per_identity: 4}\n")
        user = cluster.new_token()

        for _ in range(4):
            key = user.generate_aes(LABEL=b"key")
            self.assert_ok(user.rotate(key, "STAGED"))
            self.assert_ok(user.promote(key, 2))
            self.assert_ok(user.retire(key, 1))
            self.assert_ok(cluster.officer(user.token).destroy_key(key))

        key = user.generate_aes(LABEL=b"key")
        self.assert_ok(user.rotate(key, "STAGED"))
        self.assert_ok(user.promote(key, 2))
        self.assert_refused(user.retire(key, 1), "DEVICE_MEMORY", "revoked keys")
        self.assert_ok(cluster.officer(user.token).retire(key, 1))

    def test_invented_fingerprints_do_not_use_up_the_quota_of_state_entries(self):
        cluster = self.start_cluster(policy=TEST_POLICY + "quotas: {objects_per_identity: 4}\n")
        user = cluster.new_token()
        operator, officer = cluster.operator(user.token), cluster.officer(user.token)
        key = user.generate_aes()

        def count_accepted(client, state):
            replies = [client.set_state(state, fingerprint=os.urandom(16)) for _ in range(10)]
            self.assert_refused(replies[-1], "DEVICE_MEMORY", "has no key with this fingerprint")
            return Counter(map(outcome, replies))["OK"]

        self.assertEqual(count_accepted(operator, "KEY_SUSPENDED"), 2)
        self.assert_ok(user.rotate(key, "STAGED"))
        self.assert_ok(user.promote(key, 2))
        self.assert_ok(user.retire(key, 1))

        self.assertEqual(count_accepted(officer, "KEY_COMPROMISED"), 5)
        self.assert_ok(operator.set_state("KEY_SUSPENDED", key))

    def test_invented_owners_do_not_multiply_the_quota_of_state_entries(self):
        cluster = self.start_cluster(policy=TEST_POLICY + "quotas: {objects_per_identity: 2}\n")
        officer = cluster.officer()

        for name in "first", "second":
            names = {"label": name, "owner": f"client/{name}"}
            pins = {"so_pin": SO_PIN, "user_pin": USER_PIN}
            self.assert_ok(officer.call(token_create=names | pins))

        outcomes = [
            outcome(cluster.officer(token).set_state("KEY_SUSPENDED", fingerprint=bytes(16)))
            for token in officer.list_tokens().tokens
        ]
        self.assertEqual(outcomes, ["OK", "DEVICE_MEMORY"])

    def test_one_officer_cannot_take_every_slot(self):
        cluster = self.start_cluster()
        officer = cluster.officer()

        def create(client, number):
            names = {"label": f"t{number}", "owner": f"client/c{number}"}
            return client.call(token_create=names | {"so_pin": SO_PIN, "user_pin": USER_PIN})

        for number in range(1024):
            self.assert_ok(create(officer, number))

        cluster.restart()
        self.assert_refused(create(cluster.officer(), 1024), "DEVICE_MEMORY", "another officer")
        self.assert_ok(create(cluster.connect("officer/ben"), 1024))

    def test_a_large_erasure_finishes_after_the_leader_is_lost(self):
        cluster = self.start_cluster(size=3, hsm=True)
        user = cluster.new_token()
        self.assert_ok(user.put_secret("name", b"old"))
        key = user.generate_aes()

        def fill(client):
            for _ in range(150):
                self.assert_ok(client.create(**DATA))

        with ThreadPoolExecutor(16) as pool:
            list(pool.map(fill, [user.clone() for _ in range(16)]))

        leader = cluster.leader()
        officer_config = cluster.directory / "officer.conf"
        cluster.run("token", "destroy", "shared", "--yes", config=officer_config)
        leader.kill()

        survivor = next(server for server in cluster.servers if server is not leader)
        user = cluster.new_token(server=survivor)
        self.assertEqual(outcome(user.encrypt(key)), "KEY_HANDLE_INVALID")
        self.assert_ok(user.put_secret("name", b"new"))
        self.assert_ok(user.get_secret("name", version=2))
        self.assertEqual(cluster.status(survivor).keys_since_backup, 1)

    def test_large_commands_do_not_pile_up_in_the_log(self):
        cluster = self.start_cluster()
        user = cluster.new_token()
        key = user.generate_aes()

        for _ in range(460):  # about 200 MiB
            self.assert_ok(user.destroy(made(user.create(**CERTIFICATE_448_KIB))))

        cluster.restart()
        self.assert_ok(user.clone().encrypt(key))
        database = cluster.servers[0].directory / "data/raft/raft.db"
        self.assertLess(database.stat().st_size >> 20, 170)

    def test_large_changes_from_many_threads_wait_and_succeed(self):
        user = self.start_cluster(request_timeout_ms=60000, initial_election_ms=5000).new_token()
        clients = [user.clone() for _ in range(32)]
        body = {"template": template(**CERTIFICATE_448_KIB)}

        with ThreadPoolExecutor(len(clients)) as pool:
            for reply in pool.map(lambda client: client.call_once(object_create=body), clients):
                self.assert_ok(reply)

    def test_a_destroyed_private_key_stays_revoked(self):
        for hsm in (False, True):
            cluster = self.start_cluster(hsm=hsm)
            user = cluster.new_token()
            wrapping_key = user.generate_aes(WRAP=True, UNWRAP=True)
            public, private = user.generate_ec(EXTRACTABLE=True)
            padded = mechanism("AES_KEY_WRAP_KWP")
            wrapped = self.assert_ok(user.wrap(wrapping_key, private, padded)).use.data

            self.assert_ok(cluster.officer(user.token).set_state("KEY_COMPROMISED", private))
            self.assert_ok(user.destroy(private))
            self.assert_ok(user.destroy(public))

            attributes = {"CLASS": ck.CKO_PRIVATE_KEY, "KEY_TYPE": ck.CKK_EC, "SIGN": True}
            for on_token in (False, True):
                key = made(user.unwrap(wrapping_key, wrapped, padded, TOKEN=on_token, **attributes))
                self.assert_refused(user.sign(key), "KEY_FUNCTION_NOT_PERMITTED", "revoked")

    def test_refusing_to_remove_the_only_voter_costs_no_election(self):
        cluster = self.start_cluster()
        operator = cluster.operator()
        cluster.leader()
        term = cluster.status().term

        self.assert_refused(operator.call(cluster_remove={"id": 1}), "ARGUMENTS_BAD", "only voter")

        committed = cluster.status().commit_index
        cluster.new_token()
        wait_until(lambda: cluster.status().commit_index > committed, "the status is up to date")
        self.assertEqual(cluster.status().term, term)
