# SPDX-License-Identifier: Apache-2.0
"""The systems that contrib/install-deps accepts. The group's packages are already installed."""

import subprocess

import pytest

from fixture.environment import SOURCE

SYSTEMS = {
    "ID=debian": True,
    "ID=ubuntu ID_LIKE=debian": True,
    'ID=linuxmint ID_LIKE="ubuntu debian"': True,
    "ID=elementary ID_LIKE=ubuntu": True,
    'ID=rocky ID_LIKE="rhel centos fedora"': False,
    "ID=alpine": False,
    "": False,
}


@pytest.mark.namespaces
@pytest.mark.program("softhsm2-util")
@pytest.mark.parametrize("release", SYSTEMS)
def test_only_debian_and_its_derivatives_are_accepted(tmp_path, release):
    (tmp_path / "os-release").write_text(release + "\n")
    script = 'mount --bind "$0/os-release" /etc/os-release && contrib/install-deps softhsm'
    command = ["unshare", "--mount", "sh", "-c", script, tmp_path]
    result = subprocess.run(command, cwd=SOURCE, capture_output=True, text=True)

    assert (result.returncode == 0) == SYSTEMS[release], result.stderr
    assert SYSTEMS[release] or "the Dockerfile or the binary tarball" in result.stderr
