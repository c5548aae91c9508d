/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps the copies of other servers' logs. The lines come from a server that may be hostile: it
 * can write what it likes at the end of its own chain, within that copy's share of the space.
 */
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "server/audit/audit_private.h"

#include <dirent.h>
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

static char *copies_path(const struct km_audit *audit, char ret[PATH_MAX])
{
    snprintf(ret, PATH_MAX, "%.*s/copies", KM_AUDIT_DIR_LEN_MAX, audit->log->dir);
    return ret;
}

void km_audit_directory(const struct km_audit *audit, uint64_t server, char ret[KM_AUDIT_DIR_MAX])
{
    if (server == audit->server_id)
        snprintf(ret, KM_AUDIT_DIR_MAX, "%s", audit->log->dir);
    else
        snprintf(ret, KM_AUDIT_DIR_MAX, "%.*s/copies/%" PRIu64, KM_AUDIT_DIR_LEN_MAX,
                 audit->log->dir, server);
}

static struct km_audit_copy *find_copy(struct km_audit *audit, uint64_t server)
{
    for (size_t i = 0; i < audit->n_copies; i++)
        if (audit->copies[i].server == server)
            return &audit->copies[i];

    return NULL;
}

/* The caller holds `copies_lock`, or is opening the log. */
static enum km_err add_copy(struct km_audit *audit, uint64_t server, struct km_error *error)
{
    char dir[PATH_MAX];
    struct km_audit_log_end end;

    if (audit->n_copies == KM_AUDIT_COPIES_MAX)
        return km_fail(error, KM_ERR_BUSY, "this server has copies of %d other audit logs already",
                       KM_AUDIT_COPIES_MAX);

    struct km_audit_copy *copy = &audit->copies[audit->n_copies];
    KM_TRY(km_directory_create(copies_path(audit, dir), error));
    km_audit_directory(audit, server, dir);
    KM_TRY(km_audit_log_open(dir, true /* is_copy */, &copy->log, &end, error));

    if (end.torn_bytes > 0)
        km_log(KM_LOG_WARN, "audit: %s: moved %" PRIu64 " bytes of invalid records to a .torn file",
               dir, end.torn_bytes);

    copy->server = server;
    copy->head = end.last.self;
    pthread_mutex_init(&copy->lock, NULL);
    audit->n_copies++;
    return KM_OK;
}

void km_audit_copies_open(struct km_audit *audit)
{
    char dir[PATH_MAX];
    DIR *stream = opendir(copies_path(audit, dir));

    if (!stream)
        return;

    for (const struct dirent *entry; (entry = readdir(stream));) {
        struct km_error error = {0};
        char *end;
        uint64_t server = strtoull(entry->d_name, &end, 10);

        if (*end != '\0' || server == audit->server_id || find_copy(audit, server))
            continue;

        /* Remove an empty directory: retention has left nothing of that server's log. */
        km_audit_directory(audit, server, dir);
        if (rmdir(dir) != 0 && add_copy(audit, server, &error) != KM_OK)
            km_log(KM_LOG_ERROR, "audit: cannot open the copy in %s: %s", dir,
                   KM_ERROR_TEXT(&error));
    }

    closedir(stream);
}

static void log_damage(const struct km_audit_copy *copy, const struct km_error *error)
{
    km_log(KM_LOG_ERROR, "audit: the copy in %s is damaged: %s", copy->log->dir,
           KM_ERROR_TEXT(error));
}

void km_audit_copies_check(struct km_audit *audit)
{
    for (size_t i = 0; i < audit->n_copies; i++) {
        struct km_error error = {0};

        if (!km_audit_log_check_closed(audit->copies[i].log, &error))
            log_damage(&audit->copies[i], &error);
    }
}

void km_audit_copies_close(struct km_audit *audit)
{
    for (size_t i = 0; i < audit->n_copies; i++) {
        km_audit_log_close(audit->copies[i].log);
        pthread_mutex_destroy(&audit->copies[i].lock);
    }
}

enum km_err km_audit_make_copy(struct km_audit *audit, uint64_t server, struct km_error *error)
{
    char dir[PATH_MAX];
    char from[PATH_MAX];
    char to[PATH_MAX];
    struct km_segment segment;

    KM_TRY(km_directory_create(copies_path(audit, dir), error));
    km_audit_directory(audit, server, dir);
    KM_TRY(km_directory_create(dir, error));

    /* The newest segment goes last, so that the next start continues an interrupted move. */
    for (size_t i = 0; km_audit_log_segment(audit->log, i, &segment); i++) {
        const char *suffix = segment.is_compressed ? KM_SEGMENT_COMPRESSED : KM_SEGMENT_PLAIN;

        km_segment_path(audit->log->dir, segment.first, suffix, from);
        KM_TRY(km_file_rename(from, km_segment_path(dir, segment.first, suffix, to), error));
    }

    km_log(KM_LOG_WARN, "audit: moved the log of server %" PRIu64 " to %s", server, dir);
    return KM_OK;
}

static enum km_err check_server(const struct km_audit_copy *copy, const struct km_audit_link *link,
                                struct km_error *error)
{
    if (link->server != copy->server)
        return km_fail(error, KM_ERR_CORRUPT, "the record is of server %" PRIu64, link->server);
    return KM_OK;
}

static enum km_err fail_to_continue(const struct km_audit_link *link, struct km_error *error)
{
    return km_fail(error, KM_ERR_CORRUPT, "record %" PRIu64 " does not continue the copy",
                   link->self.sequence);
}

static void check_open_segment(const struct km_audit_copy *copy)
{
    struct km_error damage = {0};

    if (!km_audit_log_check_open(copy->log, &damage))
        log_damage(copy, &damage);
}

/* --- lines --- */

/* Verifies one line, and advances `head` to it unless the copy has it already. */
static enum km_err accept_line(const struct km_audit_copy *copy, const char *line, size_t len,
                               struct km_audit_chain *head, struct km_error *error)
{
    struct km_audit_link link;

    KM_TRY(km_audit_line_parse(line, len, &link, error));
    KM_TRY(check_server(copy, &link, error));

    /* A batch may begin with records that the copy has already. */
    bool is_at_start = head->sequence == copy->head.sequence;
    bool is_known = link.self.sequence < head->sequence || km_audit_chain_equal(&link.self, head);
    if (is_at_start && is_known)
        return KM_OK;

    /* After a gap, such as dropped records, there is no hash to compare. */
    bool is_after_gap = link.previous.sequence > head->sequence;
    if (!is_after_gap && !km_audit_chain_equal(&link.previous, head))
        return fail_to_continue(&link, error);

    *head = link.self;
    return KM_OK;
}

static enum km_err append_lines(struct km_audit_copy *copy, const char *lines, size_t len,
                                struct km_error *error)
{
    struct km_audit_chain head = copy->head;
    enum km_err err = KM_OK;
    size_t start = 0; /* of the first new line */
    size_t end = 0;

    while (!err && end < len) {
        size_t len_max = MIN(len - end, KM_AUDIT_LINE_MAX);
        const char *newline = memchr(lines + end, '\n', len_max);
        size_t line_len = newline ? (size_t)(newline + 1 - (lines + end)) : len_max;

        err = accept_line(copy, lines + end, line_len, &head, error);
        if (!err)
            end += line_len;
        if (head.sequence == copy->head.sequence)
            start = end;
    }

    if (start == end)
        return err;

    check_open_segment(copy);
    if (!km_audit_log_append(copy->log, lines + start, end - start))
        return km_fail(error, KM_ERR_IO, "cannot write %s: %s", copy->log->dir, strerror(errno));

    copy->head = head;
    return err;
}

/* --- packed segments --- */

/* Verifies a record of a packed segment, and advances `head` to it. */
static enum km_err accept_packed(const struct km_audit_copy *copy,
                                 const struct km_audit_record *record, struct km_audit_chain *head,
                                 struct km_error *error)
{
    /* A reader that begins within the segment depends on these hashes. */
    bool lacks_hashes = record->is_shortened && record->sequence % KM_SEGMENT_FULL_LINE_PERIOD == 0;

    if (!record->link || lacks_hashes)
        return km_fail(error, KM_ERR_CORRUPT, "the record after %" PRIu64 " is invalid",
                       head->sequence);

    KM_TRY(check_server(copy, record->link, error));
    if (!km_audit_chain_equal(&record->link->previous, head))
        return fail_to_continue(record->link, error);

    *head = record->link->self;
    return KM_OK;
}

static enum km_err append_packed(struct km_audit_copy *copy, const char *data, size_t len,
                                 struct km_error *error)
{
    KM_CLEANUP(km_segment_closep) struct km_segment_reader *reader = NULL;
    struct km_audit_chain head = copy->head;
    struct km_audit_record record = {0};
    size_t text_bytes = 0;
    enum km_err err;

    KM_TRY(km_segment_open_packed(data, len, &reader, error));
    while (!(err = km_segment_next(reader, true /* is_closed */, &record, error))) {
        /* A request is repeated if its reply was lost. */
        if (text_bytes == 0 && record.link && record.sequence <= head.sequence)
            return KM_OK;

        KM_TRY(accept_packed(copy, &record, &head, error));
        text_bytes += record.len;
        if (text_bytes > KM_PACKED_TEXT_MAX)
            return km_fail(error, KM_ERR_CORRUPT, "the segment is too long");
    }

    if (err != KM_ERR_NOT_FOUND)
        return err;
    if (record.is_shortened)
        return km_fail(error, KM_ERR_CORRUPT, "the last record of the segment lacks its hashes");
    if (head.sequence - copy->head.sequence < KM_PACKED_RECORDS_MIN)
        return km_fail(error, KM_ERR_CORRUPT, "the segment has too few records");

    check_open_segment(copy);
    KM_TRY(km_audit_log_append_packed(copy->log, copy->head.sequence + 1, data, len, error));

    copy->head = head;
    return KM_OK;
}

/* --- both --- */

/* Tolerates two segments more, because the maintenance drops whole segments, and only later. */
static bool is_over_limit(const struct km_audit_log *log)
{
    return log->bytes > log->limit_bytes && log->bytes - log->limit_bytes > 2 * log->segment_bytes;
}

/* Calls `append` with the copy's lock held, if there is space. */
static enum km_err extend_copy(struct km_audit *audit, uint64_t server,
                               typeof(append_lines) *append, const char *data, size_t len,
                               struct km_error *error)
{
    enum km_err err = KM_OK;

    if (server == audit->server_id)
        return km_fail(error, KM_ERR_CORRUPT, "a server keeps no copy of its own audit log");

    km_audit_measure_disk(audit);
    if (audit->free_bytes < audit->reserve_bytes + len)
        return km_fail(error, KM_ERR_BUSY, "the disk has no space for copies of audit logs");

    pthread_mutex_lock(&audit->copies_lock);
    if (!find_copy(audit, server))
        err = add_copy(audit, server, error);
    pthread_mutex_unlock(&audit->copies_lock);
    if (err)
        return err;

    struct km_audit_copy *copy = find_copy(audit, server);
    pthread_mutex_lock(&copy->lock);
    if (is_over_limit(copy->log))
        err = km_fail(error, KM_ERR_BUSY, "the copy of the audit log is over its share of space");
    else
        err = append(copy, data, len, error);
    pthread_mutex_unlock(&copy->lock);
    return err;
}

enum km_err km_audit_copy_append(struct km_audit *audit, uint64_t server, const char *lines,
                                 size_t len, struct km_error *error)
{
    return extend_copy(audit, server, append_lines, lines, len, error);
}

enum km_err km_audit_copy_append_packed(struct km_audit *audit, uint64_t server, const void *data,
                                        size_t len, struct km_error *error)
{
    return extend_copy(audit, server, append_packed, data, len, error);
}

struct km_audit_chain km_audit_copy_head(struct km_audit *audit, uint64_t server)
{
    struct km_audit_copy *copy = find_copy(audit, server);
    struct km_audit_chain head = {0};

    if (copy) {
        pthread_mutex_lock(&copy->lock);
        head = copy->head;
        pthread_mutex_unlock(&copy->lock);
    }

    return head;
}

size_t km_audit_copy_list(struct km_audit *audit, uint64_t ret[KM_AUDIT_COPIES_MAX])
{
    size_t n = 0;

    for (size_t i = 0; i < audit->n_copies; i++)
        if (audit->copies[i].log->bytes > 0)
            ret[n++] = audit->copies[i].server;

    return n;
}
