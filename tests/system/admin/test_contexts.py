# SPDX-License-Identifier: Apache-2.0
"""Contexts, the default token, `status`, and invitations with a token."""

import base64
import json
import os

import pytest

from fixture.bootstrap import CALLER, BootstrapTest, place
from fixture.enrollment import read_invitation, succeeded
from fixture.remedy import advised

NOBODY = 65534
AS_UNIT = ["sh", "-c", 'SYSTEMD_EXEC_PID=$$ exec "$@"', "sh"]
INVITE = "identity invite client/web --context prod-officer --force"


class Contexts(BootstrapTest):
    def attempt(self, line, **variables):
        return self.keymoot(*line.split(), env=os.environ | variables, start_new_session=True)

    def succeed(self, line, **variables):
        return succeeded(self.attempt(line, **variables)).stdout

    def refuse(self, text, line, **variables):
        process = self.attempt(line, **variables)
        self.assert_fails(process, text)
        return process.stderr

    def caller(self, options="", **variables):
        shown = json.loads(self.succeed(f"status --json {options}", **variables))
        return shown["identity"], shown["token"], shown["pin_file"]

    def test_a_context_is_used_only_where_it_belongs(self):
        self.directory = self.cluster.directory
        self.pin = self.directory / "web/web.pin"
        self.application = ("client/web", "web", str(self.pin))
        self.log_in_to("a")
        self.create()

        self.check_the_invitation()
        self.check_the_commands()
        self.check_the_default_token()
        self.check_that_services_are_not_redirected()
        self.check_that_the_pin_stays_with_its_token()
        self.check_that_other_users_supply_no_files()
        self.check_a_second_cluster()
        self.check_that_the_pin_stays_with_its_cluster()

        self.a.stop()
        process = self.attempt("status --context prod-auditor --timeout 1")
        self.assertEqual(process.returncode, 3)
        self.assertIn("auditor/admin", process.stdout)

    @pytest.mark.root
    def test_files_keep_their_owner_only_if_they_are_replaced_with_force(self):
        self.log_in_to("a")
        self.create()
        invite = "identity invite client/web --context prod-officer --out out"
        issue = "pki issue client/web --ca-dir pki --out new"

        def owners_after(line, planted, results):
            for name in planted:
                (self.cluster.directory / name).touch()
                os.chown(self.cluster.directory / name, NOBODY, NOBODY)

            self.succeed(line)
            return {(self.cluster.directory / name).stat().st_uid for name in results}

        pair = ["new.key", "new.crt"]
        self.assertEqual(owners_after(invite, ["out.pending"], ["out"]), {0})
        self.assertEqual(owners_after(f"{invite} --force", ["out"], ["out"]), {NOBODY})
        self.assertEqual(owners_after(issue, ["new.key", "new.crt.incomplete"], pair), {0})
        self.assertEqual(owners_after(f"{issue} --force", pair, pair), {NOBODY})

    @pytest.mark.root
    def test_sudo_creates_a_token_in_the_directory_of_its_user(self):
        self.log_in_to("a")
        self.create()
        os.chown(self.cluster.directory, NOBODY, NOBODY)
        line = f"{INVITE} --token web --create-token"

        self.refuse("another user", line, SUDO_UID="1", SUDO_GID="1")
        self.succeed(line, SUDO_UID=str(NOBODY), SUDO_GID=str(NOBODY))

    def check_the_invitation(self):
        self.refuse("no token 'web'", f"{INVITE} --token web")
        self.refuse("from a pipe", f"{INVITE} --token web --create-token --pin-file /dev/stdin")
        self.succeed(f"{INVITE} --token web --create-token")
        self.assertEqual([path.name for path in self.directory.glob("*pin")], ["prod-web.pin"])
        self.refuse("exists already", f"{INVITE} --token web --create-token")
        self.refuse("exists already", f"{INVITE} --token web --create-token --pin-file new.pin")

        line = "identity invite client/job --context prod-officer --token job --create-token"
        self.succeed(f"{line} --pin-file env:KEYMOOT_PIN", KEYMOOT_PIN="a PIN of the job")
        self.succeed("token destroy job --yes --context prod-officer")

        forged = read_invitation(self.directory / "web.invitation")
        forged.token = "../web"
        text = base64.encodebytes(forged.SerializeToString()).decode()
        text = f"-----BEGIN KEYMOOT INVITATION-----\n{text}-----END KEYMOOT INVITATION-----\n"
        self.assert_fails(self.keymoot("enroll", "--dir", "web", stdin=text), "not a complete")

        self.pin.parent.mkdir()
        self.pin.write_text("another PIN")
        self.refuse("move the file away", "enroll web.invitation --dir web --force")
        self.pin.unlink()
        self.succeed("enroll web.invitation --dir web")
        self.assertEqual(self.pin.stat().st_mode & 0o777, 0o600)

        # Neither of these enrollments changes a context.
        self.succeed(f"{INVITE} --replace")
        message = succeeded(self.attempt("enroll web.invitation --dir second")).stderr
        succeeded(self.keymoot(*advised(message, "context add")))
        self.succeed(f"{INVITE} --replace --token web")
        self.succeed("enroll web.invitation --dir web --force")
        self.assertEqual(self.caller(), ("operator/admin", None, None))
        self.assertEqual(self.caller("--context prod-web"), self.application)

    def check_the_commands(self):
        label = "a'\"#$\\"
        add = f"context add odd --config web/client.conf --token {label}"
        self.succeed(add)
        self.refuse("--force", f"{add}x")
        self.assertEqual(self.caller("--context odd")[1], label)
        self.refuse("no context 'none'", "context use none")
        self.refuse("invalid context", "context remove ../odd")

        self.succeed("context use prod-web")
        listed = json.loads(self.succeed("context list --json"))["contexts"]
        self.assertEqual([each["name"] for each in listed if each["is_current"]], ["prod-web"])
        for line in "context use", "key list --context":
            self.assertEqual(self.succeed(f"--complete {line} prod-w"), "prod-web\n")

        (server,) = json.loads(self.succeed("status --json"))["servers"]
        self.assertTrue(server["serving"])
        self.assertIn("auditor/admin", self.succeed("status --context prod-auditor"))

    def check_the_default_token(self):
        self.succeed("key create files --algorithm aes-256 --context prod-officer")
        self.succeed("encrypt --key files --out file")
        self.succeed("decrypt file --config web/client.conf --pin-file prod-web.pin")
        self.refuse("no context", "encrypt --token web --key files --context invoices")

        self.refuse("Using token 'web'", "key destroy files")
        self.refuse("Using context prod-web", "key destroy files")
        self.refuse("add --token", "key destroy files --yes")
        self.refuse("add --token", "key destroy files --yes --context prod-officer")
        self.succeed("key destroy files --yes --dry-run --context prod-web")

        self.succeed(f"{INVITE} --replace --token other --create-token")
        officer = f"--config {self.admin}/officer.conf"
        self.refuse("several tokens", f"key show files {officer}")
        self.succeed(f"key show files {officer}", KEYMOOT_TOKEN="web")
        self.assertIn("files", self.succeed(f"key list {officer}", KEYMOOT_TOKEN="other"))
        self.assertIn("files", self.succeed("key list"))

    def check_that_services_are_not_redirected(self):
        self.assertNotIn("prod-web", self.keymoot("status", launcher=AS_UNIT).stdout)
        self.succeed("renew --dir web")

    def check_that_the_pin_stays_with_its_token(self):
        other = {"KEYMOOT_TOKEN": "other", "KEYMOOT_PIN_FILE": "prod-other.pin"}

        self.refuse("name a PIN file", "key list --token other")
        self.refuse("name a PIN file", "key list", KEYMOOT_TOKEN="other")
        self.refuse("name a PIN file", "rewrap --to-token other --to-key new file")
        self.succeed("key list", **other)
        for line in "context list", "context use prod-web":
            self.assertIn("TOKEN KEYMOOT_PIN_FILE`", self.attempt(line, **other).stderr)
        self.assertEqual(self.caller(KEYMOOT_PIN_FILE="new.pin")[2], "new.pin")
        self.refuse("SO PIN", f"{INVITE} --replace --token web --pin-file prod-web.so-pin")
        self.assertEqual(self.caller("--context prod-web", **other), self.application)
        self.assertIsNone(self.caller("--context odd", **other)[2])

        tokens = self.cluster.operator().list_tokens().tokens
        self.assertEqual([list(token.pin_failures) for token in tokens], [[], []])

    def check_that_other_users_supply_no_files(self):
        mode = self.directory.stat().st_mode
        self.succeed("context add planted --config web/client.conf", KEYMOOT_CONTEXT_DIR=".")

        self.directory.chmod(0o777)
        self.refuse("another user", f"{INVITE} --replace --token new --create-token")
        self.refuse("nobody else", "status --context planted", KEYMOOT_CONTEXT_DIR=".")
        self.directory.chmod(mode)

        (self.directory / "planted.context").chmod(0o666)
        add = "context add planted --config web/client.conf"
        self.refuse("--force", add, KEYMOOT_CONTEXT_DIR=".")

        os.chmod(os.environ["HOME"], 0o777)
        self.assertIn("ignoring contexts", self.attempt("context list").stderr)
        os.chmod(os.environ["HOME"], 0o700)

        planted = self.directory / "prod-new.pin"
        planted.touch(0o600)
        planted.write_text("a planted PIN")
        self.refuse("move it away", f"{INVITE} --replace --token new --create-token")
        if os.geteuid() == 0:
            os.chown(planted, NOBODY, -1)
            reset = "token reset-pin web --generate --yes --context prod-officer"
            self.refuse("another user", f"{reset} --pin-file {planted}")

    def check_a_second_cluster(self):
        """Its name is the same, and the first one's files are on media that are not mounted."""
        admin = self.directory / self.admin
        away = admin.rename(self.directory / "away")
        machine = f"--dir namesake.d --user {CALLER} --protection none"
        output = self.succeed(f"cluster create prod --server {' '.join(place(self.b))} {machine}")
        away.rename(admin)

        self.assertIn("namesake.d/admin/operator.conf", advised(output, "cluster invite")[-1])
        self.assertNotIn("namesake", self.succeed("status --context prod-operator"))

        self.assertEqual(self.attempt("token list").stderr, "")
        self.succeed("context add stage --config namesake.d/admin/operator.conf")
        (self.directory / "namesake.d").rename(away)
        self.assertIn("Using context prod-web", self.attempt("token list").stderr)

    def check_that_the_pin_stays_with_its_cluster(self):
        self.assertEqual(self.caller("--config web/client.conf")[1:], (None, None))
        self.assertEqual(self.caller(KEYMOOT_CONF="web/client.conf")[1:], (None, None))
        self.refuse("either", "status --context prod-web --config web/client.conf")

        self.succeed("pki init prod --ca-dir namesake")
        (self.directory / "namesake/ca.crt").replace(self.directory / "web/ca.crt")
        self.refuse("another cluster or CA", "context use prod-web")
        message = self.refuse("another cluster or CA", "key list")
        succeeded(self.keymoot(*advised(message, "context remove")))
        self.assertNotIn("yes", self.succeed("context list").split())
        self.assertTrue(self.pin.exists())
