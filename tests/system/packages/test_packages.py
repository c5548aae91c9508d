# SPDX-License-Identifier: Apache-2.0
"""The Debian packages: lintian, and installation, units, upgrade and purge under systemd."""

import pytest


@pytest.mark.minutes
@pytest.mark.namespaces
@pytest.mark.program("debootstrap", "systemd-nspawn")
@pytest.mark.parametrize("release", ["bookworm", "trixie"])
def test_packages(run_suite, release):
    run_suite("tests/system/packages/run", release)
