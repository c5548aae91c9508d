# SPDX-License-Identifier: Apache-2.0
"""How a new server gets the master key and the key set, and who cannot get them."""

import os
import pty
import re
import shlex
import shutil
import struct
import subprocess
import time

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fixture import BUILD, keyset, master_key, wait_until
from fixture.bootstrap import BootstrapTest, contents, place
from fixture.cluster import Server
from fixture.enrollment import connect_with, read_invitation, succeeded
from fixture.environment import TIMEOUT_S

CLAIM = bytes(32)
TERMS_LEN = 56
SEAL_HEADER_LEN = 49


def sign_admission(terms, key_file):
    key = serialization.load_pem_private_key(key_file.read_bytes(), None)
    return terms + key.sign(b"keymoot admission\0" + terms, ec.ECDSA(hashes.SHA256()))


def unseal(invitation, seal_key):
    header, rest = invitation.sealed[:SEAL_HEADER_LEN], invitation.sealed[SEAL_HEADER_LEN:]
    derived = HKDF(hashes.SHA256(), 44, header[1:33], b"keymoot seal v1").derive(seal_key)
    return AESGCM(derived[:32]).decrypt(derived[32:], rest, header + invitation.server_certificate)


class MasterKey(BootstrapTest):
    def setUp(self):
        super().setUp()
        self.create()
        self.key = master_key.key_file(self.a).read_text().strip()

        # No master key is beside the administrators' files, as on an operator's own machine.
        (self.cluster.directory / "laptop").mkdir()
        self.admin = self.admin.rename(self.cluster.directory / "laptop/admin")
        (self.cluster.directory / "pki").unlink()
        (self.cluster.directory / "pki").symlink_to(self.admin / "pki")

    def holder_of(self, invitation):
        return connect_with(self.cluster, invitation.certificate, invitation.key)

    def test_a_server_is_replaced_from_a_machine_without_the_master_key(self):
        self.join(self.b, self.invite(self.b))
        self.join(self.c, self.invite(self.c))
        user = self.cluster.new_token()
        key = user.generate_aes()

        self.c.kill()
        shutil.rmtree(self.c.directory)
        succeeded(self.administer("operator", "cluster", "remove", "c", "--yes"))

        # The first server has lost its file, so the second one sends the key.
        master_key.key_file(self.a).unlink()
        self.join(self.c, self.invite(self.c))
        self.assertEqual(self.members()["c"], (4, "voter"))
        self.assert_ok(self.cluster.connect(token=user.token, server=self.c).login().encrypt(key))

        for data in contents(self.cluster.directory / "laptop").values():
            self.assertNotIn(self.key.encode(), data)

    def test_only_the_cas_admission_releases_the_master_key(self):
        file = read_invitation(self.invite(self.b))
        holder = self.holder_of(file)
        terms = file.admission[:TERMS_LEN]
        ca = self.admin / "pki/ca.key"

        def claim(admission):
            return holder.call(cluster_join={"claim": CLAIM, "admission": admission})

        # An intruder in a network process can derive the seal's key, but finds no master key.
        reply = self.assert_ok(claim(b"")).cluster_join
        self.assertEqual(reply.envelope, b"")
        self.assertIn(b"PRIVATE KEY", unseal(file, reply.seal_key))
        self.assertNotIn(bytes.fromhex(self.key), unseal(file, reply.seal_key))

        own = os.urandom(32) + terms[32:]
        expired = terms[:48] + struct.pack(">Q", int(time.time() - 60) * 1000)
        other_key = terms[:32] + bytes(16) + terms[48:]
        for admission, reason in (
            (sign_admission(own, self.a.directory / "server/server.key"), "no CA"),
            (sign_admission(own, self.admin / "operator.key"), "no CA"),
            (sign_admission(own, self.admin / "officer.key"), "no CA"),
            (own + file.admission[TERMS_LEN:], "no CA"),
            (terms, "no CA"),
            (sign_admission(expired, ca), "has expired"),
            (sign_admission(other_key, ca), "cannot read the invitation's master key"),
        ):
            self.assert_refused(claim(admission), "FUNCTION_FAILED", reason)

        reply = self.assert_ok(claim(sign_admission(own, ca)))
        self.assertNotEqual(reply.cluster_join.envelope, b"")
        self.assertNotIn(bytes.fromhex(self.key), reply.SerializeToString())

        # The CA's signature does not replace the cluster's consent.
        body = {"claim": b"x" * 32, "admission": file.admission}
        self.assert_refused(holder.call(cluster_join=body), "ACTION_PROHIBITED", "has been used")
        succeeded(self.administer("operator", "cluster", "invite", "b", "--withdraw"))
        self.assertNotEqual(claim(file.admission).rv, 0)

    def test_a_servers_certificate_can_only_finish_its_own_join(self):
        invitation = self.invite(self.b)
        self.assert_fails(self.try_join(self.b, invitation), "is not running")
        claim = (self.b.directory / "data/join.pending").read_bytes()
        own = [(self.b.directory / f"server/server.{end}").read_bytes() for end in ("crt", "key")]
        admission = read_invitation(invitation).admission

        for client, body in (
            (connect_with(self.cluster, *own), {"claim": claim, "admission": admission}),
            (connect_with(self.cluster, *own), {"claim": CLAIM, "is_ready": True}),
            (self.cluster.connect("server/b"), {"claim": claim, "is_ready": True}),
        ):
            self.assert_refused(client.call(cluster_join=body), "ACTION_PROHIBITED")
        self.assertEqual(self.members(), {"a": (1, "voter")})

        # It may ask for the key sets, but neither see nor answer another's request.
        client = connect_with(self.cluster, *own)
        self.assert_ok(client.call(hsm_relay={"request": b"x"}))
        for body in {"server": "b"}, {"server": "b", "grant": b"x"}:
            self.assert_refused(client.call(hsm_relay=body), "FUNCTION_REJECTED", "no member")

    def test_the_invitation_of_a_spare_gives_no_role_and_no_master_key(self):
        admission = read_invitation(self.invite(self.b)).admission
        succeeded(self.administer("operator", "cluster", "invite", "spare", "--spare"))
        file = read_invitation(self.cluster.directory / "spare.invitation")
        holder = self.holder_of(file)

        self.assertEqual(file.admission, b"")
        for body in {"is_ready": True}, {"admission": admission}:
            reply = holder.call(cluster_join={"claim": CLAIM, **body})
            self.assert_refused(reply, "ACTION_PROHIBITED", "spare")
        self.assertNotIn("spare", (self.admin / "operator.conf").read_text())


class KeySet(BootstrapTest):
    def pipeline(self, invite, join, edit=str):
        """Runs `cluster invite --sponsor | cluster join`, with the SO PIN in a pipe."""
        invite = ["cluster", "invite", *invite, "--sponsor", "--out", "-"]
        invite += ["--config", self.admin / "operator.conf"]
        words = [shlex.join(map(str, [BUILD / "keymoot", *part])) for part in (invite, join)]
        so_pin = f"--so-pin-file <(cat {self.a.directory}/hsm/so-pin)"
        command = ["bash", "-o", "pipefail", "-c", f"{words[0]} {so_pin} | {words[1]}"]
        return keyset.typing_fingerprint(command, edit, cwd=self.cluster.directory)

    def join_arguments(self, server):
        return ["cluster", "join", "-", *self.machine(server), *self.hsm_options(server)]

    def test_servers_and_a_spare_get_the_key_set_with_one_fingerprint_each(self):
        a, b = self.a, self.b
        spare = Server(self.cluster.directory, a.address[0], 4)
        for server in b, spare:
            self.new_hsm(server)
        self.assertNotIn("hsm init", self.create(*self.new_hsm(a), "--hsm-init").stdout)

        # Whoever relays the grant knows all of the fingerprint but its last groups.
        join = [*self.join_arguments(b), "--hsm-join"]
        forged = self.pipeline(place(b), join, lambda shown: shown[:-5] + "99999")
        self.assertIn("did not know the last four groups", forged.stdout)
        self.assertNotEqual(forged.returncode, 0)
        self.assertNotIn("1 mac", keyset.labels(b))

        self.assertIn("1 key set is now in", succeeded(self.pipeline(place(b), join)).stdout)
        b.start()
        wait_until(lambda: self.members().get("b") == (2, "voter"), "b has joined")

        process = self.pipeline([spare.name, "--spare"], self.join_arguments(spare))
        self.assertIn("1 key set is now in", succeeded(process).stdout)
        self.assertEqual(set(self.members()), {"a", "b"})
        files = {path.name for path in spare.directory.glob("server/*.key")}
        self.assertEqual((files, spare.config.exists()), ({"server.key"}, False))
        self.assertEqual(master_key.protection_of(spare.directory / "server/server.key"), "hsm")

        for server in a, b:
            keyset.wait_for_status(self.cluster, server, "up")
        keys = keyset.Keys(self.cluster)
        self.assert_ok(keys.login(b).sign(keys.pairs[0][1]))

        options = ["--out", "a.kmb", "--quorum", "1", "--shares", "1"]
        self.administer("operator", "backup", "create", *options)
        verify = ["backup", "verify", "a.kmb", "--header-only", "--server-config"]
        output = succeeded(self.keymoot(*verify, spare.directory / "spare.conf")).stdout
        (key_set,) = re.findall(r"hsm confirm-spare (\w+)", output)
        output = succeeded(self.administer("operator", "hsm", "confirm-spare", key_set)).stdout
        self.assertRegex(output, "backed up: +yes")

    def test_a_sponsor_at_a_terminal_outlasts_a_typing_error_and_an_interrupted_join(self):
        def start_join():
            command = [BUILD / "keymoot", "hsm", "join", "--wait", "--server-config", b.config]
            join = self.enterContext(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            self.addCleanup(join.kill)
            return join, next(filter(None, map(keyset.RELAYED_FINGERPRINT.search, join.stdout)))[0]

        def await_line(text):
            self.assertTrue(any(text in line for line in sponsor.stdout), text)

        a, b = self.a, self.b
        self.create(*self.new_hsm(a), "--hsm-init", "--protection", "none")
        self.join(b, self.invite(b), *self.new_hsm(b), "--protection", "none")
        keyboard, terminal = (self.enterContext(open(fd, "wb", 0)) for fd in pty.openpty())

        first, _ = start_join()
        command = [BUILD / "keymoot", "hsm", "sponsor", "--for", "b", "--server-config", a.config]
        streams = {"stdin": terminal, "stdout": subprocess.PIPE, "text": True}
        sponsor = self.enterContext(subprocess.Popen([*command, *keyset.so_pin(a)], **streams))
        self.addCleanup(sponsor.kill)
        await_line("requests the cluster's key sets")

        # As when ssh is interrupted, which sends its command no signal.
        first.stdout.close()
        self.assertNotEqual(first.wait(TIMEOUT_S), 0)
        second, shown = start_join()

        for typed in "12345", "99999" + shown[5:]:
            keyboard.write(f"{typed}\n".encode())
            await_line("are not the twelve groups")

        keyboard.write(f"{shown}\n".encode())
        self.assertEqual((sponsor.wait(TIMEOUT_S), second.wait(TIMEOUT_S)), (0, 0))

    def test_a_sponsor_answers_only_the_request_whose_fingerprint_is_typed(self):
        a, b = self.a, self.b
        self.create(*self.new_hsm(a), "--hsm-init", "--protection", "none")
        self.join(b, self.invite(b), *self.new_hsm(b), "--protection", "none")

        def sponsor(fingerprint, pin="env:SO_PIN"):
            command = ["hsm", "sponsor", "--for", "b", "--server-config", a.config]
            command += ["--so-pin-file", pin]
            environment = os.environ | {"SO_PIN": "so-pin" * 3}
            return self.keymoot(*command, stdin=fingerprint, env=environment)

        command = [BUILD / "keymoot", "hsm", "join", "--wait", "--server-config", b.config]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as join:
            self.addCleanup(join.kill)
            shown = next(filter(None, map(keyset.RELAYED_FINGERPRINT.search, join.stdout)))[0]

            self.assert_fails(sponsor("99999" + shown[5:]), "differs from the one you entered")
            self.assert_fails(sponsor(shown[:47]), "twelve groups")
            mistaken = sponsor(shown, "the-pin-itself")
            self.assert_fails(mistaken, "--so-pin-file")
            self.assertNotIn("the-pin-itself", mistaken.stderr)

            succeeded(sponsor(shown))
            self.assertEqual(join.wait(TIMEOUT_S), 0)

        keyset.wait_for_status(self.cluster, b, "up")
