/* SPDX-License-Identifier: Apache-2.0
 *
 * Early returns, which keep the main path of a function in one column.
 */
#ifndef KM_UTIL_TRY_H
#define KM_UTIL_TRY_H

#include <openssl/evp.h>
#include <protobuf-c/protobuf-c.h>
#include <stdlib.h>

/* Returns the result of a call, an error code or a status, unless it is 0, such as KM_OK. */
#define KM_TRY(...)                             \
    do {                                        \
        __auto_type try_result = (__VA_ARGS__); \
        if (try_result != 0)                    \
            return try_result;                  \
    } while (0)

/* Calls `release` with the address of the variable when its scope ends. */
#define KM_CLEANUP(release) __attribute__((cleanup(release)))

/* For KM_CLEANUP: frees the memory to which a pointer variable points, unless it is NULL. */
static inline void km_freep(void *variable)
{
    free(*(void **)variable);
}

/* The same for a protobuf message whose parts all come from malloc. */
static inline void km_message_freep(void *variable)
{
    protobuf_c_message_free_unpacked(*(void **)variable, NULL);
}

/* The same for a key of OpenSSL. */
static inline void km_pkey_freep(EVP_PKEY **variable)
{
    EVP_PKEY_free(*variable);
}

#endif
