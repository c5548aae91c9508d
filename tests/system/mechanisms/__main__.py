# SPDX-License-Identifier: Apache-2.0
"""Starts a server with SoftHSMv2 and tests what its tokens list. See the script `run`."""

import argparse
import contextlib
import os
import re
import signal
import sys
import time

from fixture import ck
from fixture.cluster import Cluster
from fixture.environment import SOURCE
from fixture.hsm_objects import Hsm, adopt

from . import cryptoki, keys, softhsm
from .cases import CASES, ENCODING_FLAGS, MULTI_PART_CASES, Cases
from .keys import PROTECTED
from .subject import Comparison, Subject
from .table import find_row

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

SLOW_MECHANISMS = "RSA_PKCS_KEY_PAIR_GEN|SLH_DSA"

# Secret keys to import besides those of the listed sizes.
SECRETS = [
    *[("GENERIC_SECRET", length) for length in (1, 20, 33, 63, 65, 100, 512)],
    *[("AES", length) for length in (16, 24, 32)],
    *[("SHA_1_HMAC", 20), ("SHA3_256_HMAC", 32), ("AES_XTS", 64), ("CHACHA20", 32), ("HKDF", 32)],
]


def start(stack, mode):
    cluster = Cluster(1)
    stack.callback(cluster.close)
    hsm_settings = f"min_hsms = 1\n{HSM_SETTINGS[mode]}"
    cluster.configure(True, {}, "", hsm_settings)
    cluster.start()
    cluster.apply_policy(POLICY)
    for label in ("plain", "shared"):
        cluster.new_token(label)

    log = cluster.directory / "module.log"
    config = cluster.directory / "client.conf"
    settings = f"log = {log}\nlog_level = debug\n"
    settings += "timeout_ms = 120000\nattempt_timeout_ms = 60000\n"
    config.write_text(settings + config.read_text())
    os.environ["KEYMOOT_CONF"] = str(config)
    cryptoki.call("Initialize", None)
    stack.callback(cryptoki.call, "Finalize", None)

    log.touch()
    return cluster, stack.enter_context(log.open())


def open_subjects(options):
    unsupported = softhsm.UNSUPPORTED_TYPES + ([] if options.mode == "native" else ["EC_EDWARDS"])
    falls_back = options.mode == "fallback"

    # An HSM in native mode has no session keys. Wrap mode already compares both kinds of object.
    if options.mode != "wrap":
        kinds = [True]
    else:
        kinds = [True, False] if options.slow else [False]

    builtin = [Subject("plain", "builtin", is_token) for is_token in kinds]
    hsm = [Subject("shared", "hsm", is_token, unsupported, falls_back) for is_token in kinds]
    return builtin + hsm


def adopt_edwards_keys(cluster, subjects):
    """In wrap mode, this is the only way to get keys for the listed CKM_EDDSA."""
    for key in (keys.curve("Ed25519"), keys.curve("Ed448")):
        label = {"LABEL": key.name.encode(), "ID": key.name.encode()}
        Hsm(cluster.servers[0]).create(**key.template() | PROTECTED | label)
        Hsm(cluster.servers[0]).create(**key.template(is_public=True) | label)
        adopt(cluster, "--label", key.name)
        for subject in subjects:
            if subject.backend == "hsm":
                subject.use_adopted(key)


def keys_to_try(name, listings, is_slow):
    """Yields each key with its listed size, or with None if the list cannot express that."""
    row, key_types = find_row(name)
    sizes = {low for low, _, _ in listings} | {high for _, high, _ in listings if is_slow}

    if not key_types:
        yield None, None
    for key_type in key_types:
        for size in sorted(sizes):
            of_size = keys.of_size(key_type, size * row.bits_per_size // 8)
            assert of_size, f"there is no key of the listed size {size}"
            yield from ((key, size) for key in of_size[: None if is_slow else 1])

    if name.startswith("ECDH"):
        for curve in ["brainpoolP512r1", "X25519", "X448"]:
            yield keys.curve(curve), None


def test_mechanism(comparison, name, options):
    listings = [subject.listed[name] for subject in comparison.subjects if name in subject.listed]
    for _, _, listed in listings:
        untested = listed & ~ENCODING_FLAGS
        for flags, _ in CASES + MULTI_PART_CASES:
            if listed & flags == flags:
                untested &= ~flags
        assert not untested, f"cases.py has no cases for its flags {untested:#x}"

    row, _ = find_row(name)
    for key, size in keys_to_try(name, listings, options.slow):
        plan = row.plan(name, key)
        for flags, run in CASES + (MULTI_PART_CASES if options.slow else []):
            subjects = [s for s in comparison.subjects if s.lists(name, flags, size)]
            if subjects and subjects[0] is not comparison.reference:
                raise AssertionError(f"only {subjects[0].name} have flags {flags:#x}, size {size}")
            if subjects:
                run(Cases(comparison, subjects, name, key, plan))


def test_import(comparison, name, options):
    if options.slow:
        pairs = [keys.rsa(2048), keys.rsa(4096), *[keys.curve(row[2]) for row in keys.CURVES]]
    else:
        pairs = [keys.curve(curve) for curve in ("prime256v1", "Ed25519", "X25519")]

    for key in pairs:
        Cases(comparison, comparison.subjects, name, key, None).import_pair()
    for row in SECRETS:
        Cases(comparison, comparison.subjects, name, keys.secret(*row), None).import_secret()


def documented_mechanisms():
    """Maps each mechanism in docs/mechanisms.md to whether it needs OpenSSL 3.5."""
    names = cryptoki.names("CKM_")
    text = (SOURCE / "docs/mechanisms.md").read_text()
    rows = re.findall(r"^\| (CKM_\w+) .*\| ([\d, ]+) \|$", text, re.MULTILINE)
    assert rows, "docs/mechanisms.md has no table of mechanisms"
    return {names[getattr(ck, name)]: debian == "13" for name, debian in rows}


def test_not_listed(comparison, name, options):
    raise AssertionError("it is in docs/mechanisms.md, but no token lists it")


def select_tests(subjects, options):
    """Returns the tests to run by name, and the names of the skipped ones by reason."""
    documented = documented_mechanisms()
    has_openssl_3_5 = any(documented.get(name) for name in subjects[0].listed)

    tests = {"list": softhsm.test_list, "import": test_import}
    if options.mode == "wrap":
        tests["refusals"] = softhsm.test_refusals
    tests |= dict.fromkeys(documented, test_not_listed)
    tests |= {name: test_mechanism for subject in subjects for name in subject.listed}

    def reason_to_skip(name):
        if documented.get(name) and not has_openssl_3_5:
            return "the server lacks OpenSSL 3.5"
        if re.search(SLOW_MECHANISMS, name) and not options.slow:
            return "slow; use --slow"
        if "SLH_DSA" in name and options.mode != "wrap":
            return "slow and not in the HSM; use --mode wrap"
        return None

    selected, skipped = {}, {}
    for name in filter(re.compile(options.pattern).search, tests):
        if reason := reason_to_skip(name):
            skipped.setdefault(reason, []).append(name)
        else:
            selected[name] = tests[name]
    return selected, skipped


def run_test(test, name, subjects, log, options):
    comparison = Comparison(subjects, log)
    start_time = time.monotonic()
    try:
        test(comparison, name, options)
    except (AssertionError, cryptoki.Refused) as error:
        comparison.failures.append(str(error))

    if not comparison.count and not comparison.failures:
        comparison.failures.append("no case applies to it")

    status = "FAIL" if comparison.failures else "PASS"
    print(f"{status} {name} ({comparison.count} cases, {time.monotonic() - start_time:.1f} s)")
    print("".join(f"    {failure}\n" for failure in comparison.failures), end="", flush=True)
    return comparison


def main():
    parser = argparse.ArgumentParser(prog="tests/system/mechanisms/run")
    parser.add_argument("--slow", action="store_true")
    parser.add_argument("--mode", choices=HSM_SETTINGS, default="wrap")
    parser.add_argument("pattern", nargs="?", default="")
    options = parser.parse_args()

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.pop("LD_PRELOAD", None)
    os.environ["ASAN_OPTIONS"] = os.environ.get("SERVER_ASAN_OPTIONS", "")

    with contextlib.ExitStack() as stack:
        cluster, log = start(stack, options.mode)
        subjects = open_subjects(options)
        if options.mode == "wrap":
            adopt_edwards_keys(cluster, subjects)

        tests, skipped = select_tests(subjects, options)
        results = [run_test(test, name, subjects, log, options) for name, test in tests.items()]

    for reason, names in skipped.items():
        print(f"SKIP ({reason}): {' '.join(names)}")
    if not options.slow:
        kinds = "token objects, " if options.mode == "wrap" else ""
        print(f"SKIP (slow; use --slow): {kinds}multi-part functions, all but the smallest keys")

    count = sum(result.count for result in results)
    failures = sum(len(result.failures) for result in results)
    print(f"{len(results)} tests, {count} cases, {failures} failed")
    sys.exit(1 if failures or not count else 0)


if __name__ == "__main__":
    main()
