/* SPDX-License-Identifier: Apache-2.0
 *
 * Parsers for single values. They accept one spelling of each value and never guess: there is no
 * octal, no default unit and no local time. No state; any thread.
 */
#include "common/policy/syntax.h"

#include "common/util/array.h"
#include "common/util/duration.h"
#include "common/util/sanitize.h"

#include <arpa/inet.h>
#include <ctype.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define DIGITS_MAX 9
#define DAY_MS (24 * 3600 * 1000)
#define DATE_FORM "0000-00-00"
#define TIME_FORM DATE_FORM "T00:00:00Z"

/* Reads the number at `*text` and advances past it. */
static bool take_count(const char **text, uint64_t *ret)
{
    size_t n_digits = strspn(*text, "0123456789");

    if (n_digits == 0 || n_digits > DIGITS_MAX || (n_digits > 1 && **text == '0'))
        return false;

    *ret = strtoull(*text, NULL, 10);
    *text += n_digits;
    return true;
}

/* Advances past `word` if `*text` starts with it. */
static bool take_word(const char **text, const char *word)
{
    if (strncmp(*text, word, strlen(word)) != 0)
        return false;

    *text += strlen(word);
    return true;
}

/* True if `text` starts with `form`, in which 0 stands for any digit. */
static bool starts_with_form(const char *text, const char *form)
{
    for (; *form; text++, form++)
        if (*form == '0' ? !isdigit((unsigned char)*text) : *text != *form)
            return false;
    return true;
}

/* --- numbers --- */

bool km_parse_count(const char *text, uint64_t *ret)
{
    return take_count(&text, ret) && *text == '\0';
}

bool km_parse_size(const char *text, uint64_t *ret_bytes)
{
    static const char *const units[] = {"KiB", "MiB", "GiB", "TiB"};
    uint64_t count = 0;

    if (!take_count(&text, &count))
        return false;

    for (size_t i = 0; i < KM_COUNT(units); i++)
        if (strcmp(text, units[i]) == 0)
            return !__builtin_mul_overflow(count, UINT64_C(1) << (10 * (i + 1)), ret_bytes);
    return false;
}

bool km_parse_rate(const char *text, uint64_t *ret_count, uint64_t *ret_period_ms)
{
    char period[KM_DURATION_TEXT_MAX];

    if (!take_count(&text, ret_count) || *ret_count == 0 || !take_word(&text, "/") || *text == '0')
        return false;

    snprintf(period, sizeof(period), "%s%s", isdigit((unsigned char)*text) ? "" : "1", text);
    return km_duration_parse(period, ret_period_ms);
}

/* --- times --- */

bool km_parse_time(const char *text, uint64_t *ret_ms)
{
    const char *form = strlen(text) == strlen(DATE_FORM) ? DATE_FORM : TIME_FORM;
    struct tm tm = {0};

    if (!starts_with_form(text, form) || text[strlen(form)] != '\0')
        return false;

    sscanf(text, "%d-%d-%dT%d:%d:%d", &tm.tm_year, &tm.tm_mon, &tm.tm_mday, &tm.tm_hour, &tm.tm_min,
           &tm.tm_sec);
    tm.tm_year -= 1900;
    tm.tm_mon -= 1;

    /* timegm turns February 30 into March 2, so a valid time is one that it leaves unchanged. */
    char normalized[64];
    time_t seconds = timegm(&tm);
    if (seconds <= 0 || strftime(normalized, sizeof(normalized), "%Y-%m-%dT%H:%M:%SZ", &tm) == 0)
        return false;

    *ret_ms = (uint64_t)seconds * 1000;
    return strncmp(normalized, text, strlen(text)) == 0;
}

bool km_parse_end_time(const char *text, uint64_t *ret_ms)
{
    if (!km_parse_time(text, ret_ms))
        return false;

    if (strlen(text) == strlen(DATE_FORM))
        *ret_ms += DAY_MS;
    return true;
}

static bool take_day(const char **text, int *ret)
{
    static const char *const days[] = {"Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"};

    for (int day = 0; day < 7; day++) {
        if (take_word(text, days[day])) {
            *ret = day;
            return true;
        }
    }

    return false;
}

bool km_parse_hours(const char *text, struct km_hours *hours)
{
    int first_day = 0;
    int last_day = 6;
    int start = 0;
    int end = 24;

    if (strcmp(text, "UTC") == 0)
        return false;

    if (take_day(&text, &first_day)) {
        last_day = first_day;
        if ((take_word(&text, "-") && !take_day(&text, &last_day)) || !take_word(&text, " "))
            return false;
    }

    if (starts_with_form(text, "00-00 ")) {
        sscanf(text, "%d-%d", &start, &end);
        text += strlen("00-00 ");
    }

    if (strcmp(text, "UTC") != 0 || start > 23 || end > 24 || start == end)
        return false;

    /* A range such as Sat-Mon or 22-06 continues into the next week or day. */
    if (last_day < first_day)
        last_day += 7;
    if (end < start)
        end += 24;

    hours->is_set = true;
    for (int day = first_day; day <= last_day; day++)
        for (int hour = start; hour < end; hour++)
            hours->includes[(day * 24 + hour) % KM_HOURS_PER_WEEK] = true;
    return true;
}

/* --- addresses --- */

bool km_parse_address(const char *text, uint8_t ret[KM_ADDRESS_LEN])
{
    static const uint8_t ipv4_prefix[12] = {[10] = 0xff, [11] = 0xff};

    if (strchr(text, ':'))
        return inet_pton(AF_INET6, text, ret) == 1;

    memcpy(ret, ipv4_prefix, sizeof(ipv4_prefix));
    return inet_pton(AF_INET, text, ret + sizeof(ipv4_prefix)) == 1;
}

bool km_parse_network(const char *text, struct km_network *ret)
{
    char address[INET6_ADDRSTRLEN] = "";
    size_t len = strcspn(text, "/");

    if (len >= sizeof(address))
        return false;

    memcpy(address, text, len);
    if (!km_parse_address(address, ret->address))
        return false;

    unsigned address_bits = strchr(address, ':') ? 128 : 32;
    uint64_t bits = address_bits;
    if (text[len] == '/' && (!km_parse_count(text + len + 1, &bits) || bits > address_bits))
        return false;

    ret->prefix_bits = 128 - address_bits + (unsigned)bits;
    return true;
}

/* --- names --- */

bool km_parse_who(const char *text, enum km_role *ret)
{
    char role[KM_NAME_MAX + 1] = "";
    size_t len = strcspn(text, "/");

    if (len >= sizeof(role) || text[len] != '/')
        return false;

    memcpy(role, text, len);
    return km_role_parse(role, ret) == KM_OK && km_is_name(text + len + 1);
}

bool km_parse_action(const char *text, enum km_action *ret)
{
    for (enum km_action action = 0; action < KM_N_ACTIONS; action++) {
        if (strcmp(text, km_action_name(action)) == 0) {
            *ret = action;
            return true;
        }
    }

    return false;
}
