# SPDX-License-Identifier: Apache-2.0
"""Checks of the source, the documents and the tarball."""

import os
import re

import pytest

from fixture.environment import BUILD, SOURCE


@pytest.mark.parametrize("script", ["dependencies", "libraft-internals", "type-names"])
def test_structure(run_suite, script):
    run_suite(f"tests/source/{script}")


def test_every_template_for_an_hsm_passes_through_the_quirks():
    call = re.compile(r"f->C_(CreateObject|GenerateKey|GenerateKeyPair|DeriveKey|UnwrapKey)\(")
    callers = {path.name for path in SOURCE.glob("server/**/*.c") if call.search(path.read_text())}
    assert callers == {"template.c", "proxy_child.c", "refusal_probe.c"}


def test_documents(run_suite):
    run_suite("docs/check")


@pytest.mark.checkout
def test_the_tarball_has_every_file(run_suite):
    run_suite("tests/source/dist-files")


@pytest.mark.minutes
@pytest.mark.parametrize("files", ["recent", "all"])
def test_lint(run_suite, files):
    run_suite("make", "-s", "-C", BUILD, "lint", env={"TIDY": files})


@pytest.mark.minutes
def test_distcheck(run_suite):
    run_suite("make", "-C", BUILD, f"-j{os.cpu_count()}", "distcheck")
