# SPDX-License-Identifier: Apache-2.0
"""An HSM's permanent refusal reaches the user, with the call, the attribute and the remedy."""

import pytest
from test_vendors import VendorTest, imitated, replace_settings, softhsm

from fixture import GCM, USER_PIN, ck, fake_hsm, keyset, mechanism, template
from fixture.agent import write_private
from fixture.application import Application
from fixture.hsm_objects import object_files

pytestmark = pytest.mark.regression

UNWRAP_REFUSED = r"refuses C_UnwrapKey \(\w+\) with CKA_DERIVE: CKR_\w+; .*keymoot hsm check"


def refusing(server, function, attribute, rv=ck.CKR_GENERAL_ERROR):
    return fake_hsm.setting(server, "refuse", f"{function} {attribute} {rv}")


def templates(server):
    return fake_hsm.path(server, "templates").read_text().splitlines()


class Ceremonies(VendorTest):
    def test_an_hsm_that_drops_the_hash_of_the_master_keys_file(self):
        def protect():
            return self.cluster.keymoot("master-key", "protect", config=self.first.config)

        self.prepare(imitated("securosys"))
        self.assertEqual(protect().returncode, 0)

        fake_hsm.path(self.first, "profile").write_text("softhsm")
        keyset.configure(self.first, "oaep_hash = sha1")
        self.assertRegex(protect().stderr, "C_DecryptInit .* SHA-256.* permit it in the HSM again")

        fake_hsm.path(self.first, "profile").write_text("securosys")
        self.assertEqual(protect().returncode, 0)

    def assert_fails(self, server, arguments, pattern):
        process = self.cluster.keymoot("hsm", *arguments, config=server.config)
        self.assertEqual(process.returncode, 1)
        self.assertRegex(process.stderr, pattern)

    def test_init_names_the_attribute_and_its_setting(self):
        self.prepare(imitated("softhsm"))

        for name in "ALLOWED_MECHANISMS", "UNWRAP_TEMPLATE":
            with refusing(self.first, "C_GenerateKey", getattr(ck, f"CKA_{name}")):
                pattern = f"C_GenerateKey .* with CKA_{name}.*set {name.lower()} = no"
                self.assert_fails(self.first, ["init"], pattern)

    def test_a_missing_attribute(self):
        self.prepare(imitated("luna", "mode = wrap", "value_len = no"))
        self.assert_fails(self.first, ["init"], "without CKA_VALUE_LEN.*set value_len = yes")

    def test_a_wrong_wrap_mechanism(self):
        self.prepare(imitated("generic", profile="softhsm"))
        self.assert_fails(self.first, ["init"], "C_WrapKey .*_KWP.*run keymoot hsm check")

    def test_a_failed_login_leaves_no_transport_key_with_the_sponsor(self):
        self.prepare(lambda server: None, softhsm)
        a, b = self.servers
        fake_hsm.install(a)
        fake_hsm.path(a, "other-model").touch()  # a login to SoftHSMv2 would be repeated
        sponsor = keyset.request(self.cluster, a, b)
        before = keyset.labels(a)

        # The user logs in to list the key sets, and again after the SO has created the key.
        with fake_hsm.setting(a, "error", "C_Login 3"):
            self.assert_fails(a, sponsor, "CKR_GENERAL_ERROR")
        self.assertEqual(keyset.labels(a), before)

    def test_a_join_is_diagnosed_without_the_real_keys(self):
        self.prepare(lambda server: None, softhsm)
        a, b = self.servers
        fake_hsm.install(b)
        keyset.hsm(self.cluster, a, *keyset.request(self.cluster, a, b))
        join = ["join", keyset.grant_path(self.cluster, b)]
        before = object_files(b)

        with refusing(b, "C_UnwrapKey", ck.CKA_SENSITIVE):
            self.assert_fails(b, join, "C_UnwrapKey .* with CKA_SENSITIVE")

        self.assertEqual([line for line in templates(b) if "real" in line], ["real refused"])
        self.assertEqual(object_files(b), before)
        keyset.hsm(self.cluster, b, *join)


class Requests(VendorTest):
    def start_servers(self, n, min_hsms=1):
        self.prepare(*[fake_hsm.install] * n)
        for server in self.servers:
            replace_settings(server, min_hsms=min_hsms)
        self.serve()

    def assert_creation_fails(self, pattern):
        pin = self.cluster.directory / "pin"
        write_private(pin, USER_PIN)
        options = ["--token", "shared", "--pin-file", pin, "k", "--algorithm", "aes-256"]
        config = self.cluster.config("client/app")

        process = self.cluster.keymoot("key", "create", *options, config=config)
        self.assertRegex(process.stderr, pattern)
        self.assertNotRegex(process.stderr, "no reply|no server|addresses")

    def test_a_refused_template_is_probed_once(self):
        self.start_servers(1)

        with refusing(self.first, "C_GenerateKey", ck.CKA_WRAP, ck.CKR_ATTRIBUTE_VALUE_INVALID):
            for _ in range(3):
                self.assert_creation_fails("C_GenerateKey .* with CKA_WRAP: ")
        self.assertEqual(templates(self.first).count("throwaway accepted"), 1)

    def test_different_templates_cause_a_limited_number_of_probes(self):
        self.start_servers(1)

        with refusing(self.first, "C_GenerateKey", ck.CKA_SIGN):
            for length in range(32, 192, 8):
                key = template(VALUE_LEN=length, SENSITIVE=True)
                body = {"mechanism": mechanism("GENERIC_SECRET_KEY_GEN"), "template": key}
                reply = self.user.call_once(key_generate=body)
                self.assertIn("refuses C_GenerateKey", reply.reason)
        self.assertEqual(templates(self.first).count("throwaway accepted"), 8)

    def test_a_new_key_that_does_not_load(self):
        self.start_servers(1)

        with refusing(self.first, "C_UnwrapKey", ck.CKA_DERIVE):
            self.assert_creation_fails("server a: .*" + UNWRAP_REFUSED)
        self.assertLess(templates(self.first).count("real refused"), 10)
        self.assertNotIn("real accepted", templates(self.first))

    def test_a_new_key_that_the_second_hsm_refuses(self):
        self.start_servers(2, min_hsms=2)

        with refusing(self.servers[1], "C_UnwrapKey", ck.CKA_DERIVE):
            self.assert_creation_fails("min_hsms.*b: .*refuses C_UnwrapKey.*keymoot hsm check")

    def test_an_application_fails_only_if_every_hsm_refuses(self):
        self.start_servers(2)
        a, b = self.servers
        application = Application(self.cluster, log_level="warn")
        self.addCleanup(application.close)
        application.run("login", "generate-pair")

        with refusing(a, "C_UnwrapKey", ck.CKA_DERIVE, ck.CKR_TEMPLATE_INCONSISTENT):
            with refusing(b, "C_UnwrapKey", ck.CKA_DERIVE):
                self.assertEqual(application.result("sign"), ck.CKR_FUNCTION_FAILED)
            self.assertRegex(application.log(), "loading a key: the HSM refuses C_UnwrapKey")
            application.run("sign")

    def test_invalid_input_is_not_a_refusal(self):
        self.start_servers(1)
        key = self.user.generate_aes(SENSITIVE=True)
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True, SENSITIVE=True)

        with refusing(self.first, "C_UnwrapKey", ck.CKA_URL):
            replies = {
                "ENCRYPTED_DATA_INVALID": self.user.use("DECRYPT", key, GCM, bytes(32)),
                "WRAPPED_KEY_INVALID": self.user.unwrap(kek, bytes(40), SENSITIVE=True),
            }

        for expected, reply in replies.items():
            self.assert_refused(reply, expected, "is damaged")

        # The key is tried twice, at most three times each, with a valid key in between. No probe.
        self.assertLessEqual(templates(self.first).count("throwaway accepted"), 7)
