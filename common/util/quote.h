/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes the names that users have chosen for a terminal or a shell, without losing any byte. No
 * state; any thread.
 */
#pragma once

#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>

#define KM_CUT_MARK "..."       /* ends a label that a server or a table has shortened */
#define KM_LISTED_LABEL_MAX 512 /* bytes of a label in kmw.KeyInfo, with any KM_CUT_MARK */
#define KM_QUOTED_SIZE (4 * KM_LISTED_LABEL_MAX + 1)

/* Writes `label` as printable text, and returns `ret`. A printable label stays as it is. In any
 * other, each unprintable byte and each backslash becomes \xNN. */
const char *km_label_escape(ProtobufCBinaryData label, char ret[KM_QUOTED_SIZE]);

/* Reverses km_label_escape. Returns the label's length, or 0 unless `text` is the result for an
 * unprintable label. */
size_t km_label_unescape(const char *text, uint8_t ret[KM_LISTED_LABEL_MAX]);

/* Writes `text` as one word of a shell's command line (POSIX.1-2024), and returns `ret`. It adds
 * quotes only where they are needed. The result is printable and has no backtick. */
const char *km_shell_quote(const char *text, char ret[KM_QUOTED_SIZE]);

/* The same, in a buffer that lasts until the end of the enclosing block. */
#define KM_LABEL_TEXT(label) km_label_escape(label, (char[KM_QUOTED_SIZE]){})
#define KM_SHELL_WORD(text) km_shell_quote(text, (char[KM_QUOTED_SIZE]){})
