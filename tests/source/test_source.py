# SPDX-License-Identifier: Apache-2.0
"""Checks of the source, the documents and the tarball."""

import graphlib
import os
import re
import subprocess

import pytest

from fixture.environment import BUILD, SOURCE


@pytest.mark.parametrize("script", ["dependencies", "libraft-internals", "type-names"])
def test_structure(run_suite, script):
    run_suite(f"tests/source/{script}")


def symbols(source, option):
    """The global symbols that nm lists with `option` for the object file of `source`."""
    command = ["nm", "--extern-only", "--just-symbols", option, BUILD / source.with_suffix(".o")]
    return subprocess.check_output(command, text=True).split()


def test_the_files_of_the_store_do_not_call_each_other_in_a_cycle():
    """The includes cannot show this, because the parts implement the same public headers."""
    sources = [path.relative_to(SOURCE) for path in SOURCE.glob("server/store/*/*.c")]
    definers = {name: source for source in sources for name in symbols(source, "--defined-only")}
    callees = {
        source: {definers[name] for name in symbols(source, "--undefined-only") if name in definers}
        for source in sources
    }

    assert any(callees.values())
    graphlib.TopologicalSorter(callees).prepare()  # raises an error that lists a cycle


def test_the_client_library_neither_prints_nor_exits():
    """The table of dependencies keeps it from the command line's options."""
    command = ["nm", "--undefined-only", "--just-symbols", BUILD / "libclient/libkmclient.a"]
    used = subprocess.check_output(command, text=True).split()
    forbidden = r"_?exit|getenv|std(out|err)|puts|(__)?printf(_chk)?|km_(log|print|result|wait).*"

    assert "km_client_try_call" in used
    assert [name for name in used if re.fullmatch(forbidden, name)] == []


def test_every_template_for_an_hsm_passes_through_the_quirks():
    call = re.compile(r"f->C_(CreateObject|GenerateKey|GenerateKeyPair|DeriveKey|UnwrapKey)\(")
    callers = {path.name for path in SOURCE.glob("server/**/*.c") if call.search(path.read_text())}
    assert callers == {"template.c", "proxy_child.c", "refusal_probe.c"}


def product_files_with(pattern):
    tops = "common", "module", "server", "libclient", "cli", "agent", "console"
    paths = (path for top in tops for path in SOURCE.glob(f"{top}/**/*.c"))
    return {str(path.relative_to(SOURCE)) for path in paths if re.search(pattern, path.read_text())}


def test_certificates_and_keys_from_outside_are_decoded_in_one_place():
    """See docs/internals/input.md."""
    without_keys = "ECDSA_SIG|X509_VAL|X509_ALGOR|PKCS8_PRIV_KEY_INFO"
    der = rf"\b(d2i_(?!{without_keys})|ASN1_item_d2i|EVP_PKCS82PKEY|OSSL_DECODER_from)\w*\("
    pem = r"\bPEM_read_(?!bio\()\w+\("

    # These decode only files that their own user has named, as does all use of PEM in cli/.
    for_own_files = {
        "cli/audit/signature.c",
        "cli/client/certificate.c",
        "cli/cluster/custodian.c",
        "cli/doctor/configuration.c",
        "cli/doctor/secrets.c",
        "cli/keys/key_bundle.c",
        "cli/keys/key_bundle_encrypted.c",
        "cli/keys/key_bundle_parts.c",
        "cli/keys/key_export.c",
        "common/crypto/ca_consent.c",
        "common/net/http_key.c",
        "common/program/client/context.c",
        "common/program/renewal/mirror_update.c",
        "common/program/renewal/pem_file.c",
        "common/program/renewal/workload.c",
        "common/wire/tls.c",
        "common/wire/tls_key.c",
        "server/backend/pkcs11/ceremony/attest.c",
        "server/recovery/restore.c",
    }

    decoders = product_files_with(der)
    decoders |= {path for path in product_files_with(pem) if not path.startswith("cli/")}
    assert decoders - for_own_files == {"common/wire/x509.c"}
    assert product_files_with(r"\bSSL_CTX_new\w*\(") == {"common/wire/handshake.c"}


def test_no_code_searches_a_message():
    """Add a field to struct km_error or to Reply instead."""
    search = r"\b(str(case)?str|strr?chr|strc?spn|strpbrk|strn(case)?cmp|memmem|sscanf|fnmatch)"
    arguments = r"""([^;{()"']|"[^"\n]*"|'.')*"""
    message = r"(\breason|\bmessage|\bremedy|[.>]problem)\b"
    assert not product_files_with(rf"{search}\({arguments}{message}")

    # Nor does any code look for the words of a log's prefix or of strerror.
    assert not product_files_with(r'"(error|warn): "|"[^"\n]*No such file')

    text = r"\b(message|reason|remedy)\b"
    in_page = rf"{text}\??\.(includes|indexOf|match|replace|split|startsWith|endsWith)"
    for script in SOURCE.glob("console/page/*.js"):
        assert not re.search(rf"{in_page}|\.(test|exec)\([\w.]*{text}", script.read_text())


def test_refusals_are_recognized_whatever_their_status():
    """Use cli_is_refusal."""
    assert not product_files_with(r"[=!]= CLI_REFUSED|case CLI_REFUSED")


def test_each_error_code_and_each_check_of_the_doctor_is_explained():
    page = (SOURCE / "docs/reference/errors.md").read_text()
    header = (SOURCE / "common/program/status.h").read_text()
    statuses = dict(re.findall(r"(CLI_\w+) = (\d+)", header))
    source = (SOURCE / "common/program/command/command.c").read_text()
    names = re.findall(r'\[(CLI_\w+)] = "(\w+)"', source)
    codes = {(code, statuses[name]) for name, code in names}
    checks = re.findall(r'{"([\w-]+)", doctor_', (SOURCE / "cli/doctor/doctor.c").read_text())

    assert codes and codes == set(re.findall(r"(?m)^### (\w+) \((\d+)\)$", page))
    assert checks and set(checks) == set(re.findall(r"(?m)^\| `([a-z-]+)` ", page))


def test_documents(run_suite):
    run_suite("docs/check")


@pytest.mark.checkout
def test_the_tarball_has_every_file(run_suite):
    run_suite("tests/source/dist-files")


def make(*arguments):
    environment = os.environ | {"MAKEFLAGS": ""}
    return subprocess.check_output(["make", "-sC", BUILD, *arguments], env=environment, text=True)


@pytest.mark.checkout
def test_git_ignores_what_is_built_and_nothing_else():
    make("Makefile")  # its messages must not be taken for files
    built = make("print-built-files").split()
    ignored = subprocess.check_output(["git", "check-ignore", *built], cwd=SOURCE, text=True)
    command = ["git", "ls-files", "--cached", "--ignored", "--exclude-from=.gitignore"]

    assert "keymootd" in built
    assert set(built) - set(ignored.split()) == set()
    assert subprocess.check_output(command, cwd=SOURCE, text=True) == ""


def test_the_installed_documents_have_their_samples(tmp_path):
    make("install-data", f"DESTDIR={tmp_path}")
    (documents,) = tmp_path.glob("**/doc/keymoot")
    text = "".join(page.read_text() for page in documents.glob("docs/*/*.md"))
    named = re.findall(r"/usr/share/doc/keymoot/([\w./-]*\w)", text)

    subprocess.run([SOURCE / "docs/check-links", documents], check=True)
    assert named and [path for path in named if not (documents / path).exists()] == []


@pytest.mark.minutes
@pytest.mark.parametrize("files", ["recent", "all"])
def test_lint(run_suite, files):
    run_suite("make", "-s", "-C", BUILD, "lint", env={"TIDY": files})


@pytest.mark.minutes
def test_distcheck(run_suite):
    run_suite("make", "-C", BUILD, f"-j{os.cpu_count()}", "distcheck")
