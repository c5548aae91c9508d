/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses the times of options: RFC 3339, and the shorter forms that keymoot and its console print.
 * Policies have a stricter syntax of their own, which all servers of a cluster must share.
 */
#include "common/program/times.h"

#include "common/util/duration.h"
#include "common/util/try.h"

#include <ctype.h>
#include <string.h>
#include <strings.h>
#include <time.h>

#define AGE_MONTHS_MAX 120 /* a larger number with the unit m means minutes */
#define DAY_MS (24 * 3600 * 1000)
#define TEXT_SIZE 64

/* These functions advance `*at` over what they have read, and return false if it is not there. */

static bool take_word(const char **at, const char *word)
{
    bool is_there = strncasecmp(*at, word, strlen(word)) == 0;

    *at += is_there ? strlen(word) : 0;
    return is_there;
}

static bool take_digits(const char **at, int n, int max, int *ret)
{
    for (*ret = 0; n > 0 && isdigit((unsigned char)**at); n--)
        *ret = *ret * 10 + *(*at)++ - '0';
    return n == 0 && *ret <= max;
}

static bool take_date(const char **at, int64_t *ret_ms)
{
    int year;
    int month;
    int day;

    if (!take_digits(at, 4, 9999, &year) || !take_word(at, "-") ||
        !take_digits(at, 2, 12, &month) || !take_word(at, "-") || !take_digits(at, 2, 31, &day))
        return false;

    /* timegm turns February 30 into March 2. */
    struct tm date = {.tm_year = year - 1900, .tm_mon = month - 1, .tm_mday = day};
    *ret_ms = (int64_t)timegm(&date) * 1000;
    return date.tm_mon == month - 1;
}

static bool take_clock(const char **at, int64_t *ret_ms)
{
    int hours;
    int minutes;
    int seconds = 0;

    if (!take_digits(at, 2, 23, &hours) || !take_word(at, ":") || !take_digits(at, 2, 59, &minutes))
        return false;

    bool has_seconds = take_word(at, ":");
    if (has_seconds && !take_digits(at, 2, 59, &seconds))
        return false;

    *ret_ms = ((hours * 60 + minutes) * 60 + seconds) * INT64_C(1000);
    if (!has_seconds || !(take_word(at, ".") || take_word(at, ",")))
        return true;

    const char *fraction = *at;
    for (int unit_ms = 100; isdigit((unsigned char)**at); unit_ms /= 10)
        *ret_ms += (*(*at)++ - '0') * unit_ms;
    return *at > fraction;
}

/* Reads the rest of the text. */
static bool take_zone(const char **at, int64_t *ret_offset_ms)
{
    int hours;
    int minutes = 0;

    take_word(at, " ");
    if (**at == '\0' || take_word(at, "Z") || take_word(at, "UTC"))
        return **at == '\0';

    bool is_west = take_word(at, "-");
    if ((!is_west && !take_word(at, "+")) || !take_digits(at, 2, 23, &hours))
        return false;
    if ((take_word(at, ":") || **at != '\0') && !take_digits(at, 2, 59, &minutes))
        return false;

    *ret_offset_ms = (hours * 60 + minutes) * INT64_C(60000) * (is_west ? -1 : 1);
    return **at == '\0';
}

static bool parse_absolute(const char *at, uint64_t *ret_ms)
{
    int64_t date_ms;
    int64_t clock_ms = 0;
    int64_t offset_ms = 0;

    if (!take_date(&at, &date_ms))
        return false;
    if (*at != '\0' && (!(take_word(&at, "T") || take_word(&at, " ")) ||
                        !take_clock(&at, &clock_ms) || !take_zone(&at, &offset_ms)))
        return false;
    if (date_ms + clock_ms <= offset_ms)
        return false;

    *ret_ms = (uint64_t)(date_ms + clock_ms - offset_ms);
    return true;
}

static bool parse_relative(const char *text, uint64_t now_ms, uint64_t *ret_ms)
{
    uint64_t age_ms;

    if (strcasecmp(text, "now") == 0)
        age_ms = 0;
    else if (strcasecmp(text, "today") == 0)
        age_ms = now_ms % DAY_MS;
    else if (strcasecmp(text, "yesterday") == 0)
        age_ms = now_ms % DAY_MS + DAY_MS;
    else if (!km_duration_parse(text, &age_ms))
        return false;

    *ret_ms = age_ms < now_ms ? now_ms - age_ms : 1;
    return true;
}

enum km_err km_time_parse(const char *text, uint64_t now_ms, uint64_t *ret_ms,
                          struct km_error *error)
{
    char trimmed[TEXT_SIZE] = "";

    /* A time that was copied from a table may have blanks around it. */
    text += strspn(text, " \t");
    size_t len = strlen(text);
    while (len > 0 && isspace((unsigned char)text[len - 1]))
        len--;
    if (len < sizeof(trimmed))
        memcpy(trimmed, text, len);

    KM_TRY(km_duration_check_unit(trimmed, AGE_MONTHS_MAX, error));
    if (parse_absolute(trimmed, ret_ms) || parse_relative(trimmed, now_ms, ret_ms))
        return KM_OK;

    return km_fail(error, KM_ERR_ARG,
                   "this is not a time" KM_REMEDY
                   "give a date such as 2027-01-15, a time such as 2027-01-15T18:00:00Z or "
                   "2027-01-15T19:00+01:00, an age such as 30min or 7d, now, today or yesterday");
}
