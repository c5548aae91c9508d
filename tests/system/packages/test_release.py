# SPDX-License-Identifier: Apache-2.0
"""contrib/build-release, in a repository of its own."""

import hashlib
import json
import shutil
import subprocess
import tarfile

import pytest

from fixture.environment import SOURCE

pytestmark = pytest.mark.program("git")

MODULE = "usr/lib/keymoot/keymoot-pkcs11.so"


def run(*command, cwd=None):
    return subprocess.check_output(command, cwd=cwd, text=True).strip()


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
        assert recorded["content"] == hashlib.sha256(package.read_bytes()).hexdigest()


@pytest.mark.minutes
@pytest.mark.root
def test_one_command_builds_a_release(tmp_path):
    tree, release = tmp_path / "tree", tmp_path / "release"
    run(SOURCE / "tests/support/copy-tree", tree)
    commit = commit_all(tree)
    run(tree / "contrib/build-release", release)

    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=release).splitlines()
    assert len(checked) == len(list(release.iterdir())) - 1 == 6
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
