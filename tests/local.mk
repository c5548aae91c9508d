# SPDX-License-Identifier: Apache-2.0
# Settings for all tests. Each directory lists its own programs in its local.mk.
unit_libs = $(server_libs) $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(RAFT_LIBS) $(UV_LIBS) $(NNG_LIBS) \
	$(SQLITE_LIBS) $(SYSTEMD_LIBS) $(CMOCKA_LIBS)
test_library_ldflags = $(AM_LDFLAGS) -module -avoid-version -shared -rpath /nowhere
run_test = KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests

# `make check` runs the tests that start no server. pytest runs these and all others (tests/run).
AM_TESTS_ENVIRONMENT = export KEYMOOT_BUILD='$(abs_top_builddir)' CC='$(CC)' KEYMOOT_CONTEXT_DIR=;

# A test that hangs fails after this timeout.
LOG_COMPILER = timeout
AM_LOG_FLAGS = -k 10 $(or $(TEST_SECONDS),1200)

# Compile these tests with -Og, which halves their build time. _FORTIFY_SOURCE rules out -O0.
tests/unit/%.o tests/module/%.o: CFLAGS += -Og

include tests/module/loop/local.mk
include tests/module/conform/local.mk
include tests/module/lineage/local.mk

# Automake does not accept .PHONY under a condition.
phony_targets =
.PHONY: $(phony_targets)

if SERVER
include tests/system/admin/local.mk
include tests/system/cluster/local.mk
include tests/system/hsm/local.mk
include tests/sim/local.mk
include tests/system/cli/local.mk
include tests/system/formats/local.mk
include tests/system/hosts/local.mk
include tests/bench/local.mk
include tests/fuzz/local.mk
include tests/support/quick_rsa/local.mk
include tests/unit/local.mk
include tests/support/fake_hsm/local.mk
endif

# Checks of the structure of the source.
dist_check_SCRIPTS += tests/source/libraft-internals tests/source/type-names \
	tests/source/dependencies
if SERVER
TESTS += tests/source/libraft-internals tests/source/type-names tests/source/dependencies
endif

EXTRA_DIST += $(wildcard $(srcdir)/tests/*.py $(srcdir)/tests/*/*.py $(srcdir)/tests/*/*/*.py)
EXTRA_DIST += tests/run tests/debian13 tests/pytest.ini tests/tsan.supp tests/support/lib.sh \
	tests/support/copy-tree tests/support/dev.sh tests/support/debian-root.sh \
	tests/support/hsm-leaks.supp tests/parts.ini \
	tests/support/fixture/policy.yaml tests/support/python-leaks.supp tests/support/start-server \
	tests/system/deploy/boot tests/system/deploy/hosts.sh tests/system/deploy/recipes.sh \
	tests/system/kmip/mongodb_field.c tests/system/applications/Program.java
EXTRA_DIST += $(filter-out %.py %__pycache__,$(wildcard $(srcdir)/tests/protections/*))
EXTRA_DIST += tests/release/record-interface $(wildcard $(srcdir)/tests/release/*.txt)
EXTRA_DIST += tests/release/last $(wildcard $(srcdir)/tests/release/*.patch)
EXTRA_DIST += contrib/hosts/snippet contrib/cluster.sh contrib/quickstart

# The tarball and the packages.
dist_check_SCRIPTS += tests/source/dist-files
if SERVER
TESTS += tests/source/dist-files
endif
EXTRA_DIST += tests/system/packages/run tests/module/imports tests/module/on-platform
.PHONY: print-dist-files
print-dist-files:
	@printf '%s\n' $(patsubst $(srcdir)/%,%,$(DISTFILES))

.PHONY: print-built-files
print-built-files:
	@printf '%s\n' $(PROGRAMS) $(LIBRARIES) $(LTLIBRARIES) $(check_PROGRAMS) $(CLEANFILES) \
		$(DIST_ARCHIVES)

# Builds everything that the tests run.
.PHONY: test-programs
test-programs: $(BUILT_SOURCES)
	$(MAKE) $(AM_MAKEFLAGS) all-am $(check_PROGRAMS) $(check_LTLIBRARIES) $(check_DATA)

# The same without the programs of the unit tests, the module's tests and the simulator. Make
# built-sources first.
.PHONY: system-test-programs
system-test-programs: all-am $(check_LTLIBRARIES) $(check_DATA) \
	$(filter-out tests/unit/% tests/module/loop/% tests/sim/%,$(check_PROGRAMS))
