# SPDX-License-Identifier: Apache-2.0
"""Runs tests/run in a small tree, with three parts that have one test each and nothing to build."""

import os
import re
import shutil
import subprocess

import pytest

from fixture.environment import SOURCE

TABLE = """
[ci]
about = a set
parts = default second
[nightly]
about = a set
parts = third
[all]
about = a set of sets
parts = ci nightly
"""
PART = "[{0}]\nabout = the part {0}\njobs = 0\ntests = test_{0}.py\n"

# Each test records that it ran. The variable with its name can hold a statement for it to execute.
TEST = """
import os
def {1}():
    with open("ran", "a") as file:
        print("{0}", file=file)
    exec(os.environ.get("{0}", ""))
"""


@pytest.fixture
def run(tmp_path):
    """Returns a function that returns the exit status, the tests that ran, and the output."""
    for directory in "tests", "build":
        (tmp_path / directory).mkdir()
    for name in "run", "conftest.py", "pytest.ini":
        shutil.copy(SOURCE / "tests" / name, tmp_path / "tests")
    for name in "contrib", "tests/support":
        (tmp_path / name).symlink_to(SOURCE / name)

    names = ["default", "second", "third"]
    (tmp_path / "build/Makefile").write_text("built-sources test-programs:\n")
    (tmp_path / "tests/parts.ini").write_text(TABLE + "".join(map(PART.format, names)))
    for name in names:
        (tmp_path / f"tests/test_{name}.py").write_text(TEST.format(name, "test_it"))

    def run(*arguments, **statements):
        (tmp_path / "ran").write_text("")
        process = subprocess.run(
            ["tests/run", *arguments], cwd=tmp_path, env={"PATH": os.environ["PATH"], **statements},
            stdout=subprocess.PIPE, text=True, start_new_session=True,
        )
        print(process.stdout)
        return process.returncode, (tmp_path / "ran").read_text().split(), process.stdout

    return run


def test_it_shows_suites_times_and_what_it_left_out(run):
    status, ran, output = run()

    assert (status, ran) == (0, ["default"])
    assert re.search(r"100% +default +passed +\d+ s\n", output)
    assert re.search(r"slowest tests:\n +\d+ s +default it\n", output)
    assert re.search(r"\.ci/run.*\n +second .*\n.*tests/run nightly.*\n +third ", output)
    assert output.endswith("\n1 passed, 0 failed, 0 skipped\n")


def test_a_file_after_an_option_is_not_ignored(run):
    assert run("-v", "tests/test_third.py")[:2] == (1, [])


def test_all_resumes_after_an_interruption_and_a_failure(run):
    assert run("all", second="os.killpg(0, 2)")[:2] == (130, ["default", "second"])
    assert run("all", second="assert False")[:2] == (1, ["second", "third"])

    # Other runs do not use what has passed, and only their failures change it.
    assert run("ci")[:2] == (0, ["default", "second"])
    assert run("second", "tests/test_third.py", third="assert False")[:2] == (1, ["third"])

    status, ran, output = run("all")
    assert (status, ran) == (0, ["second", "third"])
    assert output.endswith("\n3 passed, 0 failed, 0 skipped\n")

    assert run("all")[:2] == (0, ["default", "second", "third"])


def test_an_interruption_stops_the_build_of_a_later_part(run, tmp_path):
    with open(tmp_path / "tests/parts.ini", "a") as table:
        table.write("[tsan]\nabout = threads\nsanitizer = thread\n")
    (tmp_path / "build/tsan").mkdir()
    (tmp_path / "build/tsan/Makefile").write_text("built-sources:\n\techo >../started; sleep 900\n")
    os.mkfifo(tmp_path / "build/started")

    interrupt = "open('build/started').read(); os.killpg(0, 2)"
    assert run("ci", "tsan", second=interrupt)[:2] == (130, ["default", "second"])

    # The build holds this lock for as long as any of its processes runs.
    subprocess.run(["flock", "-w", "60", tmp_path / "build/results.lock", "true"], check=True)
