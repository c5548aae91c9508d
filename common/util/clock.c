/* SPDX-License-Identifier: Apache-2.0
 *
 * Thin wrappers around clock_gettime. No state; any thread.
 */
#include "common/util/clock.h"

static int64_t read_ms(clockid_t clock)
{
    struct timespec now;
    clock_gettime(clock, &now);
    return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

int64_t km_now_ms(void)
{
    return read_ms(CLOCK_MONOTONIC);
}

int64_t km_boot_ms(void)
{
    return read_ms(CLOCK_BOOTTIME);
}

uint64_t km_utc_ms(void)
{
    return (uint64_t)read_ms(CLOCK_REALTIME);
}

struct timespec km_clock_after(clockid_t clock, uint64_t ms)
{
    struct timespec until;

    clock_gettime(clock, &until);
    until.tv_sec += (time_t)(ms / 1000);
    until.tv_nsec += (long)(ms % 1000) * 1000000;
    if (until.tv_nsec >= 1000000000) {
        until.tv_sec++;
        until.tv_nsec -= 1000000000;
    }

    return until;
}

struct timespec km_clock_at(int64_t ms)
{
    return (struct timespec){(time_t)(ms / 1000), (long)(ms % 1000) * 1000000};
}
