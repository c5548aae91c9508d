/* SPDX-License-Identifier: Apache-2.0
 *
 * The clocks in milliseconds, and the moment until which a condition waits.
 */
#ifndef KM_COMMON_UTIL_CLOCK_H
#define KM_COMMON_UTIL_CLOCK_H

#include <stdint.h>
#include <time.h>

/* Milliseconds since some moment; stands while the machine sleeps (CLOCK_MONOTONIC). For waits and
 * deadlines. */
int64_t km_now_ms(void);

/* Milliseconds since the machine started, its sleep included (CLOCK_BOOTTIME). For what must not
 * outlive a time. */
int64_t km_boot_ms(void);

/* Milliseconds since 1970 (CLOCK_REALTIME); can jump. For what people read. */
uint64_t km_utc_ms(void);

/* The moment `ms` milliseconds from now, by the clock that pthread_cond_timedwait() was told to
 * use. */
struct timespec km_clock_after(clockid_t clock, uint64_t ms);
/* The moment at which a clock above says `ms`, for the same. */
struct timespec km_clock_at(int64_t ms);

#endif
