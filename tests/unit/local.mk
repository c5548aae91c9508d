# SPDX-License-Identifier: Apache-2.0
# Unit tests. Each is a cmocka program; by default its source is NAME.c.
dist_check_SCRIPTS += tests/unit/cryptoki-headers tests/unit/keymootd-linkage \
	tests/unit/nng-linkage
TESTS += tests/unit/cryptoki-headers tests/unit/keymootd-linkage tests/unit/nng-linkage
EXTRA_DIST += tests/unit/wait.h tests/unit/unit.h

if HAVE_TEST_LIBS
unit_programs = tests/unit/test_admission tests/unit/test_attr tests/unit/test_audit \
	tests/unit/test_backend_input tests/unit/test_batch tests/unit/test_builtin \
	tests/unit/test_builtin_ec tests/unit/test_builtin_pqc tests/unit/test_builtin_rsa \
	tests/unit/test_builtin_secret tests/unit/test_builtin_symmetric tests/unit/test_channel \
	tests/unit/test_client tests/unit/test_client_listener \
	tests/unit/test_client_listener_limits tests/unit/test_client_network \
	tests/unit/test_client_recovery tests/unit/test_client_slow tests/unit/test_codec \
	tests/unit/test_conf tests/unit/test_decode tests/unit/test_dialer tests/unit/test_disk \
	tests/unit/test_disk_crash tests/unit/test_disk_damage tests/unit/test_policy_language \
	tests/unit/test_executor tests/unit/test_file tests/unit/test_guard tests/unit/test_handle \
	tests/unit/test_hsm_ceremony tests/unit/test_hsm_faults tests/unit/test_hsm_presets \
	tests/unit/test_identity tests/unit/test_jwt tests/unit/test_key_cache tests/unit/test_lease \
	tests/unit/test_levels tests/unit/test_error tests/unit/test_health \
	tests/unit/test_lineage tests/unit/test_listener tests/unit/test_log tests/unit/test_login \
	tests/unit/test_master_key tests/unit/test_mech tests/unit/test_mech_param \
	tests/unit/test_named_counters tests/unit/test_nng_sockets tests/unit/test_operation \
	tests/unit/test_p11 tests/unit/test_peers tests/unit/test_platform_uv \
	tests/unit/test_raft_io tests/unit/test_remote tests/unit/test_scheduler \
	tests/unit/test_secret tests/unit/test_server_check tests/unit/test_server_conf \
	tests/unit/test_service_deny tests/unit/test_service_log tests/unit/test_service_object \
	tests/unit/test_service_state tests/unit/test_service_token tests/unit/test_service_work \
	tests/unit/test_sp tests/unit/test_store tests/unit/test_store_client \
	tests/unit/test_store_find tests/unit/test_store_master_key tests/unit/test_store_members \
	tests/unit/test_store_last_use tests/unit/test_store_memory tests/unit/test_store_quota \
	tests/unit/test_store_series tests/unit/test_store_destruction tests/unit/test_store_work \
	tests/unit/test_store_invitations \
	tests/unit/test_store_invariants tests/unit/test_store_backup tests/unit/test_store_trash \
	tests/unit/test_store_snapshot tests/unit/test_surface tests/unit/test_template \
	tests/unit/test_transfer tests/unit/test_watermark tests/unit/test_fork_barrier \
	tests/unit/test_backup_file tests/unit/test_call
check_PROGRAMS += $(unit_programs)
TESTS += $(unit_programs)
endif

common_libs = common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(CMOCKA_LIBS)
store_libs = $(server_libs) $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(CMOCKA_LIBS) -lpthread
module_libs = module/libkmmodule.la common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) \
	$(CMOCKA_LIBS) -lpthread
net_libs = $(server_libs) $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(UV_LIBS) $(NNG_LIBS) $(CMOCKA_LIBS) \
	-lpthread
manual_clock = tests/unit/manual_clock.c tests/unit/manual_clock.h
manual_clock_ldflags = $(AM_LDFLAGS) -Wl,--wrap=km_now_ms,--wrap=km_boot_ms
builtin_fixture = tests/unit/builtin_fixture.c tests/unit/builtin_fixture.h \
	tests/unit/tmpl.h
hsm_fixture = tests/unit/hsm_fixture.c tests/unit/hsm_fixture.h tests/unit/unit.h \
	$(builtin_fixture)
hsm_fixture_object = tests/unit/hsm_fixture.o
$(hsm_fixture_object): | $(quick_softhsm)
disk_fixture = tests/unit/disk_fixture.c tests/unit/disk_fixture.h tests/unit/unit.h
server_fixture = tests/unit/server_fixture.c tests/unit/server_fixture.h tests/unit/unit.h \
	tests/unit/service_call.h \
	tests/unit/sample_jwt.h
net_fixture = tests/unit/net_fixture.c tests/unit/net_fixture.h tests/unit/pki.c \
	tests/unit/pki.h

tests_unit_test_admission_LDADD = $(net_libs)

tests_unit_test_attr_LDADD = $(unit_libs)

tests_unit_test_audit_LDADD = $(unit_libs)

tests_unit_test_call_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=km_client_try_call
tests_unit_test_call_LDADD = libclient/libkmclient.a $(net_libs)

tests_unit_test_backend_input_SOURCES = tests/unit/test_backend_input.c $(hsm_fixture)
tests_unit_test_backend_input_LDADD = $(unit_libs)

tests_unit_test_batch_SOURCES = tests/unit/test_batch.c $(net_fixture) $(manual_clock)
tests_unit_test_batch_LDFLAGS = $(manual_clock_ldflags)
tests_unit_test_batch_LDADD = $(net_libs)

tests_unit_test_builtin_SOURCES = tests/unit/test_builtin.c $(builtin_fixture)
tests_unit_test_builtin_LDADD = $(unit_libs)

tests_unit_test_builtin_ec_SOURCES = tests/unit/test_builtin_ec.c $(builtin_fixture)
tests_unit_test_builtin_ec_LDADD = $(unit_libs)

tests_unit_test_builtin_pqc_SOURCES = tests/unit/test_builtin_pqc.c $(builtin_fixture)
tests_unit_test_builtin_pqc_LDADD = $(unit_libs)

tests_unit_test_builtin_rsa_SOURCES = tests/unit/test_builtin_rsa.c $(builtin_fixture)
tests_unit_test_builtin_rsa_LDADD = $(unit_libs)

tests_unit_test_builtin_secret_SOURCES = tests/unit/test_builtin_secret.c \
	$(builtin_fixture)
tests_unit_test_builtin_secret_LDADD = $(unit_libs)

tests_unit_test_builtin_symmetric_SOURCES = tests/unit/test_builtin_symmetric.c \
	$(builtin_fixture)
tests_unit_test_builtin_symmetric_LDADD = $(unit_libs)

tests_unit_test_channel_SOURCES = tests/unit/test_channel.c tests/unit/pki.c \
	tests/unit/pki.h
tests_unit_test_channel_LDADD = $(net_libs)

tests_unit_test_client_SOURCES = tests/unit/test_client.c $(net_fixture) $(manual_clock)
tests_unit_test_client_LDFLAGS = $(manual_clock_ldflags)
tests_unit_test_client_LDADD = $(net_libs)

tests_unit_test_client_network_SOURCES = tests/unit/test_client_network.c $(net_fixture)
tests_unit_test_client_network_LDADD = $(net_libs)

tests_unit_test_client_recovery_SOURCES = tests/unit/test_client_recovery.c $(net_fixture) \
	$(manual_clock)
tests_unit_test_client_recovery_LDFLAGS = $(manual_clock_ldflags)
tests_unit_test_client_recovery_LDADD = $(net_libs)

tests_unit_test_client_slow_SOURCES = tests/unit/test_client_slow.c $(net_fixture) $(manual_clock)
tests_unit_test_client_slow_LDFLAGS = $(manual_clock_ldflags)
tests_unit_test_client_slow_LDADD = $(net_libs)

tests_unit_test_client_listener_SOURCES = tests/unit/test_client_listener.c $(net_fixture) \
	$(manual_clock)
tests_unit_test_client_listener_LDFLAGS = $(manual_clock_ldflags)
tests_unit_test_client_listener_LDADD = $(net_libs)

tests_unit_test_client_listener_limits_SOURCES = tests/unit/test_client_listener_limits.c \
	$(net_fixture)
tests_unit_test_client_listener_limits_LDADD = $(net_libs)

tests_unit_test_codec_LDADD = $(unit_libs)

tests_unit_test_conf_LDADD = $(common_libs)

tests_unit_test_decode_LDADD = $(net_libs)

tests_unit_test_dialer_LDADD = $(net_libs)

tests_unit_test_disk_SOURCES = tests/unit/test_disk.c $(disk_fixture)
tests_unit_test_disk_LDADD = $(unit_libs)

tests_unit_test_disk_crash_SOURCES = tests/unit/test_disk_crash.c $(disk_fixture)
tests_unit_test_disk_crash_LDADD = $(unit_libs)

tests_unit_test_disk_damage_SOURCES = tests/unit/test_disk_damage.c $(disk_fixture)
tests_unit_test_disk_damage_LDADD = $(unit_libs)

tests_unit_test_executor_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=km_thread_start
tests_unit_test_executor_LDADD = $(net_libs)

tests_unit_test_file_LDADD = $(unit_libs)

tests_unit_test_fork_barrier_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=madvise
tests_unit_test_fork_barrier_LDADD = $(common_libs)

tests_unit_test_guard_SOURCES = tests/unit/test_guard.c tests/fuzz/hostile_parent.c \
	tests/fuzz/message.c tests/fuzz/variables.c $(hsm_fixture)
tests_unit_test_guard_LDADD = $(unit_libs)
tests_unit_test_handle_SOURCES = tests/unit/test_handle.c tests/unit/fake_client.c \
	tests/unit/fake_client.h
tests_unit_test_handle_LDADD = $(module_libs)

tests_unit_test_hsm_ceremony_SOURCES = tests/unit/test_hsm_ceremony.c $(hsm_fixture) \
	tests/unit/pki.c tests/unit/pki.h
tests_unit_test_hsm_ceremony_LDADD = $(unit_libs)

tests_unit_test_hsm_faults_SOURCES = tests/unit/test_hsm_faults.c $(hsm_fixture)
tests_unit_test_hsm_faults_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=km_library_session_take
tests_unit_test_hsm_faults_LDADD = $(unit_libs)
EXTRA_tests_unit_test_hsm_faults_DEPENDENCIES = $(fake_hsm)

tests_unit_test_hsm_presets_SOURCES = tests/unit/test_hsm_presets.c $(hsm_fixture)
tests_unit_test_hsm_presets_LDADD = $(unit_libs)
EXTRA_tests_unit_test_hsm_presets_DEPENDENCIES = $(fake_hsm)

tests_unit_test_jwt_SOURCES = tests/unit/test_jwt.c tests/unit/jwt_fixture.c \
	tests/unit/jwt_fixture.h
tests_unit_test_jwt_LDADD = $(store_libs)
tests_unit_test_levels_LDADD = $(store_libs)

tests_unit_test_policy_language_LDADD = $(store_libs)

tests_unit_test_identity_LDADD = $(common_libs)

tests_unit_test_key_cache_LDADD = $(unit_libs)

tests_unit_test_lease_LDADD = $(unit_libs)

tests_unit_test_lineage_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=km_param_set_of_object
tests_unit_test_lineage_LDADD = $(unit_libs)

tests_unit_test_listener_SOURCES = tests/unit/test_listener.c $(net_fixture)
tests_unit_test_listener_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=realloc
tests_unit_test_listener_LDADD = $(net_libs)

tests_unit_test_error_LDADD = $(common_libs)

tests_unit_test_health_LDADD = common/libkmtools.la $(common_libs)

tests_unit_test_log_LDADD = $(common_libs)

tests_unit_test_login_LDADD = $(unit_libs)

tests_unit_test_master_key_LDADD = $(unit_libs)

tests_unit_test_mech_LDADD = $(unit_libs)

tests_unit_test_mech_param_LDADD = $(unit_libs)

tests_unit_test_named_counters_LDADD = $(store_libs)

tests_unit_test_nng_sockets_SOURCES = tests/unit/test_nng_sockets.c $(net_fixture)
tests_unit_test_nng_sockets_LDADD = $(net_libs)

tests_unit_test_operation_SOURCES = tests/unit/test_operation.c tests/unit/fake_client.c
tests_unit_test_operation_LDADD = $(module_libs)

tests_unit_test_p11_SOURCES = tests/unit/test_p11.c $(hsm_fixture)
tests_unit_test_p11_LDADD = $(unit_libs)

tests_unit_test_peers_SOURCES = tests/unit/test_peers.c $(net_fixture) $(manual_clock)
tests_unit_test_peers_LDFLAGS = $(manual_clock_ldflags)
tests_unit_test_peers_LDADD = $(net_libs)

tests_unit_test_platform_uv_LDADD = $(unit_libs)

tests_unit_test_raft_io_SOURCES = tests/unit/test_raft_io.c $(disk_fixture) $(server_fixture)
tests_unit_test_raft_io_LDADD = $(unit_libs)

tests_unit_test_remote_SOURCES = tests/unit/test_remote.c tests/unit/fake_client.c
tests_unit_test_remote_LDADD = $(module_libs)

tests_unit_test_scheduler_LDADD = $(net_libs)

tests_unit_test_secret_LDADD = $(common_libs)

tests_unit_test_server_check_SOURCES = tests/unit/test_server_check.c $(net_fixture) $(manual_clock)
tests_unit_test_server_check_LDFLAGS = $(manual_clock_ldflags)
tests_unit_test_server_check_LDADD = $(net_libs)

tests_unit_test_server_conf_LDADD = $(unit_libs)

tests_unit_test_service_deny_SOURCES = tests/unit/test_service_deny.c $(server_fixture)
tests_unit_test_service_deny_LDFLAGS = $(AM_LDFLAGS) \
	-Wl,--wrap=km_policy_decide,--wrap=km_audit_refusals_note
tests_unit_test_service_deny_LDADD = $(unit_libs)

tests_unit_test_service_log_SOURCES = tests/unit/test_service_log.c $(server_fixture)
tests_unit_test_service_log_LDADD = $(unit_libs)

tests_unit_test_service_object_SOURCES = tests/unit/test_service_object.c \
	$(server_fixture)
tests_unit_test_service_object_LDADD = $(unit_libs)

tests_unit_test_service_state_SOURCES = tests/unit/test_service_state.c $(server_fixture)
tests_unit_test_service_state_LDADD = $(unit_libs)

tests_unit_test_service_token_SOURCES = tests/unit/test_service_token.c $(server_fixture)
tests_unit_test_service_token_LDADD = $(unit_libs)

tests_unit_test_service_work_SOURCES = tests/unit/test_service_work.c $(server_fixture)
tests_unit_test_service_work_LDFLAGS = $(AM_LDFLAGS) \
	-Wl,--wrap=pthread_rwlock_rdlock,--wrap=pthread_rwlock_unlock \
	-Wl,--wrap=memcmp,--wrap=km_tree_above,--wrap=km_replica_change
tests_unit_test_service_work_LDADD = $(unit_libs)

tests_unit_test_sp_LDADD = $(net_libs)

tests_unit_test_store_SOURCES = tests/unit/test_store.c tests/unit/store_fixture.c \
	tests/unit/store_fixture.h
tests_unit_test_store_LDADD = $(store_libs)

tests_unit_test_store_client_SOURCES = tests/unit/test_store_client.c \
	tests/unit/store_fixture.c
tests_unit_test_store_client_LDADD = $(store_libs)

tests_unit_test_store_destruction_SOURCES = tests/unit/test_store_destruction.c \
	tests/unit/store_fixture.c
tests_unit_test_store_destruction_LDADD = $(store_libs)

tests_unit_test_store_trash_SOURCES = tests/unit/test_store_trash.c \
	tests/unit/store_fixture.c
tests_unit_test_store_trash_LDADD = $(store_libs)

tests_unit_test_store_find_SOURCES = tests/unit/test_store_find.c \
	tests/unit/store_fixture.c
tests_unit_test_store_find_LDADD = $(store_libs)

tests_unit_test_store_master_key_SOURCES = tests/unit/test_store_master_key.c \
	tests/unit/store_fixture.c
tests_unit_test_store_master_key_LDADD = $(store_libs)

tests_unit_test_store_members_LDADD = $(store_libs)

tests_unit_test_store_memory_SOURCES = tests/unit/test_store_memory.c \
	tests/unit/store_fixture.c
tests_unit_test_store_memory_LDFLAGS = $(AM_LDFLAGS) \
	-Wl,--wrap=malloc,--wrap=calloc,--wrap=realloc
tests_unit_test_store_memory_LDADD = $(unit_libs)

tests_unit_test_store_quota_SOURCES = tests/unit/test_store_quota.c \
	tests/unit/store_fixture.c
tests_unit_test_store_quota_LDADD = $(store_libs)

tests_unit_test_store_last_use_SOURCES = tests/unit/test_store_last_use.c \
	tests/unit/store_fixture.c
tests_unit_test_store_last_use_LDADD = $(store_libs)
tests_unit_test_store_invariants_SOURCES = tests/unit/test_store_invariants.c \
	tests/unit/store_fixture.c
tests_unit_test_store_invariants_LDADD = $(store_libs)
tests_unit_test_store_series_SOURCES = tests/unit/test_store_series.c \
	tests/unit/store_fixture.c
tests_unit_test_store_series_LDADD = $(store_libs)

tests_unit_test_store_backup_SOURCES = tests/unit/test_store_backup.c \
	tests/unit/store_fixture.c
tests_unit_test_store_backup_LDADD = $(store_libs)

tests_unit_test_store_snapshot_SOURCES = tests/unit/test_store_snapshot.c \
	tests/unit/store_fixture.c
tests_unit_test_store_snapshot_LDADD = $(store_libs)

tests_unit_test_store_invitations_SOURCES = tests/unit/test_store_invitations.c \
	tests/unit/store_fixture.c
tests_unit_test_store_invitations_LDADD = $(store_libs)
tests_unit_test_store_work_SOURCES = tests/unit/test_store_work.c tests/unit/store_fixture.c
tests_unit_test_store_work_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=pthread_rwlock_unlock \
	-Wl,--wrap=km_tree_above,--wrap=km_tree_remove,--wrap=km_tree_each
tests_unit_test_store_work_LDADD = $(store_libs)

tests_unit_test_surface_SOURCES = tests/unit/test_surface.c tests/unit/fake_client.c
tests_unit_test_surface_LDADD = $(module_libs)

tests_unit_test_template_SOURCES = tests/unit/test_template.c tests/unit/tmpl.h
tests_unit_test_template_LDADD = $(unit_libs)

tests_unit_test_transfer_LDADD = $(unit_libs)

tests_unit_test_backup_file_LDADD = $(unit_libs)

tests_unit_test_watermark_SOURCES = tests/unit/test_watermark.c $(disk_fixture)
tests_unit_test_watermark_LDADD = $(unit_libs)
