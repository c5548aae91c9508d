/* SPDX-License-Identifier: Apache-2.0
 *
 * EdDSA, ML-DSA and SLH-DSA signatures, over the whole message (KM_MS_MESSAGE) or its hash
 * (KM_MS_PREHASH). The server signs; the module and the server verify. No state; any thread.
 */
#pragma once

#include "common/pkcs11/param_set.h"
#include "common/pkcs11/mech.h"

#define KM_CONTEXT_MAX 255 /* bytes (RFC 8032, FIPS 204, FIPS 205) */

/* Checks that this version of OpenSSL supports the variant that `param` selects for keys of
 * `param_set`. Errors: CKR_MECHANISM_PARAM_INVALID. */
CK_RV km_signature_check_param(const struct km_param_set *param_set, const struct km_mech *mech,
                               const Kmw__Mechanism *param);

/* Signs `data`, which is the hash of the message if `mech` or `param` names a digest, and otherwise
 * the message. The caller frees `*ret`. Errors: CKR_MECHANISM_PARAM_INVALID, CKR_DATA_LEN_RANGE,
 * CKR_HOST_MEMORY, CKR_FUNCTION_FAILED. */
CK_RV km_signature_sign(EVP_PKEY *pkey, const struct km_param_set *param_set,
                        const struct km_mech *mech, const Kmw__Mechanism *param,
                        const uint8_t *data, size_t len, uint8_t **ret, size_t *ret_len);

/* Verifies a signature over `data`. `libctx` may be NULL for the default. Errors:
 * CKR_SIGNATURE_INVALID, CKR_SIGNATURE_LEN_RANGE, and those of km_signature_sign. */
CK_RV km_signature_verify(OSSL_LIB_CTX *libctx, EVP_PKEY *pkey,
                          const struct km_param_set *param_set, const struct km_mech *mech,
                          const Kmw__Mechanism *param, const uint8_t *data, size_t len,
                          const uint8_t *signature, size_t signature_len);
