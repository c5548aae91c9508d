# SPDX-License-Identifier: Apache-2.0
"""The commands that visit all keys do not hold them all in memory."""

import json
import subprocess

from fixture import BUILD, ClusterTest
from fixture.backup import Backup, printed_shares, verify

PAIRS = 8500  # more keys than `key list` sorts in memory


class ManyKeys(ClusterTest):
    def measure(self, *arguments):
        """Returns an operator command's output and its peak memory in MiB."""
        config = ["--config", self.cluster.directory / "operator.conf", "--timeout", "300"]
        command = ["/usr/bin/time", "-f", "%M", BUILD / "keymoot", *arguments, *config]
        process = subprocess.run(command, capture_output=True, text=True)
        self.assertEqual(process.returncode, 0, process.stderr)
        return process.stdout, int(process.stderr.split()[-1]) / 1024

    def test_lists_and_backups_are_complete_and_need_little_memory(self):
        self.cluster = self.start_cluster(1)
        server = self.cluster.new_token().server
        _, base_mib = self.measure("key", "list")
        server.stop()

        # This tool of the benchmarks frees nothing before it exits, so ignore its leaks.
        fill = ["env", "LSAN_OPTIONS=detect_leaks=0", BUILD / "tests/bench/fill"]
        subprocess.check_output([*fill, server.config, "shared", str(PAIRS)])
        self.cluster.start()
        labels = sorted(f"key {i}" for i in range(PAIRS))

        _, *rows = self.measure("key", "list")[0].splitlines()
        self.assertEqual([" ".join(row.split()[2:4]) for row in rows], labels)

        output, list_mib = self.measure("key", "list", "--json")
        self.assertEqual([key["label"] for key in json.loads(output)["keys"]], sorted(2 * labels))

        path = self.cluster.directory / "large.kmb"
        command = ["backup", "create", "--out", path, "--quorum", "1", "--shares", "1"]
        output, backup_mib = self.measure(*command)
        verified = verify(self.cluster, Backup(path, printed_shares(output)))
        self.assertIn(f"{PAIRS} working", verified.stdout)

        # A sanitizer keeps freed memory.
        if b"san.so" not in subprocess.check_output(["ldd", BUILD / "keymoot"]):
            self.assertLess(backup_mib - base_mib, 16)
            self.assertLess(list_mib - base_mib, 36)
