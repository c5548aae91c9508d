# SPDX-License-Identifier: Apache-2.0
"""Running applications and servers pick up renewed certificates, and C_Initialize client.conf."""

import contextlib
import os
import re
import shutil
import subprocess
from types import SimpleNamespace

import pytest

from fixture import BUILD, ClusterTest, master_key, members, wait_until
from fixture.application import Application
from fixture.clock import DAY, Clock
from fixture.environment import TIMEOUT_S

pytestmark = pytest.mark.regression

KEEPING = "keeping the previous certificates"
RELOADED = "reloaded the certificates"
SERVER_RELOADED = RELOADED + "\n"  # not one of its clients for the other servers


class ReloadTest(ClusterTest):
    """The application's first certificate lasts one day. Its files are in `self.files`."""

    def start(self, size=1):
        self.cluster = self.start_cluster(size)
        self.cluster.new_token()
        self.ca_dir = self.cluster.directory / "pki"

        self.files = self.cluster.directory / "current"
        self.files.symlink_to(self.new_files("first", days=1))
        self.cert, self.key, self.ca = (self.files / x for x in ("app.crt", "app.key", "ca.crt"))

        self.app = Application(self.cluster, certificate=self.cert, key=self.key, ca=self.ca)
        self.addCleanup(self.app.close)
        self.app.run("login", "generate")

    def pki(self, *arguments, days_ahead=0, ca_dir=None):
        """Runs `keymoot pki` with its clock set ahead."""
        command = SimpleNamespace(directory=self.cluster.directory, environment=dict(os.environ))
        Clock(command).set_offset(days_ahead * DAY)
        arguments = [BUILD / "keymoot", "pki", *arguments, "--ca-dir", ca_dir or self.ca_dir]
        subprocess.run(
            arguments, env=command.environment, check=True, capture_output=True, timeout=TIMEOUT_S
        )

    def new_files(self, directory, days=365, name="app", ca_dir=None):
        """Returns a new directory with a certificate for a new key, that key, and its CA."""
        directory = self.cluster.directory / directory
        directory.mkdir()
        options = [f"client/{name}", "--days", str(days)]
        self.pki("issue", *options, "--out", directory / "app", ca_dir=ca_dir)
        shutil.copy((ca_dir or self.ca_dir) / "ca.crt", directory)
        return directory

    def renewed(self, *options, days_ahead=0):
        """Returns the text of a renewed certificate, without installing it."""
        copy = shutil.copy(self.cert, self.cluster.directory / "renewed.crt")
        self.pki("renew", copy, *options, days_ahead=days_ahead)
        return copy.read_text()

    def new_ca(self):
        directory = self.cluster.directory / "new-pki"
        self.pki("init", "quickstart", ca_dir=directory)
        return directory

    def expire_first_certificate(self):
        for server in self.cluster.servers:
            Clock(server).set_offset(2 * DAY)
        self.cluster.restart()

    def use_until_logged(self, text):
        def is_logged():
            self.app.run("generate")
            return text in self.app.log()

        wait_until(is_logged, f"the application logs '{text}'")


class Certificates(ReloadTest):
    def test_a_renewed_certificate_needs_no_other_file(self):
        self.start()
        self.key.unlink()
        self.ca.unlink()
        self.pki("renew", self.cert)

        self.expire_first_certificate()
        self.app.run("generate")
        self.assertNotIn(KEEPING, self.app.log())

    def test_a_new_key_behind_a_symbolic_link_replaces_open_connections(self):
        self.start()
        link = self.cluster.directory / "next"
        link.symlink_to(self.new_files("second"))
        link.replace(self.files)

        self.use_until_logged(RELOADED)
        self.expire_first_certificate()
        self.app.run("generate")

    def test_unusable_files_leave_the_old_ones_in_use_with_one_warning(self):
        self.start()
        cert, ca, good = self.cert.read_text(), self.ca.read_text(), self.renewed()
        new_key = self.new_files("new-key")
        foreign_ca = (self.new_ca() / "ca.crt").read_text()
        cases = [
            (self.cert, "", "contains no certificate"),
            (self.cert, good[:300], "app.crt: a certificate is incomplete"),
            (self.cert, self.renewed("--days", "1", days_ahead=-3), "has expired"),
            (self.cert, self.renewed(days_ahead=3), "is not valid yet"),
            (self.cert, (new_key / "app.crt").read_text(), "does not match"),
            (self.ca, ca + foreign_ca[:300], "ca.crt: a certificate is incomplete"),
            (self.ca, ca + foreign_ca[:15], "ca.crt: a certificate is incomplete"),
            (self.ca, foreign_ca, "cannot be verified"),
        ]

        for path, text, reason in cases:
            self.cert.write_text(cert)
            path.write_text(text)
            self.app.run("reinitialize", "login", "reinitialize", "list")
            self.assertRegex(self.app.log(), f"{KEEPING}: .*{reason}")
        self.assertEqual(self.app.log().count(KEEPING), len(cases), self.app.log())
        self.assertNotIn(RELOADED, self.app.log())

    def test_a_new_key_is_used_as_soon_as_it_can_be_read(self):
        self.start()
        second = self.new_files("second")
        self.key.unlink()
        shutil.copy(second / "app.crt", self.cert)
        self.use_until_logged("has a new key, but this process cannot read")

        shutil.copy(second / "app.key", self.key)
        self.expire_first_certificate()
        self.app.run("generate")

    def test_only_c_initialize_changes_the_identity(self):
        self.start()
        shutil.copytree(self.new_files("second", name="nobody"), self.files, dirs_exist_ok=True)
        self.use_until_logged("expected spiffe://quickstart/client/app")

        self.app.run("reinitialize")
        self.assertFalse(self.app.succeeds("login"), "this identity sees no token")

    def test_a_login_outlasts_a_new_ca_a_new_master_key_and_new_servers(self):
        self.start(3)
        new_ca = self.new_ca()
        both = (self.ca_dir / "ca.crt").read_text() + (new_ca / "ca.crt").read_text()
        master_key.rotate(self.cluster)
        for server in self.cluster.servers:
            members.replace(self.cluster, server)

        def change_servers(change):
            before = [server.log().count(SERVER_RELOADED) for server in self.cluster.servers]
            change()
            for server, count in zip(self.cluster.servers, before):
                wait_until(lambda: server.log().count(SERVER_RELOADED) > count, "it reloads")

        def issue_from_new_ca():
            names = [("server", server.name) for server in self.cluster.servers]
            for role, name in names + [("operator", "ops")]:
                options = [f"{role}/{name}", "--out", self.ca_dir / name, "--force"]
                self.pki("issue", *options, ca_dir=new_ca)

        self.ca.write_text(both)
        change_servers(lambda: (self.ca_dir / "ca.crt").write_text(both))
        change_servers(issue_from_new_ca)
        members.wait_until_bound(self.cluster)
        self.app.run("generate")

        shutil.copytree(self.new_files("second", ca_dir=new_ca), self.files, dirs_exist_ok=True)
        change_servers(lambda: shutil.copy(new_ca / "ca.crt", self.ca_dir))
        self.cluster.restart()
        self.app.run("generate")

    def test_renew_refuses_what_this_ca_did_not_issue(self):
        self.start()
        foreign = self.new_files("foreign", ca_dir=self.new_ca()) / "app.crt"
        self.pki("renew", self.cert)

        for path in (foreign, self.ca_dir / "ca.crt", self.key):
            before = path.read_text()
            self.assertRaises(subprocess.CalledProcessError, self.pki, "renew", path)
            self.assertEqual(path.read_text(), before)

    def test_renew_changes_only_the_certificate(self):
        self.start()
        before, after = "comment\n" + self.key.read_text(), self.ca.read_text()
        old = self.cert.read_text()
        both, link, fifo = (self.files / name for name in ("both.pem", "link.pem", "fifo"))
        both.write_text(before + old + after)
        both.chmod(0o640)
        if os.geteuid() == 0:
            with contextlib.suppress(OSError):  # a user namespace may have no other user
                os.chown(both, 1, 1)
        link.symlink_to(both)
        first = both.stat()

        self.pki("renew", link)
        new = both.read_text().removeprefix(before).removesuffix(after)
        self.assertTrue(both.read_text() == before + new + after, "the key or chain is lost")
        self.assertTrue(new != old and new.count("-----BEGIN") == 1)
        for field in ("st_mode", "st_uid", "st_gid"):
            self.assertEqual(getattr(both.stat(), field), getattr(first, field))
        self.assertTrue(link.is_symlink())

        application = Application(self.cluster, certificate=link, key=link)
        self.addCleanup(application.close)
        application.run("login")

        os.mkfifo(fifo)
        self.assertRaises(subprocess.CalledProcessError, self.pki, "renew", fifo)

    def test_a_ca_is_removed_only_once_the_file_stays_unchanged(self):
        self.start()
        new_ca = self.new_ca()
        old, new = self.ca.read_text(), (new_ca / "ca.crt").read_text()
        (self.ca_dir / "ca.crt").write_text(old + new)
        self.cluster.restart()
        shutil.copytree(self.new_files("second", ca_dir=new_ca), self.files, dirs_exist_ok=True)
        self.ca.write_text(new + old)
        self.use_until_logged(RELOADED)

        for command in ("reinitialize", "login", "generate"):
            self.ca.write_text(new)
            self.app.run(command)

        wait_until(lambda: not self.app.succeeds("generate"), "the servers' CA is removed")
        self.assertIn("its CA is not in", self.app.log())

    def test_a_directory_that_cannot_be_entered_causes_one_warning(self):
        self.start()
        self.app.run("drop-capabilities")
        self.files.chmod(0)
        self.addCleanup(self.files.chmod, 0o700)

        self.app.run("reinitialize", "login", "reinitialize", "login")
        self.assertEqual(self.app.log().count("app.crt for renewal: Permission denied"), 1)

    def test_a_certificate_that_is_about_to_expire_causes_one_warning(self):
        self.start()
        self.assertNotIn("expires within", self.app.log())

        self.cert.write_text(self.renewed("--days", "100", days_ahead=-99))
        self.app.run("reinitialize", "login", "reinitialize", "login")
        self.assertEqual(self.app.log().count("the certificate in use expires within"), 1)


class Configuration(ReloadTest):
    def test_a_rejected_file_does_not_change_the_log(self):
        self.start()
        text = re.sub(r"(?m)^log = .*$", "log = none", self.app.config.read_text())
        self.app.config.write_text(text.replace("app.crt", "missing.crt"))

        self.app.run("reinitialize", "login")
        self.assertIn("keeping the previous configuration", self.app.log())

    def test_new_servers_take_the_places_of_those_that_have_left(self):
        self.start(3)
        good = self.app.config.read_text()
        settings = good[: good.index("[servers]")] + "[servers]\n"

        def name_absent_servers(prefix, n):
            lines = (f"{prefix}{i} = x 127.0.0.1:1\n" for i in range(n))
            self.app.config.write_text(settings + "".join(lines))

        self.app.config.write_text(re.sub(r"(?m)^a = a ([^:]*)", r"a = a [::ffff:\1]", good))
        self.use_until_logged("discovered server a at [::ffff:")

        # The three members stay, and so does the unlisted address, because it answers.
        name_absent_servers("first", 28)
        self.use_until_logged("discovered server first27")
        name_absent_servers("second", 29)
        self.use_until_logged("ignoring server second28")
        self.assertIn("discovered server second27", self.app.log())

        # A full table makes room for a server from the file, and for those in the cluster's list.
        name_absent_servers("third", 32)
        self.app.run("reinitialize")
        self.app.config.write_text(re.sub(r"(?m)^[bc] = .*$", "", good))
        wait_until(lambda: self.app.succeeds("login"), "the application finds the server")

        for name in ("b", "c"):
            self.use_until_logged(f"discovered server {name} ")

    def test_c_initialize_rereads_it_when_it_can(self):
        self.start()
        good = self.app.config.read_text()
        self.key.unlink()
        self.app.run("clear-environment")

        self.app.config.write_text(re.sub(r"(?m)^a = a ", "wrong-name = a ", good))
        self.app.run("list", "reinitialize")
        self.assertFalse(self.app.succeeds("login"))

        self.app.config.write_text(good)
        self.app.run("reinitialize", "login", "generate")

        self.app.config.unlink()
        self.app.run("reinitialize", "login")
        self.assertNotIn("keeping", self.app.log())

        self.app.config.write_text(good[: good.index("[servers]")])
        self.app.run("reinitialize", "login")
        self.assertIn("keeping the previous configuration", self.app.log())
