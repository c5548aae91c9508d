/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the requests of a hostile network process, for fuzz_parent and tests/unit/test_guard. The
 * variables (variables.h) are $key.NAME (a record), $meta.NAME and $seal.NAME (its parts), and
 * $data.0 (the data of the last reply). Protobuf merges repeated occurrences of a message, so
 * `metadata: $meta.aes metadata { CKA_SIGN: 1 }` changes one attribute. Not thread-safe.
 */
#pragma once

#include "server/backend/keyring.h"
#include "server/backend/process/hsm.pb-c.h"
#include "tests/fuzz/variables.h"

#define AES_KEY "CKA_CLASS: CKO_SECRET_KEY CKA_KEY_TYPE: CKK_AES "
#define GENERIC_KEY "CKA_CLASS: CKO_SECRET_KEY CKA_KEY_TYPE: CKK_GENERIC_SECRET "
#define PRIVATE_KEY(type) "CKA_CLASS: CKO_PRIVATE_KEY CKA_KEY_TYPE: " #type " "
#define PUBLIC_KEY(type) "CKA_CLASS: CKO_PUBLIC_KEY CKA_KEY_TYPE: " #type " "
#define PROTECTED "CKA_SENSITIVE: 1 CKA_EXTRACTABLE: 0 "
#define READABLE "CKA_SENSITIVE: 0 CKA_EXTRACTABLE: 1 "
#define ON_P256 "CKA_EC_PARAMS: <06082a8648ce3d030107> "
#define OAEP "hash: CKM_SHA_1 mgf: CKG_MGF1_SHA1 "
#define HKDF "hash: CKM_SHA256 extracts: 1 expands: 1 "
#define P256_GENERATOR                                                    \
    "<046b17d1f2e12c4247f8bce6e563a440f277037d812deb33a0f4a13945d898c296" \
    "4fe342e2fe1a7f9b8ee7eb4a7c0f9e162bce33576b315ececbb6406837bf51f5> "

/* Replaces the variables in `tree`, a kmh.Request, and unpacks it. Unless `is_raw`, new metadata is
 * sorted and gets an id, and the class and key type of its attributes. Returns NULL if the request
 * is malformed. The caller frees it. */
Kmh__Request *parent_request(struct node *tree, bool is_raw);

/* Makes the records and the data in `reply` the newest variables. */
void parent_remember(const Kmh__Reply *reply);

/* Generates the keys aes, base, kek, open, ec and rsa. Only `open` is extractable. `run` executes a
 * request in text form and calls parent_remember. */
void parent_create_keys(void (*run)(const char *text));

/* Rotates the master key of `keyring` to `next`, and defines $key.master (the old key),
 * $key.root (the root of the MAC keys) and $data.state (the kml.MasterKeyState). */
void parent_rotate(struct km_keyring *keyring, const struct km_secret *next);
