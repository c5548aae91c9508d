/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the times that people give in options. Any thread.
 */
#pragma once

#include "common/util/error.h"

#include <stdint.h>

/* Parses `text` into milliseconds since 1970, which are never 0. It is a date, a date and a time,
 * an age such as 7d, or one of now, today and yesterday. A time can have seconds, their fraction,
 * and Z, UTC or an offset; without these it is in UTC. Errors: KM_ERR_ARG. */
enum km_err km_time_parse(const char *text, uint64_t now_ms, uint64_t *ret_ms,
                          struct km_error *error) KM_CHECKED;
