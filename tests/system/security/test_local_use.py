# SPDX-License-Identifier: Apache-2.0
"""The policy decides whether, and for how long, the module uses its own copy of a data key."""

import os
import time

from fixture import READABLE, ClusterTest, ck, made, reference, wait_until
from fixture.application import Application

RULES = """
format: 1
rules:
  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}
  - {id: work, who: client/*, allow: all}
"""
APPROVAL = f"""
approvers: {{officer/ana: "sha256:{64 * '1'}"}}
approvals: [{{id: ask, action: export, by: officer/ana, need: 1}}]
"""


def lifetime(text):
    return f"tokens: [{{token: shared, local_use: {text}}}]\n"


def forbid(action):
    return f"  - {{id: never, who: client/*, forbid: [{action}]}}\n"


class LocalUse(ClusterTest):
    def start(self, policy="", **options):
        self.cluster = self.start_cluster(**options)
        self.user = self.cluster.new_token()
        self.wrapping_key = self.user.generate_aes(WRAP=True, UNWRAP=True, **READABLE)
        self.value = os.urandom(32)
        source = self.user.import_secret(self.value, TOKEN=False, **READABLE)
        self.wrapped = self.assert_ok(self.user.wrap(self.wrapping_key, source)).use.data
        self.apply(policy)

    def apply(self, policy):
        self.cluster.apply_policy(RULES + policy)

    def data_key(self, **attributes):
        attributes = READABLE | {"ENCRYPT": True, "DECRYPT": True} | attributes
        return made(self.user.unwrap(self.wrapping_key, self.wrapped, **attributes))

    def ask(self, key, mechanism=ck.CKM_AES_GCM):
        """Returns the lifetime and whether the module may use each direction, or None."""
        body = {"key": reference(key), "local_use_mechanism": mechanism}
        objects = self.assert_ok(self.user.call(object_get=body)).objects
        has_value = any(attr.type == ck.CKA_VALUE for attr in objects.objects[0].attrs)

        self.assertEqual(has_value, objects.HasField("local_use"))
        use = objects.local_use
        functions = [(use.may_encrypt, use.may_decrypt), (use.may_sign, use.may_verify)]
        self.assertEqual(functions.pop(mechanism != ck.CKM_SHA256_HMAC), (False, False))
        return (use.lifetime_ms, *functions[0]) if has_value else None

    def encrypting_application(self, part="encrypt-part"):
        """Returns an application that is in the middle of a multi-part encryption."""
        application = Application(self.cluster)
        self.addCleanup(application.close)
        application.run("login", f"unwrap-data-key {self.wrapped.hex()}")
        application.run("begin-encryption", part)
        return application

    def audited(self, operation):
        return self.cluster.final_audit_records(operation)

    def suspend(self):
        officer = self.cluster.officer(self.user.token)
        self.assert_ok(officer.set_state("KEY_SUSPENDED", self.wrapping_key))

    def test_only_a_readable_session_key_is_handed_out(self):
        self.start()

        self.assertEqual(self.ask(self.data_key()), (1000, True, True))
        self.assertEqual(self.ask(self.data_key(DECRYPT=False)), (1000, True, False))
        self.assertIsNone(self.ask(self.data_key(SENSITIVE=True)))
        self.assertIsNone(self.ask(self.data_key(EXTRACTABLE=False)))
        self.assertIsNone(self.ask(self.data_key(TOKEN=True)))
        for mechanism in ck.CKM_RSA_PKCS_PSS, ck.CKM_RSA_PKCS_OAEP, 2**63:
            self.assertIsNone(self.ask(self.data_key(), mechanism))

    def test_the_policy_decides(self):
        self.start()

        # Only with ECB alone does neither direction compute the other. An unwrapped key would
        # count as having every mechanism.
        source = self.user.generate_aes(ALLOWED_MECHANISMS=ck.CKM_AES_ECB, **READABLE)
        key = made(self.user.copy(source, TOKEN=False))
        cases = {
            lifetime("5m"): (300_000, True, True),
            lifetime("off"): None,
            "tokens: [{token: other, local_use: off}]": (1000, True, True),
            'tokens: [{token: shared, local_use: off}, {token: "*", local_use: 1h}]': None,
            forbid("export"): None,
            forbid("encrypt"): (1000, False, True),
            forbid("encrypt, decrypt"): None,
            APPROVAL: None,
            "alerts: [{id: a, when: export, block: true}]": None,
            "alerts: [{id: a, when: failed-decryptions, rate: 9/m}]": (1000, True, False),
            "alerts: [{id: a, when: rate, action: encrypt, rate: 9/m}]": (1000, False, True),
            "rate_limits: [{id: r, action: export, rate: 9/m}]": None,
            "rate_limits: [{id: r, action: decrypt, rate: 9/m}]": (1000, True, False),
            "rate_limits: [{id: r, rate: 9999/s}]": (1000, True, True),
        }

        for policy, expected in cases.items():
            self.apply(policy)
            self.assertEqual(self.ask(key, ck.CKM_AES_ECB), expected, policy)

        self.assert_ok(self.cluster.officer(self.user.token).call(token_set={"is_strict": True}))
        self.assertIsNone(self.ask(key, ck.CKM_AES_ECB))

        n_granted = sum(expected is not None for expected in cases.values())
        self.assertEqual(len(self.audited("object.export")), n_granted)

    def test_the_policy_decides_on_macs(self):
        self.start()
        key = self.data_key(KEY_TYPE=ck.CKK_GENERIC_SECRET)
        cases = {
            "": (1000, True, True),
            lifetime("off"): None,
            forbid("export"): None,
            forbid("sign"): (1000, False, True),
            forbid("verify"): (1000, True, False),
            "rate_limits: [{id: r, action: sign, rate: 9/m}]": (1000, False, True),
        }

        for policy, expected in cases.items():
            self.apply(policy)
            self.assertEqual(self.ask(key, ck.CKM_SHA256_HMAC), expected, policy)

        granted = [record["args"]["local_mac"] for record in self.audited("object.export")]
        self.assertEqual(granted, ["sign verify", "verify", "sign", "verify"])

    def test_local_macs_end_with_the_permission(self):
        self.start(lifetime("300ms"))
        application = Application(self.cluster)
        self.addCleanup(application.close)
        application.run("login", f"unwrap-data-key {self.wrapped.hex()} GENERIC_SECRET")
        application.run("sign-mac", "verify-mac")

        # The copy that serves the verification must not sign.
        self.apply(forbid("sign") + lifetime("1h"))
        time.sleep(0.3)
        application.run("verify-mac")
        self.assertFalse(application.succeeds("sign-mac"))
        self.assertEqual(self.audited("use.verify"), [])

    def test_an_invalid_lifetime_is_refused(self):
        cluster = self.start_cluster()
        path = cluster.directory / "new.yaml"

        for text in "on", "0s", "25h", "5":
            path.write_text(RULES + lifetime(text))
            self.assertIn("at most 1d", cluster.keymoot("policy", "apply", "--yes", path).stderr)

    def test_without_local_use_the_servers_encrypt(self):
        self.start()
        policies = lifetime("off"), forbid("export"), APPROVAL

        for policy in policies:
            self.apply(policy)
            application = self.encrypting_application()
            application.run("encrypt-part")
            self.assertFalse(application.memory_contains(self.value), policy)
            self.assertNotIn("refused", application.log())

        self.assertEqual(len(self.audited("use.encrypt")), 2 * len(policies))

    def test_the_module_obeys_a_rule_against_encryption(self):
        self.start(forbid("encrypt"))

        with self.assertRaisesRegex(AssertionError, "(?s)encrypt-part failed.*rule never"):
            self.encrypting_application()

    def check_copy_lasts_for_its_lifetime(self, **options):
        self.start(lifetime("1h"), **options)
        application = self.encrypting_application()

        with self.cluster.servers[0].paused():
            time.sleep(1.1)  # longer than the default lifetime
            application.run("encrypt-part")

        self.assertEqual(self.audited("use.encrypt"), [])
        self.assertEqual(len(self.audited("object.export")), 1)

    def test_the_copy_lasts_for_its_lifetime(self):
        self.check_copy_lasts_for_its_lifetime()

    def test_the_copy_lasts_for_its_lifetime_with_an_hsm(self):
        self.check_copy_lasts_for_its_lifetime(hsm=True)

    def test_changes_stop_a_multi_part_operation_within_the_lifetime(self):
        def revoke():
            officer = self.cluster.officer(self.user.token)
            self.assert_ok(officer.set_state("KEY_COMPROMISED", self.wrapping_key))

        def destroy():
            self.assert_ok(self.user.destroy(self.wrapping_key))

        def deny():
            self.apply(forbid("encrypt, decrypt"))

        for change in self.suspend, revoke, destroy, deny:
            self.start(lifetime("300ms"))
            application = self.encrypting_application()

            change()
            time.sleep(0.3)
            self.assertFalse(application.succeeds("encrypt-part"), change.__name__)
            self.assertFalse(application.memory_contains(self.value), change.__name__)

    def test_short_calls_stop_within_the_lifetime(self):
        self.start(lifetime("300ms"))
        application = self.encrypting_application(part="encrypt-part 16")
        wait_until(
            lambda: application.run("encrypt-part 16") or application.memory_contains(self.value),
            "the module has a copy",
        )

        self.suspend()
        time.sleep(0.3)
        self.assertFalse(application.succeeds("encrypt-part 16"))

    def test_a_copy_serves_only_the_mechanism_for_which_it_was_granted(self):
        self.start(lifetime("1h"))
        application = self.encrypting_application()
        self.suspend()

        application.run("encrypt-part", "open-session", "begin-encryption AES_OFB")
        self.assertFalse(application.succeeds("encrypt-part"))

    def test_a_change_by_the_application_ends_the_copy_at_once(self):
        self.start(lifetime("1h"))
        application = self.encrypting_application()

        application.run("destroy-secret-keys")
        self.assertFalse(application.succeeds("encrypt-part"))

    def test_any_call_wipes_an_expired_copy(self):
        self.start(lifetime("300ms"))
        application = self.encrypting_application()
        self.assertTrue(application.memory_contains(self.value))

        def is_wiped():
            application.run("token-info")
            return not application.memory_contains(self.value)

        wait_until(is_wiped, "the copy is wiped")
        application.run("encrypt-part")
        self.assertTrue(application.memory_contains(self.value))

    def test_a_forked_child_asks_again(self):
        self.start(lifetime("1h"))
        application = self.encrypting_application()
        self.suspend()
        application.run("encrypt-part")

        application.run("continue-in-child")
        self.assertFalse(application.memory_contains(self.value))
        self.assertFalse(application.succeeds("encrypt-part"))
