/* SPDX-License-Identifier: Apache-2.0
 *
 * The functions of libjose that keymoot uses. Any thread.
 */
#ifndef KM_COMMON_POLICY_LIBJOSE_H
#define KM_COMMON_POLICY_LIBJOSE_H

#include <jose/b64.h>
#include <jose/jws.h>
#include <jose/openssl.h>

#define KM_LIBJOSE_FILE "libjose.so.0"
#define KM_LIBJOSE_MISSING "cannot load " KM_LIBJOSE_FILE "; install libjose"

struct km_libjose {
    typeof(jose_b64_dec) *b64_dec;
    typeof(jose_jws_ver) *jws_ver;
    typeof(jose_openssl_jwk_to_EVP_PKEY) *jwk_to_key;
};

/* Returns the functions (static), or NULL if the library is not installed. The first call loads it,
 * and must precede a sandbox that forbids that. */
const struct km_libjose *km_libjose_get(void);

#endif
