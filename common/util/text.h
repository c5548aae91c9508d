/* SPDX-License-Identifier: Apache-2.0
 *
 * The form of the text files that people write: UTF-8, with or without a byte order mark, with any
 * line ends. No other encoding is guessed. No state; any thread.
 */
#pragma once

#include "common/util/error.h"
#include "common/util/secret.h"

#include <protobuf-c/protobuf-c.h>

#define KM_TEXT_BOM "\xef\xbb\xbf" /* the byte order mark */

/* Checks that `text` is UTF-8 without zero bytes. The error has `name` and a line's number, but
 * nothing of the content. Errors: KM_ERR_CONF. */
enum km_err km_text_check(const char *name, ProtobufCBinaryData text,
                          struct km_error *error) KM_CHECKED;

/* Removes a byte order mark and makes each line end a newline, in place. Returns the new length,
 * and sets the bytes that become free to zero. It does not check the encoding. */
size_t km_text_normalize(uint8_t *text, size_t len);

/* Calls km_text_check, and then km_text_normalize, which updates `*len`. Errors: KM_ERR_CONF. */
enum km_err km_text_clean(const char *name, uint8_t *text, size_t *len,
                          struct km_error *error) KM_CHECKED;

/* Returns the part of a one-line file that an editor shows: without a byte order mark, and without
 * any final line ends. It does not check the encoding. */
ProtobufCBinaryData km_text_line(ProtobufCBinaryData saved);

/* Reduces `secret` to its km_text_line. */
void km_text_keep_line(struct km_secret *secret);

/* What a saved PIN or passphrase can stand for. Some programs take the invisible bytes of a file
 * for part of the secret, and others do not, so whoever checks an existing one tries each form. */
struct km_text_forms {
    ProtobufCBinaryData items[2]; /* the bytes as they are, then their km_text_line if it differs */
    size_t n;
};

/* Returns the forms of `saved`, which they point into. */
struct km_text_forms km_text_forms_of(ProtobufCBinaryData saved);
