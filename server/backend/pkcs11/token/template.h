/* SPDX-License-Identifier: Apache-2.0
 *
 * The calls that create objects in an HSM. Callers write their templates for an HSM that follows
 * the standard, and these functions adapt a copy to the HSM's quirks. All arguments are borrowed,
 * the caller destroys the new objects, and errors are the HSM's. Any thread.
 */
#pragma once

#include "server/backend/pkcs11/token/library.h"

struct km_wrapped_key {
    uint8_t *data;
    size_t len;
    CK_ULONG value_len; /* bytes of the secret key inside; 0 if unknown, or for a private key */
};

/* Imports an object with C_CreateObject. */
CK_RV km_library_create(struct km_library *library, CK_SESSION_HANDLE session,
                        struct km_attrs attrs, CK_OBJECT_HANDLE *ret);

/* Generates a secret key with C_GenerateKey. */
CK_RV km_library_generate(struct km_library *library, CK_SESSION_HANDLE session,
                          CK_MECHANISM *mechanism, struct km_attrs attrs, CK_OBJECT_HANDLE *ret);

/* Generates a key pair with C_GenerateKeyPair. */
CK_RV km_library_generate_pair(struct km_library *library, CK_SESSION_HANDLE session,
                               CK_MECHANISM *mechanism, struct km_attrs public,
                               struct km_attrs private, CK_OBJECT_HANDLE *ret_public,
                               CK_OBJECT_HANDLE *ret_private);

/* Derives a key from `base` with C_DeriveKey. */
CK_RV km_library_derive(struct km_library *library, CK_SESSION_HANDLE session,
                        CK_MECHANISM *mechanism, CK_OBJECT_HANDLE base, struct km_attrs attrs,
                        CK_OBJECT_HANDLE *ret);

/* Unwraps a key under `kek` with C_UnwrapKey. `attrs` must not contain CKA_VALUE_LEN. */
CK_RV km_library_unwrap(struct km_library *library, CK_SESSION_HANDLE session,
                        CK_MECHANISM *mechanism, CK_OBJECT_HANDLE kek,
                        struct km_wrapped_key wrapped, struct km_attrs attrs,
                        CK_OBJECT_HANDLE *ret);

/* Generates an RSA private key with the public exponent 65537, and destroys its public key. */
CK_RV km_library_generate_rsa(struct km_library *library, CK_SESSION_HANDLE session, CK_ULONG bits,
                              struct km_attrs attrs, CK_OBJECT_HANDLE *ret);
