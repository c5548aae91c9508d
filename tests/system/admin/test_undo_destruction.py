# SPDX-License-Identifier: Apache-2.0
"""With the starter policy, an officer can undo every destruction for seven days."""

import json
import os
import re
import subprocess
import time
from datetime import datetime

import pytest

from fixture import SO_PIN, USER_PIN, ck, keyset, made, master_key, mechanism, require_ok
from fixture import wait_until
from fixture.agent import Agent, encode, write_private
from fixture.application import run_pkcs11_tool
from fixture.approval import ApprovalTest, entry
from fixture.backup import restore, take_backup
from fixture.child import MODULE
from fixture.clock import DAY
from fixture.hsm_objects import Hsm, remove_orphans
from fixture.kmip import Gateway
from fixture.remedy import advised
from fixture.terminal import Terminal
from fixture.token_case import OneTokenTest
from fixture.ttlv import KmipClient, KmipError

RULES = "rules: [{id: everything, who: [client/*, operator/*, officer/*, auditor/*], allow: all}]\n"
IN_TOKEN = ("--token", "shared")
ERASE = ("--erase", "--yes")


def policy(sections):
    return f"format: 1\n{sections}\n{RULES}"


class UndoTest(OneTokenTest):
    options = {}

    def setUp(self):
        self.start_with_token(None, **self.options)
        self.pin_file = self.cluster.directory / "user.pin"
        write_private(self.pin_file, USER_PIN)

    def attempt(self, *arguments, who="officer/officer", stdin=""):
        """Runs a command, in the token unless it is a `token` command."""
        options = () if arguments[0] == "token" else IN_TOKEN
        if who.startswith("client/") and options:
            options += ("--pin-file", self.pin_file)
        config = self.cluster.config(who)
        return self.cluster.keymoot(*arguments, *options, config=config, stdin=stdin)

    def ok(self, *arguments, **options):
        process = self.attempt(*arguments, **options)
        self.assertEqual(process.returncode, 0, process.stdout + process.stderr)
        return process.stdout

    def app(self, *arguments, **options):
        return self.ok(*arguments, who="client/app", **options)

    def fails(self, text, *arguments, **options):
        process = self.attempt(*arguments, **options)
        self.assertGreater(process.returncode, 0, process.stdout)
        self.assertIn(text, " ".join(process.stderr.split()))
        return process.stderr

    def cancel(self, *arguments):
        return self.ok("key", "destroy", *arguments, "--cancel")

    def destroyed(self):
        output = self.cluster.run(
            "key", "list", "--destroyed", "--json", config=self.cluster.config("auditor/auditor")
        )
        return json.loads(output)["destroyed"]

    def labels(self):
        return sorted(row["label"] for row in self.destroyed())

    def found(self, **attributes):
        return {obj.id for obj in self.assert_ok(self.user.find(**attributes)).objects.objects}

    def new_key(self, label, **attributes):
        """Returns a key and a ciphertext that identifies its value."""
        key = self.user.generate_aes(LABEL=label, **attributes)
        return key, self.ciphertext(key)

    def ciphertext(self, key):
        return self.assert_ok(self.user.encrypt(key)).use.SerializeToString()

    def versions(self, label):
        shown = json.loads(self.ok("key", "show", label, "--json"))["versions"]
        return {version["version"]: version["state"] for version in shown}

    def reinitialize(self, label="shared"):
        """C_InitToken, followed by a new user PIN and a login."""
        client = self.cluster.connect()
        reply = client.init_token(label, slot=self.user.token.slot, so_pin=SO_PIN)
        client.token = require_ok(reply).token_init.token
        require_ok(client.as_so().call(pin_init={"pin": USER_PIN}))
        self.user = client.login()


class FrontEnds(UndoTest):
    def test_a_key_is_gone_at_once_and_returns_within_seven_days(self):
        key, ciphertext = self.new_key(b"orders")
        config = self.cluster.config("client/app")
        tool = run_pkcs11_tool(config, "--delete-object", "--type", "secrkey", "--label", "orders")
        self.assertEqual(tool.returncode, 0, tool.stderr)

        self.assertEqual(self.found(), set())
        self.assert_refused(self.user.encrypt(key), "KEY_HANDLE_INVALID")
        self.fails("an officer can", "key", "destroy", "orders", "--cancel", who="client/app")
        self.cancel("orders")
        self.assertEqual(self.ciphertext(key), ciphertext)
        self.assertIn("No destruction", self.cancel("orders"))

        self.assertIn("an officer can undo", self.app("key", "destroy", "orders", "--yes"))
        (row,) = self.destroyed()
        days = (datetime.fromisoformat(row["erase_at"]).timestamp() - time.time()) / DAY
        self.assertEqual((row["token"], row["destroyed_by"]), ("shared", "client/app"))
        self.assertEqual(round(days), 7)

    def test_a_key_returns_with_its_versions_and_goes_on_counting(self):
        for mode in "versioned", "transparent", "staged":
            with self.subTest(mode):
                self.app("key", "create", mode)
                for _ in range(2):
                    self.app("key", "rotate", mode, "--mode", mode)
                    if mode == "staged":
                        self.app("key", "promote", mode)
                before = json.loads(self.ok("key", "show", mode, "--json"))["versions"]

                self.app("key", "destroy", mode, "--yes")
                self.cancel(mode)

                after = json.loads(self.ok("key", "show", mode, "--json"))["versions"]
                self.assertEqual(after, before)
                self.app("key", "rotate", mode)
                self.assertEqual(list(self.versions(mode)), [1, 2, 3, 4])

    def test_a_client_retires_and_destroys_a_version_which_returns_retired(self):
        self.app("key", "create", "orders")
        self.app("key", "rotate", "orders", "--mode", "versioned")
        retirement = "--deactivated", "--process"
        self.app("key", "revoke", "orders", "--version", "1", *retirement, "--yes")
        retired = self.versions("orders")

        self.app("key", "destroy", "orders", "--version", "1", "--yes")
        self.assertEqual(self.versions("orders")[1], "destroyed")

        self.cancel("orders", "--version", "1")
        self.assertEqual(self.versions("orders"), retired)
        self.assertIn("deactivated", retired[1])

    def test_the_halves_of_a_pair_return_together(self):
        public, private = self.user.generate_ec({"LABEL": b"tls"}, LABEL=b"tls")
        for half in private, public:
            self.assert_ok(self.user.destroy(half))

        self.cancel("tls")

        self.assertEqual(self.found(LABEL=b"tls"), {public.id, private.id})
        self.assert_ok(self.user.sign(private))

    def test_what_vaults_clients_destroy_returns(self):
        agent = Agent(self, self.cluster, token="shared").start()

        def call(method, path, body=None):
            response = agent.request(method, f"shared/{path}", body)
            self.assertIn(response.status, (200, 204), response.body)
            return response.body and response.body["data"]

        for number in range(2):
            call("POST", "data/db", {"data": {"n": number}})
        call("POST", "metadata/db", {"custom_metadata": {"team": "pay"}})
        before = call("GET", "metadata/db")

        for request in ("POST", "destroy/db", {"versions": [1]}), ("DELETE", "metadata/db"):
            call(*request)
            self.assertEqual(agent.status("GET", "shared/data/db?version=1"), 404)
            self.ok("secret", "destroy", "db", "--cancel")
            self.assertEqual(call("GET", "metadata/db"), before)
            self.assertEqual(call("GET", "data/db?version=1")["data"], {"n": 0})
        self.assertEqual(call("POST", "data/db", {"data": {"n": 2}})["version"], 3)

        call("POST", "keys/orders", {})
        ciphertext = call("POST", "encrypt/orders", {"plaintext": encode(b"text")})["ciphertext"]
        call("POST", "keys/orders/config", {"deletion_allowed": True})
        call("DELETE", "keys/orders")
        self.assertEqual(agent.status("GET", "shared/keys/orders"), 404)

        self.cancel("orders")
        plaintext = call("POST", "decrypt/orders", {"ciphertext": ciphertext})["plaintext"]
        self.assertEqual(plaintext, encode(b"text"))

    def test_a_kmip_client_reuses_the_name_and_the_old_key_returns(self):
        self.cluster.new_token("kmip")
        gateway = Gateway(self, self.cluster).start()
        client = self.enterContext(KmipClient(gateway.address, gateway.add_client("db", None)))
        old = client.create("binlog")
        before = client.call("GET", old)

        client.call("DESTROY", old)
        self.assertRaises(KmipError, client.call, "GET", old)
        client.create("binlog")

        command = ["key", "destroy", "db/binlog", "--token", "kmip", "--cancel", "--new-label"]
        config = self.cluster.config("officer/officer")
        self.assertIn("NAMESPACE/NAME", self.cluster.keymoot(*command, "old", config=config).stderr)
        self.cluster.run(*command, "db/old", config=config)
        self.assertEqual(client.call("GET", old), before)


@pytest.mark.no_sanitizer
@pytest.mark.program("keytool")
class Java(UndoTest):
    def keytool(self, *arguments):
        settings = self.cluster.directory / "java.cfg"
        settings.write_text(f"name = keymoot\nlibrary = {MODULE}\nslotListIndex = 0\n")
        environment = os.environ | {"KEYMOOT_CONF": str(self.cluster.config("client/app"))}
        command = ["keytool", *arguments, "-keystore", "NONE", "-storetype", "PKCS11"]
        command += ["-storepass", USER_PIN, "-addprovider", "SunPKCS11", "-providerArg", settings]
        return subprocess.check_output(command, env=environment, text=True)

    def generate(self, alias):
        self.keytool("-genkeypair", "-alias", alias, "-keyalg", "EC", "-dname", "CN=tls")

    def test_an_entry_that_keytool_deleted_returns_with_its_certificate(self):
        self.generate("tls")
        before = self.keytool("-list")
        self.keytool("-delete", "-alias", "tls")
        self.assertEqual(self.found(), set())
        self.assertRegex(self.ok("key", "list", "--destroyed"), "tls +private")

        self.cancel("tls")

        self.assertIn("tls, PrivateKeyEntry", before)
        self.assertEqual(self.keytool("-list"), before)

    def test_nothing_returns_while_the_alias_is_taken(self):
        self.generate("tls")
        self.keytool("-delete", "-alias", "tls")
        self.generate("tls")
        live = self.found()

        self.fails("--new-label", "key", "destroy", "tls", "--cancel")
        self.assertEqual(self.found(), live)

        self.cancel("tls", "--new-label", "old")
        self.assertEqual(self.keytool("-list").count("PrivateKeyEntry"), 2)

    def test_deleting_a_renewed_entry_frees_its_alias(self):
        path = self.cluster.directory
        self.generate("tls")
        self.app("key", "csr", "tls", "--new-version", "--out", path / "tls.csr")
        for command in (
            "req -x509 -newkey ed25519 -noenc -subj /CN=ca -keyout ca.key -out ca.crt",
            "req -in tls.csr -CA ca.crt -CAkey ca.key -out tls.crt",
        ):
            subprocess.run(["openssl", *command.split()], cwd=path, check=True)
        self.app("certificate", "import", path / "tls.crt", "--promote")

        self.keytool("-delete", "-alias", "tls")
        self.assertEqual(json.loads(self.ok("key", "list", "--versions", "--json"))["keys"], [])
        self.generate("tls")
        self.keytool("-certreq", "-alias", "tls")

        self.cancel("tls", "--new-label", "old")
        self.assertEqual(self.keytool("-list").count("PrivateKeyEntry"), 2)
        self.assertEqual(list(self.versions("old")), [1, 2])


class RotatedKeys(UndoTest):
    def test_an_application_destroys_a_signing_key_with_its_current_version(self):
        self.app("key", "create", "tls", "--algorithm", "ec-p256")
        self.app("key", "rotate", "tls", "--promote")
        before = self.versions("tls")
        classes = ck.CKO_PRIVATE_KEY, ck.CKO_PUBLIC_KEY

        for half in [made(self.user.find(LABEL=b"tls", CLASS=each)) for each in classes]:
            self.assert_ok(self.user.destroy(half))

        self.assertEqual(self.labels(), ["tls"] * 4)
        self.cancel("tls")
        self.assertEqual(self.versions("tls"), before)

        self.assert_ok(self.user.destroy(made(self.user.find(CLASS=ck.CKO_PRIVATE_KEY))))
        self.cancel("tls")
        self.assertEqual(self.versions("tls"), before)
        self.assertEqual(self.labels(), [])

    def test_an_application_destroys_no_other_version_that_protects_data(self):
        self.app("key", "create", "orders")
        self.app("key", "rotate", "orders", "--mode", "versioned")

        self.assert_ok(self.user.destroy(made(self.user.find(LABEL=b"orders"))))

        self.assertEqual(self.versions("orders"), {1: "active", 2: "destroyed"})
        self.fails("current version was destroyed", "key", "create", "orders")

    def test_the_id_of_a_version_does_not_change_the_state_of_the_others(self):
        key_id = "2233445566778899"
        self.app("key", "create", "tls", "--algorithm", "ec-p256", "--id", key_id)
        fingerprint = json.loads(self.ok("key", "list", "--json"))["keys"][0]["fingerprint"]
        for command in "suspend", "resume":
            self.ok("key", command, key_id)
        self.app("key", "rotate", "tls", "--promote")

        for name in key_id, fingerprint:
            for command in ["suspend"], ["resume"], ["revoke", "--yes"]:
                self.fails("add --version 1", "key", *command, name)
        self.ok("key", "revoke", key_id, "--version", "1", "--yes")
        self.assertEqual(self.versions("tls"), {1: "compromised", 2: "active"})

        self.ok("key", "suspend", "--id", key_id, "--all-versions")
        self.assertEqual(self.versions("tls")[2], "suspended")


class Names(UndoTest):
    def test_a_pair_does_not_return_in_part(self):
        for half in self.user.generate_ec({"LABEL": b"public"}, LABEL=b"tls"):
            self.assert_ok(self.user.destroy(half))
        live = {half.id for half in self.user.generate_ec({"LABEL": b"public"}, LABEL=b"other")}

        refused = self.attempt("key", "destroy", "tls", "--cancel")
        self.assertEqual((refused.returncode > 0, refused.stdout), (True, ""))
        self.assertEqual(self.found(), live)

        self.ok("key", "destroy", *re.search(r"--object\s+\w+", refused.stderr)[0].split(), *ERASE)
        self.cancel("tls")
        self.assertEqual(len(self.found()), 3)

    def test_an_older_key_can_take_the_id(self):
        older = self.user.generate_aes(LABEL=b"older")
        self.assert_ok(self.user.destroy(self.user.generate_aes(LABEL=b"orders", ID=b"\1")))
        self.assert_ok(self.user.set(older, ID=b"\1"))

        self.fails("CKA_ID", "key", "destroy", "orders", "--cancel")

    def test_a_key_whose_name_is_taken_returns_under_another(self):
        old, ciphertext = self.new_key(b"orders", ID=b"\1")
        self.assert_ok(self.user.destroy(old))
        self.app("key", "create", "orders", "--id", "01")
        (new,) = self.found(LABEL=b"orders")

        self.assertIn("--destroyed", self.app("key", "destroy", "orders", "--cancel"))
        self.fails("--new-label", "key", "destroy", "orders", "--cancel")
        self.cancel("orders", "--new-label", "orders-old")

        self.assertEqual(self.found(LABEL=b"orders") | self.found(ID=b"\1"), {new})
        self.assertEqual(self.ciphertext(made(self.user.find(LABEL=b"orders-old"))), ciphertext)

    def test_one_of_several_keys_with_a_name_must_be_selected(self):
        keys = [self.new_key(b"orders") for _ in range(2)]
        for key, _ in keys:
            self.assert_ok(self.user.destroy(key))

        self.fails("--object", "key", "destroy", "orders", "--cancel")
        self.cancel("--object", keys[0][0].id.hex())

        self.assertEqual(self.found(), {keys[0][0].id})

    def test_a_secret_whose_name_is_taken_returns_as_an_earlier_version(self):
        self.app("secret", "put", "db", stdin="old")
        self.app("secret", "destroy", "db", "--yes")
        self.app("secret", "put", "db", stdin="new")

        self.assertIn("--destroyed", self.app("secret", "destroy", "db", "--cancel"))
        self.assertIn("an earlier one", self.attempt("secret", "destroy", "db", "--cancel").stderr)

        self.assertEqual(self.app("secret", "get", "db"), "new")
        self.assertEqual(self.app("secret", "get", "db", "--version", "1"), "old")


class Tokens(UndoTest):
    def test_the_objects_of_a_reinitialized_token_return_unless_their_name_is_taken(self):
        keys = [self.new_key(label) for label in [b"twin"] * 40 + [b"taken"]]
        self.app("secret", "put", "db", stdin="value")
        self.reinitialize()
        self.assertEqual(self.found(), set())
        self.user.generate_aes(LABEL=b"taken")

        self.fails("--new-label", "token", "destroy", "shared", "--cancel")
        self.assertEqual(self.labels(), ["taken"])
        self.cancel("taken", "--new-label", "taken-old")

        self.assertEqual([self.ciphertext(key) for key, _ in keys], [text for _, text in keys])
        self.assertEqual(self.app("secret", "get", "db"), "value")

    def test_the_objects_of_a_deleted_token_return_to_a_new_one(self):
        key, ciphertext = self.new_key(b"orders")
        self.app("secret", "put", "db", stdin="value")
        self.assertIn("For 7d", self.ok("token", "destroy", "shared", "--yes"))
        self.cluster.restart()

        message = self.fails("no token", "token", "destroy", "shared", "--cancel")
        options = ["shared", "--owner", "client/app", "--pin-file", self.pin_file]
        self.ok(*advised(message, "token create"), *options)
        self.ok("token", "destroy", "shared", "--cancel")

        (token,) = self.cluster.connect().list_tokens().tokens
        self.user = self.cluster.connect(token=token).login()
        self.assertEqual(self.ciphertext(key), ciphertext)
        self.assertEqual(self.app("secret", "get", "db"), "value")

    def test_one_of_several_destructions_of_a_token_must_be_selected(self):
        key, _ = self.new_key(b"orders")
        self.reinitialize()
        (first,) = self.destroyed()
        self.new_key(b"junk")
        second = datetime.fromisoformat(first["destroyed_at"]).timestamp() + 1
        wait_until(lambda: time.time() > second, "the next second has begun")
        self.reinitialize()

        self.fails("--destroyed-at", "token", "destroy", "shared", "--cancel")
        self.ok("token", "destroy", "shared", "--cancel", "--destroyed-at", first["destroyed_at"])

        self.assertEqual(self.found(), {key.id})


class States(UndoTest):
    def test_bringing_back_undoes_no_suspension_or_revocation(self):
        keys = {label: self.user.generate_aes(LABEL=label.encode()) for label in "abc"}
        fingerprint = json.loads(self.ok("key", "list", "c", "--json"))["keys"][0]["fingerprint"]
        self.assert_ok(self.officer.set_state("KEY_SUSPENDED", keys["a"]))
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", keys["b"]))
        for label in keys:
            self.ok("key", "destroy", label, "--yes")
        late = {"state": "KEY_COMPROMISED", "fingerprint": bytes.fromhex(fingerprint)}
        self.assert_ok(self.officer.call(key_state=late))

        for label, state in zip(keys, ["suspended", "compromised", "compromised"]):
            self.assertIn(state, self.attempt("key", "destroy", label, "--cancel").stderr)
            self.assert_refused(self.user.encrypt(keys[label]), "KEY_FUNCTION_NOT_PERMITTED", state)

    def test_a_revocation_follows_a_key_whose_token_got_another_label(self):
        key = self.user.generate_aes(LABEL=b"orders")
        self.assert_ok(self.officer.set_state("KEY_COMPROMISED", key))
        self.reinitialize("other")
        self.user = self.cluster.new_token()

        self.ok("token", "destroy", "shared", "--cancel")

        self.assert_refused(self.user.encrypt(key), "KEY_FUNCTION_NOT_PERMITTED", "compromised")

    def test_a_client_can_neither_list_nor_erase_nor_bring_back(self):
        key = self.user.generate_aes(LABEL=b"orders")
        self.assert_ok(self.user.destroy(key))
        erase = {"trash_erase": {"token": "shared", "ids": [key.id]}}
        back = {"key_restore": {"trash_ids": [key.id]}}

        for request in {"trash_list": {}}, erase, back:
            self.assert_refused(self.user.call(**request), "FUNCTION_REJECTED")
        other = self.cluster.officer(self.cluster.new_token("other").token)
        self.assert_refused(other.call(**back), "ARGUMENTS_BAD", "the label that it had")
        self.assert_ok(other.call(trash_erase={"token": "other", "ids": [key.id]}))

        self.assert_ok(self.officer.call(**back))


class Erasure(UndoTest):
    def test_the_list_fits_a_narrow_terminal(self):
        self.app("key", "create", "payments-signing-key", "--algorithm", "ec-p256")
        self.app("key", "destroy", "payments-signing-key", "--yes")
        config = self.cluster.config("officer/officer")

        terminal = Terminal("key", "list", "--destroyed", "--config", config, columns=80)

        self.assertEqual(terminal.finish(), 0)
        self.assertRegex(terminal.output, rb"shared +payments-signing-key +private")
        self.assertLessEqual(max(map(len, terminal.output.splitlines())), 80)

    def test_an_officer_erases_what_was_destroyed_and_nothing_else(self):
        for label in "ab":
            self.app("key", "create", label, "--algorithm", "ec-p256")
            self.app("key", "destroy", label, "--yes")
        self.app("secret", "put", "db", stdin="value")
        self.app("secret", "destroy", "db", "--yes")
        live = self.user.generate_aes(LABEL=b"a")

        self.fails("--yes", "key", "destroy", "a", "--erase")
        self.assertIn("Last known use", self.ok("key", "destroy", "a", "--erase", "--dry-run"))
        self.assertEqual(self.labels(), ["a", "a", "b", "b", "db"])

        self.ok("key", "destroy", "a", "--erase", "--yes")
        self.ok("secret", "destroy", "db", "--erase", "--yes")
        self.assertEqual(self.labels(), ["b", "b"])
        self.fails("destroy it first", "key", "destroy", "a", "--erase", "--yes")
        self.assert_ok(self.user.encrypt(live))

        self.ok("token", "destroy", "shared", "--yes")
        self.ok("token", "destroy", "shared", "--erase", "--yes")
        self.assertEqual(self.labels(), [])

    def test_the_policy_sets_the_wait_and_the_cluster_erases_at_its_end(self):
        self.assert_ok(self.user.destroy(self.user.generate_aes(LABEL=b"earlier")))
        self.cluster.apply_policy(policy("destruction: {wait: 1s}"))
        key = self.user.generate_aes(LABEL=b"later")
        self.assert_ok(self.user.destroy(key))

        wait_until(lambda: self.labels() == ["earlier"], "only the later key is erased")

        records = self.cluster.final_audit_records("key.erase")
        self.assertEqual({r["objects"][0]["id"] for r in records}, {key.id.hex()})

    def test_a_policy_can_say_no_wait(self):
        self.cluster.apply_policy(policy("classes: {now: {label: now, destruction: {wait: 0}}}"))
        for label in b"now", b"other":
            self.assert_ok(self.user.destroy(self.user.generate_aes(LABEL=label)))
        self.assertEqual(self.labels(), ["other"])

        self.cluster.apply_policy(policy("destruction: {wait: 0}"))
        self.user.generate_aes(LABEL=b"third")
        self.assertIn("erased at once", self.ok("key", "destroy", "third", "--yes"))
        self.user.generate_aes(LABEL=b"fourth")
        self.reinitialize()
        self.assertEqual(self.labels(), ["other"])

    def test_nobody_shortens_the_wait_of_a_class(self):
        self.assert_ok(self.user.destroy(self.user.generate_aes(LABEL=b"kept-1")))
        self.cluster.apply_policy(policy("classes: {k: {label: kept*, destruction: {wait: 30d}}}"))
        key = self.user.generate_aes(LABEL=b"kept-2")
        self.assert_ok(self.user.destroy(key))

        for label in "kept-1", "kept-2":
            self.fails("nobody can shorten", "key", "destroy", label, "--erase", "--yes")
        self.assert_ok(self.officer.call(trash_erase={"token": "shared", "ids": [key.id]}))

        for label in "kept-1", "kept-2":
            self.cancel(label)
        self.assertEqual(len(self.found()), 2)


class Approvals(ApprovalTest):
    def test_erasing_and_bringing_back_need_the_approvals_of_their_actions(self):
        self.start(entry("destroy, resume", "who: officer/*"))
        for label in b"erased", b"back":
            self.assert_ok(self.user.destroy(self.user.generate_aes(LABEL=label)))

        for options in ["erased", "--erase", "--yes"], ["back", "--cancel"]:
            text = self.command_needs_approval("officer/x", "key", "destroy", *options, *IN_TOKEN)
            self.assertIn(f"'{options[0]}'", text)


class Churn(UndoTest):
    def test_churn_is_bounded_and_displaces_no_older_key(self):
        quotas = "quotas: {objects_per_identity: 4, mib_per_identity: 1}"
        self.cluster.apply_policy(policy(quotas))
        before, during = self.new_key(b"before"), self.new_key(b"during")
        created = time.time()
        self.assert_ok(self.user.destroy(before[0]))
        wait_until(lambda: time.time() > created + 4, "the second key is older than the churn's")

        def churn(n):
            for _ in range(n):
                data = {"CLASS": ck.CKO_DATA, "TOKEN": True, "VALUE": bytes(60000)}
                self.assert_ok(self.user.destroy(made(self.user.create(LABEL=b"churn", **data))))

        churn(150)
        self.assert_ok(self.user.destroy(during[0]))
        churn(10)

        self.assertLess(self.labels().count("churn"), 110)
        for label, (key, ciphertext) in {"before": before, "during": during}.items():
            self.cancel(label)
            self.assertEqual(self.ciphertext(key), ciphertext)


class Maintenance(UndoTest):
    def test_a_destroyed_key_outlasts_a_master_key_and_a_restore(self):
        key, ciphertext = self.new_key(b"orders")
        self.reinitialize()
        master_key.rotate(self.cluster)
        master_key.retire(self.cluster)

        restore(self.cluster, take_backup(self.cluster))
        self.reconnect()
        self.assertEqual(self.found(), set())

        self.cancel("orders")
        self.assertEqual(self.ciphertext(key), ciphertext)


class WrappedKeys(UndoTest):
    options = {"hsm": True}

    def test_a_destroyed_key_outlasts_its_key_set(self):
        key, ciphertext = self.new_key(b"orders", SENSITIVE=True)
        self.assert_ok(self.user.destroy(key))

        keyset.rotate(self.cluster)
        take_backup(self.cluster)
        keyset.retire(self.cluster)

        self.cancel("orders")
        self.assertEqual(self.ciphertext(key), ciphertext)


class NativeKeys(WrappedKeys):
    options = {"hsm": True, "hsm_settings": "min_hsms = 1\nmode = native"}

    def test_a_native_key_stays_in_the_hsm_until_it_is_erased(self):
        server = self.cluster.servers[0]
        _, private = self.user.generate_ec({"LABEL": b"tls"}, LABEL=b"tls", SENSITIVE=True)
        self.reinitialize()
        self.cluster.restart()
        self.reconnect()
        remove_orphans(self.cluster, server)

        self.ok("token", "destroy", "shared", "--cancel")
        self.assert_ok(self.user.sign(private, mechanism("ECDSA")))

        self.ok("key", "destroy", "tls", "--yes")
        self.assertTrue(Hsm(server).read("ID", ID=private.id))
        self.ok("key", "destroy", "tls", "--erase", "--yes")
        wait_until(lambda: not Hsm(server).read("ID", ID=private.id), "the key has left the HSM")

    def test_churn_does_not_fill_the_hsm(self):
        for _ in range(40):
            self.assert_ok(self.user.destroy(self.user.generate_aes(LABEL=b"x", SENSITIVE=True)))

        self.assertIn(len(self.destroyed()), range(8, 33))
