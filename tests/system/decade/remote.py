#!/usr/bin/python3 -IS
# SPDX-License-Identifier: Apache-2.0
"""Stands in for ssh and scp on the machines of machines.py, depending on the name it is run by."""

import os
import sys


def process_of(host):
    """The directory in /proc of the process that holds a machine's mount namespace."""
    return os.readlink(f"/mnt/hosts/{host}")


def local_path(argument):
    host, colon, path = argument.partition(":")
    if not colon:
        return argument
    return process_of(host) + "/root" + os.path.join("/root", path)


program, *arguments = sys.argv
if program.endswith("scp"):
    os.execvp("cp", ["cp", *map(local_path, arguments)])

enter = ["nsenter", f"--mount={process_of(arguments[0])}/ns/mnt", "--wdns=/root"]
os.execvp("nsenter", [*enter, "bash", "-c", " ".join(arguments[1:])])
