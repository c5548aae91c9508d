# SPDX-License-Identifier: Apache-2.0
"""An HSM that takes long to generate a key delivers exactly one, and disturbs no other application.

The applications use the real module with its default timeouts. A generation lasts for as long as
the file SERVER/hsm/hold exists. The built-in back end is made slow by pausing its server.
"""

import subprocess
import time

import pytest

from fixture import BUILD, ClusterTest, fake_hsm, require_ok, wait_until
from fixture import ck, mechanism, reference, template
from fixture.application import Application
from fixture.cluster import Cluster
from fixture.destruction import ERASING_POLICY
from fixture.environment import TIMEOUT_S
from fixture.forwarder import Forwarder
from fixture.hsm_objects import object_files
from fixture.process import read_threads

ON_GENERATE = "echo >>generations; while [ -e hold ]; do sleep 0.2; done"


def hold_file(server):
    return server.directory / "hsm/hold"


def generations(server):
    path = server.directory / "hsm/generations"
    return len(path.read_text()) if path.exists() else 0


class SlowHsmTest(ClusterTest):
    def start(self, size=3, blocks=True, hsm_settings="", **settings):
        self.cluster = Cluster(size)
        self.addCleanup(self.cluster.close)
        self.cluster.configure(True, settings, "", hsm_settings)
        self.servers = self.cluster.servers

        for server in self.servers:
            fake_hsm.install(server, on_generate=ON_GENERATE, blocks=blocks)
        self.cluster.start()
        for server in self.servers:
            self.await_state(server, "up")

        self.user = self.cluster.new_token()
        _, self.old_key = self.user.generate_ec(TOKEN=True, SIGN=True, LABEL=b"old")
        self.hold()

    def hold(self):
        for server in self.servers:
            (server.directory / "hsm/generations").unlink(missing_ok=True)
            hold_file(server).touch()

    def release(self, but=None):
        for server in self.servers:
            if server is not but:
                hold_file(server).unlink(missing_ok=True)

    def application(self, command, zone="a"):
        application = Application(self.cluster, zone=zone)
        self.addCleanup(application.kill)
        application.run(command)
        return application

    def start_generator(self, key_type, lifetime, zone="a"):
        return self.application(f"start-generation {key_type} {lifetime}", zone)

    def start_signer(self):
        """Returns an application that has signed once and continues until assert_succeeds()."""
        signer = self.application("login")
        signer.run("start-signing old")
        return signer

    def hsm(self, server):
        reply = self.cluster.operator(server=server).call(cluster_status={})
        return require_ok(reply).cluster_status.hsm

    def await_state(self, server, state):
        operator = self.cluster.operator(server=server)
        wait_until(
            lambda: operator.call(cluster_status={}).cluster_status.hsm.state == state,
            f"the HSM of {server.name} is {state}",
        )

    def await_generation(self, generator):
        """Returns the server whose HSM has begun one."""

        def generating_server():
            generator.run("is-working")
            return next(filter(generations, self.servers), None)

        return wait_until(generating_server, "an HSM generates a key")

    def assert_succeeds(self, application):
        application.run("finish")
        application.close()

    def assert_totals(self, started, on_token):
        running = next(server for server in self.servers if server.process)
        user = self.cluster.connect(token=self.user.token, ticket=self.user.ticket, server=running)

        self.assertEqual(sum(map(generations, self.servers)), started)
        self.assertEqual(len(require_ok(user.find(LABEL=b"new")).objects.objects), on_token)


class Generation(SlowHsmTest):
    def check(self, seconds, key_type, lifetime, blocks=True, **settings):
        self.start(blocks=blocks, **settings)
        early_signer = self.start_signer()
        generator = self.start_generator(key_type, lifetime)
        server = self.await_generation(generator)

        time.sleep(seconds)
        self.assert_totals(started=1, on_token=0)
        self.await_state(server, "busy" if blocks else "up")
        self.assert_succeeds(self.start_signer())
        self.assert_succeeds(early_signer)

        self.release()
        self.assert_succeeds(generator)
        self.assert_totals(started=1, on_token=int(lifetime == "token"))
        self.await_state(server, "up")
        self.assertEqual([self.hsm(each).restarts for each in self.servers], [0, 0, 0])

    def test_a_session_key_in_4_seconds(self):
        self.check(4, "ec", "session")

    @pytest.mark.regression
    def test_a_token_key_in_12_seconds(self):
        self.check(12, "rsa", "token")

    def test_an_hsm_that_does_not_block_and_a_short_request_deadline(self):
        self.check(4, "aes", "token", blocks=False, request_timeout_ms=100)

    def test_native_mode_signs_during_a_generation_that_delays_searches(self):
        self.start(size=1, blocks=False, hsm_settings="mode = native")
        self.assert_ok(self.user.sign(self.old_key))
        generator = self.start_generator("rsa", "token")
        server = self.await_generation(generator)

        time.sleep(7)  # a periodic search for key sets is overdue
        self.await_state(server, "up")
        self.assert_ok(self.user.sign(self.old_key))

        self.release()
        self.assert_succeeds(generator)
        self.assertEqual(self.hsm(server).restarts, 0)

    @pytest.mark.minutes
    def test_a_token_key_in_240_seconds(self):
        self.check(240, "rsa", "token")

    def test_concurrent_generations_leave_an_hsm_free(self):
        self.start()
        generators = [self.start_generator("aes", "token", zone=zone) for zone in "abca"]
        self.await_generation(generators[0])

        time.sleep(4)
        self.assertIn(0, map(generations, self.servers))
        self.assert_succeeds(self.start_signer())

        self.release()
        for generator in generators:
            self.assert_succeeds(generator)
        self.assert_totals(started=4, on_token=4)

    def test_a_new_key_waits_for_its_proof_by_a_busy_hsm(self):
        self.start(size=2)
        first = self.start_generator("aes", "token", zone="b")
        server = self.await_generation(first)
        self.await_state(server, "busy")

        self.release(but=server)
        second = self.start_generator("ec", "token")
        time.sleep(12)
        self.release()

        self.assert_succeeds(first)
        self.assert_succeeds(second)
        self.assert_totals(started=2, on_token=2)


class BuiltinGeneration(ClusterTest):
    def test_a_key_that_outlasts_the_request_timeout_is_delivered(self):
        cluster = self.start_cluster(request_timeout_ms=1000)
        (server,) = cluster.servers
        user = cluster.new_token()

        def is_generating():
            threads = read_threads(server.pid_of("keys"), "stat")
            return any("(km-channel) R" in stat for stat in threads)

        body = {
            "mechanism": mechanism("RSA_PKCS_KEY_PAIR_GEN"),
            "public_template": template(TOKEN=True, MODULUS_BITS=4096),
            "private_template": template(TOKEN=True),
        }
        user.send(user.request(key_pair_generate=body, progress_id=1, timeout_ms=TIMEOUT_S * 1000))
        wait_until(is_generating, "the server generates the key")
        with server.paused():
            time.sleep(2)

        self.assert_ok(user.receive())
        self.assertEqual(len(self.assert_ok(user.find()).objects.objects), 2)


@pytest.mark.regression
class Faults(SlowHsmTest):
    def start_generation(self, zone="a"):
        """Returns the application, and the server whose HSM it blocks. Other HSMs are quick."""
        generator = self.start_generator("aes", "token", zone=zone)
        server = self.await_generation(generator)
        self.await_state(server, "busy")
        self.release(but=server)
        return generator, server

    def test_native_mode_keeps_no_key_of_an_application_that_has_gone(self):
        self.start(size=1, hsm_settings="mode = native")
        self.cluster.apply_policy(ERASING_POLICY)
        generator, server = self.start_generation()
        before = object_files(server)

        generator.kill()
        self.assert_ok(self.user.destroy(self.old_key))
        successor = self.start_generator("rsa", "token")
        time.sleep(5)
        self.release()

        self.assert_succeeds(successor)
        self.assert_totals(started=2, on_token=1)
        self.assert_ok(self.user.destroy(self.user.find(LABEL=b"new").objects.objects[0]))
        wait_until(lambda: object_files(server) < before, "all three keys have left the HSM")

    def test_a_finished_generation_excuses_a_late_request_only_once(self):
        self.start(size=1, blocks=False, hsm_settings="mode = native")
        self.release()
        public, _ = self.user.generate_rsa(
            {"WRAP": True}, UNWRAP=True, ALLOWED_MECHANISMS=ck.CKM_RSA_AES_KEY_WRAP
        )
        self.assert_ok(self.user.as_so().set(public, TRUSTED=True))
        key = self.user.generate_aes(SENSITIVE=True, EXTRACTABLE=True)
        mech = mechanism("RSA_AES_KEY_WRAP", hash=ck.CKM_SHA_1, mgf=ck.CKG_MGF1_SHA1, bits=256)
        body = {"wrapping_key": reference(public), "key": reference(key), "mechanism": mech}
        self.assert_ok(self.user.call(key_wrap=body))

        self.hold()
        server = self.await_generation(self.start_generator("aes", "token"))
        time.sleep(1)  # the generation now counts as slow

        with fake_hsm.setting(server, "hold"):
            self.user.send(self.user.request(key_wrap=body, timeout_ms=TIMEOUT_S * 1000))
            wait_until(lambda: generations(server) == 2, "the HSM generates a temporary key")
            self.release()

            self.assertIn("busy generating", self.user.receive().reason)
            wait_until(lambda: self.hsm(server).restarts, "the hung library is restarted")

    def test_the_client_leaves_a_frozen_server(self):
        self.start()
        generator, server = self.start_generation()

        with server.paused():
            self.assert_succeeds(generator)
        self.release()

        self.await_state(server, "up")
        self.assert_totals(started=2, on_token=1)

    def test_a_generation_outlasts_dropped_connections(self):
        self.start(size=1)
        forwarder = self.enterContext(Forwarder(self.cluster, self.servers[0]))
        generator, _ = self.start_generation()

        forwarder.drop_connections()
        time.sleep(12)  # longer than the call's timeout
        self.release()

        self.assert_succeeds(generator)
        self.assert_totals(started=1, on_token=1)

    def test_shutdown_does_not_wait_for_the_hsm(self):
        self.start()
        generator, server = self.start_generation()

        server.stop()
        self.assert_succeeds(generator)
        self.assert_totals(started=2, on_token=1)

    def test_a_hung_generation_restarts_the_library(self):
        self.start(hsm_settings="generate_timeout_s = 4")
        generator, server = self.start_generation()

        self.assert_succeeds(generator)
        wait_until(lambda: self.hsm(server).restarts, "the library is restarted")
        self.await_state(server, "up")
        self.assert_totals(started=2, on_token=1)

    def test_a_stopped_library_does_not_pass_for_a_busy_one(self):
        self.start()
        generator, server = self.start_generation()

        with server.hsm_paused():
            self.assert_succeeds(generator)

    def test_the_key_survives_a_change_of_leader(self):
        self.start()
        leader = self.cluster.leader()
        generator, server = self.start_generation(zone="b" if leader.name == "a" else "a")
        time.sleep(4)

        leader.kill()
        self.release()
        self.assert_succeeds(generator)
        self.assert_totals(started=2 if server is leader else 1, on_token=1)

    def test_a_call_that_fails_without_a_quorum_leaves_no_key(self):
        self.start()
        generator, server = self.start_generation()
        others = [each for each in self.servers if each is not server]

        for other in others:
            other.kill()
        self.assertFalse(generator.succeeds("finish"))
        generator.kill()
        for other in others:
            other.start()
            self.await_state(other, "up")
        self.release()

        # This generation queues behind the abandoned one.
        self.assert_succeeds(self.start_generator("rsa", "session", zone=server.name))
        self.assert_totals(started=2, on_token=0)

    def test_a_ceremony_waits_for_its_transport_key(self):
        self.start(size=1)
        (server,) = self.servers
        command = [BUILD / "keymoot", "hsm", "join", "--server-config", server.config]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        join = subprocess.Popen(command, cwd=self.cluster.directory, **pipes)
        wait_until(lambda: generations(server) or join.poll() is not None, "the HSM generates")

        time.sleep(20)
        self.release()
        _, errors = join.communicate(timeout=TIMEOUT_S)
        self.assertEqual(join.returncode, 0, errors.decode())
        self.assertEqual(generations(server), 1)
