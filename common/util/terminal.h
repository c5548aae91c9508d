/* SPDX-License-Identifier: Apache-2.0
 *
 * Messages for people. A terminal gets wrapped lines and color; a pipe or a file gets neither.
 */
#pragma once

#include <stdbool.h>
#include <stdio.h>

/* Gives the log on standard error the form of a command's messages, and passes errors to
 * km_result_set_error. Servers do not call it. */
void km_terminal_open(void);

/* True if `out` is a terminal, and neither NO_COLOR nor TERM forbids color. */
bool km_terminal_has_color(FILE *out);

/* Returns the width of `out` in columns, or INT_MAX if it is not a terminal or has no size. */
int km_terminal_width(FILE *out);

/* Returns the escape sequence for a text that begins with a word such as "error", or NULL. */
const char *km_terminal_color_of(const char *text);

/* As fprintf, at the start of a line. On a terminal, it colors a first word such as "warning", and
 * continues long lines after `indent` spaces. Commands stay pasteable. */
int km_print_hanging(FILE *out, int indent, const char *format, ...)
    __attribute__((format(printf, 3, 4)));
#define km_print(out, ...) km_print_hanging(out, 0, __VA_ARGS__)
