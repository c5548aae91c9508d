# SPDX-License-Identifier: Apache-2.0
"""Adds a new release's sample, from the current build. `make format-sample` runs it."""

import base64
import contextlib
import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from fixture import USER_PIN, ck, is_ok, keyset, log, made, master_key, mechanism, require_ok
from fixture import SO_PIN, attribute, tpm, wait_until
from fixture.agent import encode, write_private
from fixture.audit import Auditor
from fixture.backup import issue_rsa_custodian, take_backup
from fixture.bootstrap import CALLER
from fixture.enrollment import enroll, fingerprint, invite, revoke, succeeded, try_enroll
from fixture.environment import SOURCE

from . import sample
from .add_sites import write_sites

POLICY = """\
# Written for the {part} of the sample.
format: 1
tokens:
  - {{token: snapshot, backend: builtin}}
  - {{token: log, backend: builtin}}
  - {{token: apps, backend: builtin}}
classes:
  kept: {{label: kept*, destruction: {{wait: 30d}}}}
  brief: {{label: brief, destruction: {{wait: 1s}}}}
  guarded: {{label: guarded*}}
  unkept: {{label: unkept*, destruction: {{wait: 0}}}}
  slow: {{label: slow*, destruction: {{wait: 90min}}}}
destruction: {{wait: 10d}}
rules:
  - {{id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}}
  - {{id: applications, who: client/*, allow: all}}
  - {{id: gateways, who: client/app, token: databases, allow: [relay]}}
  - {{id: kmip-clients, who: kmip/*, allow: all}}
issuers:
  pods:
    url: https://pods.example
    audience: keymoot
    keys_url: https://127.0.0.1:1/keys
    keys_refresh: 1h
    workloads:
      - {{claims: {{sub: web}}, client: web}}
      - {{claims: {{sub: job}}, typed_claims: {{runner_id: 7}}, client: job}}
alerts:
  - {{id: moved, when: new-network, who: client/*-traveler}}
# With a small quota, the audit log soon has closed and compressed segments.
audit: {{quota: 1MiB, protect: none}}
approvers:
{approvers}
custodians:
  quorum: 2
  keys:
{custodians}
approvals:
  - {{id: two-officers, action: [destroy], class: guarded, by: officer/*, need: 2, within: 24h}}
"""

APPROVERS = ("officer/ana", "officer/ben")
UNNEEDED = shutil.ignore_patterns("reserve", "*.lock", "ca.key", "*-traveler.*")
DEFERRED_WORK_TABLES = {19, 20}  # ERASURES and BACKUP_CURSOR in server/store/tables.def


def apply_policy(cluster, part):
    lines = []
    for identity in APPROVERS:
        cluster.config(identity)
        certificate = cluster.directory / f"pki/{identity.split('/')[1]}.crt"
        shown = succeeded(sample.keymoot("pki", "show", certificate)).stdout
        lines.append("  " + re.search(r"(?m)^approver +(.*)", shown)[1])

    pinned = {"approvers": "\n".join(lines), "custodians": ""}
    for name in sample.CUSTODIANS:
        key = fingerprint(cluster.directory / f"pki/{name}.crt")
        pinned["custodians"] += f"    custodian/{name}: sha256:{key}\n"
    cluster.apply_policy(POLICY.format(part=part, **pinned))

    trial = cluster.directory / "trial.yaml"
    trial.write_text(POLICY.format(part=f"trial in the {part}", **pinned))
    cluster.run_as("officer/officer", "policy", "apply", "--report-only", "--yes", trial)


def add_keys(cluster, user):
    token = user.token.label
    officer = cluster.officer(user.token)

    for algorithm in ("rsa-2048", "ec-p256", "ed25519"):
        cluster.run_as_owner(token, "key", "create", algorithm, "--algorithm", algorithm)
    cluster.run_as_owner(token, "key", "rotate", "--label", "ec-p256")
    cluster.run_as_owner(token, "key", "promote", "--label", "ec-p256")

    # The encrypted file needs a version that is no longer the current one.
    cluster.run_as_owner(token, "key", "create", "files")
    cluster.run_as_owner(token, "key", "rotate", "--label", "files")
    if token == sample.PARTS[0]:
        options = ["--key", "files", "--associated-data", sample.CONTEXT]
        options += ["--out", cluster.directory / "file.enc"]
        cluster.run_as_owner(token, "encrypt", *options, stdin=sample.PLAINTEXT)
    cluster.run_as_owner(token, "key", "rotate", "--label", "files")
    retired = ["--version", "1", "--deactivated", "--process"]
    cluster.run_as_owner(token, "key", "revoke", "--label", "files", *retired, "--yes")

    hmac = {"TOKEN": True, "VALUE_LEN": 32, "SIGN": True, "LABEL": b"hmac"}
    made(user.generate(mechanism("GENERIC_SECRET_KEY_GEN"), **hmac))
    data = {"TOKEN": True, "PRIVATE": True, "CLASS": ck.CKO_DATA, "LABEL": b"data"}
    made(user.create(VALUE=b"a private data object", **data))
    made(user.set(user.generate_aes(LABEL=b"restricted"), ENCRYPT=False))
    require_ok(officer.set_state("KEY_SUSPENDED", user.generate_aes(LABEL=b"suspended")))

    for version in (1, 2):
        require_ok(user.put_secret("db/password", f"version {version} in the {token}".encode()))


def add_destructions(cluster, user):
    token = user.token.label

    require_ok(user.destroy(user.generate_aes(LABEL=b"kept-waiting")))
    spared = user.generate_aes(LABEL=b"kept-spared")
    require_ok(user.destroy_key(spared))
    require_ok(user.destroy_key(spared, cancels=True))

    brief = user.generate_aes(LABEL=b"brief")
    require_ok(user.destroy(brief))
    officer = cluster.officer(user.token)
    wait_until(
        lambda: brief.id not in {key.id for key in officer.call(key_list={}).key_list.keys},
        "the key is erased",
    )

    require_ok(user.put_secret("deleted", b"a deleted secret"))
    cluster.run_as_owner(token, "secret", "destroy", "deleted", "--yes")

    # A revoked key leaves a state entry, which outlasts its token.
    for owner in (user, cluster.new_token(f"{token}-deleted")):
        revoked = owner.generate_aes(LABEL=b"revoked")
        require_ok(cluster.officer(owner.token).set_state("KEY_COMPROMISED", revoked))
        require_ok(owner.destroy(revoked))
    owner.generate_aes(LABEL=b"unkept")
    cluster.run_as("officer/officer", "token", "destroy", f"{token}-deleted", "--yes")


def add_trash(cluster, user):
    """One key with versions stays in the trash, one returns, and one is erased early."""
    token = user.token.label

    for label in "trashed", "returned", "erased":
        cluster.run_as_owner(token, "key", "create", label)
        cluster.run_as_owner(token, "key", "rotate", label)
        cluster.run_as_owner(token, "key", "destroy", label, "--yes")

    destroy = ["key", "destroy", "--token", token, "--yes"]
    cluster.run_as("officer/officer", *destroy, "returned", "--cancel")
    cluster.run_as("officer/officer", *destroy, "erased", "--erase")

    reset = cluster.new_token(f"{token}-reset")
    reset.generate_aes(LABEL=b"before the reset")
    reset.generate_aes(LABEL=b"unkept")
    require_ok(reset.init_token(f"{token}-reset", slot=reset.token.slot))


def add_copied_version(user):
    """The key keeps the fingerprint of a destroyed version that has a copy."""
    first = user.generate_aes(LABEL=b"copied", ID=b"copied")
    made(user.copy(first, LABEL=b"copy"))
    made(user.rotate(first, "STAGED", promotes=True, is_selected_by_id=True))
    require_ok(user.encrypt(first))
    require_ok(user.destroy(first))


def certify(cluster, token, label, *version):
    request = cluster.run_as_owner(token, "key", "csr", label, "--subject", "/CN=sample", *version)
    command = ["openssl", "x509", "-req", "-CA", "pki/ca.crt", "-CAkey", "pki/ca.key"]
    command += ["-out", "leaf.crt"]
    options = {"cwd": cluster.directory, "capture_output": True, "check": True}
    subprocess.run(command, input=request, text=True, **options)
    cluster.run_as_owner(token, "certificate", "import", cluster.directory / "leaf.crt")


def add_pairs_with_two_uses(cluster, user):
    """One pair has decrypted. The new versions of the others may only sign."""
    token = user.token.label
    both = ["--algorithm", "rsa-2048", "--usage", "sign,decrypt"]

    cluster.run_as_owner(token, "key", "create", "decrypts", *both)
    private = made(user.find(LABEL=b"decrypts", CLASS=ck.CKO_PRIVATE_KEY))
    require_ok(user.use("DECRYPT", private, mechanism("RSA_X_509"), bytes(255) + b"\2"))

    for label in "replaced", "promoted":
        cluster.run_as_owner(token, "key", "create", label, *both)
        certify(cluster, token, label)

    replace = ["key", "rotate", "replaced", "--compromised", "--token", token, "--yes"]
    cluster.run_as("officer/officer", *replace)

    cluster.run_as_owner(token, "key", "rotate", "promoted")
    certify(cluster, token, "promoted", "--new-version")
    cluster.run_as_owner(token, "key", "promote", "promoted")
    cluster.run_as_owner(token, "key", "destroy", "promoted", "--yes")


def add_derived_key(cluster, user):
    cluster.run_as_owner(user.token.label, "key", "create", "base", "--usage", "derive")

    derivation = mechanism("AES_ECB_ENCRYPT_DATA", shared_data=bytes(32))
    result = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE_LEN": 32, "TOKEN": True}
    made(user.derive(made(user.find(LABEL=b"base")), derivation, LABEL=b"derived", **result))


def add_approvals(cluster, user):
    """One approval is used, and one lacks a vote."""

    def request(label, voters):
        key = user.generate_aes(LABEL=label)
        user.destroy(key)
        listed = cluster.officer_json("approval", "list")["approvals"]
        (approval,) = [entry["id"] for entry in listed if entry["state"] == "pending"]
        for voter in voters:
            cluster.run_as(voter, "approval", "approve", approval, "--yes")
        return key

    require_ok(user.destroy(request(b"guarded-destroyed", APPROVERS)))
    request(b"guarded-pending", APPROVERS[:1])


def add_identities(cluster, part):
    enroll(cluster, f"client/{part}-enrolled")
    invite(cluster, f"client/{part}-invited")
    enroll(cluster, f"client/{part}-revoked")
    succeeded(revoke(cluster, f"client/{part}-revoked", "--reason", "a stolen key"))

    invitation = invite(cluster, f"custodian/{part}", "--ca-dir", cluster.directory / "pki")
    succeeded(try_enroll(invitation, cluster.directory / f"custodian-{part}", "--no-passphrase"))

    admission = {"client": {"name": part, "key": bytes(32)}, "not_after_s": 1 << 32}
    admission |= {"token": "kmip", "key_namespace": part}
    require_ok(cluster.officer().call(kmip_admit=admission))


def add_servers(cluster, part):
    """One server uses its invitation but never starts. Another is added, moved and removed."""
    host, port = cluster.servers[0].address
    invitation = cluster.directory / f"{part}.invitation"

    place = [part, "--zone", part, "--host", host, "--port", str(port + 1)]
    files = ["--ca-dir", cluster.directory / "pki", "--out", invitation]
    files += ["--master-key", master_key.key_file(cluster.servers[0])]
    cluster.run("cluster", "invite", *place, *files)

    # This uses the invitation, and then gives up waiting for the server.
    machine = ["--dir", cluster.directory / part, "--user", CALLER]
    sample.keymoot("cluster", "join", invitation, *machine, "--timeout", "1")

    # `cluster add` and `cluster move` would wait for the server.
    number = 10 * (sample.PARTS.index(part) + 1)
    names = {"name": f"{part}-removed", "zone": part, "first_key": os.urandom(32)}
    first = {"id": number, "address": f"{host}:{port + 2}", "peer_address": f"{host}:{port + 3}"}
    operator = cluster.operator()
    require_ok(operator.call(cluster_add={"server": first | names | {"role": "standby"}}))
    moved = first | {"address": f"{host}:{port + 4}"}
    wait_until(lambda: is_ok(operator.call(cluster_move=moved)), "the server can be moved")
    cluster.run("cluster", "remove", "--id", str(number), "--yes")


def add_alerts(cluster, part):
    """One alert is cleared, and one stays open."""
    traveler = f"client/{part}-traveler"

    def move_to(source):
        cluster.connect(traveler, source=source).list_tokens()

    def open_alerts():
        alerts = cluster.officer_json("alerts", "list")["alerts"]
        return [alert for alert in alerts if alert["identity"] == traveler]

    move_to("127.0.1.1")
    move_to("127.0.2.1")
    (alert,) = wait_until(open_alerts, "the first alert is open")
    cluster.run_as("officer/officer", "alerts", "clear", str(alert["id"]))
    move_to("127.0.3.1")
    wait_until(open_alerts, "the second alert is open")


def add_last_use(cluster, user):
    """The server records uses in the background, and not when it stops."""
    require_ok(user.sign(made(user.find(LABEL=b"hmac")), mechanism("SHA256_HMAC")))
    operator = cluster.operator(user.token)

    def is_recorded():
        return any(key.last_use_ms for key in operator.call(key_list={}).key_list.keys)

    wait_until(is_recorded, "the use is recorded")


def add_part(cluster, part):
    apply_policy(cluster, part)
    lease = {"snapshot": "3s", "log": "2s"}[part]
    cluster.run("cluster", "set", "--lease", lease, "--leader-zone", "a")
    cluster.run("cluster", "set", "--auto-promote", "1", "--promote-after", "600")

    user = cluster.new_token(part)
    add_keys(cluster, user)
    add_copied_version(user)
    add_pairs_with_two_uses(cluster, user)
    add_last_use(cluster, user)
    add_destructions(cluster, user)
    add_trash(cluster, user)
    add_derived_key(cluster, user)
    add_approvals(cluster, user)
    add_identities(cluster, part)
    add_alerts(cluster, part)
    add_servers(cluster, part)

    in_hsm = f"{part}-hsm"
    cluster.new_token(in_hsm).generate_aes(LABEL=b"aes")
    cluster.run_as_owner(in_hsm, "key", "create", "ec-p256", "--algorithm", "ec-p256")
    cluster.run_as("officer/officer", "token", "set", in_hsm, "--consistency", "strict")

    stranger = cluster.connect("client/other", user.token)
    stranger.try_pin(USER_PIN + b"?")
    cluster.run_as("officer/officer", "token", "unlock", part, "--all")
    stranger.try_pin(USER_PIN + b"?")


def confirm_vendor_backup(cluster):
    operator = cluster.operator()
    index = require_ok(operator.call(token_list={})).index

    require_ok(operator.call(backup_done={"index": index, "is_key_copy_shown": True}))
    require_ok(operator.call(backup_done={"vendor_backup_index": index}))


def write_json(path, value):
    path.write_text(json.dumps(value, indent=1) + "\n")


def write_texts(cluster, out):
    """What applications store after they have used the agent."""
    cluster.run_as_owner("apps", "key", "create", "etcd")
    agent = sample.start_agent(cluster)
    text = encode(sample.SHORT_TEXT)

    def post(path, **body):
        return agent.data("POST", f"apps/{path}", body)

    for key, kind in {"aes": "aes256-gcm96", "ec": "ecdsa-p256", "mac": "hmac"}.items():
        agent.request("POST", f"apps/keys/{key}", {"type": kind})

    seed = sample.call_kms(agent, "Encrypt", plaintext=sample.SHORT_TEXT)
    texts = {
        "ciphertext": post("encrypt/aes", plaintext=text, associated_data=text)["ciphertext"],
        "data key": post("datakey/plaintext/aes"),
        "signature": post("sign/ec", input=text)["signature"],
        "hmac": post("hmac/mac", input=text)["hmac"],
        "kubernetes": {"ciphertext": seed.ciphertext.hex(), "key_id": seed.key_id},
    }
    write_json(out / "texts.json", texts)

    for version in (1, 2):
        post("data/web/login", data={"user": "web", "version": version})
    agent.stop()

    for key in "aes", "etcd":
        cluster.run_as_owner("apps", "key", "rotate", "--label", key)


def write_kmip(cluster, out):
    cluster.new_token("databases")
    gateway = sample.start_gateway(cluster)
    files = gateway.add_client("db")

    with sample.connect_kmip(gateway, files) as client:
        ids = {"registered": client.register(sample.SHORT_TEXT, "registered")}
        ids["revoked"] = client.create("revoked")
        client.add(ids["registered"], "x-purpose", "sample")
        for value in "deleted", "kept":
            client.add(ids["registered"], "x-index", value)
        client.delete(ids["registered"], "x-index", 0)
        for uid in ids.values():
            client.call("ACTIVATE", uid)
        client.revoke(ids["revoked"])

    gateway.stop()
    write_json(out / "kmip.json", ids)
    shutil.copytree(files, out / "kmip-client", dirs_exist_ok=True)
    shutil.copytree(cluster.directory / "kmip-ca", out / "kmip-ca", dirs_exist_ok=True)


def write_key_export(cluster, out, user):
    """The key is wrapped for a key pair of the same token, so that it can be imported there."""
    recipient, so_pin = cluster.directory / "recipient.pem", cluster.directory / "so.pin"
    exported = cluster.directory / "key.wrapped"

    pair = ["kek", "--algorithm", "rsa-2048", "--usage", "wrap"]
    cluster.run_as_owner("apps", "key", "create", *pair)
    public = made(user.get(made(user.find(LABEL=b"kek", CLASS=ck.CKO_PUBLIC_KEY))))
    digits = base64.encodebytes(attribute(public, "PUBLIC_KEY_INFO")).decode()
    recipient.write_text(f"-----BEGIN PUBLIC KEY-----\n{digits}-----END PUBLIC KEY-----\n")

    write_private(so_pin, SO_PIN)
    trusted = ["--token", "apps", "--label", "recipient", "--so-pin-file", so_pin]
    cluster.run_as("client/app", "key", "trust", recipient, *trusted)

    cluster.run_as_owner("apps", "key", "create", "exported", "--extractable")
    encrypt_to(cluster, "exported", out / "exported.enc")
    options = ["--wrapping-key", "recipient", "--out", exported]
    cluster.run_as_owner("apps", "key", "export", "exported", *options)
    shutil.copy(exported, out)
    cluster.run_as_owner("apps", "key", "destroy", "exported", "--yes")


def encrypt_to(cluster, key, path):
    options = ["--key", key, "--out", path]
    cluster.run_as_owner("apps", "encrypt", *options, stdin=sample.SHORT_TEXT.decode())


def write_applications(cluster, out):
    user = cluster.new_token("apps")
    write_texts(cluster, out)
    write_kmip(cluster, out)
    write_key_export(cluster, out, user)

    cluster.run_as_owner("apps", "key", "create", "waiting")
    user.generate_aes(LABEL=b"unkept-kmip", KEYMOOT_KMIP=b"\0")

    # This key will be only in the backups.
    cluster.run_as_owner("apps", "key", "create", "lost")
    encrypt_to(cluster, "lost", out / "lost.enc")
    cluster.run_as_owner("apps", "key", "rotate", "--label", "lost")


def write_configuration(cluster, out):
    """The files that this cluster uses, and the example policies of the release."""
    enrolled = cluster.directory / "enrolled"
    succeeded(try_enroll(invite(cluster, "client/enrolled"), enrolled))
    shutil.copytree(enrolled, out / "enrolled")
    (out / "policies").mkdir()
    for name in "starter", "production":
        shutil.copy(SOURCE / f"conf/policy/{name}.yaml", out / "policies")
    shutil.copy(cluster.servers[0].config, out)

    for path in out / "server.conf", out / "enrolled/client.conf":
        text = path.read_text()
        for name, value in cluster.placeholders().items():
            text = text.replace(value, name)
        path.write_text(text)


def write_ceremony(cluster, out):
    """The new HSM has made its request, and has not read the grant."""
    (server,) = cluster.servers
    hsm = sample.new_hsm(cluster)
    arguments = keyset.request(cluster, server, hsm)
    keyset.hsm(cluster, server, *arguments)

    # SoftHSMv2 cannot destroy the transport key without its lock file.
    shutil.copytree(sample.token_directory(hsm), out / "ceremony/hsm")
    shutil.copy(arguments[-1], out / "ceremony/request")
    shutil.copy(keyset.grant_path(cluster, hsm), out / "ceremony/grant")
    (out / "ceremony/fingerprint").write_text(arguments[arguments.index("--fingerprint") + 1])


def write_backup(cluster, out):
    key_file = master_key.key_file(cluster.servers[0])
    backup = take_backup(cluster, "--master-key", key_file)
    shutil.copy(backup.path, out / "backup.kmb")
    (out / "backup.share").write_text(backup.shares)

    # The policy pins these custodians, so the server encrypts this backup too.
    paths = ",".join(f"{cluster.directory}/pki/{name}.crt" for name in sample.CUSTODIANS)
    options = ["--quorum", "2", "--custodians", paths, "--master-key", key_file]
    cluster.run("backup", "create", "--out", out / "custodians.kmb", *options)

    # A restore ends all approvals.
    write_json(out / "backup.json", sample.describe(cluster, sample.PARTS[:1]) | {"approvals": []})


def write_audit_export(cluster, out):
    user = cluster.new_token("audited")
    key = user.generate_aes(LABEL=b"audited")
    require_ok(user.encrypt(key))

    auditor = Auditor(cluster)
    auditor.wait_for_record(cluster.servers[0], "use.encrypt")
    auditor.checkpoint()
    auditor.export()
    shutil.copy(auditor.export_file, out / "audit.jsonl")
    shutil.copy(auditor.checkpoint_file, out / "checkpoints.jsonl")
    auditor.run("report", "--out", out / "report.txt", status=7)  # there was no drill


def erase_revoked_kmip_key(cluster):
    """A backup has the key, so the cluster remembers its client's revocation."""
    user = cluster.log_in("apps")
    key = made(user.find(LABEL=b"unkept-kmip"))
    require_ok(user.destroy(made(user.set(key, KEYMOOT_REVOCATION=2))))


def add_deferred_work(cluster):
    """A backup and an erasure that each need slightly more than the 1,024 steps of a command."""
    users = [cluster.new_token(f"erased-{n}") for n in range(2)]
    for user, secrets in zip(users, (1, 104)):
        for n in range(secrets * 10):
            index = require_ok(user.put_secret(str(n % secrets), b"erased")).index

    users[1].generate_aes(LABEL=b"unkept")

    # This version is newer than the backup below, so it continues to wait.
    cluster.run_as_owner("apps", "key", "rotate", "--label", "waiting")

    # The server continues the work within a second, so connect first.
    operator, officer = cluster.operator(), cluster.officer()
    require_ok(officer.call(token_list={}))

    require_ok(operator.call(backup_done={"index": index}))
    for user in users:
        deletion = {"token": user.token.id, "instance": user.token.instance}
        require_ok(officer.call(token_delete=deletion))


def newest_snapshot(database):
    """A chunk's id is that of its snapshot, followed by 20 bits for its position."""
    query = "SELECT data FROM chunk WHERE id >> 20 = (SELECT max(id) >> 20 FROM chunk) ORDER BY id"
    data = b"".join(chunk for (chunk,) in database.execute(query))
    return log.Snapshot.FromString(data.removeprefix(b"KMSNAP"))


def tables_in_snapshot(cluster):
    """Reads a copy of the database, which the running server has locked."""
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(cluster.servers[0].directory / "data/raft", copy, dirs_exist_ok=True)
        with contextlib.closing(sqlite3.connect(f"{copy}/raft.db")) as database:
            return {entry.table for entry in newest_snapshot(database).entries}


def take_snapshot(cluster):
    """A server that starts with obsolete records in its log takes a snapshot to erase them."""
    (server,) = cluster.servers
    cluster.stop()
    count = server.log().count("wrote a snapshot")
    cluster.start()
    wait_until(lambda: server.log().count("wrote a snapshot") > count, "there is a snapshot")


def write_key_files(cluster, out, protection):
    (server,) = cluster.servers

    cluster.run("master-key", "protect", "--protection", protection, config=server.config)
    out.mkdir()
    for name in sample.KEY_FILES:
        shutil.copy(cluster.directory / "pki" / name, out)


def write_key_files_with_tpm(cluster, out):
    state = cluster.directory / "tpm"

    with tpm.software_tpm(state):
        write_key_files(cluster, out, "tpm")
    shutil.copy(state / tpm.STATE_FILE, out)


def write_server(cluster, out):
    (server,) = cluster.servers

    shutil.copytree(server.directory / "data", out / "data", ignore=UNNEEDED)
    shutil.copytree(cluster.directory / "pki", out / "pki", ignore=UNNEEDED)

    write_key_files(cluster, out / "protected", "hsm")
    shutil.copytree(sample.token_directory(server), out / "hsm", ignore=UNNEEDED)
    for name in "pin", "so-pin":
        shutil.copy(server.directory / "hsm" / name, out / f"hsm.{name}")

    write_key_files_with_tpm(cluster, out / "tpm")


def try_sample(out):
    """Returns False if the server finished its deferred work before it took the snapshot."""
    with (
        sample.clock_set_to(sample.WRITTEN_AT) as clock,
        sample.new_cluster(erase_within_s=3600) as cluster,
    ):
        cluster.config("custodian/alice")
        issue_rsa_custodian(cluster.directory / "pki", "bob")

        cluster.start()
        write_audit_export(cluster, out)
        add_part(cluster, "snapshot")
        write_applications(cluster, out)
        write_configuration(cluster, out)

        # The backup has the first master key and key set, and the data directory has rotated ones.
        write_backup(cluster, out)
        cluster.run_as_owner("apps", "key", "destroy", "lost", "--yes")
        erase = ["key", "destroy", "lost", "--token", "apps", "--erase", "--yes"]
        cluster.run_as("officer/officer", *erase)
        erase_revoked_kmip_key(cluster)

        # A jump of the time postpones the scheduled destructions.
        cluster.stop()
        clock.set_offset(sample.WRITTEN_AT + 600 - time.time())
        cluster.start()

        confirm_vendor_backup(cluster)
        add_deferred_work(cluster)
        take_snapshot(cluster)
        if not DEFERRED_WORK_TABLES <= tables_in_snapshot(cluster):
            return False

        master_key.rotate(cluster)
        keyset.rotate(cluster)
        add_part(cluster, "log")
        take_backup(cluster)
        confirm_vendor_backup(cluster)
        cluster.run_as_owner("apps", "key", "rotate", "--label", "waiting")
        write_json(out / "data.json", sample.describe(cluster, sample.PARTS))

        cluster.stop()
        write_ceremony(cluster, out)
        write_server(cluster, out)
        shutil.copy(cluster.directory / "file.enc", out)
        return True


def write_sample(target):
    for _ in range(10):
        with tempfile.TemporaryDirectory() as directory:
            if try_sample(Path(directory)):
                sample.store(Path(directory), target)
                return

    raise AssertionError("no snapshot had deferred work; see add_deferred_work")


def main():
    target = sample.RELEASES / sys.argv[1]
    if target.exists():
        raise SystemExit(f"{target} exists, and a release's sample is never replaced")

    # The sample's clients must not become this user's contexts, nor reach this machine's timer.
    os.environ.update(KEYMOOT_CONTEXT_DIR="", KEYMOOT_RENEW_DIR="")
    write_sample(target)
    write_sites(target / "sites")
    print(f"wrote {target}")


if __name__ == "__main__":
    main()
