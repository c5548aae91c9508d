/* SPDX-License-Identifier: Apache-2.0
 *
 * Presents a resolved call to the policy.
 */
#ifndef KM_SERVICE_OBJECTS_AUTHORIZE_H
#define KM_SERVICE_OBJECTS_AUTHORIZE_H

#include "server/service/call/call.h"

/* Sets call->access.effects and call->access.queries for a prepared call. Errors: out of memory. */
enum km_flow km_authorize_list_effects(struct km_call *call);

/* Decides the call's effects under `policy`, which need not be the policy in force. Changes
 * nothing. */
struct km_decision km_authorize_under(const struct km_call *call, const struct km_policy *policy);

/* Decides again on the objects that a back end has made from the call's drafts, because only they
 * show the size and the fingerprint of a key. Errors: a denial; out of memory. */
enum km_flow km_authorize_records(struct km_call *call, const Kml__Object *records);

#endif
