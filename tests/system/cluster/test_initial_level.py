# SPDX-License-Identifier: Apache-2.0
"""Only a new cluster sets its own feature level. tests/release shows this with two releases."""

import contextlib
import sqlite3

import pytest

from fixture import ClusterTest, log

pytestmark = pytest.mark.regression

RAFT_COMMAND = 1


class InitialLevel(ClusterTest):
    def test_a_restarted_cluster_does_not_set_its_level_again(self):
        cluster = self.start_cluster(3)

        # The next leader has not applied any entry yet, like that of a new cluster.
        cluster.restart()
        cluster.stop()

        (path,) = cluster.servers[0].directory.glob("data/raft/*.db")
        with contextlib.closing(sqlite3.connect(path)) as database:
            entries = database.execute("SELECT data FROM log WHERE type = ?", (RAFT_COMMAND,))
            bodies = [log.Command.FromString(data).WhichOneof("body") for (data,) in entries]

        self.assertEqual(bodies.count("feature_level"), 1)
