/* SPDX-License-Identifier: Apache-2.0
 *
 * The first key set enters the log as soon as one server has it. A later one enters only when every
 * member's HSM has identical keys, and is the current set from then on. Rewrapping needs the twins
 * that `keymoot hsm rotate` left in the HSM where it ran, so usually one server does it.
 */
#include "server/jobs/keyset_rotation.h"

#include "server/jobs/rewrap.h"
#include "server/service/change.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "server/backend/pkcs11/parent/hsm.h"
#include "server/backend/router.h"
#include "server/object/metadata.h"
#include "server/service/call_audit.h"
#include "server/util/log_limiter.h"

#include <inttypes.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#define PERIOD_MS 2000
#define STARTING_MS 50 /* between rounds until the server has a lease and the log has a key set */
#define PROPOSE_MS 2000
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
    bool is_woken;                    /* under `lock` */
    char problem[KM_HSM_MESSAGE_MAX]; /* last logged; written under `lock` */
    bool is_refused;                  /* likewise: `problem` is more than a warning */
};

/* Whether another HSM can use it, too, as for a new key. */
static bool is_proven(struct km_mover *mover, const Kml__Object *object)
{
    const struct km_service *service = mover->service;
    struct km_key_check count;
    ProtobufCBinaryData packed = {kml__object__get_packed_size(object), NULL};

    if (service->conf.prove < 2)
        return true;
    if (km_hsm_is_adopted(object) ||
        km_hsm_is_native(object)) /* only the tag changes, and an HSM may lack the key */
        return true;

    packed.data = malloc(packed.len);
    if (!packed.data)
        return false;

    kml__object__pack(object, packed.data);
    km_peer_check_key(service->peer_checker, &packed, service->conf.prove - 1, PROVE_MS, &count);
    free(packed.data);
    return count.able + 1 >= service->conf.prove || count.unable == 0;
}

struct round {
    struct km_mover *mover;
    unsigned set; /* records under older key sets are pending */
    const struct km_keyset_list *held;
};

static bool is_pending(void *arg, const Kml__Object *record)
{
    const struct round *round = arg;
    unsigned set = km_hsm_set_of(record);

    return set < round->set &&
           km_keyset_is_complete(km_keyset_list_find(round->held, set), round->held->mode);
}

static enum km_rewrap_step rewrap(void *arg, const Kml__Object *old, Kml__Metadata *metadata,
                                  Kml__Object *ret)
{
    struct km_error error = {0};
    const struct round *round = arg;
    struct km_mover *mover = round->mover;

    if (mover->stop)
        return KM_REWRAP_STOP;

    enum km_backend_result result = km_hsm_rewrap(mover->hsm, old, metadata, ret, &error);
    if (result ==
        KM_BE_RETRY_OTHER) /* the set was made in another HSM, whose server moves the keys */
        return KM_REWRAP_STOP;
    if (result == KM_BE_BAD_RECORD) {
        KM_LOG_LIMITED(KM_LOG_ERROR, "a key stays under key set %u: %s", km_hsm_set_of(old),
                       error.reason);
        return KM_REWRAP_SKIP;
    }

    if (result != KM_BE_OK || !is_proven(mover, ret)) {
        km_log(KM_LOG_WARN, "no key can be wrapped under key set %u now: %s", round->set,
               error.reason);
        return KM_REWRAP_STOP;
    }

    if (mover->left > 0)
        mover->left--;
    return KM_REWRAP_REPLACE;
}

static void move_records(struct km_mover *mover, const struct km_keyset_list *held,
                         unsigned current)
{
    struct round round = {.mover = mover, .set = current, .held = held};
    const struct km_rewrap_job job = {
        .service = mover->service,
        .arg = &round,
        .is_pending = is_pending,
        .rewrap = rewrap,
        .target = {.name = "key_set", .number = current},
    };

    uint64_t moved = km_rewrap_run(&job);

    if (moved > 0)
        km_log(KM_LOG_INFO, "%" PRIu64 " keys were wrapped under key set %u", moved, current);
}

static bool count_record(void *arg, const Kml__Object *record)
{
    struct km_keyset_list *list = arg;
    unsigned number = km_hsm_set_of(record);

    for (size_t i = 0; i < list->n; i++)
        if (list->sets[i].number == number)
            list->sets[i].records++;
    return number != 0;
}

enum km_err km_keysets_count(struct km_service *service, struct km_keyset_list *ret)
{
    const struct km_rewrap_job job = {.service = service, .arg = ret, .is_pending = count_record};
    uint64_t total;

    km_store_keysets(service->store, ret);
    return km_rewrap_count(&job, &total);
}

/* --- key sets in the log --- */

static bool propose_set(struct km_mover *mover, struct km_keyset_info info, int mode,
                        unsigned current)
{
    char fingerprint[KM_KEYSET_FINGERPRINT_SIZE];
    const struct km_audit_arg number = {.name = "key_set", .number = info.number};
    const struct km_audit_event event = {
        .operation = "hsm.add-key-set", .args = &number, .n_args = 1};
    Kml__KeySet set = KML__KEY_SET__INIT;
    Kml__KeySetAdd body = KML__KEY_SET_ADD__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    Kml__Result *result = NULL;

    set.number = info.number;
    set.check_values = (ProtobufCBinaryData){sizeof(info.checks), (uint8_t *)info.checks};
    body.set = &set;
    body.hsm_mode = (uint32_t)mode;
    body.expect_current = current;
    command.body_case = KML__COMMAND__BODY_KEY_SET_ADD;
    command.key_set_add = &body;

    if (km_service_audit_proposal(mover->service, event) != KM_OK ||
        km_service_propose(mover->service, &command, PROPOSE_MS, &result) != KM_OK)
        return false;

    bool is_added = result->rv == CKR_OK;
    if (is_added)
        km_log(KM_LOG_INFO, "key set %u (%s) is now the current one", info.number,
               km_keyset_fingerprint(&info, fingerprint));
    else if (result->rv != CKR_FUNCTION_REJECTED) /* otherwise another server was faster */
        KM_LOG_LIMITED(KM_LOG_ERROR, "cannot add key set %u: %s", info.number, result->reason);

    kml__result__free_unpacked(result, NULL);
    return is_added;
}

/* Adds the oldest complete set above `current` that all `peers` have. True if it did. */
static bool add_next_set(struct km_mover *mover, const struct km_keyset_list *held,
                         unsigned current, const struct km_peer_hsms *peers)
{
    for (size_t i = 0; i < held->n; i++) {
        const struct km_keyset_info *set = &held->sets[i];

        if (set->number > current && km_keyset_is_complete(set, held->mode) &&
            !km_peer_lacking(peers, set))
            return propose_set(mover, *set, held->mode, current);
    }

    return false;
}

/* --- reports --- */

/* Describes a mismatch that does not stop the HSM from serving. Leaves `ret` alone if there is
 * none. */
static void find_warning(const struct km_keyset_list *held, const struct km_keyset_list *listed,
                         const struct km_peer_hsms *peers, char ret[KM_HSM_MESSAGE_MAX])
{
    unsigned current = km_keyset_list_newest(listed);

    for (size_t i = 0; i < held->n; i++) {
        const struct km_keyset_info *set = &held->sets[i];

        for (size_t j = 0; j < peers->n && set->number > current; j++)
            if (km_keyset_conflicts(set, km_keyset_list_find(&peers->list[j].sets, set->number)))
                snprintf(ret, KM_HSM_MESSAGE_MAX,
                         "key set %u is not used, because it differs from that of server %s; on "
                         "one of the two, run "
                         "keymoot hsm discard, then keymoot hsm join",
                         set->number, peers->list[j].server);
    }

    for (size_t i = 0; i < listed->n; i++) {
        const struct km_keyset_info *set = &listed->sets[i];

        if ((set->number == current || set->records > 0) && !km_keyset_list_has(held, set))
            snprintf(ret, KM_HSM_MESSAGE_MAX,
                     "this HSM lacks key set %u and cannot use the keys under it; run keymoot hsm "
                     "join with a "
                     "sponsor that has it",
                     set->number);
    }
}

static void set_problem(struct km_mover *mover, const char problem[KM_HSM_MESSAGE_MAX],
                        bool is_refused)
{
    if (strcmp(problem, mover->problem) == 0)
        return;

    if (is_refused)
        km_log(KM_LOG_ERROR, "the HSM is refused: %s", problem);
    else if (problem[0] != '\0')
        km_log(KM_LOG_WARN, "%s", problem);
    else
        km_log(KM_LOG_INFO, "the HSM's key sets match the cluster's again");

    pthread_mutex_lock(&mover->lock);
    memcpy(mover->problem, problem, sizeof(mover->problem));
    mover->is_refused = is_refused;
    pthread_mutex_unlock(&mover->lock);
}

/* Sets mover->left, and counts the records in `listed` if any can be under a set older than
 * `newest`. */
static void count_left(struct km_mover *mover, struct km_keyset_list *listed, unsigned newest)
{
    bool has_older = false;
    uint64_t left = 0;

    for (size_t i = 0; i < listed->n; i++)
        has_older |= !listed->sets[i].is_retired && listed->sets[i].number < newest;
    if (has_older && km_keysets_count(mover->service, listed) != KM_OK)
        return;

    for (size_t i = 0; i < listed->n && listed->sets[i].number < newest; i++)
        left += listed->sets[i].records;
    mover->left = left;
}

static void count_peers(struct km_mover *mover, const struct km_peer_hsms *peers)
{
    unsigned up = 0;

    for (size_t i = 0; i < peers->n; i++)
        up += strcmp(peers->list[i].state, km_hsm_state_name(KM_HSM_UP)) == 0;
    mover->others = up;
    mover->others_away = (unsigned)peers->n - up;
}

/* --- the thread --- */

/* Returns the milliseconds from the start of this round to the next. */
static unsigned advance_rotation(struct km_mover *mover, const struct km_keyset_list *held,
                                 const struct km_peer_hsms *peers)
{
    char warning[KM_HSM_MESSAGE_MAX] = "";
    struct km_keyset_list listed;

    km_store_keysets(mover->service->store, &listed);
    count_left(mover, &listed, km_keyset_list_newest(held));

    unsigned current = km_keyset_list_newest(&listed);
    if (add_next_set(mover, held, current, peers))
        return 0;

    find_warning(held, &listed, peers, warning);
    set_problem(mover, warning, false /* is_refused */);

    const struct km_keyset_info *set = km_keyset_list_find(&listed, current);
    if (mover->left > 0 && km_keyset_list_has(held, set) && !km_peer_lacking(peers, set))
        move_records(mover, held, current);
    return PERIOD_MS;
}

/* Returns the milliseconds from the start of this round to the next. */
static unsigned run_round(struct km_mover *mover)
{
    static const struct km_peer_hsms no_peers;
    struct km_hsm_status status;
    unsigned period_ms = PERIOD_MS;

    if (!km_replica_has_lease(mover->service->replica))
        return STARTING_MS;

    km_hsm_status(mover->hsm, &status);
    if (status.state == KM_HSM_STARTING) {
        struct km_keyset_list listed;

        km_store_keysets(mover->service->store, &listed);
        if (listed.n == 0)
            add_next_set(mover, &status.sets, 0, &no_peers);
        return STARTING_MS;
    }

    if (status.state == KM_HSM_REFUSED)
        set_problem(mover, status.reason, true /* is_refused */);

    struct km_peer_hsms *peers = km_peer_check_keysets(mover->service->peer_checker);
    if (!peers)
        return period_ms;

    count_peers(mover, peers);
    km_hsm_status(mover->hsm, &status); /* the survey may have taken seconds */
    if (status.state == KM_HSM_UP)
        period_ms = advance_rotation(mover, &status.sets, peers);

    free(peers);
    return period_ms;
}

static void *run(void *arg)
{
    struct km_mover *mover = arg;

    while (!mover->stop) {
        int64_t start = km_now_ms();
        struct timespec next = km_clock_at(start + run_round(mover));

        pthread_mutex_lock(&mover->lock);
        while (!mover->stop && !mover->is_woken &&
               pthread_cond_timedwait(&mover->wake, &mover->lock, &next) == 0)
            ;
        mover->is_woken = false;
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
    km_hsm_follow_log(mover->hsm, service->store);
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

void km_mover_wake(struct km_mover *mover)
{
    if (!mover)
        return;

    pthread_mutex_lock(&mover->lock);
    mover->is_woken = true;
    pthread_cond_signal(&mover->wake);
    pthread_mutex_unlock(&mover->lock);
}

void km_mover_stop(struct km_mover *mover)
{
    if (!mover)
        return;

    mover->stop = true;
    km_mover_wake(mover);
    pthread_join(mover->thread, NULL);
}

void km_mover_free(struct km_mover *mover)
{
    if (!mover)
        return;

    km_hsm_follow_log(mover->hsm, NULL);
    pthread_cond_destroy(&mover->wake);
    pthread_mutex_destroy(&mover->lock);
    free(mover);
}

void km_mover_report(struct km_mover *mover, Kmw__HsmStatus *out, char *ret_warning)
{
    ret_warning[0] = '\0';
    if (!mover)
        return;

    out->peers_up = mover->others;
    out->peers_unavailable = mover->others_away;
    out->records_to_rewrap = mover->left;

    pthread_mutex_lock(&mover->lock);
    if (!mover->is_refused)
        memcpy(ret_warning, mover->problem, sizeof(mover->problem));
    pthread_mutex_unlock(&mover->lock);
}
