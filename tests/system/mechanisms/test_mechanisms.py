# SPDX-License-Identifier: Apache-2.0
"""Calls every mechanism for every listed flag, at the smallest and largest listed key size.

Each test compares the built-in back end with SoftHSMv2. The tests of one HSM mode share a server.
The basic cases use only one kind of object, single-part functions and the smallest keys.
"""

import contextlib
import functools
import itertools
import re

import pytest

from fixture import ck
from fixture.child import MODULE, Child
from fixture.cluster import Cluster
from fixture.cryptoki import names
from fixture.environment import LEAKING_HSM, SOURCE
from fixture.hsm_objects import Hsm, adopt

from .checks import EDWARDS_CURVES, Checks

HSM_SETTINGS = {
    "wrap": "mode = wrap",
    "native": "mode = native",
    "fallback": "unsupported = builtin",
}

# The rules of key separation have their own tests, and would forbid keys with all uses.
POLICY = """
format: 1
tokens:
  - {token: "*", separation: "off"}
  - {token: plain, backend: builtin}
algorithms: {allow: [default, sha1-signatures]}
rules:
  - {id: everything, who: anyone, allow: all}
"""

# All cases of the other mechanisms run by default.
COSTLY = "RSA|ECDSA|ECDH|^EC_KEY_PAIR_GEN$|_DSA|ML_KEM"

# Even the basic cases of these are costly.
VERY_COSTLY = "RSA_PKCS_KEY_PAIR_GEN|SLH_DSA"

# The HSM creates keys with these, so their basic cases run in the other modes too.
MODE_DEPENDENT = "OAEP|ECDH"


def documented_mechanisms():
    """Maps each mechanism in docs/reference/mechanisms.md to whether it needs OpenSSL 3.5."""
    known = names("CKM_")
    text = (SOURCE / "docs/reference/mechanisms.md").read_text()
    rows = re.findall(r"^\| (CKM_\w+) .*\| ([\d, ]+) \|$", text, re.MULTILINE)
    assert rows, "docs/reference/mechanisms.md has no table of mechanisms"
    return {known[getattr(ck, name)]: debian == "13" for name, debian in rows}


DOCUMENTED = documented_mechanisms()


def case(mode, name=None, needs_minutes=False):
    """The parameters of a test, with the marks that they imply."""
    marks = [pytest.mark.xdist_group(f"mechanisms-{mode}")]
    if needs_minutes:
        marks.append(pytest.mark.minutes)
    if name == "AES_KEY_WRAP_KWP":
        marks.append(pytest.mark.regression)
    if DOCUMENTED.get(name):
        marks.append(pytest.mark.openssl35)
    return pytest.param(*filter(None, [mode, name]), marks=marks)


def all_cases():
    for mode, name in itertools.product(HSM_SETTINGS, DOCUMENTED):
        # SoftHSMv2 has no SLH-DSA, so one mode is enough.
        if mode == "wrap" or "SLH_DSA" not in name:
            yield case(mode, name, needs_minutes=re.search(COSTLY, name))


def basic_cases():
    for mode, name in itertools.product(HSM_SETTINGS, DOCUMENTED):
        is_wanted = mode == "wrap" or re.search(MODE_DEPENDENT, name)
        if is_wanted and re.search(COSTLY, name) and not re.search(VERY_COSTLY, name):
            yield case(mode, name)


def start(stack, mode):
    """Starts a server, and returns the child process with its Checks."""
    cluster = stack.enter_context(contextlib.closing(Cluster(1)))
    cluster.configure(True, {}, "", f"min_hsms = 1\n{HSM_SETTINGS[mode]}")
    if mode == "native":  # SoftHSMv2 leaks the name of an Edwards curve
        cluster.servers[0].environment |= LEAKING_HSM
    cluster.start()
    cluster.apply_policy(POLICY)
    for label in ("plain", "shared"):
        cluster.new_token(label)

    log = cluster.directory / "module.log"
    log.touch()
    config = cluster.directory / "client.conf"
    settings = f"log = {log}\nlog_level = debug\n"
    settings += "timeout_ms = 120000\nattempt_timeout_ms = 60000\n"
    config.write_text(settings + config.read_text())

    child = Child(MODULE, {"KEYMOOT_CONF": str(config)}, Checks, mode, log)
    stack.callback(child.close)
    if mode == "wrap":
        adopt_edwards_keys(cluster, child)
    return child


def adopt_edwards_keys(cluster, child):
    """In wrap mode, this is the only way to get keys for the listed CKM_EDDSA."""
    for template in child.call("edwards_objects"):
        Hsm(cluster.servers[0]).create(**template)
    for name in EDWARDS_CURVES:
        adopt(cluster, name)
    child.call("use_adopted_keys")


@pytest.fixture(scope="module")
def children():
    """Returns the child process for a mode. It starts when a test first needs it."""
    with contextlib.ExitStack() as stack:
        yield functools.cache(lambda mode: start(stack, mode))


@pytest.fixture
def run(children, mode):
    """Calls a method of Checks. Only pytest's timeout applies."""
    return functools.partial(children(mode).call, timeout_s=None)


in_every_mode = pytest.mark.parametrize("mode", [case(mode) for mode in HSM_SETTINGS])


@in_every_mode
def test_every_listed_mechanism_is_documented(run):
    assert run("listed") <= set(DOCUMENTED)


@in_every_mode
def test_the_hsm_lists_the_required_mechanisms(run):
    run("required_mechanisms")


@in_every_mode
def test_basic_imports(run):
    run("imports", False)


@pytest.mark.minutes
@in_every_mode
def test_all_imports(run):
    run("imports", True)


@pytest.mark.parametrize("mode", [case("wrap")])
def test_refusals_name_a_remedy(run):
    run("refusals")


@pytest.mark.regression
@pytest.mark.parametrize("mode, name", list(basic_cases()))
def test_basic_cases(run, name):
    run("mechanism", name, False)


@pytest.mark.parametrize("mode, name", list(all_cases()))
def test_all_cases(run, name):
    run("mechanism", name, True)
