/* SPDX-License-Identifier: Apache-2.0
 *
 * Locates keymootd and replaces the process with it. Main thread.
 */
#include "cli/daemon.h"

#include "common/util/log.h"

#include <errno.h>
#include <libgen.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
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
