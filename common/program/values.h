/* SPDX-License-Identifier: Apache-2.0
 *
 * Times, JSON values and memory in the command line, the agent and the console. Any thread.
 */
#pragma once

#include <jansson.h>
#include <stdint.h>

#define KM_TIME_SIZE 32

/* Writes a UTC time, given in milliseconds since 1970, in RFC 3339 form, and returns `ret`. 0 gives
 * an empty text. */
const char *km_format_time(uint64_t utc_ms, char ret[KM_TIME_SIZE]);

/* Writes an age in one unit, rounded down, such as "5 hours", and returns `ret`. */
const char *km_format_age(uint64_t age_ms, char ret[KM_TIME_SIZE]);

/* Returns the string member `name` of `object` (borrowed), or "" if there is none. */
const char *km_json_text(const json_t *object, const char *name);

/* Returns the flag for json_dumps with the fewest digits that preserve all numbers in `value`. By
 * default, Jansson writes 19.99 as 19.989999999999998. */
size_t km_json_precision(const json_t *value);

/* Logs "out of memory" and exits. */
_Noreturn void km_out_of_memory(void);

/* calloc(3) that exits if memory runs out. `n` may be 0. */
void *km_calloc(size_t n, size_t size);

/* Exits unless `has_succeeded`. It is a macro so that the static analyzer can see that. */
#define km_check_allocation(has_succeeded) ((has_succeeded) ? (void)0 : km_out_of_memory())
