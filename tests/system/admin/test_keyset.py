# SPDX-License-Identifier: Apache-2.0
"""HSM key sets are compared by content, and nothing that a key needs is destroyed."""

import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from fixture import ClusterTest, backup, keyset, mechanism, outcome, template, wait_until
from fixture import fake_hsm, members
from fixture.keyset import Keys, grant_path, hsm, labels, set_labels
from fixture.remedy import advised

pytestmark = pytest.mark.regression


class KeySetTest(ClusterTest):
    def prepare(self, size=1):
        self.cluster = self.start_cluster(size, hsm=True)
        self.a = self.cluster.servers[0]
        self.b = self.cluster.servers[-1]
        self.keys = Keys(self.cluster)
        fake_hsm.install(self.a)

    def assert_fails(self, server, arguments, message):
        """Runs `keymoot hsm` on a server or, with None, as the operator."""
        process = self.cluster.keymoot("hsm", *arguments, config=server and server.config)
        self.assertNotEqual(process.returncode, 0, process.stdout)
        self.assertIn(message, process.stderr)

    def assert_reported(self, server, state, reason):
        keyset.wait_for_status(self.cluster, server, state, reason)
        wait_until(lambda: reason in server.log(), "the log has the reason")
        self.assertIn(reason, hsm(self.cluster, server, "status"))
        self.assertIn(reason, self.cluster.keymoot("cluster", "status").stdout)

    def try_generate(self, server):
        attributes = template(TOKEN=True, SENSITIVE=True, VALUE_LEN=32)
        body = {"mechanism": mechanism("AES_KEY_GEN"), "template": attributes}
        return outcome(self.keys.login(server).call_once(key_generate=body))

    def delete_key(self, server, label):
        options = ["--type", "secrkey", "--label", f"keymoot quickstart {label}"]
        keyset.pkcs11_tool(server, "--delete-object", *options)

    def add_key(self, server, label):
        names = ["--label", f"keymoot quickstart {label}", "--id", b"keymoot:quickstart".hex()]
        keyset.pkcs11_tool(server, "--keygen", "--key-type", "AES:32", "--usage-wrap", *names)


class Mismatch(KeySetTest):
    def test_a_server_that_was_started_without_its_hsm_is_reported(self):
        self.cluster = self.start_cluster(1, hsm=True)
        (a,) = self.cluster.servers

        def reports():
            self.cluster.operator().list_tokens()
            init = self.cluster.keymoot("hsm", "init", config=a.config).stderr
            doctor = self.cluster.keymoot("doctor", "--dir", a.directory, "--timeout", "60").stdout
            return ["runs without" in text for text in (init, doctor)]

        self.assertEqual(reports(), [False, False])
        text = a.config.read_text()
        a.stop()
        a.config.write_text(re.sub(r"\[hsm][^[]*", "", text))
        a.start()
        self.cluster.operator().list_tokens()
        a.config.write_text(text)
        self.assertEqual(reports(), [True, True])

    def test_an_hsm_with_its_own_init_is_refused_until_it_discards_and_joins(self):
        self.prepare(2)
        self.cluster.stop()
        keyset.empty_token(self.b)
        hsm(self.cluster, self.b, "init")
        self.cluster.start()

        self.assertEqual(self.try_generate(self.b), "RETRY_OTHER")
        self.assert_reported(self.b, "refused", "key set 1 in this HSM differs")
        sponsor = keyset.request(self.cluster, self.a, self.b)
        hsm(self.cluster, self.a, *sponsor)
        join = ["join", grant_path(self.cluster, self.b)]
        for arguments in (join, sponsor, ["rotate"], ["init"]):
            self.assert_fails(self.b, arguments, "run keymoot hsm discard")

        self.assertIn("1 secret-open", hsm(self.cluster, self.b, "discard", "--dry-run"))
        self.assert_fails(self.b, ["discard"], "--yes")
        self.assertEqual(labels(self.b), set_labels(1) + ["transport"])

        hsm(self.cluster, self.a, "discard", "--yes")  # the wrong server
        hsm(self.cluster, self.b, "discard", "--yes")
        self.assert_fails(self.b, ["init"], "run keymoot hsm join")
        hsm(self.cluster, self.b, *join)
        self.keys.check()

    def test_no_key_moves_after_rotations_on_two_servers(self):
        self.prepare(2)
        fake_hsm.install(self.b)
        for server in (self.a, self.a, self.b):
            self.assertEqual(keyset.begin_rotation(self.cluster, server), 2)

        hsm(self.cluster, self.a, *keyset.request(self.cluster, self.a, self.b))
        join = ["join", grant_path(self.cluster, self.b)]
        self.assert_fails(self.b, join, "key set 2 in this HSM differs")
        self.assert_reported(self.b, "up", "differs from that of server a")
        self.assert_fails(None, ["retire", "--yes"], "key set 1 is still the current one")
        self.keys.check()

        hsm(self.cluster, self.b, "discard", "--yes")
        hsm(self.cluster, self.b, *join)
        keyset.wait_until_moved(self.cluster, self.a, 2)
        self.keys.check()

        backup.take_backup(self.cluster)
        self.delete_key(self.b, "2 secret-open")
        self.assert_reported(self.b, "refused", "key set 2 in this HSM is incomplete")
        self.assert_fails(None, ["retire", "--yes"], "the HSM of server b")

    def test_discard_keeps_the_set_of_a_newer_backup_after_a_restore(self):
        self.cluster = self.start_cluster(hsm=True)
        (server,) = self.cluster.servers
        keyset.wait_for_status(self.cluster, server, "up")
        older = backup.take_backup(self.cluster)

        self.cluster.stop()
        keyset.empty_token(server)
        hsm(self.cluster, server, "init")
        self.cluster.start()
        self.cluster.run("hsm", "reset", "--yes")
        Keys(self.cluster)
        newer = backup.take_backup(self.cluster)

        backup.restore(self.cluster, older)
        self.assert_fails(
            server, ["discard", "--yes"], "the matching backup, or see keymoot hsm reset"
        )
        message = self.cluster.keymoot("hsm", "discard", "--yes", config=server.config).stderr
        self.cluster.run(*advised(message, "hsm reset"), "--yes")
        self.assertEqual(backup.verify(self.cluster, newer).returncode, 0)

    def test_a_second_ceremony_at_the_same_time_is_refused(self):
        self.cluster = self.start_cluster(hsm=True)
        (server,) = self.cluster.servers
        directory = server.directory / "hsm"
        script = "if mkdir started; then while [ -e hold ]; do sleep 0.05; done; fi"
        fake_hsm.install(server, on_generate=script)
        (directory / "hold").touch()

        with ThreadPoolExecutor() as pool:
            first = pool.submit(keyset.begin_rotation, self.cluster, server)
            try:
                wait_until((directory / "started").exists, "the first rotation is running")
                self.assert_fails(server, ["rotate", *keyset.so_pin(server)], "another keymoot hsm")
                hsm(self.cluster, server, "status")
            finally:
                (directory / "hold").unlink()
        self.assertEqual(first.result(), 2)

    def test_a_changed_mode_is_refused(self):
        self.prepare()
        original = self.a.config.read_text()
        keyset.configure(self.a, "mode = native")
        self.cluster.restart()

        for arguments in (["rotate"], ["init"], ["discard", "--yes"]):
            self.assert_fails(self.a, arguments, "set mode = wrap")
        self.assert_reported(self.a, "unavailable", "set mode = wrap")

        self.a.config.write_text(original)
        self.cluster.restart()
        self.keys.check()

    def test_discard_removes_only_the_wrong_one_of_two_keys_with_one_label(self):
        self.prepare()
        self.cluster.stop()
        self.add_key(self.a, "1 secret")
        self.add_key(self.a, "1 mac")
        self.cluster.start()

        self.assert_reported(self.a, "unavailable", "duplicate label")
        hsm(self.cluster, self.a, "discard", "--yes")
        self.keys.check()

    def test_a_wrong_wrap_mechanism_makes_nothing_discardable(self):
        self.prepare()
        keyset.configure(self.a, "wrap_mechanism = 0x2109")

        hsm(self.cluster, self.a, "discard", "--yes")
        self.assertEqual(labels(self.a), set_labels(1))

    def test_init_and_discard_keep_the_rest_of_a_set_in_use(self):
        self.prepare()
        self.cluster.stop()
        self.delete_key(self.a, "1 mac")
        hsm(self.cluster, self.a, "init")
        self.cluster.start()

        self.assert_reported(self.a, "refused", "differs")
        hsm(self.cluster, self.a, "discard", "--yes")
        self.assertEqual(labels(self.a), set_labels(1)[1:])
        self.assert_refused(self.cluster.operator().call(hsm_reset={}), "ACTION_PROHIBITED")

    def test_check_values_need_no_import_of_clear_keys(self):
        self.prepare()
        with fake_hsm.setting(self.a, "no-import"):
            self.cluster.restart()
            self.keys.check()


class Rotation(KeySetTest):
    def check_bad_records_are_dropped(self, fault):
        self.prepare()
        self.cluster.restart()
        self.keys.check()

        with fake_hsm.setting(self.a, fault):
            self.assertEqual(self.try_generate(self.a), "RETRY_OTHER")
            keyset.begin_rotation(self.cluster, self.a)
            wait_until(lambda: "stays under key set 1" in self.a.log(), "a rewrap has failed")
            backup.take_backup(self.cluster)
            self.assert_fails(None, ["retire", "--yes"], "4 keys still need")

        keyset.wait_until_moved(self.cluster, self.a, 2)
        self.keys.check()
        self.assert_fails(None, ["retire", "--yes"], "run keymoot backup")

    def test_a_record_that_does_not_load_is_dropped(self):
        self.check_bad_records_are_dropped("garble")

    def test_a_record_of_another_key_is_dropped(self):
        self.check_bad_records_are_dropped("substitute")

    def test_retire_needs_a_new_backup_and_a_confirmation(self):
        self.prepare()
        user = self.keys.user
        session_key = user.generate_aes(TOKEN=False, SENSITIVE=True)
        backup.take_backup(self.cluster)
        keyset.rotate(self.cluster)
        before = labels(self.a)

        self.assert_fails(None, ["retire", "--yes"], "run keymoot backup")
        self.assert_ok(self.cluster.operator().call(hsm_retire={"step": "DESTROY", "current": 2}))
        backup.take_backup(self.cluster)
        preview = self.cluster.run("hsm", "retire", "--dry-run")
        self.assertIn("Destroy key set 1 in the HSM of server a", preview)
        self.assert_fails(None, ["retire"], "--yes")
        self.assertEqual(labels(self.a), before)
        self.assert_ok(user.encrypt(session_key))

        keyset.retire(self.cluster)
        self.assertEqual(labels(self.a), set_labels(2))
        self.assert_refused(user.encrypt(session_key), "KEY_HANDLE_INVALID", "retired")
        self.assertIn("Nothing to retire", keyset.retire(self.cluster))
        self.keys.check()

    def test_an_interrupted_retirement_has_a_dry_run(self):
        self.prepare()
        keyset.rotate(self.cluster)
        backup.take_backup(self.cluster)
        self.assert_ok(self.cluster.operator().call(hsm_retire={"step": "COMMIT", "current": 2}))
        before = labels(self.a)

        preview = self.cluster.run("hsm", "retire", "--dry-run")
        self.assertIn("Destroy key set 1 in the HSM of server a", preview)
        self.assertEqual(labels(self.a), before)

    def test_a_key_that_is_generated_during_a_retirement_is_not_lost(self):
        self.prepare()
        self.cluster.restart()
        self.keys.check()
        user = self.keys.login(self.a)
        attributes = template(TOKEN=True, SENSITIVE=True, VALUE_LEN=16)
        body = {"mechanism": mechanism("AES_KEY_GEN"), "template": attributes}
        request = user.request(key_generate=body)

        with fake_hsm.setting(self.a, "hold"):
            user.send(request)
            wait_until(fake_hsm.path(self.a, "held").exists, "the HSM is generating")
            keyset.rotate(self.cluster)
            backup.take_backup(self.cluster)
            self.assert_ok(
                self.cluster.operator().call(hsm_retire={"step": "COMMIT", "current": 2})
            )

        user.receive()
        (key,) = self.assert_ok(user.submit(request)).objects.objects
        self.assertEqual(
            [one.records for one in keyset.listed_sets(self.cluster.operator())], [0, 5]
        )
        keyset.retire(self.cluster)
        self.assert_ok(user.encrypt(key))

    def test_retire_fails_while_the_rotated_hsm_is_unavailable(self):
        self.prepare(2)
        keyset.begin_rotation(self.cluster, self.b)

        (self.b.directory / "hsm/tokens").rename(self.b.directory / "hsm/removed")
        keyset.wait_for_status(self.cluster, self.b, "unavailable")
        self.assert_fails(None, ["retire", "--yes"], "the key sets of server b are unknown")

    def test_an_older_backup_works_with_newer_key_sets(self):
        self.prepare()
        older = backup.take_backup(self.cluster)
        keyset.rotate(self.cluster)
        keyset.rotate(self.cluster)

        backup.restore(self.cluster, older)
        keyset.wait_until_moved(self.cluster, self.a, 3)
        self.keys.check()

        required = backup.take_backup(self.cluster)
        keyset.retire(self.cluster)
        backup.restore(self.cluster, required)
        self.keys.check()

    def test_an_older_log_does_not_make_newer_key_sets_discardable(self):
        self.prepare()
        self.cluster.stop()
        roll_back = keyset.snapshot(self.cluster, "log", *self.a.directory.glob("data*"))
        self.cluster.start()
        keyset.rotate(self.cluster)
        backup.take_backup(self.cluster)
        keyset.retire(self.cluster)

        self.cluster.stop()
        roll_back()
        self.cluster.start()
        self.assert_reported(self.a, "refused", "restore a newer backup")
        hsm(self.cluster, self.a, "discard", "--yes")
        self.assert_fails(None, ["retire", "--yes"], "still the current one")
        self.assertEqual(labels(self.a), set_labels(2))

    def test_a_spare_that_missed_the_rotation_is_reported(self):
        self.prepare()
        use_spare = keyset.snapshot(self.cluster, "spare", self.a.directory / "hsm/tokens")
        keyset.rotate(self.cluster)
        newer = backup.take_backup(self.cluster)

        self.cluster.stop()
        use_spare()
        self.assertNotEqual(backup.verify(self.cluster, newer).returncode, 0)
        self.cluster.start()
        self.assert_reported(self.a, "up", "lacks key set 2")
        self.assertEqual(self.try_generate(self.a), "RETRY_OTHER")
        self.assert_fails(None, ["retire", "--yes"], "the HSM of server a")

    def check_native_mode(self, *settings):
        self.cluster = self.start_cluster(hsm=True)
        (server,) = self.cluster.servers
        keyset.wait_for_status(self.cluster, server, "up")
        self.cluster.stop()
        keyset.empty_token(server)
        keyset.configure(server, "mode = native", *settings)
        hsm(self.cluster, server, "init")
        self.cluster.start()
        self.assert_reported(server, "refused", "set mode = wrap")

        self.cluster.run("hsm", "reset", "--yes")
        keys = Keys(self.cluster)
        keyset.rotate(self.cluster)
        backup.take_backup(self.cluster)
        keyset.retire(self.cluster)
        self.assertEqual([label for label in labels(server) if "mac" in label], ["2 mac"])
        self.cluster.restart()
        keys.check()

    def test_native_mode(self):
        self.check_native_mode()

    def test_native_mode_without_hmac(self):
        self.check_native_mode("mac = rsa")

    def test_a_native_key_that_the_hsms_lack_does_not_stop_a_rotation(self):
        cluster = self.start_cluster(2, hsm=True)
        a, b = cluster.servers
        keyset.wait_for_status(cluster, a, "up")
        cluster.stop()

        shutil.copy(a.directory / "hsm/pin", b.directory / "hsm/pin")
        b.config.write_text(b.config.read_text().replace("token = keymoot-b", "token = keymoot-a"))
        for server in cluster.servers:
            keyset.configure(server, "mode = native")

        def clone():
            shutil.rmtree(b.directory / "hsm/tokens")
            shutil.copytree(a.directory / "hsm/tokens", b.directory / "hsm/tokens")

        keyset.empty_token(a)
        hsm(cluster, a, "init")
        clone()
        cluster.start()
        cluster.run("hsm", "reset", "--yes")
        user = cluster.new_token()
        lost = user.generate_aes()
        kept = user.generate_aes()

        cluster.stop()
        keyset.pkcs11_tool(a, "--delete-object", "--type", "secrkey", "--id", lost.id.hex())
        keyset.begin_rotation(cluster, a)
        clone()
        for server in cluster.servers:
            config = server.config.read_text()
            server.config.write_text(config.replace("min_hsms = 1", "min_hsms = 2"))
        cluster.start()

        keyset.wait_until_moved(cluster, a, 2)
        self.assert_ok(user.clone().encrypt(kept))


class Files(KeySetTest):
    def test_requests_and_grants_of_a_removed_server_are_refused(self):
        self.prepare(3)
        removed = self.cluster.servers[-1]
        members.wait_until_bound(self.cluster)
        request = keyset.request(self.cluster, self.a, removed)
        hsm(self.cluster, removed, *keyset.request(self.cluster, removed, self.a))

        removed.stop()
        self.cluster.run("cluster", "remove", "--id", str(removed.id), "--yes")
        for arguments in (request, ["join", grant_path(self.cluster, self.a)]):
            self.assert_fails(self.a, arguments, "the removed server c")

        self.cluster.stop()
        request.remove("--allow-offline")
        self.assert_fails(self.a, request, "cannot ask the cluster whether server c was removed")
        self.assertIn("was not asked", hsm(self.cluster, self.a, *request, "--allow-offline"))

    def test_certificates_from_an_intermediate_ca(self):
        self.prepare()
        self.cluster.stop()
        pki = self.cluster.directory / "pki"

        def openssl(arguments):
            command = ["openssl", *arguments.split()]
            return subprocess.run(command, cwd=pki, capture_output=True, check=True).stdout

        new_ca = (
            "req -x509 -newkey ed25519 -nodes -config /dev/null"
            " -addext basicConstraints=critical,CA:true"
        )
        openssl(f"{new_ca} -subj /CN=root -keyout ca.key -out ca.crt")
        openssl(f"{new_ca} -subj /CN=sub -keyout sub.key -out sub.crt -CA ca.crt -CAkey ca.key")
        leaf = openssl(
            "req -x509 -key a.key -subj /CN=a -CA sub.crt -CAkey sub.key -config /dev/null"
            " -addext subjectAltName=URI:spiffe://quickstart/server/a"
        )
        (pki / "a.crt").write_bytes(leaf + (pki / "sub.crt").read_bytes())

        keyset.join(self.cluster, self.a, self.a)

    def test_a_request_does_not_replace_another_kind_of_file(self):
        self.prepare()
        master_key = self.cluster.directory / "pki/master.key"

        self.assert_fails(self.a, ["join", "--out", master_key], "choose another --out")
        self.cluster.restart()
        self.keys.check()
