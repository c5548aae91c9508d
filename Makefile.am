# SPDX-License-Identifier: Apache-2.0
# One non-recursive Makefile; each directory lists what it builds in its own local.mk.
ACLOCAL_AMFLAGS = -I m4
AM_CPPFLAGS = -I$(top_builddir) -I$(top_srcdir)
AM_CFLAGS = $(HARDEN) $(SANITIZE) $(CRYPTO_CFLAGS) $(PROTOBUFC_CFLAGS) $(RAFT_CFLAGS)
AM_LDFLAGS = $(HARDEN_LDFLAGS) $(SANITIZE)

bin_PROGRAMS =
sbin_PROGRAMS =
noinst_LTLIBRARIES =
check_PROGRAMS =
check_LTLIBRARIES =
pkglib_LTLIBRARIES =
dist_check_SCRIPTS =
EXTRA_DIST = LICENSE
BUILT_SOURCES =
CLEANFILES =
MOSTLYCLEANFILES =
check_DATA =
TESTS =

.proto.pb-c.c:
	$(AM_V_GEN)$(PROTOC_C) -I$(srcdir) --c_out=. $(srcdir)/$*.proto
SUFFIXES = .proto .pb-c.c
%.pb-c.h: %.pb-c.c
	@test -f $@ || { rm -f $<; $(MAKE) $<; }

.PHONY: built-sources
built-sources: $(BUILT_SOURCES)

include common/local.mk
include module/local.mk
if TOOLS
include server/local.mk
include libclient/local.mk
include common/program/local.mk
include cli/local.mk
include agent/local.mk
include console/local.mk
endif
include contrib/local.mk
include docs/local.mk
include docs/man/local.mk
include tests/local.mk

if !SERVER
dist-hook:
	@echo 'the tarball would be incomplete; configure without --disable-server' >&2; false
endif

EXTRA_DIST += .ci/run .clang-format .clang-tidy .editorconfig .flake8 .git-blame-ignore-revs \
	.github/workflows/ci.yml .gitignore .shellcheckrc tests/coverage tests/support/coverage.c \
	tests/support/sp_exchange.h \
	tests/support/coverage.h .github/workflows/nightly.yml tests/source/lint \
	tests/source/nested-conditionals tests/source/lint-exempt tests/source/eslint/eslint.config.js \
	tests/source/eslint/package.json tests/source/eslint/package-lock.json
.PHONY: lint format coverage
lint: built-sources
	$(srcdir)/tests/source/lint -std=gnu23 $(DEFS) -I$(abs_top_builddir) -I$(abs_top_srcdir) \
		$(filter -I% -DKM_%,$(cli_flags))
format:
	$(srcdir)/tests/source/lint --fix

COVERAGE_DIR ?= coverage
coverage:
	MAKEFLAGS= $(srcdir)/tests/coverage '$(COVERAGE_DIR)' $(PYTEST_ARGS)
