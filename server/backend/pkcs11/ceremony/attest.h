/* SPDX-License-Identifier: Apache-2.0
 *
 * Key attestation: the word of an HSM's maker that a key is inside one of its HSMs. One thread.
 */
#ifndef KM_BACKEND_PKCS11_CEREMONY_ATTEST_H
#define KM_BACKEND_PKCS11_CEREMONY_ATTEST_H

#include "server/backend/pkcs11/ceremony/ceremony.h"
#include "server/backend/pkcs11/ipc/hsm.pb-c.h"

/* Checks that one certificate of the attestation is for `key` and has a path to one of its trust
 * anchors (RFC 5280 6). `message` (KM_HSM_MESSAGE_MAX bytes) gets the name of that certificate's
 * issuer, or what is wrong. Errors: KM_ERR_CORRUPT (no certificates), KM_ERR_DENIED, KM_ERR_NOMEM.
 */
enum km_err km_attestation_check(const struct km_hsm_attestation *attestation,
                                 const Kmh__TransportKey *key, struct km_error *error) KM_CHECKED;

#endif
