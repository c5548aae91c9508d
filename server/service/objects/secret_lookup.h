/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds a secret by its name. The id of its series is a hash of the token and the name, so a name
 * has one series, and no object that a client labels with that name can take its place.
 */
#pragma once

#include "server/service/call/call.h"

/* A secret as the store had it at one moment. */
struct km_named_secret {
    uint8_t id[KM_ID_LEN];
    uint32_t newest;        /* the highest number ever given; 0: the secret does not exist */
    uint32_t current;       /* may be destroyed */
    uint32_t last_existing; /* the newest version that is not destroyed */
};

/* Looks up the secret `name` in the call's token. A missing one is no error. Errors:
 * CKR_ARGUMENTS_BAD for an invalid name; out of memory. */
enum km_flow km_named_secret_lookup(struct km_call *call, const char *name,
                                    struct km_named_secret *ret);

/* Resolves a kmw.Key that names a secret. Errors: `invalid` if that secret or version is missing or
 * hidden from the caller; as km_named_secret_lookup and km_call_sync. */
enum km_flow km_named_secret_resolve(struct km_call *call, const Kmw__Key *key, CK_RV invalid,
                                     struct km_resolved_object *ret);

/* Refuses the call with `invalid` if `version` was not found or is hidden from the caller. */
enum km_flow km_named_secret_require_visible(struct km_call *call,
                                             const struct km_resolved_object *version,
                                             CK_RV invalid);

/* Computes the id of the object that holds the custom metadata of the secret `name`. */
void km_named_secret_annotation_id(const struct km_call *call, ProtobufCBinaryData name,
                                   uint8_t ret[KM_ID_LEN]);

/* Resolves that object; ret->stored is NULL if there is none. Errors: out of memory. */
enum km_flow km_named_secret_resolve_annotation(struct km_call *call, ProtobufCBinaryData name,
                                                struct km_resolved_object *ret);

/* If `object` is a version of a secret that has custom metadata, sets `*ret` to those, which the
 * call owns. Errors: out of memory. */
enum km_flow km_named_secret_get_custom_metadata(struct km_call *call, const Kml__Metadata *object,
                                                 ProtobufCBinaryData *ret);
