/* SPDX-License-Identifier: Apache-2.0
 *
 * The format of messages between servers. Each has a fixed header, which carries ordering and
 * lease information, and a body, which is a Raft message or a control message. docs/formats/wire.md
 * describes the layout.
 *
 * These functions use only the caller's state and may be called on any thread.
 */
#pragma once

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_PEER_VERSION 3
#define KM_PEER_HEADER_LEN 104u
#define KM_PEER_INCARNATIONS_MAX 4 /* remembered per peer */

/* The body of KM_PEER_RAFT is a Raft message (codec.h), followed by the sender's watermark. All
 * other bodies are a struct km_peer_control, whose fields are used as described here. `id` matches
 * a reply to its request, and `err` is a reply's status. A kind's number gives its feature level
 * (km_number_level). The layouts are fixed, so a message that needs more is a new kind. */
enum km_peer_kind {
    KM_PEER_RAFT = 1,

    /* Asks for the leader's commit index. code: KM_PEER_STRICT or 0. Reply: index. */
    KM_PEER_READ,
    KM_PEER_READ_REPLY,

    /* Forwards a command. bytes: a packed kml.Command; code: KM_PEER_AWAIT_LEASES or 0.
     * Reply: index, and a packed kml.Result in bytes. */
    KM_PEER_PROPOSE,
    KM_PEER_PROPOSE_REPLY,

    /* Forwards a membership change or a transfer. code: enum km_member_operation; index: the
     * member's id; bytes: its packed address. */
    KM_PEER_CHANGE,
    KM_PEER_CHANGE_REPLY,

    /* A committed configuration (bytes, index) that is newer than the receiver's. */
    KM_PEER_MEMBERS,

    /* Tells member `id` that the configuration at `index` has removed it. */
    KM_PEER_REMOVAL_NOTICE,

    /* Asks whether the receiver is still in term `index`; id is the sender's timestamp. The
     * receiver replies with the same fields, but only if it is. */
    KM_PEER_CONFIRM,
    KM_PEER_CONFIRM_REPLY,

    /* Part of a snapshot (transfer.h). id: the transfer; code: its total size; index: the offset
     * of bytes. Reply: index is the number of contiguous bytes received. */
    KM_PEER_CHUNK,
    KM_PEER_CHUNK_REPLY,

    /* The sender's watermark (replica_watermark.c). id: its incarnation; err: KM_ERR_FULL if its
     * disk is full; code: the low bits of its clock. Reply: the same code, or KM_ERR_CORRUPT and
     * the recorded watermark if that is newer. */
    KM_PEER_WATERMARK,
    KM_PEER_WATERMARK_REPLY,

    /* Asks for an endorsement (replica_endorse.c). bytes: a client's nonce. Reply: a packed
     * kmw.Endorsement in bytes. A server that declines does not reply. */
    KM_PEER_ENDORSE,
    KM_PEER_ENDORSE_REPLY,

    KM_PEER_LAST = KM_PEER_ENDORSE_REPLY,
};

#define KM_PEER_STRICT 1       /* the read must not rely on the leader's lease */
#define KM_PEER_AWAIT_LEASES 1 /* reply once older leases have ended, as for a revocation */

/* Timestamps are microseconds of CLOCK_BOOTTIME. stamp_us is by the sender's clock; echoed
 * timestamps are by the receiver's. */
struct km_peer_header {
    enum km_peer_kind kind;
    uint32_t feature_level; /* the highest that the sender supports */

    /* The log index of the settings that the sender uses, or 0 if they are not durable. */
    uint64_t settings;
    uint64_t incarnation;   /* random; identifies one run of the sender's process */
    uint64_t sequence;      /* increases with each message */
    uint64_t stamp_us;      /* when the message was sent */
    uint64_t utc_ms;        /* the sender's time of day */
    uint64_t term;          /* the sender's current term */
    uint64_t applied;       /* the sender's applied index */
    uint64_t configuration; /* the index of the sender's latest committed configuration */

    /* In an acknowledgement, the newest timestamp accepted from the receiver as leader of
     * `term`. Otherwise 0. */
    uint64_t echo_us;

    /* The grant takes effect once this index is applied. */
    uint64_t grant_commit;

    /* When the granted lease starts, by the receiver's clock, or 0 if there is no grant. */
    uint64_t grant_start_us;

    /* The incarnation of the receiver that the grant is for. A reboot resets the clock. */
    uint64_t grant_incarnation;
};

/* Writes the KM_PEER_HEADER_LEN bytes of `header` to `ret`. */
void km_peer_header_encode(const struct km_peer_header *header, uint8_t *ret);

/* Decodes the header at the start of a message. Errors: KM_ERR_PROTO, KM_ERR_VERSION. */
enum km_err km_peer_header_decode(const uint8_t *data, size_t len,
                                  struct km_peer_header *ret) KM_CHECKED;

/* Enforces the order of the messages from one peer, which libraft requires. Initialize it with
 * zeros.
 *
 * One incarnation of the peer is current. Another replaces it only after it has been silent for
 * a while, which the boot wait guarantees after a restart. A delayed message from an earlier
 * incarnation is thus dropped while the current one is active, and cannot lock it out
 * permanently. */
struct km_peer_order {
    struct {
        uint64_t incarnation, sequence, heard_us;
    } incarnations[KM_PEER_INCARNATIONS_MAX];
    unsigned current;
};

/* Records the message and returns true if it is newer than all earlier ones. `silence_us` is how
 * long the current incarnation must have been silent before another replaces it. */
bool km_peer_order_accept(struct km_peer_order *order, const struct km_peer_header *header,
                          uint64_t now_us, uint64_t silence_us);

/* Returns the peer's current incarnation, or 0 if nothing was received yet. */
uint64_t km_peer_order_incarnation(const struct km_peer_order *order);

/* The body of a control message. See enum km_peer_kind for the meaning of the fields. */
struct km_peer_control {
    uint64_t id;
    enum km_err err;
    uint32_t code;
    uint64_t index;
    const uint8_t *bytes;
    size_t len;
};

/* Encodes a message whose first KM_PEER_HEADER_LEN bytes are reserved for the header. The caller
 * frees it. Returns NULL if out of memory. */
uint8_t *km_peer_control_encode(const struct km_peer_control *control, size_t *ret_len);

/* Decodes the body that follows the header. `ret->bytes` points into `data`. Errors:
 * KM_ERR_PROTO. */
enum km_err km_peer_control_decode(const uint8_t *data, size_t len,
                                   struct km_peer_control *ret) KM_CHECKED;
