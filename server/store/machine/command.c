/* SPDX-License-Identifier: Apache-2.0
 *
 * Decodes and applies log commands. Applying a command advances the cluster time, filters out
 * retries, and runs the handler from command.def. The outcome depends only on the state and the
 * command. A handler validates before it modifies, so a refused command changes only the time
 * and the client's session.
 *
 * Handlers cannot fail. Only km_command_decode can find that a command cannot be applied, and it
 * also runs before a command is proposed, so such a command never enters the log.
 *
 * Commands are applied on the event loop thread, under the store's write lock.
 */
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/store/cluster/cluster.h"
#include "server/store/governance/governance.h"
#include "server/store/keys/keys.h"
#include "server/store/machine/machine.h"
#include "server/store/state/client.h"

#include "common/util/array.h"
#include "common/util/clock.h"

#include <assert.h>
#include <string.h>

#define KM_COMMAND(NAME, member, type, flags)                                     \
    static bool run_##member(struct km_state *state, const Kml__Command *command, \
                             struct km_outcome *ret)                              \
    {                                                                             \
        return km_apply_##member(state, command->member, ret);                    \
    }
#include "server/store/command.def"
#undef KM_COMMAND

/* The flags of command.def. */
enum {
    /* The command has no secret that the state lacks, and removes none except through
     * km_record_drop. */
    NO_SECRETS = 1,

    /* The handler honors km_outcome.trial. The other commands of dry runs are refused only if
     * another change overtakes them. */
    HAS_TRIAL = 2,
};

struct row {
    Kml__Command__BodyCase body;
    unsigned flags;
    bool (*run)(struct km_state *state, const Kml__Command *command, struct km_outcome *ret);
};

static const struct row rows[] = {
#define KM_COMMAND(NAME, member, type, flags) {KML__COMMAND__BODY_##NAME, flags, run_##member},
#include "server/store/command.def"
#undef KM_COMMAND
};

static const struct row *row_of(const Kml__Command *command)
{
    for (size_t i = 0; i < KM_COUNT(rows); i++)
        if (rows[i].body == command->body_case)
            return &rows[i];
    return NULL;
}

static bool has_snapshot_fields(const Kml__Object *object)
{
    return object && (object->charged_to.len > 0 || object->created_index != 0);
}

static bool any_object_has_snapshot_fields(const Kml__Command *command)
{
    if (command->body_case == KML__COMMAND__BODY_OBJECT_REPLACE)
        return has_snapshot_fields(command->object_replace->object);

    if (command->body_case == KML__COMMAND__BODY_OBJECT_CREATE)
        for (size_t i = 0; i < command->object_create->n_objects; i++)
            if (has_snapshot_fields(command->object_create->objects[i]))
                return true;

    return false;
}

/* Checks that this program understands the command, and that `feature_level` permits it. */
static enum km_err check_command(const Kml__Command *command, uint32_t feature_level,
                                 struct km_error *error)
{
    uint32_t level = km_message_level(&command->base);

    if (command->version != KM_LOG_VERSION)
        return km_fail(error, KM_ERR_VERSION, "unknown format version");
    if (level > KM_FEATURE_LEVEL)
        return km_fail(error, KM_ERR_VERSION, "unknown kind of command, or unknown field");
    if (any_object_has_snapshot_fields(command))
        return km_fail(error, KM_ERR_VERSION, "unknown field in an object");
    if (!row_of(command))
        return km_fail(error, KM_ERR_CORRUPT, "empty command");
    if (level > feature_level)
        return km_fail(error, KM_ERR_VERSION, "command above the cluster's feature level");
    if (command->body_case == KML__COMMAND__BODY_FEATURE_LEVEL &&
        command->feature_level->level > KM_FEATURE_LEVEL)
        return km_fail(error, KM_ERR_VERSION, "unknown feature level");

    return KM_OK;
}

enum km_err km_command_decode(const uint8_t *data, size_t len, uint32_t feature_level,
                              Kml__Command **ret, struct km_error *error)
{
    if (len > KM_COMMAND_MAX)
        return km_fail(error, KM_ERR_CORRUPT, "command too large");

    KM_CLEANUP(km_message_freep)
    Kml__Command *command = kml__command__unpack(&km_xallocator, len, data);
    if (!command)
        return km_fail(error, KM_ERR_CORRUPT, "malformed command");

    KM_TRY(check_command(command, feature_level, error));
    *ret = KM_TAKE(command);
    return KM_OK;
}

void km_store_result_error(const Kml__Result *result, struct km_error *ret)
{
    size_t len = strlen(result->reason);
    size_t remedy_at = result->cause_len + strlen("; ");

    km_error_assign_text(ret, result->reason,
                         result->cause_len > 0 && remedy_at < len ? len - remedy_at : 0);
}

static Kml__Result *result_new(const struct km_outcome *outcome)
{
    Kml__Result *result = km_xcalloc(sizeof(*result));

    kml__result__init(result);
    result->rv = outcome->error.rv;
    result->session = outcome->session;
    result->is_name_taken = outcome->is_name_taken;
    result->cause_len =
        km_error_remedy(&outcome->error) ? (uint32_t)strlen(outcome->error.cause) : 0;
    if (outcome->error.cause[0] != '\0')
        result->reason = km_xstrdup(KM_ERROR_TEXT(&outcome->error));
    if (outcome->n_ids)
        result->ids = km_xcalloc(outcome->n_ids * sizeof(result->ids[0]));

    for (size_t i = 0; i < outcome->n_ids; i++)
        result->ids[result->n_ids++] = km_xbytes_dup(outcome->ids[i], KM_ID_LEN);
    if (outcome->session_half.len > 0)
        result->session_half = km_xbytes_dup(outcome->session_half.data, outcome->session_half.len);

    return result;
}

static void cache_result(struct km_state *state, const Kml__Origin *origin,
                         const Kml__Result *result)
{
    struct km_client_session *client = km_client_find(state, origin->session);
    if (!client) /* the command evicted its own session */
        return;

    km_client_cache_result(state, client, origin->number, origin->hash.data, result);
    km_client_trim(state, origin->identity);
}

/* Returns true, with the result in `*ret`, if the request is a retry or must be refused. */
static bool answer_without_executing(struct km_state *state, const Kml__Origin *origin,
                                     Kml__Result **ret)
{
    struct km_client_result *first = NULL;
    struct km_outcome refusal = {.error.rv = CKR_DEVICE_ERROR};
    struct km_client_session *client = km_client_find(state, origin->session);

    if (client && strcmp(client->group->identity, origin->identity) == 0)
        km_client_touch(state, client, origin->acked);

    enum km_request_status status =
        km_client_classify(state, origin->session, origin->number, origin->identity,
                           origin->hash.data, origin->hash.len, &first, &refusal.error);
    if (status == KM_CLIENT_DONE) {
        *ret = kml__result__unpack(&km_xallocator, first->len, first->packed);
        return true;
    }

    /* The conflict replaces any other refusal: a hash under an old key differs from a retry's. */
    if (km_expect_mac_generation(state, origin->mac_generation, &refusal) &&
        status == KM_CLIENT_NEW)
        return false;

    *ret = result_new(&refusal);
    return true;
}

/* Clocks differ slightly, so a small step back is ignored. A large one corrects a clock that ran
 * ahead; ignoring that would stop all expiry until the real time had caught up. */
static void set_time(struct km_state *state, uint64_t time_ms)
{
    if (time_ms >= state->time_ms) {
        km_destructions_note_time(state, time_ms);
        state->time_ms = time_ms;
    } else if (time_ms != 0 && state->time_ms - time_ms > KM_CLOCK_TOLERANCE_MS) {
        km_destructions_note_time(state, time_ms);
        state->time_ms = time_ms;
        km_client_rewind(state);
    }

    if (time_ms != 0 && state->cluster->restored_index > 0 && state->cluster->restored_ms == 0) {
        Kml__ClusterState cluster = *state->cluster;

        cluster.restored_ms = time_ms;
        km_cluster_put(state, &cluster);
    }
}

bool km_apply_tick(struct km_state *state, const Kml__Tick *body, struct km_outcome *ret)
{
    (void)ret;
    if (body->session_half_age_ms > 0)
        km_client_expire_session_halves(state, body->session_half_age_ms);

    km_erasure_continue(state);
    km_series_continue_activation(state);
    return true;
}

/* True if the log may now have a secret that the state lacks. Even a refused or repeated command
 * leaves its content in the log. */
static bool may_leave_secrets(const Kml__Command *command, bool has_succeeded)
{
    if (command->body_case == KML__COMMAND__BODY_OBJECT_CREATE)
        return !has_succeeded || command->object_create->session_half.len > 0;
    return !(row_of(command)->flags & NO_SECRETS);
}

/* Returns false if the command was refused or is a retry. */
static bool execute(struct km_state *state, const Kml__Command *command, Kml__Result **ret)
{
    struct km_outcome outcome = {.error.rv = CKR_OK};

    set_time(state, command->time_ms);
    if (command->time_ms != 0)
        km_backup_limit_time(state);
    km_client_expire(state);
    if (command->origin && answer_without_executing(state, command->origin, ret))
        return false;

    state->command = command;
    if (km_identity_check_actor(state, &outcome))
        row_of(command)->run(state, command, &outcome);
    state->command = NULL;

    *ret = result_new(&outcome);
    if (outcome.session_half.len > 0)
        (*ret)->session_half_ms = state->time_ms;

    /* CKR_FUNCTION_REJECTED is a conflict with a concurrent change. It has no effect and is not
     * cached, so that the request can be proposed again against the new state. */
    if (command->origin && outcome.error.rv != CKR_FUNCTION_REJECTED)
        cache_result(state, command->origin, *ret);
    return outcome.error.rv == CKR_OK;
}

bool km_store_try(struct km_store *store, const Kml__Command *command, struct km_trial *ret)
{
    const struct row *row = row_of(command);
    struct km_outcome outcome = {.trial = ret};

    *ret = (struct km_trial){0};
    if (!row || !(row->flags & HAS_TRIAL))
        return true;

    /* Other readers share the state, so set the command and the time in a shallow copy. */
    pthread_rwlock_rdlock(&store->lock);
    struct km_state view = *store->state;
    view.command = command;
    view.time_ms = command->time_ms;
    bool is_accepted = row->run(&view, command, &outcome);
    pthread_rwlock_unlock(&store->lock);

    ret->error = outcome.error;
    return is_accepted;
}

void km_command_apply(struct km_state *state, uint64_t index, const Kml__Command *command,
                      Kml__Result **ret)
{
    state->index = index;

    bool has_succeeded = execute(state, command, ret);
    assert(km_message_level(&(*ret)->base) <= state->feature_level);
    if (may_leave_secrets(command, has_succeeded))
        state->obsolete_index = index;
}

Kml__Command km_command_of(ProtobufCMessage *body)
{
    Kml__Command command = KML__COMMAND__INIT;

    km_message_select(&command.base, body);
    return command;
}
