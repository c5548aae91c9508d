# SPDX-License-Identifier: Apache-2.0
"""The module does not harm the process that has loaded it."""

import os
import re
import shutil
import subprocess
from unittest import mock

import pytest

from fixture import ClusterTest
from fixture.application import Application
from fixture.child import MODULE

pytestmark = pytest.mark.regression

# The groups that hardened units remove from @system-service.
FORBIDDEN = "@memlock @privileged @resources @ipc @aio @keyring @chown @setuid @sync @timer"


def system_calls(groups):
    """Expands systemd's groups of system calls."""
    text = subprocess.check_output(["systemd-analyze", "syscall-filter", *groups], text=True)
    names = set(re.findall(r"(?m)^ +(\w+)$", text))
    if nested := re.findall(r"(?m)^ +(@\S+)$", text):
        names |= system_calls(nested)
    return names


class HostProcess(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token()

    def start_application(self):
        application = Application(self.cluster)
        self.addCleanup(application.close)
        application.run("login", "generate")
        return application

    def load_and_work(self, application, flag=""):
        """Loads a new copy of the module, which must resolve the server's name."""
        config = application.config.read_text()
        application.config.write_text(config.replace("127.0.0.1", "localhost"))
        copy = shutil.copy(MODULE, self.cluster.directory)

        application.run(f"load {copy} {flag}", "login", "generate-pair", "sign", "copy-public-keys")
        application.config.write_text(config)
        application.run("reinitialize", "login", "child-login")

    @pytest.mark.no_sanitizer
    def test_it_works_with_another_allocator_and_deep_binding(self):
        with mock.patch.dict(os.environ, LD_PRELOAD="libjemalloc.so.2 libprotobuf-c.so.1"):
            application = self.start_application()

        application.run("has-symbol mallctl")
        self.load_and_work(application, "RTLD_DEEPBIND")

    @pytest.mark.no_sanitizer
    @pytest.mark.program("systemd-analyze")
    def test_it_works_and_locks_memory_under_a_system_call_filter(self):
        allowed = system_calls(["@system-service"]) - system_calls(FORBIDDEN.split())
        application = self.start_application()
        application.run(f"allow-only {' '.join(allowed)}")

        self.load_and_work(application)
        self.assertNotIn("cannot lock memory", application.log())

    def test_reused_descriptor_numbers_are_left_alone(self):
        for before in ([], ["continue-in-child"]):
            for after in (["generate"], ["finalize", "initialize", "login"]):
                with self.subTest(before=before, after=after):
                    application = self.start_application()
                    application.run(*before, "replace-descriptors", *after, "check-descriptors")

    def test_a_closed_or_broken_standard_error_does_no_harm(self):
        application = self.start_application()
        application.run("connect-without-stderr")

        config = application.config.read_text()
        application.config.write_text(re.sub(r"(?m)^log = .*$", "log = stderr", config))
        application.run("reinitialize", "break-stderr")

        application.config.write_text("invalid, which causes a warning")
        application.run("reinitialize", "login")

    def test_a_reused_standard_error_gets_messages_only_if_it_is_a_log(self):
        application = self.start_application()
        config = application.config.read_text()
        application.config.write_text(re.sub(r"(?m)^log = .*$", "log = stderr", config))
        application.run("reinitialize")
        application.config.write_text("invalid, which causes a warning")
        application.stderr_file.write_text("data")

        for command in ("open-data-as-stderr", "open-journal-as-stderr"):
            application.run(command, "reinitialize")
            self.assertEqual(application.stderr_file.read_text(), "data")

        application.run("open-log-as-stderr", "reinitialize")
        self.assertIn("keeping the previous configuration", application.stderr_file.read_text())

    def test_a_fifo_in_place_of_the_configuration_blocks_nothing(self):
        application = self.start_application()
        application.config.unlink()
        os.mkfifo(application.config)

        application.run("reinitialize", "login", "child-login")
        self.assertIn("not a regular file", application.log())

    @pytest.mark.no_sanitizer
    def test_without_lockable_memory_it_warns_once_and_works(self):
        application = self.start_application()
        application.run("forbid-memory-locks")

        config = application.config.read_text()
        pki = self.cluster.directory / "pki"
        for copy in ("first.key", "second.key"):
            shutil.copy(pki / "app.key", pki / copy)
            application.config.write_text(config.replace("app.key", copy))
            application.run("reinitialize", "login", "generate")

        self.assertNotIn("keeping the previous", application.log())
        self.assertEqual(application.log().count("cannot lock memory"), 1)
