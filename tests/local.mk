# SPDX-License-Identifier: Apache-2.0
# Tests. Each unit program is a cmocka program of one file; one block for each folder under test.
unit_libs = server/libkmserver.la common/libkmtools.la common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(RAFT_LIBS) $(UV_LIBS) $(NNG_LIBS) $(SQLITE_LIBS) $(SYSTEMD_LIBS) $(CMOCKA_LIBS)
unit_programs =
EXTRA_DIST += tests/unit/wait.h
manual_clock = tests/unit/manual_clock.c tests/unit/manual_clock.h
manual_clock_ldflags = $(AM_LDFLAGS) -Wl,--wrap=km_now_ms,--wrap=km_boot_ms

# --- tables, server/hsm, server/service/template: keys and what is said about them
if HAVE_TEST_LIBS
unit_programs += tests/unit/test_attr tests/unit/test_mech tests/unit/test_template tests/unit/test_builtin \
	tests/unit/test_builtin_ec tests/unit/test_builtin_pqc tests/unit/test_builtin_rsa tests/unit/test_builtin_secret tests/unit/test_builtin_symmetric \
	tests/unit/test_key_cache tests/unit/test_master_key
endif
tests_unit_test_attr_SOURCES = tests/unit/test_attr.c tests/unit/unit.h
tests_unit_test_attr_LDADD = $(unit_libs)
tests_unit_test_mech_SOURCES = tests/unit/test_mech.c tests/unit/unit.h
tests_unit_test_mech_LDADD = $(unit_libs)
if HAVE_TEST_LIBS
unit_programs += tests/unit/test_mech_param tests/unit/test_backend_input
endif
tests_unit_test_mech_param_SOURCES = tests/unit/test_mech_param.c tests/unit/unit.h
tests_unit_test_mech_param_LDADD = $(unit_libs)
tests_unit_test_backend_input_SOURCES = tests/unit/test_backend_input.c $(hsm_fixture)
tests_unit_test_backend_input_LDADD = $(unit_libs)
tests_unit_test_template_SOURCES = tests/unit/test_template.c tests/unit/tmpl.h
tests_unit_test_template_LDADD = $(unit_libs)
builtin_fixture = tests/unit/builtin_fixture.c tests/unit/builtin_fixture.h tests/unit/tmpl.h
tests_unit_test_builtin_SOURCES = tests/unit/test_builtin.c $(builtin_fixture)
tests_unit_test_builtin_LDADD = $(unit_libs)
tests_unit_test_builtin_ec_SOURCES = tests/unit/test_builtin_ec.c $(builtin_fixture)
tests_unit_test_builtin_ec_LDADD = $(unit_libs)
tests_unit_test_builtin_pqc_SOURCES = tests/unit/test_builtin_pqc.c $(builtin_fixture)
tests_unit_test_builtin_pqc_LDADD = $(unit_libs)
tests_unit_test_builtin_rsa_SOURCES = tests/unit/test_builtin_rsa.c $(builtin_fixture)
tests_unit_test_builtin_rsa_LDADD = $(unit_libs)
tests_unit_test_builtin_secret_SOURCES = tests/unit/test_builtin_secret.c $(builtin_fixture)
tests_unit_test_builtin_secret_LDADD = $(unit_libs)
tests_unit_test_builtin_symmetric_SOURCES = tests/unit/test_builtin_symmetric.c $(builtin_fixture)
tests_unit_test_builtin_symmetric_LDADD = $(unit_libs)
tests_unit_test_key_cache_SOURCES = tests/unit/test_key_cache.c tests/unit/unit.h
tests_unit_test_key_cache_LDADD = $(unit_libs)
tests_unit_test_master_key_SOURCES = tests/unit/test_master_key.c tests/unit/unit.h
tests_unit_test_master_key_LDADD = $(unit_libs)
if HAVE_TEST_LIBS
unit_programs += tests/unit/test_p11 tests/unit/test_hsm_ceremony tests/unit/test_hsm_faults tests/unit/test_hsm_presets
endif
hsm_fixture = tests/unit/hsm_fixture.c tests/unit/hsm_fixture.h tests/unit/unit.h $(builtin_fixture)
tests_unit_test_p11_SOURCES = tests/unit/test_p11.c $(hsm_fixture)
tests_unit_test_p11_LDADD = $(unit_libs)
tests_unit_test_hsm_faults_SOURCES = tests/unit/test_hsm_faults.c $(hsm_fixture)
tests_unit_test_hsm_faults_LDADD = $(unit_libs)
EXTRA_tests_unit_test_hsm_faults_DEPENDENCIES = tests/unit/bad_hsm.la
# an HSM's library that goes wrong
check_LTLIBRARIES += tests/unit/bad_hsm.la
tests_unit_bad_hsm_la_SOURCES = tests/unit/bad_hsm.c
tests_unit_bad_hsm_la_LDFLAGS = $(AM_LDFLAGS) -module -avoid-version -shared -rpath /nowhere
tests_unit_bad_hsm_la_LIBADD = -ldl
# one that runs a test's shell commands
noinst_LTLIBRARIES += tests/admin/scripted_hsm.la
tests_admin_scripted_hsm_la_SOURCES = tests/admin/scripted_hsm.c
tests_admin_scripted_hsm_la_LDFLAGS = $(tests_unit_bad_hsm_la_LDFLAGS)
tests_admin_scripted_hsm_la_LIBADD = -ldl
# one that interrupts ceremonies
noinst_LTLIBRARIES += tests/admin/faulty_hsm.la
tests_admin_faulty_hsm_la_SOURCES = tests/admin/faulty_hsm.c
tests_admin_faulty_hsm_la_LDFLAGS = $(tests_unit_bad_hsm_la_LDFLAGS)
tests_admin_faulty_hsm_la_LIBADD = -ldl
noinst_PROGRAMS += tests/admin/keygen_application
tests_admin_keygen_application_SOURCES = tests/admin/keygen_application.c
tests_admin_keygen_application_LDADD = -ldl
# and one that is as strict as other vendors'
check_LTLIBRARIES += tests/unit/strict_hsm.la
tests_unit_strict_hsm_la_SOURCES = tests/unit/strict_hsm.c
tests_unit_strict_hsm_la_LDFLAGS = $(AM_LDFLAGS) -module -avoid-version -shared -rpath /nowhere
tests_unit_strict_hsm_la_LIBADD = -ldl
tests_unit_test_hsm_presets_SOURCES = tests/unit/test_hsm_presets.c $(hsm_fixture)
tests_unit_test_hsm_presets_LDADD = $(unit_libs)
EXTRA_tests_unit_test_hsm_presets_DEPENDENCIES = tests/unit/strict_hsm.la
tests_unit_test_hsm_ceremony_SOURCES = tests/unit/test_hsm_ceremony.c $(hsm_fixture) tests/unit/pki.c tests/unit/pki.h
tests_unit_test_hsm_ceremony_LDADD = $(unit_libs)

# --- common/: needs no server
dist_check_SCRIPTS += tests/unit/cryptoki-headers
TESTS += tests/unit/cryptoki-headers
common_libs = common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(CMOCKA_LIBS)
if HAVE_TEST_LIBS
unit_programs += tests/unit/test_secret tests/unit/test_log tests/unit/test_conf tests/unit/test_identity
endif
tests_unit_test_secret_SOURCES = tests/unit/test_secret.c tests/unit/unit.h
tests_unit_test_secret_LDADD = $(common_libs)
tests_unit_test_log_SOURCES = tests/unit/test_log.c
tests_unit_test_log_LDADD = $(common_libs)
tests_unit_test_conf_SOURCES = tests/unit/test_conf.c
tests_unit_test_conf_LDADD = $(common_libs)
tests_unit_test_identity_SOURCES = tests/unit/test_identity.c
tests_unit_test_identity_LDADD = $(common_libs)

include tests/fuzz/local.mk

# --- the command line: without a cluster, and with a running one
TESTS += tests/cli/test_cli.sh tests/cli/test_members.sh tests/cli/test_drill.sh
dist_check_SCRIPTS += tests/cli/test_cli.sh tests/cli/test_members.sh tests/cli/test_drill.sh

# --- server/store
store_libs = server/libkmserver.la common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(CMOCKA_LIBS) -lpthread
if HAVE_TEST_LIBS
unit_programs += tests/unit/test_store tests/unit/test_store_client tests/unit/test_store_find tests/unit/test_store_memory tests/unit/test_store_snapshot
endif
tests_unit_test_store_SOURCES = tests/unit/test_store.c tests/unit/store_fixture.c tests/unit/store_fixture.h
tests_unit_test_store_LDADD = $(store_libs)
tests_unit_test_store_client_SOURCES = tests/unit/test_store_client.c tests/unit/store_fixture.c
tests_unit_test_store_client_LDADD = $(store_libs)
unit_programs += tests/unit/test_store_quota
tests_unit_test_store_quota_SOURCES = tests/unit/test_store_quota.c tests/unit/store_fixture.c
tests_unit_test_store_quota_LDADD = $(store_libs)
unit_programs += tests/unit/test_store_members
tests_unit_test_store_members_LDADD = $(store_libs)
unit_programs += tests/unit/test_store_master_key
tests_unit_test_store_master_key_SOURCES = tests/unit/test_store_master_key.c tests/unit/store_fixture.c
tests_unit_test_store_master_key_LDADD = $(store_libs)
tests_unit_test_store_find_SOURCES = tests/unit/test_store_find.c tests/unit/store_fixture.c
tests_unit_test_store_find_LDADD = $(store_libs)
tests_unit_test_store_memory_SOURCES = tests/unit/test_store_memory.c tests/unit/store_fixture.c
tests_unit_test_store_memory_LDADD = $(store_libs)
tests_unit_test_store_memory_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=calloc,--wrap=realloc
tests_unit_test_store_snapshot_SOURCES = tests/unit/test_store_snapshot.c tests/unit/store_fixture.c
tests_unit_test_store_snapshot_LDADD = $(store_libs)

# --- server/disk
if HAVE_TEST_LIBS
unit_programs += tests/unit/test_watermark tests/unit/test_disk tests/unit/test_disk_damage tests/unit/test_disk_crash \
	tests/unit/test_platform_uv
endif
disk_fixture = tests/unit/disk_fixture.c tests/unit/disk_fixture.h tests/unit/unit.h
tests_unit_test_watermark_SOURCES = tests/unit/test_watermark.c $(disk_fixture)
tests_unit_test_watermark_LDADD = $(unit_libs)
tests_unit_test_disk_SOURCES = tests/unit/test_disk.c $(disk_fixture)
tests_unit_test_disk_LDADD = $(unit_libs)
tests_unit_test_disk_damage_SOURCES = tests/unit/test_disk_damage.c $(disk_fixture)
tests_unit_test_disk_damage_LDADD = $(unit_libs)
tests_unit_test_disk_crash_SOURCES = tests/unit/test_disk_crash.c $(disk_fixture)
tests_unit_test_disk_crash_LDADD = $(unit_libs)
EXTRA_PROGRAMS += tests/unit/bench_disk
tests_unit_bench_disk_SOURCES = tests/unit/bench_disk.c $(disk_fixture)
tests_unit_bench_disk_LDADD = $(unit_libs)
tests_unit_test_platform_uv_SOURCES = tests/unit/test_platform_uv.c tests/unit/unit.h
tests_unit_test_platform_uv_LDADD = $(unit_libs)

# --- server/raft: messages between servers, leases
if HAVE_TEST_LIBS
unit_programs += tests/unit/test_codec tests/unit/test_lease tests/unit/test_transfer
endif
tests_unit_test_transfer_SOURCES = tests/unit/test_transfer.c tests/unit/unit.h
tests_unit_test_transfer_LDADD = $(unit_libs)
tests_unit_test_codec_SOURCES = tests/unit/test_codec.c
tests_unit_test_codec_LDADD = $(unit_libs)
tests_unit_test_lease_SOURCES = tests/unit/test_lease.c
tests_unit_test_lease_LDADD = $(unit_libs)

# --- module/: against a courier without a network
module_libs = module/libkmmodule.la common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(CMOCKA_LIBS) -lpthread
if HAVE_TEST_LIBS
unit_programs += tests/unit/test_handle tests/unit/test_operation tests/unit/test_remote tests/unit/test_surface
endif
tests_unit_test_handle_SOURCES = tests/unit/test_handle.c tests/unit/fake_client.c tests/unit/fake_client.h
tests_unit_test_handle_LDADD = $(module_libs)
tests_unit_test_operation_SOURCES = tests/unit/test_operation.c tests/unit/fake_client.c
tests_unit_test_operation_LDADD = $(module_libs)
tests_unit_test_surface_SOURCES = tests/unit/test_surface.c tests/unit/fake_client.c
tests_unit_test_surface_LDADD = $(module_libs)
tests_unit_test_remote_SOURCES = tests/unit/test_remote.c tests/unit/fake_client.c
tests_unit_test_remote_LDADD = $(module_libs)

# --- common/ and server/net/: the path between them
net_libs = server/libkmserver.la common/libkmtools.la common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(UV_LIBS) $(NNG_LIBS) $(CMOCKA_LIBS) -lpthread
if HAVE_TEST_LIBS
unit_programs += tests/unit/test_channel tests/unit/test_sp tests/unit/test_client_listener tests/unit/test_client tests/unit/test_batch tests/unit/test_peers tests/unit/test_admission
unit_programs += tests/unit/test_decode tests/unit/test_client_listener_limits tests/unit/test_executor
unit_programs += tests/unit/test_scheduler
endif
tests_unit_test_channel_SOURCES = tests/unit/test_channel.c tests/unit/pki.c tests/unit/pki.h
tests_unit_test_channel_LDADD = $(net_libs)
net_fixture = tests/unit/net_fixture.c tests/unit/net_fixture.h tests/unit/pki.c tests/unit/pki.h
tests_unit_test_client_listener_SOURCES = tests/unit/test_client_listener.c $(net_fixture) $(manual_clock)
tests_unit_test_client_listener_LDFLAGS = $(manual_clock_ldflags)
tests_unit_test_client_listener_LDADD = $(net_libs)
tests_unit_test_client_SOURCES = tests/unit/test_client.c $(net_fixture) $(manual_clock)
tests_unit_test_client_LDFLAGS = $(manual_clock_ldflags)
tests_unit_test_client_LDADD = $(net_libs)
tests_unit_test_batch_SOURCES = tests/unit/test_batch.c $(net_fixture)
tests_unit_test_batch_LDADD = $(net_libs)
tests_unit_test_decode_SOURCES = tests/unit/test_decode.c
tests_unit_test_decode_LDADD = $(net_libs)
tests_unit_test_client_listener_limits_SOURCES = tests/unit/test_client_listener_limits.c $(net_fixture)
tests_unit_test_client_listener_limits_LDADD = $(net_libs)
tests_unit_test_executor_SOURCES = tests/unit/test_executor.c
tests_unit_test_executor_LDADD = $(net_libs)
tests_unit_test_scheduler_SOURCES = tests/unit/test_scheduler.c
tests_unit_test_scheduler_LDADD = $(net_libs)
tests_unit_test_admission_SOURCES = tests/unit/test_admission.c
tests_unit_test_admission_LDADD = $(net_libs)
tests_unit_test_peers_SOURCES = tests/unit/test_peers.c $(net_fixture) $(manual_clock)
tests_unit_test_peers_LDFLAGS = $(manual_clock_ldflags)
tests_unit_test_peers_LDADD = $(net_libs)
if HAVE_TEST_LIBS
unit_programs += tests/unit/test_nng_sockets tests/unit/test_dialer
endif
tests_unit_test_dialer_SOURCES = tests/unit/test_dialer.c
tests_unit_test_dialer_LDADD = $(net_libs)
tests_unit_test_nng_sockets_SOURCES = tests/unit/test_nng_sockets.c $(net_fixture)
tests_unit_test_nng_sockets_LDADD = $(net_libs)
dist_check_SCRIPTS += tests/unit/nng-linkage
TESTS += tests/unit/nng-linkage
tests_unit_test_sp_SOURCES = tests/unit/test_sp.c
tests_unit_test_sp_LDADD = $(net_libs)

# --- server/service: operations over a real replica in this process; server/govern
if HAVE_TEST_LIBS
unit_programs += tests/loop/test_service_token tests/loop/test_service_object tests/loop/test_service_log tests/loop/test_service_state tests/loop/test_service_deny tests/unit/test_audit tests/unit/test_login \
	tests/loop/test_service_work tests/unit/test_access tests/unit/test_server_conf
endif
server_fixture = tests/loop/server_fixture.c tests/loop/server_fixture.h tests/unit/unit.h
tests_loop_test_service_token_SOURCES = tests/loop/test_service_token.c $(server_fixture)
tests_loop_test_service_token_LDADD = $(unit_libs)
tests_loop_test_service_object_SOURCES = tests/loop/test_service_object.c $(server_fixture)
tests_loop_test_service_object_LDADD = $(unit_libs)
tests_loop_test_service_state_SOURCES = tests/loop/test_service_state.c $(server_fixture)
tests_loop_test_service_state_LDADD = $(unit_libs)
tests_loop_test_service_deny_SOURCES = tests/loop/test_service_deny.c $(server_fixture)
tests_loop_test_service_deny_LDADD = $(unit_libs)
tests_loop_test_service_deny_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=km_policy_decide,--wrap=km_audit_refusals_note
tests_loop_test_service_log_SOURCES = tests/loop/test_service_log.c $(server_fixture)
tests_loop_test_service_log_LDADD = $(unit_libs)
tests_loop_test_service_work_SOURCES = tests/loop/test_service_work.c $(server_fixture)
tests_loop_test_service_work_LDADD = $(unit_libs)
tests_loop_test_service_work_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=pthread_rwlock_rdlock,--wrap=pthread_rwlock_unlock \
	-Wl,--wrap=memcmp,--wrap=km_tree_above,--wrap=km_replica_change
tests_unit_test_audit_SOURCES = tests/unit/test_audit.c tests/unit/unit.h
tests_unit_test_audit_LDADD = $(unit_libs)
tests_unit_test_login_SOURCES = tests/unit/test_login.c tests/unit/unit.h
tests_unit_test_login_LDADD = $(unit_libs)
tests_unit_test_access_SOURCES = tests/unit/test_access.c tests/unit/unit.h
tests_unit_test_access_LDADD = $(unit_libs)
tests_unit_test_server_conf_SOURCES = tests/unit/test_server_conf.c tests/unit/unit.h
tests_unit_test_server_conf_LDADD = $(unit_libs)

EXTRA_PROGRAMS += tests/bench/net-echo
tests_bench_net_echo_SOURCES = tests/bench/net-echo.c $(net_fixture)
tests_bench_net_echo_LDADD = $(net_libs)

check_PROGRAMS += $(unit_programs)
TESTS += $(unit_programs)

# --- module/: as a program loads it. tests/loop/run starts a server for the programs; exports looks at the file
loop_fixture = tests/loop/loop.c tests/loop/loop.h
loop_libs = $(CRYPTO_LIBS) $(CMOCKA_LIBS) -ldl -lpthread
if HAVE_TEST_LIBS
check_PROGRAMS += tests/loop/test_module tests/loop/test_module_use tests/loop/test_module_derive tests/loop/test_module_wrap tests/loop/test_module_pair \
	tests/loop/test_module_fork tests/loop/test_module_outage tests/loop/test_module_surface
endif
tests_loop_test_module_SOURCES = tests/loop/test_module.c $(loop_fixture)
tests_loop_test_module_LDADD = $(loop_libs)
if HAVE_TEST_LIBS
check_PROGRAMS += tests/loop/test_module_cipher tests/loop/test_module_mac tests/loop/test_module_bulk
endif
tests_loop_test_module_bulk_SOURCES = tests/loop/test_module_bulk.c $(loop_fixture)
tests_loop_test_module_bulk_LDADD = $(loop_libs)
tests_loop_test_module_mac_SOURCES = tests/loop/test_module_mac.c $(loop_fixture)
tests_loop_test_module_mac_LDADD = $(loop_libs)
tests_loop_test_module_cipher_SOURCES = tests/loop/test_module_cipher.c $(loop_fixture)
tests_loop_test_module_cipher_LDADD = $(loop_libs)
tests_loop_test_module_use_SOURCES = tests/loop/test_module_use.c $(loop_fixture)
tests_loop_test_module_use_LDADD = $(loop_libs)
tests_loop_test_module_pair_SOURCES = tests/loop/test_module_pair.c $(loop_fixture)
tests_loop_test_module_pair_LDADD = $(loop_libs)
if HAVE_TEST_LIBS
check_PROGRAMS += tests/loop/test_module_lineage
endif
tests_loop_test_module_lineage_SOURCES = tests/loop/test_module_lineage.c $(loop_fixture)
tests_loop_test_module_lineage_LDADD = $(loop_libs)
tests_loop_test_module_derive_SOURCES = tests/loop/test_module_derive.c $(loop_fixture)
tests_loop_test_module_derive_LDADD = $(loop_libs)
tests_loop_test_module_wrap_SOURCES = tests/loop/test_module_wrap.c $(loop_fixture)
tests_loop_test_module_wrap_LDADD = $(loop_libs)
tests_loop_test_module_fork_SOURCES = tests/loop/test_module_fork.c $(loop_fixture)
tests_loop_test_module_fork_LDADD = $(loop_libs)
tests_loop_test_module_outage_SOURCES = tests/loop/test_module_outage.c $(loop_fixture)
tests_loop_test_module_outage_LDADD = $(loop_libs)
tests_loop_test_module_surface_SOURCES = tests/loop/test_module_surface.c $(loop_fixture)
tests_loop_test_module_surface_LDADD = $(loop_libs)
dist_check_SCRIPTS += tests/loop/exports tests/loop/run tests/loop/test_tool_pair.sh tests/loop/test_tool_secret.sh
TESTS += tests/loop/exports tests/loop/run tests/loop/test_tool_pair.sh tests/loop/test_tool_secret.sh

# --- lineage: an attacker's search for calls that make a sensitive key known
check_PROGRAMS += tests/lineage/explore
tests_lineage_explore_SOURCES = tests/lineage/explore.c tests/lineage/setup.c tests/lineage/attacker.c tests/lineage/attacker.h
tests_lineage_explore_LDADD = $(CRYPTO_LIBS) -ldl
dist_check_SCRIPTS += tests/lineage/run
TESTS += tests/lineage/run

# --- hostile certificate holders and operator mistakes, against real servers. Whole directories are distributed.
EXTRA_DIST += tests/fixture tests/security tests/admin
TESTS += tests/security/run

# --- programs that the shell tests use: built by `make`, so that a test can be run by hand at once
noinst_PROGRAMS += tests/bench/keymoot-bench tests/cluster/relay tests/cluster/lost_reply tests/cluster/hostile_client \
	tests/cluster/load tests/cluster/check_history tests/cluster/link_emulator tests/cluster/last_use
tests_bench_keymoot_bench_SOURCES = tests/bench/keymoot-bench.c
tests_bench_keymoot_bench_LDADD = -lpthread -ldl
tests_cluster_relay_SOURCES = tests/cluster/relay.c
tests_cluster_hostile_client_SOURCES = tests/cluster/hostile_client.c
tests_cluster_lost_reply_SOURCES = tests/cluster/lost_reply.c
tests_cluster_lost_reply_LDADD = -ldl
tests_cluster_load_SOURCES = tests/cluster/load.c tests/cluster/history.h cli/load.c cli/load.h
tests_cluster_load_LDADD = -lpthread -ldl
tests_cluster_link_emulator_SOURCES = tests/cluster/link_emulator.c
tests_cluster_check_history_SOURCES = tests/cluster/check_history.c tests/cluster/history.h
# preloaded into servers
noinst_DATA = tests/cluster/fault_injector.so
tests/cluster/fault_injector.so: tests/cluster/fault_injector.c
	$(AM_V_CC)mkdir -p tests/cluster && $(CC) $(AM_CPPFLAGS) $(AM_CFLAGS) $(CFLAGS) -fPIC -shared -o $@ $(srcdir)/tests/cluster/fault_injector.c -ldl
CLEANFILES += tests/cluster/fault_injector.so
# Preloaded into commands. It precedes a sanitizer's runtime, so it is built without the usual flags.
noinst_DATA += tests/admin/interrupt_write.so
tests/admin/interrupt_write.so: tests/admin/interrupt_write.c
	$(AM_V_CC)mkdir -p tests/admin && $(CC) -Wall -Wextra -fPIC -shared -o $@ $(srcdir)/tests/admin/interrupt_write.c -ldl
CLEANFILES += tests/admin/interrupt_write.so
EXTRA_DIST += tests/admin/interrupt_write.c
tests_cluster_last_use_SOURCES = tests/cluster/last_use.c
tests_cluster_last_use_LDADD = -lpthread -ldl

# --- the simulator: whole clusters in one process, from seeds; members that come and go, power losses, stops, lossy links
noinst_PROGRAMS += tests/sim/sim
tests_sim_sim_SOURCES = tests/sim/check.c tests/sim/client.c tests/sim/client.h tests/sim/service.c tests/sim/disk.c tests/sim/env.c tests/sim/fault.c tests/sim/fault.h tests/sim/scenario.c tests/sim/files.c tests/sim/directory.c tests/sim/net.c \
	tests/sim/mutants.def tests/sim/server.c tests/sim/sim.c tests/sim/sim.h
# Only the simulator's own copy of server/raft contains the planted bugs (server/raft/mutant.h).
tests_sim_sim_SOURCES += $(server_raft_sources)
tests_sim_sim_CPPFLAGS = $(AM_CPPFLAGS) -DKM_SIMULATOR
tests_sim_sim_LDADD = $(unit_libs)
# the real storage layer meets the simulator's files and clock (files.c)
tests_sim_sim_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=open,--wrap=openat,--wrap=close,--wrap=read,--wrap=write,--wrap=pread,--wrap=pwrite,--wrap=ftruncate \
	-Wl,--wrap=fsync,--wrap=fdatasync,--wrap=faccessat,--wrap=renameat,--wrap=flock,--wrap=clock_gettime,--wrap=_exit,--wrap=km_crc32c
dist_check_SCRIPTS += tests/sim/hundred-seeds tests/sim/no-mutants-installed tests/sim/run
TESTS += tests/sim/hundred-seeds tests/sim/no-mutants-installed
dist_check_SCRIPTS += tests/libraft-internals tests/type-names
TESTS += tests/libraft-internals tests/type-names
# make check-sim SEED=n replays one seed with its trace; without SEED, SEEDS (500) of them, each a minute of simulated time
.PHONY: check-sim check-sim-scenarios check-sim-mutants check-sim-nightly
check-sim: all
	tests/sim/sim --seconds 52 --jobs $$(nproc) $(if $(SEED),--seed $(SEED) --trace,--seeds $(or $(SEEDS),500))
# the scenes in which planted faults are looked for, without any
check-sim-scenarios: all
	tests/sim/sim --seconds 22 --jobs $$(nproc) --scenario all --seeds $(or $(SEEDS),1000)
# each planted fault must be noticed
check-sim-mutants: all
	tests/sim/sim --jobs $$(nproc) --mutant $(or $(MUTANT),all)
# seeds that nobody has seen, for FOR seconds (8 hours)
check-sim-nightly: all
	tests/sim/sim --seconds 52 --jobs $$(nproc) --first $$(date +%s)0000 --for $(or $(FOR),28800)

# A rolling upgrade and downgrade. Nothing is released yet, so the older server is this source,
# limited to the previous feature level.
.PHONY: check-upgrade generated-sources
old_build = $(abs_top_builddir)/upgrade
generated-sources: $(BUILT_SOURCES)
check-upgrade: all
	mkdir -p '$(old_build)'
	cd '$(old_build)' && '$(abs_top_srcdir)/configure' -q CC='$(CC)' CFLAGS='$(CFLAGS)' CPPFLAGS=-DKM_FEATURE_LEVEL=3
	$(MAKE) -C '$(old_build)' generated-sources
	$(MAKE) -C '$(old_build)' keymootd
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/cluster/upgrade '$(old_build)/keymootd'
dist_check_SCRIPTS += tests/cluster/upgrade

# --- recovery from a log entry that cannot be applied
check_PROGRAMS += tests/cluster/poison_log
tests_cluster_poison_log_SOURCES = tests/cluster/poison_log.c
tests_cluster_poison_log_LDADD = $(unit_libs)

noinst_PROGRAMS += tests/admin/application
tests_admin_application_SOURCES = tests/admin/application.c
tests_admin_application_LDADD = -ldl
dist_check_SCRIPTS += tests/cluster/test-bad-entry.sh
TESTS += tests/cluster/test-bad-entry.sh

# --- keymootd --dev, from outside
dist_check_SCRIPTS += tests/cluster/test-dev.sh tests/cluster/test-daemon.sh
TESTS += tests/cluster/test-dev.sh tests/cluster/test-daemon.sh

# --- suites of their own
# GCC 12's TSan takes what lies before a loaded module's thread-local block for its size, if the block begins 16 bytes into a page.
AM_TESTS_ENVIRONMENT = KEYMOOT_BUILD='$(abs_top_builddir)'; export KEYMOOT_BUILD; CC='$(CC)'; export CC; \
	TSAN_OPTIONS="suppressions=$(abs_srcdir)/tests/tsan.supp intercept_tls_get_addr=0 $$TSAN_OPTIONS"; export TSAN_OPTIONS; \
	UBSAN_OPTIONS="print_stacktrace=1 $$UBSAN_OPTIONS"; export UBSAN_OPTIONS;
EXTRA_DIST += tests/tsan.supp
# A test that hangs is ended and fails; it does not take the whole run with it.
LOG_COMPILER = timeout
AM_LOG_FLAGS = -k 10 $(or $(TEST_SECONDS),1200)
dist_check_SCRIPTS += tests/cluster/short tests/hsm/short tests/cluster/test-members.sh tests/cluster/test-recovery.sh tests/cluster/leases
TESTS += tests/cluster/short tests/hsm/short tests/cluster/test-members.sh tests/cluster/test-recovery.sh tests/cluster/leases

# --- what has threads, in a build with --enable-sanitize=thread
.PHONY: check-tsan
if HAVE_TEST_LIBS
tsan_tests = tests/unit/test_key_cache tests/unit/test_builtin tests/unit/test_secret tests/unit/test_log \
	tests/unit/test_store_find tests/unit/test_disk tests/unit/test_platform_uv tests/unit/test_audit \
	tests/unit/test_client_listener_limits tests/unit/test_executor tests/unit/test_scheduler \
	tests/unit/test_client_listener tests/unit/test_client tests/unit/test_batch tests/unit/test_peers tests/unit/test_sp tests/unit/test_handle \
	tests/unit/test_remote tests/loop/test_service_token tests/loop/test_service_object tests/loop/run
endif
check-tsan:
	$(MAKE) check TESTS='$(tsan_tests)' check_PROGRAMS='$(filter tests/loop/%,$(check_PROGRAMS))'
# each fault alone (or FAULTS="..."), then in pairs for PAIRS seconds; writes docs/faults.md
.PHONY: check-faults
check-faults: all
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/cluster/faults $(FAULTS); rc=$$?; \
	test -z "$(PAIRS)" || KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/cluster/faults pairs $(PAIRS) || rc=1; \
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/cluster/faults page >faults.md && mv faults.md $(srcdir)/docs/faults.md && exit $$rc
.PHONY: check-hosts check-cluster check-hsm bench
check-hosts: all
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/hosts/run
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/hosts/adopted
check-cluster: all
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/cluster/run all
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/cluster/leases all
# HSMs that clone keys among themselves; one that all servers share; a TPM; then all of wrap mode, where an HSM is lost and comes back 1,000 times under load
check-hsm: all
	$(MAKE) $(AM_MAKEFLAGS) check TESTS=
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/hsm/native all
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/hsm/shared || test $$? -eq 77
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/hsm/tpm || test $$? -eq 77
	ROUNDS=$(or $(ROUNDS),1000) KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/hsm/run all
bench: all
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/bench/run
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/bench/recovery

dist_check_SCRIPTS += tests/cluster/test-check-history.sh
TESTS += tests/cluster/test-check-history.sh
EXTRA_DIST += docs/faults.md tests/cluster/faults tests/cluster/faults.def tests/cluster/faults_page.sh tests/cluster/fault_kinds.sh tests/cluster/fault_injector.c
EXTRA_DIST += tests/lib.sh tests/run tests/debian13 tests/bench/run tests/hsm/run tests/hsm/native tests/hsm/shared tests/hsm/tpm tests/hsm/hsm.sh tests/cluster/run tests/hosts/run tests/hosts/hosts.sh \
	tests/hosts/openssl.sh tests/hosts/nginx.sh tests/hosts/apache.sh tests/hosts/postgresql.sh tests/hosts/openssh.sh tests/hosts/java.sh \
	tests/hosts/adopted tests/hosts/Host.java tests/hosts/pkcs11-tool.sh tests/hosts/gnutls.sh contrib/hosts/README.md contrib/hosts/snippet contrib/hosts/uri-pem \
	contrib/cluster.sh contrib/quickstart

# --- the standard's functions, row by row, against any module; tests/conform/run has keymoot and SoftHSMv2
noinst_PROGRAMS += tests/conform/conform
tests_conform_conform_SOURCES = tests/conform/conform.c tests/conform/conform.h tests/conform/names.c tests/conform/fixture.c \
	tests/conform/keys.c tests/conform/keys.h tests/conform/cases_common.c tests/conform/cases_general.c tests/conform/cases_session.c \
	tests/conform/cases_fork.c tests/conform/cases_object.c tests/conform/cases_crypto.c tests/conform/cases_mechanism.c tests/conform/cases_key.c \
	tests/conform/cases_common.h tests/conform/cases_interface.c tests/conform/cases_message.c tests/conform/cases_v3_2.c \
	tests/conform/returns.c tests/conform/returns.def tests/conform/cases_key_creation.c \
	tests/conform/cases_recover.c tests/conform/cases_argument.c tests/conform/cases_login.c
tests_conform_conform_LDADD = -ldl -lpthread
# known answers, from Debian's python3-cryptography-vectors
noinst_PROGRAMS += tests/conform/kat
tests_conform_kat_SOURCES = tests/conform/kat.c tests/conform/kat.h tests/conform/kat.def tests/conform/kat_read.c tests/conform/kat_cipher.c \
	tests/conform/kat_sign.c tests/conform/kat_derive.c tests/conform/kat_lattice.c tests/conform/names.c tests/conform/fixture.c tests/conform/keys.c
tests_conform_kat_LDADD = -ldl -lpthread
tests/conform/names.$(OBJEXT): tests/conform/rv.inc
tests/conform/rv.inc: common/pkcs11/cryptoki_const.h
	$(AM_V_GEN)mkdir -p tests/conform && sed -n 's/^#define \(CKR_[A-Z0-9_]*\) .*/NAME(\1)/p' $(srcdir)/common/pkcs11/cryptoki_const.h >$@
CLEANFILES += tests/conform/rv.inc
dist_check_SCRIPTS += tests/conform/run
.PHONY: check-kat
check-kat: all
	KEYMOOT_BUILD='$(abs_top_builddir)' KAT_EACH=0 $(srcdir)/tests/conform/run kat
EXTRA_DIST += tests/dev.sh tests/conform/acvp tests/conform/softhsm.known tests/conform/keymoot.known \
	tests/conform/vectors/aes-cbc-pad.txt tests/conform/vectors/aes-cts.txt tests/conform/vectors/ecdsa-sha3.txt \
	tests/conform/vectors/hmac-sha3-224.txt tests/conform/vectors/hmac-sha3-256.txt tests/conform/vectors/hmac-sha3-384.txt tests/conform/vectors/hmac-sha3-512.txt tests/conform/vectors/hmac-sha512-224.txt tests/conform/vectors/hmac-sha512-256.txt tests/conform/vectors/pbkdf2.txt tests/conform/vectors/rsa-pkcs-sha3.txt tests/conform/vectors/rsa-pss-sha3.txt
TESTS += tests/conform/run

# --- objects through the module
if HAVE_TEST_LIBS
check_PROGRAMS += tests/loop/test_module_attr tests/loop/test_module_object
endif
tests_loop_test_module_attr_SOURCES = tests/loop/test_module_attr.c tests/loop/attr_rules.def $(loop_fixture)
tests_loop_test_module_attr_LDADD = $(loop_libs)
tests_loop_test_module_object_SOURCES = tests/loop/test_module_object.c $(loop_fixture)
tests_loop_test_module_object_LDADD = $(loop_libs)

# --- a token with a hundred thousand keys: `make check-keys`, KEYS of them
noinst_PROGRAMS += tests/bench/fill tests/bench/lookup
tests_bench_fill_SOURCES = tests/bench/fill.c
tests_bench_fill_LDADD = $(unit_libs)
tests_bench_lookup_SOURCES = tests/bench/lookup.c
tests_bench_lookup_LDFLAGS = -rdynamic
tests_bench_lookup_LDADD = -ldl
.PHONY: check-keys
check-keys: all
	KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/bench/keys
EXTRA_DIST += tests/bench/summary.jq tests/bench/keys tests/bench/gaps tests/bench/recovery tests/cluster/signers.sh
