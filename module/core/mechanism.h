/* SPDX-License-Identifier: Apache-2.0
 *
 * Validates the application's CK_MECHANISM and converts it to the wire form. Any thread.
 */
#pragma once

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

/* Stores a malloc'ed copy of `data` in `to`, which must be empty. Errors: CKR_HOST_MEMORY. */
CK_RV km_param_bytes(ProtobufCBinaryData *to, const void *data, size_t len);

/* Checks the lengths, in bytes, in a parameter of CCM. Errors: CKR_MECHANISM_PARAM_INVALID. */
CK_RV km_param_check_ccm(CK_ULONG nonce_len, CK_ULONG mac_len, CK_ULONG data_len);
