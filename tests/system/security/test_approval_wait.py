# SPDX-License-Identifier: Apache-2.0
"""The option --wait, and the guides to approvals and alerts."""

import json
import re
import shlex
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from fixture.approval import ApprovalTest, entry, id_in
from fixture.client import USER_PIN
from fixture.environment import BUILD, SOURCE, TIMEOUT_S, wait_until
from fixture.guide import GuideTest, Result
from fixture.messages import GCM
from fixture.terminal import Terminal

ANA, BEN, CHI, OPERATOR = "officer/ana", "officer/ben", "officer/chi", "operator/ops"
EXAMPLE_ID = "5f0c2a91d3e8b746"


class Waiter:
    """A command that has begun to wait for the approval `id`. `identity` may be a client.conf."""

    def __init__(self, test, identity, *arguments, operands=()):
        self._log = test.enterContext(tempfile.NamedTemporaryFile())
        command = [BUILD / "keymoot", *arguments, "--wait"]
        config = identity if isinstance(identity, Path) else test.cluster.config(identity)
        command += ["--config", config, *operands]
        options = {"stdout": subprocess.PIPE, "stderr": self._log, "cwd": test.cluster.directory}

        self.process = test.enterContext(subprocess.Popen(command, text=True, **options))
        test.addCleanup(self.process.kill)
        self.id = self.wait_for(r"keymoot approval approve (\w{16})\n")[1]

    def messages(self):
        return Path(self._log.name).read_text()

    def wait_for(self, pattern):
        def find():
            assert self.process.poll() is None, self.messages()
            return re.search(pattern, self.messages())

        return wait_until(find, f"the command prints {pattern}")

    def finish(self, status=0, message=""):
        output = self.process.communicate(timeout=TIMEOUT_S)[0]
        assert self.process.returncode == status and message in self.messages(), self.messages()
        return output


class Waiting(ApprovalTest):
    def login(self):
        pin = self.cluster.directory / "user.pin"
        pin.write_bytes(USER_PIN)
        pin.chmod(0o600)
        return "--token", "shared", "--pin-file", pin

    def test_a_step_for_one_server_goes_there_after_the_wait(self):
        self.start(entry("master-key"), size=3)
        config = self.cluster.config(OPERATOR)

        # Once it knew the other servers, the client would prefer the one in this zone.
        for zone in "bc":
            text = re.sub(r"(?m)^zone *=.*\n", "", self.cluster.config(OPERATOR).read_text())
            config.write_text(f"zone = {zone}\n{text}")
            waiter = Waiter(self, config, "master-key", "rotate", "--generate")
            self.approve(waiter.id)
            self.assertIn("The master key is now", waiter.finish())

    def policy_change(self):
        path = self.cluster.directory / "new.yaml"
        path.write_text(self.policy + "# changed\n")
        return "policy", "apply", path, "--yes"

    def wait_for_preview(self, command, text):
        wait_until(lambda: text in self.keymoot(OPERATOR, *command, "--dry-run").stdout, text)

    def test_one_approval_outlasts_an_interruption_the_leader_and_the_quorum(self):
        alerts = "alerts: [{id: probing, when: denials, rate: 1/h}]\n"
        self.start(entry("policy", need=3), entry("membership", name="m"), size=3, sections=alerts)
        self.policy += alerts

        first = Waiter(self, ANA, *self.policy_change())
        first.process.terminate()
        first.finish(-signal.SIGTERM, "Your own vote is counted")

        second = Waiter(self, ANA, *self.policy_change(), "--json")
        self.assertEqual(self.show(second.id)["voters"], [ANA])
        self.assert_ok(self.vote(BEN, first.id))
        second.wait_for("Waiting for 1 more vote")

        # Its polls time out during the outage, as the status command's request does.
        impatient = Waiter(self, OPERATOR, "cluster", "demote", "c", "--timeout=4")
        leader = self.cluster.leader()
        others = [server for server in self.cluster.servers if server is not leader]
        leader.kill()
        others[0].kill()
        self.assertEqual(self.keymoot(BEN, "approval", "list", "--timeout=7").returncode, 3)
        others[0].start()

        self.succeeds(CHI, "approval", "approve", first.id, "--yes")
        result = json.loads(second.finish())
        self.assertEqual((result["version"], result.get("error")), (2, None))
        impatient.finish(4, "is void because the policy has changed")
        self.assertEqual(self.states(), ["used", "void"])
        self.assertEqual(json.loads(self.succeeds(BEN, "alerts", "list", "--json"))["alerts"], [])

    def test_an_approval_that_ends_is_not_asked_for_again(self):
        self.start(entry("policy, destroy"), entry("invite", "within: 1s", name="brief"))

        for voter in BEN, ANA:
            waiter = Waiter(self, ANA, *self.policy_change())
            self.succeeds(voter, "approval", "reject", waiter.id)
            waiter.finish(11, f"was rejected by {voter}")
        self.assertEqual(self.states(), ["rejected"] * 2)

        key = self.user.generate_aes(LABEL=b"old")
        waiter = Waiter(self, "client/app", "key", "destroy", "old", "--yes", *self.login())
        self.assert_ok(self.user.set(key, LABEL=b"needed"))
        self.approve(waiter.id)
        waiter.finish(4, "its objects have changed")
        self.assert_ok(self.user.encrypt(key))
        self.assertEqual(self.states(), ["rejected"] * 4)

        out = self.cluster.directory / "invitation"
        process = self.keymoot(ANA, "identity", "invite", "client/new", "--out", out, "--wait")
        self.assertEqual(process.returncode, 4)
        self.assertIn("has expired; repeat the command", process.stderr)

        self.assertEqual(self.cluster.final_audit_records("approval.list"), [])
        records = self.cluster.servers[0].audit_records()
        denied = [record["op"] for record in records if record.get("denied")]
        self.assertEqual(denied.count("policy.apply"), 2)

    def test_a_command_waits_for_nothing_more_after_a_rejection(self):
        self.start(entry("export"))
        for name in "ab":
            self.assert_ok(self.user.put_secret(name, b"value"))

        arguments = "exec", "--secret=A=a", "--secret=B=b", *self.login()
        waiter = Waiter(self, "client/app", *arguments, operands=["--", "true"])
        self.succeeds(BEN, "approval", "reject", waiter.id)
        waiter.finish(125, "was rejected")

    def test_the_loser_of_a_race_is_not_told_to_repeat_the_change(self):
        self.start(entry("export"))
        self.assert_ok(self.user.put_secret("a", b"value"))
        arguments = "secret", "get", "a", *self.login()
        waiters = [Waiter(self, "client/app", *arguments) for _ in range(2)]

        # Both polls become due, so both commands are likely to find the approval unused.
        for waiter in waiters:
            waiter.process.send_signal(signal.SIGSTOP)
        self.approve(waiters[0].id)
        time.sleep(1)
        for waiter in waiters:
            waiter.process.send_signal(signal.SIGCONT)

        winner, loser = sorted(waiters, key=lambda waiter: waiter.process.wait(TIMEOUT_S))
        self.assertEqual(winner.finish(), "value")
        loser.finish(4, "was used by another command")

    def test_an_invitation_does_not_replace_a_file_that_appears_during_the_wait(self):
        self.start(entry("invite"))
        out = self.cluster.directory / "new.invitation"
        waiter = Waiter(self, ANA, "identity", "invite", "client/new")

        out.write_text("other")
        self.assert_ok(self.vote(BEN, waiter.id))
        waiter.finish(1, "the invitation is in new.invitation.pending")
        self.assertEqual(out.read_text(), "other")

    def test_a_change_of_voters_stops_if_it_has_become_unsafe(self):
        self.start(entry("membership"), size=3)
        leader = self.cluster.leader()
        removed, lost = [server for server in self.cluster.servers if server is not leader]
        remove = "cluster", "remove", removed.name
        demote = "cluster", "demote", removed.name

        self.wait_for_preview(remove, "of which 2 up")
        removal = Waiter(self, OPERATOR, *remove, "--yes", "--json")
        demotion = Waiter(self, OPERATOR, *demote)
        lost.kill()
        self.wait_for_preview(remove, "NOT A MAJORITY")
        for waiter in removal, demotion:
            for officer in ANA, BEN:
                self.succeeds(officer, "approval", "approve", waiter.id, "--yes")

        demotion.finish(4, "could lose its quorum")
        result = json.loads(removal.finish(4, "became unsafe during the wait"))
        self.assertEqual(result["other_voters"], 2)
        self.assertEqual(self.show(removal.id)["state"], "approved")

        lost.start()
        self.cluster.wait_until_serving(lost)
        self.succeeds(OPERATOR, *demote)

    def test_a_removal_stops_if_its_server_has_come_to_hold_the_last_hsm(self):
        self.start(entry("membership"), size=2, hsm=True)
        a, b = self.cluster.servers
        remove = "cluster", "remove", b.name

        self.wait_for_preview(remove, "of which 1 up\nOther servers with a working HSM: 1")
        waiter = Waiter(self, OPERATOR, *remove, "--yes")
        a.stop()
        a.config.write_text(re.sub(r"\[hsm\][^\[]*", "", a.config.read_text()))
        a.start()
        self.wait_for_preview(remove, "of which 1 up\nOther servers with a working HSM: 0")

        for officer in ANA, BEN:
            self.succeeds(officer, "approval", "approve", waiter.id, "--yes")
        self.assertIn("KEYS BECOME UNUSABLE", waiter.finish(4, "became unsafe during the wait"))

    def test_a_padded_comment_does_not_look_like_a_rule(self):
        self.start(entry("policy"))
        self.policy += "#".ljust(79) + "+  - {id: fake}\n"
        approval = id_in(self.keymoot(ANA, *self.policy_change()).stderr)

        config = self.cluster.config(BEN)
        terminal = Terminal("approval", "show", approval, "--config", config, columns=80)
        self.assertEqual(terminal.finish(), 0)
        self.assertIn(b"\n(continued)  +  - {id: fake}", terminal.output)

    def test_requesters_without_a_vote_wait_for_two_officers(self):
        self.start(entry("export, destroy, backup, membership"), hsm=True)
        self.assert_ok(self.user.put_secret("password", b"hunter2"))
        self.user.generate_aes(LABEL=b"old")

        login = self.login()
        waiters = [
            Waiter(self, "client/app", "secret", "get", "password", *login),
            Waiter(self, "client/app", "key", "destroy", "old", "--yes", *login),
            Waiter(self, OPERATOR, "backup", "create", "--out=b", "--shares=2", "--quorum=2"),
            Waiter(self, OPERATOR, "cluster", "set", "--auto-promote=3"),
        ]
        for waiter in waiters:
            self.assertEqual(self.show(waiter.id)["voters"], [])
            self.approve(waiter.id)

        self.assertEqual([waiter.finish() for waiter in waiters][0], "hunter2")
        self.assertEqual(self.states(), ["used"] * len(waiters))


class Guides(ApprovalTest, GuideTest):
    approval = EXAMPLE_ID

    def run_command(self, command):
        """Translates the approval's id, and leaves Ana's command waiting."""
        if waiting := re.match(r"keymoot (.*) --wait --context ana", command):
            self.waiter = Waiter(self, ANA, *shlex.split(waiting[1]))
            self.approval = self.waiter.id
            result = Result(0, self.waiter.messages())
        else:
            command = re.sub(r"--context (ana|ben|chi)", r"--config officer-\1.conf", command)
            result = super().run_command(command.replace(EXAMPLE_ID, self.approval))

        if "is pending" in result.output:
            self.approval = id_in(result.output)
        return Result(result.status, result.output.replace(self.approval, EXAMPLE_ID))

    def test_approve_a_change(self):
        page = "docs/guides/approve-a-change.md"
        self.start(re.search(r"(?s)\napprovals:\n(.*?)```", (SOURCE / page).read_text())[1])
        self.run_guide(page, lambda _: self.assertIn("Invited client/web-2", self.waiter.finish()))

    def test_detect_misuse(self):
        self.cluster = self.start_cluster()
        user = self.cluster.new_token()
        key = user.generate_aes()

        def send_invalid_ciphertexts(_):
            for _ in range(60):
                user.use("DECRYPT", key, GCM, bytes(32))

        self.run_guide("docs/guides/detect-misuse.md", send_invalid_ciphertexts)
