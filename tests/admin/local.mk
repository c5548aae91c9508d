# SPDX-License-Identifier: Apache-2.0
# Operator mistakes and interrupted commands, against real servers.
noinst_PROGRAMS += tests/admin/keygen_application tests/admin/application
noinst_PROGRAMS += tests/admin/encrypting_application
noinst_LTLIBRARIES += tests/admin/scripted_hsm.la tests/admin/faulty_hsm.la
TESTS += tests/admin/run
EXTRA_DIST += tests/admin/run $(wildcard $(srcdir)/tests/admin/*.py)

tests_admin_application_LDADD = -ldl

tests_admin_encrypting_application_LDADD = -ldl -lpthread

tests_admin_faulty_hsm_la_SOURCES = tests/admin/faulty_hsm.c
tests_admin_faulty_hsm_la_LDFLAGS = $(test_library_ldflags)
tests_admin_faulty_hsm_la_LIBADD = -ldl

tests_admin_keygen_application_LDADD = -ldl

tests_admin_scripted_hsm_la_SOURCES = tests/admin/scripted_hsm.c
tests_admin_scripted_hsm_la_LDFLAGS = $(test_library_ldflags)
tests_admin_scripted_hsm_la_LIBADD = -ldl

# Preloaded into commands. It precedes a sanitizer's runtime, so it lacks the usual flags.
noinst_DATA += tests/admin/interrupt_write.so
EXTRA_DIST += tests/admin/interrupt_write.c
CLEANFILES += tests/admin/interrupt_write.so
tests/admin/interrupt_write.so: tests/admin/interrupt_write.c
	$(AM_V_CC)mkdir -p $(@D) && $(CC) -Wall -Wextra -fPIC -shared -o $@ $< -ldl
