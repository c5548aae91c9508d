/* SPDX-License-Identifier: Apache-2.0
 *
 * The cluster's own certificate issuer, for invitations and enrolled clients. Its Ed25519 key is
 * derived from the root of the back end's MAC keys, so all servers have it, and it outlives master
 * key rotations and restores. A signature admits a connection and vouches for the serial number and
 * the dates; the store decides whether the key may be used (store_identity.h).
 *
 * The store does not list workloads, so their certificates must end with the master key. Each
 * generation of it has its own issuing key for them. Any thread.
 */
#ifndef KM_AUTH_ENROLLMENT_H
#define KM_AUTH_ENROLLMENT_H

#include "common/util/identity.h"
#include "server/backend/backend.h"

/* Issues a certificate of `identity` that expires in `days`, or a workload's at its not_after.
 * `public_key` is a SubjectPublicKeyInfo in DER. The caller frees `*ret` with X509_free. Errors:
 * KM_ERR_ARG unless the identity is a client and the key is a valid, uncompressed point on P-256;
 * KM_ERR_CLOSED, KM_ERR_CRYPTO. */
enum km_err km_enrollment_certify(struct km_backend *backend, const struct km_identity *identity,
                                  ProtobufCBinaryData public_key, unsigned days, X509 **ret,
                                  struct km_error *error) KM_CHECKED;

/* Checks that `cert`, which contains `claimed`, has the issuer's signature. Errors:
 * KM_ERR_IDENTITY, KM_ERR_CLOSED (the back end is unavailable). */
enum km_err km_enrollment_verify(struct km_backend *backend, X509 *cert,
                                 const struct km_identity *claimed) KM_CHECKED;

#endif
