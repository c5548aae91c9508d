/* SPDX-License-Identifier: Apache-2.0
 *
 * A line on the terminal that shows how much of an input has been read. Main thread only.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

/* {0} is a valid progress that shows nothing. */
struct progress {
    const char *activity;
    uint64_t done;  /* bytes */
    uint64_t total; /* bytes; 0 if unknown */
    int64_t start_ms;
    int64_t next_ms; /* when the line is drawn again */
    int width;       /* of the line on the terminal; 0 if there is none */
};

/* Starts to measure the reading of the rest of `input_fd`. `activity` is a word such as
 * "encrypting", and is borrowed. The line appears on standard error after half a second, if that is
 * a terminal and the process is in the foreground. */
void progress_start(struct progress *progress, const char *activity, int input_fd);

/* Counts `len` more bytes, and updates the line if that is due. */
void progress_add(struct progress *progress, size_t len);

/* Erases the line. */
void progress_end(struct progress *progress);
