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
include tests/system/admin/local.mk
include tests/system/security/local.mk
include tests/system/cluster/local.mk
include tests/system/hsm/local.mk
include tests/sim/local.mk
include tests/module/loop/local.mk
include tests/module/conform/local.mk
include tests/system/mechanisms/local.mk
include tests/module/lineage/local.mk
include tests/system/cli/local.mk
include tests/system/monitoring/local.mk
include tests/system/console/local.mk
include tests/system/hosts/local.mk
include tests/bench/local.mk
include tests/fuzz/local.mk
include tests/unit/local.mk

# Checks of the structure of the source.
dist_check_SCRIPTS += tests/source/libraft-internals tests/source/type-names \
	tests/source/dependencies
TESTS += tests/source/libraft-internals tests/source/type-names tests/source/dependencies

EXTRA_DIST += tests/support/debian-root.sh tests/system/deploy
EXTRA_DIST += tests/tsan.supp docs/faults.md tests/support/lib.sh tests/run tests/debian13 \
	contrib/hosts/README.md contrib/hosts/snippet contrib/cluster.sh \
	contrib/quickstart tests/support/dev.sh tests/support/fixture

# The tarball and the packages.
dist_check_SCRIPTS += tests/source/dist-files
TESTS += tests/source/dist-files
EXTRA_DIST += tests/system/packages/run
.PHONY: print-dist-files
print-dist-files:
	@printf '%s\n' $(patsubst $(srcdir)/%,%,$(DISTFILES))

# The tests that handle untrusted input, for a build with --enable-sanitize=address.
input_tests = $(filter tests/system/security/% tests/system/console/% \
	tests/system/monitoring/% tests/module/loop/% tests/module/conform/% tests/fuzz/% \
	tests/unit/%, $(TESTS))
.PHONY: check-input
check-input:
	$(MAKE) check TESTS='$(input_tests)'

# The tests that use threads, for a build with --enable-sanitize=thread.
tsan_tests = tests/unit/test_key_cache tests/unit/test_builtin tests/unit/test_secret \
	tests/unit/test_log tests/unit/test_store_find tests/unit/test_disk \
	tests/unit/test_platform_uv tests/unit/test_audit tests/unit/test_client_listener_limits \
	tests/unit/test_executor tests/unit/test_scheduler tests/unit/test_client_listener \
	tests/unit/test_client tests/unit/test_batch tests/unit/test_peers tests/unit/test_sp \
	tests/unit/test_handle tests/unit/test_remote tests/unit/test_service_token \
	tests/unit/test_service_object tests/module/loop/run
.PHONY: check-tsan
check-tsan:
	$(MAKE) check TESTS='$(tsan_tests)' \
		check_PROGRAMS='$(filter tests/module/loop/%,$(check_PROGRAMS))'
