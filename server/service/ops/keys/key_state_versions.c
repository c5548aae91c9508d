/* SPDX-License-Identifier: Apache-2.0
 *
 * Prepares the state change of a key that has versions. Each version has a state of its own, and
 * the store changes them all in one log entry. Runs on a thread that may block.
 */
#include "server/service/ops/keys/key_state.h"

#include "common/wire/message.h"
#include "server/service/ops/operations.h"

#include <string.h>

#define ACTIVE KML__KEY_STATUS__STATE__ACTIVE
#define SUSPENDED KML__KEY_STATUS__STATE__SUSPENDED

/* --- finding the versions --- */

/* Sets `*ret` to the series of the object `id` in the call's token, or to NULL. */
static enum km_flow read_series(struct km_call *call, const uint8_t id[KM_ID_LEN],
                                const Kml__Series **ret)
{
    const Kml__Series *series;

    KM_STEP(km_call_series(call, id, &series));

    bool is_found =
        series && km_bytes_equal(series->token, km_bytes(call->resolved.token.id, KM_ID_LEN));
    *ret = is_found ? series : NULL;
    return KM_FLOW_CONTINUE;
}

/* Returns the log index at which the object `id` was created, or UINT64_MAX if it has no series. */
static uint64_t version_index(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    uint32_t number = km_store_version_of(store, id).number;
    KM_CLEANUP(km_message_freep) Kml__Series *series = km_store_series(store, id);
    const Kml__SeriesVersion *version = series ? km_series_version(series, number) : NULL;

    return version ? version->created_index : UINT64_MAX;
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

    while ((key = km_store_next_copy(store, call->resolved.token.id, fingerprint, &cursor))) {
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
        KM_STEP(km_resolve_id(call, version->ids[i].data, &objects[i]));
        if (!objects[i].stored)
            return km_call_busy(call, "a version was destroyed during the request");
    }

    call->resolved.listed = objects;
    call->parsed.listed_ids = version->ids;
    call->parsed.n_listed = version->n_ids;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_key_state_select_versions(struct km_call *call)
{
    struct km_state_plan *plan = call->prepared.extra;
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

    for (size_t i = 0; i < call->parsed.n_listed; i++)
        if (memcmp(call->resolved.listed[i].policy_object.version.series, series->id.data,
                   KM_ID_LEN) != 0)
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
                             Kml__KeyStatus *ret)
{
    struct km_store *store = call->service->store;
    const struct km_object *key =
        version->n_ids > 0 ? km_store_object(store, version->ids[0].data) : NULL;

    if (!key)
        return false;

    *ret = km_store_key_state(store, key).stored;
    km_object_unref(key);
    return true;
}

enum km_flow km_key_state_prepare_versions(struct km_call *call)
{
    struct km_state_plan *plan = call->prepared.extra;
    const Kml__Series *series = plan->series;
    const Kml__KeyStatus wanted = km_key_state_wanted(call);
    const Kml__KeyStatus *newest = &plan->keys[0].status;
    bool restricts_any = false;
    Kml__KeyStatus now;

    for (size_t i = 0; i < series->n_versions; i++) {
        if (!km_key_state_of_version(call, series->versions[i], &now))
            continue;

        restricts_any |= now.state < wanted.state;
        if (wanted.may_process && wanted.state > SUSPENDED && now.state == SUSPENDED &&
            !now.may_process)
            return km_call_rv(call, CKR_ACTION_PROHIBITED,
                              "a suspended version may not process data now; leave out --process, "
                              "or first repeat the suspension with --process");
    }

    /* As for a single key, adding may_process to the present state is a resumption. */
    if (wanted.may_process && !restricts_any && newest->state == wanted.state &&
        !newest->may_process)
        call->parsed.operation = KM_OPERATION_KEY_RESUME;
    if (call->parsed.operation != KM_OPERATION_KEY_RESUME)
        return KM_FLOW_CONTINUE;

    plan->resumes_key = series->is_suspended && wanted.state == ACTIVE;
    for (size_t i = 0; i < series->n_versions; i++)
        if (km_key_state_of_version(call, series->versions[i], &now))
            plan->resumes_key |= !km_status_is_same(
                now, km_status_of_version(now, wanted, true /* is_resumption */));

    return KM_FLOW_CONTINUE;
}
