/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts, controls and ends the HSM, key and fetch processes, directly or through the monitor.
 * A child is started with exec, so that it has none of the parent's memory. This file decides which
 * descriptors and environment variables it inherits. Any thread.
 */
#define _GNU_SOURCE /* posix_spawn_file_actions_addclosefrom_np */
#include "server/backend/process/child_spawn.h"

#include "common/util/array.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/backend/process/monitor.h"

#include <assert.h>
#include <config.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <libgen.h>
#include <poll.h>
#include <signal.h>
#include <spawn.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#define OWN_PROGRAM "/proc/self/exe"
#define VARIABLES_MAX 64
#define END_MS 500 /* for C_Finalize */
#define TEST_MS 60000

struct program {
    const char *name;
    const char *option;
    const char *path; /* NULL: execute `fd` */
    int fd;
};

static struct program hsm_program = {KM_HSM_PROGRAM, KM_HSM_CHILD, .fd = -1};
static bool is_hsm_program_tested;

/* An operator's environment may hold secrets. The library gets other variables from env.NAME in
 * [hsm]. */
static bool is_inherited(const char *variable)
{
    static const char *const patterns[] = {
        "PATH=*",
        "HOME=*",
        "LANG=*",
        "TZ=*",
        "TMPDIR=*",
        "LD_LIBRARY_PATH=*",
        "OPENSSL_CONF=*",
        "OPENSSL_MODULES=*",
        "SSL_CERT_FILE=*",
        "CREDENTIALS_DIRECTORY=*",
        "[ALT]SAN_OPTIONS=*",
        "UBSAN_OPTIONS=*",
    };

    for (size_t i = 0; i < KM_COUNT(patterns); i++)
        if (fnmatch(patterns[i], variable, 0) == 0)
            return true;

    return false;
}

static int add_descriptors(posix_spawn_file_actions_t *actions, const int *fds, unsigned n)
{
    int spare = KM_CHILD_FD;

    /* A source descriptor may have the target number of another, so move all to spare numbers
     * first. */
    for (unsigned i = 0; i < n; i++)
        if (fds[i] >= spare)
            spare = fds[i] + 1;

    for (unsigned i = 0; i < n; i++)
        KM_TRY(posix_spawn_file_actions_adddup2(actions, fds[i], spare + (int)i));
    for (unsigned i = 0; i < n; i++)
        KM_TRY(posix_spawn_file_actions_adddup2(actions, spare + (int)i, KM_CHILD_FD + (int)i));

    KM_TRY(posix_spawn_file_actions_addopen(actions, STDIN_FILENO, "/dev/null", O_RDONLY, 0));
    return posix_spawn_file_actions_addclosefrom_np(actions, KM_CHILD_FD + (int)n);
}

/* Blocks the signals that a terminal or a service manager sends to the whole group; a child ends
 * with its parent. Unblocks all others, because a vendor's library may need them. */
static void set_signal_mask(posix_spawnattr_t *attr)
{
    sigset_t signals;

    sigemptyset(&signals);
    sigaddset(&signals, SIGHUP);
    sigaddset(&signals, SIGINT);
    sigaddset(&signals, SIGQUIT);
    sigaddset(&signals, SIGTERM);
    posix_spawnattr_setsigmask(attr, &signals);
    posix_spawnattr_setflags(attr, POSIX_SPAWN_SETSIGMASK);
}

/* `fds` has room for one more descriptor. */
static int execute(const struct program *program, int *fds, unsigned n_fds, pid_t *ret_pid)
{
    char number[16];
    char inherited[32];
    const char *path = program->path;
    char *argv[] = {(char *)program->name, (char *)program->option, number, NULL};
    char *variables[VARIABLES_MAX + 1] = {NULL};
    size_t n_variables = 0;
    posix_spawn_file_actions_t actions;
    posix_spawnattr_t attr;

    snprintf(number, sizeof(number), "%u", n_fds);
    for (char **variable = environ; *variable && n_variables < VARIABLES_MAX; variable++)
        if (is_inherited(*variable))
            variables[n_variables++] = *variable;

    /* posix_spawn takes only a path, and resolves it after the other descriptors are closed. */
    if (!path) {
        snprintf(inherited, sizeof(inherited), "/proc/self/fd/%u", KM_CHILD_FD + n_fds);
        path = inherited;
        fds[n_fds++] = program->fd;
    }

    posix_spawnattr_init(&attr);
    set_signal_mask(&attr);
    posix_spawn_file_actions_init(&actions);
    int rc = add_descriptors(&actions, fds, n_fds);
    if (rc == 0)
        rc = posix_spawn(ret_pid, path, &actions, &attr, argv, variables);

    posix_spawnattr_destroy(&attr);
    posix_spawn_file_actions_destroy(&actions);
    return rc;
}

static int spawn(const struct program *program, Kmh__Conf *conf, unsigned n,
                 struct km_ipc_channel *ret_channels, struct km_child *ret)
{
    Kmh__Request first = KMH__REQUEST__INIT;
    int child_fds[KM_CHILD_CHANNELS_MAX + 1] = {0};
    unsigned n_open = 0;
    int pair[2];

    while (n_open < n && socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, pair) == 0) {
        km_ipc_init(&ret_channels[n_open], pair[0]);
        child_fds[n_open++] = pair[1];
    }

    *ret = (struct km_child){0};
    int rc = n_open == n ? execute(program, child_fds, n, &ret->pid) : errno;
    for (unsigned i = 0; i < n_open; i++)
        close(child_fds[i]);

    Kmh__Conf settings = conf ? *conf : (Kmh__Conf)KMH__CONF__INIT; /* borrows from `conf` */
    settings.release = PACKAGE_VERSION;
    first.conf = &settings;
    if (rc == 0 && conf && km_ipc_send(&ret_channels[0], &first.base) != KM_OK) {
        km_child_end(ret, ret_channels[0].fd);
        rc = EPIPE;
    }

    for (unsigned i = 0; i < n_open && rc != 0; i++)
        km_ipc_fini(&ret_channels[i]);
    return rc;
}

int km_child_spawn(Kmh__Conf *conf, unsigned n, struct km_ipc_channel *ret_channels,
                   struct km_child *ret)
{
    assert(hsm_program.fd >= 0);
    return spawn(&hsm_program, conf, n, ret_channels, ret);
}

int km_child_spawn_keys(int program_fd, Kmh__Conf *conf, unsigned n,
                        struct km_ipc_channel *ret_channels, struct km_child *ret)
{
    const struct program keys = {KM_KEY_PROGRAM, KM_KEY_CHILD, .fd = program_fd};

    return spawn(&keys, conf, n, ret_channels, ret);
}

int km_child_spawn_fetch(struct km_ipc_channel *ret_channel, struct km_child *ret)
{
    char path[PATH_MAX];
    const struct program fetch = {KM_FETCH_PROGRAM, KM_FETCH_CHILD,
                                  .path = km_program_path(KM_FETCH_PROGRAM, path)};

    return spawn(&fetch, NULL /* conf */, 1, ret_channel, ret);
}

const char *km_program_path(const char *name, char ret[PATH_MAX])
{
    char self[PATH_MAX] = "";

    if (readlink(OWN_PROGRAM, self, sizeof(self) - 1) < 0)
        return strcpy(ret, OWN_PROGRAM); /* opening it reports the cause */

    snprintf(ret, PATH_MAX, "%s/%s", dirname(self), name);
    return ret;
}

enum km_err km_child_check_release(const Kmh__Conf *conf, struct km_error *error)
{
    if (strcmp(conf->release, PACKAGE_VERSION) != 0)
        return km_fail(error, KM_ERR_UNSUPPORTED, "its release is %s", PACKAGE_VERSION);
    return KM_OK;
}

/* Starts a child with an empty configuration, so that it only replies and exits. */
static enum km_err test_program(const struct program *program, struct km_error *error)
{
    Kmh__Conf conf = KMH__CONF__INIT;
    struct km_ipc_channel channel;
    struct km_child child;

    int rc = spawn(program, &conf, 1, &channel, &child);
    if (rc == EAGAIN) /* the caller's next step reports the limit of processes, with its remedy */
        return KM_OK;
    if (rc != 0)
        return km_fail(error, KM_ERR_IO, "%s", strerror(rc));

    KM_CLEANUP(km_message_freep) Kmh__Reply *reply = NULL;
    enum km_err err = km_ipc_receive(&channel, &kmh__reply__descriptor, TEST_MS, &reply);
    km_child_end(&child, channel.fd);
    km_ipc_fini(&channel);
    if (err)
        return km_fail(error, KM_ERR_IO, "it does not answer");

    return reply->reason[0] != '\0' ? km_fail(error, KM_ERR_IO, "%s", reply->reason) : KM_OK;
}

/* Opens `program` unless it is open, and tests it. A failure closes it. */
static enum km_err open_and_test(struct program *program, struct km_error *error)
{
    struct km_error cause = {0};
    char path[PATH_MAX];

    km_program_path(program->name, path);
    if (program->fd < 0)
        program->fd = open(path, O_PATH | O_CLOEXEC);

    if (program->fd < 0)
        km_error_set(&cause, "%s", strerror(errno));
    else if (test_program(program, &cause) == KM_OK)
        return KM_OK;
    else
        close(program->fd);

    program->fd = -1;
    return km_fail(error, KM_ERR_IO,
                   "cannot run %s: %s" KM_REMEDY "install %s " PACKAGE_VERSION
                   " in the same directory as keymootd",
                   path, KM_ERROR_TEXT(&cause), program->name);
}

enum km_err km_key_program_open(int *ret_fd, struct km_error *error)
{
    struct program keys = {KM_KEY_PROGRAM, KM_KEY_CHILD, .fd = -1};

    KM_TRY(open_and_test(&keys, error));
    *ret_fd = keys.fd;
    return KM_OK;
}

void km_hsm_program_keep(const char *path)
{
    assert(hsm_program.fd < 0);
    hsm_program.fd = open(path, O_PATH | O_CLOEXEC);
}

enum km_err km_hsm_program_open(struct km_error *error)
{
    if (!is_hsm_program_tested)
        KM_TRY(open_and_test(&hsm_program, error));

    is_hsm_program_tested = true;
    return KM_OK;
}

/* Returns the status in the monitor's reply, or -1 with errno. */
static int call_monitor(struct km_child *child, Kmh__MonitorCall__Op op, unsigned number)
{
    Kmh__MonitorCall call = KMH__MONITOR_CALL__INIT;

    call.op = op;
    call.number = number;

    KM_CLEANUP(km_message_freep) Kmh__MonitorReply *reply = km_monitor_call(&child->monitor, &call);
    return reply ? reply->status : -1;
}

static int request(Kmh__MonitorCall__Op op, unsigned n, struct km_ipc_channel *ret_channels,
                   struct km_child *ret)
{
    unsigned n_open = 0;

    *ret = (struct km_child){.monitor.fd = -1};
    int rc = call_monitor(ret, op, n);
    for (; rc == 0 && n_open < n; n_open++) {
        km_ipc_init(&ret_channels[n_open], km_ipc_receive_fd(ret->monitor.fd));
        if (ret_channels[n_open].fd < 0)
            rc = -1;
    }

    ret->has_monitor = rc == 0;
    if (rc == 0)
        return 0;
    if (rc < 0)
        rc = errno;

    while (n_open > 0)
        km_ipc_fini(&ret_channels[--n_open]);
    km_ipc_fini(&ret->monitor);
    return rc;
}

int km_child_request(bool is_hsm, unsigned n, struct km_ipc_channel *ret_channels,
                     struct km_child *ret)
{
    Kmh__MonitorCall__Op op = is_hsm ? KMH__MONITOR_CALL__OP__START_HSM_PROCESS
                                     : KMH__MONITOR_CALL__OP__START_KEY_PROCESS;

    return request(op, n, ret_channels, ret);
}

int km_child_request_fetch(struct km_ipc_channel *ret_channel, struct km_child *ret)
{
    if (!km_monitor_is_attached())
        return ENOTSUP;
    return request(KMH__MONITOR_CALL__OP__START_FETCH_PROCESS, 1, ret_channel, ret);
}

bool km_child_control(struct km_child *child, enum km_child_action action)
{
    siginfo_t info = {0};
    pid_t pid = child->pid;

    if (child->has_monitor)
        return call_monitor(child, KMH__MONITOR_CALL__OP__CONTROL, action) > 0;
    if (pid == 0)
        return false;

    switch (action) {
    case KM_CHILD_IS_STOPPED:
        return waitid(P_PID, (id_t)pid, &info, WSTOPPED | WNOHANG | WNOWAIT) == 0 &&
               info.si_pid != 0;
    case KM_CHILD_CONTINUE:
        return kill(pid, SIGCONT) == 0;
    case KM_CHILD_KILL:
        return kill(pid, SIGKILL) == 0;
    case KM_CHILD_REAP:
        child->pid = 0; /* another process may get the number */
        return TEMP_FAILURE_RETRY(waitpid(pid, NULL, 0)) == pid;
    default:
        return false;
    }
}

void km_child_end(struct km_child *child, int control_fd)
{
    struct pollfd hangup = {.fd = control_fd};

    if (child->pid == 0 && !child->has_monitor)
        return;

    /* The child keeps its end of the channel open until it exits. */
    shutdown(control_fd, SHUT_WR);
    poll(&hangup, 1, END_MS);
    km_child_control(child, KM_CHILD_KILL);
    km_child_control(child, KM_CHILD_REAP);

    if (child->has_monitor)
        km_ipc_fini(&child->monitor);
    *child = (struct km_child){0};
}

Kmh__Conf *km_child_conf(const struct km_hsm_conf *conf)
{
    Kmh__Conf message = KMH__CONF__INIT;

    message.cluster = (char *)conf->cluster;
    message.library = (char *)conf->library;
    message.token = (char *)conf->token;
    message.pin = (char *)conf->pin;
    message.environment = (char **)conf->environment;
    while (conf->environment && conf->environment[message.n_environment])
        message.n_environment++;

    message.hidden = (char **)conf->hidden;
    while (conf->hidden && conf->hidden[message.n_hidden])
        message.n_hidden++;

    message.read_only = (char **)conf->read_only;
    while (conf->read_only && conf->read_only[message.n_read_only])
        message.n_read_only++;
    message.is_sandbox_optional = conf->is_sandbox_optional;

    message.quirks = km_bytes(&conf->quirks, sizeof(conf->quirks));
    message.cache = conf->cache;

    return km_message_dup(&message.base);
}
