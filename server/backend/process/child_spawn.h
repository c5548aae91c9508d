/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts and ends child processes, for a server or for a ceremony.
 */
#pragma once

#include "server/backend/process/channel.h"
#include "server/backend/process/hsm.pb-c.h"
#include "server/backend/hsm.h"

#include <limits.h>
#include <sys/types.h>

#define KM_CHILD_CHANNELS_MAX (KM_HSM_FIRST_REQUEST_CHANNEL + KM_HSM_SESSIONS_MAX)

/* A child of this process or of the monitor; all zeros if there is none. One thread at a time. */
struct km_child {
    pid_t pid;
    bool has_monitor;
    struct km_ipc_channel monitor;
};

enum km_child_action {
    KM_CHILD_IS_STOPPED, /* by a signal */
    KM_CHILD_CONTINUE,
    KM_CHILD_KILL,
    KM_CHILD_REAP, /* waits for its exit */
};

/* Starts the HSM process, after km_hsm_program_open, and sends it `conf` on the first of `n`
 * channels, which the caller closes. The child inherits only those, its executable, standard output
 * and error, and a minimal environment. It is killed when the calling thread ends; see
 * km_sandbox_delay_kill. Returns 0 or an errno value. */
int km_child_spawn(Kmh__Conf *conf, unsigned n, struct km_ipc_channel *ret_channels,
                   struct km_child *ret);

/* As km_child_spawn, for the key process. `program_fd` is from km_key_program_open. */
int km_child_spawn_keys(int program_fd, Kmh__Conf *conf, unsigned n,
                        struct km_ipc_channel *ret_channels, struct km_child *ret);

/* As km_child_spawn, for the fetch process, which has one channel and no configuration. */
int km_child_spawn_fetch(struct km_ipc_channel *ret_channel, struct km_child *ret);

/* Returns `ret` with the path of a child's executable `name`, which is beside this program. */
const char *km_program_path(const char *name, char ret[PATH_MAX]);

/* Opens the key process's executable, and tests that it runs and is of this release. The
 * descriptor, which the caller closes, keeps referring to this code after an upgrade. Errors:
 * KM_ERR_IO. */
enum km_err km_key_program_open(int *ret_fd, struct km_error *error) KM_CHECKED;

/* As km_key_program_open, for the HSM process. This process keeps the descriptor, and further calls
 * do nothing. One thread at a time. */
enum km_err km_hsm_program_open(struct km_error *error) KM_CHECKED;

/* Makes km_hsm_program_open use the executable in `path`, even if this process becomes a user who
 * cannot reach it. If it cannot be opened, that function looks for keymoot-hsm as usual. */
void km_hsm_program_keep(const char *path);

/* For a child: checks that the parent that has sent `conf` is of the same release, because the
 * messages may change with each. Errors: KM_ERR_UNSUPPORTED. */
enum km_err km_child_check_release(const Kmh__Conf *conf, struct km_error *error) KM_CHECKED;

/* As km_child_spawn, but the monitor starts the HSM process or the key process with its own copy of
 * the configuration. */
int km_child_request(bool is_hsm, unsigned n, struct km_ipc_channel *ret_channels,
                     struct km_child *ret);

/* As km_child_spawn_fetch, through the monitor. */
int km_child_request_fetch(struct km_ipc_channel *ret_channel, struct km_child *ret);

/* Performs `action`. Returns false if there is no child, the action fails, or the answer is no. */
bool km_child_control(struct km_child *child, enum km_child_action action);

/* Closes the sending side of `control_fd`, gives the child a moment to exit, then kills it and
 * waits for it. Does nothing if there is no child. */
void km_child_end(struct km_child *child, int control_fd);

/* Returns a deep copy of `conf` for the first request to the child, or NULL if allocation fails.
 * Free it with kmh__conf__free_unpacked. */
Kmh__Conf *km_child_conf(const struct km_hsm_conf *conf);
