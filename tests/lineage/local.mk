# SPDX-License-Identifier: Apache-2.0
# A search for sequences of calls that disclose a sensitive key.
check_PROGRAMS += tests/lineage/explore
dist_check_SCRIPTS += tests/lineage/run
TESTS += tests/lineage/run

tests_lineage_explore_SOURCES = tests/lineage/explore.c tests/lineage/setup.c \
	tests/lineage/attacker.c tests/lineage/attacker.h
tests_lineage_explore_LDADD = $(CRYPTO_LIBS) -ldl
