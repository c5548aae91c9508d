/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads pages. A record's hash is verified whether or not the filter selects it, so that editing a
 * record does not hide it from a search: it leaves a gap.
 *
 * Verifying is most of the cost, and one search reads the log several times. So the first read of a
 * closed segment makes its digest, which is the whole segment as a page that skips repeats. Later
 * reads take their lines from the cached digest, unless they need a record that it leaves out. A
 * second thread makes the digest of the next segment meanwhile.
 */
#include "config.h"

#include "common/audit/page.h"

#include "common/audit/cache.h"
#include "common/audit/fields.h"
#include "common/audit/reader.h"
#include "common/audit/repeats.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/try.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define PAGE_MS 500
#define NO_END INT64_MAX

/* A record gets its time before its place in the log, so neighbors can be out of order. */
#define DISORDER_MS 60000

/* A Bloom filter of requests' ids, which are random. For a full segment, it takes about one id in a
 * hundred for a member. */
#define REQUEST_BITS (512 * 1024)
struct request_set {
    uint8_t bits[REQUEST_BITS / 8];
};

/* A line of a page, which stands for itself and for `skipped` repeats that are not later. */
struct line {
    size_t offset;
    size_t len;
    uint64_t sequence;
    uint64_t time_ms;
    uint64_t skipped;
    uint64_t earliest_ms; /* of all these */
};

/* What holds for a record and all its repeats. */
struct kind {
    bool is_known;
    bool is_selected;
    bool may_be_skipped;
    size_t n_lines;   /* in the page */
    size_t last_line; /* the index of the latest of them */
};

/* The making of one segment's digest. */
struct digest_task {
    const char *dir;
    struct km_audit_cache_key key;
    struct digest *digest; /* the result, or NULL */
};

/* The reading of one page. */
struct scan {
    const char *dir;
    const Kmw__AuditRead *request;
    const Kmw__AuditFilter *filter;
    int64_t end_ms;
    bool uses_digests;

    struct km_audit_reader *reader;
    bool is_paused; /* the page is complete, and the reader is at the start of the next one */
    struct km_audit_repeats kinds;
    struct km_audit_chain chain; /* page->last */
    struct digest_task ahead;    /* of a later segment; the cache may have no room for it */

    struct km_audit_page *page;
    struct line *lines; /* only if the filter skips repeats */
    size_t n_lines;
    struct request_set *requests; /* only for a digest: those of all its records */
};

struct digest {
    bool is_whole; /* otherwise it has no lines: the segment is damaged, or has too few repeats */
    struct km_audit_chain end;
    struct request_set requests;
    size_t n_lines;
    struct line lines[]; /* followed by their text */
};

static enum km_err scan_log(struct scan *scan, struct km_error *error);

static void scan_fini(struct scan *scan)
{
    km_audit_reader_close(scan->reader);
    km_audit_repeats_fini(&scan->kinds);
    free(scan->lines);
    free(scan->requests);
    free(scan->ahead.digest);
}

/* --- the lines of a page --- */

/* Returns `spare`, which is zeroed, if the record is not compared with others. */
static struct kind *kind_of(struct scan *scan, const char *text, size_t len, struct kind *spare)
{
    static const char success[] = ",\"rv\":0,";
    const Kmw__AuditFilter *filter = scan->filter;
    struct kind *kind = NULL;

    /* Repeats differ in their request. */
    if (scan->request->filter && filter->request[0] == '\0')
        kind = km_audit_repeats_find(&scan->kinds, text, len);
    if (!kind)
        kind = spare;
    if (kind->is_known)
        return kind;

    /* A refusal does not say which version of a key it concerns. That follows from its place among
     * the other records, so each one is kept. */
    kind->is_known = true;
    kind->is_selected = km_audit_filter_selects(filter, text, len);
    kind->may_be_skipped =
        kind->is_selected && filter->skips_repeats && memmem(text, len, success, strlen(success));
    return kind;
}

/* Makes `last` stand for the later of it and `line`, and for all their repeats. */
static void join_lines(struct scan *scan, struct line *last, const char *text,
                       const struct line *line)
{
    last->skipped += 1 + line->skipped;
    last->earliest_ms = MIN(last->earliest_ms, line->earliest_ms);
    if (line->time_ms < last->time_ms)
        return;

    last->sequence = line->sequence;
    last->time_ms = line->time_ms;
    memcpy(scan->page->lines + last->offset, text, line->len);
}

/* Ignores line.offset. */
static void add_line(struct scan *scan, const char *text, struct line line)
{
    struct km_audit_page *page = scan->page;
    struct kind *kind = kind_of(scan, text, line.len, &(struct kind){0});

    if (!kind->is_selected)
        return;

    /* The length changes when the sequence number gets another digit. */
    if (kind->may_be_skipped && kind->n_lines > 1 && scan->lines[kind->last_line].len == line.len) {
        join_lines(scan, &scan->lines[kind->last_line], text, &line);
        return;
    }

    line.offset = page->len;
    memcpy(page->lines + page->len, text, line.len);
    page->len += line.len;

    kind->n_lines++;
    kind->last_line = scan->n_lines;
    if (scan->lines)
        scan->lines[scan->n_lines++] = line;
}

static int compare_lines(const void *a, const void *b)
{
    return km_compare_u64(&((const struct line *)a)->sequence, &((const struct line *)b)->sequence);
}

/* Copies the text of the lines to `ret` in the order of the log, which join_lines has upset. */
static void sort_lines(struct scan *scan, char *ret)
{
    size_t offset = 0;

    qsort(scan->lines, scan->n_lines, sizeof(*scan->lines), compare_lines);
    for (struct line *line = scan->lines; line < scan->lines + scan->n_lines; line++) {
        memcpy(ret + offset, scan->page->lines + line->offset, line->len);
        line->offset = offset;
        offset += line->len;
    }
}

static bool is_in_period(const Kmw__AuditFilter *filter, uint64_t time_ms)
{
    return time_ms >= filter->since_ms && (filter->until_ms == 0 || time_ms < filter->until_ms);
}

/* --- digests --- */

/* Finds the two bits of a request. Returns false unless `digits` begins with an id. */
static bool bits_of(const char *digits, uint32_t ret[2])
{
    if (!digits || !km_hex_decode(digits, (uint8_t *)ret, 2 * sizeof(*ret)))
        return false;

    ret[0] %= REQUEST_BITS;
    ret[1] %= REQUEST_BITS;
    return true;
}

static void add_request(struct request_set *set, const char *digits)
{
    uint32_t bits[2];

    if (bits_of(digits, bits)) {
        setbit(set->bits, bits[0]);
        setbit(set->bits, bits[1]);
    }
}

static bool may_have_request(const struct request_set *set, const char *digits)
{
    uint32_t bits[2];

    return !bits_of(digits, bits) || (isset(set->bits, bits[0]) && isset(set->bits, bits[1]));
}

/* Returns NULL if the segment cannot be read now. The caller frees the result. */
static struct digest *make_digest(const char *dir, const struct km_audit_cache_key *key)
{
    Kmw__AuditFilter filter = KMW__AUDIT_FILTER__INIT;
    Kmw__AuditRead request = KMW__AUDIT_READ__INIT;
    KM_CLEANUP(km_freep) char *text = malloc(KM_AUDIT_PAGE_MAX);
    struct km_audit_page page = {.lines = text};
    KM_CLEANUP(scan_fini)
    struct scan scan = {
        .dir = dir, .request = &request, .filter = &filter, .end_ms = NO_END, .page = &page};

    filter.skips_repeats = true;
    request.server = key->server;
    request.from = key->first;
    request.to = key->last;
    request.filter = &filter;
    scan.requests = calloc(1, sizeof(*scan.requests));
    if (!text || !scan.requests || scan_log(&scan, NULL) != KM_OK)
        return NULL;

    bool is_whole = page.first == key->first && page.last == key->last;
    size_t lines_size = scan.n_lines * sizeof(*scan.lines);
    size_t size = sizeof(struct digest) + (is_whole ? lines_size + page.len : 0);
    struct digest *digest = calloc(1, size);

    if (digest && is_whole) {
        digest->is_whole = true;
        digest->end = scan.chain;
        digest->n_lines = scan.n_lines;
        digest->requests = *scan.requests;
        sort_lines(&scan, (char *)&digest->lines[scan.n_lines]);
        memcpy(digest->lines, scan.lines, lines_size);
    }

    if (digest)
        km_audit_cache_put(key, digest, size);
    return digest;
}

static void *run_task(void *arg)
{
    struct digest_task *task = arg;

    task->digest = km_audit_cache_get(&task->key);
    if (!task->digest)
        task->digest = make_digest(task->dir, &task->key);
    return NULL;
}

/* Returns false unless the segment `first` is closed, and all of it is requested. */
static bool prepare_task(const struct scan *scan, uint64_t first, struct digest_task *ret)
{
    uint64_t next = km_audit_reader_segment_after(scan->reader, first);

    *ret = (struct digest_task){
        .dir = scan->dir,
        .key = {.server = scan->request->server, .first = first, .last = next - 1}};
    return next != 0 && ret->key.last <= scan->request->to &&
           km_audit_cache_identify(scan->dir, &ret->key);
}

/* Returns NULL unless the record `sequence` begins a closed segment, all of which is requested. The
 * caller frees the result. */
static struct digest *find_digest(struct scan *scan, uint64_t sequence)
{
    struct digest_task task;
    pthread_t thread;

    if (!scan->uses_digests || sequence != km_audit_reader_segment(scan->reader))
        return NULL;
    if (scan->ahead.digest && scan->ahead.key.first == sequence)
        return KM_TAKE(scan->ahead.digest);
    if (!prepare_task(scan, sequence, &task))
        return NULL;

    struct digest *digest = km_audit_cache_get(&task.key);
    if (digest)
        return digest;

    free(KM_TAKE(scan->ahead.digest));
    bool has_thread = prepare_task(scan, task.key.last + 1, &scan->ahead) &&
                      pthread_create(&thread, NULL, run_task, &scan->ahead) == 0;

    digest = make_digest(scan->dir, &task.key);
    if (has_thread)
        pthread_join(thread, NULL);
    return digest;
}

static const char *text_of(const struct digest *digest, const struct line *line)
{
    return (const char *)&digest->lines[digest->n_lines] + line->offset;
}

/* Returns false if the filter needs a record that the digest leaves out. Otherwise `ret_len` is the
 * most that the digest adds to the page. */
static bool suffices(struct scan *scan, const struct digest *digest, size_t *ret_len)
{
    const Kmw__AuditFilter *filter = scan->filter;

    *ret_len = 0;
    if (filter->request[0] != '\0' && may_have_request(&digest->requests, filter->request))
        return false;

    for (const struct line *line = digest->lines; line < digest->lines + digest->n_lines; line++) {
        bool is_outside = line->time_ms < filter->since_ms ||
                          (filter->until_ms != 0 && line->earliest_ms >= filter->until_ms);

        if (is_outside ||
            !kind_of(scan, text_of(digest, line), line->len, &(struct kind){0})->is_selected)
            continue;

        if (!is_in_period(filter, line->earliest_ms) || !is_in_period(filter, line->time_ms) ||
            (line->skipped > 0 && !filter->skips_repeats))
            return false;
        *ret_len += line->len;
    }

    return digest->is_whole;
}

static void add_digest(struct scan *scan, const struct digest *digest)
{
    for (const struct line *line = digest->lines; line < digest->lines + digest->n_lines; line++)
        if (is_in_period(scan->filter, line->time_ms))
            add_line(scan, text_of(digest, line), *line);

    scan->chain = digest->end;
    km_audit_reader_skip_segment(scan->reader);
}

/* --- reading --- */

/* Returns the next valid record that is not before `from`. */
static enum km_err next_record(struct scan *scan, uint64_t from, struct km_audit_record *ret,
                               struct km_audit_link *ret_link, struct km_error *error)
{
    for (;;) {
        enum km_err err = km_audit_reader_next(scan->reader, ret, error);
        if (err == KM_ERR_CORRUPT)
            continue;
        if (err)
            return err;

        if (ret->link)
            *ret_link = *ret->link;
        else if (km_audit_line_parse(ret->line, ret->len, ret_link, NULL) != KM_OK)
            continue;

        if (ret_link->server == scan->request->server && ret_link->self.sequence >= from)
            return KM_OK;
    }
}

/* Adds a record, or the whole segment that it begins. Returns false if the page has no room. */
static bool advance(struct scan *scan, const struct km_audit_record *record,
                    const struct km_audit_link *link)
{
    KM_CLEANUP(km_freep) struct digest *digest = find_digest(scan, link->self.sequence);
    size_t len;

    if (digest && suffices(scan, digest, &len)) {
        if (scan->page->len + len > KM_AUDIT_PAGE_MAX)
            return false;

        add_digest(scan, digest);
        return true;
    }

    if (scan->requests)
        add_request(scan->requests, km_audit_find_request(record->line, record->len));
    if (is_in_period(scan->filter, link->time_ms))
        add_line(scan, record->line,
                 (struct line){.len = record->len,
                               .sequence = link->self.sequence,
                               .time_ms = link->time_ms,
                               .earliest_ms = link->time_ms});

    scan->chain = link->self;
    return true;
}

static enum km_err fill_page(struct scan *scan, struct km_error *error)
{
    const Kmw__AuditRead *request = scan->request;
    const Kmw__AuditFilter *filter = scan->filter;
    struct km_audit_page *page = scan->page;
    struct km_audit_record record;
    struct km_audit_link link;

    enum km_err err = next_record(scan, request->from, &record, &link, error);
    if (err || link.self.sequence > request->to)
        return err;

    /* If this record is older than the filter allows, so are all earlier ones. The client need not
     * be told that they are absent. */
    page->first =
        link.time_ms + DISORDER_MS < filter->since_ms ? request->from : link.self.sequence;
    page->previous = link.previous;
    page->predecessor = km_audit_predecessor(record.line, record.len);

    do {
        if (filter->until_ms != 0 && link.time_ms > filter->until_ms + DISORDER_MS) {
            page->last = request->to;
            return KM_OK;
        }

        if (!advance(scan, &record, &link))
            return KM_OK;

        page->last = scan->chain.sequence;
        if (page->last == request->to)
            return KM_OK;

        scan->is_paused = page->len > KM_AUDIT_PAGE_MAX - KM_AUDIT_LINE_MAX ||
                          (scan->end_ms != NO_END && km_now_ms() >= scan->end_ms);
        if (scan->is_paused)
            return KM_OK;

        err = next_record(scan, page->last + 1, &record, &link, error);
    } while (!err && km_audit_chain_equal(&link.previous, &scan->chain));

    return err;
}

static enum km_err fail_memory(const char *dir, struct km_error *error)
{
    return km_fail(error, KM_ERR_NOMEM, "cannot read %s: out of memory", dir);
}

static enum km_err scan_log(struct scan *scan, struct km_error *error)
{
    uint64_t start = km_audit_find_time(scan->dir, scan->filter->since_ms);

    if (start < scan->request->from || start > scan->request->to)
        start = scan->request->from;

    scan->kinds.value_size = sizeof(struct kind);
    if (scan->filter->skips_repeats &&
        !(scan->lines = reallocarray(NULL, KM_AUDIT_PAGE_LINES_MAX, sizeof(*scan->lines))))
        return fail_memory(scan->dir, error);

    enum km_err err = KM_OK;
    if (!scan->reader)
        err = km_audit_reader_open(scan->dir, start, &scan->reader, error);
    if (!err)
        err = fill_page(scan, error);
    return err == KM_ERR_NOT_FOUND ? KM_OK : err;
}

static enum km_err put_skipped(struct scan *scan, struct km_error *error)
{
    struct km_audit_page *page = scan->page;
    KM_CLEANUP(km_freep) char *sorted = malloc(page->len);

    if (!sorted)
        return fail_memory(scan->dir, error);

    sort_lines(scan, sorted);
    memcpy(page->lines, sorted, page->len);

    page->n_skipped = scan->n_lines;
    for (size_t i = 0; i < scan->n_lines; i++) {
        page->skipped[i] = scan->lines[i].skipped;
        page->skipped_since_ms[i] = scan->lines[i].skipped > 0 ? scan->lines[i].earliest_ms : 0;
    }

    return KM_OK;
}

enum km_err km_audit_page_read(const char *dir, const Kmw__AuditRead *request,
                               struct km_audit_page *page, struct km_error *error)
{
    static const Kmw__AuditFilter everything = KMW__AUDIT_FILTER__INIT;
    const Kmw__AuditFilter *filter = request->filter ? request->filter : &everything;
    KM_CLEANUP(scan_fini)
    struct scan scan = {.dir = dir,
                        .request = request,
                        .filter = filter,
                        .end_ms = km_now_ms() + PAGE_MS,
                        .page = page};

    scan.uses_digests = filter->skips_repeats || km_audit_filter_has_conditions(filter);
    *page = (struct km_audit_page){
        .lines = page->lines, .skipped = page->skipped, .skipped_since_ms = page->skipped_since_ms};

    scan.reader = km_audit_cache_take_reader(dir, request->from, request->to);
    KM_TRY(scan_log(&scan, error));
    if (scan.is_paused)
        km_audit_cache_put_reader(dir, page->last + 1, request->to, KM_TAKE(scan.reader));

    return scan.n_lines > 0 ? put_skipped(&scan, error) : KM_OK;
}
