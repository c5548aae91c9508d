/* SPDX-License-Identifier: Apache-2.0
 *
 * The mapping from internal errors to PKCS#11 return values. Any thread.
 */
#ifndef KM_COMMON_PKCS11_ERROR_RV_H
#define KM_COMMON_PKCS11_ERROR_RV_H

#include "common/pkcs11/cryptoki.h"
#include "common/util/error.h"

/* Returns the CK_RV for `err`, for use when the operation has no more specific one. */
CK_RV km_err_rv(enum km_err err);

#endif
