/* SPDX-License-Identifier: Apache-2.0
 *
 * Asks the user for a secret, without echo. It uses /dev/tty, so that the standard streams stay
 * free for data. One thread at a time.
 */
#include "common/util/prompt.h"

#include "common/util/try.h"

#include <fcntl.h>
#include <signal.h>
#include <termios.h>

#define LINE_LEN_MAX 1024

static int terminal_fd;
static struct termios old; /* its settings before the prompt */

static void restore_and_die(int number)
{
    tcsetattr(terminal_fd, TCSAFLUSH, &old);
    signal(number, SIG_DFL);
    raise(number);
}

enum km_err km_prompt_secret(const char *name, struct km_secret *ret, struct km_error *error)
{
    KM_CLEANUP(km_closep) int fd = open("/dev/tty", O_RDWR | O_CLOEXEC | O_NOCTTY);
    KM_CLEANUP(km_secret_free) struct km_secret typed = KM_SECRET_EMPTY;
    struct sigaction action = {0};

    if (fd < 0 || tcgetattr(fd, &old) != 0)
        return km_fail(error, KM_ERR_CONF, "cannot prompt for the %s: no terminal", name);
    if (km_secret_new(&typed, LINE_LEN_MAX) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM,
                       "cannot read the %s: cannot allocate locked memory" KM_REMEDY
                       "raise the memlock limit",
                       name);

    /* A program that ignores or handles Ctrl-C keeps doing so. */
    terminal_fd = fd;
    if (sigaction(SIGINT, NULL, &action) == 0 && action.sa_handler == SIG_DFL)
        signal(SIGINT, restore_and_die);

    struct termios hidden = old;
    hidden.c_lflag &= ~(tcflag_t)ECHO;
    tcsetattr(fd, TCSAFLUSH, &hidden); /* first, because it discards what has been typed */
    dprintf(fd, "%s: ", name);

    ssize_t n = read(fd, typed.data, typed.len);
    tcsetattr(fd, TCSAFLUSH, &old);
    sigaction(SIGINT, &action, NULL);
    dprintf(fd, "\n");

    if (n > 0 && typed.data[n - 1] == '\n')
        n--;
    if (n <= 0)
        return km_fail(error, KM_ERR_CONF, "the %s is empty", name);

    km_secret_shrink(&typed, (size_t)n);
    *ret = km_secret_take(&typed);
    return KM_OK;
}
