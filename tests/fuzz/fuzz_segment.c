/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the files of an audit log. The input is the content of a segment, which is read as a plain
 * file, compressed and read again, and then read as a compressed file. Compression must keep every
 * valid record.
 */
#include "config.h"

#include "tests/fuzz/fuzz.h"

#include "common/audit/segment.h"

#include <stdio.h>
#include <string.h>

#define LINES_MAX 1000 /* a small compressed file can hold very many */

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    static const char body[] = "\"server\":1,\"time_ms\":2,\"op\":\"use.sign\"";
    static char text[2 * KM_AUDIT_LINE_MAX];
    struct km_audit_chain chain = {0};
    size_t len = 0;

    for (int i = 0; i < 4; i++)
        len += km_audit_line_make(&chain, body, strlen(body), text + len);
    add(text, len);
    add(text, len - 10);

    size_t last_len = km_audit_line_make(&chain, body, strlen(body), text + len);
    add(text, len + km_audit_line_shorten(text + len, last_len));
}

static void write_segment(const char *suffix, const uint8_t *data, size_t len)
{
    char path[PATH_MAX];
    FILE *file = fopen(km_segment_path(fuzz_directory(), 1, suffix, path), "w");

    assert(file && (len == 0 || fwrite(data, len, 1, file) == 1) && fclose(file) == 0);
}

/* Returns the number of valid records. */
static size_t read_segment(void)
{
    struct km_segment_reader *reader = NULL;
    struct km_audit_record record;
    struct km_audit_link link;
    size_t n_valid = 0;

    assert(km_segment_open(fuzz_directory(), 1, 0, &reader, NULL) == KM_OK);
    for (size_t i = 0; i < LINES_MAX && !km_segment_next(reader, true, &record, NULL); i++) {
        assert(record.len > 0 && record.len <= KM_AUDIT_LINE_MAX && !record.line[record.len]);
        n_valid += km_audit_line_parse(record.line, record.len, &link, NULL) == KM_OK;
    }

    km_segment_close(reader);
    return n_valid;
}

int fuzz_input(const uint8_t *data, size_t len)
{
    write_segment(KM_SEGMENT_PLAIN, data, len);
    size_t n_valid = read_segment();

    assert(km_segment_compress(fuzz_directory(), 1, false /* is_verified */, NULL) == KM_OK);
    assert(read_segment() >= n_valid);

    write_segment(KM_SEGMENT_COMPRESSED, data, len);
    read_segment();
    return 0;
}
