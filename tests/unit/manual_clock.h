/* SPDX-License-Identifier: Apache-2.0
 *
 * Lets a test control km_now_ms() and km_boot_ms(). While the clock is stopped, no timeout expires
 * unless the test advances it, however slow the machine is. Link with $(manual_clock_ldflags).
 *
 * Start and end with no client or server running, because the time jumps.
 */
#pragma once

/* A cmocka test that runs with the clock stopped. If it hangs, SIGALRM ends the program. */
#define MANUAL_CLOCK_TEST(test) \
    cmocka_unit_test_setup_teardown(test, manual_clock_setup, manual_clock_teardown)

/* Stops the clock. Returns 0. */
int manual_clock_setup(void **state);

/* Returns to the real clock. Returns 0. */
int manual_clock_teardown(void **state);

/* Moves the stopped clock forward by `ms` milliseconds. Any thread. */
void manual_clock_advance(int ms);
