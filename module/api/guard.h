/* SPDX-License-Identifier: Apache-2.0
 *
 * The prologues of the C_ functions. Each returns an error if its precondition does not hold,
 * and releases what it acquired when the function returns.
 */
#pragma once

#include "module/core/cancellation.h"
#include "module/core/check.h"
#include "module/core/handle.h"
#include "module/core/process.h"

/* Requires an initialized module, defers cancellation, and enters the fork barrier. */
#define KM_ENTER()                                       \
    KM_DEFER_CANCELLATION();                             \
    KM_CLEANUP(km_process_leave) bool is_inside = false; \
    KM_TRY(km_process_enter(&is_inside))

/* As KM_ENTER, and declares `session` as the locked session for `handle`. */
#define KM_SESSION(session, handle)                                 \
    KM_ENTER();                                                     \
    KM_CLEANUP(km_session_leave) struct km_session *session = NULL; \
    KM_TRY(km_session_enter(handle, &session))

/* As KM_SESSION, and declares `op` as the session's operation of that kind, which must be
 * active. */
#define KM_OPERATION(session, op, handle, kind_)           \
    KM_SESSION(session, handle);                           \
    struct km_operation *op = &session->operations[kind_]; \
    KM_REQUIRE(op->is_active, CKR_OPERATION_NOT_INITIALIZED)
