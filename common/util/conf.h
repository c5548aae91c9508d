/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads a file in OpenSSL's .conf format into a struct, using a table of the allowed keys. An
 * error names the file, line, section and key, and what was expected. Any thread.
 */
#pragma once

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>

enum km_conf_kind {
    KM_CONF_STRING,  /* char *, freed by km_conf_fini */
    KM_CONF_PATH,    /* char *; made absolute, relative to the file's directory */
    KM_CONF_UINT,    /* unsigned, within [min, max] */
    KM_CONF_BOOL,    /* bool: yes/no, true/false, on/off */
    KM_CONF_CHOICE,  /* int: index into `choices`, a "|"-separated list */
    KM_CONF_SECTION, /* any key of the section; passed to `each` in file order */
};

struct km_conf_row {
    const char *section; /* "default" for the keys before the first section */
    const char *key;     /* NULL: the whole section */
    enum km_conf_kind kind;
    size_t offset; /* into the caller's struct */
    bool is_required;
    unsigned min, max;   /* KM_CONF_UINT */
    const char *choices; /* KM_CONF_CHOICE */
    const char *init;    /* the default, parsed like a value; NULL leaves the field zero */
    /* KM_CONF_SECTION: called for each name = value. Errors: KM_ERR_CONF (from km_conf_expected),
     * KM_ERR_NOMEM. */
    enum km_err (*each)(void *target, const char *name, const char *value, struct km_error *error);
};

/* Turns a macro for a decimal number into the text for km_conf_row.init. */
#define KM_CONF_NUMBER(macro) KM_CONF_QUOTE(macro)
#define KM_CONF_QUOTE(text) #text

/* Rejects a value: sets the reason to "expected " followed by `what`, and returns KM_ERR_CONF.
 * `what` must not come from the file. km_conf_read adds the location and the value. */
enum km_err km_conf_expected(struct km_error *error, const char *what);

/* Reads `path` into `target` using `rows`, which ends with a row whose section is NULL. Unknown
 * sections, unknown keys and duplicate keys are errors. On failure `target` holds nothing to
 * free, and the reason has the form "FILE:LINE: [section] key: found ..., expected ...". Errors:
 * KM_ERR_CONF, KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_conf_read(const char *path, const struct km_conf_row *rows, void *target,
                         struct km_error *error) KM_CHECKED;

/* As km_conf_read, but parses `text` instead of reading `path`. text[len] must be a NUL. */
enum km_err km_conf_parse(const char *path, const char *text, size_t len,
                          const struct km_conf_row *rows, void *target,
                          struct km_error *error) KM_CHECKED;

/* As km_conf_read, but ignores the sections and keys that `rows` does not name. */
enum km_err km_conf_read_subset(const char *path, const struct km_conf_row *rows, void *target,
                                struct km_error *error) KM_CHECKED;

/* Frees the strings in `target` and zeroes the table's fields. The caller frees whatever its
 * `each` functions allocated. */
void km_conf_fini(const struct km_conf_row *rows, void *target);

/* Returns the VARIABLE of a `source` of the form env:VARIABLE, borrowed from it, or else NULL. */
const char *km_conf_variable(const char *source);
