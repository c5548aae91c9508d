/* SPDX-License-Identifier: Apache-2.0
 *
 * Verifies logs against anchors. A run is a series of records of which each follows the one before.
 * A record is covered if an anchor matches it or a later record of its run. Only covered records
 * are believed, so an "audit.drop" record explains a gap only once it is covered.
 *
 * After a restore, the log of a server id can begin again at record 1, as a new generation. Only
 * a hash ties an anchor to a generation. Each head that was first signed in the verified period
 * must match in some generation of an export, and nothing else in the export excuses it. Anchors
 * are therefore judged at the end of the input.
 *
 * Extra generations must not make room for forged records. An anchor therefore matches at most one
 * generation, and a whole earlier one counts only if the log's own server has signed it. Records
 * that it has not signed must be older than the next generation.
 *
 * An anchor's history shows that a restore happened, and which generation a failure concerns. It
 * never excuses an anchor, because it does not identify a log: a recovery continues a log in a new
 * history, and a restored server may still hold a copy of an earlier generation.
 */
#include "common/audit/verifier.h"

#include "common/audit/fields.h"
#include "common/audit/segment.h"
#include "common/util/clock.h"
#include "common/util/hash_table.h"

#include <assert.h>
#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define LOGS_MAX 1024
#define FAILURES_MAX 100   /* reported for one log */
#define GAPS_MAX 32        /* in one generation that are explained; further ones simply fail */
#define GENERATIONS_MAX 32 /* of one log; further ones fail */
#define HISTORIES_MAX 32   /* that are remembered for one generation */
#define TEXT_MAX 512
#define DELAY_MAX_MS 60000           /* from a record's time until it is in the log */
#define CLOCK_ERROR_MS (3600 * 1000) /* between two clocks that date a drop */

struct anchor_state {
    uint16_t generation; /* the number of the one that has the anchor's hash, or 0 */
    bool is_seen;        /* some generation has a record with the anchor's sequence number */
};

struct gap {
    uint64_t first;
    uint64_t last;
    bool is_reordered; /* it is one record, which came later */
    uint64_t drop;     /* the record that says that these were dropped, or 0 */
    bool is_drop_covered;
    uint64_t drop_ms;
    char cause[16];
};

/* What is known about one generation of a log. */
struct generation {
    uint16_t number; /* from 1 */
    struct generation *next;
    struct km_audit_chain last; /* of the current run; zeros before the first record */
    uint64_t first;
    uint64_t first_ms;
    uint64_t newest_ms; /* since the last record that the log's own server has signed */
    uint64_t highest;
    uint64_t covered;
    uint64_t self_signed; /* the last record that the log's own server has signed */
    struct {
        uint64_t sequence; /* 0: all records are covered */
        uint64_t time_ms;
    } oldest_uncovered;
    uint64_t anchored_ms;                    /* the time of the earliest anchor that matches */
    const uint8_t *histories[HISTORIES_MAX]; /* of the anchors that match */
    size_t n_histories;                      /* 0: no anchor matches */
    const uint8_t *own_history; /* of the last of them from the log's own server, or NULL */
    bool is_restore;            /* its first record is "cluster.restore" */
    uint64_t damaged;           /* the latest record that was reported as changed */
    struct gap gaps[GAPS_MAX];
    size_t n_gaps;
};

struct log {
    uint64_t server;
    size_t anchors_begin; /* indexes of its anchors */
    size_t anchors_end;
    unsigned n_failures;
    struct generation oldest;
    struct generation *now; /* the one that is being read or judged */
    UT_hash_handle hh;
};

struct km_verifier {
    struct km_verifier_conf conf;
    struct anchor_state *states; /* one for each anchor */
    uint64_t newest_anchor_ms;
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
    log->oldest.number = 1;
    log->now = &log->oldest;
    log->anchors_begin = km_audit_anchors_find(verifier->conf.anchors, server, 0);
    log->anchors_end = km_audit_anchors_find(verifier->conf.anchors, server, UINT64_MAX);

    HASH_ADD(hh, verifier->logs, server, sizeof(log->server), log);
    if (KM_HASH_WAS_ADDED(log))
        return log;

    free(log);
    return NULL;
}

static bool has_history(const struct generation *generation, const uint8_t *history)
{
    for (size_t i = 0; i < generation->n_histories; i++)
        if (memcmp(generation->histories[i], history, KM_AUDIT_HISTORY_LEN) == 0)
            return true;
    return false;
}

/* --- the end of the input --- */

/* Returns an anchor whose witness no longer stored any record of `gap`, or NULL. */
static const struct km_audit_anchor *find_expiry(const struct km_verifier *verifier,
                                                 const struct log *log, const struct gap *gap)
{
    for (size_t i = log->anchors_begin; i < log->anchors_end; i++)
        if (verifier->states[i].generation == log->now->number &&
            anchor_at(verifier, i)->head.sequence > gap->last &&
            anchor_at(verifier, i)->first > gap->last)
            return anchor_at(verifier, i);
    return NULL;
}

/* Returns an anchor from a time when records of `gap`, at the start of the log, were still stored,
 * or NULL. */
static const struct km_audit_anchor *find_before_drop(const struct km_verifier *verifier,
                                                      const struct log *log, const struct gap *gap)
{
    for (size_t i = log->anchors_begin; i < log->anchors_end; i++) {
        const struct km_audit_anchor *anchor = anchor_at(verifier, i);
        uint16_t matched = verifier->states[i].generation;
        bool is_before =
            gap->is_drop_covered ? anchor->head.sequence < gap->drop : anchor->first <= gap->last;

        if (is_before && anchor->head.sequence != 0 &&
            (matched == 0 || matched == log->now->number))
            return anchor;
    }

    return NULL;
}

/* True if signed data shows that the records before the generation's first are older than the
 * verified period. */
static bool begins_in_time(const struct km_verifier *verifier, const struct generation *generation)
{
    /* Believe a peer about the first record's date only if the log's own server signed nothing. */
    uint64_t trusted = generation->own_history ? generation->self_signed : generation->covered;

    if (trusted >= generation->first && generation->first_ms < verifier->conf.since_ms)
        return true;
    return generation->n_histories > 0 && generation->anchored_ms < verifier->conf.since_ms;
}

/* A server lets records expire only if the one after them is old too, which can be verified. */
static bool is_false_expiry(const struct log *log, const struct gap *gap)
{
    return gap->is_drop_covered && strcmp(gap->cause, "retention") == 0 &&
           gap->drop_ms < log->now->first_ms + KM_AUDIT_FRESH_MS - CLOCK_ERROR_MS;
}

/* Only the start of a log may be absent. In the middle, a drop cannot show that the records were
 * never in the input: they could have been removed from it afterwards. The same holds for a drop
 * after the first checkpoint, because the export had begun by then. */
static void judge_gap(struct km_verifier *verifier, struct log *log, const struct gap *gap)
{
    bool is_start = gap->last + 1 == log->now->first;
    const struct km_audit_anchor *expiry = is_start ? find_expiry(verifier, log, gap) : NULL;
    const struct km_audit_anchor *earlier = NULL;
    char time[KM_UTC_TEXT_MAX];
    char text[TEXT_MAX];

    km_utc_format(gap->drop_ms, time);
    if (verifier->conf.is_export && is_start && (gap->is_drop_covered || expiry))
        earlier = find_before_drop(verifier, log, gap);

    if (is_start && is_false_expiry(log, gap))
        report(verifier, log, KM_FINDING_MISSING, gap->first, gap->last,
               "removed: record %" PRIu64 " claims that they had expired by %s, but the next "
               "record was less than 7 days old",
               gap->drop, time);
    else if (is_start && begins_in_time(verifier, log->now))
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

/* True if the head of anchor `i` was first signed in the verified period. This depends only on the
 * anchors, never on the input. */
static bool is_required(const struct km_verifier *verifier, size_t i)
{
    return anchor_at(verifier, i)->first_known_ms >= verifier->conf.since_ms;
}

static bool is_unmatched(const struct km_verifier *verifier, size_t i)
{
    return verifier->states[i].generation == 0 && anchor_at(verifier, i)->head.sequence != 0;
}

/* Returns the generation that should have matched `anchor`: the last one of its history, or else
 * the last one of no known history. Returns NULL if there is neither. */
static const struct generation *expected_generation(const struct km_verifier *verifier,
                                                    const struct log *log,
                                                    const struct km_audit_anchor *anchor)
{
    const struct generation *same = NULL;
    const struct generation *unknown = NULL;

    /* A server stores only one generation. */
    if (!verifier->conf.is_export)
        return &log->oldest;

    for (const struct generation *each = &log->oldest; each; each = each->next) {
        if (has_history(each, anchor->history))
            same = each;
        if (each->n_histories == 0 && each->highest != 0)
            unknown = each;
    }

    return same ? same : unknown;
}

/* Judges the anchors for which the input has no generation. */
static void judge_absent(struct km_verifier *verifier, struct log *log)
{
    const struct km_audit_anchor *missing = NULL;
    const struct km_audit_anchor *omitted = NULL;
    char text[TEXT_MAX];

    for (size_t i = log->anchors_begin; i < log->anchors_end; i++) {
        const struct km_audit_anchor *anchor = anchor_at(verifier, i);

        if (!is_unmatched(verifier, i))
            continue;

        if (!is_required(verifier, i))
            omitted = anchor;
        else if (!expected_generation(verifier, log, anchor))
            missing = anchor;
    }

    if (missing && log->oldest.highest == 0)
        report(verifier, log, KM_FINDING_MISSING, 1, missing->head.sequence,
               "the log is absent, but %s has them", describe(missing, text));
    else if (missing)
        report(verifier, log, KM_FINDING_MISSING, 1, missing->head.sequence,
               "%s has them, but the export has this log only as it was before or after a restore "
               "or recovery",
               describe(missing, text));
    else if (omitted && log->oldest.first <= 1) /* otherwise judge_gap reports the omission */
        report(verifier, log, KM_FINDING_OMITTED, 1, omitted->head.sequence, "older than --since");
}

/* True if the current generation lacks the head of anchor `i`, and should have it. */
static bool lacks_anchor(const struct km_verifier *verifier, const struct log *log, size_t i)
{
    const struct km_audit_anchor *anchor = anchor_at(verifier, i);

    assert(log->now);
    if (!is_unmatched(verifier, i) || expected_generation(verifier, log, anchor) != log->now)
        return false;
    if (is_required(verifier, i))
        return true;

    /* An older head may be left out, but not contradicted. Only the log's own server is sure to
     * have signed this generation, and not a copy of an earlier one. */
    return anchor->witness == log->server && has_history(log->now, anchor->history) &&
           anchor->head.sequence >= log->now->first;
}

static void judge_anchors(struct km_verifier *verifier, struct log *log)
{
    const struct generation *now = log->now;
    const struct km_audit_anchor *beyond = NULL;
    const struct km_audit_anchor *in_gap = NULL;
    uint64_t matched = 0;
    bool is_reported = false;
    char text[TEXT_MAX];

    for (size_t i = log->anchors_begin; i < log->anchors_end; i++) {
        const struct km_audit_anchor *anchor = anchor_at(verifier, i);
        uint64_t sequence = anchor->head.sequence;

        if (verifier->states[i].generation == now->number) {
            matched = sequence;
            is_reported = false;
        }
        if (!lacks_anchor(verifier, log, i))
            continue;

        if (sequence > MAX(now->highest, now->damaged)) {
            beyond = anchor;
        } else if (!verifier->states[i].is_seen) {
            in_gap = anchor;
        } else if (!is_reported) {
            report(verifier, log, KM_FINDING_CHANGED, MIN(matched + 1, sequence), sequence,
                   "the chain differs from %s: it was recomputed after a change",
                   describe(anchor, text));
            is_reported = true;
        }
    }

    if (beyond && !verifier->conf.is_copy)
        report(verifier, log, KM_FINDING_MISSING, now->highest + 1, beyond->head.sequence,
               "the log%s %s, but %s has them", now->next ? " before the restore" : "",
               now->highest == 0 ? "is absent" : "is truncated", describe(beyond, text));

    /* Usually the gap has failed already. If it was excused, the head may be of another log. */
    if (in_gap && verifier->conf.is_export && log->n_failures == 0)
        report(verifier, log, KM_FINDING_MISSING, 1, in_gap->head.sequence,
               "%s has them, and none before --since has the same head", describe(in_gap, text));
}

/* Returns the time of the last checkpoint in which the log's own server signed this generation or
 * an earlier one, or 0. Those of other servers can be far behind. */
static uint64_t last_signed_ms(const struct km_verifier *verifier, const struct log *log)
{
    bool follows_all = true;
    uint64_t time_ms = 0;

    for (const struct generation *each = log->now; each; each = each->next)
        follows_all &= each->n_histories == 0;

    for (size_t i = log->anchors_begin; i < log->anchors_end; i++) {
        const struct km_audit_anchor *anchor = anchor_at(verifier, i);
        uint16_t matched = verifier->states[i].generation;

        if (anchor->source != KM_ANCHOR_CHECKPOINT || anchor->witness != log->server)
            continue;

        /* A head that matches nothing was left out, so it is earlier. The head of an empty log
         * could be that of any generation that is signed later. */
        if (follows_all || (anchor->head.sequence != 0 && matched <= log->now->number))
            time_ms = MAX(time_ms, anchor->time_ms);
    }

    return time_ms;
}

static void judge_uncovered(struct km_verifier *verifier, struct log *log)
{
    const struct generation *now = log->now;
    uint64_t oldest = now->oldest_uncovered.sequence;
    uint64_t oldest_ms = now->oldest_uncovered.time_ms;
    uint64_t earliest_ms = MAX(last_signed_ms(verifier, log), now->first_ms);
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
    const struct generation *now = log->now;
    const char *doubt = "they could have been changed or added";

    if (log->anchors_begin == log->anchors_end)
        doubt = "this server may not exist";
    else if ((now->number > 1 || now->is_restore) && now->covered == 0)
        doubt = "the restore that would explain this new log may not have happened";

    if (now->covered != 0)
        report(verifier, log, KM_FINDING_INTACT, now->first, now->covered, "verified");
    if (now->covered < now->highest)
        report(verifier, log, KM_FINDING_UNCOVERED, MAX(now->first, now->covered + 1), now->highest,
               "no checkpoint covers them, so %s", doubt);
}

/* Judges the start of a covered generation. `previous` is NULL for the oldest one. */
static void judge_restart(struct km_verifier *verifier, struct log *log,
                          const struct generation *previous)
{
    const struct generation *now = log->now;
    char time[KM_UTC_TEXT_MAX];

    assert(now->n_histories > 0);
    km_utc_format(now->first_ms, time);

    /* A server that joins a restored cluster does not record the restore. Its log and the previous
     * one must then both be signed. In any case, an id gets only one new log in each history. */
    bool is_restored = now->is_restore || (previous && previous->n_histories > 0);

    for (const struct generation *each = &log->oldest; each != now; each = each->next)
        if (each->own_history && has_history(now, each->own_history))
            is_restored = false;

    bool needs_own_signature = now->next && (now->first == 1 || !begins_in_time(verifier, now));
    if (needs_own_signature && !now->own_history)
        report(verifier, log, KM_FINDING_MISPLACED, now->first, now->covered,
               "only other servers have signed this earlier log; if it is real, verify the parts "
               "before and after the restore with --until and --since");
    else if (is_restored)
        report(verifier, log, KM_FINDING_RESTORED, 1, 1, "a restore began a new log at %s", time);
    else if (previous)
        report(verifier, log, KM_FINDING_MISPLACED, 1, 1,
               "the log begins again at %s, but the checkpoints show no restore", time);
}

static void judge_log(struct km_verifier *verifier, struct log *log)
{
    const struct generation *previous = NULL;

    judge_absent(verifier, log);

    for (log->now = &log->oldest; log->now; log->now = log->now->next) {
        if (log->now->covered != 0)
            judge_restart(verifier, log, previous);

        for (size_t i = 0; i < log->now->n_gaps; i++)
            if (!log->now->gaps[i].is_reordered)
                judge_gap(verifier, log, &log->now->gaps[i]);
        judge_anchors(verifier, log);
        judge_uncovered(verifier, log);

        if (log->n_failures == 0)
            report_verified(verifier, log);
        previous = log->now;
    }
}

/* --- records --- */

static void add_gap(struct km_verifier *verifier, struct log *log, uint64_t first, uint64_t last)
{
    struct generation *now = log->now;
    bool is_late_copy = verifier->conf.is_copy && now->highest == 0;
    bool is_reported = first == last && first == now->damaged; /* by add_invalid_line */

    if (first > last || is_late_copy || is_reported)
        return;

    if (now->n_gaps < GAPS_MAX)
        now->gaps[now->n_gaps++] = (struct gap){.first = first, .last = last};
    else
        report(verifier, log, KM_FINDING_MISSING, first, last, "removed");
}

static void report_misplaced(struct km_verifier *verifier, struct log *log, uint64_t sequence)
{
    struct generation *now = log->now;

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
    struct generation *now = log->now;
    uint64_t sequence = link->self.sequence;

    if (km_audit_chain_equal(&link->previous, &now->last))
        return;

    /* The run ends here, so no anchor can cover its remaining drop records. */
    for (size_t i = 0; i < now->n_gaps; i++)
        if (!now->gaps[i].is_drop_covered)
            now->gaps[i].drop = 0;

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

    for (size_t i = 0; i < log->now->n_gaps; i++) {
        struct gap *gap = &log->now->gaps[i];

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

    json_auto_t *record = km_audit_fields_parse(line, len);
    if (is_drop)
        note_drop(log, link, json_object_get(record, "args"));
    else
        report(verifier, log, KM_FINDING_DAMAGED, link->self.sequence, link->self.sequence,
               "the server reports here that its log was changed: %s",
               km_audit_field_text(record, "reason", reason, sizeof(reason)));
}

/* An overflow is a failure, because invented histories could otherwise displace the real one. */
static void add_history(struct km_verifier *verifier, struct log *log,
                        const struct km_audit_anchor *anchor)
{
    if (log->now->n_histories < HISTORIES_MAX)
        log->now->histories[log->now->n_histories++] = anchor->history;
    else if (log->n_failures == 0)
        report(
            verifier, log, KM_FINDING_CHANGED, anchor->head.sequence, anchor->head.sequence,
            "the checkpoints name more than %d histories for this log; a signer may be compromised",
            HISTORIES_MAX);
}

/* Ties the anchors of `head` to the current generation. Returns the time of the earliest one, or
 * UINT64_MAX if there is none. */
static uint64_t match_anchors(struct km_verifier *verifier, struct log *log,
                              const struct km_audit_chain *head)
{
    struct generation *now = log->now;
    size_t i = km_audit_anchors_find(verifier->conf.anchors, log->server, head->sequence);
    uint64_t time_ms = UINT64_MAX;

    for (; i < log->anchors_end && anchor_at(verifier, i)->head.sequence == head->sequence; i++) {
        const struct km_audit_anchor *anchor = anchor_at(verifier, i);

        verifier->states[i].is_seen = true;
        if (!km_audit_chain_equal(&anchor->head, head))
            continue;

        if (verifier->states[i].generation != 0 && verifier->states[i].generation != now->number)
            report(verifier, log, KM_FINDING_MISPLACED, now->first, head->sequence,
                   "repeated: the export has them before the log begins again");

        verifier->states[i].generation = now->number;
        time_ms = anchor->first_known_ms;

        /* Once the log's own server has signed, ignore the dates of its peers. */
        const bool is_own = anchor->witness == log->server;
        if (now->n_histories == 0 || (is_own && !now->own_history))
            now->anchored_ms = time_ms;
        else if (is_own || !now->own_history)
            now->anchored_ms = MIN(now->anchored_ms, time_ms);

        if (!has_history(now, anchor->history))
            add_history(verifier, log, anchor);
        if (is_own) {
            now->own_history = anchor->history;
            now->self_signed = head->sequence;
        }
    }

    return time_ms;
}

static void check_anchors(struct km_verifier *verifier, struct log *log,
                          const struct km_audit_chain *record)
{
    uint64_t covered_ms = match_anchors(verifier, log, record);

    if (covered_ms == UINT64_MAX)
        return;

    log->now->covered = record->sequence;

    /* Keep checking the dates in a new generation for as long as only peers have signed it. */
    if (log->now->number == 1 || log->now->own_history)
        log->now->oldest_uncovered.sequence = 0;

    for (size_t k = 0; k < log->now->n_gaps; k++) {
        struct gap *gap = &log->now->gaps[k];

        gap->is_drop_covered = gap->drop != 0;
        gap->drop_ms = MIN(gap->drop_ms, covered_ms);
    }
}

/* If this fails, the record stays in the current generation, where it is misplaced. */
static void begin_generation(struct log *log)
{
    if (log->now->number == GENERATIONS_MAX)
        return;

    struct generation *next = calloc(1, sizeof(*next));
    if (!next)
        return;

    next->number = log->now->number + 1;
    log->now->next = next;
    log->now = next;
}

static void add_record(struct km_verifier *verifier, struct log *log,
                       const struct km_audit_link *link, const char *line, size_t len)
{
    /* Record 1 begins a new generation only if it is newer than the current one. */
    if (link->self.sequence == 1 && log->now->highest != 0 && link->time_ms > log->now->newest_ms)
        begin_generation(log);

    struct generation *now = log->now;

    check_link(verifier, log, link, line, len);
    if (now->highest == 0) {
        now->first = link->self.sequence;
        now->first_ms = link->time_ms;
        now->is_restore = now->first == 1 && km_audit_line_has_op(line, len, "cluster.restore");

        /* `prev` may be forged, but judge_gap accepts the gap only on signed evidence. */
        if (now->first > 1)
            match_anchors(verifier, log, &link->previous);
    }

    now->last = link->self;
    now->newest_ms = MAX(now->newest_ms, link->time_ms);
    now->highest = MAX(now->highest, link->self.sequence);

    if (now->oldest_uncovered.sequence == 0 || link->time_ms < now->oldest_uncovered.time_ms) {
        now->oldest_uncovered.sequence = link->self.sequence;
        now->oldest_uncovered.time_ms = link->time_ms;
    }

    check_content(verifier, log, link, line, len);
    check_anchors(verifier, log, &link->self);

    /* Forget earlier times, so that a clock that was once fast does not rule out a restore. */
    if (now->self_signed == link->self.sequence)
        now->newest_ms = link->time_ms;
}

/* Reports a changed line under the record that it still claims to be, if any. */
static void add_invalid_line(struct km_verifier *verifier, const char *line, size_t len,
                             const char *cause)
{
    json_auto_t *record = km_audit_fields_parse(line, len);
    struct log *log = log_of(verifier, km_audit_field_number(record, "server"));
    uint64_t sequence = km_audit_line_sequence(line, len);

    if (!log)
        log = &verifier->unknown;

    log->now->damaged = sequence;
    report(verifier, log, KM_FINDING_CHANGED, sequence, sequence, "line %" PRIu64 ": %s",
           verifier->n_lines, cause);
}

void km_verifier_add(struct km_verifier *verifier, const char *line, size_t len)
{
    struct km_error error = {0};
    struct km_audit_link link;

    verifier->n_lines++;
    if (km_audit_line_parse(line, len, &link, &error) != KM_OK) {
        add_invalid_line(verifier, line, len, KM_ERROR_TEXT(&error));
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
    struct anchor_state *states = calloc(conf->anchors->n + 1, sizeof(*states));

    if (!verifier || !states) {
        free(verifier);
        free(states);
        return NULL;
    }

    verifier->conf = *conf;
    verifier->states = states;
    verifier->unknown.now = &verifier->unknown.oldest;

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

static void free_log(struct log *log)
{
    while (log->oldest.next) {
        struct generation *generation = log->oldest.next;

        log->oldest.next = generation->next;
        free(generation);
    }

    free(log);
}

void km_verifier_finish(struct km_verifier *verifier)
{
    struct log *log = NULL;
    struct log *next = NULL;

    HASH_ITER(hh, verifier->logs, log, next)
    {
        judge_log(verifier, log);
        HASH_DEL(verifier->logs, log);
        free_log(log);
    }

    free(verifier->states);
    free(verifier);
}
