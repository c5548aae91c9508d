/* SPDX-License-Identifier: Apache-2.0
 *
 * Verifies audit exports for a review. Each record must match its hash and follow the one before.
 * The restored state has the head of each server's log, which ties an export to that state and
 * shows where the lost period begins. Nothing shows where it ends. Main thread.
 */
#include "config.h"

#include "cli/review/review.h"

#include "cli/audit/audit.h"
#include "common/audit/fields.h"
#include "common/util/clock.h"
#include "common/util/log.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* A record can be dated before a state that lacks its change: clocks differ, and a commit takes
 * time. */
#define MARGIN_MS (5 * KM_CLOCK_TOLERANCE_MS)

#define LOGS_MAX 1024
#define GAPS_MAX 10 /* that are described */

struct log {
    uint64_t server;
    struct km_audit_chain head; /* in the restored state; zeros if that has none */
    bool is_head_found;
    struct km_audit_chain last; /* that was read */
};

struct reader {
    struct review_export *export;
    struct log logs[LOGS_MAX];
    size_t n_logs;
    struct km_audit_chain previous; /* of the last line, whatever its log */
    char expanded[KM_AUDIT_LINE_MAX];
};

/* Returns NULL if there are too many logs. */
static struct log *find_log(struct reader *reader, uint64_t server)
{
    for (size_t i = 0; i < reader->n_logs; i++)
        if (reader->logs[i].server == server)
            return &reader->logs[i];
    if (reader->n_logs == LOGS_MAX)
        return NULL;

    reader->logs[reader->n_logs].server = server;
    return &reader->logs[reader->n_logs++];
}

/* Takes `text`. */
static void add_gap(struct review_export *export, json_t *text)
{
    if (json_array_size(export->gaps) < GAPS_MAX)
        km_check_allocation(json_array_append(export->gaps, text) == 0);
    json_decref(text);
}

/* True unless the record's identity is the URI of another cluster. */
static bool is_of_cluster(const char *line, size_t len, const char *cluster)
{
    static const char start[] = "\"identity\":\"spiffe://";
    const char *found = memmem(line, len, start, strlen(start));

    if (!found)
        return true;

    const char *name = found + strlen(start);
    const char *slash = memchr(name, '/', len - (size_t)(name - line));
    return slash && (size_t)(slash - name) == strlen(cluster) &&
           memcmp(name, cluster, strlen(cluster)) == 0;
}

static void add_record(struct review_export *export, struct log *log, const char *line, size_t len,
                       const struct km_audit_link *link)
{
    const bool is_recent = link->time_ms + MARGIN_MS >= export->review->since_ms;
    const uint64_t known = MAX(log->last.sequence, log->head.sequence);
    const uint64_t predecessor = km_audit_predecessor(line, len);

    if (is_recent && predecessor > known)
        add_gap(export, json_sprintf("records %" PRIu64 " to %" PRIu64 " of server %" PRIu64,
                                     known + 1, predecessor, log->server));

    if (is_recent && (export->until_ms == 0 || link->time_ms < export->until_ms))
        review_changes_add(&export->changes, line, len, link);
    if (km_audit_chain_equal(&link->self, &log->head))
        review_changes_drop_answered(&export->changes, link);

    log->is_head_found |= km_audit_chain_equal(&link->self, &log->head) ||
                          km_audit_chain_equal(&link->previous, &log->head);
    log->last = link->self;
    export->newest_ms = MAX(export->newest_ms, link->time_ms);
}

static bool add_line(void *arg, const char *line, size_t len, const char *path, uint64_t number)
{
    struct reader *reader = arg;
    struct km_audit_link link;

    /* The machine that wrote the file may have stopped in the middle of a line. */
    if (number > 1 && line[len - 1] != '\n' && len < KM_AUDIT_LINE_MAX)
        return true;

    /* A server's compressed segments leave out the hashes that follow from the line before. */
    size_t expanded_len = km_audit_line_expand(line, len, &reader->previous, reader->expanded);
    if (expanded_len > 0) {
        line = reader->expanded;
        len = expanded_len;
    }

    bool is_intact = km_audit_line_parse(line, len, &link, NULL) == KM_OK;
    struct log *log = is_intact ? find_log(reader, link.server) : NULL;

    if (!log || (link.previous.sequence == log->last.sequence &&
                 !km_audit_chain_equal(&link.previous, &log->last)))
        return KM_LOG_FAILURE(false,
                              "%s, line %" PRIu64
                              ": this is no audit record, or the export was changed here" KM_REMEDY
                              "use another copy, or one without this line",
                              path, number);
    if (!is_of_cluster(line, len, reader->export->cluster))
        return KM_LOG_FAILURE(false,
                              "%s, line %" PRIu64 ": the record is not from cluster %s" KM_REMEDY
                              "give that cluster's export",
                              path, number, reader->export->cluster);

    reader->previous = link.self;
    add_record(reader->export, log, line, len, &link);
    return true;
}

/* The export may end before the head, and the restored state has those records' changes too. */
static void note_missing_head(struct review_export *export, const struct log *log)
{
    const struct km_audit_link head = {
        .server = log->server, .self = log->head, .time_ms = export->review->since_ms};

    review_changes_drop_answered(&export->changes, &head);
    add_gap(export, json_sprintf("the log of server %" PRIu64 " at the time of the restored state",
                                 log->server));
}

enum cli_exit review_export_read(struct review_export *export, char *const *paths, size_t n)
{
    KM_CLEANUP(km_freep) struct reader *reader = km_calloc(1, sizeof(*reader));

    reader->export = export;
    export->gaps = json_array();
    for (size_t i = 0; i < export->review->n_heads; i++) {
        const Kmw__AuditPosition *head = export->review->heads[i];
        struct log *log = find_log(reader, head->server);

        if (!log || head->hash.len != KM_AUDIT_HASH_LEN)
            return KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY);
        log->head.sequence = head->sequence;
        memcpy(log->head.hash, head->hash.data, KM_AUDIT_HASH_LEN);
    }

    for (size_t i = 0; i < n; i++)
        if (!audit_path_read(paths[i], &(struct audit_lines){AUDIT_RECORD_START, add_line, reader}))
            return CLI_FAILED;

    for (const struct log *log = reader->logs; log < reader->logs + reader->n_logs; log++)
        if (log->head.sequence > 0 && !log->is_head_found)
            note_missing_head(export, log);
    if (export->newest_ms <= export->review->since_ms)
        add_gap(export, json_string("everything after the restored state"));

    review_changes_settle(&export->changes);
    return CLI_OK;
}

void review_export_fini(struct review_export *export)
{
    review_changes_fini(&export->changes);
    json_decref(export->gaps);
}
