/* SPDX-License-Identifier: Apache-2.0
 *
 * Counters for a bounded set of names, for metrics: a fixed array with a hash table over it, under
 * one lock. A name keeps its place until it has been idle for KM_NAME_IDLE_MS, even if its token is
 * deleted. Otherwise a client that creates and deletes tokens in a loop could add new series to the
 * monitoring system with each scrape.
 */
#include "server/util/named_counters.h"

#include "common/util/hash_table.h"
#include "common/util/sanitize.h"

#include <assert.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct entry {
    struct km_named_counts value;
    char owner[KM_IDENTITY_MAX]; /* or empty */
    int64_t used_ms;
    bool is_used;
    UT_hash_handle hh;
};

struct km_named_counters {
    pthread_mutex_t lock;
    struct entry *by_name;
    struct entry entries[KM_NAMES_MAX];
    struct km_named_counts other;
};

struct km_named_counters *km_named_counters_new(void)
{
    struct km_named_counters *counters = calloc(1, sizeof(*counters));

    if (!counters)
        return NULL;

    pthread_mutex_init(&counters->lock, NULL);
    strcpy(counters->other.name, KM_OTHER_NAME);
    return counters;
}

void km_named_counters_free(struct km_named_counters *counters)
{
    if (!counters)
        return;

    HASH_CLEAR(hh, counters->by_name);
    pthread_mutex_destroy(&counters->lock);
    free(counters);
}

/* Returns the entry that a new name of `owner` may take, or NULL. An owner that has its full share
 * can only replace its own names. */
static struct entry *find_room(struct km_named_counters *counters, const char *owner,
                               int64_t now_ms)
{
    struct entry *unused = NULL;
    struct entry *idle = NULL;
    struct entry *own_idle = NULL;
    size_t n_owned = 0;

    for (size_t i = 0; i < KM_NAMES_MAX; i++) {
        struct entry *entry = &counters->entries[i];
        bool is_owned = entry->is_used && owner && strcmp(entry->owner, owner) == 0;

        n_owned += is_owned;
        if (!entry->is_used) {
            unused = entry;
        } else if (now_ms - entry->used_ms >= KM_NAME_IDLE_MS) {
            idle = entry;
            own_idle = is_owned ? entry : own_idle;
        }
    }

    if (n_owned >= KM_NAMES_PER_OWNER)
        return own_idle;
    return unused ? unused : idle;
}

static struct entry *admit(struct km_named_counters *counters, const char *name, const char *owner,
                           int64_t now_ms)
{
    struct entry *entry = find_room(counters, owner, now_ms);

    if (!entry)
        return NULL;
    if (entry->is_used)
        HASH_DEL(counters->by_name, entry);

    memset(entry, 0, sizeof(*entry));
    strcpy(entry->value.name, name);
    snprintf(entry->owner, sizeof(entry->owner), "%s", owner ? owner : "");

    HASH_ADD_STR(counters->by_name, value.name, entry);
    entry->is_used = KM_HASH_WAS_ADDED(entry);
    return entry->is_used ? entry : NULL;
}

void km_named_counters_add(struct km_named_counters *counters, const char *name, const char *owner,
                           unsigned index, int64_t now_ms)
{
    char printable[KM_WHO_MAX] = KM_OTHER_NAME;
    struct entry *entry = NULL;

    assert(index < KM_COUNTERS_PER_NAME);

    /* Names that would be printed alike must share a series. */
    if (name) {
        snprintf(printable, sizeof(printable), "%s", name);
        km_sanitize_text(printable);
    }

    pthread_mutex_lock(&counters->lock);
    HASH_FIND_STR(counters->by_name, printable, entry);
    if (!entry && strcmp(printable, KM_OTHER_NAME) != 0)
        entry = admit(counters, printable, owner, now_ms);

    if (entry) {
        entry->used_ms = now_ms;
        entry->value.counts[index]++;
    } else {
        counters->other.counts[index]++;
    }

    pthread_mutex_unlock(&counters->lock);
}

struct km_named_counts *km_named_counters_read(struct km_named_counters *counters,
                                               struct km_arena *arena, size_t *ret_n)
{
    struct km_named_counts *copy = km_arena_array(arena, KM_NAMES_MAX + 1, sizeof(*copy));
    size_t n = 0;

    if (!copy)
        return NULL;

    pthread_mutex_lock(&counters->lock);
    copy[n++] = counters->other;
    for (const struct entry *entry = counters->by_name; entry; entry = entry->hh.next)
        copy[n++] = entry->value;
    pthread_mutex_unlock(&counters->lock);

    *ret_n = n;
    return copy;
}
