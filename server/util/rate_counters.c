/* SPDX-License-Identifier: Apache-2.0
 *
 * Rate limits, as leaky buckets in a hash table under one lock. A bucket is stored as the time at
 * which it will be empty (the generic cell rate algorithm, ITU-T I.371). An identity has at most
 * one for each rule, and drained ones are removed. Any thread.
 */
#include "server/util/rate_counters.h"

#include "common/util/hash_table.h"
#include "common/util/identity.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define NS_PER_MS 1000000
#define SWEEP_MIN 1024 /* buckets */

struct key {
    char who[KM_IDENTITY_MAX];
    char rule[KM_NAME_MAX + 1];
    uint64_t count;
    uint64_t period_ms;
};

struct bucket {
    UT_hash_handle hh;
    struct key key;
    int64_t empty_ns;
};

struct km_rate_counters {
    pthread_mutex_t lock;
    struct bucket *buckets;
    size_t sweep_at; /* the number of buckets at which the empty ones are removed */
};

struct km_rate_counters *km_rate_counters_new(void)
{
    struct km_rate_counters *counters = calloc(1, sizeof(*counters));

    if (counters)
        pthread_mutex_init(&counters->lock, NULL);
    return counters;
}

static void remove_empty(struct km_rate_counters *counters, int64_t now_ns)
{
    struct bucket *bucket;
    struct bucket *next;

    /* NOLINTBEGIN(clang-analyzer-unix.Malloc): it misses that HASH_DEL moves the head */
    HASH_ITER(hh, counters->buckets, bucket, next)
    {
        if (bucket->empty_ns > now_ns)
            continue;

        HASH_DEL(counters->buckets, bucket);
        free(bucket);
    }

    counters->sweep_at = SWEEP_MIN + 2 * (size_t)HASH_COUNT(counters->buckets);
    /* NOLINTEND(clang-analyzer-unix.Malloc) */
}

void km_rate_counters_free(struct km_rate_counters *counters)
{
    if (!counters)
        return;

    remove_empty(counters, INT64_MAX);
    pthread_mutex_destroy(&counters->lock);
    free(counters);
}

static void make_key(const struct km_rate *rate, struct key *ret)
{
    memset(ret, 0, sizeof(*ret));
    memcpy(ret->who, rate->who, strnlen(rate->who, sizeof(ret->who) - 1));
    memcpy(ret->rule, rate->rule, strnlen(rate->rule, sizeof(ret->rule) - 1));
    ret->count = rate->count;
    ret->period_ms = rate->period_ms;
}

/* The time in which one event drains. */
static int64_t interval_ns(const struct km_rate *rate)
{
    return (int64_t)(rate->period_ms * NS_PER_MS / rate->count);
}

static struct bucket *find_bucket(struct km_rate_counters *counters, const struct km_rate *rate)
{
    struct bucket *bucket;
    struct key key;

    make_key(rate, &key);
    HASH_FIND(hh, counters->buckets, &key, sizeof(key), bucket);
    return bucket;
}

static struct bucket *find_or_add_bucket(struct km_rate_counters *counters,
                                         const struct km_rate *rate, int64_t now_ns)
{
    struct bucket *bucket = find_bucket(counters, rate);
    if (bucket)
        return bucket;

    if (HASH_COUNT(counters->buckets) >= counters->sweep_at)
        remove_empty(counters, now_ns);

    bucket = calloc(1, sizeof(*bucket));
    if (!bucket)
        return NULL;

    make_key(rate, &bucket->key);
    HASH_ADD(hh, counters->buckets, key, sizeof(bucket->key), bucket);
    if (KM_HASH_WAS_ADDED(bucket))
        return bucket;

    free(bucket);
    return NULL;
}

static enum km_err fill(struct bucket *bucket, const struct km_rate *rate, int64_t now_ns)
{
    int64_t empty_ns = MAX(bucket->empty_ns, now_ns) + interval_ns(rate);

    if (empty_ns - now_ns > (int64_t)rate->count * interval_ns(rate))
        return KM_ERR_BUSY;

    bucket->empty_ns = empty_ns;
    return KM_OK;
}

enum km_err km_rate_count(struct km_rate_counters *counters, const struct km_rate *rate,
                          int64_t now_ms)
{
    int64_t now_ns = now_ms * NS_PER_MS;

    pthread_mutex_lock(&counters->lock);
    struct bucket *bucket = find_or_add_bucket(counters, rate, now_ns);
    enum km_err err = bucket ? fill(bucket, rate, now_ns) : KM_ERR_NOMEM;
    pthread_mutex_unlock(&counters->lock);
    return err;
}

void km_rate_add(struct km_rate_counters *counters, const struct km_rate *rate, uint64_t n,
                 int64_t now_ms)
{
    int64_t now_ns = now_ms * NS_PER_MS;
    int64_t latest_ns = now_ns + 2 * (int64_t)rate->count * interval_ns(rate);

    pthread_mutex_lock(&counters->lock);
    struct bucket *bucket = find_or_add_bucket(counters, rate, now_ns);
    if (bucket)
        bucket->empty_ns =
            MIN(MAX(bucket->empty_ns, now_ns) + (int64_t)n * interval_ns(rate), latest_ns);
    pthread_mutex_unlock(&counters->lock);
}

uint64_t km_rate_level(struct km_rate_counters *counters, const struct km_rate *rate,
                       int64_t now_ms)
{
    int64_t left_ns = 0;

    pthread_mutex_lock(&counters->lock);
    const struct bucket *bucket = find_bucket(counters, rate);
    if (bucket)
        left_ns = MAX(bucket->empty_ns - now_ms * NS_PER_MS, 0);
    pthread_mutex_unlock(&counters->lock);
    return (uint64_t)(left_ns / interval_ns(rate));
}

void km_rate_uncount(struct km_rate_counters *counters, const struct km_rate *rate, uint64_t n)
{
    pthread_mutex_lock(&counters->lock);
    struct bucket *bucket = find_bucket(counters, rate);
    if (bucket)
        bucket->empty_ns -= (int64_t)n * interval_ns(rate);
    pthread_mutex_unlock(&counters->lock);
}
