# SPDX-License-Identifier: Apache-2.0
# keymoot-console, which `keymoot console` executes.
bin_PROGRAMS += keymoot-console
keymoot_console_CFLAGS = $(program_flags)
keymoot_console_LDFLAGS = $(program_link_flags)
keymoot_console_LDADD = $(program_archives) $(tools_libs) $(program_libs) $(MICROHTTPD_LIBS) \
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
