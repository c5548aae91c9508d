/* SPDX-License-Identifier: Apache-2.0
 *
 * The syntax of single values in a policy, which the command line shares. Each function returns
 * false, with its result undefined, unless all of `text` is valid. No state; any thread.
 */
#pragma once

#include "common/policy/policy.h"

/* What km_parse_time accepts, for error messages. */
#define KM_TIME_SYNTAX "a date such as 2027-01-15, or a UTC time such as 2027-01-15T18:00:00Z"

/* A whole number of at most nine digits, without a sign or leading zeros. */
bool km_parse_count(const char *text, uint64_t *ret);

/* A number of bytes, such as 10GiB. The units are KiB, MiB, GiB and TiB. */
bool km_parse_size(const char *text, uint64_t *ret_bytes);

/* A rate, such as 100/s or 5/10m. Neither part is zero. */
bool km_parse_rate(const char *text, uint64_t *ret_count, uint64_t *ret_period_ms);

/* KM_TIME_SYNTAX. A date stands for the start of that day. */
bool km_parse_time(const char *text, uint64_t *ret_ms);

/* Like km_parse_time, but a date stands for the end of that day. */
bool km_parse_end_time(const char *text, uint64_t *ret_ms);

/* Days, hours or both, such as "Mon-Fri 06-20 UTC". Adds them to `hours`. */
bool km_parse_hours(const char *text, struct km_hours *hours);

/* An IPv4 or IPv6 address. */
bool km_parse_address(const char *text, uint8_t ret[KM_ADDRESS_LEN]);

/* An address with an optional prefix length, such as 192.0.2.0/24. Host bits may be set. */
bool km_parse_network(const char *text, struct km_network *ret);

/* ROLE/NAME. Returns the role. */
bool km_parse_who(const char *text, enum km_role *ret);

/* The name of a single action, such as "sign". */
bool km_parse_action(const char *text, enum km_action *ret);
