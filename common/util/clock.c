/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the clocks, formats UTC times, and keeps the time by which certificates are checked, which
 * may be set apart from the system clock. Any thread.
 */
#include "common/util/clock.h"

#include <stdatomic.h>
#include <stdio.h>

/* The certificate time minus CLOCK_BOOTTIME, or 0 if it is not set. */
static _Atomic int64_t certificate_offset_ms;

static int64_t read_us(clockid_t clock)
{
    struct timespec now;

    clock_gettime(clock, &now);
    return (int64_t)now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

int64_t km_now_ms(void)
{
    return read_us(CLOCK_MONOTONIC) / 1000;
}

int64_t km_now_us(void)
{
    return read_us(CLOCK_MONOTONIC);
}

int64_t km_boot_ms(void)
{
    return read_us(CLOCK_BOOTTIME) / 1000;
}

uint64_t km_utc_ms(void)
{
    return (uint64_t)(read_us(CLOCK_REALTIME) / 1000);
}

/* Returns all zeros if the time is out of range. */
static struct tm calendar_time(uint64_t utc_ms)
{
    time_t seconds = (time_t)(utc_ms / 1000);
    struct tm utc;

    return gmtime_r(&seconds, &utc) ? utc : (struct tm){0};
}

const char *km_utc_format_date(uint64_t utc_ms, char ret[KM_UTC_TEXT_MAX])
{
    struct tm utc = calendar_time(utc_ms);

    strftime(ret, KM_UTC_TEXT_MAX, "%Y-%m-%d", &utc);
    return ret;
}

const char *km_utc_format_readable(uint64_t utc_ms, char ret[KM_UTC_TEXT_MAX])
{
    struct tm utc = calendar_time(utc_ms);

    strftime(ret, KM_UTC_TEXT_MAX, "%Y-%m-%d %H:%M:%S UTC", &utc);
    return ret;
}

const char *km_utc_format(uint64_t utc_ms, char ret[KM_UTC_TEXT_MAX])
{
    struct tm utc = calendar_time(utc_ms);
    size_t len = strftime(ret, KM_UTC_TEXT_MAX, "%Y-%m-%dT%H:%M:%S", &utc);

    snprintf(ret + len, KM_UTC_TEXT_MAX - len, ".%03uZ", (unsigned)(utc_ms % 1000));
    return ret;
}

long long km_certificate_time_s(void)
{
    int64_t offset_ms = certificate_offset_ms;

    return (offset_ms != 0 ? km_boot_ms() + offset_ms : (int64_t)km_utc_ms()) / 1000;
}

void km_certificate_time_set(uint64_t utc_ms)
{
    certificate_offset_ms = utc_ms != 0 ? (int64_t)(utc_ms - (uint64_t)km_boot_ms()) : 0;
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
