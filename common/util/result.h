/* SPDX-License-Identifier: Apache-2.0
 *
 * The result of a command for --json: one object, which is printed when the command ends. A command
 * prints its text and states its fields whether or not the option was given. Only the thread that
 * has called km_result_open records fields. The process exits if memory runs out.
 */
#pragma once

#include "common/util/error.h"

#include <jansson.h>
#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>
#include <stdio.h>

/* A row of an option table; `target` points to a bool. */
#define KM_JSON_OPTION(target) {"json", KM_OPT_FLAG, target, .help = "print the result as JSON"}

/* Reserves standard output for JSON. What this process and its children print there then goes to
 * standard error, which may be a log: print secrets only with km_result_write_secret. */
void km_result_open(void);

/* Returns the original standard output, for JSON lines. */
FILE *km_result_stream(void);

/* Sets fields, as in "name=%s id=%u is_new=%d". %s is text as for km_result_label, or
 * NULL; %d is a boolean; %u, %zu and PRIu64 are numbers. */
void km_result_set(const char *format, ...) __attribute__((format(printf, 1, 2)));

/* Appends an object with such fields to the array in the field `list`. */
void km_result_append(const char *list, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Returns a new string that is exactly `label`, or null if that is empty. A label that is not UTF-8
 * or has a zero byte is written by km_label_escape. */
json_t *km_result_label(ProtobufCBinaryData label);

/* As json_dumps, but escapes all characters that a terminal would interpret. The caller frees the
 * text. */
char *km_result_format(const json_t *value, size_t flags);

/* Sets all fields of the object `fields`, and releases it. */
void km_result_merge(json_t *fields);

/* Writes a field with `len` bytes of UTF-8 at once, without copying them. The result must get
 * another field too. Without km_result_open, it writes only the bytes. Returns false, with errno,
 * after a write error. */
bool km_result_write_secret(const char *name, const void *text, size_t len);

/* Writes the next item of the array in the field `list` at once. A result can have one such field,
 * and then no secrets. */
void km_result_write_item(const char *list, const json_t *item);

/* Sets the JSON_REAL_PRECISION of the result. The default, 15 digits, hides rounding errors. */
void km_result_set_precision(size_t flag);

/* Records an error for km_result_close. Only the first counts, because later ones tend to be its
 * consequences. `remedy` and `request` may be NULL. */
void km_result_set_error(const char *message, const char *remedy,
                         const struct km_failed_request *request);

/* Logs `error`, and records it with km_result_set_error. */
void km_result_log_error(const struct km_error *error);

/* As km_result_log_error, and evaluates to `result`. */
#define KM_LOG_REASON(result, error) (km_result_log_error(error), (result))

/* Prints the result unless it is empty, and ignores later fields. Unless `error_code` is NULL, the
 * result gets the object "error", with that code and the recorded error. Also without
 * km_result_open, it flushes standard output and returns false after a write error. */
bool km_result_close(int exit_status, const char *error_code);
