/* SPDX-License-Identifier: Apache-2.0
 *
 * Validates the application's CK_MECHANISM and converts it to the wire form. Any thread.
 */
#ifndef KM_MODULE_CORE_MECHANISM_H
#define KM_MODULE_CORE_MECHANISM_H

#include "module/core/operation.h"

/* Finds the table row of `mechanism`, which must support `function`, such as CKF_SIGN. Errors:
 * CKR_ARGUMENTS_BAD, CKR_MECHANISM_INVALID. */
CK_RV km_mechanism_find(const CK_MECHANISM *mechanism, CK_FLAGS function,
                        const struct km_mech **ret);

/* Returns `rv`, the result of reading a parameter of `mech`, and logs it if it is a refusal. */
CK_RV km_mechanism_explain(const struct km_mech *mech, CK_RV rv);

/* Converts `mechanism`, whose table row is `mech`. The caller frees `*ret` with
 * kmw__mechanism__free_unpacked. Errors: CKR_MECHANISM_PARAM_INVALID, CKR_HOST_MEMORY. */
CK_RV km_mechanism_read(const struct km_mech *mech, const CK_MECHANISM *mechanism,
                        Kmw__Mechanism **ret);

/* Stores a malloc'ed copy of `data` in `to`, which must be empty. False if out of memory. */
bool km_param_bytes(ProtobufCBinaryData *to, const void *data, size_t len);

/* Validates the parameter structure at `p` and copies its content into `param`. Errors:
 * CKR_MECHANISM_PARAM_INVALID, CKR_HOST_MEMORY. */
typedef CK_RV km_param_reader(const struct km_mech *mech, const void *p, Kmw__Mechanism *param);

/* The readers in mechanism_derive.c, for the table in mechanism.c. */
km_param_reader km_read_oaep;
km_param_reader km_read_ecdh;
km_param_reader km_read_hkdf;
km_param_reader km_read_sp800;
km_param_reader km_read_sp800_feedback;
km_param_reader km_read_pbkdf2;
km_param_reader km_read_string;
km_param_reader km_read_cbc_data;
km_param_reader km_read_bit;
km_param_reader km_read_rsa_aes;

#endif
