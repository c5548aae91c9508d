/* SPDX-License-Identifier: Apache-2.0
 *
 * HMAC, CMAC and GMAC. The built-in back end uses them with unsealed keys, and the module with
 * session keys that the application may read anyway.
 */
#pragma once

#include "common/crypto/algorithms.h"

#define KM_MAC_MAX EVP_MAX_MD_SIZE /* bytes */

struct km_mac_job {
    const struct km_algorithms *algorithms;
    const struct km_mech *mech;
    const Kmw__Mechanism *m; /* validated by the caller (mech_param.h) */
    const uint8_t *key;
    size_t key_len;
    ProtobufCBinaryData data;
};

/* Computes the MAC, truncated as the mechanism's parameter says. Errors: those of C_Sign;
 * CKR_MECHANISM_INVALID if the mechanism is not a MAC. */
CK_RV km_mac_sign(const struct km_mac_job *job, uint8_t ret[KM_MAC_MAX], size_t *ret_len);

/* Compares the MAC with `signature` in constant time. Errors: as km_mac_sign;
 * CKR_SIGNATURE_LEN_RANGE, CKR_SIGNATURE_INVALID. */
CK_RV km_mac_verify(const struct km_mac_job *job, const uint8_t *signature, size_t len);
