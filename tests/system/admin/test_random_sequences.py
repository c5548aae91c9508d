# SPDX-License-Identifier: Apache-2.0
"""Random sequences of administrative commands, including mistaken ones.

After each step, every key that was not deliberately destroyed must work on every server. A backup
must verify unless something that it needs was deliberately destroyed, and a backup that verifies
must restore to working keys.

A failure prints its seed and steps. To run one seed, optionally with another number of steps:

    SEED=7 STEPS=50 tests/run admin -k random_sequences
"""

import os
import random
from dataclasses import dataclass

import pytest

from fixture import BUILD, TEST_POLICY, ClusterTest, attribute, backup, ck, hsm_objects, keyset
from fixture import made
from fixture import master_key, members, outcome, require_ok, wait_until
from fixture.interrupt import FAULTS, Interruption

BUILTIN_TOKEN = "plain"
HSM_TOKEN = "shared"


class SecretKey:
    def __init__(self, user, obj):
        self.token = user.token
        self.obj = obj
        self.ciphertext = require_ok(user.encrypt(obj)).use.data

    def check(self, user):
        if require_ok(user.encrypt(self.obj)).use.data != self.ciphertext:
            raise AssertionError(f"key {self.obj.id.hex()} has changed")


class PrivateKey:
    def __init__(self, user, obj):
        info = attribute(obj, "PUBLIC_KEY_INFO")
        self.token = user.token
        self.obj = obj
        self.public = made(user.find(CLASS=ck.CKO_PUBLIC_KEY, PUBLIC_KEY_INFO=info))

    def check(self, user):
        signature = require_ok(user.sign(self.obj)).use.data
        require_ok(user.use("VERIFY", self.public, keyset.ECDSA, bytes(32), signature=signature))


@dataclass
class SavedState:
    file: backup.Backup
    keys: list
    key_files: dict  # the content of each server's master_key
    must_verify: bool = True


class Sequence:
    """A cluster, the keys that it should have, and one step_* method for each kind of step."""

    def __init__(self, cluster, seed, is_native):
        self.cluster = cluster
        self.random = random.Random(seed)
        self.is_native = is_native
        self.steps = []
        self.keys = []
        self.destroyed = []
        self.backups = []
        self.last_backup = None
        self.tokens = {name: cluster.new_token(name).token for name in (BUILTIN_TOKEN, HSM_TOKEN)}

    def run(self, length):
        """Takes all kinds of steps in a random order before it repeats any."""
        kinds = [name for name in dir(self) if name.startswith("step_")]
        plan = ["step_create_keys", "step_backup"]
        while len(plan) < length:
            plan += self.random.sample(kinds, len(kinds))

        for name in plan[:length]:
            self.steps.append(name)
            getattr(self, name)()
            self.check_keys()

        for saved in self.backups:
            self.steps.append("final restore")
            self.restore_if_it_verifies(saved)

    def any_server(self):
        return self.random.choice(self.cluster.servers)

    def login(self, token, server=None):
        return self.cluster.connect(token=token, server=server or self.any_server()).login()

    def check_keys(self):
        for server in self.cluster.servers:
            users = {name: self.login(token, server) for name, token in self.tokens.items()}
            for key in self.keys:
                key.check(users[key.token.label])
            for key in set(self.destroyed).difference(self.keys):
                if outcome(users[key.token.label].get(key.obj)) != "OBJECT_HANDLE_INVALID":
                    raise AssertionError(f"the destroyed key {key.obj.id.hex()} exists")
            for user in users.values():
                user.channel.close()

    def attempt(self, *arguments, **options):
        """Runs a command that may be refused. Returns whether it succeeded."""
        process = self.cluster.keymoot(*arguments, **options)
        if process.returncode not in (0, 1, 4, 9, 10, 11):
            raise AssertionError(f"{arguments}: status {process.returncode}:\n{process.stderr}")
        return process.returncode == 0

    def interrupt(self, server, *arguments, stdin="", calls=40):
        run = Interruption(self.random.choice(FAULTS), self.random.randint(1, calls))
        run([BUILD / "keymoot", *arguments, "--server-config", server.config], stdin=stdin)

    # Keys.

    def step_create_keys(self):
        for token in self.tokens.values():
            user = self.login(token)
            attributes = {"SENSITIVE": True, "EXTRACTABLE": self.random.random() < 0.5}
            self.keys.append(SecretKey(user, user.generate_aes(**attributes)))
            self.keys.append(PrivateKey(user, user.generate_ec(**attributes)[1]))

    def step_adopt_a_key(self):
        user = self.login(self.tokens[HSM_TOKEN])
        self.keys.append(PrivateKey(user, hsm_objects.adopt_new_key(user, self.cluster.servers)))

    def step_destroy_a_key(self):
        key = self.keys.pop(self.random.randrange(len(self.keys)))
        require_ok(self.login(key.token).destroy(key.obj))
        self.destroyed.append(key)

        if self.is_native and key.token.label == HSM_TOKEN:
            for saved in self.backups:
                saved.must_verify &= key not in saved.keys

    # The master key.

    def step_rotate_the_master_key(self):
        master_key.rotate(self.cluster)
        if self.random.random() < 0.5:
            master_key.retire(self.cluster)

    def step_generate_a_master_key(self):
        self.cluster.run("master-key", "rotate", "--generate")
        master_key.retire(self.cluster)

    def step_protect_the_master_key(self):
        protections = ["hsm"] + self.random.choices(["hsm", "none"], k=2)
        for server, protection in zip(self.cluster.servers, protections):
            arguments = ["master-key", "protect", "--protection", protection]
            self.interrupt(server, *arguments, calls=12)
            self.cluster.run(*arguments, config=server.config)
        master_key.wait_until_files_are_read(self.cluster)

    def step_start_with_a_wrong_master_key(self):
        server = self.any_server()
        right = master_key.key_file(server).read_bytes()
        server.stop()
        master_key.use_own_file(server, master_key.new_key())
        server.start()

        operator = self.cluster.operator(server=server)
        wait_until(
            lambda: "master key" in operator.call(cluster_status={}).cluster_status.problem,
            f"server {server.name} reports its master key",
        )

        server.stop()
        master_key.key_file(server).write_bytes(right)
        server.start()

    # HSMs.

    def step_rotate_the_key_set(self):
        """Sometimes retires too early, or takes a backup while the keys are being rewrapped."""
        sponsor = self.any_server()
        number = keyset.begin_rotation(self.cluster, sponsor)

        for server in self.cluster.servers:
            if self.random.random() < 0.3:
                self.step_try_to_retire()
            if server is not sponsor:
                keyset.join(self.cluster, sponsor, server)

        if self.random.random() < 0.5:
            self.step_backup()
        keyset.wait_until_moved(self.cluster, sponsor, number)

    def step_try_to_retire(self):
        before = keyset.labels(self.cluster.servers[0])
        self.attempt("hsm", "retire", "--yes")

        if keyset.labels(self.cluster.servers[0]) != before:
            self.steps.append("(retired)")
            for saved in self.backups:
                saved.must_verify &= saved is self.last_backup

    def step_backup_and_retire(self):
        self.step_backup()
        self.step_try_to_retire()

    def step_init_again(self):
        config = self.any_server().config
        self.attempt("hsm", "init", config=config)
        self.attempt("cluster", "init", config=config)

    def step_remove_orphans(self):
        hsm_objects.remove_orphans(self.cluster, self.any_server())

    # Servers.

    def step_kill_servers(self):
        servers = self.cluster.servers
        killed = self.random.sample(servers, self.random.randint(1, len(servers)))
        for server in killed:
            server.kill()
        for server in killed:
            server.start()

    def step_replace_a_server(self):
        if len(self.cluster.servers) >= 3:
            members.replace(self.cluster, self.any_server())

    def step_recover(self):
        survivor = self.any_server()
        backup.recover(self.cluster, survivor)
        for server in self.cluster.servers:
            if server is not survivor:
                members.add_again(self.cluster, server)

    # Backups.

    def step_backup(self):
        key_files = {s: master_key.key_file(s).read_bytes() for s in self.cluster.servers}
        file = backup.take_backup(self.cluster)
        self.last_backup = SavedState(file, list(self.keys), key_files)
        self.backups.append(self.last_backup)

    def step_restore(self):
        """Goes back to any backup. A new one keeps the present keys for a later restore."""
        saved = self.random.choice(self.backups)
        self.step_backup()
        self.restore_if_it_verifies(saved)

    def restore_if_it_verifies(self, saved):
        old_key = self.cluster.directory / "old-master.key"
        verifier = self.any_server()
        old_key.touch(mode=0o600)
        old_key.write_bytes(saved.key_files[verifier])
        verified = backup.verify(self.cluster, saved.file, "--master-key", old_key, server=verifier)
        if verified.returncode != 0:
            if saved.must_verify:
                raise AssertionError(f"a backup does not verify:\n{verified.stderr}")
            self.steps.append("(does not verify)")
            return

        for server in self.cluster.servers:
            backup.wipe(server)
            master_key.key_file(server).write_bytes(saved.key_files[server])

        arguments = ["restore", saved.file.path, "--yes"]
        for server in self.cluster.servers:
            self.interrupt(server, *arguments, stdin=saved.file.shares)
            self.cluster.run(*arguments, config=server.config, stdin=saved.file.shares)

        self.cluster.start()
        self.keys = list(saved.keys)
        self.last_backup = saved
        self.check_keys()


class RandomSequences(ClusterTest):
    def run_sequence(self, mode, seed, length):
        """SoftHSMv2 does not clone keys, so native mode has one server."""
        seed = int(os.environ.get("SEED", seed))
        is_native = mode == "native"
        size = 1 if is_native else 3
        cluster = self.start_cluster(size, hsm=True, sections=f"[hsm]\nmode = {mode}\n")
        for server in cluster.servers:
            master_key.use_own_file(server)
        cluster.restart()
        cluster.apply_policy(TEST_POLICY)
        sequence = Sequence(cluster, seed, is_native)

        try:
            sequence.run(int(os.environ.get("STEPS", length)))
        except Exception as error:
            raise AssertionError(f"SEED={seed}, steps: {', '.join(sequence.steps)}") from error

    def test_wrap_mode(self):
        self.run_sequence("wrap", seed=1, length=19)

    def test_native_mode(self):
        self.run_sequence("native", seed=2, length=19)

    @pytest.mark.minutes
    def test_wrap_mode_with_a_new_seed(self):
        self.run_sequence("wrap", seed=random.getrandbits(32), length=80)

    @pytest.mark.minutes
    def test_native_mode_with_a_new_seed(self):
        self.run_sequence("native", seed=random.getrandbits(32), length=80)
