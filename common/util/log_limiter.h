/* SPDX-License-Identifier: Apache-2.0
 *
 * A rate limit for log messages that remote parties can provoke, so that they cannot fill the
 * disk. Messages beyond the limit are only counted.
 */
#pragma once

#include "common/util/log.h"

#include <pthread.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_LOG_LINES_PER_SECOND 5

struct km_log_limiter {
    pthread_mutex_t lock;
    int64_t second; /* the current window */
    unsigned n_lines;
    unsigned n_suppressed;
};

/* Initializes `limiter`. */
void km_log_limiter_init(struct km_log_limiter *limiter);

/* Calls km_log_limiter_flush and releases the lock's resources. */
void km_log_limiter_fini(struct km_log_limiter *limiter);

/* Like km_log, but writes at most KM_LOG_LINES_PER_SECOND lines per second. Any thread. */
void km_log_limited(struct km_log_limiter *limiter, enum km_log_level level, const char *format,
                    ...) __attribute__((format(printf, 3, 4)));

/* km_log for a message that requests can provoke. Each call site has its own rate limit, and
 * reports the number of suppressed lines with its next line. Any thread. */
#define KM_LOG_LIMITED(level, ...)                                                  \
    do {                                                                            \
        static struct km_log_limiter limiter = {.lock = PTHREAD_MUTEX_INITIALIZER}; \
        km_log_limited(&limiter, level, __VA_ARGS__);                               \
    } while (0)

/* Logs the number of suppressed lines if their second has ended. Call it periodically. Any
 * thread. */
void km_log_limiter_flush(struct km_log_limiter *limiter);
