/* SPDX-License-Identifier: Apache-2.0
 *
 * The back end that the service sees on every server: it hands each call to the back end that holds
 * the key. Keys of class "builtin" work on every server; those of class "hsm" only where an HSM is
 * configured and well, and elsewhere the answer is KM_BE_RETRY_OTHER. Which class a new key gets is
 * written in its metadata (Metadata.backend) by the service.
 */
#ifndef KM_BACKEND_ROUTER_H
#define KM_BACKEND_ROUTER_H

#include "server/backend/backend.h"

struct km_router_conf {
    struct km_backend *hsm;     /* taken; NULL: this server has none */
    bool falls_back_to_builtin; /* keys that the HSM cannot hold go to the built-in back end instead
                               of being refused */
};

/* Takes `builtin` and `conf->hsm`, also on failure. Errors: KM_ERR_NOMEM. */
enum km_err km_router_open(struct km_backend *builtin, const struct km_router_conf *conf,
                           struct km_backend **ret) KM_CHECKED;

/* Whether this server uses keys of class "hsm" now. Any thread. False for a back end that is no
 * router. */
bool km_router_has_hsm(struct km_backend *router);
/* The HSM's back end, borrowed, or NULL: none is configured. */
struct km_backend *km_router_hsm(struct km_backend *router);

/* What a token whose keys are an HSM's does with `mech`: false also before the HSM was ever there.
 * The router must have one. */
bool km_router_hsm_mechanism_info(struct km_backend *router, const struct km_mech *mech,
                                  CK_MECHANISM_INFO *ret);

/* Whether only a server with an HSM can use the key with this seal: its first byte is the seal's
 * format. */
static inline bool km_seal_is_hsm(const ProtobufCBinaryData *seal)
{
    return seal->len > 0 && seal->data[0] != KM_SEAL_FORMAT;
}

#endif
