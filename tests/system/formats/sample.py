# SPDX-License-Identifier: Apache-2.0
"""What the writer and the readers of the samples share.

Each sample was written on a fixed day in the past, and the programs that read it have their clocks
set to that day. Its certificates, approvals and waiting periods therefore never end. Its keys and
PINs protect nothing.
"""

import contextlib
import datetime
import hashlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import grpc

from fixture import GCM, USER_PIN, attribute, keyset, made, mechanism, outcome
from fixture.agent import Agent
from fixture.clock import HOUR, Clock
from fixture.cluster import Cluster
from fixture.environment import BUILD, SOURCE, TIMEOUT_S
from fixture.kmip import Gateway
from fixture.messages import load_messages
from fixture.ttlv import KmipClient

RELEASES = Path(__file__).parent / "releases"

WRITTEN_AT = datetime.datetime(2015, 6, 1, tzinfo=datetime.timezone.utc).timestamp()
READ_AT = WRITTEN_AT + HOUR / 2  # well before the invitations expire

# The contents exist twice, under these names: in the snapshot, and in the log entries after it.
PARTS = ("snapshot", "log")

# More than one chunk of an encrypted file.
PLAINTEXT = "".join(f"line {number}\n" for number in range(6700))
CONTEXT = "the sample's context"

SHORT_TEXT = b"32 bytes, like a Kubernetes seed"
CUSTODIANS = ("alice", "bob")  # with an EC and an RSA key
KEY_FILES = ("master.key", "a.key")  # an HSM or a TPM can encrypt these

TOKEN_FIELDS = "slot label serial objects user_pin so_pin instance consistency owner"
KEY_FIELDS = "token label class algorithm version id state since backend object fingerprint"
SECRET_FIELDS = "version state current created creator"
POLICY_FIELDS = "version state applied author sha256"
IDENTITY_FIELDS = "issuer identity state key serial expires invited_by revoked_by revoked reason"
APPROVAL_FIELDS = "id state votes_missing requester requested expires source change"
TRASH_FIELDS = "token label class version destroyed_at destroyed_by object with_token"
ALERT_FIELDS = "id rule kind identity blocked count first last source operation"

ADVICE = """\
This build cannot read a sample in tests/system/formats/releases as it was written. Users have such
files, so fix the reader; never change or replace a release's sample."""

X509_V_FLAG_NO_CHECK_TIME = 0x200000


class SampleCluster(Cluster):
    def _tls_context(self, identity):
        # The clock of the test itself is not set back.
        context = super()._tls_context(identity)
        context.verify_flags |= X509_V_FLAG_NO_CHECK_TIME
        return context

    def addCleanup(self, function):
        """Lets the cluster own agents, as a test would."""
        self._cleanup.callback(function)

    def placeholders(self):
        """The values in configuration files that depend on the machine or the run."""
        (server,) = self.servers
        library = re.search(r"\S+/libsofthsm2.so", server.config.read_text())[0]
        return {"@DIR@": str(self.directory), "@HOST@": server.address[0], "@LIBRARY@": library}

    def run_as(self, identity, *arguments, **options):
        return self.run(*arguments, config=self.config(identity), **options)

    def officer_json(self, *arguments):
        return json.loads(self.run_as("officer/officer", *arguments, "--json"))

    def run_as_owner(self, token, *arguments, **options):
        """Runs a command in a token, with its user PIN."""
        pin_file = self.directory / "user.pin"
        pin_file.touch(0o600)
        pin_file.write_bytes(USER_PIN)
        login = ["--token", token, "--pin-file", pin_file]
        return self.run_as("client/app", *arguments, *login, **options)

    def log_in(self, label):
        client = self.connect()
        (client.token,) = [token for token in client.list_tokens().tokens if token.label == label]
        return client.login()


@contextlib.contextmanager
def advice_on_failure():
    try:
        yield
    except Exception as error:
        error.add_note(ADVICE)
        raise


@contextlib.contextmanager
def clock_set_to(timestamp):
    """Sets the clock of all programs that are started in this context. Yields the Clock."""
    with tempfile.TemporaryDirectory(prefix="keymoot-test.") as directory:
        programs = SimpleNamespace(directory=Path(directory), environment={})
        clock = Clock(programs)
        clock.set_offset(timestamp - time.time())
        with mock.patch.dict(os.environ, programs.environment):
            yield clock


@contextlib.contextmanager
def new_cluster(**settings):
    """One server with a SoftHSMv2 token, not yet started."""
    with contextlib.closing(SampleCluster(1)) as cluster:
        cluster.configure(hsm=True, settings=settings, sections="")
        yield cluster


def install(source, target):
    """Replaces a directory by a private copy of another. Git does not keep the modes of files."""
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(0o700)
    for path in source.iterdir():
        if path.is_dir():
            install(path, target / path.name)
        else:
            (target / path.name).touch(0o600)
            (target / path.name).write_bytes(path.read_bytes())


def checksums(directory):
    """Returns the text of the SHA256SUMS of a sample, or of its sites, which have their own."""
    others = {directory / "SHA256SUMS", *directory.glob("sites/**/*")}
    paths = sorted(set(filter(Path.is_file, directory.rglob("*"))) - others)
    sums = {path: hashlib.sha256(path.read_bytes()).hexdigest() for path in paths}
    return "".join(f"{sums[path]}  {path.relative_to(directory)}\n" for path in paths)


def store(source, target):
    """Copies the files of a new sample with the modes of a checkout, and adds their checksums."""
    for path in filter(Path.is_file, source.rglob("*")):
        copy = target / path.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)

    (target / "SHA256SUMS").write_text(checksums(target))


def start_agent(cluster):
    """Serves the token "apps" with Vault's API, and to Kubernetes."""
    agent = Agent(cluster, cluster, token="apps")
    return agent.start(options=["--kms-key", "etcd", "--kms-socket", agent.directory / "socket"])


def call_kms(agent, method, **fields):
    kms = load_messages(SOURCE / "agent/kms/kms.proto")
    request = getattr(kms, f"{method}Request")(**fields).SerializeToString()

    with grpc.insecure_channel(f"unix:{agent.directory}/socket") as channel:
        response = channel.unary_unary(f"/v2.KeyManagementService/{method}")(request, TIMEOUT_S)
    return getattr(kms, f"{method}Response").FromString(response)


def start_gateway(cluster):
    return Gateway(cluster, cluster, token="databases").start()


def connect_kmip(gateway, directory):
    return KmipClient(gateway.address, directory, verify_flags=X509_V_FLAG_NO_CHECK_TIME)


def new_hsm(cluster):
    """Returns an HSM without keys, and its server.conf."""
    hsm = keyset.make_spare(cluster)
    hsm.name = "spare"
    keyset.empty_token(hsm)
    return hsm


def token_directory(server):
    (path,) = (server.directory / "hsm/tokens").iterdir()
    return path


def keymoot(*arguments):
    """Runs a command that takes no --config. Returns the CompletedProcess."""
    command = [BUILD / "keymoot", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)


def _signing_key(cluster, token, label):
    """Has a stored key sign a request, and returns the public key that verifies the signature."""
    request = cluster.run_as_owner(token, "key", "csr", "--label", label, "--subject", "/CN=sample")
    command = ["openssl", "req", "-verify", "-noout", "-pubkey"]
    process = subprocess.run(command, input=request, capture_output=True, text=True, check=True)

    # OpenSSL 3.0 exits with 0 even if the signature is wrong, and 3.5 reports on standard output.
    output = process.stdout + process.stderr
    if "verify OK" not in output:
        raise AssertionError(f"the signature by {label} in {token} is wrong: {output}")
    return re.search(r"(?s)-----BEGIN.*KEY-----", output)[0].splitlines()


def _answer(reply):
    if outcome(reply) != "OK":
        return outcome(reply)
    return reply.use.data.hex()


def _use_keys(cluster, part):
    """The results of deterministic operations with the keys and secrets of one part."""
    user = cluster.log_in(part)
    user.as_so()
    hsm_user = cluster.log_in(f"{part}-hsm")

    def find(client, label):
        return made(client.find(LABEL=label))

    results = {}
    for label in ("rsa-2048", "ec-p256", "ed25519"):
        results[label] = _signing_key(cluster, part, label)
    results["ec-p256 in the HSM"] = _signing_key(cluster, f"{part}-hsm", "ec-p256")

    results["aes in the HSM"] = _answer(hsm_user.encrypt(find(hsm_user, b"aes")))
    results["hmac"] = _answer(user.sign(find(user, b"hmac"), mechanism("SHA256_HMAC")))
    results["files"] = _answer(user.encrypt(find(user, b"files"), GCM))
    results["suspended"] = _answer(user.encrypt(find(user, b"suspended")))
    results["restricted"] = _answer(user.encrypt(find(user, b"restricted")))

    data = made(user.get(find(user, b"data")))
    results["data"] = attribute(data, "VALUE").decode()

    for version in ("1", "2"):
        arguments = ["secret", "get", "db/password", "--version", version]
        results[f"secret {version}"] = cluster.run_as_owner(part, *arguments)
    return results


def _list(cluster, command, member, fields):
    """One line for each entry. Leaving out the names lets the JSON output of commands change."""
    entries = cluster.officer_json(*command.split())[member]
    entries += [covered for entry in entries for covered in entry.get("covers", [])]
    return sorted(" | ".join(str(entry[name]) for name in fields.split()) for entry in entries)


def describe(cluster, parts):
    """What users can see of the contents of the cluster. Its steps change none of that."""
    contents = {
        "tokens": _list(cluster, "token list", "tokens", TOKEN_FIELDS),
        "pin failures": _list(cluster, "token list", "pin_failures", "token identity pin failed"),
        "policy": cluster.officer_json("policy", "show")["policy"].splitlines(),
        "policies": _list(cluster, "policy history", "policies", POLICY_FIELDS),
        "approvals": _list(cluster, "approval list --all", "approvals", APPROVAL_FIELDS),
        "alerts": _list(cluster, "alerts list", "alerts", ALERT_FIELDS),
    }

    # The cluster records the certificates of the offline CA at some time after their first use.
    identities = _list(cluster, "identity list", "identities", IDENTITY_FIELDS)
    contents["identities"] = [line for line in identities if not line.startswith("ca |")]

    # A restore, or a jump of the clock, postpones the erasure of a key within its day.
    keys = _list(cluster, "key list --versions", "keys", KEY_FIELDS)
    contents["keys"] = [re.sub(r"(erased at [\d-]+)T\S+", r"\1", line) for line in keys]

    # Leave out the many objects of add_deferred_work.
    trash = _list(cluster, "key list --destroyed", "destroyed", TRASH_FIELDS)
    contents["trash"] = [line for line in trash if not line.startswith("erased-")]

    for part in parts:
        history = f"secret history db/password --token {part}"
        contents[f"secret in {part}"] = _list(cluster, history, "versions", SECRET_FIELDS)
        contents[f"results in {part}"] = _use_keys(cluster, part)
    return contents
