# SPDX-License-Identifier: Apache-2.0
"""The console's answers in Chromium: they are true, show their age, and can be found and shared."""

import re

import pytest

from .browser import Browser
from admin.test_certificates import Steps, object_of
from fixture import mechanism, wait_until
from fixture.approval import ApprovalTest, entry, id_in
from fixture.backup import take_backup
from fixture.console import Console
from fixture.enrollment import revoke, succeeded, wait_until_seen

OFFICER = "officer/chi"
ALERTS = "alerts: [{id: probing, when: denials, rate: 5/m}]\n"
NO_ENCRYPTION = "  - {id: no, who: client/app, class: cardholder, forbid: [encrypt]}\n"
PAGE_ROWS = 50
HALF_AN_HOUR_LATER = "const now = Date.now; Date.now = () => now() + 1800e3"
CONTROL_CLICK = """
const click = new MouseEvent("click", {ctrlKey: true, bubbles: true, cancelable: true});
document.querySelector(arguments[0]).dispatchEvent(click);
"""


@pytest.mark.browser
class Answers(Steps, ApprovalTest):
    def prepare(self):
        self.start(entry("revoke"))
        self.user = self.cluster.new_token("web")

    def check(self, *checks):
        self.console = Console(self, self.cluster)
        self.page = Browser(self, self.console.url)

        for check in checks:
            with self.subTest(check.__name__):
                check()

    def sign(self, key, n=1):
        for _ in range(n):
            self.assert_ok(self.user.sign(key))

    def new_pair(self, label):
        return self.user.generate_ec(LABEL=label, ID=label, TOKEN=True, SIGN=True)[1]

    # --- old and unknown data ---

    def a_list_follows_a_suspension(self):
        self.cli("key create held")
        self.page.go("keys?search=held", "active")
        self.cli("key suspend held --process", OFFICER)

        self.page.wait_for("suspended, may process", within="#key-page")
        self.page.follow("held", "but may process data", "can still decrypt")
        self.assertEqual(self.page.column("Versions", "State"), ["suspended, may process"])
        self.page.check_layout("suspended-key")

    def violations_follow_the_policy(self):
        self.cli("key create short --algorithm aes-128")
        self.page.go("policy", "No key violates the policy")
        retiring = "algorithms: {retiring: [{name: aes-128, until: 2020-01-01}]}\n"
        self.demand(entry("revoke"), sections=retiring)

        def shows_version_2():
            text = self.page.text()
            return "Version 2" in text and text

        self.assertNotIn("No key violates", wait_until(shows_version_2, "the history has it"))
        self.page.wait_for("short", "aes-128")

    def a_period_is_read_again(self):
        key = self.new_pair(b"busy")
        self.sign(key, 2)
        self.page.go(f"key?token=web&object={key.id.hex()}", "use.sign")
        self.page.follow("7 days", "use.sign")
        self.sign(key, 3)

        def count_in(period):
            self.page.follow(period, "use.sign")
            return self.page.column("Users", "Requests")

        wait_until(lambda: count_in("1 hour") == ["5"], "the log has all signatures")
        self.assertEqual(count_in("24 hours"), ["5"])

    def a_search_shows_its_age(self):
        self.page.go("audit?operation=key.restore", "No record matches")
        self.page.run(HALF_AN_HOUR_LATER)
        self.page.wait_for("Updated 30 min ago", "Some of this view is 30 min old")
        self.page.check_layout("old-audit")

        self.page.click("#refresh")
        self.page.wait_for(" s ago", within="#updated")
        self.assertNotIn("min old", self.page.text())

    def test_a_view_is_current_or_shows_its_age(self):
        self.prepare()
        self.check(
            self.a_list_follows_a_suspension,
            self.violations_follow_the_policy,
            self.a_period_is_read_again,
            self.a_search_shows_its_age,
        )

    def test_a_restarted_server_without_a_lease_does_not_say_none(self):
        self.cluster = cluster = self.start_cluster(3)
        user = cluster.new_token()
        take_backup(cluster)
        user.generate_aes()
        cluster.stop()
        cluster.servers[0].start()
        page = Browser(self, Console(self, cluster).url)

        page.wait_for("Outage", "This may be out of date", "Server a has no lease")
        self.assertRegex(page.text(), r"Alerts\s+Unknown")
        page.open("alerts", "Unknown: no server that answers has a lease")
        page.open("cluster", "This may be out of date")
        self.assertRegex(page.text(), r"Last backup\s+Unknown")
        self.assertNotRegex(page.text(), r"None|\b0 (keys|entries|bytes)|term 0")
        page.check_layout("no-lease-cluster")

    # --- who did what ---

    def only_requests_are_counted(self):
        key = self.user.generate_aes(LABEL=b"card-1")
        use = {"operation": "ENCRYPT", "key": {"id": key.id}, "data": bytes(16)}
        for _ in range(10):
            self.user.call(use=use | {"mechanism": mechanism("AES_ECB")})
        wait_until(lambda: self.cluster.status().open_alerts, "an alert is open")

        self.page.go(f"key?token=web&object={key.id.hex()}", "alert.raise", "key.generate")
        self.assertEqual(self.page.column("Users", "Requests"), ["10"])
        self.assertEqual(self.page.column("Users", "Denied"), ["10"])

    def the_users_of_one_version_are_found(self):
        self.cli("key create www --algorithm ec-p256")
        data = self.file("data", "text")
        self.cli(f"sign --key www {data} --out {data}.1", "client/app")
        self.cli("key rotate www --yes")
        self.cli("key promote www")
        for n in 2, 3:
            self.cli(f"sign --key www {data} --out {data}.{n}", "client/app")

        self.page.go("keys?search=www")
        self.page.follow("www", "2 current", "use.sign")
        self.page.click("[aria-label=Versions] a[href*='version=1']")
        self.page.wait_for("Users of version 1", "Repeated ones")
        signatures = re.findall(r"use\.sign.*", self.page.text("[aria-label='Audit records']"))
        self.assertEqual(len(signatures), 1)
        self.assertNotIn("times", signatures[0])
        self.page.check_layout("version-users")

    def a_destroyed_version_stays_in_the_history(self):
        self.cli("secret put db", stdin="first")
        self.cli("secret get db")
        self.cli("secret put db", stdin="second")
        self.cli("secret destroy db --version 1 --yes")

        self.page.go("secrets")
        self.page.follow("db", "2 current", "Repeated ones")
        self.assertRegex(self.page.text("[aria-label=Users]"), r"object\.export")
        self.assertRegex(self.page.text("[aria-label='Audit records']"), r"\.destroy")

    def an_approval_names_its_key_and_the_next_step(self):
        self.cli("key create leaked")
        approval = id_in(self.cli("key revoke leaked --yes", OFFICER, status=13))
        self.page.go("approvals", "permanently revoke secret key 'leaked'", "2 votes missing")
        self.approve(approval)

        self.page.wait_for("The requester must repeat the command")
        self.page.check_layout("approved")
        self.page.follow(approval, f"{OFFICER} must repeat the command")
        self.assertNotIn("To vote", self.page.text())
        self.page.open("overview", "1 change is approved, but not made yet")
        self.assertNotIn("for approval", self.page.text())

    def an_approval_names_a_key_without_a_label(self):
        key = self.user.generate_aes(TOKEN=True).id.hex()
        self.demand(entry("destroy"))
        self.cli(f"key destroy {key} --yes", OFFICER, status=13)
        self.page.go("approvals", f"destroy secret key {key} in token 'web'")

    def a_stopped_identity_is_listed_once_and_named_in_the_log(self):
        for name in "gone", "paused":
            self.cluster.connect(f"client/{name}").list_tokens()
            certificate = self.cluster.directory / f"pki/{name}.crt"
            wait_until_seen(self.cluster, f"client/{name}", certificate)
        succeeded(revoke(self.cluster, "client/gone", officer=OFFICER))
        self.succeeds(OFFICER, "identity", "suspend", "client/paused")

        self.page.go("identities", "revoked", "suspended")
        names = self.page.column("identities", "Identity")
        self.assertEqual((names.count("client/gone"), names.count("client/paused")), (1, 1))
        self.page.go("audit?operation=identity.revoke", "Repeated ones")
        self.assertEqual(self.page.column("Audit records", "Object"), ["client/gone"])

    def the_audit_form_accepts_its_own_examples(self):
        page = self.page
        self.sign(self.new_pair("clé".encode()))
        page.go("audit?operation=sign", "clé")
        first = page.column("Audit records", "Last time (UTC)")[-1]

        hints = {
            name: page.find(f"#audit-search [name={name}]").get_attribute("placeholder")
            for name in ("operation", "until")
        }
        page.submit("audit-search", since=first, **hints)
        page.wait_for("use.sign", "clé", "key.rotate", within="#audit-records")

        page.submit("audit-search", since="soon")
        page.wait_for("The search is not valid", "Since: this is not a time")
        self.assertNotIn("--", page.text("#audit-records"))
        for fields, error in [
            ({"since": "1h", "until": "2h"}, "must be later"),
            ({"until": "now", "operation": "nonsense"}, "Unknown operation"),
            ({"operation": "sign", "identity": "app"}, "The identity must be ROLE/NAME"),
        ]:
            page.submit("audit-search", **fields)
            page.wait_for(error)
            self.assertNotIn("--", page.text("#audit-records"))

        page.submit("audit-search", identity="client/app", key="misspelled")
        page.wait_for("The name was not found", "misspelled")
        page.check_layout("unknown-name")

    def test_it_says_who_did_what(self):
        self.prepare()
        policy = self.policy.replace("rules:\n", "rules:\n" + NO_ENCRYPTION)
        self.cluster.apply_policy(policy + ALERTS)

        self.check(
            self.only_requests_are_counted,
            self.the_users_of_one_version_are_found,
            self.a_destroyed_version_stays_in_the_history,
            self.an_approval_names_its_key_and_the_next_step,
            self.a_stopped_identity_is_listed_once_and_named_in_the_log,
            self.the_audit_form_accepts_its_own_examples,
            self.an_approval_names_a_key_without_a_label,
        )

    # --- finding and sharing ---

    def every_printed_name_finds_its_key(self):
        created = self.cli("key create Émile --algorithm ec-p256 --json")
        self.cli("key rotate Émile --yes")
        self.cli("key promote Émile")
        versions = self.cli("key show Émile --json")["versions"]
        names = ["émile", "E\u0301MILE ", created["id"], versions[1]["object"][:8]]
        names += [self.cli("key uri Émile").split()[0]]
        names += [each[name] for each in versions for name in ("id", "object", "fingerprint")]

        self.page.go("keys")
        for name in names:
            self.page.submit("key-search", search="nothing")
            self.page.wait_for("No key matches")
            self.page.submit("key-search", search=name)
            self.page.wait_for("Émile", within="#key-page")
            self.assertEqual(self.page.count("#key-page tbody tr"), 1, name)

    def what_expires_next_comes_first(self):
        pem = self.create_key()
        for label, days in ("later", 80), ("over", -1), ("urgent", 2), ("soon", 20):
            self.user.create(**object_of(self.redate(pem, days), LABEL=label.encode()))

        pki = self.cluster.directory / "pki"
        self.cluster.run_offline("pki", "issue", "--ca-dir", pki, "client/zed", "--days", "3")
        self.cluster.connect("client/zed").list_tokens()
        wait_until_seen(self.cluster, "client/zed", pki / "zed.crt")

        page = self.page
        page.go("certificates", "urgent")
        self.assertEqual(page.column("certificates", "Label"), ["urgent", "soon", "later", "over"])
        page.follow("Within 7 days (1)", "1–1 of 1", "urgent")
        page.check_layout("certificates-by-expiry")

        page.open("expiry", "urgent", "client/zed", "Not covered: certificates of the offline CA")
        self.assertEqual(page.column("Expiry", "Name")[:3], ["over", "urgent", "client/zed"])
        self.assertLessEqual({"server", "ca"}, set(page.column("Expiry", "Kind")))
        page.check_layout("expiry")

    def lists_can_be_sorted(self):
        page = self.page
        page.go("keys?search=many&offset=50", "many-50")
        for first in "many-00", "many-99":
            page.click("#key-page th a", "Label")
            wait_until(lambda: page.column("keys", "Label")[:1] == [first], f"{first} is first")

        # The page itself sorts a table without pages, and numbers by their value.
        for direction, order in ("ascending", sorted), ("descending", lambda x: sorted(x)[::-1]):
            page.click("#tokens th a", "Objects")
            wait_until(lambda: page.count(f"#tokens [aria-sort={direction}]"), "it is sorted")
            numbers = [int(text) for text in page.column("Tokens", "Objects")]
            self.assertEqual(numbers, order(numbers))

        for view in "keys", "certificates", "identities", "expiry", "policy", "audit":
            page.open(view)
            wait_until(lambda: page.count("#content th"), "a table is shown")
            self.assertEqual(page.count("#content th:not(:has(a))"), 0, view)

    def the_next_page_begins_at_its_top_and_has_its_own_title(self):
        page = self.page
        top = "return document.querySelector('#key-page').getBoundingClientRect().top"
        page.go("cluster")
        titles = {page.driver.title}
        page.go("keys?search=many", "1–50 of")
        titles.add(page.driver.title)

        page.run("scrollTo(0, document.body.scrollHeight)")
        self.assertLess(page.run(top), 0)
        page.follow("Next", "51–100 of")
        wait_until(lambda: 0 <= page.run(top) < 400, "the first row is visible")
        titles.add(page.driver.title)

        page.follow("many-77", "Keys / many-77")
        self.assertIn("many-77", page.driver.title)
        self.assertEqual(len(titles), 3)

    def an_address_opens_its_view_with_the_token(self):
        page, driver = self.page, self.page.driver
        page.go("keys?search=many-1&sort=-label", "1–10 of 10")
        address = driver.current_url
        self.assertNotIn(self.console.token, address)

        page.run(CONTROL_CLICK, "#key-page td a")
        wait_until(lambda: len(driver.window_handles) == 2, "a tab opens")
        driver.switch_to.window(driver.window_handles[1])
        page.wait_for("Keys / many-19")

        for give_token in [
            lambda: page.submit("token-form", text=self.console.url),
            lambda: page.submit("token-form", text=self.console.token),
            lambda: driver.get(self.console.url),
        ]:
            driver.switch_to.new_window("tab")
            driver.get(address)
            page.wait_for("This page has no valid token")
            self.assertNotIn("many-19", driver.page_source)
            page.check_layout("no-token")

            give_token()
            page.wait_for("1–10 of 10")
            self.assertEqual(page.column("keys", "Label")[0], "many-19")
            self.assertEqual(driver.current_url, address)
            self.assertEqual(page.run("return localStorage.length + document.cookie.length"), 0)
            driver.close()
            driver.switch_to.window(driver.window_handles[0])

    def test_things_can_be_found_and_shared(self):
        self.prepare()
        for i in range(2 * PAGE_ROWS):
            self.user.generate_aes(LABEL=b"many-%02d" % i)
        other = self.cluster.new_token("few")
        other.generate_aes()
        other.generate_aes()

        self.check(
            self.every_printed_name_finds_its_key,
            self.what_expires_next_comes_first,
            self.lists_can_be_sorted,
            self.the_next_page_begins_at_its_top_and_has_its_own_title,
            self.an_address_opens_its_view_with_the_token,
        )
