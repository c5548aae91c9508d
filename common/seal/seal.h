/* SPDX-License-Identifier: Apache-2.0
 *
 * The seal of the built-in back end:
 *
 *     byte 0       format, 1
 *     byte 1..32   salt, random for each seal
 *     byte 33..48  check value of the master key
 *     ...          the secret (a packed kmw.Template), encrypted with AES-256-GCM
 *     last 16      tag
 *
 * The key and the IV are HKDF-SHA-256(master key, salt, "keymoot seal v1"). The associated data is
 * bytes 0..48 followed by the packed metadata. The salt gives each seal its own key, so a key and
 * IV pair never repeats, however many seals there are. Any thread.
 */
#pragma once

#include "common/util/secret.h"
#include "common/crypto/algorithms.h"
#include "common/object/builtin_seal_format.h"

#define KM_SEAL_OVERHEAD (KM_SEAL_HEADER_LEN + 16)
#define KM_MASTER_KEY_LEN 32

/* The purpose of the MAC that derives the key that seals a server's invitation from its
 * nonce. */
#define KM_INVITATION_PURPOSE "invitation"

#define KM_SEAL_KDF_SALT "keymoot" /* for keys that are derived without a salt of their own */

struct km_master_key {
    struct km_secret secret;
    uint8_t check[KM_MASTER_CHECK_LEN];
};

/* Computes the public value that identifies a master key: a truncated HMAC-SHA-256 of a fixed text.
 * Errors: KM_ERR_CRYPTO. */
enum km_err km_master_key_check(const struct km_secret *key,
                                uint8_t ret[KM_MASTER_CHECK_LEN]) KM_CHECKED;

/* True if `check`, which may have any length, is the check value of `key`. */
bool km_master_key_has_check(const struct km_secret *key, ProtobufCBinaryData check);

/* Seals `secret` and binds it to `metadata`. The caller frees ret->data. Errors: KM_ERR_NOMEM,
 * KM_ERR_CRYPTO. */
enum km_err km_seal(const struct km_algorithms *crypto, const struct km_master_key *master_key,
                    const ProtobufCBinaryData *metadata, const struct km_secret *secret,
                    ProtobufCBinaryData *ret) KM_CHECKED;

/* Authenticates `seal` and `metadata`, and decrypts the secret into `ret`, which the caller frees.
 * Errors: KM_ERR_CORRUPT (authentication failed), KM_ERR_NOMEM, KM_ERR_CRYPTO. */
enum km_err km_unseal(const struct km_algorithms *crypto, const struct km_master_key *master_key,
                      const ProtobufCBinaryData *metadata, const ProtobufCBinaryData *seal,
                      struct km_secret *ret) KM_CHECKED;

/* Derives `len` bytes from the master key with HKDF-SHA-256. Errors: KM_ERR_CRYPTO. */
enum km_err km_seal_derive(const struct km_algorithms *crypto, const struct km_secret *master_key,
                           const void *salt, size_t salt_len, const char *info, uint8_t *ret,
                           size_t len) KM_CHECKED;

/* Returns an HMAC-SHA-256 context with the key that `root` yields for `purpose`, or NULL. The
 * caller frees it. */
EVP_MAC_CTX *km_seal_new_mac(const struct km_algorithms *crypto, const struct km_secret *root,
                             const char *purpose);
