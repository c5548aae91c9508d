/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes and verifies the lines and files of the audit log. A record's hash covers its line up
 * to the hash field, including the hash of the previous record. Changing, removing or inserting
 * a record therefore changes all later hashes, which then differ from the heads committed
 * through Raft. No state; any thread.
 */
#include "server/audit/audit_file.h"

#include "common/util/hex.h"

#include <dirent.h>
#include <errno.h>
#include <inttypes.h>
#include <openssl/evp.h>
#include <openssl/sha.h>
#include <assert.h>
#include <stdlib.h>
#include <string.h>

static const char hash_field[] = ",\"hash\":\"";
#define HASH_FIELD_LEN (sizeof(hash_field) - 1)
#define HASH_HEX_LEN (2 * KM_AUDIT_HASH_LEN)
#define TRAILER_LEN (HASH_FIELD_LEN + HASH_HEX_LEN + 3) /* ,"hash":"...<64>..."}\n */

size_t km_audit_line(struct km_audit_chain *chain, const char *body, size_t body_len, char *line)
{
    char prev[HASH_HEX_LEN + 1] = {0};

    km_hex_encode(chain->hash, sizeof(chain->hash), prev, HASH_HEX_LEN + 1);
    int head = snprintf(line, KM_AUDIT_LINE_MAX, "{\"seq\":%" PRIu64 ",\"prev\":\"%s\",",
                        chain->sequence + 1, prev);
    assert(head > 0 && (size_t)head + body_len + TRAILER_LEN <= KM_AUDIT_LINE_MAX);

    size_t len = (size_t)head;
    memcpy(line + len, body, body_len);
    len += body_len;
    SHA256((const unsigned char *)line, len, chain->hash);
    chain->sequence++;
    memcpy(line + len, hash_field, HASH_FIELD_LEN);
    km_hex_encode(chain->hash, sizeof(chain->hash), line + len + HASH_FIELD_LEN, HASH_HEX_LEN + 1);
    memcpy(line + len + HASH_FIELD_LEN + HASH_HEX_LEN, "\"}\n", 3);
    return len + TRAILER_LEN;
}

/* Verifies that `line` is the record that follows `chain`, and stores the new end in `ret`. */
static enum km_err check_line(const char *line, size_t len, const struct km_audit_chain *chain,
                              bool is_first_known, struct km_audit_chain *ret,
                              struct km_error *error)
{
    char hex[HASH_HEX_LEN + 1] = {0};
    uint64_t sequence;
    int at = 0;

    if (len < TRAILER_LEN || memcmp(line + len - 3, "\"}\n", 3) ||
        memcmp(line + len - TRAILER_LEN, hash_field, HASH_FIELD_LEN))
        return km_fail(error, KM_ERR_CORRUPT, "incomplete record");

    int n_fields =
        sscanf(line, "{\"seq\":%" SCNu64 ",\"prev\":\"%64[0-9a-f]\",%n", &sequence, hex, &at);
    if (n_fields != 2 || at == 0)
        return km_fail(error, KM_ERR_CORRUPT, "malformed record");
    if (is_first_known && sequence != chain->sequence + 1)
        return km_fail(error, KM_ERR_CORRUPT, "unexpected sequence number");

    char expected[HASH_HEX_LEN + 1] = {0};
    km_hex_encode(chain->hash, sizeof(chain->hash), expected, HASH_HEX_LEN + 1);
    if (is_first_known && strcmp(hex, expected))
        return km_fail(error, KM_ERR_CORRUPT, "`prev` is not the hash of the previous record");

    ret->sequence = sequence;
    SHA256((const unsigned char *)line, len - TRAILER_LEN, ret->hash);
    km_hex_encode(ret->hash, sizeof(ret->hash), expected, HASH_HEX_LEN + 1);
    if (memcmp(expected, line + len - 3 - HASH_HEX_LEN, HASH_HEX_LEN))
        return km_fail(error, KM_ERR_CORRUPT, "the hash does not match the content");

    return KM_OK;
}

bool km_audit_verify_file(FILE *file, struct km_audit_chain *chain, bool is_first_known,
                          long *ret_good, struct km_error *error)
{
    char line[KM_AUDIT_LINE_MAX + 1];
    struct km_error cause = {0};

    *ret_good = 0;
    while (fgets(line, sizeof(line), file)) {
        struct km_audit_chain next;
        size_t len = strlen(line); /* a NUL byte makes the line appear incomplete */

        if (check_line(line, len, chain, is_first_known, &next, &cause) != KM_OK) {
            km_error_set(error, "record %" PRIu64 ": %s", chain->sequence + 1, cause.reason);
            return false;
        }

        *chain = next;
        is_first_known = true;
        *ret_good += (long)len;
    }

    if (ferror(file)) {
        km_error_set(error, "read error: %s", strerror(errno));
        return false;
    }

    return true;
}

static int by_number(const void *a, const void *b)
{
    uint64_t x = *(const uint64_t *)a;
    uint64_t y = *(const uint64_t *)b;
    return x < y ? -1 : x > y;
}

enum km_err km_audit_files(const char *dir, uint64_t **ret, size_t *ret_n)
{
    enum km_err err = KM_OK;
    uint64_t *files = NULL;
    size_t n = 0;
    DIR *d = opendir(dir);

    if (!d)
        return KM_ERR_IO;

    for (struct dirent *e; (e = readdir(d));) {
        uint64_t first;
        int end = 0;
        if (sscanf(e->d_name, "%20" SCNu64 ".jsonl%n", &first, &end) != 1 || end == 0 ||
            e->d_name[end])
            continue;

        uint64_t *more = realloc(files, (n + 1) * sizeof(*files));
        if (!more) {
            err = KM_ERR_NOMEM;
            goto out;
        }

        files = more;
        files[n++] = first;
    }

    if (n > 0)
        qsort(files, n, sizeof(*files), by_number);
    *ret = files;
    *ret_n = n;
    files = NULL;

out:
    free(files);
    closedir(d);
    return err;
}

void km_audit_file_name(const char *dir, uint64_t first, char *ret, size_t ret_len)
{
    snprintf(ret, ret_len, "%s/%020" PRIu64 ".jsonl", dir, first);
}

enum km_err km_audit_verify(const char *dir, uint64_t *ret_sequence,
                            uint8_t ret_hash[KM_AUDIT_HASH_LEN], struct km_error *error)
{
    struct km_audit_chain chain = {0};
    uint64_t *files = NULL;
    size_t n = 0;
    FILE *file = NULL;
    char path[4096];
    struct km_error cause = {0};
    long good;
    enum km_err err = km_audit_files(dir, &files, &n);

    if (err) {
        km_error_set(error, "cannot list the audit directory %s: %s", dir, strerror(errno));
        goto out;
    }

    for (size_t i = 0; i < n; i++) {
        km_audit_file_name(dir, files[i], path, sizeof(path));
        file = fopen(path, "re");
        if (!file) {
            km_error_set(error, "%s: %s", path, strerror(errno));
            err = KM_ERR_IO;
            goto out;
        }

        bool is_ok = files[i] == chain.sequence + 1;
        km_error_set(&cause, "the preceding records are missing");
        if (!is_ok || !km_audit_verify_file(file, &chain, true /* first known */, &good, &cause)) {
            km_error_set(error, "%s: %s", path, cause.reason);
            err = KM_ERR_CORRUPT;
            goto out;
        }

        fclose(file);
        file = NULL;
    }

    *ret_sequence = chain.sequence;
    memcpy(ret_hash, chain.hash, sizeof(chain.hash));

out:
    if (file)
        fclose(file);
    free(files);
    return err;
}
