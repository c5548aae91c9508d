# SPDX-License-Identifier: Apache-2.0
"""A short command takes a few round trips, however much its token holds."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from fixture import BUILD, USER_PIN, wait_until
from fixture.agent import write_private
from fixture.application import run_pkcs11_tool
from fixture.forwarder import forward_advertised

from .test_round_trips import RoundTripTest

HANDSHAKE = 2  # with the first request, if that asks for the servers or the tokens
SERVER_LIST = 1


class CommandRoundTrips(RoundTripTest):
    def start(self, size):
        self.cluster = cluster = self.start_cluster(size)
        self.links = forward_advertised(self, cluster)
        self.user = cluster.new_token()
        self.pin_file = cluster.directory / "user-pin"
        write_private(self.pin_file, USER_PIN)
        (cluster.directory / "text").write_text("a text")

        self.keymoot("key create signer --algorithm ec-p256")
        self.keymoot("key create cipher --algorithm aes-256")
        self.assert_ok(self.user.put_secret("few/a", b"value"))

    def keymoot(self, line):
        """`@` stands for the cluster's directory."""
        words = line.replace("@", f"{self.cluster.directory}/").split()
        options = "--token", "shared", "--pin-file", self.pin_file
        return self.cluster.run(*words, *options, config=self.cluster.directory / "client.conf")

    def test_a_short_command_sends_a_few_requests_and_gets_no_other_objects(self):
        def fill(first):
            user = self.user.clone()
            for i in range(first, 300, 8):
                user.generate_aes(LABEL=b"%d" % i)
                self.assert_ok(user.put_secret(f"many/{i}", b"value"))

        self.maxDiff = None
        self.start(size=1)
        for _ in range(5):
            self.keymoot("key rotate signer --promote --yes")
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(fill, range(8)))
        (key, *_) = json.loads(self.keymoot("key list signer --json"))["keys"]

        excesses = {}
        for line, n_requests in {
            "sign @text --key signer --out @signature": 2,
            "verify @text --key signer --signature @signature": 1,
            "key public signer": 1,
            "encrypt @text --key cipher --out @encrypted": 2,
            "decrypt @encrypted --out @decrypted": 2,
            "secret get few/a": 2,
            "secret put few/b --generate hex": 2,
            "secret list few/": 1,
            f"key uri {key['fingerprint']}": 5,
            "key show signer": 5,
            "key destroy signer --yes": 9,
        }.items():
            before, n_bytes = self.cluster.count_requests(), self.links[0].n_bytes
            self.keymoot(line)
            n_bytes = self.links[0].n_bytes - n_bytes

            # The lookup or registration inside the login takes no round trip of its own.
            sent = self.cluster.count_requests() - before
            count = sent.total() - SERVER_LIST - (not line.startswith(("decrypt", "secret get")))

            if count > n_requests or n_bytes > 30000:
                excesses[line] = sent, n_bytes

        self.assertEqual(excesses, {})

    def assert_usually_at_most(self, limit, work):
        """On a slow machine, a request may go to two servers, or a greeting be sent by itself."""
        wait_until(lambda: self.count(work) <= limit, f"it takes {limit} round trips")

    def test_a_command_takes_six_round_trips_with_the_check_of_a_majority(self):
        self.start(size=3)

        for line in "secret get few/a", "sign @text --key signer --out @signature --force":
            self.assert_usually_at_most(2 * HANDSHAKE + 2, lambda: self.keymoot(line))

    def test_exec_reads_many_secrets_at_once_and_audits_each(self):
        def run():
            bindings = [f"--env=V{i}=many/{i}" for i in range(30)]
            options = "--token", "shared", "--pin-file", self.pin_file, "--config", config
            command = BUILD / "keymoot", "exec", *options, *bindings, "printenv", "V0", "V29"
            self.assertEqual(subprocess.check_output(command), b"value 0\nvalue 29\n")
            runs.append(command)

        self.start(size=3)
        config, runs = self.cluster.directory / "client.conf", []
        for i in range(30):
            self.assert_ok(self.user.put_secret(f"many/{i}", b"value %d" % i))

        self.assert_usually_at_most(2 * HANDSHAKE + 2, run)
        records = self.cluster.final_audit_records("object.export")
        self.assertGreaterEqual(len(records), 30 * len(runs))

    def test_a_default_token_costs_no_further_connections(self):
        def list_keys():
            config = self.cluster.directory / "client.conf"
            output = self.cluster.run("key", "list", "--pin-file", self.pin_file, config=config)
            self.assertIn("signer", output)

        self.start(size=3)
        self.enterContext(mock.patch.dict(os.environ, KEYMOOT_TOKEN="shared"))
        self.assert_usually_at_most(2 * HANDSHAKE + 2, list_keys)

    @pytest.mark.program("pkcs11-tool")
    def test_pkcs11_tool_asks_each_server_of_the_majority_once(self):
        def sign():
            options = "--token-label", "shared", "--label", "signer", "-m", "ECDSA-SHA256"
            done = run_pkcs11_tool(config, "--sign", *options, "-i", __file__)
            self.assertEqual(done.returncode, 0, done.stderr)

        self.start(size=3)
        config = self.cluster.directory / "client.conf"

        # The login, the search and the signature are separate calls of PKCS#11.
        self.assert_usually_at_most(2 * HANDSHAKE + SERVER_LIST + 3, sign)
