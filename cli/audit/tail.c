/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot audit tail: prints the newest records of the cluster, and optionally those that follow.
 * Main thread.
 */
#include "cli/audit/audit.h"
#include "common/util/try.h"

#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define LINES_MAX 10000
#define POLL_S 1

/* Any log may hold all of the newest records, so the last `n` of each are merged. */
static void print_last(struct audit_cluster *cluster, struct audit_cursor *cursor, unsigned n,
                       bool is_json)
{
    KM_CLEANUP(audit_merge_fini)
    struct audit_merge merge = audit_merge_of(cluster, NULL /* filter */);
    struct audit_record *ring = km_calloc(n + 1, sizeof(*ring));
    size_t n_read = 0;

    /* One more record is read, so that every log has a position. */
    for (size_t i = 0; i < merge.n; i++)
        if (merge.streams[i].end > n)
            merge.streams[i].next = merge.streams[i].end - n;

    for (const struct audit_record *record; (record = audit_merge_next(&merge));) {
        struct audit_record *entry = &ring[n_read++ % (n + 1)];

        free((char *)entry->line);
        *entry = *record;
        entry->line = strndup(record->line, record->len);
        km_check_allocation(entry->line != NULL);
        *audit_cursor_position(cursor, record->link.server) = record->link;
    }

    for (size_t i = n_read > n ? n_read - n : 0; i < n_read; i++)
        audit_print(&ring[i % (n + 1)], is_json);

    for (size_t i = 0; i <= n; i++)
        free((char *)ring[i].line);
    free(ring);
}

static void print_new(struct audit_cluster *cluster, struct audit_cursor *cursor, bool is_json)
{
    KM_CLEANUP(audit_merge_fini)
    struct audit_merge merge = audit_merge_of(cluster, NULL /* filter */);

    /* Silence a log without new records, which would repeat its warning each second. */
    for (size_t i = 0; i < merge.n; i++) {
        audit_cursor_resume(cursor, &merge.streams[i]);
        merge.streams[i].is_quiet = merge.streams[i].next > merge.streams[i].end;
    }

    for (const struct audit_record *record; (record = audit_merge_next(&merge));) {
        audit_print(record, is_json);
        *audit_cursor_position(cursor, record->link.server) = record->link;
    }
}

/* Waits out an outage of the cluster, but not a refusal. */
static enum cli_exit follow(struct audit_cluster *cluster, struct audit_cursor *cursor,
                            bool is_json)
{
    while (fflush(stdout) == 0) {
        sleep(POLL_S);

        enum cli_exit code = audit_cluster_refresh(cluster);
        if (code == CLI_OK)
            print_new(cluster, cursor, is_json);
        else if (code != CLI_UNREACHABLE)
            return code;
    }

    return CLI_FAILED;
}

enum cli_exit cli_audit_tail(void)
{
    struct audit_cluster cluster = {0};
    struct audit_cursor cursor = {0};
    unsigned n_lines = 20;
    bool follows = false;
    bool is_json = false;
    const struct km_option options[] = {
        {"lines", KM_OPT_NUMBER, &n_lines, "N", .help = "number of records (default: 20)",
         .max = LINES_MAX},
        {"follow", KM_OPT_FLAG, &follows, NULL, .help = "keep printing new records"},
        {"json", KM_OPT_FLAG, &is_json, NULL, .help = "print whole records as JSON lines"},
        AUDIT_TIMEOUT_OPTION,
        {0},
    };

    cli_parse(options,
              "Each line has the time, the server's id and the record's number, the identity, the "
              "operation and its outcome. The records of a server that is down are read from a "
              "copy. The exit status is 3 if records are missing.",
              "--context prod-auditor --follow");

    enum cli_exit code = audit_cluster_open(&cluster);
    if (code == CLI_OK)
        print_last(&cluster, &cursor, n_lines, is_json);
    if (code == CLI_OK && follows)
        code = follow(&cluster, &cursor, is_json);

    audit_cursor_fini(&cursor);
    return audit_cluster_close(&cluster, code);
}
