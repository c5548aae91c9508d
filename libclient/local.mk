# SPDX-License-Identifier: Apache-2.0
# The requests that keymoot, the agent and the console share.
noinst_LIBRARIES += libclient/libkmclient.a
libclient_libkmclient_a_CFLAGS = $(AM_CFLAGS) $(SODIUM_CFLAGS)
libclient_libkmclient_a_SOURCES = \
	libclient/call.c \
	libclient/call.h \
	libclient/key_list.c \
	libclient/key_list.h \
	libclient/key_name.c \
	libclient/key_name.h \
	libclient/key_request.c \
	libclient/key_request.h \
	libclient/key_template.c \
	libclient/key_template.h \
	libclient/key_use.c \
	libclient/key_use.h \
	libclient/kmip_client.c \
	libclient/kmip_client.h \
	libclient/login.c \
	libclient/login.h \
	libclient/name_form.c \
	libclient/name_form.h \
	libclient/secret.c \
	libclient/secret.h \
	libclient/signer.c \
	libclient/signer.h \
	libclient/wrapped_key.h
