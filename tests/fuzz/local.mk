# SPDX-License-Identifier: Apache-2.0
# Fuzz harnesses; see README.md. An ordinary build makes programs that only replay inputs.
fuzz_programs = tests/fuzz/fuzz_service tests/fuzz/fuzz_store tests/fuzz/fuzz_template \
	tests/fuzz/fuzz_jwt \
	tests/fuzz/fuzz_segment tests/fuzz/fuzz_audit tests/fuzz/fuzz_agent tests/fuzz/fuzz_envelope \
	tests/fuzz/fuzz_peer tests/fuzz/fuzz_backup tests/fuzz/fuzz_hsm tests/fuzz/fuzz_conf \
	tests/fuzz/fuzz_identity tests/fuzz/fuzz_wire tests/fuzz/fuzz_channel tests/fuzz/fuzz_sp \
	tests/fuzz/fuzz_module tests/fuzz/fuzz_hostile tests/fuzz/fuzz_policy tests/fuzz/fuzz_parent \
	tests/fuzz/fuzz_bundle tests/fuzz/fuzz_kms tests/fuzz/fuzz_kmip tests/fuzz/fuzz_softhsm
if HAVE_TEST_LIBS
check_PROGRAMS += $(fuzz_programs)
TESTS += tests/fuzz/run
endif
dist_check_SCRIPTS += tests/fuzz/run
EXTRA_DIST += tests/fuzz/README.md tests/fuzz/fuzz.proto tests/fuzz/no-coverage.txt \
	tests/fuzz/corpus tests/fuzz/regressions tests/fuzz/reverts

phony_targets += fuzz fuzz-merge fuzz-coverage fuzz-reverts
fuzz fuzz-merge fuzz-coverage fuzz-reverts:
	+KEYMOOT_BUILD='$(abs_top_builddir)' $(srcdir)/tests/fuzz/run $(@:fuzz-%=%)

fuzz_generated = tests/fuzz/fuzz.pb-c.c tests/fuzz/fuzz.pb-c.h tests/fuzz/constants.inc
$(tests_fuzz_fuzz_service_OBJECTS) $(tests_fuzz_fuzz_store_OBJECTS): $(fuzz_generated)
$(tests_fuzz_fuzz_parent_OBJECTS) $(tests_unit_test_guard_OBJECTS): $(fuzz_generated)
CLEANFILES += $(fuzz_generated)
tests/fuzz/fuzz.pb-c.c: tests/fuzz/$(am__dirstamp)
tests/fuzz/constants.inc: common/pkcs11/cryptoki_const.h common/pkcs11/cryptoki_mech.h
	$(AM_V_GEN)mkdir -p $(@D) && sed -n 's/^#define \(CK[A-Z0-9_]*\) .*/{"\1", \1},/p' $^ >$@

fuzz_main = tests/fuzz/fuzz_main.c tests/fuzz/fuzz.h
fuzz_mutator = tests/fuzz/message.c tests/fuzz/message.h tests/fuzz/mutator.c tests/fuzz/mutator.h \
	tests/fuzz/variables.c tests/fuzz/variables.h
fuzz_libs = common/libkmtools.la common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS)

tests_fuzz_fuzz_service_SOURCES = tests/fuzz/fuzz_service.c tests/fuzz/fuzz_service.h \
	tests/unit/service_call.h \
	tests/fuzz/service_replica.c tests/fuzz/service_replica.h tests/fuzz/service_seeds.c \
	tests/fuzz/service_server.c tests/fuzz/service_server.h $(fuzz_mutator) $(fuzz_main)
nodist_tests_fuzz_fuzz_service_SOURCES = tests/fuzz/fuzz.pb-c.c
tests_fuzz_fuzz_service_LDADD = $(unit_libs)
tests_fuzz_fuzz_service_LDFLAGS = $(AM_LDFLAGS) \
	-Wl,--wrap=km_utc_ms,--wrap=km_now_ms,--wrap=pthread_cond_timedwait,--wrap=EVP_PKEY_generate \
	-Wl,--wrap=km_thread_start,--wrap=pthread_join,--wrap=fsync \
	-Wl,--wrap=km_client_listener_reply,--wrap=usleep,--wrap=km_boot_ms \
	-Wl,--wrap=km_store_cluster,--wrap=km_store_series,--wrap=km_policy_load \
	-Wl,--wrap=km_replica_has_lease,--wrap=km_audit_write,--wrap=malloc,--wrap=calloc

tests_fuzz_fuzz_store_SOURCES = tests/fuzz/fuzz_store.c $(fuzz_mutator) $(fuzz_main)
nodist_tests_fuzz_fuzz_store_SOURCES = tests/fuzz/fuzz.pb-c.c
tests_fuzz_fuzz_store_LDADD = $(unit_libs)

tests_fuzz_fuzz_parent_SOURCES = tests/fuzz/fuzz_parent.c tests/fuzz/hostile_parent.c \
	tests/fuzz/hostile_parent.h $(fuzz_mutator) $(fuzz_main)
nodist_tests_fuzz_fuzz_parent_SOURCES = tests/fuzz/fuzz.pb-c.c
tests_fuzz_fuzz_parent_LDADD = $(unit_libs)

tests_fuzz_fuzz_template_SOURCES = tests/fuzz/fuzz_template.c $(fuzz_main)
tests_fuzz_fuzz_template_LDADD = $(unit_libs)
tests_fuzz_fuzz_segment_SOURCES = tests/fuzz/fuzz_segment.c $(fuzz_main)
tests_fuzz_fuzz_segment_LDADD = $(unit_libs)
tests_fuzz_fuzz_audit_SOURCES = tests/fuzz/fuzz_audit.c tests/unit/pki.c $(fuzz_main)
tests_fuzz_fuzz_audit_LDADD = $(unit_libs)
tests_fuzz_fuzz_peer_SOURCES = tests/fuzz/fuzz_peer.c $(fuzz_main)
tests_fuzz_fuzz_peer_LDADD = $(unit_libs)
tests_fuzz_fuzz_backup_SOURCES = tests/fuzz/fuzz_backup.c $(fuzz_main)
tests_fuzz_fuzz_backup_LDADD = $(server_libs) $(fuzz_libs)
tests_fuzz_fuzz_envelope_SOURCES = tests/fuzz/fuzz_envelope.c cli/envelope/format.c \
	cli/envelope/pipeline.c cli/core/progress.c $(fuzz_main)
tests_fuzz_fuzz_envelope_CFLAGS = $(AM_CFLAGS) $(SODIUM_CFLAGS)
tests_fuzz_fuzz_envelope_LDADD = $(fuzz_libs) $(SODIUM_LIBS)
tests_fuzz_fuzz_bundle_SOURCES = tests/fuzz/fuzz_bundle.c cli/keys/key_bundle.c \
	cli/keys/key_bundle_encrypted.c cli/keys/key_bundle_parts.c $(fuzz_main)
tests_fuzz_fuzz_bundle_CFLAGS = $(AM_CFLAGS) $(JANSSON_CFLAGS) $(SODIUM_CFLAGS)
tests_fuzz_fuzz_bundle_LDADD = $(fuzz_libs) $(JANSSON_LIBS) $(SODIUM_LIBS)
tests_fuzz_fuzz_bundle_LDFLAGS = $(AM_LDFLAGS) \
	-Wl,--wrap=PKCS12_verify_mac,--wrap=PKCS12_pbe_crypt,--wrap=PKCS12_unpack_p7encdata
tests_fuzz_fuzz_softhsm_SOURCES = tests/fuzz/fuzz_softhsm.c cli/keys/softhsm_file.c \
	cli/keys/softhsm_object.c $(fuzz_main)
tests_fuzz_fuzz_softhsm_LDADD = $(server_libs) $(fuzz_libs)
tests_fuzz_fuzz_hsm_SOURCES = tests/fuzz/fuzz_hsm.c tests/unit/pki.c $(fuzz_main)
tests_fuzz_fuzz_hsm_LDADD = $(unit_libs)
tests_fuzz_fuzz_conf_SOURCES = tests/fuzz/fuzz_conf.c $(fuzz_main)
tests_fuzz_fuzz_conf_LDADD = $(fuzz_libs)
tests_fuzz_fuzz_agent_SOURCES = tests/fuzz/fuzz_agent.c agent/vault/request.c $(fuzz_main)
tests_fuzz_fuzz_agent_CFLAGS = $(AM_CFLAGS) $(JANSSON_CFLAGS) $(SODIUM_CFLAGS)
tests_fuzz_fuzz_agent_LDADD = $(fuzz_libs) $(JANSSON_LIBS) $(SODIUM_LIBS)
tests_fuzz_fuzz_policy_SOURCES = tests/fuzz/fuzz_policy.c $(fuzz_main)
tests_fuzz_fuzz_policy_LDADD = $(server_libs) $(fuzz_libs)
tests_fuzz_fuzz_identity_SOURCES = tests/fuzz/fuzz_identity.c $(fuzz_main)
tests_fuzz_fuzz_identity_LDADD = $(fuzz_libs)
tests_fuzz_fuzz_jwt_SOURCES = tests/fuzz/fuzz_jwt.c tests/unit/jwt_fixture.c $(fuzz_main)
tests_fuzz_fuzz_jwt_LDADD = $(fuzz_libs)
tests_fuzz_fuzz_wire_SOURCES = tests/fuzz/fuzz_wire.c $(fuzz_main)
tests_fuzz_fuzz_wire_LDADD = $(fuzz_libs)
tests_fuzz_fuzz_channel_SOURCES = tests/fuzz/fuzz_channel.c tests/unit/pki.c $(fuzz_main)
tests_fuzz_fuzz_channel_LDADD = $(fuzz_libs)
tests_fuzz_fuzz_kms_SOURCES = tests/fuzz/fuzz_kms.c agent/kms/grpc.c agent/kms/kms.c $(fuzz_main)
nodist_tests_fuzz_fuzz_kms_SOURCES = $(kms_generated)
tests_fuzz_fuzz_kms_LDADD = $(fuzz_libs) $(NGHTTP2_LIBS)
tests_fuzz_fuzz_kmip_SOURCES = tests/fuzz/fuzz_kmip.c agent/kmip/attributes.c agent/kmip/cipher.c \
	agent/kmip/identifier.c agent/kmip/locate.c agent/kmip/message.c agent/kmip/objects.c \
	agent/kmip/ttlv.c $(fuzz_main)
tests_fuzz_fuzz_kmip_LDADD = $(fuzz_libs)
tests_fuzz_fuzz_kmip_LDFLAGS = $(AM_LDFLAGS) -Wl,--wrap=RAND_bytes
tests_fuzz_fuzz_sp_SOURCES = tests/fuzz/fuzz_sp.c $(fuzz_main)
tests_fuzz_fuzz_sp_LDADD = $(fuzz_libs)

# The module's C_* functions, against an honest server and against one that tampers with replies.
fuzz_api_calls = tests/fuzz/api_calls.c tests/fuzz/api_calls.h tests/fuzz/api_args.c \
	tests/fuzz/api_args.h tests/fuzz/api_calls_v3.c tests/fuzz/api_client.c $(server_fixture)
tests_fuzz_fuzz_module_SOURCES = tests/fuzz/fuzz_module.c $(fuzz_api_calls) $(fuzz_main)
tests_fuzz_fuzz_module_LDADD = module/libkmmodule.la $(unit_libs)
tests_fuzz_fuzz_hostile_SOURCES = tests/fuzz/fuzz_hostile.c $(fuzz_api_calls) $(fuzz_main)
tests_fuzz_fuzz_hostile_LDADD = module/libkmmodule.la $(unit_libs)
