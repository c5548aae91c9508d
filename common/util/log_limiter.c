/* SPDX-License-Identifier: Apache-2.0
 *
 * Counts log lines in windows of one second. The lock is never held while a line is written. Any
 * thread.
 */
#include "common/util/log_limiter.h"

#include "common/util/clock.h"

#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>

void km_log_limiter_init(struct km_log_limiter *limiter)
{
    *limiter = (struct km_log_limiter){0};
    pthread_mutex_init(&limiter->lock, NULL);
}

void km_log_limiter_fini(struct km_log_limiter *limiter)
{
    km_log_limiter_flush(limiter);
    pthread_mutex_destroy(&limiter->lock);
}

/* Starts a new window if the second has changed, and then returns the number of lines that the old
 * one suppressed. Requires the lock. */
static unsigned advance_window(struct km_log_limiter *limiter)
{
    int64_t second = km_now_ms() / 1000;
    unsigned n_suppressed = limiter->n_suppressed;

    if (second == limiter->second)
        return 0;

    limiter->second = second;
    limiter->n_lines = 0;
    limiter->n_suppressed = 0;
    return n_suppressed;
}

static void log_suppressed(unsigned n)
{
    if (n > 0)
        km_log(KM_LOG_WARN, "%u similar messages were suppressed", n);
}

void km_log_limited(struct km_log_limiter *limiter, enum km_log_level level, const char *format,
                    ...)
{
    char line[512];
    va_list args;

    pthread_mutex_lock(&limiter->lock);
    unsigned n_suppressed = advance_window(limiter);
    bool is_allowed = limiter->n_lines < KM_LOG_LINES_PER_SECOND;
    if (is_allowed)
        limiter->n_lines++;
    else
        limiter->n_suppressed++;
    pthread_mutex_unlock(&limiter->lock);

    log_suppressed(n_suppressed);
    if (!is_allowed)
        return;

    va_start(args, format);
    vsnprintf(line, sizeof(line), format, args);
    va_end(args);
    km_log(level, "%s", line);
}

void km_log_limiter_flush(struct km_log_limiter *limiter)
{
    pthread_mutex_lock(&limiter->lock);
    unsigned n_suppressed = advance_window(limiter);
    pthread_mutex_unlock(&limiter->lock);

    log_suppressed(n_suppressed);
}
