/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts the child process with exec, so that it has none of the parent's memory. This file
 * decides which descriptors and environment variables it inherits. Any thread.
 */
#define _GNU_SOURCE /* posix_spawn_file_actions_addclosefrom_np */
#include "server/backend/process/child_spawn.h"

#include "server/backend/process/channel.h"

#include <fcntl.h>
#include <fnmatch.h>
#include <poll.h>
#include <signal.h>
#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

#define VARIABLES_MAX 64
#define END_MS 500 /* for C_Finalize */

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
        "CREDENTIALS_DIRECTORY=*",
        "[ALT]SAN_OPTIONS=*",
        "UBSAN_OPTIONS=*",
    };

    for (size_t i = 0; i < sizeof(patterns) / sizeof(patterns[0]); i++)
        if (fnmatch(patterns[i], variable, 0) == 0)
            return true;

    return false;
}

static int add_descriptors(posix_spawn_file_actions_t *actions, const int *fds, unsigned n)
{
    int spare = KM_CHILD_FD;
    int rc = 0;

    /* A source descriptor may have the target number of another, so move all to spare numbers
     * first. */
    for (unsigned i = 0; i < n; i++)
        if (fds[i] >= spare)
            spare = fds[i] + 1;

    for (unsigned i = 0; i < n && rc == 0; i++)
        rc = posix_spawn_file_actions_adddup2(actions, fds[i], spare + (int)i);

    for (unsigned i = 0; i < n && rc == 0; i++)
        rc = posix_spawn_file_actions_adddup2(actions, spare + (int)i, KM_CHILD_FD + (int)i);

    if (rc == 0)
        rc = posix_spawn_file_actions_addopen(actions, STDIN_FILENO, "/dev/null", O_RDONLY, 0);
    if (rc == 0)
        rc = posix_spawn_file_actions_addclosefrom_np(actions, KM_CHILD_FD + (int)n);
    return rc;
}

int km_child_spawn(const char *program, const int *fds, unsigned n_fds, pid_t *ret_pid)
{
    char number[16];
    char *argv[] = {(char *)"keymootd", (char *)KM_HSM_CHILD, number, NULL};
    char *variables[VARIABLES_MAX + 1] = {NULL};
    size_t n_variables = 0;
    posix_spawn_file_actions_t actions;

    snprintf(number, sizeof(number), "%u", n_fds);
    for (char **variable = environ; *variable && n_variables < VARIABLES_MAX; variable++)
        if (is_inherited(*variable))
            variables[n_variables++] = *variable;

    posix_spawn_file_actions_init(&actions);
    int rc = add_descriptors(&actions, fds, n_fds);
    if (rc == 0)
        rc = posix_spawn(ret_pid, program ? program : "/proc/self/exe", &actions, NULL, argv,
                         variables);

    posix_spawn_file_actions_destroy(&actions);
    return rc;
}

void km_child_end(pid_t pid, int control_fd)
{
    struct pollfd hangup = {.fd = control_fd};

    /* The child keeps its end of the channel open until it exits. */
    shutdown(control_fd, SHUT_WR);
    poll(&hangup, 1, END_MS);
    kill(pid, SIGKILL);
}

Kmh__Conf *km_child_conf(const struct km_hsm_conf *conf)
{
    Kmh__Conf message = KMH__CONF__INIT;
    Kmh__Conf *copy = NULL;
    size_t len;
    uint8_t *packed;

    message.cluster = (char *)(uintptr_t)conf->cluster;
    message.library = (char *)(uintptr_t)conf->library;
    message.token = (char *)(uintptr_t)conf->token;
    message.pin = (char *)(uintptr_t)conf->pin;
    message.environment = (char **)(uintptr_t)conf->environment;
    while (conf->environment && conf->environment[message.n_environment])
        message.n_environment++;

    message.hidden = (char **)(uintptr_t)conf->hidden;
    while (conf->hidden && conf->hidden[message.n_hidden])
        message.n_hidden++;

    message.read_only = (char **)(uintptr_t)conf->read_only;
    while (conf->read_only && conf->read_only[message.n_read_only])
        message.n_read_only++;
    message.is_sandbox_optional = conf->is_sandbox_optional;

    message.mode = (uint32_t)conf->quirks.mode;
    message.wrap_mechanism = conf->quirks.wrap_mechanism;
    message.oaep_hash = conf->quirks.oaep_hash;
    message.wants_value_len = conf->quirks.wants_value_len;
    message.has_unwrap_template = conf->quirks.has_unwrap_template;
    message.has_trusted = conf->quirks.has_trusted;
    message.encrypts_private = conf->quirks.encrypts_private;
    message.mac = (uint32_t)conf->quirks.mac;
    message.clones_by_export = conf->quirks.clones_by_export;
    message.is_tpm = conf->quirks.is_tpm;
    message.cache = conf->cache;

    len = kmh__conf__get_packed_size(&message);
    packed = malloc(len > 0 ? len : 1);
    if (packed) {
        kmh__conf__pack(&message, packed);
        copy = kmh__conf__unpack(NULL, len, packed);
    }

    free(packed);
    return copy;
}
