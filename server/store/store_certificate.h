/* SPDX-License-Identifier: Apache-2.0
 *
 * The private key, and so the version, that a certificate object belongs to. This follows from
 * their attributes and is not stored, so it does not matter which program has created them, or in
 * which order. Any thread.
 */
#pragma once

#include "common/util/expiry.h"
#include "server/store/store.h"

/* Returns a reference to the private key in `token` that the certificate with the packed `metadata`
 * belongs to, or NULL. That key has the certificate's public key, and its CKA_ID or else its label.
 * A copy that has both comes first. The certificate of an issuer names the key instead; see
 * KM_ISSUER_ID_PREFIX. */
const struct km_object *km_store_certificate_key(struct km_store *store,
                                                 const uint8_t token[KM_ID_LEN],
                                                 ProtobufCBinaryData metadata);

/* The reverse: returns a reference to a certificate of `key` itself, or NULL if it has none or is
 * not a private key. */
const struct km_object *km_store_key_certificate(struct km_store *store,
                                                 const struct km_object *key);

/* Returns the CKA_VALUE of `certificate`, which owns the bytes. */
ProtobufCBinaryData km_store_certificate_value(const struct km_object *certificate);

/* Receives a certificate and its key, both borrowed. */
typedef void km_certificate_fn(void *arg, const struct km_object *certificate,
                               const struct km_object *key);

/* Calls `visit`, without holding a lock, for each certificate in `token` that belongs to a key.
 * Returns the number of all its certificates. */
size_t km_store_each_certificate(struct km_store *store, const uint8_t token[KM_ID_LEN],
                                 km_certificate_fn *visit, void *arg);

/* The expiry of the certificates, with their issuers, of current and active key versions. */
struct km_certificate_expiry {
    long long first_end_s;       /* Unix time; 0: there are none */
    size_t n_near;               /* those for which km_expiry_is_near */
    long long near_end_s;        /* the first expiry among those */
    uint8_t near_key[KM_ID_LEN]; /* the key that it concerns */
    size_t n_examined;           /* tokens and certificates */
};

/* Decides whether a certificate counts for its key. All arguments are borrowed. */
typedef bool km_certificate_filter_fn(const void *arg, const struct km_token *token,
                                      const struct km_object *certificate,
                                      const struct km_object *key);

/* Examines the certificates of all tokens that `filter` accepts. Finds none if memory runs out. */
struct km_certificate_expiry km_store_certificate_expiry(struct km_store *store, long long now_s,
                                                         km_certificate_filter_fn *filter,
                                                         const void *arg);
