/* SPDX-License-Identifier: Apache-2.0
 *
 * Rate-limited log lines about strangers, and who a stranger is. Any thread.
 */
#include "server/util/log_limiter.h"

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

/* Starts a new second if it is time; returns what the old one held back. */
static unsigned turn(struct km_log_limiter *limiter)
{
    int64_t second = km_now_ms() / 1000;
    if (second == limiter->second)
        return 0;

    unsigned held = limiter->n_held;
    limiter->second = second;
    limiter->n_lines = limiter->n_held = 0;
    return held;
}

static void say_held(unsigned held)
{
    if (held > 0)
        km_log(KM_LOG_WARN, "and %u more refusals of this kind within a second", held);
}

void km_log_limited(struct km_log_limiter *limiter, enum km_log_level level, const char *format,
                    ...)
{
    char line[512];

    va_list args;
    pthread_mutex_lock(&limiter->lock);

    unsigned held = turn(limiter);
    bool is_said = limiter->n_lines < KM_LOG_LINES_PER_SECOND;
    if (is_said)
        limiter->n_lines++;
    else
        limiter->n_held++;

    pthread_mutex_unlock(&limiter->lock);
    say_held(held);
    if (!is_said)
        return;

    va_start(args, format);
    vsnprintf(line, sizeof(line), format, args);
    va_end(args);
    km_log(level, "%s", line);
}

void km_log_limiter_flush(struct km_log_limiter *limiter)
{
    pthread_mutex_lock(&limiter->lock);
    unsigned held = turn(limiter);
    pthread_mutex_unlock(&limiter->lock);
    say_held(held);
}
