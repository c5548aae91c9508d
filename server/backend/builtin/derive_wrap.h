/* SPDX-License-Identifier: Apache-2.0
 *
 * Keys from keys, inside the built-in back end: derivation functions, agreed secrets, what a key is
 * as bytes. Values are in km_secret from end to end; OpenSSL's own intermediate values are on its
 * heap. No state; any thread.
 */
#ifndef KM_BACKEND_BUILTIN_DERIVE_WRAP_H
#define KM_BACKEND_BUILTIN_DERIVE_WRAP_H

#include "common/crypto/mech_param.h"
#include "server/backend/builtin/crypto.h"

/* Derives the bytes of `n` keys, one behind the other, which are `lens` long; 0: as many as come by
 * themselves. More than one key is for SP 800-108. `other`: the second key (CONCATENATE), the salt
 * (HKDF), or NULL. Errors: CKR_KEY_TYPE_INCONSISTENT, CKR_KEY_SIZE_RANGE,
 * CKR_MECHANISM_PARAM_INVALID, CKR_TEMPLATE_INCOMPLETE (a length is needed), CKR_DEVICE_MEMORY,
 * CKR_FUNCTION_FAILED. */
CK_RV km_derive(const struct km_loaded_key *base, const struct km_loaded_key *other,
                const struct km_mech *mech, const Kmw__Mechanism *param, const size_t *lens,
                size_t n, struct km_secret *ret);

/* What an agreed secret `z` makes by the parameter's function: fills `ret`; without one (CKD_NULL)
 * from the end of `z`. Errors as above. */
CK_RV km_ecdh_finish(const struct km_secret *z, const Kmw__Mechanism *param, struct km_secret *ret);

/* crypto_kdf.c: all of them fill `ret`, whose length is the caller's wish. Names of hashes are
 * OpenSSL's. Errors as above. */
CK_RV km_kdf_x963(const char *md, const struct km_secret *z, const ProtobufCBinaryData *shared,
                  struct km_secret *ret);
CK_RV km_kdf_hkdf(const Kmw__Mechanism *param, const struct km_secret *key,
                  const ProtobufCBinaryData *salt, struct km_secret *ret);
CK_RV km_kdf_sp800_108(const struct km_mech *mech, const Kmw__Mechanism *param,
                       const struct km_secret *key, const size_t *lens, size_t n,
                       struct km_secret *ret);
CK_RV km_kdf_pbkdf2(const Kmw__Mechanism *param, struct km_secret *ret);

/* What a wrapping mechanism is applied to: the value of a secret key, PKCS#8 of a private one.
 * Errors: CKR_KEY_NOT_WRAPPABLE, CKR_DEVICE_MEMORY. */
CK_RV km_key_export(const struct km_loaded_key *key, struct km_secret *ret);
/* And back: checks that the bytes are a key such as `metadata` says, completes the metadata, and
 * makes what goes into the seal. `is_padded`: the mechanism may have put bytes behind the value,
 * which CKA_VALUE_LEN cuts off. Errors: CKR_WRAPPED_KEY_INVALID, CKR_TEMPLATE_INCONSISTENT and
 * those of C_CreateObject. */
CK_RV km_key_import_unwrapped(const struct km_algorithms *crypto, Kml__Metadata *metadata,
                              const struct km_secret *bytes, bool is_padded,
                              struct km_secret *ret_secret, struct km_error *error);

#endif
