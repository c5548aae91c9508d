/* SPDX-License-Identifier: Apache-2.0
 *
 * The effects of a request: everything that it does, directly or in effect. The list is complete
 * before the request is authorized. Rules, key states, waiting periods, approvals, rate limits,
 * alerts and the audit record all read it. Any thread.
 */
#pragma once

#include "server/policy/decision.h"

/* Room for the effects of km_effects_add_operation: each use of two keys. */
#define KM_EFFECTS_INLINE 16

/* An action on one object or, without one, on the request's token or the cluster. All pointers are
 * borrowed. */
struct km_effect {
    const struct km_policy_object *object; /* an existing object, or NULL */
    const Kml__Metadata *metadata;         /* of `object` or of a new object, or NULL */

    /* If set, the effect extends to every key with this name, even a future one. */
    const struct km_state_name *state_name;

    /* Why the request's mechanism amounts to this effect, and a safer one (static), or NULL. */
    const char *advice;

    enum km_action action;
    bool is_required_of_key; /* a use that the state and attributes of `object` must allow */
    bool covers_versions;    /* it extends to all versions of `object`, and to their copies */

    /* As in struct km_query: */
    bool is_any_class;
    bool is_implied;
    bool is_routine;
};

/* Must not be copied, because `items` may point into it. */
struct km_effects {
    const struct km_policy_request *request;
    struct km_effect *items; /* the request's own action comes first */
    size_t n;
    bool has_failed; /* memory ran out, so the list is incomplete */

    size_t capacity;
    ProtobufCAllocator *arena;
    struct km_effect inline_items[KM_EFFECTS_INLINE];
};

/* Starts an empty list for `request`, which it borrows. Beyond KM_EFFECTS_INLINE effects, it takes
 * memory from `arena` and never frees it. `arena` may be NULL if the list stays that short. */
void km_effects_init(struct km_effects *effects, const struct km_policy_request *request,
                     ProtobufCAllocator *arena);

/* Appends an effect, whose `metadata` defaults to that of its `object`. Sets `has_failed` when out
 * of memory, as do the following functions. */
void km_effects_add(struct km_effects *effects, struct km_effect effect);

/* Adds the action of the request's operation (operations.def), on its keys if it has any, and all
 * that its mechanism can compute (mech_effects.h). Adds nothing for an operation that needs no
 * action, or needs one only for new objects. */
void km_effects_add_operation(struct km_effects *effects);

/* Returns the action for adding `draft`, a new object of `request`: create or import. */
enum km_action km_draft_action(const struct km_policy_request *request, const Kml__Metadata *draft);

/* Adds the creation or import of the request's new token objects. */
void km_effects_add_drafts(struct km_effects *effects);

/* Writes the queries that `policy` must decide for one effect of `request`, and returns their
 * number. There are none for servers and for temporary keys. The queries borrow from `policy`
 * and from the request's identity, token and label. */
size_t km_effect_queries(const struct km_policy *policy, const struct km_policy_request *request,
                         const struct km_effect *effect, uint64_t now_ms,
                         struct km_query ret[KM_QUERIES_PER_EFFECT]);
