/* SPDX-License-Identifier: Apache-2.0
 *
 * A search reads a log from its start several times. If a new value displaced the least recently
 * used one, a log that does not fit would never find any. So values leave only when they are idle.
 */
#include "config.h"

#include "common/audit/cache.h"

#include "common/audit/segment.h"
#include "common/util/clock.h"
#include "common/util/hash_table.h"

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <zstd.h>

#define BYTES_MAX (32 * 1024 * 1024)
#define IDLE_MS (10 * 60 * 1000)
#define COMPRESSION_LEVEL 1
#define READERS_MAX 4 /* of about 3 MiB each */
#define READER_IDLE_MS 5000

struct entry {
    struct km_audit_cache_key key;
    UT_hash_handle hh;
    int64_t used_ms;
    size_t value_len;
    size_t len;
    char compressed[];
};

struct waiting_reader {
    struct km_audit_reader *reader; /* NULL: the slot is free */
    char dir[PATH_MAX];
    uint64_t from;
    uint64_t to;
    int64_t until_ms;
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct entry *entries;
static size_t bytes;
static struct waiting_reader readers[READERS_MAX];

bool km_audit_cache_identify(const char *dir, struct km_audit_cache_key *key)
{
    char path[PATH_MAX];
    struct stat st;

    if (stat(km_segment_path(dir, key->first, KM_SEGMENT_PLAIN, path), &st) != 0 &&
        stat(km_segment_path(dir, key->first, KM_SEGMENT_COMPRESSED, path), &st) != 0)
        return false;

    key->device = st.st_dev;
    key->inode = st.st_ino;
    key->size = (uint64_t)st.st_size;
    key->changed_ns = (uint64_t)st.st_ctim.tv_sec * 1000000000 + (uint64_t)st.st_ctim.tv_nsec;
    return true;
}

static void *decompress(const struct entry *entry)
{
    KM_CLEANUP(km_freep) char *value = malloc(entry->value_len);

    if (!value ||
        ZSTD_decompress(value, entry->value_len, entry->compressed, entry->len) != entry->value_len)
        return NULL;
    return KM_TAKE(value);
}

void *km_audit_cache_get(const struct km_audit_cache_key *key)
{
    struct entry *entry;
    void *value = NULL;

    pthread_mutex_lock(&lock);
    HASH_FIND(hh, entries, key, sizeof(*key), entry);
    if (entry) {
        entry->used_ms = km_now_ms();
        value = decompress(entry);
    }
    pthread_mutex_unlock(&lock);

    return value;
}

static size_t size_of(const struct entry *entry)
{
    return sizeof(*entry) + entry->len;
}

static void remove_idle(void)
{
    int64_t now_ms = km_now_ms();
    struct entry *entry;
    struct entry *next;

    HASH_ITER(hh, entries, entry, next)
    {
        if (now_ms - entry->used_ms < IDLE_MS)
            continue;

        bytes -= size_of(entry);
        HASH_DEL(entries, entry);
        free(entry);
    }
}

/* Returns false if the caller still owns `entry`. */
static bool add(struct entry *entry)
{
    struct entry *same;

    if (bytes + size_of(entry) > BYTES_MAX)
        remove_idle();

    HASH_FIND(hh, entries, &entry->key, sizeof(entry->key), same);
    if (same || bytes + size_of(entry) > BYTES_MAX)
        return false;

    HASH_ADD(hh, entries, key, sizeof(entry->key), entry);
    if (KM_HASH_WAS_ADDED(entry))
        bytes += size_of(entry);
    return KM_HASH_WAS_ADDED(entry);
}

void km_audit_cache_put(const struct km_audit_cache_key *key, const void *value, size_t len)
{
    size_t room = ZSTD_compressBound(len);
    KM_CLEANUP(km_freep) char *compressed = malloc(room);

    if (!compressed)
        return;

    size_t compressed_len = ZSTD_compress(compressed, room, value, len, COMPRESSION_LEVEL);
    if (ZSTD_isError(compressed_len))
        return;

    struct entry *entry = malloc(sizeof(*entry) + compressed_len);
    if (!entry)
        return;

    *entry = (struct entry){
        .key = *key, .used_ms = km_now_ms(), .value_len = len, .len = compressed_len};
    memcpy(entry->compressed, compressed, compressed_len);

    pthread_mutex_lock(&lock);
    if (!add(entry))
        free(entry);
    pthread_mutex_unlock(&lock);
}

/* --- readers --- */

void km_audit_cache_put_reader(const char *dir, uint64_t from, uint64_t to,
                               struct km_audit_reader *reader)
{
    pthread_mutex_lock(&lock);
    for (struct waiting_reader *slot = readers; reader && slot < readers + READERS_MAX; slot++) {
        if (slot->reader)
            continue;

        slot->reader = KM_TAKE(reader);
        snprintf(slot->dir, sizeof(slot->dir), "%s", dir);
        slot->from = from;
        slot->to = to;
        slot->until_ms = km_now_ms() + READER_IDLE_MS;
    }
    pthread_mutex_unlock(&lock);

    km_audit_reader_close(reader);
}

/* `to` must match, because a reader may have buffered later records before they were durable. */
struct km_audit_reader *km_audit_cache_take_reader(const char *dir, uint64_t from, uint64_t to)
{
    struct km_audit_reader *reader = NULL;

    pthread_mutex_lock(&lock);
    for (struct waiting_reader *slot = readers; !reader && slot < readers + READERS_MAX; slot++)
        if (slot->from == from && slot->to == to && strcmp(slot->dir, dir) == 0)
            reader = KM_TAKE(slot->reader);
    pthread_mutex_unlock(&lock);

    return reader;
}

void km_audit_cache_expire_readers(void)
{
    pthread_mutex_lock(&lock);
    for (struct waiting_reader *slot = readers; slot < readers + READERS_MAX; slot++)
        if (slot->reader && km_now_ms() >= slot->until_ms)
            km_audit_reader_close(KM_TAKE(slot->reader));
    pthread_mutex_unlock(&lock);
}
