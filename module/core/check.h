/* SPDX-License-Identifier: Apache-2.0
 *
 * Early returns for functions that return a CK_RV.
 */
#pragma once

#include "common/pkcs11/error_rv.h"
#include "common/util/log.h"
#include "common/util/try.h"

/* Returns `rv` unless `condition` holds. */
#define KM_REQUIRE(condition, rv) \
    do {                          \
        if (!(condition))         \
            return rv;            \
    } while (0)

/* Logs why the module refuses a call, and evaluates to `rv`. For refusals that `rv` alone does not
 * explain. */
#define KM_REFUSAL(rv, format, ...) \
    (km_log(KM_LOG_WARN, "refused with %s: " format, KM_RV_NAME(rv), ##__VA_ARGS__), rv)

/* Checks a buffer from the application: the pointer may be NULL only if the length is 0. */
#define KM_REQUIRE_BYTES(pointer, len) KM_REQUIRE((pointer) || (len) == 0, CKR_ARGUMENTS_BAD)
