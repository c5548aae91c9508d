# SPDX-License-Identifier: Apache-2.0
"""What a server that left before a master key rotation can do with later data. Each attack also
runs with the current key, where it must succeed."""

import hashlib
import hmac
import os
import re
import struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from fixture import SO_PIN, USER_PIN, ClusterTest, backup, ck, is_ok, log, made, master_key
from fixture import TEST_POLICY, mechanism, require_ok, template, wire
from fixture.approval import ApprovalTest, entry
from fixture.cluster import Cluster
from fixture.enrollment import connect_enrolled, enroll
from fixture.master_key import check_value, derive, forge_certificate, key_file, mac
from fixture.workload import connect_as, new_key

IDENTITY_MAX = 223
NEW_PIN = b"a later PIN"
PINS = {ck.CKU_SO: SO_PIN, ck.CKU_USER: USER_PIN}
TICKET_GENERATION = slice(57, 65)
TICKET_KEY = slice(81, 113)
ENVELOPE_LEN = 177


def toggle_mask(key, nonce, value):
    return bytes(a ^ b for a, b in zip(value, mac(key, b"mask", nonce)))


def public_key_of(proof):
    key = Ed25519PrivateKey.from_private_bytes(proof).public_key()
    return key.public_bytes(Encoding.Raw, PublicFormat.Raw)


def confirm_guess(keys, token, user_type, guess):
    """Returns the proof of the PIN if any combination of master keys confirms it, or None."""
    pin = token.so if user_type == ck.CKU_SO else token.user
    binding = token.id + struct.pack("<3Q", token.instance, user_type, pin.generation)

    for verifier in [pin.verifier] + [toggle_mask(key, binding, pin.verifier) for key in keys]:
        for key in keys:
            proof = mac(key, b"pin", b"V" + binding + verifier[:16] + guess)
            if mac(key, b"pin", b"D" + public_key_of(proof))[:16] == verifier[16:]:
                return proof
    return None


def forge_ticket(key, generation, model, proof):
    body = bytearray(model[:-96])
    body[TICKET_GENERATION] = struct.pack("<Q", generation)
    body[TICKET_KEY] = toggle_mask(key, body[: TICKET_KEY.start], public_key_of(proof))
    body += Ed25519PrivateKey.from_private_bytes(proof).sign(bytes(body))
    return bytes(body) + mac(key, b"ticket", body)


def cipher_of(key, header):
    derived = HKDF(SHA256(), 44, header[1:33], b"keymoot seal v1").derive(bytes.fromhex(key))
    return AESGCM(derived[:32]), derived[32:]


def unseal(key, metadata, sealed):
    """Returns the secret, or None."""
    cipher, iv = cipher_of(key, sealed)
    try:
        return cipher.decrypt(iv, sealed[49:], sealed[:49] + metadata)
    except InvalidTag:
        return None


def seal(key, metadata, secret):
    header = b"\1" + os.urandom(32) + check_value(key)
    cipher, iv = cipher_of(key, header)
    return header + cipher.encrypt(iv, secret, header + metadata)


def tagged(key, record):
    body = record.SerializeToString()[:-32]
    tag = hmac.digest(derive(bytes.fromhex(key), b"keymoot mac v1 session"), body, "sha256")
    return wire.Object(sealed=body + tag)


def forge_session_key(key, model, secret, metadata=None):
    """Returns a key with a value that the forger knows, by default with the metadata of `model`."""
    record = log.Object.FromString(model.sealed)
    if metadata is not None:
        record.metadata = metadata.SerializeToString()
    record.seal = seal(key, record.metadata, secret)
    return tagged(key, record)


def edited(message, **fields):
    kept = {field.name: value for field, value in message.ListFields()}
    return type(message)(**(kept | fields))


def with_attribute(message, kind, value):
    """Returns metadata or a template with another value of an attribute; None removes it."""
    attrs = [attr for attr in message.attrs if attr.type != kind]
    if value is not None:
        attrs.append(type(message.attrs[0])(type=kind, value=value))
    return edited(message, attrs=sorted(attrs, key=lambda attr: attr.type))


def mutations(message):
    for field, _ in message.ListFields():
        yield edited(message, **{field.name: None})
    for attr in message.attrs:
        for value in (None, b"", b"\xff" * 8, b"\xff" * 3000):
            yield with_attribute(message, attr.type, value)


def metadata_mutations(metadata):
    yield from mutations(metadata)
    yield edited(metadata, scope=99, lineage={"origin": 99, "unwrap_template": b"\xff"})
    yield edited(metadata, key_class="x" * 3000, first_label=bytes(3000), has_first_label=True)
    yield with_attribute(metadata, 0x7777, b"unknown")

    types = (ck.CKK_RSA, ck.CKK_EC, ck.CKK_AES, ck.CKK_EC_EDWARDS, 0x7777)
    numbers = [("class", ck.CKA_CLASS, range(6)), ("key_type", ck.CKA_KEY_TYPE, types)]
    for field, kind, values in numbers:
        for value in values:
            yield with_attribute(edited(metadata, **{field: value}), kind, struct.pack("<Q", value))


def retagged(saved, first, key):
    forged = log.BackupObject(record=saved.record, description=backup.redescribed(saved, time_ms=1))
    covered = (hashlib.sha256(x).digest() for x in (saved.record.metadata, forged.description))
    tag_key = mac(first, b"backup", b"") + mac(key, b"backup", b"")
    forged.tag = hmac.digest(tag_key, b"".join(covered), "sha256")[:16]
    return forged


def snapshot_of(cluster):
    data = require_ok(cluster.operator().call(backup={})).backup.data
    return log.Snapshot.FromString(data.removeprefix(b"KMSNAP"))


class WithEverything(ClusterTest):
    """The attacker has a removed server's keys, all earlier and later state, a ticket, and the
    certificates of an operator, an officer and two clients."""

    def test_a_former_server_with_accomplices_gains_nothing(self):
        self.start()
        cluster, user = self.cluster, self.user
        a, _, former = cluster.servers

        # The log would record this certificate's end, and so let it outlast the rotation.
        tls_key = load_pem_private_key((self.enrolled / "client.key").read_bytes(), None)
        self.assertTrue(self.connects(self.first, "client/web", tls_key))
        self.assertFalse(self.connects(self.first, "client/web", tls_key, days=3650))

        # The operator tries to finish a rotation whose key the removed server has.
        known = master_key.generate(cluster, check_value(self.first))
        cluster.run("cluster", "remove", former.name, "--yes")
        former.kill()
        cluster.servers.remove(former)
        for step in ("PREPARE", "SWITCH"):
            self.assert_refused(master_key.step(cluster, a, step, known), "ACTION_PROHIBITED")

        check = master_key.generate(cluster, check_value(self.first))
        self.assert_envelopes_stay_closed(master_key.next_key_file(a).read_text())
        self.assert_ok(master_key.step(cluster, a, "SWITCH", check))
        cluster.run("master-key", "rotate", "--generate")

        gains = self.attack(self.first)
        self.assertEqual([name for name, works in gains.items() if works], [])
        self.assertEqual(self.attack(key_file(a).read_text()), dict.fromkeys(gains, True))
        self.assertFalse(self.passes_on_the_ticket())

        connect_enrolled(cluster, self.enrolled).list_tokens()
        self.assert_ok(user.encrypt(self.session_key))
        self.assertEqual(self.forges_a_backup(self.first), [True, True])
        master_key.retire(cluster)
        self.assert_refused(user.encrypt(self.session_key), "KEY_HANDLE_INVALID")
        self.assertEqual(self.forges_a_backup(self.first), [False, False])

    def start(self):
        self.cluster = Cluster(3)
        self.addCleanup(self.cluster.close)
        self.cluster.configure(False, {}, "")
        for server in self.cluster.servers:
            master_key.use_own_file(server)
        self.cluster.start()

        self.first = key_file(server).read_text()
        self.cluster.apply_policy(TEST_POLICY)
        self.user = self.cluster.new_token(identity="client/rival")
        self.enrolled = enroll(self.cluster, "client/web")
        self.session_key = self.user.generate_aes(TOKEN=False)

    def assert_envelopes_stay_closed(self, new):
        """Tries each value that the log has about the rotation as the missing secret."""
        state = snapshot_of(self.cluster).cluster.master_key
        self.assertEqual(len(state.envelopes), 2 * ENVELOPE_LEN)
        header, sealed = state.envelopes[:80], state.envelopes[80:ENVELOPE_LEN]

        logged = bytes(32) + state.SerializeToString()
        self.assertNotIn(bytes.fromhex(new), logged)
        for at in range(len(logged)):
            key = derive(bytes.fromhex(self.first), b"keymoot envelope v1", logged[at:][:32])
            self.assertIsNone(unseal(key.hex(), header, sealed))

    def attack(self, key):
        """Returns for each attack whether it works with this master key."""
        user = self.user
        earlier = log.Object.FromString(self.session_key.sealed)
        secret = unseal(self.first, earlier.metadata, earlier.seal)

        target = user.generate_aes(SENSITIVE=False, EXTRACTABLE=True)
        unused = dict.fromkeys(["ENCRYPT", "DECRYPT", "SIGN", "VERIFY", "UNWRAP", "DERIVE"], False)
        model = user.generate_aes(TOKEN=False, WRAP=True, SENSITIVE=True, **unused)
        session = log.Object.FromString(model.sealed)
        forged = forge_session_key(key, model, secret)
        (token,) = backup.tokens_in(snapshot_of(self.cluster))

        saved = backup.backup_object(self.cluster, target)
        kek = user.generate_aes(WRAP=True, SENSITIVE=True, **unused)
        later = user.generate_aes(TOKEN=False, EXTRACTABLE=True, WRAP=False, UNWRAP=False)
        backdated = tagged(key, log.Object.FromString(later.sealed))

        gains = {
            "restore a later record": self.restores(retagged(saved, self.first, key)),
            "open a record": unseal(key, saved.record.metadata, saved.record.seal),
            "open a session key": unseal(key, session.metadata, session.seal),
            "guess a PIN": confirm_guess([self.first, key], token, ck.CKU_USER, USER_PIN),
            "make up a name": self.connects(key, "client/invented", new_key()),
            "wrap a token key": is_ok(user.wrap(forged, target)),
            "wrap it with a copy": is_ok(user.wrap(made(user.copy(forged)), target)),
            "plant a token key": is_ok(user.copy(forged, TOKEN=True)),
            "plant it by wrapping": is_ok(user.wrap(kek, forge_session_key(key, later, secret))),
            "wrap a later session key": is_ok(user.wrap(forged, later)),
            "wrap it under an earlier tag": is_ok(user.wrap(forged, backdated)),
        }
        return {name: bool(result) for name, result in gains.items()}

    def forges_a_backup(self, key):
        """Returns whether `key restore` accepts a tag, and a seal, under this master key."""
        lost = self.user.generate_aes()
        saved = backup.backup_object(self.cluster, lost)
        self.assert_ok(self.user.destroy(lost))

        secret = template(VALUE=bytes(32)).SerializeToString()
        saved.record.seal = seal(key, saved.record.metadata, secret)
        return [self.restores(retagged(saved, self.first, key)), self.restores(saved)]

    def connects(self, key, who, tls_key, days=1):
        certificate = forge_certificate(self.first, key, who, tls_key, days)
        try:
            connect_as(self.cluster, certificate, tls_key).call(token_list={})
        except OSError:
            return False
        return True

    def restores(self, saved):
        body = {"objects": [saved.SerializeToString()]}
        return is_ok(self.cluster.officer(self.user.token).call(key_restore=body, dry_run=True))

    def passes_on_the_ticket(self):
        def logs_in(who):
            body = self.user.ticket[:-32].replace(b"client/rival", who.encode())
            ticket = body + mac(self.first, b"ticket", body)
            return is_ok(self.cluster.connect(who, self.user.token, ticket).call(object_find={}))

        self.assertTrue(logs_in("client/rival"))
        return logs_in("client/other")


class FormerServer(ClusterTest):
    def start(self, size=1, tokens=1, hsm=False):
        self.cluster = self.start_cluster(size, hsm=hsm)
        self.users = [self.cluster.new_token(f"token {n}") for n in range(tokens)]
        self.user = self.users[0]
        self.keys = [master_key.key_file(self.cluster.servers[0]).read_text()]

    def rotate(self):
        self.keys.append(master_key.rotate(self.cluster))
        master_key.retire(self.cluster)

    def step(self, server, step):
        body = {"step": step, "check": master_key.check_value(self.keys[-1])}
        self.assert_ok(self.cluster.operator(server=server).call(master_key_change=body))

    def prepare(self):
        self.keys.append(master_key.install_next(self.cluster.servers))
        for server in self.cluster.servers:
            self.step(server, "PREPARE")

    def assert_guesses_need_the_current_key(self, pins=PINS):
        tokens = backup.tokens_in(snapshot_of(self.cluster))
        self.assertEqual(len(tokens), len(self.users))
        for token in tokens:
            for user_type, pin in pins.items():
                self.assertIsNone(confirm_guess(self.keys[:-1], token, user_type, pin))
                self.assertIsNotNone(confirm_guess(self.keys, token, user_type, pin))

    def assert_logins_work(self):
        for server in self.cluster.servers:
            for user in self.users:
                client = self.cluster.connect(token=user.token, ticket=user.ticket, server=server)
                self.assert_ok(client.call(object_find={}))
                for user_type, pin in PINS.items():
                    self.assert_ok(client.login(pin, user_type).call(object_find={}))

    def test_malformed_session_keys_with_a_valid_tag_do_no_harm(self):
        self.start()
        (old,), user = self.keys, self.user
        stored = user.generate_aes()
        usable = {"TOKEN": False, "SENSITIVE": False, "EXTRACTABLE": True, "SIGN": True}
        aes = user.generate_aes(DERIVE=True, **usable)
        rsa = user.generate_rsa({"TOKEN": False}, **usable)[1]
        ec = user.generate_ec({"TOKEN": False}, **usable)[1]
        master_key.rotate(self.cluster)
        user.list_tokens()
        user.submit = user.exchange  # a key that cannot be loaded gets RETRY_OTHER

        def derive_from(key):
            mech = mechanism("AES_ECB_ENCRYPT_DATA", shared_data=bytes(16))
            return user.derive(key, mech, CLASS=ck.CKO_SECRET_KEY, KEY_TYPE=ck.CKK_AES)

        def sign_rsa(key):
            return user.sign(key, mechanism("SHA256_RSA_PKCS"))

        for model, use in (aes, derive_from), (rsa, sign_rsa), (ec, user.sign):
            record = log.Object.FromString(model.sealed)
            metadata = log.Metadata.FromString(record.metadata)
            value = wire.Template.FromString(unseal(old, record.metadata, record.seal))

            def forge(metadata=metadata, value=value):
                return forge_session_key(old, model, value.SerializeToString(), metadata)

            ancestors = {"ancestors": [stored.id]}
            for fields in {"version": 0}, {"is_session": False}, {"token": b""}, ancestors:
                self.assert_refused(use(forge(edited(metadata, **fields))), "KEY_HANDLE_INVALID")

            theirs = backup.backup_object(self.cluster, stored).record
            for fields in {"metadata": theirs.metadata}, {}:
                borrowed = tagged(old, edited(record, seal=theirs.seal, **fields))
                self.assert_refused(use(borrowed), "KEY_HANDLE_INVALID")

            for attr in value.attrs:
                long = with_attribute(value, attr.type, b"\xff" * 3000)
                self.assertFalse(is_ok(use(forge(value=long))))

            # Any answer will do for these.
            forged = [forge(each) for each in metadata_mutations(metadata)]
            for key in forged + [forge(value=each) for each in mutations(value)]:
                for reply in use(key), user.get(key), user.copy(key), user.set(key, SIGN=False):
                    self.assertNotIn("key process", reply.reason)

            self.assert_ok(use(forge()))

    def test_a_master_key_vouches_for_no_later_record(self):
        self.start(hsm=True)
        cluster, user = self.cluster, self.user
        records = []
        for generation in range(3):
            if generation > 0:
                self.keys.append(master_key.rotate(cluster))
            data = made(user.create(CLASS=ck.CKO_DATA, TOKEN=True, PRIVATE=True, VALUE=b"secret"))
            for obj in data, user.generate_aes(SENSITIVE=True):
                records.append((generation, backup.backup_object(cluster, obj)))
                self.assert_ok(user.destroy(obj))
        self.assertEqual(len({saved.record.seal[0] for _, saved in records}), 2)

        officer = cluster.officer(user.token)
        for made_in, saved in records:
            for tagged_in, key in enumerate(self.keys):
                packed = retagged(saved, self.keys[0], key).SerializeToString()
                reply = officer.call(key_restore={"objects": [packed]}, dry_run=True)
                if made_in <= tagged_in:
                    self.assert_ok(reply)
                else:
                    self.assertIn("is newer than", reply.reason)

    def test_unlisted_certificates_are_one_anonymous_caller(self):
        self.start()
        (key,), tls_key = self.keys, new_key()
        for n in range(3):
            certificate = forge_certificate(key, key, f"client/invented-{n}", tls_key, days=1)
            client = connect_as(self.cluster, certificate, tls_key)
            self.assert_refused(client.call(token_list={}), "FUNCTION_REJECTED", "not enrolled")
            self.assertFalse(is_ok(client.call(token_list={}, version=99)))

        metrics = self.assert_ok(self.cluster.auditor().call(metrics={}))
        self.assertNotIn("invented", str(metrics))
        self.cluster.stop()
        records = [each for each in self.cluster.servers[0].audit_records() if "inven" in str(each)]
        self.assertEqual({record["identity"] for record in records}, {"anonymous"})

    def test_unused_and_new_pins_cannot_be_guessed(self):
        self.start()
        for n in range(3):
            self.rotate()
            self.users.append(self.cluster.new_token(f"later {n}"))
            self.assert_guesses_need_the_current_key()

        self.cluster.restart()
        self.assert_logins_work()
        self.assert_refused(self.user.clone().try_pin(NEW_PIN), "PIN_INCORRECT")

    def test_requests_with_a_pin_are_hashed_under_the_new_key(self):
        self.start()
        self.rotate()
        so = self.user.as_so()
        request = so.request(pin_init={"pin": NEW_PIN})
        self.assert_ok(so.submit(request))
        self.assert_guesses_need_the_current_key({ck.CKU_USER: NEW_PIN})

        # A PIN that is too long has a proof of zeros.
        login = {"user_type": ck.CKU_USER, "pin": bytes(256)}
        self.assert_refused(so.call(login=login), "PIN_INCORRECT")

        number = struct.pack("<I", request.DESCRIPTOR.fields_by_name["pin_init"].number)
        change = b"C" + number + so.token.id + request.pin_init.SerializeToString()
        stored = snapshot_of(self.cluster).SerializeToString()
        identity = re.search(rb"spiffe://[\w.-]+/client/app", stored)[0]
        for data in (change, b"W" + bytes(32) + identity.ljust(IDENTITY_MAX, b"\0")):
            found = [mac(key, b"pin", data)[:16] in stored for key in self.keys]
            self.assertEqual(found, [False, True])

    def test_a_later_ticket_does_not_help_to_forge_one(self):
        self.start()
        self.rotate()
        old, new = self.keys
        ticket = self.user.login().ticket

        def use(key, generation, proof):
            forged = forge_ticket(key, generation, self.user.ticket, proof)
            return self.user.call(object_find={}, ticket=forged)

        # Not even the ticket's own master key finds the proof in it.
        unmasked = toggle_mask(new, ticket[: TICKET_KEY.start], ticket[TICKET_KEY])
        self.assert_refused(use(old, 0, unmasked), "USER_NOT_LOGGED_IN")

        (token,) = backup.tokens_in(snapshot_of(self.cluster))
        proof = confirm_guess(self.keys, token, ck.CKU_USER, USER_PIN)
        self.assert_ok(use(new, 1, proof))
        for generation in (1, 2, 2**32 - 1, 2**32):
            self.assert_refused(use(old, generation, proof), "USER_NOT_LOGGED_IN")

        # A PIN that the server saw while it was a member lasts until it is set again.
        self.assert_ok(use(old, 0, proof))
        self.assert_ok(self.user.as_so().call(pin_init={"pin": USER_PIN}))
        self.user.login()
        self.assert_refused(use(old, 0, proof), "USER_NOT_LOGGED_IN")

    def test_masking_continues_after_all_servers_were_killed(self):
        self.start(3, tokens=4)
        self.prepare()
        self.step(self.cluster.leader(), "SWITCH")
        for server in self.cluster.servers:
            server.kill()

        self.cluster.start()
        self.assert_logins_work()
        self.cluster.run("master-key", "rotate")
        self.assert_guesses_need_the_current_key()
        self.assert_logins_work()

    def test_a_backup_from_during_or_after_a_rotation_is_restored(self):
        self.start()
        self.rotate()
        self.prepare()
        self.step(self.cluster.servers[0], "SWITCH")
        during = backup.take_backup(self.cluster)
        self.cluster.run("master-key", "rotate")

        for taken in (during, backup.take_backup(self.cluster)):
            backup.restore(self.cluster, taken)
            self.users = [self.user.without_login().login()]
            self.cluster.run("master-key", "rotate")
            self.assert_guesses_need_the_current_key()
            self.assert_logins_work()

    def test_a_lagging_server_accepts_a_ticket_under_the_new_key(self):
        self.start(3)
        self.prepare()
        leader = self.cluster.leader()
        lagging = next(server for server in self.cluster.servers if server is not leader)
        client = self.cluster.connect(token=self.user.token, server=lagging)

        with lagging.paused():
            self.step(leader, "SWITCH")
            client.ticket = self.cluster.connect(token=client.token, server=leader).login().ticket
            client.send(client.request(object_find={}))

        self.assertFalse(client.receive().has_login_ended)
        self.assert_ok(client.call(object_find={}))
        self.assert_logins_work()


class Approvals(ApprovalTest):
    def test_an_approval_outlives_a_rotation_and_the_next_has_another_digest(self):
        self.start(entry("reset-pin"))
        so = self.user.as_so()

        def reset():
            return so.call(pin_init={"pin": NEW_PIN})

        def digest_of(approval):
            rows = snapshot_of(self.cluster).entries
            prefix = log.Approval(id=int(approval, 16)).SerializeToString()
            (value,) = [row.value for row in rows if row.value.startswith(prefix)]
            return log.Approval.FromString(value).digest

        first = self.pending(reset())
        digest = digest_of(first)
        master_key.rotate(self.cluster)
        self.assertEqual(self.pending(reset()), first)

        self.assert_ok(self.vote("officer/ana", first, "approval_reject"))
        self.assertNotEqual(digest_of(self.pending(reset())), digest)
        self.needs_approval(reset)
