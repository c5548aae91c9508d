/* SPDX-License-Identifier: Apache-2.0
 *
 * Durations as text: a whole number followed by ms, s, m, h or d. Any thread.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#define KM_DURATION_TEXT_MAX 24

/* Parses `text` into milliseconds. Returns false unless it has one to nine digits and a unit. */
bool km_duration_parse(const char *text, uint64_t *ret_ms);

/* Writes `ms` to `ret` in the largest unit that divides it, and returns `ret`. */
const char *km_duration_text(uint64_t ms, char ret[KM_DURATION_TEXT_MAX]);
