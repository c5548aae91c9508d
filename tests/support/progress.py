# SPDX-License-Identifier: Apache-2.0
"""A pytest plugin that prints a line for each finished suite (a file of tests) instead of dots."""

import collections

import pytest

from summary import short_name


def suite_of(nodeid):
    return short_name(nodeid.partition("::")[0])


class Progress:
    def __init__(self, config):
        self.config = config
        self.remaining = None
        self.seconds = collections.Counter()
        self.outcomes = collections.defaultdict(set)

    def expect(self, nodeids):
        self.total = len(nodeids)
        self.remaining = collections.Counter(map(suite_of, nodeids))

    def show(self, line):
        terminal = self.config.get_terminal_writer()
        terminal.line(line)
        terminal.flush()

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionstart(self):
        """Silences xdist's "bringing up nodes", which a reader would take for keymoot's servers."""
        if reporter := self.config.pluginmanager.get_plugin("terminaldistreporter"):
            reporter.rewrite = reporter.ensure_show_status = lambda *arguments, **options: None

    def pytest_collection_finish(self, session):
        self.expect([item.nodeid for item in session.items])

    def pytest_xdist_node_collection_finished(self, ids):
        self.expect(ids)

    @pytest.hookimpl(hookwrapper=True)
    def pytest_report_teststatus(self):
        status = yield
        category, _, word = status.get_result()
        status.force_result((category, "", word))

    def pytest_runtest_logreport(self, report):
        suite = suite_of(report.nodeid)
        self.seconds[suite] += report.duration
        if report.when == "call" or report.failed:
            self.outcomes[suite].add(report.outcome)
        if report.failed:
            self.show(f"FAIL {report.nodeid}")

    def pytest_runtest_logfinish(self, nodeid):
        suite = suite_of(nodeid)
        self.remaining[suite] -= 1
        if self.remaining[suite] > 0:
            return

        percent = 100 * (self.total - self.remaining.total()) // self.total
        outcome = min(self.outcomes[suite], default="skipped")  # "failed" sorts before "passed"
        self.show(f"    {percent:3}%  {suite:44} {outcome:8} {self.seconds[suite]:5.0f} s")
