/* SPDX-License-Identifier: Apache-2.0
 *
 * Transfers an encoded InstallSnapshot in chunks, with a bounded window of unacknowledged data,
 * so that a large snapshot delays neither the event loops nor the heartbeats. docs/formats/wire.md
 * describes the messages.
 *
 * Thread: the event loop.
 */
#pragma once

#include "server/raft/io.h"
#include "server/raft/peer.h"

/* The sending side. Set `events` and `arg`, and zero the rest, before the first use. */
struct km_snapshot_sender {
    const struct km_io_events *events;
    void *arg;
    enum {
        KM_SENDING_NONE,
        KM_SENDING_CHUNKS,
        KM_SENDING_INSTALLING, /* the receiver has all chunks and is installing them */
    } stage;
    uint64_t to;     /* the receiving server */
    uint64_t number; /* the transfer's id */
    uint8_t *header; /* the encoded message without the snapshot data */
    size_t header_len;
    const uint8_t *data; /* the snapshot data; borrowed until all chunks are acknowledged */
    size_t len;
    size_t sent; /* bytes of header and data together */
    size_t acknowledged;
    uint64_t sent_us;
    uint64_t heard_us;
};

/* Starts sending the InstallSnapshot `message`. The snapshot data must stay valid while the
 * stage is KM_SENDING_CHUNKS. `number` must differ from earlier transfers. Errors: KM_ERR_NOMEM,
 * KM_ERR_TOO_LARGE. */
enum km_err km_snapshot_sender_start(struct km_snapshot_sender *sender,
                                     const struct raft_message *message, uint64_t number,
                                     uint64_t now_us) KM_CHECKED;

/* Handles an acknowledgement and sends further chunks. */
void km_snapshot_sender_on_reply(struct km_snapshot_sender *sender, uint64_t from,
                                 const struct km_peer_control *control, uint64_t now_us);

/* Resends unacknowledged chunks after a second of silence, and aborts the transfer after 30
 * seconds. */
void km_snapshot_sender_tick(struct km_snapshot_sender *sender, uint64_t now_us);

/* Ends the transfer, if any, and frees its memory. */
void km_snapshot_sender_reset(struct km_snapshot_sender *sender);

/* The receiving side. Zero it before the first use. */
struct km_snapshot_receiver {
    uint64_t from, number;
    uint8_t *data; /* NULL if there is no transfer, or transfer `number` has ended */
    size_t len;
    size_t at;
};

/* Stores a chunk and fills in the acknowledgement to send. Returns true when the message is
 * complete; it stays in `data` and `len` until km_snapshot_receiver_reset. */
bool km_snapshot_receiver_add(struct km_snapshot_receiver *receiver, uint64_t from,
                              const struct km_peer_control *chunk,
                              struct km_peer_control *ret_reply);

/* Frees the received data. */
void km_snapshot_receiver_reset(struct km_snapshot_receiver *receiver);
