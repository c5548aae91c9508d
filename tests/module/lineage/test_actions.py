# SPDX-License-Identifier: Apache-2.0
"""No sequence of calls achieves an action that the policy or the key's state withholds.

Unlike explore.c, this search sends requests itself, because it needs many identities and must not
rely on the module's checks.
"""

import copy
import re
import subprocess

import pytest
from action_routes import BACKWARD, HASHES, create_targets
from fixture import attribute, ck, template, wire
from fixture.backup import take_backup
from fixture.environment import SOURCE
from fixture.grants import GRANTS, POLICY, GrantsTest

NO_EXPORT = """\
  - {id: all-uses, who: client/no-export, allow: use, token: shared}
  - {id: no-export, who: client/no-export, forbid: [export]}
"""

CLASSES = """\
classes:
  transparent: {label: transparent, rotation: {mode: transparent, backup_first: true}}
  staged: {rotation: {mode: staged, backup_first: true}}
"""

HASH = f"({'|'.join(HASHES)}|SHA1|SHAKE_?128|SHAKE_?256)"

# Patterns for the "MECHANISM function" that need no route, because they compute no other action.
WITHOUT_ROUTE = [
    # These use no key, or a public one.
    r"\w+ (digest|generate|generate_key_pair|encapsulate|verify_recover)",
    r"RSA_(PKCS|X_509|PKCS_OAEP|AES_KEY_WRAP) (verify|encrypt|wrap)",
    # The caller chooses too little of the number whose root it gets.
    rf"({HASH}_RSA_PKCS|({HASH}_)?RSA_PKCS_PSS) (sign|verify)",
    # These keys have no other private operation.
    rf"(EDDSA|(HASH_)?(ML|SLH)_DSA(_{HASH})?) (sign|verify)",
    r"ML_KEM decapsulate",
    # Neither is known to help with the other (Degabriele et al., CT-RSA 2012).
    rf"ECDSA(_{HASH})? (sign|verify)",
    r"ECDH1(_COFACTOR)?_DERIVE derive",
    # The caller must already have the whole MAC or tag.
    rf"({HASH}_HMAC|AES_CMAC) verify",
    r"CHACHA20_POLY1305 decrypt",
    # A permutation does not yield its inverse, and no other cipher takes these keys.
    r"AES_XTS (encrypt|decrypt)",
    # These are either one-way or count as `export`.
    rf"{HASH}_KEY_DERIVATION derive",
    r"(CONCATENATE_\w+|XOR_BASE_AND_DATA|EXTRACT_KEY_FROM_KEY) derive",
]


def mechanism_table():
    """Returns each (mechanism, function) of mech.def, even those that this build lacks. A
    message-based or multi-part function sends the same requests as the plain one."""
    macros = ["-DKM_MECH(type,key,flags,...)=type flags;", "-DOPENSSL_VERSION_NUMBER=0x7fffffff"]
    text = subprocess.check_output(["cpp", "-P", *macros, SOURCE / "common/pkcs11/mech.def"])
    return {
        (name, flag.removeprefix("MESSAGE_").lower())
        for name, flags in re.findall(r"CKM_(\w+)([^;]*);", text.decode())
        for flag in re.findall(r"CKF_(?!EC_|MULTI_MESSAGE)(\w+)", flags)
    }


def with_key(target, key):
    other = copy.copy(target)
    other.key = key
    return other


class Search(GrantsTest):
    def prepare(self, hsm):
        self.start(NO_EXPORT + CLASSES, hsm=hsm)
        self.targets = create_targets(self.user)
        self.keys = {target.key.id: target.key for target in self.targets}.values()
        self.assertEqual({key.needs_hsm for key in self.keys}, {hsm})

        # SoftHSMv2 lacks many of the mechanisms, but must have a route to every goal.
        for target in self.targets:
            found = target.search(self.user)
            goals = {action for actions, *_ in target.goals for action in actions}

            self.assertEqual({action for action, *_ in found}, goals, target.name)
            if not hsm:
                self.assertEqual({result[1:] for result in found}, set(target.routes), target.name)

    def for_each_key(self, request):
        for key in self.keys:
            self.assert_ok(request(key))

    def check_grants(self, state, names=GRANTS):
        for name in sorted(names):
            for target in self.targets:
                gained = sorted(target.search(self.clients[name], GRANTS[name]))
                self.assertFalse(gained, f"{name} gains an action with {target.name}, {state}")

    def check_no_export(self):
        """The goals of `unwrap` and `derive` are the values of the resulting keys."""
        client = self.client("no-export")

        def revealing_functions(targets):
            found = set().union(*(target.search(client) for target in targets))
            return {function for action, function, _ in found if action in ("unwrap", "derive")}

        self.assertFalse(revealing_functions(self.targets) & {"wrap", "unwrap", "derive"})

        sensitive = template(SENSITIVE=True)
        protecting = create_targets(self.user, UNWRAP_TEMPLATE=sensitive, DERIVE_TEMPLATE=sensitive)
        self.assertFalse(revealing_functions(protecting))
        for key in {target.key.id: target.key for target in protecting}.values():
            self.assert_ok(self.user.destroy(key))

    def check_unusable(self, state, targets=None):
        for target in targets or self.targets:
            target.search(self.user)
            self.assertFalse(target.answered, f"{target.name} works, {state}")

    def check_only_processes(self, state):
        found = set().union(*(target.search(self.user) for target in self.targets))
        self.assertIn(("decrypt", "decrypt", "CTR"), found, state)

        # Old data must stay readable, even in a mode whose decryption can also encrypt.
        for action, function, route in sorted(found):
            reads_old_data = (function in BACKWARD and route != "raw RSA") or route == "GMAC oracle"
            self.assertTrue(reads_old_data, f"{function} with {route} can {action}, {state}")

        self.check_grants(state, ["only-verify", "only-decrypt", "only-unwrap"])
        return found

    def search_outside_dates(self):
        self.for_each_key(lambda key: self.user.set(key, START_DATE=b"29990101"))
        self.check_unusable("before the start date")
        self.for_each_key(lambda key: self.user.set(key, START_DATE=b"", END_DATE=b"20000101"))
        self.check_only_processes("after the end date")
        self.for_each_key(lambda key: self.user.set(key, END_DATE=b""))

    def search_suspended(self):
        set_state = self.officer.set_state

        self.for_each_key(lambda key: set_state("KEY_SUSPENDED", key, may_process=True))
        self.check_only_processes("suspended")
        self.for_each_key(lambda key: set_state("KEY_SUSPENDED", key))
        self.check_unusable("suspended")
        self.for_each_key(lambda key: set_state("KEY_ACTIVE", key))

    def version(self, number):
        return [with_key(t, wire.Key(id=t.key.id, version=number)) for t in self.targets]

    def search_versions(self):
        self.for_each_key(self.user.rotate)
        self.check_unusable("pre-activation", self.version(2))

        take_backup(self.cluster)
        for key in self.keys:
            if attribute(key, "LABEL") != b"transparent":
                self.assert_ok(self.user.promote(key, 2))

        self.targets = self.version(1)
        self.check_grants("superseded")
        self.for_each_key(lambda key: self.user.retire(key, 1))
        self.check_only_processes("retired")

    def search_revoked(self):
        set_state = self.officer.set_state

        self.for_each_key(lambda key: set_state("KEY_COMPROMISED", key, may_process=True))
        found = self.check_only_processes("compromised")
        self.assertNotIn("verify", {function for _, function, _ in found})

        self.cluster.apply_policy(POLICY + CLASSES.replace("}}", "}, destruction: {wait: 1d}}"))
        self.for_each_key(self.officer.destroy_key)
        self.check_unusable("scheduled for destruction")

    def search(self, hsm):
        self.prepare(hsm)
        self.clients = {name: self.client(name) for name in GRANTS}

        self.check_grants("active")
        self.check_no_export()
        self.search_outside_dates()
        self.search_suspended()
        self.search_versions()
        self.search_revoked()

    @pytest.mark.regression
    def test_no_action_yields_another_with_built_in_keys(self):
        self.search(hsm=False)

    @pytest.mark.regression
    def test_no_action_yields_another_with_hsm_keys(self):
        self.search(hsm=True)

    def test_the_routes_cover_the_mechanism_table(self):
        self.prepare(hsm=False)
        tried = set().union(*(target.answered for target in self.targets))
        rows = mechanism_table()

        with_route = {row for row in rows if (getattr(ck, f"CKM_{row[0]}"), row[1]) in tried}
        declared = {row for row in rows if re.fullmatch("|".join(WITHOUT_ROUTE), " ".join(row))}
        self.assertEqual(len(with_route), len(tried))
        self.assertEqual(rows - with_route, declared, "add a route, or a reason to WITHOUT_ROUTE")
