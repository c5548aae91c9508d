/* SPDX-License-Identifier: Apache-2.0
 *
 * What strangers make us say: log lines that come at most a few per second, the rest counted, so
 * that nobody can fill the disk.
 */
#ifndef KM_UTIL_LOG_LIMITER_H
#define KM_UTIL_LOG_LIMITER_H

#include "common/util/log.h"

#include <pthread.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_LOG_LINES_PER_SECOND 5 /* a second */

struct km_log_limiter {
    pthread_mutex_t lock;
    int64_t second;
    unsigned n_lines, n_held;
};

void km_log_limiter_init(struct km_log_limiter *limiter);
void km_log_limiter_fini(struct km_log_limiter *limiter);

/* Logs, or counts. Any thread. */
void km_log_limited(struct km_log_limiter *limiter, enum km_log_level level, const char *format,
                    ...) __attribute__((format(printf, 3, 4)));

/* km_log for a message that requests can provoke. Each call site has its own rate limit, and
 * reports the number of suppressed lines with its next line. Any thread. */
#define KM_LOG_LIMITED(level, ...)                                                  \
    do {                                                                            \
        static struct km_log_limiter limiter = {.lock = PTHREAD_MUTEX_INITIALIZER}; \
        km_log_limited(&limiter, level, __VA_ARGS__);                               \
    } while (0)

/* Says how many were held back, if the second is over. Call it now and then. */
void km_log_limiter_flush(struct km_log_limiter *limiter);

#endif
