# SPDX-License-Identifier: Apache-2.0
"""The Dockerfile, with buildah. A root from debootstrap, with GCC 16, stands for GCC's image."""

import functools
import json
import subprocess
import tempfile
from pathlib import Path

import pytest

import test_images
from fixture.container import Image
from fixture.environment import BUILD, SOURCE

pytestmark = [
    pytest.mark.minutes,
    pytest.mark.conda,
    pytest.mark.namespaces,
    pytest.mark.program("buildah", "debootstrap", "umoci", "crun"),
    pytest.mark.xdist_group("dockerfile"),
]

BASE = "/var/tmp/keymoot-base-trixie"
CREATE_BASE = '. tests/support/debian-root.sh && debian_root_create "$0" 1 trixie ca-certificates'

# These work where containers cannot be nested.
ISOLATION = ["--isolation", "chroot"]


class Builder:
    def __init__(self, directory):
        self.directory = directory

    def buildah(self, *arguments, launcher=()):
        storage = ["--root", self.directory / "storage", "--runroot", self.directory / "run"]

        # No mount or process outlives these namespaces.
        command = [*launcher, "unshare", "--mount", "--pid", "--mount-proc", "--kill-child"]
        command += ["buildah", *storage, "--storage-driver", "overlay", *arguments]
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout[-3000:] + result.stderr[-3000:]
        return result.stdout.strip()

    def create_base(self):
        subprocess.check_call(["bash", "-c", CREATE_BASE, BASE], cwd=SOURCE)
        if not Path(f"{BASE}-1/usr/local/bin/cc").exists():
            subprocess.check_call([SOURCE / "contrib/install-gcc", f"{BASE}-1"])

        container = self.buildah("from", "scratch")
        self.buildah("add", container, f"{BASE}-1", "/")
        self.buildah("config", "--env", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", container)
        self.buildah("commit", "--rm", container, "base")

    def build(self, name, *options):
        arguments = ["--build-arg", "BASE=localhost/base", "--build-arg", "CFLAGS=-O0"]
        self.buildah("build", "--layers", *ISOLATION, *arguments, *options, "-t", name, SOURCE)

    @functools.cache
    def image(self, name):
        self.build(name, "--target", name)
        layout = self.directory / "layout"
        self.buildah("push", name, f"oci:{layout}:{name}")
        return Image(layout, name)


@pytest.fixture(scope="module")
def builder():
    with tempfile.TemporaryDirectory(prefix="keymoot-test.", dir="/var/tmp") as directory:
        builder = Builder(Path(directory))
        builder.create_base()
        yield builder


def test_the_default_image_runs_the_quickstart(builder):
    builder.build("keymoot")
    command = json.loads(builder.buildah("inspect", "keymoot"))["OCIv1"]["config"]["Cmd"]
    container = builder.buildah("from", "keymoot")

    # A container has its own loopback, so the quickstart's ports are free.
    network = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    output = builder.buildah("run", *ISOLATION, container, *command, launcher=network)
    assert output.count("Verified OK") == 4
    assert "All three servers are in service" in output


def test_the_small_images_match_those_of_build_images(builder):
    layout = builder.directory / "expected" / "layout"
    subprocess.check_call([SOURCE / "contrib/build-images", "--from", BUILD, layout])

    for target in "server", "tools":
        actual, expected = builder.image(target), Image(layout, f"keymoot-{target}")
        for field in "args", "env", "cwd", "user":
            assert actual.process[field] == expected.process[field]

    # Docker gives a new volume the owner and the mode of these directories.
    root = builder.image("server").bundle / "rootfs"
    for volume in root / "var/lib/keymoot", root / "etc/keymoot/servers":
        assert (volume.stat().st_uid, volume.stat().st_mode & 0o777) == (65532, 0o700)


class Server(test_images.Server):
    # Only contrib/build-images can add a library.
    test_the_server_uses_an_added_hsm_library = None

    @pytest.fixture(autouse=True)
    def build_image(self, builder):
        self.built = builder.image("server")

    def image(self):
        return self.built
