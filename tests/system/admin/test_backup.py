# SPDX-License-Identifier: Apache-2.0
"""The checks and reports of the commands backup, backup verify, restore and recover."""

import hashlib
import shutil
import ssl
import struct
import subprocess

import pytest

from .backup_case import KEYMOOT, BackupCase, execute
from fixture import ck, keyset, master_key, wait_until, wire
from fixture.backup import Backup, printed_shares, recover, restore, take_backup, try_restore
from fixture.backup import STRIPES, issue_rsa_custodian, verify, with_parity, without_parity
from fixture.backup import work_on_a_server
from fixture.destruction import ERASING_POLICY
from fixture.hsm_objects import Hsm, adopt

CA_CONFIG = """
[ca]
default_ca = settings
[settings]
database = {pki}/index
serial = {pki}/serial
new_certs_dir = {pki}
certificate = {pki}/ca.crt
private_key = {pki}/ca.key
default_md = sha256
default_startdate = 20200101000000Z
default_enddate = 20210101000000Z
policy = policy
x509_extensions = extensions
[policy]
commonName = supplied
[extensions]
subjectAltName = URI:spiffe://quickstart/operator/ops
"""


def openssl(*arguments, stdin=None):
    command = ["openssl", *arguments]
    return subprocess.run(command, input=stdin, capture_output=True, check=True).stdout


def issue_expired_operator(pki):
    """Returns the path of a certificate for ops.key that has expired."""
    (pki / "index").touch()
    (pki / "ca.conf").write_text(CA_CONFIG.format(pki=pki))
    openssl("req", "-new", "-key", pki / "ops.key", "-subj", "/CN=ops", "-out", pki / "ops.csr")

    files = ["-config", pki / "ca.conf", "-in", pki / "ops.csr", "-out", pki / "expired.crt"]
    openssl("ca", "-batch", "-notext", "-rand_serial", *files)
    return pki / "expired.crt"


def flipped(data, *offsets):
    changed = bytearray(data)
    for offset in offsets:
        changed[offset] ^= 1
    return bytes(changed)


def sign_again(backup, certificate, key, **fields):
    """Returns a copy of the backup with another signer and header (docs/formats/backup.md)."""
    data = without_parity(backup.path.read_bytes())
    (header_len,) = struct.unpack_from("<I", data, 16)
    (signature_len,) = struct.unpack("<I", data[-4:])
    ciphertext = data[20 + header_len : -4 - signature_len]

    header = wire.BackupHeader.FromString(data[20 : 20 + header_len])
    for name in fields:
        header.ClearField(name)
    header.MergeFrom(wire.BackupHeader(**fields))
    header.certificates[:] = [ssl.PEM_cert_to_DER_cert(certificate.read_text())]
    packed = header.SerializeToString()
    body = data[:16] + struct.pack("<I", len(packed)) + packed + ciphertext

    text = "keymoot backup " + hashlib.sha256(body).hexdigest()
    signature = openssl("dgst", "-sha256", "-sign", key, stdin=text.encode())
    path = backup.path.with_suffix(".forged")
    path.write_bytes(with_parity(body + signature + struct.pack("<I", len(signature))))
    return Backup(path, backup.shares)


class RefusalCase(BackupCase):
    def assert_refused_early(self, backup, reason, *options):
        """Verify and restore both refuse before they ask for a share, and write nothing."""
        for step in (verify, try_restore):
            process = step(self.cluster, backup, *options)
            self.assert_fails(process, reason)
            self.assertNotIn("share 1 of", process.stderr)
        self.assertFalse(self.data.exists())


class BuiltinKeys(RefusalCase):
    def setUp(self):
        self.start_with_keys()
        self.out = self.cluster.directory / "out.kmb"

    def try_backup(self, *options):
        command = ["backup", "create", "--out", self.out, "--quorum", "2"]
        return self.cluster.keymoot(*command, *options)

    def new_master_key(self):
        path = self.pki / "wrong.key"
        self.assert_succeeds(execute([KEYMOOT, "pki", "master-key", "--out", path]))
        return path

    def new_authority(self):
        path = self.cluster.directory / "new-pki"
        command = [KEYMOOT, "pki", "init", "quickstart", "--ca-dir", path]
        self.assert_succeeds(execute(command))
        return path

    @pytest.mark.regression
    def test_backup_refuses_a_wrong_master_key(self):
        process = self.try_backup("--shares", "2", "--master-key", self.new_master_key())

        self.assert_fails(process, "is not the master key")
        self.assertFalse(self.out.exists())
        self.assertIsNone(self.status()["last_backup"])
        self.assert_succeeds(self.try_backup("--shares", "2", "--master-key", self.master_key))

    def test_restore_needs_the_backups_master_key(self):
        with_key = take_backup(self.cluster, "--master-key", self.master_key)
        without_key = take_backup(self.cluster, "--no-master-key")

        self.new_master_key().replace(self.master_key)
        self.assert_refused_early(without_key, "is not the master key")
        self.assert_refused_early(with_key, "not the master key", "--master-key", self.master_key)

        self.master_key.unlink()
        self.assert_refused_early(without_key, "does not include its master key")
        self.assert_fails(try_restore(self.cluster, with_key), "add --master-key")
        restore(self.cluster, with_key, "--master-key", self.master_key)
        self.assert_keys_work()

    def test_backups_from_before_and_after_a_master_key_rotation_restore(self):
        before = take_backup(self.cluster, "--master-key", self.master_key)
        master_key.rotate(self.cluster)
        after = take_backup(self.cluster, "--no-master-key")

        self.assert_succeeds(verify(self.cluster, before))
        self.assert_fails(try_restore(self.cluster, before), "is not the master key")
        restore(self.cluster, after)
        self.assert_keys_work()

        self.master_key.unlink()
        restore(self.cluster, before, "--master-key", self.master_key)
        self.assert_keys_work()

    def test_a_passphrase_comes_back_as_a_passphrase(self):
        self.server.stop()
        shutil.rmtree(self.data)
        self.master_key.write_text("a long passphrase\n")
        self.edit_config("master_key = file:", "master_key = passphrase-file:")
        self.cluster.run("cluster", "init", config=self.server.config)
        self.cluster.start()
        token = self.cluster.new_token().token
        backup = take_backup(self.cluster, "--master-key", self.master_key)

        self.master_key.unlink()
        restore(self.cluster, backup, "--master-key", self.master_key)
        self.cluster.connect(token=token).login()

    def test_restore_refuses_another_clusters_name(self):
        backup = take_backup(self.cluster)
        self.edit_config("cluster = quickstart", "cluster = other")

        self.assert_fails(try_restore(self.cluster, backup), "backup of cluster quickstart")
        self.assert_refused_early(backup, "backup of cluster quickstart")

    def test_restore_does_not_claim_to_have_reset_a_server_that_ran(self):
        backup = take_backup(self.cluster)
        restore(self.cluster, backup)
        self.server.stop()

        process = self.cluster.keymoot("restore", backup.path, config=self.server.config)
        self.assert_fails(process, "already holds a server's data")

    def test_shares_are_accepted_as_they_were_printed(self):
        output = self.assert_succeeds(self.try_backup("--shares", "2"))

        self.assert_succeeds(verify(self.cluster, Backup(self.out, output)))

    def test_a_stolen_backup_stays_closed_with_less_than_a_quorum(self):
        """The thief also has one of two shares, and an operator's key to sign a changed header."""
        self.cluster.new_token("a hidden label")
        process = self.try_backup("--shares", "2", "--master-key", self.master_key)
        share, _ = printed_shares(self.assert_succeeds(process)).splitlines(keepends=True)
        key = self.master_key.read_text().strip()

        for secret in b"a hidden label", key.encode(), bytes.fromhex(key):
            self.assertNotIn(secret, self.out.read_bytes())

        stolen = Backup(self.out, share)
        lowered = sign_again(stolen, self.pki / "ops.crt", self.pki / "ops.key", quorum=1)
        self.assert_succeeds(verify(self.cluster, stolen, "--header-only"))
        self.assert_fails(verify(self.cluster, Backup(self.out, 2 * share)), "too few shares")
        self.assert_fails(verify(self.cluster, lowered), "do not open")

    def test_verify_needs_no_server(self):
        backup = take_backup(self.cluster, "--master-key", self.master_key)
        other = take_backup(self.cluster)
        self.server.stop()
        command = [KEYMOOT, "backup", "verify", backup.path, "--ca", self.pki / "ca.crt"]

        self.assert_succeeds(execute(command, backup.shares), "3 working, 0 unusable")
        self.assert_succeeds(execute([*command, "--header-only"]), "NOT checked")
        self.assert_fails(execute(command), "too few shares")
        self.assert_fails(execute(command, other.shares), "a share of another backup")

    @pytest.mark.regression
    def test_only_an_operator_of_the_cluster_can_sign(self):
        backup = take_backup(self.cluster)

        def signed_by(role):
            certificate = self.issue(role, f"some-{role}")
            return sign_again(backup, certificate, certificate.with_suffix(".key"))

        self.assert_succeeds(verify(self.cluster, signed_by("operator"), "--header-only"))
        for role in ("client", "custodian", "server", "officer", "auditor"):
            self.assert_refused_early(signed_by(role), "not signed by an operator")

        borrowed = sign_again(backup, self.pki / "ops.crt", self.pki / "app.key")
        self.assert_refused_early(borrowed, "changed after it was signed")

        self.pki = self.new_authority()
        self.assert_refused_early(signed_by("operator"), "not signed by an operator")

    def test_a_damaged_file_is_refused(self):
        backup = take_backup(self.cluster)
        data = without_parity(backup.path.read_bytes())

        for offset in (28, len(data) - 200, len(data) - 10, len(data) - 1):
            backup.path.write_bytes(with_parity(flipped(data, offset)))
            self.assert_refused_early(backup, "changed after it was signed")

        # The second error is in the parity for the first, so that the two cancel out.
        whole = with_parity(data)
        stripe = len(whole) - len(data)
        backup.path.write_bytes(flipped(whole, 28, len(data) + (28 - len(data)) % stripe))
        self.assert_refused_early(backup, "changed after it was signed")

    def test_damage_within_one_stripe_is_corrected_and_reported(self):
        # With these, a stripe is longer than the blocks in which the file is read.
        for _ in range(40):
            self.assert_ok(self.user.create(CLASS=ck.CKO_DATA, TOKEN=True, VALUE=bytes(30000)))

        backup = take_backup(self.cluster)
        data = backup.path.read_bytes()
        end = len(without_parity(data))
        stripe = len(data) - end
        self.assertEqual(data, with_parity(data[:end]))
        self.assertGreater(stripe, 65536)

        bits = [[offset] for offset in (0, 8, 19, 21, (STRIPES - 1) * stripe, end - 1, end)]
        for offsets in *bits, range(stripe // 2, stripe // 2 + stripe):
            backup.path.write_bytes(flipped(data, *offsets))
            process = verify(self.cluster, backup)
            self.assert_fails(process, "is still usable")
            self.assertIn(backup.fingerprint, process.stdout)

        process = try_restore(self.cluster, backup)
        self.assert_succeeds(process)
        self.assertIn("is damaged", process.stderr)
        self.cluster.start()
        self.assert_keys_work()

    def test_a_newer_format_is_refused_by_name(self):
        backup = take_backup(self.cluster)
        newer = sign_again(backup, self.pki / "ops.crt", self.pki / "ops.key", version=1000)
        self.assert_refused_early(newer, "has backup format 1000")

    def test_a_custodian_opens_only_sound_shares_of_this_backup(self):
        rsa = self.pki / "bob.key"
        custodians = [self.issue("custodian", "alice"), issue_rsa_custodian(self.pki, "bob")]
        self.assert_succeeds(self.try_backup("--custodians", ",".join(map(str, custodians))))

        data = self.out.read_bytes()
        header = wire.BackupHeader.FromString(data[20:][: struct.unpack_from("<I", data, 16)[0]])
        names = "dhSinglePass-stdDH-sha256kdf", "rsaesOaep"
        for share, name in zip(header.shares, names):
            shown = openssl("asn1parse", "-inform", "DER", stdin=share.sealed).decode()
            self.assertRegex(shown, f"(?s)authEnvelopedData.*{name}.*aes-256-gcm")
            self.assertNotIn("sha1", shown)

        text = self.open_share(self.out, "bob").strip()
        self.assertIn(f"km1-{header.id.hex()}-2-", text)
        shares = self.open_share(self.out, "alice") + text
        self.assert_succeeds(verify(self.cluster, Backup(self.out, shares)))

        def try_share(key, **fields):
            signer = self.pki / "ops.crt", self.pki / "ops.key"
            forged = sign_again(Backup(self.out, ""), *signer, quorum=1, **fields)
            return execute([KEYMOOT, "backup", "share", forged.path, "--key-file", key])

        def sealed(*options):
            command = ["cms", "-encrypt", "-binary", "-outform", "DER", "-recip", custodians[1]]
            return [{"sealed": openssl(*command, *options, stdin=text.encode())}]

        oaep = "-keyopt", "rsa_padding_mode:oaep"
        self.assert_fails(try_share(rsa, id=bytes(8)), "has no share")
        self.assert_succeeds(try_share(rsa, shares=sealed("-aes-256-gcm", *oaep)))
        self.assert_fails(try_share(rsa, shares=sealed("-aes-256-cbc", *oaep)), "has no share")
        self.assert_fails(try_share(rsa, shares=sealed("-aes-256-gcm")), "has no share")

    def test_a_backup_outlives_its_signers_certificate_and_the_authority(self):
        backup = take_backup(self.cluster)
        old = sign_again(backup, issue_expired_operator(self.pki), self.pki / "ops.key")
        self.assert_succeeds(verify(self.cluster, old, "--header-only"))

        self.edit_config(f"ca = {self.pki}", f"ca = {self.new_authority()}")
        self.assert_refused_early(backup, "--ca")
        self.assert_refused_early(backup, "given fingerprint", "--fingerprint", "0" * 64)
        self.assert_succeeds(try_restore(self.cluster, backup, "--ca", self.pki / "ca.crt"))
        self.assert_succeeds(try_restore(self.cluster, backup, "--fingerprint", backup.fingerprint))

    @pytest.mark.regression
    def test_custodians_are_distinct_and_have_that_role(self):
        alice = self.issue("custodian", "alice")
        self.issue("custodian", "alice", "--out", self.pki / "alice-2")
        refusals = {
            alice: "name each custodian once",
            self.pki / "alice-2.crt": "name each custodian once",
            self.pki / "app.crt": "is not a custodian",
            self.pki / "a.crt": "is not a custodian",
        }
        self.pki = self.new_authority()
        refusals[self.issue("custodian", "foreign")] = "is not a custodian"

        for second, reason in refusals.items():
            self.assert_fails(self.try_backup("--custodians", f"{alice},{second}"), reason)

    def test_a_reissued_custodian_certificate_opens_an_old_backup(self):
        custodians = f"{self.issue('custodian', 'alice')},{self.issue('custodian', 'bob')}"
        self.assert_succeeds(self.try_backup("--custodians", custodians))

        self.issue("custodian", "bob", "--force")
        shares = self.open_share(self.out, "alice") + self.open_share(self.out, "bob")
        self.assert_succeeds(verify(self.cluster, Backup(self.out, shares)))

    @pytest.mark.regression
    def test_issuing_a_certificate_overwrites_no_irreplaceable_key(self):
        self.issue("custodian", "alice")
        command = [KEYMOOT, "pki", "issue", "--ca-dir", self.pki, "client/x"]

        for name in ("master", "ca", "alice"):
            key = (self.pki / f"{name}.key").read_bytes()
            process = execute([*command, "--force", "--out", self.pki / name])
            self.assert_fails(process, "choose another name")
            self.assertEqual((self.pki / f"{name}.key").read_bytes(), key)

    def test_an_outdated_file_does_not_pass_for_a_new_backup(self):
        custodians = f"{self.issue('custodian', 'alice')},{self.issue('custodian', 'bob')}"
        work_on_a_server(self.cluster)
        self.assert_succeeds(self.try_backup("--custodians", custodians))
        self.assert_succeeds(self.try_backup("--custodians", custodians), "written already")

        self.user.generate_aes()
        self.assert_fails(self.try_backup("--custodians", custodians), "exists already")
        self.assertEqual(self.status()["keys_since_backup"], 1)

    def test_status_counts_the_keys_that_are_newer_than_the_last_backup(self):
        self.assertIn("none; keys without a backup: 3", self.cluster.run("cluster", "status"))
        backup = take_backup(self.cluster, "--master-key", self.master_key)
        index = self.status()["last_backup"]["index"]

        self.user.generate_ec()
        self.assert_ok(self.user.set(self.user.generate_aes(), LABEL=b"new"))
        self.assert_ok(self.user.set(self.aes, LABEL=b"old"))
        self.assert_ok(self.user.destroy(self.user.generate_aes()))
        self.assertIn(f"ago (index {index}); newer keys: 2", self.cluster.run("cluster", "status"))

        recover(self.cluster, self.server)
        self.assertEqual(self.status()["keys_since_backup"], 2)

        restore(self.cluster, backup)
        self.assertEqual(self.status()["keys_since_backup"], 0)
        self.assertEqual(self.status()["last_backup"]["index"], index)

    def test_a_backup_from_the_future_is_not_recorded(self):
        reply = self.cluster.operator().call(backup_done={"index": 2**62})
        self.assert_refused(reply, "ARGUMENTS_BAD", "not in this cluster's log")


class HsmKeys(RefusalCase):
    def replace_hsm(self, saved):
        self.server.stop()
        shutil.rmtree(self.server.directory / "hsm/tokens")
        shutil.copytree(saved, self.server.directory / "hsm/tokens")

    @pytest.mark.regression
    def test_a_backup_needs_an_hsm_with_its_key_sets(self):
        self.start_with_keys(hsm=True)
        spare = shutil.copytree(self.server.directory / "hsm/tokens", self.cluster.directory / "s")
        before = take_backup(self.cluster)
        keyset.rotate(self.cluster, self.server)
        after = take_backup(self.cluster)
        self.assert_succeeds(verify(self.cluster, before), "HSM key set: 1")

        keyset.retire(self.cluster)
        self.assert_succeeds(verify(self.cluster, after), "HSM key set: 2")
        self.assert_refused_early(before, "lacks key set 1")

        self.replace_hsm(spare)
        self.assert_refused_early(after, "lacks key set 2")
        restore(self.cluster, before)
        self.assert_keys_work()

    def test_a_key_set_with_the_same_number_does_not_count(self):
        self.start_with_keys(hsm=True)
        backup = take_backup(self.cluster)
        other = self.start_cluster(hsm=True).servers[0]
        self.edit_config(str(self.server.directory / "hsm"), str(other.directory / "hsm"))

        self.assert_fails(try_restore(self.cluster, backup), "lacks key set 1")
        self.assert_refused_early(backup, "lacks key set 1")

    def test_a_restore_without_the_key_set_can_be_forced_and_keeps_the_records(self):
        self.start_with_keys(hsm=True)
        backup = take_backup(self.cluster)
        own_hsm = str(self.server.directory / "hsm")
        other_hsm = str(self.start_cluster(hsm=True).servers[0].directory / "hsm")

        self.edit_config(own_hsm, other_hsm)
        forced = try_restore(self.cluster, backup, "--allow-unusable-keys")
        self.assert_succeeds(forced, "1 working, 2 unusable")

        self.edit_config(other_hsm, own_hsm)
        self.cluster.start()
        self.assert_keys_work()

    def test_verify_fails_if_it_cannot_check_the_hsm_keys(self):
        self.start_with_keys(hsm=True)
        backup = take_backup(self.cluster, "--master-key", self.master_key)
        command = [KEYMOOT, "backup", "verify", backup.path, "--ca", self.pki / "ca.crt"]

        self.assert_fails(execute(command, backup.shares), "2 not checked")
        self.assert_succeeds(verify(self.cluster, backup), "3 working")

    def test_an_adopted_key_is_not_in_the_spare_hsm(self):
        self.start_with_keys(hsm=True)
        spare = shutil.copytree(self.server.directory / "hsm/tokens", self.cluster.directory / "s")
        Hsm(self.server).create_secret(bytes(16), LABEL=b"adopted")
        adopt(self.cluster, "--all")
        backup = take_backup(self.cluster)
        self.assert_succeeds(verify(self.cluster, backup), "4 working")

        self.replace_hsm(spare)
        self.assert_fails(verify(self.cluster, backup), "not in this HSM: key 'adopted'")

    def test_a_destroyed_native_key_is_named_and_the_rest_can_be_restored(self):
        self.start_with_keys(hsm=True, sections="[hsm]\nmode = native\n", policy=ERASING_POLICY)
        _, doomed = self.user.generate_ec(LABEL=b"doomed\x1b")
        backup = take_backup(self.cluster)
        self.assert_succeeds(verify(self.cluster, backup), "4 working")

        self.assert_ok(self.user.destroy(doomed))
        wait_until(lambda: verify(self.cluster, backup).returncode, "the key has left the HSM")
        self.assert_fails(verify(self.cluster, backup), "not in this HSM: key 'doomed?'")

        self.assert_succeeds(try_restore(self.cluster, backup), "not in this HSM: key 'doomed?'")
        self.cluster.start()
        self.assert_keys_work()


class Recover(BackupCase):
    def try_recover(self, *options):
        return self.cluster.keymoot("recover", *options, config=self.server.config)

    def test_recover_shows_what_is_lost_and_asks(self):
        self.start_with_keys(size=2)
        self.assert_fails(self.try_recover("--yes"), "in use")
        self.cluster.stop()

        self.assert_succeeds(self.try_recover("--dry-run", "--yes"), "membership of server 2 (b)")
        self.assert_fails(self.try_recover(), "add --yes")
        self.assertEqual([path.name for path in self.data.glob("raft*")], ["raft"])

        recover(self.cluster, self.server)
        self.assert_keys_work()
        self.assertEqual(len(self.cluster.final_audit_records("cluster.recover")), 1)

    def test_a_server_that_never_joined_is_no_survivor(self):
        self.start_with_keys()
        self.server.stop()
        shutil.rmtree(self.data)
        self.cluster.run("cluster", "init", "--join", config=self.server.config)

        process = self.cluster.keymoot("recover", config=self.server.config, stdin="quickstart\n")
        self.assert_fails(process, "has never held")
