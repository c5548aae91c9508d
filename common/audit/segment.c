/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists and reads the segments of an audit log: files that are named after their first record. Most
 * lines of a compressed segment lack their hashes, which the reader computes again. Any thread.
 */
#include "common/audit/segment.h"

#include "common/util/array.h"
#include "common/util/try.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>
#include <zstd.h>

#define NAME_DIGITS 20
#define BUFFER_LEN (2 * KM_AUDIT_LINE_MAX)
#define WINDOW_LOG_MAX 24 /* bounds the memory that a forged file can demand */

struct km_segment_reader {
    char path[PATH_MAX];
    int fd;       /* -1: all of the segment is in `input` */
    off_t offset; /* of the next read */

    char text[BUFFER_LEN];
    size_t start; /* of the next line in `text` */
    size_t end;
    char line[KM_AUDIT_LINE_MAX + 1];

    /* For a compressed segment: */
    ZSTD_DCtx *zstd;
    ZSTD_inBuffer input;
    char compressed[BUFFER_LEN];
    bool is_frame_complete;
    struct km_audit_chain chain;
    struct km_audit_link link; /* of `line` */
    uint64_t first_expanded;   /* the hashes of earlier records are not computed */
};

char *km_segment_path(const char *dir, uint64_t first, const char *suffix, char ret[PATH_MAX])
{
    snprintf(ret, PATH_MAX, "%.4000s/%0*" PRIu64 "%.40s", dir, NAME_DIGITS, first, suffix);
    return ret;
}

/* --- listing --- */

/* Returns 0 unless `name` is that of a segment. Two leading zeros rule out an overflow. */
static uint64_t parse_name(const char *name)
{
    if (strspn(name, "0123456789") != NAME_DIGITS || strncmp(name, "00", 2) != 0)
        return 0;

    const char *suffix = name + NAME_DIGITS;
    if (strcmp(suffix, KM_SEGMENT_PLAIN) != 0 && strcmp(suffix, KM_SEGMENT_COMPRESSED) != 0)
        return 0;

    return strtoull(name, NULL, 10);
}

static bool add_entries(DIR *stream, uint64_t **list, size_t *n)
{
    for (const struct dirent *entry; (entry = readdir(stream));) {
        uint64_t first = parse_name(entry->d_name);
        if (first == 0)
            continue;

        uint64_t *longer = reallocarray(*list, roundup(*n + 1, 256), sizeof(**list));
        if (!longer)
            return false;

        *list = longer;
        longer[(*n)++] = first;
    }

    return true;
}

enum km_err km_segment_list(const char *dir, uint64_t **ret, size_t *ret_n, struct km_error *error)
{
    KM_CLEANUP(km_freep) uint64_t *list = NULL;
    size_t n = 0;
    DIR *stream = opendir(dir);

    if (!stream)
        return km_fail(error, errno == ENOENT ? KM_ERR_NOT_FOUND : KM_ERR_IO, "cannot list %s: %s",
                       dir, strerror(errno));

    /* Read twice, because one pass can miss both names of a segment that is being compressed. */
    bool is_ok = add_entries(stream, &list, &n);
    rewinddir(stream);
    is_ok = is_ok && add_entries(stream, &list, &n);
    closedir(stream);
    if (!is_ok)
        return km_fail(error, KM_ERR_NOMEM, "cannot list %s: out of memory", dir);

    if (n > 0)
        qsort(list, n, sizeof(*list), km_compare_u64);

    *ret_n = 0;
    for (size_t i = 0; i < n; i++)
        if (i == 0 || list[i] != list[i - 1])
            list[(*ret_n)++] = list[i];

    *ret = KM_TAKE(list);
    return KM_OK;
}

/* --- reading --- */

/* Moves to a line of a plain segment that is shortly before record `from`, by bisection. */
static void seek_before(struct km_segment_reader *reader, uint64_t from)
{
    off_t high = lseek(reader->fd, 0, SEEK_END);

    while (high - reader->offset > BUFFER_LEN) {
        off_t middle = reader->offset + (high - reader->offset) / 2;
        ssize_t len = pread(reader->fd, reader->text, BUFFER_LEN, middle);
        const char *newline = len > 0 ? memchr(reader->text, '\n', (size_t)len) : NULL;
        ssize_t skip = newline ? newline + 1 - reader->text : 0;
        uint64_t sequence = newline ? km_audit_line_sequence(newline + 1, (size_t)(len - skip)) : 0;

        if (sequence != 0 && sequence < from)
            reader->offset = middle + skip;
        else
            high = middle;
    }
}

static struct km_segment_reader *new_reader(void)
{
    struct km_segment_reader *reader = calloc(1, sizeof(*reader));

    if (reader)
        reader->fd = -1;
    return reader;
}

/* Returns false if memory runs out. */
static bool begin_decompression(struct km_segment_reader *reader)
{
    reader->zstd = ZSTD_createDCtx();
    if (reader->zstd)
        ZSTD_DCtx_setParameter(reader->zstd, ZSTD_d_windowLogMax, WINDOW_LOG_MAX);
    return reader->zstd != NULL;
}

enum km_err km_segment_open(const char *dir, uint64_t first, uint64_t from,
                            struct km_segment_reader **ret, struct km_error *error)
{
    const int flags = O_RDONLY | O_CLOEXEC | O_NONBLOCK;
    KM_CLEANUP(km_segment_closep) struct km_segment_reader *reader = new_reader();

    if (!reader)
        return km_fail(error, KM_ERR_NOMEM, "cannot read %s: out of memory", dir);

    /* In this order, because the plain file is removed after the compressed one exists. */
    reader->fd = open(km_segment_path(dir, first, KM_SEGMENT_PLAIN, reader->path), flags);
    bool is_compressed = reader->fd < 0 && errno == ENOENT;
    if (is_compressed)
        reader->fd = open(km_segment_path(dir, first, KM_SEGMENT_COMPRESSED, reader->path), flags);

    if (reader->fd < 0)
        return km_fail(error, errno == ENOENT ? KM_ERR_NOT_FOUND : KM_ERR_IO, "cannot open %s: %s",
                       reader->path, strerror(errno));
    if (is_compressed && !begin_decompression(reader))
        return km_fail(error, KM_ERR_NOMEM, "cannot read %s: out of memory", dir);

    reader->first_expanded = from - from % KM_SEGMENT_FULL_LINE_PERIOD;
    if (!is_compressed && from > first)
        seek_before(reader, from);

    *ret = KM_TAKE(reader);
    return KM_OK;
}

enum km_err km_segment_open_packed(const void *data, size_t len, struct km_segment_reader **ret,
                                   struct km_error *error)
{
    KM_CLEANUP(km_segment_closep) struct km_segment_reader *reader = new_reader();

    if (!reader || !begin_decompression(reader))
        return km_fail(error, KM_ERR_NOMEM, "cannot read the segment: out of memory");

    strcpy(reader->path, "the segment");
    reader->input = (ZSTD_inBuffer){data, len, 0};
    *ret = KM_TAKE(reader);
    return KM_OK;
}

void km_segment_close(struct km_segment_reader *reader)
{
    if (!reader)
        return;

    if (reader->fd >= 0)
        close(reader->fd);
    ZSTD_freeDCtx(reader->zstd);
    free(reader);
}

/* Returns the number of bytes read, or -1. */
static ssize_t read_file(struct km_segment_reader *reader, char *to, size_t len,
                         struct km_error *error)
{
    ssize_t n = reader->fd >= 0 ? pread(reader->fd, to, len, reader->offset) : 0;

    if (n < 0)
        km_error_set(error, "cannot read %s: %s", reader->path, strerror(errno));
    else
        reader->offset += n;
    return n;
}

/* Returns the number of bytes produced, which is 0 only at the end, or -1. */
static ssize_t decompress(struct km_segment_reader *reader, char *to, size_t len,
                          struct km_error *error)
{
    ZSTD_outBuffer output = {to, len, 0};

    while (output.pos == 0) {
        if (reader->input.pos == reader->input.size) {
            ssize_t n = read_file(reader, reader->compressed, sizeof(reader->compressed), error);
            if (n < 0 || (n == 0 && reader->is_frame_complete))
                return n;

            reader->input = (ZSTD_inBuffer){reader->compressed, (size_t)n, 0};
        }

        size_t rest = ZSTD_decompressStream(reader->zstd, &output, &reader->input);
        if (ZSTD_isError(rest) || (output.pos == 0 && reader->input.size == 0)) {
            km_error_set(error, "cannot decompress %s: %s", reader->path,
                         ZSTD_isError(rest) ? ZSTD_getErrorName(rest) : "the file is truncated");
            return -1;
        }

        reader->is_frame_complete = rest == 0;
    }

    return (ssize_t)output.pos;
}

/* Appends to `text`. Returns the number of new bytes, or -1. */
static ssize_t fill(struct km_segment_reader *reader, struct km_error *error)
{
    memmove(reader->text, reader->text + reader->start, reader->end - reader->start);
    reader->end -= reader->start;
    reader->start = 0;

    char *to = reader->text + reader->end;
    size_t room = sizeof(reader->text) - reader->end;
    ssize_t n =
        reader->zstd ? decompress(reader, to, room, error) : read_file(reader, to, room, error);

    if (n > 0)
        reader->end += (size_t)n;
    return n;
}

/* Finds the length of the line at `start`. An overlong line is split. */
static enum km_err find_line(struct km_segment_reader *reader, bool is_closed, size_t *ret_len,
                             struct km_error *error)
{
    for (;;) {
        const char *line = reader->text + reader->start;
        size_t len = MIN(reader->end - reader->start, KM_AUDIT_LINE_MAX);
        const char *newline = memchr(line, '\n', len);

        *ret_len = newline ? (size_t)(newline + 1 - line) : len;
        if (newline || len == KM_AUDIT_LINE_MAX)
            return KM_OK;

        ssize_t n = fill(reader, error);
        if (n < 0)
            return KM_ERR_CORRUPT;
        if (n == 0)
            return len > 0 && (is_closed || reader->zstd) ? KM_OK : KM_ERR_NOT_FOUND;
    }
}

enum km_err km_segment_next(struct km_segment_reader *reader, bool is_closed,
                            struct km_audit_record *ret, struct km_error *error)
{
    struct km_audit_link *link = &reader->link;
    size_t stored_len;
    enum km_err err = find_line(reader, is_closed, &stored_len, error);

    /* The writer may remove an incomplete line, so the next call reads it again. */
    if (err == KM_ERR_NOT_FOUND) {
        reader->offset -= (off_t)(reader->end - reader->start);
        reader->end = reader->start;
    }
    if (err)
        return err;

    const char *stored = reader->text + reader->start;
    uint64_t sequence = km_audit_line_sequence(stored, stored_len);
    bool is_expanded = reader->zstd && sequence >= reader->first_expanded;
    size_t len = 0;

    reader->start += stored_len;
    link->previous = reader->chain;
    if (is_expanded)
        len = km_audit_line_expand(stored, stored_len, &reader->chain, reader->line);

    link->self = reader->chain;
    bool is_shortened = len > 0;
    bool has_link = is_shortened && km_audit_line_read_stamp(reader->line, len, link);

    /* Return any other line as it is stored. A full record gives the hash for the next lines. */
    if (!is_shortened) {
        len = stored_len;
        memcpy(reader->line, stored, len);
        has_link = is_expanded && km_audit_line_parse(stored, len, link, NULL) == KM_OK;
        if (has_link)
            reader->chain = link->self;
    }

    reader->line[len] = '\0';
    *ret =
        (struct km_audit_record){reader->line, len, sequence, has_link ? link : NULL, is_shortened};
    return KM_OK;
}

bool km_segment_first_link(const char *dir, uint64_t first, struct km_audit_link *ret)
{
    KM_CLEANUP(km_segment_closep) struct km_segment_reader *reader = NULL;
    struct km_audit_record record;

    return km_segment_open(dir, first, 0, &reader, NULL) == KM_OK &&
           km_segment_next(reader, true /* is_closed */, &record, NULL) == KM_OK &&
           km_audit_line_parse(record.line, record.len, ret, NULL) == KM_OK;
}
