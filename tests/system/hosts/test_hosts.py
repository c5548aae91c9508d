# SPDX-License-Identifier: Apache-2.0
"""Real applications with their keys in a cluster. Most need root to switch to their own users."""

import pytest

pytestmark = pytest.mark.no_sanitizer


def application(name, *programs, marks=()):
    """`name` is an argument of the script `run` in this directory."""
    return pytest.param(name, marks=[pytest.mark.root, pytest.mark.program(*programs), *marks])


LUKS = application("luks", "cryptsetup", "systemd-cryptenroll", marks=[pytest.mark.namespaces])
WITH_HSMS = [
    LUKS,
    application("dns", "pdns_server", "named", "delv", marks=[pytest.mark.minutes]),
    application("nginx-rotation", "nginx", marks=[pytest.mark.minutes]),
    application("mariadb", "mariadbd", marks=[pytest.mark.minutes]),
]
APPLICATIONS = [
    LUKS,
    application("nginx-rotation", "nginx"),
    application("mariadb", "mariadbd"),
    pytest.param("nginx", marks=[pytest.mark.program("nginx"), pytest.mark.regression]),
    application("nginx-variants", "nginx"),
    application("dns", "pdns_server", "named", "delv"),
    application("apache", "apache2"),
    application("postgresql", "pg_lsclusters"),
    application("openssh", "sshd", "ssh-agent"),
    application("java", "java", "keytool"),
    application("code-signing", "jarsigner", "pdfsig", "modutil", "ssh-keygen"),
    application("gnutls", "gnutls-serv", "p11tool"),
    application("openssl", "openssl"),
    application("pkcs11-tool", "pkcs11-tool"),
    application("sops", "micromamba", marks=[pytest.mark.minutes, pytest.mark.conda]),
]


@pytest.mark.parametrize("name", APPLICATIONS)
def test_application(run_suite, name):
    run_suite("tests/system/hosts/run", name)


@pytest.mark.program("softhsm2-util")
@pytest.mark.parametrize("name", WITH_HSMS)
def test_application_with_hsms(run_suite, name):
    run_suite("tests/system/hosts/run", name, env={"cluster_hsms": "a b c"})


@pytest.mark.minutes
@pytest.mark.program("pdns_server", "named", "delv")
@pytest.mark.root
def test_bind_with_several_threads(run_suite):
    run_suite("tests/system/hosts/run", "dns", env={"bind_threads": 4})


@pytest.mark.program("nginx", "softhsm2-util")
@pytest.mark.root
def test_adopted_keys(run_suite):
    run_suite("tests/system/hosts/adopted")


@pytest.mark.minutes
@pytest.mark.program("curl", "softhsm2-util")
@pytest.mark.root
def test_barbican(run_suite):
    run_suite("tests/system/hosts/run", "barbican", env={"cluster_hsms": "a b c"})


@pytest.mark.minutes
@pytest.mark.namespaces
@pytest.mark.program("nginx", "pg_lsclusters", "sshd")
@pytest.mark.root
def test_soak(run_suite):
    run_suite("tests/system/hosts/soak")
