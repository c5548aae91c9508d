# SPDX-License-Identifier: Apache-2.0
"""Vault's own clients keep secrets through the agent, and the policy applies to them."""

import concurrent.futures
import json
import os
import subprocess
import sys

import pytest

from fixture import SO_PIN, USER_PIN, conda
from fixture.agent import Agent
from fixture.approval import entry, id_in
from fixture.backup import restore, take_backup
from fixture.environment import TIMEOUT_S
from fixture.production_case import ProductionCase
from fixture.vault import recipe

POLICY = """
format: 1
classes: {slow: {label: slow, rotation: {mode: transparent, backup_first: true}}}
rules:
  - {id: administrators, who: [operator/*, officer/*], allow: all}
  - {id: machine, who: client/app, token: db, %s}
"""
NODE_VAULT = "node-vault@0.12.0"
NODE_SCRIPT = """
import assert from "node:assert/strict";

const path = "db/data/shop/queue";
assert.equal((await vault.health()).sealed, false);
assert.equal((await vault.status()).initialized, true);
assert.equal((await vault.tokenLookupSelf()).data.renewable, false);
assert.equal((await vault.mounts())["db/"].type, "kv");
assert.equal((await vault.update(path, { data: { port: 5672 } })).data.version, 2);
assert.deepEqual((await vault.list("db/metadata/shop")).data.keys, ["queue"]);

await vault.delete(path);
await assert.rejects(vault.read(path), (error) => error.response.statusCode == 404);
await vault.write("db/undelete/shop/queue", { versions: [2] });
assert.deepEqual((await vault.read(path)).data.data, { user: "shop", port: 5672 });

await vault.write("db/keys/orders", {});
const { ciphertext } = (await vault.write("db/encrypt/orders", { plaintext: "YQ==" })).data;
assert.equal((await vault.write("db/decrypt/orders", { ciphertext })).data.plaintext, "YQ==");
await vault.write("db/keys/releases", { type: "ed25519" });
const { signature } = (await vault.write("db/sign/releases", { input: "YQ==" })).data;
assert.ok((await vault.write("db/verify/releases", { input: "YQ==", signature })).data.valid);
"""


class KvClients(ProductionCase):
    def set_up(self, size=1, **options):
        self.cluster = self.start_cluster(size, **options)
        self.start_agent()

    def start_agent(self):
        self.cluster.new_token("db")
        self.agent = Agent(self, self.cluster).start()
        self.url = "http://%s:%d" % self.agent.address
        self.environment = {"PATH": os.environ["PATH"], "HOME": self.agent.directory}

    def execute(self, *command, status=0, **variables):
        process = subprocess.run(
            command,
            cwd=self.agent.directory,
            env=self.environment | variables,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        self.assertEqual(process.returncode, status, process.stdout + process.stderr)
        return process.stderr if status else process.stdout

    def recipe(self, name):
        return recipe(name, self.agent)

    @pytest.mark.conda
    @pytest.mark.minutes
    def test_the_vault_command_through_a_leader_kill(self):
        self.set_up(size=3)
        self.environment["PATH"] += ":" + os.path.dirname(conda.program("vault"))

        def vault(arguments, status=0):
            return self.execute("vault", *arguments.split(), status=status, VAULT_ADDR=self.url)

        def data(arguments):
            return json.loads(vault(arguments.replace("db/", "-format=json db/")))["data"]

        self.assertRegex(self.execute("sh", "-ec", self.recipe("kv.sh")), "(?s)Sealed +false.*db2$")
        vault("login " + self.agent.bearer_token())
        self.assertRegex(vault("token lookup"), "renewable +false")
        self.assertRegex(vault("secrets list"), "db/ +kv")
        self.assertIn("no such mount", vault("kv get other/a", status=2))

        self.cluster.leader().kill()
        path = "db/shop/account"
        self.assertIn("account", vault("kv list -mount=db shop"))
        self.assertIn("check-and-set", vault(f"kv put -cas=1 {path} a=b", status=2))
        vault(f"kv patch -method=rw {path} host=db3")
        vault(f"kv delete {path}")
        self.assertIsNone(data(f"kv get {path}")["data"])
        vault(f"kv undelete -versions=3 {path}")
        self.assertEqual(data(f"kv get {path}")["data"], {"user": "shop", "host": "db3"})

        vault(f"kv delete -versions=3 {path}")
        vault(f"kv rollback -version=1 {path}")
        self.assertEqual(vault(f"kv get -field=host {path}"), "db1")
        vault(f"kv destroy -versions=1,2 {path}")
        self.assertRegex(vault(f"kv metadata get {path}"), "(?s)Version 2.*true.*Version 3")

        vault(f"kv metadata put -cas-required=false {path}")
        self.assertIn("max_versions", vault(f"kv metadata put -max-versions=2 {path}", status=2))
        vault(f"kv metadata delete {path}")
        self.assertIn("No value found", vault(f"kv get {path}", status=2))

    @pytest.mark.conda
    @pytest.mark.minutes
    def test_the_vault_command_with_its_usual_mounts_on_a_socket(self):
        self.set_up()
        self.agent.stop()
        self.agent.address = self.agent.directory / "socket"
        self.agent.start(options=("--mount", "secret=db", "--mount", "transit=db"))
        variables = {"VAULT_ADDR": self.agent.url(), "VAULT_TOKEN": self.agent.bearer_token()}

        def vault(arguments, status=0):
            command = (conda.program("vault"), *arguments.split())
            return self.execute(*command, status=status, **variables)

        vault("kv put secret/shop user=shop")
        self.assertEqual(vault("kv get -field=user secret/shop"), "shop")
        vault("write -force transit/keys/orders")
        self.assertIn("vault:v1:", vault("write transit/encrypt/orders plaintext=YQ=="))
        self.assertIn("cannot create", vault("token create -ttl=1m", status=2))

    @pytest.mark.npm
    @pytest.mark.minutes
    def test_node_vault(self):
        self.set_up()
        install = ["npm", "install", "--ignore-scripts", "--no-audit", NODE_VAULT]
        subprocess.run([*install, "--prefix", self.agent.directory], check=True)

        (self.agent.directory / "kv.mjs").write_text(self.recipe("kv.mjs") + NODE_SCRIPT)
        self.assertEqual(self.execute("node", "kv.mjs"), "shop\n")

    def test_hvac_through_a_restore(self):
        import hvac  # not installed everywhere that this file is collected

        self.set_up()
        self.assertEqual(self.execute(sys.executable, "-c", self.recipe("kv.py")), "shop\n")

        client = hvac.Client(self.url, token=self.agent.bearer_token())
        client.session.trust_env = False  # no proxy
        self.assertTrue(client.is_authenticated() and client.sys.is_initialized())
        self.assertFalse(client.sys.is_sealed())
        self.assertEqual(client.sys.read_health_status().status_code, 200)

        kv = client.secrets.kv.v2
        secret = {"path": "shop/mail", "mount_point": "db"}
        self.assertIn("created_time", kv.patch(secret={"a": "\0"}, **secret)["data"])
        self.assertEqual(kv.list_secrets("shop", "db")["data"]["keys"], ["mail"])
        kv.update_metadata(**secret)

        kv.delete_latest_version_of_secret(**secret)
        restore(self.cluster, take_backup(self.cluster))
        for version in (None, 2):
            with self.assertRaises(hvac.exceptions.InvalidPath):
                kv.read_secret_version(version=version, **secret)

        kv.undelete_secret_versions(versions=[2], **secret)
        current = kv.read_secret_version(**secret)["data"]
        self.assertEqual(current["data"], {"user": "shop", "a": "\0"})

        kv.destroy_secret_versions(versions=[9, 0, 2], **secret)
        versions = kv.read_secret_metadata(**secret)["data"]["versions"]
        self.assertEqual([each["destroyed"] for each in versions.values()], [False, True])

        kv.create_or_update_secret(secret={}, cas=2, **secret)
        self.assertEqual(self.agent.read("shop/mail"), {})
        kv.delete_metadata_and_all_versions(**secret)
        self.assertEqual(self.agent.status("GET", "db/metadata/shop/mail"), 404)

    def test_concurrent_patches_are_all_kept(self):
        self.set_up()
        other = Agent(self, self.cluster)
        other.address = (other.address[0], other.address[1] - 1)
        other.start()

        def patch(agent, name):
            return agent.status("PATCH", "db/data/a", {"data": {name: 1}})

        # One agent's patches take turns. Those of two conflict, here too rarely for one to give up.
        for agents in [self.agent] * 60, [self.agent, other] * 15:
            self.agent.write("a")
            names = [f"field{number}" for number in range(len(agents))]
            with concurrent.futures.ThreadPoolExecutor(20) as pool:
                self.assertEqual(set(pool.map(patch, agents, names)), {200})
            self.assertEqual(self.agent.read("a"), dict.fromkeys(names, 1))

    def change(self, verb, *versions):
        return self.agent.status("POST", f"db/{verb}/a", {"versions": versions})

    def statuses(self):
        queries = "", "?version=1", "?version=2", "?version=3"
        return [self.agent.status("GET", "db/data/a" + query) for query in queries]

    def test_any_version_is_deleted_and_undeleted_under_its_own_number(self):
        self.set_up()
        for number in 1, 2, 3:
            self.agent.write("a", n=number)

        # A deletion does not wait for a backup, as a new version does.
        self.cluster.apply_policy(POLICY.replace("label: slow", "label: a") % "allow: all")
        for verb, versions, statuses in (
            ("delete", [1], [200, 404, 200, 200]),
            ("delete", [1, 3, 9], [404, 404, 200, 404]),
            ("undelete", [1, 2], [404, 200, 200, 404]),
            ("undelete", [3], [200, 200, 200, 200]),
            ("destroy", [3], [404, 200, 200, 404]),
            ("undelete", [3], [404, 200, 200, 404]),
        ):
            self.assertEqual(self.change(verb, *versions), 204)
            self.assertEqual(self.statuses(), statuses, (verb, versions))

            metadata = self.agent.data("GET", "db/metadata/a")
            states = metadata["versions"].values()
            is_gone = [bool(each["deletion_time"] or each["destroyed"]) for each in states]
            self.assertEqual(is_gone, [status == 404 for status in statuses[1:]])
            self.assertEqual(metadata["current_version"], 3)

        self.assertEqual(self.agent.data("GET", "db/data/a?version=1")["data"], {"n": 1})

    def test_a_secret_can_be_written_while_its_current_version_waits_for_erasure(self):
        self.set_up()
        policy = POLICY.replace("label: slow", "label: a, destruction: {wait: 7d}")
        self.cluster.apply_policy(policy.replace("first: true", "first: false") % "allow: all")
        self.assertEqual([self.agent.write("a", a=value) for value in "bc"], [1, 2])

        self.assertEqual(self.change("destroy", 2), 204)
        self.assertEqual(self.agent.status("DELETE", "db/data/a"), 204)
        self.assertEqual(self.agent.write("a", a="d"), 3)
        self.assertEqual(self.statuses(), [200, 200, 403, 200])

    def test_removing_a_missing_secret_succeeds_unless_the_policy_hides_its_name(self):
        self.set_up()
        self.agent.write("a")
        self.cluster.apply_policy(POLICY % "allow: all, class: slow")

        for name, status in ("slow", 204), ("a", 403), ("missing", 403):
            for path in "data", "metadata":
                self.assertEqual(self.agent.status("DELETE", f"db/{path}/{name}"), status)
            for verb in "delete", "undelete", "destroy":
                body = {"versions": [1]}
                self.assertEqual(self.agent.status("POST", f"db/{verb}/{name}", body), status)

    def test_whatever_the_agent_returns_can_be_sent_back(self):
        self.set_up()
        self.agent.write("a", a="b")
        self.assertEqual(self.annotate(owner="shop"), 204)

        for path in "db/config", "db/metadata/a", "db/data/a":
            for method in ("POST",) if path == "db/config" else ("POST", "PATCH"):
                response = self.agent.request(method, path, self.agent.data("GET", path))
                self.assertIn(response.status, (200, 204), (method, path, response))
        self.assertEqual((self.agent.read("a"), self.custom()), ({"a": "b"}, {"owner": "shop"}))

    def annotate(self, method="POST", **custom_metadata):
        return self.agent.status(method, "db/metadata/a", {"custom_metadata": custom_metadata})

    def custom(self):
        custom = self.agent.data("GET", "db/metadata/a")["custom_metadata"]
        self.assertEqual(self.agent.data("GET", "db/data/a")["metadata"]["custom_metadata"], custom)
        return custom

    def test_custom_metadata_are_replaced_merged_and_destroyed_with_the_secret(self):
        self.set_up()
        self.agent.write("a")
        for method, body, status, result in (
            ("POST", {"a": "1", "b": "2"}, 204, {"a": "1", "b": "2"}),
            ("PATCH", {"a": None, "c": "3"}, 204, {"b": "2", "c": "3"}),
            ("POST", {}, 204, None),
            ("POST", {"d": "4"}, 204, {"d": "4"}),
            ("POST", {"d": []}, 400, {"d": "4"}),
            ("POST", {"d": "x" * 20000}, 400, {"d": "4"}),
        ):
            self.assertEqual((self.annotate(method, **body), self.custom()), (status, result))

        # They end with the last version, and also if there has been none.
        self.assertEqual(self.change("destroy", 1), 204)
        self.agent.write("a")
        self.assertIsNone(self.custom())

        for _ in "with a version", "without one":
            self.assertEqual(self.annotate(a="1"), 204)
            self.assertEqual(self.agent.status("DELETE", "db/metadata/a"), 204)
        self.agent.write("a")
        self.assertIsNone(self.custom())

    def test_custom_metadata_and_deletions_return_with_a_restored_secret(self):
        self.set_up()
        self.assertEqual([self.agent.write("a", a=value) for value in "bc"], [1, 2])
        self.assertEqual([self.annotate(a="1"), self.change("delete", 1)], [204, 204])
        backup = take_backup(self.cluster)
        self.assertEqual(self.agent.status("DELETE", "db/metadata/a"), 204)

        options = ("--token", "db", "--secret", "a", "--yes", "--from", backup.path)
        config = self.cluster.config("officer/officer")
        self.cluster.run("key", "restore", *options, config=config, stdin=backup.shares)
        self.assertEqual((self.statuses(), self.custom()), ([200, 404, 200, 404], {"a": "1"}))

    def test_a_secret_can_be_changed_after_its_waiting_version_was_destroyed(self):
        self.set_up()
        policy = POLICY % "allow: all"
        requests = {
            "slow-2": ("PATCH", {"data": {"a": "d"}}, 200),
            "slow-3": ("POST", {"data": {"a": "d"}, "options": {"cas": 1}}, 200),
        }

        self.cluster.apply_policy(policy.replace("label: slow", "label: slow-*"))
        for name in requests:
            self.assertEqual([self.agent.write(name, a=value) for value in "bc"], [1, 2])
            status = self.agent.status("POST", f"db/destroy/{name}", {"versions": [2]})
            self.assertEqual(status, 204)

        self.cluster.apply_policy(policy.replace("backup_first: true", "backup_first: false"))
        for name, (method, body, status) in requests.items():
            self.assertEqual(self.agent.status(method, f"db/data/{name}", body), status, method)

    def set_up_waiting_version(self, settings=""):
        self.set_up()
        policy = POLICY.replace("label: slow", "label: a" + settings)
        self.cluster.apply_policy(policy % "allow: all")
        self.assertEqual([self.agent.write("a", a=value) for value in "bc"], [1, 2])

    def test_a_patch_names_the_version_that_waits_for_a_backup(self):
        self.set_up_waiting_version()
        refusal = self.agent.request("PATCH", "db/data/a", {"data": {"a": "d"}})
        self.assertEqual(refusal.status, 400)
        self.assertRegex(refusal.body["errors"][0], "version 2 .*backup")

    def test_only_the_whole_secrets_waiting_period_blocks_a_write(self):
        self.set_up_waiting_version(", destruction: {wait: 7d}")
        self.assertEqual(self.change("destroy", 2), 204)
        self.assertEqual(self.agent.write("a", a="d"), 3)
        take_backup(self.cluster)

        # The version that returns does not displace the newer one.
        self.succeeds("officer/officer", "secret", "destroy", "a", "--token", "db", "--cancel")
        take_backup(self.cluster)
        self.assertEqual(self.agent.read("a"), {"a": "d"})

        self.assertEqual(self.agent.write("a", a="e"), 4)
        self.assertEqual(self.agent.status("DELETE", "db/metadata/a"), 204)
        self.assertEqual(self.agent.status("POST", "db/data/a", {"data": {}}), 403)

    def test_destruction_needs_its_approval_and_waits(self):
        self.start(entry("destroy"))
        self.cluster.apply_policy(self.policy.replace("card-*", "card-*, destruction: {wait: 7d}"))
        self.start_agent()
        agent = self.agent

        for name, method, verb in (("card-1", "POST", "destroy"), ("card-2", "DELETE", "metadata")):
            agent.write(name, a="b")
            custom = {"custom_metadata": {"a": "1"}}
            self.assertEqual(agent.status("POST", f"db/metadata/{name}", custom), 204)
            request = (method, f"db/{verb}/{name}", {"versions": [1]})
            refusal = agent.request(*request)
            self.assertEqual(refusal.status, 403)

            self.approve(id_in(refusal.body["errors"][0]))
            self.assertEqual(agent.status(*request), 204)
            self.assertEqual(agent.status("POST", f"db/undelete/{name}", {"versions": [1]}), 204)
            self.assertIn(agent.status("GET", f"db/data/{name}?version=1"), (403, 404))

            self.succeeds("officer/ana", "secret", "destroy", name, "--token", "db", "--cancel")
            custom["custom_metadata"]["a"] = "2"
            self.assertEqual(agent.status("POST", f"db/metadata/{name}", custom), 204)
            self.assertEqual(agent.read(name), {"a": "b"})

    def test_the_documented_actions_suffice_in_production(self):
        rule = "  - {id: kv, who: client/app, token: db, allow: [%s]}\n"
        self.deploy("web", "deploy")
        token = {"label": "db", "owner": "client/app", "so_pin": SO_PIN, "user_pin": USER_PIN}
        self.assert_ok(self.cluster.connect("officer/ana").call(token_create=token))
        agent = self.agent = Agent(self, self.cluster).start()

        def allow(actions):
            path = self.cluster.directory / "kv.yaml"
            path.write_text(self.policy.decode().replace("rules:\n", "rules:\n" + rule % actions))
            self.command_needs_approval("officer/chi", "policy", "apply", "--yes", path)

        allow("create, rotate, modify")
        agent.write("a", a="b")
        agent.write("1", data="aa" * 32)
        self.assertEqual(agent.status("PATCH", "db/data/a", {"data": {}}), 403)
        self.assertEqual(agent.status("DELETE", "db/data/a"), 204)
        self.assertEqual(agent.status("POST", "db/undelete/a", {"versions": [1]}), 204)
        self.assertEqual(self.annotate(a="1"), 204)
        self.assertEqual(agent.status("DELETE", "db/data/1"), 403)
        self.assertEqual(agent.status("POST", "db/destroy/a", {"versions": [1]}), 403)
        self.assertEqual(agent.status("DELETE", "db/metadata/a"), 403)

        agent.write("a", a="c")
        allow("destroy")
        self.assertEqual(agent.status("POST", "db/destroy/a", {"versions": [2]}), 204)
        self.assertEqual(agent.status("DELETE", "db/metadata/a"), 204)
        self.assertEqual(agent.status("POST", "db/destroy/1", {"versions": [1]}), 403)
        self.assertEqual(agent.status("DELETE", "db/metadata/1"), 403)
        self.assertEqual(agent.data("LIST", "db/metadata")["keys"], ["1"])
