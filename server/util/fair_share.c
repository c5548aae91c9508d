/* SPDX-License-Identifier: Apache-2.0
 *
 * Divides a resource among identities, so that none can take it all. The accounts are in a hash
 * table under one lock. One exists only while its identity holds something, so the capacity also
 * bounds the table. Any thread.
 */
#include "server/util/fair_share.h"

#include "common/util/clock.h"
#include "common/util/hash_table.h"
#include "server/util/thread.h"

#include <assert.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

struct account {
    UT_hash_handle hh;
    size_t used;
    char uri[KM_IDENTITY_MAX];
};

/* A thread in km_fair_share_acquire_wait; on its stack. */
struct waiter {
    TAILQ_ENTRY(waiter) link;
    const struct km_identity *identity;
    size_t amount;
    bool is_charged;
};

struct km_fair_share {
    pthread_mutex_t lock;
    pthread_cond_t waiter_charged;
    TAILQ_HEAD(, waiter) waiters; /* oldest first */
    size_t available[KM_SHARE_CLASSES];
    struct account *accounts; /* by uri */
};

enum km_share_class km_share_class_of(const struct km_identity *identity)
{
    switch (identity->role) {
    case KM_ROLE_OPERATOR:
    case KM_ROLE_OFFICER:
        return KM_SHARE_ADMINISTRATORS;
    case KM_ROLE_SERVER:
        return KM_SHARE_SERVERS;
    default:
        return KM_SHARE_APPLICATIONS;
    }
}

bool km_fair_share_allows(size_t used, size_t amount, size_t available)
{
    return amount <= available && used <= available - amount;
}

struct km_fair_share *km_fair_share_new(size_t capacity, size_t reserve)
{
    struct km_fair_share *share = calloc(1, sizeof(*share));

    if (!share)
        return NULL;

    km_cond_init_monotonic(&share->waiter_charged);
    pthread_mutex_init(&share->lock, NULL);
    TAILQ_INIT(&share->waiters);

    for (int i = 0; i < KM_SHARE_CLASSES; i++)
        share->available[i] = i == KM_SHARE_APPLICATIONS ? capacity : reserve;
    return share;
}

void km_fair_share_free(struct km_fair_share *share)
{
    if (!share)
        return;

    assert(!share->accounts);
    pthread_cond_destroy(&share->waiter_charged);
    pthread_mutex_destroy(&share->lock);
    free(share);
}

static struct account *find_account(struct km_fair_share *share, const char *uri)
{
    struct account *account = NULL;

    HASH_FIND_STR(share->accounts, uri, account);
    return account;
}

/* Returns NULL when out of memory. */
static struct account *add_account(struct km_fair_share *share, const char *uri)
{
    struct account *account = calloc(1, sizeof(*account));
    if (!account)
        return NULL;

    strcpy(account->uri, uri);
    HASH_ADD_STR(share->accounts, uri, account);
    if (!KM_HASH_WAS_ADDED(account)) {
        free(account);
        return NULL;
    }

    return account;
}

static bool charge(struct km_fair_share *share, const struct km_identity *identity, size_t amount)
{
    size_t *available = &share->available[km_share_class_of(identity)];
    struct account *account = find_account(share, identity->uri);

    if (!km_fair_share_allows(account ? account->used : 0, amount, *available))
        return false;

    if (!account)
        account = add_account(share, identity->uri);
    if (!account)
        return false;

    account->used += amount;
    *available -= amount;
    return true;
}

bool km_fair_share_acquire(struct km_fair_share *share, const struct km_identity *identity,
                           size_t amount)
{
    if (amount == 0)
        return true;

    pthread_mutex_lock(&share->lock);
    bool is_charged = charge(share, identity, amount);
    pthread_mutex_unlock(&share->lock);
    return is_charged;
}

bool km_fair_share_acquire_wait(struct km_fair_share *share, const struct km_identity *identity,
                                size_t amount, unsigned timeout_ms)
{
    struct timespec deadline = km_clock_after(CLOCK_MONOTONIC, timeout_ms);
    struct waiter waiter = {.identity = identity, .amount = amount};
    int rc = 0;

    pthread_mutex_lock(&share->lock);
    waiter.is_charged = amount == 0 || charge(share, identity, amount);

    TAILQ_INSERT_TAIL(&share->waiters, &waiter, link);
    while (!waiter.is_charged && rc == 0)
        rc = pthread_cond_timedwait(&share->waiter_charged, &share->lock, &deadline);
    TAILQ_REMOVE(&share->waiters, &waiter, link);

    pthread_mutex_unlock(&share->lock);
    return waiter.is_charged;
}

/* The releasing thread does this, so that a new caller cannot take the units first. */
static void charge_waiters(struct km_fair_share *share)
{
    for (struct waiter *waiter = TAILQ_FIRST(&share->waiters); waiter;
         waiter = TAILQ_NEXT(waiter, link)) {
        if (!waiter->is_charged && charge(share, waiter->identity, waiter->amount)) {
            waiter->is_charged = true;
            pthread_cond_broadcast(&share->waiter_charged);
        }
    }
}

void km_fair_share_release(struct km_fair_share *share, const struct km_identity *identity,
                           size_t amount)
{
    if (amount == 0)
        return;

    pthread_mutex_lock(&share->lock);
    struct account *account = find_account(share, identity->uri);
    assert(account && account->used >= amount);

    share->available[km_share_class_of(identity)] += amount;
    account->used -= amount;
    if (account->used == 0) {
        HASH_DEL(share->accounts, account);
        free(account);
    }

    charge_waiters(share);
    pthread_mutex_unlock(&share->lock);
}
