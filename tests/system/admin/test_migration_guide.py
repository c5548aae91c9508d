# SPDX-License-Identifier: Apache-2.0
"""Runs the commands in docs/guides/migrate.md on SoftHSMv2 tokens older than the cluster."""

import contextlib
import os
import shutil
import socket
import ssl
import subprocess

import pytest

from fixture.backup import restore, take_backup, verify
from fixture.child import MODULE
from fixture.cluster import Cluster
from fixture.environment import BUILD, SOURCE, TIMEOUT_S, wait_until
from fixture.guide import GuideTest
from fixture.hsm_objects import SOFTHSM, OldToken

# The key is generated in the token, so it exists nowhere else.
FILL_OLD_TOKEN = """
set -e
tool() { pkcs11-tool --module "$softhsm" --token-label web --pin old-pin --id 01 --label www "$@"; }
tool --keypairgen --key-type EC:prime256v1
OPENSSL_CONF=old.cnf openssl req -x509 -subj /CN=www -key "$old_key" -out www.crt
openssl x509 -in www.crt -outform DER -out www.der
tool --write-object www.der --type cert

openssl req -x509 -newkey ec -pkeyopt group:P-256 -noenc -subj /CN=mail \\
    -keyout mail.key -out mail.crt
"""
OLD_KEY = "pkcs11:token=web;object=www;type=private?pin-value=old-pin"

NGINX_CONF = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log off; client_body_temp_path .; proxy_temp_path .;
    fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {{
        listen unix:{socket} ssl;
        ssl_certificate www.crt;
        ssl_certificate_key {key};
        return 204;
    }}
}}
"""

# Replaces each server's token by a copy of the application's, and repeats the ceremony.
COPY_OLD_TOKEN = """
set -e
. "$source/contrib/cluster.sh"
export SOFTHSM2_CONF=$PWD/old.conf
cluster_softhsm_conf "$PWD/old" >old.conf
softhsm2-util --init-token --free --label web --pin old-pin --so-pin old-so-pin

openssl genpkey -algorithm EC -pkeyopt group:P-256 -out www.key
openssl pkey -in www.key -pubout -out www.pub
softhsm2-util --import www.key --token web --label www --id 01 --pin old-pin

for name in $cluster_hsms; do
    rm -r "$name/hsm/tokens"
    cp -r old "$name/hsm/tokens"
    echo old-pin >"$name/hsm/pin"
    echo old-so-pin >"$name/hsm/so-pin"
    sed -i 's/^token = .*/token = web/' "$name/server.conf"
done
cluster_hsm_ceremony "$PWD"
ln -s a/server.conf server.conf
"""


@pytest.mark.no_sanitizer
@pytest.mark.program("nginx")
class FromSoftHsm(GuideTest):
    def run_command(self, command):
        command = command.replace("/var/lib/softhsm/tokens", "old/tokens")
        return super().run_command(command.replace("UUID", "*"))

    def write_openssl_conf(self, name, module):
        text = (SOURCE / "contrib/openssl.cnf.in").read_text()
        text = text.replace("@pkglibdir@/keymoot-pkcs11.so", str(module))
        if module == SOFTHSM:
            text += "pkcs11-module-quirks = no-deinit no-operation-state\n"
        (self.cluster.directory / name).write_text(text)

    def served_certificate(self, openssl_conf, key):
        """Starts nginx, and returns the certificate with which it answers a request."""
        directory = self.cluster.directory
        path = directory / "nginx.sock"
        path.unlink(missing_ok=True)
        (directory / "nginx.conf").write_text(NGINX_CONF.format(socket=path, key=key))

        command = ["nginx", "-p", directory, "-c", "nginx.conf", "-e", "stderr"]
        variables = os.environ | self.variables | {"OPENSSL_CONF": str(directory / openssl_conf)}
        context = ssl.create_default_context(cafile=directory / "www.crt")
        context.check_hostname = False

        with contextlib.ExitStack() as stack:
            nginx = stack.enter_context(subprocess.Popen(command, env=variables))
            stack.callback(nginx.kill)
            plain = stack.enter_context(socket.socket(socket.AF_UNIX))
            plain.settimeout(TIMEOUT_S)

            def is_connected():
                self.assertIsNone(nginx.poll(), "nginx has exited")
                return plain.connect_ex(str(path)) == 0

            wait_until(is_connected, "nginx listens")
            connection = stack.enter_context(context.wrap_socket(plain))
            certificate = connection.getpeercert(binary_form=True)
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            self.assertIn(b" 204 ", connection.recv(100))
            return certificate

    def on_event(self, event):
        if event == "switches nginx":
            self.assertEqual(self.served_certificate("new.cnf", "www.pem"), self.certificate)
        else:
            master_key = self.cluster.directory / "pki/master.key"
            self.backup = take_backup(self.cluster, "--master-key", master_key)
            self.assertEqual(verify(self.cluster, self.backup).returncode, 0)

    def test_nginx_keeps_its_certificate_without_the_token_and_after_a_restore(self):
        self.cluster = self.start_cluster()
        old = OldToken(self.cluster.directory / "old", "web")
        shutil.copy(old.pin_file, self.cluster.directory / "old.pin")
        self.variables = {
            "KEYMOOT_CONF": str(self.cluster.config("client/app")),
            "SOFTHSM2_CONF": str(old.conf),
            "softhsm": SOFTHSM,
            "old_key": OLD_KEY,
        }
        self.write_openssl_conf("old.cnf", SOFTHSM)
        self.write_openssl_conf("new.cnf", MODULE)

        result = self.run_command(f"({FILL_OLD_TOKEN})")
        self.assertEqual(result.status, 0, result.output)
        self.certificate = (self.cluster.directory / "www.der").read_bytes()

        self.run_guide("docs/guides/migrate.md#from-softhsmv2", self.on_event)
        self.run_guide("docs/guides/migrate.md#from-files")
        self.assertEqual(list(old.tokens.iterdir()), [])

        restore(self.cluster, self.backup)
        self.assertEqual(self.served_certificate("new.cnf", "www.pem"), self.certificate)


@pytest.mark.no_sanitizer
class FromAnHsm(GuideTest):
    def test_the_commands_work_as_shown(self):
        self.cluster = Cluster(3)
        self.addCleanup(self.cluster.close)
        self.cluster.configure(hsm=True, settings={}, sections="")
        self.variables = {
            "KEYMOOT_CONF": str(self.cluster.config("client/app")),
            "source": str(SOURCE),
            "bin": str(BUILD),
            "cluster_hsms": "a b c",
        }

        result = self.run_command(f"({COPY_OLD_TOKEN})")
        self.assertEqual(result.status, 0, result.output)

        self.cluster.start()
        self.run_guide("docs/guides/migrate.md#from-an-hsm")
