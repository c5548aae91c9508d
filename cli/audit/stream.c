/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads logs as streams, and merges them by time. A stream holds one page. It asks the log's own
 * server first. If that is down or its page begins too late, it asks the holders of copies, and
 * takes the page that begins first.
 */
#include "cli/audit/stream.h"

#include "common/audit/page.h"
#include "common/util/try.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

enum verdict { UNKNOWN, SELECTED, REJECTED };

/* --- pages --- */

/* The loop has no early exit, so that the compiler can use vector instructions. */
static bool is_printable(const char *text, size_t len)
{
    uint8_t has_other = 0;

    for (size_t i = 0; i < len; i++)
        has_other |= (uint8_t)(text[i] - ' ') > '~' - ' ';
    return !has_other;
}

/* Reads the line at `offset`. Returns false unless it is a valid record. */
static bool parse_record(const Kmw__AuditReadReply *page, size_t offset, struct audit_record *ret)
{
    const char *line = (const char *)page->lines.data + offset;
    const char *newline = memchr(line, '\n', page->lines.len - offset);

    if (!newline)
        return false;

    ret->line = line;
    ret->len = (size_t)(newline + 1 - line);
    return is_printable(line, ret->len - 1) &&
           km_audit_line_parse(line, ret->len, &ret->link, NULL) == KM_OK;
}

/* Returns false if the page's claim about the repeats of its record `i` is impossible. */
static bool read_skipped(const struct audit_stream *stream, const Kmw__AuditReadReply *page,
                         size_t i, struct audit_record *record)
{
    record->skipped = i < page->n_skipped ? page->skipped[i] : 0;
    record->earliest_ms = record->skipped > 0 ? page->skipped_since_ms[i] : record->link.time_ms;

    return record->skipped == 0 || (stream->filter && stream->filter->skips_repeats &&
                                    record->earliest_ms <= record->link.time_ms);
}

/* Returns false unless the page is valid. `ret` has room for KM_AUDIT_PAGE_LINES_MAX records. */
static bool parse_page(const struct audit_stream *stream, const Kmw__Reply *reply,
                       struct audit_record *ret, size_t *ret_n)
{
    if (reply->result_case != KMW__REPLY__RESULT_AUDIT_READ)
        return false;

    const Kmw__AuditReadReply *page = reply->audit_read;
    if (page->first == 0) /* the source has none of these records */
        return true;
    if (page->first < stream->next || page->last < page->first || page->last > stream->end ||
        page->predecessor >= page->first || page->lines.len > KM_AUDIT_PAGE_MAX ||
        page->n_skipped != page->n_skipped_since_ms)
        return false;

    uint64_t last = page->first - 1;
    uint64_t n_left = page->last - last;

    for (size_t offset = 0; offset < page->lines.len; offset += ret[(*ret_n)++].len) {
        struct audit_record *record = &ret[*ret_n];

        if (!parse_record(page, offset, record) || record->link.server != stream->log ||
            record->link.self.sequence <= last || record->link.self.sequence > page->last ||
            !read_skipped(stream, page, *ret_n, record) || record->skipped >= n_left)
            return false;

        last = record->link.self.sequence;
        n_left -= 1 + record->skipped;
    }

    /* Only a filter may leave out records. */
    return stream->filter || n_left == 0;
}

static void drop_page(struct audit_stream *stream)
{
    cluster_free_reply(&stream->page);
    free(stream->records);
    stream->page = NULL;
    stream->records = NULL;
    stream->n_records = 0;
    stream->n_taken = 0;
}

static bool is_seamless(const struct audit_stream *stream)
{
    return stream->page && stream->page->audit_read->first == stream->next;
}

/* Returns the part of `filter` that the source understands. is_selected tests the rest. */
static Kmw__AuditFilter filter_for(const struct audit_source *source, Kmw__AuditFilter filter)
{
    static const Kmw__AuditFilter unset = KMW__AUDIT_FILTER__INIT;

    if (!source->reply->audit_heads->offers_selection) {
        filter.operations = unset.operations;
        filter.roles = unset.roles;
        filter.wants_changes = false;
        filter.skips_repeats = false;
    }

    return filter;
}

/* Makes the source's page the stream's if it begins earlier. */
static void try_source(struct audit_stream *stream, struct audit_source *source)
{
    Kmw__AuditRead body = KMW__AUDIT_READ__INIT;
    Kmw__Request request = km_request_of(&body.base);
    Kmw__AuditFilter filter;

    if (!source || !audit_source_head(source, stream->log) || is_seamless(stream))
        return;

    body.server = stream->log;
    body.from = stream->next;
    body.to = stream->end;
    if (stream->filter) {
        filter = filter_for(source, *stream->filter);
        body.filter = &filter;
    }

    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = audit_source_call(source, &request);
    if (!reply)
        return;

    KM_CLEANUP(km_freep)
    struct audit_record *records = km_calloc(KM_AUDIT_PAGE_LINES_MAX, sizeof(*records));
    size_t n_records = 0;

    if (!parse_page(stream, reply, records, &n_records)) {
        audit_source_fail(source, "it sent invalid records, and may be compromised");
    } else if (reply->audit_read->first != 0 &&
               (!stream->page || reply->audit_read->first < stream->page->audit_read->first)) {
        drop_page(stream);
        stream->page = KM_TAKE(reply);
        stream->records = KM_TAKE(records);
        stream->n_records = n_records;
    }
}

static void try_all_sources(struct audit_stream *stream)
{
    struct audit_cluster *cluster = stream->cluster;
    struct audit_source *owner = audit_log_owner(cluster, stream->log);

    /* Ask the owner last for what precedes a damage record: its files may have been rewritten. */
    bool is_suspect = owner && stream->next < owner->reply->audit_heads->damage_record;

    if (!is_suspect)
        try_source(stream, owner);
    for (size_t i = 0; i < cluster->n_sources; i++)
        if (&cluster->sources[i] != owner)
            try_source(stream, &cluster->sources[i]);
    if (is_suspect)
        try_source(stream, owner);
}

/* --- missing records --- */

/* Reports that no source has the records from stream->next to `last`. Returns true if a server that
 * is down may have them. */
static bool report_gap(struct audit_stream *stream, uint64_t last)
{
    struct audit_cluster *cluster = stream->cluster;
    bool has_owner = audit_log_owner(cluster, stream->log) != NULL;
    bool is_current = audit_log_is_current(cluster, stream->log);

    /* Old records expire, and in the end so does the whole log of a former member. */
    bool may_be_expired = !stream->is_resumed && (stream->page || !is_current);
    bool is_unreachable = audit_cluster_lacks_member(cluster) && !(may_be_expired && has_owner);
    const char *cause = "are missing; run `keymoot audit verify`";

    if (is_unreachable)
        cause = "are missing: no server that answers has them";
    else if (may_be_expired)
        cause = "are no longer stored";

    if (!stream->is_quiet) {
        audit_cluster_add_gap(cluster, "records %" PRIu64 "-%" PRIu64 " of server %" PRIu64 " %s",
                              stream->next, last, stream->log, cause);
        cluster->is_incomplete |= is_unreachable || !may_be_expired;
    }

    return is_unreachable;
}

/* Without the log's own server, only the committed head shows whether the copies are complete. */
static void check_end(struct audit_stream *stream)
{
    uint64_t last = stream->end;

    if (!audit_log_owner(stream->cluster, stream->log))
        last = MAX(last, audit_log_committed(stream->cluster, stream->log));

    if (stream->next <= last)
        report_gap(stream, last);
}

static bool fetch_page(struct audit_stream *stream)
{
    drop_page(stream);
    if (stream->next <= stream->end && stream->only)
        try_source(stream, stream->only);
    else if (stream->next <= stream->end)
        try_all_sources(stream);

    if (!stream->page) {
        check_end(stream);
        return false;
    }

    const Kmw__AuditReadReply *page = stream->page->audit_read;
    if (page->predecessor >= stream->next && report_gap(stream, page->predecessor) &&
        stream->waits_for_servers)
        return false;

    stream->next = page->last + 1;
    stream->is_resumed = true;
    return true;
}

/* --- streams --- */

struct audit_stream audit_stream_of(struct audit_cluster *cluster, uint64_t log)
{
    return (struct audit_stream){.cluster = cluster,
                                 .log = log,
                                 .next = 1,
                                 .end = audit_log_end(cluster, log),
                                 .verdicts.value_size = sizeof(enum verdict)};
}

/* Tests the conditions that an older server is not sent. */
static bool is_selected(struct audit_stream *stream, const struct audit_record *record)
{
    Kmw__AuditFilter conditions = KMW__AUDIT_FILTER__INIT;

    if (stream->filter) {
        conditions.operations = stream->filter->operations;
        conditions.roles = stream->filter->roles;
        conditions.wants_changes = stream->filter->wants_changes;
    }
    if (!km_audit_filter_has_conditions(&conditions))
        return true;

    enum verdict *verdict = km_audit_repeats_find(&stream->verdicts, record->line, record->len);

    km_check_allocation(verdict != NULL);
    if (*verdict == UNKNOWN)
        *verdict =
            km_audit_filter_selects(&conditions, record->line, record->len) ? SELECTED : REJECTED;
    return *verdict == SELECTED;
}

bool audit_stream_next(struct audit_stream *stream)
{
    stream->record.line = NULL;

    while (!stream->is_done) {
        if (stream->n_taken == stream->n_records) {
            stream->is_done = !fetch_page(stream);
            continue;
        }

        const struct audit_record *record = &stream->records[stream->n_taken++];
        if (is_selected(stream, record)) {
            stream->record = *record;
            return true;
        }
    }

    return false;
}

void audit_stream_fini(struct audit_stream *stream)
{
    drop_page(stream);
    km_audit_repeats_fini(&stream->verdicts);
}

struct audit_merge audit_merge_of(struct audit_cluster *cluster, Kmw__AuditFilter *filter)
{
    struct audit_merge merge = {.n = cluster->n_logs};

    merge.streams = km_calloc(merge.n + 1, sizeof(*merge.streams));

    for (size_t i = 0; i < merge.n; i++) {
        merge.streams[i] = audit_stream_of(cluster, cluster->logs[i]);
        merge.streams[i].filter = filter;
    }

    return merge;
}

struct audit_merge audit_merge_quietly(struct audit_cluster *cluster, Kmw__AuditFilter *filter)
{
    struct audit_merge merge = audit_merge_of(cluster, filter);

    for (size_t i = 0; i < merge.n; i++)
        merge.streams[i].is_quiet = true;
    return merge;
}

const struct audit_record *audit_merge_next(struct audit_merge *merge)
{
    struct audit_stream *earliest = NULL;

    for (size_t i = 0; i < merge->n; i++) {
        struct audit_stream *stream = &merge->streams[i];

        if ((stream == merge->current || !stream->record.line) && !audit_stream_next(stream))
            continue;
        if (!earliest || stream->record.link.time_ms < earliest->record.link.time_ms)
            earliest = stream;
    }

    merge->current = earliest;
    return earliest ? &earliest->record : NULL;
}

void audit_merge_fini(struct audit_merge *merge)
{
    for (size_t i = 0; i < merge->n; i++)
        audit_stream_fini(&merge->streams[i]);
    free(merge->streams);
}
