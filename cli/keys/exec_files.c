/* SPDX-License-Identifier: Apache-2.0
 *
 * The files and companion processes of `keymoot exec`. By default, a file is a sealed memfd that
 * the program inherits, so nothing can be left behind. Programs that close descriptors or resolve
 * paths need files in a directory. That directory is used through its descriptor, because another
 * user may control its parent. Main thread.
 */
#include "config.h"

#include "cli/keys/keys.h"

#include "cli/core/cli.h"
#include "common/program/process.h"
#include "common/program/renewal/workload.h"
#include "common/util/file.h"
#include "common/util/log.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <linux/magic.h>
#include <openssl/rand.h>
#include <poll.h>
#include <signal.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <unistd.h>

#define FD_MIN 64 /* shell scripts and socket activation take low descriptors without looking */
#define SEALS (F_SEAL_WRITE | F_SEAL_GROW | F_SEAL_SHRINK | F_SEAL_SEAL)
#define POLL_INTERVAL_MS 200

static char *directory; /* NULL: the files have no names */
static int directory_fd = -1;

/* --- processes that accompany the program --- */

/* The program may close its end of the pipe on standard input early, or leave it to a daemon, so it
 * has ended only when both the pipe and the process have. `timeout_ms` is as for poll(2). */
static bool has_ended(pid_t program, int timeout_ms)
{
    if (poll(&(struct pollfd){.fd = STDIN_FILENO}, 1, timeout_ms) <= 0)
        return false;
    if (kill(program, 0) != 0 && errno != EPERM)
        return true;

    usleep(POLL_INTERVAL_MS * 1000);
    return false;
}

/* Keeps only `pipe_fd` open, because a reader of the program's output waits for its end. */
static bool detach(int pipe_fd)
{
    if (dup2(pipe_fd, STDIN_FILENO) < 0)
        return false;

    closefrom(STDOUT_FILENO);
    return km_file_reserve_standard_fds();
}

static bool remove_after(pid_t program, int pipe_fd)
{
    if (fchdir(directory_fd) != 0 || !detach(pipe_fd))
        return false;

    while (!has_ended(program, -1))
        continue;

    DIR *files = opendir(".");
    for (const struct dirent *file; files && (file = readdir(files));)
        unlink(file->d_name);
    return rmdir(directory) == 0;
}

static bool renew_during(pid_t program, int pipe_fd)
{
    if (!detach(pipe_fd) || km_log_open("keymoot", "syslog", KM_LOG_WARN) != KM_OK)
        return false;

    /* Keep renewing if the policy renames the workload: new processes can use that certificate. */
    while (!has_ended(program, POLL_INTERVAL_MS))
        (void)workload_maintain(false /* is_urgent */);
    return true;
}

/* Calls `run` in a companion process, which survives the signals that stop a service. The program
 * might wait for all its children, so an intermediate process forks the companion and exits.
 * Process 1 would then adopt the companion, so there the intermediate process stays. It has no
 * termination signal, which hides it from wait(2). */
static bool start_companion(bool (*run)(pid_t program, int pipe_fd))
{
    const pid_t program = getpid();
    const bool is_init = program == 1;
    int ends[2];    /* the program inherits the writing end; see has_ended */
    int started[2]; /* the companion writes one byte */

    /* The command exits after a failure, which closes the first pipe. */
    if (pipe2(ends, O_CLOEXEC) != 0 || pipe2(started, O_CLOEXEC) != 0)
        return false;

    pid_t child = is_init ? (pid_t)syscall(SYS_clone, 0L, NULL, NULL, NULL, NULL) : fork();
    if (child == 0) {
        sigset_t all;

        sigfillset(&all);
        sigprocmask(SIG_BLOCK, &all, NULL);
        setsid();

        pid_t companion = fork();
        if (companion == 0)
            _exit(write(started[1], "", 1) != 1 || !run(program, ends[0]));
        if (companion > 0 && is_init && detach(ends[0]))
            (void)km_program_wait(companion);
        _exit(0);
    }

    close(started[1]);
    if (child > 0 && !is_init)
        (void)km_program_wait(child);

    bool is_started = read(started[0], &(char){0}, 1) == 1 && fcntl(ends[1], F_DUPFD, FD_MIN) >= 0;
    close(started[0]);
    close(ends[0]);
    close(ends[1]);
    return is_started;
}

bool exec_files_keep_certificate(void)
{
    if (workload_is_configured() && !start_companion(renew_during))
        return KM_LOG_FAILURE(false, "cannot start a process to renew the certificate" KM_REMEDY
                                     "check `ulimit -a`");
    return true;
}

/* --- the directory --- */

bool exec_files_use_directory(const char *parent)
{
    char absolute[PATH_MAX];
    struct statfs mount;
    uint64_t id;

    if (statfs(parent, &mount) != 0 || !km_path_absolute(parent, absolute))
        return KM_LOG_FAILURE(false, "cannot use %s: %s" KM_REMEDY "check --dir", parent,
                              strerror(errno));
    if (mount.f_type != TMPFS_MAGIC && mount.f_type != RAMFS_MAGIC)
        return KM_LOG_FAILURE(
            false, "%s is not in memory" KM_REMEDY "give --dir a tmpfs, such as /dev/shm", parent);

    /* The process that removes the directory inherits the environment, which may hold the PIN. */
    if (cli_disable_core_dumps() != CLI_OK)
        return false;

    km_check_allocation(RAND_bytes((uint8_t *)&id, sizeof(id)) == 1 &&
                        asprintf(&directory, "%s/keymoot-%016" PRIx64, absolute, id) > 0);

    /* The owner of the files must be able to enter the directory, but not to change it. */
    mode_t mask = umask(0);
    if (mkdir(directory, 0711) == 0)
        directory_fd = open(directory, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    umask(mask);

    if (directory_fd < 0)
        return KM_LOG_FAILURE(false, "cannot create %s: %s" KM_REMEDY "check --dir", directory,
                              strerror(errno));

    /* The exit of process 1 would kill the companion, so start none for it. */
    if (getpid() == 1 || start_companion(remove_after))
        return true;

    rmdir(directory);
    return KM_LOG_FAILURE(false,
                          "cannot start a process to clean up --dir" KM_REMEDY "check `ulimit -a`");
}

/* --- files --- */

int exec_file_create(const char *name)
{
    int fd;

    if (directory)
        fd = openat(directory_fd, name, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, S_IRUSR);
    else
        fd = memfd_create("keymoot-secret", MFD_CLOEXEC | MFD_ALLOW_SEALING);

    if (fd < 0)
        km_log(KM_LOG_ERROR, "cannot create the file for %s: %s", name, strerror(errno));
    return fd;
}

char *exec_file_publish(int fd, const char *name, uid_t uid)
{
    char *path = NULL;
    int inherited = -1;

    /* The mode satisfies programs that refuse a key file which others could read. A service's
     * system call filter may forbid fchown, so call it only if necessary. */
    if (fchmod(fd, S_IRUSR) != 0 || (uid != (uid_t)-1 && fchown(fd, uid, (gid_t)-1) != 0))
        return KM_LOG_FAILURE(NULL,
                              "cannot set the owner of the file for %s: %s" KM_REMEDY
                              "run as root with CAP_CHOWN",
                              name, strerror(errno));

    if (directory) {
        km_check_allocation(asprintf(&path, "%s/%s", directory, name) > 0);
        return path;
    }

    if (lseek(fd, 0, SEEK_SET) == 0 && fcntl(fd, F_ADD_SEALS, SEALS) == 0)
        inherited = fcntl(fd, F_DUPFD, FD_MIN);
    if (inherited < 0)
        return KM_LOG_FAILURE(NULL, "cannot pass on the file for %s: %s", name, strerror(errno));

    km_check_allocation(asprintf(&path, "/dev/fd/%d", inherited) > 0);
    return path;
}
