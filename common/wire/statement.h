/* SPDX-License-Identifier: Apache-2.0
 *
 * Statements that are signed with the key of a TLS certificate, and that anyone with the CA
 * certificate can verify later. A signature covers a purpose string, a NUL and the data, so one
 * kind of statement cannot pass for another. No state; any thread.
 */
#pragma once

#include "common/wire/channel.h"

#include <protobuf-c/protobuf-c.h>

#define KM_STATEMENT_CERTIFICATES_MAX 8

struct km_statement {
    const char *purpose;
    ProtobufCBinaryData data;
    ProtobufCBinaryData signature;
    size_t n_certificates;

    /* DER: the signer's, then any intermediates. */
    ProtobufCBinaryData certificates[KM_STATEMENT_CERTIFICATES_MAX];
};

/* Sets the signature and the certificates of a statement that has only a purpose and data. Call
 * km_statement_fini afterwards, also after a failure. Errors: KM_ERR_CRYPTO. */
enum km_err km_statement_sign(struct km_statement *statement, const struct km_tls *tls) KM_CHECKED;

/* As km_statement_sign, with `key` and without certificates. */
enum km_err km_statement_sign_with(struct km_statement *statement, EVP_PKEY *key) KM_CHECKED;

/* True if the key of `signer` made the signature. The statement's certificates are ignored. */
bool km_statement_is_signed_by(const struct km_statement *statement, X509 *signer);

/* Frees the signature and the certificates, which must come from malloc. */
void km_statement_fini(struct km_statement *statement);

/* Verifies the certificates against `trusted`, with the additional X509_V_FLAG_ `flags`, and then
 * the signature. The caller must check the role and cluster in `*ret_signer`, which is also set
 * with KM_ERR_DENIED. Errors: KM_ERR_CORRUPT (a part is missing or unreadable), KM_ERR_IDENTITY
 * (the signer is not trusted), KM_ERR_DENIED (the signature is wrong). */
enum km_err km_statement_verify(const struct km_statement *statement, X509_STORE *trusted,
                                unsigned long flags, struct km_identity *ret_signer) KM_CHECKED;

/* Verifies a plain Ed25519 signature (RFC 8032). Errors: KM_ERR_DENIED, KM_ERR_CRYPTO. */
enum km_err km_ed25519_verify(const uint8_t public_key[32], const uint8_t *data, size_t len,
                              const uint8_t signature[64]) KM_CHECKED;
