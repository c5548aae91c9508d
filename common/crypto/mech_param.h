/* SPDX-License-Identifier: Apache-2.0
 *
 * Validation of mechanism parameters in wire form. The server runs these checks on every request
 * before a back end sees it; back ends check only what depends on the key.
 *
 * Results depend on the arguments alone; any thread. On failure `error`, which may be NULL, names
 * the mechanism and the field or limit.
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"

#define KM_AAD_MAX (1024u * 1024)             /* bytes of associated data */
#define KM_DERIVED_MAX 8192                   /* bytes that one call derives, over all its keys */
#define KM_PBKDF2_WORK_MAX 3000000u           /* iterations times output blocks */
#define KM_SP800_WORK_MAX (16u * 1024 * 1024) /* input bytes times output blocks */
#define KM_SLOW_CIPHER_MAX (1024u * 1024)     /* plaintext bytes per request: CFB8, AES key wrap */
#define KM_GENERATED_IV_MIN 12                /* bytes, with `generate_iv` (SP 800-38D 8.2.2) */
#define KM_GENERATED_IV_MAX 13

/* Checks that `param` has only the fields that `mech` defines for `function` (one of CKF_SIGN,
 * CKF_WRAP, CKF_DERIVE, ...) and that each is in range (PKCS#11 v3.2 chapter 6).
 * Errors: CKR_MECHANISM_INVALID (`mech` lacks the function), CKR_MECHANISM_PARAM_INVALID. */
CK_RV km_mech_check_param(const struct km_mech *mech, CK_FLAGS function,
                          const Kmw__Mechanism *param, struct km_error *error);

/* Checks the fields of `use` other than its key, mechanism and PIN. Errors: CKR_ARGUMENTS_BAD (a
 * field that the operation or mechanism does not define), CKR_SIGNATURE_LEN_RANGE,
 * CKR_DATA_LEN_RANGE, CKR_ENCRYPTED_DATA_LEN_RANGE. */
CK_RV km_mech_check_use(const struct km_mech *mech, const Kmw__CryptoRequest *use,
                        struct km_error *error);

/* Bounds the CPU work of generating or deriving `output_len` bytes, the total of all requested
 * keys (0: not specified). `param` must have passed km_mech_check_param.
 * Errors: CKR_KEY_SIZE_RANGE, CKR_MECHANISM_PARAM_INVALID. */
CK_RV km_mech_check_work(const struct km_mech *mech, const Kmw__Mechanism *param, size_t output_len,
                         struct km_error *error);

/* The function (CKF_SIGN, ...) that `operation` performs, or 0 for an unknown operation. */
CK_FLAGS km_mech_use_function(Kmw__CryptoRequest__Operation operation);
