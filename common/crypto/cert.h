/* SPDX-License-Identifier: Apache-2.0
 *
 * Validates the attributes of a certificate object and computes those that follow from the
 * certificate (PKCS#11 v3.2 4.6). The server uses it for token objects, and the module for session
 * objects. No state; any thread.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/util/error.h"

#include <openssl/types.h>
#include <protobuf-c/protobuf-c.h>

#include <stddef.h>
#include <stdint.h>

#define KM_CHECK_VALUE_LEN 3

/* The attributes of a certificate object. A pointer is NULL if the attribute is absent. */
struct km_cert {
    CK_CERTIFICATE_TYPE type;
    CK_ULONG category;
    const ProtobufCBinaryData *value;
    const ProtobufCBinaryData *url;
    const ProtobufCBinaryData *hash_of_subject;
    const ProtobufCBinaryData *hash_of_issuer;
    const ProtobufCBinaryData *check_value;
    const ProtobufCBinaryData *public_key_info;
};

/* The attributes that follow from the certificate. */
struct km_cert_derived {
    uint8_t check_value[KM_CHECK_VALUE_LEN];
    size_t check_value_len;   /* 0 if none was requested or CKA_VALUE is empty */
    uint8_t *public_key_info; /* the caller frees it; NULL: keep the given attribute */
    size_t public_key_info_len;
};

/* Validates `cert` and fills `ret`. `libctx` may be NULL for the default. `error`, which may be
 * NULL, names the attribute at fault. Errors: CKR_ATTRIBUTE_VALUE_INVALID, CKR_TEMPLATE_INCOMPLETE,
 * CKR_TEMPLATE_INCONSISTENT, CKR_HOST_MEMORY. */
CK_RV km_cert_check(OSSL_LIB_CTX *libctx, const struct km_cert *cert, struct km_cert_derived *ret,
                    struct km_error *error);

/* The issuers in a key version's chain have no label. Their CKA_ID is this text, followed by the
 * object id of the private key. */
#define KM_ISSUER_ID_PREFIX "issuer:"
#define KM_ISSUER_ID_PREFIX_LEN (sizeof(KM_ISSUER_ID_PREFIX) - 1)
#define KM_ISSUER_ID_LEN (KM_ISSUER_ID_PREFIX_LEN + 16)

/* Returns the object id within such a CKA_ID, or NULL for any other. */
const uint8_t *km_cert_issuer_key(ProtobufCBinaryData cka_id);
