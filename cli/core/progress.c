/* SPDX-License-Identifier: Apache-2.0
 *
 * Draws the progress line with carriage returns only, so it needs no terminal description. Main
 * thread.
 */
#include "cli/core/progress.h"

#include "common/util/clock.h"
#include "common/util/terminal.h"

#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

#define DELAY_MS 500
#define INTERVAL_MS 200
#define SIZE_TEXT_MAX 24
#define LINE_SIZE 128

/* Writes a size such as "12.3 MiB" and returns `ret`. */
static const char *format_size(double bytes, char ret[SIZE_TEXT_MAX])
{
    const char *prefix = "KMGTP";

    for (bytes /= 1024; bytes >= 1024 && prefix[1] != '\0'; bytes /= 1024)
        prefix++;

    snprintf(ret, SIZE_TEXT_MAX, "%.1f %ciB", bytes, prefix[0]);
    return ret;
}

static void format_line(const struct progress *progress, int64_t now_ms, char ret[LINE_SIZE])
{
    double bytes_per_s = 1000.0 * (double)progress->done / (double)(now_ms - progress->start_ms);
    char done[SIZE_TEXT_MAX];
    char total[SIZE_TEXT_MAX];
    char rate[SIZE_TEXT_MAX];

    format_size((double)progress->done, done);
    format_size((double)progress->total, total);
    format_size(bytes_per_s, rate);

    /* The input is a pipe, or a file that has grown. */
    if (progress->total == 0 || progress->done > progress->total) {
        snprintf(ret, LINE_SIZE, "%s: %s, %s/s", progress->activity, done, rate);
        return;
    }

    unsigned percent = (unsigned)(100.0 * (double)progress->done / (double)progress->total);
    unsigned left_s = (unsigned)((double)(progress->total - progress->done) / (bytes_per_s + 1));

    snprintf(ret, LINE_SIZE, "%s: %s of %s (%u%%), %s/s, %u:%02u left", progress->activity, done,
             total, percent, rate, left_s / 60, left_s % 60);
}

static void draw(struct progress *progress, const char *line)
{
    pid_t foreground = tcgetpgrp(STDERR_FILENO);

    if (foreground > 0 && foreground != getpgrp())
        return;

    /* A line that wraps could not be overwritten. */
    int width_max = km_terminal_width(stderr) - 1;
    progress->width = fprintf(stderr, "\r%-*.*s", progress->width, width_max, line) - 1;
}

void progress_start(struct progress *progress, const char *activity, int input_fd)
{
    off_t position = lseek(input_fd, 0, SEEK_CUR);
    struct stat st;

    *progress = (struct progress){0};
    if (!isatty(STDERR_FILENO))
        return;

    progress->activity = activity;
    progress->start_ms = km_now_ms();
    progress->next_ms = progress->start_ms + DELAY_MS;

    if (fstat(input_fd, &st) == 0 && S_ISREG(st.st_mode) && st.st_size > position)
        progress->total = (uint64_t)(st.st_size - position);
}

void progress_add(struct progress *progress, size_t len)
{
    int64_t now_ms = km_now_ms();
    char line[LINE_SIZE];

    progress->done += len;
    if (!progress->activity || now_ms < progress->next_ms)
        return;

    progress->next_ms = now_ms + INTERVAL_MS;
    format_line(progress, now_ms, line);
    draw(progress, line);
}

void progress_end(struct progress *progress)
{
    if (progress->width > 0)
        fprintf(stderr, "\r%*s\r", progress->width, "");

    *progress = (struct progress){0};
}
