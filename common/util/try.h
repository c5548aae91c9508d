/* SPDX-License-Identifier: Apache-2.0
 *
 * Early returns, which keep the main path of a function in one column.
 */
#pragma once

#include <errno.h>
#include <protobuf-c/protobuf-c.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

/* Returns the result of a call, an error code or a status, unless it is 0, such as KM_OK. */
#define KM_TRY(...)                             \
    do {                                        \
        __auto_type try_result = (__VA_ARGS__); \
        if (try_result != 0)                    \
            return try_result;                  \
    } while (0)

/* Calls `release` with the address of the variable when its scope ends. */
#define KM_CLEANUP(release) __attribute__((cleanup(release)))

/* Returns the value of a pointer variable and sets it to NULL, so that KM_CLEANUP does not free
 * what the function hands over. */
#define KM_TAKE(variable)               \
    ({                                  \
        __auto_type taken = (variable); \
        (variable) = NULL;              \
        taken;                          \
    })

/* Defines `name` for KM_CLEANUP of a `type *` variable: it calls `release` unless that is NULL. */
#define KM_DEFINE_CLEANUP(name, type, release) \
    static inline void name(type **variable)   \
    {                                          \
        if (*variable)                         \
            release(*variable);                \
    }

KM_DEFINE_CLEANUP(km_fclosep, FILE, fclose)

/* For KM_CLEANUP: closes the descriptor in a variable, unless it is negative. Keeps errno. */
static inline void km_closep(const int *variable)
{
    int saved_errno = errno;

    if (*variable >= 0)
        close(*variable);
    errno = saved_errno;
}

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
