/* SPDX-License-Identifier: Apache-2.0
 *
 * PKCS#11 return values: their names, and the mapping from internal errors. Any thread.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/util/error.h"

/* Returns the CK_RV for `err`, for use when the operation has no more specific one. */
CK_RV km_err_rv(enum km_err err);

#define KM_RV_NUMBER_SIZE sizeof("0x0123456789abcdef")

/* Returns the standard's name of `rv`, or else `buffer` with its number. */
const char *km_rv_name(CK_RV rv, char buffer[KM_RV_NUMBER_SIZE]);

/* The result is valid until the end of the enclosing block. */
#define KM_RV_NAME(rv) km_rv_name(rv, (char[KM_RV_NUMBER_SIZE]){""})
