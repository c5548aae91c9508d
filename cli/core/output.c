/* SPDX-License-Identifier: Apache-2.0
 *
 * Output as text tables (libsmartcols) or as JSON (Jansson), from the same cells. Text in cells is
 * sanitized, because it may come from a compromised server or client. Main thread.
 */
#include "config.h"

#include "cli/core/cli.h"

#include "common/util/hex.h"
#include "common/util/quote.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <assert.h>
#include <fnmatch.h>
#include <libsmartcols.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>
#include <wchar.h>

#define COLUMNS_MAX 40 /* of a text table; one has a column for each server */
#define LABEL_WIDTH_MIN 16

struct cli_table {
    const char *name;
    const struct cli_column *columns;
    size_t n_columns;
    size_t next_column;

    /* For text; NULL for JSON. */
    struct libscols_table *text;
    struct libscols_line *line;
    const char *optional;       /* may be NULL */
    size_t label_column;        /* of cli_table_label, or COLUMNS_MAX */
    size_t widths[COLUMNS_MAX]; /* of the widest cells, without the headings */

    /* For JSON; NULL for text, unless the command has --json. */
    json_t *rows;
    json_t *row;
};

void cli_json_print(json_t *value)
{
    km_check_allocation(value != NULL);
    km_result_merge(value);
}

struct cli_table *cli_table_new(const char *name, const struct cli_column *columns, bool is_json)
{
    struct cli_table *table = km_calloc(1, sizeof(*table));

    table->name = name;
    table->columns = columns;
    table->label_column = COLUMNS_MAX;

    if (is_json || cli_options.is_json)
        table->rows = json_array();
    if (!is_json)
        table->text = scols_new_table();
    km_check_allocation(table->text || (is_json && table->rows));

    for (const struct cli_column *column = columns; column->json_name; column++) {
        table->n_columns++;
        if (!is_json && column->heading)
            km_check_allocation(scols_table_new_column(table->text, column->heading, 0, 0));
    }

    return table;
}

/* Returns the column of the next cell, starting a new row if necessary. */
static size_t advance(struct cli_table *table)
{
    size_t column = table->next_column;

    if (column == 0 && table->rows) {
        table->row = json_object();
        km_check_allocation(json_array_append_new(table->rows, table->row) == 0);
    }
    if (column == 0 && table->text) {
        table->line = scols_table_new_line(table->text, NULL);
        km_check_allocation(table->line != NULL);
    }

    table->next_column = (column + 1) % table->n_columns;
    return column;
}

static bool shows_state(const struct cli_column *column)
{
    return fnmatch("@(STATE|STATUS|RESULT|UP|SERVING)", column->heading, FNM_EXTMATCH) == 0;
}

/* Returns the number of terminal columns that libsmartcols needs for `text`. */
static size_t width_of(const char *text)
{
    size_t width = 0;

    while (*text != '\0') {
        wchar_t character;
        int len = mbtowc(&character, text, strlen(text));

        width += len > 0 ? (size_t)MAX(wcwidth(character), 0) : 0;
        text += MAX(len, 1);
    }

    return width;
}

/* Adds a cell in the table's format. Takes `value`. */
static void add_cell(struct cli_table *table, const char *text, json_t *value)
{
    size_t i = advance(table);
    const struct cli_column *column = &table->columns[i];

    if (table->rows)
        km_check_allocation(json_object_set(table->row, column->json_name, value) == 0);

    if (table->text && column->heading) {
        size_t width = width_of(text);

        assert(i < COLUMNS_MAX);
        table->widths[i] = MAX(table->widths[i], width);
        km_check_allocation(scols_line_set_data(table->line, i, text) == 0);
        if (shows_state(column) && km_terminal_color_of(text))
            scols_cell_set_color(scols_line_get_cell(table->line, i), km_terminal_color_of(text));
        if (json_is_integer(value))
            scols_column_set_flags(scols_table_get_column(table->text, i), SCOLS_FL_RIGHT);
    }

    json_decref(value);
}

void cli_table_cell(struct cli_table *table, const char *format, ...)
{
    KM_CLEANUP(km_freep) char *text = NULL;
    va_list args;

    va_start(args, format);
    km_check_allocation(vasprintf(&text, format, args) >= 0);
    va_end(args);

    km_sanitize_text(text);
    add_cell(table, text, text[0] != '\0' ? json_string(text) : json_null());
}

void cli_table_label(struct cli_table *table, const void *data, size_t len)
{
    const ProtobufCBinaryData label = {len, (uint8_t *)data};
    const struct cli_column *column = &table->columns[table->next_column];
    json_auto_t *value = km_result_label(label);
    char name[64];

    if (column->heading)
        table->label_column = table->next_column;
    add_cell(table, KM_LABEL_TEXT(label), json_incref(value));
    if (!table->rows || json_string_length(value) == len)
        return;

    /* JSON cannot hold these bytes, so the string has them escaped. */
    KM_CLEANUP(km_freep) char *hex = km_calloc(KM_HEX_SIZE(len), 1);

    snprintf(name, sizeof(name), "%s_hex", column->json_name);
    km_hex_encode(data, len, hex, KM_HEX_SIZE(len));
    km_check_allocation(json_object_set_new(table->row, name, json_string(hex)) == 0);
}

void cli_table_list(struct cli_table *table, const char *separator, char *const *items, size_t n)
{
    KM_CLEANUP(km_freep) char *text = NULL;
    size_t len = 0;
    FILE *out = open_memstream(&text, &len);

    km_check_allocation(out != NULL);
    for (size_t i = 0; i < n; i++)
        fprintf(out, "%s%s", i > 0 ? separator : "", items[i]);
    km_check_allocation(fclose(out) == 0);

    cli_table_cell(table, "%s", text);
}

void cli_table_number(struct cli_table *table, json_int_t number)
{
    char text[24];

    snprintf(text, sizeof(text), "%" JSON_INTEGER_FORMAT, number);
    add_cell(table, text, json_integer(number));
}

void cli_table_time(struct cli_table *table, uint64_t utc_ms)
{
    char text[KM_TIME_SIZE];

    cli_table_cell(table, "%s", km_format_time(utc_ms, text));
}

void cli_table_bool(struct cli_table *table, bool value)
{
    add_cell(table, value ? "yes" : "no", json_boolean(value));
}

json_t *cli_table_get_json(const struct cli_table *table)
{
    return table->rows;
}

void cli_table_set_optional(struct cli_table *table, const char *headings)
{
    table->optional = headings;
}

static size_t table_width(const struct cli_table *table)
{
    size_t width = 0;

    for (size_t i = 0; table->columns[i].heading; i++)
        if (!scols_column_is_hidden(scols_table_get_column(table->text, i)))
            width += (width > 0) + MAX(table->widths[i], strlen(table->columns[i].heading));
    return width;
}

/* Returns the index of the column whose heading is the `len` bytes at `name`, or COLUMNS_MAX. */
static size_t find_column(const struct cli_table *table, const char *name, size_t len)
{
    for (size_t i = 0; table->columns[i].heading; i++)
        if (strlen(table->columns[i].heading) == len &&
            !memcmp(table->columns[i].heading, name, len))
            return i;
    return COLUMNS_MAX;
}

static void hide_column(const struct cli_table *table, size_t i)
{
    assert(i < COLUMNS_MAX);
    scols_column_set_flags(scols_table_get_column(table->text, i), SCOLS_FL_HIDDEN);
}

/* Hides columns while the table is too wide. Returns true if one of them was not empty. */
static bool narrow(const struct cli_table *table, size_t limit)
{
    bool has_omitted = false;

    for (size_t i = 0; table->columns[i].heading && table_width(table) > limit; i++)
        if (table->widths[i] == 0)
            hide_column(table, i);

    for (const char *name = table->optional; name && *name && table_width(table) > limit;) {
        size_t len = strcspn(name, ",");

        hide_column(table, find_column(table, name, len));
        name += len + (name[len] == ',');
        has_omitted = true;
    }

    return has_omitted;
}

/* Any client can choose a long label, so that must not turn a whole table into lists. Returns false
 * if the labels cannot give up `excess` columns. */
static bool cut_labels(const struct cli_table *table, size_t excess)
{
    const size_t i = table->label_column;

    if (i == COLUMNS_MAX || scols_column_is_hidden(scols_table_get_column(table->text, i)) ||
        table->widths[i] < excess + LABEL_WIDTH_MIN)
        return false;

    struct libscols_iter *lines = scols_new_iter(SCOLS_ITER_FORWARD);
    km_check_allocation(lines != NULL);
    for (struct libscols_line *line; scols_table_next_line(table->text, lines, &line) == 0;) {
        const char *label = scols_cell_get_data(scols_line_get_cell(line, i));
        char text[KM_QUOTED_SIZE + sizeof(KM_CUT_MARK)];

        snprintf(text, KM_QUOTED_SIZE, "%s", label ? label : "");
        for (size_t len = strlen(text); width_of(text) > table->widths[i] - excess;) {
            len = km_printable_len(text, len - 1); /* ends before a character, not within one */
            strcpy(&text[len], KM_CUT_MARK);
        }
        km_check_allocation(scols_line_set_data(line, i, text) == 0);
    }

    scols_free_iter(lines);
    return true;
}

static void print_as_lists(const struct cli_table *table, size_t limit)
{
    struct libscols_iter *lines = scols_new_iter(SCOLS_ITER_FORWARD);
    struct libscols_line *line = NULL;

    km_check_allocation(lines != NULL);
    for (size_t n = 0; scols_table_next_line(table->text, lines, &line) == 0; n++) {
        if (n > 0)
            putchar('\n');

        for (size_t i = 0; table->columns[i].heading; i++) {
            const char *text = scols_cell_get_data(scols_line_get_cell(line, i));

            if (!text || text[0] == '\0')
                continue;

            /* Wrapping merges runs of spaces, so do it only where necessary, and not in a label. */
            int column = printf("%-15s", table->columns[i].heading);
            if ((size_t)column + width_of(text) < limit || i == table->label_column)
                printf(" %s\n", text);
            else
                cli_print_wrapped(column, "\n                ", text);
        }
    }

    scols_free_iter(lines);
}

void cli_table_print(const struct cli_table *table)
{
    const size_t limit = (size_t)km_terminal_width(stdout);

    if (!table->text) {
        cli_json_print(json_pack("{s:O}", table->name, table->rows));
        return;
    }

    bool has_omitted = narrow(table, limit);
    size_t width = table_width(table);
    if (width > limit && !cut_labels(table, width - limit)) {
        print_as_lists(table, limit);
        return;
    }

    /* Keep libsmartcols from fitting the table again, which would break cells across lines. */
    scols_table_set_termforce(table->text, SCOLS_TERMFORCE_NEVER);
    scols_table_enable_noencoding(table->text, true); /* it would change backslashes in names */
    scols_table_enable_colors(table->text, km_terminal_has_color(stdout));
    km_check_allocation(scols_print_table(table->text) == 0);
    if (has_omitted || width > limit)
        puts("(Some columns do not fit. Output to a pipe or a file has all of them.)");
}

void cli_table_print_part(const struct cli_table *table, bool is_first)
{
    if (!table->text) {
        for (size_t i = 0; i < json_array_size(table->rows); i++)
            km_result_write_item(table->name, json_array_get(table->rows, i));
        return;
    }

    /* Repeat the headings on a terminal, where the parts may omit different columns. */
    scols_table_enable_noheadings(table->text, !is_first && !isatty(STDOUT_FILENO));
    cli_table_print(table);
}

void cli_table_print_lines(const struct cli_table *table)
{
    for (size_t i = 0; i < json_array_size(table->rows); i++) {
        KM_CLEANUP(km_freep)
        char *line = km_result_format(json_array_get(table->rows, i), JSON_COMPACT);

        fprintf(km_result_stream(), "%s\n", line);
    }
}

void cli_table_free(struct cli_table *table)
{
    if (!table)
        return;

    scols_unref_table(table->text);
    json_decref(table->rows);
    free(table);
}
