/* SPDX-License-Identifier: Apache-2.0
 *
 * RSA padding setup, shared by the module and the server. Any thread.
 */
#pragma once

#include "common/pkcs11/mech.h"

#include <openssl/evp.h>
#include <protobuf-c/protobuf-c.h>

struct km_rsa_padding {
    enum km_mech_scheme scheme; /* KM_MS_PKCS1, KM_MS_PSS, KM_MS_OAEP or KM_MS_RAW */
    const EVP_MD *md;  /* PSS and OAEP. For PKCS1: the hash in the DigestInfo, or NULL for none */
    const EVP_MD *mgf; /* PSS and OAEP: the hash of MGF1 */
    unsigned salt_len; /* PSS; bytes */
};

/* Sets the padding of `ctx`, whose operation is initialized. Returns false if OpenSSL rejects it.
 */
bool km_rsa_set_padding(EVP_PKEY_CTX *ctx, const struct km_rsa_padding *padding);

/* True if `signature` is valid for `data`. `ctx` is initialized for verification with the padding
 * `scheme`, and can be used again. `data` may be NULL if `len` is 0. */
bool km_rsa_verify(EVP_PKEY_CTX *ctx, enum km_mech_scheme scheme, const uint8_t *data, size_t len,
                   const uint8_t *signature, size_t signature_len);

/* Copies an OAEP label into `ctx`; does nothing if the label is empty. Errors: CKR_HOST_MEMORY,
 * CKR_FUNCTION_FAILED. */
CK_RV km_rsa_set_label(EVP_PKEY_CTX *ctx, const ProtobufCBinaryData *label);
