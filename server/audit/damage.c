/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds and records damage to this server's own log. The committed head vouches for the head in
 * memory, and that vouches for all earlier records.
 *
 * Damaged files are never repaired or removed. The log continues in a new segment with an
 * "audit.damage" record, whose sequence number is the next multiple of DAMAGE_STEP. That is above
 * every number that was ever used, committed or not, and it makes the record easy to find again.
 * Verification starts at the newest such record, so each damage is reported once.
 */
#include "common/audit/fields.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include "server/audit/audit_private.h"

#include <inttypes.h>
#include <sys/param.h>

#define DAMAGE_STEP UINT64_C(1000000000)
#define DAMAGE_OP "audit.damage"
#define SEQUENCE_MAX (UINT64_C(1) << 53) /* JSON's largest exact integer */

#define VERIFY_STEP_MS 25
#define VERIFY_RETRY_MS 60000
#define PAUSE_MAX_MS 10000 /* between two checks of the closed segments */

/* --- recording --- */

void km_audit_report_damage(struct km_audit *audit, const char *reason,
                            const struct km_audit_chain *last)
{
    km_log(KM_LOG_ERROR,
           "audit: the log in %s is damaged: %s; find out who changed it, and run `keymoot audit "
           "verify`",
           audit->log->dir, reason);

    pthread_mutex_lock(&audit->lock);
    if (!audit->reported.is_pending) {
        audit->reported = (struct km_audit_report){.is_pending = true};
        km_error_set(&audit->reported.cause, "%s", reason);
    }
    if (last)
        audit->reported.last = *last;

    pthread_cond_signal(&audit->has_work);
    pthread_mutex_unlock(&audit->lock);
}

static uint64_t damage_sequence(struct km_audit *audit, const struct km_audit_chain *last)
{
    uint64_t highest = MAX(last->sequence, audit->head.sequence);
    struct km_segment segment;

    for (size_t i = 0; km_audit_log_segment(audit->log, i, &segment); i++)
        highest = MAX(highest, segment.first);

    /* Leave a margin, because uncommitted records with higher numbers may have been removed. */
    return roundup(highest + DAMAGE_STEP / 2, DAMAGE_STEP);
}

static size_t make_damage_line(const struct km_audit *audit, const struct km_audit_damage *damage,
                               const struct km_audit_chain *last, struct km_audit_chain *ret_head,
                               char *ret_line)
{
    char body[KM_AUDIT_BODY_MAX];
    char hash[KM_HEX_SIZE(KM_AUDIT_HASH_LEN)];
    const struct km_audit_arg args[] = {
        {.name = "last", .number = last->sequence},
        {.name = "last_hash", .text = hash},
    };
    const struct km_audit_event event = {
        .utc_ms = damage->utc_ms,
        .identity = "system",
        .operation = DAMAGE_OP,
        .args = args,
        .n_args = KM_COUNT(args),
        .outcome = "answer",
        .reason = KM_ERROR_TEXT(&damage->cause),
    };

    km_hex_encode(last->hash, sizeof(last->hash), hash, sizeof(hash));
    size_t len = km_audit_event_json(audit->server_id, &event, 0, body);

    *ret_head = *last;
    ret_head->sequence = damage->sequence - 1;
    return km_audit_line_make(ret_head, body, len, ret_line);
}

bool km_audit_write_damage(struct km_audit *audit)
{
    char line[KM_AUDIT_LINE_MAX];
    struct km_audit_chain head;

    pthread_mutex_lock(&audit->lock);
    struct km_audit_report report = audit->reported;
    pthread_mutex_unlock(&audit->lock);
    if (!report.is_pending)
        return true;

    struct km_audit_chain last = report.last.sequence != 0 ? report.last : audit->head;
    struct km_audit_damage damage = {
        .sequence = damage_sequence(audit, &last),
        .utc_ms = km_utc_ms(),
        .cause = report.cause,
        .is_own = true,
    };
    size_t len = make_damage_line(audit, &damage, &last, &head, line);

    km_audit_log_close_segment(audit->log);
    if (!km_audit_log_append(audit->log, line, len))
        return false;

    pthread_mutex_lock(&audit->lock);
    audit->head = head;
    audit->damage = damage;
    audit->reported.is_pending = audit->reported.last.sequence >= head.sequence;
    pthread_mutex_unlock(&audit->lock);
    return true;
}

static void load_damage_record(struct km_audit *audit, uint64_t sequence)
{
    KM_CLEANUP(km_segment_closep) struct km_segment_reader *reader = NULL;
    struct km_audit_record record;
    struct km_audit_link link;

    if (km_segment_open(audit->log->dir, sequence, 0, &reader, NULL) != KM_OK ||
        km_segment_next(reader, true /* is_closed */, &record, NULL) != KM_OK ||
        km_audit_line_parse(record.line, record.len, &link, NULL) != KM_OK ||
        link.self.sequence != sequence || !km_audit_line_has_op(record.line, record.len, DAMAGE_OP))
        return;

    json_auto_t *fields = km_audit_fields_parse(record.line, record.len);
    char reason[KM_ERROR_CAUSE_MAX];

    /* The record may be forged, and its reason is shown in a warning. */
    km_audit_field_text(fields, "reason", reason, sizeof(reason));
    km_sanitize_text(reason);

    audit->damage.sequence = sequence;
    audit->damage.utc_ms = link.time_ms;
    km_error_set(&audit->damage.cause, "%s", reason);
}

void km_audit_load_damage(struct km_audit *audit)
{
    struct km_segment segment;

    for (size_t i = 0; km_audit_log_segment(audit->log, i, &segment); i++)
        if (segment.first % DAMAGE_STEP == 0)
            load_damage_record(audit, segment.first);
}

/* --- the committed head --- */

/* Verifies that the log holds the record `chain`, and advances `chain` to the record `last`. */
static enum km_err follow_chain(const struct km_audit *audit, struct km_audit_chain *chain,
                                uint64_t last, struct km_error *error)
{
    KM_CLEANUP(km_audit_reader_closep) struct km_audit_reader *reader = NULL;
    struct km_audit_record record;
    struct km_audit_link link;

    KM_TRY(km_audit_reader_open(audit->log->dir, chain->sequence, &reader, error));
    KM_TRY(km_audit_reader_next(reader, &record, error));
    KM_TRY(km_audit_line_parse(record.line, record.len, &link, error));
    if (!km_audit_chain_equal(&link.self, chain))
        return km_fail(error, KM_ERR_CORRUPT,
                       "it is not the one that was committed, so the log was rewritten");

    while (chain->sequence < last) {
        KM_TRY(km_audit_reader_next(reader, &record, error));
        KM_TRY(km_audit_line_check(record.line, record.len, chain, error));

        /* The record is genuine if the server stopped just after a drop, so only warn of it. */
        if (!audit->is_compared && km_audit_line_has_op(record.line, record.len, "audit.drop"))
            km_log(KM_LOG_WARN,
                   "audit: record %" PRIu64 " says that older records were dropped, but it was "
                   "never committed and may be forged; run `keymoot audit verify` on an export",
                   chain->sequence);
    }

    return KM_OK;
}

/* Verifies that the log holds the record `committed`, and that it leads to `head`. Errors:
 * KM_ERR_CORRUPT, KM_ERR_IO, KM_ERR_NOMEM. */
static enum km_err follow(const struct km_audit *audit, const struct km_audit_chain *committed,
                          const struct km_audit_chain *head, struct km_error *error)
{
    struct km_audit_chain chain = *committed;

    if (head->sequence < committed->sequence)
        return km_fail(error, KM_ERR_CORRUPT,
                       "it ends with record %" PRIu64 ", but record %" PRIu64 " was committed",
                       head->sequence, committed->sequence);

    enum km_err err = follow_chain(audit, &chain, head->sequence, error);
    if (err)
        km_error_amend(error, "at record %" PRIu64 ": %s", chain.sequence, error->cause);
    return err == KM_ERR_NOT_FOUND ? KM_ERR_CORRUPT : err;
}

bool km_audit_compare(struct km_audit *audit, const struct km_audit_chain *committed)
{
    struct km_error error = {0};
    enum km_err err = KM_OK;

    /* Do not report again what this process has recorded after that head, or is about to record. */
    pthread_mutex_lock(&audit->lock);
    struct km_audit_chain head = audit->head;
    bool is_reported = (audit->damage.is_own && audit->damage.sequence > committed->sequence) ||
                       (audit->is_compared && audit->reported.is_pending);
    pthread_mutex_unlock(&audit->lock);

    /* Heads that are committed after the first comparison come from this process. They need
     * another comparison only if they are ahead of the log or differ from its head. */
    bool is_own = audit->is_compared &&
                  (committed->sequence < head.sequence || km_audit_chain_equal(committed, &head));
    bool is_in_range = committed->sequence != 0 && committed->sequence < SEQUENCE_MAX;
    if (is_in_range && !is_own && !is_reported)
        err = follow(audit, committed, &head, &error);

    if (err == KM_ERR_CORRUPT) {
        km_audit_report_damage(audit, KM_ERROR_TEXT(&error), committed);
    } else if (err) {
        km_log(KM_LOG_ERROR, "audit: cannot compare the log with the committed head: %s",
               KM_ERROR_TEXT(&error));
        return false;
    }

    audit->committed = committed->sequence;
    if (audit->is_compared)
        return true;

    pthread_mutex_lock(&audit->lock);
    if (audit->since_ms != 0)
        audit->since_ms = km_now_ms();
    audit->is_compared = true;
    km_audit_publish_head(audit);
    pthread_cond_signal(&audit->has_work);
    pthread_mutex_unlock(&audit->lock);
    return true;
}

/* --- the whole log --- */

static void note_drop(struct km_audit_verifier *verifier, const struct km_audit_record *record)
{
    if (verifier->unexplained == 0 ||
        !km_audit_line_has_op(record->line, record->len, "audit.drop"))
        return;

    json_auto_t *fields = km_audit_fields_parse(record->line, record->len);
    if (km_audit_field_number(json_object_get(fields, "args"), "last") >= verifier->unexplained)
        verifier->unexplained = 0;
}

static enum km_err verify_record(struct km_audit *audit, const struct km_audit_record *record,
                                 struct km_error *error)
{
    struct km_audit_verifier *verifier = &audit->verifier;
    struct km_audit_link link;
    bool is_first = verifier->chain.sequence == 0;

    /* Segments that are dropped meanwhile leave a gap. */
    if (!is_first && verifier->chain.sequence > audit->dropped)
        return km_audit_line_check(record->line, record->len, &verifier->chain, error);

    KM_TRY(km_audit_line_parse(record->line, record->len, &link, error));

    bool is_explained =
        link.self.sequence == verifier->from || link.previous.sequence <= audit->dropped;
    verifier->unexplained = is_explained ? 0 : link.previous.sequence;
    verifier->chain = link.self;
    return KM_OK;
}

/* Errors: KM_ERR_BUSY (the time for one step is over), KM_ERR_CORRUPT, KM_ERR_IO, KM_ERR_NOMEM. */
static enum km_err verify_step(struct km_audit *audit, struct km_error *error)
{
    struct km_audit_verifier *verifier = &audit->verifier;
    int64_t end_ms = km_now_ms() + VERIFY_STEP_MS;
    struct km_audit_record record;

    while (verifier->chain.sequence < verifier->target.sequence) {
        if (km_now_ms() >= end_ms)
            return KM_ERR_BUSY;

        enum km_err err = km_audit_reader_next(verifier->reader, &record, error);
        if (!err)
            err = verify_record(audit, &record, error);
        if (err)
            return km_fail_amended(error, err == KM_ERR_NOT_FOUND ? KM_ERR_CORRUPT : err,
                                   "after record %" PRIu64 ": %s", verifier->chain.sequence,
                                   error->cause);

        note_drop(verifier, &record);
    }

    if (verifier->target.sequence <= audit->dropped)
        return KM_OK;
    if (verifier->unexplained != 0)
        return km_fail(error, KM_ERR_CORRUPT, "the records up to %" PRIu64 " were deleted",
                       verifier->unexplained);
    if (!km_audit_chain_equal(&verifier->chain, &verifier->target))
        return km_fail(error, KM_ERR_CORRUPT,
                       "record %" PRIu64
                       " is not the one that was written, so the log was rewritten",
                       verifier->target.sequence);

    return KM_OK;
}

static void end_verification(struct km_audit_verifier *verifier, int64_t next_in_ms)
{
    km_audit_reader_close(verifier->reader);
    *verifier = (struct km_audit_verifier){.next_ms = km_now_ms() + next_in_ms};
}

/* True if `from` is still the newest damage record, and no further damage has been reported. */
static bool is_latest_damage(struct km_audit *audit, uint64_t from)
{
    pthread_mutex_lock(&audit->lock);
    bool is_latest = !audit->reported.is_pending && audit->damage.sequence == from;
    pthread_mutex_unlock(&audit->lock);
    return is_latest;
}

/* Verifies the log after the start, when a file was touched, and once a day. */
static void verify(struct km_audit *audit)
{
    struct km_audit_verifier *verifier = &audit->verifier;
    struct km_error error = {0};
    enum km_err err = KM_OK;

    if (!verifier->reader) {
        if (!atomic_exchange(&audit->log->is_touched, false) && km_now_ms() < verifier->next_ms)
            return;

        pthread_mutex_lock(&audit->lock);
        verifier->from = audit->damage.sequence;
        verifier->target = audit->head;
        pthread_mutex_unlock(&audit->lock);
        err = km_audit_reader_open(audit->log->dir, verifier->from, &verifier->reader, &error);
    }

    if (!err)
        err = verify_step(audit, &error);

    if (!is_latest_damage(audit, verifier->from)) {
        end_verification(verifier, 0); /* begin again, at the newer damage record */
    } else if (err == KM_OK || err == KM_ERR_CORRUPT) {
        if (err)
            km_audit_report_damage(audit, KM_ERROR_TEXT(&error), NULL);
        end_verification(verifier, KM_DAY_MS);
    } else if (err != KM_ERR_BUSY) {
        km_log(KM_LOG_WARN, "audit: cannot verify the log: %s", KM_ERROR_TEXT(&error));
        end_verification(verifier, VERIFY_RETRY_MS);
    }
}

void km_audit_look_for_damage(struct km_audit *audit)
{
    struct km_error error = {0};
    int64_t start_ms = km_now_ms();

    if (!km_audit_log_check_open(audit->log, &error))
        km_audit_report_damage(audit, KM_ERROR_TEXT(&error), NULL);

    /* Checking thousands of segments is slow, so spend only a hundredth of the time on it. */
    if (start_ms >= audit->next_file_check_ms) {
        if (!km_audit_log_check_closed(audit->log, &error))
            km_audit_report_damage(audit, KM_ERROR_TEXT(&error), NULL);
        km_audit_copies_check(audit);
        audit->next_file_check_ms = start_ms + MIN(100 * (km_now_ms() - start_ms), PAUSE_MAX_MS);
    }

    verify(audit);
}
