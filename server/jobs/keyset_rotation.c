/* SPDX-License-Identifier: Apache-2.0
 *
 * The job that adds the HSMs' key sets to the log, rewraps the records under the current set, and
 * reports HSMs whose sets differ. The first key set enters the log as soon as one server has it. A
 * later one enters only when every member's HSM has identical keys, and is the current set from
 * then on. Rewrapping needs the unwrapping keys that `keymoot hsm rotate` left in the HSM where it
 * ran, so usually one server does all of it. Runs on a job thread.
 */
#include "server/jobs/jobs_private.h"

#include "common/util/log.h"
#include "common/util/log_limiter.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/jobs/rewrap.h"
#include "server/service/call/audit.h"
#include "server/service/objects/hsm_keys.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#define PERIOD_MS 2000
#define STARTING_MS 50 /* between rounds until the server has a lease and the log has a key set */
#define PROPOSE_MS 2000
#define PEER_CHECK_MS 1500

static void publish(struct km_keyset_rotation *rotation)
{
    struct km_service *service = rotation->env->service;

    pthread_mutex_lock(&service->lock);
    service->keyset_report = rotation->report;
    pthread_mutex_unlock(&service->lock);
}

/* True if enough other HSMs can use the rewrapped record, by the same rule as for a new key. */
static bool works_on_peers(struct km_keyset_rotation *rotation, const Kml__Object *object,
                           struct km_error *error)
{
    const struct km_job_env *env = rotation->env;
    const struct km_hsm_rule rule = km_hsm_rule_of(env->service);
    struct km_key_check check;
    ProtobufCBinaryData packed;

    if (rule.min_hsms < 2)
        return true;

    /* Only the record's tag changes, and some HSMs may legitimately lack the key. */
    if (km_hsm_is_adopted(object) || km_hsm_is_native(object))
        return true;

    if (km_message_pack(&object->base, &packed) != KM_OK)
        return false;

    km_peer_check_key(env->service->peer_checker, &packed, &rule, PEER_CHECK_MS, &check);
    free(packed.data);
    *error = check.error;
    return check.is_enough;
}

struct round {
    struct km_keyset_rotation *rotation;
    unsigned set; /* records under older key sets are pending */
    const struct km_keyset_list *in_hsm;
};

static bool is_pending(void *arg, const Kml__Object *record)
{
    const struct round *round = arg;
    unsigned set = km_hsm_set_of(record);

    return set < round->set &&
           km_keyset_is_complete(km_keyset_list_find(round->in_hsm, set), round->in_hsm->mode);
}

static enum km_rewrap_step rewrap(void *arg, const Kml__Object *old, Kml__Metadata *metadata,
                                  Kml__Object *ret)
{
    struct km_error error = {0};
    const struct round *round = arg;
    struct km_keyset_rotation *rotation = round->rotation;

    if (rotation->is_stopping)
        return KM_REWRAP_STOP;

    enum km_backend_result result =
        km_hsm_rewrap(km_router_hsm(rotation->env->backend), old, metadata, ret, &error);

    /* The set was created in another HSM, whose server rewraps the records. */
    if (result == KM_BE_RETRY_OTHER)
        return KM_REWRAP_STOP;
    if (result == KM_BE_BAD_RECORD || result == KM_BE_REFUSED) {
        KM_LOG_LIMITED(KM_LOG_ERROR, "cannot rewrap a key, which stays under key set %u: %s",
                       km_hsm_set_of(old), KM_ERROR_TEXT(&error));
        return KM_REWRAP_SKIP;
    }

    if (result != KM_BE_OK || !works_on_peers(rotation, ret, &error)) {
        km_log(KM_LOG_WARN, "cannot rewrap keys under key set %u now: %s", round->set,
               KM_ERROR_TEXT(&error));
        return KM_REWRAP_STOP;
    }

    if (rotation->report.n_records_left > 0)
        rotation->report.n_records_left--;
    publish(rotation);

    return KM_REWRAP_REPLACE;
}

static void rewrap_records(struct km_keyset_rotation *rotation, const struct km_keyset_list *in_hsm,
                           unsigned current)
{
    struct round round = {.rotation = rotation, .set = current, .in_hsm = in_hsm};
    const struct km_rewrap_job job = {
        .env = rotation->env,
        .arg = &round,
        .is_pending = is_pending,
        .rewrap = rewrap,
        .target = {.name = "key_set", .number = current},
    };

    uint64_t n_rewrapped = km_rewrap_run(&job, &(struct km_walk_position){0});

    if (n_rewrapped > 0)
        km_log(KM_LOG_INFO, "%" PRIu64 " keys were wrapped under key set %u", n_rewrapped, current);
}

/* --- key sets in the log --- */

static bool propose_set(struct km_keyset_rotation *rotation, struct km_keyset_info info, int mode,
                        unsigned current)
{
    char fingerprint[KM_KEYSET_FINGERPRINT_SIZE];
    const struct km_audit_arg number = {.name = "key_set", .number = info.number};
    const struct km_audit_event event = {
        .operation = "hsm.add-key-set", .args = &number, .n_args = 1};
    Kml__KeySet set = KML__KEY_SET__INIT;
    Kml__KeySetAdd body = KML__KEY_SET_ADD__INIT;
    Kml__Command command = km_command_of(&body.base);
    KM_CLEANUP(km_message_freep) Kml__Result *result = NULL;

    set.number = info.number;
    set.check_values = km_bytes(info.checks, sizeof(info.checks));
    body.set = &set;
    body.hsm_mode = (uint32_t)mode;
    body.expect_current = current;

    if (km_service_audit_proposal(rotation->env->service, event) != KM_OK ||
        km_service_propose(rotation->env->service, &command, PROPOSE_MS, &result) != KM_OK)
        return false;

    bool is_added = result->rv == CKR_OK;
    if (is_added)
        km_log(KM_LOG_INFO, "key set %u (%s) is now the current one", info.number,
               km_keyset_fingerprint(&info, fingerprint));
    else if (result->rv != CKR_FUNCTION_REJECTED) /* otherwise another server was faster */
        KM_LOG_LIMITED(KM_LOG_ERROR, "cannot add key set %u: %s", info.number, result->reason);

    return is_added;
}

/* Adds the oldest complete set above `current` that all `peers` have. True if it did. A cluster
 * without sets starts with the newest one. The older ones then never enter its log, so it cannot
 * retire sets that only the backups of another history need. */
static bool add_next_set(struct km_keyset_rotation *rotation, const struct km_keyset_list *in_hsm,
                         unsigned current, const struct km_peer_hsms *peers)
{
    for (size_t i = 0; i < in_hsm->n; i++) {
        const struct km_keyset_info *set = &in_hsm->sets[current == 0 ? in_hsm->n - 1 - i : i];

        if (set->number > current && km_keyset_is_complete(set, in_hsm->mode) &&
            !km_peer_lacking(peers, set))
            return propose_set(rotation, *set, in_hsm->mode, current);
    }

    return false;
}

/* --- reports --- */

/* Describes a mismatch that does not stop the HSM from serving. Leaves `warning` unchanged if there
 * is none. */
static void find_warning(const struct km_keyset_list *in_hsm, const struct km_keyset_list *in_log,
                         const struct km_peer_hsms *peers, struct km_error *warning)
{
    unsigned current = km_keyset_list_newest(in_log);

    for (size_t i = 0; i < in_hsm->n; i++) {
        const struct km_keyset_info *set = &in_hsm->sets[i];

        for (size_t j = 0; j < peers->n && set->number > current; j++)
            if (km_keyset_conflicts(set, km_keyset_list_find(&peers->list[j].sets, set->number)))
                km_error_set(
                    warning,
                    "key set %u is not used, because it differs from that of server %s" KM_REMEDY
                    "on one of the two, run `keymoot hsm discard`, then `keymoot hsm join`",
                    set->number, peers->list[j].server);
    }

    for (size_t i = 0; i < in_log->n; i++) {
        const struct km_keyset_info *set = &in_log->sets[i];

        if ((set->number == current || set->records > 0) && !km_keyset_list_has(in_hsm, set))
            km_error_set(warning,
                         "this HSM lacks key set %u and cannot use the keys under it" KM_REMEDY
                         "run `keymoot hsm join` with a sponsor that has it",
                         set->number);
    }
}

/* Logs `problem` if it is new. `is_refused`: the HSM is out of use, and its own status says why. */
static void set_problem(struct km_keyset_rotation *rotation, const char *problem, bool is_refused)
{
    if (strcmp(problem, rotation->problem) == 0)
        return;

    if (is_refused)
        km_log(KM_LOG_ERROR, "the HSM is refused: %s", problem);
    else if (problem[0] != '\0')
        km_log(KM_LOG_WARN, "%s", problem);
    else
        km_log(KM_LOG_INFO, "the HSM's key sets match the cluster's again");

    snprintf(rotation->problem, sizeof(rotation->problem), "%s", problem);
    snprintf(rotation->report.warning, sizeof(rotation->report.warning), "%s",
             is_refused ? "" : problem);
    publish(rotation);
}

/* Counts each set's records into `in_log`, and reports those under sets older than `newest`. */
static void count_records_left(struct km_keyset_rotation *rotation, struct km_keyset_list *in_log,
                               unsigned newest)
{
    uint64_t left = 0;

    km_store_count_keysets(rotation->env->store, in_log);
    for (size_t i = 0; i < in_log->n && in_log->sets[i].number < newest; i++)
        left += in_log->sets[i].records;
    rotation->report.n_records_left = left;
    publish(rotation);
}

static void count_peers(struct km_keyset_rotation *rotation, const struct km_peer_hsms *peers)
{
    struct km_service *service = rotation->env->service;
    const struct km_hsm_rule rule = km_hsm_rule_of(service);
    struct km_hsm_count hsms = {0};
    unsigned up = 0;

    if (km_router_has_hsm(service->backend))
        km_hsm_count_add(&hsms, rule.partition);
    for (size_t i = 0; i < peers->n; i++) {
        if (strcmp(peers->list[i].state, km_hsm_state_name(KM_HSM_UP)) != 0)
            continue;

        km_hsm_count_add(&hsms, peers->list[i].partition);
        up++;
    }

    rotation->report.n_hsms_up = hsms.n;
    rotation->report.n_hsms_needed = km_peer_hsms_needed(service->peer_checker, &rule);
    rotation->report.n_peers_up = up;
    rotation->report.n_peers_down = (unsigned)peers->n - up;
    publish(rotation);
}

/* --- the job --- */

/* Returns the milliseconds until the next round. */
static unsigned advance_rotation(struct km_keyset_rotation *rotation,
                                 const struct km_keyset_list *in_hsm,
                                 const struct km_peer_hsms *peers)
{
    struct km_error warning = {0};
    struct km_keyset_list in_log;

    count_records_left(rotation, &in_log, km_keyset_list_newest(in_hsm));

    unsigned current = km_keyset_list_newest(&in_log);
    if (add_next_set(rotation, in_hsm, current, peers))
        return 0;

    find_warning(in_hsm, &in_log, peers, &warning);
    set_problem(rotation, KM_ERROR_TEXT(&warning), false /* is_refused */);

    const struct km_keyset_info *set = km_keyset_list_find(&in_log, current);
    if (rotation->report.n_records_left > 0 && km_keyset_list_has(in_hsm, set) &&
        !km_peer_lacking(peers, set))
        rewrap_records(rotation, in_hsm, current);
    return PERIOD_MS;
}

unsigned km_job_rotate_keysets(void *arg)
{
    struct km_keyset_rotation *rotation = arg;
    static const struct km_peer_hsms no_peers;
    struct km_hsm_status status;

    if (!km_replica_has_lease(rotation->env->replica))
        return STARTING_MS;

    km_hsm_status(km_router_hsm(rotation->env->backend), &status);
    if (status.state == KM_HSM_STARTING) {
        struct km_keyset_list in_log;

        km_store_keysets(rotation->env->store, &in_log);
        if (in_log.n == 0)
            add_next_set(rotation, &status.sets, 0, &no_peers);
        return STARTING_MS;
    }

    if (status.state == KM_HSM_REFUSED)
        set_problem(rotation, KM_ERROR_TEXT(&status.problem), true /* is_refused */);

    KM_CLEANUP(km_freep)
    struct km_peer_hsms *peers = km_peer_check_keysets(rotation->env->service->peer_checker);
    if (!peers)
        return PERIOD_MS;

    count_peers(rotation, peers);

    /* Asking the peers may have taken seconds, so read the status again. */
    km_hsm_status(km_router_hsm(rotation->env->backend), &status);
    if (status.state != KM_HSM_UP)
        return PERIOD_MS;
    return advance_rotation(rotation, &status.sets, peers);
}
