/* SPDX-License-Identifier: Apache-2.0
 *
 * The supported elliptic curves and post-quantum parameter sets, one row of param_set.def each.
 * Both are called parameter sets here. An object selects one with CKA_EC_PARAMS or
 * CKA_PARAMETER_SET. Constant; any thread.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"

#include <openssl/types.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Lengths are in bytes, and 0 where they do not apply. */
struct km_param_set {
    CK_KEY_TYPE key_type;
    const char *name; /* OpenSSL's name: of the group for CKK_EC, otherwise of the key type */
    CK_ULONG ckp;     /* the value of CKA_PARAMETER_SET; 0 for a curve */
    unsigned bits;    /* size of a curve's field, otherwise of the public key */
    size_t secret_len;
    size_t public_len;
    size_t signature_len;
    size_t seed_len;
    const uint8_t *oid; /* DER, as in CKA_EC_PARAMS */
    size_t oid_len;
    const uint8_t *alias; /* another accepted value of CKA_EC_PARAMS */
    size_t alias_len;
    const char *curve_names; /* accepted curveName values, separated by spaces */
};

/* Reads attributes from any representation of an object. `get` returns NULL for an absent one. */
struct km_attr_source {
    const ProtobufCBinaryData *(*get)(const void *object, CK_ATTRIBUTE_TYPE type);
    const void *object;
};

/* True for RSA and for the key types in the table. */
bool km_key_type_is_asymmetric(CK_KEY_TYPE key_type);

/* True for the key types whose parameter set is an elliptic curve. */
bool km_key_type_is_curve(CK_KEY_TYPE key_type);

/* Returns the attribute that selects the parameter set: CKA_EC_PARAMS or CKA_PARAMETER_SET. For
 * RSA, returns CK_UNAVAILABLE_INFORMATION. */
CK_ATTRIBUTE_TYPE km_param_set_attr(CK_KEY_TYPE key_type);

/* Returns the attribute that holds the public value: CKA_EC_POINT, CKA_VALUE or CKA_MODULUS. */
CK_ATTRIBUTE_TYPE km_public_attr(CK_KEY_TYPE key_type);

/* Returns the object's parameter set, or NULL. A curve must be given as an OID or a curveName
 * (PKCS#11 v3.2 6.3.3); the module replaces explicit parameters by the OID. */
const struct km_param_set *km_param_set_of_object(CK_KEY_TYPE key_type,
                                                  const struct km_attr_source *from);

/* Returns the parameter set that `value`, the value of km_param_set_attr, selects, or NULL. */
const struct km_param_set *km_param_set_find(CK_KEY_TYPE key_type, const uint8_t *value,
                                             size_t len);

/* Returns the parameter set of an OpenSSL key, or NULL. */
const struct km_param_set *km_param_set_of_pkey(const EVP_PKEY *pkey);

/* Returns the whole table, which has `*ret_n` rows. */
const struct km_param_set *km_param_sets(size_t *ret_n);

/* True if a value of CKA_EC_PARAMS is a DER-encoded OID or curveName. */
bool km_param_set_is_named(const uint8_t *value, size_t len);

/* Checks that km_param_set_find accepts `value`. Errors: CKR_CURVE_NOT_SUPPORTED,
 * CKR_DOMAIN_PARAMS_INVALID (neither an OID nor a curveName; PKCS#11 v3.2 6.3),
 * CKR_PARAMETER_SET_NOT_SUPPORTED, CKR_ATTRIBUTE_VALUE_INVALID (not a CK_ULONG). */
CK_RV km_param_set_check(CK_KEY_TYPE key_type, const uint8_t *value, size_t len,
                         struct km_error *error);

/* Sets `error` (may be NULL) to `rv` and a reason that lists the curves of `key_type`. Returns
 * `rv`. */
CK_RV km_param_set_refuse_curve(struct km_error *error, CK_RV rv, CK_KEY_TYPE key_type);
