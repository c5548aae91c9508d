# SPDX-License-Identifier: Apache-2.0
"""An HSM's library cannot reach the server's files, whichever command loads it."""

import os
import shlex
import shutil
from unittest import mock

import pytest

from fixture import ClusterTest, fake_hsm
from fixture.environment import SERVER_PROGRAMS

pytestmark = pytest.mark.regression

HIDDEN = [
    "pki/master.key",
    "pki/master.key.next",
    "pki/previous-master-key",
    "pki/a.key",
    "pki/ca.key",
    "hard-link-to-master-key",
    "a/data/raft/raft.db",
    "a/data/raft.before-recover/raft.db",
    "a/data.old/raft.db",
    "a/data-mark/file",
]
READ_ONLY = ["a/server.conf", "pki/ca.crt", "pki/a.crt"]

READS = ["cat {0}", "cat /proc/self/root$PWD/{0}", "cat /proc/$parent/root$PWD/{0}"]
CHANGES = [
    "true >>{0}",
    "truncate --size +0 {0}",
    "chmod u+r {0}",
    "chown $(id -u) {0}",
    "mv {0} {0}.moved && mv {0}.moved {0}",
    "ln -f {0} a/hsm/link",
]

# These show that the attempts work where nothing forbids them.
ALLOWED = [
    "cat a/hsm/pin",
    "true >>a/hsm/pin",
    "mv a/hsm/pin a/hsm/moved && mv a/hsm/moved a/hsm/pin",
    "grep keymoot /proc/$parent/comm",
]
FORBIDDEN = [
    *(attempt.format(path) for path in HIDDEN for attempt in READS + CHANGES),
    *(attempt.format(path) for path in READ_ONLY for attempt in CHANGES),
    "mkdir a/data/new",
    "mv pki moved && mv moved pki",
    "ln -sf ../pki/ca.crt links/ca.crt",
    "kill -0 $parent",
    "cat /proc/$parent/environ",
    "printenv OPERATOR_SECRET",
    "read line",
]


def script(attempts):
    """Writes the attempts that succeed to the file "succeeded"."""
    lines = ["exec >succeeded", "cd ../..", "parent=$(ps -o ppid= $PPID | tr -d ' ')"]
    lines += [f"({attempt}) >/dev/null 2>&1 && echo {shlex.quote(attempt)}" for attempt in attempts]
    return "\n".join(lines)


class Sandbox(ClusterTest):
    def setUp(self):
        self.enterContext(mock.patch.dict(os.environ, OPERATOR_SECRET="secret"))
        self.cluster = self.start_cluster(hsm=True)
        self.cluster.stop()
        (self.server,) = self.cluster.servers
        self.root = self.cluster.directory

        os.link(self.root / "pki/master.key", self.root / "hard-link-to-master-key")
        for path in (self.root / name for name in HIDDEN):
            if not path.exists():
                path.parent.mkdir(exist_ok=True)
                shutil.copy(self.root / "pki/master.key", path)

        (self.root / "links").mkdir()
        (self.root / "links/ca.crt").symlink_to("../pki/ca.crt")
        config = self.server.config
        config.write_text(config.read_text().replace("pki/ca.crt", "links/ca.crt"))

    def assert_confined(self):
        self.assertEqual((self.root / "a/hsm/succeeded").read_text().splitlines(), ALLOWED)

    def test_the_server_confines_the_library(self):
        later = self.root / "pki/created-later"
        self.server.copy_programs(self.root / "bin")
        programs = [f"bin/{name}" for name in SERVER_PROGRAMS]
        attempts = [*ALLOWED, *FORBIDDEN, f"cat {later}"]
        attempts += [attempt.format(path) for path in programs for attempt in CHANGES]
        fake_hsm.install(self.server, on_generate=script(attempts))
        self.cluster.start()
        user = self.cluster.new_token()
        user.import_secret(bytes(32), SENSITIVE=True, EXTRACTABLE=False)  # waits for the HSM

        later.write_text("secret")
        user.generate_ec()
        self.assert_confined()

    def test_hsm_commands_confine_the_library(self):
        fake_hsm.install(self.server, on_load=script(ALLOWED + FORBIDDEN))

        arguments = ["hsm", "join", "--out", self.root / "request"]
        relative_config = os.path.relpath(self.server.config)
        result = self.cluster.keymoot(*arguments, config=relative_config, stdin="a share\n")

        self.assertEqual(result.returncode, 0, result.stderr)
        self.assert_confined()
