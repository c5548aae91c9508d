/* SPDX-License-Identifier: Apache-2.0
 *
 * Clocks in milliseconds, and absolute times for timed waits. Any thread.
 */
#pragma once

#include <stdint.h>
#include <time.h>

#define KM_CLOCK_TOLERANCE_MS 60000 /* the largest accepted skew between the servers' clocks */

/* Returns CLOCK_MONOTONIC, which stops while the machine is suspended. Use it for timeouts. */
int64_t km_now_ms(void);

/* Returns the same clock in microseconds. Use it to measure durations. */
int64_t km_now_us(void);

/* Returns CLOCK_BOOTTIME, which includes suspended time. Use it for anything that must expire. */
int64_t km_boot_ms(void);

/* Returns CLOCK_REALTIME, the time since 1970, which can jump. Use it for timestamps. */
uint64_t km_utc_ms(void);

#define KM_UTC_TEXT_MAX 40

/* Writes a time as 2027-01-15T18:00:00.000Z to `ret`, and returns `ret`. */
const char *km_utc_format(uint64_t utc_ms, char ret[KM_UTC_TEXT_MAX]);

/* Likewise, as 2027-01-15 and as 2027-01-15 18:00:00 UTC. */
const char *km_utc_format_date(uint64_t utc_ms, char ret[KM_UTC_TEXT_MAX]);
const char *km_utc_format_readable(uint64_t utc_ms, char ret[KM_UTC_TEXT_MAX]);

/* Returns the time at which certificates are verified, in seconds since 1970. It is CLOCK_REALTIME
 * unless km_certificate_time_set has replaced it. */
long long km_certificate_time_s(void);

/* Sets the certificate time of this process, which then advances with CLOCK_BOOTTIME. 0 returns to
 * CLOCK_REALTIME. */
void km_certificate_time_set(uint64_t utc_ms);

/* Returns the time `ms` from now on `clock`, for pthread_cond_timedwait. */
struct timespec km_clock_after(clockid_t clock, uint64_t ms);

/* Converts a value of one of the clocks above to a timespec. */
struct timespec km_clock_at(int64_t ms);
