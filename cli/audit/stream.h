/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the logs of a cluster page by page, and merges them by time. Whatever a log's own server
 * cannot supply is read from a copy. Every line that is returned is printable ASCII and matches its
 * own hash. Main thread only.
 */
#pragma once

#include "cli/audit/cluster.h"

#include "common/audit/line.h"
#include "common/audit/repeats.h"

struct audit_record {
    const char *line; /* borrowed until the stream advances; not terminated */
    size_t len;       /* including the newline */
    struct km_audit_link link;
    uint64_t skipped;     /* its repeats that were left out, if the filter allows that */
    uint64_t earliest_ms; /* of the record and these */
};

/* The records of one log. Warns about missing ones, and then sets cluster->is_incomplete. */
struct audit_stream {
    /* The caller may change these before reading: */
    uint64_t next;             /* the first record that has not been fetched */
    uint64_t end;              /* the last one to fetch */
    Kmw__AuditFilter *filter;  /* borrowed; NULL: all records */
    struct audit_source *only; /* NULL: use all sources */
    bool is_resumed;           /* the records before `next` were read earlier */
    bool is_quiet;             /* do not report missing records */
    bool waits_for_servers;    /* end before a gap that a server which is down might fill */

    struct audit_cluster *cluster;
    uint64_t log;
    Kmw__Reply *page;
    struct audit_record *records; /* of the page */
    size_t n_records;
    size_t n_taken;
    struct km_audit_repeats verdicts; /* of the conditions that an older server is not sent */
    bool is_done;
    struct audit_record record; /* the current one; `line` is NULL if there is none */
};

/* Returns a stream of all of `log`. Free it with audit_stream_fini. */
struct audit_stream audit_stream_of(struct audit_cluster *cluster, uint64_t log);

/* Makes the next record the current one. Returns false at the end. */
bool audit_stream_next(struct audit_stream *stream);

/* Frees the current page. */
void audit_stream_fini(struct audit_stream *stream);

/* A stream for each log. */
struct audit_merge {
    struct audit_stream *streams;
    size_t n;
    struct audit_stream *current;
};

/* Returns the streams of all logs of `cluster`, with `filter` (borrowed; may be NULL). Free them
 * with audit_merge_fini. */
struct audit_merge audit_merge_of(struct audit_cluster *cluster, Kmw__AuditFilter *filter);

/* As audit_merge_of, but the streams do not report missing records. */
struct audit_merge audit_merge_quietly(struct audit_cluster *cluster, Kmw__AuditFilter *filter);

/* Returns the earliest of the streams' next records, borrowed until the next call, or NULL at the
 * end. The records of one log stay in order. */
const struct audit_record *audit_merge_next(struct audit_merge *merge);

/* Frees the streams. */
void audit_merge_fini(struct audit_merge *merge);
