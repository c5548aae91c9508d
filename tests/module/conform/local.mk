# SPDX-License-Identifier: Apache-2.0
# PKCS#11 conformance and known-answer tests, for any module.
check_PROGRAMS += tests/module/conform/conform tests/module/conform/kat
dist_check_SCRIPTS += tests/module/conform/run
EXTRA_DIST += tests/module/conform/acvp tests/module/conform/softhsm.known \
	tests/module/conform/keymoot.known tests/module/conform/vectors

tests_module_conform_conform_SOURCES = tests/module/conform/conform.c \
	tests/module/conform/conform.h tests/module/conform/names.c tests/module/conform/fixture.c \
	tests/module/conform/keys.c tests/module/conform/keys.h tests/module/conform/cases_common.c \
	tests/module/conform/cases_general.c tests/module/conform/cases_session.c \
	tests/module/conform/cases_fork.c tests/module/conform/cases_object.c \
	tests/module/conform/cases_crypto.c tests/module/conform/cases_mechanism.c \
	tests/module/conform/cases_key.c tests/module/conform/cases_common.h \
	tests/module/conform/cases_interface.c tests/module/conform/cases_message.c \
	tests/module/conform/cases_v3_2.c tests/module/conform/returns.c \
	tests/module/conform/returns.def tests/module/conform/cases_key_creation.c \
	tests/module/conform/cases_recover.c tests/module/conform/cases_argument.c \
	tests/module/conform/cases_login.c
tests_module_conform_conform_LDADD = -ldl -lpthread

tests_module_conform_kat_SOURCES = tests/module/conform/kat.c tests/module/conform/kat.h \
	tests/module/conform/kat.def tests/module/conform/kat_read.c \
	tests/module/conform/kat_cipher.c tests/module/conform/kat_sign.c \
	tests/module/conform/kat_derive.c tests/module/conform/kat_lattice.c \
	tests/module/conform/names.c tests/module/conform/fixture.c tests/module/conform/keys.c
tests_module_conform_kat_LDADD = -ldl -lpthread
