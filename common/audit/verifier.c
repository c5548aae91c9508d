/* SPDX-License-Identifier: Apache-2.0
 *
 * A run is a series of records of which each follows the one before. A record is covered if an
 * anchor matches it or a later record of its run. Only covered records are believed, so an
 * "audit.drop" record explains a gap only once it is covered.
 *
 * A restore starts a server's log again at record 1. The log before it is an earlier generation,
 * and an anchor belongs to the generation in which its time lies. Anchors and gaps are therefore
 * judged when their generation ends.
 *
 * A server that joins a restored cluster can get an id that was used before, and does not record
 * the restore itself. Clocks differ, so the "cluster.restore" record that explains its new log can
 * come before or after the start of that log.
 */
#include "common/audit/verifier.h"

#include "common/audit/fields.h"
#include "common/audit/segment.h"
#include "common/util/clock.h"
#include "common/util/hash_table.h"

#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define LOGS_MAX 1024
#define FAILURES_MAX 100 /* reported for one log */
#define GAPS_MAX 32      /* in one generation that are explained; further ones simply fail */
#define RESTORES_MAX 256 /* the most recent ones that are remembered */
#define TEXT_MAX 512
#define DELAY_MAX_MS 60000           /* from a record's time until it is in the log */
#define CLOCK_ERROR_MS (3600 * 1000) /* between two clocks that date a drop or a restore */

enum anchor_state { ANCHOR_UNSEEN, ANCHOR_MATCHES, ANCHOR_DIFFERS, ANCHOR_JUDGED };

struct gap {
    uint64_t first;
    uint64_t last;
    bool is_reordered; /* it is one record, which came later */
    uint64_t drop;     /* the record that says that these were dropped, or 0 */
    bool is_drop_covered;
    uint64_t drop_ms;
    char cause[16];
};

/* What is known about the current generation of a log. */
struct generation {
    struct km_audit_chain last;         /* of the current run; zeros before the first record */
    struct km_audit_chain before_first; /* what the first record names as its predecessor */
    uint64_t first;
    uint64_t first_ms;
    uint64_t last_ms;
    uint64_t highest;
    uint64_t covered;
    struct {
        uint64_t sequence; /* 0: all records are covered */
        uint64_t time_ms;
    } oldest_uncovered;
    bool is_restart;      /* it follows an earlier generation, which only a restore explains */
    bool is_restore;      /* its first record is that restore's */
    uint64_t restored_ms; /* the time of that restore; 0: none is known */
    uint64_t damaged;     /* the latest record that was reported as changed */
    struct gap gaps[GAPS_MAX];
    size_t n_gaps;
};

struct log {
    uint64_t server;
    size_t anchors_begin; /* indexes of its anchors */
    size_t anchors_end;
    unsigned n_failures;
    struct generation now;
    UT_hash_handle hh;
};

struct km_verifier {
    struct km_verifier_conf conf;
    uint8_t *states; /* an enum anchor_state for each anchor */
    uint64_t newest_anchor_ms;
    uint64_t restored_ms; /* the time of the latest "cluster.restore" record so far, or 0 */
    uint64_t covered_restores_ms[RESTORES_MAX]; /* the times of those that anchors cover */
    size_t n_covered_restores;
    uint64_t n_lines;
    struct log *logs;
    struct log unknown; /* for lines that name no server */
};

static const struct {
    const char *name;
    bool is_failure;
} kinds[] = {
#define KM_FINDING_ROW(id, name, is_failure) {name, is_failure},
    KM_AUDIT_FINDINGS(KM_FINDING_ROW)
#undef KM_FINDING_ROW
};

const char *km_finding_name(enum km_finding_kind kind)
{
    return kinds[kind].name;
}

bool km_finding_is_failure(enum km_finding_kind kind)
{
    return kinds[kind].is_failure;
}

__attribute__((format(printf, 6, 7))) static void report(struct km_verifier *verifier,
                                                         struct log *log, enum km_finding_kind kind,
                                                         uint64_t first, uint64_t last,
                                                         const char *format, ...)
{
    char text[TEXT_MAX];
    va_list args;

    if (log->n_failures == FAILURES_MAX)
        return;
    log->n_failures += kinds[kind].is_failure;

    va_start(args, format);
    vsnprintf(text, sizeof(text), format, args);
    va_end(args);

    struct km_audit_finding finding = {kind, log->server, first, last, text};
    verifier->conf.report(verifier->conf.arg, &finding);
}

static const struct km_audit_anchor *anchor_at(const struct km_verifier *verifier, size_t i)
{
    return &verifier->conf.anchors->list[i];
}

static const char *describe(const struct km_audit_anchor *anchor, char ret[TEXT_MAX])
{
    char time[KM_UTC_TEXT_MAX];

    if (anchor->source == KM_ANCHOR_CHECKPOINT)
        snprintf(ret, TEXT_MAX, "the checkpoint that server %" PRIu64 " signed at %s",
                 anchor->witness, km_utc_format(anchor->time_ms, time));
    else if (anchor->source == KM_ANCHOR_COMMITTED)
        snprintf(ret, TEXT_MAX, "the committed head on server %" PRIu64, anchor->witness);
    else if (anchor->witness != anchor->server)
        snprintf(ret, TEXT_MAX, "the copy on server %" PRIu64, anchor->witness);
    else
        snprintf(ret, TEXT_MAX, "the head that the server reports");
    return ret;
}

/* Returns the log of `server`, which is added if it is new, or NULL if none is expected. */
static struct log *log_of(struct km_verifier *verifier, uint64_t server)
{
    struct log *log = NULL;

    HASH_FIND(hh, verifier->logs, &server, sizeof(server), log);
    if (log)
        return log;
    if (server == 0 || (verifier->conf.server != 0 && server != verifier->conf.server) ||
        HASH_COUNT(verifier->logs) == LOGS_MAX)
        return NULL;

    log = calloc(1, sizeof(*log));
    if (!log)
        return NULL;

    log->server = server;
    log->anchors_begin = km_audit_anchors_find(verifier->conf.anchors, server, 0);
    log->anchors_end = km_audit_anchors_find(verifier->conf.anchors, server, UINT64_MAX);

    HASH_ADD(hh, verifier->logs, server, sizeof(log->server), log);
    if (KM_HASH_WAS_ADDED(log))
        return log;

    free(log);
    return NULL;
}

/* --- the end of a generation --- */

/* Returns an anchor whose witness no longer stored any record of `gap`, or NULL. */
static const struct km_audit_anchor *find_expiry(const struct km_verifier *verifier,
                                                 const struct log *log, const struct gap *gap)
{
    for (size_t i = log->anchors_begin; i < log->anchors_end; i++)
        if (verifier->states[i] == ANCHOR_MATCHES && anchor_at(verifier, i)->first > gap->last)
            return anchor_at(verifier, i);
    return NULL;
}

/* Returns an anchor from a time when records of `gap`, at the start of the log, were still stored,
 * or NULL. */
static const struct km_audit_anchor *find_before_drop(const struct km_verifier *verifier,
                                                      const struct log *log, const struct gap *gap,
                                                      uint64_t end_ms)
{
    for (size_t i = log->anchors_begin; i < log->anchors_end; i++) {
        const struct km_audit_anchor *anchor = anchor_at(verifier, i);
        bool is_before =
            gap->is_drop_covered ? anchor->head.sequence < gap->drop : anchor->first <= gap->last;

        if (is_before && anchor->head.sequence != 0 && anchor->time_ms < end_ms &&
            verifier->states[i] != ANCHOR_JUDGED)
            return anchor;
    }

    return NULL;
}

static bool has_covered_restore(const struct km_verifier *verifier, uint64_t from_ms,
                                uint64_t to_ms)
{
    for (size_t i = 0; i < MIN(verifier->n_covered_restores, RESTORES_MAX); i++)
        if (verifier->covered_restores_ms[i] >= from_ms &&
            verifier->covered_restores_ms[i] <= to_ms)
            return true;
    return false;
}

/* Returns a time by which all records of `gap`, at the start of the log, had been written, or
 * UINT64_MAX. Only anchors that match show that, because others may be of another generation. */
static uint64_t written_by_ms(const struct km_verifier *verifier, const struct log *log,
                              const struct gap *gap, uint64_t end_ms)
{
    uint64_t time_ms = log->now.covered != 0 ? log->now.first_ms : UINT64_MAX;
    uint64_t inside_ms = 0;         /* of the latest anchor in the gap */
    uint64_t own_ms = DELAY_MAX_MS; /* likewise, of one that the log's server signed */

    for (size_t i = log->anchors_begin; i < log->anchors_end; i++) {
        const struct km_audit_anchor *anchor = anchor_at(verifier, i);

        if (verifier->states[i] == ANCHOR_JUDGED || anchor->head.sequence == 0)
            continue;

        if (verifier->states[i] == ANCHOR_MATCHES ||
            km_audit_chain_equal(&anchor->head, &log->now.before_first)) {
            time_ms = MIN(time_ms, anchor->time_ms);
        } else if (anchor->head.sequence <= gap->last && anchor->time_ms < end_ms) {
            if (anchor->witness == log->server)
                own_ms = MAX(own_ms, anchor->time_ms);
            if (anchor->witness == log->server || end_ms - anchor->time_ms > KM_CLOCK_TOLERANCE_MS)
                inside_ms = MAX(inside_ms, anchor->time_ms);
        }
    }

    /* A later anchor in the gap belongs to a new log, which the gap must not hide. */
    if (has_covered_restore(verifier, time_ms, inside_ms))
        return UINT64_MAX;
    return MAX(time_ms, own_ms - DELAY_MAX_MS);
}

/* A server lets records expire only if the one after them is old too, which can be verified. */
static bool is_false_expiry(const struct log *log, const struct gap *gap)
{
    return gap->is_drop_covered && strcmp(gap->cause, "retention") == 0 &&
           gap->drop_ms < log->now.first_ms + KM_AUDIT_FRESH_MS - CLOCK_ERROR_MS;
}

/* Only the start of a log may be absent. In the middle, a drop cannot show that the records were
 * never in the input: they could have been removed from it afterwards. The same holds for a drop
 * after the first checkpoint, because the export had begun by then. */
static void judge_gap(struct km_verifier *verifier, struct log *log, const struct gap *gap,
                      uint64_t end_ms)
{
    bool is_start = gap->last + 1 == log->now.first;
    const struct km_audit_anchor *expiry = is_start ? find_expiry(verifier, log, gap) : NULL;
    const struct km_audit_anchor *earlier = NULL;
    char time[KM_UTC_TEXT_MAX];
    char text[TEXT_MAX];

    km_utc_format(gap->drop_ms, time);
    if (verifier->conf.is_export && is_start && (gap->is_drop_covered || expiry))
        earlier = find_before_drop(verifier, log, gap, end_ms);

    if (is_start && is_false_expiry(log, gap))
        report(verifier, log, KM_FINDING_MISSING, gap->first, gap->last,
               "removed: record %" PRIu64 " claims that they had expired by %s, but the next "
               "record was less than 7 days old",
               gap->drop, time);
    else if (is_start && written_by_ms(verifier, log, gap, end_ms) < verifier->conf.since_ms)
        report(verifier, log, KM_FINDING_OMITTED, gap->first, gap->last, "older than --since");
    else if (earlier)
        report(verifier, log, KM_FINDING_MISSING, gap->first, gap->last,
               "they were dropped only after %s, so the export should have them; use --since if "
               "you left them out",
               describe(earlier, text));
    else if (gap->is_drop_covered && is_start)
        report(verifier, log, KM_FINDING_DROPPED, gap->first, gap->last,
               "the server dropped them by %s (%s), as record %" PRIu64 " says", time, gap->cause,
               gap->drop);
    else if (expiry)
        report(verifier, log, KM_FINDING_DROPPED, gap->first, gap->last,
               "no longer stored, according to %s", describe(expiry, text));
    else if (gap->is_drop_covered)
        report(verifier, log, KM_FINDING_MISSING, gap->first, gap->last,
               "the server dropped them by %s (%s), as record %" PRIu64
               " says; they were not exported in time, or removed from the export",
               time, gap->cause, gap->drop);
    else if (gap->drop != 0)
        report(verifier, log, KM_FINDING_MISSING, gap->first, gap->last,
               "record %" PRIu64 " claims that they were dropped, but no checkpoint covers it",
               gap->drop);
    else
        report(verifier, log, KM_FINDING_MISSING, gap->first, gap->last,
               "removed, and no record says that they were dropped");
}

/* True if the anchor shows a head that was not known before the verified period. */
static bool is_news(const struct km_verifier *verifier, const struct log *log, size_t i)
{
    const struct km_audit_anchor *anchor = anchor_at(verifier, i);

    return anchor->time_ms >= verifier->conf.since_ms &&
           (i == log->anchors_begin ||
            !km_audit_chain_equal(&anchor->head, &anchor_at(verifier, i - 1)->head));
}

/* True if an anchor that does not match may belong to the generation that begins at `end_ms`. If it
 * does not, it fails there. */
static bool is_of_next_generation(const struct km_verifier *verifier, const struct log *log,
                                  size_t i, uint64_t end_ms)
{
    const struct km_audit_anchor *anchor = anchor_at(verifier, i);
    bool is_contradicted =
        (verifier->states[i] == ANCHOR_DIFFERS && log->now.highest != 0) ||
        (anchor->head.sequence > log->now.highest && anchor->time_ms >= verifier->conf.since_ms);

    if (anchor->time_ms >= end_ms)
        return true;

    /* A witness with a slow clock dates its first checkpoint of the new log before the restore. */
    return is_contradicted && end_ms != UINT64_MAX && anchor->witness != log->server &&
           end_ms - anchor->time_ms <= KM_CLOCK_TOLERANCE_MS;
}

/* True if an anchor is older than both the verified period and the log's first record. A restore
 * may lie between them, so it need not match. */
static bool precedes_input(const struct km_verifier *verifier, const struct log *log,
                           const struct km_audit_anchor *anchor)
{
    return log->now.covered != 0 &&
           anchor->time_ms < MIN(verifier->conf.since_ms, log->now.first_ms);
}

/* Judges the anchors from before `end_ms`, and keeps the others for the next generation. An anchor
 * in a gap needs no finding of its own. */
static void judge_anchors(struct km_verifier *verifier, struct log *log, uint64_t end_ms)
{
    const struct km_audit_anchor *beyond = NULL;
    uint64_t matched = 0;
    bool is_reported = false;
    bool is_absent = log->now.highest == 0;
    bool is_omitted = is_absent && verifier->conf.since_ms != 0;
    char text[TEXT_MAX];

    for (size_t i = log->anchors_begin; i < log->anchors_end; i++) {
        const struct km_audit_anchor *anchor = anchor_at(verifier, i);
        enum anchor_state state = verifier->states[i];
        uint64_t sequence = anchor->head.sequence;

        /* If this generation is absent, keep the results of comparisons with the next one. */
        if (state == ANCHOR_JUDGED || (is_absent && state == ANCHOR_MATCHES))
            continue;
        if (state != ANCHOR_MATCHES && is_of_next_generation(verifier, log, i, end_ms)) {
            if (!is_absent)
                verifier->states[i] = ANCHOR_UNSEEN;
            continue;
        }

        verifier->states[i] = ANCHOR_JUDGED;
        if (state == ANCHOR_MATCHES) {
            matched = sequence;
            is_reported = false;
        } else if (precedes_input(verifier, log, anchor)) {
            continue;
        } else if (state == ANCHOR_DIFFERS && !is_absent && !is_reported) {
            report(verifier, log, KM_FINDING_CHANGED, MIN(matched + 1, sequence), sequence,
                   "the chain differs from %s: it was recomputed after a change",
                   describe(anchor, text));
            is_reported = true;
        } else if (sequence > MAX(log->now.highest, log->now.damaged)) {
            beyond = anchor;
            is_omitted &= !is_news(verifier, log, i);
        }
    }

    if (beyond && is_omitted)
        report(verifier, log, KM_FINDING_OMITTED, 1, beyond->head.sequence, "older than --since");
    else if (beyond && !verifier->conf.is_copy)
        report(verifier, log, KM_FINDING_MISSING, log->now.highest + 1, beyond->head.sequence,
               "the log%s %s, but %s has them", end_ms == UINT64_MAX ? "" : " before the restore",
               is_absent ? "is absent" : "is truncated", describe(beyond, text));
}

/* Returns the time of the last checkpoint before `end_ms` that the log's own server signed, or 0.
 * Those of other servers show a copy, which can be far behind. */
static uint64_t last_signed_ms(const struct km_verifier *verifier, const struct log *log,
                               uint64_t end_ms)
{
    uint64_t time_ms = 0;

    for (size_t i = log->anchors_begin; i < log->anchors_end; i++) {
        const struct km_audit_anchor *anchor = anchor_at(verifier, i);

        if (anchor->source == KM_ANCHOR_CHECKPOINT && anchor->witness == log->server &&
            anchor->time_ms < end_ms)
            time_ms = MAX(time_ms, anchor->time_ms);
    }

    return time_ms;
}

static void judge_uncovered(struct km_verifier *verifier, struct log *log, uint64_t end_ms)
{
    const struct generation *now = &log->now;
    uint64_t oldest = now->oldest_uncovered.sequence;
    uint64_t oldest_ms = now->oldest_uncovered.time_ms;
    uint64_t earliest_ms = MAX(last_signed_ms(verifier, log, end_ms), now->first_ms);
    char time[KM_UTC_TEXT_MAX];

    if (oldest == 0)
        return;

    if (log->anchors_begin == log->anchors_end && oldest_ms < verifier->newest_anchor_ms)
        report(verifier, log, KM_FINDING_MISPLACED, now->first, now->highest,
               "inserted: later checkpoints do not know this server");
    else if (log->n_failures == 0 && earliest_ms > DELAY_MAX_MS &&
             oldest_ms < earliest_ms - DELAY_MAX_MS)
        report(verifier, log, KM_FINDING_MISPLACED, oldest, oldest,
               "inserted: it is dated %s, but did not exist then", km_utc_format(oldest_ms, time));
}

static void report_verified(struct km_verifier *verifier, struct log *log)
{
    const struct generation *now = &log->now;
    const char *doubt = "they could have been changed or added";

    if (log->anchors_begin == log->anchors_end)
        doubt = "this server may not exist";
    else if (now->is_restart && now->covered == 0)
        doubt = "the restore that the first one claims may not have happened";

    if (now->covered != 0)
        report(verifier, log, KM_FINDING_INTACT, now->first, now->covered, "verified");
    if (now->covered < now->highest)
        report(verifier, log, KM_FINDING_UNCOVERED, MAX(now->first, now->covered + 1), now->highest,
               "no checkpoint covers them, so %s", doubt);
}

static void end_generation(struct km_verifier *verifier, struct log *log, uint64_t end_ms)
{
    const struct generation *now = &log->now;
    char time[KM_UTC_TEXT_MAX];

    if (now->is_restart && now->restored_ms == 0)
        report(verifier, log, KM_FINDING_MISPLACED, 1, 1,
               "the log begins again at %s, but no server recorded a restore",
               km_utc_format(now->first_ms, time));
    else if (now->is_restart && now->covered != 0 &&
             !has_covered_restore(verifier, now->restored_ms, now->restored_ms))
        report(verifier, log, KM_FINDING_MISPLACED, 1, 1,
               "the log begins again at %s, but no checkpoint covers the restore",
               km_utc_format(now->first_ms, time));
    else if (now->is_restart && now->covered != 0)
        report(verifier, log, KM_FINDING_RESTORED, 1, 1, "a restore began a new log at %s",
               km_utc_format(now->first_ms, time));

    for (size_t i = 0; i < now->n_gaps; i++)
        if (!now->gaps[i].is_reordered)
            judge_gap(verifier, log, &now->gaps[i], end_ms);
    judge_anchors(verifier, log, end_ms);
    judge_uncovered(verifier, log, end_ms);

    if (log->n_failures == 0)
        report_verified(verifier, log);

    log->now = (struct generation){0};
}

/* --- records --- */

static void end_run(struct log *log)
{
    for (size_t i = 0; i < log->now.n_gaps; i++)
        if (!log->now.gaps[i].is_drop_covered)
            log->now.gaps[i].drop = 0;
}

static void add_gap(struct km_verifier *verifier, struct log *log, uint64_t first, uint64_t last)
{
    struct generation *now = &log->now;
    bool is_late_copy = verifier->conf.is_copy && now->highest == 0;

    if (first > last || is_late_copy || (first == last && first == now->damaged))
        return;

    if (now->n_gaps < GAPS_MAX)
        now->gaps[now->n_gaps++] = (struct gap){.first = first, .last = last};
    else
        report(verifier, log, KM_FINDING_MISSING, first, last, "removed");
}

static void report_misplaced(struct km_verifier *verifier, struct log *log, uint64_t sequence)
{
    struct generation *now = &log->now;

    for (size_t i = 0; i < now->n_gaps; i++)
        now->gaps[i].is_reordered |=
            now->gaps[i].first == sequence && now->gaps[i].last == sequence;

    report(verifier, log, KM_FINDING_MISPLACED, sequence, sequence,
           "inserted, repeated or reordered: it comes after record %" PRIu64, now->last.sequence);
}

/* Checks that the record continues the current run, and otherwise begins a new one. */
static void check_link(struct km_verifier *verifier, struct log *log,
                       const struct km_audit_link *link, const char *line, size_t len)
{
    struct generation *now = &log->now;
    uint64_t sequence = link->self.sequence;

    if (km_audit_chain_equal(&link->previous, &now->last))
        return;

    end_run(log);
    if (sequence <= now->last.sequence)
        report_misplaced(verifier, log, sequence);
    else if (link->previous.sequence == now->last.sequence)
        report(verifier, log, KM_FINDING_CHANGED, MAX(sequence - 1, 1), sequence,
               "one of them was replaced: `prev` is not the hash of the record before");
    else
        add_gap(verifier, log, now->highest + 1, km_audit_predecessor(line, len));
}

static void note_drop(struct log *log, const struct km_audit_link *link, const json_t *args)
{
    uint64_t last = km_audit_field_number(args, "last");

    for (size_t i = 0; i < log->now.n_gaps; i++) {
        struct gap *gap = &log->now.gaps[i];

        if (gap->drop == 0 && gap->last <= last) {
            gap->drop = link->self.sequence;
            gap->drop_ms = MIN(link->time_ms, km_utc_ms());
            km_audit_field_text(args, "cause", gap->cause, sizeof(gap->cause));
        }
    }
}

/* Handles the records that a server writes about its own log. */
static void check_content(struct km_verifier *verifier, struct log *log,
                          const struct km_audit_link *link, const char *line, size_t len)
{
    bool is_drop = km_audit_line_has_op(line, len, "audit.drop");
    char reason[KM_AUDIT_FIELD_MAX];

    if (!is_drop && !km_audit_line_has_op(line, len, "audit.damage"))
        return;

    json_t *record = km_audit_fields_parse(line, len);
    if (is_drop)
        note_drop(log, link, json_object_get(record, "args"));
    else
        report(verifier, log, KM_FINDING_DAMAGED, link->self.sequence, link->self.sequence,
               "the server reports here that its log was changed: %s",
               km_audit_field_text(record, "reason", reason, sizeof(reason)));
    json_decref(record);
}

static void check_anchors(struct km_verifier *verifier, struct log *log,
                          const struct km_audit_chain *record)
{
    size_t i = km_audit_anchors_find(verifier->conf.anchors, log->server, record->sequence);
    uint64_t covered_ms = UINT64_MAX; /* by the earliest anchor that matches */

    for (; i < log->anchors_end && anchor_at(verifier, i)->head.sequence == record->sequence; i++) {
        bool is_match = km_audit_chain_equal(&anchor_at(verifier, i)->head, record);

        if (verifier->states[i] == ANCHOR_JUDGED)
            continue;

        verifier->states[i] = is_match ? ANCHOR_MATCHES : ANCHOR_DIFFERS;
        if (is_match)
            covered_ms = MIN(covered_ms, anchor_at(verifier, i)->time_ms);
    }

    if (covered_ms == UINT64_MAX)
        return;

    if (log->now.is_restore && log->now.covered == 0)
        verifier->covered_restores_ms[verifier->n_covered_restores++ % RESTORES_MAX] =
            log->now.restored_ms;

    log->now.covered = record->sequence;
    log->now.oldest_uncovered.sequence = 0;

    for (size_t k = 0; k < log->now.n_gaps; k++) {
        struct gap *gap = &log->now.gaps[k];

        gap->is_drop_covered = gap->drop != 0;
        gap->drop_ms = MIN(gap->drop_ms, covered_ms);
    }
}

/* True if an anchor from before `time_ms` shows records that the input has not had. */
static bool has_absent_generation(const struct km_verifier *verifier, const struct log *log,
                                  uint64_t time_ms)
{
    for (size_t i = log->anchors_begin; i < log->anchors_end; i++)
        if (verifier->states[i] != ANCHOR_MATCHES && anchor_at(verifier, i)->head.sequence != 0 &&
            anchor_at(verifier, i)->time_ms < time_ms)
            return true;
    return false;
}

/* Lets a restore explain the new logs that came just before its record. */
static void note_restore(struct km_verifier *verifier, uint64_t time_ms)
{
    verifier->restored_ms = time_ms;

    for (struct log *log = verifier->logs; log; log = log->hh.next) {
        struct generation now = log->now;

        if (now.first != 1 || now.restored_ms != 0 || now.first_ms + CLOCK_ERROR_MS < time_ms)
            continue;

        /* The input begins with the new log, so judge the earlier one as empty. */
        if (!now.is_restart && has_absent_generation(verifier, log, MIN(now.first_ms, time_ms))) {
            log->now = (struct generation){0};
            judge_anchors(verifier, log, now.first_ms);
            now.is_restart = true;
        }

        if (now.is_restart)
            now.restored_ms = time_ms;
        log->now = now;
    }
}

/* Handles a record 1 that is newer than the log's other records. */
static void begin_generation(struct km_verifier *verifier, struct log *log, uint64_t time_ms,
                             bool is_restore)
{
    struct generation *now = &log->now;

    /* A restore explains only one new generation of each log. */
    bool is_explained = is_restore || MAX(now->first_ms, now->restored_ms) < verifier->restored_ms;

    if (!is_restore && now->highest == 0 &&
        !has_absent_generation(verifier, log, verifier->restored_ms))
        return;

    end_generation(verifier, log, time_ms);
    if (is_restore)
        note_restore(verifier, time_ms);

    now->is_restart = true;
    now->is_restore = is_restore;
    if (is_explained && verifier->restored_ms <= time_ms + CLOCK_ERROR_MS)
        now->restored_ms = verifier->restored_ms;
}

static void add_record(struct km_verifier *verifier, struct log *log,
                       const struct km_audit_link *link, const char *line, size_t len)
{
    struct generation *now = &log->now;

    if (link->self.sequence == 1 && link->time_ms > now->last_ms)
        begin_generation(verifier, log, link->time_ms,
                         km_audit_line_has_op(line, len, "cluster.restore"));

    check_link(verifier, log, link, line, len);
    if (now->highest == 0) {
        now->before_first = link->previous;
        now->first = link->self.sequence;
        now->first_ms = link->time_ms;
    }

    now->last = link->self;
    now->last_ms = link->time_ms;
    now->highest = MAX(now->highest, link->self.sequence);

    if (now->oldest_uncovered.sequence == 0 || link->time_ms < now->oldest_uncovered.time_ms) {
        now->oldest_uncovered.sequence = link->self.sequence;
        now->oldest_uncovered.time_ms = link->time_ms;
    }

    check_content(verifier, log, link, line, len);
    check_anchors(verifier, log, &link->self);
}

/* A changed line usually still shows which record it was. */
static void add_invalid_line(struct km_verifier *verifier, const char *line, size_t len,
                             const char *cause)
{
    json_t *record = km_audit_fields_parse(line, len);
    struct log *log = log_of(verifier, km_audit_field_number(record, "server"));
    uint64_t sequence = km_audit_line_sequence(line, len);

    json_decref(record);
    if (!log)
        log = &verifier->unknown;

    log->now.damaged = sequence;
    report(verifier, log, KM_FINDING_CHANGED, sequence, sequence, "line %" PRIu64 ": %s",
           verifier->n_lines, cause);
}

void km_verifier_add(struct km_verifier *verifier, const char *line, size_t len)
{
    struct km_error error = {0};
    struct km_audit_link link;

    verifier->n_lines++;
    if (km_audit_line_parse(line, len, &link, &error) != KM_OK) {
        add_invalid_line(verifier, line, len, error.reason);
        return;
    }

    struct log *log = log_of(verifier, link.server);
    if (log)
        add_record(verifier, log, &link, line, len);
    else
        report(verifier, &verifier->unknown, KM_FINDING_MISPLACED, 0, 0,
               "line %" PRIu64 ": a record of the unexpected server %" PRIu64, verifier->n_lines,
               link.server);
}

/* --- life cycle --- */

struct km_verifier *km_verifier_new(const struct km_verifier_conf *conf)
{
    struct km_verifier *verifier = calloc(1, sizeof(*verifier));
    uint8_t *states = calloc(conf->anchors->n + 1, 1);

    if (!verifier || !states) {
        free(verifier);
        free(states);
        return NULL;
    }

    verifier->conf = *conf;
    verifier->states = states;

    for (size_t i = 0; i < conf->anchors->n; i++) {
        const struct km_audit_anchor *anchor = anchor_at(verifier, i);
        bool is_expected = conf->server == 0 || anchor->server == conf->server;

        verifier->newest_anchor_ms = MAX(verifier->newest_anchor_ms, anchor->time_ms);
        if (is_expected && !log_of(verifier, anchor->server))
            report(verifier, &verifier->unknown, KM_FINDING_MISSING, 0, 0,
                   "cannot verify the log of server %" PRIu64 ": too many servers", anchor->server);
    }

    return verifier;
}

void km_verifier_finish(struct km_verifier *verifier)
{
    struct log *log = NULL;
    struct log *next = NULL;

    HASH_ITER(hh, verifier->logs, log, next)
    {
        end_generation(verifier, log, UINT64_MAX);
        HASH_DEL(verifier->logs, log);
        free(log);
    }

    free(verifier->states);
    free(verifier);
}
