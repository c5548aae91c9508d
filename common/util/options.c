/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses a command line with getopt_long(3). Options must be spelled out: getopt_long alone would
 * take --y for --yes, and an abbreviation in a script would change its meaning when an option is
 * added. Main thread only.
 */
#include "common/util/options.h"

#include "common/util/duration.h"

#include <assert.h>
#include <getopt.h>
#include <stdlib.h>
#include <string.h>

/* '-' returns operands in order, as OPERAND; ':' reports a missing value as MISSING_VALUE. */
#define GETOPT_MODE "-:"

enum { OPERAND = 1, MISSING_VALUE = ':', INVALID_OPTION = '?' };

struct parser {
    const struct km_option *options;
    bool is_given[KM_OPTIONS_MAX];
};

static enum km_err fail_option(const struct km_option *option, const char *problem,
                               struct km_error *error)
{
    if (option->name)
        return km_fail(error, KM_ERR_ARG, "--%s %s", option->name, problem);
    return km_fail(error, KM_ERR_ARG, "%s %s", option->placeholder, problem);
}

/* Returns the row that `argument` ("--name" or "--name=value") names in full, or NULL. */
static const struct km_option *find_exact(const struct km_option *options, const char *argument)
{
    if (strncmp(argument, "--", 2) != 0)
        return NULL;

    const char *name = argument + 2;
    size_t len = strcspn(name, "=");

    for (const struct km_option *option = options; option->target; option++)
        if (option->name && strlen(option->name) == len && strncmp(option->name, name, len) == 0)
            return option;
    return NULL;
}

static enum km_err set_number(const struct km_option *option, const char *value,
                              struct km_error *error)
{
    size_t digits = strspn(value, "0123456789");
    unsigned long long number = strtoull(value, NULL, 10);

    if (digits == 0 || value[digits] != '\0' || number < option->min || number > option->max)
        return km_fail(error, KM_ERR_ARG, "--%s takes a number from %u to %u, not '%s'",
                       option->name, option->min, option->max, value);

    *(unsigned *)option->target = (unsigned)number;
    return KM_OK;
}

static enum km_err set_duration(const struct km_option *option, const char *value,
                                struct km_error *error)
{
    char min[KM_DURATION_TEXT_MAX];
    char max[KM_DURATION_TEXT_MAX];
    uint64_t ms;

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
        if (value[0] == '\0')
            return fail_option(option, "is empty", error);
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
    for (const struct km_option *option = parser->options; option->target; option++)
        if (!option->name)
            return set_value(parser, option, argument, error);

    return km_fail(error, KM_ERR_ARG, "unexpected argument '%s'", argument);
}

/* Handles the `result` that getopt_long returned for `argument`. */
static enum km_err take_argument(struct parser *parser, int result, const char *argument,
                                 struct km_error *error)
{
    if (result == OPERAND)
        return take_operand(parser, argument, error);

    const struct km_option *option = find_exact(parser->options, argument);

    if (!option)
        return km_fail(error, KM_ERR_ARG, "unknown option '%s'", argument);
    if (result == MISSING_VALUE)
        return km_fail(error, KM_ERR_ARG, "--%s needs a value: %s", option->name,
                       option->placeholder);
    if (result == INVALID_OPTION)
        return fail_option(option, "takes no value", error);

    return set_value(parser, option, optarg, error);
}

static void convert_table(const struct km_option *options, struct option *ret)
{
    for (const struct km_option *option = options; option->target; option++) {
        int has_arg = option->kind == KM_OPT_FLAG ? no_argument : required_argument;

        assert(option - options < KM_OPTIONS_MAX);
        if (option->name)
            *ret++ = (struct option){.name = option->name, .has_arg = has_arg};
    }
}

enum km_err km_options_parse(const struct km_option *options, int argc, char **argv,
                             struct km_error *error)
{
    struct option long_options[KM_OPTIONS_MAX + 1] = {0};
    struct parser parser = {.options = options};
    enum km_err err = KM_OK;

    convert_table(options, long_options);

    optind = 0; /* resets getopt_long, which then starts at argv[1] */
    for (int next = 1; !err; next = optind) {
        int result = getopt_long(argc, argv, GETOPT_MODE, long_options, NULL);

        if (result == -1)
            break;
        err = take_argument(&parser, result, argv[next], error);
    }

    /* The arguments after "--". */
    for (int i = optind; i < argc && !err; i++)
        err = take_operand(&parser, argv[i], error);

    for (size_t i = 0; options[i].target && !err; i++)
        if (options[i].is_required && !parser.is_given[i])
            err = fail_option(&options[i], "is missing", error);

    return err;
}
