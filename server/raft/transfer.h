/* SPDX-License-Identifier: Apache-2.0
 *
 * A snapshot on its way to another server: in pieces, a few of them ahead of their answers, so that
 * neither the loops of both servers nor the heartbeats between them wait for megabytes. What
 * travels is the very InstallSnapshot that codec.h makes. PROTOCOL.md, "Between servers".
 *
 * Thread: loop thread. No memory is kept beyond what is named.
 */
#ifndef KM_RAFT_TRANSFER_H
#define KM_RAFT_TRANSFER_H

#include "server/raft/io.h"
#include "server/raft/peer.h"

/* The sender's end. Set to 0 before the first use. */
struct km_snapshot_sender {
    const struct km_io_events *events;
    void *arg;
    enum {
        KM_SENDING_NONE,
        KM_SENDING_CHUNKS,
        KM_SENDING_INSTALLING
    } stage;             /* WAITS: all is there, and being installed */
    uint64_t to, number; /* which server, which transfer */
    uint8_t *header;     /* the message but for the snapshot */
    size_t header_len;
    const uint8_t *data; /* the snapshot, borrowed until the pieces are answered */
    size_t len;
    size_t sent, acknowledged; /* of both together */
    uint64_t sent_us, heard_us;
};
/* Begins to send `message`, an InstallSnapshot, whose data stay the caller's and must not go before
 * the stage is another than KM_SENDING_PIECES. `number` is new. Errors: KM_ERR_NOMEM,
 * KM_ERR_TOO_LARGE. */
enum km_err km_snapshot_sender_start(struct km_snapshot_sender *sender,
                                     const struct raft_message *message, uint64_t number,
                                     uint64_t now_us) KM_CHECKED;
/* The other end's answer to a piece. */
void km_snapshot_sender_on_reply(struct km_snapshot_sender *sender, uint64_t from,
                                 const struct km_peer_control *control, uint64_t now_us);
/* Sends again what was lost, and gives up in the end. */
void km_snapshot_sender_tick(struct km_snapshot_sender *sender, uint64_t now_us);
/* The other end took the snapshot, began anew, or does not matter any more. */
void km_snapshot_sender_reset(struct km_snapshot_sender *sender);

/* The receiver's end. Set to 0 before the first use. */
struct km_snapshot_receiver {
    uint64_t from, number;
    uint8_t *data; /* NULL: nothing, or all of `number` was taken */
    size_t len, at;
};
/* Takes a piece and says in `*ret_answer` what to answer. True when the message is whole: `data`
 * and `len` are it, until km_snapshot_receiver_reset. */
bool km_snapshot_receiver_add(struct km_snapshot_receiver *receiver, uint64_t from,
                              const struct km_peer_control *chunk,
                              struct km_peer_control *ret_reply);
void km_snapshot_receiver_reset(struct km_snapshot_receiver *receiver);

#endif
