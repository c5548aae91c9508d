/* SPDX-License-Identifier: Apache-2.0
 *
 * Helps operations to declare their effects. Every log command of a request passes
 * km_effects_check_command, so a handler that looks up its objects again after authorization cannot
 * change others than those that were authorized. Runs on the call's thread.
 */
#include "server/service/objects/effects.h"

#include "common/wire/message.h"
#include "server/policy/key_class.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/objects/resolve.h"
#include "server/service/state/state_private.h"

#include <assert.h>
#include <string.h>

/* --- declaring --- */

void km_effects_of_operation(struct km_call *call, struct km_effects *effects)
{
    (void)call;
    km_effects_add_operation(effects);
}

void km_effects_of_creation(struct km_call *call, struct km_effects *effects)
{
    km_effects_of_operation(call, effects);
    km_effects_add_drafts(effects);
}

void km_effects_add_step(struct km_effects *effects, bool makes_change)
{
    enum km_action action = km_operation_action(effects->request->operation);

    km_effects_add(effects, (struct km_effect){.action = action, .is_routine = !makes_change});
}

/* `policy` may be NULL. */
static bool treats_alike(const struct km_policy *policy, const struct km_token *token,
                         const Kml__Metadata *a, const Kml__Metadata *b)
{
    return !policy || (km_class_of(policy, token, a) == km_class_of(policy, token, b) &&
                       km_class_destruction_wait_ms(policy, token, a) ==
                           km_class_destruction_wait_ms(policy, token, b));
}

static bool has_sample(const struct km_call *call, const struct km_effects *effects,
                       enum km_action action, const struct km_policy_object *object)
{
    for (size_t i = 0; i < effects->n; i++) {
        const struct km_effect *effect = &effects->items[i];

        if (effect->action == action && effect->object && !effect->is_routine &&
            (effect->object->erase_ms == 0) == (object->erase_ms == 0) &&
            treats_alike(call->policy, &call->token, effect->metadata, object->metadata) &&
            treats_alike(call->policies->report_only, &call->token, effect->metadata,
                         object->metadata))
            return true;
    }

    return false;
}

void km_effects_add_sample(struct km_call *call, struct km_effects *effects, enum km_action action,
                           const struct km_object *object)
{
    Kml__Metadata *metadata = kml__metadata__unpack(NULL, object->metadata_len, object->metadata);
    if (!metadata) {
        effects->has_failed = true;
        return;
    }

    const struct km_policy_object facts = km_policy_object_of(call, object, metadata);
    if (has_sample(call, effects, action, &facts)) {
        kml__metadata__free_unpacked(metadata, NULL);
        return;
    }

    struct km_policy_object *sample = km_call_alloc(call, 1, sizeof(*sample));
    if (!km_call_own_message(call, &metadata->base) || !sample) {
        effects->has_failed = true;
        return;
    }

    *sample = facts;
    km_effects_add(effects,
                   (struct km_effect){.action = action, .object = sample, .is_implied = true});
}

/* --- checking --- */

static bool is_same_fingerprint(struct km_fingerprint a, struct km_fingerprint b)
{
    return a.len > 0 && a.len == b.len && memcmp(a.data, b.data, a.len) == 0;
}

static bool has_version(const struct km_call *call, const Kml__Series *series,
                        struct km_fingerprint fingerprint)
{
    bool is_found = false;

    for (size_t i = series->n_versions; i-- > 0 && !is_found;) {
        if (series->versions[i]->n_ids == 0)
            continue;

        const struct km_object *key =
            km_store_object(call->service->store, series->versions[i]->ids[0].data);

        is_found = key && is_same_fingerprint(key->fingerprint, fingerprint);
        km_object_unref(key);
    }

    return is_found;
}

static bool covers_ids(const struct km_effects *effects, const ProtobufCBinaryData *ids, size_t n)
{
    for (size_t i = 0; i < n; i++) {
        bool is_covered = false;

        for (size_t j = 0; j < effects->n && !is_covered; j++)
            is_covered = effects->items[j].metadata &&
                         km_bytes_equal(effects->items[j].metadata->id, ids[i]);
        if (!is_covered)
            return false;
    }

    return true;
}

/* True if the request's own action is on a version of this series. */
static bool covers_series(const struct km_effects *effects, const uint8_t series[KM_ID_LEN])
{
    const struct km_policy_object *key = effects->n > 0 ? effects->items[0].object : NULL;

    return key && memcmp(key->version.series, series, KM_ID_LEN) == 0;
}

/* The keys whose states a request may change. */
struct scope {
    const struct km_call *call;
    Kml__Series *versions;       /* of an effect on all versions, or NULL */
    struct km_fingerprint known; /* the last one found among them; its copies usually follow */
};

static bool covers_fingerprint(struct scope *scope, struct km_fingerprint fingerprint)
{
    const struct km_effects *effects = scope->call->effects;

    for (size_t i = 0; i < effects->n; i++)
        if (effects->items[i].fingerprint &&
            is_same_fingerprint(*effects->items[i].fingerprint, fingerprint))
            return true;

    if (scope->versions && !is_same_fingerprint(scope->known, fingerprint) &&
        has_version(scope->call, scope->versions, fingerprint))
        scope->known = fingerprint;
    return is_same_fingerprint(scope->known, fingerprint);
}

static bool covers_key(struct scope *scope, const ProtobufCBinaryData *id)
{
    const struct km_effects *effects = scope->call->effects;
    struct km_store *store = scope->call->service->store;
    const struct km_version version = km_store_version_of(store, id->data);

    if (covers_ids(effects, id, 1) || (scope->versions && covers_series(effects, version.series)))
        return true;

    /* Leave a key that has just been destroyed to the store, which reports that. */
    const struct km_object *key = km_store_object(store, id->data);
    bool is_covered = !key || covers_fingerprint(scope, key->fingerprint);

    km_object_unref(key);
    return is_covered;
}

static bool covers_state_change(const struct km_call *call, const Kml__KeyState *body)
{
    const struct km_effect *own = &call->effects->items[0];
    struct scope scope = {.call = call};

    assert(call->effects->n > 0);
    if (own->covers_versions)
        scope.versions = km_store_series(call->service->store, own->object->version.series);

    bool is_covered = body->series.len == 0 ||
                      (own->covers_versions && covers_series(call->effects, body->series.data));

    for (size_t i = 0; i < body->n_ids; i++)
        is_covered &= covers_key(&scope, &body->ids[i]);
    for (size_t i = 0; i < body->n_fingerprints; i++)
        is_covered &= covers_fingerprint(&scope, km_fingerprint_from(body->fingerprints[i]));

    kml__series__free_unpacked(scope.versions, NULL);
    return is_covered;
}

/* Back ends make records only from the call's drafts. */
static bool covers_drafts(const struct km_call *call)
{
    for (size_t i = 0; i < call->n_drafts; i++)
        if (!call->drafts[i]->is_session && !covers_ids(call->effects, &call->drafts[i]->id, 1))
            return false;

    return true;
}

static bool covers_creation(const struct km_call *call, const Kml__ObjectCreate *body)
{
    if (body->revocation && !covers_state_change(call, body->revocation))
        return false;

    for (size_t i = 0; i < body->n_restorations; i++)
        if (!covers_ids(call->effects, &body->restorations[i]->id, 1))
            return false;

    return covers_drafts(call) ||
           (body->new_version && covers_series(call->effects, body->new_version->series.data));
}

static bool covers_command(const struct km_call *call, const Kml__Command *command)
{
    const struct km_effects *effects = call->effects;

    switch (command->body_case) {
    case KML__COMMAND__BODY_OBJECT_CREATE:
        return covers_creation(call, command->object_create);
    case KML__COMMAND__BODY_OBJECT_REPLACE:
        return covers_drafts(call);
    case KML__COMMAND__BODY_OBJECT_DESTROY:
        return covers_ids(effects, command->object_destroy->ids, command->object_destroy->n_ids);
    case KML__COMMAND__BODY_DESTRUCTION_CANCEL:
        return covers_ids(effects, command->destruction_cancel->ids,
                          command->destruction_cancel->n_ids);
    case KML__COMMAND__BODY_VERSION_PROMOTE:
        return covers_series(effects, command->version_promote->series.data);
    case KML__COMMAND__BODY_KEY_STATE:
        return covers_state_change(call, command->key_state);
    default: /* it names no object */
        return true;
    }
}

enum km_flow km_effects_check_command(struct km_call *call, const Kml__Command *command)
{
    assert(call->effects);

    /* Servers are not subject to the rules. `hsm adopt` learns its objects only from the HSM. */
    if (call->identity->role == KM_ROLE_SERVER || covers_command(call, command))
        return KM_FLOW_CONTINUE;

    return km_call_conflict(call, "the key's objects changed after the request was authorized");
}
