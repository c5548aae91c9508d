# SPDX-License-Identifier: Apache-2.0
# Benchmarks.
check_PROGRAMS += tests/bench/keymoot-bench tests/bench/fill tests/bench/lookup
if HAVE_TEST_LIBS
check_PROGRAMS += tests/bench/disk tests/bench/net-echo
endif
EXTRA_DIST += tests/bench/run tests/bench/summary.jq tests/bench/keys tests/bench/gaps \
	tests/bench/recovery tests/bench/regions tests/bench/envelope tests/bench/bench.sh \
	tests/bench/capacity tests/bench/idle-connections tests/bench/agent tests/bench/kmip

# Parts of tests/bench/run.
EXTRA_DIST += tests/bench/chart tests/bench/usage tests/bench/vault.sh

check_PROGRAMS += tests/bench/crowd
EXTRA_DIST += tests/bench/overload
tests_bench_crowd_LDADD = common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) -lpthread -lm

tests_bench_disk_SOURCES = tests/bench/disk.c $(disk_fixture)
tests_bench_disk_LDADD = $(unit_libs)

tests_bench_fill_LDADD = $(unit_libs)

tests_bench_keymoot_bench_LDADD = -lpthread -ldl

tests_bench_lookup_LDFLAGS = -rdynamic
tests_bench_lookup_LDADD = -ldl

tests_bench_net_echo_SOURCES = tests/bench/net-echo.c $(net_fixture)
tests_bench_net_echo_LDADD = $(net_libs)

# The programs that the scripts run. They are built after `all`, which generates their headers.
phony_targets += bench-programs bench bench-capacity check-keys
bench-programs: all
	$(MAKE) $(AM_MAKEFLAGS) tests/bench/keymoot-bench tests/bench/fill tests/bench/lookup \
		tests/bench/crowd tests/system/cluster/link_emulator

bench: bench-programs
	$(run_test)/bench/run
	$(run_test)/bench/agent
	$(run_test)/bench/kmip
	$(run_test)/bench/recovery
	$(run_test)/bench/envelope
	$(run_test)/bench/overload

# The figures of docs/reference/sizing.md.
bench-capacity: bench-programs
	$(run_test)/bench/capacity

# A token with KEYS (100,000) key pairs.
check-keys: bench-programs
	$(run_test)/bench/keys
