/* SPDX-License-Identifier: Apache-2.0
 *
 * A hash table of accounts under one lock. An account exists only while its identity holds
 * something, so the capacity also bounds the table.
 */
#include "server/util/quota.h"

#include "common/util/clock.h"
#include "common/util/hash_table.h"

#include <assert.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

struct account {
    UT_hash_handle hh;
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
    struct account *accounts; /* by uri */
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

    assert(!quota->accounts);
    pthread_cond_destroy(&quota->waiter_charged);
    pthread_mutex_destroy(&quota->lock);
    free(quota);
}

static struct account *find_account(struct km_quota *quota, const char *uri)
{
    struct account *account = NULL;

    HASH_FIND_STR(quota->accounts, uri, account);
    return account;
}

/* Returns NULL when out of memory. */
static struct account *add_account(struct km_quota *quota, const char *uri)
{
    struct account *account = calloc(1, sizeof(*account));
    if (!account)
        return NULL;

    strcpy(account->uri, uri);
    HASH_ADD_STR(quota->accounts, uri, account);
    if (!KM_HASH_WAS_ADDED(account)) {
        free(account);
        return NULL;
    }

    return account;
}

static bool charge(struct km_quota *quota, const struct km_identity *identity, size_t amount)
{
    size_t *available = &quota->available[km_quota_class_of(identity)];
    struct account *account = find_account(quota, identity->uri);

    if (!km_quota_allows(account ? account->held : 0, amount, *available))
        return false;

    if (!account)
        account = add_account(quota, identity->uri);
    if (!account)
        return false;

    account->held += amount;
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
    struct account *account = find_account(quota, identity->uri);
    assert(account && account->held >= amount);

    quota->available[km_quota_class_of(identity)] += amount;
    account->held -= amount;
    if (account->held == 0) {
        HASH_DEL(quota->accounts, account);
        free(account);
    }

    charge_waiters(quota);
    pthread_mutex_unlock(&quota->lock);
}
