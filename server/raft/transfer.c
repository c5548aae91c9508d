/* SPDX-License-Identifier: Apache-2.0
 *
 * Pieces go in order; the receiver answers each with how much it has, and a piece that does not
 * follow on that is dropped. So what was lost shows as silence, and the sender goes on from the
 * last answer.
 */
#include "server/raft/transfer.h"

#include "server/raft/codec.h"

#include <stdlib.h>
#include <string.h>

#define PIECE_LEN ((size_t)256 * 1024)
#define AHEAD_MAX \
    (4 * PIECE_LEN) /* bytes that wait for an answer: what a heartbeat may have in front of it */
#define AGAIN_US 1000000 /* of silence, before the rest is sent again */
#define PATIENCE_US \
    30000000 /* for an answer on a slow line, and for the one that says that it is installed */
#define MESSAGE_MAX \
    ((size_t)KM_CODEC_SNAPSHOT_MAX + KM_CODEC_SERVERS_MAX * (KM_CODEC_ADDRESS_MAX + 16) + 256)

static size_t total(const struct km_sending *sending)
{
    return sending->head_len + sending->len;
}

/* The next piece: of the head, or of the snapshot, never of both. */
static void send_piece(struct km_sending *sending, uint64_t now_us)
{
    bool is_head = sending->sent < sending->head_len;
    size_t at = is_head ? sending->sent : sending->sent - sending->head_len;
    size_t left = (is_head ? sending->head_len : sending->len) - at;
    struct km_peer_note piece = {.id = sending->number,
                                 .code = (uint32_t)total(sending),
                                 .index = sending->sent,
                                 .bytes = (is_head ? sending->head : sending->data) + at,
                                 .len = left < PIECE_LEN ? left : PIECE_LEN};

    sending->events->note(sending->arg, sending->to, KM_PEER_PIECE, &piece);
    sending->sent += piece.len;
    sending->sent_us = now_us;
}

static void send_ahead(struct km_sending *sending, uint64_t now_us)
{
    while (sending->sent < total(sending) && sending->sent < sending->answered + AHEAD_MAX)
        send_piece(sending, now_us);
}

static void drop_data(struct km_sending *sending)
{
    free(sending->head);
    sending->head = NULL;
    sending->data = NULL;
}

void km_sending_end(struct km_sending *sending)
{
    drop_data(sending);
    sending->stage = KM_SENDING_NONE;
}

enum km_err km_sending_begin(struct km_sending *sending, const struct raft_message *message,
                             uint64_t number, uint64_t now_us)
{
    uint8_t *head = NULL;
    size_t head_len = 0;
    enum km_err err = km_codec_encode_head(message, &head, &head_len);

    if (err != KM_OK)
        return err;

    km_sending_end(sending);
    *sending = (struct km_sending){.events = sending->events,
                                   .arg = sending->arg,
                                   .stage = KM_SENDING_PIECES,
                                   .to = message->server_id,
                                   .number = number,
                                   .head = head,
                                   .head_len = head_len,
                                   .data = message->install_snapshot.data.base,
                                   .len = message->install_snapshot.data.len,
                                   .heard_us = now_us};
    send_ahead(sending, now_us);
    return KM_OK;
}

void km_sending_on_answer(struct km_sending *sending, uint64_t from,
                          const struct km_peer_note *note, uint64_t now_us)
{
    if (sending->stage != KM_SENDING_PIECES || from != sending->to || note->id != sending->number ||
        note->index > sending->sent)
        return;

    sending->heard_us = now_us;
    if (note->index > sending->answered)
        sending->answered = note->index;
    if (sending->answered < total(sending)) {
        send_ahead(sending, now_us);
        return;
    }

    drop_data(sending);
    sending->stage = KM_SENDING_WAITS;
}

void km_sending_tick(struct km_sending *sending, uint64_t now_us)
{
    if (sending->stage == KM_SENDING_NONE)
        return;
    if (now_us > sending->heard_us + PATIENCE_US) {
        km_sending_end(sending);
    } else if (sending->stage == KM_SENDING_PIECES && now_us > sending->sent_us + AGAIN_US &&
               now_us > sending->heard_us + AGAIN_US) {
        sending->sent = sending->answered;
        send_ahead(sending, now_us);
    }
}

void km_receiving_end(struct km_receiving *receiving)
{
    free(receiving->data);
    receiving->data = NULL;
}

bool km_receiving_take(struct km_receiving *receiving, uint64_t from,
                       const struct km_peer_note *piece, struct km_peer_note *ret_answer)
{
    bool is_new = from != receiving->from || piece->id != receiving->number;

    *ret_answer = (struct km_peer_note){.id = piece->id};
    if (is_new && (piece->index != 0 || piece->code == 0 || piece->code > MESSAGE_MAX))
        return false;
    if (is_new) {
        km_receiving_end(receiving);
        *receiving = (struct km_receiving){
            .from = from, .number = piece->id, .data = malloc(piece->code), .len = piece->code};
        if (!receiving->data)
            receiving->number = 0; /* as if it had not come */
    }

    if (receiving->data && piece->index == receiving->at &&
        piece->len <= receiving->len - receiving->at) {
        memcpy(receiving->data + receiving->at, piece->bytes, piece->len);
        receiving->at += piece->len;
        ret_answer->index = receiving->at;
        return receiving->at == receiving->len;
    }

    ret_answer->index = receiving->at;
    return false;
}
