# SPDX-License-Identifier: Apache-2.0
# Clusters of real servers: failover, membership, recovery, upgrades and faults.
noinst_PROGRAMS += tests/cluster/relay tests/cluster/lost_reply \
	tests/cluster/hostile_client tests/cluster/load tests/cluster/check_history \
	tests/cluster/link_emulator tests/cluster/last_use
check_PROGRAMS += tests/cluster/poison_log
dist_check_SCRIPTS += tests/cluster/upgrade tests/cluster/test-bad-entry.sh \
	tests/cluster/test-dev.sh tests/cluster/test-daemon.sh tests/cluster/short \
	tests/cluster/test-members.sh tests/cluster/test-recovery.sh tests/cluster/leases \
	tests/cluster/test-check-history.sh
TESTS += tests/cluster/test-bad-entry.sh tests/cluster/test-dev.sh \
	tests/cluster/test-daemon.sh tests/cluster/short tests/cluster/test-members.sh \
	tests/cluster/test-recovery.sh tests/cluster/leases tests/cluster/test-check-history.sh
EXTRA_DIST += tests/cluster/faults tests/cluster/faults.def tests/cluster/faults_page.sh \
	tests/cluster/fault_kinds.sh tests/cluster/fault_injector.c tests/cluster/run \
	tests/cluster/signers.sh tests/cluster/namespaces.sh tests/cluster/regions \
	tests/cluster/regions.sh

tests_cluster_check_history_SOURCES = tests/cluster/check_history.c \
	tests/cluster/history.h

tests_cluster_last_use_LDADD = -lpthread -ldl

tests_cluster_load_SOURCES = tests/cluster/load.c tests/cluster/history.h cli/load.c \
	cli/load.h
tests_cluster_load_LDADD = -lpthread -ldl

tests_cluster_lost_reply_LDADD = -ldl

tests_cluster_poison_log_LDADD = $(unit_libs)

# Preloaded into servers.
noinst_DATA += tests/cluster/fault_injector.so
CLEANFILES += tests/cluster/fault_injector.so
tests/cluster/fault_injector.so: tests/cluster/fault_injector.c
	$(AM_V_CC)mkdir -p $(@D) && \
		$(CC) $(AM_CPPFLAGS) $(AM_CFLAGS) $(CFLAGS) -fPIC -shared -o $@ $< -ldl

.PHONY: check-cluster check-faults check-upgrade
check-cluster: all
	$(run_test)/cluster/run all
	$(run_test)/cluster/leases all

# Injects each fault (or those in FAULTS), then pairs for PAIRS seconds. Updates docs/faults.md.
check-faults: all
	$(run_test)/cluster/faults $(FAULTS); rc=$$?; \
	test -z "$(PAIRS)" || $(run_test)/cluster/faults pairs $(PAIRS) || rc=1; \
	$(run_test)/cluster/faults page >faults.md && mv faults.md $(srcdir)/docs/ && exit $$rc

# A rolling upgrade and downgrade. Nothing is released yet, so the older server is this source,
# limited to the previous feature level.
old_build = $(abs_top_builddir)/upgrade
check-upgrade: all
	mkdir -p '$(old_build)'
	cd '$(old_build)' && '$(abs_top_srcdir)/configure' -q CC='$(CC)' CFLAGS='$(CFLAGS)' \
		CPPFLAGS=-DKM_FEATURE_LEVEL=3
	$(MAKE) -C '$(old_build)' built-sources
	$(MAKE) -C '$(old_build)' keymootd
	$(run_test)/cluster/upgrade '$(old_build)/keymootd'
