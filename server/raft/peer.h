/* SPDX-License-Identifier: Apache-2.0
 *
 * The envelope of every message between servers: what is checked before anything inside is
 * believed, what the leases need, and the small requests that are not raft's. PROTOCOL.md, "Between
 * servers", has the layout.
 */
#ifndef KM_RAFT_PEER_H
#define KM_RAFT_PEER_H

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_PEER_VERSION 2
#define KM_PEER_HEADER_LEN 112u
#define KM_PEER_INCARNATIONS_MAX 4 /* of a peer that are remembered */

enum km_peer_kind {
    KM_PEER_RAFT = 1,      /* body: a raft message (codec.h) */
    KM_PEER_READ,          /* note: id, code: 1 if a majority is to confirm it */
    KM_PEER_READ_REPLY,    /* note: id, err, index: the leader's commit index */
    KM_PEER_PROPOSE,       /* note: id, code: 1 to wait for older grants in any case, bytes: packed
                              kml.Command */
    KM_PEER_PROPOSE_REPLY, /* note: id, err, index, bytes: packed kml.Result */
    KM_PEER_CHANGE, /* note: id, code: enum km_member_operation, index: the member's id, bytes: its
                       packed address, deadline */
    KM_PEER_CHANGE_REPLY,   /* note: id, err */
    KM_PEER_MEMBERS,        /* note: index, bytes: a committed configuration that is newer than the
                               receiver's */
    KM_PEER_REMOVAL_NOTICE, /* note: id of the removed member, index of the configuration that no
                        longer has it */
    KM_PEER_CONFIRM, /* note: id, index: the term that the asker leads. From feature level 2 on */
    KM_PEER_CONFIRM_REPLY, /* note: id: the answering server is in that term, too */
    KM_PEER_CHUNK, /* note: id of the transfer, code: its bytes, index: of the first one here, bytes
                      (transfer.h). From feature level 2 on */
    KM_PEER_CHUNK_REPLY, /* note: id of the transfer, index: bytes that came in order so far */
    KM_PEER_WATERMARK,   /* note: what the sender has on its disk (replica_claim.c); KM_ERR_FULL if
                        that   has no space; code: 1 if it takes KM_PEER_RAFT_CLAIM */
    KM_PEER_WATERMARK_REPLY, /* note: error when the receiver's claim is older than what the sender
                             remembers, which follows; code as above */
    KM_PEER_LAST = KM_PEER_WATERMARK_REPLY,
};

/* All times are microseconds of a CLOCK_BOOTTIME: the sender's own, or the receiver's own echoed
 * back to it. */
struct km_peer_header {
    enum km_peer_kind kind;
    uint32_t feature_level; /* highest that the sender knows; 0: it is of the first release, which
                               did not say */
    uint32_t election_ms, heartbeat_ms; /* must be the receiver's, else leases mean nothing */
    uint64_t epoch;                     /* random for each start of a server */
    uint64_t sequence;                  /* grows with each message */
    uint64_t stamp_us;                  /* when the sender made this message */
    uint64_t utc_ms;                    /* the sender's wall clock, for the cluster's time */
    uint64_t term;                      /* the sender's current term */
    uint64_t applied;                   /* the sender's applied index */
    uint64_t configuration; /* index of the newest configuration that it knows to be committed */
    uint64_t echo_us;       /* acknowledgement: newest stamp accepted from the receiver as leader of
                               `term`; 0: none */
    uint64_t grant_commit;  /* grant: counts once this index is applied; */
    uint64_t grant_echo_us; /* runs from this stamp of the receiver; 0: no grant */
    uint64_t grant_us;      /* for this long; */
    uint64_t grant_epoch; /* and is for the start of the receiver that made that stamp: clocks begin
                             anew at boot */
};

/* Writes KM_PEER_HEADER_LEN bytes. */
void km_peer_header_encode(const struct km_peer_header *header, uint8_t *ret);
/* Errors: KM_ERR_PROTO, KM_ERR_VERSION. The body is what follows KM_PEER_HEADER_LEN. */
enum km_err km_peer_header_decode(const uint8_t *data, size_t len,
                                  struct km_peer_header *ret) KM_CHECKED;

/* What was received from one peer: libraft needs FIFO links, so that anything older than what was
 * seen is dropped. Of the peer's lives (epochs) one is current; another takes over only when that
 * one has been silent for a while, as a server that starts is (boot wait). So a late message of an
 * earlier life neither gets in while the present one talks, nor shuts that out for good. */
struct km_peer_order {
    struct {
        uint64_t epoch, sequence, heard_us;
    } incarnations[KM_PEER_INCARNATIONS_MAX];
    unsigned current;
};
/* True if the message is newer than all before it. `silence_us` is how long the current life must
 * have been silent for another to take over. */
bool km_peer_order_accept(struct km_peer_order *order, const struct km_peer_header *header,
                          uint64_t now_us, uint64_t silence_us);
/* Of the current life; 0: none yet. */
uint64_t km_peer_order_epoch(const struct km_peer_order *order);

/* The body of every kind but KM_PEER_RAFT. `bytes` is borrowed from the message on decode. */
struct km_peer_control {
    uint64_t id; /* the asker's own number for the question */
    enum km_err err;
    uint32_t code;
    uint64_t index;
    const uint8_t *bytes;
    size_t len;
};
/* A malloc'ed message with room for the head in front; NULL when out of memory. */
uint8_t *km_peer_control_encode(const struct km_peer_control *control, size_t *ret_len);
/* `data` is what follows the head. Errors: KM_ERR_PROTO. */
enum km_err km_peer_control_decode(const uint8_t *data, size_t len,
                                   struct km_peer_control *ret) KM_CHECKED;

#endif
