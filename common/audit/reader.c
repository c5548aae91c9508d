/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads an audit log across its segments. The writer never appends to a segment once a later one
 * exists, and an open file stays readable when it is compressed or dropped.
 */
#include "common/audit/reader.h"

#include "common/audit/segment.h"
#include "common/util/try.h"

#include <stdio.h>
#include <stdlib.h>

struct km_audit_reader {
    char dir[PATH_MAX];
    uint64_t from;      /* records before it are skipped; 0 once it has been reached */
    uint64_t position;  /* the last record that was read; a damaged line counts as the next one */
    uint64_t *segments; /* the directory, when it was last listed */
    size_t n_segments;
    uint64_t current;                  /* the segment that was opened last, or 0 */
    struct km_segment_reader *segment; /* NULL: `current` has been read */
};

static enum km_err list_segments(struct km_audit_reader *reader, struct km_error *error)
{
    free(reader->segments);
    reader->segments = NULL;
    reader->n_segments = 0;
    return km_segment_list(reader->dir, &reader->segments, &reader->n_segments, error);
}

static bool has_later_segment(const struct km_audit_reader *reader)
{
    return reader->n_segments > 0 && reader->segments[reader->n_segments - 1] > reader->current;
}

/* Opens the next segment that can hold a wanted record, unless that was dropped meanwhile. */
static enum km_err open_later_segment(struct km_audit_reader *reader, struct km_error *error)
{
    size_t i = 0;

    while (reader->segments[i] <= reader->current ||
           (i + 1 < reader->n_segments && reader->segments[i + 1] <= reader->from))
        i++;

    reader->current = reader->segments[i];
    reader->position = reader->current - 1;

    enum km_err err =
        km_segment_open(reader->dir, reader->current, reader->from, &reader->segment, error);
    return err == KM_ERR_NOT_FOUND ? KM_OK : err;
}

static enum km_err next_line(struct km_audit_reader *reader, struct km_audit_record *ret,
                             struct km_error *error)
{
    for (;;) {
        bool is_closed = has_later_segment(reader);
        enum km_err err = KM_ERR_NOT_FOUND;

        if (reader->segment)
            err = km_segment_next(reader->segment, is_closed, ret, error);
        if (err == KM_OK)
            return KM_OK;

        if (is_closed || err != KM_ERR_NOT_FOUND) {
            km_segment_close(reader->segment);
            reader->segment = NULL;
        }
        if (err != KM_ERR_NOT_FOUND)
            return err;

        if (is_closed) {
            KM_TRY(open_later_segment(reader, error));
            continue;
        }

        /* If the list shows a new segment, the current one is read to its end once more. */
        KM_TRY(list_segments(reader, error));
        if (!has_later_segment(reader))
            return km_fail(error, KM_ERR_NOT_FOUND, "the log ends here");
    }
}

enum km_err km_audit_reader_next(struct km_audit_reader *reader, struct km_audit_record *ret,
                                 struct km_error *error)
{
    for (;;) {
        KM_TRY(next_line(reader, ret, error));

        reader->position = ret->sequence != 0 ? ret->sequence : reader->position + 1;
        if (reader->position >= reader->from) {
            reader->from = 0;
            return KM_OK;
        }
    }
}

enum km_err km_audit_reader_open(const char *dir, uint64_t from, struct km_audit_reader **ret,
                                 struct km_error *error)
{
    KM_CLEANUP(km_audit_reader_closep) struct km_audit_reader *reader = calloc(1, sizeof(*reader));

    if (!reader)
        return km_fail(error, KM_ERR_NOMEM, "cannot read %s: out of memory", dir);

    snprintf(reader->dir, sizeof(reader->dir), "%s", dir);
    reader->from = from;
    KM_TRY(list_segments(reader, error));

    *ret = KM_TAKE(reader);
    return KM_OK;
}

void km_audit_reader_skip_segment(struct km_audit_reader *reader)
{
    km_segment_close(reader->segment);
    reader->segment = NULL;
}

uint64_t km_audit_reader_segment(const struct km_audit_reader *reader)
{
    return reader->current;
}

uint64_t km_audit_reader_segment_after(const struct km_audit_reader *reader, uint64_t first)
{
    for (size_t i = 0; i < reader->n_segments; i++)
        if (reader->segments[i] > first)
            return reader->segments[i];
    return 0;
}

void km_audit_reader_close(struct km_audit_reader *reader)
{
    if (!reader)
        return;

    km_segment_close(reader->segment);
    free(reader->segments);
    free(reader);
}

uint64_t km_audit_find_time(const char *dir, uint64_t utc_ms)
{
    /* A record gets its time before its place in the log, so neighbors can be out of order. */
    const uint64_t margin_ms = 60000;
    KM_CLEANUP(km_freep) uint64_t *segments = NULL;
    uint64_t found = 0;
    size_t low = 0;
    size_t high = 0;

    if (utc_ms <= margin_ms || km_segment_list(dir, &segments, &high, NULL) != KM_OK)
        return 0;

    while (low < high) {
        size_t middle = low + (high - low) / 2;
        struct km_audit_link link;

        if (km_segment_first_link(dir, segments[middle], &link) &&
            link.time_ms < utc_ms - margin_ms) {
            found = segments[middle];
            low = middle + 1;
        } else {
            high = middle;
        }
    }

    return found;
}
