/* SPDX-License-Identifier: Apache-2.0
 *
 * One-line log messages to stderr, syslog or a file. Callers must never log a secret. Control
 * characters are replaced, so text from the network may be logged. Thread-safe, and safe in a
 * forked child.
 */
#pragma once

#include "common/util/error.h"

enum km_log_level { KM_LOG_ERROR, KM_LOG_WARN, KM_LOG_INFO, KM_LOG_DEBUG };

/* Sends messages up to `level` to `target`: "stderr" (the default), "syslog", "none" or an
 * absolute path. A file is opened for each message, so it can be rotated and no descriptor stays
 * open in the application. `program` prefixes each line. Both strings are copied. Errors:
 * KM_ERR_ARG for an invalid target or level, KM_ERR_NOMEM. */
enum km_err km_log_open(const char *program, const char *target,
                        enum km_log_level level) KM_CHECKED;

/* For the module, whose application may close descriptor 2 and reuse it for data. From now on,
 * messages for "stderr" are dropped unless that descriptor is not close-on-exec, and is either the
 * same file as now, a terminal, a pipe, or a file opened for appending. Call it once, before other
 * threads log. */
void km_log_guard_stderr(void);

/* Lets a command choose the form of messages on standard error. It gets each sanitized line, the
 * message at its end, and the message's remedy or NULL. It returns the text to write instead, or
 * NULL. The logger frees that, so the module must not set it. Set it before other threads log. */
extern char *(*km_log_style)(enum km_log_level level, const char *line, const char *message,
                             const char *remedy);

/* Changes the level and keeps the target. */
void km_log_set_level(enum km_log_level level);

/* Writes one line, unless `level` is above the current level. Preserves errno. */
void km_log(enum km_log_level level, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* Logs an error and evaluates to `result`: return KM_LOG_FAILURE(KM_ERR_IO, "cannot read %s",
 * path). */
#define KM_LOG_FAILURE(result, ...) (km_log(KM_LOG_ERROR, __VA_ARGS__), (result))
