/* SPDX-License-Identifier: Apache-2.0
 *
 * The audit log writer. Callers on any thread append events as JSON to a queue. The writer
 * thread takes the whole queue, chains the records, writes and syncs them as one batch, and only
 * then advances the head.
 *
 * Invariant: the first `good_bytes` of the file are complete, chained records. After a failed
 * write the file is truncated to that length and the write is retried. The log is out of service
 * until it succeeds.
 */
#include "server/audit/audit_event.h"
#include "server/audit/audit_file.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "server/util/thread.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define QUEUE_MAX (4u * 1024 * 1024) /* bytes of queued events */
#define LOSS_MS 10                   /* the most that a power loss can lose in batched mode */
#define RETRY_MS 200
#define WAIT_MAX_MS 2000

struct buffer {
    uint8_t *data; /* records: 32-bit length, then the JSON */
    size_t len;
    size_t cap;
    uint64_t n;
};

struct km_audit {
    char dir[3800];
    uint64_t server_id;
    enum km_audit_class class;
    pthread_t thread;
    pthread_mutex_t lock;
    pthread_cond_t has_work;
    pthread_cond_t is_durable;

    /* Protected by `lock`. */
    bool is_closing;
    struct buffer queue; /* records not yet taken by the writer thread */
    uint64_t queued;     /* records queued since the log was opened */
    uint64_t durable;    /* how many of them are on disk */
    uint64_t awaited;    /* the newest record that a caller waits for */
    struct km_audit_refusals refusals;
    int64_t refusals_ms;        /* when `refusals` was last flushed */
    struct km_audit_chain head; /* the last durable record */

    atomic_int write_errno; /* why the last write failed, or 0 */
    atomic_llong since_ms;  /* when the oldest record that is not durable was queued, or 0 */

    /* Used only by the writer thread. */
    struct buffer batch; /* the records being written */
    int64_t took_ms;     /* how long the last batch took to write and sync */
    int fd;
    long good_bytes;
    char *lines;
    size_t lines_cap;
};

static void wait_until(struct km_audit *audit, pthread_cond_t *cond, int64_t until_ms)
{
    struct timespec t = km_clock_at(until_ms);
    pthread_cond_timedwait(cond, &audit->lock, &t);
}

/* Appends a record to the queue. Returns false if it is full. Called with the lock held. */
static bool put_record(struct km_audit *audit, const char *json, uint32_t len)
{
    struct buffer *b = &audit->queue;

    while (b->len + sizeof(len) + len > b->cap) {
        size_t cap = b->cap ? 2 * b->cap : 64 * 1024;
        uint8_t *data = cap <= QUEUE_MAX ? realloc(b->data, cap) : NULL;
        if (!data)
            return false;

        b->data = data;
        b->cap = cap;
    }

    memcpy(b->data + b->len, &len, sizeof(len));
    memcpy(b->data + b->len + sizeof(len), json, len);
    b->len += sizeof(len) + len;
    b->n++;
    audit->queued++;
    if (audit->since_ms == 0)
        audit->since_ms = km_now_ms();
    return true;
}

/* Called with the lock held. */
static bool put_event(struct km_audit *audit, const struct km_audit_event *event, uint64_t count)
{
    char json[KM_AUDIT_BODY_MAX];
    return put_record(audit, json,
                      (uint32_t)km_audit_event_json(audit->server_id, event, count, json));
}

/* Once per second, queues a summary of the suppressed refusals. Called with the lock held. */
static void put_refusals(struct km_audit *audit)
{
    size_t i = 0;
    uint64_t count;
    struct km_audit_event event;

    if (km_now_ms() < audit->refusals_ms + 1000 && !audit->is_closing)
        return;

    while (km_audit_refusals_next(&audit->refusals, &i, &event, &count)) {
        event.utc_ms = km_utc_ms();
        event.reason = "rate limit exceeded; `count` similar records were suppressed";
        if (!put_event(audit, &event, count))
            break;
    }

    audit->refusals.n = 0;
    audit->refusals_ms = km_now_ms();
}

/* Opens or creates the file whose first record is `first`, and syncs the directory. */
static bool open_file(struct km_audit *audit, uint64_t first)
{
    char path[4096];

    km_audit_file_name(audit->dir, first, path, sizeof(path));
    int fd = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    int dir = open(audit->dir, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    struct stat st;
    bool is_ok = fd >= 0 && dir >= 0 && fsync(dir) == 0 && fstat(fd, &st) == 0;

    if (dir >= 0)
        close(dir);
    if (!is_ok) {
        if (fd >= 0)
            close(fd);
        return false;
    }

    if (audit->fd >= 0)
        close(audit->fd);
    audit->fd = fd;
    audit->good_bytes = st.st_size;
    return true;
}

/* Writes and syncs one batch. On failure, removes any part of it from the file. */
static bool write_batch(struct km_audit *audit, size_t len, uint64_t first)
{
    if (audit->good_bytes > (long)KM_AUDIT_FILE_MAX && !open_file(audit, first))
        return false;
    if (km_file_write_all(audit->fd, audit->lines, len) && fdatasync(audit->fd) == 0) {
        audit->good_bytes += (long)len;
        return true;
    }

    int error = errno;

    /* The file is opened with O_APPEND, so the next attempt starts at the truncated end. */
    if (ftruncate(audit->fd, audit->good_bytes))
        km_log(KM_LOG_ERROR, "audit: cannot truncate the log in %s after a failed write: %s",
               audit->dir, strerror(errno));
    errno = error;
    return false;
}

/* Formats `batch` as chained lines. Returns their length, or 0 if out of memory. */
static size_t chain_batch(struct km_audit *audit, struct km_audit_chain *chain)
{
    const struct buffer *b = &audit->batch;
    size_t need = b->len + b->n * 256; /* each line adds a sequence number and two hashes */

    if (need > audit->lines_cap) {
        char *lines = realloc(audit->lines, need + KM_AUDIT_LINE_MAX);
        if (!lines)
            return 0;

        audit->lines = lines;
        audit->lines_cap = need;
    }

    size_t len = 0;
    for (size_t at = 0; at < b->len;) {
        uint32_t body_len;
        memcpy(&body_len, b->data + at, sizeof(body_len));
        len += km_audit_line(chain, (const char *)b->data + at + sizeof(body_len), body_len,
                             audit->lines + len);
        at += sizeof(body_len) + body_len;
    }

    return len;
}

/* Writes `batch`, retrying until that succeeds. Returns false if the log is closed first. Called
 * without the lock. */
static bool commit_batch(struct km_audit *audit, struct km_audit_chain *chain)
{
    for (uint64_t first = chain->sequence + 1;;) {
        *chain = audit->head;
        size_t len = chain_batch(audit, chain);
        if (len > 0 && write_batch(audit, len, first)) {
            if (atomic_exchange(&audit->write_errno, 0) != 0)
                km_log(KM_LOG_WARN, "audit: %s can be written again", audit->dir);
            return true;
        }

        int cause = len > 0 ? errno : ENOMEM;
        if (atomic_exchange(&audit->write_errno, cause != 0 ? cause : EIO) == 0)
            km_log(KM_LOG_ERROR,
                   "audit: cannot write %s: %s; this server refuses key use until it can",
                   audit->dir, strerror(audit->write_errno));
        usleep(RETRY_MS * 1000);
        pthread_mutex_lock(&audit->lock);
        bool is_closing = audit->is_closing;
        pthread_mutex_unlock(&audit->lock);
        if (is_closing)
            return false;
    }
}

/* Returns how long to collect records for a batch. A sync costs more than a signature, so
 * batches are as large as LOSS_MS allows, given that a record may also have to wait for the
 * previous batch. */
static int64_t gather_ms(const struct km_audit *audit)
{
    int64_t ms = LOSS_MS - 2 * (audit->took_ms + 1);
    return ms > 1 ? ms : 1;
}

static void *writer_main(void *arg)
{
    struct km_audit *audit = arg;

    pthread_mutex_lock(&audit->lock);
    for (;;) {
        put_refusals(audit);
        if (audit->queue.n == 0) {
            if (audit->is_closing)
                break;

            wait_until(audit, &audit->has_work, km_now_ms() + 1000);
            continue;
        }

        int64_t end = km_now_ms() + gather_ms(audit);
        while (km_now_ms() < end && audit->awaited <= audit->durable && !audit->is_closing)
            wait_until(audit, &audit->has_work, end);

        struct buffer empty = audit->batch;
        int64_t begun_ms = km_now_ms();
        audit->batch = audit->queue;
        audit->queue = empty;
        pthread_mutex_unlock(&audit->lock);

        struct km_audit_chain chain = audit->head;
        bool is_ok = commit_batch(audit, &chain);

        pthread_mutex_lock(&audit->lock);
        if (!is_ok)
            break;

        audit->took_ms = km_now_ms() - begun_ms;
        audit->head = chain;
        audit->durable += audit->batch.n;
        audit->batch.len = 0;
        audit->batch.n = 0;
        audit->since_ms = audit->queue.n > 0 ? begun_ms : 0;
        pthread_cond_broadcast(&audit->is_durable);
    }

    pthread_mutex_unlock(&audit->lock);
    return NULL;
}

/* Moves everything after the first `good` bytes of `path` to `path`.torn. */
static bool move_torn_tail(const char *path, long good, long *ret_torn)
{
    char torn[4200];
    char block[65536];
    bool is_ok = false;

    snprintf(torn, sizeof(torn), "%s.torn", path);
    int from = open(path, O_RDWR | O_CLOEXEC);
    int to = open(torn, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    *ret_torn = 0;
    if (from < 0 || to < 0 || lseek(from, good, SEEK_SET) < 0)
        goto out;

    for (ssize_t n; (n = read(from, block, sizeof(block))) != 0; *ret_torn += n)
        if (n < 0 || !km_file_write_all(to, block, (size_t)n))
            goto out;

    is_ok = fsync(to) == 0 && ftruncate(from, good) == 0 && fsync(from) == 0;

out:
    if (from >= 0)
        close(from);
    if (to >= 0)
        close(to);
    return is_ok;
}

/* Finds the end of the chain in the newest files and opens the newest for appending. */
static enum km_err resume(struct km_audit *audit, long *ret_torn, struct km_error *error)
{
    uint64_t *files = NULL;
    size_t n = 0;
    char path[4096];
    struct km_error cause = {0};
    enum km_err err = km_audit_files(audit->dir, &files, &n);

    if (err) {
        return km_fail(error, err, "cannot list the audit directory %s: %s", audit->dir,
                       strerror(errno));
    }

    for (size_t i = n; i-- > 0 && audit->head.sequence == 0;) {
        long good;
        km_audit_file_name(audit->dir, files[i], path, sizeof(path));
        FILE *file = fopen(path, "re");
        bool is_ok = file && km_audit_verify_file(file, &audit->head, false /* first known */,
                                                  &good, &cause);
        if (file)
            fclose(file);
        if (!file || (!is_ok && (i + 1 < n || !move_torn_tail(path, good, ret_torn)))) {
            km_error_set(error, "%s: %s", path, file ? cause.reason : strerror(errno));
            err = file ? KM_ERR_CORRUPT : KM_ERR_IO;
            goto out;
        }
    }

    if (!open_file(audit, n > 0 ? files[n - 1] : 1)) {
        km_error_set(error, "cannot open the audit log in %s: %s", audit->dir, strerror(errno));
        err = KM_ERR_IO;
    }

out:
    free(files);
    return err;
}

enum km_err km_audit_open(const char *dir, uint64_t server_id, enum km_audit_class class,
                          struct km_audit **ret, struct km_error *error)
{
    enum km_err err;
    long torn = 0;
    pthread_condattr_t attr;
    struct km_audit *audit = calloc(1, sizeof(*audit));

    if (!audit) {
        km_error_set(error, "%s", km_err_text(KM_ERR_NOMEM));
        return KM_ERR_NOMEM;
    }

    audit->fd = -1;
    audit->server_id = server_id;
    audit->class = class;
    if (strlen(dir) >= sizeof(audit->dir)) {
        km_error_set(error, "the path of the audit directory is too long");
        err = KM_ERR_IO;
        goto out;
    }

    strcpy(audit->dir, dir);
    if (mkdir(dir, 0700) && errno != EEXIST) {
        km_error_set(error, "cannot create the audit directory %s: %s", dir, strerror(errno));
        err = KM_ERR_IO;
        goto out;
    }

    err = resume(audit, &torn, error);
    if (err)
        goto out;

    pthread_mutex_init(&audit->lock, NULL);
    pthread_condattr_init(&attr);
    pthread_condattr_setclock(&attr, CLOCK_MONOTONIC);
    pthread_cond_init(&audit->has_work, &attr);
    pthread_cond_init(&audit->is_durable, &attr);
    pthread_condattr_destroy(&attr);
    if (torn > 0) {
        char reason[120];
        snprintf(reason, sizeof(reason),
                 "moved %ld bytes of incomplete records at the end of the log to a .torn file",
                 torn);
        struct km_audit_event event = {.utc_ms = km_utc_ms(),
                                       .operation = "audit.open",
                                       .outcome = "answer",
                                       .reason = reason};
        put_event(audit, &event, 1);
        km_log(KM_LOG_WARN, "audit: %s: %s", dir, reason);
    }

    if (!km_thread_start(&audit->thread, NULL, "km-audit", writer_main, audit)) {
        km_error_set(error, "cannot start the audit log writer thread");
        err = KM_ERR_NOMEM;
        goto out;
    }

    *ret = audit;
    audit = NULL;

out:
    if (audit) {
        if (audit->fd >= 0)
            close(audit->fd);

        free(audit->queue.data);
        free(audit);
    }

    return err;
}

void km_audit_close(struct km_audit *audit)
{
    if (!audit)
        return;

    pthread_mutex_lock(&audit->lock);
    audit->is_closing = true;
    pthread_cond_signal(&audit->has_work);
    pthread_cond_broadcast(&audit->is_durable);
    pthread_mutex_unlock(&audit->lock);
    pthread_join(audit->thread, NULL);
    close(audit->fd);
    pthread_cond_destroy(&audit->has_work);
    pthread_cond_destroy(&audit->is_durable);
    pthread_mutex_destroy(&audit->lock);
    free(audit->queue.data);
    free(audit->batch.data);
    free(audit->lines);
    free(audit);
}

bool km_audit_is_synchronous(const struct km_audit *audit)
{
    return audit->class == KM_AUDIT_EACH;
}

bool km_audit_is_ok(const struct km_audit *audit, struct km_error *error)
{
    int64_t since = audit->since_ms;
    int cause = audit->write_errno;

    if (cause == 0 && (since == 0 || km_now_ms() < since + KM_AUDIT_STUCK_MS))
        return true;

    km_error_set(error, "this server cannot write its audit log: %s",
                 cause != 0 ? strerror(cause) : "the disk does not respond");
    return false;
}

static bool is_refusal(const struct km_audit_event *event)
{
    return event->rv != 0 || (event->outcome && strcmp(event->outcome, "answer"));
}

enum km_err km_audit_write(struct km_audit *audit, const struct km_audit_event *event)
{
    enum km_err err = KM_OK;
    char json[KM_AUDIT_BODY_MAX];

    if (!km_audit_is_ok(audit, NULL))
        return KM_ERR_IO;

    /* Format the event before taking the lock, which all threads contend for. */
    uint32_t len = (uint32_t)km_audit_event_json(audit->server_id, event, 1, json);
    pthread_mutex_lock(&audit->lock);
    if (!event->is_mandatory && is_refusal(event) &&
        !km_audit_refusals_note(&audit->refusals, event))
        goto out;

    bool was_empty = audit->queue.n == 0;
    if (!put_record(audit, json, len)) {
        err = KM_ERR_BUSY;
        goto out;
    }

    uint64_t position = audit->queued;
    int64_t until = km_now_ms() + WAIT_MAX_MS;
    bool waits = event->wait == KM_AUDIT_WAIT_ALWAYS ||
                 (event->wait == KM_AUDIT_WAIT_BY_CLASS && audit->class == KM_AUDIT_EACH);

    if (was_empty || waits)
        pthread_cond_signal(&audit->has_work);
    if (!waits)
        goto out;

    audit->awaited = position;
    while (audit->durable < position && km_now_ms() < until && audit->write_errno == 0)
        wait_until(audit, &audit->is_durable, until);
    if (audit->durable < position)
        err = KM_ERR_IO;

out:
    pthread_mutex_unlock(&audit->lock);
    return err;
}

void km_audit_head(struct km_audit *audit, uint64_t *ret_sequence,
                   uint8_t ret_hash[KM_AUDIT_HASH_LEN])
{
    pthread_mutex_lock(&audit->lock);
    *ret_sequence = audit->head.sequence;
    memcpy(ret_hash, audit->head.hash, KM_AUDIT_HASH_LEN);
    pthread_mutex_unlock(&audit->lock);
}
