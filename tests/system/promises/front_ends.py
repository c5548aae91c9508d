# SPDX-License-Identifier: Apache-2.0
"""One adapter for each way to reach a key. An instance is an application with an identity and a key
of its own. Its process and its connections last as long as the test, so their caches are tested."""

import base64
import contextlib
import json
import uuid

import grpc

from fixture import USER_PIN
from fixture.agent import Agent, encode
from fixture.child import MODULE, Child
from fixture.enrollment import NOT_FOUND_STATUS
from fixture.environment import BUILD, SOURCE, TIMEOUT_S
from fixture.kmip_case import GCM
from fixture.messages import load_messages
from fixture.ttlv import KmipClient, KmipError, date, enums

from .module_calls import ModuleCalls

TEXT = b"the text"

# The answers to a request for a key by its name.
FOUND, REFUSED, MISSING = "found", "refused", "missing"

kms = load_messages(SOURCE / "agent/kms/kms.proto")


class Refused(Exception):
    """The front end has reported a failure."""


def flip_last_bit(data):
    return data[:-1] + bytes([data[-1] ^ 1])


class FrontEnd:
    """An adapter has a method for each of its `uses` and `changes`, named as the policy's action.
    Each returns if the front end reports success, and otherwise raises Refused. In addition:

    open()             starts the application and creates its key
    is_listed()        whether the list of all keys has the key
    look_up()          FOUND, REFUSED or MISSING
    claims()           the uses that its description calls possible (True) or impossible (False)
    decrypt_damaged()  sends a ciphertext that was tampered with
    """

    token = None  # the site chooses it
    uses = ()
    changes = ()
    unnamed_states = ()  # its descriptions cannot tell these from an active key

    def __init__(self, site, cleanup, key_class):
        self.site = site
        self.addCleanup = cleanup.callback
        self.name = f"app-{uuid.uuid4().hex[:8]}"
        self.key_name = f"{key_class}-{self.name}"

    @property
    def identity(self):
        return f"client/{self.name}"

    @property
    def label(self):
        return self.key_name

    @property
    def selector(self):
        """The options with which an officer names the key."""
        return ["--token", self.token, self.label]

    def destruction(self):
        """The command with which an officer destroys the key."""
        return ["key", "destroy", *self.selector, "--yes"]

    def start(self):
        self.token = self.token or self.site.token_of(self.identity)
        self.open()
        if "encrypt" in self.uses:
            self.ciphertext = self.encrypt()
        return self

    def reconnect(self):
        """Does what the application must do when its key returns from a backup or a wait."""

    def claims(self):
        return {}

    def try_to(self, action):
        try:
            getattr(self, action)()
        except Refused as refusal:
            print(f"{self.identity}: {action}: {refusal}")
            return False
        return True

    def possible_uses(self):
        return {use for use in self.uses if self.try_to(use)}


class Module(FrontEnd):
    uses = ("encrypt", "decrypt", "export")
    changes = ("modify", "destroy")

    def open(self):
        environment = {"KEYMOOT_CONF": str(self.site.config(self.identity))}
        self.child = Child(MODULE, environment, ModuleCalls, USER_PIN, self.token, self.label)
        self.addCleanup(self.child.close)
        self.call("login")
        self.call("create")

    def call(self, *arguments):
        result, refusal = self.child.call("run", *arguments)
        if refusal:
            raise Refused(refusal)
        return result

    def reconnect(self):
        """A restore ends all logins, and a destruction all handles."""
        with contextlib.suppress(Refused):
            self.call("reconnect")

    def encrypt(self):
        return self.call("encrypt", TEXT)

    def decrypt(self):
        assert self.call("decrypt", self.ciphertext) == TEXT

    def decrypt_damaged(self):
        self.call("decrypt", flip_last_bit(self.ciphertext))

    def export(self):
        assert any(self.call("export"))

    def modify(self):
        self.call("modify")

    def destroy(self):
        self.call("destroy")

    def is_listed(self):
        return self.call("is_listed")

    def look_up(self):
        return FOUND if self.call("is_found") else MISSING


class Command(FrontEnd):
    """`keymoot` with a key."""

    uses = ("encrypt", "decrypt")
    changes = ("rotate", "destroy")

    def open(self):
        self.config = self.site.config(self.identity)
        self.create()

    def create(self):
        self.run("key", "create", self.label)

    def attempt(self, *arguments, stdin=""):
        login = ["--token", self.token, "--pin-file", self.site.pin_file]
        return self.site.cluster.keymoot(*arguments, *login, config=self.config, stdin=stdin)

    def run(self, *arguments, **options):
        process = self.attempt(*arguments, **options)
        assert process.returncode in (0, 1, 4, *range(9, 14)), process.stderr
        if process.returncode != 0:
            raise Refused(process.stderr)
        return process.stdout

    def encrypt(self):
        path = self.site.cluster.directory / f"{uuid.uuid4().hex}.enc"
        options = ["--key", self.label, "--associated-data", "right", "--out", path]
        self.run("encrypt", *options, stdin=TEXT.decode())
        return path

    def decrypt(self):
        assert self.run("decrypt", self.ciphertext, "--associated-data", "right") == TEXT.decode()

    def decrypt_damaged(self):
        self.run("decrypt", self.ciphertext, "--associated-data", "wrong")

    def rotate(self):
        self.run("key", "rotate", self.label, "--mode", "versioned")

    def destroy(self):
        self.run("key", "destroy", self.label, "--yes")

    # The commands also show what waits to be erased, and say so. That counts as gone.

    def listed_state(self):
        if self.attempt("key", "list", self.label).returncode == NOT_FOUND_STATUS:
            return None

        rows = json.loads(self.run("key", "list", self.label, "--json"))["keys"]
        return next((row["state"] for row in rows if not row["erase_at"]), None)

    def shown_state(self, command=("key", "show")):
        process = self.attempt(*command, self.label, "--json")
        if process.returncode == NOT_FOUND_STATUS:
            return None

        (version,) = json.loads(process.stdout)["versions"]
        return None if version["erase_at"] else version["state"]

    def is_listed(self):
        return bool(self.listed_state())

    def look_up(self):
        return FOUND if self.shown_state() else MISSING

    def claims(self):
        state = self.listed_state()
        assert state.partition(",")[0] == self.shown_state()
        return {"encrypt": state == "active", "decrypt": state == "active" or "process" in state}


class Secret:
    """What an officer's commands need for a secret instead of a key."""

    @property
    def selector(self):
        return ["--token", self.token, "--secret", self.label]

    def destruction(self):
        return ["secret", "destroy", self.label, "--token", self.token, "--yes"]


class SecretCommand(Secret, Command):
    """`keymoot secret`."""

    uses = ("export",)

    def create(self):
        self.run("secret", "put", self.label, stdin=TEXT.decode())

    def export(self):
        assert self.run("secret", "get", self.label) == TEXT.decode()

    def rotate(self):
        self.create()

    def destroy(self):
        self.run("secret", "destroy", self.label, "--yes")

    def listed_state(self):
        if self.attempt("secret", "list", self.label).returncode == NOT_FOUND_STATUS:
            return None

        rows = json.loads(self.run("secret", "list", self.label, "--json"))["secrets"]
        return next((row["status"] for row in rows if "erased" not in row["status"]), None)

    def shown_state(self):
        return super().shown_state(["secret", "history"])

    def claims(self):
        status = self.listed_state()
        assert status.partition(",")[0].replace("ok", "active") == self.shown_state()
        is_readable = status in ("ok", "deactivated, may process", "compromised, may process")
        return {"export": is_readable}


class VaultClient(FrontEnd):
    def open(self):
        site = self.site
        self.agent = Agent(self, site.cluster, site.config(self.identity), self.token)
        self.agent.address = site.free_address()
        self.agent.start()
        self.create()

    def request(self, method, path, body=None):
        response = self.agent.request(method, f"{self.token}/{path}", body)
        if response.status not in (200, 204):
            raise Refused(response)
        return response.body and response.body["data"]

    def is_listed(self):
        response = self.agent.request("LIST", f"{self.token}/{self.directory}")
        return response.status != 404 and self.label in response.body["data"]["keys"]

    def describe(self):
        return self.agent.request("GET", f"{self.token}/{self.directory}/{self.label}")

    def look_up(self):
        return {200: FOUND, 403: REFUSED, 404: MISSING}[self.describe().status]


class Transit(VaultClient):
    uses = ("encrypt", "decrypt")
    changes = ("rotate", "destroy")
    directory = "keys"

    def create(self):
        self.request("POST", f"keys/{self.label}", {})
        self.request("POST", f"keys/{self.label}/config", {"deletion_allowed": True})

    def encrypt(self):
        body = {"plaintext": encode(TEXT)}
        return self.request("POST", f"encrypt/{self.label}", body)["ciphertext"]

    def decrypt(self):
        data = self.request("POST", f"decrypt/{self.label}", {"ciphertext": self.ciphertext})
        assert data["plaintext"] == encode(TEXT)

    def decrypt_damaged(self):
        prefix, _, data = self.ciphertext.rpartition(":")
        damaged = f"{prefix}:{encode(flip_last_bit(base64.b64decode(data)))}"
        self.request("POST", f"decrypt/{self.label}", {"ciphertext": damaged})

    def rotate(self):
        self.request("POST", f"keys/{self.label}/rotate", {})

    def destroy(self):
        self.request("DELETE", f"keys/{self.label}")

    def claims(self):
        response = self.describe()
        return {"decrypt": response.status == 200 and "1" in response.body["data"]["keys"]}


class Kv(Secret, VaultClient):
    uses = ("export",)
    changes = ("modify", "rotate", "destroy")
    directory = "metadata"

    # Vault knows only deleted and destroyed versions, and its clients would replace those.
    unnamed_states = ("suspended", "deactivated", "compromised")

    def create(self):
        self.request("POST", f"data/{self.label}", {"data": {"data": TEXT.decode()}})

    def export(self):
        assert self.request("GET", f"data/{self.label}")["data"] == {"data": TEXT.decode()}

    def rotate(self):
        self.create()

    def modify(self):
        """Vault's `delete` can be undone."""
        self.request("DELETE", f"data/{self.label}")

    def destroy(self):
        self.request("DELETE", f"metadata/{self.label}")

    def version(self):
        return self.describe().body["data"]["versions"].popitem()[1]

    def look_up(self):
        answer = super().look_up()
        return MISSING if answer == FOUND and self.version()["destroyed"] else answer

    def claims(self):
        return {"export": not self.version()["deletion_time"]}


class KmsAgent(Agent):
    def command(self, *options):
        return [
            *(BUILD / "keymoot", "agent", "--token", self.token, "--config", self.config),
            *("--pin-file", self.pin_file, *options),
        ]


class Kms(FrontEnd):
    uses = ("encrypt", "decrypt")

    def open(self):
        site = self.site
        site.alone("key", "create", *self.selector)

        agent = KmsAgent(self, site.cluster, site.config(self.identity), self.token)
        socket = agent.directory / "socket"
        agent.start(options=["--kms-key", self.label, "--kms-socket", socket])
        self.channel = grpc.insecure_channel(f"unix:{socket}")
        self.addCleanup(self.channel.close)

    def call(self, method, **fields):
        request = getattr(kms, f"{method}Request")(**fields).SerializeToString()
        send = self.channel.unary_unary(f"/v2.KeyManagementService/{method}")
        try:
            data = send(request, TIMEOUT_S)
        except grpc.RpcError as error:
            raise Refused(error.code().name, error.details()) from None
        return getattr(kms, f"{method}Response").FromString(data)

    def encrypt(self):
        return self.call("Encrypt", plaintext=TEXT)

    def decrypt(self):
        stored = self.ciphertext
        response = self.call("Decrypt", ciphertext=stored.ciphertext, key_id=stored.key_id)
        assert response.plaintext == TEXT

    def decrypt_damaged(self):
        stored = self.ciphertext
        self.call("Decrypt", ciphertext=flip_last_bit(stored.ciphertext), key_id=stored.key_id)

    def look_up(self):
        try:
            assert self.call("Status").healthz == "ok"
        except Refused as refusal:
            return {"PERMISSION_DENIED": REFUSED, "NOT_FOUND": MISSING}[refusal.args[0]]
        return FOUND

    def is_listed(self):
        """The protocol has one key, which Status names."""
        return self.look_up() == FOUND

    def claims(self):
        return {"encrypt": self.is_listed()}


class Kmip(FrontEnd):
    """Its namespace is its name."""

    token = "kmip"
    uses = ("encrypt", "decrypt", "export")
    changes = ("modify", "revoke", "destroy")

    # These can be undone, and KMIP has no state from which a key can return.
    unnamed_states = ("suspended", "before-start", "after-end")

    @property
    def identity(self):
        return f"kmip/{self.name}"

    @property
    def label(self):
        return f"{self.name}/{self.key_name}"

    def open(self):
        self.files = self.site.add_kmip_client(self.name)
        self.client = None
        self.addCleanup(self.disconnect)
        with self.connection() as client:
            self.uid = client.create(self.key_name, {"Activation Date": date(0)})

    def disconnect(self):
        if self.client:
            self.client.close()
        self.client = None

    @contextlib.contextmanager
    def connection(self):
        """Keeps the connection until the gateway closes it."""
        try:
            self.client = self.client or KmipClient(self.site.gateway.address, self.files)
            yield self.client
        except KmipError as error:
            raise Refused(error) from None
        except OSError as error:
            self.disconnect()
            raise Refused(error) from None

    def call(self, operation, **payload):
        with self.connection() as client:
            return client.call(operation, self.uid, **payload)

    def encrypt(self):
        payload = self.call("ENCRYPT", CRYPTOGRAPHIC_PARAMETERS=GCM, DATA=TEXT)
        del payload["UNIQUE_IDENTIFIER"]
        return {"CRYPTOGRAPHIC_PARAMETERS": GCM} | payload

    def decrypt(self):
        assert self.call("DECRYPT", **self.ciphertext)["DATA"] == TEXT

    def decrypt_damaged(self):
        self.call("DECRYPT", **self.ciphertext | {"DATA": flip_last_bit(self.ciphertext["DATA"])})

    def export(self):
        with self.connection() as client:
            assert len(client.get(self.uid)) == 32

    def modify(self):
        with self.connection() as client:
            client.add(self.uid, "x-note", "changed")

    def revoke(self):
        with self.connection() as client:
            client.revoke(self.uid)

    def destroy(self):
        """KMIP destroys no active key."""
        if self.state() == "ACTIVE":
            self.revoke()
        self.call("DESTROY")

    def state(self):
        with self.connection() as client:
            return client.state(self.uid)

    def is_listed(self):
        with self.connection() as client:
            return self.uid in client.locate()

    def look_up(self):
        with self.connection() as client:
            return FOUND if client.locate(self.key_name) == [self.uid] else MISSING

    def claims(self):
        is_active = self.state() == "ACTIVE"
        with self.connection() as client:
            assert bool(client.locate(values={"State": enums.State.ACTIVE})) == is_active
        return {"encrypt": is_active}


FRONT_ENDS = {
    "module": Module,
    "command": Command,
    "secret_command": SecretCommand,
    "transit": Transit,
    "kv": Kv,
    "kms": Kms,
    "kmip": Kmip,
}
