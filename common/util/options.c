/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses a command line with getopt_long(3). Options must be spelled out: getopt_long alone would
 * take --y for --yes, and an abbreviation in a script would change its meaning when an option is
 * added. Main thread only.
 */
#include "config.h"

#include "common/util/options.h"

#include "common/util/duration.h"
#include "common/util/try.h"

#include <assert.h>
#include <fnmatch.h>
#include <getopt.h>
#include <stdlib.h>
#include <string.h>

/* '-' returns operands in order, as OPERAND; ':' reports a missing value as MISSING_VALUE. */
#define GETOPT_MODE "-:o:"

enum { OPERAND = 1, MISSING_VALUE = ':', INVALID_OPTION = '?' };

struct parser {
    const struct km_option *options;
    bool is_given[KM_OPTIONS_MAX];
};

/* The prefix of an option's name in messages. */
static const char *dashes_of(const struct km_option *option)
{
    return option->name ? "--" : "";
}

static const char *name_of(const struct km_option *option)
{
    return option->name ? option->name : option->placeholder;
}

static enum km_err fail_option(const struct km_option *option, const char *problem,
                               struct km_error *error)
{
    return km_fail(error, KM_ERR_ARG, "%s%s %s", dashes_of(option), name_of(option), problem);
}

static bool is_name(const char *text, size_t len, const char *name)
{
    return name && strlen(name) == len && strncmp(name, text, len) == 0;
}

const struct km_option *km_options_find(const struct km_option *options, const char *argument)
{
    if (strcmp(argument, "-o") == 0)
        argument = "--out";
    if (strncmp(argument, "--", 2) != 0)
        return NULL;

    const char *name = argument + 2;
    size_t len = strcspn(name, "=");

    for (const struct km_option *option = options; option->target; option++)
        if (is_name(name, len, option->name) || is_name(name, len, option->alias))
            return option;
    return NULL;
}

bool km_arguments_have(char *const *argv, const char *word)
{
    for (argv++; *argv && strcmp(*argv, "--") != 0; argv++)
        if (is_name(*argv, strcspn(*argv, "="), word))
            return true;
    return false;
}

const struct km_option *km_options_operand(const struct km_option *options)
{
    for (const struct km_option *option = options; option->target; option++)
        if (!option->name)
            return option;
    return NULL;
}

bool km_is_typo_of(const char *typed, size_t len, const char *word)
{
    size_t word_len = strlen(word);

    if (len >= 3 && strncmp(typed, word, len) == 0) /* an abbreviation */
        return true;

    /* Remove the common beginning and end, which leaves the mistake. */
    for (; len > 0 && *typed == *word; len--, word_len--) {
        typed++;
        word++;
    }
    while (len > 0 && word_len > 0 && typed[len - 1] == word[word_len - 1]) {
        len--;
        word_len--;
    }

    if (len == 2 && word_len == 2) /* two letters may have been swapped */
        return typed[0] == word[1] && typed[1] == word[0];
    return len <= 1 && word_len <= 1;
}

int km_option_name_len(const char *argument)
{
    return argument[1] == '-' ? (int)strcspn(argument, "=") : 2;
}

static enum km_err fail_unknown(const struct km_option *options, const char *argument,
                                struct km_error *error)
{
    const char *name = argument + strspn(argument, "-");
    int len = km_option_name_len(argument);

    for (const struct km_option *option = options; option->target; option++)
        if (option->name && km_is_typo_of(name, strcspn(name, "="), option->name))
            return km_fail(error, KM_ERR_ARG, "unknown option '%.*s' (did you mean --%s?)", len,
                           argument, option->name);

    return km_fail(error, KM_ERR_ARG, "unknown option '%.*s'", len, argument);
}

static enum km_err set_number(const struct km_option *option, const char *value,
                              struct km_error *error)
{
    size_t digits = strspn(value, "0123456789");
    unsigned long long number = strtoull(value, NULL, 10);

    if (digits == 0 || value[digits] != '\0' || number < option->min || number > option->max)
        return km_fail(error, KM_ERR_ARG, "%s%s takes a number from %u to %u, not '%s'",
                       dashes_of(option), name_of(option), option->min, option->max, value);

    *(unsigned *)option->target = (unsigned)number;
    return KM_OK;
}

static enum km_err set_duration(const struct km_option *option, const char *value,
                                struct km_error *error)
{
    char min[KM_DURATION_TEXT_MAX];
    char max[KM_DURATION_TEXT_MAX];
    uint64_t ms;

    KM_TRY(km_duration_check_unit(value, option->max / KM_LONGEST_MONTH_MS, error));
    if (!km_duration_parse(value, &ms) || ms < option->min || ms > option->max)
        return km_fail(
            error, KM_ERR_ARG,
            "--%s takes a whole number with a unit (ms, s, m or h) from %s to %s, not '%s'",
            option->name, km_duration_text(option->min, min), km_duration_text(option->max, max),
            value);

    *(unsigned *)option->target = (unsigned)ms;
    return KM_OK;
}

static enum km_err append(struct km_option_list *list, const char *value, struct km_error *error)
{
    char **items = reallocarray(list->items, list->n + 2, sizeof(*items));

    if (!items)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    items[list->n++] = (char *)value;
    items[list->n] = NULL;
    list->items = items;
    return KM_OK;
}

static enum km_err set_value(struct parser *parser, const struct km_option *option,
                             const char *value, struct km_error *error)
{
    bool *is_given = &parser->is_given[option - parser->options];

    if (*is_given && option->kind != KM_OPT_LIST)
        return fail_option(option, "is given twice", error);
    *is_given = true;

    switch (option->kind) {
    case KM_OPT_FLAG:
        *(bool *)option->target = true;
        break;
    case KM_OPT_TEXT:
    case KM_OPT_OUTPUT:
    case KM_OPT_PATH:
        if (value[0] == '\0')
            return fail_option(option, "is empty", error);
        if (option->kind == KM_OPT_PATH && strcmp(value, "-") == 0)
            return fail_option(option, "cannot be standard output", error);
        if (option->kind == KM_OPT_OUTPUT && strcmp(value, "-") == 0)
            value = NULL;
        *(const char **)option->target = value;
        break;
    case KM_OPT_NUMBER:
        return set_number(option, value, error);
    case KM_OPT_DURATION:
        return set_duration(option, value, error);
    case KM_OPT_LIST:
        return append(option->target, value, error);
    }

    return KM_OK;
}

static enum km_err take_operand(struct parser *parser, const char *argument, struct km_error *error)
{
    const struct km_option *option = km_options_operand(parser->options);

    if (!option)
        return km_fail(error, KM_ERR_ARG, "unexpected argument '%s'", argument);
    return set_value(parser, option, argument, error);
}

/* Handles the `result` that getopt_long returned for `argument`. */
static enum km_err take_argument(struct parser *parser, int result, const char *argument,
                                 struct km_error *error)
{
    if (result == OPERAND)
        return take_operand(parser, argument, error);

    const struct km_option *option = km_options_find(parser->options, argument);

    if (!option)
        return fail_unknown(parser->options, argument, error);
    if (result == MISSING_VALUE)
        return km_fail(error, KM_ERR_ARG, "%s needs a value: %s", argument, option->placeholder);
    if (result == INVALID_OPTION)
        return fail_option(option, "takes no value", error);

    return set_value(parser, option, optarg, error);
}

static bool is_required(const struct parser *parser, const struct km_option *option)
{
    if (!option->alternatives)
        return option->is_required;

    for (size_t i = 0; parser->options[i].target; i++)
        if (parser->is_given[i] &&
            fnmatch(option->alternatives, name_of(&parser->options[i]), FNM_EXTMATCH) == 0)
            return false;
    return true;
}

static enum km_err check_required(const struct parser *parser, struct km_error *error)
{
    const struct km_option *missing[KM_OPTIONS_MAX];
    struct km_error names = {0};
    size_t n = 0;

    for (size_t i = 0; parser->options[i].target; i++)
        if (!parser->is_given[i] && is_required(parser, &parser->options[i]))
            missing[n++] = &parser->options[i];

    if (n == 0)
        return KM_OK;
    if (n == 1)
        return fail_option(missing[0], "is missing", error);

    for (size_t i = 0; i < n - 1; i++)
        km_error_set(&names, "%s%s%s%s", names.cause, i > 0 ? ", " : "", dashes_of(missing[i]),
                     name_of(missing[i]));
    return km_fail(error, KM_ERR_ARG, "%s and %s%s are missing", names.cause,
                   dashes_of(missing[n - 1]), name_of(missing[n - 1]));
}

static void build_getopt_table(const struct km_option *options, struct option *ret)
{
    for (const struct km_option *option = options; option->target; option++) {
        int has_arg = option->kind == KM_OPT_FLAG ? no_argument : required_argument;

        assert(option - options < KM_OPTIONS_MAX);
        if (option->name)
            *ret++ = (struct option){.name = option->name, .has_arg = has_arg};
        if (option->alias)
            *ret++ = (struct option){.name = option->alias, .has_arg = has_arg};
    }
}

enum km_err km_options_parse(const struct km_option *options, int argc, char **argv,
                             struct km_error *error)
{
    struct option long_options[2 * KM_OPTIONS_MAX + 1] = {0};
    struct parser parser = {.options = options};

    build_getopt_table(options, long_options);

    optind = 0; /* resets getopt_long, which then starts at argv[1] */
    for (int next = 1;; next = optind) {
        int result = getopt_long(argc, argv, GETOPT_MODE, long_options, NULL);

        if (result == -1)
            break;
        KM_TRY(take_argument(&parser, result, argv[next], error));
    }

    /* The arguments after "--". */
    for (int i = optind; i < argc; i++)
        KM_TRY(take_operand(&parser, argv[i], error));

    return check_required(&parser, error);
}
