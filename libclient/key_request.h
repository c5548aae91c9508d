/* SPDX-License-Identifier: Apache-2.0
 *
 * Requests about one key or secret that several commands send. The functions log nothing. Their
 * errors are those of login_try_call, or KM_ERR_PROTO with CKR_OK in error->rv if the reply is
 * malformed. The caller frees replies with kmw__reply__free_unpacked(reply, NULL). Any thread.
 */
#pragma once

#include "libclient/key_use.h"

/* Returns a reference to a version (0: none is selected) of the key that the object or series `id`
 * belongs to. It borrows `id`. */
Kmw__Key key_reference(ProtobufCBinaryData id, uint32_t version);

/* Describes `key`. The reply's `key_show` has `key` and at least one version. */
enum km_err key_request_show(struct login *login, Kmw__Key key, Kmw__Reply **ret,
                             struct km_error *error);

/* Likewise for any `body`. If `is_confirmed`, the server first catches up with the leader. Use that
 * before refusing a version. */
enum km_err key_request_show_as(struct login *login, Kmw__KeyShow body, bool is_confirmed,
                                Kmw__Reply **ret, struct km_error *error);

/* Returns a request whose versions signer_try_open can open without a further one. It borrows
 * `key`, which is NULL in a search. */
Kmw__KeyShow key_show_for_signing(Kmw__Key *key);

/* True if `show`, which may be NULL, has `key` and at least one version. */
bool key_show_is_complete(const Kmw__KeyShowReply *show);

/* Returns version `number` (borrowed), or NULL if it does not exist or is destroyed. */
const Kmw__KeyInfo *key_find_version(const Kmw__KeyShowReply *show, uint32_t number);

/* Reads the attributes of `key` that are not secret. The reply's `objects` has one object. */
enum km_err key_request_get(struct login *login, Kmw__Key key, Kmw__Reply **ret,
                            struct km_error *error);

/* Lets the cluster use a key. `needs_hsm` is as in kmw.Request. The reply has `use`. */
enum km_err key_request_use(struct login *login, Kmw__CryptoRequest *body, bool needs_hsm,
                            Kmw__Reply **ret, struct km_error *error);

/* Destroys `key` or, with `cancels`, undoes that during the waiting period. Sets `*ret_erase_ms` to
 * the last time at which something will be erased (UTC), or to 0. */
enum km_err key_request_destroy(struct login *login, Kmw__Key key, bool cancels,
                                uint64_t *ret_erase_ms, struct km_error *error);

/* Lets the cluster decrypt `data` with AES-GCM and `iv`, or encrypt it if `iv` is NULL. The reply
 * has `use`. */
enum km_err key_request_gcm(struct login *login, struct wrapping_key *wrapping,
                            const ProtobufCBinaryData *iv, ProtobufCBinaryData data,
                            Kmw__Reply **ret, struct km_error *error);

/* Lets the cluster encrypt a data key of DATA_KEY_LEN bytes. The server or its HSM chooses the IV.
 */
enum km_err key_request_wrap(struct login *login, struct wrapping_key *wrapping,
                             const struct km_secret *data_key, struct wrapped_key *ret,
                             struct km_error *error);

/* Lets the cluster decrypt `wrapped` into `data_key`, which has DATA_KEY_LEN bytes. If `wrapped` is
 * malformed, fails with CKR_ENCRYPTED_DATA_INVALID in error->rv. */
enum km_err key_request_unwrap(struct login *login, const struct wrapping_key *wrapping,
                               const struct wrapped_key *wrapped, struct km_secret *data_key,
                               struct km_error *error);
