/* SPDX-License-Identifier: Apache-2.0
 *
 * Carries a new master key from the monitor that draws it to the monitor of one member. The key is
 * sealed (seal.h) under HKDF-SHA-256 of the current master key and an X25519 shared secret.
 *
 * Opening an envelope takes both the current key and the recipient's ephemeral private key. Making
 * one takes only the former, so public keys and envelopes must come from the log, where only
 * members write, and never from an operator. Any thread.
 */
#pragma once

#include "common/seal/seal.h"

#define KM_ENVELOPE_KEY_LEN 32 /* an X25519 public key or shared secret, RFC 7748 6.1 */

/* Also the format in the log. The seal authenticates the fields before it. */
struct km_key_envelope {
    uint8_t check[KM_MASTER_CHECK_LEN]; /* of the new key */
    uint8_t recipient[KM_ENVELOPE_KEY_LEN];
    uint8_t sender[KM_ENVELOPE_KEY_LEN];
    uint8_t seal[KM_SEAL_OVERHEAD + KM_MASTER_KEY_LEN];
};

/* Returns a new key pair, which the caller frees, and its public key. NULL on failure. */
EVP_PKEY *km_key_envelope_new_pair(uint8_t ret_public[KM_ENVELOPE_KEY_LEN]);

/* Seals `next` for the public key `recipient`. Errors: KM_ERR_CRYPTO, KM_ERR_NOMEM. */
enum km_err km_key_envelope_seal(const struct km_secret *current, const struct km_secret *next,
                                 const uint8_t recipient[KM_ENVELOPE_KEY_LEN],
                                 struct km_key_envelope *ret) KM_CHECKED;

/* Opens an envelope with the recipient's `pair`. The caller frees `ret`. Errors: KM_ERR_CORRUPT
 * (it needs other keys), KM_ERR_CRYPTO, KM_ERR_NOMEM. */
enum km_err km_key_envelope_open(const struct km_secret *current, EVP_PKEY *pair,
                                 const struct km_key_envelope *envelope,
                                 struct km_secret *ret) KM_CHECKED;
