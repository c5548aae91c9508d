/* SPDX-License-Identifier: Apache-2.0
 *
 * The audit log writer. Callers on any thread append events as JSON to a queue. The writer
 * thread takes the whole queue, chains the records, writes and syncs them as one batch, and only
 * then advances the head. A failed write is retried, and the log is out of service until it
 * succeeds.
 */
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include "server/audit/audit_private.h"
#include "server/util/thread.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define QUEUE_MAX (4u * 1024 * 1024) /* bytes of queued events */
#define LOSS_MS 10                   /* the most that a power loss can lose in batched mode */
#define RETRY_MS 200
#define WAIT_MAX_MS 2000
#define SECOND_MS 1000
#define MINUTE_MS 60000
#define CHAIN_BYTES 256 /* a line adds a sequence number and two hashes to its record */

/* What emergencies may write on a full disk. It is less than the difference between the free space
 * at which other records are refused and that at which Raft refuses commands. */
#define EMERGENCY_BYTES (256 * 1024)

static void wait_until(struct km_audit *audit, pthread_cond_t *cond, int64_t until_ms)
{
    struct timespec t = km_clock_at(until_ms);
    pthread_cond_timedwait(cond, &audit->lock, &t);
}

/* Appends a record to the queue. Returns false if it is full. Called with the lock held. */
static bool put_record(struct km_audit *audit, const char *json, uint32_t len)
{
    struct km_audit_buffer *b = &audit->queue;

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

/* Periodically queues a summary of the suppressed refusals. Called with the lock held. */
static void put_summaries(struct km_audit *audit, struct km_audit_kinds *kinds, int64_t period_ms)
{
    int64_t due_ms = kinds->summary_ms + period_ms;
    struct km_audit_object key;
    struct km_audit_event event;
    uint64_t count;

    if (km_now_ms() < due_ms && !audit->is_closing)
        return;
    if (!km_audit_has_space(audit, KM_AUDIT_ADMINISTRATION, NULL))
        return;

    for (size_t i = 0; km_audit_refusals_next(kinds, &i, &event, &key, &count);) {
        event.utc_ms = km_utc_ms();
        event.reason = "`count` similar requests were not recorded individually";
        if (!put_event(audit, &event, count))
            return; /* the remaining counts wait until the queue has room */

        kinds->kinds[i - 1].suppressed = 0; /* `i` is already past this kind */
    }

    kinds->n = 0;
    kinds->summary_ms = km_now_ms();
}

/* Formats `batch` as chained lines. Returns their length, or 0 if out of memory. */
static size_t chain_batch(struct km_audit *audit, struct km_audit_chain *chain)
{
    const struct km_audit_buffer *b = &audit->batch;
    size_t need = b->len + b->n * CHAIN_BYTES;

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
        len += km_audit_line_make(chain, (const char *)b->data + at + sizeof(body_len), body_len,
                                  audit->lines + len);
        at += sizeof(body_len) + body_len;
    }

    return len;
}

/* Writes the record of any damage, and then `batch`. Returns false with errno set. */
static bool write_batch(struct km_audit *audit, struct km_audit_chain *ret_head)
{
    struct km_error damage = {0};

    if (!km_audit_log_check_open(audit->log, &damage))
        km_audit_report_damage(audit, KM_ERROR_TEXT(&damage), NULL);
    if (!km_audit_write_damage(audit))
        return false;

    *ret_head = audit->head;
    if (audit->batch.n == 0)
        return true;

    size_t len = chain_batch(audit, ret_head);
    errno = ENOMEM;
    return len > 0 && km_audit_log_append(audit->log, audit->lines, len);
}

/* Writes `batch`, retrying until that succeeds. Returns false if the log is closed first. Called
 * without the lock. */
static bool commit_batch(struct km_audit *audit, struct km_audit_chain *ret_head)
{
    for (;;) {
        if (write_batch(audit, ret_head)) {
            km_audit_measure_disk(audit);
            if (atomic_exchange(&audit->write_errno, 0) != 0)
                km_log(KM_LOG_WARN, "audit: %s can be written again", audit->log->dir);
            return true;
        }

        int cause = errno;
        if (atomic_exchange(&audit->write_errno, cause != 0 ? cause : EIO) == 0)
            km_log(KM_LOG_ERROR,
                   "audit: cannot write %s: %s; this server refuses key use until it can",
                   audit->log->dir, strerror(audit->write_errno));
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

/* Until the log has been compared with the committed head, its next sequence number may be one that
 * was used before someone cut the log. Records then stay queued, unless the log is closing, a
 * caller waits or the queue is filling up. Called with the lock held. */
static bool may_write(const struct km_audit *audit)
{
    if (audit->queue.n == 0 && !audit->reported.is_pending)
        return false;

    return audit->is_compared || audit->is_closing || audit->awaited > audit->durable ||
           audit->queue.len > QUEUE_MAX / 2;
}

static void *writer_main(void *arg)
{
    struct km_audit *audit = arg;

    pthread_mutex_lock(&audit->lock);
    for (;;) {
        put_summaries(audit, &audit->refusals.second, SECOND_MS);
        put_summaries(audit, &audit->refusals.minute, MINUTE_MS);
        if (!may_write(audit)) {
            if (audit->is_closing)
                break;

            wait_until(audit, &audit->has_work, km_now_ms() + SECOND_MS);
            continue;
        }

        int64_t end = km_now_ms() + gather_ms(audit);
        while (km_now_ms() < end && audit->awaited <= audit->durable && !audit->is_closing)
            wait_until(audit, &audit->has_work, end);

        struct km_audit_buffer empty = audit->batch;
        int64_t begun_ms = km_now_ms();
        audit->batch = audit->queue;
        audit->queue = empty;
        pthread_mutex_unlock(&audit->lock);

        struct km_audit_chain chain;
        bool is_ok = commit_batch(audit, &chain);

        pthread_mutex_lock(&audit->lock);
        if (!is_ok) {
            km_log(KM_LOG_ERROR, "audit: %" PRIu64 " records could not be written and are lost",
                   audit->queued - audit->durable);
            break;
        }

        audit->took_ms = km_now_ms() - begun_ms;
        audit->head = chain;
        km_audit_publish_head(audit);
        audit->durable += audit->batch.n;
        audit->batch.len = 0;
        audit->batch.n = 0;
        audit->since_ms = audit->queue.n > 0 ? begun_ms : 0;
        pthread_cond_broadcast(&audit->is_durable);
    }

    pthread_mutex_unlock(&audit->lock);
    return NULL;
}

static void free_audit(struct km_audit *audit)
{
    km_audit_copies_close(audit);
    km_audit_reader_close(audit->verifier.reader);
    km_audit_log_close(audit->log);
    pthread_cond_destroy(&audit->has_work);
    pthread_cond_destroy(&audit->is_durable);
    pthread_mutex_destroy(&audit->lock);
    pthread_mutex_destroy(&audit->copies_lock);
    km_rate_counters_free(audit->refusals.budgets);
    free(audit->queue.data);
    free(audit->batch.data);
    free(audit->lines);
    free(audit->uptime.hours);
    free(audit);
}
KM_DEFINE_CLEANUP(free_auditp, struct km_audit, free_audit)

static void report_torn_tail(struct km_audit *audit, uint64_t torn_bytes)
{
    char reason[120];
    const struct km_audit_event event = {
        .utc_ms = km_utc_ms(),
        .identity = "system",
        .operation = "audit.open",
        .outcome = "answer",
        .reason = reason,
    };

    snprintf(reason, sizeof(reason),
             "moved %" PRIu64 " bytes of incomplete records at the end of the log to a .torn file",
             torn_bytes);
    put_event(audit, &event, 0 /* count */);
    km_log(KM_LOG_WARN, "audit: %s: %s", audit->log->dir, reason);
}

/* Opens this server's own log and finds its head. */
static enum km_err resume(struct km_audit *audit, const char *dir, struct km_error *error)
{
    struct km_audit_log_end end;

    KM_TRY(km_audit_log_open(dir, false /* is_copy */, &audit->log, &end, error));

    /* A server that was rebuilt under a new id keeps the log of the old one as a copy. */
    if (end.last.self.sequence != 0 && end.last.server != audit->server_id) {
        KM_TRY(km_audit_make_copy(audit, end.last.server, error));
        km_audit_log_close(KM_TAKE(audit->log));
        KM_TRY(km_audit_log_open(dir, false /* is_copy */, &audit->log, &end, error));
    }

    audit->head = end.last.self;
    km_audit_load_damage(audit);
    if (end.torn_bytes > 0)
        report_torn_tail(audit, end.torn_bytes);
    if (end.damage.cause[0] != '\0')
        km_audit_report_damage(audit, KM_ERROR_TEXT(&end.damage), NULL);
    return KM_OK;
}

enum km_err km_audit_open(const char *dir, uint64_t server_id, enum km_audit_class class,
                          struct km_audit **ret, struct km_error *error)
{
    if (strlen(dir) > KM_AUDIT_DIR_LEN_MAX)
        return km_fail(error, KM_ERR_IO, "the path of the audit directory is too long");

    KM_CLEANUP(free_auditp) struct km_audit *audit = calloc(1, sizeof(*audit));
    if (!audit)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    audit->server_id = server_id;
    km_audit_uptime_load(&audit->uptime, dir);
    audit->class = class;
    audit->free_bytes = UINT64_MAX;
    audit->stop_bytes = UINT64_MAX;
    pthread_mutex_init(&audit->lock, NULL);
    pthread_mutex_init(&audit->copies_lock, NULL);
    km_cond_init_monotonic(&audit->has_work);
    km_cond_init_monotonic(&audit->is_durable);

    audit->refusals.budgets = km_rate_counters_new();
    if (!audit->refusals.budgets)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    KM_TRY(resume(audit, dir, error));
    km_audit_copies_open(audit);
    if (!km_thread_start(&audit->thread, NULL, "km-audit", writer_main, audit))
        return km_fail(error, KM_ERR_NOMEM, "cannot start the audit log writer thread");

    *ret = KM_TAKE(audit);
    return KM_OK;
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
    free_audit(audit);
}

bool km_audit_is_synchronous(const struct km_audit *audit)
{
    return audit->class == KM_AUDIT_EACH;
}

static bool is_writable(const struct km_audit *audit, struct km_error *error)
{
    int64_t since = audit->is_compared ? audit->since_ms : 0;
    int cause = audit->write_errno;

    if (cause == 0 && (since == 0 || km_now_ms() < since + KM_AUDIT_STUCK_MS))
        return true;

    km_error_set(error, "this server cannot write its audit log: %s",
                 cause != 0 ? strerror(cause) : "the disk does not respond");
    return false;
}

bool km_audit_admits(const struct km_audit *audit, enum km_audit_priority priority,
                     struct km_error *error)
{
    if (!audit->is_compared) {
        km_error_set(error, "this server is starting and has not checked its audit log yet");
        return false;
    }

    return priority == KM_AUDIT_EMERGENCY ||
           (is_writable(audit, error) && km_audit_has_space(audit, priority, error));
}

/* True if the records of such events are limited; see refusals.h. */
static bool has_budget(const struct km_audit_event *event)
{
    if (event->budget != KM_AUDIT_BUDGET_REFUSALS)
        return event->budget != KM_AUDIT_BUDGET_NONE;

    return event->rv != 0 || event->is_denied ||
           (event->outcome && strcmp(event->outcome, "answer") != 0);
}

/* Returns true if an event is only counted. Called with the lock held. */
static bool is_suppressed(struct km_audit *audit, const struct km_audit_event *event)
{
    if (!km_audit_share_allows(audit, event, has_budget(event)))
        return !km_audit_refusals_note(&audit->refusals, event, false /* may_record */);
    if (!has_budget(event))
        return false;

    bool is_application = event->priority == KM_AUDIT_APPLICATION;
    bool has_space = km_audit_has_space(
        audit, is_application ? KM_AUDIT_APPLICATION : KM_AUDIT_ADMINISTRATION, NULL);

    return !km_audit_refusals_note(&audit->refusals, event, has_space);
}

/* Returns false if a record of `len` bytes would take space that Raft needs. Called with the lock
 * held. */
static bool claim_space(struct km_audit *audit, const struct km_audit_event *event, size_t len)
{
    if (km_audit_has_space(audit, KM_AUDIT_ADMINISTRATION, NULL)) {
        audit->emergency_bytes = 0;
        return true;
    }

    if (event->priority != KM_AUDIT_EMERGENCY)
        return event->frees_space;
    if (audit->emergency_bytes + len + CHAIN_BYTES > EMERGENCY_BYTES)
        return false;

    audit->emergency_bytes += len + CHAIN_BYTES;
    return true;
}

/* Queues or counts `event`, and waits as it demands. Called with the lock held. */
static enum km_err submit(struct km_audit *audit, const struct km_audit_event *event,
                          const char *json, uint32_t len, bool is_stuck)
{
    if (is_suppressed(audit, event))
        return KM_OK;

    if (!claim_space(audit, event, len)) {
        if (event->priority == KM_AUDIT_EMERGENCY)
            km_audit_refusals_note(&audit->refusals, event, false /* may_record */);
        return KM_ERR_IO;
    }

    bool was_empty = audit->queue.n == 0;
    if (!put_record(audit, json, len))
        return KM_ERR_BUSY;

    km_audit_share_charge(audit, event, json, len);

    uint64_t position = audit->queued;
    int64_t until = km_now_ms() + WAIT_MAX_MS;
    bool waits = event->wait == KM_AUDIT_WAIT_ALWAYS ||
                 (event->wait == KM_AUDIT_WAIT_BY_CLASS && audit->class == KM_AUDIT_EACH);

    if (was_empty || waits)
        pthread_cond_signal(&audit->has_work);
    if (!waits && !is_stuck)
        return KM_OK;

    /* Only an emergency is queued on a stuck log. Fail at once, so that the caller logs it. */
    audit->awaited = position;
    if (is_stuck)
        return KM_ERR_IO;

    while (audit->durable < position && km_now_ms() < until && audit->write_errno == 0)
        wait_until(audit, &audit->is_durable, until);
    return audit->durable < position ? KM_ERR_IO : KM_OK;
}

enum km_err km_audit_write(struct km_audit *audit, const struct km_audit_event *event)
{
    char json[KM_AUDIT_BODY_MAX];
    bool is_emergency = event->priority == KM_AUDIT_EMERGENCY;
    bool is_stuck = !is_writable(audit, NULL);

    if (is_stuck && !is_emergency)
        return KM_ERR_IO;

    /* Format the event before taking the lock, which all threads contend for. */
    uint32_t len = (uint32_t)km_audit_event_json(audit->server_id, event, 0 /* count */, json);

    pthread_mutex_lock(&audit->lock);
    enum km_err err = submit(audit, event, json, len, is_stuck);
    pthread_mutex_unlock(&audit->lock);
    if (!err || !is_emergency)
        return err;

    km_log(KM_LOG_ERROR, "audit: proceeding without a durable record: {%.*s}", (int)len, json);
    return KM_OK;
}

void km_audit_publish_head(struct km_audit *audit)
{
    if (audit->is_compared && !audit->reported.is_pending)
        audit->published = audit->head;
}

void km_audit_head(struct km_audit *audit, uint64_t *ret_sequence,
                   uint8_t ret_hash[KM_AUDIT_HASH_LEN])
{
    pthread_mutex_lock(&audit->lock);
    *ret_sequence = audit->published.sequence;
    memcpy(ret_hash, audit->published.hash, KM_AUDIT_HASH_LEN);
    pthread_mutex_unlock(&audit->lock);
}
