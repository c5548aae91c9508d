/* SPDX-License-Identifier: Apache-2.0
 *
 * Changes the state of a key that has versions. Each version has a state of its own, and a change
 * of the whole key never makes a revoked version less restricted than it was before the key's
 * suspension. Clients control the number and size of the versions, so each log entry covers a
 * bounded part of them. Runs on a thread that may block.
 */
#include "server/service/ops/keys/key_state.h"

#include "common/util/clock.h"
#include "common/wire/message.h"
#include "server/service/ops/operations.h"

#include <string.h>

#define ACTIVE KML__KEY_STATUS__STATE__ACTIVE
#define SUSPENDED KML__KEY_STATUS__STATE__SUSPENDED
#define VERSIONS_PER_COMMAND (KM_OBJECTS_PER_COMMAND / KM_OBJECTS_PER_VERSION)

/* --- finding the versions --- */

/* Sets `*ret` to the series of the object `id` in the call's token, or to NULL. */
static enum km_flow read_series(struct km_call *call, const uint8_t id[KM_ID_LEN],
                                const Kml__Series **ret)
{
    const Kml__Series *series;

    KM_STEP(km_call_series(call, id, &series));

    bool is_found = series && series->token.len == KM_ID_LEN &&
                    memcmp(series->token.data, call->token.id, KM_ID_LEN) == 0;
    *ret = is_found ? series : NULL;
    return KM_FLOW_CONTINUE;
}

/* Returns the log index at which the object `id` was created, or UINT64_MAX if it has no series. */
static uint64_t version_index(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    uint32_t number = km_store_version_of(store, id).number;
    Kml__Series *series = km_store_series(store, id);
    const Kml__SeriesVersion *version = series ? km_series_version(series, number) : NULL;
    uint64_t index = version ? version->created_index : UINT64_MAX;

    kml__series__free_unpacked(series, NULL);
    return index;
}

/* A client can copy a key and rotate the copy. The original is the oldest object. */
static enum km_flow find_by_fingerprint(struct km_call *call, const Kml__Series **ret)
{
    struct km_store *store = call->service->store;
    struct km_fingerprint fingerprint = km_fingerprint_from(call->in->key_state->fingerprint);
    struct km_copy_cursor cursor = {0};
    const struct km_object *key;
    uint64_t oldest_index = UINT64_MAX;
    uint8_t oldest[KM_ID_LEN];

    while ((key = km_store_next_copy(store, call->token.id, fingerprint, &cursor))) {
        uint64_t index = version_index(store, key->id);

        if (index < oldest_index) {
            oldest_index = index;
            memcpy(oldest, key->id, KM_ID_LEN);
        }

        km_object_unref(key);
    }

    return oldest_index < UINT64_MAX ? read_series(call, oldest, ret) : KM_FLOW_CONTINUE;
}

enum km_flow km_key_state_find_series(struct km_call *call, const Kml__Series **ret)
{
    const Kmw__KeySetState *in = call->in->key_state;

    *ret = NULL;
    if (in->n_ids == 0)
        return find_by_fingerprint(call, ret);

    for (size_t i = 0; i < in->n_ids && i < KM_OBJECTS_PER_COMMAND && !*ret; i++)
        if (in->ids[i].len == KM_ID_LEN)
            KM_STEP(read_series(call, in->ids[i].data, ret));

    return KM_FLOW_CONTINUE;
}

/* Makes the objects of `version` the ones that the call names. */
static enum km_flow list_version(struct km_call *call, const Kml__SeriesVersion *version)
{
    struct km_resolved_object *objects = km_call_alloc(call, version->n_ids, sizeof(*objects));

    KM_CHECK_MEMORY(call, objects);

    for (size_t i = 0; i < version->n_ids; i++) {
        const struct km_object *key = km_store_object(call->service->store, version->ids[i].data);

        if (!key)
            return km_call_verdict(call, KMW__REPLY__VERDICT__BUSY,
                                   "a version was destroyed during the request");
        KM_STEP(km_resolve_stored(call, key, &objects[i]));
    }

    call->listed = objects;
    call->listed_ids = version->ids;
    call->n_listed = version->n_ids;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_key_state_select_versions(struct km_call *call)
{
    struct km_state_plan *plan = call->prepared;
    uint32_t number = call->in->key_state->version;
    const Kml__SeriesVersion *version = NULL;
    const Kml__Series *series;

    KM_STEP(km_key_state_find_series(call, &series));
    if (number > 0)
        km_call_audit_number(call, "key_version", number);
    if (!series && number <= 1)
        return KM_FLOW_CONTINUE;

    if (series)
        version = number > 0 ? km_series_version(series, number) : km_series_last(series);
    if (!version || version->n_ids == 0)
        return km_call_rv(call, CKR_OBJECT_HANDLE_INVALID,
                          "the key has no such version; see `keymoot key show`, or name a "
                          "destroyed version with the --fingerprint from the audit log");

    for (size_t i = 0; i < call->n_listed; i++)
        if (memcmp(call->listed[i].policy_object.version.series, series->id.data, KM_ID_LEN) != 0)
            return km_call_rv(call, CKR_ARGUMENTS_BAD,
                              "a key that has versions must be the only key of the request");

    if (number == 0) {
        km_call_audit_number(call, "versions", km_series_count(series));
        plan->series = series;
    }

    return list_version(call, version);
}

/* --- states --- */

bool km_key_state_of_version(const struct km_call *call, const Kml__SeriesVersion *version,
                             struct km_version_state *ret)
{
    struct km_store *store = call->service->store;
    const struct km_object *key =
        version->n_ids > 0 ? km_store_object(store, version->ids[0].data) : NULL;

    if (!key)
        return false;

    Kml__KeyStatus of_copies = km_store_fingerprint_status(store, key->token, key->fingerprint);

    ret->status = km_object_status(key);
    if (of_copies.state > ret->status.state)
        ret->status = of_copies;

    ret->fingerprint = key->fingerprint;
    ret->bytes = version->n_ids * (key->metadata_len + key->seal_len);
    km_object_unref(key);
    return true;
}

/* Returns the state that the request gives to a version with the state `now`. */
static Kml__KeyStatus next_status(const struct km_call *call, Kml__KeyStatus now)
{
    const Kml__KeyStatus wanted = km_key_state_wanted(call);
    bool is_resumption = call->operation == KM_OPERATION_KEY_RESUME;
    bool could_process = now.may_process || now.is_processing_suspended;
    Kml__KeyStatus next = wanted;

    if (is_resumption && now.state < wanted.state)
        return now;
    if (!is_resumption && now.state != ACTIVE && !now.may_process)
        next.may_process = false;
    if (now.state <= SUSPENDED || now.state <= wanted.state)
        return next;

    /* The version stays revoked. */
    next.state = now.state;
    if (is_resumption)
        next.may_process = could_process;

    next.is_processing_suspended = wanted.state == SUSPENDED && could_process && !next.may_process;
    return next;
}

static bool is_same_status(Kml__KeyStatus a, Kml__KeyStatus b)
{
    return a.state == b.state && !a.may_process == !b.may_process &&
           !a.is_processing_suspended == !b.is_processing_suspended;
}

enum km_flow km_key_state_prepare_versions(struct km_call *call)
{
    struct km_state_plan *plan = call->prepared;
    const Kml__Series *series = plan->series;
    const Kml__KeyStatus wanted = km_key_state_wanted(call);
    const struct km_object *newest = call->listed[0].stored;
    bool restricts_any = false;
    struct km_version_state now;

    for (size_t i = 0; i < series->n_versions; i++) {
        if (!km_key_state_of_version(call, series->versions[i], &now))
            continue;

        restricts_any |= now.status.state < wanted.state;
        if (wanted.may_process && wanted.state > SUSPENDED && now.status.state == SUSPENDED &&
            !now.status.may_process)
            return km_call_rv(call, CKR_ACTION_PROHIBITED,
                              "a suspended version may not process data now; leave out --process, "
                              "or first repeat the suspension with --process");
    }

    /* As for a single key, adding may_process to the present state is a resumption. */
    if (wanted.may_process && !restricts_any && newest->state == wanted.state &&
        !newest->may_process)
        call->operation = KM_OPERATION_KEY_RESUME;
    if (call->operation != KM_OPERATION_KEY_RESUME)
        return KM_FLOW_CONTINUE;

    plan->resumes_key = series->is_suspended && wanted.state == ACTIVE;
    for (size_t i = 0; i < series->n_versions; i++)
        if (km_key_state_of_version(call, series->versions[i], &now))
            plan->resumes_key |= !is_same_status(now.status, next_status(call, now.status));

    return KM_FLOW_CONTINUE;
}

/* --- changing --- */

/* The versions that one command changes. They all get the same state. */
struct part {
    Kml__KeyStatus status;
    ProtobufCBinaryData ids[KM_OBJECTS_PER_COMMAND];
    size_t n_ids;
    struct km_version_state versions[VERSIONS_PER_COMMAND];
    size_t n_versions;
    ProtobufCBinaryData fingerprints[VERSIONS_PER_COMMAND];
    size_t n_fingerprints;
};

/* Selects the newest versions that lack their next state. `ret` borrows from `series`. */
static void select_part(const struct km_call *call, const Kml__Series *series, struct part *ret)
{
    size_t n = 0;
    size_t bytes = 0;

    *ret = (struct part){0};
    for (size_t i = series->n_versions;
         i-- > 0 && n < VERSIONS_PER_COMMAND && bytes < KM_COMMAND_MAX;) {
        const Kml__SeriesVersion *version = series->versions[i];
        struct km_version_state *now = &ret->versions[n];

        if (!km_key_state_of_version(call, version, now))
            continue;

        Kml__KeyStatus next = next_status(call, now->status);
        if (is_same_status(now->status, next) || (n > 0 && !is_same_status(ret->status, next)))
            continue;

        for (size_t j = 0; j < version->n_ids && ret->n_ids < KM_OBJECTS_PER_COMMAND; j++)
            ret->ids[ret->n_ids++] = version->ids[j];
        if (now->fingerprint.len > 0)
            ret->fingerprints[ret->n_fingerprints++] =
                km_bytes(now->fingerprint.data, now->fingerprint.len);

        ret->status = next;
        bytes += now->bytes;
        ret->n_versions = ++n;
    }
}

static Kml__Command command_for(const struct km_call *call, Kml__KeyStatus *status,
                                Kml__KeyState *ret_body)
{
    Kml__Command command = KML__COMMAND__INIT;

    kml__key_state__init(ret_body);
    ret_body->token = km_bytes(call->token.id, KM_ID_LEN);
    ret_body->status = status;
    ret_body->is_resumption = call->operation == KM_OPERATION_KEY_RESUME;

    command.body_case = KML__COMMAND__BODY_KEY_STATE;
    command.key_state = ret_body;
    return command;
}

static enum km_flow propose(struct km_call *call, Kml__Command *command)
{
    const Kml__Result *result = NULL;

    KM_STEP(km_key_state_propose(call, *command, &result));

    /* The application has retired or destroyed a version meanwhile. The client tries again. */
    if (result->rv == CKR_ACTION_PROHIBITED || result->rv == CKR_OBJECT_HANDLE_INVALID)
        return km_call_verdict(call, KMW__REPLY__VERDICT__BUSY, result->reason);

    return result->rv == CKR_OK ? KM_FLOW_CONTINUE : km_call_rv(call, result->rv, result->reason);
}

/* Sets `*series` to the series as it is when all its versions have their next state, or to NULL if
 * the key was destroyed. */
static enum km_flow change_versions(struct km_call *call, const Kml__Series **series)
{
    for (;;) {
        struct part part;
        Kml__KeyState body;

        KM_STEP(read_series(call, (*series)->id.data, series));
        if (!*series)
            return KM_FLOW_CONTINUE;

        select_part(call, *series, &part);
        if (part.n_ids == 0)
            return KM_FLOW_CONTINUE;

        Kml__Command command = command_for(call, &part.status, &body);

        body.ids = part.ids;
        body.n_ids = part.n_ids;
        body.fingerprints = part.fingerprints;
        body.n_fingerprints = part.n_fingerprints;
        KM_STEP(propose(call, &command));

        /* A version is not resumed until its copies are. */
        body.n_fingerprints = 0;
        for (size_t i = 0; i < part.n_versions && body.is_resumption; i++)
            KM_STEP(km_key_state_change_copies(call, command, part.versions[i].fingerprint));

        if (km_now_ms() >= call->deadline_ms)
            return km_call_verdict(call, KMW__REPLY__VERDICT__UNDECIDED,
                                   "some versions of the key may be left; repeat the request");
    }
}

static enum km_flow change_copies(struct km_call *call, const Kml__Series *series)
{
    for (size_t i = 0; series && i < series->n_versions; i++) {
        struct km_version_state now;
        Kml__KeyState body;

        if (!km_key_state_of_version(call, series->versions[i], &now))
            continue;

        Kml__KeyStatus next = next_status(call, now.status);
        KM_STEP(km_key_state_change_copies(call, command_for(call, &next, &body), now.fingerprint));
    }

    return KM_FLOW_CONTINUE;
}

enum km_flow km_key_state_execute_versions(struct km_call *call)
{
    const struct km_state_plan *plan = call->prepared;
    const Kml__Series *series = plan->series;
    Kml__KeyStatus wanted = km_key_state_wanted(call);
    Kml__KeyState body;
    Kml__Command mark = command_for(call, &wanted, &body);

    body.series = series->id;
    KM_STEP(km_change_check_number(call));

    /* A suspended key gets no more versions, so no rotation can stay ahead of this request. */
    if (wanted.state == SUSPENDED)
        KM_STEP(propose(call, &mark));

    KM_STEP(change_versions(call, &series));
    KM_STEP(change_copies(call, series));

    /* Only now may a retry find the change complete. */
    return km_change_commit(call, &mark);
}
