/* SPDX-License-Identifier: Apache-2.0
 *
 * The keys of the built-in back end: the current master key, the old master keys that are not yet
 * retired, and the roots of the MAC keys of all generations. The replicated kml.MasterKeyState
 * holds the latter two, sealed under the first. Any thread.
 */
#pragma once

#include "common/util/secret.h"
#include "common/seal/seal.h"
#include "server/store/log.pb-c.h"

#define KM_OLD_MASTER_KEYS_MAX 16 /* not yet retired */

/* Generations of MAC keys. Each rotation begins the next one. */
#define KM_MAC_FIRST 0u           /* for values that must never change */
#define KM_MAC_CURRENT UINT32_MAX /* the keyring's newest */

struct km_keyring;

/* True if `key` is the one master key that `state` needs. False if `state` is NULL or names none.
 */
static inline bool km_master_key_matches(const struct km_secret *key,
                                         const Kml__MasterKeyState *state)
{
    return state && km_master_key_has_check(key, state->check);
}

/* Creates the keyring of a cluster whose first master key is `key` (copied). `crypto` is borrowed
 * for the keyring's lifetime. Errors: KM_ERR_ARG (length), KM_ERR_NOMEM, KM_ERR_CRYPTO. */
enum km_err km_keyring_new(const struct km_algorithms *crypto, const struct km_secret *key,
                           struct km_keyring **ret) KM_CHECKED;

/* Wipes and frees a keyring, which may be NULL. */
void km_keyring_free(struct km_keyring *keyring);

/* Replaces the keys with those of `state`, opened with `key` (copied; NULL: the keyring's current
 * master key). Errors, which leave the keyring unchanged: KM_ERR_DENIED (`state` needs another
 * key), KM_ERR_CORRUPT, KM_ERR_NOMEM, KM_ERR_CRYPTO. */
enum km_err km_keyring_load(struct km_keyring *keyring, const struct km_secret *key,
                            const Kml__MasterKeyState *state) KM_CHECKED;

/* Returns the check value of the keyring's current master key. */
void km_keyring_check(struct km_keyring *keyring, uint8_t ret[KM_MASTER_CHECK_LEN]);

/* Edits `state`, an unpacked message, so that `next` is its master key and the present one is an
 * old key, and adds a generation of MAC keys. The result is opened and compared. The keyring does
 * not change. Errors, after which `state` can only be freed: KM_ERR_TOO_LARGE
 * (KM_OLD_MASTER_KEYS_MAX), and those of km_keyring_load. */
enum km_err km_keyring_rotate_state(struct km_keyring *keyring, const struct km_secret *next,
                                    Kml__MasterKeyState *state) KM_CHECKED;

/* Calls km_seal (seal.h) with the current master key. */
enum km_err km_keyring_seal(struct km_keyring *keyring, const ProtobufCBinaryData *metadata,
                            const struct km_secret *secret, ProtobufCBinaryData *ret) KM_CHECKED;

/* Calls km_unseal with the master key that the seal names. Fails with KM_ERR_CORRUPT if the keyring
 * lacks that key. */
enum km_err km_keyring_unseal(struct km_keyring *keyring, const ProtobufCBinaryData *metadata,
                              const ProtobufCBinaryData *seal, struct km_secret *ret) KM_CHECKED;

/* Computes HMAC-SHA-256 under the key for `purpose` in `generation`. The keys for "session" and
 * KM_INVITATION_PURPOSE are retired with their master key; all others are kept. Errors:
 * KM_ERR_CORRUPT (retired), KM_ERR_CLOSED (the keyring is older than `generation`), KM_ERR_CRYPTO.
 */
enum km_err km_keyring_mac(struct km_keyring *keyring, const char *purpose, uint32_t generation,
                           const uint8_t *data, size_t len, uint8_t ret[32]) KM_CHECKED;
