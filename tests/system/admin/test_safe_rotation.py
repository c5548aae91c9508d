# SPDX-License-Identifier: Apache-2.0
"""With the starter policy and no options, a rotation harms no data and hides no use."""

import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial

import pytest

from fixture import GCM, ck, made, mechanism, wait_until
from fixture.agent import Agent, encode
from fixture.application import Application
from fixture.backup import take_backup
from .test_rotation import OFFICER, RETIRE, CommandCase, write_pin_file

CBC = mechanism("AES_CBC", iv=bytes(16))


class Case(CommandCase):
    def start(self, size=1):
        self.start_with_token(None, size)

    def create(self, label, *options):
        self.app("key", "create", label, *options)

    def try_app(self, *arguments, stdin=""):
        options = ["--token", "shared", "--pin-file", write_pin_file(self.cluster)]
        config = self.cluster.config("client/app")
        return self.cluster.keymoot(*arguments, *options, config=config, stdin=stdin)

    def app(self, *arguments, **options):
        process = self.try_app(*arguments, **options)
        self.assertEqual(process.returncode, 0, process.stderr)
        return process.stdout

    def encrypting_version(self, label):
        return self.assert_ok(self.user.encrypt(self.find(label), GCM)).use.key_version

    def agent(self, n=0):
        agent = Agent(self, self.cluster, token="shared")
        agent.address = (agent.address[0], agent.address[1] - n)
        return agent.start()


class Backups(Case):
    @pytest.mark.regression
    def test_new_data_stays_with_the_backed_up_version_until_the_next_backup(self):
        self.start()
        self.create("orders")
        self.assertIn("It is the current version", self.key("rotate", "orders"))
        take_backup(self.cluster)

        self.assertIn("`keymoot backup create`", self.key("rotate", "orders"))
        self.assertEqual(self.encrypting_version(b"orders"), 2)

        path = self.cluster.directory / "order.enc"
        self.app("encrypt", "--key", "orders", "--out", path, stdin="order")
        self.assert_command_fails(self.try_app("rewrap", path), "version 3 of key 'orders' is not")
        self.assert_command_fails(self.attempt("promote", "orders"), "backup create")

        take_backup(self.cluster)
        self.assertEqual(self.encrypting_version(b"orders"), 3)
        self.assertIn("moved to version 3", self.app("rewrap", path))

    def test_the_agent_moves_no_data_to_a_version_without_a_backup(self):
        self.start()
        self.create("orders")
        agent = self.agent()
        old = agent.data("POST", "shared/encrypt/orders", {"plaintext": encode(b"order")})
        request = ("POST", "shared/rewrap/orders", {"ciphertext": old["ciphertext"]})
        self.key("rotate", "orders")
        take_backup(self.cluster)

        self.key("rotate", "orders", "--compromised", "--yes", identity=OFFICER)
        self.assertIn("not backed up", str(agent.request(*request).body))

        take_backup(self.cluster)
        self.assertEqual(agent.data(*request)["key_version"], 3)

    def test_a_compromised_version_is_replaced_at_once(self):
        self.start()
        for label in "replaced", "revoked":
            self.create(label)
        take_backup(self.cluster)
        for label in "replaced", "revoked":
            self.assertFalse(self.key_json("rotate", label)["is_current"])

        self.key("rotate", "replaced", "--compromised", "--yes", identity=OFFICER)
        self.key("revoke", "revoked", "--version", "1", "--yes", identity=OFFICER)
        self.key("rotate", "revoked", identity=OFFICER)
        for label in b"replaced", b"revoked":
            self.assertEqual(self.encrypting_version(label), 3)

    def test_only_pairs_that_protect_data_wait(self):
        self.start()
        self.create("signer", "--algorithm", "ec-p256")
        self.create("tls", "--algorithm", "rsa-2048", "--usage", "sign,decrypt")
        self.key("csr", "tls", "--self-signed")
        self.create("kek", "--algorithm", "rsa-2048", "--usage", "wrap")
        self.create("both", "--algorithm", "rsa-2048", "--usage", "sign,decrypt")
        take_backup(self.cluster)

        self.key("csr", "tls", "--self-signed", "--new-version")
        for label in "signer", "kek", "both":
            self.key("rotate", label)
        for label in "signer", "tls":
            self.key("promote", label)
        self.assert_command_fails(self.attempt("promote", "kek"), "backup create")
        by_id = ["promote", "both", "--selected-by-id"]
        self.assert_command_fails(self.attempt(*by_id), "backup create")

        take_backup(self.cluster)
        self.key("promote", "kek")
        self.key(*by_id)

    def test_a_secret_that_is_generated_as_a_key_waits_but_a_password_does_not(self):
        self.start()
        formats = {"hex": "hex", "base64": "base64", "password": "alphanumeric"}
        formats |= dict.fromkeys(["given", "leaked", "scheduled"], "hex")

        def served():
            values = {name: self.app("secret", "get", name, "--json") for name in formats}
            return [json.loads(value)["version"] for value in values.values()]

        for name, alphabet in formats.items():
            self.app("secret", "put", name, "--generate", alphabet)
        take_backup(self.cluster)

        self.assertIn("`keymoot backup create`", self.app("secret", "rotate", "hex"))
        self.app("secret", "put", "base64", "--generate", "base64")
        self.app("secret", "rotate", "password")
        self.app("secret", "rotate", "given")
        self.app("secret", "put", "given", stdin="mine")
        revoke = "key revoke --token shared --secret leaked --version 1 --yes"
        self.cluster.run(*revoke.split(), config=self.cluster.config(OFFICER))
        self.app("secret", "rotate", "leaked")

        schedule = "classes: {due: {label: scheduled, rotation: {mode: versioned, every: %s}}}"
        self.apply(schedule % "1s")
        wait_until(lambda: "pre-activation" in self.app("secret", "history", "scheduled"), "due")
        self.assertEqual(served(), [1, 1, 2, 3, 2, 1])

        self.apply(schedule % "365d")
        take_backup(self.cluster)
        self.assertEqual(served(), [2, 2, 2, 3, 2, 2])

    def test_the_schedule_waits_too(self):
        self.start()
        self.apply("classes: {orders: {label: orders, rotation: {mode: transparent, every: 365d}}}")
        self.create("orders")
        take_backup(self.cluster)

        self.apply("classes: {orders: {label: orders, rotation: {mode: transparent, every: 1s}}}")
        wait_until(lambda: 2 in self.versions(b"orders"), "the key is rotated")
        self.assertEqual(self.encrypting_version(b"orders"), 1)

    def test_vault_clients_rotate_and_see_the_version_that_encrypts(self):
        self.start()
        agent = self.agent()
        agent.data("POST", "shared/keys/orders", {})
        take_backup(self.cluster)

        def versions():
            text = agent.data("POST", "shared/encrypt/orders", {"plaintext": encode(b"x")})
            return text["key_version"], agent.data("GET", "shared/keys/orders")["latest_version"]

        for number in 2, 3:
            response = agent.request("POST", "shared/keys/orders/rotate")
            self.assertEqual(response.status, 200)
            self.assertEqual(versions(), (1, 1))
            warning = f"version {number} is not in use until `keymoot backup create`"
            self.assertEqual(response.body["warnings"], [warning])

        take_backup(self.cluster)
        self.assertEqual(versions(), (3, 3))


class WrongResults(Case):
    def test_a_promotion_that_would_give_wrong_results_needs_a_statement(self):
        self.start()
        keys = {
            "cbc": ["--mechanisms", "aes-cbc"],
            "base": ["--algorithm", "generic-secret", "--usage", "derive"],
            "ecdh": ["--algorithm", "ec-p256", "--usage", "derive"],
            "rsa": ["--algorithm", "rsa-2048", "--usage", "decrypt"],
            "readable": ["--readable"],
        }
        for label, options in keys.items():
            with self.subTest(label):
                self.create(label, *options)
                self.key("rotate", label)
                self.assert_command_fails(self.attempt("promote", label), "--selected-by-id")
                self.assert_command_fails(self.attempt("rotate", label, "--promote"), "promoted")
                self.assertEqual(self.current(label.encode()), 1)

                self.key("promote", label, "--selected-by-id")
                self.assertEqual(self.current(label.encode()), 2)

        oaep = ["--usage", "decrypt", "--mechanisms", "rsa-pkcs-oaep"]
        self.create("oaep", "--algorithm", "rsa-2048", *oaep)
        self.assertTrue(self.key_json("rotate", "oaep", "--promote")["is_current"])

    def certify(self, label, extensions, *options):
        """Imports a certificate for the current version, or for a new one with `options`."""
        directory = self.cluster.directory
        request = self.app("key", "csr", label, "--subject", f"/CN={label}", *options)
        (directory / "extensions").write_text(extensions.replace(" ", "\n"))
        for command in (
            "req -x509 -newkey ed25519 -noenc -subj /CN=ca -keyout ca.key -out issuer.crt",
            "x509 -req -CA issuer.crt -CAkey ca.key -extfile extensions -out leaf.crt",
        ):
            arguments = ["openssl", *command.split()]
            subprocess.run(arguments, input=request, text=True, cwd=directory, check=True)

        chain = directory / "chain.crt"
        chain.write_text("".join((directory / n).read_text() for n in ("leaf.crt", "issuer.crt")))
        self.app("certificate", "import", chain)

    def test_an_application_does_not_destroy_the_old_version_of_a_key_for_mail(self):
        self.start()
        self.create("mail", "--algorithm", "ec-p256", "--usage", "sign,derive")
        self.certify("mail", "keyUsage=keyAgreement")
        self.key("rotate", "mail")
        self.certify("mail", "keyUsage=keyAgreement", "--new-version")
        self.key("promote", "mail", "--selected-by-id")

        (current,) = self.user.find(LABEL=b"mail", CLASS=ck.CKO_PRIVATE_KEY).objects.objects
        self.assert_ok(self.user.destroy(current))

        first = json.loads(self.key("show", "mail", "--json"))["versions"][0]
        self.assertEqual((first["version"], first["state"]), (1, "active"))

    def test_the_certificate_tells_whether_a_pair_with_two_uses_protects_data(self):
        self.start()
        rsa = ["--algorithm", "rsa-2048", "--usage", "sign,decrypt"]
        ec = ["--algorithm", "ec-p256", "--usage", "sign,derive"]
        both = "keyUsage=digitalSignature,keyEncipherment,keyAgreement"
        for_data = {
            "mail": (rsa, f"{both} extendedKeyUsage=clientAuth,emailProtection"),
            "agreement": (ec, "keyUsage=keyAgreement"),
            "two-uses": (ec, both),
            "uncertified": (ec, None),
        }
        for_signing = {
            "server": (rsa, "keyUsage=keyEncipherment extendedKeyUsage=serverAuth"),
            "host": (ec, f"{both} subjectAltName=DNS:www.example.com"),
            "client": (ec, f"{both} extendedKeyUsage=clientAuth"),
            "signed-mail": (ec, "keyUsage=digitalSignature extendedKeyUsage=emailProtection"),
        }
        for label, (options, extensions) in (for_data | for_signing).items():
            self.create(label, *options)
            if extensions:
                self.certify(label, extensions)
        take_backup(self.cluster)

        # The old version's purpose counts, although the new certificate states none.
        for label, (_, extensions) in (for_data | for_signing).items():
            self.key("rotate", label)
            if extensions:
                self.certify(label, "basicConstraints=CA:FALSE", "--new-version")

        for label in for_signing:
            self.key("promote", label)
        for label in for_data:
            self.assert_command_fails(self.attempt("promote", label), "create a new key")
            by_id = self.attempt("promote", label, "--selected-by-id")
            self.assert_command_fails(by_id, "backup create")

        # A TLS key whose old certificate was only in a file.
        self.certify("uncertified", "extendedKeyUsage=serverAuth", "--new-version")
        self.key("promote", "uncertified")

    def test_no_other_way_gives_the_label_to_a_version_that_garbles(self):
        self.start()
        key = self.user.generate_aes(LABEL=b"data", ID=b"\1", PRIVATE=True, SENSITIVE=True)
        ciphertext = self.assert_ok(self.user.encrypt(key, CBC, b"sixteen byte txt")).use.data

        def assert_decrypts():
            reply = self.user.use("DECRYPT", self.find(b"data"), CBC, ciphertext)
            self.assertEqual(self.assert_ok(reply).use.data, b"sixteen byte txt")

        response = self.agent().request("POST", "shared/keys/data/rotate")
        self.assertEqual(response.status, 200)
        assert_decrypts()
        self.assertIn("garbage", response.body["warnings"][0])

        self.key("suspend", "data", "--process", identity=OFFICER)
        output = self.key("rotate", "data", "--compromised", "--yes", identity=OFFICER)
        self.assertIn("cannot protect new data until the new version is current", output)
        assert_decrypts()
        self.assert_refused(self.user.encrypt(key, CBC), "KEY_FUNCTION_NOT_PERMITTED")

    def test_a_pair_without_an_id_is_not_promoted_under_running_servers(self):
        self.start()
        _, key = self.user.generate_ec({"LABEL": b"www"}, LABEL=b"www")
        self.key("rotate", "www")
        self.assert_command_fails(self.attempt("promote", "www"), "has no CKA_ID")

        self.assert_ok(self.user.set(key, ID=b"\1"))
        self.key("promote", "www")


class Simultaneous(Case):
    def create_versions(self):
        self.start()
        self.create("www", "--algorithm", "ec-p256")
        for _ in range(60):
            self.www = self.find(b"www", ck.CKO_PRIVATE_KEY)
            self.assert_ok(self.user.rotate(self.www, promotes=True, is_selected_by_id=True))

    def repeat_during_promotions(self, *actions):
        def promote_each():
            for version in 5 * list(range(1, 61)):
                self.assert_ok(self.user.promote(self.www, version))

        def repeat(action):
            n_runs = 0
            while not promoting.done():
                action()
                n_runs += 1
            return n_runs

        with ThreadPoolExecutor(1 + len(actions)) as pool:
            promoting = pool.submit(promote_each)
            runs = list(pool.map(repeat, actions))
        promoting.result()
        self.assertNotIn(0, runs)

    @pytest.mark.regression
    def test_a_search_by_label_finds_one_version_while_others_are_promoted(self):
        def search(user):
            found = user.find(LABEL=b"www", CLASS=ck.CKO_PRIVATE_KEY)
            self.assertEqual(len(self.assert_ok(found).objects.objects), 1)

        self.create_versions()
        self.repeat_during_promotions(*(partial(search, self.user.clone()) for _ in range(3)))

    def test_each_front_end_finds_its_key_while_others_are_promoted(self):
        self.create_versions()
        agent, application = self.agent(), Application(self.cluster)
        self.addCleanup(application.close)
        application.run("login")

        self.repeat_during_promotions(
            lambda: application.run("find-key www"),
            lambda: self.app("key", "public", "www"),
            lambda: agent.data("POST", "shared/sign/www", {"input": encode(b"a text")}),
        )

    def test_each_rotation_adds_a_version(self):
        self.start(3)
        agents = [self.agent(n) for n in range(3)]
        agents[0].data("POST", "shared/keys/pair", {"type": "ecdsa-p256"})

        def rotate(agent):
            return [agent.status("POST", "shared/keys/pair/rotate") for _ in range(8)]

        with ThreadPoolExecutor(3) as pool:
            self.assertEqual(list(pool.map(rotate, agents)), [[200] * 8] * 3)
            self.assertEqual(self.current(b"pair"), 25)

            list(pool.map(lambda _: self.key("rotate", "pair", "--promote"), range(6)))
            self.assertEqual(self.current(b"pair"), 31)


class LastUse(Case):
    QUESTIONS = (
        (["revoke", "www", *RETIRE, "1"], "client/app"),
        (["revoke", "www"], OFFICER),
        (["destroy", "www"], "client/app"),
        (["rotate", "www", "--compromised", "--version", "1"], OFFICER),
    )

    def ask(self, arguments, identity, *options):
        process = self.attempt(*arguments, "--dry-run", *options, identity=identity)
        self.assertEqual(process.returncode, 0, process.stderr)
        return process.stdout + process.stderr

    def test_commands_show_the_last_use_on_any_server_or_say_what_is_missing(self):
        self.start(3)
        self.create("www", "--algorithm", "ec-p256")
        key = made(self.user.find(LABEL=b"www", CLASS=ck.CKO_PRIVATE_KEY))
        self.key("rotate", "www")
        self.key("promote", "www")
        self.assertIn("Last use on any server: never", self.ask(*self.QUESTIONS[0]))

        # Only the first use reaches the log, and the second is on another server.
        self.assert_ok(self.user.sign(key))
        second = self.cluster.officer(self.user.token, self.cluster.servers[1])

        def recorded_s():
            reply = second.call(key_show={"key": {"id": key.id}})
            return self.assert_ok(reply).key_show.versions[0].last_use_ms // 1000

        wait_until(lambda: 0 < recorded_s() < time.time() - 3, "the recorded use is old")
        last = self.cluster.servers[2]
        self.assert_ok(self.cluster.connect(token=self.user.token, server=last).login().sign(key))

        for question in self.QUESTIONS:
            shown = self.ask(*question).split("Last use on any server: ")[1].split(".")[0]
            self.assertGreater(datetime.fromisoformat(shown).timestamp(), recorded_s() + 1)

        shown = self.key_json("show", "www")
        self.assertGreater(datetime.fromisoformat(shown["last_use"]).timestamp(), recorded_s() + 1)
        self.assertTrue(shown["is_last_use_exact"])

        last.stop()
        self.assertIn(f"not exact: server {last.name} did not", self.key("show", "www"))
        self.assertIn(f"not exact: server {last.name} did not", self.ask(*self.QUESTIONS[0]))

        self.restart(last)
        self.assertRegex(self.ask(*self.QUESTIONS[0]), "not exact: .* only once an hour")
