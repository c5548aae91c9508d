/* SPDX-License-Identifier: Apache-2.0
 *
 * Encodes, decodes and orders the messages between servers. A link preserves order only within
 * one connection, so messages from a closed connection can arrive late. They are dropped here,
 * because stale rejections corrupt libraft's state (bug D in workarounds.md). Any thread.
 */
#include "server/raft/peer.h"

#include "common/util/bytes.h"

#include <assert.h>
#include <stdlib.h>

#define MAGIC 0x4b                             /* 'K' */
#define CONTROL_HEADER_LEN (8 + 4 + 4 + 8 + 4) /* id, err, code, index, len */
#define ERR_LAST KM_ERR_CLOSED                 /* the last code that peers send */

void km_peer_header_encode(const struct km_peer_header *header, uint8_t *ret)
{
    struct km_writer w = {ret, 0};

    km_put_uint(&w, MAGIC, 1);
    km_put_uint(&w, KM_PEER_VERSION, 1);
    km_put_uint(&w, header->kind, 2);
    km_put_uint(&w, header->feature_level, 4);
    km_put_uint(&w, header->settings, 8);
    km_put_uint(&w, header->incarnation, 8);
    km_put_uint(&w, header->sequence, 8);
    km_put_uint(&w, header->stamp_us, 8);
    km_put_uint(&w, header->utc_ms, 8);
    km_put_uint(&w, header->term, 8);
    km_put_uint(&w, header->applied, 8);
    km_put_uint(&w, header->configuration, 8);
    km_put_uint(&w, header->echo_us, 8);
    km_put_uint(&w, header->grant_commit, 8);
    km_put_uint(&w, header->grant_start_us, 8);
    km_put_uint(&w, header->grant_incarnation, 8);
    assert(w.len == KM_PEER_HEADER_LEN);
}

enum km_err km_peer_header_decode(const uint8_t *data, size_t len, struct km_peer_header *ret)
{
    struct km_reader r = {data, len, false};
    struct km_peer_header header;

    if (km_get_uint(&r, 1) != MAGIC)
        return KM_ERR_PROTO;

    uint64_t version = km_get_uint(&r, 1);
    if (r.is_bad)
        return KM_ERR_PROTO;
    if (version != KM_PEER_VERSION)
        return KM_ERR_VERSION;

    uint64_t kind = km_get_uint(&r, 2);
    header.feature_level = (uint32_t)km_get_uint(&r, 4);
    header.settings = km_get_uint(&r, 8);
    header.incarnation = km_get_uint(&r, 8);
    header.sequence = km_get_uint(&r, 8);
    header.stamp_us = km_get_uint(&r, 8);
    header.utc_ms = km_get_uint(&r, 8);
    header.term = km_get_uint(&r, 8);
    header.applied = km_get_uint(&r, 8);
    header.configuration = km_get_uint(&r, 8);
    header.echo_us = km_get_uint(&r, 8);
    header.grant_commit = km_get_uint(&r, 8);
    header.grant_start_us = km_get_uint(&r, 8);
    header.grant_incarnation = km_get_uint(&r, 8);
    if (r.is_bad || kind < KM_PEER_RAFT || kind > KM_PEER_LAST)
        return KM_ERR_PROTO;

    header.kind = (enum km_peer_kind)kind;
    *ret = header;
    return KM_OK;
}

uint64_t km_peer_order_incarnation(const struct km_peer_order *order)
{
    return order->incarnations[order->current].incarnation;
}

bool km_peer_order_accept(struct km_peer_order *order, const struct km_peer_header *header,
                          uint64_t now_us, uint64_t silence_us)
{
    unsigned at = order->current;
    unsigned oldest = (order->current + 1) % KM_PEER_INCARNATIONS_MAX;

    if (header->incarnation == 0)
        return false;

    for (unsigned i = 0; i < KM_PEER_INCARNATIONS_MAX; i++) {
        if (order->incarnations[i].incarnation == header->incarnation)
            at = i;
        if (i != order->current &&
            order->incarnations[i].heard_us < order->incarnations[oldest].heard_us)
            oldest = i;
    }

    /* An unknown incarnation takes the least recently used slot. */
    if (order->incarnations[at].incarnation != header->incarnation &&
        order->incarnations[at].incarnation != 0) {
        at = oldest;
        if (now_us < order->incarnations[order->current].heard_us + silence_us)
            return false;

        order->incarnations[at].sequence = 0;
    }

    if (at != order->current && now_us < order->incarnations[order->current].heard_us + silence_us)
        return false;
    if (header->sequence <= order->incarnations[at].sequence)
        return false;

    order->incarnations[at].incarnation = header->incarnation;
    order->incarnations[at].sequence = header->sequence;
    order->incarnations[at].heard_us = now_us;
    order->current = at;
    return true;
}

uint8_t *km_peer_control_encode(const struct km_peer_control *control, size_t *ret_len)
{
    size_t len = KM_PEER_HEADER_LEN + CONTROL_HEADER_LEN + control->len;
    struct km_writer w = {malloc(len), KM_PEER_HEADER_LEN};

    if (!w.data)
        return NULL;

    km_put_uint(&w, control->id, 8);
    km_put_uint(&w, control->err, 4);
    km_put_uint(&w, control->code, 4);
    km_put_uint(&w, control->index, 8);
    km_put_uint(&w, control->len, 4);
    km_put(&w, control->bytes, control->len);
    assert(w.len == len);
    *ret_len = len;
    return w.data;
}

enum km_err km_peer_control_decode(const uint8_t *data, size_t len, struct km_peer_control *ret)
{
    struct km_reader r = {data, len, false};
    struct km_peer_control control;

    control.id = km_get_uint(&r, 8);
    control.err = (enum km_err)km_get_bounded(&r, 4, ERR_LAST);
    control.code = (uint32_t)km_get_uint(&r, 4);
    control.index = km_get_uint(&r, 8);
    control.len = km_get_uint(&r, 4);
    control.bytes = km_get(&r, control.len);
    if (r.is_bad || r.len != 0)
        return KM_ERR_PROTO;

    *ret = control;
    return KM_OK;
}
