# SPDX-License-Identifier: Apache-2.0
"""The part of test_mechanisms.py that runs in the process that has loaded the module."""

from . import keys, softhsm
from .cases import CASES, ENCODING_FLAGS, MULTI_PART_CASES, Cases
from .keys import PROTECTED
from .subject import Comparison, Subject
from .table import find_row

EDWARDS_CURVES = ["Ed25519", "Ed448"]

# Secret keys to import besides those of the listed sizes.
SECRETS = [
    *[("GENERIC_SECRET", length) for length in (1, 20, 33, 63, 65, 100, 512)],
    *[("AES", length) for length in (16, 24, 32)],
    *[("SHA_1_HMAC", 20), ("SHA3_256_HMAC", 32), ("AES_XTS", 64), ("CHACHA20", 32), ("HKDF", 32)],
]


def keys_to_try(name, listings, is_full):
    """Yields each key with its listed size, or with None if the list cannot express that."""
    row, key_types = find_row(name)
    sizes = {low for low, _, _ in listings} | {high for _, high, _ in listings if is_full}

    if not key_types:
        yield None, None
    for key_type in key_types:
        for size in sorted(sizes):
            of_size = keys.of_size(key_type, size * row.bits_per_size // 8)
            assert of_size, f"there is no key of the listed size {size}"
            yield from ((key, size) for key in of_size[: None if is_full else 1])

    if name.startswith("ECDH"):
        for curve in ["brainpoolP512r1", "X25519", "X448"]:
            yield keys.curve(curve), None


def check_mechanism(comparison, name, is_full):
    listings = [subject.listed[name] for subject in comparison.subjects if name in subject.listed]
    assert listings, "no token lists it"

    for _, _, listed in listings:
        untested = listed & ~ENCODING_FLAGS
        for flags, _ in CASES + MULTI_PART_CASES:
            if listed & flags == flags:
                untested &= ~flags
        assert not untested, f"cases.py has no cases for its flags {untested:#x}"

    row, _ = find_row(name)
    for key, size in keys_to_try(name, listings, is_full):
        plan = row.plan(name, key)
        for flags, run in CASES + (MULTI_PART_CASES if is_full else []):
            subjects = [s for s in comparison.subjects if s.lists(name, flags, size)]
            if subjects and subjects[0] is not comparison.reference:
                raise AssertionError(f"only {subjects[0].name} have flags {flags:#x}, size {size}")
            if subjects:
                run(Cases(comparison, subjects, name, key, plan))


def check_import(comparison, is_full):
    if is_full:
        pairs = [keys.rsa(2048), keys.rsa(4096), *[keys.curve(row[2]) for row in keys.CURVES]]
    else:
        pairs = [keys.curve(curve) for curve in ("prime256v1", "Ed25519", "X25519")]

    for key in pairs:
        Cases(comparison, comparison.subjects, "import", key, None).import_pair()
    for row in SECRETS:
        Cases(comparison, comparison.subjects, "import", keys.secret(*row), None).import_secret()


class Checks:
    """Each check fails with the list of its failed cases."""

    def __init__(self, mode, log_path):
        self.mode = mode
        self.log = open(log_path)

        # An HSM in native mode has no session keys. Wrap mode already compares both kinds.
        kinds = [True, False] if mode == "wrap" else [True]
        unsupported = softhsm.UNSUPPORTED_TYPES + ([] if mode == "native" else ["EC_EDWARDS"])
        limits = unsupported, mode == "fallback"

        builtin = [Subject("plain", "builtin", is_token) for is_token in kinds]
        self.hsm = [Subject("shared", "hsm", is_token, *limits) for is_token in kinds]
        self.subjects = builtin + self.hsm

    def edwards_objects(self):
        """The templates of the key pairs that use_adopted_keys() expects in the HSM."""
        result = []
        for key in map(keys.curve, EDWARDS_CURVES):
            label = {"LABEL": key.name.encode(), "ID": key.name.encode()}
            result += [key.template() | PROTECTED | label, key.template(is_public=True) | label]
        return result

    def use_adopted_keys(self):
        for subject in self.hsm:
            for name in EDWARDS_CURVES:
                subject.use_adopted(keys.curve(name))

    def listed(self):
        return {name for subject in self.subjects for name in subject.listed}

    def required_mechanisms(self):
        self._run(self.subjects, softhsm.check_list, self.mode)

    def refusals(self):
        self._run(self.subjects, softhsm.check_refusals)

    def imports(self, is_full):
        self._run(self._subjects(is_full), check_import, is_full)

    def mechanism(self, name, is_full):
        self._run(self._subjects(is_full), check_mechanism, name, is_full)

    def _subjects(self, is_full):
        """The basic cases use one kind of object: session objects, if the mode has them."""
        is_token = self.mode != "wrap"
        return [subject for subject in self.subjects if is_full or subject.is_token == is_token]

    def _run(self, subjects, check, *arguments):
        comparison = Comparison(subjects, self.log)
        check(comparison, *arguments)
        assert not comparison.failures, "\n".join(comparison.failures)
        assert comparison.count, "no case applies"
