# SPDX-License-Identifier: Apache-2.0
"""Random sequences of rotations, rewraps and backups, in which the only server is destroyed.

The cluster is then restored from only what `backup create` has named. Data must survive if
keymoot called its key backed up, and a rewrap must never make data lose that property. With the
starter policy and no options, all data must survive once its key has been in one backup.

A failure prints its seed and steps. To run one seed, optionally with another number of steps:

    SEED=7 STEPS=50 tests/run admin -k random_disasters
"""

import json
import os
import random
import re
import shutil
import subprocess
import uuid
from dataclasses import dataclass

import grpc
import pytest

from fixture import BUILD, USER_PIN, ClusterTest, backup, ck, keyset, made, master_key
from fixture import members, require_ok, wait_until
from fixture.agent import Agent, encode, write_private
from fixture.environment import SOURCE, TIMEOUT_S
from fixture.kmip import Gateway
from fixture.kmip_case import decrypt, encrypt
from fixture.kms import KmsAgent, with_kms
from fixture.messages import load_messages
from fixture.remedy import advised
from fixture.ttlv import KmipClient

kms = load_messages(SOURCE / "agent/kms/kms.proto")

TEXT = os.urandom(32)
TOKENS = {"builtin": "plain", "hsm": "shared"}
POLICY = """\
format: 1
tokens:
  - {token: plain, backend: builtin}
classes:
  careful: {label: careful, rotation: {mode: versioned, backup_first: true}}
rules:
  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}
  - {id: own-tokens, who: client/app, allow: [all, relay], owner_only: true}
  - {id: kmip-namespaces, who: kmip/*, allow: all}
"""


@dataclass
class Data:
    """Something that an application has stored."""

    front_end: object
    stored: object
    version: int
    must_survive: bool = False


class FrontEnd:
    """Encrypts TEXT with the key `label` of `token`. encrypt() and rewrap() return the ciphertext
    and the key's version; rewrap() returns None if it was refused."""

    can_rotate = True

    def __init__(self, site, token, label):
        self.site, self.token, self.label = site, token, label

    def __repr__(self):
        return f"{type(self).__name__}({self.token}/{self.label})"

    def create_key(self):
        self.site.application(self.token, "key", "create", self.label)

    def rotate(self):
        self.site.rotate(self.token, self.label)

    def rewrap(self, stored):
        return None


class Module(FrontEnd):
    can_rotate = False

    def create_key(self):
        self.site.login(self.token).generate_aes(LABEL=self.label.encode())

    def encrypt(self):
        user = self.site.login(self.token)
        key = made(user.find(CLASS=ck.CKO_SECRET_KEY, LABEL=self.label.encode()))
        return require_ok(user.encrypt(key)).use.data, 1

    def check(self, stored):
        assert self.encrypt()[0] == stored


class Files(FrontEnd):
    def version_of(self, path):
        command = [BUILD / "keymoot", "inspect", "--json", path]
        return path, json.loads(subprocess.check_output(command))["files"][0]["version"]

    def encrypt(self):
        path = self.site.cluster.directory / uuid.uuid4().hex
        arguments = ["encrypt", "--key", self.label, "--out", path]
        self.site.application(self.token, *arguments, stdin=TEXT.hex())
        return self.version_of(path)

    def rewrap(self, path):
        return self.version_of(path) if self.site.attempt(self.token, "rewrap", path) else None

    def check(self, path):
        assert self.site.application(self.token, "decrypt", path) == TEXT.hex()


class Transit(FrontEnd):
    def post(self, operation, **body):
        path = f"{self.token}/{operation}/{self.label}"
        return self.site.agents[self.token].request("POST", path, body)

    def result_of(self, response):
        assert response.status == 200, response
        return response.body["data"]["ciphertext"], response.body["data"]["key_version"]

    def encrypt(self):
        return self.result_of(self.post("encrypt", plaintext=encode(TEXT)))

    def rewrap(self, ciphertext):
        response = self.post("rewrap", ciphertext=ciphertext)
        return None if "not backed up" in str(response.body) else self.result_of(response)

    def check(self, ciphertext):
        response = self.post("decrypt", ciphertext=ciphertext)
        assert response.body.get("data") == {"plaintext": encode(TEXT)}, response


class Kubernetes(FrontEnd):
    """The API server rewraps by itself, whenever the plugin reports another version."""

    def create_key(self):
        """The guide's commands have created it."""

    def rotate(self):
        officer = self.site.cluster.config("officer/officer")
        arguments = ["key", "rotate", self.label, "--token", self.token]
        self.site.cluster.keymoot(*arguments, config=officer)

    def call(self, method, request):
        options = [("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(f"unix:{self.site.plugin.socket}", options) as channel:
            send = channel.unary_unary(f"/v2.KeyManagementService/{method}")
            return send(request.SerializeToString(), TIMEOUT_S)

    def encrypt(self):
        reply = self.call("Encrypt", kms.EncryptRequest(plaintext=TEXT))
        stored = kms.EncryptResponse.FromString(reply)
        return stored, int(re.search(r":v(\d+):", stored.key_id)[1])

    def rewrap(self, stored):
        return self.encrypt()

    def check(self, stored):
        request = kms.DecryptRequest(ciphertext=stored.ciphertext, key_id=stored.key_id)
        assert kms.DecryptResponse.FromString(self.call("Decrypt", request)).plaintext == TEXT


class Kmip(FrontEnd):
    can_rotate = False

    def connect(self):
        return KmipClient(self.site.gateway.address, self.site.kmip_client)

    def create_key(self):
        before = self.site.keys().keys()
        with self.connect() as client:
            self.uid = client.create()
            client.call("ACTIVATE", self.uid)
        ((_, self.label, _),) = self.site.keys().keys() - before

    def encrypt(self):
        with self.connect() as client:
            return encrypt(client, self.uid, TEXT), 1

    def check(self, stored):
        with self.connect() as client:
            assert decrypt(client, stored) == TEXT


class Site:
    """A server with an HSM, its applications, and what is kept at another site."""

    has_hsm = True
    restore_options = ["--yes", "--protection", "none"]

    def __init__(self, test, seed):
        self.random = random.Random(seed)
        self.steps = []
        self.cluster = test.start_cluster(hsm=self.has_hsm, initial_election_ms=100)
        (self.server,) = self.cluster.servers
        master_key.use_own_file(self.server)
        self.cluster.restart()

        self.backups = self.cluster.directory / "backups"
        self.backups.mkdir()
        self.reports = {}  # what `backup create` has printed, by the backup's index
        self.counted_index = 0
        self.given_keys = [master_key.key_file(self.server).read_text()]
        self.spare = None
        self.custodian = self.cluster.directory / "pki/alice.crt"
        self.cluster.config("custodian/alice")
        self.apply_policy()

        self.start_applications(test)
        self.data = []
        self.step_backup_completely()

    def apply_policy(self, pins_custodian=False):
        # The plugin must be safe even without the safeguard of its guide.
        text = with_kms(POLICY).replace("90d, backup_first: true", "90d")
        if pins_custodian:
            key = members.tls_key(self.cluster, "alice").hex()
            text += f"custodians: {{quorum: 1, keys: {{custodian/alice: 'sha256:{key}'}}}}\n"
        self.cluster.apply_policy(text)

    def start_applications(self, test):
        self.pin_file = self.cluster.directory / "pin"
        write_private(self.pin_file, USER_PIN)
        self.tokens = {t: self.cluster.new_token(t).token for t in (*TOKENS.values(), "kmip")}

        self.agents = {token: Agent(test, self.cluster, token=token) for token in TOKENS.values()}
        for offset, agent in enumerate(self.agents.values()):
            agent.address = (agent.address[0], agent.address[1] - offset)
        self.plugin = KmsAgent(test, self.cluster)
        self.gateway = Gateway(test, self.cluster)
        self.kmip_client = self.gateway.add_client("db")
        self.daemons = [*self.agents.values(), self.plugin, self.gateway]
        for daemon in self.daemons:
            daemon.start()

        self.front_ends = [Kubernetes(self, "kubernetes", "etcd"), Kmip(self, "kmip", None)]
        for token, label in zip(TOKENS.values(), self.random.sample(["careful", "files"], 2)):
            kinds = (Module, "module"), (Files, label), (Transit, "transit")
            self.front_ends += [kind(self, token, name) for kind, name in kinds]
        for front_end in self.front_ends:
            front_end.create_key()

    def login(self, token):
        return self.cluster.connect(token=self.tokens[token]).login()

    def run_application(self, token, *arguments, stdin=""):
        options = ["--token", token, "--pin-file", self.pin_file]
        config = self.cluster.config("client/app")
        return self.cluster.keymoot(*arguments, *options, config=config, stdin=stdin)

    def application(self, *arguments, **options):
        process = self.run_application(*arguments, **options)
        assert process.returncode == 0, process.stderr
        return process.stdout

    def attempt(self, *arguments):
        """Runs a command that may have to wait for a backup. Returns whether it succeeded."""
        process = self.run_application(*arguments)
        assert process.returncode == 0 or "backup" in process.stderr, process.stderr
        return process.returncode == 0

    def rotate(self, token, label):
        self.attempt(token, "key", "rotate", label, "--mode", "versioned")

    def keys(self):
        """Whether each version is backed up, by its token, label and number."""
        officer = self.cluster.config("officer/officer")
        options = ["--versions", "--rotation", "--json"]
        listing = self.cluster.run("key", "list", *options, config=officer)
        rows = json.loads(listing)["keys"]
        return {(r["token"], r["label"], r["version"]): r["backed_up"] for r in rows}

    def note_what_is_backed_up(self):
        keys = self.keys()
        for data in self.data:
            data.must_survive |= keys[data.front_end.token, data.front_end.label, data.version]

    def run(self, length):
        """Takes all kinds of steps in a random order before it repeats any. The server may be lost
        after each, and is lost after the last."""
        kinds = [name for name in dir(self) if name.startswith("step_") and getattr(self, name)]
        plan = ["step_encrypt"]
        while len(plan) < length:
            plan += self.random.sample(kinds, len(kinds))

        for number, name in enumerate(plan[:length], start=1):
            self.steps.append(name)
            getattr(self, name)()
            if self.random.random() < 0.4 or number == length:
                self.steps.append("(lost)")
                self.lose_the_server()

    # Applications.

    def step_encrypt(self):
        self.data += [Data(each, *each.encrypt()) for each in self.front_ends]

    def step_rotate_and_rewrap(self):
        """The usual routine, sometimes with a backup in the middle."""
        self.note_what_is_backed_up()
        for front_end in self.front_ends:
            if front_end.can_rotate:
                front_end.rotate()
        if self.random.random() < 0.5:
            self.step_backup()
        self.step_rewrap()

    def step_rewrap(self):
        self.note_what_is_backed_up()
        for data in self.data[-16:]:
            if result := data.front_end.rewrap(data.stored):
                data.stored, data.version = result

    # The master key and the key set.

    def try_to_retire(self, kind):
        process = self.cluster.keymoot(kind, "retire", "--yes")
        assert process.returncode == 0 or "backup" in process.stderr, process.stderr

    def step_generate_a_master_key(self):
        """Then follows the careless way: a backup without the key, as if that were enough."""
        self.cluster.run("master-key", "rotate", "--generate")
        self.step_backup(with_master_key=False)
        self.try_to_retire("master-key")

    def step_install_a_master_key(self):
        self.given_keys.append(master_key.rotate(self.cluster))
        master_key.wait_until_files_are_read(self.cluster)
        self.try_to_retire("master-key")

    def step_rotate_the_key_set(self):
        keyset.rotate(self.cluster)
        self.step_backup()
        self.try_to_retire("hsm")

    # Backups.

    def step_backup(self, with_master_key=None):
        if with_master_key is None:
            with_master_key = self.random.random() < 0.5
        key_file = master_key.key_file(self.server) if with_master_key else ""
        way = self.random.choice(["printed", "custodians", "pinned", "timer"])
        self.steps.append(f"({way}{', with the key' * with_master_key})")

        if way == "timer":
            output = self.run_timer(key_file)
        else:
            self.apply_policy(pins_custodian=way == "pinned")
            shares = ["--shares", "1"] if way == "printed" else ["--custodians", self.custodian]
            path = self.backups / f"{uuid.uuid4().hex}.kmb"
            arguments = ["--out", path, "--quorum", "1", *shares]
            arguments += ["--master-key", key_file] if with_master_key else self.show_a_copy()
            output = self.cluster.run("backup", "create", *arguments)

        return self.note_report(output)

    def note_report(self, output):
        self.reports[int(re.search(r"taken: .*index (\d+)", output)[1])] = output
        return output

    def given_key(self, check):
        """Returns the master key with this check value if an operator was given it, or None."""
        return next((k for k in self.given_keys if master_key.check_value(k).hex() == check), None)

    def show_a_copy(self):
        """Returns the options for that, at random and if an operator has the current key."""
        key = self.given_key(master_key.status(self.cluster)["master_key"])
        if self.random.random() < 0.5 or not key:
            return []
        master_key.write_key(self.cluster.directory / "copy.key", key)
        return ["--master-key-copy", self.cluster.directory / "copy.key"]

    def run_timer(self, key_file):
        """It keeps only one backup, so it deletes all that it dares to."""
        config = self.cluster.directory / "operator.conf"
        settings = {"CONFIG": config, "CUSTODIANS": self.custodian, "MASTER_KEY": key_file}
        process = backup.run_timer(self.backups, KEEP=1, **settings)
        assert process.returncode == 0 or "no backup includes" in process.stderr, process.stderr
        return process.stdout

    def step_backup_completely(self):
        """Also brings the spare HSM up to date, and follows what `backup verify` prints there."""
        file = self.open_backup(self.step_backup(with_master_key=True))
        self.spare = keyset.make_spare(self.cluster)
        self.confirm_spare(file)
        assert self.cluster.status().keys_since_backup == 0

    def confirm_spare(self, file):
        key_file = master_key.key_file(self.server)
        options = ["--header-only", "--master-key", key_file]
        output = backup.verify(self.cluster, file, *options, server=self.spare).stdout
        self.cluster.run(*advised(output, "hsm confirm-spare"))

    def open_backup(self, report):
        """Finds the file of a report, which the timer may have renamed, and gets its shares."""
        stem = re.search(r"file: +.*/(.*)\.kmb", report)[1]
        (path,) = self.backups.glob(f"{stem}*")
        command = [BUILD / "keymoot", "backup", "share", path, "--key-file"]
        command += [self.custodian.with_suffix(".key")]
        shares = backup.printed_shares(report) or subprocess.check_output(command, text=True)
        return backup.Backup(path, shares)

    # The disaster.

    def lose_the_server(self):
        self.note_what_is_backed_up()

        # A restored cluster does not count its own backup unless it has proof of the master key,
        # and so may name an older one. An operator still takes the newest that has ever counted.
        self.counted_index = max(self.counted_index, self.cluster.status().backup_index)
        report = self.reports[self.counted_index]
        for daemon in self.daemons:
            daemon.stop()

        backup.wipe(self.server)
        for path in self.server.directory.glob("master.key*"):
            path.unlink()

        self.restore(report)
        for daemon in self.daemons:
            daemon.start()

        self.data = [data for data in self.data if data.must_survive]
        for data in self.data:
            self.steps.append(f"(checking {data.front_end}, version {data.version})")
            data.front_end.check(data.stored)
            self.steps.pop()

    def restore(self, report):
        assert "HSM key set:" in report
        shutil.rmtree(self.server.directory / "hsm/tokens")
        shutil.copytree(self.spare.directory / "hsm/tokens", self.server.directory / "hsm/tokens")

        file = self.restore_data(report)
        wait_until(lambda: self.cluster.status().hsm.state == "up", "the HSM is up")
        self.confirm_spare(file)  # the backup may be older than the confirmation

    def restore_data(self, report):
        key_file = master_key.key_file(self.server)
        options = ["--server-config", self.server.config, "--master-key", key_file]

        def run(file, *more):
            command = [BUILD / "keymoot", "restore", file.path, *options, *more]
            command += self.restore_options
            process = subprocess.run(command, input=file.shares, capture_output=True, text=True)
            assert process.returncode == 0, report + process.stderr

        if earlier := re.search(r"key backup: .*index (\d+)", report):
            run(self.open_backup(self.reports[int(earlier[1])]), "--master-key-only")
        elif "key copy:" in report:
            key = self.given_key(re.search(r"master key: +(\w+)", report)[1])
            assert key, f"no operator was given the master key of this backup:\n{report}"
            master_key.write_key(key_file, key)

        file = self.open_backup(report)
        run(file)
        self.cluster.start()
        return file


class SiteWithDefaults(Site):
    """It has no HSM, and gives its commands only the options that they require. Its policy is the
    starter policy, with what admits a KMIP gateway and Kubernetes' plugin."""

    has_hsm = False
    restore_options = ["--yes"]
    step_rotate_the_key_set = None

    def apply_policy(self):
        text = with_kms().replace("#- {id: own-gateways", "- {id: own-gateways")
        self.cluster.apply_policy(text.replace("90d, backup_first: true", "90d"))

    def rotate(self, token, label):
        self.application(token, "key", "rotate", label)

    def note_what_is_backed_up(self):
        for data in self.data:
            data.must_survive = True

    def step_backup(self, with_master_key=None):
        """--server-config stands for the usual place of server.conf."""
        path = self.backups / f"{uuid.uuid4().hex}.kmb"
        arguments = ["--out", path, "--quorum", "1", "--custodians", self.custodian]
        return self.note_report(
            self.cluster.run("backup", "create", *arguments, "--server-config", self.server.config)
        )

    def step_backup_completely(self):
        self.step_backup()
        assert self.cluster.status().keys_since_backup == 0

    def restore(self, report):
        self.restore_data(report)


class RandomDisasters(ClusterTest):
    def run_sequence(self, seed, length, kind=Site):
        seed = int(os.environ.get("SEED", seed))
        site = kind(self, seed)

        try:
            site.run(int(os.environ.get("STEPS", length)))
        except Exception as error:
            raise AssertionError(f"SEED={seed}, steps: {', '.join(site.steps)}") from error
        return site

    @pytest.mark.regression
    def test_what_was_called_backed_up_is_restored(self):
        """This seed notices the patch tests/protections/backup-spare-hsm."""
        self.run_sequence(seed=5, length=13)

    @pytest.mark.regression
    def test_with_the_starter_policy_and_no_options_all_data_survives(self):
        site = self.run_sequence(seed=5, length=8, kind=SiteWithDefaults)

        # Whatever the seed, the server is also lost before and after the backup of a new version.
        for backups in [], [site.step_backup]:
            for step in site.step_rotate_and_rewrap, *backups, site.step_encrypt:
                step()
            site.lose_the_server()
        self.assertGreater(max(data.version for data in site.data), 1)

    @pytest.mark.minutes
    def test_with_a_new_seed(self):
        self.run_sequence(seed=random.getrandbits(32), length=150)

    @pytest.mark.minutes
    def test_the_defaults_with_a_new_seed(self):
        self.run_sequence(seed=random.getrandbits(32), length=100, kind=SiteWithDefaults)
