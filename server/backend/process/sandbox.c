/* SPDX-License-Identifier: Apache-2.0
 *
 * Enters the sandboxes of the server's processes. Runs before the process has threads.
 */
#include "server/backend/process/sandbox.h"

#include "common/util/log.h"
#include "server/util/allocator.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <unistd.h>

#define KILL_DELAY_S 15

static const char *const no_paths[] = {NULL};

static bool is_entered;
static volatile sig_atomic_t parent_pid;

/* A terminal's descriptor is open for reading too, and standard output belongs to the parent's
 * results. */
static bool restrict_output(void)
{
    if (isatty(STDERR_FILENO)) {
        int fd = open("/proc/self/fd/2", O_WRONLY | O_NOCTTY);

        if (fd < 0)
            fd = open("/dev/null", O_WRONLY);
        if (fd < 0 || dup2(fd, STDERR_FILENO) < 0 || close(fd) != 0)
            return false;
    }

    return dup2(STDERR_FILENO, STDOUT_FILENO) >= 0;
}

static bool restrict_process(enum km_sandbox_role role, const char *name)
{
    static const struct rlimit none = {0, 0};

    km_allocator_limit_free_memory();
    prctl(PR_SET_NAME, name);
    bool is_restricted = prctl(PR_SET_PDEATHSIG, SIGKILL) == 0 && prctl(PR_SET_DUMPABLE, 0) == 0 &&
                         setrlimit(RLIMIT_CORE, &none) == 0 && restrict_output();
    int saved_errno = errno;

    /* The caller may continue after a failure, so the filter is installed in any case. */
    if (!km_sandbox_restrict_calls(role))
        return false;

    errno = saved_errno;
    return is_restricted;
}

/* Returns true if the library may be loaded although `part` failed with errno. */
static bool tolerate(const struct km_hsm_conf *conf, const char *part, struct km_error *error)
{
    if (conf->is_sandbox_optional)
        km_log(KM_LOG_WARN, "the HSM's library runs without %s: %s", part, strerror(errno));
    else
        km_error_set(error,
                     "cannot confine the HSM's library with %s: %s" KM_REMEDY
                     "enable it, or set sandbox = optional in [hsm]",
                     part, strerror(errno));
    return conf->is_sandbox_optional;
}

enum km_err km_sandbox_enter(const struct km_hsm_conf *conf, struct km_error *error)
{
    if (!restrict_process(KM_SANDBOX_HSM, "keymoot-hsm") && !tolerate(conf, "seccomp", error))
        return KM_ERR_UNSUPPORTED;
    if (!km_sandbox_restrict_files(conf) && !tolerate(conf, "Landlock", error))
        return KM_ERR_UNSUPPORTED;

    is_entered = true;
    return KM_OK;
}

void km_sandbox_enter_key_process(void)
{
    restrict_process(KM_SANDBOX_KEY, "keymoot-keys");
    km_sandbox_allow_only(no_paths, no_paths);
}

void km_sandbox_enter_fetch_process(const char *ca_file)
{
    const char *const readable[] = {"/etc/gai.conf",    "/etc/host.conf", "/etc/hosts",
                                    "/etc/resolv.conf", ca_file,          NULL};

    restrict_process(KM_SANDBOX_FETCH, "keymoot-fetch");
    km_sandbox_allow_only(readable, no_paths);
}

static void warn_without(const char *part)
{
    km_log(KM_LOG_WARN,
           "the network process runs without %s (%s), so an intruder in it could take the master "
           "key; enable %s in the kernel or the container",
           part, strerror(errno), part);
}

void km_sandbox_enter_network_process(const char *const *writable)
{
    if (!km_sandbox_restrict_calls(KM_SANDBOX_NETWORK))
        warn_without("seccomp");
    if (!km_sandbox_allow_only(no_paths, writable))
        warn_without("Landlock");
}

bool km_sandbox_is_entered(void)
{
    return is_entered;
}

static void on_continue(int number)
{
    (void)number;
    if (getppid() == parent_pid)
        return;

    signal(SIGALRM, SIG_DFL);
    alarm(KILL_DELAY_S);
}

/* SIGCONT reports the parent's death, because it also reaches a process that is paused. */
void km_sandbox_delay_kill(bool is_delayed)
{
    const struct sigaction action = {.sa_handler = on_continue, .sa_flags = SA_RESTART};

    if (is_delayed) {
        parent_pid = getppid();
        sigaction(SIGCONT, &action, NULL);
    }

    prctl(PR_SET_PDEATHSIG, is_delayed ? SIGCONT : SIGKILL);
}
