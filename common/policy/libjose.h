/* SPDX-License-Identifier: Apache-2.0
 *
 * The functions of libjose that keymoot uses. Any thread.
 */
#pragma once

#include "common/util/error.h"

#include <jose/b64.h>
#include <jose/jws.h>
#include <jose/openssl.h>

struct km_libjose {
    typeof(jose_b64_dec) *b64_dec;
    typeof(jose_b64_dec_buf) *b64_dec_buf;
    typeof(jose_b64_enc) *b64_enc;
    typeof(jose_jws_ver) *jws_ver;
    typeof(jose_openssl_jwk_to_EVP_PKEY) *jwk_to_key;

    /* For that key. They are from libjose's OpenSSL, which may be another version than ours. */
    typeof(EVP_PKEY_get_bits) *key_bits;
    typeof(EVP_PKEY_free) *key_free;
};

/* Loads the library. The first call must precede a sandbox that forbids that, and later calls
 * repeat its result. Errors: KM_ERR_UNSUPPORTED. */
enum km_err km_libjose_load(struct km_error *error) KM_CHECKED;

/* Returns the functions (static). Aborts if km_libjose_load fails, which the start of a server and
 * the parsing of `issuers` rule out. */
const struct km_libjose *km_libjose_get(void);
