/* SPDX-License-Identifier: Apache-2.0
 *
 * Table-driven parsing of long command-line options, for keymoot and keymootd.
 */
#pragma once

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>

#define KM_OPTIONS_MAX 40 /* rows of one table */

/* The type of an option's target. */
enum km_option_kind {
    KM_OPT_FLAG,     /* bool */
    KM_OPT_TEXT,     /* const char *, borrowed from argv; never empty */
    KM_OPT_OUTPUT,   /* likewise a path; "-" gives NULL, which stands for standard output */
    KM_OPT_PATH,     /* likewise, but "-" is an error */
    KM_OPT_NUMBER,   /* unsigned, within [min, max] */
    KM_OPT_DURATION, /* unsigned milliseconds, within [min, max]; see duration.h */
    KM_OPT_LIST,     /* struct km_option_list; the option may be repeated */
};

/* The values of a KM_OPT_LIST option, borrowed from argv. Initialize it with {0}. The caller frees
 * `items`, also after a failure. */
struct km_option_list {
    char **items; /* ends with NULL, unless it is NULL */
    size_t n;
};

/* One row of an option table. The table ends with {0}. */
struct km_option {
    const char *name; /* without "--"; NULL for the operand, of which there is at most one */
    enum km_option_kind kind;
    void *target;            /* left unchanged if the option is not given */
    const char *placeholder; /* the value's name in messages ("FILE"); NULL for flags */
    const char *help;        /* NULL hides the option from the help and from completion */
    bool is_required;
    /* If set, the option is required unless one of these is given, as in "@(id|object)". */
    const char *alternatives;
    const char *alias; /* a second name, which the help does not show; may be NULL */
    unsigned min;
    unsigned max;
};

/* Parses argv[1] onwards into the targets of `options`. Abbreviated options are errors, and so are
 * repeated ones other than lists. Uses the global state of getopt_long(3), so main thread only.
 * Errors: KM_ERR_ARG, KM_ERR_NOMEM. */
enum km_err km_options_parse(const struct km_option *options, int argc, char **argv,
                             struct km_error *error) KM_CHECKED;

/* Returns the row that `argument` ("--name", "--name=value", or "-o" for --out) names, or NULL. */
const struct km_option *km_options_find(const struct km_option *options, const char *argument);

/* True if `word` is one of the arguments after argv[0] and before any "--", with or without
 * "=VALUE". `argv` ends with NULL. It is for what must work even if the command line is invalid. */
bool km_arguments_have(char *const *argv, const char *word);

/* Returns the row that takes the operand, or NULL. */
const struct km_option *km_options_operand(const struct km_option *options);

/* True if the `len` bytes at `typed` are probably meant as `word`: they are at least its first
 * three letters, or differ from it by one added, missing or wrong letter, or by one swap. */
bool km_is_typo_of(const char *typed, size_t len, const char *word);

/* Returns how many bytes of `argument`, which starts with "-", a message may print: at most those
 * of "--name" or "-n". An attached value may be a secret. */
int km_option_name_len(const char *argument);
