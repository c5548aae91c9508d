/* SPDX-License-Identifier: Apache-2.0
 *
 * Printing of texts with several lines, and of their differences. The texts may come from a hostile
 * source, so control characters are replaced. Main thread only.
 */
#pragma once

#include "cli/core/cli.h"

#include <protobuf-c/protobuf-c.h>

/* A text and the name that a diff shows for it. Both are borrowed. */
struct cli_text {
    const char *name;
    ProtobufCBinaryData data;
};

/* Prints `text` to standard output or, with --json, makes it the field `name`. */
void cli_print_document(const char *name, ProtobufCBinaryData text);

/* Prints a unified diff to standard output, using diff(1). Prints nothing if the texts are equal.
 * Returns CLI_OK, or logs the cause and returns CLI_FAILED. */
enum cli_exit cli_print_diff(struct cli_text old, struct cli_text new);
