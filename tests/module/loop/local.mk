# SPDX-License-Identifier: Apache-2.0
# The module against a development server.
dist_check_SCRIPTS += tests/module/loop/exports tests/module/loop/run \
	tests/module/loop/test_tool_pair.sh tests/module/loop/test_tool_import.sh \
	tests/module/loop/test_tool_secret.sh

if HAVE_TEST_LIBS
check_PROGRAMS += tests/module/loop/test_module tests/module/loop/test_module_use \
	tests/module/loop/test_module_derive tests/module/loop/test_module_wrap \
	tests/module/loop/test_module_pair tests/module/loop/test_module_fork \
	tests/module/loop/test_module_outage tests/module/loop/test_module_surface \
	tests/module/loop/test_module_cipher tests/module/loop/test_module_mac \
	tests/module/loop/test_module_bulk tests/module/loop/test_module_lineage \
	tests/module/loop/test_module_attr tests/module/loop/test_module_object \
	tests/module/loop/test_module_cancel
endif

loop_libs = $(CRYPTO_LIBS) $(CMOCKA_LIBS) -ldl -lpthread
loop_fixture = tests/module/loop/loop.c tests/module/loop/loop.h

tests_module_loop_test_module_SOURCES = tests/module/loop/test_module.c $(loop_fixture)
tests_module_loop_test_module_LDADD = $(loop_libs)

tests_module_loop_test_module_attr_SOURCES = tests/module/loop/test_module_attr.c \
	tests/module/loop/attr_rules.def $(loop_fixture)
tests_module_loop_test_module_attr_LDADD = $(loop_libs)

tests_module_loop_test_module_bulk_SOURCES = tests/module/loop/test_module_bulk.c $(loop_fixture)
tests_module_loop_test_module_bulk_LDADD = $(loop_libs)

tests_module_loop_test_module_cancel_SOURCES = tests/module/loop/test_module_cancel.c \
	$(loop_fixture)
tests_module_loop_test_module_cancel_LDADD = $(loop_libs)

tests_module_loop_test_module_cipher_SOURCES = tests/module/loop/test_module_cipher.c \
	$(loop_fixture)
tests_module_loop_test_module_cipher_LDADD = $(loop_libs)

tests_module_loop_test_module_derive_SOURCES = tests/module/loop/test_module_derive.c \
	$(loop_fixture)
tests_module_loop_test_module_derive_LDADD = $(loop_libs)

tests_module_loop_test_module_fork_SOURCES = tests/module/loop/test_module_fork.c $(loop_fixture)
tests_module_loop_test_module_fork_LDADD = $(loop_libs)

tests_module_loop_test_module_lineage_SOURCES = tests/module/loop/test_module_lineage.c \
	$(loop_fixture)
tests_module_loop_test_module_lineage_LDADD = $(loop_libs)

tests_module_loop_test_module_mac_SOURCES = tests/module/loop/test_module_mac.c $(loop_fixture)
tests_module_loop_test_module_mac_LDADD = $(loop_libs)

tests_module_loop_test_module_object_SOURCES = tests/module/loop/test_module_object.c \
	$(loop_fixture)
tests_module_loop_test_module_object_LDADD = $(loop_libs)

tests_module_loop_test_module_outage_SOURCES = tests/module/loop/test_module_outage.c \
	$(loop_fixture)
tests_module_loop_test_module_outage_LDADD = $(loop_libs)

tests_module_loop_test_module_pair_SOURCES = tests/module/loop/test_module_pair.c $(loop_fixture)
tests_module_loop_test_module_pair_LDADD = $(loop_libs)

tests_module_loop_test_module_surface_SOURCES = tests/module/loop/test_module_surface.c \
	$(loop_fixture)
tests_module_loop_test_module_surface_LDADD = $(loop_libs)

tests_module_loop_test_module_use_SOURCES = tests/module/loop/test_module_use.c $(loop_fixture)
tests_module_loop_test_module_use_LDADD = $(loop_libs)

tests_module_loop_test_module_wrap_SOURCES = tests/module/loop/test_module_wrap.c $(loop_fixture)
tests_module_loop_test_module_wrap_LDADD = $(loop_libs)
