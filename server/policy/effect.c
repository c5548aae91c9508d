/* SPDX-License-Identifier: Apache-2.0
 *
 * The list of a request's effects, and the effects that follow from its operation alone. Each
 * operation in server/service/ops adds its own. No state; any thread.
 */
#include "server/policy/effect.h"

#include "common/policy/action.h"
#include "server/policy/lineage.h"
#include "server/policy/mech_effects.h"
#include "server/policy/separation.h"

#include <assert.h>
#include <string.h>

void km_effects_init(struct km_effects *effects, const struct km_policy_request *request,
                     ProtobufCAllocator *arena)
{
    effects->request = request;
    effects->items = effects->inline_items;
    effects->n = 0;
    effects->has_failed = false;
    effects->capacity = KM_EFFECTS_INLINE;
    effects->arena = arena;
}

static bool grow(struct km_effects *effects)
{
    size_t size = effects->capacity * sizeof(*effects->items);

    assert(effects->arena);
    void *items = effects->arena->alloc(effects->arena->allocator_data, 2 * size);
    if (!items)
        return false;

    effects->items = memcpy(items, effects->items, size);
    effects->capacity *= 2;
    return true;
}

void km_effects_add(struct km_effects *effects, struct km_effect effect)
{
    /* Without an action, an effect only declares the object that a request changes. */
    assert(effect.action != KM_ACTION_NONE || effect.object);

    if (effects->n == effects->capacity && !grow(effects)) {
        effects->has_failed = true;
        return;
    }

    if (effect.object)
        effect.metadata = effect.object->metadata;
    effects->items[effects->n++] = effect;
}

/* True if the action `own`, which can compute `actions`, counts as an export of `key`. */
static bool reveals_keys(enum km_action own, uint64_t actions, const Kml__Metadata *key)
{
    bool unwraps = actions & KM_ACTION_BIT(KM_ACTION_UNWRAP);
    bool derives = actions & KM_ACTION_BIT(KM_ACTION_DERIVE);

    /* These put their result into a key, and add their own export if that can be read. */
    if (own == KM_ACTION_UNWRAP || own == KM_ACTION_DERIVE)
        return false;
    if (own == KM_ACTION_WRAP)
        return unwraps || derives;

    /* Many programs give their data keys every usage. Other uses therefore count only if the key
     * was evidently made to protect its results. */
    if (unwraps && key->lineage && !(key->lineage->usages & KM_USAGE_DECRYPT))
        return true;
    return (unwraps && km_separation_protects_results(key, CKA_UNWRAP_TEMPLATE)) ||
           (derives && km_separation_protects_results(key, CKA_DERIVE_TEMPLATE));
}

/* The uses are not implied effects, so a rule must allow each of them. */
static void add_computable(struct km_effects *effects, const struct km_policy_object *key)
{
    enum km_action own = km_operation_action(effects->request->operation);
    struct km_mech_effects computable = km_mech_effects(effects->request, key);

    for (enum km_action use = KM_ACTION_SIGN; use <= KM_ACTION_DERIVE; use++) {
        const struct km_effect effect = {
            .action = use,
            .object = key,
            .advice = computable.advice,
            .is_required_of_key = computable.required_of_key & KM_ACTION_BIT(use),
        };

        if (computable.actions & KM_ACTION_BIT(use))
            km_effects_add(effects, effect);
    }

    const struct km_effect revealed = {
        .action = KM_ACTION_EXPORT,
        .object = key,
        .advice = "this can reveal wrapped or derived keys; use a key with one purpose, and wrap "
                  "with AES-KWP",
        .is_implied = true,
    };
    if (key && reveals_keys(own, computable.actions, key->metadata))
        km_effects_add(effects, revealed);
}

void km_effects_add_operation(struct km_effects *effects)
{
    const struct km_policy_request *request = effects->request;
    enum km_action action = km_operation_action(request->operation);

    if (action == KM_ACTION_NONE || action == KM_ACTION_CREATE || action == KM_ACTION_IMPORT ||
        (action == KM_ACTION_CREATE_TOKEN && !request->label))
        return;

    struct km_effect effect = {
        .action = action,
        .object = request->key,
        .is_required_of_key = KM_ACTIONS_USE & KM_ACTION_BIT(action),
    };
    km_effects_add(effects, effect);

    effect.object = request->other;
    if (effect.object)
        km_effects_add(effects, effect);

    add_computable(effects, request->key);
    add_computable(effects, request->other);
}

enum km_action km_draft_action(const struct km_policy_request *request, const Kml__Metadata *draft)
{
    if (draft->class_ == CKO_DATA)
        return KM_ACTION_CREATE;

    /* A caller can go on using a session key outside the rules, even if it was generated. */
    if (request->operation == KM_OPERATION_OBJECT_COPY)
        return request->key->metadata->is_session ? KM_ACTION_IMPORT : KM_ACTION_CREATE;

    /* Unwrapping, deriving and decapsulating can all yield a value that the caller knows. */
    return km_lineage_is_generated(draft) ? KM_ACTION_CREATE : KM_ACTION_IMPORT;
}

void km_effects_add_drafts(struct km_effects *effects)
{
    const struct km_policy_request *request = effects->request;

    for (size_t i = 0; i < request->n_drafts; i++)
        if (!request->drafts[i]->is_session)
            km_effects_add(
                effects, (struct km_effect){.action = km_draft_action(request, request->drafts[i]),
                                            .metadata = request->drafts[i]});
}
