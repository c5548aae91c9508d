/* SPDX-License-Identifier: Apache-2.0
 *
 * Lets a command choose the form of the messages that log.c writes to standard error.
 */
#ifndef KM_COMMON_UTIL_LOG_STYLE_H
#define KM_COMMON_UTIL_LOG_STYLE_H

#include "common/util/log.h"

/* If set, it gets each sanitized line, the message at its end, and the message's remedy or NULL. It
 * returns the text to write instead, or NULL. The logger frees that, so the module must not set it.
 * Set it before other threads log. */
extern char *(*km_log_style)(enum km_log_level level, const char *line, const char *message,
                             const char *remedy);

#endif
