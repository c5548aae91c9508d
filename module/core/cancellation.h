/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps pthread_cancel from ending a thread in the module. Such a thread holds locks, connections
 * and plaintext, fork() waits for it, and the other threads of its batch point to its stack.
 */
#pragma once

#include "common/util/try.h"

#include <pthread.h>

/* Disables this thread's cancellation, and returns the previous state. */
static inline int km_cancellation_disable(void)
{
    int state;

    (void)pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &state);
    return state;
}

/* For KM_DEFER_CANCELLATION. */
static inline void km_cancellation_restore(int *state)
{
    (void)pthread_setcancelstate(*state, state);
}

/* Defers this thread's cancellation until the enclosing block ends. */
#define KM_DEFER_CANCELLATION()                                             \
    [[maybe_unused]] KM_CLEANUP(km_cancellation_restore) int cancel_state = \
        km_cancellation_disable()
