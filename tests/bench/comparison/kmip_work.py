# SPDX-License-Identifier: Apache-2.0
"""Work for a KMIP server, on TLS connections that stay open."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from kmip.core import enums

from fixture.ttlv import KmipClient, attributes, encode, message, operation

from .contents import Contents
from .settings import REPEAT_S
from .work import Meter, Work

SUCCESS = encode({"RESULT_STATUS": enums.ResultStatus.SUCCESS})
USAGE = enums.CryptographicUsageMask.ENCRYPT.value | enums.CryptographicUsageMask.DECRYPT.value


def _create(client, name=None):
    return client.create(name, {"Cryptographic Usage Mask": USAGE})


def _repeating(item):
    """Returns a job that sends `item`. It encodes and decodes nothing, which is slow in Python."""
    request = message(item)

    def job(client):
        assert SUCCESS in client.exchange(request), f"{item['OPERATION'].name} failed"

    return job


# Each takes the id of a key, and returns a job.
JOBS = {
    "Get": lambda uid: _repeating(operation("GET", uid)),
    "Locate by name": lambda _: _repeating(
        operation("LOCATE", ATTRIBUTE=attributes({"Name": "key-0"}))
    ),
    "Locate all": lambda _: _repeating(operation("LOCATE")),
    "Create and Destroy": lambda _: lambda client: client.call("DESTROY", _create(client)),
}


@dataclass
class KmipKeys(Contents):
    count: int

    def add(self, side, numbers):
        with KmipClient(*side.kmip) as client:
            side.contents["a KMIP id"] = [_create(client, f"key-{i}") for i in numbers][0]


@dataclass
class Kmip(Work):
    job: str
    connections: int

    def measure(self, side):
        job = JOBS[self.job](side.contents["a KMIP id"])

        def run(client):
            count = 0
            while count == 0 or time.monotonic() < start + 2 * REPEAT_S:
                job(client)
                count += 1
            return count

        with contextlib.ExitStack() as stack, ThreadPoolExecutor(self.connections) as pool:
            clients = [stack.enter_context(KmipClient(*side.kmip)) for _ in range(self.connections)]
            list(pool.map(job, clients))

            meter = Meter(side)
            start = time.monotonic()
            count = sum(pool.map(run, clients))
            return {"per_s": count / (time.monotonic() - start)} | meter.per_call(count)
