/* SPDX-License-Identifier: Apache-2.0
 *
 * Each round asks the other servers which key sets they have, and then goes through all records. Re-wrapping needs what
 * `keymoot hsm rotate` left in the HSM where it ran, so one server does it. A record that a program changes meanwhile
 * is met again in the next round: the store takes a new version only for the one that it was made from.
 */
#include "mover.h"

#include "call_audit.h"
#include "change.h"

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
#define BATCH 64 /* records on their way through the log at once: each waits until older versions are out of use */

struct km_mover {
    struct km_service *service;
    struct km_backend *hsm;
    pthread_t thread;
    pthread_mutex_t lock;
    pthread_cond_t wake;
    bool stop;
    unsigned n_proposed; /* without an answer yet */
    atomic_uint others, others_away;
    atomic_ullong left;
};

/* --- one record --- */

/* On the loop thread. */
static void on_applied(void *arg, enum km_err err, uint64_t index, const Kml__Result *result)
{
    struct km_mover *mover = arg;
    (void)err, (void)index, (void)result; /* what did not happen is seen in the next round */
    pthread_mutex_lock(&mover->lock);
    mover->n_proposed--;
    pthread_cond_signal(&mover->wake);
    pthread_mutex_unlock(&mover->lock);
}

static bool propose(struct km_mover *mover, Kml__Object *object, uint64_t expect_version)
{
    Kml__ObjectReplace body = KML__OBJECT_REPLACE__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    body.object = object;
    body.expect_version = expect_version;
    command.version = KM_LOG_VERSION;
    command.body_case = KML__COMMAND__BODY_OBJECT_REPLACE;
    command.object_replace = &body;
    Kml__Command *own = km_command_dup(&command);
    if (!own)
        return false;
    pthread_mutex_lock(&mover->lock);
    mover->n_proposed++;
    pthread_mutex_unlock(&mover->lock);
    km_replica_propose(mover->service->replica, own, on_applied, mover);
    return true;
}

/* Whether another HSM can use it, too, as for a new key. */
static bool is_proven(struct km_mover *mover, const Kml__Object *object)
{
    const struct km_service *service = mover->service;
    struct km_witness_count count;
    ProtobufCBinaryData packed = {kml__object__get_packed_size(object), NULL};
    if (service->conf.prove < 2)
        return true;
    packed.data = malloc(packed.len);
    if (!packed.data)
        return false;
    kml__object__pack(object, packed.data);
    km_witnesses_ask(service->witnesses, &packed, service->conf.prove - 1, PROVE_MS, &count);
    free(packed.data);
    return count.able + 1 >= service->conf.prove || count.unable == 0;
}

static bool audit(struct km_mover *mover, const struct km_object *object, const Kml__Object *rewrapped)
{
    struct km_audit_object key = {.role = "key"};
    const struct km_audit_arg key_set = {.name = "key_set", .number = km_hsm_set_of(rewrapped)};
    const struct km_audit_event event = {
        .operation = "key.rewrap",
        .token = object->token,
        .objects = &key,
        .n_objects = 1,
        .args = &key_set,
        .n_args = 1,
    };

    memcpy(key.id, object->id, KM_ID_LEN);
    return km_service_audit_proposal(mover->service, event) == KM_OK;
}

static enum km_backend_result move(struct km_mover *mover, const struct km_object *object, const Kml__Object *old)
{
    Kml__Object made = KML__OBJECT__INIT;
    Kml__Head *head = kml__head__unpack(NULL, object->head_len, object->head);
    if (!head)
        return KM_BE_NO_MEMORY;
    head->version++;
    enum km_backend_result result = km_hsm_rewrap(mover->hsm, old, head, &made);
    if (result == KM_BE_OK &&
        (!is_proven(mover, &made) || !audit(mover, object, &made) || !propose(mover, &made, object->version)))
        result = KM_BE_GONE;
    free(made.head.data);
    free(made.seal.data);
    kml__head__free_unpacked(head, NULL);
    return result;
}

/* --- all of them --- */

/* Waits until at most `n` proposals are under way. False: stop. */
static bool wait_proposed(struct km_mover *mover, unsigned n)
{
    pthread_mutex_lock(&mover->lock);
    while (!mover->stop && mover->n_proposed > n)
        pthread_cond_wait(&mover->wake, &mover->lock);
    bool goes_on = !mover->stop;
    pthread_mutex_unlock(&mover->lock);
    return goes_on;
}

struct round {
    unsigned newest, set; /* in this HSM; and the one that all have, to which records move */
    bool can_move;
    uint64_t left, moved;
};

static bool look_at(struct km_mover *mover, const struct km_object *object, struct round *round)
{
    Kml__Object record = km_object_record(object);
    unsigned set = km_hsm_set_of(&record);
    round->left += set != 0 && set < round->newest;
    if (set == 0 || set >= round->set || !round->can_move)
        return true;
    enum km_backend_result result = move(mover, object, &record);
    round->can_move = result == KM_BE_OK || result == KM_BE_BAD_RECORD;
    if (!round->can_move && result != KM_BE_ELSEWHERE /* the set was made in another HSM, whose server moves them */)
        km_log(KM_LOG_WARN, "no key can be wrapped under key set %u now: %s", round->set, km_backend_reason());
    round->moved += result == KM_BE_OK;
    if (result == KM_BE_OK && mover->left > 0)
        mover->left--;
    if (result == KM_BE_BAD_RECORD)
        km_log(KM_LOG_ERROR, "a key's record does not pass the HSM's check and stays under key set %u", set);
    return wait_proposed(mover, BATCH - 1);
}

static bool go_through(struct km_mover *mover, const struct km_token *token, struct round *round)
{
    const struct km_object *found[BATCH];
    uint8_t after[KM_ID_LEN];
    bool has_more = true, goes_on = true;
    for (const uint8_t *from = NULL; has_more && goes_on; from = after) {
        size_t n = km_store_find(mover->service->store, token->id, NULL, 0, true /* private ones, too */, from, found,
                                 BATCH, &has_more);
        for (size_t i = 0; i < n; i++) {
            goes_on = goes_on && look_at(mover, found[i], round);
            memcpy(after, found[i]->id, KM_ID_LEN);
            km_object_unref(found[i]);
        }
    }
    return goes_on;
}

/* All tokens, until it says stop. False: out of memory. */
static bool go_everywhere(struct km_mover *mover, struct round *round)
{
    struct km_token *tokens = NULL;
    size_t n = 0;
    if (km_store_tokens(mover->service->store, &tokens, &n))
        return false;
    for (size_t i = 0; i < n && go_through(mover, &tokens[i], round); i++)
        ;
    free(tokens);
    return true;
}

bool km_mover_count(struct km_mover *mover, unsigned newest, uint64_t *ret)
{
    struct round round = {.newest = newest, .set = newest}; /* can_move false: it only counts */
    bool is_read = go_everywhere(mover, &round);
    *ret = round.left;
    return is_read;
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
    struct round round = {.newest = status.newest_set, .set = status.newest_set};
    if (count.set != 0 && count.set < round.set)
        round.set = count.set;
    round.can_move = status.state == KM_HSM_UP && count.unable == 0 && km_replica_is_fresh(service->replica);
    if (count.unable == 0) /* else somebody may lack the newest one: as it was */
        km_hsm_use_set(mover->hsm, round.set);
    uint64_t left = 0;
    if (round.newest < 2 || !km_mover_count(mover, round.newest, &left))
        return;
    mover->left = left;
    if (left == 0 || !go_everywhere(mover, &round))
        return;
    if (round.moved > 0)
        km_log(KM_LOG_INFO, "%llu keys were wrapped under key set %u", (unsigned long long)round.moved, round.set);
    mover->left = round.left - round.moved;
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
    pthread_mutex_lock(&mover->lock);
    while (mover->n_proposed > 0) /* the loop still runs, and answers them all */
        pthread_cond_wait(&mover->wake, &mover->lock);
    pthread_mutex_unlock(&mover->lock);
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
