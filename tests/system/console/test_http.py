# SPDX-License-Identifier: Apache-2.0
"""Other local users and web sites cannot use the console, and nobody can change anything by it."""

import json
import socket
import subprocess
from pathlib import Path
from urllib.parse import urlencode

from fixture import BUILD, ClusterTest, mechanism, wait_until
from fixture.console import Console
from fixture.environment import TIMEOUT_S

EXIT_FAILED, EXIT_DENIED = 1, 11
DATA_PATHS = ["/api/state", "/api/keys", "/api/violations", "/api/audit", "/api/history"]


class Http(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token("pay")
        self.user.generate_aes(LABEL=b"card-1")

    def wait_for_polls(self, console, n):
        results = set()

        def has_enough():
            results.add(console.source("status")["finished_ms"])
            return len(results) > n

        wait_until(has_enough, f"the console has read the status {n} more times")

    def test_data_needs_the_token_in_the_authorization_header(self):
        console = Console(self, self.cluster)
        token = console.token
        console.source("keys")
        console.source("violations")
        other = token[:-1] + ("1" if token[-1] == "0" else "0")

        for path in DATA_PATHS:
            self.assertEqual(console.request(path).status, 200)
            for wrong in "", other, token[:-1], token + "0":
                self.assertEqual(console.request(path, Authorization=f"Bearer {wrong}").status, 401)

            headers = {"Authorization": None, "Cookie": f"token={token}"}
            self.assertEqual(console.request(f"{path}?token={token}", **headers).status, 401)

        self.assertRegex(token, "^[0-9a-f]{64}$")
        self.assertNotEqual(Console(self, self.cluster).token, token)
        self.assertNotIn(token, console.log())
        self.assertNotIn(token, Path(f"/proc/{console.process.pid}/cmdline").read_text())

    def test_other_hosts_origins_methods_and_paths_are_refused(self):
        console = Console(self, self.cluster)
        port = console.authority.partition(":")[2]
        hosts = [None, "", f"evil.example:{port}", f"localhost:{port}", "127.0.0.1", "127.0.0.1:1"]
        hosts += [f"127.0.0.1.evil.example:{port}", f"{console.authority}@evil.example"]

        for path in "/", "/api/state":
            own = f"http://{console.authority}"
            self.assertEqual(console.request(path, Origin=own).status, 200)
            for host in hosts:
                self.assertIn(console.request(path, Host=host).status, (400, 403), host)
            for origin in "null", "http://evil.example", "http://127.0.0.1:1":
                self.assertEqual(console.request(path, Origin=origin).status, 403)
            for method in "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE":
                self.assertEqual(console.request(path, method).status, 405)

        for path in "/../../etc/passwd", "/%2e%2e/ca.crt", "/main.js%00", "/api/", "/api/backup":
            self.assertEqual(console.request(path).status, 404, path)

    def test_every_response_has_the_security_headers(self):
        console = Console(self, self.cluster)
        responses = [console.request(path) for path in ("/", "/main.js", "/api/state", "/none")]
        responses += [console.request("/api/state", Authorization=None)]

        for response in responses:
            policy = response.headers["Content-Security-Policy"]
            for directive in "default-src 'none'", "script-src 'self';", "frame-ancestors 'none'":
                self.assertIn(directive, policy)
            self.assertNotIn("unsafe", policy)
            self.assertEqual(response.headers["Referrer-Policy"], "no-referrer")
            self.assertEqual(response.headers["Cache-Control"], "no-store")
            self.assertEqual(response.headers["X-Content-Type-Options"], "nosniff")
            self.assertNotIn("Set-Cookie", response.headers)
            self.assertNotIn("Access-Control-Allow-Origin", response.headers)
            self.assertNotIn(console.token, response.body)

    def test_it_needs_loopback_and_an_administrator(self):
        for address in "0.0.0.0:0", "[::]:0":
            result = self.cluster.keymoot("console", "--listen", address)
            self.assertEqual((result.returncode, result.stdout), (EXIT_FAILED, ""))

        result = self.cluster.keymoot("console", config=self.cluster.config("client/app"))
        self.assertEqual(result.returncode, EXIT_DENIED)
        self.assertIn("client/app cannot use the console", result.stderr)

    def test_it_fails_if_it_cannot_print_its_address(self):
        command = [BUILD / "keymoot", "console", "--config", self.cluster.config("auditor/auditor")]
        for options in [], ["--json"]:
            with open("/dev/full", "wb") as full:
                result = subprocess.run(command + options, stdout=full, timeout=TIMEOUT_S)
            self.assertEqual(result.returncode, EXIT_FAILED)

    def test_a_search_cannot_pass_other_options_or_commands(self):
        console = Console(self, self.cluster, identity="officer/officer")
        marker = self.cluster.directory / "marker"

        def search(**parameters):
            return console.get(f"audit?{urlencode(parameters)}")

        self.assertGreater(search(key="card-1")["data"]["matches"], 0)
        for value in "--help", "x --summary", f"$(touch {marker})", f"';touch {marker};'", "a\0\nb":
            result = search(key=value, config="/none", out=marker, summary=1)
            self.assertEqual((result["state"], result["data"]["matches"]), ("missing", 0), value)

        self.assertFalse(marker.exists())
        self.assertIn("too long", search(key="x" * 5000)["message"])
        self.assertRegex(search(since=b"\xff")["message"], "^since: ")
        self.assertIn("ROLE/NAME", search(identity="nobody")["message"])
        for query in "identity?name=--help", "approval?id=--config=/none", "approval":
            self.assertIn("invalid", console.get(query)["message"])

        console.source("keys")
        for query in "offset=-1", "offset=99999999999999999999", "search=%ff", "state=%00":
            self.assertEqual(console.get(f"keys?{query}")["rows"], [])

    def test_idle_connections_and_large_requests_do_not_block_the_user(self):
        console = Console(self, self.cluster)
        host, _, port = console.authority.partition(":")

        for _ in range(800):
            self.enterContext(socket.create_connection((host, int(port))))

        self.assertEqual(console.request("/", "POST", **{"Content-Length": 2**40}).status, 405)
        self.assertEqual(console.source("status")["state"], "ok")

    def test_polling_neither_scans_again_nor_adds_audit_records(self):
        console = Console(self, self.cluster)
        scans = {name: console.source(name) for name in ("keys", "violations", "verification")}
        self.wait_for_polls(console, 4)

        for name, first in scans.items():
            self.assertEqual(console.source(name)["finished_ms"], first["finished_ms"])

        self.user.generate_aes(LABEL=b"card-2")
        wait_until(
            lambda: console.get("state?refresh=keys")["sources"]["keys"]["data"]["total"] == 2,
            "a refresh shows the new key",
        )

        console.stop()
        self.cluster.stop()
        records = self.cluster.servers[0].audit_records()
        operations = [record["op"] for record in records if "auditor" in record.get("identity", "")]
        self.assertEqual(operations, ["audit.read"])

    def test_an_operator_causes_no_denials(self):
        console = Console(self, self.cluster, identity="operator/ops")

        self.assertEqual(console.source("keys")["state"], "ok")
        self.assertEqual(console.source("verification")["state"], "refused")
        for query in "audit", "tail", "summary":
            self.assertEqual(console.get(query)["state"], "refused")

        console.stop()
        self.cluster.stop()
        records = self.cluster.servers[0].audit_records()
        self.assertEqual([record for record in records if record.get("denied")], [])

    def test_many_different_records_are_cut_but_still_counted(self):
        key = self.user.generate_aes()
        use = {"operation": "ENCRYPT", "key": {"id": key.id}, "mechanism": mechanism("AES_ECB")}
        for i in range(2100):
            self.user.call(use=use | {"data": bytes(16)}, program=str(i))

        console = Console(self, self.cluster)
        query = f"objects={key.id.hex()}&operation=encrypt"

        def count_uses():
            return sum(row["count"] for row in console.get(f"summary?{query}")["data"]["matches"])

        wait_until(lambda: count_uses() == 2100, "all uses are counted")
        data = console.get(f"audit?{query}")["data"]
        programs = [int(group["record"]["program"]) for group in data["groups"]]
        self.assertEqual(programs, list(range(2099, 1999, -1)))
        self.assertTrue(data["has_more"] and data["has_overflowed"])

    def test_the_commands_that_it_uses(self):
        for _ in range(600):
            self.user.generate_aes()

        keys = json.loads(self.cluster.run("key", "list", "--json"))["keys"]
        lines = self.cluster.run("key", "list", "--json-lines").splitlines()
        self.assertEqual(len(lines), 601)
        self.assertCountEqual(map(json.loads, lines), keys)

        name = "keymoot_requests_total"
        output = self.cluster.run("cluster", "metrics", "--json", name)
        (server,) = json.loads(output)["servers"]
        labels = {"operation": "key.generate", "outcome": "success"}
        self.assertIn({"name": name, "labels": labels, "value": 601}, server["samples"])
        self.assertEqual({sample["name"] for sample in server["samples"]}, {name})
        self.assertRegex(self.cluster.run("cluster", "metrics"), r"a +keymoot_requests_total +601 ")
