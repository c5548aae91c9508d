# SPDX-License-Identifier: Apache-2.0
"""Today's programs continue to work with the files of each release's sites (sites.py)."""

import contextlib
import json
import re
import shutil
import subprocess

import pytest
from cryptography import x509

from fixture import master_key, wait_until
from fixture.audit import parse
from fixture.bootstrap import CALLER
from fixture.environment import BUILD, SOURCE, TIMEOUT_S

from . import add_sites, sample, sites

pytestmark = pytest.mark.program("softhsm2-util")

WITHOUT_SITES = {"level-2", "level-3"}
RELEASES = sorted({path.name for path in sample.RELEASES.iterdir()} - WITHOUT_SITES)
NEW_SITES_MARKS = [pytest.mark.minutes, pytest.mark.xdist_group("new_sites")]

# The back end of each private and secret key.
BUILTIN_KEYS = {"tls": "builtin", "files": "builtin"}
HSM_KEYS = {"tls": "hsm", "files": "hsm", "adopted-tls": "adopted", "adopted-files": "adopted"}


@pytest.fixture(scope="module")
def new_sites(tmp_path_factory):
    """The sites that a release of this build would get."""
    directory = tmp_path_factory.mktemp("sites")
    add_sites.write_sites(directory)
    return directory


@pytest.fixture(params=[*RELEASES, pytest.param("new", marks=NEW_SITES_MARKS)])
def stored(request):
    """The directory with the sites of a sample."""
    if request.param == "new":
        return request.getfixturevalue("new_sites")
    return sample.RELEASES / request.param / "sites"


@contextlib.contextmanager
def running_site(stored):
    host = (stored / "host").read_text()

    with sample.advice_on_failure(), sites.empty_site(sample.READ_AT, host) as site:
        sample.install(stored, site.directory)
        sites.replace_in_paths(site.directory, "@DIR@", str(site.directory))
        site.start()
        yield site


def assert_pair_works(site, label):
    """The key has its certificates, and signs for the first."""
    chain = (site.directory / f"{label}.crt").read_text()
    assert site.as_owner("certificate", "export", label) == chain

    request = site.as_owner("key", "csr", label, "--subject", "/CN=today")
    request = x509.load_pem_x509_csr(request.encode())
    certified = x509.load_pem_x509_certificate(chain.encode()).public_key()
    assert request.is_signature_valid
    assert request.public_key().public_numbers() == certified.public_numbers()


def assert_contents(site, backends):
    keys = json.loads(site.as_owner("key", "list", "--json"))["keys"]
    assert {key["label"]: key["backend"] for key in keys if key["class"] != "public"} == backends

    for label in backends:
        if label.endswith("tls"):
            assert_pair_works(site, label)
        else:
            assert site.as_owner("decrypt", f"{label}.enc") == sites.TEXT

    assert site.as_owner("secret", "get", "password") == sites.TEXT


@pytest.mark.parametrize("release", RELEASES)
def test_the_sites_are_unchanged(release):
    directory = sample.RELEASES / release / "sites"
    with sample.advice_on_failure():
        assert sample.checksums(directory) == (directory / "SHA256SUMS").read_text()


@pytest.mark.parametrize("name", add_sites.WRITERS)
def test_the_keys_and_certificates_work_and_return_from_the_backup(stored, name):
    backends = HSM_KEYS if name == "native-hsm" else BUILTIN_KEYS

    with running_site(stored / name) as site:
        assert_contents(site, backends)

        site.stop()
        shutil.rmtree(site.a.directory / "data")
        config = ["--server-config", site.a.config, "--yes"]
        shares = (site.directory / "backup.share").read_text()
        site.command("restore", "backup.kmb", *config, stdin=shares)

        site.start_until("cluster", "review", *config)
        assert_contents(site, backends)


def check_contexts(site):
    """The current context names the application's configuration, token and PIN file."""
    assert site.command("secret", "get", "password") == sites.TEXT

    listed = json.loads(site.command("context", "list", "--json"))["contexts"]
    roles = "auditor", "officer", "operator", "web"
    assert [context["name"] for context in listed] == [f"prod-{role}" for role in roles]


def check_audit_cursor(site):
    """The export continues after its last record."""
    export, cursor = site.directory / "audit.jsonl", site.directory / "audit.cursor"
    before = export.read_text()

    # The cursor belongs to the original file, and this is a copy.
    inode = f'"inode": {export.stat().st_ino}'
    cursor.write_text(re.sub(r'"inode": \d+', inode, cursor.read_text()))

    site.as_role("auditor", "audit", "export", "--out", export, "--cursor", cursor)
    after = export.read_text()
    assert after.startswith(before) and after != before

    numbers = [record["seq"] for record in parse(after)]
    assert numbers == list(range(1, len(numbers) + 1))


def check_drill_result(site):
    site.as_role("auditor", "audit", "report", "--drills", "drills", "--out", "report.txt")
    assert re.search(r"restore +passed +restore.json", (site.directory / "report.txt").read_text())


def check_backup_timer(site):
    """With KEEP=1, a new backup for the custodians replaces the stored one."""
    backups = site.directory / "backups"
    (old,) = backups.iterdir()
    site.run_backup_timer(SOURCE)
    (new,) = backups.iterdir()
    assert new != old

    keys = [f"a/custodians/{name}.key" for name in sites.CUSTODIANS]
    shares = "".join(site.command("backup", "share", new, "--key-file", key) for key in keys)
    site.command("backup", "verify", new, "--ca", "web/ca.crt", stdin=shares)


def check_applications_invitation(site):
    """It delivers the token's name and PIN too."""
    site.command("enroll", "later.invitation", "--dir", "later")
    site.as_role("later", "secret", "put", "new", stdin=sites.TEXT)
    assert site.as_role("later", "secret", "get", "new") == sites.TEXT


def check_servers_invitation(site):
    command = [BUILD / "keymoot", "cluster", "join", "b.invitation", "--dir", site.b.directory]
    command += ["--user", CALLER, "--protection", "none", "--timeout", str(TIMEOUT_S)]

    with subprocess.Popen(command, cwd=site.directory) as join:
        wait_until(lambda: site.b.config.exists() or join.poll(), "server.conf is written")
        site.b.start()
    assert join.returncode == 0

    members = json.loads(site.as_role("operator", "cluster", "status", "--json"))["servers"]
    assert {member["name"]: member["role"] for member in members} == {"a": "voter", "b": "standby"}
    assert master_key.key_file(site.b).read_text() == master_key.key_file(site.a).read_text()


def test_the_files_of_administrators_and_timers_work(stored):
    with running_site(stored / "default") as site:
        check_contexts(site)
        check_audit_cursor(site)
        check_drill_result(site)
        check_backup_timer(site)
        check_applications_invitation(site)
        check_servers_invitation(site)
