# SPDX-License-Identifier: Apache-2.0
"""What a side must hold before a row is measured. The contents of a side only grow."""

import contextlib
import dataclasses
import shlex
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from fixture import USER_PIN
from fixture.child import Child

from .certified_keys import KeyStore
from .settings import LOAD_S
from .sides import Keymoot


class Contents:
    """A subclass has `count` items, and add(side, numbers) adds those that are missing."""

    count = 1

    def provide(self, side):
        fields = dataclasses.asdict(self) | {"count": None}
        kind = repr((type(self), fields))
        missing = range(side.contents.get(kind, 0), self.count)
        if missing:
            self.add(side, missing)
            side.contents[kind] = self.count


@dataclass
class Made(Contents):
    """Whatever a line for the shell makes."""

    line: str

    def add(self, side, numbers):
        side.shell(self.line)


@dataclass
class Exported(Contents):
    """A file with the output of a command of keymoot, for a peer."""

    name: str
    line: str

    def add(self, side, numbers):
        path = shlex.quote(str(side.directory / self.name))
        side.stage.side(Keymoot).shell(f"{self.line} >{path}")


@dataclass
class Posted(Contents):
    """Whatever requests to Vault's API make. "{}" in the path stands for a request's number."""

    path: str
    body: dict
    count: int = 1

    def add(self, side, numbers):
        api = side.api

        def post(number):
            response = api.request("POST", self.path.format(number), self.body)
            assert response.status in (200, 204), f"{self.path}: {response}"

        with ThreadPoolExecutor(8 if "{}" in self.path else 1) as pool:
            list(pool.map(post, numbers))


@dataclass
class AuditRecords(Contents):
    """Of signatures with the key bench-ecdsa."""

    count: int

    def add(self, side, numbers):
        side.run(*side.bench_command("--threads=16", "--seconds=3600", "--calls", len(numbers)))
        side.settle(LOAD_S)


@dataclass
class Objects(Contents):
    """A third each of private keys, public keys and certificates."""

    count: int

    def add(self, side, numbers):
        child = Child(side.environment["MODULE"], side.environment, KeyStore, USER_PIN, "shared")
        with contextlib.closing(child):
            child.call("add", [number for number in numbers if number % 3 == 0], timeout_s=3600)
