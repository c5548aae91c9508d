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
struct km_sending {
    const struct km_io_events *events;
    void *arg;
    enum {
        KM_SENDING_NONE,
        KM_SENDING_PIECES,
        KM_SENDING_WAITS
    } stage;             /* WAITS: all is there, and being installed */
    uint64_t to, number; /* which server, which transfer */
    uint8_t *head;       /* the message but for the snapshot */
    size_t head_len;
    const uint8_t *data; /* the snapshot, borrowed until the pieces are answered */
    size_t len;
    size_t sent, answered; /* of both together */
    uint64_t sent_us, heard_us;
};
/* Begins to send `message`, an InstallSnapshot, whose data stay the caller's and must not go before
 * the stage is another than KM_SENDING_PIECES. `number` is new. Errors: KM_ERR_NOMEM,
 * KM_ERR_TOO_LARGE. */
enum km_err km_sending_begin(struct km_sending *sending, const struct raft_message *message,
                             uint64_t number, uint64_t now_us) KM_CHECKED;
/* The other end's answer to a piece. */
void km_sending_on_answer(struct km_sending *sending, uint64_t from,
                          const struct km_peer_note *note, uint64_t now_us);
/* Sends again what was lost, and gives up in the end. */
void km_sending_tick(struct km_sending *sending, uint64_t now_us);
/* The other end took the snapshot, began anew, or does not matter any more. */
void km_sending_end(struct km_sending *sending);

/* The receiver's end. Set to 0 before the first use. */
struct km_receiving {
    uint64_t from, number;
    uint8_t *data; /* NULL: nothing, or all of `number` was taken */
    size_t len, at;
};
/* Takes a piece and says in `*ret_answer` what to answer. True when the message is whole: `data`
 * and `len` are it, until km_receiving_end. */
bool km_receiving_take(struct km_receiving *receiving, uint64_t from,
                       const struct km_peer_note *piece, struct km_peer_note *ret_answer);
void km_receiving_end(struct km_receiving *receiving);

#endif
