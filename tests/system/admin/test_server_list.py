# SPDX-License-Identifier: Apache-2.0
"""`keymoot renew` keeps [servers] and [revoked] current."""

import configparser
import re

from fixture import wait_until
from fixture.bootstrap import BootstrapTest
from fixture.enrollment import succeeded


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
