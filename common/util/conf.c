/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads configuration files with OpenSSL's NCONF, which handles quotes, escapes and continuation
 * lines. NCONF keeps no line numbers, silently accepts duplicate keys, includes other files and
 * expands variables. The text is therefore scanned first, to record each key's line and to
 * refuse those features. Each key is then checked against the caller's table, in file order.
 * OpenSSL's own configuration is not affected. Any thread.
 */
#include "common/util/array.h"
#include "common/util/conf.h"
#include "common/util/file.h"
#include "common/util/sanitize.h"

#include <assert.h>
#include <errno.h>
#include <libgen.h>
#include <limits.h>
#include <openssl/conf.h>
#include <openssl/err.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define FILE_MAX (1u << 20) /* bytes of a configuration file */
#define NAME_LEN_MAX 128    /* bytes of a key or section name */
#define FOUND_MAX 80        /* bytes of the offending text that an error quotes */

struct entry {
    char section[NAME_LEN_MAX + 1];
    char name[NAME_LEN_MAX + 1]; /* "" for the section's header */
    unsigned line;
};

struct reader {
    const char *path;
    const struct km_conf_row *rows;
    void *target;
    struct km_error *error;
    char *text;
    struct entry *entries; /* in file order */
    size_t n_entries;
    CONF *conf;
    bool ignores_unknown;
};

static const char default_section[] = "default";

/* --- errors --- */

enum km_err km_conf_expected(struct km_error *error, const char *what)
{
    return km_fail(error, KM_ERR_CONF, "expected %s", what);
}

/* Prefixes the reason with the location and the offending text. Returns KM_ERR_CONF. */
static enum km_err locate(struct reader *r, unsigned line, const char *section, const char *key,
                          const char *found)
{
    char shown[FOUND_MAX + 4];

    snprintf(shown, sizeof(shown), "%.*s%s", FOUND_MAX, found,
             strlen(found) > FOUND_MAX ? "..." : "");
    km_sanitize_text(shown);
    km_error_set(r->error, "%s:%u: [%s]%s%s: found %s, %s", r->path, line, section,
                 key[0] != '\0' ? " " : "", key, shown, r->error->reason);
    return KM_ERR_CONF;
}

static enum km_err fail(struct reader *r, unsigned line, const char *section, const char *key,
                        const char *found, const char *expected)
{
    km_conf_expected(r->error, expected);
    return locate(r, line, section, key, found);
}

static enum km_err locate_value(struct reader *r, const struct entry *e, const char *value)
{
    char found[FOUND_MAX + 16];
    snprintf(found, sizeof(found), "\"%.*s\"%s", FOUND_MAX - 8, value,
             strlen(value) > FOUND_MAX - 8 ? "..." : "");
    return locate(r, e->line, e->section, e->name, value[0] != '\0' ? found : "nothing");
}

static enum km_err fail_value(struct reader *r, const struct entry *e, const char *value,
                              const char *expected)
{
    km_conf_expected(r->error, expected);
    return locate_value(r, e, value);
}

/* Appends `word` to a comma-separated list, truncating it at `len` bytes. */
static void list_add(char *list, size_t len, const char *word, size_t word_len)
{
    size_t used = strlen(list);
    snprintf(list + used, len - used, "%s%.*s", used > 0 && list[used - 1] != ' ' ? ", " : "",
             (int)word_len, word);
}

/* --- scanning --- */

static enum km_err read_text(struct reader *r)
{
    uint8_t *data = NULL;
    size_t len = 0;

    enum km_err err = km_file_read(r->path, FILE_MAX, &data, &len, r->error);
    if (err == KM_ERR_TOO_LARGE)
        return KM_ERR_CONF;
    if (err)
        return err == KM_ERR_NOMEM ? err : KM_ERR_IO;

    r->text = (char *)data;
    if (strlen(r->text) != len)
        return km_fail(r->error, KM_ERR_CONF, "%s: not a text file (it contains a NUL byte)",
                       r->path);
    return KM_OK;
}

static bool is_space(char c)
{
    return c == ' ' || c == '\t' || c == '\r' || c == '\v' || c == '\f';
}

static size_t name_length(const char *text)
{
    return strspn(text, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_.-");
}

/* Truncates `line` at a comment. Returns false if it contains an unquoted variable. */
static bool cut_comment(char *line)
{
    for (char *p = line; *p != '\0'; p++) {
        if (*p == '\\' && p[1] != '\0')
            p++;
        else if (*p == '\'' || *p == '"' || *p == '`') {
            char quote = *p++;
            while (*p != '\0' && *p != quote)
                p += p[0] == '\\' && p[1] != '\0' ? 2 : 1;
            if (*p == '\0')
                return true;
        } else if (*p == '#') {
            *p = '\0';
            return true;
        } else if (*p == '$')
            return false;
    }

    return true;
}

static enum km_err add_entry(struct reader *r, const char *section, const char *name,
                             size_t name_len, unsigned line)
{
    struct entry *grown = realloc(r->entries, (r->n_entries + 1) * sizeof(*grown));
    if (!grown)
        return KM_ERR_NOMEM;

    r->entries = grown;
    struct entry *e = &r->entries[r->n_entries++];
    snprintf(e->section, sizeof(e->section), "%s", section);
    snprintf(e->name, sizeof(e->name), "%.*s", (int)name_len, name);
    e->line = line;
    return KM_OK;
}

/* Scans one logical line: blank, [section] or name = value. A header updates `section`. */
static enum km_err scan_line(struct reader *r, char *line, unsigned number,
                             char section[NAME_LEN_MAX + 1])
{
    char *p = line;

    while (is_space(*p))
        p++;

    bool is_plain = cut_comment(p);
    if (*p == '\0')
        return KM_OK;

    if (*p == '[') {
        for (p++; is_space(*p); p++)
            ;

        size_t len = name_length(p);
        char *end = p + len;
        while (is_space(*end))
            end++;
        if (len == 0 || len > NAME_LEN_MAX || *end != ']' ||
            end[1 + strspn(end + 1, " \t\r\v\f")] != '\0')
            return fail(r, number, section, "", line, "a section's name in brackets: [name]");

        memcpy(section, p, len);
        section[len] = '\0';
        return add_entry(r, section, "", 0, number);
    }

    size_t len = name_length(p);
    char *equals = p + len;
    while (is_space(*equals))
        equals++;
    if (*p == '.')
        return fail(r, number, section, "", line,
                    "name = value (directives such as .include are not supported)");
    if (len == 0 || len > NAME_LEN_MAX || *equals != '=')
        return fail(r, number, section, "", line, "name = value");
    if (!is_plain) {
        *equals = '\0';
        p[len] = '\0';
        return fail(r, number, section, p, "a variable",
                    "a literal value (write \\$ for a dollar sign)");
    }

    for (size_t i = 0; i < r->n_entries; i++) {
        const struct entry *e = &r->entries[i];
        if (strcmp(e->section, section) == 0 && strlen(e->name) == len &&
            strncmp(e->name, p, len) == 0) {
            char expected[64];
            snprintf(expected, sizeof(expected), "it only once (first set on line %u)", e->line);
            p[len] = '\0';
            return fail(r, number, section, p, "a duplicate key", expected);
        }
    }

    return add_entry(r, section, p, len, number);
}

/* As in NCONF, a line is continued if it ends with a single backslash. */
static bool is_continued(const char *line, size_t len)
{
    return len > 0 && line[len - 1] == '\\' && (len == 1 || line[len - 2] != '\\');
}

static enum km_err scan_text(struct reader *r)
{
    enum km_err err = KM_OK;
    char section[NAME_LEN_MAX + 1];

    strcpy(section, default_section);
    char *logical = malloc(strlen(r->text) + 1);
    if (!logical)
        return KM_ERR_NOMEM;

    size_t used = 0;
    unsigned number = 0;
    unsigned first = 0;

    for (const char *p = r->text; *p != '\0' && err == KM_OK;) {
        size_t len = strcspn(p, "\n");
        const char *next = p + len + (p[len] == '\n');
        while (len > 0 && p[len - 1] == '\r')
            len--;

        number++;
        if (used == 0)
            first = number;
        memcpy(logical + used, p, len);
        used += len;
        p = next;
        if (is_continued(logical, used) && *next != '\0') {
            used--;
            continue;
        }

        logical[used] = '\0';
        used = 0;
        err = scan_line(r, logical, first, section);
    }

    free(logical);
    return err;
}

/* --- values --- */

static enum km_err load(struct reader *r)
{
    enum km_err err = KM_ERR_NOMEM;
    long line = 0;

    ERR_set_mark();
    BIO *bio = BIO_new_mem_buf(r->text, -1);
    r->conf = NCONF_new(NULL);
    if (!bio || !r->conf)
        goto out;
    if (NCONF_load_bio(r->conf, bio, &line) != 1) {
        const char *reason = ERR_reason_error_string(ERR_peek_last_error());
        err = fail(r, (unsigned)line, default_section, "", reason ? reason : "an error",
                   "OpenSSL's .conf format");
        goto out;
    }

    err = KM_OK;

out:
    BIO_free(bio);
    ERR_pop_to_mark();
    return err;
}

static enum km_err set_string(void *field, const char *value)
{
    char *copy = strdup(value);
    if (!copy)
        return KM_ERR_NOMEM;

    *(char **)field = copy;
    return KM_OK;
}

static enum km_err set_path(struct reader *r, void *field, const char *value)
{
    if (value[0] == '/')
        return set_string(field, value);

    char copy[PATH_MAX];
    char whole[2 * PATH_MAX];

    if (!km_path_absolute(r->path, copy)) {
        km_error_set(r->error, "%s: cannot resolve its directory: %s", r->path, strerror(errno));
        return KM_ERR_IO;
    }

    const char *directory = dirname(copy);
    snprintf(whole, sizeof(whole), "%s/%s", strcmp(directory, "/") == 0 ? "" : directory, value);
    return set_string(field, whole);
}

static bool uint_parse(const char *value, unsigned min, unsigned max, unsigned *ret)
{
    size_t digits = strspn(value, "0123456789");
    if (digits == 0 || digits > 10 || value[digits] != '\0')
        return false;

    unsigned long long n = strtoull(value, NULL, 10);
    if (n < min || n > max)
        return false;

    *ret = (unsigned)n;
    return true;
}

static bool bool_parse(const char *value, bool *ret)
{
    static const char *const words[] = {"no", "yes", "false", "true", "off", "on"};

    for (size_t i = 0; i < KM_COUNT(words); i++) {
        if (strcmp(value, words[i]) == 0) {
            *ret = i % 2 == 1;
            return true;
        }
    }

    return false;
}

/* Returns the index of `value` among `choices`, or -1 with the choices listed in `ret_expected`. */
static int choice_parse(const char *value, const char *choices, char *ret_expected, size_t len)
{
    snprintf(ret_expected, len, "one of ");
    int i = 0;
    for (const char *p = choices; *p != '\0'; i++) {
        size_t word = strcspn(p, "|");
        if (strlen(value) == word && strncmp(value, p, word) == 0)
            return i;

        list_add(ret_expected, len, p, word);
        p += word + (p[word] == '|');
    }

    return -1;
}

static enum km_err set_value(struct reader *r, const struct km_conf_row *row, const struct entry *e,
                             const char *value)
{
    void *field = (char *)r->target + row->offset;
    char expected[512];

    switch (row->kind) {
    case KM_CONF_STRING:
        return value[0] == '\0' ? fail_value(r, e, value, "a string") : set_string(field, value);
    case KM_CONF_PATH:
        return value[0] == '\0' ? fail_value(r, e, value, "a file name")
                                : set_path(r, field, value);
    case KM_CONF_UINT:
        snprintf(expected, sizeof(expected), "a number from %u to %u", row->min, row->max);
        return uint_parse(value, row->min, row->max, field) ? KM_OK
                                                            : fail_value(r, e, value, expected);
    case KM_CONF_BOOL:
        return bool_parse(value, field) ? KM_OK : fail_value(r, e, value, "yes or no");
    case KM_CONF_CHOICE:
        *(int *)field = choice_parse(value, row->choices, expected, sizeof(expected));
        return *(int *)field >= 0 ? KM_OK : fail_value(r, e, value, expected);
    case KM_CONF_SECTION: {
        enum km_err err = row->each(r->target, e->name, value, r->error);
        return err == KM_ERR_CONF ? locate_value(r, e, value) : err;
    }
    case KM_CONF_POLICY: /* set_given refuses it */
        break;
    }

    assert(!"unknown km_conf_kind");
    return KM_ERR_CONF;
}

/* --- the table --- */

static const struct km_conf_row *find_row(const struct km_conf_row *rows, const char *section,
                                          const char *name)
{
    for (; rows->section; rows++) {
        if (strcmp(rows->section, section) == 0 && (!rows->key || strcmp(rows->key, name) == 0))
            return rows;
    }

    return NULL;
}

static enum km_err fail_unknown(struct reader *r, const struct entry *e)
{
    char known[1024] = "one of ";
    bool is_section_known = false;

    for (const struct km_conf_row *row = r->rows; row->section; row++)
        is_section_known |= strcmp(row->section, e->section) == 0;

    for (const struct km_conf_row *row = r->rows; row->section; row++) {
        bool is_new = row == r->rows || strcmp(row->section, row[-1].section) != 0;

        if (row->kind == KM_CONF_POLICY)
            continue;
        if (is_section_known && strcmp(row->section, e->section) == 0)
            list_add(known, sizeof(known), row->key, strlen(row->key));
        if (!is_section_known && is_new && strcmp(row->section, default_section) != 0) {
            char shown[NAME_LEN_MAX + 3];
            snprintf(shown, sizeof(shown), "[%.*s]", NAME_LEN_MAX, row->section);
            list_add(known, sizeof(known), shown, strlen(shown));
        }
    }

    if (strcmp(known, "one of ") == 0)
        strcpy(known, is_section_known ? "no key here" : "no section");
    return fail(r, e->line, e->section, e->name,
                is_section_known ? "an unknown key" : "an unknown section", known);
}

static bool is_given(const struct reader *r, const struct km_conf_row *row,
                     unsigned *ret_header_line)
{
    *ret_header_line = 1;
    for (size_t i = 0; i < r->n_entries; i++) {
        const struct entry *e = &r->entries[i];
        if (strcmp(e->section, row->section) != 0)
            continue;
        if (e->name[0] == '\0')
            *ret_header_line = e->line;
        else if (!row->key || strcmp(row->key, e->name) == 0)
            return true;
    }

    return false;
}

/* Applies the defaults and reports missing required keys. */
static enum km_err set_absent(struct reader *r)
{
    for (const struct km_conf_row *row = r->rows; row->section; row++) {
        unsigned line;
        if (is_given(r, row, &line))
            continue;
        if (row->is_required)
            return fail(r, line, row->section, row->key ? row->key : "", "nothing",
                        row->key ? "a value (this key is required)"
                                 : "at least one name = value in this section");
        if (!row->init || row->kind == KM_CONF_SECTION)
            continue;

        struct entry e = {.line = 0};
        snprintf(e.section, sizeof(e.section), "%s", row->section);
        snprintf(e.name, sizeof(e.name), "%s", row->key);
        enum km_err err = set_value(r, row, &e, row->init);
        assert(err != KM_ERR_CONF); /* a default in the table must be valid */
        if (err != KM_OK)
            return err;
    }

    return KM_OK;
}

static enum km_err set_given(struct reader *r)
{
    for (size_t i = 0; i < r->n_entries; i++) {
        const struct entry *e = &r->entries[i];
        bool is_header = e->name[0] == '\0';
        if (is_header && strcmp(e->section, default_section) == 0)
            continue;

        const struct km_conf_row *row = r->rows;
        for (; is_header && row->section && strcmp(row->section, e->section) != 0; row++)
            ;
        if (!is_header)
            row = find_row(r->rows, e->section, e->name);
        if ((!row || !row->section) && r->ignores_unknown)
            continue;
        if (!row || !row->section)
            return fail_unknown(r, e);
        if (row->kind == KM_CONF_POLICY)
            return fail(r, e->line, e->section, e->name, "a setting of the cluster's policy",
                        "none in this file; use `keymoot policy apply` (docs/policy.md)");
        if (is_header)
            continue;

        const char *value = NCONF_get_string(r->conf, e->section, e->name);
        if (!value)
            return fail(r, e->line, e->section, e->name, "a line that OpenSSL parses differently",
                        "name = value");

        enum km_err err = set_value(r, row, e, value);
        if (err != KM_OK)
            return err;
    }

    return KM_OK;
}

static size_t field_size(enum km_conf_kind kind)
{
    static const size_t sizes[] = {
        [KM_CONF_STRING] = sizeof(char *),
        [KM_CONF_PATH] = sizeof(char *),
        [KM_CONF_UINT] = sizeof(unsigned),
        [KM_CONF_BOOL] = sizeof(bool),
        [KM_CONF_CHOICE] = sizeof(int),
        [KM_CONF_SECTION] = 0,
        [KM_CONF_POLICY] = 0,
    };

    return sizes[kind];
}

static void clear(const struct km_conf_row *rows, void *target)
{
    for (; rows->section; rows++)
        memset((char *)target + rows->offset, 0, field_size(rows->kind));
}

static enum km_err read_file(const char *path, const struct km_conf_row *rows, bool ignores_unknown,
                             void *target, struct km_error *error)
{
    struct km_error unused = {0};
    struct reader r = {.path = path,
                       .rows = rows,
                       .target = target,
                       .error = error ? error : &unused,
                       .ignores_unknown = ignores_unknown};
    enum km_err err;

    clear(rows, target);

    err = read_text(&r);
    if (err == KM_OK)
        err = scan_text(&r);
    if (err == KM_OK)
        err = load(&r);
    if (err == KM_OK)
        err = set_given(&r);
    if (err == KM_OK)
        err = set_absent(&r);

    if (err == KM_ERR_NOMEM)
        km_error_set(error, "%s: %s", path, km_err_text(err));
    if (err != KM_OK)
        km_conf_fini(rows, target);

    NCONF_free(r.conf);
    free(r.entries);
    free(r.text);
    return err;
}

enum km_err km_conf_read(const char *path, const struct km_conf_row *rows, void *target,
                         struct km_error *error)
{
    return read_file(path, rows, false /* ignores_unknown */, target, error);
}

enum km_err km_conf_read_subset(const char *path, const struct km_conf_row *rows, void *target,
                                struct km_error *error)
{
    return read_file(path, rows, true /* ignores_unknown */, target, error);
}

void km_conf_fini(const struct km_conf_row *rows, void *target)
{
    for (const struct km_conf_row *row = rows; row->section; row++) {
        if (row->kind == KM_CONF_STRING || row->kind == KM_CONF_PATH)
            free(*(char **)((char *)target + row->offset));
    }

    clear(rows, target);
}
