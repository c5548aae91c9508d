/* SPDX-License-Identifier: Apache-2.0
 *
 * Ceremony files (requests and grants), signed with a server's TLS key, and their attestation.
 */
#pragma once

#include "common/wire/channel.h"
#include "server/backend/pkcs11/ceremony/ceremony_private.h"
#include "server/backend/process/hsm.pb-c.h"

/* Loads this server's certificate, key and CA. Release `*ret` with km_tls_unref. Errors: those
 * of km_tls_new, KM_ERR_CONF (not a server certificate). */
enum km_err km_signed_load_credentials(const struct km_hsm_conf *conf,
                                       const struct km_hsm_credentials *credentials,
                                       struct km_tls **ret, struct km_error *error) KM_CHECKED;

/* Packs `body` and signs it for `purpose`. The caller frees ret->data. Errors: KM_ERR_NOMEM,
 * KM_ERR_CRYPTO. */
enum km_err km_signed_make(struct km_tls *self, const char *purpose, const ProtobufCMessage *body,
                           ProtobufCBinaryData *ret, struct km_error *error) KM_CHECKED;

/* Verifies that a server of this cluster signed the file for `purpose`, and returns the signer
 * and the body. The caller frees ret_body->data. Errors: KM_ERR_CORRUPT, KM_ERR_DENIED. */
enum km_err km_signed_read(struct km_tls *self, const char *purpose,
                           const ProtobufCBinaryData *data, struct km_identity *ret_signer,
                           ProtobufCBinaryData *ret_body, struct km_error *error) KM_CHECKED;

/* Writes the fingerprint that the operator compares: 128 bits of the key's SHA-256, in groups of
 * five digits. */
void km_signed_fingerprint(const ProtobufCBinaryData *key, char ret[KM_HSM_FINGERPRINT_LEN]);

/* --- attestation: a statement by a vendor that a key resides in one of its HSMs (attest.c) --- */

/* Checks that a certificate in the attestation is for `key` and has a path to one of the trust
 * anchors (RFC 5280 6). Writes the name of that certificate's issuer to `ret_issuer`. Errors:
 * KM_ERR_CORRUPT (no certificates), KM_ERR_DENIED, KM_ERR_NOMEM. */
enum km_err km_attestation_check(const struct km_hsm_attestation *attestation,
                                 const Kmh__TransportKey *key, char ret_issuer[KM_HSM_ISSUER_SIZE],
                                 struct km_error *error) KM_CHECKED;
