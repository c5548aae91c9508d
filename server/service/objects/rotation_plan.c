/* SPDX-License-Identifier: Apache-2.0
 *
 * Decides whether and in which mode a key can be rotated. A key keeps the mode of its first
 * rotation, because applications depend on it. Runs on the call's thread.
 */
#include "server/service/objects/rotation_plan.h"

#include "common/pkcs11/attr.h"
#include "server/policy/lineage.h"
#include "server/policy/rotation.h"
#include "server/policy/transparent.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/objects/resolve.h"
#include "server/service/state/state_private.h"

/* --- reading --- */

static enum km_flow read_versions(struct km_call *call, struct km_rotation *rotation)
{
    const Kml__Series *series = rotation->series;
    struct km_resolved_object last = {0};

    for (size_t i = series->n_versions; i-- > 0 && !last.stored;)
        KM_STEP(km_resolve_version(call, series->id.data, series->versions[i]->number, &last));

    KM_STEP(km_resolve_version(call, series->id.data, series->current, &rotation->current));
    if (!rotation->current.stored)
        rotation->current = last;
    if (series->mode == KML__SERIES__MODE__TRANSPARENT)
        KM_STEP(km_resolve_version(call, series->id.data, 1, &rotation->model));

    const struct km_policy_object *facts = &last.policy_object;
    if (facts->version.is_prepared && facts->state == KML__KEY_STATUS__STATE__ACTIVE)
        rotation->pending = last;

    rotation->newest = series->newest;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_rotation_read(struct km_call *call, const struct km_resolved_object *key,
                              struct km_rotation *ret)
{
    const Kml__Series *series;

    KM_STEP(km_call_series(call, key->stored->id, &series));

    *ret = (struct km_rotation){.series = series, .newest = 1};
    if (series)
        KM_STEP(read_versions(call, ret));
    else
        KM_STEP(km_resolve_version(call, key->stored->id, 1, &ret->current));

    if (!ret->current.stored ||
        !km_metadata_is_secret_or_private_key(ret->current.policy_object.metadata))
        return km_call_rv(call, CKR_KEY_HANDLE_INVALID,
                          "the object is not a secret key or a private key");
    if (!ret->model.stored)
        ret->model = ret->current;

    ret->class = km_call_class_of(call, ret->model.policy_object.metadata);
    return KM_FLOW_CONTINUE;
}

/* --- checking --- */

/* Returns why `mode` is unsafe for the key (static), or NULL. */
static const char *refusal_of(const struct km_call *call, const struct km_rotation *rotation,
                              enum km_rotation_mode mode)
{
    const Kml__Metadata *key = rotation->model.policy_object.metadata;

    if (mode == KM_ROTATION_STAGED)
        return NULL;
    if (mode == KM_ROTATION_VERSIONED)
        return km_versioned_refusal(key);

    /* Every version of such a key acts with the lineage of the first, which was generated. */
    if (call->parsed.operation == KM_OPERATION_VERSION_IMPORT)
        return "an imported version would pass for one that has never left the cluster";

    const char *refusal = km_transparent_refusal(key);
    if (!refusal && km_store_has_copy(call->service->store, rotation->model.stored))
        return "the token has a copy of the key, which could not decrypt new data";
    return refusal;
}

static bool choose_mode(const struct km_call *call, struct km_rotation *rotation,
                        enum km_rotation_mode wanted, struct km_error *error)
{
    enum km_rotation_mode mode = wanted;
    const char *source = NULL;
    const char *remedy = "use --mode staged";

    if (rotation->series) {
        mode = (enum km_rotation_mode)rotation->series->mode;
        source = "the key's earlier versions have";
        remedy = "create a new key";
    } else if (rotation->class && rotation->class->rotation.mode != KM_ROTATION_NONE) {
        mode = rotation->class->rotation.mode;
        source = "the key's class has";
        remedy = "give the key's class the mode staged, or create a new key";
    } else if (wanted == KM_ROTATION_NONE) {
        bool is_safe = !refusal_of(call, rotation, KM_ROTATION_TRANSPARENT);

        mode = is_safe ? KM_ROTATION_TRANSPARENT : KM_ROTATION_STAGED;
    }

    const char *name = km_rotation_mode_name(mode);
    const char *refusal = refusal_of(call, rotation, mode);

    rotation->mode = mode;
    if (wanted != KM_ROTATION_NONE && wanted != mode) {
        km_error_set(error, "%s the mode %s; leave out --mode", source, name);
        return false;
    }

    if (refusal)
        km_error_set(error, "%s rotation is unsafe: %s; %s", name, refusal, remedy);
    return !refusal;
}

bool km_rotation_check(const struct km_call *call, struct km_rotation *rotation,
                       enum km_rotation_mode wanted, struct km_error *error)
{
    const Kml__Metadata *key = rotation->model.policy_object.metadata;
    const Kml__Series *series = rotation->series;

    if (km_metadata_find(key, CKA_KEYMOOT_KMIP)) {
        km_error_set(error, "a KMIP key keeps its value, because its clients know no versions; "
                            "have the client change to a new key, and then revoke this one");
        return false;
    }

    /* Later versions inherit the limits of an imported one, even if they are generated. */
    if (call->parsed.operation == KM_OPERATION_VERSION_IMPORT && km_lineage_is_kek(key)) {
        km_error_set(error, "with an imported version, this key-encryption key could no longer "
                            "protect sensitive keys; import the value as a new key");
        return false;
    }

    if (!choose_mode(call, rotation, wanted, error))
        return false;

    if (series && km_series_count(series) >= km_series_limit(series->mode)) {
        km_error_set(error,
                     "the key has reached the limit of %zu versions; destroy versions that no data "
                     "needs any more, or create a new key",
                     km_series_limit(series->mode));
        return false;
    }

    if (!km_attr_is_within_dates(NULL, km_metadata_value(key, CKA_END_DATE), km_call_time_ms(call),
                                 true /* applies_protection */)) {
        km_error_set(error, "a new version would have the key's CKA_END_DATE, which has passed; "
                            "change that date, or create a new key");
        return false;
    }

    return true;
}
