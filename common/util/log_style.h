/* SPDX-License-Identifier: Apache-2.0
 *
 * Lets a command choose the form of the messages that log.c writes to standard error.
 */
#ifndef KM_COMMON_UTIL_LOG_STYLE_H
#define KM_COMMON_UTIL_LOG_STYLE_H

/* How a server's refusal begins if the request waits for votes. Commands of every version look for
 * these words. `id` is a format or a pattern for 16 hexadecimal digits. */
#define KM_APPROVAL_IS_PENDING(id) "approval " id " is pending "

/* If set, it gets each sanitized line, and returns the text to write instead, or NULL. The logger
 * frees that, so the module must not set it. Set it before other threads log. */
extern char *(*km_log_style)(const char *line);

#endif
