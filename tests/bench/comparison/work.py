# SPDX-License-Identifier: Apache-2.0
"""The kinds of work in the table.

measure(side) returns the figures of one measurement, by the names in table.py's metrics, and
"trips". Times and round trips are for one call. It raises an AssertionError if a call fails.
"""

import contextlib
import http.client
import json
import math
import re
import resource
import socket
import statistics
import subprocess
import time
import uuid
from dataclasses import KW_ONLY, dataclass

from fixture import require_ok
from fixture.console import Console

from .settings import LOAD_S, REPEAT_S
from .sides import Stage


class Meter:
    """Counts the processor time of a side's servers and of ended children, and the round trips."""

    def __init__(self, side):
        self.side = side
        side.cpu_s()  # the first call starts children
        self.start = self._read()

    def _read(self):
        children_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        trips = sum(link.n_round_trips for link in self.side.links)
        return {"cpu_s": self.side.cpu_s() + children_s, "trips": trips}

    def per_call(self, calls):
        return {name: (value - self.start[name]) / calls for name, value in self._read().items()}


def repeat(side, call, before=lambda: None):
    """Measures a function, which is called at least once. The time of `before` is not elapsed."""
    meter = Meter(side)
    end = time.monotonic() + REPEAT_S
    times = []

    while not times or time.monotonic() < end:
        before()
        start = time.monotonic()
        call()
        times.append(time.monotonic() - start)

    return meter.per_call(len(times)) | {"elapsed_s": statistics.median(times)}


@dataclass
class Work:
    _: KW_ONLY
    given: tuple = ()  # from contents.py
    programs: tuple = ()  # without these, the work is left out


@dataclass
class Call(Work):
    """An operation of keymoot-bench, with its options, through the side's PKCS#11 module."""

    operation: str
    seconds: float = REPEAT_S

    def options(self, side):
        return ()

    def measure(self, side):
        options = "--op", *self.operation.split(), "--seconds", self.seconds, *self.options(side)
        command = side.bench_command("--gated", *options)
        pipes = {name: subprocess.PIPE for name in ("stdin", "stdout", "stderr")}

        with subprocess.Popen(command, env=side.environment, text=True, **pipes) as process:
            assert process.stdout.readline(), process.stderr.read()
            meter = Meter(side)
            print(file=process.stdin, flush=True)
            result = json.loads(process.stdout.readline() or "null")
            assert result, process.stderr.read()
            figures = meter.per_call(result["calls"])
            process.communicate()

        assert not result["errors"], f"calls failed: {result['error_codes']}"
        figures["cpu_s"] += result["cpu_s"] / result["calls"]
        return figures | {"elapsed_s": result["p50_us"] / 1e6, "per_s": result["per_s"]}


@dataclass
class Threads(Call):
    """The same in 16 threads. The warm-up lasts until the deferred work has begun."""

    seconds: float = LOAD_S
    deferred_s: float = LOAD_S  # may be short if calls are so slow that they leave few records

    def options(self, side):
        return "--threads", 16, "--warm-up", self.deferred_s if side.defers_work else REPEAT_S

    def measure(self, side):
        figures = super().measure(side)
        side.settle(self.deferred_s)
        return figures


@dataclass
class Command(Work):
    """A line for the shell, which runs in the side's directory and environment. $NEW is unique."""

    line: str

    def measure(self, side):
        def run():
            side.shell(f"NEW={uuid.uuid4().hex}; exec >/dev/null; {self.line}")

        return repeat(side, run)


@dataclass
class Rate(Command):
    """A command that runs for $DURATION seconds. `pattern` finds a rate in its output."""

    pattern: str

    def measure(self, side):
        output = side.shell(f"export DURATION={math.ceil(LOAD_S)}; {self.line}").decode()
        match = re.search(self.pattern, output, re.MULTILINE)
        assert match, f"no rate in: {output}"
        side.settle(0)
        return {"per_s": float(match[1])}


@dataclass
class Request(Work):
    """A request to Vault's API, such as "GET secret/data/a", on a connection that stays open.

    "{}" in it stands for a new name. The client's processor time is not counted.
    """

    line: str
    body: dict = None
    batch: int = 0  # the body is repeated this often in batch_input
    takes: tuple = None  # a request, and the member of its answer that is added to the body
    after: "Request" = None  # is sent before each repetition

    def encode(self, side):
        body = self.body
        if self.takes:
            source, name = self.takes
            body = (body or {}) | {name: side.api.data(*source.line.split(), source.body)[name]}
        if self.batch:
            body = {"batch_input": self.batch * [body]}
        return body and json.dumps(body).encode()

    def sender(self, side, stack):
        connection = stack.enter_context(contextlib.closing(http.client.HTTPConnection("bench")))
        connection.sock = side.api.connect()
        connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.auto_open = False
        headers = {"X-Vault-Token": side.api.bearer_token()}
        method, path = self.line.split()
        body = self.encode(side)

        def send():
            connection.request(method, "/v1/" + path.format(uuid.uuid4().hex), body, headers)
            response = connection.getresponse()
            content = response.read()
            assert response.status in (200, 204), f"{response.status} {content[:200]}"

        return send

    def measure(self, side):
        with contextlib.ExitStack() as stack:
            senders = [each.sender(side, stack) for each in (self, self.after) if each]
            senders[0]()
            return repeat(side, *senders)


WRK_SCRIPT = """
wrk.method = "{method}"
wrk.headers["X-Vault-Token"] = "{token}"
wrk.body = {body}

function done(summary)
    local errors = 0
    for _, count in pairs(summary.errors) do errors = errors + count end
    print("result", summary.requests / summary.duration * 1e6, errors)
end
"""


@dataclass
class Connections(Work):
    """wrk sends a request on some connections."""

    request: Request
    count: int

    def __post_init__(self):
        self.given = self.request.given
        self.programs = ("wrk",)

    def measure(self, side):
        method, path = self.request.line.split()
        body = self.request.encode(side)
        fields = {"method": method, "body": repr(body.decode()) if body else "nil"}
        script = WRK_SCRIPT.format(token=side.api.bearer_token(), **fields)
        (side.directory / "load.lua").write_text(script)

        output = side.run(
            *("wrk", "--threads=1", f"--connections={self.count}", "--script=load.lua"),
            *(f"--duration={math.ceil(LOAD_S)}", "--timeout=60", f"{side.api.url()}/v1/{path}"),
        )
        per_s, errors = map(float, output.split()[-2:])
        assert per_s and not errors, output.decode()

        if self.count > 1:
            side.settle(LOAD_S)
        return {"per_s": per_s}


@dataclass
class KeyPage(Work):
    """The two queries of the console's page of a key. A new console has not cached them."""

    label: bytes

    def measure(self, side):
        objects = require_ok(side.user.clone().find(LABEL=self.label)).objects.objects
        query = f"objects={','.join(each.id.hex() for each in objects)}&since=24h"

        with Stage() as stage:
            console = Console(stage, side.cluster, build=side.build)
            start = time.monotonic()
            for result in map(console.get, (f"summary?{query}", f"audit?{query}")):
                assert result["state"] == "ok", result
            return {"elapsed_s": time.monotonic() - start}


@dataclass
class Idle(Work):
    """The share of a core that the busiest server uses, with its child processes."""

    def measure(self, side):
        def read():
            return [side.cpu_s([server.process]) for server in side.cluster.servers]

        seconds = 2 * LOAD_S
        before = read()
        time.sleep(seconds)
        return {"percent": 100 * max(b - a for a, b in zip(before, read())) / seconds}
