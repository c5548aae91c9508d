/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses the stored policy once for each change. The first thread that finds the cache out of date
 * parses it while the others wait, so no request is decided by a policy that the store has
 * replaced.
 */
#include "server/service/state/policy_cache.h"

#include "server/store/store_policy.h"

#include <inttypes.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>

struct entry {
    struct km_active_policy policy; /* first, so that a pointer to it is one to the entry */
    uint64_t stamp;                 /* of the store before the policy was read */
    atomic_uint refs;
};

struct km_policy_cache {
    struct km_store *store;
    pthread_mutex_t lock;
    struct entry *current; /* protected by `lock`; NULL until the first use */
};

/* Grows whenever either table changes. */
static uint64_t read_stamp(const struct km_store *store)
{
    return km_store_table_version(store, KM_TABLE_POLICIES) +
           km_store_table_version(store, KM_TABLE_TRIAL_POLICY);
}

static enum km_err parse(const Kml__Policy *stored, struct km_document **ret,
                         struct km_error *error)
{
    if (!stored)
        return km_document_parse(km_starter_policy, strlen(km_starter_policy), ret, error);

    return km_document_parse((const char *)stored->text.data, stored->text.len, ret, error);
}

static struct entry *load(struct km_store *store, struct km_error *error)
{
    struct km_error cause = {.reason = "out of memory"};
    struct entry *entry = calloc(1, sizeof(*entry));

    if (!entry) {
        km_error_set(error, "cannot load the policy: out of memory");
        return NULL;
    }

    entry->refs = 1;
    entry->stamp = read_stamp(store);

    Kml__Policy *current = km_store_current_policy(store);
    Kml__Policy *trial = km_store_trial_policy(store);
    entry->policy.version = current ? current->version : 0;

    enum km_err err = parse(current, &entry->policy.document, &cause);
    if (!err && trial)
        err = parse(trial, &entry->policy.trial, &cause);
    if (err) {
        km_error_set(error, "this server cannot load version %" PRIu64 " of the policy: %s",
                     entry->policy.version, cause.reason);
        km_active_policy_unref(&entry->policy);
        entry = NULL;
    }

    kml__policy__free_unpacked(current, NULL);
    kml__policy__free_unpacked(trial, NULL);
    return entry;
}

struct km_policy_cache *km_policy_cache_new(struct km_store *store)
{
    struct km_policy_cache *cache = malloc(sizeof(*cache));

    if (cache)
        *cache = (struct km_policy_cache){.store = store, .lock = PTHREAD_MUTEX_INITIALIZER};
    return cache;
}

void km_policy_cache_free(struct km_policy_cache *cache)
{
    if (!cache)
        return;

    if (cache->current)
        km_active_policy_unref(&cache->current->policy);
    pthread_mutex_destroy(&cache->lock);
    free(cache);
}

const struct km_active_policy *km_policy_cache_get(struct km_policy_cache *cache,
                                                   struct km_error *error)
{
    pthread_mutex_lock(&cache->lock);
    struct entry *entry = cache->current;

    if (!entry || entry->stamp != read_stamp(cache->store)) {
        if (entry)
            km_active_policy_unref(&entry->policy);
        entry = load(cache->store, error);
        cache->current = entry;
    }

    if (entry)
        entry->refs++;
    pthread_mutex_unlock(&cache->lock);

    return entry ? &entry->policy : NULL;
}

bool km_policy_cache_is_current(const struct km_policy_cache *cache,
                                const struct km_active_policy *policy)
{
    return ((const struct entry *)policy)->stamp == read_stamp(cache->store);
}

void km_active_policy_unref(const struct km_active_policy *policy)
{
    struct entry *entry = (struct entry *)(uintptr_t)policy;

    if (!entry || --entry->refs > 0)
        return;

    km_document_free(entry->policy.document);
    km_document_free(entry->policy.trial);
    free(entry);
}
