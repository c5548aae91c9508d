# SPDX-License-Identifier: Apache-2.0
"""Configures pytest for all tests: parts, marks that name needs, no other skips, and the summary.

A selected test runs unless a mark names a need that this run does not meet (fixture/needs.py).
"""

import collections
import gc
import os
import pickle
import signal
import tempfile
import threading

import pytest

import parts
import summary
from fixture import needs, suites
from fixture.environment import BUILD, PASSPHRASE, QUICK_RSA, SOURCE
from progress import Progress

MINUTES_TIMEOUT_S = 3 * 3600

# The default exit status of ASan and UBSan is 1, which tests would take for an ordinary refusal.
SANITIZER_OPTIONS = {
    "ASAN_OPTIONS": "exitcode=99",
    # GCC 12's TSan misreads the size of a loaded module's thread-local block if that block begins
    # 16 bytes into a page, so it must not intercept __tls_get_addr.
    "TSAN_OPTIONS": f"suppressions={SOURCE}/tests/tsan.supp intercept_tls_get_addr=0",
    "UBSAN_OPTIONS": "print_stacktrace=1 exitcode=99",
}

results = []
finished = set()
seconds = collections.Counter()


def pytest_addoption(parser):
    parser.addoption("--minutes", action="store_true", help="also run the tests marked `minutes`")
    parser.addoption("--results", metavar="FILE", help="append a line for each test to FILE")
    parser.addoption("--part", help="run only the tests of this part of parts.ini")
    parser.addoption("--dump", metavar="FILE", help="write the tests to FILE, for collection.py")


def pytest_configure(config):
    for name, need in needs.NEEDS.items():
        config.addinivalue_line("markers", f"{name}: needs {need.description}")
    config.addinivalue_line("markers", "program(NAME...): needs these programs from Debian")
    config.addinivalue_line("markers", "browser: needs Chromium")
    config.addinivalue_line("markers", "regression: guards against a known bug, so CI must run it")

    # A part says by itself whether it takes the tests with this mark.
    if config.option.part:
        config.option.minutes = True

        # tests/run passes on a path that follows an option, and the part would drop its tests.
        if str(config.rootpath) in config.args and len(config.args) > 1:
            raise pytest.UsageError("directories and files must precede the options of tests/run")

    if not is_worker(config) and config.option.verbose < 0:
        config.pluginmanager.register(Progress(config))

    # A shell starts background commands with SIGINT and SIGQUIT ignored, and the programs under
    # test would inherit that. SIGTERM interrupts like Ctrl-C, so that tests stop their servers.
    # Only the main thread can set handlers, and with -v, xdist may start a worker in another one.
    if threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGQUIT, signal.SIG_DFL)
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.default_int_handler)

    # The workers inherit this environment. A cluster of the user's must never be the target.
    if not is_worker(config):
        for name in ("KEYMOOT_CONF", "KEYMOOT_MODULE", "KEYMOOT_TOKEN", "KEYMOOT_PIN",
                     "KEYMOOT_PIN_FILE", "KEYMOOT_SO_PIN", "KEYMOOT_DATA"):
            os.environ.pop(name, None)
        os.environ["KEYMOOT_RENEW_DIR"] = ""  # nor may this machine's timer get the tests' files
        for name, options in SANITIZER_OPTIONS.items():
            os.environ[name] = f"{options} {os.environ.get(name, '')}"
        os.environ["KEYMOOT_CONTEXT_DIR"] = ""  # no contexts, unless a test sets a directory
        os.environ["TEST_PASSPHRASE"] = PASSPHRASE
        os.environ["KEYMOOT_PASSPHRASE_FILE"] = "env:TEST_PASSPHRASE"
        os.environ["KEYMOOT_BUILD"] = str(BUILD)
        os.environ["cluster_hsm_library"] = str(QUICK_RSA)  # for contrib/cluster.sh
        os.environ["PATH"] += ":/usr/sbin"

        saved_keys = tempfile.TemporaryDirectory(prefix="keymoot-keys.")
        config.add_cleanup(saved_keys.cleanup)
        os.environ["KEYMOOT_SAVED_KEYS"] = saved_keys.name


def is_worker(config):
    return hasattr(config, "workerinput")


@pytest.hookimpl(hookwrapper=True)
def pytest_collection():
    """Each worker collects all tests and keeps them, so the garbage collector must not scan them.
    That would take a third of the time."""
    gc.disable()
    yield
    gc.freeze()
    gc.enable()


def pytest_ignore_collect(collection_path, config):
    """Collecting all files would take each worker several seconds."""
    if config.option.part and collection_path.match("test_*.py"):
        file = str(collection_path.relative_to(config.rootpath))
        return None if parts.may_have_tests_in(config.option.part, file) else True


def describe(item):
    group = item.get_closest_marker("xdist_group")
    marks = frozenset(mark.name for mark in item.iter_markers())
    return parts.Item(item.nodeid, marks, group.args[0] if group else "")


# This hook runs before that of xdist, which appends the group to the node id.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    for item in items:
        if item.get_closest_marker("minutes"):
            item.add_marker(pytest.mark.timeout(MINUTES_TIMEOUT_S))

        if need := needs.first_unmet(config, [mark.name for mark in item.iter_markers()]):
            item.user_properties.append(("unmet", need))
            item.add_marker(pytest.mark.skip(reason=f"needs {needs.NEEDS[need].description}"))

    # Wrapped suites are long and keep the processor busy, whereas the many other tests often wait.
    # Every third test is a suite until none is left, so that the run ends with short tests.
    wrapped = [item for item in items if "run_suite" in item.fixturenames]
    items[:] = [item for item in items if "run_suite" not in item.fixturenames]
    for index, item in enumerate(wrapped):
        items.insert(3 * index, item)

    if config.option.part:
        by_test = {describe(item): item for item in items}
        items[:] = [by_test[test] for test in parts.select(config.option.part, list(by_test))]


def pytest_collection_finish(session):
    if session.config.option.dump:
        with open(session.config.option.dump, "wb") as file:
            pickle.dump([describe(item) for item in session.items], file)


def pytest_runtest_setup(item):
    programs = [name for mark in item.iter_markers("program") for name in mark.args]
    if item.get_closest_marker("browser"):
        programs += ["chromium", "chromedriver"]
    needs.require_programs(programs)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item):
    report = (yield).get_result()
    if report.skipped and "unmet" not in dict(item.user_properties):
        fail_skipped(report)


@pytest.hookimpl(hookwrapper=True)
def pytest_make_collect_report():
    report = (yield).get_result()
    if report.skipped:
        fail_skipped(report)


def fail_skipped(report):
    report.outcome = "failed"
    report.longrepr = f"unexpected skip; name the need with a mark instead: {report.longrepr}"
    # pytest does not count a failure that carries this attribute.
    vars(report).pop("wasxfail", None)


def pytest_collectreport(report):
    if report.failed:
        results.append(summary.Result("FAIL", report.nodeid))


def pytest_runtest_logreport(report):
    properties = dict(report.user_properties)
    name = report.nodeid.partition("@")[0]
    seconds[name] += report.duration

    if report.skipped:
        results.append(left_out(name, properties["unmet"]))
        return

    # A wrapped suite counts as the tests that it reported.
    cases = properties.get("cases", []) if report.when == "call" else []
    for outcome, case, reason in cases:
        if outcome == "SKIP":
            results.append(left_out(f"{name}::{case}", reason))
        else:
            results.append(summary.Result(outcome, f"{name}::{case}", reason))

    if report.failed and not any(outcome == "FAIL" for outcome, _, _ in cases):
        crash = getattr(report.longrepr, "reprcrash", None)
        message = crash.message if crash else str(report.longrepr)
        results.append(summary.Result("FAIL", name, message))
    elif report.passed and report.when == "call" and not cases:
        results.append(summary.Result("PASS", name))


def left_out(name, need):
    return summary.Result("SKIP", name, needs.NEEDS[need].explanation())


def pytest_runtest_logfinish(nodeid):
    finished.add(nodeid)


def pytest_sessionfinish(session):
    """A test can end the run early with status 0, for example through pytest.exit."""
    n_missing = session.testscollected - len(finished)
    should_run_all = not is_worker(session.config) and not session.config.option.collectonly
    if should_run_all and n_missing > 0 and session.exitstatus == pytest.ExitCode.OK:
        results.append(summary.Result("FAIL", f"the run ended before {n_missing} of its tests"))
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_unconfigure(config):
    if is_worker(config) or not results:
        return

    if config.option.results:
        times = [summary.Result("TIME", name, f"{value:.1f}") for name, value in seconds.items()]
        summary.append(config.option.results, results + times)
    else:
        print(summary.describe(results))


@pytest.fixture
def run_suite(request):
    """Returns a function that runs a shell suite or a C program; see fixture.suites.run."""
    cases = []
    request.node.user_properties.append(("cases", cases))
    return lambda *command, **options: suites.run(request.config, cases, command, **options)
