/* SPDX-License-Identifier: Apache-2.0
 *
 * The job that manages the master key: it chooses the key of a new cluster, and reseals the
 * records and masks the PIN verifiers after a rotation.
 *
 * Each step follows from the store alone and is checked by the state machine, so any server can
 * continue after any interruption. Runs on a job thread.
 */
#include "server/jobs/jobs_private.h"

#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/log_limiter.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/auth/login.h"
#include "server/jobs/rewrap.h"
#include "server/service/call/audit.h"
#include "server/service/state/master_keys.h"

#include <string.h>

#define IDLE_MS 1000
#define BOOTSTRAP_MS 20  /* a new cluster does not serve until it has chosen its key */
#define REREAD_MS 5000   /* between attempts to find the right key in the files */
#define SLICE_MS 500     /* of resealing, before the state is read again */
#define TAKEOVER_MS 3000 /* without progress, before a follower reseals */
#define PROPOSAL_MS 2000
#define CHECK_TEXT_SIZE KM_HEX_SIZE(KM_MASTER_CHECK_LEN)

static bool propose(const struct km_job_env *env, Kml__Command *command)
{
    KM_CLEANUP(km_message_freep) Kml__Result *result = NULL;

    return km_service_propose(env->service, command, PROPOSAL_MS, &result) == KM_OK &&
           result->rv == CKR_OK;
}

/* --- a new cluster, and a wrong key --- */

static unsigned majority(struct km_replica *replica)
{
    struct km_members members;

    km_replica_status(replica, &members.status, members.list, KM_REPLICA_MEMBERS_MAX);

    unsigned n_voters = km_members_voters(&members);
    return n_voters > 0 ? n_voters / 2 + 1 : 0;
}

static void report_initial_key(const struct km_job_env *env, const Kml__MasterKeyState *state)
{
    Kml__MasterKeyReport body = KML__MASTER_KEY_REPORT__INIT;
    Kml__Command command = km_command_of(&body.base);
    uint8_t check[KM_MASTER_CHECK_LEN];

    if (!km_master_keys_own_check(env->service->master_keys, check) ||
        km_master_check_is(km_master_key_report_of(state, env->server_id)->check, check))
        return;

    body.server = env->server_id;
    body.check = km_bytes(check, sizeof(check));
    body.quorum = majority(env->replica);
    if (body.quorum > 0)
        propose(env, &command);
}

static bool initial_keys_differ(const Kml__MasterKeyState *state)
{
    for (size_t i = 1; i < state->n_reports; i++)
        if (!km_bytes_equal(state->reports[i]->check, state->reports[0]->check))
            return true;
    return false;
}

static void log_fault(const struct km_job_env *env, struct km_master_key_rotation *rotation,
                      const struct km_error *fault)
{
    uint8_t check[KM_MASTER_CHECK_LEN];
    char text[CHECK_TEXT_SIZE];

    if (strcmp(KM_ERROR_TEXT(fault), KM_ERROR_TEXT(&rotation->logged_fault)) == 0)
        return;

    rotation->logged_fault = *fault;

    if (fault->cause[0] == '\0') {
        km_log(KM_LOG_WARN, "this server now has the cluster's master key and serves requests");
        return;
    }

    km_master_keys_own_check(env->service->master_keys, check);
    km_log(KM_LOG_ERROR, "not serving: %s (check value here: %s; see `keymoot master-key status`)",
           KM_ERROR_TEXT(fault), km_hex_encode(check, sizeof(check), text, sizeof(text)));
}

static void log_missing_file(const struct km_job_env *env, struct km_master_key_rotation *rotation)
{
    struct km_error problem = {0};
    bool is_only_in_memory = km_master_keys_is_only_in_memory(env->service->master_keys, &problem);

    if (is_only_in_memory && !rotation->was_only_in_memory)
        km_log(KM_LOG_ERROR, "%s", KM_ERROR_TEXT(&problem));
    rotation->was_only_in_memory = is_only_in_memory;
}

/* Warns of a former key in next_master_key: the key process would seal the current key under it. */
static void log_replaced_key(const struct km_job_env *env, struct km_master_key_rotation *rotation,
                             const Kml__MasterKeyState *state)
{
    struct km_key_file files[KM_KEY_FILES];

    km_master_keys_files(env->service->master_keys, files);

    ProtobufCBinaryData next = km_bytes(files[KM_KEY_FILE_NEXT].check, KM_MASTER_CHECK_LEN);
    bool is_replaced = files[KM_KEY_FILE_NEXT].has_key && km_master_key_find_old(state, next);
    if (is_replaced && !rotation->had_replaced_key)
        km_log(KM_LOG_WARN, "next_master_key holds a replaced master key, with which an intruder "
                            "could obtain the current one; move that file off this server");
    rotation->had_replaced_key = is_replaced;
}

static bool has_unreadable_file(const struct km_job_env *env)
{
    struct km_key_file files[KM_KEY_FILES];

    km_master_keys_files(env->service->master_keys, files);
    return files[KM_KEY_FILE_CURRENT].error.cause[0] != '\0' ||
           files[KM_KEY_FILE_NEXT].error.cause[0] != '\0';
}

/* --- resealing --- */

struct slice {
    struct km_backend *backend;
    ProtobufCBinaryData current;
    int64_t end_ms;
    uint64_t n_resealed;
};

static bool is_outdated(void *arg, const Kml__Object *record)
{
    const struct slice *slice = arg;

    return km_seal_is_outdated(record->seal.data, record->seal.len, slice->current);
}

static enum km_rewrap_step reseal(void *arg, const Kml__Object *old, Kml__Metadata *metadata,
                                  Kml__Object *ret)
{
    struct km_error error = {0};
    struct slice *slice = arg;
    struct km_backend *backend = slice->backend;
    char id[KM_HEX_SIZE(KM_ID_LEN)];

    if (slice->n_resealed == 0) /* skipping finished records does not count */
        slice->end_ms = km_now_ms() + SLICE_MS;
    else if (km_now_ms() >= slice->end_ms)
        return KM_REWRAP_STOP;

    if (km_backend_reseal(backend, old, metadata, ret, &error) != KM_BE_OK) {
        KM_LOG_LIMITED(KM_LOG_ERROR,
                       "cannot reseal object %s; the old master key is kept until that succeeds or "
                       "the object is destroyed",
                       km_hex_encode(metadata->id.data, metadata->id.len, id, sizeof(id)));
        return KM_REWRAP_SKIP;
    }

    slice->n_resealed++;
    return KM_REWRAP_REPLACE;
}

/* Returns false if there was nothing to do, or if another server did most of it first. */
static bool reseal_slice(const struct km_job_env *env, const Kml__MasterKeyState *state,
                         struct km_walk_position *position)
{
    char check[CHECK_TEXT_SIZE];
    struct slice slice = {.backend = env->backend, .current = state->check};
    const struct km_rewrap_job job = {
        .env = env,
        .arg = &slice,
        .is_pending = is_outdated,
        .rewrap = reseal,
        .target = {.name = "master_key", .text = check},
        .skips_lease_wait = true,
    };

    km_hex_encode(state->check.data, state->check.len, check, sizeof(check));
    uint64_t n_replaced = km_rewrap_run(&job, position);
    return n_replaced > slice.n_resealed / 2;
}

/* Returns true if the verifier needed a new mask and now has it. */
static bool mask_verifier(const struct km_job_env *env, struct km_token *token, uint64_t user_type,
                          uint32_t generation)
{
    Kml__PinChange change = KML__PIN_CHANGE__INIT;
    Kml__PinMask body = KML__PIN_MASK__INIT;
    Kml__Command command = km_command_of(&body.base);
    uint8_t verifier[32];

    if (km_pin_verifier_of(token, user_type)->masked_in >= generation ||
        km_pin_remask(env->backend, token, user_type, generation, verifier) != KM_OK)
        return false;

    change.token = km_bytes(token->id, KM_ID_LEN);
    change.user_type = user_type;
    change.verifier = km_bytes(verifier, sizeof(verifier));
    change.expect_instance = token->instance;
    change.expect_generation = km_pin_binding_of(token, user_type).generation;

    body.change = &change;
    body.mac_generation = generation;
    return propose(env, &command);
}

/* Returns false if it made no progress. */
static bool mask_slice(const struct km_job_env *env, uint32_t generation)
{
    KM_CLEANUP(km_freep) struct km_token *tokens = NULL;
    size_t n = 0;
    bool has_progress = false;

    if (km_store_tokens(env->store, &tokens, &n) != KM_OK)
        return false;

    int64_t end_ms = km_now_ms() + SLICE_MS;
    for (size_t i = 0; i < n && km_now_ms() < end_ms; i++) {
        has_progress |= mask_verifier(env, &tokens[i], CKU_SO, generation);
        if (tokens[i].has_user_pin)
            has_progress |= mask_verifier(env, &tokens[i], CKU_USER, generation);
    }

    return has_progress;
}

/* The leader reseals. It may lack the key, so a follower takes over if it sees no progress. */
static bool should_reseal(const struct km_job_env *env, struct km_master_key_rotation *rotation,
                          const Kml__MasterKeyState *state)
{
    if (rotation->has_taken_over || km_replica_is_leader(env->replica))
        return true;
    if (km_now_ms() < rotation->next_count_ms)
        return false;

    uint64_t count = km_store_outdated_seals(env->store, state->check);

    rotation->has_taken_over = rotation->next_count_ms != 0 && count == rotation->last_count;
    rotation->last_count = count;
    rotation->next_count_ms = km_now_ms() + TAKEOVER_MS;
    return rotation->has_taken_over;
}

static bool finish_rotation(const struct km_job_env *env, Kml__MasterKeyState *state)
{
    Kml__MasterKeyUpdate body = KML__MASTER_KEY_UPDATE__INIT;
    Kml__Command command = km_command_of(&body.base);
    const struct km_audit_event event = {.operation = "master-key.finish"};

    state->is_resealing = false;
    body.state = state;
    return km_service_audit_proposal(env->service, event) == KM_OK && propose(env, &command);
}

static unsigned continue_rotation(const struct km_job_env *env,
                                  struct km_master_key_rotation *rotation,
                                  Kml__MasterKeyState *state)
{
    if (!should_reseal(env, rotation, state))
        return IDLE_MS;
    if (mask_slice(env, state->mac_generation) || reseal_slice(env, state, &rotation->position))
        return 0;

    rotation->has_taken_over = false;
    if (km_store_outdated_seals(env->store, state->check) > 0)
        return IDLE_MS;

    if (finish_rotation(env, state))
        km_log(KM_LOG_INFO,
               "master key rotation finished: all records are sealed under the new key");
    return IDLE_MS;
}

/* --- the job --- */

static unsigned run_with_lease(const struct km_job_env *env,
                               struct km_master_key_rotation *rotation, Kml__ClusterState *cluster)
{
    const Kml__MasterKeyState *state = km_cluster_master_key(cluster);
    struct km_error fault = {0};

    km_master_keys_update(env->service->master_keys, &fault);

    km_master_keys_promote(env->service->master_keys, state->check);
    log_missing_file(env, rotation);
    log_replaced_key(env, rotation, state);
    if (state->check.len > 0 || initial_keys_differ(state))
        log_fault(env, rotation, &fault);
    if (state->check.len == 0) {
        report_initial_key(env, state);
        return BOOTSTRAP_MS;
    }

    if (!km_service_is_operational(env->service, NULL))
        return IDLE_MS;
    if (state->is_resealing)
        return continue_rotation(env, rotation, cluster->master_key);

    rotation->next_count_ms = 0;
    rotation->has_taken_over = false;
    return IDLE_MS;
}

unsigned km_job_rotate_master_key(void *arg)
{
    struct km_master_key_rotation *rotation = arg;
    const struct km_job_env *env = rotation->env;
    bool lacks_key = !km_master_keys_update(env->service->master_keys, NULL);

    /* A file can become readable without changing, when the HSM or the key process is back. */
    bool is_read_due = rotation->next_read_ms == 0 || ((lacks_key || has_unreadable_file(env)) &&
                                                       km_now_ms() >= rotation->next_read_ms);

    if (is_read_due || km_master_keys_have_files_changed(env->service->master_keys)) {
        km_master_keys_read_files(env->service->master_keys, NULL);
        rotation->next_read_ms = km_now_ms() + REREAD_MS;
    }

    /* Without a lease, the store may be from before a rotation. */
    if (!km_replica_has_lease(env->replica))
        return lacks_key ? BOOTSTRAP_MS : IDLE_MS;

    KM_CLEANUP(km_message_freep) Kml__ClusterState *cluster = km_store_cluster(env->store);
    return run_with_lease(env, rotation, cluster);
}
