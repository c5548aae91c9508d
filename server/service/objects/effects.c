/* SPDX-License-Identifier: Apache-2.0
 *
 * Helps operations to declare their effects. Every log command of a request passes
 * km_effects_check_command, so a handler that looks up its objects again after authorization cannot
 * change others than those that were authorized. Runs on the call's thread.
 */
#include "server/service/objects/effects.h"

#include "common/wire/message.h"
#include "server/policy/key_class.h"
#include "server/policy/lineage.h"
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

void km_effects_of_routine(struct km_call *call, struct km_effects *effects)
{
    (void)call;
    km_effects_add_step(effects, false /* makes_change */);
}

void km_effects_of_creation(struct km_call *call, struct km_effects *effects)
{
    km_effects_of_operation(call, effects);
    km_effects_add_drafts(effects);
    km_effects_add_labels(call, effects);
}

/* The caller may know the value of an existing key that was ever extractable. */
static enum km_action action_for_label(const struct km_policy_request *request,
                                       const Kml__Metadata *draft)
{
    bool exists = request->changes || request->operation == KM_OPERATION_OBJECT_COPY;

    if (exists && km_metadata_is_secret_or_private_key(draft) &&
        !(km_lineage_is_generated(draft) && km_metadata_bool(draft, CKA_NEVER_EXTRACTABLE, false)))
        return KM_ACTION_IMPORT;

    return km_draft_action(request, draft);
}

static void add_label(struct km_call *call, struct km_effects *effects, const Kml__Metadata *draft)
{
    const struct km_policy_request *request = effects->request;
    const Kml__Metadata *old = request->changes ? request->key->metadata : NULL;
    const ProtobufCBinaryData *label = km_metadata_value(draft, CKA_LABEL);

    if (draft->is_session || !label || label->len == 0 ||
        (old && km_metadata_same_value(old, draft, CKA_LABEL)))
        return;

    /* A new certificate has the class of its key, and often its subject as the label. */
    if (draft->class_ == CKO_CERTIFICATE && request->operation == KM_OPERATION_OBJECT_CREATE)
        return;

    Kml__Metadata *as_new = km_message_dup(&draft->base);
    if (!as_new || !km_call_own_message(call, &as_new->base) ||
        km_metadata_string(&as_new->key_class, "")) {
        effects->has_failed = true;
        return;
    }

    as_new->has_first_label = false;
    if (km_call_class_of(call, as_new) != km_call_class_of(call, old ? old : draft))
        km_effects_add(effects, (struct km_effect){.action = action_for_label(request, draft),
                                                   .metadata = as_new});
}

void km_effects_add_labels(struct km_call *call, struct km_effects *effects)
{
    for (size_t i = 0; i < effects->request->n_drafts; i++)
        add_label(call, effects, effects->request->drafts[i]);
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
            km_policy_is_frozen(effect->object) == km_policy_is_frozen(object) &&
            treats_alike(call->policy, &call->resolved.token, effect->metadata, object->metadata) &&
            treats_alike(call->policies->report_only, &call->resolved.token, effect->metadata,
                         object->metadata))
            return true;
    }

    return false;
}

void km_effects_add_sample(struct km_call *call, struct km_effects *effects, enum km_action action,
                           const struct km_object *object)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(object);
    if (!metadata) {
        effects->has_failed = true;
        return;
    }

    const struct km_policy_object facts = km_policy_object_of(call, object, metadata);
    if (has_sample(call, effects, action, &facts))
        return;

    struct km_policy_object *sample = km_call_alloc(call, 1, sizeof(*sample));
    if (!km_call_own_message(call, &KM_TAKE(metadata)->base) || !sample) {
        effects->has_failed = true;
        return;
    }

    *sample = facts;
    km_effects_add(effects,
                   (struct km_effect){.action = action, .object = sample, .is_implied = true});
}

/* --- checking --- */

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

static bool covers_name(const struct km_effects *effects, ProtobufCBinaryData name)
{
    for (size_t i = 0; i < effects->n; i++)
        if (effects->items[i].state_name &&
            km_bytes_equal(km_state_name_bytes(effects->items[i].state_name), name))
            return true;

    return false;
}

static bool covers_state_change(const struct km_effects *effects, const Kml__KeyState *body)
{
    for (size_t i = 0; i < body->n_names; i++)
        if (!covers_name(effects, body->names[i]))
            return false;

    return body->series.len == 0 ||
           (covers_series(effects, body->series.data) && effects->items[0].covers_versions);
}

/* Back ends make records only from the call's drafts. */
static bool covers_drafts(const struct km_call *call)
{
    for (size_t i = 0; i < call->prepared.n_drafts; i++)
        if (!call->prepared.drafts[i]->is_session &&
            !covers_ids(call->access.effects, &call->prepared.drafts[i]->id, 1))
            return false;

    return true;
}

static bool covers_creation(const struct km_call *call, const Kml__ObjectCreate *body)
{
    if (body->revocation && !covers_state_change(call->access.effects, body->revocation))
        return false;

    for (size_t i = 0; i < body->n_restorations; i++)
        if (!covers_ids(call->access.effects, &body->restorations[i]->id, 1))
            return false;

    return covers_drafts(call) ||
           (body->new_version &&
            covers_series(call->access.effects, body->new_version->series.data));
}

static bool covers_command(const struct km_call *call, const Kml__Command *command)
{
    const struct km_effects *effects = call->access.effects;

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
    case KML__COMMAND__BODY_TRASH_ERASE:
        return covers_ids(effects, command->trash_erase->ids, command->trash_erase->n_ids);
    case KML__COMMAND__BODY_VERSION_PROMOTE:
        return covers_series(effects, command->version_promote->series.data);
    case KML__COMMAND__BODY_KEY_STATE:
        return covers_state_change(effects, command->key_state);
    default: /* it names no object */
        return true;
    }
}

enum km_flow km_effects_check_command(struct km_call *call, const Kml__Command *command)
{
    assert(call->access.effects);

    /* Servers are not subject to the rules. `hsm adopt` learns its objects only from the HSM. */
    if (call->identity->role == KM_ROLE_SERVER || covers_command(call, command))
        return KM_FLOW_CONTINUE;

    return km_call_conflict(call, "the key's objects changed after the request was authorized");
}
