/* SPDX-License-Identifier: Apache-2.0
 *
 * Finding keymootd.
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

/* Where keymootd may be, seen from the folder of this program: built or installed together, or
 * installed as bin and sbin. */
static const char *const places[] = {"keymootd", "../sbin/keymootd"};

void cli_become_daemon(char **arguments)
{
    const char *named = getenv("KEYMOOTD");
    if (named && named[0] != '\0') {
        execv(named, arguments);
        km_log(KM_LOG_ERROR, "the server program %s (from KEYMOOTD) cannot be run: %s", named,
               strerror(errno));
        return;
    }

    char self[PATH_MAX];
    ssize_t n = readlink("/proc/self/exe", self, sizeof(self) - 1);
    self[n > 0 ? n : 0] = '\0';

    const char *folder = dirname(self);
    for (size_t i = 0; i < sizeof(places) / sizeof(places[0]); i++) {
        char path[2 * PATH_MAX];
        snprintf(path, sizeof(path), "%s/%s", folder, places[i]);
        if (access(path, X_OK) == 0)
            execv(path, arguments);
    }

    execvp("keymootd", arguments);
    km_log(KM_LOG_ERROR,
           "the server program keymootd was not found beside this one, nor in PATH; name it in the "
           "environment: KEYMOOTD=/path/keymootd");
}
