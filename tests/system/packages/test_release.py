# SPDX-License-Identifier: Apache-2.0
"""contrib/build-release, in a repository of its own."""

import hashlib
import json
import os
import shutil
import subprocess
import tarfile
import time

import pytest

from fixture.environment import SOURCE

pytestmark = pytest.mark.program("git")

MODULE = "usr/lib/keymoot/keymoot-pkcs11.so"
MAINTAINER = {"DEBFULLNAME": "A Tester", "DEBEMAIL": "test@example.org"}


def run(*command, **options):
    return subprocess.check_output(command, text=True, **options).strip()


def sha256(path):
    return hashlib.sha256(path.read_bytes()).hexdigest()


def commit_all(tree):
    git = ["git", "-C", tree, "-c", "user.name=Test", "-c", "user.email=test@example.org"]
    run(*git, "init", "--quiet")
    run(*git, "add", "--force", ".")
    run(*git, "commit", "--quiet", "--no-gpg-sign", "--message", "Release")
    return run(*git, "rev-parse", "HEAD")


def test_a_release_needs_a_clean_checkout_and_a_new_directory(tmp_path):
    (tmp_path / "contrib").mkdir()
    command = shutil.copy(SOURCE / "contrib/build-release", tmp_path / "contrib")

    def refusal(*arguments):
        result = subprocess.run([command, *arguments], capture_output=True, text=True)
        assert result.returncode == 1
        return result.stderr

    assert "is not a Git checkout" in refusal()

    commit_all(tmp_path)
    assert "exists; remove it" in refusal(tmp_path / "contrib")

    (tmp_path / "forgotten.c").touch()
    assert "changes that the release would lack" in refusal()


def check_bill_of_materials(release, commit, module):
    bill = json.loads(next(release.glob("*.cdx.json")).read_text())
    components = {each["bom-ref"]: each for each in bill["components"]}
    contents = {
        each["ref"]: {components[ref]["name"]: components[ref] for ref in each["dependsOn"]}
        for each in bill["dependencies"]
    }

    assert len(components) == len(bill["components"])
    assert bill["metadata"]["component"]["properties"][0]["value"] == commit
    assert {"glibc", "nng", "openssl", "raft"} <= contents["image/keymoot-server"].keys()

    openssl = contents["keymoot-pkcs11"]["openssl"]
    assert b"\0%s\0" % openssl["version"].split("-")[0].encode() in module
    assert "statically" in openssl["description"]

    for package in release.glob("*.deb"):
        (recorded,) = components[package.name.split("_")[0]]["hashes"]
        assert recorded["content"] == sha256(package)

    assert {"nng", "openssl", "raft"} <= contents["tarball"].keys()
    assert "glibc" not in contents["tarball"]
    (recorded,) = components["tarball"]["hashes"]
    assert recorded["content"] == sha256(release / components["tarball"]["name"])


def check_package_fields(package, version, commit_time):
    def field(name):
        return run("dpkg-deb", "--field", package, name)

    assert field("Maintainer") == "A Tester <test@example.org>"

    start, openssl = field("Version").split("+ssl")
    assert start.startswith(version.replace("-", "~") + "+deb")
    assert start.endswith(time.strftime("%Y%m%d.%H%M%S", time.gmtime(commit_time)))
    assert f"openssl (= {openssl.replace('+', '-', 1)})" in field("Static-Built-Using")


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    """Returns a repository, and the directory of the release that was built from it."""
    directory = tmp_path_factory.mktemp("release")
    tree, release = directory / "tree", directory / "release"

    run(SOURCE / "tests/support/copy-tree", tree)
    commit_all(tree)
    run(tree / "contrib/build-release", release, env=os.environ | MAINTAINER, umask=0o002)
    return tree, release


@pytest.mark.minutes
@pytest.mark.root
def test_one_command_builds_a_release(built, tmp_path):
    tree, release = built
    commit, commit_time = run("git", "-C", tree, "log", "-1", "--format=%H %ct").split()

    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=release).splitlines()
    assert len(checked) == len(list(release.iterdir())) - 1 == 7
    assert run("git", "-C", tree, "tag") == run("git", "-C", tree, "status", "--short") == ""

    with tarfile.open(next(release.glob("*.tar.xz"))) as tarball:
        distributed = {name.partition("/")[2] for name in tarball.getnames()}
    assert set(run("git", "-C", tree, "ls-files").splitlines()) - distributed == set()

    run("tar", "-xf", next(release.glob("*-images.tar")), "--one-top-level=images", cwd=tmp_path)
    for image, program in ("keymoot-server", "/usr/sbin/keymootd"), ("keymoot-tools", "keymoot"):
        run("umoci", "raw", "unpack", "--image", f"images:{image}", image, cwd=tmp_path)
        assert "keymoot" in run("chroot", tmp_path / image, program, "--version")

    run("dpkg-deb", "--extract", next(release.glob("keymoot-pkcs11_*")), tmp_path / "package")
    module = (tmp_path / "package" / MODULE).read_bytes()
    assert module == (tmp_path / "keymoot-tools" / MODULE).read_bytes()
    check_bill_of_materials(release, commit, module)

    (binary,) = release.glob("*-linux-*.tar.gz")
    run("tar", "-xf", binary, "--one-top-level=binary", "--strip-components=1", cwd=tmp_path)
    assert module == (tmp_path / "binary" / MODULE.removeprefix("usr/")).read_bytes()

    version = run(tmp_path / "binary/bin/keymoot", "--version").split()[1]
    assert (release / f"keymoot-{version}.tar.xz").exists()
    check_package_fields(next(release.glob("keymoot-pkcs11_*")), version, int(commit_time))


@pytest.mark.minutes
@pytest.mark.root
def test_a_later_build_in_another_directory_is_identical(built, tmp_path):
    tree, first = built
    clone, second = tmp_path / "another/clone", tmp_path / "second"
    run("git", "clone", "--quiet", tree, clone, umask=0o077)

    # This time, the same maintainer comes from Git's configuration.
    run("git", "-C", clone, "config", "user.name", MAINTAINER["DEBFULLNAME"])
    run("git", "-C", clone, "config", "user.email", MAINTAINER["DEBEMAIL"])
    environment = {name: value for name, value in os.environ.items() if name not in MAINTAINER}
    environment |= {"TZ": "EAST-13", "LC_ALL": "C"}
    run(clone / "contrib/build-release", second, env=environment, umask=0o077)

    def checksums(release):
        return {path.name: sha256(path) for path in release.iterdir()}

    assert checksums(second) == checksums(first)
