# SPDX-License-Identifier: Apache-2.0
# Code shared by the module, the server and the command line. It is position independent because the
# module links it.
noinst_LTLIBRARIES += common/libkmcommon.la
common_libkmcommon_la_CFLAGS = $(AM_CFLAGS) -fvisibility=hidden

common_generated = common/wire/wire.pb-c.c common/wire/wire.pb-c.h
nodist_common_libkmcommon_la_SOURCES = $(common_generated)
BUILT_SOURCES += $(common_generated)
CLEANFILES += $(common_generated)
EXTRA_DIST += common/wire/wire.proto

# GCC takes the file in the directory precompiled.h.gch that has the source file's options.
EXTRA_DIST += common/precompiled.h
if PRECOMPILED
precompiled = common/precompiled.h.gch
precompiled_files = $(precompiled)/programs $(precompiled)/libraries $(precompiled)/tests
BUILT_SOURCES += $(precompiled_files)
CLEANFILES += $(precompiled_files)
%.o %.lo: private AM_CPPFLAGS += -include common/precompiled.h
%.gch/libraries: CFLAGS += -fPIC
%.gch/tests: CFLAGS += -Og
$(precompiled_files): $(srcdir)/common/precompiled.h Makefile
	$(AM_V_GEN)$(MKDIR_P) $(@D) && $(COMPILE) -c -x c-header -o $(@D).$(@F) $< && \
		mv $(@D).$(@F) $@
endif

# The names of the return values, as NAME(CKR_OK) and so on.
BUILT_SOURCES += common/pkcs11/rv.inc
CLEANFILES += common/pkcs11/rv.inc
common/pkcs11/rv.inc: common/pkcs11/cryptoki_const.h
	$(AM_V_GEN)mkdir -p $(@D) && sed -n 's/^#define \(CKR_[A-Z0-9_]*\) .*/NAME(\1)/p' $< >$@

# km_starter_policy is the text of starter.yaml as a C string.
EXTRA_DIST += conf/policy
CLEANFILES += common/policy/starter.c
common/policy/starter.c: $(srcdir)/conf/policy/starter.yaml
	$(AM_V_GEN)$(MKDIR_P) $(@D) && { \
	    echo '#include "common/policy/policy.h"'; \
	    echo 'const char km_starter_policy[] ='; \
	    sed -e 's/[\\"?]/\\&/g' -e 's/.*/    "&\\n"/' $(srcdir)/conf/policy/starter.yaml; \
	    echo ';'; \
	} > $@.tmp && mv $@.tmp $@

tools_protos = common/object/hsm_seal.proto common/object/object.proto
tools_generated = $(tools_protos:.proto=.pb-c.c) $(tools_protos:.proto=.pb-c.h)
EXTRA_DIST += $(tools_protos)

# Code for the programs only. It is a separate library to keep it out of the module.
if TOOLS
noinst_LTLIBRARIES += common/libkmtools.la
BUILT_SOURCES += $(tools_generated)
CLEANFILES += $(tools_generated)
endif
tools_libs = common/libkmtools.la common/libkmcommon.la $(SECCOMP_LIBS)
common_libkmtools_la_LIBADD = $(JANSSON_LIBS) $(YAML_LIBS) $(ZSTD_LIBS) $(GFSHARE_LIBS) \
	$(UNISTRING_LIBS) -ldl
nodist_common_libkmtools_la_SOURCES = common/policy/starter.c $(tools_generated)
common_libkmtools_la_SOURCES = \
	common/audit/anchor.c \
	common/audit/anchor.h \
	common/audit/cache.c \
	common/audit/cache.h \
	common/audit/checkpoint.c \
	common/audit/checkpoint.h \
	common/audit/fields.c \
	common/audit/fields.h \
	common/audit/filter.c \
	common/audit/filter.h \
	common/audit/line.c \
	common/audit/line.h \
	common/audit/page.c \
	common/audit/page.h \
	common/audit/reader.c \
	common/audit/reader.h \
	common/audit/repeats.c \
	common/audit/repeats.h \
	common/audit/segment.c \
	common/audit/segment.h \
	common/audit/text.c \
	common/audit/text.h \
	common/audit/verifier.c \
	common/audit/verifier.h \
	common/backup/file.c \
	common/backup/file.h \
	common/backup/needs.c \
	common/backup/needs.h \
	common/backup/share_entry.c \
	common/backup/share_entry.h \
	common/backup/shares.c \
	common/backup/shares.h \
	common/config/conf.c \
	common/config/conf.h \
	common/config/conf_hsm.c \
	common/config/conf_hsm.h \
	common/config/hsm_conf.c \
	common/config/hsm_conf.h \
	common/config/hsm_presets.def \
	common/config/known_servers.c \
	common/config/known_servers.h \
	common/config/offline.c \
	common/config/offline.h \
	common/config/service_user.c \
	common/config/service_user.h \
	common/crypto/ca_consent.c \
	common/crypto/ca_consent.h \
	common/crypto/invitation.c \
	common/crypto/invitation.h \
	common/crypto/issuer.c \
	common/crypto/issuer.h \
	common/health/rules.c \
	common/health/rules.def \
	common/health/rules.h \
	common/net/admission.c \
	common/net/admission.h \
	common/net/http.c \
	common/net/http.h \
	common/net/http_key.c \
	common/net/http_tls.c \
	common/net/http_tls.h \
	common/net/kmip_tls.c \
	common/net/kmip_tls.h \
	common/net/local_http.c \
	common/net/local_http.h \
	common/net/remote_address.c \
	common/net/remote_address.h \
	common/net/samples.c \
	common/net/samples.h \
	common/object/builtin_seal_format.h \
	common/object/fingerprint.c \
	common/object/fingerprint.h \
	common/object/hsm_seal_format.h \
	common/object/keyset_list.c \
	common/object/keyset_list.h \
	common/object/metadata.c \
	common/object/metadata.h \
	common/object/metadata_cache.c \
	common/object/metadata_cache.h \
	common/object/pubkey.c \
	common/object/pubkey.h \
	common/object/usability.c \
	common/object/usability.h \
	common/plaintext/key_encoding.c \
	common/plaintext/key_import.c \
	common/plaintext/key_value.h \
	common/plaintext/loaded_key.c \
	common/plaintext/loaded_key.h \
	common/plaintext/secret_key.c \
	common/policy/action.c \
	common/policy/action.h \
	common/policy/actions.def \
	common/policy/algorithm.def \
	common/policy/algorithm_table.c \
	common/policy/algorithm_table.h \
	common/policy/check.c \
	common/policy/check.h \
	common/policy/check_issuers.c \
	common/policy/key_set.c \
	common/policy/key_set.h \
	common/policy/libjose.c \
	common/policy/libjose.h \
	common/policy/lockout.c \
	common/policy/operations.def \
	common/policy/overlap.c \
	common/policy/parser.c \
	common/policy/parser.h \
	common/policy/parser_issuers.c \
	common/policy/parser_sections.c \
	common/policy/parser_selector.c \
	common/policy/parser_tests.c \
	common/policy/policy.c \
	common/policy/policy.h \
	common/policy/policy_private.h \
	common/policy/protection.c \
	common/policy/protection.h \
	common/policy/rule_index.c \
	common/policy/selector.c \
	common/policy/selector.h \
	common/policy/spelling.c \
	common/policy/spelling.h \
	common/policy/syntax.c \
	common/policy/syntax.h \
	common/policy/workload.c \
	common/policy/workload.h \
	common/policy/yaml_tree.c \
	common/policy/yaml_tree.h \
	common/program/invisible.c \
	common/program/invisible.h \
	common/program/process.c \
	common/program/process.h \
	common/program/status.h \
	common/program/times.c \
	common/program/times.h \
	common/program/values.c \
	common/program/values.h \
	common/seal/admission.c \
	common/seal/admission.h \
	common/seal/key_envelope.c \
	common/seal/key_envelope.h \
	common/seal/master_key_file.c \
	common/seal/master_key_file.h \
	common/seal/seal.c \
	common/seal/seal.h \
	common/seal/secret_source.c \
	common/seal/secret_source.h \
	common/seal/storage_key.c \
	common/seal/storage_key.h \
	common/util/arena.c \
	common/util/arena.h \
	common/util/array.h \
	common/util/bytes.h \
	common/util/confirm.c \
	common/util/confirm.h \
	common/util/log_limiter.c \
	common/util/log_limiter.h \
	common/util/openssl_cleanup.h \
	common/util/options.c \
	common/util/options.h \
	common/util/prompt.c \
	common/util/prompt.h \
	common/util/result.c \
	common/util/result.h \
	common/util/sandbox.c \
	common/util/sandbox.h \
	common/util/systemd.h \
	common/util/terminal.c \
	common/util/terminal.h \
	common/util/try.h \
	common/util/wait.c \
	common/util/wait.h \
	common/wire/member.h

common_libkmcommon_la_SOURCES = \
	common/client/attempt.c \
	common/client/attempt.h \
	common/client/background.c \
	common/client/batch.c \
	common/client/batch.h \
	common/client/client.c \
	common/client/client.h \
	common/client/client_conf.c \
	common/client/client_private.h \
	common/client/client_servers.c \
	common/client/cluster_time.h \
	common/client/connector.c \
	common/client/connector.h \
	common/client/hedging.c \
	common/client/hedging.h \
	common/client/key_routes.c \
	common/client/key_routes.h \
	common/client/pool.c \
	common/client/pool.h \
	common/client/pool_addresses.c \
	common/client/pool_health.c \
	common/client/pool_private.h \
	common/client/process_state.c \
	common/client/resolver.c \
	common/client/resolver.h \
	common/client/token_file.c \
	common/client/token_file.h \
	common/crypto/algorithms.c \
	common/crypto/algorithms.h \
	common/crypto/cert.c \
	common/crypto/cert.h \
	common/crypto/curve_template.c \
	common/crypto/curve_template.h \
	common/crypto/ecdsa.c \
	common/crypto/ecdsa.h \
	common/crypto/mac.c \
	common/crypto/mac.h \
	common/crypto/mech_param.c \
	common/crypto/mech_param.h \
	common/crypto/pubkey.c \
	common/crypto/pubkey.h \
	common/crypto/rsa.c \
	common/crypto/rsa.h \
	common/crypto/signature.c \
	common/crypto/signature.h \
	common/crypto/symmetric.c \
	common/crypto/symmetric.h \
	common/pkcs11/attr.c \
	common/pkcs11/attr.def \
	common/pkcs11/attr.h \
	common/pkcs11/cryptoki.h \
	common/pkcs11/cryptoki_const.h \
	common/pkcs11/cryptoki_funcs.def \
	common/pkcs11/cryptoki_mech.h \
	common/pkcs11/cryptoki_params.h \
	common/pkcs11/error_rv.c \
	common/pkcs11/error_rv.h \
	common/pkcs11/hash.def \
	common/pkcs11/kmip_id.c \
	common/pkcs11/kmip_id.h \
	common/pkcs11/mech.c \
	common/pkcs11/mech.def \
	common/pkcs11/mech.h \
	common/pkcs11/param_set.c \
	common/pkcs11/param_set.def \
	common/pkcs11/param_set.h \
	common/pkcs11/secret_object.h \
	common/pkcs11/waiver.h \
	common/util/broker.c \
	common/util/broker.h \
	common/util/clock.c \
	common/util/clock.h \
	common/util/conf.c \
	common/util/conf.h \
	common/util/duration.c \
	common/util/duration.h \
	common/util/error.c \
	common/util/error.h \
	common/util/expiry.h \
	common/util/file.c \
	common/util/file.h \
	common/util/file_lock.c \
	common/util/file_lock.h \
	common/util/fork_barrier.c \
	common/util/fork_barrier.h \
	common/util/hash_table.h \
	common/util/hex.c \
	common/util/hex.h \
	common/util/identity.c \
	common/util/identity.h \
	common/util/x509_name.c \
	common/util/x509_name.h \
	common/util/log.c \
	common/util/log.h \
	common/util/quote.c \
	common/util/quote.h \
	common/util/random_id.c \
	common/util/random_id.h \
	common/util/sanitize.c \
	common/util/sanitize.h \
	common/util/text.c \
	common/util/text.h \
	common/util/secret.c \
	common/util/secret.h \
	common/util/sha256.c \
	common/util/sha256.h \
	common/wire/channel.c \
	common/wire/channel.h \
	common/wire/handshake.c \
	common/wire/handshake.h \
	common/wire/hsm_count.c \
	common/wire/hsm_count.h \
	common/wire/message.c \
	common/wire/message.h \
	common/wire/mirror.c \
	common/wire/mirror.h \
	common/wire/revocation.c \
	common/wire/revocation.h \
	common/wire/sp.c \
	common/wire/sp.h \
	common/wire/statement.c \
	common/wire/statement.h \
	common/wire/streaming.c \
	common/wire/streaming.h \
	common/wire/timers.h \
	common/wire/tls.c \
	common/wire/tls_key.c \
	common/wire/tls_key.h \
	common/wire/tls.h \
	common/wire/x509.c \
	common/wire/x509.h
