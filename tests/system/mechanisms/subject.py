# SPDX-License-Identifier: Apache-2.0
"""The places where keys are kept, and the comparison of what they return."""

from fixture.client import USER_PIN
from fixture.cryptoki import Refused, UserSession, ck, mechanisms

from .keys import PROTECTED
from .table import ANY, KEY_LIMIT, OK


class Subject(UserSession):
    """The session objects or the token objects of one back end."""

    def __init__(self, label, backend, is_token, unsupported=(), falls_back=False):
        """The back end may refuse keys of the `unsupported` types, unless it `falls_back`."""
        super().__init__(USER_PIN, label)
        self.name = f"{backend} {'token' if is_token else 'session'} objects"
        self.backend = backend
        self.is_token = is_token
        self.listed = mechanisms(self.slot)
        self.unsupported = unsupported
        self.falls_back = falls_back
        self._handles = {}

    def template(self, attributes):
        return {"TOKEN": self.is_token} | attributes

    def create(self, attributes):
        return self.new_object("CreateObject", self.template(attributes))

    def key(self, key, is_public=False, **changes):
        """Imports a sensitive key with all uses, or its public key, unless that has been done."""
        is_public = is_public and bool(key.public)
        index = (key, is_public, *changes.items())
        if index not in self._handles:
            attributes = key.template(is_public) | key.uses(is_public)
            attributes |= {} if is_public else PROTECTED | changes
            self._handles[index] = self.create(attributes)
        return self._handles[index]

    def use_adopted(self, key):
        """Makes key() return the adopted key with this name."""
        template = {"CLASS": ck.CKO_PRIVATE_KEY, "LABEL": key.name.encode()}
        (self._handles[key, False],) = self.find(template)

    def lists(self, mechanism, flags, size):
        low, high, listed_flags = self.listed.get(mechanism, (0, 0, 0))
        return listed_flags & flags == flags and (size is None or low <= size <= high)


def _differences(actual, expected):
    if isinstance(actual, dict) and isinstance(expected, dict):
        names = sorted(n for n in actual | expected if actual.get(n) != expected.get(n))
        return "; ".join(f"{n}: {_differences(actual.get(n), expected.get(n))}" for n in names)
    return f"{actual!r:.100} instead of {expected!r:.100}"


class Comparison:
    """Runs cases on several subjects. The first one is the reference for the others."""

    def __init__(self, subjects, log):
        """`log` is the module's log, open for reading."""
        self.subjects = subjects
        self.reference = subjects[0]
        self.count = 0
        self.failures = []
        self.log = log

    def check(self, title, subjects, run, expected=OK, limits=(), key=None):
        """Requires that run(subject) has the same result or error for all of `subjects`.

        `expected` is OK, ANY or the name of the error. An HSM may instead return one of `limits`,
        or refuse `key` if it does not support its type, provided that it gives a reason.
        """
        wanted = None
        for subject in subjects:
            self.count += 1
            self.log.read()
            try:
                rv, result = OK, run(subject)
            except Refused as refusal:
                rv, result = refusal.rv, None
                subject.cancel()
            except AssertionError as error:
                rv, result = f"wrong result ({error})", None

            problem = None
            if wanted is None:
                wanted = (rv, result)
                if rv != expected and (expected != ANY or rv.startswith("wrong")):
                    problem = f"{rv} instead of {expected}"
            elif rv == wanted[0]:
                problem = result != wanted[1] and _differences(result, wanted[1])
            elif not self._is_limit(subject, rv, limits, key):
                problem = f"{rv} instead of {wanted[0]}"
            elif "HSM" not in self.log.read():
                problem = f"{rv} without a reason that names the HSM"

            if problem:
                self.failures.append(f"{title}, {subject.name}: {problem}")

    @staticmethod
    def _is_limit(subject, rv, limits, key):
        if rv == KEY_LIMIT and key and key.type in subject.unsupported:
            return not subject.falls_back
        return subject.backend == "hsm" and rv in limits
