#!/usr/bin/python3 -IS
# SPDX-License-Identifier: Apache-2.0
"""Stands in for systemctl on the machines of machines.py.

It takes a service's commands, conditions, user, directories and environment from the installed
unit, and ignores the restrictions, which tests/system/deploy covers. It never restarts a service
that has failed.
"""

import collections
import glob
import os
import re
import select
import shlex
import signal
import socket
import subprocess
import sys


def read_settings(*paths):
    settings = collections.defaultdict(list)
    for path in paths:
        with open(path) as file:
            for name, value in re.findall(r"(?m)^(\w+)=(.*)", file.read().replace("\\\n", "")):
                settings[name].append(value)
    return settings


def conditions_hold(unit):
    patterns = unit["ConditionPathExists"] + unit["ConditionPathExistsGlob"]
    required = [glob.glob(pattern) for pattern in patterns if pattern[0] != "|"]
    alternatives = [glob.glob(pattern[1:]) for pattern in patterns if pattern[0] == "|"]
    return all(required) and (not alternatives or any(alternatives))


def create_directories(unit):
    for kind, parent in ("State", "/var/lib"), ("Runtime", "/run"):
        for names in unit[f"{kind}Directory"]:
            paths = [f"{parent}/{name}" for name in names.split()]
            subprocess.check_call(["install", "-d", "-m", "700", "-o", *unit["User"], *paths])
            os.environ[f"{kind.upper()}_DIRECTORY"] = ":".join(paths)


def command_of(unit, setting="ExecStart"):
    """Also sets the unit's variables and directory in this process."""
    os.environ.update(word.split("=", 1) for line in unit["Environment"] for word in line.split())
    for name, values in read_settings(*unit["EnvironmentFile"]).items():
        os.environ[name] = values[-1].strip('"')
    os.chdir(*unit["WorkingDirectory"] or ["/"])

    (line,) = unit[setting]
    command = shlex.split("$".join(map(os.path.expandvars, line.lstrip("-").split("$$"))))
    for user in unit["User"]:
        command = ["setpriv", "--reuid", user, "--regid", user, "--clear-groups", *command]
    return command


def start(name):
    drop_ins = glob.glob(f"/etc/systemd/system/{name}.service.d/*.conf")
    unit = read_settings(f"/usr/lib/systemd/system/{name}.service", *drop_ins)
    if not conditions_hold(unit) or os.path.exists(f"/run/{name}.pid"):
        return

    create_directories(unit)
    if unit["Type"] == ["oneshot"]:
        if unit["ExecStartPre"]:
            subprocess.call(command_of(unit, "ExecStartPre"))
        subprocess.check_call(command_of(unit))
        return

    ready = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    ready.bind("")
    os.environ["NOTIFY_SOCKET"] = "@" + ready.getsockname()[1:].decode()
    with open(f"/var/log/{name}.log", "a") as log:
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        process = subprocess.Popen(command_of(unit), **streams)
    if unit["Type"] == ["forking"]:
        sys.exit(process.wait())

    events = [ready, os.pidfd_open(process.pid)]
    if unit["Type"] and ready not in select.select(events, [], [])[0]:
        sys.exit(f"{name} exited with status {process.wait()}")
    with open(f"/run/{name}.pid", "w") as file:
        print(process.pid, file=file)


def stop(name):
    if not os.path.exists(f"/run/{name}.pid"):
        return
    with open(f"/run/{name}.pid") as file:
        process = os.pidfd_open(int(file.read()))

    os.remove(file.name)
    signal.pidfd_send_signal(process, signal.SIGTERM)
    select.select([process], [], [])


ACTIONS = {"start": [start], "enable": [start], "stop": [stop], "restart": [stop, start]}

verb, *names = (word for word in sys.argv[1:] if not word.startswith("--"))
if verb == "is-active" and names[0].endswith(".timer"):  # the test stands in for the timers
    sys.exit(3 if os.path.exists(f"/run/{names[0]}.stopped") else 0)
if verb == "is-active":
    sys.exit(0 if os.path.exists(f"/run/{names[0]}.pid") else 3)
for name in (name for name in names if not name.endswith(".timer")):
    for action in ACTIONS[verb]:
        action(name.removesuffix(".service"))
