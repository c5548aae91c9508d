# SPDX-License-Identifier: Apache-2.0
"""Who does the work of a row: a cluster of keymoot, or a peer."""

import contextlib
import copy
import functools
import glob
import itertools
import os
import re
import signal
import socket
import ssl
import subprocess
import tempfile
import time
from importlib import metadata
from pathlib import Path

from fixture import BUILD, SO_PIN, TEST_POLICY, USER_PIN, wait_until
from fixture.agent import Agent, VaultApi
from fixture.cluster import BASE_PORT, Cluster
from fixture.environment import SOURCE
from fixture.forwarder import Forwarder
from fixture.kmip import Gateway
from fixture.process import descendants

BENCH = BUILD / "tests/bench/keymoot-bench"
DEFAULTS = {"initial_election_ms": 1500, "handshake_ms": 5000}  # which the fixture would change
IDENTITIES = "client/app", "operator/ops", "officer/officer", "auditor/auditor"

# While round trips are counted, a slow link must not cause a second attempt.
PATIENT = "timeout_ms = 120000\nattempt_timeout_ms = 60000\n"

QUIET_CORES = 0.2
QUIET_S = 0.1


class Stage(contextlib.ExitStack):
    """Starts each side on first use, and stops them all at its end. For the fixtures, it takes the
    place of a test."""

    addCleanup = contextlib.ExitStack.callback
    enterContext = contextlib.ExitStack.enter_context

    def __init__(self, outer=None):
        super().__init__()
        self.outer = outer
        self.sides = {}

    def launch(self, kind, build):
        """Returns the side, which may not be ready yet. Several clusters can then hold their first
        elections at the same time."""
        if kind.is_kept and self.outer:
            return self.outer.launch(kind, build)
        if (kind, build) not in self.sides:
            self.sides[kind, build] = kind(self, build)
        return self.sides[kind, build]

    def side(self, kind, build=BUILD):
        side = self.launch(kind, build)
        if not side.is_ready:
            side.finish_start()
            side.is_ready = True
        return side

    def __exit__(self, *exception):
        if exception[0]:
            return super().__exit__(*exception)
        with contextlib.redirect_stdout(None):  # the logs are of interest only after a failure
            return super().__exit__(*exception)


@functools.cache
def _process_tree(process):
    return [process.pid, *(pid for pid, _ in descendants(process.pid))]


def _is_listening(address):
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


class Side:
    name = None
    programs = ()  # without these, the side is left out
    is_kept = False  # whether it starts so slowly that all sections share it
    defers_work = False  # whether its servers go on working for a moment after a load

    def __init__(self, stage, build):
        self.stage = stage
        self.build = build
        self.directory = Path(stage.enterContext(tempfile.TemporaryDirectory(prefix="keymoot.")))
        self.is_ready = False
        self.processes = []  # its servers, whose processor time counts
        self.links = []  # the forwarders that count its round trips
        self.contents = {}  # see contents.py
        self.environment = os.environ | {
            "KEYMOOT_CONTEXT_DIR": "",
            "KEYMOOT_TOKEN": "shared",
            "KEYMOOT_PIN": USER_PIN.decode(),
            "KEYMOOT_BUILD": str(BUILD),
            "SOURCE": str(SOURCE),
        }

    def finish_start(self):
        pass

    def shell(self, line):
        """Like run(), for lines of bash."""
        return self.run("bash", "-eo", "pipefail", "-c", line)

    def run(self, *command):
        """Returns the output. Raises an AssertionError if the command fails."""
        options = {"cwd": self.directory, "env": self.environment, "stdin": subprocess.DEVNULL}
        process = subprocess.run(command, capture_output=True, **options)
        assert process.returncode == 0, process.stderr.decode() or f"status {process.returncode}"
        return process.stdout

    def start_server(self, command, environment, is_ready):
        """Returns the process, once is_ready() is true. Its children end with it."""
        with open(self.directory / "log", "ab") as log:
            options = {"stdout": log, "stderr": log, "process_group": 0}
            command = ["setpriv", "--pdeathsig", "KILL", *command]
            process = subprocess.Popen(command, env=environment, **options)

        @self.stage.addCleanup
        def stop():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

        wait_until(lambda: process.poll() is not None or is_ready(), f"{self.name} has started")
        assert process.poll() is None, (self.directory / "log").read_text()
        return process

    def reserve_host(self):
        """Returns a loopback address that nobody else uses."""
        return self.stage.enterContext(contextlib.closing(Cluster(1))).servers[0].address[0]

    def make_certificate(self, host):
        """Writes key.pem and the self-signed ca.pem, which suits a server and a client."""
        self.run(
            *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"),
            *("-noenc", "-subj", "/CN=bench", "-addext", f"subjectAltName=IP:{host}"),
            *("-addext", "extendedKeyUsage=serverAuth,clientAuth"),
            *("-keyout", "key.pem", "-out", "ca.pem"),
        )

    def bench_command(self, *options):
        login = "--token", "shared", "--pin", USER_PIN.decode()
        return [BENCH, "--module", self.environment["MODULE"], *login, *map(str, options)]

    def cpu_s(self, processes=None):
        """/proc counts in steps of 10 ms, so this reads the clocks of clock_getcpuclockid(3)."""
        trees = map(_process_tree, processes or self.processes)
        return sum(time.clock_gettime(~pid << 3 | 2) for tree in trees for pid in tree)

    def settle(self, seconds):
        """Waits for the deferred work, so that it does not slow down the next side."""

        def is_quiet():
            before = self.cpu_s()
            time.sleep(QUIET_S)
            return self.cpu_s() - before < QUIET_CORES * QUIET_S

        if self.defers_work:
            time.sleep(max(seconds - QUIET_S, 0))
            wait_until(is_quiet, "the servers are quiet")


class Keymoot(Side):
    """Three servers with the default settings, and clients in the leader's zone."""

    name = "keymoot"
    defers_work = True  # servers copy their audit logs once a second
    has_hsm = False

    def __init__(self, stage, build):
        super().__init__(stage, build)
        source = build.parent if (build.parent / "contrib/cluster.sh").exists() else SOURCE
        self.cluster = stage.enterContext(contextlib.closing(Cluster(3, build, source=source)))
        self.cluster.configure(self.has_hsm, DEFAULTS, "")
        for server in self.cluster.servers:
            server.start()
            self.processes.append(server.process)

        self.ports = itertools.count(BASE_PORT + 80)
        self.environment["PATH"] = f"{build}:{os.environ['PATH']}"
        self.environment["MODULE"] = str(build / ".libs/keymoot-pkcs11.so")
        self.environment["CLUSTER"] = str(self.cluster.directory)

    def finish_start(self):
        for server in self.cluster.servers:
            self.cluster.operator(server=server).list_tokens()
        self.user = self.cluster.new_token()
        self.configure(self.cluster.leader())
        self.run(*self.bench_command("--setup"))

    def configure(self, nearest):
        """Writes $CONFIGS/ROLE.conf, for clients in the zone of the server `nearest`."""
        configs = Path(tempfile.mkdtemp(dir=self.directory))
        self.nearest = nearest
        self.environment = self.environment | {
            "CONFIGS": str(configs),
            "KEYMOOT_CONF": str(configs / "client.conf"),
        }

        for identity in IDENTITIES:
            text = self.cluster.config(identity).read_text()
            text = re.sub(r"(?m)^zone = .*", f"zone = {nearest.name}", text)
            for link in self.links:
                text = text.replace("%s:%d" % link.target, "%s:%d" % link.server_address)
            text = PATIENT + text if self.links else text
            (configs / f"{identity.partition('/')[0]}.conf").write_text(text)

    def other_clients(self, nearest, links=()):
        """The same cluster, as clients with another configuration see it."""
        other = copy.copy(self)
        other.links = links
        for name in "api", "kmip", "counted":
            vars(other).pop(name, None)
        other.configure(nearest)
        return other

    @functools.cached_property
    def counted(self):
        servers = self.cluster.servers
        links = [self.stage.enterContext(Forwarder(self.cluster, server)) for server in servers]
        return self.other_clients(self.nearest, links)

    @functools.cached_property
    def api(self):
        agent = Agent(self.stage, self.cluster, self.environment["KEYMOOT_CONF"], "shared")
        agent.address = (agent.address[0], next(self.ports))
        agent.program = [self.build / "keymoot", "agent"]
        mounts = "--mount", "secret=shared", "--mount", "transit=shared"
        self.processes.append(agent.start(options=mounts).process)
        return agent

    @functools.cached_property
    def kmip(self):
        """The gateway's address, and the directory with a client's files."""
        self.cluster.apply_policy(TEST_POLICY)
        config, port = self.environment["KEYMOOT_CONF"], next(self.ports)
        gateway = Gateway(self.stage, self.cluster, "shared", config, port)
        gateway.program = [self.build / "keymoot", "agent"]
        self.processes.append(gateway.start().process)
        return gateway.address, gateway.add_client(f"bench-{port}", "bench")


class OnHsm(Keymoot):
    name = "on SoftHSMv2"
    programs = ("softhsm2-util",)
    has_hsm = True


class Follower(Keymoot):
    name = "follower"

    def __new__(cls, stage, build):
        side = stage.side(Keymoot, build)
        return side.other_clients(next(s for s in side.cluster.servers if s is not side.nearest))


class Leader(Keymoot):
    name = "leader"

    def __new__(cls, stage, build):
        return stage.side(Keymoot, build)


class SoftHsm(Side):
    name = "SoftHSMv2"
    programs = ("softhsm2-util",)

    def __init__(self, stage, build):
        super().__init__(stage, build)
        script = '. "$SOURCE/contrib/cluster.sh"; cluster_softhsm_conf "$PWD/tokens" >softhsm2.conf'
        library = self.shell(f"{script}; cluster_softhsm_library")
        self.environment["MODULE"] = library.decode().strip()
        self.environment["SOFTHSM2_CONF"] = str(self.directory / "softhsm2.conf")

        pins = "--pin", USER_PIN, "--so-pin", SO_PIN
        self.run("softhsm2-util", "--init-token", "--free", "--label", "shared", *pins)
        self.run(*self.bench_command("--setup"))


class P11Kit(SoftHsm):
    """SoftHSMv2 in another process."""

    name = "p11-kit"
    programs = ("softhsm2-util", "p11-kit")

    def __init__(self, stage, build):
        super().__init__(stage, build)
        path = self.directory / "socket"
        command = ["p11-kit", "server", "--provider", self.environment["MODULE"], "-n", path]
        self.start_server([*command, "-f", "pkcs11:token=shared"], self.environment, path.exists)

        (self.environment["MODULE"],) = glob.glob("/usr/lib/*/pkcs11/p11-kit-client.so")
        self.environment["P11_KIT_SERVER_ADDRESS"] = f"unix:path={path}"


def tool(program):
    """A kind of side that only runs commands."""
    return type(program, (Side,), {"name": program, "programs": (program,)})


VAULT_CONF = """
api_addr = "https://{host}:{port}"
cluster_addr = "https://{host}:{peer_port}"
disable_mlock = true
storage "raft" {{
    path = "{directory}/{port}"
    node_id = "{port}"
    autopilot_reconcile_interval = "1s"
    autopilot_update_interval = "500ms"
}}
listener "tcp" {{
    address = "{host}:{port}"
    cluster_address = "{host}:{peer_port}"
    tls_cert_file = "{directory}/ca.pem"
    tls_key_file = "{directory}/key.pem"
}}
"""

VAULT_POLICY = """
path "transit/*" { capabilities = ["create", "read", "update", "list"] }
path "secret/*" { capabilities = ["create", "read", "update", "list"] }
"""


class _VaultServer(VaultApi):
    def __init__(self, directory, address):
        self.directory = directory
        self.address = address
        self.token = ""

    def connect(self):
        context = ssl.create_default_context(cafile=self.directory / "ca.pem")
        return context.wrap_socket(super().connect(), server_hostname=self.address[0])

    def url(self):
        return "https://%s:%d" % self.address

    def bearer_token(self):
        return self.token

    def post(self, path, **body):
        response = self.request("POST", path, body)
        assert response.status in (200, 204), f"{path}: {response}"
        return response.body


class Vault(Side):
    """As keymoot has it: three servers with integrated storage, TLS, an audit log, and a token with
    a policy. Requests go straight to the active server."""

    name = "Vault"
    programs = ("vault",)
    is_kept = True

    def __init__(self, stage, build):
        super().__init__(stage, build)
        host = self.reserve_host()
        self.make_certificate(host)
        self.api, *self.others = [self.start_member(host, BASE_PORT + i) for i in (1, 2, 3)]

        secrets = self.api.post("sys/init", secret_shares=1, secret_threshold=1)
        self.api.token = secrets["root_token"]
        (self.unseal_key,) = secrets["keys"]
        self.api.post("sys/unseal", key=self.unseal_key)

    def finish_start(self):
        self.form_cluster()

        api = self.api
        api.post("sys/audit/file", type="file", options={"file_path": f"{self.directory}/audit"})
        api.post("sys/mounts/transit", type="transit")
        api.post("sys/mounts/secret", type="kv", options={"version": "2"})
        wait_until(lambda: api.status("GET", "secret/data/a") == 404, "the engine is ready")
        api.post("sys/policies/acl/bench", policy=VAULT_POLICY)
        api.token = api.post("auth/token/create", policies=["bench"])["auth"]["client_token"]

    def start_member(self, host, port):
        (self.directory / str(port)).mkdir()
        conf = self.directory / f"{port}.hcl"
        fields = {"host": host, "port": port, "peer_port": port + 50, "directory": self.directory}
        conf.write_text(VAULT_CONF.format(**fields))

        # The user's VAULT_* variables would override the file.
        environment = {"PATH": os.environ["PATH"], "HOME": self.directory}
        command = ["vault", "server", "-config", conf]
        process = self.start_server(command, environment, lambda: _is_listening((host, port)))
        self.processes.append(process)
        return _VaultServer(self.directory, (host, port))

    def form_cluster(self):
        api = self.api
        wait_until(lambda: api.status("GET", "sys/health") == 200, "Vault is active")
        api.post("sys/storage/raft/autopilot/configuration", server_stabilization_time="1s")

        ca = (self.directory / "ca.pem").read_text()
        for server in self.others:
            server.post("sys/storage/raft/join", leader_api_addr=api.url(), leader_ca_cert=ca)
            server.post("sys/unseal", key=self.unseal_key)

        def count_voters():
            members = api.data("GET", "sys/storage/raft/configuration")["config"]["servers"]
            return sum(member["voter"] for member in members)

        wait_until(lambda: count_voters() == 3, "Vault has three voters")


PYKMIP_CONF = """[server]
hostname = {host}
port = {port}
certificate_path = {directory}/ca.pem
key_path = {directory}/key.pem
ca_path = {directory}/ca.pem
auth_suite = TLS1.2
policy_path = {directory}/policies
database_path = {directory}/keys.sqlite
logging_level = WARNING
"""


def _has_sqlalchemy_1():
    with contextlib.suppress(metadata.PackageNotFoundError):
        return metadata.version("SQLAlchemy").startswith("1.")


class PyKmip(Side):
    """One process with an SQLite file, and with neither copies nor an audit log."""

    name = "PyKMIP"

    # With Debian 13's SQLAlchemy 2, the server runs out of database connections.
    programs = ("pykmip-server",) if _has_sqlalchemy_1() else ("Debian 12's pykmip-server",)

    def __init__(self, stage, build):
        super().__init__(stage, build)
        host, port = address = self.reserve_host(), BASE_PORT + 1
        self.make_certificate(host)
        self.shell("mkdir policies && cat ca.pem key.pem >client.pem")
        conf = self.directory / "server.conf"
        conf.write_text(PYKMIP_CONF.format(host=host, port=port, directory=self.directory))

        command = ["pykmip-server", "-f", conf, "-l", self.directory / "log"]
        self.start_server(command, os.environ, lambda: _is_listening(address))
        self.kmip = address, self.directory
