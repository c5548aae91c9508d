/* SPDX-License-Identifier: Apache-2.0
 *
 * The keys of removed servers. Each process has one set of them, which only grows and which
 * forked children inherit. No channel is opened to a server whose key is in the set. Lock-free;
 * any thread.
 *
 * Clients learn of revocations from notices that an operator has signed. They do not trust a
 * server's own claim, because a removed server could then revoke the remaining ones.
 */
#pragma once

#include "common/wire/channel.h"

#include <protobuf-c/protobuf-c.h>

/* Revokes `tls_keys` (KM_TLS_KEY_LEN bytes each) for certificates of the server `name`.
 * Errors: KM_ERR_NOMEM. */
enum km_err km_revoke(const char *name, ProtobufCBinaryData tls_keys) KM_CHECKED;

/* True if `tls_key` is revoked for the server `name`. */
bool km_is_revoked(const char *name, const uint8_t tls_key[KM_TLS_KEY_LEN]);

/* Makes a notice (a packed kmw.Revocation) signed with the certificate in `tls`. The caller frees
 * `ret->data`. Errors: KM_ERR_CRYPTO. */
enum km_err km_revocation_sign(const struct km_tls *tls, const char *name,
                               ProtobufCBinaryData tls_keys, ProtobufCBinaryData *ret) KM_CHECKED;

/* Revokes the keys in `notice` if it was signed by an operator of the cluster and CA in `tls`. The
 * notice outlives the operator's certificate. Errors: KM_ERR_PROTO, KM_ERR_IDENTITY, KM_ERR_NOMEM.
 */
enum km_err km_revocation_accept(const struct km_tls *tls, ProtobufCBinaryData notice) KM_CHECKED;

/* Checks `notice` like km_revocation_accept, but revokes nothing. Errors: KM_ERR_PROTO,
 * KM_ERR_IDENTITY. */
enum km_err km_revocation_verify(const struct km_tls *tls, ProtobufCBinaryData notice) KM_CHECKED;

#define KM_ENDORSEMENT_NONCE_LEN 16
#define KM_DISTANT_MS 10 /* the round trip from which a client accepts endorsements */

/* What a server endorses: after the client had chosen `nonce`, the server had a lease in `history`,
 * and exactly these notices. */
struct km_endorsed {
    const uint8_t *nonce; /* KM_ENDORSEMENT_NONCE_LEN bytes */
    uint64_t history;     /* as in kmw.Reply */
    const ProtobufCBinaryData *notices;
    size_t n_notices;
};

/* Returns a packed kmw.Endorsement signed with the certificate in `tls`, or no bytes after a
 * failure. The caller frees the data. */
ProtobufCBinaryData km_endorsement_sign(const struct km_tls *tls,
                                        const struct km_endorsed *endorsed);

/* True if `packed` is an endorsement of `endorsed` by a server of the cluster and CA in `tls`,
 * whose certificate is valid and not revoked. `*ret_signer` is then that server. */
bool km_endorsement_verify(const struct km_tls *tls, const struct km_endorsed *endorsed,
                           ProtobufCBinaryData packed, struct km_identity *ret_signer);
