/* SPDX-License-Identifier: Apache-2.0
 *
 * Converts public keys between object metadata and OpenSSL. Nothing here is secret. `error` may be
 * NULL. No state; any thread.
 */
#pragma once

#include "common/crypto/pubkey.h"
#include "common/pkcs11/param_set.h"
#include "common/object/object.pb-c.h"

/* Returns the key's curve or parameter set, or NULL if it has none or an unsupported one. */
const struct km_param_set *km_metadata_param_set(const Kml__Metadata *metadata);

/* Builds and validates the public key that the metadata of a public or private key describes. The
 * caller frees `*ret`. Errors: those of km_pubkey_build, CKR_KEY_TYPE_INCONSISTENT. */
CK_RV km_pubkey_load(const Kml__Metadata *metadata, EVP_PKEY **ret, struct km_error *error);

/* Adds the attributes that follow from the public part of `pkey`: CKA_PUBLIC_KEY_INFO and, as
 * applicable, CKA_MODULUS, CKA_PUBLIC_EXPONENT, CKA_MODULUS_BITS, CKA_EC_PARAMS, CKA_EC_POINT,
 * CKA_PARAMETER_SET and the public CKA_VALUE. An existing CKA_EC_PARAMS that names the same curve
 * is kept. CKA_EC_POINT is a DER OCTET STRING for every kind of curve: CKK_EC requires that, and
 * applications accept it for the others.
 *
 * Errors: CKR_TEMPLATE_INCONSISTENT (an existing attribute disagrees), CKR_CURVE_NOT_SUPPORTED,
 * CKR_HOST_MEMORY, CKR_FUNCTION_FAILED. */
CK_RV km_pubkey_describe(const EVP_PKEY *pkey, Kml__Metadata *metadata, struct km_error *error);

/* Calls km_pubkey_load and km_pubkey_describe, for a public key that an application created. */
CK_RV km_pubkey_complete(Kml__Metadata *metadata, struct km_error *error);
