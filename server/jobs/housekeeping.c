/* SPDX-License-Identifier: Apache-2.0
 *
 * Short periodic jobs, such as wiping destroyed keys, probing the back end and advancing the
 * cluster's time; jobs_private.h describes each. A command that fails is not retried at once; the
 * next round proposes it again if it is still needed.
 */
#include "server/jobs/jobs_private.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "server/disk/old_log.h"
#include "server/service/objects/hsm_keys.h"
#include "server/service/ops/cluster/backup.h"
#include "server/service/state/master_keys.h"
#include "server/service/state/usage.h"
#include "server/service/state/findings.h"

#include <limits.h>
#include <sys/param.h>

#define SURVEY_PERIOD_MS 2000
#define PERIOD_MS 1000
#define PROPOSAL_TIMEOUT_MS 2000
#define IDLE_TICK_MS 60000 /* without a log entry, before the leader writes a tick */
#define RESTART_CHECK_MS (30 * 60 * 1000)
#define RESTART_RECHECK_MS 60000 /* after a failed check */
#define WIPE_BATCH 64
#define BACKUP_IDLE_MIN_MS 5000

unsigned km_job_wipe_keys(void *arg)
{
    struct km_housekeeping *state = arg;
    const struct km_job_env *env = state->env;
    const struct km_object *objects[WIPE_BATCH];

    /* A later log entry may adopt a native key that an earlier one destroyed. */
    state->has_replayed_log |= km_replica_has_lease(env->replica);
    if (!state->has_replayed_log)
        return PERIOD_MS;

    for (;;) {
        size_t n = km_store_take_removed(env->store, objects, WIPE_BATCH);
        if (n == 0)
            return PERIOD_MS;

        /* Memory first, because destroying a key in an HSM can be slow. */
        for (size_t i = 0; i < n; i++)
            km_service_evict_key(env->service, objects[i]);

        for (size_t i = 0; i < n; i++) {
            km_hsm_destroy_removed(env->service, objects[i]);
            km_object_unref(objects[i]);
        }
    }
}

unsigned km_job_probe_backend(void *arg)
{
    const struct km_housekeeping *state = arg;
    struct km_backend *backend = state->env->backend;

    km_slowness_begin_check(state->env->service);
    bool is_up = km_backend_probe(backend) == KM_BE_OK;
    km_slowness_end_check(state->env->service, PERIOD_MS);

    bool was_up = atomic_exchange(&state->env->service->is_backend_up, is_up);
    if (is_up && !was_up)
        km_log(KM_LOG_WARN, "the back end is available again");
    if (!is_up && was_up)
        km_log(KM_LOG_ERROR, "the back end is unavailable; this server cannot use keys");
    return PERIOD_MS;
}

static bool propose_tick(const struct km_job_env *env, unsigned session_half_age_ms)
{
    Kml__Tick body = KML__TICK__INIT;
    Kml__Command command = km_command_of(&body.base);

    body.session_half_age_ms = session_half_age_ms;
    return km_service_propose(env->service, &command, PROPOSAL_TIMEOUT_MS, NULL) == KM_OK;
}

static void tick_if_idle(struct km_housekeeping *state)
{
    const struct km_job_env *env = state->env;
    uint64_t index = km_store_index(env->store);
    int64_t now_ms = km_now_ms();

    if (state->last_index_ms == 0 || index != state->last_index) {
        state->last_index = index;
        state->last_index_ms = now_ms;
    }

    if (now_ms >= state->last_index_ms + IDLE_TICK_MS && km_replica_is_leader(env->replica))
        propose_tick(env, 0 /* expire nothing */);
}

/* The store keeps the session half of a key pair to answer a retry. A client destroys a session key
 * without telling the servers, so the store's copy expires after one to one and a half erase
 * periods. */
static void expire_session_halves(struct km_housekeeping *state)
{
    const struct km_job_env *env = state->env;

    if (env->erase_period_ms == 0 || km_now_ms() < state->next_expiry_ms)
        return;
    if (!km_replica_is_leader(env->replica) || !km_store_has_session_halves(env->store))
        return;

    if (propose_tick(env, env->erase_period_ms))
        state->next_expiry_ms = km_now_ms() + env->erase_period_ms / 2;
}

unsigned km_job_advance_time(void *arg)
{
    struct km_housekeeping *state = arg;
    const struct km_job_env *env = state->env;

    tick_if_idle(state);
    expire_session_halves(state);

    bool is_recounting = km_store_continue_recount(env->store);

    /* Each tick does a bounded part of the work, and other commands are applied in between. */
    if (km_replica_is_leader(env->replica) && km_store_has_deferred_work(env->store) &&
        propose_tick(env, 0 /* expire nothing */))
        return 0;

    return is_recounting ? 1 /* ms */ : PERIOD_MS;
}

unsigned km_job_record_sightings(void *arg)
{
    const struct km_housekeeping *state = arg;

    km_usage_commit_certificates(state->env->service);
    return PERIOD_MS;
}

unsigned km_job_record_uses(void *arg)
{
    const struct km_housekeeping *state = arg;

    km_usage_commit_objects(state->env->service);
    return PERIOD_MS;
}

unsigned km_job_remove_old_log(void *arg)
{
    struct km_housekeeping *state = arg;
    const struct km_job_env *env = state->env;

    if (state->has_removed_old_log || !env->data_dir)
        return UINT_MAX;

    /* A healthy server has loaded its log, verified the state digest and checked the master key. */
    if (km_service_is_healthy(env->service, NULL)) {
        km_old_log_remove(env->data_dir);
        state->has_removed_old_log = true;
    }

    return PERIOD_MS;
}

unsigned km_job_expire_backups(void *arg)
{
    const struct km_housekeeping *state = arg;

    km_backup_expire_copies(MAX(2 * state->env->erase_period_ms, BACKUP_IDLE_MIN_MS));
    return MAX(state->env->erase_period_ms, PERIOD_MS);
}

unsigned km_job_survey_certificates(void *arg)
{
    const struct km_housekeeping *housekeeping = arg;
    size_t n_examined = km_service_survey_key_certificates(housekeeping->env->service).n_examined;

    /* A millisecond of rest for each certificate bounds the share of processor time. */
    return SURVEY_PERIOD_MS + (unsigned)n_examined;
}

unsigned km_job_check_restart(void *arg)
{
    struct km_housekeeping *state = arg;
    const struct km_job_env *env = state->env;
    struct km_error problem = {0};

    /* The start has just made these checks, so the first round has nothing to do. */
    if (!atomic_exchange(&state->is_restart_check_due, true) || !env->check_restart)
        return RESTART_CHECK_MS;

    enum km_err err = env->check_restart(&state->is_stopping, &problem);

    /* That check does not read the data, so it cannot tell whether the key is the right one. */
    struct km_master_keys *keys = env->service->master_keys;
    km_master_keys_read_files(keys, NULL);
    if (!err && km_master_keys_is_only_in_memory(keys, &problem))
        err = KM_ERR_CONF;

    if (!state->is_stopping)
        km_service_set_restart_problem(env->service, KM_ERROR_TEXT(&problem));
    return err ? RESTART_RECHECK_MS : RESTART_CHECK_MS;
}
