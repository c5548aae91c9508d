# SPDX-License-Identifier: Apache-2.0
"""contrib/quickstart, and the README's example that continues from it."""

import contextlib
import json
import os
import re
import shutil
import signal
import tempfile
import urllib.request
from pathlib import Path

import pytest

from fixture.environment import BUILD, SERVER_PROGRAMS, SOURCE, TIMEOUT_S
from fixture.quickstart import Quickstart

# pkcs11-tool cannot load a module that was built with a sanitizer.
pytestmark = [pytest.mark.no_sanitizer, pytest.mark.program("pkcs11-tool", "softhsm2-util")]

NOBODY = 65534
WITH_HSM = ("--hsm", "softhsm")


@pytest.fixture
def quickstart():
    with contextlib.closing(Quickstart()) as instance:
        yield instance


def servers_of(quickstart):
    """The pids of the network processes that run with one of its server.conf files."""
    pattern = re.compile(rb"--config\0%s/./server" % bytes(quickstart.directory))
    pids = set()
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            is_monitor = path.with_name("comm").read_text() == "keymoot-monitor\n"
            if pattern.search(path.read_bytes()) and not is_monitor:
                pids.add(int(path.parent.name))
    return pids


def assert_has_three_voters(quickstart, hsm="none"):
    status = json.loads(quickstart.shell("keymoot cluster status --json --config operator.conf"))
    found = [(server["name"], server["role"], server["hsm"]) for server in status["servers"]]
    assert found == [(name, "voter", hsm) for name in "abc"]


def back_ends(quickstart):
    keys = json.loads(quickstart.shell("keymoot key list --json --config officer.conf"))["keys"]
    return {key["backend"] for key in keys if key["class"] != "public"}


def interrupt(quickstart, pattern, *options):
    """Kills the script and the command that it is running, once its output matches."""
    output = ""
    with quickstart.spawn(*options) as process:
        for line in process.stdout:
            output += line
            if re.search(pattern, output, re.DOTALL):
                os.killpg(process.pid, signal.SIGKILL)
                return
    pytest.fail(f"the quickstart did not print '{pattern}':\n{output}")


def readme_example(scratch):
    """The commands of the section "Example". They write to `scratch` instead of /tmp."""
    section = (SOURCE / "README.md").read_text().split("\n## Example\n")[1].split("\n## ")[0]
    commands = "".join(re.findall(r"(?m)^    (.*\n)", section))
    return commands.replace("/tmp/", f"{scratch}/").replace("$PWD/build", "$KEYMOOT_BUILD")


def assert_is_short(output):
    """Of 50 lines, this leaves 6 for installing and building. No command's output is among them."""
    assert len(output.splitlines()) <= 44
    assert not re.search(r"\$ |keymootd --config|invitation", output)


def test_it_signs_through_a_leaders_death_and_the_readme_example_follows(quickstart, tmp_path):
    output = quickstart.run()

    before, after = output.split("Killing the leader")
    assert before.count("openssl: Verified OK") == after.count("openssl: Verified OK") == 2
    assert re.search("Server [abc] is the new leader", after)
    assert_is_short(output)
    assert_has_three_voters(quickstart)
    assert back_ends(quickstart) == {"builtin"}

    output = quickstart.shell(readme_example(tmp_path) * 2, SOURCE)
    assert output.count("Verified OK") == 2

    assert quickstart.attempt("clean", "--help")[0] == 2
    assert quickstart.directory.exists()

    (quickstart.directory / "pin").write_text("a wrong PIN")
    status, output = quickstart.attempt()
    assert status == 1
    assert re.search(r"(?s)CKR_PIN_INCORRECT.*this command failed: pkcs11-tool .* --sign", output)


def test_a_second_run_leaves_the_directory_of_the_first_alone(quickstart):
    with quickstart.spawn() as first:
        try:
            next(line for line in first.stdout if "Starting three servers" in line)
            os.killpg(first.pid, signal.SIGSTOP)
            status, output = quickstart.attempt()
        finally:
            os.killpg(first.pid, signal.SIGKILL)

    assert status == 1
    assert "another quickstart is using" in output


def test_it_shows_the_documented_commands_and_its_subcommands_work(quickstart):
    output = quickstart.run("--verbose")

    assert re.findall(r"\$ keymoot (cluster \w+|identity \w+|enroll|token \w+)", output) == [
        "cluster create",
        *("cluster invite", "cluster join") * 2,
        *("identity invite", "enroll", "token create"),
    ]
    assert (quickstart.directory / "pin").read_text().strip() not in output

    names = re.findall(r"(?m)^export KEYMOOT_(\w+)=.", quickstart.run("env"))
    assert names == ["CONF", "MODULE", "TOKEN", "PIN", "PIN_FILE", "SO_PIN", "DATA", "CONTEXT_DIR"]
    quickstart.shell(
        'pkcs11-tool --module "$KEYMOOT_MODULE" --token-label "$KEYMOOT_TOKEN" --session-rw '
        '--login --login-type so --so-pin "$KEYMOOT_SO_PIN" --list-objects'
    )

    with quickstart.spawn("console") as console:
        try:
            url = next(filter(None, (re.search(r"http://\S+", line) for line in console.stdout)))[0]
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            assert b"keymoot" in opener.open(url, timeout=TIMEOUT_S).read()
        finally:
            console.terminate()

    # This drill needs the paths of the CA, the certificates, the pid files and the configurations.
    limits = ["--use-ms", "60000", "--change-ms", "60000", "--seconds", "10"]
    assert "expire-cert: passed" in quickstart.run(
        "drill", "run", "expire-cert", "--server", "b", "--yes", *limits
    )

    quickstart.run("stop")
    assert servers_of(quickstart) == set()
    quickstart.run("start", "b")
    assert servers_of(quickstart) == {quickstart.pid("b")}
    quickstart.run("start")
    assert servers_of(quickstart) == {quickstart.pid(name) for name in "abc"}

    quickstart.run("clean")
    assert servers_of(quickstart) == set()
    assert not quickstart.directory.exists()


def test_with_hsms_it_continues_after_interruptions(quickstart):
    interrupt(quickstart, "Set up server b", "--verbose", *WITH_HSM)
    interrupt(quickstart, "is unavailable.*signed with", *WITH_HSM)

    # The second run has created the keys, and the third must keep them.
    public_key = quickstart.shell("keymoot key public ec")
    quickstart.run(*WITH_HSM)
    assert quickstart.shell("keymoot key public ec") == public_key
    assert_has_three_voters(quickstart, hsm="up")
    assert back_ends(quickstart) == {"hsm"}

    status, output = quickstart.attempt()
    assert status == 1 and "add --hsm softhsm" in output


@pytest.mark.root
def test_an_ordinary_user_needs_only_the_script_and_the_programs():
    with tempfile.TemporaryDirectory(prefix="keymoot-test.") as directory:
        copy = Path(directory)
        copy.chmod(0o755)
        for root, name in [
            *((SOURCE, name) for name in ("README.md", "contrib/quickstart")),
            *((BUILD, name) for name in ("keymoot", *SERVER_PROGRAMS)),
            (BUILD, ".libs/keymoot-pkcs11.so"),
        ]:
            (copy / name).parent.mkdir(exist_ok=True)
            (copy / name).parent.chmod(0o755)
            shutil.copyfile(root / name, copy / name)
            (copy / name).chmod(0o755)

        user = {"user": NOBODY, "group": NOBODY, "extra_groups": [], "umask": 0o002}
        with contextlib.closing(Quickstart(copy, copy, **user)) as quickstart:
            os.chown(quickstart.parent, NOBODY, NOBODY)
            assert_is_short(quickstart.run(*WITH_HSM))
            assert_has_three_voters(quickstart, hsm="up")
            assert list(quickstart.parent.iterdir()) == [quickstart.directory]


def test_it_leaves_a_directory_that_it_did_not_create(quickstart):
    quickstart.directory.mkdir()
    (quickstart.directory / "notes").write_text("important")

    for arguments in ([], ["clean"]):
        status, output = quickstart.attempt(*arguments)
        assert status == 1 and "was not created by this script" in output
        assert os.listdir(quickstart.directory) == ["notes"]
