/* SPDX-License-Identifier: Apache-2.0
 *
 * A set-associative table, so that noting a use allocates nothing, and uses of different keys share
 * no lock. The servers choose ids at random, so their first bytes serve as the hash. Any thread.
 */
#include "server/service/state/use_times.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define N_SETS 2048
#define USES_PER_SET 16

struct use {
    uint8_t id[KM_ID_LEN];
    uint64_t time_ms; /* 0: the entry is free */
};

struct set {
    pthread_mutex_t lock;
    uint64_t displaced_ms; /* the latest use that had to make room */
    struct use uses[USES_PER_SET];
};

struct km_use_times {
    struct set sets[N_SETS];
};

struct km_use_times *km_use_times_new(void)
{
    struct km_use_times *times = calloc(1, sizeof(*times));

    for (size_t i = 0; times && i < N_SETS; i++)
        pthread_mutex_init(&times->sets[i].lock, NULL);
    return times;
}

void km_use_times_free(struct km_use_times *times)
{
    for (size_t i = 0; times && i < N_SETS; i++)
        pthread_mutex_destroy(&times->sets[i].lock);
    free(times);
}

static struct set *set_of(struct km_use_times *times, const uint8_t id[KM_ID_LEN])
{
    return &times->sets[(id[0] * 256u + id[1]) % N_SETS];
}

/* Returns the entry of `id`, or else the oldest one. The caller holds the lock. */
static struct use *find_entry(struct set *set, const uint8_t id[KM_ID_LEN])
{
    struct use *oldest = set->uses;

    for (struct use *use = set->uses; use < set->uses + USES_PER_SET; use++) {
        if (memcmp(use->id, id, KM_ID_LEN) == 0)
            return use;
        if (use->time_ms < oldest->time_ms)
            oldest = use;
    }

    return oldest;
}

void km_use_times_note(struct km_use_times *times, const uint8_t id[KM_ID_LEN], uint64_t now_ms)
{
    struct set *set = set_of(times, id);

    pthread_mutex_lock(&set->lock);
    struct use *use = find_entry(set, id);

    if (memcmp(use->id, id, KM_ID_LEN) != 0) {
        set->displaced_ms = MAX(set->displaced_ms, use->time_ms);
        memcpy(use->id, id, KM_ID_LEN);
    }

    use->time_ms = now_ms;
    pthread_mutex_unlock(&set->lock);
}

struct km_use_time km_use_times_get(struct km_use_times *times, const uint8_t id[KM_ID_LEN])
{
    struct set *set = set_of(times, id);
    struct km_use_time time = {0};

    pthread_mutex_lock(&set->lock);
    const struct use *use = find_entry(set, id);

    if (memcmp(use->id, id, KM_ID_LEN) == 0)
        time.last_ms = use->time_ms;
    else
        time.known_since_ms = set->displaced_ms;
    pthread_mutex_unlock(&set->lock);

    return time;
}
