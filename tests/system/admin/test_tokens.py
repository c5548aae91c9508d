# SPDX-License-Identifier: Apache-2.0
"""`keymoot token create`, `delete`, `unlock` and `reset-pin`, and how lockouts are reported."""

import json
import os
import urllib.request

import pytest

from fixture import SO_PIN, TEST_POLICY, USER_PIN, ClusterTest, ck, made, wait_until
from fixture.application import Application
from fixture.backup import restore, take_backup
from fixture.enrollment import enroll, revoke, succeeded
from fixture.environment import TIMEOUT_S
from fixture.hsm_objects import Hsm, adopt, try_adopt
from fixture.terminal import Terminal

PIN_TRIES = 10
HTTP_PORT = 6499


class TokenTest(ClusterTest):
    def start(self, size=1, **options):
        self.cluster = self.start_cluster(size, **options)
        self.config = self.cluster.directory / "officer.conf"

    def token(self, *arguments):
        return self.cluster.run("token", *arguments, config=self.config)

    def assert_fails(self, reason, *arguments):
        process = self.cluster.keymoot("token", *arguments, config=self.config)
        self.assertNotEqual(process.returncode, 0, process.stdout)
        self.assertIn(reason, process.stderr)

    def pin_file(self, name, pin):
        path = self.cluster.directory / name
        path.touch(0o600)
        path.write_bytes(pin + b"\n")
        return path

    def create_arguments(self, label="shared", owner="client/app"):
        so_pin, user_pin = self.pin_file("so-pin", SO_PIN), self.pin_file("user-pin", USER_PIN)
        files = ["--so-pin-file", so_pin, "--pin-file", user_pin]
        return ["create", label, "--owner", owner, *files]

    def owner_of(self, label, identity="client/app"):
        """A connection to the token, without a login."""
        client = self.cluster.connect(identity)
        (client.token,) = (token for token in client.list_tokens().tokens if token.label == label)
        return client

    def create(self, label="shared"):
        self.token(*self.create_arguments(label))
        return self.owner_of(label).login()

    def listing(self):
        return json.loads(self.token("list", "--json"))


class LifeCycle(TokenTest):
    def test_an_application_uses_a_token_from_its_creation_to_its_deletion(self):
        self.start()
        user = self.create()
        value = os.urandom(32)
        revoked = user.import_secret(value, LABEL=b"stolen")
        self.assert_ok(self.cluster.officer(user.token).set_state("KEY_COMPROMISED", revoked))
        app = Application(self.cluster)
        self.addCleanup(app.close)
        app.run("login", "generate", "token-info")

        self.assertRegex(self.token("destroy", "shared", "--dry-run"), "(?s)2 objects.*stolen")
        self.assert_fails("add --yes", "destroy", "shared")
        app.run("generate")

        self.token("destroy", "shared", "--yes")
        self.assertEqual(app.result("generate"), ck.CKR_TOKEN_NOT_PRESENT)
        self.assert_fails("there is no token", "destroy", "shared", "--yes")

        successor = self.create()
        self.assertNotEqual(successor.token.slot, user.token.slot)
        self.assert_refused(user.find(), "TOKEN_NOT_PRESENT")
        app.run("list")
        for command in ("generate", "token-info", "open-session"):
            self.assertEqual(app.result(command), ck.CKR_TOKEN_NOT_PRESENT, command)
        app.run("login", "generate")

        again = successor.import_secret(value)
        self.assert_refused(successor.encrypt(again), "KEY_FUNCTION_NOT_PERMITTED")

    def test_an_operators_c_inittoken_names_the_role(self):
        self.start()
        self.create()
        pki = self.cluster.directory / "pki"
        app = Application(self.cluster, certificate=pki / "ops.crt", key=pki / "ops.key")
        self.addCleanup(app.close)

        self.assertEqual(app.result("init-token"), ck.CKR_TOKEN_WRITE_PROTECTED)
        self.assertRegex(app.log(), "warn.*not for a certificate of role operator")


POLICY = """
format: 1
rules:
  - {id: administrators, who: [operator/*, officer/*], allow: [inspect, policy]}
  - {id: owners, who: anyone, allow: all, owner_only: true}
  - {id: team, who: officer/*, allow: [create-token, delete-token, unlock], token: team-*}
quotas: {tokens_per_identity: 1}
"""


class UnderPolicy(TokenTest):
    def test_rules_and_quotas_apply(self):
        self.start()
        self.create("other")
        self.cluster.apply_policy(POLICY)
        reset = ["--yes", "--pin-file", self.pin_file("new", b"new pin")]

        self.assert_fails("default-deny", *self.create_arguments("web", "client/web"))
        self.assert_fails("default-deny", "destroy", "other", "--yes")
        self.assert_fails("default-deny", "unlock", "other", "--all")
        self.assert_fails("tokens_per_identity", *self.create_arguments("team-a", "client/app"))

        self.token(*self.create_arguments("team-a", "client/web"))
        self.owner_of("team-a", "client/web").login().generate_aes()
        self.token("unlock", "team-a", "--all")
        self.assert_fails("default-deny", "reset-pin", "team-a", *reset)

        self.assert_fails("tokens_per_identity", *self.create_arguments("team-b", "client/web"))
        self.token("destroy", "team-a", "--yes")
        self.token(*self.create_arguments("team-b", "client/web"))


class Creation(TokenTest):
    @pytest.mark.regression
    def test_generated_pins_are_only_in_private_files(self):
        self.start()
        so_pin, user_pin = (self.cluster.directory / name for name in ("so", "user"))
        files = ["--so-pin-file", so_pin, "--pin-file", user_pin]
        create = ["create", "web", "--owner", "client/app", *files]

        self.assert_fails("add --generate", *create)
        output = self.token(*create, "--generate")
        pins = [so_pin.read_bytes(), user_pin.read_bytes()]
        self.assertIn("exists already", self.token(*create, "--generate"))

        self.owner_of("web").login(pins[0], ck.CKU_SO)
        self.owner_of("web").login(pins[1]).generate_aes()
        self.assertEqual(self.listing()["tokens"][0]["owner"], "client/app")
        self.assertFalse(self.cluster.connect("client/rival").list_tokens().tokens)

        self.cluster.stop()
        server = self.cluster.servers[0]
        written = (output + server.log() + json.dumps(server.audit_records())).encode()
        written += b"".join(path.read_bytes() for path in server.directory.glob("data/raft/*"))
        for path, pin in zip((so_pin, user_pin), pins):
            self.assertEqual(path.read_bytes(), pin)
            self.assertEqual(path.stat().st_mode & 0o777, 0o600)
            self.assertNotIn(pin, written)
            self.assertLessEqual(len(pin), 31, "pkcs11-provider reads no more of a PIN file")

    def test_pins_are_typed_twice_and_not_shown(self):
        self.start()
        create = ["token", "create", "web", "--owner", "client/app", "--config", self.config]

        terminal = Terminal(*create)
        terminal.answer(b"new user PIN: ", USER_PIN)
        terminal.answer(b"new user PIN again: ", b"mistyped")
        self.assertEqual(terminal.finish(), 1)
        self.assertEqual(self.listing()["tokens"], [])

        terminal = Terminal(*create)
        terminal.answer(b"new user PIN: ", USER_PIN)
        terminal.answer(b"new user PIN again: ", USER_PIN)
        self.assertEqual(terminal.finish(), 0, terminal.output)
        self.assertNotIn(b"pin of the", terminal.output)

        # Nobody knows the SO PIN until an officer sets it.
        user = self.owner_of("web").login()
        for pin in b"", USER_PIN, bytes(32):
            self.assertNotEqual(user.try_pin(pin, ck.CKU_SO).rv, ck.CKR_OK)
        self.token("reset-pin", "web", "--so", "--yes", "--pin-file", self.pin_file("so", SO_PIN))
        user.as_so()

    def test_a_revoked_owner_is_reported(self):
        self.start()

        def warnings(label):
            arguments = self.create_arguments(label)
            return succeeded(self.cluster.keymoot("token", *arguments, config=self.config)).stderr

        succeeded(revoke(self.cluster, "client/app"))
        self.assertIn("client/app is revoked", warnings("first"))
        enroll(self.cluster, "client/app")
        self.assertNotIn("revoked", warnings("second"))

    def test_mistakes_create_nothing(self):
        self.start()
        for owner in ("app", "operator/ops", "client/App", "client/a/b", "client/" + "x" * 300):
            self.assert_fails("client/NAME", *self.create_arguments(owner=owner))
        self.assert_fails("at most 32 bytes", *self.create_arguments("x" * 33))
        self.assert_fails("needs a label", *self.create_arguments(" "))

        create = self.create_arguments()
        self.pin_file("user-pin", b"123")
        self.assert_fails("4 to 255 bytes", *create)
        self.pin_file("user-pin", SO_PIN)
        self.assert_fails("equals the SO PIN", *create)
        self.pin_file("user-pin", USER_PIN).chmod(0o666)
        self.assert_fails("every user can change", *create)
        self.assertEqual(self.listing()["tokens"], [])


class Deletion(TokenTest):
    def test_only_the_token_that_was_shown_is_deleted(self):
        self.start()

        def reinitialize(user):
            self.assert_ok(user.init_token("shared", user.token.slot))

        def replace(_):
            self.token("destroy", "shared", "--yes")
            self.create()

        user = self.create()
        for change, status, reason in (
            (lambda user: user.generate_aes(), 10, b"changed after it was shown"),
            (reinitialize, 10, b"initialized again"),
            (replace, 9, b"no such token"),
        ):
            terminal = Terminal("token", "destroy", "shared", "--config", self.config)
            terminal.wait_for(b"to proceed: ")
            change(user)
            terminal.answer(b"to proceed: ", b"yes")

            self.assertEqual(terminal.finish(), status)
            self.assertIn(reason, terminal.output)
            self.assertEqual(len(self.listing()["tokens"]), 1)

    def test_no_server_uses_a_key_afterwards_and_a_retry_succeeds(self):
        self.start(3)
        user = self.create()
        key = user.generate_aes()
        leader = self.cluster.leader()
        paused, other = (server for server in self.cluster.servers if server is not leader)
        stale = self.cluster.connect(token=user.token, ticket=user.ticket, server=paused)
        self.assert_ok(stale.encrypt(key))

        officer = self.cluster.officer(server=leader)
        request = officer.request(token_delete={"token": user.token.id, "instance": 1})
        use = {"operation": "ENCRYPT", "key": {"id": key.id}, "data": bytes(16)}
        with paused.paused():
            self.assert_ok(officer.submit(request))
            stale.send(stale.request(use=use | {"mechanism": {"type": ck.CKM_AES_ECB}}))
        self.assertIsNone(stale.receive().WhichOneof("result"))

        leader.kill()
        self.assert_ok(self.cluster.officer(server=other).submit(request))
        self.assert_refused(stale.encrypt(key), "TOKEN_NOT_PRESENT")

    def test_native_keys_leave_the_hsm_and_revoked_ones_cannot_return(self):
        self.start(hsm=True, hsm_settings="mode = native")
        hsm = Hsm(self.cluster.servers[0])
        user = self.create()
        value = os.urandom(32)
        native = user.import_secret(value)
        hsm.create_secret(os.urandom(32), LABEL=b"old")
        adopt(self.cluster, "old")
        officer = self.cluster.officer(user.token)
        self.assert_ok(officer.set_state("KEY_COMPROMISED", made(user.find(LABEL=b"old"))))
        self.assertTrue(hsm.read("ID", ID=native.id))

        self.token("destroy", "shared", "--yes")
        self.token("destroy", "shared", "--erase", "--yes")
        wait_until(lambda: not hsm.read("ID", ID=native.id), "the key has left the HSM")
        self.assertTrue(hsm.read("LABEL", LABEL=b"old"))

        restore(self.cluster, take_backup(self.cluster))
        self.create("other")
        refusal = try_adopt(self.cluster, "old", token="other").stderr
        self.assertIn("revoked in token 'shared'", refusal)


class Pins(TokenTest):
    def lock(self, client, user_type=ck.CKU_USER):
        for number in range(PIN_TRIES):
            reply = client.try_pin(b"guess %d" % number, user_type)
        self.assert_refused(reply, "PIN_LOCKED")

    def failures(self):
        rows = self.listing()["pin_failures"]
        return {(row["identity"], row["pin"], row["failed"], row["locked"]) for row in rows}

    def test_lockouts_are_visible_and_unlocking_logs_nobody_out(self):
        self.start(policy=TEST_POLICY)
        server = self.cluster.servers[0]
        address = f"{server.address[0]}:{HTTP_PORT}"
        server.config.write_text(f"http_address = {address}\n" + server.config.read_text())
        self.cluster.restart()

        def assert_lockouts(n):
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(f"http://{address}/metrics", timeout=TIMEOUT_S) as page:
                self.assertIn(f"\nkeymoot_pin_lockouts {n}\n", page.read().decode())

        user = self.create()
        other = self.cluster.connect("client/other", user.token)
        self.lock(user)
        self.lock(other, ck.CKU_SO)
        other.try_pin(b"wrong")

        of_other = {("client/other", "so", PIN_TRIES, True), ("client/other", "user", 1, False)}
        self.assertEqual(self.failures(), of_other | {("client/app", "user", PIN_TRIES, True)})
        text = self.cluster.run("token", "list")
        self.assertRegex(text, r"(?s)shared .* locked +locked .*shared +client/app +user +10 +yes")
        self.assertIn("the user PIN of token 'shared' is locked for client/app", server.log())
        self.assertNotIn(b"client/app", other.list_tokens().SerializeToString())
        assert_lockouts(2)

        self.assertIn("had no such", self.token("unlock", "shared", "--identity", "client/typo"))
        self.token("unlock", "shared", "--identity", "client/app")
        self.assertEqual(self.failures(), of_other)
        self.assert_ok(user.try_pin(USER_PIN))
        self.assert_refused(other.try_pin(SO_PIN, ck.CKU_SO), "PIN_LOCKED", "token unlock")

        self.token("unlock", "shared", "--all")
        self.assert_ok(other.try_pin(SO_PIN, ck.CKU_SO))
        assert_lockouts(0)
        user.generate_aes()

    def test_a_reset_ends_only_the_logins_with_that_pin(self):
        self.start()
        user = self.create()
        so = user.as_so()
        key = user.generate_aes()
        self.lock(so, ck.CKU_SO)
        new = self.cluster.directory / "new"
        reset = ["reset-pin", "shared", "--generate", "--pin-file", new]

        self.token(*reset, "--dry-run")
        self.assert_fails("add --yes", *reset)
        self.assertFalse(new.exists())

        self.token(*reset, "--so", "--yes")
        self.assert_refused(so.call(pin_init={"pin": USER_PIN}), "USER_NOT_LOGGED_IN")
        self.assert_refused(so.try_pin(SO_PIN, ck.CKU_SO), "PIN_INCORRECT")
        so.login(new.read_bytes(), ck.CKU_SO)
        self.assert_ok(user.encrypt(key))

        new.unlink()
        self.token(*reset, "--yes")
        self.assert_refused(user.encrypt(key), "USER_NOT_LOGGED_IN")
        self.assert_refused(user.try_pin(USER_PIN), "PIN_INCORRECT")
        self.assert_ok(user.login(new.read_bytes()).encrypt(key))

    @pytest.mark.regression
    def test_a_reset_needs_a_new_pin(self):
        self.start()
        user = self.create()
        reset = ["reset-pin", "shared", "--yes", "--generate", "--pin-file"]

        self.assert_fails("has this PIN already", *reset, self.pin_file("old", USER_PIN))
        self.assert_fails("equal the SO PIN", *reset, self.pin_file("old", SO_PIN))
        self.assert_fails("equal the SO PIN", *reset, self.pin_file("old", USER_PIN), "--so")
        user.generate_aes()
