/* SPDX-License-Identifier: Apache-2.0
 *
 * Durations as text: a whole number followed by ms, s, m or min, h or d. Any thread.
 */
#pragma once

#include "common/util/error.h"

#include <stdbool.h>
#include <stdint.h>

#define KM_DURATION_TEXT_MAX 24
#define KM_LONGEST_MONTH_MS (UINT64_C(31) * 24 * 3600 * 1000)

/* Parses `text` into milliseconds. Returns false unless it has one to nine digits and a unit. */
bool km_duration_parse(const char *text, uint64_t *ret_ms);

/* Refuses a duration in the unit m that a person could have meant as months, because it is at most
 * `months_max` of them. Any other text passes. Errors: KM_ERR_ARG. */
enum km_err km_duration_check_unit(const char *text, unsigned months_max,
                                   struct km_error *error) KM_CHECKED;

/* Writes `ms` to `ret` in the largest unit that divides it, and returns `ret`. */
const char *km_duration_text(uint64_t ms, char ret[KM_DURATION_TEXT_MAX]);
