/* SPDX-License-Identifier: Apache-2.0
 *
 * The offline CA's consent to a person's invitation: its signature of the identity and of the
 * invitation's public key. Unlike a certificate, it gives that key no rights. Any thread.
 */
#pragma once

#include "common/crypto/issuer.h"

#include <protobuf-c/protobuf-c.h>

/* Signs the consent to the invitation of `uri` with the DER `public_key`. Free ret->data with
 * OPENSSL_free, also after a failure. Errors: KM_ERR_CRYPTO. */
enum km_err km_ca_consent_sign(const struct km_issuer *ca, const char *uri,
                               ProtobufCBinaryData public_key, ProtobufCBinaryData *ret,
                               struct km_error *error) KM_CHECKED;

/* True if `signature` is that consent, by a CA in the readable PEM file `ca_path`. */
bool km_ca_consent_verify(const char *ca_path, const char *uri, ProtobufCBinaryData public_key,
                          ProtobufCBinaryData signature);
