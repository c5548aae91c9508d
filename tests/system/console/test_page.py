# SPDX-License-Identifier: Apache-2.0
"""The console's page in Chromium, for clusters in good and in bad condition."""

import contextlib
import json
import os
import re
import secrets
import signal
import subprocess
import threading
from pathlib import Path

import pytest

from .browser import VIEWS, Browser
from fixture import BUILD, ClusterTest, ck, is_ok, mechanism, wait_until
from fixture.backup import take_backup
from fixture.clock import DAY, Clock
from fixture.console import Console
from fixture.enrollment import wait_until_seen
from fixture.environment import TIMEOUT_S
from fixture.remedy import advised

PIN_TRIES = 10
ROWS_MAX = 200
LARGE_TIMEOUT_S = 15 * TIMEOUT_S  # for a step whose work grows with the number of keys

RULES = """
format: 1
rules:
  - {id: all, who: anyone, allow: all}
"""

CLASSES = """
classes:
  tls: {label: tls-*, rotation: {mode: staged, every: 20d}}
  cardholder: {label: card-*, rotation: {mode: staged, every: 365d}}
"""

ESCAPED_LABEL = r"a\x1b[2J\x0a\x00\xffb"

# A label, and how the page shows it in the list of keys.
HOSTILE_LABELS = {
    b"<img src=x onerror=alert(1)>": "<img src=x onerror=alert(1)>",
    b"</td><script>alert(1)</script>": "</td><script>alert(1)</script>",
    b"\"' onfocus=alert(1) `${x}`": "\"' onfocus=alert(1) `${x}`",
    b"javascript:alert(1)": "javascript:alert(1)",
    "evil\u202egnp.exe".encode(): "evil<U+202E>gnp.exe",
    "zero\u200bwidth".encode(): "zero<U+200B>width",
    b"a\x1b[2J\n\x00\xffb": ESCAPED_LABEL,
    "ключ-鍵".encode(): "ключ-鍵",
    b"W" * 300: "W" * 300,
}


@pytest.mark.browser
class Page(ClusterTest):
    def open(self, *options, **settings):
        self.console = Console(self, self.cluster, *options, **settings)
        self.page = Browser(self, self.console.url)

    @contextlib.contextmanager
    def signing(self, user, key):
        """A context in which an application signs on every server, at most 100 times a second."""
        servers = self.cluster.servers
        users = [self.cluster.connect(token=user.token, server=s).login() for s in servers]
        has_ended = threading.Event()

        def sign():
            while not has_ended.wait(len(users) / 100):
                for each in users:
                    each.sign(key)

        thread = threading.Thread(target=sign)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()

    def check_all_views(self, name):
        for view in VIEWS:
            self.page.open(view)
            wait_until(lambda: "…" not in self.page.text("#content"), f"{view} is complete")
            self.page.check_layout(f"{name}-{view}")

    def test_the_verdict_and_the_charts_of_a_healthy_cluster(self):
        self.cluster = self.start_cluster(3, policy=RULES + CLASSES, initial_election_ms=3000)
        user = self.cluster.new_token("pay")
        key = user.generate_ec(LABEL=b"tls-web", TOKEN=True, SIGN=True)[1]
        user.generate_aes(LABEL=b"card-1")
        self.open()
        page = self.page

        page.wait_for("There is no backup yet", "keymoot backup")
        take_backup(self.cluster, "--no-master-key")
        page.wait_for("2 problems need attention", "known to have its master key")
        take_backup(self.cluster, "--master-key", self.cluster.directory / "pki/master.key")
        page.wait_for("All is well", "3 of 3 servers are serving", "Zone a", "Zone c", "Verified")
        self.assertNotIn(self.console.token, page.driver.current_url)
        self.assertEqual(page.driver.get_cookies(), [])

        with self.signing(user, key):
            for chart in "traffic-chart", "latency-chart":
                script = f"return Chart.getChart('{chart}').data.datasets[0].data"
                wait_until(lambda: any(point["y"] for point in page.run(script)), f"{chart} rises")
            page.wait_for("requests/s")
            self.check_all_views("healthy")

        # Chart.js draws the series with the lowest order on top.
        series = "Chart.getChart('traffic-chart').data.datasets"
        self.assertTrue(page.run(f"return {series}[1].order < {series}[0].order"))

    def test_the_verdict_follows_the_servers(self):
        self.cluster = self.start_cluster(3, initial_election_ms=3000)
        self.open()
        page = self.page

        page.wait_for("All is well")
        self.cluster.servers[2].kill()
        page.wait_for("3 problems need attention", "Server c in zone c is down", "keymoot doctor")
        page.wait_for("One more failure stops the cluster")
        page.wait_for(f"cannot connect to {self.cluster.servers[2].address[0]}:")
        page.click("#refresh")
        page.wait_for("Partly verified", "3 problems need attention")
        page.check_layout("down-overview")
        page.open("cluster", "2 of 3", "Down", "3 problems need attention")
        page.check_layout("down-cluster")

        # The verification that lacked the server is not reported once the server is back.
        page.open("overview")
        self.cluster.servers[2].start()
        page.wait_for("3 of 3 servers are serving")
        self.assertNotIn("it is down", page.text())
        page.wait_for("All is well", "Verified")
        self.assertNotIn("One more failure", page.text())

        self.cluster.servers[2].kill()
        self.cluster.servers[1].kill()
        page.wait_for("Outage: no server is serving keys", "The quorum is lost")
        page.check_layout("outage")
        self.cluster.servers[0].kill()
        page.wait_for("Possible outage: the cluster is unreachable")
        self.assertNotIn("Serving", page.text())
        page.check_layout("unreachable")

        self.cluster.start()
        page.wait_for("3 of 3 servers are serving")

    def test_an_empty_cluster_and_a_console_that_stops(self):
        self.cluster = self.start_cluster(3, initial_election_ms=3000)
        self.open()
        page = self.page

        page.wait_for("All is well")
        page.open("keys", "There are no keys", "There are no tokens")
        remedy = advised(page.text(), "token create")
        page.open("policy", "No key violates the policy", "starter policy")
        page.open("approvals", "No approval is pending")
        page.open("alerts", "No alert is open")
        self.check_all_views("empty")

        operands = ["first", "--owner", "client/app", "--generate"]
        for name in "so-pin", "pin":
            operands += [f"--{name}-file", self.cluster.directory / name]
        self.cluster.run(*remedy, *operands, config=self.cluster.config("officer/officer"))
        self.assertIn("first", self.cluster.run("token", "list"))

        # The tab key reaches the first view, and a reload keeps the token.
        page.driver.refresh()
        page.wait_for("Verified")
        page.find("body").send_keys("\t")
        page.driver.switch_to.active_element.send_keys("\n")
        page.wait_for("All is well")

        # A console that hangs refuses no connection.
        os.kill(self.console.process.pid, signal.SIGSTOP)
        try:
            page.wait_for("The state of the cluster is not known")
            self.assertNotIn("Serving", page.text())
        finally:
            os.kill(self.console.process.pid, signal.SIGCONT)

        page.wait_for("All is well")
        page.expected_errors.append("net::ERR_")
        self.console.stop()
        page.wait_for("The console is not responding")
        self.assertNotIn("Serving", page.text())

    def test_hostile_labels_alerts_approvals_and_violations(self):
        self.cluster = self.start_cluster(policy=RULES)
        user = self.cluster.new_token("<b>&amp;</b>")
        self.cluster.new_token("__proto__").generate_aes(LABEL=b"card-1")
        keys = [user.generate_aes(LABEL=label) for label in HOSTILE_LABELS]
        user.generate_aes(LABEL=b"<i>old</i>", VALUE_LEN=16)
        user.generate_aes(LABEL=b"retires-much-later", VALUE_LEN=24)

        certificate = self.cluster.directory / "pki/officer.crt"
        shown = subprocess.check_output([BUILD / "keymoot", "pki", "show", certificate], text=True)
        self.cluster.apply_policy(
            f"""{RULES}{CLASSES}
algorithms:
  retiring: [{{name: aes-128, until: 2020-01-01}}, {{name: aes-192, until: 2099-01-01}}]
approvers: {{officer/officer: "{re.search("sha256:[0-9a-f]{64}", shown)[0]}"}}
approvals: [{{id: one, action: [destroy], by: officer/*, need: 1}}]
alerts: [{{id: leak, when: export}}]
"""
        )
        user.destroy(keys[0])
        user.wrap(keys[2], keys[1])
        self.open()
        page = self.page

        page.wait_for("1 alert is open", "1 key violates the policy", "1 change waits for approval")
        page.open("keys", *HOSTILE_LABELS.values(), "<b>&amp;</b>", "__proto__")
        page.click("#key-summary a[href*='__proto__']")
        page.wait_for("1–1 of 1")
        page.open("keys")
        page.follow(ESCAPED_LABEL, f"Keys / {ESCAPED_LABEL}", "key.generate", "client/app")
        page.follow("client/app", "is open", "evil<U+202E>gnp", "<img src=x onerror=alert(1)>")
        page.check_layout("hostile-identity")
        page.open("policy", "<i>old</i>", "aes-128", "retires-much-later", "in force")
        page.open("approvals", "1 vote missing", "client/app")
        page.open("alerts", "leak", "<b>&amp;</b>")
        page.open("audit", "Verified", "evil<U+202E>gnp.exe", "a<U+001B>[2J<U+000A>", "ключ-鍵")

        page.submit("audit-search", key="<img src=x onerror=alert(1)>")
        wait_until(lambda: "gnp.exe" not in page.text(), "other keys are not listed")
        page.wait_for("key.generate", "<img src=x onerror=alert(1)>", within="#audit-records")
        page.submit("audit-search", key="none")
        page.wait_for("The name was not found")

        self.check_all_views("hostile")
        self.assertEqual(page.count("main :is(img, script, b, i, [onfocus], [href^=java])"), 0)
        self.assertNotRegex(page.run("return document.body.textContent"), "[\u202e\u200b\x1b\0]")

        # The policy is enforced, and the test would notice a violation.
        page.run("document.body.setAttribute('style', 'color: red')")
        self.assertIn("Content Security Policy", str(page.take_errors()))

    def test_a_changed_audit_log_is_a_problem(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token("pay").generate_aes(LABEL=b"card-1")
        self.cluster.stop()
        (segment,) = self.cluster.servers[0].directory.glob("data/audit/*.jsonl")
        self.assertIn(b"card-1", segment.read_bytes())
        segment.write_bytes(segment.read_bytes().replace(b"card-1", b"card-2", 1))
        self.cluster.start()
        self.open()

        self.page.wait_for("The audit log failed verification")
        self.page.open("audit", "Failed.")
        self.page.check_layout("damaged-audit")

    def test_dropped_audit_records_are_not_called_verified(self):
        limits = "audit: {quota: 1MiB, protect: none, when_full: drop-oldest}\n"
        self.cluster = self.start_cluster(policy=RULES + limits)
        user = self.cluster.new_token()
        key = user.generate_aes()
        use = {"operation": "ENCRYPT", "key": {"id": key.id}, "mechanism": mechanism("AES_ECB")}
        auditor = self.cluster.auditor()

        while auditor.call(audit_read={"server": 1, "from": 1, "to": 2}).audit_read.first:
            for _ in range(500):
                noise = secrets.token_urlsafe(192)  # which compression cannot remove
                user.call_once(use=use | {"data": bytes(16)}, program=noise)
        self.cluster.apply_policy(RULES)
        self.open()

        self.page.wait_for("Partly verified", "older records absent")
        self.page.open("audit", "The older records of 1 log are absent and were not verified")
        self.page.check_layout("shortened-audit")

    def test_a_long_list_of_failures_does_not_hide_a_locked_pin(self):
        self.cluster = self.start_cluster(policy=RULES)
        for i in range(10):
            token = self.cluster.new_token(f"token-{i}").token
            for k in range(ROWS_MAX // 20):
                client = self.cluster.connect(f"client/app-{k}", token)
                client.try_pin(b"wrong")
                client.try_pin(b"wrong", ck.CKU_SO)

        user = self.cluster.new_token("unlisted")
        for number in range(PIN_TRIES):
            user.try_pin(b"guess %d" % number)
        self.open()

        listed = self.console.source("tokens")["data"]["pin_failures"]
        self.assertEqual([row["locked"] for row in listed], [False] * ROWS_MAX)
        self.page.wait_for("1 PIN is locked", "keymoot token list")

    def test_expiring_and_expired_client_certificates_are_problems(self):
        self.cluster = self.start_cluster()
        clock = Clock(self.cluster.servers[0])
        self.cluster.restart()
        pki = self.cluster.directory / "pki"

        for name, days in ("late", 1), ("soon", 6), ("distant", 15):
            options = ["--ca-dir", pki, f"client/{name}", "--days", str(days)]
            self.cluster.run_offline("pki", "issue", *options)
            self.cluster.connect(f"client/{name}").list_tokens()
            wait_until_seen(self.cluster, f"client/{name}", pki / f"{name}.crt")

        clock.set_offset(5 * DAY)
        self.open()

        self.page.wait_for("The certificate of client/soon expires on")
        self.page.wait_for("The certificate of client/late expired on")
        self.page.check_layout("certificates-overview")
        self.page.click(".problems a[href='#expiry']")
        self.page.wait_for("client/soon", "client/distant", within="#expiry")

    def test_without_permission_charts_or_token(self):
        self.cluster = self.start_cluster()
        self.open("--chart-js", "/none/chart.js", identity="operator/ops")
        page = self.page

        page.wait_for("lacks permission: the audit log", "Chart.js is missing", "Serving")
        self.assertIn("install libjs-chart.js", self.console.log())
        page.check_layout("operator-overview")
        page.open("audit", "This identity may not read the audit log")

        page.expected_errors.append("401")
        page.driver.get(f"http://{self.console.authority}/#token=00")
        page.wait_for("This page has no valid token")

    @pytest.mark.minutes
    def test_100000_keys(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token("large")
        self.cluster.stop()
        fill = [BUILD / "tests/bench/fill", self.cluster.servers[0].config, "large", "100000"]
        subprocess.run(fill, check=True, stdout=subprocess.DEVNULL, timeout=LARGE_TIMEOUT_S)

        self.cluster.servers[0].start()
        operator = self.cluster.operator()
        wait_until(lambda: is_ok(operator.call_once(token_list={})), "it serves", LARGE_TIMEOUT_S)
        self.open("--timeout", "30")
        page = self.page

        # The first screen does not wait for the scan, which may take longer than one wait.
        page.wait_for("1 of 1 server is serving")
        while self.console.get("state")["sources"]["keys"]["state"] == "pending":
            page.wait_for("Serving")

        page.open("keys", "100,000 keys", "1–50 of 100,000")
        page.check_layout("large-keys")
        page.click(".pager a:last-child")
        page.wait_for("51–100 of 100,000")
        page.submit("key-search", search="KEY 9999")
        page.wait_for("1–11 of 11", "key 99999")

        self.assertLess(page.count("*"), 2000)
        self.assertLess(len(json.dumps(self.console.get("state"))), 200_000)

        page.follow("key 99999", "Keys / key 99999", "Versions", "Users")

        status = Path(f"/proc/{self.console.process.pid}/status").read_text()
        self.assertLess(int(re.search(r"VmHWM:\s+(\d+) kB", status)[1]), 100_000)
