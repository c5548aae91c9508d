# SPDX-License-Identifier: Apache-2.0
"""keymoot agent: the requests of its clients, and what they get when something fails.

tests/system/hosts runs the real MariaDB and sops.
tests/system/security/test_agent_input.py has hostile requests.
"""

import base64
import os
import select
import shutil
import subprocess

import pytest

from fixture import BUILD, USER_PIN, ClusterTest, wait_until
from fixture.agent import Agent, encode, write_private
from fixture.clock import DAY, Clock
from fixture.enrollment import enroll
from fixture.environment import TIMEOUT_S

POLICY = """
format: 1
rules:
  - {id: everything, who: [client/*, operator/*, officer/*], allow: all}
"""
KEY = "aa" * 32


class AgentTest(ClusterTest):
    def set_up(self, **options):
        self.cluster = self.start_cluster(**options)
        self.user = self.cluster.new_token("db")
        self.agent = Agent(self, self.cluster)
        return self.agent

    def keymoot(self, *arguments, stdin=""):
        """Runs a command as the token's owner."""
        options = ("--token", "db", "--pin-file", self.agent.pin_file)
        return self.cluster.run(*arguments, *options, config=self.agent.config, stdin=stdin)

    def officer(self, *arguments):
        return self.cluster.run(*arguments, config=self.cluster.config("officer/officer"))

    def encrypt(self, key, plaintext):
        body = {"plaintext": encode(plaintext)}
        return self.agent.data("PUT", f"db/encrypt/{key}", body)["ciphertext"]

    def decrypt(self, key, ciphertext):
        body = {"ciphertext": ciphertext}
        return base64.b64decode(self.agent.data("PUT", f"db/decrypt/{key}", body)["plaintext"])


class Clients(AgentTest):
    def check_mariadb(self):
        agent = self.agent
        tune = agent.request("GET", "sys/mounts/db/tune").body
        self.assertEqual(tune["options"]["version"], "2")
        self.assertEqual(tune["data"]["options"]["version"], "2")

        self.keymoot("secret", "put", "1", stdin="aa" * 32)
        self.assertEqual(agent.write("1", data="bb" * 32), 2)

        current = agent.data("GET", "db/data/1")
        self.assertEqual(current["data"], {"data": "bb" * 32})
        self.assertEqual(current["metadata"]["version"], 2)
        self.assertEqual(agent.read("1?version=1"), {"data": "aa" * 32})
        self.assertEqual(self.keymoot("secret", "get", "1").strip(), "bb" * 32)

        self.assertIsNone(agent.status("GET", "db/data/1?version=3"))
        self.assertIsNone(agent.status("GET", "db/data/2"))

    def check_pg_tde(self):
        agent = self.agent
        mount = agent.data("GET", "sys/mounts/db")
        self.assertEqual((mount["type"], mount["options"]["version"]), ("kv", "2"))
        self.assertEqual(agent.status("GET", "db/metadata/?list=true"), 404)

        key = encode(os.urandom(32))
        self.assertEqual(agent.status("GET", "db/data/principal"), 404)
        agent.write("principal", key=key)
        self.assertEqual(agent.read("principal"), {"key": key})
        self.assertEqual(agent.data("GET", "db/metadata?list=true")["keys"], ["principal"])

    def check_percona_mysql(self):
        agent = self.agent
        config = agent.data("GET", "db/config")
        self.assertEqual((config["cas_required"], config["delete_version_after"]), (False, "0s"))
        self.assertEqual(agent.status("GET", "db/metadata/mysql?list=true"), 404)

        name = encode(b"48_INNODBKey-6f9b3c1e-54d2-11ee-8c99-0242ac120002-10_~~~?")
        fields = {"type": "AES", "value": encode(os.urandom(32))}
        for path in (f"mysql/{name}", "mysql/z/1", "mysql/z/2", "mysql-2"):
            agent.write(path, **fields)

        self.assertEqual(agent.data("GET", "db/metadata/mysql?list=true")["keys"], [name, "z/"])
        self.assertEqual(agent.read(f"mysql/{name}"), fields)

        for _ in range(2):
            self.assertEqual(agent.status("DELETE", f"db/data/mysql/{name}"), 204)

        deleted = agent.request("GET", f"db/data/mysql/{name}")
        self.assertEqual((deleted.status, deleted.body["data"]["data"]), (404, None))
        self.assertNotEqual(deleted.body["data"]["metadata"]["deletion_time"], "")
        self.assertEqual(agent.status("GET", f"db/data/mysql/{name}?version=1"), 404)
        self.assertEqual(agent.write(f"mysql/{name}", **fields), 2)

        self.assertEqual(agent.status("DELETE", "db/data/absent"), 204)
        self.assertEqual(agent.status("GET", "db/metadata/absent"), 404)

    def check_percona_mongodb(self):
        agent = self.agent

        def write(cas):
            body = {"options": {"cas": cas}, "data": {"value": f"after {cas}"}}
            return agent.request("POST", "db/data/dc/mongo", body)

        self.assertEqual(agent.status("GET", "db/metadata/dc/mongo"), 404)
        self.assertEqual(write(0).body["data"]["version"], 1)
        self.assertEqual(write(1).body["data"]["version"], 2)

        for stale in (write(0), write(1)):
            self.assertEqual(stale.status, 400)
            self.assertIn("check-and-set parameter did not match", stale.body["errors"][0])

        metadata = agent.data("GET", "db/metadata/dc/mongo")
        self.assertEqual((metadata["oldest_version"], metadata["current_version"]), (1, 2))
        self.assertEqual(metadata["max_versions"], 0)  # that of the mount applies
        self.assertGreater(agent.data("GET", "db/config")["max_versions"], 1000)
        for method in "POST", "PATCH":
            for limit, status in (2**31 - 1, 204), (2, 400):
                body = {"max_versions": limit}
                self.assertEqual(agent.status(method, "db/metadata/dc/mongo", body), status)
        self.assertEqual(agent.read("dc/mongo?version=1"), {"value": "after 0"})
        self.assertEqual(agent.status("GET", "db/data/dc/mongo?version=3"), 404)

    def check_transit(self, mode):
        self.keymoot("key", "create", mode, "--algorithm", "aes-256")
        texts = [os.urandom(length) for length in (0, 32, 50000)]
        ciphertexts = []

        for version, text in enumerate(texts, 1):
            ciphertexts.append(self.encrypt(mode, text))
            self.assertTrue(ciphertexts[-1].startswith(f"vault:v{version}:"))
            self.keymoot("key", "rotate", "--label", mode, "--mode", mode)

        self.assertEqual([self.decrypt(mode, text) for text in ciphertexts], texts)
        self.assertNotEqual(self.encrypt(mode, b"same"), self.encrypt(mode, b"same"))

        wrong_version = {"ciphertext": ciphertexts[0].replace(":v1:", ":v2:")}
        self.assertEqual(self.agent.status("PUT", f"db/decrypt/{mode}", wrong_version), 400)
        self.assertEqual(self.agent.status("PUT", "db/encrypt/absent", {"plaintext": ""}), 400)

    def test_ciphertexts_of_vault_decrypt_only_on_request(self):
        # Test cases 14 and 15 of the GCM specification, in Vault's order: IV, ciphertext, tag.
        keys = ["00" * 32, "feffe9928665731c6d6a8f9467308308" * 2]
        texts = [
            "00" * 12 + "cea7403d4d606b6e074ec5d3baf39d18d0d1c8a799996bf0265b98b5d48ab919",
            "cafebabefacedbaddecaf888522dc1f099567d07f47f37a32a84427d643a8cdcbfe5c0c97598a2bd"
            "2555d1aa8cb08e48590dbb3da7b08b1056828838c5f61e6393ba7a0abcc9f662898015ad"
            "b094dac5d93471bdec1a502270e3cc6c",
        ]
        first, second = (f"vault:v{n}:{encode(bytes.fromhex(t))}" for n, t in enumerate(texts, 1))

        path = self.set_up().start().directory / "key"
        for key, more in zip(keys, ([], ["--new-version", "--mode", "versioned"])):
            path.write_bytes(bytes.fromhex(key))
            self.keymoot("key", "import", path, "--label", "key", "--algorithm", "aes-256", *more)
        for text in first, second:
            self.assertEqual(self.agent.status("PUT", "db/decrypt/key", {"ciphertext": text}), 400)

        self.agent.stop()
        self.agent.start(options=["--vault-ciphertexts"])
        self.assertEqual(self.decrypt("key", first), bytes(16))
        self.assertEqual(self.decrypt("key", second)[:4].hex(), "d9313225")
        self.assertEqual(self.decrypt("key", self.encrypt("key", b"new")), b"new")

    def test_each_byte_of_a_ciphertext_is_authenticated(self):
        self.set_up().start()
        self.keymoot("key", "create", "key", "--algorithm", "aes-256")
        genuine = base64.b64decode(self.encrypt("key", b"text").removeprefix("vault:v1:"))

        def status(data):
            body = {"ciphertext": "vault:v1:" + base64.b64encode(data).decode()}
            return self.agent.status("PUT", "db/decrypt/key", body)

        self.assertEqual((len(genuine), status(genuine)), (6 + 16 + 65 + 4 + 16, 200))
        for offset in range(len(genuine)):
            changed = bytearray(genuine)
            changed[offset] ^= 1
            self.assertEqual(status(changed), 400, offset)

    def check_all(self, **options):
        self.set_up(**options).start()
        self.check_pg_tde()
        self.check_mariadb()
        self.check_percona_mysql()
        self.check_percona_mongodb()
        self.check_transit("versioned")
        self.check_transit("transparent")

        self.assertNotIn("bb" * 32, self.agent.log())
        self.assertNotIn(self.agent.bearer_token(), self.agent.log())

    def test_the_requests_of_all_clients(self):
        self.check_all()

    def test_the_requests_of_all_clients_with_an_hsm(self):
        self.check_all(hsm=True)

    def test_the_documented_permissions_suffice(self):
        agent = self.set_up().start()
        self.keymoot("key", "create", "key", "--algorithm", "aes-256")

        def allow(actions):
            rule = f"  - {{id: machine, who: client/app, allow: [{actions}], token: db}}"
            self.cluster.apply_policy(POLICY.replace("client/*, ", "") + rule)

        allow("export, create, rotate, modify")
        agent.write("1", data=KEY)
        agent.write("old", data="bb")
        self.assertEqual(agent.status("DELETE", "db/data/old"), 204)

        allow("export")
        self.assertEqual(agent.status("GET", "sys/mounts/db/tune"), 200)
        self.assertEqual(agent.read("1"), {"data": KEY})
        self.assertEqual(agent.data("GET", "db/metadata?list=true")["keys"], ["1", "old"])
        self.assertEqual(agent.data("GET", "db/metadata/old")["current_version"], 1)
        self.assertEqual(agent.status("DELETE", "db/data/old"), 403)

        allow("encrypt, decrypt")
        self.assertEqual(self.decrypt("key", self.encrypt("key", b"text")), b"text")

    def test_a_binary_secret_is_refused(self):
        agent = self.set_up().start()
        self.keymoot("secret", "put", "text", stdin='{"a": "\u00e9"}')
        self.assertEqual(agent.read("text"), {"data": '{"a": "\u00e9"}'})

        command = [BUILD / "keymoot", "secret", "put", "binary", "--token", "db"]
        command += ["--config", agent.config, "--pin-file", agent.pin_file]
        subprocess.run(command, input=b"\xff\xfe", capture_output=True, check=True)
        self.assertEqual(agent.status("GET", "db/data/binary"), 400)


class Failures(AgentTest):
    def set_up_secrets(self, timeout_s=30, **options):
        """The name "1" is one of MariaDB's, and "other" is not."""
        agent = self.set_up(**options).start()
        agent.write("1", data=KEY)
        agent.write("other", data="aa")

        agent.stop()
        return agent.start(timeout_s)

    def statuses(self):
        return [self.agent.status("GET", f"db/data/{name}") for name in ("other", "1")]

    def wait_until_served(self):
        wait_until(lambda: self.statuses() == [200, 200], "the agent serves both secrets")

    def test_a_refusal_has_a_status_except_for_mariadb(self):
        agent = self.set_up_secrets()
        self.keymoot("key", "create", "key", "--algorithm", "aes-256")
        self.cluster.apply_policy(POLICY + "  - {id: write-only, who: anyone, forbid: [decrypt]}")
        self.encrypt("key", b"text")

        self.cluster.apply_policy(POLICY + "  - {id: no, who: anyone, forbid: [export, encrypt]}")
        self.assertEqual(self.statuses(), [403, None])
        self.assertEqual(agent.status("PUT", "db/encrypt/key", {"plaintext": "YQ=="}), 403)
        self.assertIn("rule no", agent.log())

        hiding = "classes: {secrets: {}}\n"
        rule = "  - {id: hide, who: client/app, forbid: all, class: secrets}\n"
        self.cluster.apply_policy(POLICY + rule + hiding)
        self.assertEqual(self.statuses(), [404, None])

        self.cluster.apply_policy(POLICY + "classes: {secrets: {destruction: {wait: 7d}}}")
        self.wait_until_served()
        for name in ("other", "1"):
            self.keymoot("secret", "destroy", name, "--yes")
        self.assertEqual(self.statuses(), [403, None])

        self.encrypt("key", b"text")
        self.officer("key", "suspend", "--token", "db", "--label", "key")
        self.assertEqual(agent.status("PUT", "db/encrypt/key", {"plaintext": "YQ=="}), 403)

    def test_a_rate_limit_is_an_outage(self):
        agent = self.set_up_secrets()
        limit = "rate_limits: [{id: slow, who: client/app, action: export, rate: 1/1h}]"
        self.cluster.apply_policy(POLICY + limit)

        agent.read("other")
        self.assertEqual(self.statuses(), [503, None])

    def test_mariadb_gets_only_valid_keys(self):
        agent = self.set_up_secrets()

        for key in ("0f" * 16, "0F" * 24, KEY):
            self.keymoot("secret", "put", "1", stdin=key + "\n")
            self.assertEqual(agent.read("1"), {"data": key})

        values = ("aa", KEY[1:], KEY + "aa", "g" + KEY[1:], KEY + "\r\n", KEY + "\n\n")
        for version, value in enumerate(values, 5):
            self.assertEqual(agent.status("POST", "db/data/1", {"data": {"data": value}}), 400)
            self.keymoot("secret", "put", "1", "--if-version", str(version - 1), stdin=value)
            self.assertIsNone(agent.status("GET", "db/data/1"))
            self.assertIsNone(agent.status("GET", f"db/data/1?version={version}"))

        self.keymoot("secret", "put", "1", "--fields", stdin='{"key": "%s"}' % KEY)
        self.assertIsNone(agent.status("GET", "db/data/1"))
        self.assertIn("keymoot secret put 1 --generate hex", agent.log())

    def ask_for_version_1(self):
        """Sends MariaDB's request, and returns the connection."""
        connection = self.agent.connect()
        self.addCleanup(connection.close)
        headers = f"Host: agent\r\nX-Vault-Token: {self.agent.bearer_token()}\r\n"
        connection.sendall(f"GET /v1/db/data/1?version=1 HTTP/1.1\r\n{headers}\r\n".encode())
        return connection

    def test_mariadb_waits_for_a_version_that_is_refused(self):
        agent = self.set_up_secrets()
        self.cluster.apply_policy(POLICY + "  - {id: no, who: anyone, forbid: [export]}")

        connection = self.ask_for_version_1()
        wait_until(lambda: "waiting for version 1 of key 1" in agent.log(), "the request waits")

        self.cluster.apply_policy(POLICY)
        self.assertIn(b" 200 ", connection.recv(100))

    def test_waiting_requests_are_limited_and_do_not_block_others(self):
        agent = self.set_up_secrets(timeout_s=1)
        self.cluster.stop()
        self.assertEqual(self.statuses(), [503, None])

        # The other requests keep the number of unauthenticated connections low.
        connections = []
        for _ in range(256 + 1):
            connections.append(self.ask_for_version_1())
            self.assertEqual(agent.status("GET", "db/config"), 200)

        (closed,), _, _ = select.select(connections, [], [], TIMEOUT_S)
        self.assertEqual(closed.recv(100), b"")
        self.assertIsNone(agent.status("GET", "db/data/1"))
        agent.stop()

    def test_it_starts_and_stops_while_the_cluster_is_down(self):
        agent = self.set_up_secrets()
        agent.stop()
        self.cluster.stop()

        agent.start(timeout_s=1)
        self.assertEqual(self.statuses(), [503, None])
        self.assertEqual(agent.status("GET", "sys/mounts/db/tune"), 503)
        self.assertEqual(agent.status("GET", "db/metadata?list=true"), 503)
        self.assertEqual(agent.status("DELETE", "db/data/other"), 503)
        self.assertEqual(agent.status("PUT", "db/encrypt/key", {"plaintext": "YQ=="}), 503)
        self.assertEqual(agent.status("GET", "db/config"), 200)

        self.cluster.start()
        self.wait_until_served()

        self.cluster.stop()
        self.assertEqual(self.statuses(), [503, None])
        agent.stop()

    def test_it_logs_in_again_and_tries_a_wrong_pin_only_once(self):
        agent = self.set_up_secrets()
        self.wait_until_served()

        # Setting the PIN ends the login, even if the PIN is the same as before.
        so = self.user.as_so()
        self.assert_ok(so.call(pin_init={"pin": USER_PIN}))
        self.assertEqual(self.statuses(), [200, 200])

        self.assert_ok(so.call(pin_init={"pin": b"the new PIN"}))
        for _ in range(20):
            self.assertEqual(self.statuses(), [503, None])

        (token,) = self.cluster.officer().list_tokens().tokens
        self.assertEqual([entry.failed for entry in token.pin_failures], [1])

        write_private(agent.pin_file, b"the new PIN")
        self.wait_until_served()


class Startup(AgentTest):
    def refusal(self, *options, **keywords):
        command = self.agent.command(*options, **keywords)
        process = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertNotEqual(process.returncode, 0)
        return process.stderr

    def test_unsafe_settings_are_refused(self):
        agent = self.set_up()
        self.assertIn("add --generate", self.refusal())
        self.assertIn("must be a loopback address", self.refusal("--generate", listen="0.0.0.0:82"))
        self.assertEqual(agent.bearer_file.stat().st_mode & 0o777, 0o600)

        agent.bearer_file.chmod(0o666)
        self.assertIn("every user can change", self.refusal())

        for weak in (b"short", b"long enough, but with spaces"):
            write_private(agent.bearer_file, weak)
            self.assertIn("at least 16", self.refusal())

        agent.config = self.cluster.config("officer/officer")
        self.assertIn("client's certificate", self.refusal())

    @pytest.mark.root
    @pytest.mark.landlock
    def test_it_renews_in_its_sandbox_as_an_unprivileged_user(self):
        agent = self.set_up(policy=POLICY)
        directory = enroll(self.cluster, "client/machine")
        certificate = directory / "client.crt"
        old = certificate.read_text()
        agent.config = directory / "client.conf"

        for process in agent, *self.cluster.servers:
            Clock(process).set_offset(20 * DAY)
        self.cluster.restart()

        # The build directory may be closed to other users.
        program = shutil.copy(BUILD / "keymoot-agent", agent.directory)
        preloaded = agent.environment["LD_PRELOAD"]
        agent.environment["LD_PRELOAD"] = shutil.copy(preloaded, agent.directory)
        agent.program = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", program]
        subprocess.run(["chown", "-R", "nobody:nogroup", directory, agent.directory], check=True)
        self.cluster.directory.chmod(0o755)

        agent.start()
        wait_until(lambda: "Renewed client/machine" in agent.log(), "the agent has renewed it")
        self.assertNotIn("runs without", agent.log())
        self.assertNotEqual(certificate.read_text(), old)
        self.assertEqual(certificate.owner(), "nobody")

    def test_it_renews_a_certificate_that_is_due(self):
        agent = self.set_up(policy=POLICY)
        directory = enroll(self.cluster, "client/machine")
        certificate = (directory / "client.crt").read_text()
        agent.config = directory / "client.conf"

        clocks = [Clock(process) for process in (agent, *self.cluster.servers)]
        for clock in clocks:
            clock.set_offset(20 * DAY)
        self.cluster.restart()

        agent.start()
        wait_until(lambda: "Renewed client/machine" in agent.log(), "the agent has renewed it")
        self.assertNotEqual((directory / "client.crt").read_text(), certificate)

        # The first certificate has expired by then. On day 80, so has one from day 40.
        for clock in clocks:
            clock.set_offset(40 * DAY)
        wait_until(lambda: agent.status("GET", "db/data/absent") == 404, "the agent is served")

        for clock in clocks:
            clock.set_offset(80 * DAY)
        wait_until(lambda: agent.status("GET", "db/data/absent") == 503, "it has expired")
