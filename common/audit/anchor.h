/* SPDX-License-Identifier: Apache-2.0
 *
 * Anchors: hashes of records that are known independently of the log that is being verified. A
 * record's hash covers all earlier records, so an anchor vouches for the chain up to it. One thread
 * at a time.
 */
#pragma once

#include "common/audit/line.h"

/* Enough for three servers and a checkpoint each minute for three years. */
#define KM_AUDIT_ANCHORS_MAX (16u * 1024 * 1024)

#define KM_AUDIT_HISTORY_LEN 16

enum km_anchor_source {
    KM_ANCHOR_CHECKPOINT, /* signed by `witness` */
    KM_ANCHOR_COMMITTED,  /* the committed head, according to `witness` */
    KM_ANCHOR_STORED,     /* the end of the log or copy on `witness` */
};

struct km_audit_anchor {
    uint64_t server;
    struct km_audit_chain head;
    uint64_t first;   /* if not 0, `witness` no longer stored the records before this one */
    uint64_t time_ms; /* when `witness` knew the hash (UTC) */
    uint64_t witness; /* a server's id */
    enum km_anchor_source source;
    uint8_t history[KM_AUDIT_HISTORY_LEN]; /* the history id of `witness`; zeros: unknown */
    uint64_t first_known_ms;               /* when `server`, or else a peer, first had this head */
};

/* Starts as {0}. */
struct km_audit_anchors {
    struct km_audit_anchor *list;
    size_t n;
    size_t capacity;
};

/* Adds a copy of `anchor`. Errors: KM_ERR_NOMEM, KM_ERR_TOO_LARGE. */
enum km_err km_audit_anchors_add(struct km_audit_anchors *anchors,
                                 const struct km_audit_anchor *anchor) KM_CHECKED;

/* Sorts the anchors by server, sequence number and hash, and sets `first_known_ms`. */
void km_audit_anchors_sort(struct km_audit_anchors *anchors);

/* Returns the index of the first sorted anchor that is not before this record, or anchors->n. */
size_t km_audit_anchors_find(const struct km_audit_anchors *anchors, uint64_t server,
                             uint64_t sequence);

/* Frees the list and leaves `anchors` empty. */
void km_audit_anchors_fini(struct km_audit_anchors *anchors);
