/* SPDX-License-Identifier: Apache-2.0
 *
 * Each round asks the other servers which key sets they have, and then goes through all records. Re-wrapping needs what
 * `keymoot hsm rotate` left in the HSM where it ran, so one server does it. A record that a program changes meanwhile
 * is met again in the next round: the store takes a new version only for the one that it was made from.
 */
#include "mover.h"

#include "rewrap.h"

#include "../../common/clock.h"
#include "../../common/log.h"
#include "../hsm/head.h"
#include "../hsm/p11/hsm.h"
#include "../hsm/router.h"

#include <limits.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#define PERIOD_MS 2000
#define EARLY_MS 250 /* while servers that have just started still miss each other */
#define EARLY_ROUNDS 40
#define PROVE_MS 1500

struct km_mover {
    struct km_service *service;
    struct km_backend *hsm;
    pthread_t thread;
    pthread_mutex_t lock;
    pthread_cond_t wake;
    atomic_bool stop;
    atomic_uint others, others_away;
    atomic_ullong left;
};

/* Whether another HSM can use it, too, as for a new key. */
static bool is_proven(struct km_mover *mover, const Kml__Object *object)
{
    const struct km_service *service = mover->service;
    struct km_witness_count count;
    ProtobufCBinaryData packed = {kml__object__get_packed_size(object), NULL};
    if (service->conf.prove < 2)
        return true;
    if (km_hsm_is_adopted(object)) /* only its tag changes, and no other HSM need hold it */
        return true;
    packed.data = malloc(packed.len);
    if (!packed.data)
        return false;
    kml__object__pack(object, packed.data);
    km_witnesses_ask(service->witnesses, &packed, service->conf.prove - 1, PROVE_MS, &count);
    free(packed.data);
    return count.able + 1 >= service->conf.prove || count.unable == 0;
}

struct round {
    struct km_mover *mover;
    unsigned set; /* records under older key sets are pending */
};

static bool is_pending(void *arg, const Kml__Object *record)
{
    const struct round *round = arg;
    unsigned set = km_hsm_set_of(record);

    return set != 0 && set < round->set;
}

static enum km_rewrap_step rewrap(void *arg, const Kml__Object *old, Kml__Head *head, Kml__Object *ret)
{
    const struct round *round = arg;
    struct km_mover *mover = round->mover;

    if (mover->stop)
        return KM_REWRAP_STOP;

    enum km_backend_result result = km_hsm_rewrap(mover->hsm, old, head, ret);
    if (result == KM_BE_ELSEWHERE) /* the set was made in another HSM, whose server moves the keys */
        return KM_REWRAP_STOP;
    if (result == KM_BE_BAD_RECORD) {
        km_log(KM_LOG_ERROR, "a key's record does not pass the HSM's check and stays under key set %u",
               km_hsm_set_of(old));
        return KM_REWRAP_SKIP;
    }
    if (result != KM_BE_OK || !is_proven(mover, ret)) {
        km_log(KM_LOG_WARN, "no key can be wrapped under key set %u now: %s", round->set, km_backend_reason());
        return KM_REWRAP_STOP;
    }

    if (mover->left > 0)
        mover->left--;
    return KM_REWRAP_REPLACE;
}

static struct km_rewrap_job job_of(struct round *round)
{
    return (struct km_rewrap_job){
        .service = round->mover->service,
        .arg = round,
        .is_pending = is_pending,
        .rewrap = rewrap,
        .target = {.name = "key_set", .number = round->set},
    };
}

bool km_mover_count(struct km_mover *mover, unsigned newest, uint64_t *ret)
{
    struct round round = {.mover = mover, .set = newest};
    struct km_rewrap_job job = job_of(&round);

    return km_rewrap_count(&job, ret) == KM_OK;
}

static void keep(struct km_mover *mover)
{
    struct km_service *service = mover->service;
    const ProtobufCBinaryData none = {0, NULL};
    struct km_witness_count count;
    struct km_hsm_status status;
    km_hsm_status(mover->hsm, &status);
    km_witnesses_ask(service->witnesses, &none, UINT_MAX, 0, &count);
    mover->others = count.able;
    mover->others_away = count.unable;
    struct round round = {.mover = mover, .set = status.newest_set};
    if (count.set != 0 && count.set < round.set)
        round.set = count.set;
    bool can_move = status.state == KM_HSM_UP && count.unable == 0 && km_replica_is_fresh(service->replica);
    if (count.unable == 0) /* else somebody may lack the newest one: as it was */
        km_hsm_use_set(mover->hsm, round.set);
    uint64_t left = 0;
    if (status.newest_set < 2 || !km_mover_count(mover, status.newest_set, &left))
        return;
    mover->left = left;
    if (left == 0 || !can_move)
        return;

    struct km_rewrap_job job = job_of(&round);
    uint64_t moved = km_rewrap_run(&job);
    if (moved > 0)
        km_log(KM_LOG_INFO, "%llu keys were wrapped under key set %u", (unsigned long long)moved, round.set);
    if (km_mover_count(mover, status.newest_set, &left))
        mover->left = left;
}

static void *run(void *arg)
{
    struct km_mover *mover = arg;
    bool goes_on = true;
    for (unsigned n = 1; goes_on; n++) {
        int64_t start = km_now_ms();
        keep(mover);
        int64_t next = start + (mover->others == 0 && n < EARLY_ROUNDS ? EARLY_MS : PERIOD_MS);
        struct timespec t = km_clock_at(next);
        pthread_mutex_lock(&mover->lock);
        while (!mover->stop && pthread_cond_timedwait(&mover->wake, &mover->lock, &t) == 0)
            ;
        goes_on = !mover->stop;
        pthread_mutex_unlock(&mover->lock);
    }
    return NULL;
}

enum km_err km_mover_start(struct km_service *service, struct km_mover **ret)
{
    pthread_condattr_t attr;
    struct km_mover *mover = calloc(1, sizeof(*mover));
    if (!mover)
        return KM_ERR_NOMEM;
    mover->service = service;
    mover->hsm = km_router_hsm(service->backend);
    pthread_mutex_init(&mover->lock, NULL);
    pthread_condattr_init(&attr);
    pthread_condattr_setclock(&attr, CLOCK_MONOTONIC);
    pthread_cond_init(&mover->wake, &attr);
    pthread_condattr_destroy(&attr);
    if (pthread_create(&mover->thread, NULL, run, mover)) {
        free(mover);
        return KM_ERR_NOMEM;
    }
    *ret = mover;
    return KM_OK;
}

void km_mover_stop(struct km_mover *mover)
{
    if (!mover)
        return;
    pthread_mutex_lock(&mover->lock);
    mover->stop = true;
    pthread_cond_signal(&mover->wake);
    pthread_mutex_unlock(&mover->lock);
    pthread_join(mover->thread, NULL);
    pthread_cond_destroy(&mover->wake);
    pthread_mutex_destroy(&mover->lock);
    free(mover);
}

void km_mover_report(struct km_mover *mover, Kmw__HsmStatus *out)
{
    if (!mover)
        return;
    out->others = mover->others;
    out->others_away = mover->others_away;
    out->left = mover->left;
}
