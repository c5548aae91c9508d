/* SPDX-License-Identifier: Apache-2.0
 *
 * The job that has this server added to its cluster. It sends the requests that `keymoot cluster
 * join` sends for a running server, with the claim that the command has left in the data directory.
 * Runs on a job thread.
 */
#include "server/jobs/jobs_private.h"

#include "common/client/client.h"
#include "common/crypto/invitation.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <fcntl.h>
#include <sys/file.h>
#include <sys/param.h>
#include <unistd.h>

#define IDLE_MS 60000
#define LOCKED_MS 1000
#define REQUEST_MS 3000
#define PAUSE_MIN_MS 100
#define PAUSE_MAX_MS 15000
#define QUIET_MS 3000 /* a join usually ends before the pauses are this long */

/* Returns the other members of server.conf in turn, or NULL if there are none. */
static const struct km_member *choose_member(struct km_own_join *join)
{
    const struct km_job_env *env = join->env;

    for (size_t i = 0; i < env->n_members; i++) {
        const struct km_member *member = &env->members[join->next_member++ % env->n_members];

        if (member->id != env->server_id)
            return member;
    }

    return NULL;
}

/* Each request takes one step. Returns NULL if there is no reply. */
static Kmw__Reply *ask(const struct km_job_env *env, const struct km_member *member,
                       const uint8_t claim[KM_CLAIM_LEN])
{
    Kmw__ClusterJoin body = KMW__CLUSTER_JOIN__INIT;
    Kmw__Request request = km_request_of(&body.base);
    Kmw__Reply *reply = NULL;
    struct km_client *client = km_server_client_new(&env->service->conf.credentials, member->name,
                                                    member->address, REQUEST_MS);

    body.claim = km_bytes(claim, KM_CLAIM_LEN);
    body.is_ready = true;

    bool has_reply =
        client && km_client_call(client, &request, true /* retryable */, &reply) == KM_OK;
    km_client_free(client);
    return has_reply ? reply : NULL;
}

/* Returns true if there is nothing more to ask for. */
static bool take_step(struct km_own_join *join, const struct km_member *member,
                      const uint8_t claim[KM_CLAIM_LEN])
{
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = ask(join->env, member, claim);

    if (reply && reply->rv == CKR_OK) {
        km_log(KM_LOG_INFO, "this server has joined the cluster");
        return true;
    }

    if (reply && reply->rv == CKR_ACTION_PROHIBITED && km_replica_has_lease(join->env->replica)) {
        km_log(KM_LOG_WARN, "this server is a member, and its invitation has ended; if it lacks "
                            "its vote, run `keymoot cluster promote`");
        return true;
    }

    if (join->pause_ms >= QUIET_MS)
        km_log(KM_LOG_WARN, "this server has not joined yet; server %s: %s", member->name,
               reply ? reply->reason : "no reply");
    return false;
}

unsigned km_job_finish_join(void *arg)
{
    struct km_own_join *join = arg;
    const struct km_member *member = choose_member(join);
    uint8_t claim[KM_CLAIM_LEN];
    char path[PATH_MAX];

    if (!member || !join->env->data_dir)
        return IDLE_MS;

    snprintf(path, sizeof(path), "%s/" KM_PENDING_JOIN, join->env->data_dir);
    KM_CLEANUP(km_closep) int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0 || km_file_read_all(fd, claim, sizeof(claim)) != sizeof(claim))
        return IDLE_MS;
    if (flock(fd, LOCK_EX | LOCK_NB) != 0)
        return LOCKED_MS;

    if (take_step(join, member, claim)) {
        /* If the file came back, it could undo a later `keymoot cluster demote`. */
        if (unlink(path) != 0 || km_file_sync_parent(path, NULL) != KM_OK)
            km_log(KM_LOG_WARN, "cannot remove %s; remove it before the next start", path);
        return IDLE_MS;
    }

    join->pause_ms = MIN(MAX(2 * join->pause_ms, PAUSE_MIN_MS), PAUSE_MAX_MS);
    return join->pause_ms;
}
