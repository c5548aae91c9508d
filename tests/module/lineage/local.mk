# SPDX-License-Identifier: Apache-2.0
# A search for sequences of calls that disclose a sensitive key.
check_PROGRAMS += tests/module/lineage/explore
dist_check_SCRIPTS += tests/module/lineage/run

tests_module_lineage_explore_SOURCES = tests/module/lineage/explore.c tests/module/lineage/setup.c \
	tests/module/lineage/attacker.c tests/module/lineage/attacker.h
tests_module_lineage_explore_LDADD = $(CRYPTO_LIBS) -ldl
