# SPDX-License-Identifier: Apache-2.0
"""The module's round trips do not grow with an application's work."""

import datetime
import os
import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from fixture import READABLE, ClusterTest, ck, made, wait_until
from fixture.application import Application, run_pkcs11_tool
from fixture.child import MODULE
from fixture.client import USER_PIN
from fixture.environment import TIMEOUT_S
from fixture.forwarder import forward_advertised

from .programs import JAVA
from .repeated_calls import CHAINED, MACS, RepeatedCalls

# The module renews what it reuses every second, so a slow machine needs more round trips.
RENEWALS_PER_S = 3

# A slow machine must not cause a second attempt.
PATIENT = "timeout_ms = 120000\nattempt_timeout_ms = 60000\n"

LOAD_KEY_STORE = """
import java.security.*;

public class Load {
    public static void main(String[] arguments) throws Exception {
        Provider provider = Security.getProvider("SunPKCS11").configure(arguments[0]);
        KeyStore store = KeyStore.getInstance("PKCS11", provider);
        store.load(null, arguments[1].toCharArray());
        System.out.print(store.size());
    }
}
"""


def certificate_template():
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "listed")])
    period = datetime.datetime(2020, 1, 1), datetime.datetime(2099, 1, 1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, *period)
    value = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)

    template = {"CLASS": ck.CKO_CERTIFICATE, "CERTIFICATE_TYPE": ck.CKC_X_509}
    return template | {"SUBJECT": name.public_bytes(), "VALUE": value}


class RepeatingApplication(Application):
    COMMANDS = RepeatedCalls


class RoundTripTest(ClusterTest):
    def start(self, size=1, round_trip_ms=0, settings=""):
        self.cluster = cluster = self.start_cluster(size)
        self.links = forward_advertised(self, cluster, round_trip_ms)
        self.user = cluster.new_token()

        self.application = RepeatingApplication(cluster, settings=settings)
        self.addCleanup(self.application.close)
        self.application.run("login")

    def count(self, work):
        """Returns the round trips of a function, or of a command of the application."""
        before = sum(link.n_round_trips for link in self.links)
        work() if callable(work) else self.application.run(work)
        return sum(link.n_round_trips for link in self.links) - before

    def assert_at_most(self, limit, work):
        start = time.monotonic()
        count = self.count(work)
        self.assertLessEqual(count, limit + RENEWALS_PER_S * int(time.monotonic() - start), work)


class ShortCalls(RoundTripTest):
    def test_short_calls_with_a_readable_session_key_run_in_the_module(self):
        self.start()

        for command in "encrypt-in-parts", "alternate-mechanisms", "exchange-messages":
            self.application.run("import-key readable")
            self.assert_at_most(4, f"{command} 200")

        for name, (key_type, *_) in MACS.items():
            self.application.run(f"import-key readable {key_type}")
            self.assert_at_most(3, f"compute-macs {name} 70")

        # Two imports, the result to compare with, two parts and the export.
        for name in CHAINED:
            self.assert_at_most(6, f"compare-parts {name}")

    def test_a_key_that_is_used_twice_or_is_sensitive_is_not_exported(self):
        self.start()

        self.application.run("import-key readable", "encrypt-in-parts 2")
        self.application.run("import-key sensitive")
        self.assertEqual(self.count("encrypt-in-parts 10"), 10)
        self.assertEqual(self.count("compute-macs AES_CMAC 10"), 30)
        self.assertEqual(self.cluster.final_audit_records("object.export"), [])

    def test_a_derived_secret_is_exported_once(self):
        self.start()

        self.application.run("derive-secret")
        self.assertEqual(len(self.cluster.final_audit_records("object.export")), 1)

    def test_random_bytes_need_only_a_seed_and_never_repeat(self):
        self.start()

        self.assert_at_most(1, "generate-random 500 32")
        self.assertGreater(self.cluster.count_requests()["random"], 0)
        self.assert_at_most(1, "generate-random 1 1000000")
        self.application.run("compare-random-with-child")


class Programs(RoundTripTest):
    def fill(self, n_keys):
        """Creates three objects for each key: its two halves and a certificate."""
        certificate = certificate_template()

        def create(numbers):
            user = self.user.clone()
            for i in numbers:
                names = {"TOKEN": True, "LABEL": b"%d" % i, "ID": b"%d" % i}
                user.generate_ec(public=names, **names)
                made(user.create(**certificate, **names))

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(create, (range(i, n_keys, 8) for i in range(8))))

    def output_of(self, *command):
        environment = os.environ | {"KEYMOOT_CONF": str(self.application.config)}
        done = subprocess.run(command, env=environment, capture_output=True, timeout=TIMEOUT_S)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    @pytest.mark.no_sanitizer
    @pytest.mark.program("java", "javac")
    def test_java_loads_a_thousand_objects_in_a_few_round_trips(self):
        def load():
            command = *JAVA, source, f"--name = keymoot\\nlibrary = {MODULE}", USER_PIN
            self.assertEqual(self.output_of(*command), b"334")

        self.start()
        self.fill(334)
        source = self.cluster.directory / "Load.java"
        source.write_text(LOAD_KEY_STORE)
        self.assert_at_most(20, load)

    @pytest.mark.no_sanitizer
    @pytest.mark.program("p11tool")
    def test_p11tool_needs_round_trips_only_for_its_searches(self):
        def list_token():
            command = "p11tool", "--provider", MODULE, "--list-all", "pkcs11:token=shared"
            self.assertEqual(self.output_of(*command).count(b"(EC/ECDSA-SECP256R1"), 80)

        self.start()
        self.fill(40)

        # GnuTLS 3.7 searches twice for each key, and 3.8 three times.
        n_searches = 2 if b"p11tool 3.7." in self.output_of("p11tool", "--version") else 3
        self.assert_at_most(n_searches * 40 + 7, list_token)

    @pytest.mark.program("pkcs11-tool")
    def test_pkcs11_tool_signs_with_one_search_and_reads_no_object_again(self):
        self.start()
        self.fill(1)
        options = "--token-label", "shared", "--label", "0", "-m", "ECDSA-SHA256", "-i", __file__
        before = self.cluster.count_requests()

        done = run_pkcs11_tool(self.application.config, "--sign", *options)
        self.assertEqual(done.returncode, 0, done.stderr)

        # The client library adds its checks of the servers. A slow machine lists the tokens again.
        requests = self.cluster.count_requests() - before
        self.assertGreater(requests.pop("token.list"), 0)
        requests.pop("server.list", 0)
        self.assertEqual(requests, {"login": 1, "object.find": 1, "use": 1})


class Listing(RoundTripTest):
    def fill(self, n_objects, **attributes):
        """Returns the objects, whose labels are their numbers."""

        def create(numbers):
            user = self.user.clone()
            template = {"CLASS": ck.CKO_DATA, "TOKEN": True} | attributes
            return [made(user.create(LABEL=b"%d" % i, **template)) for i in numbers]

        with ThreadPoolExecutor(8) as pool:
            shares = list(pool.map(create, (range(i, n_objects, 8) for i in range(8))))
        return [shares[i % 8][i // 8] for i in range(n_objects)]

    def test_reading_listed_objects_needs_no_server(self):
        self.start()
        self.fill(300)
        self.assert_at_most(5, lambda: self.application.run("find-all", "read-labels 0 299"))

    def test_a_search_after_a_listing_sees_other_changes_at_once(self):
        self.start()
        objects = self.fill(20)

        self.application.run("find-all")
        self.assert_ok(self.user.destroy(objects[1]))
        self.application.run("find-label 1 0")

    def test_a_restriction_of_a_listed_object_is_seen_at_once(self):
        self.start()
        keys = [self.user.generate_aes(TOKEN=True, **READABLE) for _ in range(10)]

        for name, value, count in ("ENCRYPT", False, 9), ("SENSITIVE", True, 1):
            self.application.run("find-all")
            self.assert_ok(self.user.set(keys[0], **{name: value}))
            self.application.run(f"count-flags {name} {count}")

    def test_a_process_sees_its_own_changes_at_once(self):
        self.start()
        self.fill(20)

        self.application.run("find-all", "find-label 1", "set-label new", "read-labels new")
        self.application.run("find-label 1 0", "find-label new")
        self.application.run("find-all", "create-data 2", "find-label 2 2")
        self.application.run("find-all", "find-label 3", "destroy-private-key", "find-label 3 0")

    def test_other_changes_are_seen_within_a_second(self):
        self.start()
        objects = self.fill(20, PRIVATE=True)
        hide = "format: 1\nrules: [{id: a, who: [operator/*, officer/*, auditor/*], allow: all}]\n"

        self.application.run("find-all")
        self.assert_ok(self.user.set(objects[0], LABEL=b"new"))
        time.sleep(1)
        self.application.run("read-labels new")

        self.application.run("find-all", "logout", "find-label 2 0", "login", "find-all")
        self.cluster.apply_policy(hide)
        time.sleep(1)
        for command in 2 * ["find-label 2", "read-labels 2"]:
            self.assertFalse(self.application.succeeds(command), command)

    def test_a_strict_token_is_read_from_a_server(self):
        self.start()
        objects = self.fill(20)
        self.assert_ok(self.cluster.officer(self.user.token).call(token_set={"is_strict": True}))

        self.application.run("reinitialize", "login", "find-all")
        self.assert_ok(self.user.set(objects[0], LABEL=b"new"))
        self.application.run("read-labels new")


class LongMessages(RoundTripTest):
    def test_a_long_message_takes_a_few_round_trips_and_is_sent_once(self):
        self.start(size=3, round_trip_ms=30, settings=PATIENT)
        self.application.run("import-key sensitive")

        # The module also checks the other servers, so only their bytes count.
        links, self.links = self.links, self.links[:1]

        # The last is the longest request of the module.
        for name, mib, aad_mib in ("AES_GCM", 16, 0), ("AES_CBC", 16, 0), ("AES_GCM", 64, 1):
            before = sum(link.n_bytes for link in links)
            self.assert_at_most(10, f"encrypt-long {name} {mib} {aad_mib}")
            n_bytes = sum(link.n_bytes for link in links) - before
            self.assertEqual(n_bytes >> 20, 2 * mib + aad_mib)

    @pytest.mark.no_sanitizer
    def test_a_server_returns_the_memory_of_long_messages(self):
        def used_mib():
            pids = server.process.pid, server.pid_of("keys")
            text = "".join(Path(f"/proc/{pid}/status").read_text() for pid in pids)
            return sum(map(int, re.findall(r"RssAnon:\s+(\d+)", text))) / 1024

        self.start(settings=PATIENT)
        (server,) = self.cluster.servers
        before = used_mib()

        self.application.run("import-key sensitive", *6 * ["encrypt-long AES_GCM 10"])
        wait_until(lambda: used_mib() < before + 24, "the server has returned the memory")
