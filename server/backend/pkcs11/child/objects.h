/* SPDX-License-Identifier: Apache-2.0
 *
 * The token objects of an HSM, for `keymoot hsm adopt` and `keymoot hsm orphans`. Any thread.
 * Functions that take a back end block, and explain their failures in `error`.
 */
#ifndef KM_BACKEND_PKCS11_CHILD_OBJECTS_H
#define KM_BACKEND_PKCS11_CHILD_OBJECTS_H

#include "server/backend/pkcs11/ipc/hsm.pb-c.h"
#include "server/backend/pkcs11/parent/hsm.h"

#define KM_NATIVE_LABEL_SIZE 160

/* What the CKA_ID and CKA_LABEL of an object say about its creator. */
enum km_creator {
    KM_CREATOR_FOREIGN,   /* not keymoot */
    KM_CREATOR_RESERVED,  /* a key set, or any object of another cluster */
    KM_CREATOR_TRANSPORT, /* this cluster's `hsm join` */
    KM_CREATOR_NATIVE,    /* this cluster in native mode; CKA_ID is the object id */
};

/* Writes the CKA_LABEL of a native key and returns its length. `mark` may be NULL. */
size_t km_native_label(const char *cluster, const Kml__CreationMark *mark,
                       char ret[KM_NATIVE_LABEL_SIZE]);

/* Classifies an object by its names. `ret_mark` (may be NULL) gets a native key's mark, or zeros.
 */
enum km_creator km_creator_of(const char *cluster, const Kmw__HsmObject *object,
                              Kml__CreationMark *ret_mark);

/* Lists one page of the private keys, secret keys and certificates with handles above `after`.
 * `*ret` comes from `allocator`, and has no `kind` fields set. */
enum km_backend_result km_hsm_list(struct km_backend *backend, uint64_t after,
                                   ProtobufCAllocator *allocator, Kmw__HsmListReply **ret,
                                   struct km_error *error);

/* Reads the attributes of a listed object, and uses a key to identify it. `*ret` comes from
 * `allocator`. KM_BE_UNSUPPORTED: the object cannot be adopted. */
enum km_backend_result km_hsm_describe(struct km_backend *backend, const Kmw__HsmAdopt *request,
                                       ProtobufCAllocator *allocator, Kmh__Description **ret,
                                       struct km_error *error);

/* Makes the record of an adopted key from its draft, which is completed, and a packed kmh.Locator.
 * The caller frees both fields of `ret`. */
enum km_backend_result km_hsm_adopt(struct km_backend *backend, Kml__Metadata *metadata,
                                    const ProtobufCBinaryData *locator, Kml__Object *ret,
                                    struct km_error *error);

/* Destroys a listed object. The caller has proven that it is an orphan. */
enum km_backend_result km_hsm_remove(struct km_backend *backend, Kmw__HsmObject *object,
                                     struct km_error *error);

#endif
