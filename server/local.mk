# SPDX-License-Identifier: Apache-2.0
# keymootd. Everything but main is a library, so that tests link the same code.
noinst_LTLIBRARIES += server/libkmserver.la
server_libkmserver_la_SOURCES = \
	$(server_net_sources) $(server_raft_sources) $(server_disk_sources) $(server_store_sources) $(server_hsm_sources) $(server_p11_sources) $(server_govern_sources) $(server_policy_sources) $(server_service_sources)
server_libkmserver_la_LIBADD = $(SECCOMP_LIBS)
server_messages = server/store/log.pb-c.c server/store/log.pb-c.h server/hsm/p11/hsm.pb-c.c server/hsm/p11/hsm.pb-c.h
nodist_server_libkmserver_la_SOURCES = $(server_messages)
BUILT_SOURCES += $(server_messages)
CLEANFILES += $(server_messages)
EXTRA_DIST += server/store/log.proto server/hsm/p11/hsm.proto

server_net_sources = \
	server/net/front.c server/net/front.h server/net/gate.c server/net/gate.h \
	server/net/pipe.c server/net/pipe.h server/net/quiet.c server/net/quiet.h \
	server/net/hello.c server/net/hello.h server/net/peer_in.c server/net/peer_out.c server/net/peers.c server/net/peers.h server/net/peers_impl.h server/net/web.c server/net/web.h

# the state machine: no clock, no randomness, no I/O
server_store_sources = \
	server/store/store_backup.c server/store/store_walk.c \
	server/store/store_keyset.c server/hsm/keyset_list.c server/hsm/keyset_list.h \
	server/store/command.c server/store/command.def server/store/command_object.c server/store/command_token.c server/store/store.c \
	server/store/store.h server/store/store_bytes.h server/store/store_client.c server/store/store_cluster.c server/store/store_kin.c server/store/store_object.c \
	server/store/store_members.c server/store/store_members.h \
	server/store/command_master_key.c server/store/seal_format.h \
	server/store/store_restore.c server/store/store_snapshot.c server/store/store_state.c server/store/store_state.h \
	server/store/store_quota.c server/store/store_token.c server/store/store_tombstone.c server/store/store_tree.c server/store/store_tree.h

# a server's data folder: log, snapshots, what others know of it
server_disk_sources = \
	server/disk/bytes.h server/disk/claims.c server/disk/claims.h server/disk/crc32c.c server/disk/crc32c.h server/disk/disk.h \
	server/disk/disk_full.c server/disk/disk_full.h server/disk/disk_load.c server/disk/disk_load.h server/disk/disk_provision.c \
	server/disk/disk_sqlite.c server/disk/disk_sqlite.h server/disk/disk_writer.c server/disk/disk_writer.h server/disk/folder.c \
	server/disk/folder.h server/disk/old_log.c server/disk/old_log.h server/disk/mark.c server/disk/mark.h server/disk/sql.c server/disk/sql.def server/disk/sql.h

# servers that agree: libraft's I/O, leases, reading and proposing
server_raft_sources = \
	server/raft/codec.c server/raft/codec.h server/raft/io.c server/raft/io.h server/raft/io_election.c server/raft/io_message.c \
	server/raft/io_private.h server/raft/io_snapshot.c server/raft/lease.c server/raft/lease.h \
	server/raft/link.h server/raft/plant.h server/raft/peer.c server/raft/peer.h server/raft/replica.c server/raft/replica.h server/raft/replica_claim.c \
	server/raft/replica_keys.c \
	server/raft/replica_member.c server/raft/replica_peer.c server/raft/replica_private.h server/raft/replica_propose.c \
	server/raft/replica_clock.c server/raft/replica_erase.c \
	server/raft/replica_read.c server/raft/replica_status.c server/raft/replica_wait.c server/raft/transfer.c server/raft/transfer.h server/raft/world_uv.c \
	server/raft/world_uv.h

server_hsm_sources = \
	server/hsm/backend.c server/hsm/backend.h server/hsm/head.c server/hsm/head.h server/hsm/pubkey.c server/hsm/pubkey.h \
	server/hsm/router.c server/hsm/router.h \
	server/hsm/keyring.c server/hsm/keyring.h \
	server/hsm/builtin.c server/hsm/builtin.h server/hsm/builtin_make.c server/hsm/crypto_derive.c \
	server/hsm/crypto_kdf.c server/hsm/crypto_keywrap.c server/hsm/crypto_make.h server/hsm/crypto.c server/hsm/crypto.h server/hsm/crypto_cipher.c \
	server/hsm/crypto_ec.c server/hsm/crypto_message.c \
	server/hsm/crypto_mac.c server/hsm/crypto_rsa.c server/hsm/keybuild.c server/hsm/keycache.c server/hsm/keycache.h \
	server/hsm/keyform.c server/hsm/keymake.c server/hsm/master_key.c server/hsm/seal.c server/hsm/seal.h

# HSMs through their PKCS#11 library
server_p11_sources = \
	server/hsm/p11/adopt.c server/hsm/p11/adopt.h server/hsm/p11/identify.c server/hsm/p11/objects.c server/hsm/p11/objects.h \
	server/hsm/p11/keyset_check.c server/hsm/p11/record_try.c server/hsm/p11/seal_format.h \
	server/hsm/p11/transport_key.c server/hsm/p11/transport_key.h \
	server/hsm/p11/hsm.h server/hsm/p11/presets.def server/hsm/p11/presets.c server/hsm/p11/fault.def server/hsm/p11/library.c \
	server/hsm/p11/library.h server/hsm/p11/keyset.c server/hsm/p11/keyset.h server/hsm/p11/p11.c server/hsm/p11/p11.h \
	server/hsm/p11/record.c server/hsm/p11/key.c server/hsm/p11/make.c server/hsm/p11/wrap.c server/hsm/p11/recover.c server/hsm/p11/use.c \
	server/hsm/p11/attest.c server/hsm/p11/attest.h server/hsm/p11/tray.c server/hsm/p11/tray.h \
	server/hsm/p11/ceremony.c server/hsm/p11/ceremony.h server/hsm/p11/signed.c server/hsm/p11/signed.h server/hsm/p11/transport.c server/hsm/p11/talk.c server/hsm/p11/talk.h \
	server/hsm/p11/child.c server/hsm/p11/child.h server/hsm/p11/child_spawn.c server/hsm/p11/child_spawn.h \
	server/hsm/p11/sandbox.c server/hsm/p11/sandbox.h server/hsm/p11/sandbox_files.c \
	server/hsm/p11/proxy.c server/hsm/p11/proxy.h server/hsm/p11/proxy_child.c \
	server/hsm/p11/keeper.c server/hsm/p11/keeper.h server/hsm/p11/keeper_call.c server/hsm/p11/keeper_private.h \
	server/hsm/p11/post.c server/hsm/p11/post.h server/hsm/p11/hsm.c

server_govern_sources = \
	server/govern/access.c server/govern/access.h server/govern/audit.c server/govern/audit.h \
	server/govern/audit_event.c server/govern/audit_event.h server/govern/audit_file.c server/govern/audit_file.h \
	server/quota.c server/quota.h server/thread.c server/thread.h server/conf.c server/conf.h server/conf_hsm.c server/conf_hsm.h server/govern/pin_lock.c server/govern/pin_lock.h server/govern/home.c server/govern/home.h \
	server/govern/label.c server/govern/label.h server/govern/level.c server/govern/level.h server/govern/login.c server/govern/login.h

server_policy_sources = \
	server/policy/actions.def server/policy/lineage.c server/policy/lineage.h \
	server/policy/policy.c server/policy/policy.h server/policy/rules.h \
	server/policy/separation.c

server_service_sources = \
	server/service/arena.c server/service/arena.h server/service/call.c \
	server/service/call.h server/service/call_audit.c server/service/call_audit.h \
	server/service/change.c server/service/change.h server/service/dispatch.def \
	server/service/draft.c server/service/draft.h server/service/heads.c \
	server/service/heads.h server/service/hsm_keys.c server/service/keep.c \
	server/service/keep.h server/service/mover.c server/service/mover.h \
	server/service/op_admin.c server/service/op_backup.c server/service/op_batch.c \
	server/service/op_derive.c server/service/op_encapsulate.c server/service/op_hsm.c \
	server/service/hsm_objects.h server/service/op_hsm_adopt.c server/service/op_hsm_objects.c \
	server/service/keygen_queue.c server/service/keygen_queue.h server/service/progress.c server/service/progress.h \
	server/service/op_key.c server/service/op_keyset.c server/service/op_login.c server/service/op_object.c \
	server/service/op_state.c server/service/op_token.c server/service/op_use.c \
	server/service/op_wrap.c server/service/operations.h server/service/pipeline.c \
	server/service/pipeline.h server/service/reply.c server/service/reply.h \
	server/service/resolve.c server/service/resolve.h server/service/scheduler.c \
	server/service/rewrap.c server/service/rewrap.h \
	server/service/master_keys.c server/service/master_keys.h server/service/op_master_key.c \
	server/service/master_key_task.c server/service/master_key_task.h \
	server/service/scheduler.h server/service/search.c server/service/search.h \
	server/service/service.c server/service/service.h server/service/steward.c \
	server/service/template.c server/service/template.h server/service/template_change.c \
	server/service/template_rules.h server/service/thread_pool.c server/service/thread_pool.h \
	server/service/witness.c server/service/witness.h

# cluster init, backup files, restore and recover
server_libkmserver_la_SOURCES += \
	server/recovery/backup_file.c server/recovery/backup_file.h server/recovery/contents.c server/recovery/contents.h \
	server/recovery/data_dir.c server/recovery/data_dir.h server/recovery/key_check.c server/recovery/key_check.h \
	server/recovery/recover.c server/recovery/recovery.c server/recovery/recovery.h server/recovery/restore.c \
	server/recovery/shares.c server/recovery/shares.h

# server/ itself: the parts put together. Not in the library: main is the program's.
sbin_PROGRAMS += keymootd
keymootd_SOURCES = server/main.c server/ceremony.c server/ceremony.h server/dev.c server/dev.h server/dev_pki.c server/dev_token.c server/server.c server/server.h server/metrics.c server/metrics.h
keymootd_LDADD = server/libkmserver.la common/libkmcommon.la $(CRYPTO_LIBS) $(PROTOBUFC_LIBS) $(RAFT_LIBS) $(UV_LIBS) $(SQLITE_LIBS) $(SYSTEMD_LIBS) $(GFSHARE_LIBS)
keymootd_SOURCES += server/ceremony_cluster.c server/ceremony_cluster.h server/ceremony_discard.c
EXTRA_DIST += conf/server.conf
