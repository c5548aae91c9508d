# SPDX-License-Identifier: Apache-2.0
"""Data from a later release is refused and is not modified."""

from fixture import ClusterTest
from fixture.environment import TIMEOUT_S


class Formats(ClusterTest):
    def test_a_data_directory_in_a_newer_format_is_refused_unchanged(self):
        cluster = self.start_cluster()
        cluster.stop()
        (server,) = cluster.servers
        identity = server.directory / "data/raft/identity"
        identity.write_text(identity.read_text().replace(" 5\n", " 6\n", 1))
        before = {path: path.read_bytes() for path in identity.parent.iterdir()}

        server.start()
        self.assertNotEqual(server.process.wait(TIMEOUT_S), 0)
        server.kill()

        self.assertIn("format 6 was written by a newer keymoot", server.log())
        self.assertEqual(before, {path: path.read_bytes() for path in identity.parent.iterdir()})
