/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot audit export: appends the records that are new since the last run to a file.
 *
 * The cursor file names the export file and its length, and is written only after the records are
 * durable. Whatever lies beyond that length is therefore from an interrupted run, and the next run
 * advances the cursor over it before it fetches anything. Main thread.
 */
#include "cli/audit/audit.h"

#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/try.h"

#include <errno.h>
#include <inttypes.h>
#include <limits.h>
#include <string.h>
#include <sys/stat.h>

struct job {
    const char *path; /* NULL: standard output */
    const char *cursor_path;
    unsigned limit; /* 0: none */
    FILE *file;
    struct audit_cursor cursor;
    size_t n_written;
    bool is_broken;
};

static bool skip_exported(void *arg, const char *line, size_t len, const char *path,
                          uint64_t number)
{
    struct km_audit_link link;

    (void)number;
    if (km_audit_line_parse(line, len, &link, NULL) != KM_OK)
        return KM_LOG_FAILURE(false,
                              "%s has a damaged record" KM_REMEDY
                              "run `keymoot audit verify --export` on it, and choose another --out",
                              path);

    *audit_cursor_position(arg, link.server) = link;
    return true;
}

static bool save_cursor(struct job *job)
{
    struct km_error error = {0};
    struct stat status;

    if (!audit_file_sync(job->file, job->path))
        return false;

    if (job->path && fstat(fileno(job->file), &status) == 0) {
        job->cursor.inode = status.st_ino;
        job->cursor.bytes = (uint64_t)status.st_size;
    }

    if (job->cursor_path && audit_cursor_write(&job->cursor, job->cursor_path, &error))
        return KM_LOG_REASON(false, &error);
    return true;
}

/* Opens the output and finds the records from which to continue. */
static bool begin(struct job *job)
{
    struct km_error error = {0};
    struct stat status;
    enum km_err err = KM_ERR_NOT_FOUND;

    job->file = job->path ? audit_file_open(job->path, AUDIT_RECORD_START) : km_result_stream();
    if (!job->file)
        return false;

    if (job->cursor_path)
        err = audit_cursor_read(&job->cursor, job->cursor_path, &error);
    if (err && err != KM_ERR_NOT_FOUND)
        return KM_LOG_REASON(false, &error);
    if (!job->path)
        return true;

    if (fstat(fileno(job->file), &status) != 0)
        return KM_LOG_FAILURE(false, "cannot read %s: %s", job->path, strerror(errno));

    /* Without a cursor, all of the file counts. A file that was rotated has nothing new. */
    bool is_same_file =
        status.st_ino == job->cursor.inode && (uint64_t)status.st_size >= job->cursor.bytes;
    if (err == KM_ERR_NOT_FOUND || is_same_file) {
        const struct audit_lines lines = {AUDIT_RECORD_START, skip_exported, &job->cursor};

        fseeko(job->file, (off_t)job->cursor.bytes, SEEK_SET);
        if (!audit_file_read(job->file, job->path, &lines))
            return false;
    }

    fseeko(job->file, 0, SEEK_END);
    return save_cursor(job);
}

/* A record that does not follow is still exported, as evidence. */
static void write_record(struct job *job, const struct audit_record *record)
{
    const struct km_audit_link *link = &record->link;
    struct km_audit_link *position = audit_cursor_position(&job->cursor, link->server);

    if (link->previous.sequence == position->self.sequence &&
        !km_audit_chain_equal(&link->previous, &position->self)) {
        km_log(KM_LOG_ERROR,
               "record %" PRIu64 " of server %" PRIu64
               " does not follow the one exported before it: the log was rewritten" KM_REMEDY
               "run `keymoot audit verify`",
               link->self.sequence, link->server);
        job->is_broken = true;
    }

    fwrite(record->line, 1, record->len, job->file);
    job->n_written++;
    *position = *link;
}

static enum cli_exit export_records(struct job *job, struct audit_cluster *cluster)
{
    KM_WAITING_FOR("the audit logs");
    KM_CLEANUP(audit_merge_fini)
    struct audit_merge merge = audit_merge_of(cluster, NULL /* filter */);
    const struct audit_record *record;

    for (size_t i = 0; i < merge.n; i++) {
        audit_cursor_resume(&job->cursor, &merge.streams[i]);
        merge.streams[i].waits_for_servers = true;
    }

    while (!ferror(job->file) && (record = audit_merge_next(&merge))) {
        write_record(job, record);
        if (job->n_written == job->limit)
            break;
    }

    return save_cursor(job) && !job->is_broken ? CLI_OK : CLI_FAILED;
}

enum cli_exit cli_audit_export(void)
{
    struct audit_cluster cluster = {0};
    struct job job = {0};
    const struct km_option options[] = {
        {"out", KM_OPT_OUTPUT, &job.path, "FILE",
         .help = "append to this file (default: standard output)"},
        {"cursor", KM_OPT_TEXT, &job.cursor_path, "FILE",
         .help = "continue after the records that this file names, and update it"},
        {"limit", KM_OPT_NUMBER, &job.limit, "N", .help = "stop after this many records", .min = 1,
         .max = INT_MAX},
        AUDIT_TIMEOUT_OPTION,
        {0},
    };

    cli_parse(options,
              "Writes the records of all servers as JSON lines, merged by time. With --out, each "
              "record is written exactly once, even if the command is interrupted. With --cursor, "
              "the file can be moved away between two runs.\n"
              "The exit status is 3 if records are missing. Those of a server that is down are "
              "exported by a later run.",
              "--context prod-auditor --out audit.jsonl --cursor audit.cursor");

    enum cli_exit code = audit_cluster_open(&cluster);
    if (code == CLI_OK)
        code = begin(&job) ? export_records(&job, &cluster) : CLI_FAILED;

    if (job.file && job.path) {
        km_result_set("file=%s records=%zu", job.path, job.n_written);
        fclose(job.file);
    }
    audit_cursor_fini(&job.cursor);
    return audit_cluster_close(&cluster, code);
}
