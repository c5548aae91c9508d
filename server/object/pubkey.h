/* SPDX-License-Identifier: Apache-2.0
 *
 * Public keys between heads and OpenSSL: what attributes follow from a key, which key a metadata
 * describes. Nothing secret here. No state; any thread.
 */
#ifndef KM_OBJECT_PUBKEY_H
#define KM_OBJECT_PUBKEY_H

#include "common/crypto/pubkey.h"
#include "common/pkcs11/param_set.h"
#include "server/object/object.pb-c.h"

/* The curve or parameter set that the metadata names, or NULL. */
const struct km_param_set *km_metadata_param_set(const Kml__Metadata *metadata);

/* The public key that the metadata of a public (or private) key describes, checked to be valid. The
 * caller frees. Errors: km_pubkey_build's, CKR_KEY_TYPE_INCONSISTENT. */
CK_RV km_pubkey_load(const Kml__Metadata *metadata, EVP_PKEY **ret);
/* Writes what follows from the public part of `pkey` into the metadata: CKA_MODULUS,
 * CKA_PUBLIC_EXPONENT, CKA_MODULUS_BITS (public keys), CKA_EC_PARAMS (if it is not there: another
 * name for the same curve stays), CKA_EC_POINT (a DER OCTET STRING for each kind of curve: so it is
 * for CKK_EC, and programs that know the bare form of the others take both), CKA_PARAMETER_SET,
 * public CKA_VALUE and CKA_PUBLIC_KEY_INFO. Values that are there and disagree are an error:
 * CKR_TEMPLATE_INCONSISTENT, CKR_HOST_MEMORY. */
CK_RV km_pubkey_describe(const EVP_PKEY *pkey, Kml__Metadata *metadata);
/* For a public key that a program created: load, then describe. */
CK_RV km_pubkey_complete(Kml__Metadata *metadata);

#endif
