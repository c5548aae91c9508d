/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers shared by derive.c, wrap.c and encapsulate.c in module/api. The caller holds the
 * session's lock.
 */
#pragma once

#include "module/core/handle.h"

/* An existing key that a request uses, such as a base key or a wrapping key. */
struct km_input_key {
    struct km_cached_object *cached;
    Kmw__Template *attributes; /* set for a public session key, which no server knows */
    Kmw__Key key;              /* for the request; borrows from the fields above */
};

/* Resolves `handle` into `ret`, which must be zeroed. `needs` is the attribute that must permit
 * the operation, such as CKA_WRAP. Returns `invalid` if the handle is not that of a key. The
 * caller calls km_input_key_fini, also after a failure. */
CK_RV km_input_key_init(struct km_session *session, CK_OBJECT_HANDLE handle, CK_RV invalid,
                        CK_ATTRIBUTE_TYPE needs, struct km_input_key *ret);

/* Releases what km_input_key_init acquired. */
void km_input_key_fini(struct km_input_key *key);

/* Reports whether `template` asks for a token object. Errors: CKR_SESSION_READ_ONLY if it does
 * and the session is read-only. */
CK_RV km_key_creation_check_destination(const struct km_session *session,
                                        const Kmw__Template *template, bool *ret_is_on_token);

/* Sends a request that creates `n` objects and stores their handles in `*ret[i]`. If `n` > 1,
 * handles that were not issued are set to CK_INVALID_HANDLE. Returns `invalid` if the server
 * does not know an input key. Other errors: as km_remote_call. */
CK_RV km_key_creation_call(struct km_session *session, Kmw__Request *request, bool is_on_token,
                           CK_RV invalid, size_t n, CK_OBJECT_HANDLE *const *ret);
