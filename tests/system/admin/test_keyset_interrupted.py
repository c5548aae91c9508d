# SPDX-License-Identifier: Apache-2.0
"""Each key set command is interrupted at each HSM call or file write, and then repeated."""

import itertools

import pytest

from fixture import BUILD, ClusterTest, fake_hsm, keyset
from fixture.backup import take_backup
from fixture.interrupt import interruptions
from fixture.keyset import Keys, grant_path, hsm, labels, set_labels


class InterruptedCeremony(ClusterTest):
    def prepare(self, size):
        self.cluster = self.start_cluster(size, hsm=True)
        self.a = self.cluster.servers[0]
        self.b = self.cluster.servers[-1]
        for server in self.cluster.servers:
            fake_hsm.install(server)

    def interrupt(self, server, arguments, scope, is_online=False):
        """Yields after each interrupted run. Every run starts from the present state."""
        cluster = self.cluster
        cluster.stop()
        roll_back = keyset.snapshot(cluster, "start", *(one.directory for one in cluster.servers))

        for fault in ["kill"] if scope == "modifying" else ["kill", "error"]:
            for number in itertools.count(1):
                if is_online:
                    cluster.start()
                    for one in cluster.servers:
                        keyset.wait_for_status(cluster, one, "up")

                with fake_hsm.setting(server, fault, f"{scope} {number}") as calls:
                    config = None if is_online else server.config
                    process = cluster.keymoot("hsm", *arguments, config=config)
                    has_happened = calls() >= number
                self.assertGreaterEqual(process.returncode, 0, process.stderr)
                self.assertNotIn("Sanitizer:", process.stderr)

                if has_happened:
                    yield f"{fault} at call {number}"
                cluster.stop()
                roll_back()
                if not has_happened:
                    break

            self.assertEqual(process.returncode, 0, process.stderr)
            self.assertGreater(number, 1)

    def init(self, scope):
        self.prepare(1)
        keyset.wait_for_status(self.cluster, self.a, "up")
        self.cluster.stop()
        keyset.empty_token(self.a)
        self.cluster.start()
        self.cluster.run("hsm", "reset", "--yes")

        for point in self.interrupt(self.a, ["init"], scope):
            hsm(self.cluster, self.a, "init")
            self.assertEqual(labels(self.a), set_labels(1), point)
            self.cluster.start()
            Keys(self.cluster).check()

    def prepare_join(self):
        self.prepare(2)
        self.keys = Keys(self.cluster)
        self.cluster.stop()
        keyset.empty_token(self.b)
        self.join_arguments = ["join", grant_path(self.cluster, self.b)]

    def finish_join(self, point):
        hsm(self.cluster, self.b, *self.join_arguments)
        self.assertEqual(labels(self.a), set_labels(1), point)
        # A request that is never answered leaves its transport key to `hsm orphans`.
        remaining = [one for one in labels(self.b) if one != "transport"]
        self.assertEqual(remaining, set_labels(1), point)
        self.cluster.start()
        self.keys.check()

    def request(self, scope):
        self.prepare_join()
        arguments = ["join", "--out", self.cluster.directory / "b.request"]

        for point in self.interrupt(self.b, arguments, scope):
            hsm(self.cluster, self.a, *keyset.request(self.cluster, self.a, self.b))
            self.finish_join(point)

    def sponsor(self, scope):
        self.prepare_join()
        arguments = keyset.request(self.cluster, self.a, self.b)

        for point in self.interrupt(self.a, arguments, scope):
            hsm(self.cluster, self.a, *arguments)
            self.finish_join(point)

    def join(self, scope):
        self.prepare_join()
        hsm(self.cluster, self.a, *keyset.request(self.cluster, self.a, self.b))

        for point in self.interrupt(self.b, self.join_arguments, scope):
            self.finish_join(point)

    def rotate(self, scope):
        self.prepare(1)
        keys = Keys(self.cluster)
        expected = sorted(set_labels(1) + ["1 private-twin", "1 secret-twin"] + set_labels(2))

        for point in self.interrupt(self.a, ["rotate", *keyset.so_pin(self.a)], scope):
            keyset.begin_rotation(self.cluster, self.a)
            self.assertEqual(labels(self.a), expected, point)
            self.cluster.start()
            keyset.wait_until_moved(self.cluster, self.a, 2)
            keys.check()

    def retire(self, scope, size=1):
        self.prepare(size)
        keys = Keys(self.cluster)
        keyset.rotate(self.cluster)
        take_backup(self.cluster)

        for point in self.interrupt(self.a, ["retire", "--yes"], scope, is_online=True):
            keys.check()
            keyset.retire(self.cluster)
            for server in self.cluster.servers:
                self.assertEqual(labels(server), set_labels(2), point)
            keys.check()

    @pytest.mark.regression
    def test_init(self):
        self.init("modifying")

    @pytest.mark.regression
    def test_sponsor(self):
        self.sponsor("modifying")

    @pytest.mark.regression
    def test_join(self):
        self.join("modifying")

    @pytest.mark.regression
    def test_rotate(self):
        self.rotate("modifying")

    @pytest.mark.regression
    def test_retire(self):
        self.retire("modifying")

    @pytest.mark.regression
    def test_sponsor_at_each_file_write(self):
        self.prepare_join()
        arguments = keyset.request(self.cluster, self.a, self.b)
        hsm(self.cluster, self.a, *arguments)
        roll_back = keyset.snapshot(self.cluster, "token", self.b.directory / "hsm/tokens")

        for run in interruptions():
            run([BUILD / "keymoot", "hsm", *arguments, "--server-config", self.a.config])
            hsm(self.cluster, self.b, *self.join_arguments)  # the old grant or the new one
            roll_back()
        self.finish_join("file writes")

    def request_at_file_writes(self, runs):
        self.prepare_join()
        path = self.cluster.directory / "b.request"

        for run in runs:
            self.cluster.stop()
            keyset.empty_token(self.b)
            run([BUILD / "keymoot", "hsm", "join", "--out", path, "--server-config", self.b.config])
            hsm(self.cluster, self.a, *keyset.request(self.cluster, self.a, self.b))
            self.finish_join(str(run))

    @pytest.mark.regression
    def test_request_at_some_file_writes(self):
        """Each run generates two RSA keys, so CI takes a sample."""
        self.request_at_file_writes(interruptions(step=11))

    @pytest.mark.minutes
    def test_request_at_each_file_write(self):
        self.request_at_file_writes(interruptions())

    @pytest.mark.regression
    def test_retire_with_two_hsms(self):
        self.retire("modifying", size=2)

    @pytest.mark.minutes
    def test_every_call_of_init(self):
        self.init("all")

    @pytest.mark.minutes
    def test_every_call_of_request(self):
        self.request("all")

    @pytest.mark.minutes
    def test_every_call_of_sponsor(self):
        self.sponsor("all")

    @pytest.mark.minutes
    def test_every_call_of_join(self):
        self.join("all")

    @pytest.mark.minutes
    def test_every_call_of_rotate(self):
        self.rotate("all")

    @pytest.mark.minutes
    def test_every_call_of_retire(self):
        self.retire("requests")
