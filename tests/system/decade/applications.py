# SPDX-License-Identifier: Apache-2.0
"""The applications of the site. Nobody edits their configurations."""

import base64
import json
import re
import shlex
import threading
import time

from fixture.environment import wait_until
from fixture.issuer import Issuer, pod, workload
from fixture.kmip import with_kmip
from fixture.ttlv import KmipClient

from .site import DAY_S, GUIDE

ROTATION_DAYS = 365  # as for the class `tls` in production.yaml


class Application:
    """The constructor sets it up under the starter policy, and extends the production policy."""

    def __init__(self, site, certificate_days):
        self.site = site
        self._certificate_days = certificate_days

    def call(self):
        """Uses a key once. Another thread repeats this throughout the test."""

    def work(self):
        """Does a day's work, after the timers have run."""

    def after_restore(self):
        """Does what docs/guides/restore.md demands of such an application."""

    def verify(self):
        """Reads everything that it has ever stored."""

    def invite(self, machine, name, options=""):
        options += f" --days {self._certificate_days}"
        command = "keymoot identity invite client/{}"
        self.site.officer.follow(GUIDE, command, name, options=options)
        self.site.officer.shell(f"scp -p {name}.invitation {machine.name}:")

    def enroll(self, name, token):
        """Returns a new machine with the identity client/NAME, which reads the PIN in TOKEN.pin."""
        machine = self.site.machines.boot(name)
        machine.variables["KEYMOOT_PIN_FILE"] = f"{token}.pin"
        self.invite(machine, name)
        machine.follow(GUIDE, "keymoot enroll {}", f"{name}.invitation")
        return machine

    def await_renewal(self, machine, directory):
        half_life_s = self._certificate_days * 12 * 3600
        command = f"openssl x509 -in {directory}/client.crt -checkend {half_life_s}"
        wait_until(
            lambda: "will not expire" in machine.shell(command, check=False),
            f"the agent of {machine.name} has renewed its certificate",
        )

    def create_token(self, label, machine):
        command = "keymoot token create {} --owner client/{} --generate --pin-file {}.pin"
        self.site.officer.follow("commands.md", command, label, machine.name, label)
        self.site.officer.shell(f"scp -p {label}.pin {machine.name}:")


class ScheduledKey:
    """A key that the cluster rotates by itself."""

    def __init__(self, site, token, label):
        self.versions = [1]
        self._site = site
        self._options = f"--token {token} --label {label} --versions --json"
        self._rotation_day = 0

    def _new_versions(self):
        listed = self._site.officer.follow("commands.md", "keymoot key list", options=self._options)
        return set(map(int, re.findall(r'"version": (\d+)', listed.stdout))) - set(self.versions)

    def await_rotation(self):
        """Returns whether a rotation was due. If so, it has happened exactly once."""
        if self._site.day < self._rotation_day + ROTATION_DAYS:
            return False

        (version,) = wait_until(self._new_versions, f"{self._options} shows a new version")
        self.versions.append(version)
        self._rotation_day = self._site.day
        return True


class Nginx(Application):
    """The guide's web server, and the deployment job that certifies its new keys."""

    def __init__(self, site, certificate_days):
        super().__init__(site, certificate_days)
        self.web = site.machines["web"]
        if certificate_days != 30:
            self.invite(self.web, "web-1", "--replace")
            self.web.follow(GUIDE, "keymoot enroll {}", "web-1.invitation", options="--force")

        # pkcs11-provider would load the module with RTLD_DEEPBIND, which bypasses libfaketime.
        self.web.variables["LD_PRELOAD"] += ":/usr/lib/keymoot/keymoot-pkcs11.so"
        site.follow_guide("guides/nginx.md")

        # The cluster would warn of the guide's trial certificate, which lasts a month.
        self.certify(self.web, "www.csr", "answer.crt")
        store = "keymoot certificate import answer.crt --out /etc/nginx/www.crt"
        self.web.follow("guides/nginx.md", store)

        self.key = ScheduledKey(site, "web", "www")
        self.job = self.enroll("deploy", "web")
        self.job.shell("scp -p a:prod-web.pin web.pin")

    def certify(self, machine, request, answer):
        days = f"-days {3 * ROTATION_DAYS}"
        machine.shell(
            f"openssl req -x509 -newkey ed25519 -noenc -subj /CN=ca {days} -keyout ca.key >ca.crt"
            f" && openssl x509 -req -in {request} -copy_extensions copy -CA ca.crt -CAkey ca.key"
            f" {days} | cat - ca.crt >{answer}"
        )

    def call(self):
        # Each certificate has a new CA. The handshake's signature is verified regardless.
        assert self.web.shell("curl -sS --insecure https://192.0.2.10") == "welcome\n"

    def work(self):
        if self.key.await_rotation():
            self.switch(self.key.versions[-2])

    def after_restore(self):
        self.web.follow("guides/restore.md", "systemctl restart nginx")

    def switch(self, old):
        guide, recipe, key = "guides/nginx.md", "rotation.md", ("www", "web")
        request = "keymoot key csr {} --token {} --new-version --out {}"
        self.job.follow(guide, request, *key, "new.csr")
        self.certify(self.job, "new.csr", "new.crt")

        store = "keymoot certificate import {} --token {} --out {}"
        self.job.follow(recipe, store, "new.crt", "web", "chain.crt")
        self.job.shell("scp chain.crt web:/etc/nginx/www.crt && rm chain.crt")

        uri = "keymoot key uri {} --token {} --certificate {} --pin-source {} --pem --out {}"
        files = "/etc/nginx/www.crt", "/etc/keymoot/web.pin", "/etc/nginx/www.pem"
        self.web.follow(recipe, uri, *key, *files)
        old_workers = self.workers()
        self.web.shell("OPENSSL_CONF=/usr/share/keymoot/openssl.cnf nginx -s reload")
        wait_until(lambda: not old_workers & self.workers(), "the old workers have exited")

        self.job.follow(recipe, "keymoot key promote {} --token {} --selected-by-id", *key)
        retire = "keymoot key revoke {} --token {} --version {} --deactivated --process --yes"
        self.job.follow(guide, retire, *key, old)

    def workers(self):
        return set(self.web.shell("pgrep --parent $(cat /run/nginx.pid)").split())


class Haproxy(Application):
    """A second application beside nginx, with its own identity, in a chroot as on Debian."""

    DIRECTORY = "/etc/keymoot-proxy"
    JAIL = "/var/lib/haproxy"
    CONFIG = f"""
        global
            chroot {JAIL}
            user nobody
            group nogroup
            maxconn 100
        defaults
            mode http
            timeout client 50s
        frontend www
            bind 192.0.2.10:8443 ssl crt /root/proxy.pem
            http-request return status 200 content-type text/plain string welcome
    """

    def __init__(self, site, certificate_days):
        super().__init__(site, certificate_days)
        self.web = web = site.machines["web"]
        create = "keymoot token create {} --owner client/{} --generate --pin-file {}.pin"
        site.officer.follow("commands.md", create, "proxy", "proxy", "proxy")
        self.invite(web, "proxy", "--token proxy --pin-file proxy.pin")
        options = f"--dir {self.DIRECTORY}"
        web.follow(GUIDE, "keymoot enroll {}", "proxy.invitation", options=options)
        site.extend_policy(rules="- {id: proxy, who: client/proxy, token: proxy, allow: [sign]}")

        guide, context = "guides/nginx.md", "--context prod-proxy"
        web.follow(guide, "keymoot key create www --algorithm ec-p256", options=context)
        uri = "keymoot key uri www --pin-source {} --pem --out {}"
        web.follow(guide, uri, f"{self.DIRECTORY}/proxy.pin", "proxy.pem.key", options=context)
        self.run("openssl req -x509 -key proxy.pem.key -subj /CN=proxy -days 4000 -out proxy.pem")

        # The chroot has only what libfaketime reads.
        web.shell("cat >haproxy.cfg", self.CONFIG.rstrip(" "))
        web.shell(
            f"mkdir -p {self.JAIL}/{{etc,usr/lib}} && cp -P /etc/faketimerc {self.JAIL}/etc"
            f" && mount --bind /usr/lib {self.JAIL}/usr/lib"
        )
        self.start()

    def run(self, command):
        variables = "OPENSSL_CONF=/usr/share/keymoot/openssl.cnf"
        self.web.shell(f"{variables} KEYMOOT_CONF={self.DIRECTORY}/client.conf {command}")

    def start(self, options=""):
        # Debian 13's HAProxy has jemalloc, whose start deadlocks with that of libfaketime.
        self.web.shell("mkdir -p stubs && ln -sf /usr/lib/*/libdl.so.2 stubs/libjemalloc.so.2")
        haproxy = "LD_LIBRARY_PATH=$PWD/stubs haproxy -D -f haproxy.cfg -p /run/haproxy.pid"
        self.run(f"{haproxy} {options} 2>>/var/log/haproxy.log")

    def call(self):
        assert self.web.shell("curl -sS --insecure https://192.0.2.10:8443") == "welcome"

    def after_restore(self):
        old = self.web.shell("cat /run/haproxy.pid").strip()
        self.start(f"-st {old}")
        wait_until(lambda: not self.web.shell(f"readlink /proc/{old}/root", check=False), "it ends")

    def verify(self):
        root = self.web.shell("readlink /proc/$(</run/haproxy.pid)/root")
        assert root.strip() == self.JAIL, root


class Agent(Application):
    """A program that keeps secrets and encrypts values through keymoot-agent.service."""

    def __init__(self, site, certificate_days):
        super().__init__(site, certificate_days)
        self.machine = site.machines.boot("db-1")
        self.ciphertexts = {}
        self.invite(self.machine, "db-1")
        self.create_token("db", self.machine)
        site.officer.follow("guides/vault-clients.md", "keymoot key create sops --token db")
        self.key = ScheduledKey(site, "db", "sops")
        site.extend_policy(
            classes="sops: {token: db, label: sops, "
            "rotation: {mode: transparent, every: 365d, backup_first: true}}",
            rules="- {id: db, who: client/db-1, token: db, "
            "allow: [export, create, rotate, encrypt, decrypt]}",
        )

        for command in (
            "runuser -u keymoot-agent -- keymoot enroll --dir /etc/keymoot-agent <db-1.invitation",
            "install -o keymoot-agent -m 600 db.pin /etc/keymoot-agent",
            "systemctl enable --now keymoot-agent",
        ):
            self.machine.follow("install.md", command)
        self.request("data/password", data={"data": "correct horse"})

    def request(self, path, **body):
        command = 'curl -sS --fail-with-body -H "X-Vault-Token: $(</etc/keymoot-agent/bearer)"'
        if body:
            command += " --json @-"
        reply = self.machine.shell(f"{command} 127.0.0.1:820/v1/db/{path}", json.dumps(body))
        return json.loads(reply)["data"]

    def call(self):
        assert self.request("data/password")["data"] == {"data": "correct horse"}

    def work(self):
        self.await_renewal(self.machine, "/etc/keymoot-agent")
        self.key.await_rotation()

        text = base64.b64encode(b"day %d" % self.site.day).decode()
        self.ciphertexts[text] = self.request("encrypt/sops", plaintext=text)["ciphertext"]

    def verify(self):
        for text, ciphertext in self.ciphertexts.items():
            assert self.request("decrypt/sops", ciphertext=ciphertext)["plaintext"] == text


class Files(Application):
    """An archive that gets an encrypted file on each day that the test visits."""

    def __init__(self, site, certificate_days):
        super().__init__(site, certificate_days)
        self.machine = self.enroll("archive", "files")
        self.contents = {}
        self.create_token("files", self.machine)
        self.follow("keymoot key create backups --algorithm aes-256")
        self.key = ScheduledKey(site, "files", "backups")
        site.extend_policy(
            classes="files: {token: files, "
            "rotation: {mode: versioned, every: 365d, backup_first: true}}",
            # A draft narrows this rule in the third year.
            rules="- {id: archive, who: client/archive, class: files, allow: all}",
        )
        self.work()

    def follow(self, *command, **options):
        options["options"] = "--token files"
        return self.machine.follow("guides/encrypt-files.md", *command, **options).stdout

    def check(self, name):
        assert self.follow("keymoot decrypt {}", name) == self.contents[name], name

    def call(self):
        self.check("day-0.enc")

    def work(self):
        self.key.await_rotation()
        name = f"day-{self.site.day}.enc"
        self.contents[name] = text = f"the records of day {self.site.day}\n" * 100
        self.follow("keymoot encrypt --key backups >{}", name, stdin=text)

    def rewrap(self):
        """Moves every other file to the current version, so that old versions stay in use."""
        names = " ".join(list(self.contents)[1::2])
        assert "moved to version" in self.follow("keymoot rewrap {}", names)

    def verify(self):
        for name in self.contents:
            self.check(name)


class Pod(Application):
    """An agent with a JWT, but no invitation and no PIN. It reads the secret of Agent.

    Its issuer has a new key every week, as EKS does, and signs with it at once.
    """

    # A pod has no timers, so keep its files out of /etc/keymoot, where one would renew them.
    DIRECTORY = "/root/pod"
    CONFIG = f"{DIRECTORY}/client.conf"

    def __init__(self, site, certificate_days):
        super().__init__(site, certificate_days)
        self.machine = site.machines.boot("pod")
        self.issuer = Issuer()
        self.week = 0
        key_site = site.machines.in_network(lambda: self.issuer.publish(address="192.0.2.254"))
        site.test.enterContext(key_site)
        site.policy += self.issuer.section(workload("pod", without_pin=["db"]))
        site.extend_policy(rules="- {id: pod, who: client/pod, token: db, allow: [export]}")

    def start(self):
        """The production policy must be in force."""
        self.write_jwt(self.site.day)
        self.machine.shell("scp web:/etc/keymoot/ca.crt .")
        self.machine.follow(
            "workloads.md",
            "keymoot enroll --jwt {} --ca ca.crt --dir {} --server a=192.0.2.1:7000",
            *("jwt", self.DIRECTORY),
        )

        options = f"--config {self.CONFIG} --token db --bearer-file bearer --generate"
        options += " >/var/log/agent.log 2>&1 &"
        self.machine.follow("workloads.md", "keymoot agent", options=options)

    def write_jwt(self, day):
        while self.week < day // 7:
            self.week += 1
            self.issuer.keys = {self.issuer.kid: self.issuer.keys[self.issuer.kid]}
            self.issuer.rotate()

        token = self.issuer.token(time.time() + day * DAY_S, 3600, **pod("pod", "reader"))
        self.machine.shell("umask 077; cat >jwt.new; mv jwt.new jwt", token)

    def verify(self):
        """Each jump of the clock outlasts the certificate, so call() could not always succeed."""
        command = 'curl -s -H "X-Vault-Token: $(<bearer)" 127.0.0.1:8200/v1/db/data/password'
        wait_until(
            lambda: "correct horse" in self.machine.shell(command, check=False),
            "the pod's agent serves",
        )


class RemoteKmipClient(KmipClient):
    """Connects from `machine` for each message, so that its clock judges the certificates."""

    EXCHANGE = """
import socket, ssl
context = ssl.create_default_context(cafile="ca.pem")
context.load_cert_chain("client.pem")
host = "192.0.2.11"
with context.wrap_socket(socket.create_connection((host, 5696)), server_hostname=host) as tls:
    tls.sendall(bytes.fromhex(input()))
    print(tls.recv(16384).hex())
"""

    def __init__(self, machine, directory):
        self.version = (1, 4)
        self._machine = machine
        self._command = f"cd {directory} && python3 -IS -c {shlex.quote(self.EXCHANGE)}"

    def exchange(self, request):
        return bytes.fromhex(self._machine.shell(self._command, request.hex()))


class Kmip(Application):
    """A storage system that keeps its keys through keymoot-kmip.service."""

    DIRECTORY = "/etc/keymoot-kmip"
    GUIDE = "guides/kmip-gateway.md"

    def __init__(self, site, certificate_days):
        super().__init__(site, certificate_days)
        self.machine = site.machines.boot("kmip-1")
        self.keys = []  # each has the Unique Identifier and the value; the last one is in use
        self._client_lock = threading.Lock()

        site.officer.follow(
            self.GUIDE,
            "keymoot token create kmip --owner client/nobody --generate --pin-file kmip.pin",
        )
        self.invite(self.machine, "kmip-1", "--token kmip --pin-file kmip.pin")
        self.follow(f"keymoot enroll --dir {self.DIRECTORY} <kmip-1.invitation")

        policy = site.policy.replace("when: export}", "when: export, token: [web, pay, db, files]}")
        site.policy = with_kmip(policy)

    def follow(self, command, *values, **options):
        command = f"runuser -u keymoot-kmip -- {command}"
        return self.machine.follow(self.GUIDE, command, *values, **options).stdout

    def certify(self, directory):
        """Gives the gateway and the client new certificates."""
        officer = self.site.officer
        officer.shell(f"rm -rf kmip-1 {directory}")
        hosts = "--host kmip.example.com --host 192.0.2.11"
        officer.follow(self.GUIDE, f"keymoot kmip issue kmip-1 --ca-dir kmip-ca {hosts}")
        issue = "keymoot kmip issue ceph --ca-dir kmip-ca"
        officer.follow(self.GUIDE, issue, options=f"--out {directory}")
        officer.shell(f"scp -rp kmip-1 {directory} {self.machine.name}:")

        install = f"install -o keymoot-kmip -m 600 kmip-1/kmip.pem {self.DIRECTORY}"
        self.machine.follow(self.GUIDE, install)
        if self.keys:
            self.call()  # the client trusts the new certificate without a change

        certificate = f"{directory}/client.crt"
        invite = f"keymoot identity invite kmip/ceph --token kmip --certificate {certificate}"

        # The old certificate is revoked, so wait for a call that still uses it.
        with self._client_lock:
            self.site.with_approval(officer, self.GUIDE, invite, options="--replace")
            self.client = RemoteKmipClient(self.machine, directory)

    def start(self):
        """The production policy must be in force."""
        self.certify("ceph")
        self.machine.follow(self.GUIDE, "systemctl enable --now keymoot-kmip")
        self.change_key()

    def renew(self):
        self.certify("ceph-new")

    def change_key(self):
        """The new key survives a restore only after the timers have run."""
        uid = self.client.create(f"day-{self.site.day}")
        self.client.call("ACTIVATE", uid)
        if self.keys:
            self.client.revoke(self.keys[-1][0])
        self.keys.append((uid, self.client.get(uid)))

    def call(self):
        uid, value = self.keys[-1]
        with self._client_lock:
            assert self.client.get(uid) == value

    def work(self):
        self.await_renewal(self.machine, self.DIRECTORY)

    def verify(self):
        assert {uid: self.client.get(uid) for uid in self.client.locate()} == dict(self.keys)
        states = [self.client.state(uid) for uid, _ in self.keys]
        assert states == ["DEACTIVATED"] * (len(states) - 1) + ["ACTIVE"]
