/* SPDX-License-Identifier: Apache-2.0
 *
 * What every keymoot command uses: all of command.h, and table or JSON output. Results go to
 * standard output; an error is one line on standard error. Main thread only.
 */
#pragma once

#include "common/program/command/command.h"
#include "common/program/command/file_owner.h"

#define CLI_PEM_FILE_MAX (1024 * 1024)

#define COMMAND(group, name, run, flags, summary) enum cli_exit run(void);
#include "cli/core/commands.def"
#undef COMMAND

/* clang-format off */
/* The argument of km_protection_choose; `target` points to a const char *. */
#define CLI_PROTECTION_OPTION(target) \
    {"protection", KM_OPT_TEXT, target, "KIND", \
     .help = "what encrypts the master key: hsm, tpm or none (default: the first available)"}

/* The second argument of cli_prepare_key_file; `target` points to a const char *. */
#define CLI_KEY_CONFIG_OPTION(target) \
    {"server-config", KM_OPT_TEXT, target, "FILE", \
     .help = "the server.conf whose HSM encrypts that file, if it is not in the usual place"}
/* clang-format on */

/* --- output; these functions exit the process if memory runs out --- */

/* One column of a table. A list of them ends with {0}. */
struct cli_column {
    const char *heading; /* NULL: only in JSON; such columns come last */
    const char *json_name;
};

struct cli_table;

/* Creates a table that is printed as text or as the JSON object {"NAME": [row, ...]}. `name` and
 * `columns` must outlive it. Free it with cli_table_free. */
struct cli_table *cli_table_new(const char *name, const struct cli_column *columns, bool is_json);

/* Adds the next cell; rows fill from left to right. The text is sanitized. In JSON, an empty text
 * becomes null. */
void cli_table_cell(struct cli_table *table, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Adds a cell with a label of `len` arbitrary bytes: as km_label_escape writes it or, in JSON, as
 * km_result_label does. A terminal may get only the start of a long label. */
void cli_table_label(struct cli_table *table, const void *data, size_t len);

/* Adds a text cell with `n` items and `separator` between them. */
void cli_table_list(struct cli_table *table, const char *separator, char *const *items, size_t n);

/* Adds an integer cell, which right-aligns its column. */
void cli_table_number(struct cli_table *table, json_int_t number);

/* Adds a cell with the text of km_format_time. */
void cli_table_time(struct cli_table *table, uint64_t utc_ms);

/* Adds a cell that reads "yes" or "no", and is a boolean in JSON. */
void cli_table_bool(struct cli_table *table, bool value);

/* Names the columns that a narrow terminal may leave out, by heading, the least important first.
 * They are separated by commas. `headings` must outlive the table. */
void cli_table_set_optional(struct cli_table *table, const char *headings);

/* Prints the table to standard output. To fit a terminal, it leaves out empty and optional columns
 * and cuts long labels. If that is not enough, it prints each row as a list of its cells. */
void cli_table_print(const struct cli_table *table);

/* Prints the table as one part of a longer one. Each part has its own column widths. */
void cli_table_print_part(const struct cli_table *table, bool is_first);

/* Prints each row of a JSON table as one line. */
void cli_table_print_lines(const struct cli_table *table);

/* Returns the rows as an array (borrowed). A text table has one only with --json, or else NULL. */
json_t *cli_table_get_json(const struct cli_table *table);

/* Frees the table. NULL is fine. */
void cli_table_free(struct cli_table *table);

/* Calls km_result_merge, so that cli_exit prints the object. NULL counts as a failed allocation. */
void cli_json_print(json_t *value);
