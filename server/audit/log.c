/* SPDX-License-Identifier: Apache-2.0
 *
 * Appends to a directory of segments, and keeps a table of them, against which changes by other
 * processes show. Invariant: the open segment holds only complete records. After a failed write it
 * is truncated to its previous length.
 */
#include "server/audit/log.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define OPEN_FLAGS (O_RDWR | O_APPEND | O_CLOEXEC)
#define TORN ".jsonl.torn"
#define ORIGINAL ".jsonl.original"

/* --- the table; the caller holds the lock, or is still opening the log --- */

static char *path_of(const struct km_audit_log *log, const struct km_segment *segment,
                     char ret[PATH_MAX])
{
    const char *suffix = segment->is_compressed ? KM_SEGMENT_COMPRESSED : KM_SEGMENT_PLAIN;

    return km_segment_path(log->dir, segment->first, suffix, ret);
}

static struct km_segment *last_segment(const struct km_audit_log *log)
{
    return &log->segments[log->n_segments - 1];
}

/* Notes the present state of a segment's file. */
static void measure(struct km_audit_log *log, struct km_segment *segment)
{
    char path[PATH_MAX];
    struct stat st;

    if (stat(path_of(log, segment, path), &st) != 0)
        return;

    log->bytes += (uint64_t)st.st_size - segment->bytes;
    segment->bytes = (uint64_t)st.st_size;
    segment->modified_ms = (uint64_t)st.st_mtime * 1000;
    segment->stamp = km_file_stamp(path);
}

static bool add_segment(struct km_audit_log *log, uint64_t first)
{
    char path[PATH_MAX];
    struct km_segment *longer = reallocarray(log->segments, log->n_segments + 1, sizeof(*longer));

    if (!longer)
        return false;

    km_segment_path(log->dir, first, KM_SEGMENT_PLAIN, path);
    log->segments = longer;
    longer[log->n_segments++] =
        (struct km_segment){.first = first, .is_compressed = !km_file_exists(path)};
    measure(log, last_segment(log));
    return true;
}

static void close_file(struct km_audit_log *log)
{
    if (log->fd >= 0)
        close(log->fd);
    log->fd = -1;
}

static void remove_segment(struct km_audit_log *log, size_t i)
{
    if (i + 1 == log->n_segments)
        close_file(log);

    log->bytes -= log->segments[i].bytes;
    log->n_segments--;
    memmove(log->segments + i, log->segments + i + 1,
            (log->n_segments - i) * sizeof(*log->segments));
}

static size_t count_closed(const struct km_audit_log *log)
{
    return log->n_segments - (log->fd >= 0);
}

/* Durably appends the content of `from`, after its first `offset` bytes, to the file `path`. */
static bool save_content(int from, off_t offset, const char *path)
{
    char block[16384];
    ssize_t n = -1;
    KM_CLEANUP(km_closep) int to = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);

    if (to < 0)
        return false;

    while ((n = pread(from, block, sizeof(block), offset)) > 0 &&
           km_file_write_all(to, block, (size_t)n))
        offset += n;

    return n == 0 && fsync(to) == 0 && km_file_sync_parent(path, NULL) == KM_OK;
}

/* --- opening --- */

struct scan {
    struct km_audit_link last;
    uint64_t valid_bytes;
    bool is_torn;
};

/* Reads the last segment up to its first invalid line. A write that a crash interrupted leaves a
 * line without its end, or blocks of zeros; any other invalid line was edited. Errors:
 * KM_ERR_CORRUPT, KM_ERR_IO, KM_ERR_NOMEM. */
static enum km_err scan_last_segment(const struct km_audit_log *log, struct scan *ret,
                                     struct km_error *error)
{
    uint64_t first = last_segment(log)->first;
    KM_CLEANUP(km_segment_closep) struct km_segment_reader *reader = NULL;
    struct km_audit_record record;

    enum km_err err = km_segment_open(log->dir, first, 0, &reader, error);
    if (err)
        return err == KM_ERR_NOT_FOUND ? KM_ERR_IO : err;

    while (!(err = km_segment_next(reader, true /* is_closed */, &record, error))) {
        err = km_audit_line_parse(record.line, record.len, &ret->last, error);
        if (err) {
            km_error_amend(error, "record %" PRIu64 ": %s",
                           ret->valid_bytes > 0 ? ret->last.self.sequence + 1 : first,
                           error->cause);
            ret->is_torn = record.line[record.len - 1] != '\n' || strlen(record.line) < record.len;
            break;
        }

        ret->valid_bytes += record.len;
    }

    return err == KM_ERR_NOT_FOUND ? KM_OK : err;
}

/* Moves all but the first `keep` bytes of the last segment to FILE.torn. */
static bool move_end_aside(struct km_audit_log *log, uint64_t keep)
{
    struct km_segment *segment = last_segment(log);
    char path[PATH_MAX];
    char torn[PATH_MAX];

    int fd = open(path_of(log, segment, path), OPEN_FLAGS);
    if (fd < 0)
        return false;

    km_segment_path(log->dir, segment->first, TORN, torn);
    bool is_ok =
        save_content(fd, (off_t)keep, torn) && ftruncate(fd, (off_t)keep) == 0 && fsync(fd) == 0;

    close(fd);
    measure(log, segment);
    return is_ok;
}

/* Finds the last valid record, and opens its segment for appending if that is plain and intact. A
 * torn end, or any invalid end of a copy, is moved aside first. Other damage goes to `ret`. */
static enum km_err find_end(struct km_audit_log *log, bool is_copy, struct km_audit_log_end *ret,
                            struct km_error *error)
{
    while (log->n_segments > 0) {
        struct km_segment *segment = last_segment(log);
        struct km_error cause = {0};
        struct scan scan = {0};
        char path[PATH_MAX];

        path_of(log, segment, path);
        if (segment->bytes == 0) {
            unlink(path);
            remove_segment(log, log->n_segments - 1);
            continue;
        }

        enum km_err err = scan_last_segment(log, &scan, &cause);
        if (err && err != KM_ERR_CORRUPT)
            return km_fail_from(error, err, &cause);

        uint64_t keep = segment->is_compressed ? 0 : scan.valid_bytes;
        uint64_t torn_bytes = segment->bytes - keep;
        bool is_movable = is_copy || (scan.is_torn && !segment->is_compressed);
        if (err && is_movable && move_end_aside(log, keep)) {
            ret->torn_bytes += torn_bytes;
            continue;
        }

        ret->last = scan.last;
        if (err)
            ret->damage = cause;
        else if (!segment->is_compressed && (log->fd = open(path, OPEN_FLAGS)) < 0)
            return km_fail(error, KM_ERR_IO, "cannot open %s: %s", path, strerror(errno));
        break;
    }

    return KM_OK;
}

KM_DEFINE_CLEANUP(log_closep, struct km_audit_log, km_audit_log_close)

enum km_err km_audit_log_open(const char *dir, bool is_copy, struct km_audit_log **ret,
                              struct km_audit_log_end *ret_end, struct km_error *error)
{
    KM_CLEANUP(log_closep) struct km_audit_log *log = calloc(1, sizeof(*log));
    KM_CLEANUP(km_freep) uint64_t *firsts = NULL;
    size_t n = 0;

    if (!log)
        return km_fail(error, KM_ERR_NOMEM, "cannot open %s: out of memory", dir);

    snprintf(log->dir, sizeof(log->dir), "%s", dir);
    log->segment_bytes = KM_SEGMENT_BYTES_MAX;
    log->limit_bytes = UINT64_MAX;
    log->share = UINT64_MAX;
    log->fd = -1;
    pthread_mutex_init(&log->lock, NULL);
    *ret_end = (struct km_audit_log_end){0};

    KM_TRY(km_directory_create(dir, error));
    KM_TRY(km_segment_list(dir, &firsts, &n, error));
    for (size_t i = 0; i < n; i++)
        if (!add_segment(log, firsts[i]))
            return km_fail(error, KM_ERR_NOMEM, "cannot open %s: out of memory", dir);
    KM_TRY(find_end(log, is_copy, ret_end, error));

    *ret = KM_TAKE(log);
    return KM_OK;
}

void km_audit_log_close(struct km_audit_log *log)
{
    if (!log)
        return;

    close_file(log);
    pthread_mutex_destroy(&log->lock);
    free(log->segments);
    free(log);
}

/* --- appending --- */

/* Recreates the log's directory and its parent, in case another process has removed them. */
static void restore_directory(const struct km_audit_log *log)
{
    char parent[PATH_MAX];

    strcpy(parent, log->dir);
    char *slash = strrchr(parent, '/');
    if (slash) {
        *slash = '\0';
        mkdir(parent, 0700);
    }

    if (km_directory_create(log->dir, NULL) != KM_OK)
        km_log(KM_LOG_DEBUG, "audit: cannot create %s", log->dir);
}

static bool begin_segment(struct km_audit_log *log, uint64_t first)
{
    char path[PATH_MAX];

    close_file(log);
    restore_directory(log);
    int fd = open(km_segment_path(log->dir, first, KM_SEGMENT_PLAIN, path),
                  OPEN_FLAGS | O_CREAT | O_EXCL, 0600);
    if (fd < 0)
        return false;

    if (km_file_sync_parent(path, NULL) != KM_OK || !add_segment(log, first)) {
        int cause = errno;

        close(fd);
        unlink(path);
        errno = cause;
        return false;
    }

    last_segment(log)->is_verified = true;
    log->fd = fd;
    return true;
}

/* Removes what a failed write left, and an empty segment, whose name may not fit the next try. */
static void undo_write(struct km_audit_log *log, uint64_t previous_bytes)
{
    char path[PATH_MAX];
    int cause = errno;

    if (ftruncate(log->fd, (off_t)previous_bytes) != 0)
        km_log(KM_LOG_ERROR, "audit: cannot truncate the log in %s after a failed write: %s",
               log->dir, strerror(errno));

    measure(log, last_segment(log));
    if (previous_bytes == 0) {
        unlink(path_of(log, last_segment(log), path));
        remove_segment(log, log->n_segments - 1);
    }

    errno = cause;
}

/* A segment holds the records of one day at most, so that retention can remove them in time. */
static bool is_complete(const struct km_audit_log *log)
{
    const struct km_segment *segment = last_segment(log);

    return segment->bytes >= log->segment_bytes ||
           segment->modified_ms / KM_DAY_MS < km_utc_ms() / KM_DAY_MS;
}

static bool append(struct km_audit_log *log, const char *lines, size_t len)
{
    if ((log->fd < 0 || is_complete(log)) &&
        !begin_segment(log, km_audit_line_sequence(lines, len)))
        return false;

    struct km_segment *segment = last_segment(log);
    uint64_t previous_bytes = segment->bytes;
    bool is_written = km_file_write_all(log->fd, lines, len);

    /* Note the expected length before the slow sync, so that another process's changes show. */
    if (is_written) {
        measure(log, segment);
        log->bytes += previous_bytes + len - segment->bytes;
        segment->bytes = previous_bytes + len;
    }
    if (is_written && fdatasync(log->fd) == 0)
        return true;

    undo_write(log, previous_bytes);
    return false;
}

bool km_audit_log_append(struct km_audit_log *log, const char *lines, size_t len)
{
    pthread_mutex_lock(&log->lock);
    bool is_ok = append(log, lines, len);
    pthread_mutex_unlock(&log->lock);
    return is_ok;
}

enum km_err km_audit_log_append_packed(struct km_audit_log *log, uint64_t first, const void *data,
                                       size_t len, struct km_error *error)
{
    char path[PATH_MAX];

    km_segment_path(log->dir, first, KM_SEGMENT_COMPRESSED, path);
    pthread_mutex_lock(&log->lock);
    close_file(log);
    restore_directory(log);

    enum km_err err = km_file_write(path, 0600, data, len, KM_FILE_CREATE, error);
    if (!err && !add_segment(log, first))
        err = km_fail(error, KM_ERR_NOMEM, "cannot write %s: out of memory", path);
    if (err && err != KM_ERR_EXISTS)
        unlink(path);

    pthread_mutex_unlock(&log->lock);
    return err;
}

void km_audit_log_close_segment(struct km_audit_log *log)
{
    pthread_mutex_lock(&log->lock);
    close_file(log);
    pthread_mutex_unlock(&log->lock);
}

/* --- changes by other processes --- */

static void note_change(struct km_audit_log *log, struct km_segment *segment, uint64_t stamp)
{
    if (stamp == segment->stamp)
        return;

    log->is_touched = true;
    segment->is_verified = false;
    measure(log, segment);
}

static bool check_open(struct km_audit_log *log, struct km_error *error)
{
    struct km_segment *segment = last_segment(log);
    char path[PATH_MAX];
    char saved[PATH_MAX];
    struct stat named;
    struct stat held;

    bool exists = stat(path_of(log, segment, path), &named) == 0;
    if ((!exists && errno != ENOENT) || fstat(log->fd, &held) != 0)
        return true;

    if (!exists || named.st_ino != held.st_ino) {
        restore_directory(log);
        km_segment_path(log->dir, segment->first, exists ? ORIGINAL : KM_SEGMENT_PLAIN, saved);
        bool is_saved = save_content(log->fd, 0, saved);

        km_error_set(error, "the open segment %s was %s" KM_REMEDY "its records %s %s",
                     strrchr(path, '/') + 1, exists ? "replaced" : "deleted",
                     is_saved ? "were saved in" : "could not be saved in", strrchr(saved, '/') + 1);
    } else if ((uint64_t)held.st_size != segment->bytes) {
        km_error_set(error, "the open segment %s has %lld bytes instead of %" PRIu64,
                     strrchr(path, '/') + 1, (long long)held.st_size, segment->bytes);
    } else {
        note_change(log, segment, km_file_stamp(path));
        return true;
    }

    close_file(log);
    segment->is_verified = false;
    measure(log, segment);
    return false;
}

bool km_audit_log_check_open(struct km_audit_log *log, struct km_error *error)
{
    pthread_mutex_lock(&log->lock);
    bool is_ok = log->fd < 0 || check_open(log, error);
    pthread_mutex_unlock(&log->lock);
    return is_ok;
}

/* Returns false if the closed segment at `i` no longer exists. */
static bool check_closed(struct km_audit_log *log, size_t i)
{
    char path[PATH_MAX];
    uint64_t stamp = km_file_stamp(path_of(log, &log->segments[i], path));

    if (stamp == 0 && errno == ENOENT)
        return false;

    note_change(log, &log->segments[i], stamp);
    return true;
}

bool km_audit_log_check_closed(struct km_audit_log *log, struct km_error *error)
{
    size_t n_deleted = 0;
    uint64_t first = 0;
    bool is_at_end = false;

    /* The lock is released between segments, so that the writer does not wait for all of them. */
    for (size_t i = 0; !is_at_end;) {
        pthread_mutex_lock(&log->lock);
        is_at_end = i >= count_closed(log);
        if (is_at_end || check_closed(log, i)) {
            i++;
        } else {
            first = n_deleted++ == 0 ? log->segments[i].first : first;
            remove_segment(log, i);
        }
        pthread_mutex_unlock(&log->lock);
    }

    if (n_deleted > 0)
        km_error_set(error, "%zu closed segment%s deleted, beginning with record %" PRIu64,
                     n_deleted, n_deleted == 1 ? " was" : "s were", first);
    return n_deleted == 0;
}

/* --- maintenance; only this thread removes closed segments, so their indexes are stable --- */

bool km_audit_log_segment(struct km_audit_log *log, size_t index, struct km_segment *ret)
{
    pthread_mutex_lock(&log->lock);
    bool exists = index < log->n_segments;
    if (exists)
        *ret = log->segments[index];
    pthread_mutex_unlock(&log->lock);
    return exists;
}

enum km_err km_audit_log_compress(struct km_audit_log *log, struct km_error *error)
{
    size_t i = 0;

    pthread_mutex_lock(&log->lock);
    if (log->fd >= 0 && is_complete(log))
        close_file(log);
    while (i < count_closed(log) && log->segments[i].is_compressed)
        i++;

    bool is_found = i < count_closed(log) && check_closed(log, i);
    struct km_segment plain = is_found ? log->segments[i] : (struct km_segment){0};
    pthread_mutex_unlock(&log->lock);

    if (!is_found)
        return KM_ERR_NOT_FOUND;

    enum km_err err = km_segment_compress(log->dir, plain.first, plain.is_verified, error);
    if (err)
        return err == KM_ERR_CORRUPT ? KM_ERR_IO : err;

    pthread_mutex_lock(&log->lock);
    log->segments[i].is_compressed = true;
    measure(log, &log->segments[i]);
    pthread_mutex_unlock(&log->lock);
    return KM_OK;
}

void km_audit_log_drop(struct km_audit_log *log, size_t n)
{
    static const char *const suffixes[] = {TORN, ORIGINAL, KM_SEGMENT_COMPRESSED, KM_SEGMENT_PLAIN};
    char path[PATH_MAX];

    for (; n > 0; n--) {
        pthread_mutex_lock(&log->lock);
        for (size_t i = 0; log->n_segments > 0 && i < KM_COUNT(suffixes); i++)
            unlink(km_segment_path(log->dir, log->segments[0].first, suffixes[i], path));
        if (log->n_segments > 0)
            remove_segment(log, 0);
        pthread_mutex_unlock(&log->lock);
    }
}
