/* SPDX-License-Identifier: Apache-2.0
 *
 * Tells the user at a terminal what a slow command is waiting for. A thread times each wait, so the
 * blocking code needs no callbacks. The message is a whole line and is never erased, so other
 * output can follow it at any time.
 */
#include "config.h"

#include "common/util/wait.h"

#include "common/util/log.h"
#include "common/util/sanitize.h"

#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/eventfd.h>
#include <termios.h>
#include <unistd.h>

#define DELAY_MS 1000

static pthread_t timer;
static int end_fd = -1; /* open during a wait, and readable at its end */
static char subject[128];
static char announced[sizeof(subject)];

void km_wait_announce(const char *what)
{
    pid_t foreground = tcgetpgrp(STDERR_FILENO);
    struct termios modes;

    /* Without echo, the terminal belongs to a prompt for a PIN, a pager or a line editor. */
    if (tcgetattr(STDERR_FILENO, &modes) != 0 || !(modes.c_lflag & ECHO))
        return;
    if ((foreground > 0 && foreground != getpgrp()) || strcmp(what, announced) == 0)
        return;

    snprintf(announced, sizeof(announced), "%s", what);
    dprintf(STDERR_FILENO, "keymoot: waiting for %s...\n", what);
}

static void *run_timer(void *unused)
{
    while (poll(&(struct pollfd){.fd = end_fd, .events = POLLIN}, 1, DELAY_MS) == 0)
        km_wait_announce(subject);
    return unused;
}

bool km_wait_begin(const char *format, ...)
{
    sigset_t all;
    sigset_t before;
    va_list args;

    if (!km_log_style || gettid() != getpid() || end_fd >= 0 || !isatty(STDERR_FILENO))
        return false;

    va_start(args, format);
    vsnprintf(subject, sizeof(subject), format, args);
    va_end(args);
    km_sanitize_text(subject);

    /* Signals must keep interrupting the main thread. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    end_fd = eventfd(0, EFD_CLOEXEC);
    bool is_timed = end_fd >= 0 && pthread_create(&timer, NULL, run_timer, NULL) == 0;
    pthread_sigmask(SIG_SETMASK, &before, NULL);

    if (!is_timed && end_fd >= 0) {
        close(end_fd);
        end_fd = -1;
    }
    return is_timed;
}

void km_wait_end(const bool *is_timed)
{
    if (!*is_timed)
        return;

    eventfd_write(end_fd, 1);
    pthread_join(timer, NULL);
    close(end_fd);
    end_fd = -1;
}
