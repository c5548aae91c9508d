# SPDX-License-Identifier: Apache-2.0
# keymoot-console, which `keymoot console` executes. cli/local.mk has its options.
bin_PROGRAMS += keymoot-console
keymoot_console_CFLAGS = $(cli_flags)
keymoot_console_LDFLAGS = $(cli_link_flags)
keymoot_console_LDADD = $(cli_archives) $(tools_libs) $(cli_libs) $(MICROHTTPD_LIBS) \
	$(GNUTLS_LIBS) $(UNISTRING_LIBS)

EXTRA_DIST += console/page

keymoot_console_SOURCES = \
	console/command.c \
	console/console.h \
	console/http.c \
	console/keys.c \
	console/main.c \
	console/page_files.c \
	console/page_files.h \
	console/query.c \
	console/sources.c
