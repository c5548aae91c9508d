# SPDX-License-Identifier: Apache-2.0
# Benchmarks.
check_PROGRAMS += tests/bench/keymoot-bench tests/bench/fill tests/bench/lookup
if HAVE_TEST_LIBS
check_PROGRAMS += tests/bench/disk tests/bench/net-echo
endif
EXTRA_DIST += tests/bench/run tests/bench/keys tests/bench/gaps tests/bench/recovery \
	tests/bench/regions tests/bench/bench.sh tests/bench/capacity tests/bench/idle-connections

# Parts of tests/bench/run.
EXTRA_DIST += tests/bench/chart tests/bench/handshakes tests/bench/LoadKeyStore.java

check_PROGRAMS += tests/bench/crowd
EXTRA_DIST += tests/bench/overload
tests_bench_crowd_LDADD = common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) -lpthread -lm

tests_bench_disk_SOURCES = tests/bench/disk.c $(disk_fixture)
tests_bench_disk_LDADD = $(unit_libs)

tests_bench_fill_LDADD = $(unit_libs)

tests_bench_keymoot_bench_SOURCES = tests/bench/keymoot-bench.c tests/bench/operations.c \
	tests/bench/operations.h
tests_bench_keymoot_bench_LDADD = -lpthread -ldl

tests_bench_lookup_LDFLAGS = -rdynamic
tests_bench_lookup_LDADD = -ldl

tests_bench_net_echo_SOURCES = tests/bench/net-echo.c $(net_fixture)
tests_bench_net_echo_LDADD = $(net_libs)

# The programs that the scripts run. They are built after `all`, which generates their headers.
phony_targets += bench-programs bench bench-faults bench-capacity check-keys
bench-programs: all
	$(MAKE) $(AM_MAKEFLAGS) tests/bench/keymoot-bench tests/bench/fill tests/bench/lookup \
		tests/bench/crowd tests/system/cluster/link_emulator

bench: all
	$(MAKE) $(AM_MAKEFLAGS) tests/bench/keymoot-bench
	$(run_test)/bench/run

# Failover, distant regions, recovery and overload. The status 77 means that namespaces are missing.
bench-faults: bench-programs
	$(run_test)/bench/gaps kill
	$(run_test)/bench/regions || [ $$? = 77 ]
	$(run_test)/bench/recovery
	$(run_test)/bench/overload

# The figures of docs/reference/sizing.md.
bench-capacity: bench-programs
	$(run_test)/bench/capacity

# A token with KEYS (100,000) key pairs.
check-keys: bench-programs
	$(run_test)/bench/keys
