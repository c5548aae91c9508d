/* SPDX-License-Identifier: Apache-2.0
 *
 * The list of a request's effects, and the effects that follow from its operation alone. Each
 * operation in server/service/ops adds its own. No state; any thread.
 */
#include "server/policy/effect.h"

#include "common/policy/action.h"
#include "server/policy/lineage.h"
#include "server/policy/mech_effects.h"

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
    assert(effect.action != KM_ACTION_NONE);

    if (effects->n == effects->capacity && !grow(effects)) {
        effects->has_failed = true;
        return;
    }

    if (effect.object)
        effect.metadata = effect.object->metadata;
    effects->items[effects->n++] = effect;
}

/* Unwrapping and deriving put their result into a key, and add their own export if that can be
 * read. Any other request that computes the same bytes returns them in the clear. */
static void add_revealed(struct km_effects *effects, const struct km_policy_object *key)
{
    enum km_action own = km_operation_action(effects->request->operation);
    const struct km_effect effect = {
        .action = KM_ACTION_EXPORT,
        .object = key,
        .advice = "this can reveal wrapped or derived keys; use a key with one purpose, and wrap "
                  "with AES-KWP",
        .is_implied = true,

        /* Many programs give their keys every usage, and encrypt or sign all the time. */
        .is_routine = own != KM_ACTION_WRAP,
    };

    if (own != KM_ACTION_UNWRAP && own != KM_ACTION_DERIVE)
        km_effects_add(effects, effect);
}

/* The uses are not implied effects, so a rule must allow each of them. */
static void add_computable(struct km_effects *effects, const struct km_policy_object *key)
{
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

    if (computable.actions & (KM_ACTION_BIT(KM_ACTION_UNWRAP) | KM_ACTION_BIT(KM_ACTION_DERIVE)))
        add_revealed(effects, key);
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
