/* SPDX-License-Identifier: Apache-2.0
 *
 * What a resolved KeySetState request would change. Runs on the call's thread.
 */
#ifndef KM_SERVICE_OPS_KEYS_KEY_STATE_H
#define KM_SERVICE_OPS_KEYS_KEY_STATE_H

#include "server/service/call/call.h"

/* A key that the request names, with all its copies. */
struct km_planned_key {
    struct km_state_name name;
    Kml__KeyStatus status;          /* is read once, so that effects, approval and command agree */
    const struct km_object *object; /* one of the copies; NULL if a fingerprint names the key */
};

/* What `prepare` has selected besides call->resolved.listed. It is call->prepared.extra. */
struct km_state_plan {
    struct km_fingerprint fingerprint;  /* selects the keys; empty if call->resolved.listed does */
    const Kml__Series *series;          /* the change applies to all these versions, or NULL */
    struct km_resolved_object *holders; /* for each fingerprint, see km_resolve_fingerprint */
    size_t n_holders;
    struct km_planned_key keys[KM_OBJECTS_PER_COMMAND]; /* with distinct names */
    size_t n_keys;
    bool resumes_key; /* a resumption has found a restriction to lift */
};

/* Returns the state that the request sets. */
Kml__KeyStatus km_key_state_wanted(const struct km_call *call);

/* --- key_state_effects.c --- */

/* The operation's km_effects_fn. */
void km_effects_of_key_state(struct km_call *call, struct km_effects *effects);

/* Describes the request for approvers. */
void km_key_state_describe(struct km_subject *subject);

/* --- key_state_versions.c --- */

/* Reads the present state of `version` from the store. Returns false if it was destroyed. */
bool km_key_state_of_version(const struct km_call *call, const Kml__SeriesVersion *version,
                             Kml__KeyStatus *ret);

/* Sets `*ret` to the versions of the key that the request names, which the call owns, or to NULL if
 * it was never rotated. Errors: out of memory. */
enum km_flow km_key_state_find_series(struct km_call *call, const Kml__Series **ret);

/* For a key that has versions, sets call->resolved.listed to the version that the request selects.
 * If it selects all, that is the newest, and plan->series is set too. Errors:
 * CKR_OBJECT_HANDLE_INVALID (no such version), CKR_ARGUMENTS_BAD. */
enum km_flow km_key_state_select_versions(struct km_call *call);

/* Sets call->parsed.operation and plan->resumes_key for a change of plan->series. Errors:
 * CKR_ACTION_PROHIBITED. */
enum km_flow km_key_state_prepare_versions(struct km_call *call);

#endif
