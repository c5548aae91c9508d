/* SPDX-License-Identifier: Apache-2.0
 *
 * Waiting for events in cmocka tests.
 */
#pragma once

#include <unistd.h>

/* The timeout for an event that must happen. It detects hangs and is not a latency limit. */
#define WAIT_TIMEOUT_S 120
#define WAIT_TIMEOUT_MS (WAIT_TIMEOUT_S * 1000)

/* Evaluates `condition` every millisecond until it is true. Fails the test after the timeout. */
#define WAIT_UNTIL(condition)                                     \
    do {                                                          \
        for (int waited_ms = 0; !(condition); waited_ms++) {      \
            if (waited_ms == WAIT_TIMEOUT_MS)                     \
                fail_msg("timed out waiting for %s", #condition); \
            usleep(1000);                                         \
        }                                                         \
    } while (0)
