/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs the renewals of the timer's list. A user can take over a process that runs as that user. So
 * it gets none of root's memory, environment or descriptors, its output is only text, and its time
 * is limited.
 */
#include "config.h"

#include "cli/pki/timer_run.h"

#include "common/program/process.h"
#include "common/program/renewal/timer_list.h"
#include "common/program/values.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <pwd.h>
#include <signal.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#define RUN_MAX_MS (2 * 60 * 1000)  /* for one configuration */
#define USER_MAX_MS (5 * 60 * 1000) /* after this, no further entry of one user is begun */
#define POLL_US 10000
#define OUTPUT_MAX 8192 /* bytes that are read from each stream */

struct run {
    const char *config;
    uid_t user;
    bool is_forced;
    int out; /* files in memory */
    int err;
};

/* Returns false with errno set. */
static bool become(uid_t uid)
{
    const struct passwd *user = getpwuid(uid);

    if (!user) {
        errno = ESRCH;
        return false;
    }

    return initgroups(user->pw_name, user->pw_gid) == 0 && setgid(user->pw_gid) == 0 &&
           setuid(uid) == 0;
}

static _Noreturn void execute(const struct run *run)
{
    const bool changes_user = run->user != geteuid();
    const char *arguments[] = {
        "keymoot",
        "renew",
        "--if-enrolled",
        "--json",
        "--config",
        run->config,
        run->is_forced ? "--force" : NULL,
        NULL,
    };
    int null = open("/dev/null", O_RDONLY);

    if (null < 0 || dup2(null, STDIN_FILENO) < 0 || dup2(run->out, STDOUT_FILENO) < 0 ||
        dup2(run->err, STDERR_FILENO) < 0 || setsid() < 0 || chdir("/") != 0)
        _exit(CLI_FAILED);

    closefrom(STDERR_FILENO + 1);
    if (!changes_user || become(run->user)) {
        /* Root does not look for a user's file, which may be on a file system that hangs. */
        if (!km_file_exists(run->config))
            _exit(CLI_OK);
        execve("/proc/self/exe", (char **)arguments, changes_user ? (char *[]){NULL} : environ);
    }

    dprintf(STDERR_FILENO, "cannot run keymoot as user %u: %s\n", (unsigned)run->user,
            errno == ESRCH ? "there is no such user" : strerror(errno));
    _exit(CLI_FAILED);
}

/* Returns the child's exit status, or a negative number if a signal or the time has ended it. */
static int wait_for(pid_t pid)
{
    const int64_t until_ms = km_now_ms() + RUN_MAX_MS;
    siginfo_t info = {0};

    while (waitid(P_PID, (id_t)pid, &info, WEXITED | WNOHANG | WNOWAIT) == 0 && info.si_pid == 0) {
        if (km_now_ms() >= until_ms && kill(pid, SIGKILL) != 0)
            return -1;
        usleep(POLL_US);
    }

    return km_program_wait(pid);
}

static char *read_output(int fd, char ret[OUTPUT_MAX + 1])
{
    ssize_t len = pread(fd, ret, OUTPUT_MAX, 0);

    ret[len > 0 ? len : 0] = '\0';
    return ret;
}

static void relay(const struct run *run)
{
    char text[OUTPUT_MAX + 1];

    for (char *rest = read_output(run->err, text), *line; (line = strsep(&rest, "\n"));) {
        km_sanitize_text(line);
        if (line[0] != '\0')
            fprintf(stderr, "%s\n", line);
    }

    json_auto_t *result = json_loads(read_output(run->out, text), 0, NULL);
    const json_t *renewed = json_array_get(json_object_get(result, "renewed"), 0);

    if (renewed)
        km_result_append("renewed", "identity=%s expires=%s certificate=%s",
                         km_json_text(renewed, "identity"), km_json_text(renewed, "expires"),
                         km_json_text(renewed, "certificate"));
}

static enum km_err run_entry(const struct timer_entry *entry, bool is_forced,
                             struct km_error *error)
{
    KM_CLEANUP(km_closep) int out = memfd_create("out", MFD_CLOEXEC);
    KM_CLEANUP(km_closep) int err = memfd_create("err", MFD_CLOEXEC);
    struct run run = {entry->config, entry->owner, is_forced, out, err};

    KM_TRY(timer_find_user(entry->config, entry->owner, &run.user, error));

    fflush(NULL);
    pid_t pid = out >= 0 && err >= 0 ? fork() : -1;
    if (pid < 0)
        return km_fail(error, KM_ERR_IO, "cannot start a process: %s", strerror(errno));
    if (pid == 0)
        execute(&run);

    int status = wait_for(pid);
    relay(&run);
    if (status != 0)
        return km_fail(error, KM_ERR_IO,
                       "`keymoot renew` %s as user %u" KM_REMEDY
                       "run `keymoot doctor` for that file",
                       status < 0 ? "did not finish" : "failed", (unsigned)run.user);
    return KM_OK;
}

enum cli_exit timer_run(bool is_forced)
{
    KM_CLEANUP(timer_list_fini) struct timer_list list = {0};
    struct km_error error = {0};
    enum cli_exit result = CLI_OK;
    int64_t until_ms = 0;

    if (timer_list_read(&list, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);

    for (size_t i = 0; i < list.n; i++) {
        const struct timer_entry *entry = &list.entries[i];
        enum km_err err;

        if (i == 0 || entry->owner != list.entries[i - 1].owner)
            until_ms = km_now_ms() + USER_MAX_MS;

        /* A missing file may be on a file system that is not mounted now, so its entry stays. */
        if ((geteuid() != 0 && entry->owner != geteuid()) ||
            (entry->owner == 0 && !km_file_exists(entry->config)))
            continue;

        if (entry->owner != 0 && km_now_ms() >= until_ms)
            err = km_fail(&error, KM_ERR_TIMEOUT, "the other entries of its user took too long");
        else
            err = run_entry(entry, is_forced, &error);

        if (err) {
            km_sanitize_text(entry->config);
            km_error_sanitize(&error);
            result = KM_LOG_FAILURE(CLI_FAILED, "cannot renew %s: %s", entry->config,
                                    KM_ERROR_TEXT(&error));
        }
    }

    return result;
}
