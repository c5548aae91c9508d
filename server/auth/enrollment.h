/* SPDX-License-Identifier: Apache-2.0
 *
 * The cluster's own certificate issuer, for invitations and enrolled clients. Its Ed25519 key is
 * derived from the root of the back end's MAC keys, so all servers have it, and it outlives master
 * key rotations and restores. A former server has it too, so a certificate also needs either the
 * log's word for its key and its end, or a stamp: a MAC under the current master key, in its serial
 * number. The store decides whether the key may be used (store_identity.h).
 *
 * The store does not list workloads. A workload's certificate contains its JWT instead, which each
 * handshake verifies again. The JWT is encrypted, because a certificate is public. That key and the
 * issuing key of workloads change with each generation of the master key. Any thread.
 */
#pragma once

#include "common/policy/workload.h"
#include "common/util/identity.h"
#include "server/backend/backend.h"

/* Issues a certificate of `identity` that expires in `days`.
 * `public_key` is a SubjectPublicKeyInfo in DER. The caller frees `*ret` with X509_free. Errors:
 * KM_ERR_ARG for a server, or unless the key is a valid, uncompressed point on P-256;
 * KM_ERR_CLOSED, KM_ERR_CRYPTO. */
enum km_err km_enrollment_certify(struct km_backend *backend, const struct km_identity *identity,
                                  ProtobufCBinaryData public_key, unsigned days, X509 **ret,
                                  struct km_error *error) KM_CHECKED;

#define KM_KEY_PASSPHRASE_LEN 32

/* Derives what encrypts the key in an operator's or auditor's invitation, whose own key has the
 * fingerprint `invitation`. It changes with the master key. Errors: KM_ERR_CLOSED. */
enum km_err km_enrollment_key_passphrase(struct km_backend *backend,
                                         const uint8_t invitation[KM_TLS_KEY_LEN],
                                         uint8_t ret[KM_KEY_PASSPHRASE_LEN]) KM_CHECKED;

/* Turns `cert`, which km_enrollment_certify has issued for the workload `identity`, into its
 * certificate: adds its origin, its exact not_after and `jwt` (at most KM_JWT_MAX bytes), and signs
 * it again. Errors: KM_ERR_CLOSED. */
enum km_err km_enrollment_add_jwt(struct km_backend *backend, X509 *cert,
                                  const struct km_identity *identity,
                                  ProtobufCBinaryData jwt) KM_CHECKED;

/* Decrypts the JWT in `cert`, which has passed km_enrollment_verify, into `ret`, which the caller
 * wipes. Errors: KM_ERR_IDENTITY (there is none), KM_ERR_CLOSED. */
enum km_err km_enrollment_read_jwt(struct km_backend *backend, const X509 *cert,
                                   const struct km_identity *claimed, uint8_t ret[KM_JWT_MAX],
                                   size_t *ret_len) KM_CHECKED;

/* Checks that `cert`, which contains `claimed`, has the issuer's signature. Errors:
 * KM_ERR_IDENTITY, KM_ERR_CLOSED (the back end is unavailable). */
enum km_err km_enrollment_verify(struct km_backend *backend, X509 *cert,
                                 const struct km_identity *claimed) KM_CHECKED;

/* Checks that `cert`, which is not a workload's, was issued under the current master key. Errors:
 * as km_enrollment_verify. */
enum km_err km_enrollment_check_stamp(struct km_backend *backend, X509 *cert) KM_CHECKED;
