/* SPDX-License-Identifier: Apache-2.0
 *
 * Key derivation functions, and the byte form of keys that wrapping mechanisms encrypt. Secret
 * values are always in struct km_secret, except for OpenSSL's intermediate values on its own heap.
 * No state; any thread.
 */
#pragma once

#include "common/crypto/mech_param.h"
#include "common/crypto/pubkey.h"
#include "server/backend/builtin/crypto.h"

/* Derives the concatenated values of `n` keys into `ret`, which the caller frees. `lens` holds
 * their lengths; 0 selects the mechanism's default. Only SP 800-108 derives more than one key.
 * `other` is the second key (CKM_CONCATENATE_BASE_AND_KEY), the salt key (HKDF) or NULL.
 *
 * Errors: CKR_KEY_TYPE_INCONSISTENT, CKR_KEY_SIZE_RANGE, CKR_MECHANISM_PARAM_INVALID,
 * CKR_TEMPLATE_INCOMPLETE (the mechanism has no default length), CKR_DEVICE_MEMORY,
 * CKR_FUNCTION_FAILED. */
CK_RV km_derive(const struct km_algorithms *crypto, const struct km_loaded_key *base,
                const struct km_loaded_key *other, const struct km_mech *mech,
                const Kmw__Mechanism *param, const size_t *lens, size_t n, struct km_secret *ret);

/* Decodes the peer's public value for ECDH on an EC or Montgomery curve, and writes its
 * `param_set->public_len` bytes, uncompressed. It may be compressed, and may be in a DER OCTET
 * STRING (PKCS#11 v3.2 6.3.8). False if it is malformed or not on the curve. */
bool km_ecdh_peer(const struct km_param_set *param_set, const ProtobufCBinaryData *given,
                  uint8_t ret[KM_POINT_MAX]);

/* Returns the length in bytes of a key that is derived from an ECDH secret of `z_len` bytes, if the
 * template gives none. */
size_t km_ecdh_default_len(const Kmw__Mechanism *param, size_t z_len);

/* Fills `ret`, which the caller has allocated, by applying the parameter's KDF to the ECDH secret
 * `z`. CKD_NULL takes the last bytes of `z`. Errors: CKR_KEY_SIZE_RANGE, CKR_FUNCTION_FAILED. */
CK_RV km_ecdh_finish(const struct km_secret *z, const Kmw__Mechanism *param, struct km_secret *ret);

/* Each KDF fills `ret`, which the caller has allocated, or fails with CKR_FUNCTION_FAILED. */

/* ANSI X9.63, or the one-step KDF of SP 800-56A 5.8.1.1 (now SP 800-56C 4.1) with the shared data
 * as OtherInfo, as `param` selects (PKCS#11 v3.2 6.3). */
CK_RV km_kdf_ecdh(const Kmw__Mechanism *param, const struct km_secret *z, struct km_secret *ret);

/* HKDF (RFC 5869): extract, expand or both, as `param` selects. */
CK_RV km_kdf_hkdf(const Kmw__Mechanism *param, const struct km_secret *key,
                  const ProtobufCBinaryData *salt, struct km_secret *ret);

/* SP 800-108, for `n` keys with the lengths `lens`. Also fails with CKR_MECHANISM_PARAM_INVALID if
 * `key` does not suit the pseudorandom function, and as km_mech_check_work does. */
CK_RV km_kdf_sp800_108(const struct km_algorithms *crypto, const struct km_mech *mech,
                       const Kmw__Mechanism *param, const struct km_secret *key, const size_t *lens,
                       size_t n, struct km_secret *ret);

/* PBKDF2 (RFC 8018), with the password in `param`. */
CK_RV km_kdf_pbkdf2(const Kmw__Mechanism *param, struct km_secret *ret);

/* Returns the bytes to wrap: the value of a secret key, or a private key in PKCS#8. The caller
 * frees `ret`. Errors: CKR_KEY_NOT_WRAPPABLE, CKR_DEVICE_MEMORY. */
CK_RV km_key_export(const struct km_loaded_key *key, struct km_secret *ret);

/* Checks that the unwrapped `bytes` are a key that matches `metadata`, completes the metadata, and
 * returns the plaintext for the seal. If `is_padded`, padding may follow the key; CKA_VALUE_LEN
 * then gives the length of a secret key. Errors: CKR_WRAPPED_KEY_INVALID,
 * CKR_TEMPLATE_INCONSISTENT, and those of C_CreateObject. */
CK_RV km_key_import_unwrapped(const struct km_algorithms *crypto, Kml__Metadata *metadata,
                              const struct km_secret *bytes, bool is_padded,
                              struct km_secret *ret_secret, struct km_error *error);

/* True if the bytes from `p` to `end` can be the zeros that pad a key to a multiple of 8 bytes.
 * CKM_AES_KEY_WRAP adds those, and SoftHSMv2 does so for its other mechanisms too. */
bool km_is_semiblock_padding(const unsigned char *p, const unsigned char *end);
