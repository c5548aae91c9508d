/* SPDX-License-Identifier: Apache-2.0
 *
 * Names the CK_RV values, and maps enum km_err to them. The switch has no default, so the compiler
 * reports an error code that is missing here. No state; any thread.
 */
#include "common/pkcs11/error_rv.h"

#include "common/util/array.h"

#include <stdio.h>

static const struct {
    CK_RV rv;
    const char *name;
} rv_names[] = {
#define NAME(rv) {rv, #rv},
#include "common/pkcs11/rv.inc"
#undef NAME
};

const char *km_rv_name(CK_RV rv, char buffer[KM_RV_NUMBER_SIZE])
{
    for (size_t i = 0; i < KM_COUNT(rv_names); i++)
        if (rv_names[i].rv == rv)
            return rv_names[i].name;

    snprintf(buffer, KM_RV_NUMBER_SIZE, "0x%lx", rv);
    return buffer;
}

CK_RV km_err_rv(enum km_err err)
{
    switch (err) {
    case KM_OK:
        return CKR_OK;
    case KM_ERR_NOMEM:
        return CKR_HOST_MEMORY;
    case KM_ERR_ARG:
    case KM_ERR_USAGE:
        return CKR_ARGUMENTS_BAD;
    case KM_ERR_CONF:
        return CKR_GENERAL_ERROR;
    case KM_ERR_IO:
    case KM_ERR_NET:
    case KM_ERR_TIMEOUT:
    case KM_ERR_PROTO:
    case KM_ERR_VERSION:
    case KM_ERR_TOO_OLD:
    case KM_ERR_TLS:
    case KM_ERR_IDENTITY:
    case KM_ERR_NOT_LEADER:
    case KM_ERR_NO_LEASE:
    case KM_ERR_UNDECIDED:
    case KM_ERR_CORRUPT:
    case KM_ERR_CLOSED:
    case KM_ERR_QUORUM:
        return CKR_DEVICE_ERROR;
    case KM_ERR_DENIED:
    case KM_ERR_PROHIBITED:
    case KM_ERR_NAME_TAKEN:
    case KM_ERR_PENDING:
        return CKR_ACTION_PROHIBITED;
    case KM_ERR_NO_TOKEN:
        return CKR_TOKEN_NOT_PRESENT;
    case KM_ERR_WRONG_PIN:
        return CKR_PIN_INCORRECT;
    case KM_ERR_NOT_FOUND:
        return CKR_OBJECT_HANDLE_INVALID;
    case KM_ERR_EXISTS:
    case KM_ERR_BUSY:
    case KM_ERR_CRYPTO:
    case KM_ERR_REFUSED:
    case KM_ERR_NO_ACCESS:
        return CKR_FUNCTION_FAILED;
    case KM_ERR_UNSUPPORTED:
    case KM_ERR_ALGORITHM:
        return CKR_MECHANISM_INVALID;
    case KM_ERR_TOO_LARGE:
        return CKR_DATA_LEN_RANGE;
    case KM_ERR_FULL:
        return CKR_DEVICE_MEMORY;
    }

    return CKR_GENERAL_ERROR;
}
