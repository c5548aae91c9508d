/* SPDX-License-Identifier: Apache-2.0
 *
 * A bounded set of used objects, in the order of their first use, under one lock. However often a
 * key is used, it is written to the log about once per hour. Any thread.
 */
#include "server/service/state/last_use.h"

#include "common/util/clock.h"
#include "common/util/hash_table.h"
#include "common/wire/message.h"
#include "server/service/state/state_private.h"
#include "server/store/store_last_use.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#define PRECISION_MS (60u * 60 * 1000)
#define QUEUE_MAX 65536
#define PROPOSAL_TIMEOUT_MS 2000

struct use {
    uint8_t id[KM_ID_LEN];
    UT_hash_handle hh;
};

struct km_last_use_queue {
    pthread_mutex_t lock;
    struct use *uses; /* by id; only the committing thread removes entries */
};

struct km_last_use_queue *km_last_use_queue_new(void)
{
    struct km_last_use_queue *queue = calloc(1, sizeof(*queue));

    if (queue)
        pthread_mutex_init(&queue->lock, NULL);
    return queue;
}

static void remove_oldest(struct km_last_use_queue *queue, size_t n)
{
    for (; n > 0 && queue->uses; n--) {
        struct use *use = queue->uses;

        /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc): it misses that HASH_DEL moves the head */
        HASH_DEL(queue->uses, use);
        free(use);
    }
}

void km_last_use_queue_free(struct km_last_use_queue *queue)
{
    if (!queue)
        return;

    remove_oldest(queue, QUEUE_MAX);
    pthread_mutex_destroy(&queue->lock);
    free(queue);
}

static void add(struct km_service *service, const char *who, const uint8_t id[KM_ID_LEN])
{
    const struct km_rate share = {who, "last use", KM_USES_PER_COMMAND / 4, 1000 /* ms */};
    struct km_last_use_queue *queue = service->last_use_queue;
    struct use *use = NULL;

    HASH_FIND(hh, queue->uses, id, KM_ID_LEN, use);
    if (use || HASH_COUNT(queue->uses) >= QUEUE_MAX)
        return;

    /* The queue drains by one command each second, so one identity cannot fill its second half. */
    if (HASH_COUNT(queue->uses) >= QUEUE_MAX / 2 &&
        km_rate_count(service->rate_counters, &share, km_now_ms()) != KM_OK)
        return;

    use = calloc(1, sizeof(*use));
    if (!use)
        return;

    memcpy(use->id, id, KM_ID_LEN);
    HASH_ADD(hh, queue->uses, id, KM_ID_LEN, use);
    if (!KM_HASH_WAS_ADDED(use))
        free(use);
}

void km_last_use_note(struct km_service *service, const char *who, const uint8_t id[KM_ID_LEN])
{
    struct km_last_use_queue *queue = service->last_use_queue;

    if (km_store_last_use_ms(service->store, id) + PRECISION_MS > km_store_time_ms(service->store))
        return;

    pthread_mutex_lock(&queue->lock);
    add(service, who, id);
    pthread_mutex_unlock(&queue->lock);
}

void km_last_use_commit(struct km_service *service)
{
    struct km_last_use_queue *queue = service->last_use_queue;
    ProtobufCBinaryData ids[KM_USES_PER_COMMAND];
    Kml__ObjectsUsed body = KML__OBJECTS_USED__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    Kml__Result *result = NULL;

    pthread_mutex_lock(&queue->lock);
    for (struct use *use = queue->uses; use && body.n_ids < KM_USES_PER_COMMAND; use = use->hh.next)
        ids[body.n_ids++] = km_bytes(use->id, KM_ID_LEN);
    pthread_mutex_unlock(&queue->lock);

    if (body.n_ids == 0 || !km_replica_has_lease(service->replica))
        return;

    body.ids = ids;
    command.body_case = KML__COMMAND__BODY_OBJECTS_USED;
    command.objects_used = &body;
    if (km_service_propose(service, &command, PROPOSAL_TIMEOUT_MS, &result) != KM_OK)
        return;

    kml__result__free_unpacked(result, NULL);

    pthread_mutex_lock(&queue->lock);
    remove_oldest(queue, body.n_ids);
    pthread_mutex_unlock(&queue->lock);
}
