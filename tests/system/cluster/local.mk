# SPDX-License-Identifier: Apache-2.0
# Clusters of real servers: failover, membership, recovery and faults.
check_PROGRAMS += tests/system/cluster/relay tests/system/cluster/lost_reply \
	tests/system/cluster/hostile_client tests/system/cluster/load tests/system/cluster/check_history \
	tests/system/cluster/link_emulator tests/system/cluster/last_use
check_PROGRAMS += tests/system/cluster/poison_log
dist_check_SCRIPTS += tests/system/cluster/test-bad-entry.sh \
	tests/system/cluster/test-dev.sh tests/system/cluster/test-daemon.sh \
	tests/system/cluster/test-members.sh \
	tests/system/cluster/test-recovery.sh tests/system/cluster/leases \
	tests/system/cluster/test-check-history.sh
EXTRA_DIST += tests/system/cluster/faults tests/system/cluster/faults.def \
	tests/system/cluster/fault_kinds.sh \
	tests/system/cluster/fault_injector.c tests/system/cluster/run \
	tests/system/cluster/signers.sh tests/system/cluster/namespaces.sh \
	tests/system/cluster/regions tests/system/cluster/regions.sh

tests_system_cluster_check_history_SOURCES = tests/system/cluster/check_history.c \
	tests/system/cluster/history.h

tests_system_cluster_last_use_LDADD = -lpthread -ldl

tests_system_cluster_load_SOURCES = tests/system/cluster/load.c \
	tests/system/cluster/history.h cli/drill/load.c cli/drill/load.h
tests_system_cluster_load_LDADD = -lpthread -ldl

tests_system_cluster_lost_reply_LDADD = -ldl

tests_system_cluster_poison_log_LDADD = $(unit_libs)

# Preloaded into servers.
check_DATA += tests/system/cluster/fault_injector.so
CLEANFILES += tests/system/cluster/fault_injector.so
tests/system/cluster/fault_injector.so: tests/system/cluster/fault_injector.c
	$(AM_V_CC)mkdir -p $(@D) && \
		$(CC) $(AM_CPPFLAGS) $(AM_CFLAGS) $(CFLAGS) -fPIC -shared -o $@ $< -ldl

EXTRA_DIST += tests/system/cluster/damage_commands.c
check_DATA += tests/system/cluster/damage_commands.so
CLEANFILES += tests/system/cluster/damage_commands.so
tests/system/cluster/damage_commands.so: tests/system/cluster/damage_commands.c
	$(AM_V_CC)mkdir -p $(@D) && $(CC) $(AM_CPPFLAGS) $(CFLAGS) -fPIC -shared -o $@ $< -ldl

EXTRA_DIST += tests/system/security/intruder.c
check_DATA += tests/system/security/intruder.so
CLEANFILES += tests/system/security/intruder.so
tests/system/security/intruder.so: tests/system/security/intruder.c
	$(AM_V_CC)mkdir -p $(@D) && $(CC) $(CFLAGS) -fPIC -shared -o $@ $<

phony_targets += check-faults
# Injects each fault (or those in FAULTS), then pairs for PAIRS seconds.
check-faults: test-programs
	$(run_test)/system/cluster/faults $(FAULTS); rc=$$?; \
	test -z "$(PAIRS)" || $(run_test)/system/cluster/faults pairs $(PAIRS) || rc=1; \
	exit $$rc
