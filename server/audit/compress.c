/* SPDX-License-Identifier: Apache-2.0
 *
 * Compresses a closed segment. Hashes do not compress, so a line loses its `prev` and `hash` where
 * the reader can compute them: between two lines to which it is chained. Damaged lines and their
 * neighbors are kept as they are. After a crash at any point, one complete file of the segment
 * exists. One thread at a time for each directory.
 */
#include "common/audit/segment.h"

#include "common/util/file.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>
#include <zstd.h>

struct compressor {
    int fd;
    ZSTD_CCtx *zstd;
    char output[128 * 1024];

    /* The line that waits for its successor: */
    char line[KM_AUDIT_LINE_MAX];
    size_t len;
    bool is_valid;
    bool follows; /* it is chained to the line before it */
    struct km_audit_chain chain;
};

/* Writes the waiting line. Returns false with errno set. */
static bool flush_line(struct compressor *c, ZSTD_EndDirective directive)
{
    ZSTD_inBuffer input = {c->line, c->len, 0};
    size_t rest;

    do {
        ZSTD_outBuffer output = {c->output, sizeof(c->output), 0};

        rest = ZSTD_compressStream2(c->zstd, &output, &input, directive);
        errno = ENOMEM;
        if (ZSTD_isError(rest) || !km_file_write_all(c->fd, c->output, output.pos))
            return false;
    } while (input.pos < input.size || (directive == ZSTD_e_end && rest > 0));

    return true;
}

static bool put_line(struct compressor *c, const struct km_audit_record *record)
{
    struct km_audit_link link = {0};
    bool is_valid = km_audit_line_parse(record->line, record->len, &link, NULL) == KM_OK;
    bool follows = is_valid && c->is_valid && km_audit_chain_equal(&link.previous, &c->chain);

    if (c->follows && follows && c->chain.sequence % KM_SEGMENT_FULL_LINE_PERIOD != 0)
        c->len = km_audit_line_shorten(c->line, c->len);
    if (!flush_line(c, ZSTD_e_continue))
        return false;

    memcpy(c->line, record->line, record->len);
    c->len = record->len;
    c->is_valid = is_valid;
    c->follows = follows;
    c->chain = link.self;
    return true;
}

static enum km_err write_file(struct compressor *c, struct km_segment_reader *reader,
                              const char *path, const struct stat *plain, struct km_error *error)
{
    const struct timespec times[] = {plain->st_atim, plain->st_mtim};
    struct km_audit_record record;
    enum km_err err = KM_OK;

    KM_CLEANUP(km_closep) int fd = open(path, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    bool is_ok = fd >= 0;

    c->fd = fd;
    while (is_ok && !(err = km_segment_next(reader, true /* is_closed */, &record, error)))
        is_ok = put_line(c, &record);
    if (is_ok && err != KM_ERR_NOT_FOUND)
        return err;

    if (!is_ok || !flush_line(c, ZSTD_e_end) || futimens(fd, times) != 0 || fsync(fd) != 0)
        return km_fail(error, KM_ERR_IO, "cannot write %s: %s", path, strerror(errno));
    return KM_OK;
}

enum km_err km_segment_compress(const char *dir, uint64_t first, struct km_error *error)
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

    KM_CLEANUP(km_freep) struct compressor *c = calloc(1, sizeof(*c));
    if (!c || !(c->zstd = ZSTD_createCCtx()))
        return km_fail(error, KM_ERR_NOMEM, "cannot compress %s: out of memory", plain);

    ZSTD_CCtx_setParameter(c->zstd, ZSTD_c_checksumFlag, 1);
    enum km_err err = km_segment_open(dir, first, 0, &reader, error);
    if (!err)
        err = write_file(c, reader, temporary, &st, error);
    if (!err)
        err = km_file_rename(temporary, compressed, error);

    unlink(err ? temporary : plain);
    ZSTD_freeCCtx(c->zstd);
    return err;
}
