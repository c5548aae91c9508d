# SPDX-License-Identifier: Apache-2.0
# keymootd and its children. Most of their code is a library, so that the tests link the same code.
if SERVER
sbin_PROGRAMS += keymootd keymoot-admin keymoot-keys keymoot-hsm keymoot-fetch
endif
keymootd_LDADD = $(server_libs) $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(RAFT_LIBS) $(UV_LIBS) \
	$(NNG_LIBS) $(MICROHTTPD_LIBS) $(GNUTLS_LIBS) $(SQLITE_LIBS) $(SYSTEMD_LIBS)
EXTRA_keymootd_DEPENDENCIES = keymoot-admin$(EXEEXT) keymoot-keys$(EXEEXT) keymoot-hsm$(EXEEXT) \
	keymoot-fetch$(EXEEXT)
EXTRA_DIST += conf/server.conf

# The key process, which keymootd finds in its own directory. It loads only the libraries it calls.
keymoot_keys_SOURCES = server/backend/builtin/key_main.c
keymoot_keys_LDFLAGS = $(AM_LDFLAGS) -Wl,--as-needed
keymoot_keys_LDADD = $(server_libs) $(CRYPTO_LIBS) $(PROTOBUFC_LIBS)

# The HSM process, likewise.
keymoot_hsm_SOURCES = server/backend/pkcs11/child/main.c
keymoot_hsm_LDFLAGS = $(AM_LDFLAGS) -Wl,--as-needed
keymoot_hsm_LDADD = $(server_libs) $(CRYPTO_LIBS) $(PROTOBUFC_LIBS)

# The fetch process, likewise. No other program links libcurl.
keymoot_fetch_SOURCES = server/fetch/main.c
keymoot_fetch_CFLAGS = $(AM_CFLAGS) $(CURL_CFLAGS)
keymoot_fetch_LDFLAGS = $(AM_LDFLAGS) -Wl,--as-needed
keymoot_fetch_LDADD = $(server_libs) $(CURL_LIBS) $(CRYPTO_LIBS) $(PROTOBUFC_LIBS)

# `keymoot key restore`, which is built and installed with keymoot.
bin_PROGRAMS += keymoot-key-restore
keymoot_key_restore_SOURCES = server/key_restore/main.c
keymoot_key_restore_CFLAGS = $(cli_flags)
keymoot_key_restore_LDFLAGS = $(program_link_flags)
keymoot_key_restore_LDADD = cli/libkmcli.a $(program_archives) $(server_libs) $(program_libs) \
	$(SMARTCOLS_LIBS)

keymootd_SOURCES = \
	server/dev/dev.c \
	server/dev/dev.h \
	server/dev/dev_pki.c \
	server/dev/dev_token.c \
	server/main.c \
	server/metrics.c \
	server/metrics.h \
	server/server.c \
	server/server.h

# The offline commands, which keymoot executes, and the helper for storage keys.
keymoot_admin_LDFLAGS = $(AM_LDFLAGS) -Wl,--as-needed
keymoot_admin_LDADD = $(program_archives) $(keymootd_LDADD) $(program_libs)
keymoot_admin_SOURCES = \
	server/admin/ceremony.c \
	server/admin/ceremony.h \
	server/admin/ceremony_cluster.c \
	server/admin/ceremony_cluster.h \
	server/admin/ceremony_discard.c \
	server/admin/ceremony_files.c \
	server/admin/ceremony_files.h \
	server/admin/ceremony_relay.c \
	server/admin/ceremony_relay.h \
	server/admin/hsm_check.c \
	server/admin/hsm_check.h \
	server/admin/hsm_check_keys.c \
	server/admin/hsm_check_report.c \
	server/admin/hsm_check_unit.c \
	server/admin/init.c \
	server/admin/init.h \
	server/admin/main.c \
	server/admin/storage_key.c \
	server/admin/storage_key.h \
	server/admin/systemd_unit.c \
	server/admin/systemd_unit.h

server_protos = server/store/log.proto server/backend/request.proto \
	server/backend/process/hsm.proto
server_generated = $(server_protos:.proto=.pb-c.c) $(server_protos:.proto=.pb-c.h)
BUILT_SOURCES += $(server_generated)
CLEANFILES += $(server_generated)
EXTRA_DIST += $(server_protos)

# Only programs link this library, so it is compiled without libtool, which is slow to start.
noinst_LIBRARIES = server/libkmserver.a
server_libs = server/libkmserver.a $(tools_libs)
nodist_server_libkmserver_a_SOURCES = $(server_generated)

# The simulator compiles these a second time.
server_raft_sources = \
	server/raft/codec.c \
	server/raft/codec.h \
	server/raft/io.c \
	server/raft/io.h \
	server/raft/io_election.c \
	server/raft/io_message.c \
	server/raft/io_private.h \
	server/raft/io_snapshot.c \
	server/raft/lease.c \
	server/raft/lease.h \
	server/raft/libraft_internals.c \
	server/raft/libraft_internals.h \
	server/raft/link.h \
	server/raft/member.h \
	server/raft/mutant.h \
	server/raft/peer.c \
	server/raft/peer.h \
	server/raft/platform_uv.c \
	server/raft/platform_uv.h \
	server/raft/replica.c \
	server/raft/replica.h \
	server/raft/replica_clock.c \
	server/raft/replica_endorse.c \
	server/raft/replica_erase.c \
	server/raft/replica_fsm.c \
	server/raft/replica_keys.c \
	server/raft/replica_lifecycle.c \
	server/raft/replica_member.c \
	server/raft/replica_peer.c \
	server/raft/replica_private.h \
	server/raft/replica_propose.c \
	server/raft/replica_read.c \
	server/raft/replica_settings.c \
	server/raft/replica_status.c \
	server/raft/replica_wait.c \
	server/raft/replica_watermark.c \
	server/raft/transfer.c \
	server/raft/transfer.h

if SERVER
server_only_sources = \
	$(server_raft_sources) \
	server/audit/audit.c \
	server/audit/audit.h \
	server/audit/audit_private.h \
	server/audit/compress.c \
	server/audit/copy.c \
	server/audit/copy.h \
	server/audit/damage.c \
	server/audit/event.c \
	server/audit/log.c \
	server/audit/log.h \
	server/audit/refusals.c \
	server/audit/refusals.h \
	server/audit/share.c \
	server/audit/space.c \
	server/audit/uptime.c \
	server/auth/enrollment.c \
	server/auth/enrollment.h \
	server/auth/login.c \
	server/auth/login.h \
	server/auth/pin_lock.c \
	server/auth/pin_lock.h \
	server/auth/ticket_cache.c \
	server/auth/ticket_cache.h \
	server/backend/pkcs11/ceremony/attest.c \
	server/backend/pkcs11/ceremony/ceremony.c \
	server/backend/pkcs11/ceremony/ceremony.h \
	server/backend/pkcs11/ceremony/ceremony_private.h \
	server/backend/pkcs11/ceremony/keyset_transfer.c \
	server/backend/pkcs11/ceremony/scratch.c \
	server/backend/pkcs11/ceremony/signed_file.c \
	server/backend/pkcs11/ceremony/signed_file.h \
	server/backend/pkcs11/ceremony/storage.c \
	server/backend/pkcs11/ceremony/transport_key.c \
	server/backend/pkcs11/ceremony/transport_key.h \
	server/backend/pkcs11/child/adopt.c \
	server/backend/pkcs11/child/adopt.h \
	server/backend/pkcs11/child/child.c \
	server/backend/pkcs11/child/child.h \
	server/backend/pkcs11/child/ec_pubkey_recover.c \
	server/backend/pkcs11/child/health.c \
	server/backend/pkcs11/child/identify.c \
	server/backend/pkcs11/child/key.c \
	server/backend/pkcs11/child/key_create.c \
	server/backend/pkcs11/child/key_derive.c \
	server/backend/pkcs11/child/key_rewrap.c \
	server/backend/pkcs11/child/mechanisms.c \
	server/backend/pkcs11/child/objects.c \
	server/backend/pkcs11/child/operation.c \
	server/backend/pkcs11/child/p11.c \
	server/backend/pkcs11/child/p11.h \
	server/backend/pkcs11/child/proxy_child.c \
	server/backend/pkcs11/child/record.c \
	server/backend/pkcs11/child/record_check.c \
	server/backend/pkcs11/child/wrap.c \
	server/backend/pkcs11/parent/hsm_backend.c \
	server/backend/pkcs11/parent/proxy.c \
	server/backend/pkcs11/parent/proxy.h \
	server/backend/pkcs11/parent/supervisor.c \
	server/backend/pkcs11/parent/supervisor.h \
	server/backend/pkcs11/parent/supervisor_private.h \
	server/backend/pkcs11/parent/supervisor_request.c \
	server/backend/pkcs11/token/fault.def \
	server/backend/pkcs11/token/keyset.c \
	server/backend/pkcs11/token/keyset.h \
	server/backend/pkcs11/token/keyset_check.c \
	server/backend/pkcs11/token/library.c \
	server/backend/pkcs11/token/library.h \
	server/backend/pkcs11/token/refusal.c \
	server/backend/pkcs11/token/refusal.h \
	server/backend/pkcs11/token/refusal_probe.c \
	server/backend/pkcs11/token/repeat.c \
	server/backend/pkcs11/token/repeat.h \
	server/backend/pkcs11/token/template.c \
	server/backend/pkcs11/token/template.h \
	server/backend/process/channel.c \
	server/backend/process/channel.h \
	server/backend/process/child_spawn.c \
	server/backend/process/child_spawn.h \
	server/backend/process/guard.c \
	server/backend/process/guard.h \
	server/backend/process/messages.c \
	server/backend/process/messages.h \
	server/backend/process/monitor.c \
	server/backend/process/monitor.h \
	server/backend/process/monitor_client.c \
	server/backend/process/monitor_keys.c \
	server/backend/process/sandbox.c \
	server/backend/process/sandbox.h \
	server/backend/process/sandbox_files.c \
	server/disk/crc32c.c \
	server/disk/crc32c.h \
	server/disk/directory.c \
	server/disk/directory.h \
	server/disk/disk.h \
	server/disk/disk_full.c \
	server/disk/disk_full.h \
	server/disk/disk_load.c \
	server/disk/disk_load.h \
	server/disk/disk_provision.c \
	server/disk/disk_sqlite.c \
	server/disk/disk_sqlite.h \
	server/disk/disk_writer.c \
	server/disk/disk_writer.h \
	server/disk/old_log.c \
	server/disk/old_log.h \
	server/disk/peer_watermarks.c \
	server/disk/peer_watermarks.h \
	server/disk/sql.c \
	server/disk/sql.def \
	server/disk/sql.h \
	server/disk/watermark.c \
	server/disk/watermark.h \
	server/fetch/fetch.c \
	server/fetch/fetch.h \
	server/jobs/alert_commit.c \
	server/jobs/audit_upkeep.c \
	server/jobs/destruction.c \
	server/jobs/housekeeping.c \
	server/jobs/issuer_fetch.c \
	server/jobs/jobs.c \
	server/jobs/jobs.h \
	server/jobs/jobs_private.h \
	server/jobs/join.c \
	server/jobs/key_rotation.c \
	server/jobs/keyset_rotation.c \
	server/jobs/leader_zone.c \
	server/jobs/master_key_rotation.c \
	server/jobs/rewrap.c \
	server/jobs/rewrap.h \
	server/jobs/scheduler.c \
	server/jobs/scheduler.h \
	server/jobs/voter_promotion.c \
	server/net/client_listener.c \
	server/net/client_listener.h \
	server/net/dialer.c \
	server/net/dialer.h \
	server/net/hello.c \
	server/net/hello.h \
	server/net/listener.c \
	server/net/listener.h \
	server/net/lookup.c \
	server/net/lookup.h \
	server/net/nng_support.c \
	server/net/nng_support.h \
	server/net/overflow.c \
	server/net/overflow.h \
	server/net/peer_in.c \
	server/net/peer_out.c \
	server/net/peers.c \
	server/net/peers.h \
	server/net/peers_private.h \
	server/net/ready_queue.c \
	server/net/ready_queue.h \
	server/preflight/access.c \
	server/preflight/check.c \
	server/preflight/data.c \
	server/preflight/ports.c \
	server/preflight/preflight.c \
	server/preflight/preflight.h \
	server/recovery/data_dir.c \
	server/recovery/data_dir.h \
	server/recovery/key_check.c \
	server/recovery/key_check.h \
	server/recovery/recover.c \
	server/recovery/recovery.c \
	server/recovery/recovery.h \
	server/recovery/restore.c \
	server/recovery/restore_job.c \
	server/recovery/restore_job.h \
	server/recovery/restore_master_key.c \
	server/recovery/verify.c \
	server/service/call/audit.c \
	server/service/call/audit.h \
	server/service/call/call.c \
	server/service/call/call.h \
	server/service/call/caller.c \
	server/service/call/caller.h \
	server/service/call/dispatch.def \
	server/service/call/executor.c \
	server/service/call/executor.h \
	server/service/call/memory.c \
	server/service/call/memory.h \
	server/service/call/op_table.h \
	server/service/call/progress.c \
	server/service/call/progress.h \
	server/service/call/result.c \
	server/service/call/result.h \
	server/service/call/statistics.c \
	server/service/call/statistics.h \
	server/service/call/sync.c \
	server/service/call/sync.h \
	server/service/governance/alert_rules.c \
	server/service/governance/alert_rules.h \
	server/service/governance/approval.c \
	server/service/governance/approval.h \
	server/service/governance/approval_subject.c \
	server/service/governance/approval_subject.h \
	server/service/governance/gateway.c \
	server/service/governance/gateway.h \
	server/service/governance/policy_mistakes.c \
	server/service/governance/policy_mistakes.h \
	server/service/governance/rate_limit.c \
	server/service/governance/rate_limit.h \
	server/service/objects/authorize.c \
	server/service/objects/authorize.h \
	server/service/objects/change.c \
	server/service/objects/change.h \
	server/service/objects/draft.c \
	server/service/objects/draft.h \
	server/service/objects/effects.c \
	server/service/objects/effects.h \
	server/service/objects/hsm_keys.c \
	server/service/objects/hsm_keys.h \
	server/service/objects/key_info.c \
	server/service/objects/key_info.h \
	server/service/objects/key_show.c \
	server/service/objects/key_show.h \
	server/service/objects/keygen_queue.c \
	server/service/objects/keygen_queue.h \
	server/service/objects/kmip_names.c \
	server/service/objects/kmip_names.h \
	server/service/objects/omission.c \
	server/service/objects/omission.h \
	server/service/objects/promotion.c \
	server/service/objects/promotion.h \
	server/service/objects/recheck.c \
	server/service/objects/recheck.h \
	server/service/objects/reply.c \
	server/service/objects/reply.h \
	server/service/objects/resolve.c \
	server/service/objects/resolve.h \
	server/service/objects/rotation_plan.c \
	server/service/objects/rotation_plan.h \
	server/service/objects/search.c \
	server/service/objects/search.h \
	server/service/objects/secret_lookup.c \
	server/service/objects/secret_lookup.h \
	server/service/objects/template.c \
	server/service/objects/template.h \
	server/service/objects/version_select.c \
	server/service/objects/version_select.h \
	server/service/ops/cluster/backup.c \
	server/service/ops/cluster/backup.h \
	server/service/ops/cluster/hsm.c \
	server/service/ops/cluster/hsm_objects.c \
	server/service/ops/cluster/hsm_relay.c \
	server/service/ops/cluster/keyset.c \
	server/service/ops/cluster/master_key.c \
	server/service/ops/cluster/membership.c \
	server/service/ops/cluster/review.c \
	server/service/ops/cluster/settings.c \
	server/service/ops/cluster/status.c \
	server/service/ops/cluster/status.h \
	server/service/ops/governance/alerts.c \
	server/service/ops/governance/approval.c \
	server/service/ops/governance/audit.c \
	server/service/ops/governance/identity_enroll.c \
	server/service/ops/governance/identity_list.c \
	server/service/ops/governance/identity_revoke.c \
	server/service/ops/governance/kmip_client.c \
	server/service/ops/governance/policy.c \
	server/service/ops/keys/destroy.c \
	server/service/ops/keys/key_list.c \
	server/service/ops/keys/key_restore.c \
	server/service/ops/keys/key_state.c \
	server/service/ops/keys/key_state.h \
	server/service/ops/keys/key_state_access.c \
	server/service/ops/keys/key_state_select.c \
	server/service/ops/keys/rotate.c \
	server/service/ops/keys/secret.c \
	server/service/ops/keys/trash.c \
	server/service/ops/operations.h \
	server/service/ops/pkcs11/crypto.c \
	server/service/ops/pkcs11/crypto.h \
	server/service/ops/pkcs11/derive.c \
	server/service/ops/pkcs11/encapsulate.c \
	server/service/ops/pkcs11/generate.c \
	server/service/ops/pkcs11/generate.h \
	server/service/ops/pkcs11/login.c \
	server/service/ops/pkcs11/login.h \
	server/service/ops/pkcs11/object.c \
	server/service/ops/pkcs11/token.c \
	server/service/ops/pkcs11/token.h \
	server/service/ops/pkcs11/token_erasure.c \
	server/service/ops/pkcs11/token_officer.c \
	server/service/ops/pkcs11/wrap.c \
	server/service/next_request.c \
	server/service/next_request.h \
	server/service/pipeline.c \
	server/service/pipeline.h \
	server/service/service.c \
	server/service/service.h \
	server/service/state/alert_queue.c \
	server/service/state/alert_queue.h \
	server/service/state/findings.c \
	server/service/state/findings.h \
	server/service/state/issuer_keys.c \
	server/service/state/issuer_keys.h \
	server/service/state/master_keys.c \
	server/service/state/master_keys.h \
	server/service/state/peer_hsm_check.c \
	server/service/state/peer_hsm_check.h \
	server/service/state/policy_cache.c \
	server/service/state/policy_cache.h \
	server/service/state/state.c \
	server/service/state/state.h \
	server/service/state/state_private.h \
	server/service/state/usage.c \
	server/service/state/usage.h \
	server/service/state/use_times.c \
	server/service/state/use_times.h \
	server/service/state/slowness.c \
	server/service/state/slowness.h
endif

# `key restore` links parts of the rest, which must not need the libraries of the server.
server_libkmserver_a_SOURCES = $(server_only_sources) \
	server/backend/backend.c \
	server/backend/backend.h \
	server/backend/builtin/builtin.c \
	server/backend/builtin/builtin.h \
	server/backend/builtin/builtin_derive.c \
	server/backend/builtin/builtin_private.h \
	server/backend/builtin/crypto.h \
	server/backend/builtin/crypto_derive.c \
	server/backend/builtin/crypto_kdf.c \
	server/backend/builtin/crypto_keywrap.c \
	server/backend/builtin/crypto_rsa.c \
	server/backend/builtin/crypto_secret.c \
	server/backend/builtin/crypto_signature.c \
	server/backend/builtin/derive_wrap.h \
	server/backend/builtin/key_backend.c \
	server/backend/builtin/key_backend.h \
	server/backend/builtin/key_child.c \
	server/backend/builtin/key_child.h \
	server/backend/builtin/key_files.c \
	server/backend/builtin/key_generate.c \
	server/backend/builtin/key_process.c \
	server/backend/builtin/key_process.h \
	server/backend/hsm.h \
	server/backend/hsm_record.c \
	server/backend/hsm_record.h \
	server/backend/key_cache.c \
	server/backend/key_cache.h \
	server/backend/keyring.c \
	server/backend/keyring.h \
	server/backend/request.c \
	server/backend/request.h \
	server/backend/router.c \
	server/backend/router.h \
	server/policy/algorithm.c \
	server/policy/algorithm.h \
	server/policy/attributes.h \
	server/policy/decision.c \
	server/policy/decision.h \
	server/policy/effect.c \
	server/policy/effect.h \
	server/policy/key_class.c \
	server/policy/key_class.h \
	server/policy/lineage.c \
	server/policy/lineage.h \
	server/policy/mech_effects.c \
	server/policy/mech_effects.def \
	server/policy/mech_effects.h \
	server/policy/query.c \
	server/policy/requirements.c \
	server/policy/rotation.c \
	server/policy/rotation.h \
	server/policy/rules.h \
	server/policy/separation.c \
	server/policy/separation.h \
	server/policy/transparent.c \
	server/policy/transparent.h \
	server/recovery/backup_object.c \
	server/recovery/backup_object.h \
	server/recovery/contents.c \
	server/recovery/contents.h \
	server/recovery/signer.c \
	server/recovery/signer.h \
	server/store/cluster/audit.c \
	server/store/cluster/cluster.c \
	server/store/cluster/cluster.h \
	server/store/cluster/keyset.c \
	server/store/cluster/master_key.c \
	server/store/cluster/members.c \
	server/store/cluster/settings.c \
	server/store/command.def \
	server/store/governance/alerts.c \
	server/store/governance/approval.c \
	server/store/governance/governance.h \
	server/store/governance/identity.c \
	server/store/governance/invitation.c \
	server/store/governance/policy.c \
	server/store/keys/absent_state.c \
	server/store/keys/backup.c \
	server/store/keys/certificate.c \
	server/store/keys/destruction.c \
	server/store/keys/erasure.c \
	server/store/keys/key_state.c \
	server/store/keys/key_status.c \
	server/store/keys/keys.h \
	server/store/keys/object.c \
	server/store/keys/pin.c \
	server/store/keys/promotions.c \
	server/store/keys/quota.c \
	server/store/keys/series.c \
	server/store/keys/token_change.c \
	server/store/keys/trash.c \
	server/store/keys/trash.h \
	server/store/keys/trash_return.c \
	server/store/keys/version.c \
	server/store/machine/command.c \
	server/store/machine/invariants.c \
	server/store/machine/machine.h \
	server/store/machine/preview.c \
	server/store/machine/restore.c \
	server/store/machine/review.c \
	server/store/machine/snapshot.c \
	server/store/machine/store.c \
	server/store/machine/upgrade.c \
	server/store/state/bytes.h \
	server/store/state/client.c \
	server/store/state/client.h \
	server/store/state/counts.c \
	server/store/state/digest.c \
	server/store/state/fingerprint.c \
	server/store/state/helpers.c \
	server/store/state/index.c \
	server/store/state/level.c \
	server/store/state/metadata.c \
	server/store/state/object.h \
	server/store/state/record.c \
	server/store/state/state.c \
	server/store/state/state.h \
	server/store/state/state_entry.c \
	server/store/state/table.c \
	server/store/state/token.c \
	server/store/state/token.h \
	server/store/state/trash_entry.c \
	server/store/state/trash_entry.h \
	server/store/state/tree.c \
	server/store/state/tree.h \
	server/store/state/walk.c \
	server/store/store.h \
	server/store/store_alerts.h \
	server/store/store_approval.h \
	server/store/store_certificate.h \
	server/store/store_destruction.h \
	server/store/store_identity.h \
	server/store/store_invariants.h \
	server/store/store_members.h \
	server/store/store_policy.h \
	server/store/store_review.h \
	server/store/store_series.h \
	server/store/store_table.h \
	server/store/store_trash.h \
	server/store/tables.def \
	server/util/allocator.h \
	server/util/fair_share.c \
	server/util/fair_share.h \
	server/util/named_counters.c \
	server/util/named_counters.h \
	server/util/program.c \
	server/util/program.h \
	server/util/rate_counters.c \
	server/util/rate_counters.h \
	server/util/thread.c \
	server/util/thread.h \
	server/util/thread_pool.c \
	server/util/thread_pool.h
