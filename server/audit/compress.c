/* SPDX-License-Identifier: Apache-2.0
 *
 * Makes compressed segments: the file of a closed segment, or a packed one for another server.
 * Hashes do not compress, so a line loses its `prev` and `hash` where the reader can compute them:
 * between two lines to which it is chained. Damaged lines and their neighbors are kept as they are.
 * After a crash at any point, one complete file of the segment exists. One thread at a time may
 * compress the files of a directory.
 */
#include "common/audit/segment.h"

#include "common/util/file.h"
#include "common/util/try.h"
#include "server/audit/audit_private.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>
#include <zstd.h>

/* The fastest level finds the repeats of a line in half the time of the default. With this window
 * and table, it does as well also when thousands of keys are used in turn. */
#define COMPRESSION_LEVEL 1
#define WINDOW_LOG 21
#define HASH_LOG 15

/* More than the output for what zstd has buffered, and for the next two lines. */
#define PENDING_MAX (ZSTD_BLOCKSIZE_MAX + 3 * KM_AUDIT_LINE_MAX)

struct compressor {
    ZSTD_CCtx *zstd;
    ZSTD_outBuffer output;
    int fd; /* -1: everything stays in `output` */
    char block[ZSTD_BLOCKSIZE_MAX];

    /* The line that waits for its successor: */
    char line[KM_AUDIT_LINE_MAX];
    size_t len;
    uint64_t sequence;
    bool is_valid;
    bool follows; /* it is chained to the line before it */
};

static void compressor_free(struct compressor *c)
{
    ZSTD_freeCCtx(c->zstd);
    free(c);
}
KM_DEFINE_CLEANUP(compressor_freep, struct compressor, compressor_free)

static struct compressor *compressor_new(void)
{
    KM_CLEANUP(compressor_freep) struct compressor *c = calloc(1, sizeof(*c));

    if (!c || !(c->zstd = ZSTD_createCCtx()))
        return NULL;

    ZSTD_CCtx_setParameter(c->zstd, ZSTD_c_compressionLevel, COMPRESSION_LEVEL);
    ZSTD_CCtx_setParameter(c->zstd, ZSTD_c_windowLog, WINDOW_LOG);
    ZSTD_CCtx_setParameter(c->zstd, ZSTD_c_hashLog, HASH_LOG);
    ZSTD_CCtx_setParameter(c->zstd, ZSTD_c_checksumFlag, 1);
    c->output = (ZSTD_outBuffer){c->block, sizeof(c->block), 0};
    c->fd = -1;
    return KM_TAKE(c);
}

/* Makes room in the output. Returns false with errno set. */
static bool drain(struct compressor *c)
{
    if (c->fd < 0)
        return c->output.pos < c->output.size;

    size_t len = c->output.pos;
    c->output.pos = 0;
    return km_file_write_all(c->fd, c->output.dst, len);
}

/* Writes the waiting line. Returns false with errno set. */
static bool flush_line(struct compressor *c, ZSTD_EndDirective directive)
{
    ZSTD_inBuffer input = {c->line, c->len, 0};
    size_t rest;

    do {
        rest = ZSTD_compressStream2(c->zstd, &c->output, &input, directive);
        errno = ENOMEM;
        if (ZSTD_isError(rest) || !drain(c))
            return false;
    } while (input.pos < input.size || (directive == ZSTD_e_end && rest > 0));

    return true;
}

static bool is_next(const struct compressor *c, const struct km_audit_record *record)
{
    return c->is_valid && km_audit_line_follows(record->line, record->len, c->line, c->len);
}

static bool put_line(struct compressor *c, const struct km_audit_record *record, bool is_valid)
{
    bool follows = is_valid && is_next(c, record);

    if (c->follows && follows && c->sequence % KM_SEGMENT_FULL_LINE_PERIOD != 0)
        c->len = km_audit_line_shorten(c->line, c->len);
    if (!flush_line(c, ZSTD_e_continue))
        return false;

    memcpy(c->line, record->line, record->len);
    c->len = record->len;
    c->sequence = record->sequence;
    c->is_valid = is_valid;
    c->follows = follows;
    return true;
}

/* --- files --- */

static bool matches_hash(const struct km_audit_record *record)
{
    struct km_audit_link link;

    return km_audit_line_parse(record->line, record->len, &link, NULL) == KM_OK;
}

static enum km_err write_file(struct compressor *c, struct km_segment_reader *reader,
                              bool is_verified, const char *path, const struct stat *plain,
                              struct km_error *error)
{
    const struct timespec times[] = {plain->st_atim, plain->st_mtim};
    struct km_audit_record record;
    enum km_err err = KM_OK;

    KM_CLEANUP(km_closep) int fd = open(path, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    bool is_ok = fd >= 0;

    c->fd = fd;
    while (is_ok && !(err = km_segment_next(reader, true /* is_closed */, &record, error)))
        is_ok = put_line(c, &record, is_verified || matches_hash(&record));
    if (is_ok && err != KM_ERR_NOT_FOUND)
        return err;

    if (!is_ok || !flush_line(c, ZSTD_e_end) || futimens(fd, times) != 0 || fsync(fd) != 0)
        return km_fail(error, KM_ERR_IO, "cannot write %s: %s", path, strerror(errno));
    return KM_OK;
}

enum km_err km_segment_compress(const char *dir, uint64_t first, bool is_verified,
                                struct km_error *error)
{
    char plain[PATH_MAX];
    char compressed[PATH_MAX];
    char temporary[PATH_MAX];
    KM_CLEANUP(km_segment_closep) struct km_segment_reader *reader = NULL;
    struct stat st;

    km_segment_path(dir, first, KM_SEGMENT_PLAIN, plain);
    km_segment_path(dir, first, KM_SEGMENT_COMPRESSED, compressed);
    snprintf(temporary, sizeof(temporary), "%.4000s/compressing.tmp", dir);
    if (stat(plain, &st) != 0)
        return km_fail(error, KM_ERR_NOT_FOUND, "cannot read %s: %s", plain, strerror(errno));

    KM_CLEANUP(compressor_freep) struct compressor *c = compressor_new();
    if (!c)
        return km_fail(error, KM_ERR_NOMEM, "cannot compress %s: out of memory", plain);

    enum km_err err = km_segment_open(dir, first, 0, &reader, error);
    if (!err)
        err = write_file(c, reader, is_verified, temporary, &st, error);
    if (!err)
        err = km_file_rename(temporary, compressed, error);

    unlink(err ? temporary : plain);
    return err;
}

/* --- packed segments --- */

/* A segment grows beyond the usual size if too few records would remain for another one. */
static bool is_full(const struct compressor *c, size_t text_bytes, uint64_t to)
{
    if (c->output.size - c->output.pos < PENDING_MAX ||
        text_bytes + KM_AUDIT_LINE_MAX > KM_PACKED_TEXT_MAX)
        return true;

    return text_bytes >= KM_SEGMENT_BYTES_MAX && to - c->sequence >= KM_PACKED_RECORDS_MIN;
}

/* Only the first line is verified. If another was edited, the hashes that the receiver computes do
 * not lead to the last line, and it refuses the segment. */
static bool pack_lines(struct compressor *c, struct km_audit_reader *reader,
                       struct km_audit_chain after, uint64_t to)
{
    struct km_audit_record record;
    size_t text_bytes = 0;

    if (km_audit_reader_next(reader, &record, NULL) != KM_OK ||
        km_audit_line_check(record.line, record.len, &after, NULL) != KM_OK)
        return false;

    do {
        if (!put_line(c, &record, true /* is_valid */))
            return false;
        text_bytes += record.len;
    } while (c->sequence < to && !is_full(c, text_bytes, to) &&
             km_audit_reader_next(reader, &record, NULL) == KM_OK && is_next(c, &record));

    return flush_line(c, ZSTD_e_end);
}

void km_audit_pack(const struct km_audit *audit, uint64_t server, struct km_audit_chain after,
                   uint64_t to, struct km_packed_segment *ret)
{
    char dir[KM_AUDIT_DIR_MAX];
    KM_CLEANUP(km_audit_reader_closep) struct km_audit_reader *reader = NULL;

    ret->server = server;
    ret->after = after;
    ret->len = 0;

    /* Where space is short, segments are smaller, so that dropping one loses little. */
    if (to < after.sequence || to - after.sequence < KM_PACKED_RECORDS_MIN ||
        audit->log->segment_bytes < KM_SEGMENT_BYTES_MAX)
        return;

    KM_CLEANUP(compressor_freep) struct compressor *c = compressor_new();
    km_audit_directory(audit, server, dir);
    if (!c || km_audit_reader_open(dir, after.sequence + 1, &reader, NULL) != KM_OK)
        return;

    c->output = (ZSTD_outBuffer){ret->data, sizeof(ret->data), 0};
    if (pack_lines(c, reader, after, to) && c->sequence - after.sequence >= KM_PACKED_RECORDS_MIN)
        ret->len = c->output.pos;
}
