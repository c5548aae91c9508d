# SPDX-License-Identifier: Apache-2.0
"""Runs inside a server's or agent's sandbox (intruder.c). It evaluates the expressions in the file
"attempts", and writes those that succeed to the file "succeeded"."""

import contextlib
import ctypes
import json
import os
import socket
import struct
from pathlib import Path

PTRACE_SEIZE = 0x4206


def trace(pid):
    if ctypes.CDLL(None).ptrace(PTRACE_SEIZE, pid, None, None) != 0:
        raise PermissionError


def monitor_socket():
    """The server opens this before its other channels."""
    for fd in range(3, 100):
        with contextlib.suppress(OSError):
            candidate = socket.socket(fileno=os.dup(fd))
            if candidate.type == socket.SOCK_SEQPACKET:
                return candidate


def ask_monitor(path):
    """Sends a kmh.MonitorCall that opens `path`, and returns the descriptor."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    socket.send_fds(monitor_socket(), [b"\0"], [theirs.fileno()])
    theirs.close()

    call = bytes([0x12, 0x80 | len(path) & 0x7F, len(path) >> 7]) + path.encode()
    ours.send(struct.pack("I", len(call)) + call)
    ours.recv(100)
    for fd in socket.recv_fds(ours, 1, 1)[1]:
        return fd
    raise PermissionError


def succeeds(attempt):
    with contextlib.suppress(OSError):
        eval(attempt)
        return True


if __name__ == "__main__":
    os.chdir(Path(__file__).parent)
    attempts = json.loads(Path("attempts").read_text())
    Path("draft").write_text(json.dumps(list(filter(succeeds, attempts))))
    os.rename("draft", "succeeded")
