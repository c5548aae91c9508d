/* SPDX-License-Identifier: Apache-2.0
 *
 * Passes the audit head up to the replicated log, and the committed head and the policy's limits
 * down to the audit log. These are two jobs, because a proposal can block for seconds.
 */
#include "server/jobs/jobs_private.h"

#include "common/wire/message.h"
#include "server/disk/directory.h"
#include "server/service/state/policy_cache.h"

#include <limits.h>
#include <stdio.h>
#include <sys/stat.h>

#define COMMIT_PERIOD_MS 1000
#define MAINTENANCE_PERIOD_MS 250
#define START_PERIOD_MS 10 /* the server serves nothing until the first comparison */
#define TIMEOUT_MS 2000

static struct km_audit_chain committed_head(const struct km_job_env *env)
{
    struct km_audit_chain head;

    km_store_audit_head(env->store, env->server_id, &head.sequence, head.hash);
    return head;
}

unsigned km_job_commit_audit_head(void *arg)
{
    struct km_audit_upkeep *upkeep = arg;
    const struct km_job_env *env = upkeep->env;
    Kml__AuditHead body = KML__AUDIT_HEAD__INIT;
    Kml__Command command = km_command_of(&body.base);
    uint8_t hash[KM_AUDIT_HASH_LEN];

    km_audit_head(env->audit, &body.sequence, hash);

    /* Copying comes first, so that the loss of this disk normally leaves no committed record
     * missing. */
    bool is_copied = km_audit_copier_run(&upkeep->copier, body.sequence);
    unsigned period_ms = is_copied ? COMMIT_PERIOD_MS : 0;

    if (body.sequence <= committed_head(env).sequence)
        return period_ms;

    body.server = env->server_id;
    body.hash = km_bytes(hash, sizeof(hash));

    enum km_err err = km_service_propose(env->service, &command, TIMEOUT_MS, NULL);
    (void)err; /* the next round proposes a head again */
    return period_ms;
}

/* Raft may need this much space once more, for a new snapshot. */
static uint64_t raft_bytes(const struct km_job_env *env)
{
    char path[PATH_MAX];
    struct stat st;

    if (!env->data_dir)
        return 0;

    snprintf(path, sizeof(path), "%s/raft/" KM_DISK_DATABASE_FILE, env->data_dir);
    return stat(path, &st) == 0 ? (uint64_t)st.st_size : 0;
}

static void maintain(const struct km_job_env *env)
{
    const struct km_policies *policies = km_service_policies(env->service);

    if (!policies)
        return;

    const struct km_audit_limits limits = {
        .retention_ms = policies->enforced->audit.retention_ms,
        .quota_bytes = policies->enforced->audit.quota_bytes,
        .protect_ms = policies->enforced->audit.protect_ms,
        .stops_when_full = policies->enforced->audit.stops_when_full,
    };
    km_policies_unref(policies);

    /* Neither one wrong clock nor an outdated policy may expire records. */
    bool is_current =
        km_replica_has_lease(env->replica) && km_replica_check_clock(env->replica, NULL);
    km_audit_maintain(env->audit, &limits, is_current ? km_replica_time_ms(env->replica) : 0);
}

unsigned km_job_maintain_audit(void *arg)
{
    struct km_audit_upkeep *upkeep = arg;
    const struct km_job_env *env = upkeep->env;

    km_audit_watch_disk(env->audit, raft_bytes(env));

    /* Until the store has caught up, it has an older head and an older policy. */
    if (!upkeep->is_compared &&
        (!km_replica_has_lease(env->replica) || km_replica_sync(env->replica, TIMEOUT_MS) != KM_OK))
        return START_PERIOD_MS;

    struct km_audit_chain committed = committed_head(env);
    if (!km_audit_compare(env->audit, &committed))
        return TIMEOUT_MS;

    upkeep->is_compared = true;
    maintain(env);
    return MAINTENANCE_PERIOD_MS;
}
