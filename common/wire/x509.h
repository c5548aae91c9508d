/* SPDX-License-Identifier: Apache-2.0
 *
 * Decodes certificates and keys from outside in bounded time (docs/internals/input.md). Each `der`
 * is borrowed, and must hold exactly one item. `error` may be NULL.
 */
#pragma once

#include "common/wire/channel.h"
#include "common/wire/message.h"

#include <openssl/x509.h>

/* The extension with a workload's encrypted JWT. The OID is a random UUID below the arc that
 * Microsoft offers for those. Some parsers refuse the single large number of the arc 2.25. */
#define KM_X509_JWT_OID "1.2.840.113556.1.8000.2554.570.7504.53401.17790.40468.2513388.2193082"

enum km_x509_use {
    KM_X509_STORED,   /* an application's object, which may have any type of key */
    KM_X509_IDENTITY, /* it authenticates someone, or is the certificate of their CA */
};

/* True if the `n` certificates are cheap to decode and to verify, as KM_X509_IDENTITY. */
bool km_x509_check_chain(const ProtobufCBinaryData *der, size_t n, struct km_error *error);

/* Returns the `n` certificates, unverified, or NULL if km_x509_check_chain or decoding fails. The
 * caller frees the stack and its elements. */
STACK_OF(X509) *
    km_x509_decode_chain(const ProtobufCBinaryData *der, size_t n, struct km_error *error);

/* Returns a certificate, which the caller frees, or NULL if it is malformed or costly. */
X509 *km_x509_decode(ProtobufCBinaryData der, enum km_x509_use use);

/* Returns the SubjectPublicKeyInfo of a certificate without decoding the key, or no bytes if the
 * certificate is malformed. The caller frees the bytes. */
ProtobufCBinaryData km_x509_copy_key_info(ProtobufCBinaryData der);

/* Returns the key in a SubjectPublicKeyInfo, which the caller frees, or NULL if it is malformed or
 * costly. */
EVP_PKEY *km_x509_decode_public_key(ProtobufCBinaryData der);

/* Returns the NID of the curve whose field, coefficients, generator and order are those in the
 * explicit ECParameters `der` (SEC 1 C.2). NID_undef: there is none, or `der` is malformed, costly
 * or not explicit. */
int km_x509_identify_curve(ProtobufCBinaryData der);

/* Returns the key in `info`, which the caller frees, or NULL if it is malformed or costly to
 * decode. The caller must still bound the numbers of an RSA key before it computes with them. */
EVP_PKEY *km_x509_decode_private_key(const PKCS8_PRIV_KEY_INFO *info);
