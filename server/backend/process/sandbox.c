/* SPDX-License-Identifier: Apache-2.0
 *
 * The process restrictions of the sandboxes. The seccomp filter is a deny list, because an allow
 * list would break libraries that have not been tested. Runs before the process has threads.
 */
#define _GNU_SOURCE /* F_SETOWN_EX */
#include "server/backend/process/sandbox.h"

#include "common/util/array.h"
#include "common/util/log.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/capability.h>
#include <linux/sockios.h>
#include <seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Newer than Debian 12's headers. The numbers are the same on all supported architectures. */
#define NR_FCHMODAT2 452
#define NR_SETXATTRAT 463
#define NR_REMOVEXATTRAT 466

#define KILL_DELAY_S 15

#define DENY SCMP_ACT_ERRNO(EPERM)

enum role { HSM_PROCESS, KEY_PROCESS, NETWORK_PROCESS };

static bool is_entered;
static volatile sig_atomic_t parent_pid;

/* Inspecting other processes, changing the kernel or the mounts. */
static const int forbidden[] = {
#ifndef __SANITIZE_ADDRESS__ /* LeakSanitizer traces its own process */
    SYS_ptrace,
#endif
    SYS_process_vm_readv,
    SYS_process_vm_writev,
    SYS_pidfd_getfd,
    SYS_pidfd_send_signal,
    SYS_tkill,
    SYS_init_module,
    SYS_finit_module,
    SYS_delete_module,
    SYS_kexec_load,
    SYS_reboot,
    SYS_mount,
    SYS_umount2,
    SYS_pivot_root,
    SYS_chroot,
    SYS_setns,
    SYS_unshare,
    SYS_bpf,
    SYS_perf_event_open,
    SYS_userfaultfd,
    SYS_swapon,
    SYS_swapoff,
    SYS_acct,
    SYS_keyctl,
    SYS_add_key,
    SYS_request_key,
    SYS_io_uring_setup, /* io_uring operations bypass seccomp */
    SYS_truncate,       /* Landlock covers it only since Linux 6.2 */

    /* Landlock does not restrict changes of modes, owners and ACLs, which would open a key file to
       other users. */
    SCMP_SYS(chmod),
    SCMP_SYS(fchmod),
    SCMP_SYS(fchmodat),
    SCMP_SYS(chown),
    SCMP_SYS(fchown),
    SCMP_SYS(lchown),
    SCMP_SYS(fchownat),
    SCMP_SYS(setxattr),
    SCMP_SYS(fsetxattr),
    SCMP_SYS(lsetxattr),
    SCMP_SYS(removexattr),
    SCMP_SYS(fremovexattr),
    SCMP_SYS(lremovexattr),
    NR_FCHMODAT2,
    NR_SETXATTRAT,
    NR_REMOVEXATTRAT,
};

/* Allowed only if the first argument is this process. */
static const int signals[] = {SYS_kill, SYS_tgkill, SYS_rt_sigqueueinfo, SYS_rt_tgsigqueueinfo};
/* With these commands as the second argument, the kernel itself sends a signal: to the owner of
 * a descriptor, or for an injected ^C. */
static const struct {
    int call;
    uint32_t command;
} commands[] = {
    {SYS_fcntl, F_SETOWN},  {SYS_fcntl, F_SETOWN_EX}, {SYS_ioctl, FIOSETOWN},
    {SYS_ioctl, SIOCSPGRP}, {SYS_ioctl, TIOCSTI},
};

/* Before Linux 6.2, O_TRUNC empties a file that Landlock does not allow to be written, if the
 * access mode does not ask for writing. */
static int deny_truncation(scmp_filter_ctx filter)
{
    static const scmp_datum_t modes[] = {O_RDONLY, O_ACCMODE};
    const scmp_datum_t mask = O_TRUNC | O_ACCMODE;

    int rc = seccomp_rule_add(filter, SCMP_ACT_ERRNO(ENOSYS), SCMP_SYS(openat2), 0);
    for (size_t i = 0; i < KM_COUNT(modes) && rc == 0; i++) {
        rc = seccomp_rule_add(filter, DENY, SCMP_SYS(open), 1,
                              SCMP_A1(SCMP_CMP_MASKED_EQ, mask, O_TRUNC | modes[i]));
        if (rc == 0)
            rc = seccomp_rule_add(filter, DENY, SCMP_SYS(openat), 1,
                                  SCMP_A2(SCMP_CMP_MASKED_EQ, mask, O_TRUNC | modes[i]));
    }

    return rc;
}

/* A local service, such as a service manager or an HSM's daemon, would act outside the sandbox. The
 * network process keeps local datagrams, for syslog and sd_notify. */
static int deny_sockets(scmp_filter_ctx filter, enum role role)
{
    _Static_assert((SOCK_STREAM & SOCK_SEQPACKET & ~SOCK_DGRAM) == 1,
                   "the connected types are odd");

    if (role == HSM_PROCESS)
        return 0;
    if (role == KEY_PROCESS)
        return seccomp_rule_add(filter, DENY, SCMP_SYS(socket), 0);

    return seccomp_rule_add(filter, DENY, SCMP_SYS(socket), 2,
                            SCMP_A0(SCMP_CMP_MASKED_EQ, UINT32_MAX, AF_UNIX),
                            SCMP_A1(SCMP_CMP_MASKED_EQ, 1, 1));
}

/* libseccomp also denies the system calls of other architectures, including x32, whose numbers
 * differ. */
static bool restrict_calls(enum role role)
{
    scmp_filter_ctx filter = seccomp_init(SCMP_ACT_ALLOW);
    int rc = filter ? seccomp_attr_set(filter, SCMP_FLTATR_ACT_BADARCH, DENY) : -ENOMEM;

    for (size_t i = 0; i < KM_COUNT(forbidden) && rc == 0; i++)
        rc = seccomp_rule_add(filter, DENY, forbidden[i], 0);

    for (size_t i = 0; i < KM_COUNT(signals) && rc == 0; i++)
        rc = seccomp_rule_add(filter, DENY, signals[i], 1,
                              SCMP_A0(SCMP_CMP_NE, (scmp_datum_t)getpid()));

    /* The kernel reads only the low 32 bits of the command. */
    for (size_t i = 0; i < KM_COUNT(commands) && rc == 0; i++)
        rc = seccomp_rule_add(filter, DENY, commands[i].call, 1,
                              SCMP_A1(SCMP_CMP_MASKED_EQ, UINT32_MAX, commands[i].command));

    /* Lowering another process's limits could terminate it. */
    if (rc == 0)
        rc = seccomp_rule_add(filter, DENY, SYS_prlimit64, 1, SCMP_A0(SCMP_CMP_NE, 0));
    if (rc == 0)
        rc = deny_truncation(filter);
    if (rc == 0)
        rc = deny_sockets(filter, role);
    if (rc == 0)
        rc = seccomp_load(filter);

    seccomp_release(filter);
    errno = -rc;
    return rc == 0;
}

/* A server that runs as root keeps only access to other users' files, and the rights to lock memory
 * and to bind low ports. A unit may grant the last one and forbid dropping it, so the key process,
 * which has no sockets, keeps it too. */
static bool drop_capabilities(enum role role)
{
    const uint32_t ports = role == HSM_PROCESS ? 0 : 1u << CAP_NET_BIND_SERVICE;
    const uint32_t kept = 1u << CAP_DAC_OVERRIDE | 1u << CAP_FOWNER | 1u << CAP_IPC_LOCK | ports;
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct sets[2];

    if (syscall(SYS_capget, &header, sets) != 0)
        return false;
    if ((sets[0].permitted & ~kept) == 0 && sets[1].permitted == 0)
        return true; /* under systemd the call itself may be forbidden */

    sets[0] =
        (struct __user_cap_data_struct){sets[0].effective & kept, sets[0].permitted & kept, 0};
    sets[1] = (struct __user_cap_data_struct){0, 0, 0};
    return syscall(SYS_capset, &header, sets) == 0;
}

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

static bool restrict_process(enum role role)
{
    static const struct rlimit none = {0, 0};

    prctl(PR_SET_NAME, role == HSM_PROCESS ? "keymoot-hsm" : "keymoot-keys");
    return prctl(PR_SET_PDEATHSIG, SIGKILL) == 0 && prctl(PR_SET_DUMPABLE, 0) == 0 &&
           setrlimit(RLIMIT_CORE, &none) == 0 && prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0 &&
           restrict_output() && drop_capabilities(role) && restrict_calls(role);
}

/* Returns true if the library may be loaded although `part` failed with errno. */
static bool tolerate(const struct km_hsm_conf *conf, const char *part, struct km_error *error)
{
    if (conf->is_sandbox_optional)
        km_log(KM_LOG_WARN, "the HSM's library runs without %s: %s", part, strerror(errno));
    else
        km_error_set(error,
                     "cannot confine the HSM's library with %s: %s; enable it, or set sandbox = "
                     "optional in [hsm]",
                     part, strerror(errno));
    return conf->is_sandbox_optional;
}

enum km_err km_sandbox_enter(const struct km_hsm_conf *conf, struct km_error *error)
{
    if (!restrict_process(HSM_PROCESS) && !tolerate(conf, "seccomp", error))
        return KM_ERR_UNSUPPORTED;
    if (!km_sandbox_restrict_files(conf) && !tolerate(conf, "Landlock", error))
        return KM_ERR_UNSUPPORTED;

    is_entered = true;
    return KM_OK;
}

void km_sandbox_enter_key_process(void)
{
    restrict_process(KEY_PROCESS);
    km_sandbox_allow_only((const char *[]){NULL});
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
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0 || !drop_capabilities(NETWORK_PROCESS) ||
        !restrict_calls(NETWORK_PROCESS))
        warn_without("seccomp");
    if (!km_sandbox_allow_only(writable))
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
