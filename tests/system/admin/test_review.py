# SPDX-License-Identifier: Apache-2.0
"""A restored or recovered cluster serves nobody until `keymoot cluster review` has opened it."""

import json
import re
import subprocess
from unittest import mock

import pytest

from fixture import BUILD, TEST_POLICY, USER_PIN, ClusterTest, backup, ck, production_case
from fixture import wait_until
from fixture.agent import Agent, encode, write_private
from fixture.application import Application
from fixture.approval import entry
from fixture.audit import Auditor, encode as encode_record, parse
from fixture.enrollment import connect_enrolled, enroll, entries, fingerprint, invite
from fixture.enrollment import revoke, succeeded, try_enroll
from fixture.environment import SOURCE
from fixture.hsm_objects import try_adopt
from fixture.issuer import Issuer, pod, workload
from fixture.kmip import Gateway
from fixture.kmip_case import decrypt, encrypt
from fixture.terminal import Terminal
from fixture.ttlv import KmipClient, KmipError
from fixture.workload import exchange, try_exchange

WAITS = "run `keymoot cluster review`"


class ReviewSteps:
    def take_backup(self):
        """The audit heads in it are current, so that no earlier change counts as a later one."""
        self.auditor = Auditor(self.cluster)
        self.auditor.wait_for_copies()
        self.saved = backup.take_backup(self.cluster)

    def export(self):
        self.auditor.wait_for_copies()
        self.auditor.checkpoint()
        self.auditor.export()
        return self.auditor.export_file

    def restore(self):
        """Restores and starts all servers, and does not review."""
        self.cluster.stop()
        for server in self.cluster.servers:
            backup.wipe(server)
            command = ["restore", self.saved.path, "--fingerprint", self.saved.fingerprint]
            self.cluster.run(*command, config=server.config, stdin=self.saved.shares)
        for server in self.cluster.servers:
            server.start()

    def try_review(self, *options):
        config = self.cluster.servers[0].config
        return self.cluster.keymoot("cluster", "review", *options, config=config)

    def review(self, *options):
        return json.loads(succeeded(self.try_review("--yes", "--json", *options)).stdout)

    def assert_waits(self, who, **options):
        reply = self.cluster.connect(who, **options).call(token_list={})
        self.assert_refused(reply, "DEVICE_ERROR", WAITS)

    def assert_shut_out(self, client, rule="revoked"):
        self.assert_refused(client.call(token_list={}), "FUNCTION_REJECTED", rule=rule)

    def assert_fails(self, process, text):
        self.assertNotEqual(process.returncode, 0, process.stdout)
        self.assertIn(text, process.stderr)


def changes(rows):
    return [(row["change"], row["target"]) for row in rows]


class ReviewCase(ReviewSteps, ClusterTest):
    def start(self, size=1):
        self.cluster = self.start_cluster(size)
        self.user = self.cluster.new_token("shared")
        self.pin_file = self.cluster.directory / "pin"
        write_private(self.pin_file, USER_PIN)

    def application(self, *arguments, stdin=""):
        options = ["--token", "shared", "--pin-file", self.pin_file]
        config = self.cluster.config("client/app")
        return self.cluster.keymoot(*arguments, *options, config=config, stdin=stdin)

    def officer(self, *arguments):
        return self.cluster.run(*arguments, config=self.cluster.config("officer/officer"))

    def key(self, *arguments):
        return self.officer("key", *arguments, "--token", "shared")

    def states(self):
        rows = json.loads(self.key("list", "--versions", "--json"))["keys"]
        return {(row["label"], row["version"]): row["state"] for row in rows}


class Closed(ReviewCase):
    def test_nobody_is_served_until_the_review_even_after_a_restart(self):
        self.start(size=3)
        key = self.user.generate_aes()
        invitation = invite(self.cluster, "client/late")
        self.take_backup()
        self.restore()

        for server in self.cluster.servers:
            self.assert_waits("client/app", server=server)
            server.stop()
            server.start()
        for server in self.cluster.servers:
            for who in "client/app", "officer/officer", "operator/ops", "auditor/auditor":
                self.assert_waits(who, server=server)
        self.assert_fails(self.application("key", "list"), WAITS)
        self.assert_fails(try_enroll(invitation, self.cluster.directory / "late"), "invitation")

        self.assertTrue(self.review()["open"])
        for server in self.cluster.servers:
            user = self.cluster.connect(token=self.user.token, server=server).login()
            self.assert_ok(user.encrypt(key))

        # Somebody may have used the invitation after the backup.
        self.assert_fails(try_enroll(invitation, self.cluster.directory / "late"), "invitation")
        self.assertFalse(self.review()["changed"])

    def test_the_status_and_doctor_say_that_it_waits(self):
        self.start()
        self.take_backup()
        self.restore()
        self.assert_waits("client/app")

        app, server = self.cluster.config("client/app"), self.cluster.servers[0].config
        for *command, config in [
            ("cluster", "status", None),
            ("doctor", None),
            ("status", app),
            ("doctor", app),
        ]:
            process = self.cluster.keymoot(*command, config=config)
            self.assertIn(WAITS, process.stdout + process.stderr, (command, config))
        self.assertFalse(self.cluster.member_status(self.cluster.servers[0])["serving"])

        self.assertIn("Dry run", self.try_review("--dry-run").stderr)
        self.assert_fails(self.cluster.keymoot("cluster", "review", config=server), "add --yes")
        self.assert_waits("client/app")
        self.review()
        self.assertTrue(self.cluster.member_status(self.cluster.servers[0])["serving"])

    def test_a_recovered_server_waits_too(self):
        self.start(size=3)
        a, b, c = self.cluster.servers
        self.auditor = Auditor(self.cluster)
        self.auditor.wait_for_copies()
        a.stop()
        succeeded(revoke(self.cluster, "client/web-2"))
        export = self.export_without_a_server()
        self.cluster.stop()

        self.assertIn(WAITS, self.cluster.run("recover", "--yes", config=a.config))
        a.start()
        self.assert_waits("client/web-2")
        self.review("--audit", export)
        self.assert_shut_out(self.cluster.connect("client/web-2"))

    def export_without_a_server(self):
        self.auditor.attempt("export", "--out", self.auditor.export_file)
        return self.auditor.export_file

    def test_running_applications_continue_after_the_review(self):
        self.start()
        succeeded(self.application("key", "create", "orders"))
        self.cluster.new_token("kmip")
        agent, gateway = Agent(self, self.cluster, token="shared"), Gateway(self, self.cluster)
        files = gateway.add_client("db")
        agent.start()
        gateway.start()
        with KmipClient(gateway.address, files) as client:
            uid = client.create()
            client.call("ACTIVATE", uid)
            stored = encrypt(client, uid, bytes(32))

        def transit():
            return agent.request("POST", "shared/encrypt/orders", {"plaintext": encode(b"text")})

        def kmip():
            try:
                with KmipClient(gateway.address, files) as client:
                    return decrypt(client, stored)
            except (KmipError, OSError):
                return None

        module = Application(self.cluster)
        self.addCleanup(module.close)
        module.run("login", "generate-pair", "sign")
        self.assertEqual(transit().status, 200)
        self.take_backup()
        self.restore()
        self.assert_waits("client/app")

        wait_until(lambda: transit().status == 503 and WAITS in agent.log(), "the agent logs why")
        self.assertIsNone(kmip())
        self.assertIn(WAITS, gateway.log())
        self.assertEqual(module.result("sign"), ck.CKR_DEVICE_ERROR)
        self.assertIn(WAITS, module.log())

        self.review()
        wait_until(lambda: module.succeeds("list"), "the module reaches the cluster")
        self.assertEqual(module.result("sign"), ck.CKR_USER_NOT_LOGGED_IN)
        module.run("login", "sign")
        wait_until(lambda: transit().status == 200, "the agent works again")
        wait_until(lambda: kmip() == bytes(32), "the gateway works again")

    def test_the_schedule_rotates_no_key_before_the_review(self):
        self.start()
        succeeded(self.application("key", "create", "orders"))
        self.take_backup()
        self.restore()
        self.review("--administrators-only")

        rules = "[{id: all, who: anyone, allow: all}]"
        classes = "{fast: {label: orders, rotation: {mode: versioned, every: 1s}}}"
        self.cluster.apply_policy(f"format: 1\nclasses: {classes}\nrules: {rules}\n")
        for _ in range(3):  # the heads are committed once a second
            self.officer("identity", "suspend", "client/other")
            self.auditor.wait_for_copies()
        self.assertEqual(len(self.states()), 1)

        self.review()
        wait_until(lambda: len(self.states()) > 1, "the key is rotated")

    def test_only_the_server_s_own_certificate_can_review(self):
        self.start(size=2)
        self.take_backup()
        self.restore()
        self.review("--administrators-only")
        suspend = {"who": "client/x", "kind": "SUSPEND"}

        for who in "officer/officer", "operator/ops", "server/b":
            reply = self.cluster.connect(who).call(review_finish={})
            self.assert_refused(reply, "FUNCTION_REJECTED", rule="role")
        self.assert_waits("client/app")

        own = self.cluster.connect("server/a")
        self.assert_ok(own.call(identity_revoke=suspend))
        reply = own.call(identity_revoke=suspend | {"kind": "RESUME"})
        self.assert_refused(reply, "FUNCTION_REJECTED", rule="role")

        self.review()
        self.assert_refused(own.call(identity_revoke=suspend), "FUNCTION_REJECTED", rule="role")


class Repeating(ReviewCase):
    def test_the_revocations_of_identities_are_repeated(self):
        self.start()
        replaced = enroll(self.cluster, "client/replaced")
        kept = enroll(self.cluster, "client/kept")
        self.officer("identity", "suspend", "client/earlier")
        self.take_backup()

        thief = self.cluster.connect("client/stolen-key")
        thief.list_tokens()
        key = fingerprint(self.cluster.directory / "pki/stolen-key.crt")
        wait_until(lambda: entries(self.cluster, "client/stolen-key"), "the key is listed")
        succeeded(revoke(self.cluster, "client/stolen-key", "--fingerprint", key))
        succeeded(revoke(self.cluster, "client/web-2", "--reason", "stolen"))
        succeeded(revoke(self.cluster, "officer/former"))
        for command, name in ("suspend", "web-3"), ("suspend", "web-4"), ("resume", "web-4"):
            self.officer("identity", command, f"client/{name}")
        self.officer("identity", "resume", "client/earlier")
        enroll(self.cluster, "client/replaced", "--replace")
        unseen = revoke(self.cluster, "client/app", "--fingerprint", "00" * 32)
        self.assert_fails(unseen, "has not seen this key")
        export = self.export()
        self.restore()

        result = self.review("--audit", export, "--checkpoints", self.auditor.checkpoint_file)
        self.assertEqual(result["gaps"], [])
        self.assertEqual(
            changes(result["not_repeated"]),
            [("identity.resume", "client/earlier"), ("identity.enroll", "client/replaced")],
        )
        for who in "client/stolen-key", "client/web-2", "officer/former":
            self.assert_shut_out(self.cluster.connect(who))
        for who in "client/web-3", "client/earlier":
            self.assert_shut_out(self.cluster.connect(who), "suspended")
        self.assert_shut_out(connect_enrolled(self.cluster, replaced))
        self.assertEqual(entries(self.cluster, "client/web-2")[0]["reason"], "stolen")

        connect_enrolled(self.cluster, kept).list_tokens()
        for who in "client/web-4", "client/app":
            self.cluster.connect(who).list_tokens()

    def test_workloads_wait_and_their_revoked_jwts_stay_revoked(self):
        self.start()
        issuer = Issuer()
        self.cluster.apply_policy(TEST_POLICY + issuer.section(workload("web"), workload("db")))
        stolen, other = (issuer.token(**pod(name, f"{name}-1")) for name in ("web", "db"))
        self.take_backup()
        succeeded(revoke(self.cluster, "client/web", "--jwts"))
        export = self.export()
        self.restore()

        self.assert_waits("client/app")
        self.assert_refused(try_exchange(self.cluster, other), "DEVICE_ERROR", WAITS)
        self.review("--audit", export)
        self.assert_refused(try_exchange(self.cluster, stolen), "FUNCTION_REJECTED", "revoked")
        exchange(self.cluster, other).list_tokens()

    def test_the_log_of_an_old_server_serves_as_an_export(self):
        self.start()
        self.take_backup()
        succeeded(revoke(self.cluster, "client/web-2"))
        self.cluster.stop()
        page = (SOURCE / "docs/reference/review.md").read_text()
        command = re.search(r"(?m)^    (ls .*) >", page)
        directory = self.cluster.servers[0].directory / "data/audit"
        path = self.cluster.directory / "a.jsonl"
        path.write_bytes(subprocess.check_output(command[1], shell=True, cwd=directory))

        # A compressed segment has most of its lines without their hashes.
        first, *rest = path.read_text().splitlines(keepends=True)
        path.write_text(first + re.sub(r',"(prev|hash)":"\w{64}"', "", "".join(rest)))
        self.restore()

        self.assertEqual(self.review("--audit", path)["gaps"], [])
        self.assert_shut_out(self.cluster.connect("client/web-2"))

    def test_the_states_of_keys_are_repeated_and_other_changes_are_named(self):
        self.start()
        for label in "leaked", "paused", "resumed", "old", "replaced", "rotated", "doomed", "fine":
            succeeded(self.application("key", "create", label))
        succeeded(self.application("key", "create", "tls", "--algorithm", "ec-p256"))
        kmip = self.user.generate_aes(LABEL=b"kmip", KEYMOOT_KMIP=b"attributes")
        self.key("rotate", "old", "--mode", "versioned")
        self.take_backup()

        self.key("rotate", "rotated", "--mode", "versioned")
        succeeded(self.application("key", "create", "later"))
        for label in "leaked", "tls", "rotated", "later":
            self.key("revoke", label, "--yes")
        for command, label in ("suspend", "paused"), ("suspend", "resumed"), ("resume", "resumed"):
            self.key(command, label)
        self.key("promote", "old", "--version", "2")
        retire = ["--version", "1", "--deactivated", "--process"]
        succeeded(self.application("key", "revoke", "old", *retire, "--yes"))
        self.key("rotate", "replaced", "--mode", "versioned", "--compromised", "--yes")
        self.assert_ok(self.user.set(kmip, KEYMOOT_DEACTIVATION=0))
        self.key("destroy", "doomed", "--yes")
        new_pin = ["--generate", "--pin-file", self.cluster.directory / "new.pin"]
        self.officer("token", "reset-pin", "shared", *new_pin, "--yes")
        self.cluster.apply_policy("format: 1\nrules: [{id: all, who: anyone, allow: all}]\n")
        export = self.export()
        self.restore()

        # An interrupted review has made some of the changes of this first run.
        self.review("--audit", export, "--administrators-only")
        self.assert_waits("client/app")
        first = self.states()
        result = self.review("--audit", export, "--administrators-only")
        self.review()

        self.assertEqual(self.states(), first)
        self.assertEqual(
            {name: state for name, state in first.items() if state != "active"},
            {
                ("leaked", 1): "compromised",
                ("tls", 1): "compromised",
                ("rotated", 1): "compromised",
                ("replaced", 1): "compromised, may process",
                ("paused", 1): "suspended",
                ("old", 1): "deactivated, may process",
                ("kmip", 1): "deactivated, may process",
            },
        )
        self.assertLessEqual(
            {
                ("key.destroy", "doomed in shared"),
                ("pin.reset", "token shared"),
                ("policy.apply", "the cluster"),
            },
            set(changes(result["not_repeated"])),
        )
        out = self.cluster.directory / "encrypted"
        succeeded(self.application("encrypt", "--key", "resumed", "--out", out))

    def test_a_revoked_native_key_that_the_backup_lacks_cannot_be_adopted(self):
        self.cluster = self.start_cluster(hsm=True, hsm_settings="mode = native")
        user = self.cluster.new_token("shared")
        user.generate_aes(LABEL=b"rotated")
        self.take_backup()
        user.generate_aes(LABEL=b"aes")
        user.generate_ec(LABEL=b"ec")
        self.key("rotate", "rotated", "--mode", "staged")
        for label in "aes", "ec", "rotated":
            self.key("revoke", label, "--yes")
        export = self.export()
        self.restore()

        self.review("--audit", export)
        orphans = self.cluster.run("hsm", "orphans", config=self.cluster.servers[0].config)
        ids = re.findall(r"\b[0-9a-f]{32}\b", orphans)
        self.assertEqual(len(ids), 3, orphans)
        for orphan in ids:
            process = try_adopt(self.cluster, "--id", orphan)
            self.assertNotEqual(process.returncode, 0, process.stdout)
            self.assertIn("is suspended or revoked", process.stdout + process.stderr)

    def test_an_export_is_verified_and_its_gaps_are_reported(self):
        self.start()
        self.take_backup()
        early = self.export().read_text()
        succeeded(revoke(self.cluster, "client/web-2"))
        succeeded(revoke(self.cluster, "client/web-3"))
        lines = self.export().read_text().splitlines(keepends=True)
        self.restore()
        at = next(i for i, line in enumerate(lines) if "client/web-2" in line)
        forged = parse(lines[at])[0] | {"args": {"target": "client/app"}}
        foreign = parse(lines[0])[0] | {"identity": "spiffe://other/officer/eve"}
        path = self.cluster.directory / "edited.jsonl"

        def attempt(edited, *options):
            path.write_text("".join(edited))
            return self.try_review("--audit", path, *options)

        for line in lines[at].replace("web-2", "web-9"), encode_record(forged), "text\n":
            edited = [*lines[:at], line, *lines[at + 1 :]]
            self.assert_fails(attempt(edited, "--yes"), "the export was changed here")
        self.assert_fails(attempt([encode_record(foreign)], "--yes"), "not from cluster quickstart")
        signed = ["--checkpoints", self.auditor.checkpoint_file, "--yes"]
        self.assertIn("FAILED", attempt([*lines[:at], encode_record(forged)], *signed).stdout)
        self.assert_waits("client/app")

        for edited in lines[:1], lines[at:], lines[:at] + lines[at + 1 :], []:
            process = attempt(edited, "--yes")
            self.assertIn("does NOT COVER", process.stdout)
            self.assert_fails(process, "the export may lack revocations")
        for edited in lines, [early], [*lines, lines[0][:50]]:
            output = succeeded(attempt(edited, "--dry-run")).stdout
            self.assertNotIn("NOT COVER", output)
            self.assertIn("shows nothing that happened after", output)

        self.review("--audit", self.auditor.export_file, "--until", "2020-01-01")
        self.cluster.connect("client/web-2").list_tokens()

    def test_the_status_asks_for_a_backup_after_a_revocation(self):
        self.start()
        self.user.generate_aes(LABEL=b"leaked")

        for command in ["identity", "revoke", "client/web-2"], ["key", "revoke", "leaked"]:
            backup.take_backup(self.cluster)
            self.assertNotIn("lacks the revocation", self.cluster.run("cluster", "status"))
            self.officer(*command, "--yes", *["--token", "shared"] * ("key" in command))
            self.assertIn("lacks the revocation", self.cluster.run("cluster", "status"))
            self.assertRegex(self.cluster.keymoot("doctor").stdout, "warning +backup .* lacks the")

    def test_a_second_restore_finds_what_the_first_review_revoked(self):
        self.start()
        self.take_backup()
        self.restore()
        self.review("--revoke", "officer/former", "--allow-unseen")
        export = self.export()
        self.restore()

        self.assertNotEqual(self.review("--audit", export, "--administrators-only")["gaps"], [])
        self.assert_shut_out(self.cluster.connect("officer/former"))


class Mistakes(ReviewCase):
    def test_a_stale_export_opens_nothing_and_a_late_one_is_not_ignored(self):
        self.start()
        enroll(self.cluster, "client/early")
        self.auditor = Auditor(self.cluster)
        stale = self.cluster.directory / "stale.jsonl"
        stale.write_text(self.export().read_text())
        self.user.generate_aes(LABEL=b"leaked")
        self.take_backup()
        self.key("revoke", "leaked", "--yes")
        succeeded(revoke(self.cluster, "client/web-2"))
        export = self.export()
        self.restore()

        process = self.try_review("--audit", stale, "--yes")
        self.assert_fails(process, "add --administrators-only")
        self.assertNotIn("identity.enroll", process.stdout)
        for who in "client/app", "officer/officer":
            self.assert_waits(who)

        self.review("--audit", stale, "--administrators-only")
        self.assertNotIn("--administrators-only", succeeded(self.try_review("--yes")).stdout)

        process = self.try_review("--audit", export, "--yes")
        self.assert_fails(process, "`keymoot key revoke`")
        self.assertRegex(process.stdout, r"(?s)NOT IN FORCE.*leaked in shared.*client/web-2")
        self.assert_fails(self.try_review("--revoke", "client/app", "--yes"), "revoked nothing")

    def test_clients_wait_for_a_lost_change_of_a_pin_or_the_policy(self):
        self.start()
        new_pin = ["--generate", "--pin-file", self.cluster.directory / "new.pin", "--yes"]

        for change in [
            lambda: self.officer("token", "reset-pin", "shared", *new_pin),
            lambda: self.cluster.apply_policy(TEST_POLICY + "# changed\n"),
        ]:
            self.take_backup()
            change()
            export = self.export()
            self.restore()

            for _ in range(2):
                process = self.try_review("--audit", export, "--yes")
                self.assert_fails(process, "`keymoot cluster review` without --audit")
                self.assert_waits("client/app")
            self.states()
            self.assertTrue(self.review()["open"])
            export.unlink()

    def test_a_misspelled_identity_is_refused(self):
        self.start()
        self.cluster.connect("client/web-2").list_tokens()
        wait_until(lambda: entries(self.cluster, "client/web-2"), "the identity is listed")
        self.take_backup()
        self.restore()

        process = self.try_review("--revoke", "client/web-2", "--revoke", "client/web2", "--yes")
        self.assert_fails(process, "has not seen client/web2")
        self.assert_waits("client/web-2")
        self.review("--revoke", "client/web-2")
        self.assert_shut_out(self.cluster.connect("client/web-2"))

    def test_restore_and_review_fit_a_terminal(self):
        self.start()
        enroll(self.cluster, "client/payments-frontend-1")
        succeeded(revoke(self.cluster, "client/web-2", "--reason", "the host was compromised"))
        self.take_backup()
        config = ["--server-config", self.cluster.servers[0].config]

        def assert_fits(*arguments):
            terminal = Terminal(*arguments, *config, columns=80)
            terminal.answer(b"proceed: ", b"no")
            terminal.finish()
            lines = terminal.output.decode().splitlines()
            self.assertEqual([line for line in lines if len(line) > 80], [])

        self.restore()
        assert_fits("cluster", "review")
        backup.wipe(self.cluster.servers[0])
        assert_fits("restore", self.saved.path)


class UnderTheProductionPolicy(ReviewSteps, production_case.ProductionCase):
    def setUp(self):
        """Deploys the sample with real custodians, and takes a backup for them."""
        self.start(entry("backup"))
        pki, text = self.cluster.directory / "pki", production_case.SAMPLE
        for name in "alice", "bob", "carol":
            self.cluster.config(f"custodian/{name}")
            text = text.replace(name[0] * 64, fingerprint(pki / f"{name}.crt"))
        with mock.patch.object(production_case, "SAMPLE", text):
            self.apply_sample("web", "deploy").generate_aes(LABEL=b"leaked")

        self.auditor = Auditor(self.cluster)
        self.auditor.wait_for_copies()
        path = self.cluster.directory / "production.kmb"
        custodians = ",".join(str(pki / f"{name}.crt") for name in ("alice", "bob", "carol"))
        options = ["--out", path, "--quorum", "2", "--custodians", custodians]
        options += ["--server-config", self.cluster.servers[0].config]
        printed = json.loads(self.cluster.run("backup", "create", "--json", *options))
        share = [BUILD / "keymoot", "backup", "share", path, "--ca", pki / "ca.crt", "--key-file"]
        shares = [subprocess.check_output([*share, pki / f"{n}.key"]) for n in ("alice", "bob")]
        self.saved = backup.Backup(path, b"".join(shares).decode(), printed["fingerprint"])

    def test_approved_revocations_are_repeated_without_votes_and_pending_ones_are_not(self):
        self.command_needs_approval("officer/ana", "identity", "revoke", "client/web-2", "--yes")
        self.command_needs_approval("officer/chi", "identity", "revoke", "operator/old", "--yes")
        revoke_key = ["key", "revoke", "leaked", "--token", "web", "--yes"]
        self.command_needs_approval("officer/ana", *revoke_key)
        pending = self.keymoot("officer/ana", "identity", "revoke", "client/deploy", "--yes")
        self.assert_fails(pending, "is pending")
        export = self.export()
        self.restore()

        self.review("--audit", export)
        for who in "client/web-2", "operator/old":
            self.assert_shut_out(self.cluster.connect(who))
        self.assertIn("compromised", self.succeeds("officer/ana", "key", "list", "--token", "web"))
        self.client("deploy").login()

    def test_root_needs_no_officer_no_export_and_no_fingerprint(self):
        self.cluster.stop()
        for name in "ana", "ben", "chi", "officer":
            (self.cluster.directory / f"pki/{name}.key").unlink()

        backup.wipe(self.cluster.servers[0])
        options = {"config": self.cluster.servers[0].config, "stdin": self.saved.shares}
        self.cluster.run("restore", self.saved.path, "--yes", **options)
        self.cluster.servers[0].start()
        self.assert_waits("client/deploy")

        revoked = ["--revoke", "officer/ana", "--revoke", "officer/ben", "--allow-unseen"]
        output = self.cluster.review(None, *revoked)
        self.assertIn("Was a PIN, a secret or the policy changed?", output)
        self.client("deploy").login()


class Confirmation(ReviewCase):
    def setUp(self):
        self.start()
        self.user.generate_aes(LABEL=b"orders")
        self.take_backup()
        self.server = self.cluster.servers[0]
        self.signed = r"signed by operator/ops, and is dated \d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC"

    def attempt(self, *options):
        arguments = ["restore", self.saved.path, *options]
        return self.cluster.keymoot(*arguments, config=self.server.config, stdin=self.saved.shares)

    def test_restore_asks_unless_it_has_the_fingerprint(self):
        backup.wipe(self.server)
        key_file = self.cluster.directory / "restored.key"

        for options in [], ["--master-key-only", "--master-key", key_file]:
            process = self.attempt(*options)
            self.assert_fails(process, "add --yes")
            self.assertRegex(process.stdout, self.signed)
        self.assertFalse(key_file.exists() or (self.server.directory / "data/raft").exists())

        terminal = Terminal("restore", self.saved.path, "--server-config", self.server.config)
        terminal.answer(b"proceed: ", b"no")
        self.assertEqual(terminal.finish(), 1)
        self.assertRegex(" ".join(terminal.output.decode().split()), self.signed)

        succeeded(self.attempt("--fingerprint", self.saved.fingerprint))

    def test_a_lost_ca_and_lost_notes_do_not_prevent_a_restore(self):
        backup.wipe(self.server)
        other = self.cluster.directory / "other"
        init = [BUILD / "keymoot", "pki", "init", "quickstart", "--ca-dir", other]
        subprocess.run(init, check=True, capture_output=True)

        process = self.attempt("--ca", other / "ca.crt", "--yes")
        self.assert_fails(process, "give the one above")
        shown = process.stdout.partition("fingerprint: ")[2].split()[0]
        succeeded(self.attempt("--ca", other / "ca.crt", "--fingerprint", shown))

    @pytest.mark.regression
    def test_key_restore_shows_the_signer_or_checks_the_fingerprint(self):
        def attempt(*options):
            arguments = ["key", "restore", "--all", "--from", self.saved.path, "--token", "shared"]
            officer = {"config": self.cluster.config("officer/officer"), "stdin": self.saved.shares}
            return self.cluster.keymoot(*arguments, *options, **officer)

        self.assertRegex(succeeded(attempt()).stdout, self.signed)
        self.assert_fails(attempt("--fingerprint", "00" * 32), "not the backup with the given")
        succeeded(attempt("--fingerprint", self.saved.fingerprint))
