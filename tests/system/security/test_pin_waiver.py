# SPDX-License-Identifier: Apache-2.0
"""`without_pin`: what it grants a workload on the wire, in the module and in the command line."""

from fixture import USER_PIN, ck, master_key
from fixture.application import Application
from fixture.backup import restore, take_backup
from fixture.issuer import Issuer, pod, workload
from fixture.production_case import SOURCES, ProductionCase
from fixture.waiver import WAIVED, WaiverCase
from fixture.workload import exchange


class Waiver(WaiverCase):
    def start_pod(self):
        files = self.cluster.directory / "pki" / self.pod.identity.removeprefix("client/")
        application = Application(self.cluster, certificate=f"{files}.crt", key=f"{files}.key")
        self.addCleanup(application.close)
        return application

    def test_it_belongs_to_one_rule_and_one_token(self):
        self.start()
        self.assert_ok(self.pod.sign(self.key))
        self.assert_refused(self.pod.without_login().sign(self.key), "KEY_HANDLE_INVALID")

        other_token = self.cluster.new_token("other").token
        for caller in (
            self.cluster.connect("client/web", self.user.token, WAIVED),
            self.exchange(**pod("batch")),
            self.cluster.connect(self.pod.identity, other_token, WAIVED),
        ):
            self.assert_refused(caller.find(), "USER_NOT_LOGGED_IN", "does not waive")
            (info,) = [each for each in caller.list_tokens().tokens if each.id == caller.token.id]
            self.assertTrue(info.flags & ck.CKF_LOGIN_REQUIRED)
            self.assert_ok(caller.login().find())

        session_key = self.pod.generate_aes(TOKEN=False, PRIVATE=True)
        self.assert_ok(self.pod.encrypt(session_key))
        self.assert_refused(self.exchange().encrypt(session_key), "KEY_HANDLE_INVALID", "login")

    def test_it_does_not_stand_for_knowing_a_pin(self):
        self.start()
        _, guarded = self.user.generate_ec(TOKEN=True, ALWAYS_AUTHENTICATE=True)
        change = {"user_type": ck.CKU_USER, "old_pin": WAIVED, "new_pin": b"new pin"}

        self.assert_refused(self.pod.call(pin_set=change), "PIN_INCORRECT")
        self.assert_refused(self.pod.call(pin_init={"pin": b"new pin"}), "USER_NOT_LOGGED_IN")
        self.assert_refused(self.pod.try_pin(b"", ck.CKU_SO), "PIN_INCORRECT")
        self.assert_refused(self.pod.try_pin(b""), "PIN_INCORRECT")
        self.assert_refused(self.pod.sign(guarded), "USER_NOT_LOGGED_IN")
        self.assert_ok(self.pod.sign(guarded, context_pin=USER_PIN))

        # Guesses are counted as usual, but the lockout does not stop the other replicas.
        for number in range(10):
            self.pod.try_pin(b"guess %d" % number)
        self.assert_refused(self.pod.try_pin(USER_PIN), "PIN_LOCKED")
        self.assertFalse(self.pod.list_tokens().tokens[0].flags & ck.CKF_USER_PIN_LOCKED)
        self.assert_ok(self.exchange().sign(self.key))

        self.assert_ok(self.user.call(pin_set=change | {"old_pin": USER_PIN}))
        self.assert_ok(self.pod.sign(self.key))

    def test_an_application_needs_no_login_until_it_is_withdrawn(self):
        self.start()
        application = self.start_pod()
        application.run("find-key", "is-user", "sign")
        application.run("give-pin", "give-pin placeholder", "sign", "logout", "find-key", "sign")
        self.assertFalse(self.cluster.officer().list_tokens().tokens[0].pin_failures)

        self.waive("other")
        self.assertEqual(application.result("sign"), ck.CKR_USER_NOT_LOGGED_IN)
        self.waive("shared")
        application.run("sign")

        self.waive("other")
        self.assertEqual(application.result("give-pin placeholder"), ck.CKR_PIN_INCORRECT)
        self.assertTrue(self.cluster.officer().list_tokens().tokens[0].pin_failures)
        application.run(f"give-pin {USER_PIN.decode()}", "sign")

    def test_a_command_never_prompts(self):
        self.start()
        self.assert_ok(self.user.put_secret("db", b"password"))
        get = ("secret", "get", "db", "--token", "shared")
        pin_file = ("--pin-file", "/dev/stdin")

        self.assertIn("password", self.cluster.run(*get, config=self.config))
        self.cluster.run(*get, *pin_file, config=self.config, stdin="placeholder")

        self.waive("other")
        refused = self.cluster.keymoot(*get, config=self.config)
        self.assertEqual(refused.returncode, 11)
        self.assertIn("without_pin", refused.stderr)
        self.cluster.run(*get, *pin_file, config=self.config, stdin=USER_PIN.decode())

    def test_it_outlasts_a_restore_a_rotation_and_a_lost_server(self):
        self.start(size=3)
        restore(self.cluster, take_backup(self.cluster))
        self.pod = self.exchange()
        application = self.start_pod()
        application.run("find-key", "sign")

        master_key.rotate(self.cluster)
        self.cluster.servers[0].kill()
        application.run("sign")


class Production(ProductionCase):
    def test_it_needs_approval_and_the_rules_still_apply(self):
        _, key = self.deploy("web", "deploy", hsm=True).generate_ec(
            {"TOKEN": True}, TOKEN=True, LABEL=b"tls"
        )
        issuer = Issuer()
        path = self.cluster.directory / "workloads.yaml"
        path.write_text(self.policy.decode() + issuer.section(workload("web-1", without_pin="web")))
        self.command_needs_approval("officer/ana", "policy", "apply", "--yes", path)

        options = {"token": self.token, "ticket": WAIVED, "source": SOURCES["web-1"]}
        web = exchange(self.cluster, issuer.token(**pod("web-1")), **options)
        self.assert_ok(web.sign(key))
        self.assert_refused(web.destroy(key), "ACTION_PROHIBITED")
