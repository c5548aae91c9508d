/* SPDX-License-Identifier: Apache-2.0
 *
 * The operator's requests about the master key (docs/reference/master-key.md). Each step names its
 * key by check value and can be repeated. Runs on a thread that may block.
 */
#include "common/util/array.h"
#include "common/util/hex.h"
#include "common/wire/message.h"
#include "common/seal/key_envelope.h"
#include "common/seal/master_key_file.h"
#include "server/backend/router.h"
#include "common/seal/secret_source.h"
#include "server/service/ops/operations.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

/* Returns a copy of the master key state that the call owns, or NULL if out of memory. */
static Kml__MasterKeyState *copy_state(struct km_call *call)
{
    Kml__ClusterState *cluster = km_store_cluster(call->service->store);

    if (!km_call_own_message(call, &cluster->base))
        return NULL;
    return (Kml__MasterKeyState *)km_cluster_master_key(cluster);
}

/* Returns why the old keys cannot be retired now (static), or NULL. */
static const char *find_retire_refusal(struct km_store *store, const Kml__MasterKeyState *state)
{
    if (state->is_resealing && km_store_outdated_seals(store, state->check) > 0)
        return "objects are still sealed under an old master key; see `keymoot master-key status`";

    /* Operators delete their copies of retired keys, which earlier backups may need. */
    if (km_store_backup_status(store).keyed_index < state->switch_index)
        return "no backup can be restored with the current master key; on a server, run `keymoot "
               "backup create --master-key FILE` first";
    return NULL;
}

/* --- status --- */

struct status {
    Kmw__MasterKeyStatusReply reply;
    struct km_key_file files[KM_KEY_FILES];
    Kmw__MasterKeyFile file_messages[KM_KEY_FILES];
    Kmw__OldMasterKey old_keys[KM_OLD_MASTER_KEYS_MAX];
    Kmw__OldMasterKey *old_key_list[KM_OLD_MASTER_KEYS_MAX];
};

static void add_files(struct status *status, struct km_service *service)
{
    km_master_keys_files(service->master_keys, status->files);

    for (size_t i = 0; i < KM_KEY_FILES; i++) {
        struct km_key_file *file = &status->files[i];
        Kmw__MasterKeyFile *message = &status->file_messages[i];

        kmw__master_key_file__init(message);
        message->source = (char *)service->conf.master_keys[i];
        message->error = km_error_flatten(&file->error);
        if (file->has_key)
            message->check = km_bytes(file->check, sizeof(file->check));
    }

    status->reply.file = &status->file_messages[KM_KEY_FILE_CURRENT];
    status->reply.next_file = &status->file_messages[KM_KEY_FILE_NEXT];
}

static void add_old_keys(struct status *status, const Kml__MasterKeyState *state)
{
    size_t n = 0;

    for (size_t i = 0; i < state->n_old_keys && n < KM_OLD_MASTER_KEYS_MAX; i++) {
        Kmw__OldMasterKey *message = &status->old_keys[n];

        if (state->old_keys[i]->sealed.len == 0) /* retired */
            continue;

        kmw__old_master_key__init(message);
        message->check = state->old_keys[i]->check;
        status->old_key_list[n++] = message;
    }

    status->reply.old_keys = status->old_key_list;
    status->reply.n_old_keys = n;
}

static enum km_flow execute_status(struct km_call *call)
{
    struct km_service *service = call->service;

    if (call->context < KM_CONTEXT_BLOCKING)
        return KM_FLOW_NEEDS_BLOCKING;
    if (call->in->master_key_status->reads_files)
        km_master_keys_read_files(service->master_keys, NULL);

    bool has_lease = km_replica_has_lease(service->replica);
    if (!has_lease && !call->in->master_key_status->reads_files)
        return km_call_no_lease(call);

    const Kml__MasterKeyState *state = copy_state(call);
    struct status *status = km_call_alloc(call, 1, sizeof(*status));
    KM_CHECK_MEMORY(call, state && status);

    kmw__master_key_status_reply__init(&status->reply);
    status->reply.lease_valid = has_lease;
    status->reply.check = state->check;
    status->reply.is_resealing = state->is_resealing;
    add_files(status, service);
    add_old_keys(status, state);
    if (state->is_resealing)
        status->reply.records_left = km_store_outdated_seals(service->store, state->check);

    const char *refusal = find_retire_refusal(service->store, state);
    if (refusal)
        status->reply.retire_refusal = (char *)refusal;

    return km_call_reply(call, &status->reply.base);
}

KM_DEFINE_OP(km_op_master_key_status, km_effects_of_operation, .execute = execute_status);

/* --- the steps of a rotation --- */

static enum km_flow parse_change(struct km_call *call)
{
    static const enum km_operation_type operations[] = {
        [KMW__MASTER_KEY_CHANGE__STEP__PREPARE] = KM_OPERATION_MASTER_KEY_PREPARE,
        [KMW__MASTER_KEY_CHANGE__STEP__SWITCH] = KM_OPERATION_MASTER_KEY_SWITCH,
        [KMW__MASTER_KEY_CHANGE__STEP__RETIRE] = KM_OPERATION_MASTER_KEY_RETIRE,
        [KMW__MASTER_KEY_CHANGE__STEP__OFFER] = KM_OPERATION_MASTER_KEY_PREPARE,
        [KMW__MASTER_KEY_CHANGE__STEP__GENERATE] = KM_OPERATION_MASTER_KEY_PREPARE,
    };
    const Kmw__MasterKeyChange *in = call->in->master_key_change;

    if ((size_t)in->step >= KM_COUNT(operations) || in->check.len != KM_MASTER_CHECK_LEN)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the request needs a known step and a check value of 16 bytes");

    call->parsed.operation = operations[in->step];

    /* A server that has lost the current key must not block the rotation to a key that it has. */
    call->parsed.needs_no_master_key = call->parsed.operation == KM_OPERATION_MASTER_KEY_PREPARE;

    return km_call_audit_hex(call, "master_key", in->check);
}

static enum km_flow prepare_change(struct km_call *call)
{
    call->prepared.extra = copy_state(call);
    KM_CHECK_MEMORY(call, call->prepared.extra);
    return KM_FLOW_CONTINUE;
}

/* A repeated switch changes nothing. Any other step could at least disturb an approved rotation. */
static void effects_of_change(struct km_call *call, struct km_effects *effects)
{
    const Kmw__MasterKeyChange *in = call->in->master_key_change;
    const Kml__MasterKeyState *state = call->prepared.extra;
    bool is_repeated =
        in->step == KMW__MASTER_KEY_CHANGE__STEP__SWITCH && km_bytes_equal(in->check, state->check);

    km_effects_add_step(effects, !is_repeated);
}

/* All steps of a rotation, at all servers, share one approval. It names the current key, and so
 * ends with the switch. */
static void describe_change(struct km_subject *subject)
{
    static const Kmw__MasterKeyChange any_step = KMW__MASTER_KEY_CHANGE__INIT;
    const Kml__MasterKeyState *state = subject->call->prepared.extra;
    char check[KM_HEX_SIZE(KM_MASTER_CHECK_LEN)];

    subject->request = &any_step.base;
    km_subject_allow_repetition(subject);
    strcpy(subject->target, "master key");

    km_hex_encode(state->check.data, state->check.len, check, sizeof(check));
    if (subject->call->parsed.operation == KM_OPERATION_MASTER_KEY_RETIRE)
        km_subject_say(subject, "permanently retire the master keys before %s", check);
    else
        km_subject_say(subject, "replace the master key %s", check);
}

/* Returns once no server with a lease uses the previous state. A repeated step therefore commits
 * the unchanged state again: its first attempt may have ended before that. */
static enum km_flow commit_state(struct km_call *call, Kml__MasterKeyState *state)
{
    Kml__MasterKeyUpdate body = KML__MASTER_KEY_UPDATE__INIT;
    const struct km_members *members = km_call_members(call);
    uint64_t ids[KM_REPLICA_MEMBERS_MAX];

    KM_CHECK_MEMORY(call, members);

    for (size_t i = 0; i < members->status.n_members; i++)
        ids[body.n_members++] = members->list[i].id;
    body.members = ids;
    body.state = state;

    KM_STEP(km_change_attempt(call, &body.base));
    return km_call_done(call);
}

static enum km_flow refuse_missing_key(struct km_call *call)
{
    return km_call_rv(call, CKR_ACTION_PROHIBITED,
                      "this server lacks the new master key" KM_REMEDY
                      "install it as its next_master_key, or repeat `rotate --generate`");
}

/* Every report and every switch passes here: a restart must be able to read the key. */
static enum km_flow sync_key_file(struct km_call *call, ProtobufCBinaryData check, bool is_switch)
{
    const struct km_master_key_ops *ops = km_router_builtin(call->service->backend)->master_key_ops;
    struct km_key_file files[KM_KEY_FILES];
    struct km_error error = {0};

    km_master_keys_read_files(call->service->master_keys, files);
    for (size_t i = 0; i < KM_KEY_FILES; i++) {
        uint8_t number = (uint8_t)i;

        if (!files[i].has_key || !km_master_check_is(check, files[i].check))
            continue;
        if (is_switch && files[i].has_hidden_bytes)
            return km_call_rv(call, CKR_ACTION_PROHIBITED,
                              "the new passphrase's file has " KM_HIDDEN_BYTES KM_REMEDY
                              "save it without them on each server");
        if (!files[i].is_synced)
            return km_call_error(call, CKR_FUNCTION_FAILED, &files[i].error);
        if (files[i].is_encrypted && ops->step &&
            ops->step(KM_KEY_STEP_TEST, km_bytes(&number, sizeof(number)), NULL, &error) != KM_OK)
            return km_call_error(call, CKR_ACTION_PROHIBITED, &error);
        return KM_FLOW_CONTINUE;
    }

    return refuse_missing_key(call);
}

static enum km_flow report_key(struct km_call *call, ProtobufCBinaryData check,
                               ProtobufCBinaryData public_key)
{
    Kml__MasterKeyReport body = KML__MASTER_KEY_REPORT__INIT;

    KM_STEP(sync_key_file(call, check, false /* is_switch */));

    body.server = call->service->conf.server_id;
    body.check = check;
    body.public_key = public_key;
    KM_STEP(km_change_attempt(call, &body.base));
    return km_call_done(call);
}

/* Runs `step` on the key files. `current` is the cluster's check value. The call owns `*ret`, and
 * `ret` may be NULL. */
static enum km_flow run_key_step(struct km_call *call, ProtobufCBinaryData current,
                                 enum km_key_step step, ProtobufCBinaryData data,
                                 ProtobufCBinaryData *ret)
{
    const struct km_master_key_ops *ops = km_router_builtin(call->service->backend)->master_key_ops;
    struct km_key_file files[KM_KEY_FILES];
    KM_CLEANUP(km_secret_free) struct km_secret result = KM_SECRET_EMPTY;
    struct km_error error = {0};

    /* An interrupted command may be repeated before the job has finished the last rotation. */
    km_master_keys_promote(call->service->master_keys, current);
    km_master_keys_read_files(call->service->master_keys, files);
    if (!ops->step || !files[KM_KEY_FILE_CURRENT].has_key ||
        !km_master_check_is(current, files[KM_KEY_FILE_CURRENT].check))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the cluster's key is not in this server's master_key" KM_REMEDY
                          "see `keymoot master-key status`");

    if (ops->step(step, data, ret ? &result : NULL, &error) != KM_OK)
        return km_call_error(call, CKR_ACTION_PROHIBITED, &error);
    if (!ret)
        return KM_FLOW_CONTINUE;

    *ret = km_bytes(km_call_copy(call, result.data, result.len), result.len);
    return ret->data ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

/* The offer replaces this server's last report. Once it is in the log, no switch to the key in
 * next_master_key has committed, and none can. Only then can there be an envelope for it. */
static enum km_flow offer_public_key(struct km_call *call, ProtobufCBinaryData current)
{
    ProtobufCBinaryData public_key = {0, NULL};

    KM_STEP(run_key_step(call, current, KM_KEY_STEP_OFFER, km_bytes(NULL, 0), &public_key));
    return report_key(call, current, public_key);
}

/* Replies with the new key's check value, so that the caller switches to no other. */
static enum km_flow generate_key(struct km_call *call, Kml__MasterKeyState state)
{
    Kmw__MasterKeyStatusReply out = KMW__MASTER_KEY_STATUS_REPLY__INIT;
    uint8_t public_keys[KM_REPLICA_MEMBERS_MAX][KM_ENVELOPE_KEY_LEN];
    const struct km_members *members = km_call_members(call);

    KM_CHECK_MEMORY(call, members);

    size_t n = members->status.n_members;
    for (size_t i = 0; i < n; i++) {
        const Kml__MasterKeyReport *offer = km_master_key_report_of(&state, members->list[i].id);

        if (offer->public_key.len != KM_ENVELOPE_KEY_LEN ||
            !km_bytes_equal(offer->check, state.check))
            return km_call_rv(call, CKR_ACTION_PROHIBITED,
                              "a server is not ready for a new key" KM_REMEDY
                              "repeat `rotate --generate`");
        memcpy(public_keys[i], offer->public_key.data, KM_ENVELOPE_KEY_LEN);
    }

    KM_STEP(run_key_step(call, state.check, KM_KEY_STEP_GENERATE,
                         km_bytes(public_keys, n * KM_ENVELOPE_KEY_LEN), &state.envelopes));

    out.check = km_bytes(state.envelopes.data, KM_MASTER_CHECK_LEN); /* the first field */

    enum km_flow flow = commit_state(call, &state);
    return call->outcome.is_committed ? km_call_reply(call, &out.base) : flow;
}

static enum km_flow prepare_key(struct km_call *call, const Kml__MasterKeyState *state,
                                ProtobufCBinaryData check)
{
    const struct km_service_conf *conf = &call->service->conf;
    const struct km_key_envelope *envelopes = (const void *)state->envelopes.data;
    ProtobufCBinaryData offered = km_master_key_report_of(state, conf->server_id)->public_key;
    const char *source = conf->master_keys[KM_KEY_FILE_CURRENT];
    bool is_written = source && km_master_key_has_copy(source, check.data);

    for (size_t i = 0; i < state->envelopes.len / sizeof(*envelopes); i++) {
        if (!km_master_check_is(check, envelopes[i].check) ||
            !km_bytes_equal(offered, km_bytes(envelopes[i].recipient, KM_ENVELOPE_KEY_LEN)))
            continue;

        if (!is_written)
            KM_STEP(run_key_step(call, state->check, KM_KEY_STEP_ACCEPT,
                                 km_bytes(&envelopes[i], sizeof(*envelopes)), NULL));
        return report_key(call, check, offered);
    }

    /* A server that was removed since may have that key. */
    if (is_written)
        return km_call_rv(
            call, CKR_ACTION_PROHIBITED,
            "the key in next_master_key is left from an unfinished `rotate --generate`" KM_REMEDY
            "repeat that, or put your own key into that file");
    return report_key(call, check, km_bytes(NULL, 0));
}

static enum km_flow switch_key(struct km_call *call, Kml__MasterKeyState *state,
                               ProtobufCBinaryData check)
{
    struct km_backend *builtin = km_router_builtin(call->service->backend);
    ProtobufCBinaryData before;
    ProtobufCBinaryData after = {0, NULL};

    if (km_bytes_equal(state->check, check))
        return commit_state(call, state);

    /* The report may be old, and the cluster must never depend on a key that is only in memory. */
    KM_STEP(sync_key_file(call, check, true /* is_switch */));
    KM_STEP(km_call_encode(call, &state->base, &before));

    enum km_err err = builtin->master_key_ops->rotate(builtin, before, check, &after);
    state = kml__master_key_state__unpack(&call->arena.allocator, after.len, after.data);
    free(after.data);
    if (!state)
        err = KM_ERR_NOMEM;

    switch (err) {
    case KM_OK:
        return commit_state(call, state);
    case KM_ERR_NOT_FOUND:
        return refuse_missing_key(call);
    case KM_ERR_EXISTS:
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "this server's current key is in next_master_key" KM_REMEDY
                          "save the old key for earlier backups, then install the current one as "
                          "master_key, and the new key as next_master_key");
    case KM_ERR_TOO_LARGE:
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "too many old master keys" KM_REMEDY "run `keymoot master-key retire`");
    case KM_ERR_DENIED:
        return km_call_busy(call, "the master key changed during the request");
    default:
        return km_call_err(call, err, "sealing under the new master key");
    }
}

/* Drops the old keys from `state`, an unpacked message. Their check values stay, so that they
 * cannot become the master key again. */
static void retire_old_keys(Kml__MasterKeyState *state)
{
    for (size_t i = 0; i < state->n_old_keys; i++) {
        Kml__OldMasterKey *old = state->old_keys[i];

        free(old->sealed.data);
        old->sealed = (ProtobufCBinaryData){0, NULL};
    }
}
static enum km_flow run_step(struct km_call *call, Kml__MasterKeyState *state,
                             ProtobufCBinaryData check)
{
    if (!state || state->check.len == 0)
        return km_call_rv(call, CKR_ACTION_PROHIBITED, "the cluster has no master key yet");

    Kmw__MasterKeyChange__Step step = call->in->master_key_change->step;
    bool names_new_key = step == KMW__MASTER_KEY_CHANGE__STEP__PREPARE ||
                         step == KMW__MASTER_KEY_CHANGE__STEP__SWITCH;
    if (!names_new_key && !km_bytes_equal(state->check, check))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the master key has changed" KM_REMEDY "repeat the command");

    if (step == KMW__MASTER_KEY_CHANGE__STEP__OFFER)
        return offer_public_key(call, check);
    if (step == KMW__MASTER_KEY_CHANGE__STEP__GENERATE)
        return generate_key(call, *state);
    if (step == KMW__MASTER_KEY_CHANGE__STEP__RETIRE) {
        const char *refusal = find_retire_refusal(call->service->store, state);
        if (refusal)
            return km_call_refuse(call, KM_FAILURE(OTHER), CKR_ACTION_PROHIBITED, refusal);

        retire_old_keys(state);
        return commit_state(call, state);
    }

    if (km_master_key_find_old(state, check))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "this key was the master key before" KM_REMEDY
                          "make a new one with `keymoot pki master-key`");
    if (step == KMW__MASTER_KEY_CHANGE__STEP__PREPARE)
        return prepare_key(call, state, check);
    return switch_key(call, state, check);
}

static enum km_flow execute_change(struct km_call *call)
{
    /* Keeps one request from reporting a key that another is about to replace. */
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    bool prepares = call->parsed.operation == KM_OPERATION_MASTER_KEY_PREPARE;

    if (km_call_is_dry_run(call) &&
        call->in->master_key_change->step != KMW__MASTER_KEY_CHANGE__STEP__RETIRE)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "this step has no dry run");
    if (prepares && pthread_mutex_trylock(&lock) != 0)
        return km_call_busy(call, "another request is preparing a master key");

    KM_CLEANUP(km_message_freep)
    Kml__ClusterState *cluster = km_store_cluster(call->service->store);
    enum km_flow flow = run_step(call, cluster->master_key, call->in->master_key_change->check);

    if (prepares)
        pthread_mutex_unlock(&lock);
    return flow;
}

KM_DEFINE_OP(km_op_master_key_change, effects_of_change, .parse = parse_change,
             .prepare = prepare_change, .describe = describe_change, .execute = execute_change);
