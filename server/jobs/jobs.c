/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of background jobs, and the events that wake them. To add a job, add its state to
 * struct km_jobs and a row to the table. Jobs run concurrently and share no mutable state.
 */
#include "server/jobs/jobs.h"

#include "common/client/client.h"
#include "common/util/try.h"
#include "server/backend/router.h"
#include "server/jobs/jobs_private.h"
#include "server/jobs/scheduler.h"
#include "server/service/state/issuer_keys.h"

#include <stdlib.h>

enum job_index {
    JOB_WIPE_KEYS,
    JOB_PROBE_BACKEND,
    JOB_AUDIT_HEAD,
    JOB_AUDIT_FILES,
    JOB_CLUSTER_TIME,
    JOB_SIGHTINGS,
    JOB_LAST_USE,
    JOB_OLD_LOG,
    JOB_BACKUPS,
    JOB_CERTIFICATES,
    JOB_RESTART,
    JOB_ALERTS,
    JOB_ISSUER_KEYS,
    JOB_DESTRUCTIONS,
    JOB_TRASH,
    JOB_JOIN,
    JOB_VOTERS,
    JOB_LEADER_ZONE,
    JOB_MASTER_KEY,
    JOB_KEY_ROTATION,
    JOB_KEYSETS, /* last, because only a server with an HSM runs it */
    N_JOBS,
};

struct km_jobs {
    struct km_job_env env;
    struct km_housekeeping housekeeping;
    struct km_alert_commit alerts;
    struct km_issuer_fetch issuers;
    struct km_audit_upkeep audit;
    struct km_own_join join;
    struct km_voter_promotion voters;
    struct km_leader_zone leader_zone;
    struct km_master_key_rotation master_key;
    struct km_key_rotation keys;
    struct km_keyset_rotation keysets;
    struct km_scheduler *scheduler;
};

static enum km_err start_scheduler(struct km_jobs *jobs, bool has_hsm)
{
    const struct km_job table[N_JOBS] = {
        [JOB_WIPE_KEYS] = {km_job_wipe_keys, &jobs->housekeeping},
        [JOB_PROBE_BACKEND] = {km_job_probe_backend, &jobs->housekeeping},
        [JOB_AUDIT_HEAD] = {km_job_commit_audit_head, &jobs->audit},
        [JOB_AUDIT_FILES] = {km_job_maintain_audit, &jobs->audit},
        [JOB_CLUSTER_TIME] = {km_job_advance_time, &jobs->housekeeping},
        [JOB_SIGHTINGS] = {km_job_record_sightings, &jobs->housekeeping},
        [JOB_LAST_USE] = {km_job_record_uses, &jobs->housekeeping},
        [JOB_OLD_LOG] = {km_job_remove_old_log, &jobs->housekeeping},
        [JOB_BACKUPS] = {km_job_expire_backups, &jobs->housekeeping},
        [JOB_CERTIFICATES] = {km_job_survey_certificates, &jobs->housekeeping},
        [JOB_RESTART] = {km_job_check_restart, &jobs->housekeeping},
        [JOB_ALERTS] = {km_job_commit_alerts, &jobs->alerts},
        [JOB_ISSUER_KEYS] = {km_job_fetch_issuer_keys, &jobs->issuers},
        [JOB_DESTRUCTIONS] = {km_job_finish_destructions, &jobs->env},
        [JOB_TRASH] = {km_job_empty_trash, &jobs->env},
        [JOB_JOIN] = {km_job_finish_join, &jobs->join},
        [JOB_VOTERS] = {km_job_promote_voters, &jobs->voters},
        [JOB_LEADER_ZONE] = {km_job_follow_leader_zone, &jobs->leader_zone},
        [JOB_MASTER_KEY] = {km_job_rotate_master_key, &jobs->master_key},
        [JOB_KEY_ROTATION] = {km_job_rotate_keys, &jobs->keys},
        [JOB_KEYSETS] = {km_job_rotate_keysets, &jobs->keysets},
    };

    return km_scheduler_start(table, has_hsm ? N_JOBS : JOB_KEYSETS, &jobs->scheduler);
}

/* Runs on the event loop thread, under the store's lock. */
static void on_objects_removed(void *scheduler)
{
    km_scheduler_wake(scheduler, JOB_WIPE_KEYS);
}

static void on_unknown_issuer_key(void *scheduler)
{
    km_scheduler_wake(scheduler, JOB_ISSUER_KEYS);
}

static void on_keyset_refresh(void *scheduler)
{
    km_scheduler_wake(scheduler, JOB_KEYSETS);
}

/* Lets requests wake the key set job through `scheduler`, or no longer if that is NULL. */
static void connect_keyset_job(struct km_service *service, struct km_scheduler *scheduler)
{
    pthread_mutex_lock(&service->lock);
    service->wake_keyset_job = scheduler ? on_keyset_refresh : NULL;
    service->wake_keyset_job_arg = scheduler;
    pthread_mutex_unlock(&service->lock);
}

enum km_err km_jobs_start(const struct km_job_env *env, struct km_jobs **ret)
{
    bool has_hsm = km_router_hsm(env->backend) != NULL;

    KM_CLEANUP(km_freep) struct km_jobs *jobs = calloc(1, sizeof(*jobs));
    if (!jobs)
        return KM_ERR_NOMEM;

    jobs->env = *env;
    jobs->housekeeping.env = &jobs->env;
    jobs->alerts.env = &jobs->env;
    jobs->issuers.env = &jobs->env;
    jobs->audit.env = &jobs->env;
    jobs->join.env = &jobs->env;
    jobs->voters.env = &jobs->env;
    jobs->leader_zone.env = &jobs->env;
    jobs->master_key.env = &jobs->env;
    jobs->keys.env = &jobs->env;
    jobs->keysets.env = &jobs->env;

    KM_TRY(start_scheduler(jobs, has_hsm));
    km_store_watch_removed(env->store, on_objects_removed, jobs->scheduler);
    km_issuer_keys_watch(env->service->issuer_keys, on_unknown_issuer_key, jobs->scheduler);
    if (has_hsm)
        connect_keyset_job(env->service, jobs->scheduler);

    *ret = KM_TAKE(jobs);
    return KM_OK;
}

void km_jobs_check_restart(struct km_jobs *jobs)
{
    jobs->housekeeping.is_restart_check_due = true;
    km_scheduler_wake(jobs->scheduler, JOB_RESTART);
}

void km_jobs_stop(struct km_jobs *jobs)
{
    if (!jobs)
        return;

    km_store_watch_removed(jobs->env.store, NULL, NULL);
    km_issuer_keys_watch(jobs->env.service->issuer_keys, NULL, NULL);
    connect_keyset_job(jobs->env.service, NULL);

    jobs->housekeeping.is_stopping = true;
    jobs->keys.is_stopping = true;
    jobs->keysets.is_stopping = true;
    km_scheduler_stop(jobs->scheduler);
    km_issuer_fetch_fini(&jobs->issuers);
    for (size_t i = 0; i < KM_REPLICA_MEMBERS_MAX; i++)
        km_client_free(jobs->audit.holders[i].client);
    free(jobs);
}
