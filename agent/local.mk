# SPDX-License-Identifier: Apache-2.0
# keymoot-agent, which `keymoot agent` executes.
bin_PROGRAMS += keymoot-agent
keymoot_agent_CFLAGS = $(program_flags)
keymoot_agent_LDFLAGS = $(program_link_flags)
keymoot_agent_LDADD = $(program_archives) $(tools_libs) $(program_libs) $(MICROHTTPD_LIBS) \
	$(GNUTLS_LIBS) $(NGHTTP2_LIBS) $(SYSTEMD_LIBS)

kms_generated = agent/kms/kms.pb-c.c agent/kms/kms.pb-c.h
nodist_keymoot_agent_SOURCES = $(kms_generated)
BUILT_SOURCES += $(kms_generated)
CLEANFILES += $(kms_generated)
EXTRA_DIST += agent/kms/kms.proto

keymoot_agent_SOURCES = \
	agent/bearer.c \
	agent/core/cipher.c \
	agent/core/cipher.h \
	agent/core/unix_socket.c \
	agent/core/unix_socket.h \
	agent/kmip/attributes.c \
	agent/kmip/call.h \
	agent/kmip/cipher.c \
	agent/kmip/identifier.c \
	agent/kmip/listener.c \
	agent/kmip/listener.h \
	agent/kmip/locate.c \
	agent/kmip/message.c \
	agent/kmip/message.h \
	agent/kmip/metrics.c \
	agent/kmip/metrics.h \
	agent/kmip/objects.c \
	agent/kmip/store.c \
	agent/kmip/tags.def \
	agent/kmip/ttlv.c \
	agent/kmip/ttlv.h \
	agent/kms/grpc.c \
	agent/kms/grpc.h \
	agent/kms/grpc_server.c \
	agent/kms/kms.c \
	agent/kms/kms.h \
	agent/main.c \
	agent/mounts.c \
	agent/setup.h \
	agent/vault/agent.h \
	agent/vault/answer.c \
	agent/vault/http.c \
	agent/vault/key_cache.c \
	agent/vault/key_cache.h \
	agent/vault/kv.c \
	agent/vault/kv.h \
	agent/vault/kv_delete.c \
	agent/vault/kv_metadata.c \
	agent/vault/mariadb.c \
	agent/vault/request.c \
	agent/vault/request.h \
	agent/vault/sys.c \
	agent/vault/transit.c \
	agent/vault/transit.h \
	agent/vault/transit_cipher.c \
	agent/vault/transit_key.c \
	agent/vault/transit_sign.c
