# SPDX-License-Identifier: Apache-2.0
"""Secrets: who can read and write them, and attempts to forge a version or to find a value."""

import base64
import collections
import concurrent.futures
import os

from fixture import ClusterTest, attribute, backup, ck, keyset, made, master_key, outcome
from fixture import template

CKA_KEYMOOT_SECRET = 0xCB4D0101
DATA = {"CLASS": ck.CKO_DATA, "TOKEN": True, "PRIVATE": True}
HEX = {"alphabet": "HEX", "len": 32}
MISSING = "OBJECT_HANDLE_INVALID"
MISMATCH = "KEYMOOT_VERSION_MISMATCH"

POLICY = """\
format: 1
classes:
  guarded: {label: guarded/*, rotation: {mode: versioned, backup_first: true}}
  database: {label: db/*}
rules:
  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}
  - {id: owner, who: client/app, allow: all}
  - {id: reader, who: client/reader, allow: [export], class: database}
  - {id: creator, who: client/creator, allow: [create], class: database}
  - {id: rotator, who: client/rotator, allow: [rotate], class: database}
"""


class SecretTest(ClusterTest):
    def start(self, size=1, **options):
        self.cluster = self.start_cluster(size, policy=POLICY, **options)
        self.user = self.cluster.new_token()

    def login(self, identity="client/app", server=None):
        return self.cluster.connect(identity, self.user.token, server=server).login()

    def value(self, name, version=0, client=None):
        return attribute(made((client or self.user).get_secret(name, version)), "VALUE")


class Deletion(SecretTest):
    def test_undeleting_lifts_no_state_that_an_officer_has_set(self):
        self.start()
        officer = self.cluster.officer(self.user.token)

        for state, result in (
            ("KEY_SUSPENDED", "ACTION_PROHIBITED"),
            ("KEY_DEACTIVATED", None),
            ("KEY_COMPROMISED", None),
        ):
            with self.subTest(state):
                version = made(self.user.put_secret(state, b"1"))
                self.assert_ok(self.user.delete_secret(state))
                self.assert_ok(officer.set_state(state, version))

                reply = self.user.delete_secret(state, cancels=True)
                if result:
                    self.assert_refused(reply, result, "suspended")
                    self.assert_refused(self.user.get_secret(state), MISSING)
                else:
                    self.assert_ok(reply)
                    self.assert_refused(self.user.get_secret(state), "KEY_FUNCTION_NOT_PERMITTED")

    def test_resuming_does_not_undelete_and_a_suspension_freezes_a_secret(self):
        self.start()
        officer = self.cluster.officer(self.user.token)
        _, version = (made(self.user.put_secret("a", value)) for value in (b"1", b"2"))
        self.assert_ok(self.user.delete_secret("a", 1))
        self.assert_ok(officer.set_state("KEY_SUSPENDED", version))

        for reply in (
            self.user.delete_secret("a", 2),
            self.user.annotate_secret("a", b"{}"),
            self.user.call(key_destroy={"key": {"secret": "a", "version": 2}}),
        ):
            self.assert_refused(reply, "ACTION_PROHIBITED")

        self.assert_ok(officer.set_state("KEY_ACTIVE", version))
        self.assertEqual(self.value("a"), b"2")
        self.assert_refused(self.user.get_secret("a", 1), MISSING, "deleted")

    def test_an_officer_undeletes_with_the_action_to_resume_and_never_deletes(self):
        rule = "  - {id: frozen, who: officer/*, forbid: [resume], class: database}\n"
        self.cluster = self.start_cluster(policy=POLICY + rule)
        self.user = self.cluster.new_token()
        officer = self.cluster.officer(self.user.token)
        operator = self.cluster.connect("operator/operator", self.user.token)

        for name in "a", "db/a":
            self.assert_ok(self.user.put_secret(name, b"1"))
            self.assertNotEqual(officer.delete_secret(name).rv, 0)
            self.assert_ok(self.user.delete_secret(name))
            self.assertNotEqual(operator.delete_secret(name, cancels=True).rv, 0)

        self.assertNotEqual(officer.delete_secret("db/a", cancels=True).rv, 0)
        self.assert_refused(self.user.get_secret("db/a"), MISSING, "deleted")
        self.assert_ok(officer.delete_secret("a", cancels=True))
        self.assertEqual(self.value("a"), b"1")

    def test_deleting_and_annotating_need_the_action_and_a_login(self):
        self.start()
        self.assert_ok(self.user.put_secret("db/a", b"1"))
        clients = [self.login(f"client/{name}") for name in ("reader", "creator", "rotator")]

        for client in *clients, self.cluster.connect(token=self.user.token):
            self.assertNotEqual(client.delete_secret("db/a").rv, 0)
            self.assertNotEqual(client.annotate_secret("db/a", b"{}").rv, 0)
        self.assertEqual(self.value("db/a"), b"1")

        key = {"id": self.user.generate_aes().id}
        self.assert_refused(self.user.call(secret_delete={"key": key}), MISSING, "not a secret")

    def test_applications_do_not_find_the_custom_metadata(self):
        self.start()
        self.assert_ok(self.user.annotate_secret("a", b"{}"))
        version = made(self.user.put_secret("a", b"1"))

        self.assertEqual(version.custom_metadata, b"{}")
        self.assertEqual([each.id for each in self.user.find().objects.objects], [version.id])


class Access(SecretTest):
    def test_pkcs11_calls_cannot_change_forge_copy_or_guess_a_version(self):
        self.start()
        secret = made(self.user.put_secret("db/a", b"genuine"))

        for change in ({"VALUE": b"forged"}, {"LABEL": b"other"}):
            self.assert_refused(self.user.set(secret, **change), "ACTION_PROHIBITED", "MODIFIABLE")
        self.assert_refused(self.user.copy(secret, LABEL=b"x"), "ACTION_PROHIBITED", "COPYABLE")

        marked = template(LABEL=b"db/b", VALUE=b"forged", **DATA)
        marked.attrs.add(type=CKA_KEYMOOT_SECRET, value=b"\1")
        reply = self.user.call(object_create={"template": marked})
        self.assert_refused(reply, "ATTRIBUTE_TYPE_INVALID")

        for name in (b"db/a", b"db/b"):
            made(self.user.create(LABEL=name, VALUE=b"forged", **DATA))
        self.assertEqual(self.value("db/a"), b"genuine")
        self.assert_refused(self.user.get_secret("db/a", 2), MISSING)
        self.assert_refused(self.user.get_secret("db/b"), MISSING)

        self.assertEqual(len(self.assert_ok(self.user.find(VALUE=b"genuine")).objects.objects), 0)

    def test_creating_updating_and_reading_are_separate_permissions(self):
        self.start()
        names = ("creator", "rotator", "reader")
        creator, rotator, reader = (self.login(f"client/{name}") for name in names)

        self.assert_refused(rotator.put_secret("db/a", b"0"), "ACTION_PROHIBITED", "create")
        self.assert_refused(creator.put_secret("other", b"0"), "ACTION_PROHIBITED", "create")
        self.assert_ok(creator.put_secret("db/a", b"1"))
        for client in (creator, reader):
            self.assert_refused(client.put_secret("db/a", b"0"), "ACTION_PROHIBITED", "rotate")
        self.assert_refused(rotator.put_secret("db/a", b"0"), "ACTION_PROHIBITED", "create")
        self.assert_ok(self.user.put_secret("db/a", b"2"))

        self.assert_ok(creator.put_secret("db/key", generate=HEX))
        self.assert_ok(rotator.put_secret("db/key", rotates=True))
        for chosen in ({"value": b"0"}, {"generate": HEX | {"len": 8}}):
            reply = rotator.put_secret("db/key", **chosen)
            self.assert_refused(reply, "ACTION_PROHIBITED", "create")

        for client in (creator, rotator):
            self.assert_refused(client.get_secret("db/a"), "KEY_FUNCTION_NOT_PERMITTED", "export")
        self.assertEqual(self.value("db/a", client=reader), b"2")
        self.assertEqual(self.value("db/a", 1, reader), b"1")

        records = self.cluster.final_audit_records("object.export")
        self.assertEqual(
            [(record["rv"] == 0, record["args"]) for record in records],
            [(allowed, {"secret": "db/a", "key_version": 2}) for allowed in (False, False, True)]
            + [(True, {"secret": "db/a", "key_version": 1})],
        )

    def test_pkcs11_calls_cannot_destroy_the_current_version_and_leave_others(self):
        self.start()
        first, second = (made(self.user.put_secret("a", value)) for value in (b"1", b"2"))

        self.assert_refused(self.user.destroy(second), "ACTION_PROHIBITED", "current version")
        self.assertEqual(self.value("a"), b"2")

        self.assert_ok(self.user.destroy(first))
        self.assert_ok(self.user.destroy(second))
        self.assert_refused(self.user.get_secret("a"), MISSING)

    def test_a_hidden_secret_looks_like_a_missing_one(self):
        self.start()
        self.assert_ok(self.user.put_secret("hidden", generate=HEX))
        elsewhere = self.cluster.new_token("elsewhere")
        anonymous = self.user.without_login()

        for client in (self.login("client/reader"), anonymous, elsewhere):
            replies = [client.get_secret(name) for name in ("hidden", "missing")]
            replies += [client.put_secret(name, rotates=True) for name in ("hidden", "missing")]
            for reply in replies:
                self.assert_refused(reply, MISSING, "no such secret")

        self.assert_refused(anonymous.put_secret("hidden", b"x"), "USER_NOT_LOGGED_IN")
        self.assert_ok(self.user.put_secret("hidden", rotates=True))

    def test_an_officer_writes_but_never_reads(self):
        self.start()
        officer = self.cluster.officer(self.user.token)

        replies = [
            officer.put_secret("a", generate=HEX),
            officer.put_secret("a", rotates=True),
        ]
        for version, reply in enumerate(replies, 1):
            self.assertEqual(made(reply).key_version, version)
            self.assertNotIn(self.value("a", version), reply.SerializeToString())

        self.assert_refused(officer.get_secret("a"), "FUNCTION_REJECTED", "role officer")

        for name in ("a", "new"):
            self.assert_refused(officer.put_secret(name, b"given"), "ACTION_PROHIBITED", "supply")

    def test_a_new_version_keeps_the_class_of_the_secret(self):
        self.start()
        self.assert_ok(self.user.put_secret("guarded/a", b"1"))
        self.cluster.apply_policy(
            POLICY.replace("guarded/*, rotation: {mode: versioned, backup_first: true}", "x")
            .replace("db/*", '"*"')
        )

        self.assert_ok(self.user.put_secret("guarded/a", b"2"))
        self.assert_ok(self.user.put_secret("guarded/b", b"1"))

        reader = self.login("client/reader")
        self.assert_refused(reader.get_secret("guarded/a"), MISSING)
        self.assert_ok(reader.get_secret("guarded/b"))


class Writing(SecretTest):
    def test_invalid_requests_store_nothing(self):
        self.start()

        for name in ("", "a" * 256, "a\nb", "\x1b[2J"):
            self.assert_refused(self.user.put_secret(name, b"x"), "ARGUMENTS_BAD", "name")
        for fields in (
            {},
            {"value": bytes(65537)},
            {"value": b"x", "generate": HEX},
            {"value": b"x", "rotates": True},
            {"value": b"x", "expect_newest": 1},
            {"generate": HEX, "has_fields": True},
            {"generate": {"len": 7}},
            {"generate": {"len": 1025}},
        ):
            self.assert_refused(self.user.put_secret("a", **fields), "ARGUMENTS_BAD")
        self.assertEqual(len(self.assert_ok(self.user.find()).objects.objects), 0)

        largest = os.urandom(65536)
        self.assert_ok(self.user.put_secret("a" * 255, largest))
        self.assertEqual(self.value("a" * 255), largest)

    def test_generated_values_have_their_format_and_no_bias(self):
        self.start()

        def generate(alphabet, length):
            wanted = {"alphabet": alphabet, "len": length}
            self.assert_ok(self.user.put_secret("a", generate=wanted))
            first = self.value("a")
            self.assert_ok(self.user.put_secret("a", rotates=True))
            self.assertNotEqual(self.value("a"), first)
            self.assertEqual(len(self.value("a")), len(first))
            return self.value("a")

        for length in (8, 32, 1024):
            self.assertRegex(generate("HEX", length), b"^[0-9a-f]{%d}$" % (2 * length))
            decoded = base64.b64decode(generate("BASE64", length), validate=True)
            self.assertEqual(len(decoded), length)
            self.assertRegex(generate("ALPHANUMERIC", length), b"^[A-Za-z0-9]{%d}$" % length)

        # Chi-squared with 61 degrees of freedom exceeds 160 in one of 10^10 runs. Reducing bytes
        # modulo 62 would give about 330.
        sample = b"".join(generate("ALPHANUMERIC", 1024) for _ in range(40))
        counts = collections.Counter(sample).values()
        expected = len(sample) / 62
        self.assertEqual(len(counts), 62)
        self.assertLess(sum((count - expected) ** 2 / expected for count in counts), 160)

        self.assert_ok(self.user.put_secret("a", b"chosen"))
        reply = self.user.put_secret("a", rotates=True)
        self.assert_refused(reply, "ACTION_PROHIBITED", "did not generate")

    def test_concurrent_puts_each_get_a_version_unless_they_check(self):
        self.start(3)
        clients = [self.login(server=server) for server in self.cluster.servers * 2]
        numbers = range(len(clients))

        def put_concurrently(name, **fields):
            with concurrent.futures.ThreadPoolExecutor(len(clients)) as pool:
                return list(
                    pool.map(lambda i: clients[i].put_secret(name, b"%d" % i, **fields), numbers)
                )

        versions = [made(reply).key_version for reply in put_concurrently("a")]
        self.assertEqual(sorted(versions), [i + 1 for i in numbers])
        self.assertEqual([int(self.value("a", version)) for version in versions], list(numbers))

        for expected in (0, 1):
            replies = put_concurrently("b", has_expectation=True, expect_newest=expected)
            self.assertEqual(sorted(map(outcome, replies)), [MISMATCH] * 5 + ["OK"])

    def test_a_repeated_request_gets_its_first_version_from_any_server(self):
        self.start(3)
        creator = self.login("client/creator")
        body = {"name": "db/a", "generate": HEX, "has_expectation": True}
        request = creator.request(secret_put=body)

        clients = [self.login("client/creator", server) for server in self.cluster.servers]
        with concurrent.futures.ThreadPoolExecutor(len(clients)) as pool:
            ids = {made(reply).id for reply in pool.map(lambda c: c.submit(request), clients)}

        self.assertEqual(ids, {made(self.user.get_secret("db/a")).id})

    def test_a_number_is_never_given_again(self):
        self.start()

        def create(name="1"):
            reply = self.user.put_secret(name, generate=HEX, has_expectation=True)
            return made(reply).key_version

        def delete():
            self.assert_ok(self.user.call(key_destroy={"key": {"secret": "1"}}))

        self.assertEqual(create(), 1)
        delete()
        self.assertEqual(create(), 2)

        officer = self.cluster.directory / "officer.conf"
        self.cluster.run("token", "destroy", self.user.token.label, "--yes", config=officer)
        self.cluster.restart()
        self.user = self.cluster.new_token()
        self.assertEqual(create(), 3)

        delete()
        older = backup.take_backup(self.cluster)
        self.assertEqual((create(), create("2")), (4, 1))

        backup.restore(self.cluster, older)
        self.user = self.login()
        number = create()
        self.assertGreater(min(number, create("2")), 2000)
        delete()
        self.assertEqual(create(), number + 1)

    def test_a_class_can_demand_a_backup_of_each_later_version(self):
        self.start()
        self.assert_ok(self.user.put_secret("guarded/a", b"1"))

        self.assert_ok(self.user.put_secret("guarded/a", b"2"))
        self.assertEqual(self.value("guarded/a"), b"1")
        reply = self.user.get_secret("guarded/a", 2)
        self.assert_refused(reply, "KEY_FUNCTION_NOT_PERMITTED", "backup")

        backup.take_backup(self.cluster)
        self.assertEqual(self.value("guarded/a"), b"2")

    def test_rotation_follows_the_newest_version_that_is_not_being_destroyed(self):
        self.start()
        self.cluster.apply_policy(POLICY.replace("guarded/*", "a, destruction: {wait: 7d}"))
        self.assert_ok(self.user.put_secret("a", generate=HEX))
        for value in b"2", b"3":
            self.assert_ok(self.user.put_secret("a", value))

        self.assert_ok(self.user.call(key_destroy={"key": {"secret": "a", "version": 3}}))
        reply = self.user.put_secret("a", rotates=True)
        self.assert_refused(reply, "ACTION_PROHIBITED", "did not generate")

        self.assert_ok(self.user.call(key_destroy={"key": {"secret": "a", "version": 2}}))
        self.assert_ok(self.user.put_secret("a", rotates=True))

    def test_at_the_version_limit_a_put_fails_and_nothing_is_dropped(self):
        self.start()
        for number in range(1, 1001):
            self.assert_ok(self.user.put_secret("a", b"%d" % number))

        self.assert_refused(self.user.put_secret("a", b"x"), "DEVICE_MEMORY", "1000 versions")
        self.assertEqual((self.value("a", 1), self.value("a")), (b"1", b"1000"))

        self.assert_ok(self.user.call(key_destroy={"key": {"secret": "a", "version": 1}}))
        self.assertEqual(made(self.user.put_secret("a", b"x")).key_version, 1001)


class Sealing(SecretTest):
    def test_values_in_an_hsm_token_are_sealed_and_survive_rotations(self):
        self.start(hsm=True)
        (server,) = self.cluster.servers
        marker = os.urandom(16).hex().encode()
        keyset.wait_for_status(self.cluster, server, "up")
        self.assertTrue(self.user.generate_aes().needs_hsm)
        self.assert_ok(self.user.put_secret("a", marker))
        self.assert_ok(self.user.put_secret("a", generate=HEX))
        values = [marker, self.value("a")]

        keyset.rotate(self.cluster)
        master_key.rotate(self.cluster)
        backup.take_backup(self.cluster)
        keyset.retire(self.cluster)
        master_key.retire(self.cluster)
        self.cluster.restart()

        user = self.login()
        with server.hsm_paused():
            self.assertEqual([self.value("a", version, user) for version in (1, 2)], values)

        for path in filter(os.path.isfile, self.cluster.directory.rglob("*")):
            for value in values:
                self.assertNotIn(value, path.read_bytes(), path)
