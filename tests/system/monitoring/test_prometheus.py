# SPDX-License-Identifier: Apache-2.0
"""The files in contrib/prometheus and contrib/grafana, and the documents that describe them."""

import json
import re
import shutil
import signal
import subprocess
import unittest
import urllib.error
import urllib.parse
import urllib.request

import pytest

from fixture.approval import ApprovalTest, entry, id_in
from fixture.enrollment import invite, succeeded, try_enroll
from fixture.environment import SOURCE, TIMEOUT_S, wait_until
from fixture.guide import GuideTest, Result
from fixture.messages import GCM
from .monitoring_case import MonitoringTest, Receiver, metrics_certificate, samples, total

CONTRIB = SOURCE / "contrib/prometheus"
RULES = (CONTRIB / "keymoot.rules.yml").read_text()
ALERTS = re.findall(r"- alert: (\w+)", RULES)
DASHBOARD = json.loads((SOURCE / "contrib/grafana/keymoot.json").read_text())
HOSTILE_LABELS = (b'a"} 1 \\', b"other", "schl\u00fcssel".encode(), b"b\n# x", b"c\xff", b"c\xfe")
PIN_TRIES = 10
PORT = 9090


def promtool(test, *arguments, stdin=None):
    options = {"input": stdin, "capture_output": True, "text": True, "timeout": TIMEOUT_S}
    process = subprocess.run(["promtool", *arguments], **options)
    test.assertEqual(process.returncode, 0, process.stdout + process.stderr)


class Rules(unittest.TestCase):
    def test_each_alert_links_to_its_runbook_and_has_a_unit_test(self):
        page = (SOURCE / "docs/reference/runbooks.md").read_text()
        runbooks = re.findall(r"^## (Keymoot\w+)$", page, re.M)
        links = re.findall(r"runbook_url: (\S+)", RULES)
        tested = re.findall(r'alertname="(\w+)"', (CONTRIB / "keymoot.rules.test.yml").read_text())

        self.assertTrue(ALERTS)
        self.assertEqual(runbooks, ALERTS)
        self.assertEqual(links, [f"docs/reference/runbooks.md#{alert.lower()}" for alert in ALERTS])
        self.assertEqual(set(tested), set(ALERTS))

    @pytest.mark.program("promtool")
    def test_the_unit_tests_pass(self):
        promtool(self, "check", "rules", CONTRIB / "keymoot.rules.yml")
        promtool(self, "test", "rules", CONTRIB / "keymoot.rules.test.yml")


@pytest.mark.program("prometheus", "promtool")
class Prometheus(MonitoringTest, ApprovalTest, GuideTest):
    variables = {"no_proxy": "*"}

    def start_daemon(self, *command):
        process = subprocess.Popen(["setpriv", "--pdeathsig=KILL", *command, "--log.level=error"])
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def invite_prometheus(self):
        ca = ["--ca-dir", self.cluster.directory / "pki"]
        self.invitation = invite(self.cluster, "auditor/prometheus", *ca)

    def start_prometheus(self):
        """Runs the sample configuration. Only its intervals and Alertmanager's address change."""
        directory = self.cluster.directory / "prometheus"
        shutil.copytree(CONTRIB, directory)
        succeeded(try_enroll(self.invitation, directory / "keymoot", "--prometheus"))

        config = directory / "prometheus.yml"
        text = config.read_text()
        self.alertmanager = f"{self.cluster.servers[0].address[0]}:9093"
        config.write_text(text.replace("15s", "2s").replace("localhost:9093", self.alertmanager))
        rules = RULES.replace("for: 15m", "for: 0s").replace("[1h:1m]", "[1m:1s]")
        (directory / "keymoot.rules.yml").write_text(rules)

        self.address = f"{self.cluster.servers[0].address[0]}:{PORT}"
        command = ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={directory}/data"]
        command += ["--rules.alert.resend-delay=1s", f"--web.listen-address={self.address}"]
        self.prometheus = self.start_daemon(*command)

    def run_command(self, command):
        """Runs a command of the guide, and stands in for systemd."""
        directory = self.cluster.directory / "prometheus"

        if command == "systemctl reload prometheus\n":
            self.prometheus.send_signal(signal.SIGHUP)
        elif command == "systemctl restart prometheus-alertmanager\n":
            self.start_daemon(
                "prometheus-alertmanager",
                f"--config.file={directory}/alertmanager.yml",
                f"--storage.path={directory}/alerts",
                f"--web.listen-address={self.alertmanager}",
                "--cluster.listen-address=",
            )
            probe = "curl -f http://localhost:9093/-/ready"
            wait_until(lambda: self.run_command(probe).status == 0, "Alertmanager is ready")
        else:
            command = command.replace("localhost:9093", self.alertmanager)
            return super().run_command(command.replace("/etc/prometheus", str(directory)))

        return Result(0, "")

    def query(self, expression):
        """Returns the series, or None until Prometheus is ready."""
        url = f"http://{self.address}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        try:
            with opener.open(url, timeout=TIMEOUT_S) as response:
                return json.load(response)["data"]["result"]
        except urllib.error.HTTPError as error:
            self.assertEqual(error.code, 503, f"{expression}: {error.read()}")
        except urllib.error.URLError:
            pass
        return None

    def wait_for_data(self, expression, meanwhile=lambda: None):
        def has_data():
            meanwhile()
            return any(row["value"][1] != "NaN" for row in self.query(expression) or [])

        wait_until(has_data, f"this has data: {expression}")

    def test_a_page_with_hostile_labels_is_valid_and_documented(self):
        self.start_with_https(hsm=True)
        client = self.cluster.connect()

        for label in HOSTILE_LABELS:
            # Protobuf's Python library cannot encode invalid UTF-8. The server may refuse a label.
            placeholder = "_" * len(label)
            slot = self.assert_ok(client.call(token_list={})).token_list.free_slot
            init = {"slot": slot, "label": placeholder, "so_pin": b"so-secret"}
            request = client.request(token_init=init).SerializeToString()
            client.channel.send(request.replace(placeholder.encode(), label))
            client.channel.receive()

            token = self.assert_ok(client.call(token_list={})).token_list.tokens[-1]
            client.call(object_find={}, token=token.id)

        def scrape():
            text = self.get("/metrics", "auditor/prometheus")[1]
            return text if "keymoot_rotations_overdue" in text else None

        page = wait_until(scrape, "the leader has checked the rotations")
        promtool(self, "check", "metrics", stdin=page)
        self.assertIn(r'token="a\"} 1 \\"', page)
        self.assertIn('token="schl\u00fcssel"', page)

        series = [line.rpartition(" ")[0] for line in page.splitlines() if line[0] != "#"]
        self.assertEqual(len(series), len(set(series)))

        document = (SOURCE / "docs/reference/monitoring.md").read_text().partition("## /metrics")[2]
        documented = re.findall(r"^\| `(\w+)` \|", document, re.M)
        self.assertCountEqual(re.findall(r"^# TYPE keymoot_(\w+)", page, re.M), documented)

    def test_the_rules_and_the_dashboard_work_with_a_real_cluster(self):
        self.start_with_https(3, hsm=True)
        user = self.cluster.new_token()
        key = user.generate_aes()
        self.invite_prometheus()
        self.start_prometheus()
        self.wait_for_data("sum(up) == 3")

        def make_traffic():
            user.encrypt(key)
            user.use("DECRYPT", key, GCM, bytes(32))

        # test_kmip_listener.py checks the names of the gateway's metrics.
        pattern = r"keymoot_(?!kmip|approval_)\w+(?:\{[^}]*\})?"
        for selector in sorted(set(re.findall(pattern, RULES))):
            self.wait_for_data(selector, make_traffic)

        for panel in DASHBOARD["panels"]:
            for target in panel.get("targets", []):
                expression = target["expr"].replace("$job", "keymoot")
                self.wait_for_data(expression.replace("$__rate_interval", "1m"), make_traffic)

        firing = 'ALERTS{alertname="KeymootPinLockedOut", alertstate="firing"}'
        self.assertEqual(self.query(firing), [])
        for number in range(PIN_TRIES):
            user.try_pin(b"guess %d" % number)
        self.wait_for_data(firing)

        officer = self.cluster.config("officer/officer")
        self.cluster.run("token", "unlock", "shared", "--all", config=officer)
        wait_until(lambda: self.query(firing) == [], "the alert clears")

    def test_renewal_updates_the_targets_and_their_certificates(self):
        self.start_with_https()
        self.invite_prometheus()
        (server,) = self.cluster.servers
        directory = self.cluster.directory / "monitoring"
        succeeded(try_enroll(self.invitation, directory, "--prometheus"))

        first = self.trusted()
        for suffix in "crt", "json":
            shutil.copy(directory / f"servers/a.{suffix}", directory / f"servers/former.{suffix}")
        server.stop()
        metrics_certificate(server).unlink()
        self.cluster.start()
        self.wait_for_https(server)

        self.cluster.run("renew", "--if-enrolled", config=directory / "auditor.conf")
        self.assertNotEqual(self.trusted(), first)
        self.assertEqual((directory / "metrics.crt").read_text(), self.trusted())
        self.assertEqual({path.name for path in directory.glob("servers/*")}, {"a.crt", "a.json"})

    @pytest.mark.program("prometheus-alertmanager", "amtool")
    def test_officers_are_notified_of_approvals_noncompliant_keys_and_drift(self):
        self.start_with_https()
        self.invite_prometheus()
        self.demand(entry("invite, destroy"))
        self.user = self.cluster.new_token()
        self.start_prometheus()
        self.wait_for_data("keymoot_policy_version == 1")

        hook = Receiver(self)
        text = re.sub(r"15s|1m", "1s", (CONTRIB / "alertmanager.yml").read_text())
        text = text.replace("https://hooks.example.com", hook.url)
        (self.cluster.directory / "alertmanager.yml").write_text(text)

        def notified(path, name, status="firing"):
            def find():
                for post in hook.accepted:
                    call = json.loads(post.body)
                    if (call["groupLabels"]["alertname"], call["status"]) == (name, status):
                        self.assertEqual(post.path, path)
                        return call["alerts"][0]

            return wait_until(find, f"the webhook hears that {name} is {status}")["annotations"]

        self.run_guide("docs/guides/prometheus.md")
        notified("/operators", "Test")
        self.wait_for_data("keymoot_policy_version and on (job, sha256) keymoot:policy_expected")

        keys = [self.user.generate_aes(VALUE_LEN=size) for size in [16, 24, 24] + [32] * 6]
        retiring = "[{name: aes-128, until: 2020-01-01}, {name: aes-192, until: 2099-01-01}]"
        policy = self.policy.replace("client/other", "client/*")
        self.cluster.apply_policy(f"{policy}algorithms: {{retiring: {retiring}}}\n")
        command = "identity", "invite", "client/new", "--out", self.cluster.directory / "invitation"
        approval = id_in(self.keymoot("officer/ana", *command).stderr)

        notified("/officers", "KeymootPolicyDrift")
        self.assertIn(" 1 keys", notified("/officers", "KeymootKeysNoncompliant")["summary"])
        self.wait_for_data('keymoot_keys_noncompliant{reason="retiring"} == 2')
        self.assertEqual(
            notified("/officers", "KeymootApprovalPending")["summary"],
            f"officer/ana asks for a change in keymoot: keymoot approval approve {approval}",
        )

        self.approve(approval)
        self.succeeds("officer/ana", *command)
        notified("/officers", "KeymootApprovalPending", "resolved")

        auditor = self.cluster.auditor()
        for key in keys:
            self.pending(self.user.destroy(key))
        self.assertEqual(len(samples(auditor, "approval_expiry_timestamp_seconds")), 2)

        for name in "billing", "mail", "shop", "web":
            other = self.cluster.new_token(name, f"client/{name}")
            for _ in range(2):
                self.pending(other.destroy(other.generate_aes(VALUE_LEN=32)))
        self.assertEqual(total(auditor, "approvals_pending"), 9 + 4 * 2)
        self.assertEqual(len(samples(auditor, "approval_expiry_timestamp_seconds")), 8)
