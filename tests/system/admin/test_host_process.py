# SPDX-License-Identifier: Apache-2.0
"""The module does not harm the process that has loaded it."""

import os
import re
import shutil

import pytest

from fixture import ClusterTest
from fixture.application import Application


class HostProcess(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.cluster.new_token()

    def start_application(self):
        application = Application(self.cluster)
        self.addCleanup(application.close)
        application.run("login", "generate")
        return application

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
