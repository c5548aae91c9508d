/* SPDX-License-Identifier: Apache-2.0
 *
 * Locates keymoot's programs. Starts child processes with posix_spawn(3), which is safe while
 * other threads run.
 */
#include "config.h"

#include "common/program/process.h"

#include "common/program/values.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/wait.h"

#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <signal.h>
#include <spawn.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

/* Writes the path of `name` in `place`, which is relative to this program's directory. */
static bool find_nearby(const char *place, const char *name, int mode, char ret[PATH_MAX])
{
    char self[PATH_MAX] = "";

    return readlink("/proc/self/exe", self, sizeof(self) - 1) >= 0 &&
           snprintf(ret, PATH_MAX, "%s/%s%s", dirname(self), place, name) < PATH_MAX &&
           access(ret, mode) == 0;
}

const char *km_program_find(const char *name, char ret[PATH_MAX])
{
    if (find_nearby("", name, X_OK, ret) || find_nearby("../sbin/", name, X_OK, ret))
        return ret;
    return name;
}

const char *km_program_find_file(const char *name, const char *fallback, char ret[PATH_MAX])
{
    return find_nearby("../lib/keymoot/", name, R_OK, ret) ? ret : fallback;
}

const char *km_find_daemon(void)
{
    static char path[PATH_MAX];
    const char *named = getenv("KEYMOOTD");

    return named && named[0] != '\0' ? named : km_program_find("keymootd", path);
}

const char *km_find_admin(void)
{
    static char path[PATH_MAX];
    const char *named = getenv("KEYMOOTD");
    const char *slash = named ? strrchr(named, '/') : NULL;

    if (!slash)
        return km_program_find("keymoot-admin", path);

    snprintf(path, sizeof(path), "%.*s/keymoot-admin", (int)(slash - named), named);
    return path;
}

static bool redirect(posix_spawn_file_actions_t *files, int stream, int fd)
{
    if (fd == KM_DEV_NULL)
        return posix_spawn_file_actions_addopen(files, stream, "/dev/null", O_RDWR, 0) == 0;

    assert(fd >= 0);
    return fd == 0 || posix_spawn_file_actions_adddup2(files, fd, stream) == 0;
}

static void reset_signals(posix_spawnattr_t *attributes)
{
    sigset_t signals;

    sigemptyset(&signals);
    posix_spawnattr_setsigmask(attributes, &signals);
    sigaddset(&signals, SIGPIPE);
    posix_spawnattr_setsigdefault(attributes, &signals);
    posix_spawnattr_setflags(attributes, POSIX_SPAWN_SETSIGMASK | POSIX_SPAWN_SETSIGDEF);
}

pid_t km_program_spawn(const char *const *arguments, struct km_streams streams,
                       struct km_error *error)
{
    const char *program = arguments[0];
    const bool is_daemon = strcmp(program, "keymootd") == 0;
    const bool is_admin = strcmp(program, "keymoot-admin") == 0;
    posix_spawn_file_actions_t files;
    posix_spawnattr_t attributes;
    pid_t pid;

    if (is_daemon)
        program = km_find_daemon();
    else if (is_admin)
        program = km_find_admin();
    else if (strcmp(program, "keymoot") == 0)
        program = "/proc/self/exe";

    km_check_allocation(
        posix_spawn_file_actions_init(&files) == 0 && redirect(&files, STDIN_FILENO, streams.in) &&
        redirect(&files, STDOUT_FILENO, streams.out) &&
        redirect(&files, STDERR_FILENO, streams.err) && posix_spawnattr_init(&attributes) == 0);
    reset_signals(&attributes);

    fflush(stdout);
    int failure = posix_spawnp(&pid, program, &files, &attributes, (char **)arguments, environ);

    posix_spawnattr_destroy(&attributes);
    posix_spawn_file_actions_destroy(&files);
    if (failure == 0)
        return pid;

    km_error_set(error, "cannot execute %s: %s", program, strerror(failure));
    if ((is_daemon || is_admin) && error)
        km_error_advise(error, KM_NO_SERVER_REMEDY);
    return -1;
}

int km_program_wait(pid_t pid)
{
    int status;

    assert(pid > 0);
    while (waitpid(pid, &status, 0) < 0)
        if (errno != EINTR)
            return -SIGCHLD; /* that signal is ignored, so the status is lost */

    return WIFEXITED(status) ? WEXITSTATUS(status) : -WTERMSIG(status);
}

bool km_program_run(const char *const *arguments)
{
    KM_WAITING_FOR("%s", arguments[0]);
    struct km_error error = {0};
    pid_t pid = km_program_spawn(arguments, (struct km_streams){.out = KM_DEV_NULL}, &error);

    if (pid < 0)
        return KM_LOG_REASON(false, &error);
    return km_program_wait(pid) == 0;
}
