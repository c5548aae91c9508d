# SPDX-License-Identifier: Apache-2.0
"""An auditor follows docs/guides/console.md in Chromium, under the production policy."""

import json
import os
import pwd
import shlex

import pytest

from .browser import Browser
from admin.test_certificates import Steps
from fixture import master_key, wait_until
from fixture.approval import id_in
from fixture.backup import restore, take_backup
from fixture.client import USER_PIN
from fixture.console import Console
from fixture.environment import SOURCE
from fixture.guide import steps_of
from fixture.production_case import ProductionCase

SECRET = "correct horse battery staple"
SIGNATURES = 150  # more than the rows of a list of records
SECRETS_RULE = "  - {id: vault, who: client/app, token: shared, allow: all}\n"
TRIAL_POLICY = f"""format: 1
rules:
  - {{id: administrators, who: [officer/*, operator/*, auditor/*], allow: all}}
  # note{" " * 300}- {{id: no-export, who: anyone, forbid: [export]}}
"""


@pytest.mark.browser
class Investigation(Steps, ProductionCase):
    def as_client(self, name, token, command, **options):
        pin = self.cluster.directory / "pin"
        pin.touch(0o600)
        pin.write_bytes(USER_PIN)
        arguments = [*shlex.split(command), "--token", token, "--pin-file", pin]
        return self.cluster.run(*arguments, config=self.cluster.config(f"client/{name}"), **options)

    def make_history(self):
        deploy = self.deploy("web", "deploy", size=3, initial_election_ms=3000)
        path = self.cluster.directory / "sample.yaml"
        apply = ["officer/ana", "policy", "apply", "--yes", path]
        path.write_text(path.read_text().replace("rules:\n", "rules:\n" + SECRETS_RULE))
        self.command_needs_approval(*apply)

        key = deploy.generate_ec(LABEL=b"www", ID=b"1", TOKEN=True, SIGN=True, SENSITIVE=True)[1]
        self.as_client("deploy", "web", "key csr www --self-signed --subject /CN=www.example.com")
        web = self.client("web-1").login()
        for _ in range(SIGNATURES):
            self.assert_ok(web.sign(key))
        web.destroy(key)
        self.as_client("deploy", "web", "key csr www --self-signed --new-version")
        self.as_client("deploy", "web", "key promote www")

        for _ in range(2):
            self.as_client("app", "shared", "secret put db/password", stdin=SECRET)
        self.as_client("app", "shared", "secret get db/password")
        self.user.generate_aes(LABEL=b"www")  # a namesake, whose records must stay apart
        self.assert_ok(self.user.destroy(self.user.generate_aes(LABEL=b"gone")))

        path.write_text(path.read_text().replace("rate: 100/h", "rate: 900/h"))
        self.approval = id_in(self.keymoot(*apply, *self.cluster.replacing_policy()).stderr)
        self.vote("officer/ben", self.approval)

    def open_console(self):
        # The commands must outlast an election, or a page is incomplete at first.
        self.console = Console(self, self.cluster, "--timeout", "25")
        self.page = Browser(self, self.console.url)
        return self.page

    def visit(self, link, name, *parts):
        self.page.follow(link, *parts)
        self.page.check_layout(name)

    def check_key_certificate_and_identity(self):
        page = self.page
        page.open("keys", "www")
        page.check_layout("keys")
        page.click("#key-summary a[href*='token=web']")
        page.wait_for("1–1 of 1")

        # The signatures were made with the previous version.
        self.visit("www", "key", "web team", "2 current", "1 previous", f"{SIGNATURES} times")
        users = page.text("[aria-label=Users]")
        self.assertRegex(users, rf"client/web-1\t.*use.sign.*\t127.0.2.7\t{SIGNATURES + 1}\t1\t")
        self.assertNotIn("client/app", users)

        page.follow("www.example.com", "Certificates / www", "version 2, current")
        self.visit("Version 1", "certificate", "version 1, previous", f"{SIGNATURES} times")
        self.visit("client/web-1", "identity", "offline CA", "Keys and secrets used", "denied")
        page.wait_for("class tls", "hidden by default-deny", "web-sign")
        page.follow("www", "Keys / www", "2 current")

        for view, row in ("certificates", "www.example.com"), ("identities", "officer/ana"):
            page.open(view, row)
            page.check_layout(view)

    def check_secret(self):
        page = self.page
        page.open("secrets", "db/password")
        page.check_layout("secrets")
        self.visit("db/password", "secret", "2 current", "object.export")
        self.assertNotIn(SECRET, page.driver.page_source)
        query = page.driver.current_url.partition("?")[2]
        self.assertNotIn(SECRET, json.dumps(self.console.get(f"key?secrets=1&{query}")))

        page.follow("client/app", "Identities / client/app")
        page.follow("db/password", "Secrets / db/password")
        page.driver.back()
        page.follow("gone", "Object not found", "object.destroy")

    def check_policy_and_approval(self):
        page = self.page
        page.open("policy", "purpose: TLS server keys", "officer/ana")
        page.check_layout("policy")
        self.visit("Changes from version", "policy-diff", "unchanged lines")
        self.assertEqual(page.text(".listing .good").strip(), SECRETS_RULE.strip())
        page.follow("Version 1", "id: administrators")

        page.open("approvals")
        self.visit(self.approval, "approval", "officer/ben", "Changes to the policy")
        self.assertIn("100/h", page.text(".listing .critical"))
        self.assertIn("900/h", page.text(".listing .good"))
        self.assertEqual(page.count(".listing :is(.good, .critical)"), 2)

    def check_audit(self):
        page = self.page
        page.open("audit", f"{SIGNATURES} times", "key.generate-pair")
        page.check_layout("audit")

        for query, shown, hidden in [
            ("outcome=changes", "secret.update", "use.sign"),
            ("operation=sign", "use.sign", "secret.update"),
            ("role=officer", "policy.apply", "use.sign"),
        ]:
            page.run(f"location.hash = 'audit?{query}'")
            wait_until(lambda: hidden not in page.text("#audit-records"), "the old list is gone")
            page.wait_for(shown, within="#audit-records")
            self.assertNotIn(hidden, page.text("#audit-records"))

    def check_charts_begin_before_the_visit(self):
        def sample_times():
            return {sample["finished_ms"] for sample in self.console.get("history")["samples"]}

        page = self.page
        wait_until(lambda: len(sample_times()) > 3, "there are samples")
        page.open("overview")
        page.driver.refresh()
        page.wait_for("Traffic")

        first = "Chart.getChart('traffic-chart').data.datasets[0].data[0].x"
        self.assertGreater(page.run(f"return -1000 * {first} - performance.now()"), 5000)

    def test_the_pages_lead_to_each_other(self):
        (step,) = steps_of("docs/guides/console.md")
        self.assertEqual(step.command, "keymoot console --context prod-auditor\n")
        self.make_history()
        page = self.open_console()

        self.check_key_certificate_and_identity()
        self.check_secret()
        self.check_policy_and_approval()
        self.check_audit()
        self.check_charts_begin_before_the_visit()

        # A lost server may have records that nobody else has.
        leader = self.cluster.leader()
        lost = [server for server in self.cluster.servers if server is not leader][-1]
        lost.kill()
        page.wait_for("is down")
        page.open("secrets")
        page.follow("db/password", "2 current", "client/app", f"records of server {lost.name}")
        page.check_layout("down-secret")

    def test_a_restored_hsm_key_with_a_chain_and_a_report_only_policy(self):
        self.cluster = cluster = self.start_cluster(hsm=True)
        cluster.new_token("web")
        self.store(self.create_key() + self.issuer + self.root)
        restore(cluster, take_backup(cluster))

        path = self.file("trial.yaml", TRIAL_POLICY)
        self.succeeds("officer/officer", "policy", "apply", "--yes", "--report-only", path)
        self.cli("key create new-pair --algorithm ec-p256")
        page = self.open_console()

        page.open("certificates")
        page.follow("www", "Issuers", "CN=root", "Users")
        page.wait_for("The log does not cover this period", "restore")
        page.check_layout("restored-certificate")

        page.run("location.hash = 'identity?name=client/app'")
        page.wait_for("Keys and secrets used", "Repeated ones")
        self.assertIn("ok, would be denied", page.text())
        page.follow("new-pair", "Keys / new-pair", "hsm")

        page.open("policy")
        page.follow("Report-only", "id: administrators")
        page.follow("Changes from version 0", "id: own-tokens")
        self.assertIn("# note <300 spaces> - {id: no-export", page.text(".listing"))

    def test_a_failed_query_is_repeated_and_an_unknown_version_is_not_replaced(self):
        self.cluster = self.start_cluster()
        page = self.open_console()
        page.expected_errors.append("net::ERR_")

        page.block("*/api/policy*")
        page.open("policy", "Cannot read its text")
        page.block()
        page.wait_for("id: own-tokens")

        page.run("location.hash = 'policy?version=99'")
        page.wait_for("The history does not list this version")
        self.assertEqual(page.count(".listing"), 0)

    def test_the_drill_report_names_its_author_and_fits_a_phone(self):
        cluster = self.start_cluster()
        cluster.new_token().generate_aes()
        backup = take_backup(cluster, "--master-key", master_key.key_file(cluster.servers[0]))
        path = cluster.directory / "report.html"
        cluster.run("drill", "restore", backup.path, "--html", path, stdin=backup.shares)
        self.assertIn((SOURCE / "console/page/style.css").read_text(), path.read_text())

        page = Browser(self, path.as_uri())
        account = pwd.getpwuid(os.getuid()).pw_name
        self.assertRegex(page.text("header"), rf"Run by {account} .* with keymoot \d+\.\d+")
        page.check_layout("drill-restore")

        for theme, color in ("dark", "rgb(17, 21, 28)"), ("light", "rgb(245, 246, 248)"):
            page.set_theme(theme)
            self.assertEqual(
                page.run("return getComputedStyle(document.body).backgroundColor"), color
            )
