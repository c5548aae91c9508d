/* SPDX-License-Identifier: Apache-2.0
 *
 * AES and ChaCha20 in every scheme of the mechanism table. The built-in back end uses them with
 * unsealed keys, and the module with session keys that the application may read anyway.
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"

#include <openssl/types.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_BLOCK 16
#define KM_GCM_IV_MAX 128               /* bytes; OpenSSL's limit */
#define KM_AES_SIZES 3                  /* 128, 192, 256 bits */
#define KM_SYMMETRIC_LEN_MAX (1u << 30) /* bytes per call */
#define KM_SYMMETRIC_GROWTH 32          /* bytes by which an output may exceed its input */

enum km_aes_mode {
    KM_AES_ECB,
    KM_AES_CBC,
    KM_AES_CTS,
    KM_AES_CTR,
    KM_AES_OFB,
    KM_AES_CFB8,
    KM_AES_CFB128,
    KM_AES_XTS, /* not defined for 192-bit keys */
    KM_AES_GCM,
    KM_AES_CCM,
    KM_AES_KW,
    KM_AES_KWP,
    KM_AES_MODES
};

/* OpenSSL's ciphers, fetched once. Constant after opening; any thread. */
struct km_symmetric {
    EVP_CIPHER *aes[KM_AES_MODES][KM_AES_SIZES];
    EVP_CIPHER *chacha20;
    EVP_CIPHER *chacha20_poly1305;
};

/* Fetches the ciphers into `ret`, which must be zeroed. `libctx` may be NULL for the default.
 * Returns false if one is missing; the caller must still close `ret`. */
bool km_symmetric_open(OSSL_LIB_CTX *libctx, struct km_symmetric *ret);

/* Releases the ciphers. */
void km_symmetric_close(struct km_symmetric *algorithms);

/* One encryption or decryption. The caller sets the fields up to and including `out`, and wipes
 * `out` after a failure. */
struct km_symmetric_job {
    const struct km_symmetric *algorithms;
    const struct km_mech *mech;
    const Kmw__Mechanism *m; /* validated by the caller (mech_param.h) */
    const uint8_t *key;
    size_t key_len;
    const uint8_t *in;
    size_t len;
    bool is_encrypt;
    bool is_part; /* not the last part of a message, so padding does not apply */

    /* `len` + KM_SYMMETRIC_GROWTH bytes; schemes that neither pad nor wrap need only the length of
     * their result. It must be equal to `in` or not overlap it. */
    uint8_t *out;
    size_t out_len;

    /* May be NULL. For a part, this keeps the key schedule for later parts that have the same key,
     * mechanism and direction. It starts as NULL, and the caller frees it with EVP_CIPHER_CTX_free.
     */
    EVP_CIPHER_CTX **schedule;
    EVP_CIPHER_CTX *ctx; /* private */
};

/* Runs the job and sets `out_len`. Errors: those of C_Encrypt and C_Decrypt; CKR_MECHANISM_INVALID
 * if the mechanism is not a symmetric cipher. */
CK_RV km_symmetric_run(struct km_symmetric_job *job);

/* True for the tag lengths that GCM defines (SP 800-38D 5.2.1.2). The server's policy does not
 * allow the weak 32-bit and 64-bit tags for key wrapping. */
bool km_symmetric_is_gcm_tag(uint64_t bits);

/* Returns how many of `len` bytes AES-CTR processes before the low `bits` of `counter` wrap around,
 * and sets those bits to zero, which gives the counter for the remaining bytes. */
size_t km_symmetric_ctr_until_wrap(uint8_t counter[KM_BLOCK], unsigned bits, size_t len);
