/* SPDX-License-Identifier: Apache-2.0
 *
 * The read-only objects that describe every token: the profiles to which keymoot conforms
 * (PKCS#11 v3.2 4.13) and its mechanisms (4.12). They exist only in the module.
 */
#pragma once

#include "module/core/handle.h"

/* Appends to the session's search the fixed objects that match its template. They match only if
 * the template names their class or CKA_PROFILE_ID. The caller must not hold the module lock.
 * Errors: CKR_HOST_MEMORY. */
CK_RV km_fixed_objects_find(struct km_session *session);

/* True if `cached` is a profile or mechanism object. */
bool km_is_fixed_object(const struct km_cached_object *cached);
