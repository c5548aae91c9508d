# SPDX-License-Identifier: Apache-2.0
# The module against a development server, and the service on a replica in one process.
dist_check_SCRIPTS += tests/loop/exports tests/loop/run tests/loop/test_tool_pair.sh \
	tests/loop/test_tool_import.sh tests/loop/test_tool_secret.sh
TESTS += tests/loop/exports tests/loop/test_tool_import.sh tests/loop/test_tool_pair.sh \
	tests/loop/test_tool_secret.sh

if HAVE_TEST_LIBS
check_PROGRAMS += tests/loop/test_module tests/loop/test_module_use \
	tests/loop/test_module_derive tests/loop/test_module_wrap tests/loop/test_module_pair \
	tests/loop/test_module_fork tests/loop/test_module_outage tests/loop/test_module_surface \
	tests/loop/test_module_cipher tests/loop/test_module_mac tests/loop/test_module_bulk \
	tests/loop/test_module_lineage tests/loop/test_module_attr tests/loop/test_module_object \
	tests/loop/test_service_token tests/loop/test_service_object tests/loop/test_service_log \
	tests/loop/test_service_state tests/loop/test_service_deny tests/loop/test_service_work
TESTS += tests/loop/run tests/loop/test_service_token tests/loop/test_service_object \
	tests/loop/test_service_log tests/loop/test_service_state tests/loop/test_service_deny \
	tests/loop/test_service_work
endif

loop_libs = $(CRYPTO_LIBS) $(CMOCKA_LIBS) -ldl -lpthread
loop_fixture = tests/loop/loop.c tests/loop/loop.h
server_fixture = tests/loop/server_fixture.c tests/loop/server_fixture.h tests/unit/unit.h

tests_loop_test_module_SOURCES = tests/loop/test_module.c $(loop_fixture)
tests_loop_test_module_LDADD = $(loop_libs)

tests_loop_test_module_attr_SOURCES = tests/loop/test_module_attr.c \
	tests/loop/attr_rules.def $(loop_fixture)
tests_loop_test_module_attr_LDADD = $(loop_libs)

tests_loop_test_module_bulk_SOURCES = tests/loop/test_module_bulk.c $(loop_fixture)
tests_loop_test_module_bulk_LDADD = $(loop_libs)

tests_loop_test_module_cipher_SOURCES = tests/loop/test_module_cipher.c $(loop_fixture)
tests_loop_test_module_cipher_LDADD = $(loop_libs)

tests_loop_test_module_derive_SOURCES = tests/loop/test_module_derive.c $(loop_fixture)
tests_loop_test_module_derive_LDADD = $(loop_libs)

tests_loop_test_module_fork_SOURCES = tests/loop/test_module_fork.c $(loop_fixture)
tests_loop_test_module_fork_LDADD = $(loop_libs)

tests_loop_test_module_lineage_SOURCES = tests/loop/test_module_lineage.c $(loop_fixture)
tests_loop_test_module_lineage_LDADD = $(loop_libs)

tests_loop_test_module_mac_SOURCES = tests/loop/test_module_mac.c $(loop_fixture)
tests_loop_test_module_mac_LDADD = $(loop_libs)

tests_loop_test_module_object_SOURCES = tests/loop/test_module_object.c $(loop_fixture)
tests_loop_test_module_object_LDADD = $(loop_libs)

tests_loop_test_module_outage_SOURCES = tests/loop/test_module_outage.c $(loop_fixture)
tests_loop_test_module_outage_LDADD = $(loop_libs)

tests_loop_test_module_pair_SOURCES = tests/loop/test_module_pair.c $(loop_fixture)
tests_loop_test_module_pair_LDADD = $(loop_libs)

tests_loop_test_module_surface_SOURCES = tests/loop/test_module_surface.c $(loop_fixture)
tests_loop_test_module_surface_LDADD = $(loop_libs)

tests_loop_test_module_use_SOURCES = tests/loop/test_module_use.c $(loop_fixture)
tests_loop_test_module_use_LDADD = $(loop_libs)

tests_loop_test_module_wrap_SOURCES = tests/loop/test_module_wrap.c $(loop_fixture)
tests_loop_test_module_wrap_LDADD = $(loop_libs)

tests_loop_test_service_deny_SOURCES = tests/loop/test_service_deny.c $(server_fixture)
tests_loop_test_service_deny_LDFLAGS = $(AM_LDFLAGS) \
	-Wl,--wrap=km_policy_decide,--wrap=km_audit_refusals_note
tests_loop_test_service_deny_LDADD = $(unit_libs)

tests_loop_test_service_log_SOURCES = tests/loop/test_service_log.c $(server_fixture)
tests_loop_test_service_log_LDADD = $(unit_libs)

tests_loop_test_service_object_SOURCES = tests/loop/test_service_object.c \
	$(server_fixture)
tests_loop_test_service_object_LDADD = $(unit_libs)

tests_loop_test_service_state_SOURCES = tests/loop/test_service_state.c $(server_fixture)
tests_loop_test_service_state_LDADD = $(unit_libs)

tests_loop_test_service_token_SOURCES = tests/loop/test_service_token.c $(server_fixture)
tests_loop_test_service_token_LDADD = $(unit_libs)

tests_loop_test_service_work_SOURCES = tests/loop/test_service_work.c $(server_fixture)
tests_loop_test_service_work_LDFLAGS = $(AM_LDFLAGS) \
	-Wl,--wrap=pthread_rwlock_rdlock,--wrap=pthread_rwlock_unlock \
	-Wl,--wrap=memcmp,--wrap=km_tree_above,--wrap=km_replica_change
tests_loop_test_service_work_LDADD = $(unit_libs)
