# SPDX-License-Identifier: Apache-2.0
"""The servers fetch an issuer's keys from its keys_url, here a mock on loopback."""

import base64
import contextlib
import json
import subprocess
import time
from pathlib import Path

import pytest

from fixture import BUILD, ClusterTest, is_ok, require_ok, wait_until
from fixture.enrollment import succeeded
from fixture.issuer import Issuer, workload
from fixture.kms import STARTER_POLICY
from fixture.pod import PodTest
from fixture.workload import exchange, new_key, public_key, try_exchange

REJECTED = "FUNCTION_REJECTED"
ASKED_INTERVAL_S = 4


def warning(cluster, topic):
    """Returns the message of the first server's warning about `topic`, or ""."""
    return "".join(each.message for each in cluster.status().warnings if each.topic == topic)


def metric(cluster, name, label):
    reply = require_ok(cluster.operator().call(metrics={}))
    for family in reply.metrics.families:
        for sample in family.samples:
            if sample.name == f"keymoot_{name}" and sample.labels[0].value == label:
                return sample.value


def stranger_of(issuer):
    """Returns an issuer with the same URL and a key that was never published."""
    return Issuer(issuer.name, issuer.url)


class Pods(PodTest):
    def test_a_pod_needs_no_person_when_its_issuer_rotates_or_is_down(self):
        self.start(size=3)
        succeeded(self.enroll())
        before = exchange(self.cluster, self.issuer.token())

        # A cluster that had listed the keys keeps its certificates.
        site = self.enterContext(self.issuer.publish())
        self.apply_policy()
        self.assert_ok(before.call(token_list={}))

        # The key is used as soon as it is published, and the other servers have not fetched it.
        for server in self.cluster.servers:
            self.assert_ok(try_exchange(self.cluster, self.issuer.token(), server=server))
        self.issuer.rotate()
        pod = exchange(self.cluster, self.issuer.token())
        for server in self.cluster.servers:
            self.assert_pod_works(self.cluster.config(pod.identity), server)
        self.assert_ok(before.call(token_list={}))

        self.issuer.rotate()
        self.project_jwt()
        self.assertIn("Renewed", self.cluster.run("renew", "--force", config=self.config))
        self.assertEqual(warning(self.cluster, "issuer-key"), "")
        for server in self.cluster.servers:
            self.assert_ok(try_exchange(self.cluster, self.issuer.token(), server=server))

        site.close()
        self.cluster.restart()
        self.assertIn("password", self.cluster.run("secret", "list", config=self.config))
        self.assertIn("Renewed", self.cluster.run("renew", "--force", config=self.config))
        self.assertIn(
            "server a cannot fetch the keys of issuer k8s", self.cluster.run("cluster", "status")
        )

    def assert_pod_works(self, config, server):
        """With `server` as the only one that its client.conf lists."""
        head, _, servers = config.read_text().partition("[servers]\n")
        own = [line for line in servers.splitlines() if line.startswith(server.name)]
        alone = config.with_name("alone.conf")
        alone.write_text(f"{head}[servers]\n{own[0]}\n")
        self.cluster.run("token", "list", config=alone)


class IssuerCase(ClusterTest):
    def publish(self, name="k8s", **settings):
        issuer = Issuer(name, f"https://{name}.example")
        self.enterContext(issuer.publish()).settings.update(settings)
        return issuer

    def apply(self, *issuers):
        entries = "".join(issuer.entry(workload()) for issuer in issuers)
        self.cluster.apply_policy(f"{STARTER_POLICY}\nissuers:\n{entries}")

    def assert_admitted(self, issuer):
        self.assert_ok(try_exchange(self.cluster, issuer.token()))

    def attempt(self, jwt):
        """Returns the reply to a single exchange, which is not repeated."""
        caller = self.cluster.connect("anonymous")
        with contextlib.closing(caller.channel):
            body = {"jwt": jwt.encode(), "public_key": public_key(new_key())}
            return caller.call_once(identity_exchange=body)


class Fetching(IssuerCase):
    def setUp(self):
        self.cluster = self.start_cluster(handshake_ms=60000)

    def test_a_withdrawn_key_stops_working_and_a_restart_does_not_bring_it_back(self):
        issuer = self.publish(keys_refresh="1s")
        self.apply(issuer)
        old_jwt = issuer.token()
        pod = exchange(self.cluster, old_jwt)

        issuer.rotate(keep=False)
        wait_until(lambda: not is_ok(pod.call(token_list={})), "the certificate has ended")
        self.assert_refused(pod.call(token_list={}), REJECTED, "its issuer's key")
        self.assert_refused(try_exchange(self.cluster, old_jwt), REJECTED, "not signed")

        # This key is withdrawn while the server is stopped, so its file still has it.
        old_jwt = issuer.token()
        self.assert_admitted(issuer)
        self.cluster.stop()
        issuer.rotate(keep=False)
        self.cluster.start()
        self.assert_refused(try_exchange(self.cluster, old_jwt), REJECTED, "not signed")
        self.assert_admitted(issuer)

        issuer.site.answer = 200, {}, b'{"keys": []}'
        wait_until(lambda: not is_ok(self.attempt(issuer.token())), "no key is left")

    def test_unknown_keys_cause_few_requests_and_do_not_keep_out_a_new_key(self):
        issuer = self.publish()
        self.apply(issuer)
        self.assert_admitted(issuer)
        stranger = stranger_of(issuer)
        n_before, start = len(issuer.site.requests), time.monotonic()

        def flood():
            for _ in range(10):
                stranger.rotate(keep=False)
                self.assertFalse(is_ok(self.attempt(stranger.token())))

        for _ in range(10):
            flood()
        issuer.rotate()
        jwt = issuer.token()
        wait_until(lambda: flood() or is_ok(self.attempt(jwt)), "the new key works")

        allowed = 2 + (time.monotonic() - start) / ASKED_INTERVAL_S
        self.assertLessEqual(len(issuer.site.requests) - n_before, allowed)
        self.assertEqual(set(issuer.site.requests), {"/keys"})

    def test_an_unknown_key_raises_a_warning_until_it_is_known(self):
        fetched, listed = self.publish("fetched"), Issuer("listed", "https://listed.example")
        self.apply(fetched, listed)
        try_exchange(self.cluster, Issuer(url="https://unknown.example").token())
        self.assertEqual(metric(self.cluster, "warning", "issuer-key"), 0)

        listed.rotate()
        self.assert_refused(try_exchange(self.cluster, listed.token()), REJECTED)
        status = self.cluster.run("cluster", "status")
        self.assertRegex(" ".join(status.split()), f"issuer listed .* unknown key '{listed.kid}'")
        self.assertEqual(metric(self.cluster, "warning", "issuer-key"), 1)
        self.assertEqual(metric(self.cluster, "issuer_unknown_keys_total", "listed"), 1)

        self.apply(fetched, listed)
        self.assertEqual(warning(self.cluster, "issuer-key"), "")

        stranger = stranger_of(fetched)
        stranger.keys = {"x\x1b run this": stranger.keys[stranger.kid]}
        (stranger.kid,) = stranger.keys
        self.assert_refused(try_exchange(self.cluster, stranger.token()), REJECTED)
        self.assertRegex(warning(self.cluster, "issuer-key"), r"issuer fetched .* key 'x\.\.\.'$")
        self.assertGreater(metric(self.cluster, "issuer_fetch_timestamp_seconds", "fetched"), 0)

    def test_only_a_key_set_from_the_approved_address_counts(self):
        good, elsewhere = self.publish("good"), self.publish("elsewhere")
        keys = json.dumps(elsewhere.jwks()).encode()
        system_ca = self.cluster.directory / "system-ca.crt"
        system_ca.write_bytes(good.site.ca + elsewhere.site.ca)
        del good.site.settings["keys_ca"]

        self.cluster.servers[0].environment["SSL_CERT_FILE"] = str(system_ca)
        self.cluster.restart()

        def check(issuer, cause):
            issuer.keys, issuer.kid = elsewhere.keys, elsewhere.kid
            self.apply(good, issuer)
            wait_until(lambda: cause in warning(self.cluster, "issuer-fetch"), cause)
            self.assertIn("cannot be fetched", self.attempt(issuer.token()).reason)

        for cause, answer in {
            "redirects are not followed": (302, {"Location": elsewhere.site.url}, keys),
            "HTTP status 403": (403, {}, keys),
            "larger than 128 KiB": (200, {}, keys + b" " * 128 * 1024),
            "not JSON": (200, {}, b"[" * 100_000),
            "not a key set": (200, {}, json.dumps({"jwks_uri": elsewhere.site.url}).encode()),
        }.items():
            issuer = self.publish()
            issuer.site.answer = answer
            check(issuer, cause)

        # The policy's CA replaces the system's, and the certificate must name the host.
        check(self.publish(keys_url=elsewhere.site.url), "certificate")
        issuer = self.publish()
        issuer.site.settings["keys_url"] = issuer.site.url.replace("127.0.0.1", "localhost")
        check(issuer, "subject name")

        self.assertEqual(elsewhere.site.requests, [])
        self.assert_admitted(good)

    @pytest.mark.root
    def test_an_issuer_that_hangs_occupies_only_a_confined_process(self):
        slow, other = self.publish("slow"), self.publish("other")
        slow.site.is_answering.clear()
        self.apply(slow, other)
        self.assert_admitted(other)
        wait_until(lambda: slow.site.requests, "the fetch has begun")
        self.assertIn("fetched", self.attempt(slow.token()).reason)

        (server,) = self.cluster.servers
        fetcher = Path(f"/proc/{server.pid_of('fetch')}")
        self.assertIn("Seccomp:\t2", (fetcher / "status").read_text())
        self.assertIn("libcurl", (fetcher / "maps").read_text())
        self.assertNotIn("libcurl", Path(f"/proc/{server.process.pid}/maps").read_text())

        slow.site.is_answering.set()
        self.assert_admitted(slow)

    def test_a_cluster_with_the_same_url_cannot_claim_the_jwts_of_another(self):
        first, second = self.publish("first"), self.publish("second")
        first.url, first.audience = second.url, "first"
        first.keys |= second.keys
        self.apply(first, second)
        self.assert_admitted(first)
        self.assert_admitted(second)

        records = self.cluster.final_audit_records("identity.exchange")
        issuers = [record["issuer"] for record in records if "issuer" in record]
        self.assertEqual(issuers[-1], "issuer/second")


def encoded(text):
    return base64.b64encode(text.encode()).decode()


URL = "keys_url: 'https://a.example/keys'"
SECRET = encoded("-----BEGIN CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----")


@pytest.mark.parametrize(
    "settings, cause",
    [
        ([URL], None),
        (["max_age: 1h"], '"keys_url" is missing'),
        (["keys_url: 'http://a.example/keys'"], "https://HOST/PATH"),
        (["keys_url: 'file:///etc/passwd'"], "https://HOST/PATH"),
        (["keys_url: 'https://a.example@b.example/keys'"], "https://HOST/PATH"),
        ([f"{URL}, keys: []"], "either listed or fetched"),
        ([f"{URL}, keys_ca: ca.crt"], "base64 -w0"),
        ([f"{URL}, keys_ca: {SECRET}"], "only certificates"),
        ([f"{URL}, keys_refresh: 2d"], "1s to 1d"),
        ([URL, "keys: []"], "its own audience"),
    ],
)
def test_the_settings_of_an_address_are_checked(tmp_path, settings, cause):
    entry = "  i%d: {url: u, audience: a, workloads: [], %s}\n"
    entries = [entry % numbered for numbered in enumerate(settings)]
    path = tmp_path / "policy.yaml"
    path.write_text(f"{STARTER_POLICY}\nissuers:\n{''.join(entries)}")

    command = [BUILD / "keymoot", "policy", "check", path]
    process = subprocess.run(command, capture_output=True, text=True)
    assert (process.returncode == 0) == (cause is None), process.stderr
    assert (cause or "") in " ".join(process.stderr.split())
    assert SECRET not in process.stderr
