/* SPDX-License-Identifier: Apache-2.0
 *
 * Macros for the cases that apply to every function: a call before C_Initialize, and a call with
 * an invalid session handle. These errors take precedence over errors in other arguments (v2.40
 * 5.1).
 */
#pragma once

#include "tests/module/conform/conform.h"

static CK_SESSION_HANDLE s;
static CK_SLOT_ID slot;

static void open_and_close_session(void)
{
    CK_SESSION_HANDLE other;

    s = open_ro();
    other = open_ro(); /* keeps the closed session from being the last one */
    MUST(F->C_CloseSession(s));
    CHECK(other != s);
}

#define EVERY_IN(list, function, args)                                                             \
    CASE_AS(function##_init, function, CKR_CRYPTOKI_NOT_INITIALIZED, CKR_CRYPTOKI_NOT_INITIALIZED, \
            "the library is not initialized")                                                      \
    {                                                                                              \
        s = 1;                                                                                     \
        slot = test_slot;                                                                          \
        (void)(list);                                                                              \
        MUST(F->C_Finalize(NULL));                                                                 \
        return (list)->function args;                                                              \
    }
#define EVERY_SESSION_IN(list, function, args)                                                 \
    EVERY_IN(list, function, args)                                                             \
    CASE_AS(function##_zero, function, CKR_SESSION_HANDLE_INVALID, CKR_SESSION_HANDLE_INVALID, \
            "session handle 0")                                                                \
    {                                                                                          \
        s = CK_INVALID_HANDLE;                                                                 \
        return (list)->function args;                                                          \
    }                                                                                          \
    CASE_AS(function##_none, function, CKR_SESSION_HANDLE_INVALID, CKR_SESSION_HANDLE_INVALID, \
            "a session handle that was never issued")                                          \
    {                                                                                          \
        s = NO_HANDLE;                                                                         \
        return (list)->function args;                                                          \
    }                                                                                          \
    CASE_AS(function##_closed, function, CKR_SESSION_HANDLE_INVALID, CKR_SESSION_CLOSED,       \
            "a closed session's handle")                                                       \
    {                                                                                          \
        open_and_close_session();                                                              \
        return (list)->function args;                                                          \
    }
