/* SPDX-License-Identifier: Apache-2.0
 *
 * What a resolved KeySetState request would change. Runs on the call's thread.
 */
#ifndef KM_SERVICE_OPS_KEYS_KEY_STATE_H
#define KM_SERVICE_OPS_KEYS_KEY_STATE_H

#include "server/service/call/call.h"

/* What `prepare` has selected besides call->listed. It is call->prepared. */
struct km_state_plan {
    struct km_fingerprint fingerprint;  /* selects the keys; empty if call->listed does */
    const Kml__Series *series;          /* the change applies to all these versions, or NULL */
    struct km_resolved_object *holders; /* for each fingerprint, see km_resolve_fingerprint */
    size_t n_holders;
    bool resumes_key; /* a resumption has found a restriction to lift */
};

/* Visits a current state. `key` is borrowed. It is NULL for the state of a fingerprint, which also
 * applies to keys that are imported or unwrapped later. */
typedef void km_key_state_fn(void *arg, Kml__KeyStatus status, struct km_fingerprint fingerprint,
                             const struct km_object *key);

/* Returns the state that the request sets. */
Kml__KeyStatus km_key_state_wanted(const struct km_call *call);

/* Visits the keys that the request names and all their copies. Each fingerprint follows its keys.
 */
void km_key_state_each(const struct km_call *call, km_key_state_fn *visit, void *arg);

/* Like km_change_propose, for a part of a state change. It does not wait for the lease of a lost
 * server, because the other servers would use the remaining keys meanwhile. The request must end
 * with km_change_commit, which waits. */
enum km_flow km_key_state_propose(struct km_call *call, Kml__Command command,
                                  const Kml__Result **ret);

/* Applies the state in `command` to every object with this fingerprint: copies, and both halves of
 * a pair (SP 800-57 part 1, 7.3). Errors: those of km_change_propose; UNDECIDED at the deadline. */
enum km_flow km_key_state_change_copies(struct km_call *call, Kml__Command command,
                                        struct km_fingerprint fingerprint);

/* --- key_state_effects.c --- */

/* The operation's km_effects_fn. */
void km_effects_of_key_state(struct km_call *call, struct km_effects *effects);

/* Describes the request for approvers. */
void km_key_state_describe(struct km_subject *subject);

/* --- key_state_versions.c --- */

struct km_version_state {
    Kml__KeyStatus status;
    struct km_fingerprint fingerprint;
    size_t bytes; /* about the size of its objects */
};

/* Reads the present state of `version` from the store. Returns false if it was destroyed. */
bool km_key_state_of_version(const struct km_call *call, const Kml__SeriesVersion *version,
                             struct km_version_state *ret);

/* Sets `*ret` to the versions of the key that the request names, which the call owns, or to NULL if
 * it was never rotated. Errors: out of memory. */
enum km_flow km_key_state_find_series(struct km_call *call, const Kml__Series **ret);

/* For a key that has versions, sets call->listed to the version that the request selects. If it
 * selects all, that is the newest, and plan->series is set too. Errors:
 * CKR_OBJECT_HANDLE_INVALID (no such version), CKR_ARGUMENTS_BAD. */
enum km_flow km_key_state_select_versions(struct km_call *call);

/* Sets call->operation and plan->resumes_key for a change of plan->series. Errors:
 * CKR_ACTION_PROHIBITED. */
enum km_flow km_key_state_prepare_versions(struct km_call *call);

/* Changes all versions of plan->series and their copies, and completes the call. Errors: those of
 * km_change_commit; BUSY if a version changes meanwhile; UNDECIDED if the deadline passes first. */
enum km_flow km_key_state_execute_versions(struct km_call *call);

#endif
