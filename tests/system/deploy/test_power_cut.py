# SPDX-License-Identifier: Apache-2.0
"""Each documented service recovers without a person from a power cut, an outage and an upgrade.

Each row of RECIPES gets a host with systemd, Debian's packages and the recipe's settings (see
recipes.sh). All rows go through STEPS together, with one cluster.
"""

import dataclasses
import os
import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from fixture import conda
from fixture.environment import BUILD, SOURCE
from fixture.guide import host_steps
from fixture.kms import STARTER_POLICY, snippet

HERE = Path(__file__).parent
README = "../contrib/hosts/README.md"
PAGES = [
    README,
    "guides/kubernetes-secrets.md",
    "guides/mariadb.md",
    "guides/postgresql-volume.md",
    "guides/vault-clients.md",
    "reference/databases.md",
    "reference/kmip.md",
]
SERVERS = {"a": 1, "b": 2, "c": 3}
CORES = os.cpu_count()

# Longer than the 90 s that systemd allows for a start, and than any unit's start limit.
POWER_CUT_S = 120

# Only a failing test waits this long.
TIMEOUT_S = 300
COMMAND_TIMEOUT_S = 1200

REQUEST_TIMEOUT_S = 40
REQUESTS_IN_A_ROW = 5


@dataclasses.dataclass(frozen=True)
class Recipe:
    host: str  # at most 12 characters, because it is part of a network interface's name
    section: str  # of contrib/hosts/README.md, if it has one
    unit: str
    packages: str  # the ones that an upgrade reinstalls
    tools: str = ""  # further packages
    token: str = ""  # default: the host's name
    functions: str = ""  # the prefix in recipes.sh; default: the host's name
    has_own_upgrade: bool = False  # recipes.sh has a function for it
    serves_in_outage: bool = False  # a running one does not need the cluster
    no_reload: str = ""  # the reason


PROVIDER = "pkcs11-provider"
BIND = "bind9/bookworm-backports bind9-libs/bookworm-backports bind9-utils/bookworm-backports"
DIG = "bind9-dnsutils/bookworm-backports bind9-host/bookworm-backports"
DIG += " bind9-libs/bookworm-backports"
MARIADB = "mariadb-server mariadb-plugin-hashicorp-key-management"
UWSGI = "uwsgi-plugin-python3"
LUKS = "opensc systemd-cryptsetup"
TOOLS = "./keymoot-tools_*.deb"
MODULE = "./keymoot-pkcs11_*.deb"

FROM_SOURCE = "web-source"  # has the module from `make install`
NGINX = {"functions": "nginx", "has_own_upgrade": True}
KEEPS_KEY = {"serves_in_outage": True}
NO_RELOAD = {"no_reload": "Debian's unit has none"}
ONESHOT = {"no_reload": "it runs only at boot"}
AGENT = {"no_reload": "it has only options, and reads a renewed certificate by itself"}

RECIPES = [
    Recipe("web", "nginx", "nginx", "nginx", PROVIDER, **NGINX),
    Recipe(FROM_SOURCE, "nginx", "nginx", "nginx", PROVIDER, **NGINX),
    Recipe("apache", "Apache httpd", "apache2", "apache2", PROVIDER),
    Recipe("postgresql", "PostgreSQL", "postgresql", "postgresql-[0-9][0-9]$", PROVIDER),
    Recipe("sshd", "OpenSSH", "ssh", "openssh-server openssh-client"),
    Recipe("bind", "BIND", "named", BIND, f"{PROVIDER} {DIG}"),
    Recipe("powerdns", "PowerDNS", "pdns", "pdns-server pdns-backend-bind", DIG, **NO_RELOAD),
    Recipe("barbican", "OpenStack Barbican", "barbican-api", "barbican-api", UWSGI, **NO_RELOAD),
    Recipe("luks", "", "unlock-pgdata", "cryptsetup-bin", LUKS, "shop", **KEEPS_KEY, **ONESHOT),
    Recipe("mariadb", "", "mariadb", MARIADB, token="db", **KEEPS_KEY, **NO_RELOAD),
    Recipe("vault", "", "vault", "", token="db", has_own_upgrade=True, **KEEPS_KEY),
    Recipe("agent", "", "keymoot-agent", TOOLS, token="db", **AGENT),
    Recipe("kms", "", "keymoot-kms", TOOLS, token="kubernetes", **AGENT),
    Recipe("gateway", "", "keymoot-kmip", TOOLS, "python3-pykmip", token="kmip", **AGENT),
]

# The other sections of contrib/hosts/README.md. Ceph and Kubernetes' API server have no row either,
# because their own orchestrators start them. test_kmip_applications.py and test_kubernetes.py take
# the gateway and the plugin away from them.
WITHOUT_ROW = {
    "Common setup": "no application",
    "Services": "no application",
    "DNSSEC": "its subsections have rows",
    "OpenSSL: provider or engine": "a command",
    "A certificate authority": "a command",
    "Code signing": "commands",
    "pkcs11-tool": "a command",
    "Java": "a library; the unit belongs to the reader's program",
    "GnuTLS and p11-kit": "a library and its test programs",
}

START_HOSTS = """
. /etc/os-release
hosts_start "$VERSION_CODENAME" >&2
hosts_download "$@" >&2 </dev/null
echo "$HOSTS_DIR"
cat
"""

# Creates the tokens that several rows share, or that a guide creates.
OFFICER = """
export KEYMOOT_CONF=/etc/keymoot/admin/officer.conf
keymoot policy apply policy.yaml --yes
for token in db kmip; do
    keymoot token create $token --owner client/nobody --generate --so-pin-file $token.so-pin \\
        --pin-file $token.pin
done
for name in officer.sh mariadb-key.sh seal-key.sh; do run_block $name; done
"""
KMIP_FILES = """
keymoot kmip issue gateway --ca-dir kmip-ca --host kmip.example.com >&2
keymoot kmip issue kmip --ca-dir kmip-ca >&2
keymoot identity invite kmip/kmip --token kmip --certificate kmip/client.crt \\
    --context prod-officer >&2
tar -c gateway kmip
"""
IDENTITIES = {"db": "db-{}", "kmip": "kmip-{}", "kubernetes": "kube-{}"}


class Failure(Exception):
    pass


def hosts_command(script, *arguments):
    return ["bash", "-ec", f'. "$0"; {script}', HERE / "hosts.sh", *map(str, arguments)]


def call(*words, stdin=b""):
    """Calls a function of hosts.sh, and returns its standard output."""
    command = hosts_command('"$@"', *words)
    done = subprocess.run(command, input=stdin, capture_output=True, timeout=COMMAND_TIMEOUT_S)
    if done.returncode != 0:
        output = (done.stdout[-1500:] + done.stderr[-1500:]).decode(errors="replace")
        raise Failure(f"{words[-1]}: status {done.returncode}\n{output}")
    return done.stdout


def run(host, script, stdin=b"", timeout_s=COMMAND_TIMEOUT_S):
    shell = ["timeout", timeout_s, "bash", "-euo", "pipefail", "-c"]
    return call("host_run", host, *shell, f". ./recipes.sh; {script}", stdin=stdin)


def journal(host):
    try:
        return call("host_run", host, "journalctl", "--lines=30").decode(errors="replace")
    except Failure:
        return "The host is not running."


def for_all(function, items, at_once=None):
    with ThreadPoolExecutor(at_once or len(RECIPES) + len(SERVERS)) as pool:
        return list(pool.map(function, items))


def power_off(hosts):
    for_all(lambda host: call("host_power_off", host), hosts)


def power_on(hosts):
    for_all(lambda host: call("host_power_on", host), hosts)


def keep_trying(function, *arguments):
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return function(*arguments)
        except Failure:
            if time.monotonic() > deadline:
                raise
        time.sleep(1)


def for_this_release(packages):
    if "VERSION_CODENAME=bookworm" in Path("/etc/os-release").read_text():
        return packages.replace(" systemd-cryptsetup", "")
    return packages.replace("/bookworm-backports", "")


def policy():
    barbican = [SOURCE / "contrib/hosts/snippet", "barbican-policy.yaml", "TOKEN=barbican"]
    parts = [
        (SOURCE / "conf/policy/kmip.yaml").read_text(),
        snippet("policy.yaml"),
        snippet("seal-class.yaml", "guides/vault-clients.md"),
        subprocess.check_output([*barbican, "CLIENT_NAME=barbican"]),
        "rules: [{id: agents, who: client/db-*, token: db, allow: [encrypt, decrypt, export]}]",
    ]

    merged = yaml.safe_load(STARTER_POLICY)
    for part in map(yaml.safe_load, parts):
        merged["classes"] = merged.get("classes", {}) | part.get("classes", {})
        for section in "rules", "tokens":
            merged[section] = merged.get(section, []) + part.get(section, [])
    return yaml.safe_dump(merged, sort_keys=False).encode()


def nginx_guide(host):
    """Returns the guide's commands, without its request to a fixed address."""
    steps = [step.command for step in host_steps("guides/nginx.md")]
    script = "".join(step for step in steps if not step.startswith("curl"))
    script = script.replace("/web.pin", f"/{host}.pin")

    if host == FROM_SOURCE:
        path = re.search(r"`(/usr/local/\S+)`", (SOURCE / "docs/guides/nginx.md").read_text())[1]
        script = re.sub(r"(?<=OPENSSL_CONF=)\S+", path, script)
    return script.encode()


class Site:
    """The cluster and the rows' hosts. A row that fails a step is left out of the later ones."""

    def __init__(self, packages, recipes):
        self.packages = packages
        self.recipes = list(recipes)
        self.failures = []

    # --- setting up ---

    def boot(self, host, number, wanted):
        call("host_boot", host, number)
        files = [HERE / "recipes.sh", SOURCE / "contrib/hosts/snippet"]
        call("host_copy", host, "/root", *files, *self.packages.glob("*.deb"))
        pages = b"".join((SOURCE / "docs" / page).read_bytes() for page in PAGES)
        run(host, "cat >pages.md", pages)
        run(host, f"apt-get install -y --no-install-recommends {for_this_release(wanted)}")

    def create_cluster(self):
        for_all(lambda name: self.boot(name, SERVERS[name], "./keymoot-*.deb"), SERVERS)

        run("a", "keymoot cluster create prod --server a --zone a --host 192.0.2.1")
        for name in "b", "c":
            options = f"--zone {name} --host 192.0.2.{SERVERS[name]} --out -"
            invitation = run("a", f"keymoot cluster invite {name} {options}")
            run(name, "keymoot cluster join -", invitation)
        run("a", "cat >policy.yaml;" + OFFICER, policy())

    def install(self, recipe):
        host = recipe.host
        wanted = f"{TOOLS} {recipe.packages} {recipe.tools} curl"
        if host != FROM_SOURCE:
            wanted += f" {MODULE}"
        self.boot(host, 10 + RECIPES.index(recipe), wanted)

        if host == "vault":
            call("host_copy", host, "/usr/bin", conda.program("vault"))
        if host == FROM_SOURCE:
            root = self.packages / "root"
            targets = ["install-pkglibLTLIBRARIES", "install-pkgdataDATA"]
            subprocess.run(["make", "-sC", BUILD, f"DESTDIR={root}", *targets], check=True)
            run(host, "tar -C /usr -x", subprocess.check_output(["tar", "-cC", root / "usr", "."]))

    def set_up(self, recipe):
        host, token = recipe.host, recipe.token or recipe.host
        options = f"--pin-file {token}.pin" if token in IDENTITIES else "--create-token"
        options += f" --token {token} --context prod-officer --out -"
        name = IDENTITIES.get(token, "{}").format(host)
        run(host, "cat >invitation", run("a", f"keymoot identity invite client/{name} {options}"))

        if token == "kmip":
            run(host, "tar -x", run("a", KMIP_FILES))
        if recipe.functions == "nginx":
            run(host, "cat >nginx-guide", nginx_guide(host))
        run(host, f"{recipe.functions or host}_set_up")

    # --- observing ---

    def request(self, recipe):
        run(recipe.host, f"{recipe.functions or recipe.host}_serves", timeout_s=REQUEST_TIMEOUT_S)

    def serves(self, recipe):
        try:
            self.request(recipe)
        except Failure:
            return False
        return True

    def wait_until_it_serves(self, recipe):
        keep_trying(lambda: [self.request(recipe) for _ in range(REQUESTS_IN_A_ROW)])

    def each(self, step, function, at_once=None):
        def attempt(recipe):
            try:
                function(recipe)
            except Failure as failure:
                log = journal(recipe.host)
                self.failures.append(f"{recipe.host}, {step}: {failure}\nThe journal:\n{log}")
                self.recipes.remove(recipe)
                print(f"{step}: FAILED {recipe.host}", flush=True)

        for_all(attempt, list(self.recipes), at_once)

    def take(self, step):
        step(self)
        self.each(step.__name__, self.wait_until_it_serves)
        print(f"{step.__name__}:", *(recipe.host for recipe in self.recipes), flush=True)

    # --- the steps ---

    def first_start(self):
        self.each("installation", self.install, CORES)
        self.each("first_start", self.set_up, CORES)

    def power_cut(self):
        def gets_requests(recipe):
            keep_trying(run, recipe.host, "systemctl is-active basic.target")
            end = time.monotonic() + POWER_CUT_S
            while time.monotonic() < end:
                if self.serves(recipe):
                    raise Failure("it serves without the cluster, so it does not use its key")
                time.sleep(5)

        hosts = [recipe.host for recipe in self.recipes]
        power_off([*SERVERS, *hosts])
        power_on(hosts)
        self.each("power_cut", gets_requests)
        power_on(SERVERS)

    def outage(self):
        def notices(recipe):
            if [self.serves(recipe) for _ in range(2)] != [recipe.serves_in_outage] * 2:
                raise Failure(f"serves_in_outage is not {recipe.serves_in_outage}")

        power_off(SERVERS)
        self.each("outage", notices)
        power_on(SERVERS)

    def reload(self):
        def reloads(recipe):
            if recipe.no_reload:
                run(recipe.host, f"[ $(systemctl show -P CanReload {recipe.unit}) = no ]")
            else:
                run(recipe.host, f"systemctl reload {recipe.unit}")

        self.each("reload", reloads)

    def reload_in_an_outage(self):
        """logrotate reloads services, whatever the state of the cluster. The reload may fail."""

        def reloads(recipe):
            if not recipe.no_reload:
                run(recipe.host, f"systemctl reload {recipe.unit} || true")
                self.serves(recipe)

        power_off(SERVERS)
        self.each("reload_in_an_outage", reloads)
        power_on(SERVERS)

    def upgrade(self):
        def upgrades(recipe):
            if recipe.has_own_upgrade:
                run(recipe.host, f"{recipe.functions or recipe.host}_upgrade")
            else:
                run(recipe.host, f"reinstall {for_this_release(recipe.packages)}")

        self.each("upgrade", upgrades, CORES)

    def upgrade_of_keymoot(self):
        def upgrades(recipe):
            module = "" if recipe.host == FROM_SOURCE else MODULE
            run(recipe.host, f"reinstall {TOOLS} {module}")

        self.each("upgrade_of_keymoot", upgrades, CORES)


STEPS = [
    Site.first_start,
    Site.power_cut,
    Site.outage,
    Site.reload,
    Site.reload_in_an_outage,
    Site.upgrade,
    Site.upgrade_of_keymoot,
]


def test_each_application_has_a_row_or_a_reason():
    sections = re.findall(r"(?m)^###? (.*)", (SOURCE / "docs" / README).read_text())
    with_row = {recipe.section for recipe in RECIPES if recipe.section}

    assert set(sections) == with_row | set(WITHOUT_ROW)


def start_hosts(packages):
    """Returns a process that prints HOSTS_DIR, and keeps the hosts until its input is closed."""
    wanted = " ".join(f"{recipe.packages} {recipe.tools}" for recipe in RECIPES).replace(TOOLS, "")
    wanted = [*packages.glob("*.deb"), "curl", *for_this_release(wanted).split()]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    return subprocess.Popen(hosts_command(START_HOSTS, *wanted), **pipes)


@pytest.mark.conda
@pytest.mark.minutes
@pytest.mark.namespaces
@pytest.mark.no_sanitizer
@pytest.mark.program("debootstrap", "systemd-nspawn")
def test_every_recipe_serves_again(tmp_path, monkeypatch):
    subprocess.run([SOURCE / "contrib/build-packages", tmp_path], check=True)

    with start_hosts(tmp_path) as hosts:
        directory = hosts.stdout.readline().strip()
        assert directory, "the hosts did not start"
        monkeypatch.setenv("HOSTS_DIR", directory)

        site = Site(tmp_path, RECIPES)
        site.create_cluster()
        for step in STEPS:
            site.take(step)

    if site.failures:
        pytest.fail("\n".join(site.failures), pytrace=False)
