# SPDX-License-Identifier: Apache-2.0
"""The whole product with NSS's software token, and with the fake HSM's profile of each preset."""

import base64
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from fixture import GCM, GCM_NEW_IV, TEST_POLICY, USER_PIN, ClusterTest, backup, fake_hsm, keyset
from fixture import READABLE, attribute, ck, made, master_key, mechanism
from fixture.agent import Agent, write_private
from fixture.cluster import Cluster
from fixture.environment import SOURCE, TIMEOUT_S
from fixture.hsm_objects import Hsm, remove_orphans

TEXT = os.urandom(20000).hex()  # more than CloudHSM encrypts with GCM
NSS_FAST = "NSS_MAX_MP_PBE_ITERATION_COUNT=1"  # NSS runs PBKDF2 for each attribute that it reads
NSHIELD_SHARED = "env.CKNFAST_ASSUME_SINGLE_PROCESS = 0"
NSHIELD_WRAP = ("mode = wrap", "env.CKNFAST_OVERRIDE_SECURITY_ASSURANCES = tokenkeys")


def replace_settings(server, **settings):
    text = server.config.read_text()
    for name, value in settings.items():
        text = re.sub(f"(?m)^{name} = .*", f"{name} = {value}", text)
    server.config.write_text(text)


def softhsm(server):
    keyset.empty_token(server)


def imitated(preset, *settings, profile=None):
    """Returns a function that gives a server an empty HSM of this family."""

    def install(server):
        keyset.empty_token(server)
        replace_settings(server, preset=preset)
        keyset.configure(server, *settings)
        fake_hsm.install(server)
        fake_hsm.path(server, "profile").write_text(profile or preset)

    return install


def nss(*settings):
    """Like imitated(). The fake library only passes the database's location to NSS."""

    def install(server):
        database = server.directory / "hsm/nss"
        database.mkdir()
        command = ["certutil", "-N", "-d", f"sql:{database}", "-f", server.directory / "hsm/pin"]
        subprocess.run(["env", NSS_FAST, *command], check=True, timeout=TIMEOUT_S)

        names = {"library": "libsoftokn3.so", "token": "NSS Certificate DB"}
        replace_settings(server, preset="generic", **names)
        keyset.configure(server, f"env.NSS_LIB_PARAMS = configDir=sql:{database}")
        keyset.configure(server, f"env.{NSS_FAST}")
        keyset.configure(server, "trusted = no", "unwrap_template = no", *settings)
        fake_hsm.install(server)

    return install


class VendorTest(ClusterTest):
    def prepare(self, *hsms):
        """Configures one server for each HSM."""
        self.cluster = Cluster(len(hsms))
        self.addCleanup(self.cluster.close)
        self.cluster.configure(True, {"initial_election_ms": 100} if len(hsms) == 1 else {}, "")
        self.servers = self.cluster.servers
        self.first = self.servers[0]

        for server, install in zip(self.servers, hsms):
            master_key.use_own_file(server)
            install(server)

    def start(self, *hsms):
        """The first HSM sponsors the others."""
        self.prepare(*hsms)
        keyset.hsm(self.cluster, self.first, "init")
        for server in self.servers[1:]:
            keyset.join(self.cluster, self.first, server)
        self.serve()

    def serve(self):
        self.cluster.start()
        for server in self.servers:
            keyset.wait_for_status(self.cluster, server, "up")
        keyset.wait_until_moved(self.cluster, self.first, 1)
        self.user = self.cluster.new_token()

    def login(self, server):
        return self.cluster.connect(token=self.user.token, server=server).login()


class WholeProductTest(VendorTest):
    def keymoot(self, *arguments, **options):
        login = ["--token", "db", "--pin-file", self.cluster.directory / "pin"]
        config = self.cluster.config("client/app")
        return self.cluster.run(*arguments, *login, config=config, **options)

    def transit(self, operation, **body):
        agent = Agent(self, self.cluster).start()
        data = agent.data("PUT", f"db/{operation}/files", body)
        agent.stop()
        return data["ciphertext" if operation == "encrypt" else "plaintext"]

    def create_keys(self, is_gcm_in_hsm):
        self.pairs = [(mechanism("SHA256_RSA_PKCS"), *self.user.generate_rsa(SIGN=True))]
        for server in self.servers:
            self.pairs.append((mechanism("ECDSA"), *self.login(server).generate_ec(SIGN=True)))
        for _, _, private in self.pairs:
            self.assertTrue(private.needs_hsm)

        owner = self.cluster.new_token("db")
        write_private(self.cluster.directory / "pin", USER_PIN)
        self.keymoot("key", "create", "files", "--algorithm", "aes-256")
        self.assertEqual(made(owner.find(LABEL=b"files")).needs_hsm, is_gcm_in_hsm)

    def assert_keys_work(self, file):
        for user in map(self.login, self.servers):
            for mech, public, private in self.pairs:
                signature = self.assert_ok(user.sign(private, mech)).use.data
                self.assert_ok(user.use("VERIFY", public, mech, bytes(32), signature=signature))

        self.assertTrue(self.keymoot("decrypt", file) == TEXT)
        self.assertEqual(self.keymoot("secret", "get", "password"), "a secret")

    def check(self, *hsms, is_gcm_in_hsm=True, policy=None):
        self.start(*hsms)
        cluster = self.cluster
        file = cluster.directory / "file.enc"
        plaintext = base64.b64encode(TEXT.encode()).decode()
        if policy:
            cluster.apply_policy(policy)

        self.create_keys(is_gcm_in_hsm)
        self.keymoot("encrypt", "--key", "files", "--out", file, stdin=TEXT)
        self.keymoot("secret", "put", "password", stdin="a secret")
        ciphertext = self.transit("encrypt", plaintext=plaintext)
        self.assert_keys_work(file)

        # The last HSM rewraps all keys, and now sponsors the first.
        keyset.rotate(cluster, self.servers[-1])
        self.keymoot("key", "rotate", "--label", "files")
        self.assertIn("moved to version 2", self.keymoot("rewrap", "--force", file))

        saved = backup.take_backup(cluster)
        keyset.retire(cluster)
        cluster.stop()
        for server in self.servers:
            cluster.run("master-key", "protect", config=server.config)
        backup.restore(cluster, saved)
        self.assert_keys_work(file)
        self.assertTrue(self.transit("decrypt", ciphertext=ciphertext) == plaintext)


@pytest.mark.regression
@pytest.mark.program("certutil")
class Nss(WholeProductTest):
    def test_native_mode(self):
        self.check(nss("mode = native"))

    def test_wrap_mode(self):
        self.check(nss())

    def test_mixed_with_softhsm(self):
        self.check(softhsm, nss())


class Presets(WholeProductTest):
    def test_every_preset_is_tested(self):
        table = (SOURCE / "common/config/hsm_presets.def").read_text()
        for preset in re.findall(r'KM_HSM_PRESET\("(\w+)"', table):
            self.assertIn(f"test_{preset}", dir(self))

    def test_softhsm(self):
        self.check(imitated("softhsm"))

    def test_generic(self):
        self.check(imitated("generic"))

    def test_luna(self):
        self.check(imitated("luna"))

    def test_lunacloud(self):
        self.check(imitated("lunacloud"))

    @pytest.mark.regression
    def test_luna_with_key_export_in_fips_mode(self):
        self.check(imitated("luna", "mode = wrap", "gcm_iv = appended", profile="luna-fips"))

    def test_nshield(self):
        self.check(imitated("nshield", NSHIELD_SHARED))

    def test_nshield_in_wrap_mode(self):
        self.check(imitated("nshield", NSHIELD_SHARED, *NSHIELD_WRAP))

    @pytest.mark.regression
    def test_cloudhsm(self):
        self.check(imitated("cloudhsm"))

    def test_yubihsm2(self):
        policy = TEST_POLICY.replace("token: plain", "token: db")
        self.check(imitated("yubihsm2"), is_gcm_in_hsm=False, policy=policy)

    def test_securosys(self):
        self.check(imitated("securosys"))

    def test_nethsm(self):
        self.check(imitated("nethsm", "unsupported = builtin"), is_gcm_in_hsm=False)

    def test_tpm2(self):
        self.check(imitated("tpm2", "unsupported = builtin"), is_gcm_in_hsm=False)


class Ceremonies(VendorTest):
    def assert_notices_loss(self, server, *arguments):
        roll_back = keyset.snapshot(self.cluster, os.urandom(4).hex(), server.directory / "hsm")
        fake_hsm.path(server, "profile").write_text("forgetful")

        process = self.cluster.keymoot("hsm", *arguments, config=server.config)
        self.assertIn("key set 1 does not work", process.stderr)
        self.assertEqual(process.returncode, 1)
        roll_back()

    @pytest.mark.regression
    def test_a_ceremony_that_damages_an_older_set_fails(self):
        self.prepare(fake_hsm.install, fake_hsm.install)
        a, b = self.servers
        join = ["join", keyset.grant_path(self.cluster, b)]

        self.assert_notices_loss(a, "rotate", *keyset.so_pin(a))
        self.assert_notices_loss(b, "join", "--out", self.cluster.directory / "lost.request")

        keyset.begin_rotation(self.cluster, a)
        keyset.hsm(self.cluster, a, *keyset.request(self.cluster, a, b))
        self.assert_notices_loss(b, *join)
        keyset.hsm(self.cluster, b, *join)

    def test_no_rotation_begins_while_an_older_set_is_damaged(self):
        self.start(softhsm)
        keyset.rotate(self.cluster, self.first)
        Hsm(self.first).destroy(LABEL=b"keymoot quickstart 1 mac")

        arguments = ["hsm", "rotate", *keyset.so_pin(self.first)]
        process = self.cluster.keymoot(*arguments, config=self.first.config)
        self.assertEqual(process.returncode, 1)
        self.assertIn("key set 1 is damaged", process.stderr)

        backup.take_backup(self.cluster)
        keyset.retire(self.cluster)
        self.cluster.run(*arguments, config=self.first.config)

    def test_two_transport_keys_have_different_ids(self):
        self.prepare(imitated("generic"))
        for name in "first", "second":
            keyset.hsm(self.cluster, self.first, "join", "--out", self.cluster.directory / name)

    def test_allowed_mechanisms_can_be_omitted(self):
        self.prepare(softhsm, softhsm)
        keyset.configure(self.first, "allowed_mechanisms = no")

        for server, is_restricted in zip(self.servers, (False, True)):
            keyset.hsm(self.cluster, server, "init")
            self.assertEqual(any(Hsm(server).read("ALLOWED_MECHANISMS")), is_restricted)

    def test_a_repeated_search_for_key_sets_does_not_read_every_label(self):
        self.prepare(lambda server: Hsm(server).create_secret(bytes(16), count=100))
        fake_hsm.install(self.first)
        self.serve()
        operator = self.cluster.operator()

        with fake_hsm.setting(self.first, "error", "requests 0") as calls:
            keyset.listed_sets(operator)
            self.assertIn(calls(), range(1, 100))


class Quirks(VendorTest):
    def test_an_hsm_that_chooses_the_iv_refuses_the_callers(self):
        self.start(imitated("cloudhsm"))
        key = self.user.generate_aes()

        self.assert_ok(self.user.encrypt(key, GCM_NEW_IV))
        self.assert_refused(self.user.encrypt(key, GCM), "MECHANISM_PARAM_INVALID", "generated IV")

    def test_a_wrong_preset_does_not_cause_a_constant_iv(self):
        self.start(imitated("cloudhsm", profile="generic"))
        reply = self.user.encrypt(self.user.generate_aes(), GCM_NEW_IV)
        self.assert_refused(reply, "MECHANISM_PARAM_INVALID", "gcm_iv = caller")

    def test_an_applications_unwrap_gets_the_value_length(self):
        self.start(imitated("luna"))
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True, SENSITIVE=True)
        key = self.user.generate_aes(SENSITIVE=True, EXTRACTABLE=True)

        kwp = mechanism("AES_KEY_WRAP_KWP")
        wrapped = self.assert_ok(self.user.wrap(kek, key, kwp)).use.data
        self.assert_ok(self.user.unwrap(kek, wrapped, kwp, SENSITIVE=True, TOKEN=True))

    def test_an_hsm_that_reveals_no_value_offers_no_derivation(self):
        self.start(imitated("cloudhsm"))
        public, private = self.user.generate_ec(SIGN=True, DERIVE=True)
        ecdh = mechanism("ECDH1_DERIVE", kdf=ck.CKD_NULL, public_data=attribute(public, "EC_POINT"))
        listing = self.assert_ok(self.user.call(token_list={"hsm_mechanisms": True})).token_list
        offered = [each.type for each in listing.mechanisms]

        self.assertIn(ck.CKM_ECDSA, offered)
        self.assertNotIn(ck.CKM_ECDH1_DERIVE, offered)
        reply = self.user.derive(private, ecdh, VALUE_LEN=32)
        self.assert_refused(reply, "MECHANISM_INVALID", "built-in back end")

    def test_an_hsm_that_reveals_no_value_unwraps_only_sensitive_keys(self):
        self.start(imitated("cloudhsm"))
        self.cluster.apply_policy(TEST_POLICY)
        self.user = self.cluster.new_token("off")
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True, SENSITIVE=True)
        wrapped = self.assert_ok(self.user.wrap(kek, self.user.generate_aes(**READABLE))).use.data

        self.assert_ok(self.user.unwrap(kek, wrapped, SENSITIVE=True, TOKEN=True))
        reply = self.user.unwrap(kek, wrapped, **READABLE)
        self.assert_refused(reply, "TEMPLATE_INCONSISTENT", "reveals no key's value")

    def test_an_orphan_with_a_short_label_is_recognized(self):
        self.start(imitated("nethsm"))
        _, key = self.user.generate_ec(SIGN=True)
        hsm = Hsm(self.first)
        (label,) = hsm.read("LABEL", KEY_TYPE=ck.CKK_EC)

        # The first four characters after the prefix stand for the cluster.
        foreign = label[:4] + b"AAAA" + label[8:]
        for each in label, foreign, label[:-1]:
            hsm.create_ec(b"\1" * 32, ID=os.urandom(16), LABEL=each)
        remove_orphans(self.cluster, self.first)

        self.assertCountEqual(hsm.read("LABEL", KEY_TYPE=ck.CKK_EC), [label, foreign, label[:-1]])
        self.assertEqual(len(hsm.read("ID", LABEL=label)), 1)
        self.assert_ok(self.user.sign(key))

    @pytest.mark.regression
    def test_a_clients_lengths_neither_truncate_a_key_nor_cause_retries(self):
        self.start(nss("value_len = yes"))
        kwp, value = mechanism("AES_KEY_WRAP_KWP"), bytes(range(64))
        secret = {"KEY_TYPE": ck.CKK_GENERIC_SECRET, "SENSITIVE": True}
        kek = self.user.generate_aes(WRAP=True, UNWRAP=True, SENSITIVE=True)
        key = self.user.import_secret(value, EXTRACTABLE=True, **secret)
        wrapped = self.assert_ok(self.user.wrap(kek, key, kwp)).use.data

        self.assert_ok(self.user.unwrap(kek, wrapped, kwp, VALUE_LEN=64, **secret))
        for n in range(1, 64):
            self.assertNotEqual(self.user.unwrap(kek, wrapped, kwp, VALUE_LEN=n, **secret).rv, 0)

        self.assert_refused(self.user.unwrap(kek, bytes(7), kwp, **secret), "WRAPPED_KEY_LEN_RANGE")
        decrypted = self.user.use("DECRYPT", self.user.generate_aes(), kwp, bytes(7))
        self.assert_refused(decrypted, "ENCRYPTED_DATA_LEN_RANGE")

    @pytest.mark.regression
    def test_an_hsm_that_runs_one_slow_call_at_a_time_stays_available(self):
        self.start(imitated("yubihsm2"))
        _, key = self.user.generate_rsa(SIGN=True)
        clients = [self.user.clone() for _ in range(4)]

        def sign(client):
            self.assert_ok(client.sign(key, mechanism("SHA256_RSA_PKCS")))

        sign(self.user)
        start = len(self.first.log())
        with fake_hsm.setting(self.first, "rsa-ms", "850"), ThreadPoolExecutor(4) as pool:
            list(pool.map(sign, clients))

        self.assertNotIn("is unavailable", self.first.log()[start:])
        self.assertEqual(self.cluster.status().hsm.restarts, 0)
