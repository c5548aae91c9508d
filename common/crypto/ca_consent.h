/* SPDX-License-Identifier: Apache-2.0
 *
 * Statements that the offline CA signs itself, to consent to an invitation. Unlike a certificate,
 * they give no key any rights. `ca_path` is a PEM file of trusted CAs. Any thread.
 */
#pragma once

#include "common/crypto/issuer.h"
#include "common/wire/statement.h"

/* True if `ca_path` has a CA with the key of `cert`. */
bool km_ca_is_listed(const char *ca_path, const X509 *cert);

/* True if a CA in `ca_path` has signed `statement`. */
bool km_ca_has_signed(const char *ca_path, const struct km_statement *statement);

/* Signs the consent to the invitation of the person `uri`, whose key is the DER `public_key`. The
 * caller frees ret->data, also after a failure. Errors: KM_ERR_CRYPTO. */
enum km_err km_ca_consent_sign(const struct km_issuer *ca, const char *uri,
                               ProtobufCBinaryData public_key, ProtobufCBinaryData *ret,
                               struct km_error *error) KM_CHECKED;

/* True if `signature` is that consent, by a CA in `ca_path`. */
bool km_ca_consent_verify(const char *ca_path, const char *uri, ProtobufCBinaryData public_key,
                          ProtobufCBinaryData signature);
