/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses and formats durations. Any thread.
 */
#include "common/util/duration.h"

#include "common/util/array.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define DIGITS_MAX 9

static const struct {
    const char *name;
    uint64_t ms;
} units[] = {{"d", 86400000}, {"h", 3600000}, {"m", 60000}, {"min", 60000}, {"s", 1000}, {"ms", 1}};

bool km_duration_parse(const char *text, uint64_t *ret_ms)
{
    size_t digits = strspn(text, "0123456789");

    if (digits == 0 || digits > DIGITS_MAX)
        return false;

    for (size_t i = 0; i < KM_COUNT(units); i++) {
        if (strcmp(text + digits, units[i].name) == 0) {
            *ret_ms = strtoull(text, NULL, 10) * units[i].ms;
            return true;
        }
    }

    return false;
}

enum km_err km_duration_check_unit(const char *text, unsigned months_max, struct km_error *error)
{
    size_t digits = strspn(text, "0123456789");
    uint64_t n = strtoull(text, NULL, 10);

    if (digits > DIGITS_MAX || n == 0 || n > months_max || strcmp(text + digits, "m") != 0)
        return KM_OK;

    return km_fail(error, KM_ERR_ARG,
                   "%s could be read as minutes or months" KM_REMEDY "write %" PRIu64
                   "min for minutes, or %" PRIu64 "d for months",
                   text, n, n * 365 / 12);
}

const char *km_duration_text(uint64_t ms, char ret[KM_DURATION_TEXT_MAX])
{
    size_t i = 0;

    while (ms % units[i].ms != 0)
        i++;

    snprintf(ret, KM_DURATION_TEXT_MAX, "%" PRIu64 "%s", ms / units[i].ms, units[i].name);
    return ret;
}
