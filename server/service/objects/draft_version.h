/* SPDX-License-Identifier: Apache-2.0
 *
 * Drafts the next version of a key. See draft.h for drafts.
 */
#ifndef KM_SERVICE_OBJECTS_DRAFT_VERSION_H
#define KM_SERVICE_OBJECTS_DRAFT_VERSION_H

#include "server/service/objects/rotation_plan.h"

/* Drafts a secret key or a key pair like rotation->model, and sets the call's mechanism to one that
 * generates it. `*ret_public` is the model's public key; its `stored` is NULL if the token has
 * none. With `imported`, which may be NULL, the drafts get that value instead, and there is no
 * mechanism. Errors: CKR_MECHANISM_INVALID if such keys cannot be generated; those of template.h.
 */
enum km_flow km_draft_version(struct km_call *call, const struct km_rotation *rotation,
                              const Kmw__ImportedVersion *imported,
                              struct km_resolved_object *ret_public);

#endif
