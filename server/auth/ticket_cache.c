/* SPDX-License-Identifier: Apache-2.0
 *
 * Remembers verified login tickets, in a set-associative cache. It stores the SHA-256 of each
 * ticket, so its memory yields no ticket. Any thread.
 */
#include "server/auth/ticket_cache.h"

#include "common/util/sha256.h"

#include <openssl/crypto.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#define SETS 256 /* the first byte of the hash selects one */
#define WAYS 16

struct entry {
    uint64_t version;
    uint8_t hash[KM_SHA256_LEN];
};

struct km_ticket_cache {
    pthread_mutex_t lock;
    struct entry sets[SETS][WAYS]; /* the newest first */
};

struct km_ticket_cache *km_ticket_cache_new(void)
{
    struct km_ticket_cache *cache = calloc(1, sizeof(*cache));

    if (cache)
        pthread_mutex_init(&cache->lock, NULL);
    return cache;
}

void km_ticket_cache_free(struct km_ticket_cache *cache)
{
    if (cache)
        pthread_mutex_destroy(&cache->lock);
    free(cache);
}

void km_ticket_cache_add(struct km_ticket_cache *cache, uint64_t version, const uint8_t *ticket,
                         size_t len)
{
    struct entry entry = {.version = version};

    km_sha256(ticket, len, entry.hash);

    pthread_mutex_lock(&cache->lock);
    struct entry *set = cache->sets[entry.hash[0]];
    memmove(set + 1, set, (WAYS - 1) * sizeof(*set));
    set[0] = entry;
    pthread_mutex_unlock(&cache->lock);
}

bool km_ticket_cache_has(struct km_ticket_cache *cache, uint64_t version, const uint8_t *ticket,
                         size_t len)
{
    uint8_t hash[KM_SHA256_LEN];
    bool is_found = false;

    km_sha256(ticket, len, hash);

    pthread_mutex_lock(&cache->lock);
    const struct entry *set = cache->sets[hash[0]];
    for (int i = 0; i < WAYS && !is_found; i++)
        is_found = set[i].version == version && CRYPTO_memcmp(set[i].hash, hash, sizeof(hash)) == 0;
    pthread_mutex_unlock(&cache->lock);
    return is_found;
}
