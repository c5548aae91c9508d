# SPDX-License-Identifier: Apache-2.0
"""What the writer and the readers of a sample's sites share.

A site is a small cluster that was set up with the documented commands, together with the files that
its users keep. Each has its own way to protect keys. Its directory contains:

    a/       the server's /etc/keymoot, with its data directory
    home/    the administrator's home directory, with the contexts
    web/     the files of the enrolled application client/web
    host     the server's loopback address, which invitations contain
"""

import codecs
import contextlib
import os
import subprocess
from pathlib import Path
from unittest import mock

from fixture import wait_until
from fixture.cluster import Cluster
from fixture.enrollment import succeeded
from fixture.environment import BUILD, TIMEOUT_S

from . import sample

TEXT = "the site's text\n"
ADMINISTRATORS_PASSPHRASE = "the site's passphrase"
CUSTODIANS = ("alice", "bob")

# Files that have absolute paths. In a sample, @DIR@ stands for the site's directory.
WITH_PATHS = ("*.conf", "*.context")


def as_from_notepad(line):
    return codecs.BOM_UTF8 + line.encode() + b"\r\n"


def replace_in_paths(directory, old, new):
    for pattern in WITH_PATHS:
        for path in directory.rglob(pattern):
            path.write_bytes(path.read_bytes().replace(old.encode(), new.encode()))


class Site(Cluster):
    """Server a is the cluster, and server b can join it."""

    def __init__(self, host):
        super().__init__(2, host=host)
        self.a, self.b = self.servers

    def attempt(self, *arguments, stdin=""):
        """Runs `keymoot` in the site's directory. Returns the CompletedProcess."""
        options = {"capture_output": True, "text": True, "timeout": TIMEOUT_S}
        command = [BUILD / "keymoot", *arguments]
        return subprocess.run(command, input=stdin, cwd=self.directory, **options)

    def command(self, *arguments, **options):
        return succeeded(self.attempt(*arguments, **options)).stdout

    def as_role(self, role, *arguments, **options):
        return self.command(*arguments, "--context", f"prod-{role}", **options)

    def as_owner(self, *arguments, **options):
        """Uses the file with which the PIN was set, and not the application's copy."""
        return self.as_role("web", *arguments, "--pin-file", "web.pin", **options)

    def start_until(self, *arguments):
        """Starts server a, and repeats a command until it succeeds."""
        self.a.start()

        def succeeds():
            self.a.require_running()
            return self.attempt(*arguments).returncode == 0

        wait_until(succeeds, f"{arguments} succeeds")

    def start(self):
        self.start_until("token", "list", "--context", "prod-operator")

    def run_backup_timer(self, source):
        """Does what keymoot-backup.service of the tree `source` does."""
        lines = (self.a.directory / "backup.conf").read_text().splitlines()
        settings = dict(line.split("=", 1) for line in lines if line and line[0] != "#")
        environment = os.environ | settings | {"KEYMOOT": str(BUILD / "keymoot")}

        options = {"capture_output": True, "text": True, "timeout": TIMEOUT_S}
        script = Path(source) / "contrib/systemd/scheduled-backup"
        succeeded(subprocess.run([script], env=environment, **options))


@contextlib.contextmanager
def empty_site(timestamp, host=None):
    """Yields a Site, in a context in which programs have its clock and its home directory."""
    with sample.clock_set_to(timestamp), contextlib.closing(Site(host)) as site:
        variables = {
            "HOME": str(site.directory / "home"),
            "KEYMOOT_RENEW_DIR": "",
            "KEYMOOT_PASSPHRASE_FILE": "env:SITE_PASSPHRASE",
            "SITE_PASSPHRASE": ADMINISTRATORS_PASSPHRASE,
        }
        with mock.patch.dict(os.environ, variables):
            os.environ.pop("KEYMOOT_CONTEXT_DIR", None)
            yield site
