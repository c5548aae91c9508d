/* SPDX-License-Identifier: Apache-2.0
 *
 * The decoders for messages between servers: envelope, Raft messages, control messages,
 * configurations and snapshot transfer. An input is a sequence of messages, each preceded by a
 * 16-bit length. A Raft message that decodes must survive being encoded and decoded again.
 */
#include "tests/fuzz/fuzz.h"

#include "server/raft/codec.h"
#include "server/raft/replica.h"
#include "server/raft/transfer.h"

#include <stdlib.h>
#include <string.h>

#define TRANSFER_MAX 65536 /* larger announced sizes are legal, but slow to allocate under ASan */

static void check_members(const struct raft_configuration *configuration)
{
    for (unsigned i = 0; i < configuration->n; i++) {
        const char *address = configuration->servers[i].address;
        char packed[KM_MEMBER_PACKED_MAX];
        struct km_member member;

        if (km_member_unpack(address, &member) == KM_OK && km_member_pack(&member, packed) == KM_OK)
            assert(!strcmp(packed, address));
    }
}

static void decode_configuration(const uint8_t *data, size_t len)
{
    struct raft_buffer buffer = {(void *)data, len};
    struct raft_configuration configuration;

    if (km_codec_check_configuration(data, len) ||
        raft_configuration_decode(&buffer, &configuration))
        return;

    check_members(&configuration);
    raft_configuration_close(&configuration);
}

static uint8_t *encode_raft(const struct raft_message *message, size_t reserve, size_t *ret_len)
{
    unsigned n = message->type == RAFT_APPEND_ENTRIES ? message->append_entries.n_entries : 0;
    uint8_t *data;

    assert(km_codec_encode(message, 0, n, reserve, &data, ret_len) == KM_OK);
    return data;
}

static void decode_raft(const uint8_t *data, size_t len)
{
    struct raft_message message;

    if (!km_codec_is_term_sane(data, len, 1) || km_codec_decode(data, len, &message))
        return;
    if (message.type == RAFT_INSTALL_SNAPSHOT)
        check_members(&message.install_snapshot.conf);

    uint8_t *encoded = encode_raft(&message, 0, &len);
    km_codec_free(&message);
    assert(km_codec_decode(encoded, len, &message) == KM_OK);
    km_codec_free(&message);
    free(encoded);
}

static void receive(struct km_peer_order *order, struct km_snapshot_receiver *transfer,
                    const uint8_t *data, size_t len)
{
    struct km_peer_header header;
    struct km_peer_control control;
    struct km_peer_control answer;

    if (km_peer_header_decode(data, len, &header) ||
        !km_peer_order_accept(order, &header, header.stamp_us, 1000))
        return;

    assert(header.kind >= KM_PEER_RAFT && header.kind <= KM_PEER_LAST);
    data += KM_PEER_HEADER_LEN;
    len -= KM_PEER_HEADER_LEN;

    if (header.kind == KM_PEER_RAFT) {
        decode_raft(data, len);
        return;
    }

    if (km_peer_control_decode(data, len, &control))
        return;

    assert(km_err_text(control.err));

    if (header.kind == KM_PEER_MEMBERS)
        decode_configuration(control.bytes, control.len);
    if (header.kind == KM_PEER_CHUNK && control.code <= TRANSFER_MAX &&
        km_snapshot_receiver_add(transfer, 2, &control, &answer)) {
        decode_raft(transfer->data, transfer->len);
        km_snapshot_receiver_reset(transfer);
    }
}

int fuzz_input(const uint8_t *data, size_t len)
{
    struct km_peer_order order = {0};
    struct km_snapshot_receiver transfer = {0};

    for (size_t at = 0; at + 2 <= len;) {
        size_t message_len = data[at] << 8 | data[at + 1];

        at += 2;
        if (message_len > len - at)
            message_len = len - at;

        uint8_t *message = fuzz_copy(data + at, message_len);
        receive(&order, &transfer, message, message_len);
        free(message);
        at += message_len;
    }

    km_snapshot_receiver_reset(&transfer);
    return 0;
}

/* --- seeds --- */

static uint8_t seed[4096];

/* Writes `message`, which has room for its envelope and is freed, at `at`. Returns the new end. */
static size_t append(size_t at, enum km_peer_kind kind, uint8_t *message, size_t len)
{
    km_peer_header_encode(
        &(struct km_peer_header){
            .kind = kind, .incarnation = 1, .sequence = at + 1, .stamp_us = 5000},
        message);
    seed[at] = (uint8_t)(len >> 8);
    seed[at + 1] = (uint8_t)len;
    memcpy(seed + at + 2, message, len);
    free(message);
    return at + 2 + len;
}

static size_t append_control(size_t at, enum km_peer_kind kind, struct km_peer_control control)
{
    size_t len;
    uint8_t *message = km_peer_control_encode(&control, &len);

    return append(at, kind, message, len);
}

/* Writes a transfer of `snapshot` in two pieces and returns its length. */
static size_t write_transfer(const struct raft_message *snapshot)
{
    size_t len;
    uint8_t *data = encode_raft(snapshot, 0, &len);
    struct km_peer_control first = {.id = 1, .code = len, .bytes = data, .len = 8};
    struct km_peer_control second = {
        .id = 1, .code = len, .index = 8, .bytes = data + 8, .len = len - 8};
    size_t end = append_control(append_control(0, KM_PEER_CHUNK, first), KM_PEER_CHUNK, second);

    free(data);
    return end;
}

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    struct raft_configuration members;
    struct raft_buffer packed;

    raft_configuration_init(&members);
    assert(raft_configuration_add(&members, 1, "a;east;h:1;h:2", RAFT_VOTER) == 0);
    assert(raft_configuration_add(&members, 2, "b;west;h:3;h:4", RAFT_STANDBY) == 0);
    assert(raft_configuration_encode(&members, &packed) == 0);

    struct raft_entry entries[] = {
        {.term = 2, .type = RAFT_CHANGE, .buf = packed},
        {.term = 2, .type = RAFT_COMMAND, .buf = {"command", 8}},
    };
    const struct raft_message messages[] = {
        {.type = RAFT_INSTALL_SNAPSHOT,
         .install_snapshot = {.term = 2,
                              .last_index = 9,
                              .last_term = 2,
                              .conf = members,
                              .conf_index = 1,
                              .data = {"state", 5}}},
        {.type = RAFT_APPEND_ENTRIES,
         .append_entries = {.term = 2, .entries = entries, .n_entries = 2}},
        {.type = RAFT_APPEND_ENTRIES_RESULT, .append_entries_result = {.term = 2}},
        {.type = RAFT_REQUEST_VOTE, .request_vote = {.term = 2, .candidate_id = 2}},
        {.type = RAFT_REQUEST_VOTE_RESULT, .request_vote_result = {.term = 2}},
        {.type = RAFT_TIMEOUT_NOW, .timeout_now = {.term = 2}},
    };

    for (size_t i = 0; i < ARRAY_LEN(messages); i++) {
        size_t len;
        uint8_t *data = encode_raft(&messages[i], KM_PEER_HEADER_LEN, &len);

        add(seed, append(0, KM_PEER_RAFT, data, len));
    }

    add(seed, write_transfer(&messages[0]));
    add(seed, append_control(0, KM_PEER_READ, (struct km_peer_control){.id = 1}));
    add(seed, append_control(0, KM_PEER_MEMBERS,
                             (struct km_peer_control){.bytes = packed.base, .len = packed.len}));

    raft_free(packed.base);
    raft_configuration_close(&members);
}
