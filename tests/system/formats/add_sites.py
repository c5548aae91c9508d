# SPDX-License-Identifier: Apache-2.0
"""Writes the sites of a sample (sites.py) for add_sample.py."""

import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from fixture import ck, master_key
from fixture.backup import printed_shares
from fixture.bootstrap import CALLER, place
from fixture.environment import BUILD
from fixture.hsm_objects import SOFTHSM, OldToken

from . import sample, sites

PIN = "Frühling 2015"
PASSPHRASE = "the site's master passphrase, with ü"

UNNEEDED = shutil.ignore_patterns("reserve", "out", "*.lock", "*.keymoot-lock")


def source_of_build():
    return Path(re.search(r"(?m)^abs_top_srcdir = (.*)", (BUILD / "Makefile").read_text())[1])


def create(site, *options):
    (site.directory / "home").mkdir(0o700)
    (site.directory / "host").write_text(site.a.address[0])

    machine = ["--dir", site.a.directory, "--user", CALLER]
    site.command("cluster", "create", "prod", "--server", *place(site.a), *machine, *options)


def write_private(path, content):
    path.touch(0o600)
    path.write_bytes(content)


def openssl(site, *arguments, **options):
    options |= {"cwd": site.directory, "capture_output": True, "text": True, "check": True}
    return subprocess.run(["openssl", *arguments], **options).stdout


def certify(site, label):
    """Stores a certificate and its issuer with a key, and leaves the chain in LABEL.crt."""
    request = site.as_owner("key", "csr", label, "--subject", f"/CN={label}")
    leaf = openssl(site, "x509", "-req", "-CA", "issuer.crt", "-CAkey", "issuer.key", input=request)

    (site.directory / f"{label}.crt").write_text(leaf + (site.directory / "issuer.crt").read_text())
    site.as_owner("certificate", "import", f"{label}.crt")


def new_certificate(site, name):
    """Writes NAME.key and the self-signed NAME.crt."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"]
    files = ["-keyout", f"{name}.key", "-out", f"{name}.crt"]
    openssl(site, "req", "-x509", "-subj", f"/CN={name}", *key, *files)


def encrypt(site, label):
    site.as_owner("encrypt", "--key", label, "--out", f"{label}.enc", stdin=sites.TEXT)


def add_application(site, pin_file=f"{PIN}\n".encode()):
    """Starts the server. The token gets a key pair with certificates, a key and a secret."""
    site.start()
    write_private(site.directory / "web.pin", pin_file)
    token = ["--token", "web", "--create-token", "--pin-file", "web.pin"]
    site.as_role("officer", "identity", "invite", "client/web", *token)
    site.command("enroll", "web.invitation", "--dir", "web")
    (site.directory / "web.invitation").unlink()

    new_certificate(site, "issuer")
    site.as_owner("key", "create", "tls", "--algorithm", "ec-p256")
    certify(site, "tls")
    site.as_owner("key", "create", "files")
    encrypt(site, "files")
    site.as_owner("secret", "put", "password", stdin=sites.TEXT)


def add_backup(site, *options):
    shares = ["--quorum", "1", "--shares", "1"]
    output = site.as_role("operator", "backup", "create", "--out", "backup.kmb", *shares, *options)
    (site.directory / "backup.share").write_text(printed_shares(output))


def add_drill(site):
    drill = ["drill", "restore", "backup.kmb", "--json"]
    result = site.as_role("operator", *drill, stdin=(site.directory / "backup.share").read_text())

    (site.directory / "drills").mkdir()
    (site.directory / "drills/restore.json").write_text(result)


def add_backup_timer(site):
    """Uses the release's example of backup.conf, and takes the first backup with it."""
    source, backups = source_of_build(), site.directory / "backups"
    text = (source / "conf/backup.conf").read_text().replace("#KEEP=90", "KEEP=1")
    text = text.replace("=/etc/keymoot", f"={site.a.directory}")
    text = text.replace("=/var/backups/keymoot", f"={backups}")
    (site.a.directory / "backup.conf").write_text(text)

    for directory in backups, site.a.directory / "custodians":
        directory.mkdir()
    for name in sites.CUSTODIANS:
        files = ["--ca-dir", "a/admin/pki", "--out", f"a/custodians/{name}"]
        site.command("pki", "issue", f"custodian/{name}", *files)
    site.run_backup_timer(source)


def write_default(site):
    create(site, "--protection", "none")
    add_application(site)
    site.command("context", "use", "prod-web")
    add_backup(site, "--master-key", master_key.key_file(site.a))
    add_drill(site)
    add_backup_timer(site)
    site.as_role("auditor", "audit", "export", "--out", "audit.jsonl", "--cursor", "audit.cursor")

    token = ["--token", "later", "--create-token"]
    site.as_role("officer", "identity", "invite", "client/later", *token)
    site.as_role("operator", "cluster", "invite", *place(site.b), "--standby")


def add_adopted_keys(site, hsm):
    """The HSM has a secret key, and a private key with its certificate."""
    new_certificate(site, "adopted-tls")
    key_file = site.directory / "adopted-tls.key"
    key = load_pem_private_key(key_file.read_bytes(), None)
    certificate = x509.load_pem_x509_certificate((site.directory / "adopted-tls.crt").read_bytes())
    key_file.unlink()

    names = {"LABEL": b"adopted-tls", "ID": b"adopted"}
    hsm.create_ec(key.private_numbers().private_value.to_bytes(32, "big"), SIGN=True, **names)
    fields = {"SUBJECT": certificate.subject.public_bytes()}
    fields["VALUE"] = certificate.public_bytes(Encoding.DER)
    hsm.create(CLASS=ck.CKO_CERTIFICATE, CERTIFICATE_TYPE=ck.CKC_X_509, **fields, **names)

    uses = {"ENCRYPT": True, "DECRYPT": True, "WRAP": False, "UNWRAP": False}
    hsm.create_secret(sample.SHORT_TEXT, LABEL=b"adopted-files", **uses)

    site.command("hsm", "adopt", "--all", "--token", "web", "--server-config", site.a.config)
    encrypt(site, "adopted-files")


def write_native_hsm(site):
    hsm = OldToken(site.directory / "hsm", "keymoot")
    options = ["--hsm-preset", "softhsm", "--hsm-library", SOFTHSM, "--hsm-token", hsm.label]
    options += ["--hsm-pin-file", hsm.pin_file, "--hsm-env", f"SOFTHSM2_CONF={hsm.conf}"]
    options += ["--hsm-set", "mode=native", "--hsm-set", "min_hsms=1"]

    create(site, *options, "--protection", "hsm")
    site.command("hsm", "init", "--server-config", site.a.config)
    add_application(site)
    add_adopted_keys(site, hsm)
    add_backup(site, "--master-key", master_key.key_file(site.a))


def write_with_passphrase(site, save):
    """save(line) returns the content of the files with the passphrase and the PIN."""
    create(site, "--protection", "none")
    write_private(master_key.key_file(site.a), save(PASSPHRASE))
    text = site.a.config.read_text()
    site.a.config.write_text(text.replace("master_key = file:", "master_key = passphrase-file:"))

    add_application(site, save(PIN))
    add_backup(site)


WRITERS = {
    "default": write_default,
    "native-hsm": write_native_hsm,
    "passphrase": lambda site: write_with_passphrase(site, lambda line: f"{line}\n".encode()),
    "notepad": lambda site: write_with_passphrase(site, sites.as_from_notepad),
}


def write_sites(target):
    with tempfile.TemporaryDirectory() as directory:
        for name, write in WRITERS.items():
            out = Path(directory) / name

            with sites.empty_site(sample.WRITTEN_AT) as site:
                write(site)
                site.stop()
                shutil.copytree(site.directory, out, ignore=UNNEEDED)
                sites.replace_in_paths(out, str(site.directory), "@DIR@")

        sample.store(Path(directory), target)
