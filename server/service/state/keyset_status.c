/* SPDX-License-Identifier: Apache-2.0
 *
 * Connects requests to the key set rotation job without a dependency on server/jobs. One lock
 * protects everything. Any thread.
 */
#include "server/service/state/keyset_status.h"

#include <pthread.h>
#include <stdlib.h>

struct km_keyset_status {
    pthread_mutex_t lock;
    struct km_keyset_report report;
    void (*on_refresh)(void *arg);
    void *arg;
};

struct km_keyset_status *km_keyset_status_new(void)
{
    struct km_keyset_status *status = calloc(1, sizeof(*status));

    if (status)
        pthread_mutex_init(&status->lock, NULL);
    return status;
}

void km_keyset_status_free(struct km_keyset_status *status)
{
    if (status)
        pthread_mutex_destroy(&status->lock);
    free(status);
}

void km_keyset_status_publish(struct km_keyset_status *status,
                              const struct km_keyset_report *report)
{
    pthread_mutex_lock(&status->lock);
    status->report = *report;
    pthread_mutex_unlock(&status->lock);
}

void km_keyset_status_read(struct km_keyset_status *status, struct km_keyset_report *ret)
{
    pthread_mutex_lock(&status->lock);
    *ret = status->report;
    pthread_mutex_unlock(&status->lock);
}

void km_keyset_status_watch(struct km_keyset_status *status, void (*on_refresh)(void *arg),
                            void *arg)
{
    pthread_mutex_lock(&status->lock);
    status->on_refresh = on_refresh;
    status->arg = arg;
    pthread_mutex_unlock(&status->lock);
}

void km_keyset_status_refresh(struct km_keyset_status *status)
{
    pthread_mutex_lock(&status->lock);
    if (status->on_refresh)
        status->on_refresh(status->arg);
    pthread_mutex_unlock(&status->lock);
}
