# SPDX-License-Identifier: Apache-2.0
"""The audit log names every change, its keys and arguments, and the outcome that the client got."""

import json
import subprocess

from fixture import SO_PIN, USER_PIN, ClusterTest, ck, is_ok, made, mechanism, reference


def objects_of(record):
    return {(obj["role"], bytes.fromhex(obj["id"])) for obj in record.get("objects", [])}


class Records(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token()
        self.operator = self.cluster.operator(self.user.token)

    def last_record(self, operation):
        records = self.cluster.final_audit_records(operation)
        self.assertTrue(records, f"there is no record of {operation}")
        return records[-1]

    def test_a_record_names_every_key_involved(self):
        user = self.user
        kek = user.generate_aes(WRAP=True, UNWRAP=True)
        base = user.generate_aes(DERIVE=True, SENSITIVE=False, EXTRACTABLE=True)
        second = user.generate_aes(DERIVE=True, SENSITIVE=False, EXTRACTABLE=True)
        concatenate = mechanism("CONCATENATE_BASE_AND_KEY", other=reference(second))

        public, private = user.generate_ec()
        derived = made(user.derive(base, concatenate))
        copy = made(user.copy(kek))
        unwrapped = made(user.unwrap(kek, user.wrap(kek, base).use.data, TOKEN=True))
        self.assert_ok(self.operator.set_state("KEY_SUSPENDED", private))

        expected = {
            "key.generate-pair": {("new", public.id), ("new", private.id)},
            "key.derive": {("key", base.id), ("other", second.id), ("new", derived.id)},
            "object.copy": {("key", kek.id), ("new", copy.id)},
            "key.wrap": {("key", kek.id), ("target", base.id)},
            "key.unwrap": {("key", kek.id), ("new", unwrapped.id)},
            "key.suspend": {("key", private.id), ("copy", public.id)},
        }
        for operation, objects in expected.items():
            with self.subTest(operation):
                self.assertEqual(objects_of(self.last_record(operation)), objects)

    def test_a_record_names_the_caller_the_request_and_the_labels(self):
        key = self.user.generate_aes(LABEL=b"payments")
        use = {"operation": "ENCRYPT", "key": reference(key), "mechanism": mechanism("AES_ECB")}
        self.assert_ok(self.user.call(use=use | {"data": bytes(16)}, id=0xABC))

        record = self.last_record("use.encrypt")
        certificate = self.cluster.directory / "pki/app.crt"
        command = ["openssl", "x509", "-noout", "-serial", "-in", certificate]
        serial = subprocess.check_output(command, text=True).partition("=")[2]

        self.assertEqual(int(record["serial"], 16), int(serial, 16))
        self.assertRegex(record["address"], r"^127\.")
        self.assertEqual(record["request"], "0000000000000abc")
        self.assertEqual(record["token_label"], "shared")
        self.assertEqual(record["objects"][0]["label"], "payments")
        self.assertIn("policy", record)

    def test_copies_that_are_suspended_with_a_key_are_named(self):
        key = self.user.generate_aes()
        copy = made(self.user.copy(key))

        self.assert_ok(self.operator.set_state("KEY_SUSPENDED", key))
        self.assert_refused(self.user.encrypt(copy), "KEY_FUNCTION_NOT_PERMITTED")
        self.assertIn(copy.id.hex(), json.dumps(self.cluster.final_audit_records("key.suspend")))

    def test_a_record_has_the_arguments_of_an_administrative_request(self):
        self.assert_ok(self.cluster.officer(self.user.token).call(token_set={"is_strict": True}))
        self.assert_ok(self.operator.call(cluster_set={"lease_ms": 4321}))
        self.assert_ok(self.operator.call(cluster_auto_promote={"voters": 1, "after_s": 567}))
        self.assert_ok(self.operator.call(cluster_assign={"id": 1, "role": "voter"}))

        expected = {
            "token.create": "shared",
            "token.set": "strict",
            "cluster.set": "4321",
            "cluster.auto-promote": "567",
            "cluster.assign": "voter",
        }
        for operation, value in expected.items():
            with self.subTest(operation):
                self.assertIn(value, json.dumps(self.last_record(operation).get("args")))

    def test_a_change_is_recorded_before_and_after_its_proposal(self):
        self.assert_ok(self.user.destroy(self.user.generate_aes()))

        records = self.cluster.final_audit_records("object.destroy")
        self.assertIn("proposed", [record["outcome"] for record in records[:-1]])
        self.assertEqual((records[-1]["outcome"], records[-1]["rv"]), ("answer", ck.CKR_OK))

    def test_a_denial_is_recorded_even_if_the_operation_is_not_audited(self):
        self.assert_refused(self.user.call(alert_list={}), "FUNCTION_REJECTED")
        self.assert_ok(self.operator.call(alert_list={}))

        record = self.last_record("alert.list")
        self.assertRegex(record["identity"], "/client/app$")
        self.assertEqual(record["rv"], ck.CKR_FUNCTION_REJECTED)
        self.assertIn("rule", record)

    def test_every_failed_key_use_is_recorded(self):
        key = self.user.generate_aes(VERIFY=True)
        for _ in range(50):
            reply = self.user.use("VERIFY", key, mechanism("AES_CMAC"), b"", signature=bytes(16))
            self.assert_refused(reply, "SIGNATURE_INVALID")

        records = self.cluster.final_audit_records("use.verify")
        answers = [objects_of(record) for record in records if record["outcome"] == "answer"]
        self.assertEqual(answers, [{("key", key.id)}] * 50)

    def test_a_client_cannot_inject_a_record(self):
        injection = '"}\n{"op":"forged","x":"\\'
        self.assert_ok(self.user.submit(self.user.login_request(USER_PIN, program=injection)))
        self.assert_refused(self.user.init_token(injection), "ARGUMENTS_BAD")

        self.assertEqual(self.last_record("login.user")["program"], injection)
        self.assertEqual(self.cluster.final_audit_records("forged"), [])

    def test_no_secret_is_written_to_a_file(self):
        value = b"thirty-two bytes of key material"
        key = self.user.import_secret(value, LABEL=b"visible label")
        self.assert_ok(self.user.encrypt(key))
        self.cluster.stop()

        paths = self.cluster.servers[0].directory.rglob("*")
        content = b"".join(path.read_bytes() for path in paths if path.is_file())
        self.assertTrue(b"visible label" in content)
        for secret in (value, USER_PIN, SO_PIN, self.user.ticket):
            self.assertFalse(secret in content or secret.hex().encode() in content, secret)


class ShortDeadlines(ClusterTest):
    def test_a_short_deadline_does_not_hide_a_destruction(self):
        cluster = self.start_cluster(size=3)
        user = cluster.new_token(server=cluster.leader())
        keys = [user.generate_aes() for _ in range(40)]

        # More requests end as UNDECIDED than the audit log writes refusals in a second.
        with cluster.commits_stalled(user.server):
            for key in keys[1:]:
                user.call_once(object_destroy={"id": key.id}, timeout_ms=10)
        self.assert_ok(user.destroy(keys[0]))

        destroyed = {key.id.hex() for key in keys if not is_ok(user.get(key))}
        records = cluster.final_audit_records("object.destroy")
        named = {entry["id"] for record in records for entry in record.get("objects", [])}
        self.assertEqual(destroyed - named, set())
