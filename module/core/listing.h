/* SPDX-License-Identifier: Apache-2.0
 *
 * Reuse of the objects that a listing has returned. Every function takes the module lock, unless
 * stated otherwise.
 */
#pragma once

#include "module/core/handle.h"

/* Prepares the session's search, which has just begun, to become a listing. */
void km_listing_begin(struct km_session *session);

/* Records the page that the session's search has just received, whose handles are in
 * session->find. */
void km_listing_add_page(struct km_session *session);

/* Ends the reuse of everything that was listed so far, because this process may have changed the
 * token. */
void km_listing_note_change(struct km_token_entry *token);

/* True if `object` is from a listing that may still be reused. The caller holds the module lock. */
bool km_listing_is_current(const struct km_object_entry *object);

/* True if a listing may supply this modifiable attribute: it is a name, or a flag that already has
 * its restrictive value. Another process's restriction of any other must be seen at once. */
bool km_listing_may_answer(const struct km_cached_object *cached, CK_ATTRIBUTE_TYPE type);
