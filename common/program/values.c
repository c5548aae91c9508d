/* SPDX-License-Identifier: Apache-2.0
 *
 * Formats times, reads JSON values, and exits if memory runs out. No state; any thread.
 */
#include "common/program/values.h"

#include "common/util/log.h"

#include <float.h>
#include <inttypes.h>
#include <stdlib.h>
#include <sys/param.h>
#include <time.h>

void km_out_of_memory(void)
{
    exit(KM_LOG_FAILURE(EXIT_FAILURE, "out of memory"));
}

void *km_calloc(size_t n, size_t size)
{
    void *memory = calloc(MAX(n, 1), size);

    km_check_allocation(memory != NULL);
    return memory;
}

static bool is_exact(json_t *value, int digits)
{
    char text[32];

    if (json_is_real(value)) {
        snprintf(text, sizeof(text), "%.*g", digits, json_real_value(value));
        return strtod(text, NULL) == json_real_value(value);
    }

    for (size_t i = 0; i < json_array_size(value); i++)
        if (!is_exact(json_array_get(value, i), digits))
            return false;

    for (void *at = json_object_iter(value); at; at = json_object_iter_next(value, at))
        if (!is_exact(json_object_iter_value(at), digits))
            return false;

    return true;
}

size_t km_json_precision(const json_t *value)
{
    int digits = DBL_DIG;

    while (digits < DBL_DECIMAL_DIG && !is_exact((json_t *)value, digits))
        digits++;
    return JSON_REAL_PRECISION(digits);
}

const char *km_json_text(const json_t *object, const char *name)
{
    const char *text = json_string_value(json_object_get(object, name));

    return text ? text : "";
}

const char *km_format_time(uint64_t utc_ms, char ret[KM_TIME_SIZE])
{
    time_t seconds = (time_t)(utc_ms / 1000);
    struct tm utc;

    if (utc_ms == 0 || !gmtime_r(&seconds, &utc) ||
        strftime(ret, KM_TIME_SIZE, "%Y-%m-%dT%H:%M:%SZ", &utc) == 0)
        ret[0] = '\0';
    return ret;
}

const char *km_format_age(uint64_t age_ms, char ret[KM_TIME_SIZE])
{
    const uint64_t minutes = age_ms / 60000;

    if (minutes < 2)
        snprintf(ret, KM_TIME_SIZE, "%" PRIu64 " s", age_ms / 1000);
    else if (minutes < 120)
        snprintf(ret, KM_TIME_SIZE, "%" PRIu64 " minutes", minutes);
    else if (minutes < 48 * 60)
        snprintf(ret, KM_TIME_SIZE, "%" PRIu64 " hours", minutes / 60);
    else
        snprintf(ret, KM_TIME_SIZE, "%" PRIu64 " days", minutes / 60 / 24);
    return ret;
}
