/* SPDX-License-Identifier: Apache-2.0
 *
 * The master key's periodic work, on the housekeeping thread. Each step follows from the store
 * alone and is checked by the state machine, so any server can continue after any interruption.
 */
#include "server/jobs/master_key_rotation.h"

#include "common/util/clock.h"
#include "common/util/hex.h"
#include "server/jobs/rewrap.h"
#include "server/object/metadata.h"
#include "server/service/call_audit.h"
#include "server/service/change.h"
#include "server/util/log_limiter.h"

#define IDLE_MS 1000
#define FOUNDING_MS 20   /* a new cluster does not serve until it has chosen its key */
#define REREAD_MS 5000   /* between attempts to find the right key in the files */
#define SLICE_MS 500     /* of resealing, before the thread's other work gets a turn */
#define TAKEOVER_MS 3000 /* without progress, before a follower reseals */
#define PROPOSAL_MS 2000
#define MEMBERS_MAX 32
#define CHECK_TEXT_SIZE KM_HEX_SIZE(KM_MASTER_CHECK_LEN)

static bool propose(struct km_service *service, Kml__Command *command)
{
    Kml__Result *result = NULL;

    if (km_service_propose(service, command, PROPOSAL_MS, &result))
        return false;

    bool is_done = result->rv == CKR_OK;
    kml__result__free_unpacked(result, NULL);
    return is_done;
}

/* --- a new cluster, and a wrong key --- */

static void own_check(struct km_service *service, uint8_t ret[KM_MASTER_CHECK_LEN])
{
    struct km_key_file files[KM_KEY_FILES];

    km_master_keys_files(service->master_keys, files);
    if (files[0].has_key)
        memcpy(ret, files[0].check, KM_MASTER_CHECK_LEN);
    else
        km_keyring_check(service->backend->keyring, ret);
}

static unsigned majority(struct km_replica *replica)
{
    struct km_member members[MEMBERS_MAX];
    struct km_replica_status status;
    unsigned n_voters = 0;

    km_replica_status(replica, &status, members, MEMBERS_MAX);
    for (size_t i = 0; i < status.n_members && i < MEMBERS_MAX; i++)
        n_voters += members[i].role == RAFT_VOTER;
    return n_voters > 0 ? n_voters / 2 + 1 : 0;
}

static void report_founding_key(struct km_service *service, const Kml__MasterKeyState *state)
{
    Kml__MasterKeyReport body = KML__MASTER_KEY_REPORT__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    uint8_t check[KM_MASTER_CHECK_LEN];

    own_check(service, check);
    if (km_master_key_is_reported(state, service->conf.server_id, check))
        return;

    body.server = service->conf.server_id;
    body.check = (ProtobufCBinaryData){sizeof(check), check};
    body.quorum = majority(service->replica);
    command.body_case = KML__COMMAND__BODY_MASTER_KEY_REPORT;
    command.master_key_report = &body;
    if (body.quorum > 0)
        propose(service, &command);
}

static bool founders_disagree(const Kml__MasterKeyState *state)
{
    for (size_t i = 1; i < state->n_reports; i++)
        if (!km_bytes_are_equal(&state->reports[i]->check, &state->reports[0]->check))
            return true;
    return false;
}

static void log_fault(struct km_service *service, struct km_master_key_task *task,
                      const char *fault)
{
    uint8_t check[KM_MASTER_CHECK_LEN];
    char text[CHECK_TEXT_SIZE];

    if (fault == task->logged_fault)
        return;

    task->logged_fault = fault;

    if (!fault) {
        km_log(KM_LOG_WARN, "this server now has the cluster's master key and serves requests");
        return;
    }

    own_check(service, check);
    km_log(KM_LOG_ERROR, "not serving: %s (check value here: %s; see `keymoot master-key status`)",
           fault, km_hex_encode(check, sizeof(check), text, sizeof(text)));
}

static void log_missing_file(struct km_service *service, struct km_master_key_task *task)
{
    bool is_only_in_memory = km_master_keys_is_only_in_memory(service->master_keys);

    if (is_only_in_memory && !task->was_only_in_memory)
        km_log(KM_LOG_ERROR, KM_MASTER_KEY_ONLY_IN_MEMORY);
    task->was_only_in_memory = is_only_in_memory;
}

/* --- resealing --- */

struct slice {
    struct km_backend *backend;
    ProtobufCBinaryData current;
    int64_t end_ms;
    uint64_t n_made;
};

static bool is_outdated(void *arg, const Kml__Object *record)
{
    const struct slice *slice = arg;

    return km_seal_is_outdated(record->seal.data, record->seal.len, slice->current);
}

static bool have_same_secret(struct km_backend *backend, const Kml__Object *a, const Kml__Object *b)
{
    struct km_error error = {0};
    struct km_secret secret_a = KM_SECRET_EMPTY;
    struct km_secret secret_b = KM_SECRET_EMPTY;
    bool is_same = backend->ops->reveal(backend, a, &secret_a, &error) == KM_BE_OK &&
                   backend->ops->reveal(backend, b, &secret_b, &error) == KM_BE_OK &&
                   km_secret_equal(&secret_a, &secret_b);

    km_secret_free(&secret_a);
    km_secret_free(&secret_b);
    return is_same;
}

static enum km_rewrap_step reseal(void *arg, const Kml__Object *old, Kml__Metadata *metadata,
                                  Kml__Object *ret)
{
    struct km_error error = {0};
    struct slice *slice = arg;
    struct km_backend *backend = slice->backend;
    char id[KM_HEX_SIZE(KM_ID_LEN)];

    if (slice->n_made == 0) /* passing over the finished records does not count */
        slice->end_ms = km_now_ms() + SLICE_MS;
    else if (km_now_ms() >= slice->end_ms)
        return KM_REWRAP_STOP;

    if (backend->ops->reseal(backend, old, metadata, ret, &error) != KM_BE_OK ||
        !have_same_secret(backend, old, ret)) {
        KM_LOG_LIMITED(KM_LOG_ERROR,
                       "cannot reseal object %s; the old master key is kept until that succeeds or "
                       "the object is destroyed",
                       km_hex_encode(metadata->id.data, metadata->id.len, id, sizeof(id)));
        return KM_REWRAP_SKIP;
    }

    slice->n_made++;
    return KM_REWRAP_REPLACE;
}

enum km_err km_master_key_count_outdated(struct km_service *service,
                                         const Kml__MasterKeyState *state, uint64_t *ret)
{
    struct slice slice = {.current = state->check};
    const struct km_rewrap_job job = {.service = service, .arg = &slice, .is_pending = is_outdated};

    return km_rewrap_count(&job, ret);
}

/* Returns false if there was nothing to do, or if another server did most of it first. */
static bool reseal_slice(struct km_service *service, const Kml__MasterKeyState *state)
{
    char check[CHECK_TEXT_SIZE];
    struct slice slice = {.backend = service->backend, .current = state->check};
    const struct km_rewrap_job job = {
        .service = service,
        .arg = &slice,
        .is_pending = is_outdated,
        .rewrap = reseal,
        .target = {.name = "master_key", .text = check},
        .skips_lease_wait = true,
    };

    km_hex_encode(state->check.data, state->check.len, check, sizeof(check));
    uint64_t n_replaced = km_rewrap_run(&job);
    return n_replaced > slice.n_made / 2;
}

/* The leader reseals. It may lack the key, so a follower takes over if it sees no progress. */
static bool should_reseal(struct km_service *service, struct km_master_key_task *task,
                          const Kml__MasterKeyState *state)
{
    uint64_t count = 0;

    if (task->has_taken_over || km_replica_is_leader(service->replica))
        return true;
    if (km_now_ms() < task->next_count_ms || km_master_key_count_outdated(service, state, &count))
        return false;

    task->has_taken_over = task->next_count_ms != 0 && count == task->last_count;
    task->last_count = count;
    task->next_count_ms = km_now_ms() + TAKEOVER_MS;
    return task->has_taken_over;
}

static bool update_state(struct km_service *service, const char *operation,
                         Kml__MasterKeyState *state)
{
    Kml__MasterKeyUpdate body = KML__MASTER_KEY_UPDATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    const struct km_audit_event event = {.operation = operation};

    body.state = state;
    command.body_case = KML__COMMAND__BODY_MASTER_KEY_UPDATE;
    command.master_key_update = &body;
    return km_service_audit_proposal(service, event) == KM_OK && propose(service, &command);
}

static unsigned continue_rotation(struct km_service *service, struct km_master_key_task *task,
                                  Kml__MasterKeyState *state)
{
    uint64_t count = 0;

    if (!should_reseal(service, task, state))
        return IDLE_MS;
    if (reseal_slice(service, state))
        return 0;

    task->has_taken_over = false;
    if (km_master_key_count_outdated(service, state, &count) || count > 0)
        return IDLE_MS;

    state->is_resealing = false;
    if (update_state(service, "master-key.finish", state))
        km_log(KM_LOG_INFO,
               "master key rotation finished: all records are sealed under the new key");
    return IDLE_MS;
}

/* --- the task --- */

static unsigned run_with_lease(struct km_service *service, struct km_master_key_task *task,
                               Kml__ClusterState *cluster)
{
    const Kml__MasterKeyState *state = km_cluster_master_key(cluster);
    const char *fault = km_master_keys_update(service->master_keys);

    log_missing_file(service, task);
    if (state->check.len > 0 || founders_disagree(state))
        log_fault(service, task, fault);
    if (state->check.len == 0) {
        report_founding_key(service, state);
        return FOUNDING_MS;
    }

    if (km_service_fault(service))
        return IDLE_MS;
    if (state->is_resealing)
        return continue_rotation(service, task, cluster->master_key);

    task->next_count_ms = 0;
    task->has_taken_over = false;
    if (km_master_key_state_retire(cluster->master_key, km_store_time_ms(service->store)) > 0)
        update_state(service, "master-key.retire", cluster->master_key);
    return IDLE_MS;
}

unsigned km_master_key_task_run(struct km_service *service, struct km_master_key_task *task)
{
    bool lacks_key = km_master_keys_update(service->master_keys) != NULL;
    bool is_read_due = task->next_read_ms == 0 || (lacks_key && km_now_ms() >= task->next_read_ms);

    if (is_read_due || km_master_keys_have_files_changed(service->master_keys)) {
        km_master_keys_read_files(service->master_keys);
        task->next_read_ms = km_now_ms() + REREAD_MS;
    }

    /* Without a lease, the store may be from before a rotation. */
    if (!km_replica_has_lease(service->replica))
        return lacks_key ? FOUNDING_MS : IDLE_MS;

    Kml__ClusterState *cluster = km_store_cluster(service->store);
    unsigned delay_ms = run_with_lease(service, task, cluster);
    kml__cluster_state__free_unpacked(cluster, NULL);
    return delay_ms;
}
