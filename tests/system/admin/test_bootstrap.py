# SPDX-License-Identifier: Apache-2.0
"""`keymoot cluster create`, `invite` and `join`."""

import json
import os
import pwd
import re
import shutil
import subprocess

import pytest

from fixture import BUILD, backup, master_key, wait_until, wire
from fixture.bootstrap import BootstrapTest, contents, place
from fixture.enrollment import connect_with, read_invitation, succeeded
from fixture.environment import SERVER_PROGRAMS, TIMEOUT_S
from fixture.interrupt import interruptions
from fixture.remedy import advised

OPERATIONS = [field.name for field in wire.Request.DESCRIPTOR.oneofs_by_name["op"].fields]
SOFTHSM = "/usr/lib/softhsm/libsofthsm2.so"
CLAIM = bytes(32)

APPROVAL_POLICY = """\
format: 1
rules:
  - {{id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}}
approvers:
  {approver}
approvals:
  - {{id: servers, action: [membership], by: officer/*, need: 1}}
"""


def master_key_of(server):
    return (server.directory / "server/master.key").read_text()


class FirstDeployment(BootstrapTest):
    def test_three_servers_and_an_application_sign_within_nine_commands(self):
        def invite(group, *options):
            return succeeded(self.keymoot(group, "invite", *options, "--out", "-")).stdout

        token = ["--token", "web", "--create-token", "--context", "prod-officer"]
        key = ["tls"]

        self.log_in_to("a")
        self.assertIn("Set up backups", self.create().stdout)
        joined = self.join(self.b, "-", stdin=invite("cluster", *place(self.b)))
        self.assertIn("invite a third", joined)
        self.join(self.c, "-", stdin=invite("cluster", *place(self.c)))
        invitation = invite("identity", "client/web-1", *token)

        self.log_in_to("web")
        succeeded(self.keymoot("enroll", "--dir", "web", stdin=invitation))
        succeeded(self.keymoot("key", "create", *key, "--algorithm", "ec-p256"))
        request = succeeded(self.keymoot("key", "csr", *key, "--subject", "/CN=web")).stdout

        self.assertEqual(len(self.commands), 9)
        self.assertNotIn("--config", str(self.commands))
        verify = ["openssl", "req", "-verify", "-noout"]
        checked = subprocess.run(verify, input=request, capture_output=True, text=True, check=True)
        self.assertIn("verify OK", checked.stdout + checked.stderr)
        pin = (self.cluster.directory / "web/web.pin").read_text()
        for secret in (master_key_of(self.a), pin):
            self.assertNotIn(secret.strip(), str(self.commands))
        self.assertEqual(self.members(), {"a": (1, "voter"), "b": (2, "voter"), "c": (3, "voter")})
        self.assertEqual(list(self.cluster.directory.rglob("*pending*")), [])

        # The administrators' files work in another place, and without the first server.
        self.admin = self.admin.rename(self.cluster.directory / "laptop")
        self.a.stop()
        succeeded(self.administer("operator", "cluster", "remove", "--id", "1", "--yes"))
        for role in ("operator", "officer", "auditor"):
            self.assertIn("web", succeeded(self.administer(role, "token", "list")).stdout)
        succeeded(self.keymoot("key", "csr", *key, "--subject", "/CN=web"))

    def test_invitations_can_be_used_in_any_order_and_for_a_standby(self):
        self.create()
        first, second = self.invite(self.b, "--standby"), self.invite(self.c)

        self.join(self.c, second)
        self.join(self.b, first)
        expected = {"a": (1, "voter"), "c": (2, "voter"), "b": (3, "standby")}
        self.assertEqual(self.members(), expected)
        self.assertIn("has joined already", succeeded(self.try_join(self.b, first)).stdout)
        self.assert_fails(self.try_invite(self.b), "is a member already")

    def test_a_server_can_join_after_a_master_key_rotation(self):
        self.create()
        earlier = self.invite(self.b)
        old, new = (self.a.directory / f"server/master.key{end}" for end in ("", ".next"))
        master_key.write_key(new, master_key.new_key())
        succeeded(self.administer("operator", "master-key", "rotate"))

        self.assert_fails(self.try_join(self.b, earlier), "the master key was replaced")
        self.assert_fails(self.try_invite(self.b, "--master-key", old), "not the cluster's")
        self.join(self.b, self.invite(self.b, "--master-key", new))
        self.join(self.c, self.invite(self.c))
        for server in self.b, self.c:
            self.assertEqual(master_key_of(server).strip(), new.read_text().strip())


class Mistakes(BootstrapTest):
    def test_invalid_options_leave_no_file(self):
        hsm = ["--hsm-library", "/dev/null", "--hsm-token", "a", "--hsm-pin-file", "missing"]

        for options, text in (
            (["--host", "192.0.2.1"], "does not have that address"),
            (["--host", "0.0.0.0"], "wildcard"),
            (["--host", "127.0.0.1:7000"], "belongs in --port"),
            (["--host", "127.0.0.1", "--port", "7001"], "choose two"),
            (["--host", "127.0.0.1", "--metrics", "7002"], "http_address"),
            (["--host", "127.0.0.1", "--data-dir", "a#b"], "cannot write"),
            (["--host", "127.0.0.1", "--hsm-token", "a"], "--hsm-library"),
            (["--host", "127.0.0.1", *hsm, "--hsm-preset", "unknown"], "preset"),
            (["--host", "127.0.0.1", *hsm, "--hsm-preset", "softhsm"], "read the named file"),
        ):
            names = ["prod", "--server", "a", "--zone", "a", *self.machine(self.a)]
            self.assert_fails(self.keymoot("cluster", "create", *names, *options), text)
            self.assertFalse(self.a.directory.exists())

    def test_create_replaces_nothing(self):
        arguments = self.create_arguments()
        succeeded(self.keymoot(*arguments))
        shutil.rmtree(self.admin)
        before = contents(self.a.directory)

        succeeded(self.keymoot(*arguments))
        other = [word if word != "prod" else "test" for word in arguments]
        self.assert_fails(self.keymoot(*other), "exists already, for server a of cluster prod")

        self.a.config.unlink()
        del before[self.a.config]
        self.assert_fails(self.keymoot(*arguments), "already holds a server's data")
        self.assert_fails(self.keymoot(*arguments, "--data-dir", "new"), "was set up here")
        self.assertEqual(contents(self.a.directory), before)

    def test_a_repeated_create_refuses_other_settings(self):
        arguments = self.create_arguments()
        succeeded(self.keymoot(*(f"{a}/" if a == self.a.directory else a for a in arguments)))
        succeeded(self.keymoot(*arguments, "--data-dir", self.a.directory / "data"))

        for option, value in (
            ("--metrics", "127.0.0.1:7002"),
            ("--listen", "0.0.0.0"),
            ("--data-dir", "other"),
            ("--hsm-library", SOFTHSM),
            ("--hsm-env", "SOFTHSM2_CONF=other.conf"),
        ):
            self.assert_fails(self.keymoot(*arguments, option, value), f"does not match {option}")

    def test_create_uses_no_directory_that_others_can_write(self):
        self.a.directory.mkdir()
        self.a.directory.chmod(0o1777)
        self.assert_fails(self.keymoot(*self.create_arguments()), "another user can write")
        self.assertEqual(list(self.a.directory.iterdir()), [])

    def test_create_founds_no_second_cluster_with_the_files_of_the_first(self):
        succeeded(self.keymoot(*self.create_arguments()))
        self.a.config.unlink()
        self.assertNotIn("--data-dir", self.keymoot(*self.create_arguments()).stderr)

        for remaining in ("server/server.key", "admin/operator.conf"):
            before = contents(self.a.directory)
            again = self.keymoot(*self.create_arguments(), "--data-dir", "new")
            self.assert_fails(again, remaining)
            self.assertEqual(contents(self.a.directory), before)
            shutil.rmtree((self.a.directory / remaining).parent)

    def test_a_mistake_does_not_use_up_the_invitation(self):
        self.create()
        invitation = self.invite(self.b)
        succeeded(self.administer("officer", "identity", "invite", "client/web"))
        succeeded(self.keymoot("pki", "init", "prod", "--ca-dir", "other"))

        self.assert_fails(self.try_invite(self.b, "--ca-dir", "other"), "is not the CA")
        self.assert_fails(self.try_join(self.a, invitation), "exists already, for server a")
        self.assert_fails(self.try_join(self.b, invitation, "--metrics", "x"), "http_address")
        self.assert_fails(self.try_join(self.b, "web.invitation"), "use `keymoot enroll`")
        self.assert_fails(self.keymoot("enroll", invitation, "--dir", "web"), "cluster join")
        self.join(self.b, invitation)


class Interruptions(BootstrapTest):
    def test_an_interrupted_create_can_be_repeated(self):
        for run in interruptions(step=19):
            with self.subTest(str(run)):
                shutil.rmtree(self.a.directory, ignore_errors=True)
                run([BUILD / "keymoot", *self.create_arguments()])
                names = ("server/master.key", "admin/pki/ca.crt")
                paths = [self.a.directory / name for name in names]
                kept = {path: path.read_bytes() for path in paths if path.exists()}

                succeeded(self.keymoot(*self.create_arguments()))
                self.assertEqual(kept, {path: path.read_bytes() for path in kept})
                self.a.start()
                for role in ("operator", "officer", "auditor"):
                    succeeded(self.administer(role, "token", "list"))
                self.a.stop()

    def test_an_interrupted_join_can_be_repeated(self):
        self.create()

        for run in interruptions("kill", step=11):
            with self.subTest(str(run)):
                shutil.rmtree(self.b.directory, ignore_errors=True)
                invitation = self.invite(self.b)
                options = [*self.machine(self.b), "--timeout", "1"]
                run([BUILD / "keymoot", "cluster", "join", invitation, *options])

                self.assert_fails(self.try_join(self.b, invitation), "is not running")
                self.assertEqual(master_key_of(self.b), master_key_of(self.a))

        self.assertEqual(self.members(), {"a": (1, "voter")})
        self.join(self.b, invitation)
        self.assertEqual(self.members()["b"][1], "voter")

    def test_a_server_that_never_starts_gets_no_vote(self):
        self.create()
        file = read_invitation(self.invite(self.b))
        holder = connect_with(self.cluster, file.certificate, file.key)

        for state in ("added as a standby", "no contact", "no contact"):
            reply = holder.call(cluster_join={"claim": CLAIM, "is_ready": True})
            self.assert_refused(reply, "DEVICE_ERROR", state)

        self.join(self.c, self.invite(self.c))
        expected = {"a": (1, "voter"), "b": (2, "standby"), "c": (3, "voter")}
        self.assertEqual(self.members(), expected)

    def test_a_server_that_starts_later_completes_its_join(self):
        def join(invitation):
            process = self.keymoot("cluster", "join", invitation, *self.machine(self.b))
            return succeeded(process).stdout

        self.create()
        first = self.invite(self.b)
        self.assertIn("joins by itself", join(first))
        self.assertIn("joins by itself", join(first))
        second = self.invite(self.b)
        self.assertIn("joins by itself", join(second))
        self.assertEqual(self.members(), {"a": (1, "voter")})

        self.b.start()
        wait_until(lambda: not list(self.b.directory.rglob("*pending*")), "it has joined")
        self.assertEqual(self.members()["b"], (2, "voter"))
        self.assertIn("has joined already", join(second))

    def test_a_new_invitation_completes_an_unfinished_join(self):
        self.create()
        self.assert_fails(self.try_join(self.b, self.invite(self.b)), "is not running")
        self.join(self.c, self.invite(self.c))

        invitation = self.invite(self.b)
        self.b.start()
        wait_until(lambda: "listens at" in self.b.log(), "b has read its earlier key")
        self.join(self.b, invitation)
        self.assertEqual(self.members(), {"a": (1, "voter"), "b": (2, "voter"), "c": (3, "voter")})

        self.b.stop()
        succeeded(self.administer("operator", "cluster", "remove", "--id", "2", "--yes"))
        self.assert_fails(self.try_join(self.b, self.invite(self.b)), "an earlier server b")

    def pause_join_until_another_server_leads(self):
        """Returns the invitation of b, whose server.conf does not list the leader c."""
        self.create()
        invitation = self.invite(self.b)
        self.assert_fails(self.try_join(self.b, invitation), "is not running")
        self.join(self.c, self.invite(self.c))
        succeeded(self.administer("operator", "cluster", "transfer-leader", "c"))
        return invitation

    def test_a_join_can_be_resumed_under_a_newer_leader(self):
        self.join(self.b, self.pause_join_until_another_server_leads(), "--timeout", "20")
        self.assertEqual(self.members()["b"], (2, "voter"))

    def test_a_join_can_be_resumed_after_all_earlier_members_have_left(self):
        self.pause_join_until_another_server_leads()
        succeeded(self.administer("operator", "cluster", "remove", "--id", "1", "--yes"))
        self.a.wait_for_exit()  # a removed server stops
        invitation = self.invite(self.b)

        self.assert_fails(self.try_join(self.b, invitation), "is not running")
        self.join(self.b, invitation, "--timeout", "20")
        self.assertEqual(self.members(), {"b": (2, "voter"), "c": (3, "voter")})

    def test_a_server_whose_invitation_has_ended_can_be_added_by_hand(self):
        self.create()
        invitation = self.invite(self.b)
        self.assert_fails(self.try_join(self.b, invitation), "is not running")
        succeeded(self.administer("operator", "cluster", "invite", "b", "--withdraw"))

        self.b.start()
        patient = ["--timeout", str(TIMEOUT_S)]
        refused = self.keymoot("cluster", "join", invitation, *self.machine(self.b), *patient)
        user = self.cluster.new_token()
        key = user.generate_aes()
        succeeded(self.administer("operator", *advised(refused.stderr, "cluster add")))
        self.assert_ok(self.cluster.connect(token=user.token, server=self.b).login().encrypt(key))
        self.assertEqual(self.members()["b"], (2, "voter"))
        wait_until(lambda: not list(self.b.directory.rglob("*pending*")), "it stops asking")


class Attacks(BootstrapTest):
    def assert_worthless(self, invitation, text):
        shutil.rmtree(self.b.directory, ignore_errors=True)
        self.assert_fails(self.try_join(self.b, invitation), text)
        self.assertFalse((self.b.directory / "server/master.key").exists())

    def test_a_used_replaced_withdrawn_or_expired_invitation_is_worthless(self):
        self.create()
        used = self.invite(self.b)
        self.assert_fails(self.try_join(self.b, used), "is not running")
        tls_key = (self.b.directory / "server/server.key").read_bytes().splitlines()[1]
        key = master_key_of(self.b).strip()
        for secret in (tls_key, key.encode(), bytes.fromhex(key)):
            self.assertNotIn(secret, read_invitation(used).SerializeToString())
        self.assert_worthless(used, "has been used")

        replaced, withdrawn = self.invite(self.b), self.invite(self.b)
        self.assert_worthless(replaced, "was withdrawn")
        succeeded(self.administer("operator", "cluster", "invite", "b", "--withdraw"))
        self.assert_worthless(withdrawn, "was withdrawn")
        self.assertNotIn("\nb = ", (self.admin / "officer.conf").read_text())

        expired = self.invite(self.b, "--valid", "1s")
        file = read_invitation(expired)

        def has_expired():
            self.cluster.operator().next_change()  # advances the cluster's time
            return connect_with(self.cluster, file.certificate, file.key).call(server_list={}).rv

        wait_until(has_expired, "the invitation has expired")
        self.assert_worthless(expired, "has expired")

        orphaned = self.invite(self.b)
        succeeded(self.administer("officer", "identity", "revoke", "operator/admin", "--yes"))
        self.assert_worthless(orphaned, "was withdrawn")

    def test_an_invitation_can_only_join_and_nobody_else_can(self):
        self.create()
        file = read_invitation(self.invite(self.b))
        holder = connect_with(self.cluster, file.certificate, file.key)

        for operation in set(OPERATIONS) - {"cluster_join", "server_list"}:
            reply = holder.call(change=None, **{operation: {}})
            self.assert_refused(reply, "FUNCTION_REJECTED", "cluster join")

        own = [(self.a.directory / f"server/server.{end}").read_bytes() for end in ("crt", "key")]
        for client, expected in (
            (self.cluster.operator(), "FUNCTION_REJECTED"),
            (connect_with(self.cluster, *own), "ACTION_PROHIBITED"),
            (self.cluster.connect("client/server-invitation"), "ACTION_PROHIBITED"),
        ):
            self.assert_refused(client.call(cluster_join={"claim": CLAIM}), expected)

        self.assert_ok(holder.call(cluster_join={"claim": CLAIM}))
        reply = holder.call(cluster_join={"claim": b"x" * 32, "is_ready": True})
        self.assert_refused(reply, "ACTION_PROHIBITED", "has been used")

        succeeded(self.administer("operator", "master-key", "rotate", "--generate"))
        body = {"claim": CLAIM, "is_ready": True}
        self.assertRaises(OSError, lambda: holder.clone().call(cluster_join=body))

        records = self.cluster.final_audit_records("cluster.join")
        self.assertIn('"invited_by": "operator/admin"', json.dumps(records))

    def test_an_operator_cannot_reopen_an_old_invitation(self):
        self.create()
        invitation = self.invite(self.b)
        file = read_invitation(invitation)
        operator = self.cluster.operator()
        export = ["openssl", "pkey", "-pubout", "-outform", "DER"]
        body = {
            "server": file.invited,
            "public_key": subprocess.check_output(export, input=file.key, timeout=TIMEOUT_S),
            "valid_s": 3600,
            "master_key_check": operator.call(master_key_status={}).master_key_status.check,
        }

        self.assert_ok(operator.call(cluster_invite=body))
        self.assert_worthless(invitation, "cannot open the invitation")

    def test_a_restore_withdraws_invitations(self):
        self.create()
        invitation = self.invite(self.b)
        options = ["--out", "cluster.kmb", "--quorum", "1", "--shares", "1"]
        output = succeeded(self.administer("operator", "backup", "create", *options)).stdout

        backup.wipe(self.a)
        restore = ["restore", "cluster.kmb", "--yes", "--server-config", self.a.config]
        succeeded(self.keymoot(*restore, stdin=backup.printed_shares(output)))
        self.a.start()
        self.cluster.review()
        self.assert_worthless(invitation, "was withdrawn")

    @pytest.mark.regression
    def test_an_approval_for_membership_covers_the_invited_key(self):
        self.create()
        shown = succeeded(self.keymoot("pki", "show", self.admin / "officer.crt")).stdout
        policy = APPROVAL_POLICY.format(approver=re.search(r"(?m)^approver +(.*)", shown)[1])
        (self.cluster.directory / "policy.yaml").write_text(policy)
        succeeded(self.administer("officer", "policy", "apply", "policy.yaml", "--yes"))

        pending = self.try_invite(self.b)
        (approval,) = re.findall(r"approval ([0-9a-f]{16}) is pending", pending.stderr)
        (key,) = re.findall(r"Key of server b: (\w+)", pending.stdout)
        self.assertIn(key, self.administer("officer", "approval", "show", approval).stdout)
        succeeded(self.administer("officer", "approval", "approve", approval, "--yes"))

        self.assert_fails(self.try_invite(self.b, "--out", "another-key"), "is pending")
        self.assert_fails(self.try_invite(self.b, "--standby"), "is pending")
        key_file = self.cluster.directory / "b.invitation.pending"
        saved = key_file.read_text()

        # A thief of the inviter's disk must not find the new server's key, now or later.
        self.assertIn("BEGIN ENCRYPTED PRIVATE KEY", saved)
        with key_file.open("rb") as former:
            succeeded(self.try_invite(self.b))
            self.assertEqual(former.read(), bytes(len(saved)))

        # The approval is used up, even for the same key.
        succeeded(self.administer("operator", "cluster", "invite", "b", "--withdraw"))
        key_file.touch(0o600)
        key_file.write_text(saved)
        again = self.try_invite(self.b, "--force")
        self.assert_fails(again, "is pending")
        (approval,) = re.findall(r"approval ([0-9a-f]{16}) is pending", again.stderr)
        succeeded(self.administer("officer", "approval", "approve", approval, "--yes"))

        succeeded(self.try_invite(self.b, "--force"))
        self.join(self.b, self.cluster.directory / "b.invitation")

        status = succeeded(self.administer("operator", "cluster", "status", "--json"))
        self.assertEqual(json.loads(status.stdout)["servers"][1]["key"], key)


@pytest.mark.root
class AsRoot(BootstrapTest):
    def setUp(self):
        super().setUp()
        self.user = "nobody"
        self.owner = pwd.getpwnam(self.user)
        self.cluster.directory.chmod(0o755)
        for name in SERVER_PROGRAMS:
            shutil.copy(BUILD / name, self.cluster.directory)
        self.program = self.cluster.directory / "keymootd"

    def as_user(self, *command):
        ids = [f"--reuid={self.owner.pw_uid}", f"--regid={self.owner.pw_gid}", "--clear-groups"]
        return ["setpriv", *ids, "--pdeathsig", "KILL", *command]

    def start(self, server):
        with open(server.directory / "out", "ab") as output:
            command = self.as_user(self.program, "--config", server.config)
            server.process = subprocess.Popen(command, stdout=output, stderr=output)

    def assert_owned(self, *directories):
        for directory in directories:
            paths = [directory, *directory.rglob("*")]
            self.assertEqual([p for p in paths if p.stat().st_uid != self.owner.pw_uid], [])

    def assert_starts(self, server):
        self.assert_owned(*(server.directory / name for name in ("server", "data", "data-mark")))
        self.start(server)
        self.cluster.review(server)
        self.cluster.operator(server=server).list_tokens()
        self.assertNotIn("watermark_dir", server.log())
        server.stop()

    def hsm_options(self, server):
        """Creates a SoftHSMv2 token as the server's user."""
        directory = self.cluster.directory / f"hsm-{server.name}"
        directory.mkdir()
        os.chown(directory, self.owner.pw_uid, self.owner.pw_gid)
        config = directory.with_suffix(".conf")
        config.write_text(f"directories.tokendir = {directory}\n")
        for name in ("pin", "so-pin"):
            master_key.write_key(self.cluster.directory / name, name * 3)

        pins = ["--pin", "pin" * 3, "--so-pin", "so-pin" * 3]
        command = self.as_user("softhsm2-util", "--init-token", "--free", "--label", "hsm", *pins)
        subprocess.check_output(command, env=os.environ | {"SOFTHSM2_CONF": str(config)})
        return [
            *("--hsm-preset", "softhsm", "--hsm-library", SOFTHSM, "--hsm-token", "hsm"),
            *("--hsm-pin-file", self.cluster.directory / "pin"),
            *("--hsm-env", f"SOFTHSM2_CONF={config}"),
        ]

    def test_init_restore_and_recover_leave_the_files_to_the_servers_user(self):
        self.create()
        self.assertEqual(self.admin.stat().st_uid, 0)
        self.assertEqual(self.admin.stat().st_mode & 0o777, 0o700)
        path = self.admin / "only-for-root.kmb"
        options = ["--out", path, "--quorum", "1", "--shares", "1"]
        process = self.administer("operator", "backup", "create", *options)
        shares = backup.printed_shares(process.stdout)
        self.a.stop()

        succeeded(self.keymoot("recover", "--yes", "--server-config", self.a.config))
        self.assert_starts(self.a)

        for command in (["restore", path, "--yes"], ["cluster", "init"]):
            for name in ("data", "data-mark"):
                shutil.rmtree(self.a.directory / name)
            succeeded(self.keymoot(*command, "--server-config", self.a.config, stdin=shares))
            self.assert_starts(self.a)

    def test_the_remedy_for_an_hsm_that_refuses_the_presets_hash_works(self):
        options = ["generic" if word == "softhsm" else word for word in self.hsm_options(self.a)]

        for extra, message in (
            ([], "refuses C_DecryptInit .* set oaep_hash .*--hsm-set"),
            (["--hsm-set", "sha1"], "expected NAME=VALUE"),
            (["--hsm-set", "hash=sha1"], "oaep_hash"),
        ):
            process = self.keymoot(*self.create_arguments(), *options, *extra)
            self.assertNotEqual(process.returncode, 0)
            self.assertRegex(process.stderr, message)

        output = self.create(*options, "--hsm-set", "oaep_hash=sha1").stdout
        self.assertIn("encrypted under the HSM", output)

    def test_a_repeated_create_does_not_claim_another_protection(self):
        arguments = [*self.create_arguments(), *self.hsm_options(self.a), "--protection"]
        for _ in range(2):
            succeeded(self.keymoot(*arguments, "none"))

        process = self.keymoot(*arguments, "hsm")
        self.assertNotEqual(process.returncode, 0)
        succeeded(self.keymoot(*process.stderr.split("`")[1].split()[1:]))
        succeeded(self.keymoot(*arguments, "hsm"))

        master_key.key_file(self.a).rename(self.a.directory / "server/moved.key")
        self.assert_fails(self.keymoot(*arguments, "none"), "cannot read the master key")
        self.a.config.write_text(self.a.config.read_text().replace("master.key", "moved.key"))
        self.assert_fails(self.keymoot(*arguments, "none"), "moved.key exists already")

    def test_the_ceremony_leaves_the_hsms_files_to_the_servers_user(self):
        def hsm(server, *arguments):
            command = ["hsm", *arguments, "--server-config", server.config]
            return succeeded(self.keymoot(*command)).stdout

        outputs = [self.create(*self.hsm_options(self.a)).stdout]
        outputs.append(self.join(self.b, self.invite(self.b), *self.hsm_options(self.b)))
        for server, output in zip((self.a, self.b), outputs):
            self.assertIn("master key:    encrypted under the HSM", output)
            self.assertEqual(master_key.protection_of(master_key.key_file(server)), "hsm")
            self.assert_owned(server.directory / "server")

        hsm(self.a, "init")
        (fingerprint,) = re.findall(r"\d{5}(?:-\d{5}){7}", hsm(self.b, "join"))
        so_pin = f"file:{self.cluster.directory}/so-pin"
        hsm(self.a, "sponsor", "b.request", "--fingerprint", fingerprint, "--so-pin-file", so_pin)
        hsm(self.b, "join", "b.grant")

        self.assert_owned(self.cluster.directory / "hsm-a", self.cluster.directory / "hsm-b")
        for server in (self.a, self.b):
            status = ["hsm", "status", "--server-config", server.config]
            wait_until(lambda: "its HSM is up" in self.keymoot(*status).stdout, "the HSM is up")

    def test_an_interrupted_creation_with_an_hsm_never_writes_a_plain_master_key(self):
        arguments = [*self.create_arguments(), *self.hsm_options(self.a)]
        self.assert_fails(self.keymoot(*arguments[:-2]), "--protection none")

        for run in interruptions("kill", step=7):
            run([BUILD / "keymoot", *arguments])
            files = self.a.directory.glob("server/*master.key*")
            self.assertLessEqual(set(map(master_key.protection_of, files)), {"hsm"}, run)
            if self.a.config.exists():
                break

        self.assert_starts(self.a)

    def test_enroll_gives_the_key_to_the_applications_user(self):
        self.create()
        succeeded(self.administer("officer", "identity", "invite", "client/web"))
        options = ["--dir", "web", "--user", self.user]
        succeeded(self.keymoot("enroll", "web.invitation", *options, umask=0o077))

        program = shutil.copy(BUILD / "keymoot", self.cluster.directory)
        config = self.cluster.directory / "web/client.conf"
        subprocess.check_output(self.as_user(program, "token", "list", "--config", config))

    def test_create_does_not_use_the_ca_of_another_user(self):
        self.admin.mkdir(parents=True)
        succeeded(self.keymoot("pki", "init", "prod", "--ca-dir", self.admin / "pki"))
        os.chown(self.a.directory, self.owner.pw_uid, self.owner.pw_gid)

        self.assert_fails(self.keymoot(*self.create_arguments()), "another user can write")

    def plant_link(self, path, target):
        """Replaces `path` by a symbolic link of the server's or application's user."""
        path.unlink(missing_ok=True)
        path.symlink_to(target)
        os.lchown(path, self.owner.pw_uid, self.owner.pw_gid)

    def test_recover_and_restore_have_only_the_access_of_the_servers_user(self):
        self.create()
        key = shutil.copy(self.a.directory / "server/master.key", self.admin)
        options = ["--out", "a.kmb", "--quorum", "1", "--shares", "1", "--master-key", key]
        process = self.administer("operator", "backup", "create", *options)
        shares = backup.printed_shares(process.stdout)
        source = ["a.kmb", "--server-config", self.a.config, "--ca", self.admin / "ca.crt"]
        self.a.stop()

        # A directory that only root can empty stands for the target of a swapped link.
        protected = self.a.directory / "data/raft.new-recover"
        protected.mkdir(0o755)
        (protected / "ca.key").touch()
        recovery = self.keymoot("recover", "--yes", "--server-config", self.a.config)
        self.assert_fails(recovery, "denied")
        self.assertTrue((protected / "ca.key").exists())

        succeeded(self.keymoot("backup", "verify", *source, "--master-key", key, stdin=shares))
        for name in ("data", "data-mark"):
            shutil.rmtree(self.a.directory / name)
        own = self.a.directory / "server/master.key"
        own.unlink()
        refused = self.keymoot("restore", *source, "--yes", "--master-key", self.admin / "new.key")
        self.assert_fails(refused, "the server's user cannot create")
        succeeded(self.keymoot("restore", *source, "--yes", "--master-key", own, stdin=shares))
        self.assert_starts(self.a)

    def test_enroll_and_renew_follow_no_link_of_the_application_to_files_of_others(self):
        self.create()
        web = self.cluster.directory / "web"
        web.mkdir()
        os.chown(web, self.owner.pw_uid, self.owner.pw_gid)
        succeeded(self.administer("officer", "identity", "invite", "client/web"))
        enroll = ["enroll", "web.invitation", "--user", self.user, "--force", "--dir"]
        before = contents(self.admin)

        for name in ("client.key", "client.crt", "ca.crt", "client.conf"):
            self.plant_link(web / name, self.admin / "pki/ca.key")
            self.assert_fails(self.keymoot(*enroll, web), "symbolic link")
            (web / name).unlink()
        self.plant_link(web / "directory", self.admin / "pki")
        self.assert_fails(self.keymoot(*enroll, web / "directory"), "symbolic link")
        succeeded(self.keymoot(*enroll, web))

        renew = ["renew", "--force", "--config", web / "client.conf"]
        moved = (web / "client.crt").rename(web / "moved.crt")
        os.chown(moved, 0, 0)
        self.plant_link(web / "client.crt", "moved.crt")
        self.assert_fails(self.keymoot(*renew), "symbolic link")
        os.chown(moved, self.owner.pw_uid, self.owner.pw_gid)
        succeeded(self.keymoot(*renew))

        self.plant_link(web / "client.crt", self.admin / "officer.crt")
        refused = self.keymoot("pki", "renew", web / "client.crt", "--ca-dir", self.admin / "pki")
        self.assert_fails(refused, "symbolic link")
        self.assertEqual(contents(self.admin), before)
