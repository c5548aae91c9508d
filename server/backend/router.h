/* SPDX-License-Identifier: Apache-2.0
 *
 * The back end that the service uses. It forwards each request to the back end that holds the key.
 * Keys of class "builtin" work on every server. Keys of class "hsm" work only on servers with a
 * healthy HSM; the others return KM_BE_RETRY_OTHER. The service selects the class of a new key in
 * Metadata.backend.
 */
#pragma once

#include "server/backend/backend.h"

/* Opens a router; close it with ops->close. Takes ownership of `builtin` and `hsm` (NULL if this
 * server has none), even on failure. With `falls_back_to_builtin`, keys that the HSM cannot hold go
 * to the built-in back end. Errors: KM_ERR_NOMEM. */
enum km_err km_router_open(struct km_backend *builtin, struct km_backend *hsm,
                           bool falls_back_to_builtin, struct km_backend **ret) KM_CHECKED;

/* True if this server can use keys of class "hsm" now. False if `router` is another kind of back
 * end. Any thread. */
bool km_router_has_hsm(struct km_backend *router);

/* Returns the HSM's back end (borrowed), or NULL if none is configured. */
struct km_backend *km_router_hsm(struct km_backend *router);

/* Returns the built-in back end (borrowed), or `router` itself if it is no router. */
struct km_backend *km_router_builtin(struct km_backend *router);

/* Like ops->mechanism_info, for a token whose keys are in the HSM. The HSM contributes no
 * mechanisms until it has been reached once. With a fallback, the built-in back end adds its
 * mechanisms for the keys that it would store. The router must have an HSM. */
bool km_router_hsm_mechanism_info(struct km_backend *router, const struct km_mech *mech,
                                  CK_MECHANISM_INFO *ret);

/* True if the seal was made by an HSM. The first byte of a seal is its format. */
static inline bool km_seal_is_hsm(const ProtobufCBinaryData *seal)
{
    return seal->len > 0 && seal->data[0] != KM_SEAL_FORMAT;
}
