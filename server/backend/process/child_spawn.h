/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts and ends the child process (child/child.h), for a server or for a ceremony.
 */
#ifndef KM_BACKEND_PROCESS_CHILD_SPAWN_H
#define KM_BACKEND_PROCESS_CHILD_SPAWN_H

#include "server/backend/process/hsm.pb-c.h"
#include "server/backend/hsm.h"

#include <sys/types.h>

/* Executes `program` (NULL: this program) as the child. It inherits copies of the `n_fds`
 * channel sockets, standard error, and a minimal environment. The child is killed when the
 * calling thread ends; see km_sandbox_delay_kill. Returns 0 or an errno value. */
int km_child_spawn(const char *program, const int *fds, unsigned n_fds, pid_t *ret_pid);

/* Closes the sending side of `control_fd`, gives the child a moment to exit, and then kills it. The
 * caller must still wait for it. */
void km_child_end(pid_t pid, int control_fd);

/* Returns a deep copy of `conf` for the first request to the child, or NULL if allocation fails.
 * Free it with kmh__conf__free_unpacked. */
Kmh__Conf *km_child_conf(const struct km_hsm_conf *conf);

#endif
