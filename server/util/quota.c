/* SPDX-License-Identifier: Apache-2.0
 *
 * A hash table of accounts under one lock. An account exists only while its identity holds
 * something, so the capacity also bounds the table.
 */
#include "server/util/quota.h"

#include "common/util/clock.h"

#include <assert.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

#define BUCKETS 256

struct account {
    struct account *next;
    size_t held;
    char uri[KM_IDENTITY_MAX];
};

/* A thread in km_quota_acquire_wait; on its stack. */
struct waiter {
    TAILQ_ENTRY(waiter) link;
    const struct km_identity *identity;
    size_t amount;
    bool is_charged;
};

struct km_quota {
    pthread_mutex_t lock;
    pthread_cond_t waiter_charged;
    TAILQ_HEAD(, waiter) waiters; /* oldest first */
    size_t available[KM_QUOTA_CLASSES];
    struct account *buckets[BUCKETS];
};

enum km_quota_class km_quota_class_of(const struct km_identity *identity)
{
    switch (identity->role) {
    case KM_ROLE_OPERATOR:
    case KM_ROLE_OFFICER:
        return KM_QUOTA_ADMINISTRATORS;
    case KM_ROLE_SERVER:
        return KM_QUOTA_SERVERS;
    default:
        return KM_QUOTA_APPLICATIONS;
    }
}

bool km_quota_allows(size_t held, size_t amount, size_t available)
{
    return amount <= available && held <= available - amount;
}

struct km_quota *km_quota_new(size_t capacity, size_t reserve)
{
    struct km_quota *quota = calloc(1, sizeof(*quota));

    if (!quota)
        return NULL;

    pthread_condattr_t attr;
    pthread_condattr_init(&attr);
    pthread_condattr_setclock(&attr, CLOCK_MONOTONIC);
    pthread_cond_init(&quota->waiter_charged, &attr);
    pthread_condattr_destroy(&attr);

    pthread_mutex_init(&quota->lock, NULL);
    TAILQ_INIT(&quota->waiters);

    for (int i = 0; i < KM_QUOTA_CLASSES; i++)
        quota->available[i] = i == KM_QUOTA_APPLICATIONS ? capacity : reserve;
    return quota;
}

void km_quota_free(struct km_quota *quota)
{
    if (!quota)
        return;

    for (size_t i = 0; i < BUCKETS; i++)
        assert(!quota->buckets[i]);
    pthread_cond_destroy(&quota->waiter_charged);
    pthread_mutex_destroy(&quota->lock);
    free(quota);
}

/* The link that points to the account of `uri`, or the NULL link at the end of its bucket. */
static struct account **find_account(struct km_quota *quota, const char *uri)
{
    uint32_t hash = 2166136261u; /* FNV-1a */

    for (const char *p = uri; *p; p++)
        hash = (hash ^ (uint8_t)*p) * 16777619u;

    struct account **link = &quota->buckets[hash % BUCKETS];
    while (*link && strcmp((*link)->uri, uri) != 0)
        link = &(*link)->next;
    return link;
}

static bool charge(struct km_quota *quota, const struct km_identity *identity, size_t amount)
{
    size_t *available = &quota->available[km_quota_class_of(identity)];
    struct account **link = find_account(quota, identity->uri);

    if (!km_quota_allows(*link ? (*link)->held : 0, amount, *available))
        return false;

    if (!*link) {
        *link = calloc(1, sizeof(**link));
        if (!*link)
            return false;
        strcpy((*link)->uri, identity->uri);
    }

    (*link)->held += amount;
    *available -= amount;
    return true;
}

bool km_quota_acquire(struct km_quota *quota, const struct km_identity *identity, size_t amount)
{
    if (amount == 0)
        return true;

    pthread_mutex_lock(&quota->lock);
    bool is_charged = charge(quota, identity, amount);
    pthread_mutex_unlock(&quota->lock);
    return is_charged;
}

bool km_quota_acquire_wait(struct km_quota *quota, const struct km_identity *identity,
                           size_t amount, unsigned timeout_ms)
{
    struct timespec deadline = km_clock_after(CLOCK_MONOTONIC, timeout_ms);
    struct waiter waiter = {.identity = identity, .amount = amount};
    int rc = 0;

    pthread_mutex_lock(&quota->lock);
    waiter.is_charged = amount == 0 || charge(quota, identity, amount);

    TAILQ_INSERT_TAIL(&quota->waiters, &waiter, link);
    while (!waiter.is_charged && rc == 0)
        rc = pthread_cond_timedwait(&quota->waiter_charged, &quota->lock, &deadline);
    TAILQ_REMOVE(&quota->waiters, &waiter, link);

    pthread_mutex_unlock(&quota->lock);
    return waiter.is_charged;
}

/* The releasing thread does this, so that a new caller cannot take the units first. */
static void charge_waiters(struct km_quota *quota)
{
    for (struct waiter *waiter = TAILQ_FIRST(&quota->waiters); waiter;
         waiter = TAILQ_NEXT(waiter, link)) {
        if (!waiter->is_charged && charge(quota, waiter->identity, waiter->amount)) {
            waiter->is_charged = true;
            pthread_cond_broadcast(&quota->waiter_charged);
        }
    }
}

void km_quota_release(struct km_quota *quota, const struct km_identity *identity, size_t amount)
{
    if (amount == 0)
        return;

    pthread_mutex_lock(&quota->lock);
    struct account **link = find_account(quota, identity->uri);
    struct account *account = *link;
    assert(account && account->held >= amount);

    quota->available[km_quota_class_of(identity)] += amount;
    account->held -= amount;
    if (account->held == 0) {
        *link = account->next;
        free(account);
    }

    charge_waiters(quota);
    pthread_mutex_unlock(&quota->lock);
}
