# SPDX-License-Identifier: Apache-2.0
# `make docs` generates the page of mechanisms from the table in the code, and the page of commands
# from their help.
check_PROGRAMS += docs/print-mechanisms
docs_print_mechanisms_SOURCES = docs/print-mechanisms.c
.PHONY: docs
docs: docs/print-mechanisms keymoot$(EXEEXT)
	docs/print-mechanisms >$(srcdir)/docs/reference/mechanisms.md
	$(srcdir)/docs/print-commands ./keymoot >$(srcdir)/docs/reference/commands.md

EXTRA_DIST += docs/build-site docs/site.css docs/site.yml

dist_check_SCRIPTS += docs/check docs/check-links docs/check-pages docs/print-commands
if SERVER
TESTS += docs/check
endif
