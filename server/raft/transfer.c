/* SPDX-License-Identifier: Apache-2.0
 *
 * Sends and receives a snapshot in chunks, using go-back-N. The receiver accepts chunks only in
 * order and acknowledges each with the number of bytes that it has. After a timeout, the sender
 * resumes from the last acknowledgement. Runs on the event loop.
 */
#include "server/raft/transfer.h"

#include "common/util/try.h"
#include "server/raft/codec.h"

#include <stdlib.h>
#include <string.h>

#define CHUNK_LEN ((size_t)256 * 1024)

/* Maximum unacknowledged bytes. A heartbeat can be queued behind at most this much. */
#define WINDOW_LEN (4 * CHUNK_LEN)
#define RESEND_US 1000000 /* silence before unacknowledged chunks are resent */

/* Silence before the transfer is aborted. It allows for a slow link and for the installation. */
#define TIMEOUT_US 30000000

/* The largest snapshot and configuration, with room for their fixed-size fields. */
#define MESSAGE_MAX \
    ((size_t)KM_CODEC_SNAPSHOT_MAX + KM_CODEC_SERVERS_MAX * (KM_CODEC_ADDRESS_MAX + 16) + 256)

static size_t total(const struct km_snapshot_sender *sender)
{
    return sender->header_len + sender->len;
}

/* Sends the next chunk, which holds part of either the header or the data. */
static void send_chunk(struct km_snapshot_sender *sender, uint64_t now_us)
{
    bool is_header = sender->sent < sender->header_len;
    size_t at = is_header ? sender->sent : sender->sent - sender->header_len;
    size_t left = (is_header ? sender->header_len : sender->len) - at;
    struct km_peer_control chunk = {.id = sender->number,
                                    .code = (uint32_t)total(sender),
                                    .index = sender->sent,
                                    .bytes = (is_header ? sender->header : sender->data) + at,
                                    .len = left < CHUNK_LEN ? left : CHUNK_LEN};

    sender->events->send_control(sender->arg, sender->to, KM_PEER_CHUNK, &chunk);
    sender->sent += chunk.len;
    sender->sent_us = now_us;
}

static void fill_window(struct km_snapshot_sender *sender, uint64_t now_us)
{
    while (sender->sent < total(sender) && sender->sent < sender->acknowledged + WINDOW_LEN)
        send_chunk(sender, now_us);
}

static void drop_data(struct km_snapshot_sender *sender)
{
    free(sender->header);
    sender->header = NULL;
    sender->data = NULL;
}

void km_snapshot_sender_reset(struct km_snapshot_sender *sender)
{
    drop_data(sender);
    sender->stage = KM_SENDING_NONE;
}

enum km_err km_snapshot_sender_start(struct km_snapshot_sender *sender,
                                     const struct raft_message *message, uint64_t number,
                                     uint64_t now_us)
{
    uint8_t *header = NULL;
    size_t header_len = 0;

    KM_TRY(km_codec_encode_snapshot_header(message, &header, &header_len));

    km_snapshot_sender_reset(sender);
    *sender = (struct km_snapshot_sender){.events = sender->events,
                                          .arg = sender->arg,
                                          .stage = KM_SENDING_CHUNKS,
                                          .to = message->server_id,
                                          .number = number,
                                          .header = header,
                                          .header_len = header_len,
                                          .data = message->install_snapshot.data.base,
                                          .len = message->install_snapshot.data.len,
                                          .heard_us = now_us};
    fill_window(sender, now_us);
    return KM_OK;
}

void km_snapshot_sender_on_reply(struct km_snapshot_sender *sender, uint64_t from,
                                 const struct km_peer_control *control, uint64_t now_us)
{
    if (sender->stage != KM_SENDING_CHUNKS || from != sender->to || control->id != sender->number ||
        control->index > sender->sent)
        return;

    sender->heard_us = now_us;
    if (control->index > sender->acknowledged)
        sender->acknowledged = control->index;
    if (sender->acknowledged < total(sender)) {
        fill_window(sender, now_us);
        return;
    }

    drop_data(sender);
    sender->stage = KM_SENDING_INSTALLING;
}

void km_snapshot_sender_tick(struct km_snapshot_sender *sender, uint64_t now_us)
{
    if (sender->stage == KM_SENDING_NONE)
        return;
    if (now_us > sender->heard_us + TIMEOUT_US) {
        km_snapshot_sender_reset(sender);
    } else if (sender->stage == KM_SENDING_CHUNKS && now_us > sender->sent_us + RESEND_US &&
               now_us > sender->heard_us + RESEND_US) {
        sender->sent = sender->acknowledged;
        fill_window(sender, now_us);
    }
}

void km_snapshot_receiver_reset(struct km_snapshot_receiver *receiver)
{
    free(receiver->data);
    receiver->data = NULL;
}

bool km_snapshot_receiver_add(struct km_snapshot_receiver *receiver, uint64_t from,
                              const struct km_peer_control *chunk,
                              struct km_peer_control *ret_reply)
{
    bool is_new = from != receiver->from || chunk->id != receiver->number;

    *ret_reply = (struct km_peer_control){.id = chunk->id};
    if (is_new && (chunk->index != 0 || chunk->code == 0 || chunk->code > MESSAGE_MAX))
        return false;
    if (is_new) {
        km_snapshot_receiver_reset(receiver);
        *receiver = (struct km_snapshot_receiver){
            .from = from, .number = chunk->id, .data = malloc(chunk->code), .len = chunk->code};
        if (!receiver->data)
            receiver->number = 0; /* treat the chunk as lost */
    }

    if (receiver->data && chunk->index == receiver->at &&
        chunk->len <= receiver->len - receiver->at) {
        memcpy(receiver->data + receiver->at, chunk->bytes, chunk->len);
        receiver->at += chunk->len;
        ret_reply->index = receiver->at;
        return receiver->at == receiver->len;
    }

    ret_reply->index = receiver->at;
    return false;
}
