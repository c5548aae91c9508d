/* SPDX-License-Identifier: Apache-2.0
 *
 * Key attestation: a statement by an HSM's vendor that a key resides in one of its HSMs.
 */
#ifndef KM_BACKEND_PKCS11_CEREMONY_ATTEST_H
#define KM_BACKEND_PKCS11_CEREMONY_ATTEST_H

#include "server/backend/pkcs11/ceremony/ceremony_private.h"
#include "server/backend/process/hsm.pb-c.h"

/* Checks that a certificate in the attestation is for `key` and has a path to one of the trust
 * anchors (RFC 5280 6). Writes the name of that certificate's issuer to `ret_issuer`. Errors:
 * KM_ERR_CORRUPT (no certificates), KM_ERR_DENIED, KM_ERR_NOMEM. */
enum km_err km_attestation_check(const struct km_hsm_attestation *attestation,
                                 const Kmh__TransportKey *key, char ret_issuer[KM_HSM_ISSUER_SIZE],
                                 struct km_error *error) KM_CHECKED;

#endif
