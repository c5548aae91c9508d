# SPDX-License-Identifier: Apache-2.0
# One non-recursive Makefile; each directory lists what it builds in its own local.mk.
ACLOCAL_AMFLAGS = -I m4
AM_CPPFLAGS = -I$(top_builddir) -I$(top_srcdir)
AM_CFLAGS = $(HARDEN) $(SANITIZE) $(CRYPTO_CFLAGS) $(PROTOBUFC_CFLAGS)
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
include server/local.mk
include cli/local.mk
include contrib/local.mk
include docs/local.mk
include docs/man/local.mk
include tests/local.mk

EXTRA_DIST += .ci/run .clang-format .editorconfig .git-blame-ignore-revs .gitignore .shellcheckrc \
	tests/source/lint tests/source/nested-conditionals
.PHONY: lint format
lint:
	$(srcdir)/tests/source/lint
format:
	$(srcdir)/tests/source/lint --fix
