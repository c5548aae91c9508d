/* SPDX-License-Identifier: Apache-2.0
 *
 * Early returns, which keep the main path of a function in one column.
 */
#ifndef KM_UTIL_TRY_H
#define KM_UTIL_TRY_H

/* Returns the result of `call`, an enum km_err or a CK_RV, unless it is KM_OK or CKR_OK. */
#define KM_TRY(call)                     \
    do {                                 \
        __auto_type try_result = (call); \
        if (try_result != 0)             \
            return try_result;           \
    } while (0)

/* Calls `release` with the address of the variable when its scope ends. */
#define KM_CLEANUP(release) __attribute__((cleanup(release)))

#endif
