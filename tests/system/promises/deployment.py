# SPDX-License-Identifier: Apache-2.0
"""Three servers under one of two policies, and what their administrators do."""

import contextlib
import itertools
import subprocess
import uuid

from fixture import SO_PIN, USER_PIN, made
from fixture.agent import write_private
from fixture.approval import entry, id_in
from fixture.audit import Auditor
from fixture.backup import Backup, printed_shares, restore
from fixture.cluster import BASE_PORT
from fixture.enrollment import succeeded
from fixture.kmip import Gateway, with_kmip
from fixture.kms import merge
from fixture.production_case import ProductionCase

OFFICER = "officer/chi"
AUDITOR = "auditor/auditor"
GATEWAY = "client/kmip-1"
PENDING_STATUS = 13

# What a site adds to the samples for its applications. A key's name begins with its class.
ADDITIONS = """\
classes:
  plain: {label: "*plain-*"}
  kept: {label: "*kept-*", destruction: {wait: 30d}}
  guarded: {label: "*guarded-*"}
  watched: {label: "*watched-*"}
rules:
  - {id: applications, who: [client/app-*, kmip/*], class: [plain, kept, guarded, watched],
     allow: [create, encrypt, decrypt, export, modify, rotate, revoke, destroy]}
approvals:
  - {id: guard, action: [export, rotate, destroy], class: guarded, by: officers, need: 2}
alerts:
  - {id: tampering, when: failed-decryptions, class: watched, rate: 2/h, block: true}
"""


class Deployment(ProductionCase):
    """KMIP clients share the token kmip and one gateway. A subclass has these methods:

    govern()            starts the cluster, and gives it its policy and the token kmip
    token_of(identity)  returns the label of the token of an application that is not a KMIP client
    owner_of(app)       returns an identity that may change the attributes of the app's key
    undo(*arguments)    runs an officer's command that lifts a restriction
    """

    def set_up(self, cleanup):
        self.addCleanup = cleanup.callback
        self.govern()

        self.pin_file = self.cluster.directory / "user.pin"
        write_private(self.pin_file, USER_PIN)
        self.ports = itertools.count(BASE_PORT + 1000)
        self.auditor = Auditor(self.cluster)
        self.gateway = Gateway(self, self.cluster, config=self.config(GATEWAY)).start()
        return self

    def create_token(self, label, owner):
        body = {"label": label, "owner": owner, "so_pin": SO_PIN, "user_pin": USER_PIN}
        self.ask(OFFICER, token_create=body)

    def ask(self, identity, **request):
        """Sends a request that must succeed. The connection is closed, because their number is
        limited."""
        client = self.cluster.connect(identity, server=self.leader)
        with contextlib.closing(client.channel):
            return self.assert_ok(client.call(**request))

    def vote(self, officer, approval):
        return self.ask(officer, approval_approve={"id": int(approval, 16)})

    def config_near(self, server, identity):
        path = self.cluster.config(identity)
        path.write_text(path.read_text().replace("zone = a", f"zone = {server.name}"))
        return path

    def config(self, identity):
        """An application prefers a follower, because the leader is the first to know a change."""
        follower = next(server for server in self.cluster.servers if server is not self.leader)
        return self.config_near(follower, identity)

    def free_address(self):
        """An address for one more agent."""
        return self.gateway.address[0], next(self.ports)

    # --- Changes ---

    def alone(self, *arguments):
        """Runs an officer's command that must not need votes."""
        return self.cluster.run(*arguments, config=self.config_near(self.leader, OFFICER))

    def with_votes(self, *arguments, identity=OFFICER, stdin=""):
        """Runs a command, and repeats it after each approval that it needs."""
        config = self.config_near(self.leader, identity)
        while True:
            process = self.cluster.keymoot(*arguments, config=config, stdin=stdin)
            if process.returncode != PENDING_STATUS:
                return succeeded(process).stdout
            self.approve(id_in(process.stderr))

    def apply_policy(self, text):
        path = self.cluster.directory / "site.yaml"
        path.write_text(text)
        replacing = self.cluster.replacing_policy()
        self.with_votes("policy", "apply", "--yes", "--no-impact", *replacing, path)

    @contextlib.contextmanager
    def policy_with(self, sections):
        """A context in which the policy has further entries."""
        self.apply_policy(merge(self.text, sections))
        try:
            yield
        finally:
            self.apply_policy(self.text)

    def set_attributes(self, app, **attributes):
        """Changes the app's key from another process."""
        tokens = self.ask(AUDITOR, token_list={}).token_list.tokens
        token = next(each for each in tokens if each.label == app.token)
        client = self.cluster.connect(self.owner_of(app), token)
        key = made(client.login().find(LABEL=app.label.encode()))
        self.assert_ok(client.set(key, **attributes))

    def add_kmip_client(self, name):
        """Returns its files. It brings an EC key, because making an RSA key takes much longer."""
        key, request = (self.cluster.directory / f"{name}.{suffix}" for suffix in ("key", "csr"))
        command = "openssl req -newkey ec -pkeyopt group:P-256 -nodes -subj /CN=any".split()
        subprocess.run([*command, "-keyout", key, "-out", request], check=True, capture_output=True)

        files = self.gateway.add_client(name, options=["--csr", request])
        (files / "client.pem").write_text((files / "client.crt").read_text() + key.read_text())
        return files

    def take_backup(self):
        path = self.cluster.directory / f"{uuid.uuid4().hex}.kmb"
        command = ["backup", "create", "--out", path, "--quorum", "1", "--shares", "1"]
        command += ["--server-config", self.cluster.servers[0].config]
        return Backup(path, printed_shares(self.with_votes(*command, identity="operator/ops")))

    def restore_keys(self, backup, token):
        """Brings back all that the token has lost."""
        command = ["key", "restore", "--all", "--token", token, "--from", backup.path, "--yes"]
        self.with_votes(*command, stdin=backup.shares)

    def restore_cluster(self):
        restore(self.cluster, self.take_backup())

    # --- Questions ---

    def pending_approvals(self):
        reply = self.ask(AUDITOR, approval_list={})
        return [each for each in reply.approvals.approvals if each.state == "pending"]

    def alerts_of(self, identity):
        """The rules of the identity's open alerts."""
        reply = self.ask(AUDITOR, alert_list={})
        return {each.rule for each in reply.alert_list.alerts if each.who == identity}

    def records_of(self, identity):
        return self.auditor.search("--identity", identity)


class Production(Deployment):
    """conf/policy/production.yaml, with ADDITIONS. Applications share the token apps."""

    def govern(self):
        self.start(entry("backup"), size=3)
        self.leader = self.cluster.leader()
        self.apply_sample("web", "deploy")
        self.text = merge(with_kmip(self.policy.decode()), ADDITIONS)
        self.apply_policy(self.text)

        for token in "apps", "kmip":
            self.create_token(token, "client/owner")

    def token_of(self, identity):
        return "apps"

    def owner_of(self, app):
        return "client/app-0"

    def undo(self, *arguments):
        self.command_needs_approval(OFFICER, *arguments)


class Starter(Deployment):
    """The starter policy, with its rule for gateways enabled. Each application owns a token."""

    def govern(self):
        self.cluster = self.start_cluster(3)
        self.leader = self.cluster.leader()
        self.create_token("kmip", GATEWAY)

    def token_of(self, identity):
        label = identity.partition("/")[2]
        self.create_token(label, identity)
        return label

    def owner_of(self, app):
        return GATEWAY if app.token == "kmip" else app.identity

    def undo(self, *arguments):
        self.alone(*arguments)
