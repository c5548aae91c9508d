# SPDX-License-Identifier: Apache-2.0
# What keymoot, the agent and the console share above libclient. common/local.mk has the files
# directly in this directory.
noinst_LIBRARIES += common/program/libkmprogram.a
program_flags = $(AM_CFLAGS) $(JANSSON_CFLAGS) $(SODIUM_CFLAGS) -DKM_CHART_JS='"$(CHART_JS)"'
program_link_flags = $(AM_LDFLAGS) -Wl,--as-needed
program_archives = common/program/libkmprogram.a libclient/libkmclient.a
program_libs = $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(JANSSON_LIBS) $(SODIUM_LIBS) -lpthread -ldl

common_program_libkmprogram_a_CFLAGS = $(program_flags)
common_program_libkmprogram_a_SOURCES = \
	common/program/client/connect.c \
	common/program/client/connect.h \
	common/program/client/context.c \
	common/program/client/context.h \
	common/program/client/defaults.c \
	common/program/client/login.c \
	common/program/client/login.h \
	common/program/client/saved_tokens.c \
	common/program/client/saved_tokens.h \
	common/program/client/server_list.c \
	common/program/client/server_list.h \
	common/program/command/command.c \
	common/program/command/command.h \
	common/program/command/file_owner.c \
	common/program/command/file_owner.h \
	common/program/command/pin.c \
	common/program/command/pin.h \
	common/program/renewal/identity.c \
	common/program/renewal/identity.h \
	common/program/renewal/mirror_update.c \
	common/program/renewal/mirror_update.h \
	common/program/renewal/pem_file.c \
	common/program/renewal/pem_file.h \
	common/program/renewal/renewal.c \
	common/program/renewal/renewal.h \
	common/program/renewal/timer_list.c \
	common/program/renewal/timer_list.h \
	common/program/renewal/workload.c \
	common/program/renewal/workload.h \
	common/program/start/agent_options.c \
	common/program/start/agent_options.h \
	common/program/start/console_options.c \
	common/program/start/console_options.h \
	common/program/start/start.c \
	common/program/start/start.h
