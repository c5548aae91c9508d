# SPDX-License-Identifier: Apache-2.0
# keymoot-console, which `keymoot console` executes. cli/local.mk has its options.
bin_PROGRAMS += keymoot-console
keymoot_console_CFLAGS = $(cli_flags)
keymoot_console_LDFLAGS = $(cli_link_flags)
keymoot_console_LDADD = $(cli_archives) $(tools_libs) $(cli_libs) $(MICROHTTPD_LIBS) \
	$(GNUTLS_LIBS)

# The console's page is compiled into the program, as rows of {"/NAME", "CONTENT"}.
console_files = \
	console/page/charts.js \
	console/page/diff.js \
	console/page/dom.js \
	console/page/icon.svg \
	console/page/index.html \
	console/page/main.js \
	console/page/problems.js \
	console/page/style.css \
	console/page/traffic.js \
	console/page/view_audit.js \
	console/page/view_details.js \
	console/page/view_governance.js \
	console/page/view_keys.js \
	console/page/view_overview.js
EXTRA_DIST += $(console_files)
BUILT_SOURCES += console/files.inc
CLEANFILES += console/files.inc
console/files.inc: $(console_files)
	$(AM_V_GEN)$(MKDIR_P) $(@D) && for file in $(console_files); do \
		echo "{\"/$${file##*/}\","; \
		od -An -v -to1 $(srcdir)/$$file | sed 's/ /\\/g; s/.*/"&"/'; \
		echo "},"; \
	done >$@.tmp && mv $@.tmp $@

keymoot_console_SOURCES = \
	console/command.c \
	console/console.h \
	console/http.c \
	console/keys.c \
	console/main.c \
	console/query.c \
	console/sources.c
