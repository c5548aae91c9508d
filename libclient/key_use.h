/* SPDX-License-Identifier: Apache-2.0
 *
 * A use of a key in two steps, so that many can share a round trip: prepare each one, optionally
 * send them together, and finish each one. The errors are those of login_try_call, or KM_ERR_PROTO
 * with CKR_OK in error->rv if the reply is malformed. Any thread.
 */
#pragma once

#include "common/util/secret.h"
#include "libclient/login.h"
#include "libclient/wrapped_key.h"

/* It points into itself, so it cannot be moved. It borrows all its data. */
struct key_use {
    struct login *login;
    Kmw__Request request;
    Kmw__CryptoRequest body;
    Kmw__Key key; /* if it selects no version, finishing sets the one that was used */
    Kmw__Mechanism mechanism;
    Kmw__Reply *reply; /* from key_use_send_all, until the use is finished or abandoned */
    bool is_outdated;  /* finishing has failed because of body.token_version; nothing was done */
};

/* The AES key that protects a data key. All data is borrowed. */
struct wrapping_key {
    Kmw__Key key;   /* if it selects no version, key_request_wrap sets the one that was used */
    bool needs_hsm; /* as in kmw.Request */
    ProtobufCBinaryData aad;
    Kmw__Rewrap *rewrap; /* NULL, unless an encryption replaces an existing ciphertext */
};

/* --- preparing --- */

/* Begins a use of `key`. The caller fills in the rest of `body` and `mechanism`. */
void key_use_init(struct key_use *use, struct login *login, Kmw__Key key, bool needs_hsm);

/* Prepares to decrypt `data` with AES-GCM and `iv`, or to encrypt it if `iv` is NULL. The server or
 * its HSM then chooses the IV. */
void key_use_init_gcm(struct key_use *use, struct login *login, const struct wrapping_key *wrapping,
                      const ProtobufCBinaryData *iv, ProtobufCBinaryData data);

/* Prepares to decrypt `wrapped`. If that is malformed, fails with CKR_ENCRYPTED_DATA_INVALID in
 * error->rv. */
enum km_err key_use_init_unwrap(struct key_use *use, struct login *login,
                                const struct wrapping_key *wrapping,
                                const struct wrapped_key *wrapped, struct km_error *error);

/* --- sending and finishing --- */

/* Tries to send up to KM_LONG_BATCH_MAX uses of one login in one round trip. */
void key_use_send_all(struct key_use *const *uses, size_t n);

/* Wipes and frees a reply that no one has taken. A zeroed struct is fine. */
void key_use_abandon(struct key_use *use);

/* Returns the reply, which has `use`. Sends the request first unless it has been answered. */
enum km_err key_use_finish(struct key_use *use, Kmw__Reply **ret, struct km_error *error);

/* Likewise for the encryption of a data key of DATA_KEY_LEN bytes. */
enum km_err key_use_finish_wrap(struct key_use *use, struct wrapped_key *ret,
                                struct km_error *error);

/* Likewise after key_use_init_unwrap. `data_key` has DATA_KEY_LEN bytes. */
enum km_err key_use_finish_unwrap(struct key_use *use, struct km_secret *data_key,
                                  struct km_error *error);
