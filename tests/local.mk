# SPDX-License-Identifier: Apache-2.0
# Settings for all tests. Each directory lists its own programs in its local.mk.
unit_libs = server/libkmserver.la common/libkmtools.la common/libkmcommon.la \
	$(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(RAFT_LIBS) $(UV_LIBS) $(NNG_LIBS) $(SQLITE_LIBS) \
	$(SYSTEMD_LIBS) $(CMOCKA_LIBS)
test_library_ldflags = $(AM_LDFLAGS) -module -avoid-version -shared -rpath /nowhere
run_test = KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests

# intercept_tls_get_addr=0: GCC 12's TSan misreads the size of a loaded module's thread-local block
# if that block begins 16 bytes into a page.
AM_TESTS_ENVIRONMENT = \
	export KEYMOOT_BUILD='$(abs_top_builddir)' CC='$(CC)'; \
	export TSAN_OPTIONS="suppressions=$(abs_srcdir)/tests/tsan.supp $$TSAN_OPTIONS"; \
	export TSAN_OPTIONS="intercept_tls_get_addr=0 $$TSAN_OPTIONS"; \
	export UBSAN_OPTIONS="print_stacktrace=1 $$UBSAN_OPTIONS";

# A test that hangs fails after this timeout.
LOG_COMPILER = timeout
AM_LOG_FLAGS = -k 10 $(or $(TEST_SECONDS),1200)

# The longest tests come first, so that the others run in parallel with them.
include tests/admin/local.mk
include tests/security/local.mk
include tests/cluster/local.mk
include tests/hsm/local.mk
include tests/sim/local.mk
include tests/loop/local.mk
include tests/conform/local.mk
include tests/mechanisms/local.mk
include tests/lineage/local.mk
include tests/cli/local.mk
include tests/monitoring/local.mk
include tests/console/local.mk
include tests/hosts/local.mk
include tests/bench/local.mk
include tests/fuzz/local.mk
include tests/unit/local.mk

# Checks of the structure of the source.
dist_check_SCRIPTS += tests/libraft-internals tests/type-names tests/dependencies
TESTS += tests/libraft-internals tests/type-names tests/dependencies

EXTRA_DIST += tests/debian-root.sh tests/deploy
EXTRA_DIST += tests/tsan.supp docs/faults.md tests/lib.sh tests/run tests/debian13 \
	contrib/hosts/README.md contrib/hosts/snippet contrib/cluster.sh \
	contrib/quickstart tests/dev.sh tests/fixture

# The tarball and the packages.
dist_check_SCRIPTS += tests/dist-files
TESTS += tests/dist-files
EXTRA_DIST += tests/packages/run
.PHONY: print-dist-files
print-dist-files:
	@printf '%s\n' $(patsubst $(srcdir)/%,%,$(DISTFILES))

# The tests that handle untrusted input, for a build with --enable-sanitize=address.
input_tests = $(filter tests/security/% tests/console/% tests/monitoring/% tests/loop/% \
	tests/conform/% tests/fuzz/% tests/unit/%, $(TESTS))
.PHONY: check-input
check-input:
	$(MAKE) check TESTS='$(input_tests)'

# The tests that use threads, for a build with --enable-sanitize=thread.
tsan_tests = tests/unit/test_key_cache tests/unit/test_builtin tests/unit/test_secret \
	tests/unit/test_log tests/unit/test_store_find tests/unit/test_disk \
	tests/unit/test_platform_uv tests/unit/test_audit tests/unit/test_client_listener_limits \
	tests/unit/test_executor tests/unit/test_scheduler tests/unit/test_client_listener \
	tests/unit/test_client tests/unit/test_batch tests/unit/test_peers tests/unit/test_sp \
	tests/unit/test_handle tests/unit/test_remote tests/loop/test_service_token \
	tests/loop/test_service_object tests/loop/run
.PHONY: check-tsan
check-tsan:
	$(MAKE) check TESTS='$(tsan_tests)' check_PROGRAMS='$(filter tests/loop/%,$(check_PROGRAMS))'
