# SPDX-License-Identifier: Apache-2.0
"""The console's page in Chromium, for clusters in good and in bad condition."""

import contextlib
import json
import os
import re
import signal
import subprocess
import threading
from pathlib import Path

from browser import VIEWS, Browser
from console import Console
from fixture import BUILD, ClusterTest, slow, wait_until
from fixture.backup import take_backup
from fixture.environment import TIMEOUT_S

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

# A label, and how the page shows it in the list of keys.
HOSTILE_LABELS = {
    b"<img src=x onerror=alert(1)>": "<img src=x onerror=alert(1)>",
    b"</td><script>alert(1)</script>": "</td><script>alert(1)</script>",
    b"\"' onfocus=alert(1) `${x}`": "\"' onfocus=alert(1) `${x}`",
    b"javascript:alert(1)": "javascript:alert(1)",
    "evil\u202egnp.exe".encode(): "evil???gnp.exe",
    "zero\u200bwidth".encode(): "zero<U+200B>width",
    b"a\x1b[2J\n\x00\xffb": "a?[2J???b",
    "ключ-鍵".encode(): "ключ-鍵",
    b"W" * 300: "W" * 127,
}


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

    @slow
    def test_the_verdict_follows_the_servers(self):
        self.cluster = self.start_cluster(3, policy=RULES + CLASSES, initial_election_ms=3000)
        user = self.cluster.new_token("pay")
        key = user.generate_ec(LABEL=b"tls-web", TOKEN=True, SIGN=True)[1]
        user.generate_aes(LABEL=b"card-1")
        self.open()
        page = self.page

        page.wait_for("The keys have no backup", "keymoot backup")
        take_backup(self.cluster)
        page.wait_for("All is well", "3 of 3 servers are serving", "Zone a", "Zone c", "Verified")
        self.assertNotIn(self.console.token, page.driver.current_url)
        self.assertEqual(page.driver.get_cookies(), [])

        with self.signing(user, key):
            for chart in "traffic-chart", "latency-chart":
                script = f"return Chart.getChart('{chart}').data.datasets[0].data"
                wait_until(lambda: any(point["y"] for point in page.run(script)), f"{chart} rises")
            page.wait_for("requests/s")
            self.check_all_views("healthy")

        page.open("overview")
        self.cluster.servers[2].kill()
        page.wait_for("1 problem needs attention", "Server c in zone c is down", "keymoot doctor")
        page.check_layout("down-overview")
        page.open("cluster", "2 of 3", "Down", "1 problem needs attention")
        page.check_layout("down-cluster")

        page.open("overview")
        self.cluster.servers[1].kill()
        page.wait_for("The quorum is lost")
        self.cluster.servers[0].kill()
        page.wait_for("The cluster is unreachable")
        self.assertNotIn("Serving", page.text())
        page.check_layout("unreachable")

        self.cluster.start()
        page.wait_for("3 of 3 servers are serving")

    @slow
    def test_an_empty_cluster_and_a_console_that_stops(self):
        self.cluster = self.start_cluster(3, initial_election_ms=3000)
        self.open()
        page = self.page

        page.wait_for("All is well")
        page.open("keys", "There are no keys", "There are no tokens")
        page.open("policy", "No key violates the policy", "starter policy")
        page.open("approvals", "No approval is pending")
        page.open("alerts", "No alert is open")
        self.check_all_views("empty")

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

    @slow
    def test_hostile_labels_alerts_approvals_and_violations(self):
        self.cluster = self.start_cluster(policy=RULES)
        user = self.cluster.new_token("<b>&amp;</b>")
        self.cluster.new_token("__proto__").generate_aes(LABEL=b"card-1")
        keys = [user.generate_aes(LABEL=label) for label in HOSTILE_LABELS]
        user.generate_aes(LABEL=b"<i>old</i>", VALUE_LEN=16)

        certificate = self.cluster.directory / "pki/officer.crt"
        shown = subprocess.check_output([BUILD / "keymoot", "pki", "show", certificate], text=True)
        self.cluster.apply_policy(
            f"""{RULES}{CLASSES}
algorithms: {{allow: [default], retiring: [{{name: aes-128, until: 2099-01-01}}]}}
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
        page.find("#key-summary a[href*='__proto__']").click()
        page.wait_for("1–1 of 1")
        page.open("policy", "<i>old</i>", "aes-128", "in force")
        page.open("approvals", "1 vote missing", "client/app")
        page.open("alerts", "leak", "<b>&amp;</b>")
        page.open("audit", "Verified", "evil<U+202E>gnp.exe", "a<U+001B>[2J<U+000A>", "ключ-鍵")

        page.submit("audit-search", key="<img src=x onerror=alert(1)>")
        wait_until(lambda: "gnp.exe" not in page.text(), "other keys are not listed")
        page.wait_for("key.generate", "<img src=x onerror=alert(1)>", within="#audit-records")
        page.submit("audit-search", key="none")
        page.wait_for("No record matches")

        self.check_all_views("hostile")
        self.assertEqual(page.count("main :is(img, script, b, i, [onfocus], [href^=java])"), 0)
        self.assertNotRegex(page.run("return document.body.textContent"), "[\u202e\u200b\x1b\0]")

        # The policy is enforced, and the test would notice a violation.
        page.run("document.body.setAttribute('style', 'color: red')")
        self.assertIn("Content Security Policy", str(page.take_errors()))

    @slow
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

    @slow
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

    @slow
    def test_100000_keys(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token("large")
        self.cluster.stop()
        fill = [BUILD / "tests/bench/fill", self.cluster.servers[0].config, "large", "100000"]
        subprocess.run(fill, check=True, stdout=subprocess.DEVNULL, timeout=10 * TIMEOUT_S)
        self.cluster.start()
        self.open("--timeout", "30")
        page = self.page

        # The first screen does not wait for the scan, which may take longer than one wait.
        page.wait_for("1 of 1 server is serving")
        while self.console.get("state")["sources"]["keys"]["state"] == "pending":
            page.wait_for("Serving")

        page.open("keys", "100,000 keys", "1–50 of 100,000")
        scanned_ms = self.console.source("keys")["finished_ms"]
        page.check_layout("large-keys")
        page.find(".pager a:last-child").click()
        page.wait_for("51–100 of 100,000")
        page.submit("key-search", search="KEY 9999")
        page.wait_for("1–11 of 11", "key 99999")

        self.assertEqual(self.console.source("keys")["finished_ms"], scanned_ms)
        self.assertLess(page.count("*"), 2000)
        self.assertLess(len(json.dumps(self.console.get("state"))), 200_000)

        status = Path(f"/proc/{self.console.process.pid}/status").read_text()
        self.assertLess(int(re.search(r"VmHWM:\s+(\d+) kB", status)[1]), 100_000)
