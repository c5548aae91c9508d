/* SPDX-License-Identifier: Apache-2.0
 *
 * struct raft_io, libraft's view of disk, network and clock, over struct km_disk, struct km_link's
 * messages and struct km_platform. It keeps every rule that libraft asks of it and keeps libraft's
 * own bugs out (list in io_private.h).
 *
 * Thread: loop thread.
 */
#ifndef KM_RAFT_IO_H
#define KM_RAFT_IO_H

#include "server/disk/disk.h"
#include "server/raft/replica.h"

struct km_io;
struct km_peer_control;

struct km_io_events {
    /* Takes a message for `id`: malloc'ed, its first KM_PEER_HEADER_LEN bytes free for the head.
     * `ack_term` is not 0 when it is an accepted AppendEntriesResult of that term. */
    void (*send)(void *arg, uint64_t id, uint8_t *data, size_t len, raft_term ack_term);
    /* The same with one of the messages that are no raft message; `kind` is enum km_peer_kind. */
    void (*send_control)(void *arg, uint64_t id, int kind, const struct km_peer_control *control);

    /* `id` was heard within the last second. */
    bool (*is_reachable)(void *arg, uint64_t id);
    /* A callback of the disk went into libraft: completed requests may wait. Never called inside a
     * raft_io method. */
    void (*on_disk_event)(void *arg);
};

/* `state` is what the disk's load found; taken, and handed to libraft by raft_start. Errors:
 * KM_ERR_NOMEM. */
enum km_err km_io_new(struct km_platform *platform, struct km_disk *disk,
                      struct km_disk_state *state, const struct km_io_events *events, void *arg,
                      struct km_io **ret) KM_CHECKED;
/* For raft_init. */
struct raft_io *km_io_raft(struct km_io *io);
/* The newest configuration that the disk had, committed or not, and its index; 0 and none for a
 * server that joins. The caller closes it. */
raft_index km_io_configuration(const struct km_disk_state *state, struct raft_configuration *ret);
/* What is durable now; `id` is this server's. */
struct km_peer_watermark km_io_watermark(const struct km_io *io);
/* After raft_close's callback, or if raft was never initialised. */
void km_io_free(struct km_io *io);

/* The heartbeat's timer: lets libraft's time go on, and starts waiting reads of snapshots. Nothing
 * before raft_start. */
void km_io_tick(struct km_io *io);

/* Ends this server's leadership by a new term, in which it may lead again. */
void km_io_step_down(struct km_io *io);

/* A raft message from `id`, whose address in the configuration is `address`. `before` is called
 * with the term of an AppendEntries or InstallSnapshot once it is decoded and before libraft sees
 * it. Errors: KM_ERR_PROTO, KM_ERR_VERSION, KM_ERR_NOMEM. */
enum km_err km_io_receive(struct km_io *io, uint64_t id, const char *address, const uint8_t *data,
                          size_t len,
                          void (*on_leader_message)(void *arg, raft_term term)) KM_CHECKED;

/* A piece of a raft message from `id`, answered at once; the last one does what km_io_receive does.
 * Errors: as there. */
enum km_err km_io_receive_chunk(struct km_io *io, uint64_t id, const char *address,
                                const struct km_peer_control *chunk,
                                void (*on_leader_message)(void *arg, raft_term term)) KM_CHECKED;
/* An answer to a piece of ours. */
void km_io_on_chunk_reply(struct km_io *io, uint64_t id, const struct km_peer_control *reply);
/* The link to `id` is lost: nobody else waits any longer for it to install the snapshot that it
 * has. */
void km_io_on_link_lost(struct km_io *io, uint64_t id);
/* The server `id` began a new life: what was sent to its last one is gone. */
void km_io_on_peer_restart(struct km_io *io, uint64_t id);

/* Entries and snapshot as libraft will take them unseen. Errors: KM_ERR_CORRUPT with the reason. */
enum km_err km_io_check_state(const struct km_disk_state *state, struct km_error *error) KM_CHECKED;

#endif
