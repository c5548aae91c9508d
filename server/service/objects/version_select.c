/* SPDX-License-Identifier: Apache-2.0
 *
 * Uses a transparently rotated key through its handle. Encrypting and wrapping use the current
 * version. Decrypting and unwrapping try the versions whose states allow it, newest first. All
 * candidates have the handle's attributes and back end, so one decision of the policy and one
 * thread serve them all. Runs on the call's thread.
 */
#include "server/service/objects/version_select.h"

#include "server/policy/transparent.h"
#include "server/service/call/audit.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/call/sync.h"
#include "server/service/objects/resolve.h"
#include "server/service/state/state_private.h"

#include <assert.h>
#include <string.h>

static void audit_version(struct km_call *call)
{
    const struct km_version *version = &call->resolved.keys[KM_KEY_MAIN]->policy_object.version;

    if (version->mode != KML__SERIES__MODE__NONE)
        km_call_audit_number(call, "key_version", version->number);
}

/* --- selecting --- */

/* Resolves a version of the call's key, which must be the handle. ret->stored may be NULL. */
static enum km_flow resolve_number(struct km_call *call, uint32_t number,
                                   struct km_resolved_object *ret)
{
    const struct km_policy_object *handle = &call->resolved.keys[KM_KEY_MAIN]->policy_object;

    KM_STEP(km_resolve_with_handle(call, handle, number, ret));

    /* A rotation during the request does not change what the request has selected. */
    ret->policy_object.version.current = handle->version.current;
    return KM_FLOW_CONTINUE;
}

/* Replaces a version that the request names with its handle, whose attributes apply to it. */
static enum km_flow select_handle(struct km_call *call)
{
    const struct km_version *named = &call->resolved.keys[KM_KEY_MAIN]->policy_object.version;
    struct km_resolved_object *handle = km_call_alloc(call, 1, sizeof(*handle));

    KM_CHECK_MEMORY(call, handle);

    KM_STEP(km_resolve_id(call, named->series, handle));
    if (!handle->stored)
        return km_call_rv(call, call->parsed.named[KM_KEY_MAIN].invalid, "the key was destroyed");

    call->resolved.keys[KM_KEY_MAIN] = handle;
    return KM_FLOW_CONTINUE;
}

static enum km_flow select_one(struct km_call *call, uint32_t number)
{
    struct km_resolved_object *version = km_call_alloc(call, 1, sizeof(*version));

    KM_CHECK_MEMORY(call, version);

    KM_STEP(resolve_number(call, number, version));
    if (!version->stored)
        return km_call_rv(call, call->parsed.named[KM_KEY_MAIN].invalid,
                          "the key's version was destroyed" KM_REMEDY "see `keymoot key show`");

    call->resolved.keys[KM_KEY_MAIN] = version;
    return KM_FLOW_CONTINUE;
}

/* Finds the versions that may decrypt, newest first, in the call's memory. */
static enum km_flow find_candidates(struct km_call *call, const struct km_resolved_object **ret,
                                    size_t *ret_n)
{
    const struct km_version *named = &call->resolved.keys[KM_KEY_MAIN]->policy_object.version;
    const Kml__Series *series;

    KM_STEP(km_call_series(call, named->series, &series));

    size_t n_versions = series ? series->n_versions : 0;
    struct km_resolved_object *candidates = km_call_alloc(call, n_versions, sizeof(*candidates));
    size_t n = 0;

    KM_CHECK_MEMORY(call, candidates);

    for (size_t i = n_versions; i-- > 0;) {
        KM_STEP(resolve_number(call, series->versions[i]->number, &candidates[n]));
        if (candidates[n].stored &&
            km_use_is_allowed(km_call_restrictions(call, &candidates[n].policy_object),
                              KM_USE_PROCESS))
            n++;
    }

    *ret = candidates;
    *ret_n = n;
    return KM_FLOW_CONTINUE;
}

static enum km_flow select_candidates(struct km_call *call)
{
    KM_STEP(find_candidates(call, &call->resolved.candidates, &call->resolved.n_candidates));

    /* The policy then refuses the request because of the current version's state. */
    if (call->resolved.n_candidates == 0)
        return select_one(call, call->resolved.keys[KM_KEY_MAIN]->policy_object.version.current);

    call->resolved.keys[KM_KEY_MAIN] = call->resolved.candidates;
    return KM_FLOW_CONTINUE;
}

static enum km_flow select_version(struct km_call *call)
{
    const Kmw__Key *named = call->parsed.named[KM_KEY_MAIN].key;
    const struct km_policy_object *key = &call->resolved.keys[KM_KEY_MAIN]->policy_object;
    bool processes = call->parsed.operation == KM_OPERATION_DECRYPT ||
                     call->parsed.operation == KM_OPERATION_UNWRAP;

    /* Another server may already have applied the key's first rotation. */
    if (key->version.mode == KML__SERIES__MODE__NONE && named->version == 0 && processes &&
        !km_transparent_refusal(key->metadata)) {
        call->resolved.candidates = call->resolved.keys[KM_KEY_MAIN];
        call->resolved.n_candidates = 1;
    }

    /* The policy refuses a version that is named by the id of its own object. */
    if (!km_version_is_handle(&key->version, named->id.data))
        return KM_FLOW_CONTINUE;

    if (named->version > 0) {
        KM_STEP(select_handle(call));
        return select_one(call, named->version);
    }

    if (!processes)
        return select_one(call, key->version.current);
    if (km_transparent_has_short_tag(call->parsed.mech, call->parsed.param))
        return KM_FLOW_CONTINUE; /* only version 1 can have made it */

    return select_candidates(call);
}

enum km_flow km_version_select(struct km_call *call)
{
    KM_STEP(select_version(call));
    if (call->resolved.n_candidates == 0)
        audit_version(call);

    return KM_FLOW_CONTINUE;
}

/* --- trying --- */

/* HSMs differ in the error that they return for a wrong tag. */
static bool is_mismatch(enum km_backend_result result, const struct km_error *error)
{
    switch (error->rv) {
    case CKR_ENCRYPTED_DATA_INVALID:
    case CKR_AEAD_DECRYPT_FAILED:
    case CKR_WRAPPED_KEY_INVALID:
    case CKR_SIGNATURE_INVALID:
    case CKR_DATA_INVALID:
        return result == KM_BE_ARG;
    default:
        return false;
    }
}

bool km_version_try_next(struct km_call *call, enum km_backend_result result,
                         struct km_error *error)
{
    if (call->resolved.n_candidates < 2 || !is_mismatch(result, error))
        return false;

    call->resolved.keys[KM_KEY_MAIN] = ++call->resolved.candidates;
    call->resolved.n_candidates--;
    call->resolved.n_tried++;
    *error = (struct km_error){0};

    /* An unwrapped session key depends on the state of the version that unwraps it. */
    if (call->prepared.n_drafts > 0 && call->prepared.drafts[0]->is_session) {
        assert(call->prepared.drafts[0]->n_ancestors == 1);
        memcpy(call->prepared.drafts[0]->ancestors[0].data, call->resolved.candidates->stored->id,
               KM_ID_LEN);
    }

    return true;
}

/* Lets the call's failure stand, unless the data may be from a version that this store lacked,
 * or that has been enabled since. */
static enum km_flow confirm_failure(struct km_call *call)
{
    const struct km_version *tried = &call->resolved.keys[KM_KEY_MAIN]->policy_object.version;
    const struct km_resolved_object *usable = NULL;
    size_t n_usable = 0;

    call->continuation = confirm_failure;
    KM_STEP(km_call_sync(call));

    if (km_store_index(call->service->store) == call->sync.start_index)
        return KM_FLOW_REPLY;

    KM_STEP(find_candidates(call, &usable, &n_usable));
    if (n_usable > call->resolved.n_tried + 1 ||
        km_store_version_of(call->service->store, tried->series).current != tried->current)
        return km_call_busy(call, "the key's versions changed during the request");
    return KM_FLOW_REPLY;
}

enum km_flow km_version_conclude(struct km_call *call, enum km_backend_result result,
                                 const struct km_error *error)
{
    if (call->resolved.n_candidates > 0 && result == KM_BE_OK)
        audit_version(call);
    if (call->resolved.n_candidates == 0 || !is_mismatch(result, error))
        return km_call_backend(call, result, error);

    (void)km_call_backend(call, result, error);
    if (km_transparent_is_rotated(&call->resolved.keys[KM_KEY_MAIN]->policy_object))
        (void)km_call_rv(
            call, error->rv,
            "no usable version of the key fits: the data is damaged, or was made with "
            "another key, other parameters, or a version that is disabled or destroyed");

    return confirm_failure(call);
}
