# SPDX-License-Identifier: Apache-2.0
"""`keymoot renew` keeps [servers] and [revoked] current."""

import configparser
import fcntl
import re
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from subprocess import PIPE

import pytest

from fixture import BUILD, ClusterTest, wait_until
from fixture.bootstrap import BootstrapTest
from fixture.enrollment import enroll, succeeded
from fixture.environment import TIMEOUT_S
from fixture.process import open_files


def sections(path):
    """The names under [servers] and under [revoked]."""
    parser = configparser.ConfigParser()
    parser.read_dict({"revoked": {}})
    parser.read_string("[default]\n" + path.read_text())
    return sorted(parser["servers"]), sorted(parser["revoked"].values())


class ServerList(BootstrapTest):
    def renew(self, directory):
        return succeeded(self.keymoot("renew", "--if-enrolled", "--dir", directory)).stdout

    def wait_for(self, directory, name, *expected):
        def is_current():
            self.renew(directory)
            return sections(directory / name) == expected

        wait_until(is_current, f"{name} has {expected}")

    def test_a_machine_outlives_all_the_servers_that_it_knew(self):
        self.create()
        web = self.cluster.directory / "web"
        config = web / "client.conf"
        succeeded(self.administer("officer", "identity", "invite", "client/web"))
        succeeded(self.keymoot("enroll", "web.invitation", "--dir", web))
        config.write_text(config.read_text() + "\n# the owner's note")
        config.chmod(0o640)
        self.assertEqual(self.renew(web), "")

        # The timer and several agents may share the files.
        with ThreadPoolExecutor(8) as pool:
            command = ["renew", "--force", "--dir", web]
            for renewal in [pool.submit(self.keymoot, *command) for _ in range(8)]:
                succeeded(renewal.result())

        for server in (self.b, self.c):
            self.join(server, self.invite(server))
        self.wait_for(web, "client.conf", ["a", "b", "c"], [])

        # A server that is only down keeps its line.
        self.a.stop()
        self.assertEqual(self.renew(web), "")

        self.cluster.operator(server=self.b).list_tokens()
        succeeded(self.administer("operator", "cluster", "remove", "--id", "1", "--yes"))
        self.wait_for(web, "client.conf", ["b", "c"], ["a"])
        self.wait_for(self.a.directory, "admin/officer.conf", ["b", "c"], ["a"])
        succeeded(self.keymoot("token", "list", "--config", config, "--timeout", "100"))

        # A new enrollment corrects the list and the history too.
        history = re.search(r"history = \w+", config.read_text())[0]
        stale = config.read_text().replace(history, "history = 0123456789abcdef")
        config.write_text(stale.replace("\nb = ", "\ngone = "))
        invite = ["identity", "invite", "client/web", "--replace", "--force"]
        succeeded(self.administer("officer", *invite))
        succeeded(self.keymoot("enroll", "web.invitation", "--dir", web, "--force"))
        self.assertEqual(sections(config), (["b", "c"], ["a"]))
        self.assertIn(history, config.read_text())

        self.assertEqual(self.renew(web), "")
        self.assertIn("# the owner's note\n", config.read_text())
        self.assertEqual(config.stat().st_mode & 0o777, 0o640)

        self.cluster.stop()
        self.assertEqual(self.renew(web), "")


@pytest.mark.regression
class OtherWriters(ClusterTest):
    def renew_while_writing(self, cluster, config, text):
        """Writes `text` in place while `renew` waits for a server that never answers."""
        with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as pool:
            silent.settimeout(TIMEOUT_S)
            line = f"silent = z 127.0.0.1:{silent.getsockname()[1]}\n"
            config.write_text(config.read_text() + line)

            renewal = pool.submit(cluster.keymoot, "renew", "--if-enrolled", config=config)
            with silent.accept()[0]:
                config.write_text(text)
            silent.close()
            return renewal.result()

    def test_a_file_that_another_program_is_writing_is_not_replaced(self):
        cluster = self.start_cluster()
        cluster.operator().list_tokens()  # waits until the server has a lease, and so a list
        config = cluster.config("client/app")
        valid = config.read_text()
        outdated = re.sub(r"(?m)^a = \S+", "a = unknown", valid)

        for part in ("", outdated.partition("[servers]")[0]):
            with self.subTest(part=part):
                config.write_text(outdated)
                renewal = self.renew_while_writing(cluster, config, part)
                self.assertEqual(config.read_text(), part)
                self.assertNotEqual(renewal.returncode, 0)
                self.assertIn(f"{config}:", renewal.stderr)

        # The replies of the earlier servers are not applied to a file that names others.
        config.write_text(outdated)
        other = re.sub(r"(?m)^a = .*", "a = unknown 127.0.0.1:1", valid)
        self.renew_while_writing(cluster, config, other)
        self.assertEqual(config.read_text(), other)

        # An edit of a continued line would leave its second half behind.
        continued = outdated.replace("a = unknown", "a = unknown \\\n")
        config.write_text(continued)
        renewal = cluster.keymoot("renew", "--if-enrolled", config=config)
        self.assertEqual(config.read_text(), continued)
        self.assertIn("would become invalid", renewal.stderr)

        # A complete edit is kept, and updated.
        config.write_text(outdated)
        succeeded(self.renew_while_writing(cluster, config, "# a note\n" + outdated))
        self.assertRegex(config.read_text(), r"(?s)^# a note\n.*\na = a ")

    def renew_during(self, server, directory, change):
        """Calls `change` after `renew --force` has read the certificate. Returns the output."""
        command = [BUILD / "keymoot", "renew", "--force", "--dir", directory]

        def has_socket():
            return any(name.startswith("socket:") for name in open_files(renewal.pid))

        with server.paused():
            renewal = subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=subprocess.STDOUT)
            wait_until(has_socket, "the renewal is connecting")
            change()

        output, _ = renewal.communicate(timeout=TIMEOUT_S)
        self.assertEqual(renewal.returncode, 0, output)
        return output.decode()

    def test_a_forced_renewal_gives_way_only_to_another_certificate(self):
        cluster = self.start_cluster()
        (server,) = cluster.servers
        web = enroll(cluster, "client/web")
        certificate = web / "client.crt"
        first = certificate.read_text()

        self.assertIn("Renewed client/web", self.renew_during(server, web, certificate.touch))
        self.assertNotEqual(certificate.read_text(), first)

        output = self.renew_during(server, web, lambda: certificate.write_text(first))
        self.assertIn(f"Another program has just replaced {certificate}", output)
        self.assertEqual(certificate.read_text(), first)

        # Anyone who can read the file can lock it, and must not make the certificate expire.
        with certificate.open() as reader:
            fcntl.flock(reader, fcntl.LOCK_EX)
            self.assertIn("Renewed", self.renew_during(server, web, lambda: None))
