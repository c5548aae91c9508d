/* SPDX-License-Identifier: Apache-2.0
 *
 * PIN attempt locks, stored as a list under one mutex. An (identity, token) pair has an entry
 * only while it has an attempt in progress or a pending failure. Any thread.
 */
#include "server/auth/pin_lock.h"

#include "common/util/clock.h"
#include "server/util/thread.h"

#include <assert.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>

struct entry {
    struct entry *next;
    bool is_held;
    struct km_pin_failure failure;
    uint8_t token[KM_ID_LEN];
    char identity[];
};

struct km_pin_locks {
    pthread_mutex_t mutex;
    pthread_cond_t released;
    struct entry *entries;
};

struct km_pin_locks *km_pin_locks_new(void)
{
    struct km_pin_locks *locks = calloc(1, sizeof(*locks));

    if (!locks)
        return NULL;

    pthread_mutex_init(&locks->mutex, NULL);
    km_cond_init_monotonic(&locks->released);
    return locks;
}

void km_pin_locks_free(struct km_pin_locks *locks)
{
    if (!locks)
        return;

    while (locks->entries) {
        struct entry *entry = locks->entries;

        assert(!entry->is_held);
        locks->entries = entry->next;
        free(entry);
    }

    pthread_cond_destroy(&locks->released);
    pthread_mutex_destroy(&locks->mutex);
    free(locks);
}

/* Returns the link to the entry, or the end of the list. */
static struct entry **find(struct km_pin_locks *locks, const char *identity, const uint8_t *token)
{
    struct entry **link = &locks->entries;

    while (*link && (memcmp((*link)->token, token, KM_ID_LEN) != 0 ||
                     strcmp((*link)->identity, identity) != 0))
        link = &(*link)->next;
    return link;
}

static enum km_err acquire(struct km_pin_locks *locks, const char *identity, const uint8_t *token,
                           int64_t deadline_ms, struct km_pin_failure *ret)
{
    struct timespec deadline = km_clock_at(deadline_ms);
    struct entry **link = find(locks, identity, token);

    while (*link && (*link)->is_held) {
        if (pthread_cond_timedwait(&locks->released, &locks->mutex, &deadline) != 0)
            return KM_ERR_BUSY;
        link = find(locks, identity, token);
    }

    if (!*link) {
        *link = calloc(1, sizeof(**link) + strlen(identity) + 1);
        if (!*link)
            return KM_ERR_NOMEM;

        strcpy((*link)->identity, identity);
        memcpy((*link)->token, token, KM_ID_LEN);
    }

    (*link)->is_held = true;
    *ret = (*link)->failure;
    return KM_OK;
}

enum km_err km_pin_lock(struct km_pin_locks *locks, const char *identity,
                        const uint8_t token[KM_ID_LEN], int64_t deadline_ms,
                        struct km_pin_failure *ret)
{
    pthread_mutex_lock(&locks->mutex);
    enum km_err err = acquire(locks, identity, token, deadline_ms, ret);
    pthread_mutex_unlock(&locks->mutex);
    return err;
}

void km_pin_unlock(struct km_pin_locks *locks, const char *identity, const uint8_t token[KM_ID_LEN],
                   const struct km_pin_failure *failure)
{
    pthread_mutex_lock(&locks->mutex);
    struct entry **link = find(locks, identity, token);
    struct entry *entry = *link;

    assert(entry && entry->is_held);
    entry->is_held = false;
    entry->failure = *failure;
    if (!failure->is_pending) {
        *link = entry->next;
        free(entry);
    }

    pthread_cond_broadcast(&locks->released);
    pthread_mutex_unlock(&locks->mutex);
}
