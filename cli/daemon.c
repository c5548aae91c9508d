/* SPDX-License-Identifier: Apache-2.0
 *
 * Locates keymootd and executes it, in this process or in a child. Main thread.
 */
#include "cli/daemon.h"

#include "common/util/log.h"

#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

/* Paths relative to this program's directory: the same directory, or sbin next to bin. */
static const char *const places[] = {"keymootd", "../sbin/keymootd"};

void cli_exec_daemon(char **arguments)
{
    const char *named = getenv("KEYMOOTD");
    if (named && named[0] != '\0') {
        execv(named, arguments);
        km_log(KM_LOG_ERROR, "cannot execute %s (from KEYMOOTD): %s", named, strerror(errno));
        return;
    }

    char self[PATH_MAX];
    ssize_t n = readlink("/proc/self/exe", self, sizeof(self) - 1);
    self[n > 0 ? n : 0] = '\0';

    const char *directory = dirname(self);
    for (size_t i = 0; i < sizeof(places) / sizeof(places[0]); i++) {
        char path[2 * PATH_MAX];
        snprintf(path, sizeof(path), "%s/%s", directory, places[i]);
        if (access(path, X_OK) == 0)
            execv(path, arguments);
    }

    execvp("keymootd", arguments);
    km_log(KM_LOG_ERROR,
           "cannot find keymootd next to keymoot or in PATH; set KEYMOOTD to its path");
}

bool cli_run_program(char **arguments)
{
    int status = 0;

    fflush(NULL);
    pid_t pid = fork();
    if (pid == 0) {
        int null_fd = open("/dev/null", O_WRONLY | O_CLOEXEC);

        if (null_fd >= 0)
            dup2(null_fd, STDOUT_FILENO);
        if (strcmp(arguments[0], "keymootd") == 0)
            cli_exec_daemon(arguments);
        else
            execvp(arguments[0], arguments);
        _exit(EXIT_FAILURE);
    }

    return pid > 0 && waitpid(pid, &status, 0) == pid && status == 0;
}
