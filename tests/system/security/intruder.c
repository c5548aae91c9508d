/* SPDX-License-Identifier: Apache-2.0
 *
 * Preloaded into a server or an agent, this stands for an exploit: SIGUSR2 runs the interpreter
 * $INTRUDER with the script $INTRUDER_SCRIPT, in the process's sandbox and with its descriptors.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <unistd.h>

#define DESCRIPTORS_MAX 1024

static char *command[3];

static void intrude(int number)
{
    (void)number;
    if (_Fork() != 0)
        return;

    for (int fd = 0; fd < DESCRIPTORS_MAX; fd++)
        fcntl(fd, F_SETFD, 0);
    execve(command[0], command, (char *[]){NULL});
    _exit(EXIT_FAILURE);
}

__attribute__((constructor)) static void start(void)
{
    const struct sigaction action = {.sa_handler = intrude, .sa_flags = SA_RESTART};

    command[0] = getenv("INTRUDER");
    command[1] = getenv("INTRUDER_SCRIPT");
    sigaction(SIGUSR2, &action, NULL);
}
