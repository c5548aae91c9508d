/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads configuration files. The syntax is that of OpenSSL's config(5), with its quotes, escapes
 * and continuation lines, but without variables and directives. The text is first split into
 * entries, in place. Each entry is then checked against the caller's table, in file order. Any
 * thread.
 */
#include "common/util/conf.h"
#include "common/util/file.h"
#include "common/util/sanitize.h"

#include "common/util/array.h"
#include "common/util/text.h"
#include "common/util/try.h"

#include <assert.h>
#include <errno.h>
#include <libgen.h>
#include <limits.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define FILE_MAX (1u << 20) /* bytes of a configuration file */
#define NAME_LEN_MAX 128    /* bytes of a key or section name */
#define FOUND_MAX 80        /* bytes of the offending text that an error quotes */
#define ENTRIES_MAX 4096    /* bounds the search for duplicates */
#define SPACES " \t"
#define QUOTES "'\"`"

/* The strings are borrowed from the reader's text. */
struct entry {
    const char *section;
    const char *name; /* "" for the section's header */
    const char *value;
    unsigned line;
};

struct reader {
    const char *path;
    const struct km_conf_row *rows;
    void *target;
    struct km_error *error;
    char *text; /* owned; read from `path` if NULL */
    size_t len;
    struct entry *entries; /* in file order */
    size_t n_entries;
    const char *section; /* of the line that is being scanned */
    bool ignores_unknown;
};

static const char default_section[] = "default";

/* --- errors --- */

enum km_err km_conf_expected(struct km_error *error, const char *what)
{
    if (!error)
        return KM_ERR_CONF;

    km_error_set_constant(error, what);
    return km_fail_amended(error, KM_ERR_CONF, "expected %s", error->cause);
}

/* Returns a remark on a character of `text` that a message cannot show, or "". */
static const char *name_invisible(const char *text)
{
    if (strstr(text, "\u00a0") || strstr(text, "\u202f"))
        return " (with a no-break space)";
    if (strstr(text, "\u200b") || strstr(text, "\ufeff"))
        return " (with a zero-width space)";
    return "";
}

/* Prefixes the reason with the location and the offending text. Returns KM_ERR_CONF. */
static enum km_err locate(struct reader *r, unsigned line, const char *section, const char *key,
                          const char *found)
{
    char shown[FOUND_MAX + sizeof("...")];

    snprintf(shown, sizeof(shown), "%.*s%s", FOUND_MAX, found,
             strlen(found) > FOUND_MAX ? "..." : "");
    km_sanitize_text(shown);
    km_error_amend(r->error, "%s:%u: [%s]%s%s: found %s%s, %s", r->path, line, section,
                   key[0] != '\0' ? " " : "", key, shown, name_invisible(found), r->error->cause);
    return KM_ERR_CONF;
}

static enum km_err fail(struct reader *r, unsigned line, const char *section, const char *key,
                        const char *found, const char *expected)
{
    km_conf_expected(r->error, expected);
    return locate(r, line, section, key, found);
}

static enum km_err locate_value(struct reader *r, const struct entry *e)
{
    char found[FOUND_MAX + 16];
    snprintf(found, sizeof(found), "\"%.*s\"%s", FOUND_MAX - 8, e->value,
             strlen(e->value) > FOUND_MAX - 8 ? "..." : "");
    return locate(r, e->line, e->section, e->name, e->value[0] != '\0' ? found : "nothing");
}

static enum km_err fail_value(struct reader *r, const struct entry *e, const char *expected)
{
    km_conf_expected(r->error, expected);
    return locate_value(r, e);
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
    r->len = len;
    return KM_OK;
}

static char *skip_spaces(char *text)
{
    return text + strspn(text, SPACES);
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
        else if (strchr(QUOTES, *p)) {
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

static char unescape(char c)
{
    static const char letters[] = "nrbt";
    static const char controls[] = "\n\r\b\t";
    const char *letter = strchr(letters, c);

    if (!letter)
        return c;
    return controls[letter - letters];
}

/* Removes trailing spaces, quotes and escapes from `value` in place, and returns it. */
static char *decode_value(char *value)
{
    const char *end = value + strlen(value);
    char *out = value;
    char quote = '\0';

    while (end > value && strchr(SPACES, end[-1]))
        end--;

    for (const char *p = value; p < end; p++) {
        bool is_escaped = *p == '\\';
        if (is_escaped && ++p == end)
            break;

        /* Between quotes, a backslash only protects the next character: "\n" is the letter n. */
        if (is_escaped && !quote)
            *out++ = unescape(*p);
        else if (!is_escaped && *p == quote)
            quote = '\0';
        else if (!quote && strchr(QUOTES, *p))
            quote = *p;
        else
            *out++ = *p;
    }

    assert(out <= end);
    *out = '\0';
    return value;
}

static enum km_err add_entry(struct reader *r, const char *name, const char *value, unsigned line)
{
    if (r->n_entries == ENTRIES_MAX)
        return km_fail(r->error, KM_ERR_CONF,
                       "%s:%u: more than %d settings" KM_REMEDY "check the path", r->path, line,
                       ENTRIES_MAX);

    struct entry *grown = realloc(r->entries, (r->n_entries + 1) * sizeof(*grown));
    if (!grown)
        return KM_ERR_NOMEM;

    r->entries = grown;
    r->entries[r->n_entries++] = (struct entry){r->section, name, value, line};
    return KM_OK;
}

static enum km_err scan_header(struct reader *r, char *line, unsigned number)
{
    char *name = skip_spaces(skip_spaces(line) + 1);
    size_t len = name_length(name);
    char *end = skip_spaces(name + len);

    if (len == 0 || len > NAME_LEN_MAX || *end != ']' || *skip_spaces(end + 1) != '\0')
        return fail(r, number, r->section, "", line, "a section's name in brackets: [name]");

    name[len] = '\0';
    r->section = name;
    return add_entry(r, "", "", number);
}

/* Scans one logical line: blank, [section] or name = value. */
static enum km_err scan_line(struct reader *r, char *line, unsigned number)
{
    bool is_plain = cut_comment(line);
    char *name = skip_spaces(line);
    size_t len = name_length(name);
    char *equals = skip_spaces(name + len);

    if (*name == '\0')
        return KM_OK;
    if (*name == '[')
        return scan_header(r, line, number);
    if (*name == '.')
        return fail(r, number, r->section, "", line,
                    "name = value (directives such as .include are not supported)");
    if (len == 0 || len > NAME_LEN_MAX || *equals != '=')
        return fail(r, number, r->section, "", line, "name = value");

    name[len] = '\0';
    if (!is_plain)
        return fail(r, number, r->section, name, "a variable",
                    "a literal value (write \\$ for a dollar sign)");

    for (size_t i = 0; i < r->n_entries; i++) {
        const struct entry *e = &r->entries[i];
        if (strcmp(e->section, r->section) == 0 && strcmp(e->name, name) == 0) {
            char expected[64];
            snprintf(expected, sizeof(expected), "it only once (first set on line %u)", e->line);
            return fail(r, number, r->section, name, "a duplicate key", expected);
        }
    }

    return add_entry(r, name, decode_value(skip_spaces(equals + 1)), number);
}

/* A line is continued if it ends with a single backslash. */
static bool is_continued(const char *line, size_t len)
{
    return len > 0 && line[len - 1] == '\\' && (len == 1 || line[len - 2] != '\\');
}

/* Joins the line at `*text` with its continuation lines in place, and returns it. Advances `*text`
 * and the line `*number` past them. */
static char *next_line(char **text, unsigned *number)
{
    char *line = *text;
    size_t used = 0;

    while (**text != '\0') {
        char *part = *text;
        size_t len = strcspn(part, "\n");

        *text = part + len + (part[len] == '\n');
        (*number)++;

        assert(line + used <= part);
        memmove(line + used, part, len);
        used += len;
        if (!is_continued(line, used))
            break;
        used--;
    }

    line[used] = '\0';
    return line;
}

static enum km_err scan_text(struct reader *r)
{
    unsigned number = 1;

    r->section = default_section;
    for (char *rest = r->text; *rest != '\0';) {
        unsigned first = number;
        KM_TRY(scan_line(r, next_line(&rest, &number), first));
    }

    return KM_OK;
}

/* --- values --- */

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

    if (!km_path_absolute(r->path, copy))
        return km_fail(r->error, KM_ERR_IO, "%s: cannot resolve its directory: %s", r->path,
                       strerror(errno));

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

static enum km_err set_value(struct reader *r, const struct km_conf_row *row, const struct entry *e)
{
    const char *value = e->value;
    void *field = (char *)r->target + row->offset;
    char expected[512];

    switch (row->kind) {
    case KM_CONF_STRING:
        return value[0] == '\0' ? fail_value(r, e, "a string") : set_string(field, value);
    case KM_CONF_PATH:
        return value[0] == '\0' ? fail_value(r, e, "a file name") : set_path(r, field, value);
    case KM_CONF_UINT:
        snprintf(expected, sizeof(expected), "a number from %u to %u", row->min, row->max);
        return uint_parse(value, row->min, row->max, field) ? KM_OK : fail_value(r, e, expected);
    case KM_CONF_BOOL:
        return bool_parse(value, field) ? KM_OK : fail_value(r, e, "yes or no");
    case KM_CONF_CHOICE:
        *(int *)field = choice_parse(value, row->choices, expected, sizeof(expected));
        return *(int *)field >= 0 ? KM_OK : fail_value(r, e, expected);
    case KM_CONF_SECTION: {
        enum km_err err = row->each(r->target, e->name, value, r->error);
        return err == KM_ERR_CONF ? locate_value(r, e) : err;
    }
    }

    assert(!"unknown km_conf_kind");
    return KM_ERR_CONF;
}

/* --- the table --- */

/* Returns the row for `e`, or NULL. For a section's header, that is the section's first row. */
static const struct km_conf_row *find_row(const struct km_conf_row *rows, const struct entry *e)
{
    bool is_header = e->name[0] == '\0';

    for (; rows->section; rows++) {
        if (strcmp(rows->section, e->section) == 0 &&
            (is_header || !rows->key || strcmp(rows->key, e->name) == 0))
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

        const struct entry e = {row->section, row->key, row->init, 0 /* line */};
        enum km_err err = set_value(r, row, &e);
        assert(err != KM_ERR_CONF); /* a default in the table must be valid */
        KM_TRY(err);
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

        const struct km_conf_row *row = find_row(r->rows, e);
        if (!row && r->ignores_unknown)
            continue;
        if (!row)
            return fail_unknown(r, e);
        if (!is_header)
            KM_TRY(set_value(r, row, e));
    }

    return KM_OK;
}

static void clear(const struct km_conf_row *rows, void *target)
{
    static const size_t sizes[KM_CONF_SECTION + 1] = {
        [KM_CONF_STRING] = sizeof(char *), [KM_CONF_PATH] = sizeof(char *),
        [KM_CONF_UINT] = sizeof(unsigned), [KM_CONF_BOOL] = sizeof(bool),
        [KM_CONF_CHOICE] = sizeof(int),
    };

    for (; rows->section; rows++)
        memset((char *)target + rows->offset, 0, sizes[rows->kind]);
}

static enum km_err read_entries(struct reader *r)
{
    if (!r->text)
        KM_TRY(read_text(r));
    KM_TRY(km_text_clean(r->path, (uint8_t *)r->text, &r->len, r->error));
    KM_TRY(scan_text(r));
    KM_TRY(set_given(r));
    return set_absent(r);
}

/* The caller sets `r.path`, and optionally `r.text` with `r.len`, or `r.ignores_unknown`. */
static enum km_err fill_target(struct reader r, const struct km_conf_row *rows, void *target,
                               struct km_error *error)
{
    struct km_error unused = {0};

    r.rows = rows;
    r.target = target;
    r.error = error ? error : &unused;
    clear(rows, target);

    enum km_err err = read_entries(&r);
    if (err == KM_ERR_NOMEM)
        km_error_set(error, "%s: %s", r.path, km_err_text(err));
    if (err != KM_OK)
        km_conf_fini(rows, target);

    free(r.entries);
    free(r.text);
    return err;
}

enum km_err km_conf_read(const char *path, const struct km_conf_row *rows, void *target,
                         struct km_error *error)
{
    return fill_target((struct reader){.path = path}, rows, target, error);
}

enum km_err km_conf_parse(const char *path, const char *text, size_t len,
                          const struct km_conf_row *rows, void *target, struct km_error *error)
{
    struct reader r = {.path = path, .text = calloc(len + 1, 1), .len = len};

    if (!r.text)
        return km_fail(error, KM_ERR_NOMEM, "%s: %s", path, km_err_text(KM_ERR_NOMEM));

    memcpy(r.text, text, len);
    return fill_target(r, rows, target, error);
}

enum km_err km_conf_read_subset(const char *path, const struct km_conf_row *rows, void *target,
                                struct km_error *error)
{
    return fill_target((struct reader){.path = path, .ignores_unknown = true}, rows, target, error);
}

void km_conf_fini(const struct km_conf_row *rows, void *target)
{
    for (const struct km_conf_row *row = rows; row->section; row++) {
        if (row->kind == KM_CONF_STRING || row->kind == KM_CONF_PATH)
            free(*(char **)((char *)target + row->offset));
    }

    clear(rows, target);
}

const char *km_conf_variable(const char *source)
{
    if (strncmp(source, "env:", strlen("env:")) != 0)
        return NULL;
    return source + strlen("env:");
}
