# SPDX-License-Identifier: Apache-2.0
# PKCS#11 conformance and known-answer tests, for any module.
noinst_PROGRAMS += tests/conform/conform tests/conform/kat
dist_check_SCRIPTS += tests/conform/run
TESTS += tests/conform/run
EXTRA_DIST += tests/conform/acvp tests/conform/softhsm.known tests/conform/keymoot.known \
	tests/conform/vectors

tests_conform_conform_SOURCES = tests/conform/conform.c tests/conform/conform.h \
	tests/conform/names.c tests/conform/fixture.c tests/conform/keys.c tests/conform/keys.h \
	tests/conform/cases_common.c tests/conform/cases_general.c tests/conform/cases_session.c \
	tests/conform/cases_fork.c tests/conform/cases_object.c tests/conform/cases_crypto.c \
	tests/conform/cases_mechanism.c tests/conform/cases_key.c tests/conform/cases_common.h \
	tests/conform/cases_interface.c tests/conform/cases_message.c tests/conform/cases_v3_2.c \
	tests/conform/returns.c tests/conform/returns.def tests/conform/cases_key_creation.c \
	tests/conform/cases_recover.c tests/conform/cases_argument.c tests/conform/cases_login.c
tests_conform_conform_LDADD = -ldl -lpthread

tests_conform_kat_SOURCES = tests/conform/kat.c tests/conform/kat.h tests/conform/kat.def \
	tests/conform/kat_read.c tests/conform/kat_cipher.c tests/conform/kat_sign.c \
	tests/conform/kat_derive.c tests/conform/kat_lattice.c tests/conform/names.c \
	tests/conform/fixture.c tests/conform/keys.c
tests_conform_kat_LDADD = -ldl -lpthread

# All known answers, instead of three from each file.
.PHONY: check-kat
check-kat: all
	KAT_EACH=0 $(run_test)/conform/run kat
