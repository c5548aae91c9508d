/* SPDX-License-Identifier: Apache-2.0
 *
 * A hash table whose keys are the contents of records. Clients choose a part of each key, and the
 * hash function has no secret, so the table is small.
 */
#include "config.h"

#include "common/audit/repeats.h"

#include "common/audit/line.h"
#include "common/util/hash_table.h"

#include <stdlib.h>
#include <string.h>

#define BYTES_MAX (4 * 1024 * 1024)

struct km_audit_repeat {
    UT_hash_handle hh;
    alignas(max_align_t) char data[]; /* the value, and then the content */
};

/* uthash's own functions take a byte at a time, and would cost as much as verifying the record. */
static unsigned hash_content(const char *content, size_t len)
{
    uint64_t hash = len;

    for (size_t at = 0; at + sizeof(hash) <= len; at += sizeof(hash)) {
        uint64_t word;

        memcpy(&word, content + at, sizeof(word));
        hash = (hash ^ (hash >> 32) ^ word) * UINT64_C(0x9e3779b97f4a7c15);
    }

    return (unsigned)(hash >> 32);
}

static void forget_all(struct km_audit_repeats *table)
{
    /* HASH_CLEAR frees only the index. The entries stay linked. */
    struct km_audit_repeat *entry = table->entries;
    HASH_CLEAR(hh, table->entries);

    while (entry) {
        struct km_audit_repeat *next = entry->hh.next;

        free(entry);
        entry = next;
    }

    table->bytes = 0;
}

static void *add_entry(struct km_audit_repeats *table, size_t content_len, unsigned hash)
{
    size_t size = sizeof(struct km_audit_repeat) + table->value_size + content_len;

    if (table->bytes + size > BYTES_MAX)
        forget_all(table);

    struct km_audit_repeat *entry = calloc(1, size);
    if (!entry)
        return NULL;

    char *content = memcpy(entry->data + table->value_size, table->content, content_len);
    HASH_ADD_KEYPTR_BYHASHVALUE(hh, table->entries, content, content_len, hash, entry);
    if (!KM_HASH_WAS_ADDED(entry)) {
        free(entry);
        return NULL;
    }

    table->bytes += size;
    return entry->data;
}

void *km_audit_repeats_find(struct km_audit_repeats *table, const char *line, size_t len)
{
    struct km_audit_repeat *entry;

    if (!table->content && !(table->content = malloc(KM_AUDIT_BODY_MAX)))
        return NULL;

    size_t content_len = km_audit_line_content(line, len, table->content);
    unsigned hash = hash_content(table->content, content_len);

    HASH_FIND_BYHASHVALUE(hh, table->entries, table->content, content_len, hash, entry);
    return entry ? entry->data : add_entry(table, content_len, hash);
}

void km_audit_repeats_fini(struct km_audit_repeats *table)
{
    forget_all(table);
    free(table->content);
    table->content = NULL;
}
